//! Classifies an incident, and composes its summary.
//!
//! The facts are tested from the most serious to the least, and the first match determines the
//! [`IncidentCause`]. The wording of the summary is in `wording::host`.

use palisade_core::record::{
    AdminChange, Alarm, AlarmCode, Dead, DeviceAnswerCode, Event, FenceDecided, Operator, OrderAnswered,
    OrderKind, ProofBasis, Started, View, Withheld, WithheldReason, WithheldStep,
};
use serde::Serialize;

use super::facts::IncidentFacts;
use super::grouping::MIN_SILENCE_MS;
use super::typed_record::{HostExclusion, TypedRecord, VoteState};
use super::wording::host::{self as wording, FenceResult, OutageStart};
use super::wording::{alarm_step, exclusion_step, not_healthy};
use super::{IncidentSummary, SummaryStep, TimedRecord};

/// The kind of incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum IncidentCause {
    /// The host's power was cut, and a fence device confirmed it.
    Fenced,
    /// A fence device found that the host was already off.
    FoundOff,
    /// The host was cut off from its storage or network, but was not proven dead.
    Isolated,
    /// The host left the cluster.
    Left,
    /// The host restarted by itself, and came back as a new incarnation (a cluster membership with a new ID).
    #[serde(rename = "reborn")]
    NewIncarnation,
    /// An operator confirmed that the host was off.
    #[serde(rename = "stated")]
    ConfirmedByOperator,
    /// The host's own watchdog reset it.
    #[serde(rename = "watchdog")]
    WatchdogReset,
    /// Another host proved the host dead, or the kind of proof is unknown.
    #[serde(rename = "told_dead")]
    ProvenDeadByPeer,
    /// The host was not fenced, although it was lost or its fence had been decided.
    NotFenced,
    /// The host was lost, and the given journals contain no decision about it.
    Lost,
    /// The host rebooted itself.
    Rebooted,
    /// The host evacuated its workloads, because it was drained or unhealthy.
    Drained,
    /// The host killed its own workloads.
    SelfFenced,
    /// The host had no quorum for a while.
    NoQuorum,
    /// The host's incarnation ended, and the given journals do not show how.
    #[serde(rename = "ended_unsaid")]
    EndedWithoutRecord,
    /// The host's agent was restarted.
    #[serde(rename = "restarted")]
    AgentRestarted,
    /// An operator's order was granted, for example to let the host return.
    #[serde(rename = "let_return")]
    OrderGranted,
    /// An operator asked for something and was refused.
    #[serde(rename = "refused")]
    OrderRefused,
    /// There is only an alarm or a failed probe.
    Alarm,
    /// An operator stopped, started or moved the workload.
    #[serde(rename = "ordered")]
    WorkloadOrder,
    /// The workload failed.
    WorkloadFailed,
    /// The workload's host evacuated it, or left the cluster.
    #[serde(rename = "given_away")]
    HostGaveUpWorkload,
    /// The workload runs nowhere, or does not serve.
    #[serde(rename = "waits")]
    WorkloadDown,
    /// The workload was started, and the given journals do not show why.
    #[serde(rename = "started")]
    UnexplainedStart,
    /// Nothing happened.
    Nothing,
}

impl IncidentCause {
    /// Whether this is routine work by operators, as opposed to a failure.
    #[must_use]
    pub fn is_planned(self) -> bool {
        use IncidentCause::{
            AgentRestarted, Drained, Left, OrderGranted, OrderRefused, UnexplainedStart, WorkloadOrder,
        };
        matches!(
            self,
            Left | Drained | AgentRestarted | OrderGranted | OrderRefused | WorkloadOrder | UnexplainedStart
        )
    }

    /// Whether the given journals fail to show what happened, or how.
    pub(super) fn is_unexplained(self) -> bool {
        matches!(
            self,
            Self::Nothing | Self::EndedWithoutRecord | Self::Lost | Self::ProvenDeadByPeer | Self::Alarm
        )
    }
}

/// Returns the cause of an incident and its summary.
pub(crate) fn explain(facts: &IncidentFacts<'_>) -> (IncidentCause, IncidentSummary) {
    let (cause, summary) = explain_without_site(facts);
    if cause == IncidentCause::Alarm {
        return (cause, summary);
    }
    (cause, summary.with_steps(facts.lost_site_alarm().as_ref().map(wording::lost_site)))
}

/// Like [`explain`], but does not mention a lost site.
pub(super) fn explain_without_site(facts: &IncidentFacts<'_>) -> (IncidentCause, IncidentSummary) {
    let (cause, mut summary) = explain_most_serious_fact(facts);
    if let Some(loss) = facts.contact_loss()
        && loss.silent_ms >= MIN_SILENCE_MS
        && facts.last_reached_ms().is_some()
    {
        summary = summary.with_steps([wording::became_unreachable(facts.host, &loss)]);
    }
    (cause, summary.with_steps(facts.absence_alarm().as_ref().map(alarm_step)))
}

fn explain_most_serious_fact(facts: &IncidentFacts<'_>) -> (IncidentCause, IncidentSummary) {
    if let Some(reboot) = facts.reboot() {
        return (IncidentCause::Rebooted, summarize_reboot(facts, reboot.timed, &reboot.reason));
    }
    if let Some(explanation) = explain_late_power_off(facts) {
        return explanation;
    }
    if let Some(death) = facts.death_proof() {
        return explain_death(facts, &death);
    }
    if let Some(isolation) = facts.isolation_proof() {
        return (IncidentCause::Isolated, summarize_isolation(facts, isolation.timed));
    }
    if let Some(decision) = facts.fence_decision() {
        return (IncidentCause::NotFenced, summarize_missing_fence(facts, &decision));
    }
    explain_from_own_journal(facts)
        .or_else(|| explain_contact_loss(facts))
        .unwrap_or_else(|| explain_minor_incident(facts))
}

/// The host's own record of a reboot takes precedence over what other hosts concluded from its silence.
fn summarize_reboot(facts: &IncidentFacts<'_>, reboot: &TimedRecord, reason: &str) -> IncidentSummary {
    let summary = wording::rebooted(facts.host, reboot, reason, facts.death_proof().map(|death| death.timed));
    with_recovery(summary, facts, (OutageStart::Reboot, reboot.time_ms), reboot.time_ms)
}

/// Explains the case in which the host came back before its BMC had carried out the power-off order, and then
/// left the cluster because the order could not be recalled.
fn explain_late_power_off(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, IncidentSummary)> {
    let death = facts.death_proof().filter(|death| matches!(death.basis, Some(ProofBasis::Left { .. })))?;
    let decision = facts.fence_decision()?;
    if !facts.was_ordered_off() || facts.fence_failures().is_some() {
        return None;
    }

    let off_reading = facts.records_of_kind::<OrderAnswered>().find(|answer| {
        answer.answer_code == Some(DeviceAnswerCode::ReadsOff) && answer.timed.time_ms >= death.timed.time_ms
    });
    let (cause, result) = if off_reading.is_some() {
        (IncidentCause::Fenced, FenceResult::Fenced)
    } else {
        (IncidentCause::Left, FenceResult::LeftDuringFence)
    };
    let confirmation = off_reading.map(|reading| {
        wording::confirmed_off(
            facts.host,
            std::slice::from_ref(&reading.device),
            reading.timed,
            Some(decision),
        )
    });
    let summary = summarize_fence(facts, result)
        .with_steps([wording::returned_before_power_off(facts.host, death.timed, Some(decision))])
        .with_steps(confirmation);
    let decided_ms = decision.timed.time_ms;
    let start = outage_start(facts).unwrap_or((OutageStart::FenceDecision, decided_ms));
    Some((cause, with_recovery(summary, facts, start, decided_ms)))
}

fn explain_death(
    facts: &IncidentFacts<'_>,
    death: &TypedRecord<'_, Dead>,
) -> (IncidentCause, IncidentSummary) {
    let host = facts.host;
    let proof = death.timed;
    let confirmation = (OutageStart::Confirmation, proof.time_ms);
    let mut start = last_contact(facts).unwrap_or(confirmation);
    let (cause, summary) = match death.basis.as_ref().unwrap_or(&ProofBasis::Other) {
        ProofBasis::DevicesReadOff { devices, was_already_off } => {
            return explain_power_off(facts, proof, devices, *was_already_off);
        }
        ProofBasis::Left { failed_probes } => {
            return (IncidentCause::Left, summarize_departure(facts, proof, failed_probes));
        }
        ProofBasis::Reborn => (
            IncidentCause::NewIncarnation,
            wording::restarted_by_itself(host, proof)
                .with_steps(earlier_attempts_step(facts))
                .with_steps(isolation_step(facts)),
        ),
        ProofBasis::Operator { stated_by, statement } => {
            start = confirmation;
            let summary = wording::confirmed_by_operator(host, proof, stated_by, statement);
            (IncidentCause::ConfirmedByOperator, summary.with_steps(earlier_attempts_step(facts)))
        }
        ProofBasis::Watchdog { silent_ms, bound_ms } => {
            let summary = wording::reset_by_watchdog(host, proof, *silent_ms, *bound_ms);
            (IncidentCause::WatchdogReset, summary.with_steps(earlier_attempts_step(facts)))
        }
        ProofBasis::ReportedByPeer { reported_by } => {
            (IncidentCause::ProvenDeadByPeer, wording::confirmed_by_peer(host, proof, reported_by))
        }
        ProofBasis::Other => {
            (IncidentCause::ProvenDeadByPeer, wording::confirmed_by_evidence(host, proof, &death.evidence))
        }
    };
    (cause, with_recovery(summary, facts, start, proof.time_ms))
}

fn explain_power_off(
    facts: &IncidentFacts<'_>,
    proof: &TimedRecord,
    devices: &[String],
    was_already_off: bool,
) -> (IncidentCause, IncidentSummary) {
    let host = facts.host;
    let (cause, result) = if was_already_off {
        (IncidentCause::FoundOff, FenceResult::FoundOff)
    } else {
        (IncidentCause::Fenced, FenceResult::Fenced)
    };
    let decision = facts.fence_decision();
    let mut summary = summarize_fence(facts, result)
        .with_steps(
            facts.alarm(AlarmCode::FencingSuspended).map(|alarm| wording::fence_delayed(host, &alarm)),
        )
        .with_steps(isolation_step(facts))
        .with_steps([wording::confirmed_off(host, devices, proof, decision)]);
    if let Some(quarantine) = withheld_for(facts, WithheldReason::Quarantined) {
        summary = wording::with_quarantine(summary, host, quarantine, facts.unfence_order(proof));
    }

    let (fallback_start, decided_ms) = match decision {
        Some(decision) => (OutageStart::FenceDecision, decision.timed.time_ms),
        None => (OutageStart::Confirmation, proof.time_ms),
    };
    let start = outage_start(facts).unwrap_or((fallback_start, decided_ms));
    let moves_start_ms = facts.contact_loss().map_or(decided_ms, |loss| loss.record.time_ms);
    (cause, with_recovery(summary, facts, start, moves_start_ms))
}

fn summarize_isolation(facts: &IncidentFacts<'_>, isolation: &TimedRecord) -> IncidentSummary {
    let summary = summarize_fence(facts, FenceResult::Isolated).with_steps(isolation_step(facts));
    let start = outage_start(facts).unwrap_or((OutageStart::Isolation, isolation.time_ms));
    with_recovery(summary, facts, start, isolation.time_ms)
}

/// Says what was done to the host, who decided it and why, and which attempts failed.
fn summarize_fence(facts: &IncidentFacts<'_>, result: FenceResult) -> IncidentSummary {
    let decision = facts.fence_decision();
    let summary = wording::fence_result(facts.host, result, decision);
    let summary = match decision {
        Some(decision) => summary.with_steps(decision_steps(facts, &decision)),
        None => summary.with_note(wording::unknown_decider(facts.host)),
    };
    summary.with_steps(failed_attempts_step(facts))
}

/// Returns the wait for the host to return, if there was one, and the decision to fence it.
fn decision_steps(facts: &IncidentFacts<'_>, decision: &TypedRecord<'_, FenceDecided>) -> Vec<SummaryStep> {
    let record = decision.timed;
    let mut steps = Vec::new();
    if let Some(waited_ms) = facts.wait_before_fence_ms() {
        steps.push(wording::waited_for_return(facts.host, record, waited_ms));
    }
    let quorum = facts.votes(record.writer(), record).filter(VoteState::is_quorate);
    steps.push(wording::fence_decision(facts.host, decision, facts.is_by_coordinator(record), quorum));
    steps
}

fn failed_attempts_step(facts: &IncidentFacts<'_>) -> Option<SummaryStep> {
    let (count, last) = facts.fence_failures()?;
    Some(wording::failed_attempts(facts.host, count, &last))
}

fn isolation_step(facts: &IncidentFacts<'_>) -> Option<SummaryStep> {
    Some(wording::isolated(facts.host, &facts.isolation_proof()?, facts.fence_decision()))
}

/// Says why fencing had not succeeded before another kind of proof arrived.
fn earlier_attempts_step(facts: &IncidentFacts<'_>) -> Option<SummaryStep> {
    match withheld_for(facts, WithheldReason::ShadowMode) {
        Some(record) => Some(wording::skipped_in_shadow_mode(facts.host, record)),
        None => failed_attempts_step(facts),
    }
}

/// Returns the first record of an action that was withheld for `reason`.
fn withheld_for<'a>(facts: &IncidentFacts<'a>, reason: WithheldReason) -> Option<&'a TimedRecord> {
    let withheld = facts.records_of_kind::<Withheld>().find(|withheld| withheld.reason == Some(reason))?;
    Some(withheld.timed)
}

/// Returns when an operator ordered the fence, or else when the host was last reachable.
fn outage_start(facts: &IncidentFacts<'_>) -> Option<(OutageStart, i64)> {
    match facts.fence_decision().filter(TypedRecord::is_by_operator) {
        Some(decision) => Some((OutageStart::FenceRequest, decision.timed.time_ms)),
        None => last_contact(facts),
    }
}

fn last_contact(facts: &IncidentFacts<'_>) -> Option<(OutageStart, i64)> {
    Some((OutageStart::LastContact, facts.last_reached_ms()?))
}

/// Describes a host that left the cluster voluntarily. `departure_record` is the record that shows it.
fn summarize_departure(
    facts: &IncidentFacts<'_>,
    departure_record: &TimedRecord,
    failed_probes: &[String],
) -> IncidentSummary {
    let maintenance_order =
        facts.records_of_kind::<Operator>().rfind(|order| order.is_granted(OrderKind::MaintenanceOn));
    let is_maintenance = maintenance_order.is_some() || facts.alarm(AlarmCode::HostInMaintenance).is_some();
    let departure = facts.departure();

    let reason = if let Some(departure) = departure {
        Some(departure.reason.clone())
    } else if is_maintenance {
        Some(wording::MAINTENANCE_REASON.to_owned())
    } else if !failed_probes.is_empty() {
        Some(not_healthy(failed_probes))
    } else {
        None
    };
    let order = if is_maintenance {
        facts.exclusion_order(HostExclusion::InMaintenance, departure_record)
    } else {
        None
    };
    let summary = wording::left_cluster(facts.host, departure_record, reason.as_deref())
        .with_cause(order.as_ref().map(exclusion_step));

    // A workload that stops early may run elsewhere before the host has finished leaving.
    let first_record =
        departure.map(|departure| departure.timed).or(maintenance_order.map(|order| order.timed));
    let start = (OutageStart::Departure, departure_record.time_ms);
    with_recovery(summary, facts, start, first_record.unwrap_or(departure_record).time_ms)
}

/// Describes a fence that was decided, but has produced no proof.
fn summarize_missing_fence(
    facts: &IncidentFacts<'_>,
    decision: &TypedRecord<'_, FenceDecided>,
) -> IncidentSummary {
    summarize_fence_obstacle(facts)
        .with_cause(decision_steps(facts, decision).into_iter().chain(failed_attempts_step(facts)))
        .with_steps(facts.alarm(AlarmCode::DuplicateHost).as_ref().map(alarm_step))
}

fn summarize_fence_obstacle(facts: &IncidentFacts<'_>) -> IncidentSummary {
    let host = facts.host;
    let blocking_reasons = [
        WithheldReason::ShadowMode,
        WithheldReason::Disarmed,
        WithheldReason::BudgetSpent,
        WithheldReason::OwnPowerOffPending,
    ]
    .map(Some);
    let blocked = facts.records_of_kind::<Withheld>().rfind(|withheld| {
        withheld.step == Some(WithheldStep::DeviceOrder) || blocking_reasons.contains(&withheld.reason)
    });
    let abandoned =
        facts.records_of_kind::<Withheld>().rfind(|withheld| withheld.step == Some(WithheldStep::Fence));

    if let Some(blocked) = blocked
        && blocked.reason == Some(WithheldReason::ShadowMode)
    {
        wording::fence_withheld(host, &blocked)
    } else if let Some(abandoned) = abandoned {
        // The step about a failed attempt already has the answers of the devices.
        let answer = if facts.fence_failures().is_none() { facts.last_off_answer() } else { None };
        wording::fence_abandoned(host, &abandoned)
            .with_steps(answer.map(|answer| wording::power_off_answer(host, &answer)))
    } else if let Some(blocked) = blocked {
        wording::fence_withheld(host, &blocked)
    } else if let Some((_, last_failure)) = facts.fence_failures() {
        wording::fence_failed(host, &last_failure)
    } else if facts.was_ordered_off() {
        wording::not_fenced(host, wording::NO_ANSWER_YET)
    } else {
        wording::not_fenced(host, wording::NO_ORDER_YET)
    }
}

/// Explains an incident that the host's own journal shows: it killed its workloads, left, evacuated them, or
/// lost its quorum.
fn explain_from_own_journal(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, IncidentSummary)> {
    let host = facts.host;
    let votes_step = |record: &TimedRecord| {
        wording::votes_and_lost_hosts(host, record, facts.votes(host, record), &facts.lost_hosts(record))
    };
    if let Some(self_fence) = facts.self_fence(host) {
        let summary = wording::self_fenced(host, &self_fence).with_cause(votes_step(self_fence.timed));
        return Some((IncidentCause::SelfFenced, summary));
    }
    if let Some(departure) = facts.departure() {
        return Some((IncidentCause::Left, summarize_departure(facts, departure.timed, &[])));
    }
    if let Some((record, reason, is_drained)) = facts.first_evacuated_workload() {
        let order = if is_drained { facts.exclusion_order(HostExclusion::Drained, record) } else { None };
        let summary = wording::evacuated(host, record, reason).with_cause(order.as_ref().map(exclusion_step));
        let start = (OutageStart::Evacuation, record.time_ms);
        return Some((IncidentCause::Drained, with_recovery(summary, facts, start, record.time_ms)));
    }
    let (start, end_ms) = facts.quorum_outage()?;
    Some((IncidentCause::NoQuorum, wording::no_quorum(host, start, end_ms).with_cause(votes_step(start))))
}

/// Explains a host that became unreachable for another host, if the given journals contain no decision to
/// fence it.
fn explain_contact_loss(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, IncidentSummary)> {
    let host = facts.host;
    let loss = facts.contact_loss()?;
    let observer = loss.record.writer();
    let mut later_views =
        facts.records_of_kind::<View>().skip_while(|view| !std::ptr::eq(view.timed, loss.record)).skip(1);
    let view_after_return = later_views
        .find(|view| view.timed.writer() == observer && view.view.iter().any(|member| member.host == host));
    let last_record = facts.records.last().copied().unwrap_or(loss.record);
    let end_record = view_after_return.map_or(last_record, |view| view.timed);
    let votes = facts.stable_votes(observer, loss.record.time_ms, end_record.time_ms);

    let (cause, summary) = if let Some(alarm) = facts.alarm(AlarmCode::FencingSuspended) {
        (IncidentCause::NotFenced, wording::fencing_suspended(host, &alarm))
    } else if let Some(votes) = votes.filter(|votes| !votes.is_quorate()) {
        let self_fence = facts.self_fence(observer).map(|end| end.timed);
        (IncidentCause::NotFenced, wording::not_fenced_without_quorum(host, observer, &votes, self_fence))
    } else if let Some(view_after_return) = view_after_return {
        (IncidentCause::NotFenced, wording::returned(host, loss.record, view_after_return.timed))
    } else {
        (IncidentCause::Lost, wording::lost_without_decision(host, observer))
    };
    Some((cause, summary.with_cause([wording::contact_lost(host, &loss)])))
}

fn explain_minor_incident(facts: &IncidentFacts<'_>) -> (IncidentCause, IncidentSummary) {
    let host = facts.host;
    if let Some(request) = facts.records_of_kind::<Operator>().next_back() {
        let cause =
            if request.refusal.is_some() { IncidentCause::OrderRefused } else { IncidentCause::OrderGranted };
        return (cause, wording::operator_command(host, &request));
    }
    if let Some(withheld) = facts.records_of_kind::<Withheld>().next_back() {
        return (IncidentCause::NotFenced, wording::action_withheld(host, &withheld));
    }
    if let Some(explanation) = explain_exclusion(facts) {
        return explanation;
    }
    if let Some((previous_record, record)) = facts.incarnation_change() {
        return (
            IncidentCause::EndedWithoutRecord,
            wording::ended_without_record(host, previous_record, record),
        );
    }
    let failed_probe = facts.failed_probe();
    if let Some(failed) = failed_probe.filter(|failed| failed.ended_by.is_none()) {
        return (IncidentCause::Alarm, wording::failed_probe(host, &failed));
    }
    let restarted = facts.events().rev().find(|(record, event)| {
        facts.is_own_record(record)
            && matches!(event, Event::Away(_) | Event::Started(Started { resumed: true, .. }))
    });
    if let Some((record, _)) = restarted {
        return (IncidentCause::AgentRestarted, wording::agent_restarted(host, record));
    }
    match (facts.records_of_kind::<Alarm>().next_back(), failed_probe) {
        (Some(alarm), _) if facts.is_still_active(&alarm) => {
            (IncidentCause::Alarm, wording::alarm_only(host, &alarm, true))
        }
        (_, Some(failed)) => (IncidentCause::Alarm, wording::failed_probe(host, &failed)),
        (Some(alarm), None) => (IncidentCause::Alarm, wording::alarm_only(host, &alarm, false)),
        (None, None) => (IncidentCause::Nothing, wording::nothing_happened(host)),
    }
}

/// Explains a drain or maintenance for which the given journals contain only the order.
fn explain_exclusion(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, IncidentSummary)> {
    let change = facts.records_of_kind::<AdminChange>().next()?.timed;
    let (order, reason) = match facts.exclusion_order(HostExclusion::Drained, change) {
        Some(order) => (order, wording::DRAINED_REASON),
        None => (facts.exclusion_order(HostExclusion::InMaintenance, change)?, wording::MAINTENANCE_REASON),
    };
    Some((
        IncidentCause::Drained,
        wording::host_excluded(facts.host, reason).with_steps([exclusion_step(&order)]),
    ))
}

/// Adds where the host's workloads went. Their downtime is measured from `start`. Workloads are listed if
/// they moved after the earlier of the two times.
fn with_recovery(
    summary: IncidentSummary,
    facts: &IncidentFacts<'_>,
    start: (OutageStart, i64),
    moves_start_ms: i64,
) -> IncidentSummary {
    let moved = facts.moved_workloads(moves_start_ms.min(start.1));
    wording::with_moved_workloads(summary, facts.host, &moved, start)
}
