//! A replay for people, and for programs.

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

use super::{ReplayedDecisions, SegmentResult};
use crate::record_listing::render;

/// The most actions that a parting shows.
const ACTIONS_SHOWN: usize = 20;

/// One segment, in lines.
pub(super) fn format_text(told: &SegmentResult, set: &[TimingOverride]) -> String {
    let SegmentHead { host, incarnation: life, program_version: program, .. } = &told.head;
    let begun = time(&told.head, Time(told.head.engine_time_ms));
    let mut text = format!("{}: host {host}, run {life}, from {begun}, recorded by {program}\n", told.path);
    match &told.timeline {
        ReplayedDecisions::AsRecorded(decisions) => text.push_str(&list_decisions(&told.head, decisions)),
        ReplayedDecisions::WhatIf(lines) => text.push_str(&both(&told.head, lines, set)),
    }
    if let Some(parting) = &told.divergence {
        text.push_str(&parted(&told.head, parting));
        if told.differs_from_earlier_release() {
            text.push_str(&format!(
                "version {program} made this recording, and the rules have changed since. The remaining decisions are listed as recorded:\n"
            ));
            text.push_str(&list_decisions(&told.head, &parting.remaining_decisions));
        }
    }
    if let Some((n, decision)) = &told.missing_journal_decision {
        text.push_str(&format!(
            "the audit log does not contain the decision that should follow record {n}. That decision was made at {}: {}\n",
            time(&told.head, decision.time),
            words(&decision.event)
        ));
    }
    if told.ending != SegmentEnding::Complete {
        text.push_str(&format!("({} inputs; {})\n", told.input_count, told.ending));
    }
    text.push('\n');
    text
}

/// One segment, as one line of JSON.
pub(super) fn format_json(told: &SegmentResult) -> String {
    let decision = |decision: &TimedDecision| json!({ "time": time(&told.head, decision.time), "at_ms": decision.time.0, "event": decision.event });
    let mut value = json!({
        "segment": told.path,
        "host": told.head.host,
        "life": told.head.incarnation,
        "program": told.head.program_version,
        "begun": time(&told.head, Time(told.head.engine_time_ms)),
        "inputs": told.input_count,
        "ending": told.ending.to_string(),
        "as_recorded": told.is_as_recorded(),
        "earlier_release": told.head.is_from_earlier_release(),
    });
    let mut put = |key: &str, part: Value| {
        if let Some(object) = value.as_object_mut() {
            object.insert(key.to_owned(), part);
        }
    };
    match &told.timeline {
        ReplayedDecisions::AsRecorded(decisions) => {
            put("decisions", decisions.iter().map(decision).collect())
        }
        ReplayedDecisions::WhatIf(lines) => {
            let (mut both, mut recorded, mut otherwise) = (Vec::new(), Vec::new(), Vec::new());
            for line in lines {
                match line {
                    replay::ComparedDecision::Both(one) => both.push(decision(one)),
                    replay::ComparedDecision::OnlyRecorded(one) => recorded.push(decision(one)),
                    replay::ComparedDecision::OnlyWhatIf(one) => otherwise.push(decision(one)),
                }
            }
            put("both", both.into());
            put("only_recorded", recorded.into());
            put("only_with_settings", otherwise.into());
        }
    }
    if let Some(parting) = &told.divergence {
        let ReplayDivergence {
            time: at,
            input_number: number,
            input,
            recorded_events: recorded,
            replayed_events: decided,
            replayed_actions: actions,
            remaining_decisions: remaining,
        } = parting;
        let parting = json!({
            "time": time(&told.head, *at), "at_ms": at.0, "number": number, "input": describe(input),
            "recorded": recorded, "decided": decided, "actions": actions,
        });
        put("parting", parting);
        if told.differs_from_earlier_release() {
            put("remaining_as_recorded", remaining.iter().map(decision).collect());
        }
    }
    if let Some((n, lacking)) = &told.missing_journal_decision {
        put("not_in_journal", json!({ "after_record": n, "decision": decision(lacking) }));
    }
    format!("{value}\n")
}

/// The last line of a successful replay. `earlier_versions` has the releases whose recordings differ from the present rules.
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
    let entries = decisions.iter().map(|decision| entry(head, decision)).collect();
    render(&JournalExcerpt { entries, omitted_count: 0 })
}

fn entry(head: &SegmentHead, decision: &TimedDecision) -> JournalLine {
    JournalLine {
        number: 0,
        time: time(head, decision.time),
        boot_ms: decision.time.0,
        host: head.host.clone(),
        incarnation: head.incarnation.clone(),
        event: serde_json::to_value(&decision.event).unwrap_or_default(),
    }
}

/// Both time lines, what differs marked.
fn both(head: &SegmentHead, lines: &[replay::ComparedDecision], set: &[TimingOverride]) -> String {
    let mut text = String::new();
    let (mut only_recorded, mut only_otherwise) = (0, 0);
    for line in lines {
        let (sign, decision) = match line {
            replay::ComparedDecision::Both(decision) => (' ', decision),
            replay::ComparedDecision::OnlyRecorded(decision) => {
                only_recorded += 1;
                ('-', decision)
            }
            replay::ComparedDecision::OnlyWhatIf(decision) => {
                only_otherwise += 1;
                ('+', decision)
            }
        };
        let at = since(head, decision.time);
        text.push_str(&format!("{sign} {at:>12}  {}\n", words(&decision.event)));
    }
    let settings: Vec<String> = set.iter().map(ToString::to_string).collect();
    let settings = settings.join(", ");
    if only_recorded == 0 && only_otherwise == 0 {
        text.push_str(&format!("with {settings} all decisions would have been the same\n"));
        return text;
    }
    text.push_str(&format!(
        "with {settings}, {only_recorded} recorded decisions (-) would not have been made, and {only_otherwise} new ones (+) would have been made\n\
         this replay uses the recorded answers of hosts and devices, so the first difference is the most reliable one\n"
    ));
    text
}

fn parted(head: &SegmentHead, parting: &ReplayDivergence) -> String {
    let ReplayDivergence {
        time: at,
        input_number: number,
        input,
        recorded_events: recorded,
        replayed_events: decided,
        replayed_actions: actions,
        ..
    } = parting;
    let mut text = format!(
        "FIRST DIFFERENCE from the recording at {} ({}), input {number}: {}\n",
        time(head, *at),
        since(head, *at),
        describe(input)
    );
    let list = |events: &[Event]| {
        let events: Vec<String> = events.iter().map(words).collect();
        if events.is_empty() { "no decision".to_owned() } else { events.join("; ") }
    };
    text.push_str(&format!("  recorded: {}\n  now:      {}\n", list(recorded), list(decided)));
    if recorded == decided {
        text.push_str("  the decisions are the same, but the actions differ. Actions in this replay:\n");
        for action in actions.iter().take(ACTIONS_SHOWN) {
            text.push_str(&format!("    {action}\n"));
        }
    }
    text
}

fn words(event: &Event) -> String {
    sanitize_line(&event.to_string())
}

/// An input in a few words, without what would act on a terminal.
fn describe(input: &EngineInput) -> String {
    let words = match input {
        EngineInput::Tick => "timer".to_owned(),
        EngineInput::HostSlept => "the host was suspended".to_owned(),
        EngineInput::Heartbeat(heartbeat) => {
            format!("heartbeat {} of host id {}", heartbeat.seq, heartbeat.from.host.number())
        }
        EngineInput::WitnessAnswer(answer) => {
            format!("answer of the witness to request {}", answer.request_seq)
        }
        EngineInput::RelayedLeft(who) => {
            format!("word through the broker that host id {} has left", who.host.number())
        }
        EngineInput::RecordDurable(ticket) => format!("audit log write {} is on the disk", ticket.0),
        EngineInput::JournalState(None) => "the audit log can be written again".to_owned(),
        EngineInput::JournalState(Some(error)) => format!("the audit log cannot be written: {error}"),
        EngineInput::DeviceAnswer(order, answer) => {
            format!("answer of a device to order {}: {answer:?}", order.0)
        }
        EngineInput::FencePathTest(device, result) => format!("check of device {}: {result:?}", device.0),
        EngineInput::WorkloadReport(id, report) => format!("workload {}: {report:?}", id.0),
        EngineInput::StorageHealth(at, health) => format!("storage {at}: {health:?}"),
        EngineInput::Health(class, _) => format!("health of this host: {class:?}"),
        EngineInput::UnhealthyProbes(unhealthy_probes) => {
            let unhealthy = |unhealthy: &palisade_core::health::UnhealthyProbe| {
                format!(
                    "{:08x} {} (now {})",
                    unhealthy.probe.0, unhealthy.verdict, unhealthy.last_sample_verdict
                )
            };
            format!(
                "failing probes of this host: {}",
                unhealthy_probes.iter().map(unhealthy).collect::<Vec<_>>().join(", ")
            )
        }
        EngineInput::MustNotBeArmed(reasons) => {
            format!("reasons why this host must not join the cluster: {}", reasons.join("; "))
        }
        EngineInput::WatchdogShortened(timeout) => format!("watchdog: its time-out is {timeout}"),
        EngineInput::WatchdogArmed(armed) => format!("watchdog: {armed:?}"),
        EngineInput::Request(request) => format!("operator's command: {request:?}"),
        EngineInput::RemoteOrder(order) => format!("signed command: {order:?}"),
        EngineInput::SilentLinks(peer, 0) => {
            format!("no single link to host id {} has failed", peer.number())
        }
        EngineInput::SilentLinks(peer, silent) => {
            let links = (0..u32::BITS).filter(|link| silent >> link & 1 == 1);
            let links: Vec<String> = links.map(|link| (link + 1).to_string()).collect();
            format!("host id {} is unreachable on link {}", peer.number(), links.join(", "))
        }
        EngineInput::AboutToFail(true) => "a part shows that this host is about to fail".to_owned(),
        EngineInput::AboutToFail(false) => "this host is no longer about to fail".to_owned(),
        EngineInput::ExternalAlarms(true) => "this agent raised an alarm".to_owned(),
        EngineInput::ExternalAlarms(false) => "all alarms of this agent have cleared".to_owned(),
        EngineInput::DisksFlushed(_) => "the writes of the killed workloads have ended".to_owned(),
        EngineInput::GuestMemory(bytes) => format!("memory for guests: {} MiB", bytes >> 20),
        EngineInput::OwnNeighbourInfo(own) => {
            format!("this host has {} MAC addresses in the networks of workloads' addresses", own.macs.len())
        }
        EngineInput::ReplicaReport(id, report) => {
            format!("the replica of the data of workload {}: {report:?}", id.0)
        }
        EngineInput::Leave(why) => format!("the agent must leave the cluster: {why}"),
        EngineInput::Restart => "the agent is about to restart".to_owned(),
        EngineInput::ConfigReloaded(_) => "new configuration".to_owned(),
    };
    sanitize_line(&words)
}

fn time(head: &SegmentHead, at: Time) -> String {
    let ms = head.unix_ms.saturating_add(at.0.saturating_sub(head.engine_time_ms));
    humantime::format_rfc3339_millis(from_unix_ms(ms)).to_string()
}

fn since(head: &SegmentHead, at: Time) -> String {
    let ms = at.0.saturating_sub(head.engine_time_ms);
    format!("+{} s", decimal_seconds(ms))
}
