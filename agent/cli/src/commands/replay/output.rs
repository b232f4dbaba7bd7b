//! Formats the result of `palisade replay`, as text or as JSON.
//!
//! A *segment* is one file of an agent's recording. A *divergence* is the first input at which the replayed
//! engine behaves differently from the recording. Other programs read the JSON, so its keys must not change.

use std::collections::BTreeSet;

use palisade_agent::recording::{SegmentEnding, SegmentHead};
use palisade_client::duration::decimal_seconds;
use palisade_client::sanitize_line;
use palisade_config::TimingOverride;
use palisade_core::EngineInput;
use palisade_core::record::Event;
use palisade_core::replay::{self, ReplayDivergence, TimedDecision};
use palisade_journal::JournalLine;
use palisade_journal::incident::selection::JournalExcerpt;
use palisade_os::time::from_unix_ms;
use palisade_proto::Time;
use serde_json::{Value, json};

use super::{MissingDecision, ReplayedDecisions, SegmentResult};
use crate::record_listing::render;

/// The maximum number of actions that are listed for a divergence.
const MAX_ACTIONS_SHOWN: usize = 20;

/// Formats the result of one segment for a terminal.
pub(super) fn format_text(result: &SegmentResult, overrides: &[TimingOverride]) -> String {
    let SegmentHead { host, incarnation, program_version, .. } = &result.head;
    let start_time = format_wall_time(&result.head, Time(result.head.engine_time_ms));
    let mut text = format!(
        "{}: host {host}, run {incarnation}, from {start_time}, recorded by {program_version}\n",
        result.path
    );
    match &result.timeline {
        ReplayedDecisions::AsRecorded(decisions) => text.push_str(&list_decisions(&result.head, decisions)),
        ReplayedDecisions::WhatIf(lines) => text.push_str(&format_what_if(&result.head, lines, overrides)),
    }
    if let Some(divergence) = &result.divergence {
        text.push_str(&format_divergence(&result.head, divergence));
        if result.differs_from_earlier_release() {
            text.push_str(&format!(
                "version {program_version} made this recording, and the rules have changed since. The remaining decisions are listed as recorded:\n"
            ));
            text.push_str(&list_decisions(&result.head, &divergence.remaining_decisions));
        }
    }
    if let Some(MissingDecision { after_record, decision }) = &result.missing_journal_decision {
        text.push_str(&format!(
            "the audit log does not contain the decision that should follow record {after_record}. That decision was made at {}: {}\n",
            format_wall_time(&result.head, decision.time),
            describe_event(&decision.event)
        ));
    }
    if result.ending != SegmentEnding::Complete {
        text.push_str(&format!("({} inputs; {})\n", result.input_count, result.ending));
    }
    text.push('\n');
    text
}

/// Formats the result of one segment as a line of JSON.
pub(super) fn format_json(result: &SegmentResult) -> String {
    let decision_json = |decision: &TimedDecision| json!({ "time": format_wall_time(&result.head, decision.time), "at_ms": decision.time.0, "event": decision.event });
    let mut value = json!({
        "segment": result.path,
        "host": result.head.host,
        "life": result.head.incarnation,
        "program": result.head.program_version,
        "begun": format_wall_time(&result.head, Time(result.head.engine_time_ms)),
        "inputs": result.input_count,
        "ending": result.ending.to_string(),
        "as_recorded": result.matches_recording(),
        "earlier_release": result.head.is_from_earlier_release(),
    });
    let mut insert = |key: &str, field_value: Value| {
        if let Some(object) = value.as_object_mut() {
            object.insert(key.to_owned(), field_value);
        }
    };

    match &result.timeline {
        ReplayedDecisions::AsRecorded(decisions) => {
            insert("decisions", decisions.iter().map(decision_json).collect())
        }
        ReplayedDecisions::WhatIf(lines) => {
            let mut both = Vec::new();
            let mut recorded = Vec::new();
            let mut what_if = Vec::new();
            for line in lines {
                match line {
                    replay::ComparedDecision::Both(decision) => both.push(decision_json(decision)),
                    replay::ComparedDecision::OnlyRecorded(decision) => {
                        recorded.push(decision_json(decision))
                    }
                    replay::ComparedDecision::OnlyWhatIf(decision) => what_if.push(decision_json(decision)),
                }
            }
            insert("both", both.into());
            insert("only_recorded", recorded.into());
            insert("only_with_settings", what_if.into());
        }
    }
    if let Some(divergence) = &result.divergence {
        let divergence_json = json!({
            "time": format_wall_time(&result.head, divergence.time), "at_ms": divergence.time.0, "number": divergence.input_number, "input": describe_input(&divergence.input),
            "recorded": divergence.recorded_events, "decided": divergence.replayed_events, "actions": divergence.replayed_actions,
        });
        insert("parting", divergence_json);
        if result.differs_from_earlier_release() {
            insert(
                "remaining_as_recorded",
                divergence.remaining_decisions.iter().map(decision_json).collect(),
            );
        }
    }
    if let Some(MissingDecision { after_record, decision: missing }) = &result.missing_journal_decision {
        insert("not_in_journal", json!({ "after_record": after_record, "decision": decision_json(missing) }));
    }
    format!("{value}\n")
}

/// Formats the last line of a successful replay. `earlier_versions` lists the releases that recorded
/// decisions which this version would not make.
pub(super) fn summary(inputs: u64, decisions: usize, earlier_versions: &BTreeSet<String>) -> String {
    if earlier_versions.is_empty() {
        return format!("replayed {inputs} inputs. All {decisions} decisions are the same as recorded\n");
    }
    let versions: Vec<&str> = earlier_versions.iter().map(String::as_str).collect();
    format!(
        "replayed {inputs} inputs. {decisions} decisions are the same as recorded. This version decides differently from {}, so the others are listed as recorded\n",
        versions.join(" and ")
    )
}

fn list_decisions(head: &SegmentHead, decisions: &[TimedDecision]) -> String {
    let entries = decisions.iter().map(|decision| to_journal_line(head, decision)).collect();
    render(&JournalExcerpt { entries, omitted_count: 0 })
}

fn to_journal_line(head: &SegmentHead, decision: &TimedDecision) -> JournalLine {
    JournalLine {
        number: 0,
        time: format_wall_time(head, decision.time),
        boot_ms: decision.time.0,
        host: head.host.clone(),
        incarnation: head.incarnation.clone(),
        event: serde_json::to_value(&decision.event).unwrap_or_default(),
    }
}

/// Formats the two timelines like a diff: `-` marks a decision that was only recorded, and `+` marks a
/// decision that is only made with the timing overrides of `--set`.
fn format_what_if(
    head: &SegmentHead,
    lines: &[replay::ComparedDecision],
    overrides: &[TimingOverride],
) -> String {
    let mut text = String::new();
    let mut only_recorded = 0;
    let mut only_what_if = 0;
    for line in lines {
        let (sign, decision) = match line {
            replay::ComparedDecision::Both(decision) => (' ', decision),
            replay::ComparedDecision::OnlyRecorded(decision) => {
                only_recorded += 1;
                ('-', decision)
            }
            replay::ComparedDecision::OnlyWhatIf(decision) => {
                only_what_if += 1;
                ('+', decision)
            }
        };
        let offset = format_offset(head, decision.time);
        text.push_str(&format!("{sign} {offset:>12}  {}\n", describe_event(&decision.event)));
    }
    let settings: Vec<String> = overrides.iter().map(ToString::to_string).collect();
    let settings = settings.join(", ");
    if only_recorded == 0 && only_what_if == 0 {
        text.push_str(&format!("with {settings} all decisions would have been the same\n"));
        return text;
    }
    text.push_str(&format!(
        "with {settings}, {only_recorded} recorded decisions (-) would not have been made, and {only_what_if} new ones (+) would have been made\n\
         this replay uses the recorded answers of hosts and devices, so the first difference is the most reliable one\n"
    ));
    text
}

fn format_divergence(head: &SegmentHead, divergence: &ReplayDivergence) -> String {
    let ReplayDivergence {
        time,
        input_number,
        input,
        recorded_events,
        replayed_events,
        replayed_actions,
        ..
    } = divergence;
    let mut text = format!(
        "FIRST DIFFERENCE from the recording at {} ({}), input {input_number}: {}\n",
        format_wall_time(head, *time),
        format_offset(head, *time),
        describe_input(input)
    );
    let list = |events: &[Event]| {
        let events: Vec<String> = events.iter().map(describe_event).collect();
        if events.is_empty() { "no decision".to_owned() } else { events.join("; ") }
    };
    text.push_str(&format!("  recorded: {}\n  now:      {}\n", list(recorded_events), list(replayed_events)));
    if recorded_events == replayed_events {
        text.push_str("  the decisions are the same, but the actions differ. Actions in this replay:\n");
        for action in replayed_actions.iter().take(MAX_ACTIONS_SHOWN) {
            text.push_str(&format!("    {action}\n"));
        }
    }
    text
}

fn describe_event(event: &Event) -> String {
    sanitize_line(&event.to_string())
}

/// Describes an input in one line. Control characters are removed, so that they cannot affect the terminal.
fn describe_input(input: &EngineInput) -> String {
    let description = match input {
        EngineInput::Tick => "timer".to_owned(),
        EngineInput::HostSlept => "the host was suspended".to_owned(),
        EngineInput::Heartbeat(heartbeat) => {
            format!("heartbeat {} of host id {}", heartbeat.seq, heartbeat.from.host.number())
        }
        EngineInput::WitnessAnswer(answer) => {
            format!("answer of the witness to request {}", answer.request_seq)
        }
        EngineInput::RelayedLeft(member) => {
            format!("message through the broker that host id {} has left", member.host.number())
        }
        EngineInput::RecordDurable(ticket) => format!("audit log write {} is on disk", ticket.0),
        EngineInput::JournalState(None) => "the audit log can be written again".to_owned(),
        EngineInput::JournalState(Some(error)) => format!("the audit log cannot be written: {error}"),
        EngineInput::DeviceAnswer(order, answer) => {
            format!("answer of a device to order {}: {answer:?}", order.0)
        }
        EngineInput::FencePathTest(device, result) => format!("check of device {}: {result:?}", device.0),
        EngineInput::WorkloadReport(id, report) => format!("workload {}: {report:?}", id.0),
        EngineInput::StorageHealth(index, health) => format!("storage {index}: {health:?}"),
        EngineInput::Health(class, _) => format!("health of this host: {class:?}"),
        EngineInput::UnhealthyProbes(unhealthy_probes) => {
            let describe_probe = |unhealthy: &palisade_core::health::UnhealthyProbe| {
                format!(
                    "{:08x} {} (now {})",
                    unhealthy.probe.0, unhealthy.verdict, unhealthy.last_sample_verdict
                )
            };
            format!(
                "failing probes of this host: {}",
                unhealthy_probes.iter().map(describe_probe).collect::<Vec<_>>().join(", ")
            )
        }
        EngineInput::MustNotBeArmed(reasons) => {
            format!("reasons why this host must not join the cluster: {}", reasons.join("; "))
        }
        EngineInput::WatchdogShortened(timeout) => format!("the watchdog timeout is {timeout}"),
        EngineInput::WatchdogArmed(armed) => format!("watchdog: {armed:?}"),
        EngineInput::Request(request) => format!("operator's command: {request:?}"),
        EngineInput::RemoteOrder(order) => format!("signed command: {order:?}"),
        EngineInput::SilentLinks(peer, 0) => {
            format!("no link to host id {} has failed on its own", peer.number())
        }
        EngineInput::SilentLinks(peer, silent) => {
            let links = (0..u32::BITS).filter(|link| silent >> link & 1 == 1);
            let links: Vec<String> = links.map(|link| (link + 1).to_string()).collect();
            format!("host id {} is unreachable on link {}", peer.number(), links.join(", "))
        }
        EngineInput::AboutToFail(true) => "a hardware fault predicts that this host will fail".to_owned(),
        EngineInput::AboutToFail(false) => "this host is no longer predicted to fail".to_owned(),
        EngineInput::Doubts(doubts) => {
            format!("the number of workloads that may not work on this host is {}", doubts.all.len())
        }
        EngineInput::RestoreNotesVersion(version) => {
            format!("this host's notes about restored VMs have version {version}")
        }
        EngineInput::ExternalAlarms(true) => "this agent raised an alarm".to_owned(),
        EngineInput::ExternalAlarms(false) => "all alarms of this agent have cleared".to_owned(),
        EngineInput::DisksFlushed(_) => "the killed workloads have no more writes in progress".to_owned(),
        EngineInput::GuestMemory(bytes) => format!("memory for VMs: {} MiB", bytes >> 20),
        EngineInput::OwnNeighbourInfo(own) => {
            format!("this host has {} MAC addresses on the networks of the virtual IPs", own.macs.len())
        }
        EngineInput::ReplicaReport(id, report) => {
            format!("replica of workload {}: {report:?}", id.0)
        }
        EngineInput::Leave(reason) => format!("the agent must leave the cluster: {reason}"),
        EngineInput::Restart => "the agent is about to restart".to_owned(),
        EngineInput::ConfigReloaded(_) => "new configuration".to_owned(),
    };
    sanitize_line(&description)
}

/// Converts a time of the engine's monotonic clock to a UTC timestamp.
fn format_wall_time(head: &SegmentHead, engine_time: Time) -> String {
    let ms = head.unix_ms.saturating_add(engine_time.0.saturating_sub(head.engine_time_ms));
    humantime::format_rfc3339_millis(from_unix_ms(ms)).to_string()
}

/// Formats the time since the start of the segment.
fn format_offset(head: &SegmentHead, engine_time: Time) -> String {
    let ms = engine_time.0.saturating_sub(head.engine_time_ms);
    format!("+{} s", decimal_seconds(ms))
}
