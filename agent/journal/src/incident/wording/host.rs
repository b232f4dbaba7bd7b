//! The results, steps and notes from which `cause` composes the summary of a host's incident.
//!
//! Every step and note names its host, because the summary of a site combines those of several hosts.

use std::collections::BTreeSet;

use palisade_client::duration::format_precise_duration;
use palisade_client::join_with_and;
use palisade_core::record::{
    Alarm, FenceDecided, FenceFailed, FenceFailure, FenceReason, Isolated, Operator, OrderAnswered,
    ProofBasis, SelfFenced, Withheld, WithheldReason,
};
use palisade_ladder::ProofKind;

use super::super::clocks::clamp_span_ms;
use super::super::grouping::MIN_SILENCE_MS;
use super::super::legacy_records::operator_name;
use super::super::typed_record::{ContactLoss, FailedProbe, MovedWorkload, TypedRecord, VoteState};
use super::super::{IncidentSummary, SummaryStep, TimedRecord};
use super::{
    alarm_step, fence_failure, fence_failure_reason, fence_reason, format_list, format_votes, order_steps,
};

/// The most workloads that a summary names.
const NAMED_WORKLOADS_MAX: usize = 3;

/// The record of the decision to fence a host, if there is one.
type Decision<'a> = Option<TypedRecord<'a, FenceDecided>>;

pub(in super::super) fn became_unreachable(host: &str, loss: &ContactLoss<'_>) -> SummaryStep {
    let text = format!("{host} became unreachable from {}", loss.record.writer());
    SummaryStep::offset_from(loss.record, -loss.silent_ms, text)
}

/// Says why a fence was decided, and by whom.
pub(in super::super) fn fence_decision(
    host: &str,
    decision: &TypedRecord<'_, FenceDecided>,
    by_coordinator: bool,
    quorum: Option<VoteState<'_>>,
) -> SummaryStep {
    let writer = decision.timed.writer();
    let text = if let Some(FenceReason::Operator { ordered_by, reason }) = &decision.reason {
        format!("operator {} asked {writer} to fence {host}: {reason}", operator_name(ordered_by))
    } else {
        let role = if by_coordinator { "coordinator" } else { "member" };
        let quorum =
            quorum.map_or_else(String::new, |quorum| format!(", quorate with {}", format_votes(&quorum)));
        format!("{writer} ({role}{quorum}) decided to fence {host}: {}", fence_reason(decision))
    };
    SummaryStep::at(decision.timed, text)
}

pub(in super::super) fn unknown_decider(host: &str) -> String {
    format!("these audit logs do not show which host decided to fence {host}")
}

/// Returns a suffix such as `, 47 ms after the decision`, or an empty string if the decision is unknown.
fn after_decision(record: &TimedRecord, decision: Decision<'_>) -> String {
    let Some(decision) = decision else { return String::new() };
    let origin = if decision.is_by_operator() { "request" } else { "decision" };
    format!(", {} after the {origin}", format_precise_duration(record.time_ms - decision.timed.time_ms))
}

pub(in super::super) fn lost_site(alarm: &TypedRecord<'_, Alarm>) -> SummaryStep {
    let site = alarm.subject.site.as_deref().unwrap_or_default();
    SummaryStep::at(alarm.timed, format!("all of site {site} was unreachable from {}", alarm.timed.writer()))
}

/// Combines the summaries of a site's hosts. The result of each host becomes a note.
pub(in super::super) fn site_summary(
    name: &str,
    lost_site_alarm: Option<&TypedRecord<'_, Alarm>>,
    host_summaries: &[IncidentSummary],
) -> IncidentSummary {
    let mut summary = match (lost_site_alarm.map(lost_site), host_summaries.len()) {
        (Some(step), _) => IncidentSummary::new(&step.text).with_steps([step]),
        (None, 1) => IncidentSummary::new(format!("an incident affected one host at site {name}")),
        (None, count) => IncidentSummary::new(format!("an incident affected {count} hosts at site {name}")),
    };
    for host_summary in host_summaries {
        summary = summary.with_note(host_summary.result.clone()).with_details_of(host_summary);
    }
    summary
}

/// What became of a host that was to be fenced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum FenceResult {
    Fenced,
    LeftDuringFence,
    FoundOff,
    Isolated,
}

pub(in super::super) fn fence_result(
    host: &str,
    result: FenceResult,
    decision: Decision<'_>,
) -> IncidentSummary {
    match result {
        FenceResult::Fenced => {
            let reason = decision.and_then(|decision| decision.record.reason.as_ref());
            if let Some(FenceReason::Operator { ordered_by, .. }) = reason {
                IncidentSummary::new(format!("operator {} had {host} fenced", operator_name(ordered_by)))
            } else {
                IncidentSummary::new(format!("{host} was fenced"))
            }
        }
        FenceResult::LeftDuringFence => {
            IncidentSummary::new(format!("{host} left the cluster while it was being fenced"))
        }
        FenceResult::FoundOff => IncidentSummary::new(format!("{host} was already powered off")),
        FenceResult::Isolated => IncidentSummary::new(format!("{host} was isolated"))
            .with_note(format!("{host} is not confirmed off, and may still be running")),
    }
}

pub(in super::super) fn returned_before_power_off(
    host: &str,
    departure: &TimedRecord,
    decision: Decision<'_>,
) -> SummaryStep {
    let delay = after_decision(departure, decision);
    let text = format!("{host} came back{delay}, but left because the power-off could not be cancelled");
    SummaryStep::at(departure, text)
}

pub(in super::super) fn confirmed_off(
    host: &str,
    devices: &[String],
    proof: &TimedRecord,
    decision: Decision<'_>,
) -> SummaryStep {
    let delay = after_decision(proof, decision);
    SummaryStep::at(proof, format!("{host} was confirmed off by {}{delay}", devices.join(" and ")))
}

/// Says how many attempts to fence the host failed, and why the last one did.
pub(in super::super) fn failed_attempts(
    host: &str,
    count: usize,
    last: &TypedRecord<'_, FenceFailed>,
) -> SummaryStep {
    let attempts = if count == 1 { "an attempt".to_owned() } else { format!("{count} attempts") };
    let answers_say_it_all =
        last.reason_code == Some(FenceFailure::NotConfirmed) && !last.device_answers.is_empty();
    let reason = if answers_say_it_all { last.device_answers.clone() } else { fence_failure(last) };
    SummaryStep::at(last.timed, format!("{attempts} to fence {host} failed: {reason}"))
}

/// Says what the host was isolated from, and by which devices.
pub(in super::super) fn isolated(
    host: &str,
    isolation: &TypedRecord<'_, Isolated>,
    decision: Decision<'_>,
) -> SummaryStep {
    let resource = if isolation.proof_kind == ProofKind::StorageRevoked.name() {
        "its storage"
    } else if isolation.proof_kind == ProofKind::NetworkCut.name() {
        "the network"
    } else {
        "shared resources"
    };
    let source = match &isolation.basis {
        Some(ProofBasis::DevicesReadOff { devices, .. }) => format!(" by {}", devices.join(" and ")),
        Some(ProofBasis::ReportedByPeer { reported_by }) => format!(" according to {reported_by}"),
        Some(
            ProofBasis::Left { .. }
            | ProofBasis::Reborn
            | ProofBasis::Watchdog { .. }
            | ProofBasis::Operator { .. }
            | ProofBasis::Other,
        )
        | None => String::new(),
    };
    let delay = after_decision(isolation.timed, decision);
    SummaryStep::at(isolation.timed, format!("{host} was isolated from {resource}{source}{delay}"))
}

/// Says why the host was not fenced at once.
pub(in super::super) fn fence_delayed(host: &str, alarm: &TypedRecord<'_, Alarm>) -> SummaryStep {
    SummaryStep::at(alarm.timed, format!("the fence of {host} was delayed: {}", alarm.message))
}

/// Describes the wait that ended with `decision`. The step has the time at which the wait began.
pub(in super::super) fn waited_for_return(host: &str, decision: &TimedRecord, waited_ms: i64) -> SummaryStep {
    let text =
        format!("{} waited {} for {host} to return", decision.writer(), format_precise_duration(waited_ms));
    SummaryStep::offset_from(decision, -waited_ms, text)
}

/// Adds the quarantine of a host that was fenced too often. It stays off until an operator unfences it.
pub(in super::super) fn with_quarantine(
    summary: IncidentSummary,
    host: &str,
    record: &TimedRecord,
    unfence_order: Option<TypedRecord<'_, Operator>>,
) -> IncidentSummary {
    let summary = summary.with_step(record, format!("{host} was quarantined after too many fences"));
    match unfence_order {
        Some(order) => {
            let operator = operator_name(&order.record.ordered_by);
            summary.with_step(order.timed, format!("operator {operator} let {host} return"))
        }
        None => {
            summary.with_note(format!("{host} stays powered off until you run `palisade unfence {host}`"))
        }
    }
}

/// The moment from which the downtime of a host's workloads is measured.
#[derive(Clone, Copy)]
pub(in super::super) enum OutageStart {
    LastContact,
    FenceDecision,
    FenceRequest,
    Confirmation,
    Isolation,
    Reboot,
    Departure,
    Evacuation,
}

impl OutageStart {
    fn describe(self, host: &str) -> String {
        match self {
            Self::LastContact => format!("{host} was last reachable"),
            Self::FenceDecision => "the decision".to_owned(),
            Self::FenceRequest => "the request".to_owned(),
            Self::Confirmation => format!("{host} was known to be down"),
            Self::Isolation => format!("{host} was isolated"),
            Self::Reboot => format!("{host} rebooted"),
            Self::Departure => format!("{host} left"),
            Self::Evacuation => "the evacuation began".to_owned(),
        }
    }
}

/// Adds where the host's workloads went, and how long after `start_ms` they were running again.
pub(in super::super) fn with_moved_workloads(
    summary: IncidentSummary,
    host: &str,
    moved: &[MovedWorkload<'_>],
    (start, start_ms): (OutageStart, i64),
) -> IncidentSummary {
    // A workload that is running comes after all workloads that have only been assigned.
    let Some(last) = moved.iter().max_by_key(|moved| (moved.running_since_ms, moved.record.time_ms)) else {
        return summary;
    };
    let downtime = |moved: &MovedWorkload<'_>| {
        let running_since_ms = moved.running_since_ms.filter(|since_ms| *since_ms >= start_ms)?;
        Some(format!(
            "{} after {}",
            format_precise_duration(running_since_ms - start_ms),
            start.describe(host)
        ))
    };
    let summary = summary.with_consequence(&describe_destination(moved));

    if moved.len() > NAMED_WORKLOADS_MAX {
        let names = format_list(moved.iter().take(NAMED_WORKLOADS_MAX).map(|moved| moved.workload), "");
        let verb = if last.running_since_ms.is_some() { "were running on" } else { "were assigned to" };
        let downtime = downtime(last).map_or_else(String::new, |downtime| format!(", the last {downtime}"));
        let unlisted_count = moved.len() - NAMED_WORKLOADS_MAX;
        let text = format!("{names} and {unlisted_count} more {verb} other hosts{downtime}");
        return summary.with_step(last.record, text);
    }
    summary.with_steps(moved.iter().map(|moved| {
        let verb = if moved.running_since_ms.is_some() { "was running on" } else { "was assigned to" };
        let downtime = downtime(moved).map_or_else(String::new, |downtime| format!(", {downtime}"));
        SummaryStep::at(moved.record, format!("{} {verb} {}{downtime}", moved.workload, moved.host))
    }))
}

/// Says in a few words where the workloads went, such as `db moved to b`.
fn describe_destination(moved: &[MovedWorkload<'_>]) -> String {
    let hosts: BTreeSet<&str> = moved.iter().map(|moved| moved.host).collect();
    let destination = match hosts.first() {
        Some(host) if hosts.len() == 1 => *host,
        Some(_) | None => "other hosts",
    };
    let are_running = moved.iter().all(|moved| moved.running_since_ms.is_some());
    match moved {
        [only] if are_running => format!("{} moved to {destination}", only.workload),
        [only] => format!("{} was assigned to {destination}", only.workload),
        _ if are_running => format!("{} workloads moved to {destination}", moved.len()),
        _ => format!("{} workloads were assigned to {destination}", moved.len()),
    }
}

pub(in super::super) fn rebooted(
    host: &str,
    reboot: &TimedRecord,
    reason: &str,
    proof: Option<&TimedRecord>,
) -> IncidentSummary {
    let confirmation = proof.map(|proof| {
        let delay = format_precise_duration(proof.time_ms - reboot.time_ms);
        SummaryStep::at(proof, format!("{host} was confirmed off, {delay} after it rebooted"))
    });
    IncidentSummary::new(format!("{host} fenced itself by rebooting"))
        .with_step(reboot, format!("{host} rebooted itself: {reason}"))
        .with_steps(confirmation)
}

pub(in super::super) fn left_cluster(
    host: &str,
    record: &TimedRecord,
    reason: Option<&str>,
) -> IncidentSummary {
    let reason = reason.map_or_else(String::new, |reason| format!(" ({reason})"));
    IncidentSummary::new(format!("{host} left the cluster without being fenced"))
        .with_step(record, format!("{host} left the cluster{reason}"))
}

pub(in super::super) const MAINTENANCE_REASON: &str = "an operator has put this host into maintenance";

pub(in super::super) const DRAINED_REASON: &str = "an operator has drained this host";

pub(in super::super) fn host_excluded(host: &str, reason: &str) -> IncidentSummary {
    IncidentSummary::new(format!("{host} runs no workloads: {reason}"))
}

pub(in super::super) fn restarted_by_itself(host: &str, record: &TimedRecord) -> IncidentSummary {
    IncidentSummary::new(format!("{host} restarted by itself without being fenced"))
        .with_step(record, format!("{host} was back after its restart"))
}

pub(in super::super) fn confirmed_by_operator(
    host: &str,
    record: &TimedRecord,
    operator: &str,
    statement: &str,
) -> IncidentSummary {
    let operator = operator_name(operator);
    IncidentSummary::new(format!("{host} was confirmed off by an operator"))
        .with_step(record, format!("operator {operator} confirmed that {host} is off: {statement}"))
        .with_note(format!("no fence device confirmed that {host} is off"))
}

pub(in super::super) fn reset_by_watchdog(
    host: &str,
    record: &TimedRecord,
    silent_ms: u64,
    bound_ms: u64,
) -> IncidentSummary {
    let text = format!(
        "{host} must have been reset by now: it had been unreachable for {}, and its watchdog fires within {}",
        format_precise_duration(clamp_span_ms(silent_ms)),
        format_precise_duration(clamp_span_ms(bound_ms))
    );
    IncidentSummary::new(format!("{host} was reset by its own watchdog")).with_step(record, text)
}

pub(in super::super) fn confirmed_by_peer(host: &str, record: &TimedRecord, peer: &str) -> IncidentSummary {
    IncidentSummary::new(format!("{host} was confirmed off by {peer}"))
        .with_step(record, format!("{} learned from {peer} that {host} is off", record.writer()))
        .with_note(format!("the audit log of {peer} shows how {host} was confirmed off"))
}

pub(in super::super) fn confirmed_by_evidence(
    host: &str,
    record: &TimedRecord,
    evidence: &str,
) -> IncidentSummary {
    IncidentSummary::new(format!("{host} was confirmed off"))
        .with_step(record, format!("{host} was confirmed off: {evidence}"))
}

const SHADOW_MODE_REASON: &str = "fencing is in shadow mode";

pub(in super::super) fn skipped_in_shadow_mode(host: &str, record: &TimedRecord) -> SummaryStep {
    SummaryStep::at(record, format!("{} did not fence {host}: {SHADOW_MODE_REASON}", record.writer()))
}

pub(in super::super) fn not_fenced(host: &str, reason: &str) -> IncidentSummary {
    IncidentSummary::new(format!("{host} was NOT fenced: {reason}"))
}

pub(in super::super) fn fence_withheld(host: &str, withheld: &TypedRecord<'_, Withheld>) -> IncidentSummary {
    not_fenced(host, &withheld_reason(withheld))
}

pub(in super::super) fn fence_abandoned(host: &str, withheld: &TypedRecord<'_, Withheld>) -> IncidentSummary {
    fence_withheld(host, withheld)
        .with_step(withheld.timed, format!("{} stopped trying to fence {host}", withheld.timed.writer()))
}

pub(in super::super) fn fence_failed(host: &str, last: &FenceFailed) -> IncidentSummary {
    not_fenced(host, fence_failure_reason(last))
}

pub(in super::super) fn fencing_suspended(host: &str, alarm: &TypedRecord<'_, Alarm>) -> IncidentSummary {
    not_fenced(host, "automatic fencing was suspended").with_steps([alarm_step(alarm)])
}

const RETURNED_REASON: &str = "the host is reachable again";

/// Says why an action was withheld.
fn withheld_reason(withheld: &TypedRecord<'_, Withheld>) -> String {
    let writer = withheld.timed.writer();
    match withheld.reason {
        Some(WithheldReason::AlreadyDead) => "the host was already confirmed off".to_owned(),
        Some(WithheldReason::HostReturned) => RETURNED_REASON.to_owned(),
        Some(WithheldReason::Disarmed) => "an operator has disarmed fencing".to_owned(),
        Some(WithheldReason::ShadowMode) => SHADOW_MODE_REASON.to_owned(),
        Some(WithheldReason::QuorumLost) => format!("{writer} lost quorum"),
        Some(WithheldReason::NotCoordinator) => format!("{writer} is no longer the coordinator"),
        Some(WithheldReason::JournalSlow) => {
            format!("the audit log of {writer} took too long to record the command")
        }
        Some(
            WithheldReason::BudgetSpent
            | WithheldReason::OwnPowerOffPending
            | WithheldReason::NotConfirmed
            | WithheldReason::Maintenance
            | WithheldReason::Quarantined
            | WithheldReason::AlreadyOff
            | WithheldReason::WithinFenceDelay
            | WithheldReason::Other,
        )
        | None => withheld.reason_text.clone(),
    }
}

pub(in super::super) fn power_off_answer(
    host: &str,
    answered: &TypedRecord<'_, OrderAnswered>,
) -> SummaryStep {
    let text = format!("a power-off command was sent for {host}. {}: {}", answered.device, answered.answer);
    SummaryStep::at(answered.timed, text)
}

pub(in super::super) const NO_ANSWER_YET: &str = "no fence device has answered yet";
pub(in super::super) const NO_ORDER_YET: &str = "no fence command has been sent yet";

pub(in super::super) fn self_fenced(host: &str, self_fence: &TypedRecord<'_, SelfFenced>) -> IncidentSummary {
    IncidentSummary::new(format!("{host} killed its workloads: {}", self_fence.reason))
        .with_step(self_fence.timed, format!("{host} killed its workloads"))
}

pub(in super::super) fn evacuated(host: &str, record: &TimedRecord, reason: &str) -> IncidentSummary {
    IncidentSummary::new(format!("{host} was evacuated without being fenced"))
        .with_step(record, format!("{host} began to move its workloads to other hosts: {reason}"))
}

pub(in super::super) fn no_quorum(host: &str, start: &TimedRecord, end_ms: Option<i64>) -> IncidentSummary {
    let summary = match end_ms.map(|end_ms| end_ms - start.time_ms) {
        Some(duration_ms) => {
            IncidentSummary::new(format!("{host} had no quorum for {}", format_precise_duration(duration_ms)))
                .with_steps([SummaryStep::offset_from(start, duration_ms, format!("{host} regained quorum"))])
        }
        None => IncidentSummary::new(format!("{host} has no quorum")),
    };
    summary.with_step(start, format!("{host} lost quorum"))
}

/// Returns a step such as `a had 1 of 2 votes and had lost contact with b`, or `None` if nothing is known.
pub(in super::super) fn votes_and_lost_hosts(
    host: &str,
    record: &TimedRecord,
    votes: Option<VoteState<'_>>,
    lost_hosts: &[&str],
) -> Option<SummaryStep> {
    let mut parts = Vec::new();
    match votes {
        Some(VoteState::JustStarted) => parts.push("had just started".to_owned()),
        Some(votes @ VoteState::Counted(_)) => parts.push(format!("had {}", format_votes(&votes))),
        None => {}
    }
    if !lost_hosts.is_empty() {
        parts.push(format!("had lost contact with {}", lost_hosts.join(", ")));
    }
    if parts.is_empty() {
        return None;
    }
    Some(SummaryStep::at(record, format!("{host} {}", parts.join(" and "))))
}

/// Says how another host noticed that the host was gone.
pub(in super::super) fn contact_lost(host: &str, loss: &ContactLoss<'_>) -> SummaryStep {
    let writer = loss.record.writer();
    let text = if loss.silent_ms >= MIN_SILENCE_MS {
        format!(
            "{writer} noticed that {host} had been unreachable for {}",
            format_precise_duration(loss.silent_ms)
        )
    } else {
        format!("{writer} stopped counting {host} as a member, which is normal during a restart")
    };
    SummaryStep::at(loss.record, text)
}

pub(in super::super) fn not_fenced_without_quorum(
    host: &str,
    writer: &str,
    quorum: &VoteState<'_>,
    self_fence: Option<&TimedRecord>,
) -> IncidentSummary {
    let quorum = match quorum {
        VoteState::JustStarted => format!("{writer} had just started"),
        VoteState::Counted { .. } => format_votes(quorum),
    };
    IncidentSummary::new(format!("{host} was NOT fenced by {writer}, which had no quorum ({quorum})"))
        .with_steps(
            self_fence.map(|record| SummaryStep::at(record, format!("{writer} killed its own workloads"))),
        )
}

pub(in super::super) fn returned(host: &str, loss: &TimedRecord, record: &TimedRecord) -> IncidentSummary {
    let delay = format_precise_duration(record.time_ms - loss.time_ms);
    not_fenced(host, RETURNED_REASON).with_step(record, format!("{host} was back, {delay} later"))
}

pub(in super::super) fn lost_without_decision(host: &str, writer: &str) -> IncidentSummary {
    IncidentSummary::new(format!("{host} became unreachable")).with_notes([
        format!(
            "the audit log of {writer} has no decision to fence {host}. If another host is the coordinator, check its audit log"
        ),
        "a host that is still powered on is fenced only after the fence delay".to_owned(),
    ])
}

/// Describes an operator's command that was refused, or that had no further effect.
pub(in super::super) fn operator_command(host: &str, request: &TypedRecord<'_, Operator>) -> IncidentSummary {
    if request.refusal.is_none() {
        return super::order_accepted(request);
    }
    IncidentSummary::new(format!("nothing was done to {host}: an operator's command was refused"))
        .with_steps(order_steps(request))
}

pub(in super::super) fn action_withheld(host: &str, withheld: &TypedRecord<'_, Withheld>) -> IncidentSummary {
    IncidentSummary::new(format!("an action on {host} was skipped"))
        .with_step(withheld.timed, format!("NOT done: {}, because {}", withheld.action, withheld.reason_text))
}

pub(in super::super) fn ended_without_record(
    host: &str,
    previous_record: &TimedRecord,
    record: &TimedRecord,
) -> IncidentSummary {
    IncidentSummary::new(format!("{host} went down without recording a reason"))
        .with_step(previous_record, format!("{host} wrote its last audit record"))
        .with_step(record, format!("{host} started again"))
        .with_note(format!(
            "{host} lost power, was reset or was fenced. The audit logs of the other hosts show which"
        ))
}

pub(in super::super) fn failed_probe(host: &str, failed: &FailedProbe<'_>) -> IncidentSummary {
    let FailedProbe { record, probe, reason, ended_by } = failed;
    let state = match ended_by {
        Some(ended_by) => {
            format!("failed for {}", format_precise_duration(ended_by.time_ms - record.time_ms))
        }
        None => "is failing".to_owned(),
    };
    IncidentSummary::new(format!("nothing happened to {host}, but its probe {probe} {state}"))
        .with_step(record, format!("probe {probe} failed on {host}: {reason}"))
}

pub(in super::super) fn agent_restarted(host: &str, record: &TimedRecord) -> IncidentSummary {
    IncidentSummary::new(format!("{host} was NOT fenced: its agent was restarted"))
        .with_step(record, format!("the agent on {host} restarted, and its workloads kept running"))
}

pub(in super::super) fn alarm_only(
    host: &str,
    alarm: &TypedRecord<'_, Alarm>,
    is_active: bool,
) -> IncidentSummary {
    let ended_note = if is_active { "" } else { " and has since cleared" };
    IncidentSummary::new(format!("nothing happened to {host}, but an alarm was raised{ended_note}"))
        .with_steps([alarm_step(alarm)])
}

pub(in super::super) fn nothing_happened(host: &str) -> IncidentSummary {
    IncidentSummary::new(format!("nothing happened to {host}"))
}

/// Says that nothing happened, and lists the journals that were read, because other journals may show a
/// fence.
pub(in super::super) fn nothing_happened_since(
    host: &str,
    since: &str,
    source_hosts: &[String],
) -> IncidentSummary {
    IncidentSummary::new(format!("nothing happened to {host} since {since}")).with_note(format!(
        "this is according to {}. To include the audit logs of other hosts, use --journal",
        describe_journals(source_hosts)
    ))
}

fn describe_journals(source_hosts: &[String]) -> String {
    match source_hosts {
        [] => "the audit log of this host".to_owned(),
        [host] => format!("the audit log of {host}"),
        _ => format!("the audit logs of {}", join_with_and(source_hosts)),
    }
}

pub(in super::super) fn no_records(host: &str) -> IncidentSummary {
    IncidentSummary::new(format!("nothing is known about {host}: the audit log is empty"))
}

/// Says that no record mentions the workload. `lost_host` is the summary about a host that may be running the
/// workload, and has not come back.
pub(in super::super) fn workload_not_mentioned(
    name: &str,
    source_hosts: &[String],
    hosts: &[String],
    lost_host: Option<&IncidentSummary>,
) -> IncidentSummary {
    let hosts = format_list(hosts.iter().map(String::as_str), "no host");
    let summary = IncidentSummary::new(format!(
        "workload {name} does not appear in {}",
        describe_journals(source_hosts)
    ))
    .with_note(format!("{name} may run on {hosts}"));
    match lost_host {
        Some(lost) => summary
            .with_note(format!("one of these hosts has not come back. {}", lost.result))
            .with_details_of(lost),
        None => summary,
    }
}

pub(in super::super) fn unrelated_record(record: &TimedRecord) -> IncidentSummary {
    let entry = &record.line;
    IncidentSummary::new(format!("record {} of {} is not part of an incident", entry.number, entry.host))
        .with_step(record, entry.describe())
}
