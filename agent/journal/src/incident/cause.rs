//! Classifies an incident, and composes its headline.
//!
//! The facts are tested from the most serious to the least, and the first match determines the
//! [`IncidentCause`]. The headline is a main statement followed by clauses, all of whose wording is in
//! `wording::headline`.

use palisade_core::record::{
    AdminChange, Alarm, AlarmCode, Dead, DeviceAnswerCode, Event, FenceDecided, Isolated, Operator,
    OrderAnswered, OrderKind, ProofBasis, Started, View, Withheld, WithheldReason, WithheldStep,
};
use serde::Serialize;

use super::TimedRecord;
use super::facts::IncidentFacts;
use super::grouping::MIN_SILENCE_MS;
use super::typed_record::{HostExclusion, TypedRecord, VoteState};
use super::wording::headline::{self as wording, FenceResult, join_clauses};
use super::wording::{exclusion_order, not_healthy};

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

/// Returns the cause of an incident and its headline.
pub(crate) fn explain(facts: &IncidentFacts<'_>) -> (IncidentCause, String) {
    let (cause, headline) = explain_without_site(facts);
    if cause == IncidentCause::Alarm {
        return (cause, headline);
    }
    (cause, join_clauses(headline, [facts.lost_site_alarm().as_ref().map(wording::lost_site)]))
}

/// Like [`explain`], but does not mention a lost site.
pub(super) fn explain_without_site(facts: &IncidentFacts<'_>) -> (IncidentCause, String) {
    let (cause, headline) = explain_most_serious_fact(facts);
    (
        cause,
        join_clauses(headline, [facts.absence_alarm().map(|alarm| wording::alarm_with_start_time(&alarm))]),
    )
}

fn explain_most_serious_fact(facts: &IncidentFacts<'_>) -> (IncidentCause, String) {
    if let Some(reboot) = facts.reboot() {
        return explain_reboot(facts, reboot.timed, &reboot.reason);
    }
    if let Some(explanation) = explain_late_power_off(facts) {
        return explanation;
    }
    if let Some(death) = facts.death_proof() {
        return explain_death(facts, &death);
    }
    if let Some(isolation) = facts.isolation_proof() {
        return explain_isolation(facts, &isolation);
    }
    if let Some(decision) = facts.fence_decision() {
        return explain_missing_fence(facts, &decision);
    }
    explain_from_own_journal(facts)
        .or_else(|| explain_contact_loss(facts))
        .unwrap_or_else(|| explain_minor_incident(facts))
}

/// The host's own record of a reboot takes precedence over what other hosts concluded from its silence.
fn explain_reboot(facts: &IncidentFacts<'_>, reboot: &TimedRecord, reason: &str) -> (IncidentCause, String) {
    let confirmation =
        facts.death_proof().map(|death| wording::confirmed_off_later(death.timed.time_ms - reboot.time_ms));
    let statement = wording::rebooted(facts.host, reboot, reason);
    (
        IncidentCause::Rebooted,
        join_clauses(statement, [confirmation, describe_recovery(facts, reboot.time_ms, reboot.time_ms)]),
    )
}

/// Explains the case in which the host came back before its BMC had carried out the power-off order, and then
/// left the cluster because the order could not be recalled.
fn explain_late_power_off(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, String)> {
    let death = facts.death_proof().filter(|death| matches!(death.basis, Some(ProofBasis::Left { .. })))?;
    let decided_ms = facts.fence_decision()?.timed.time_ms;
    if !facts.was_ordered_off() || facts.fence_failures().is_some() {
        return None;
    }

    let off_reading = facts.records_of_kind::<OrderAnswered>().find(|answer| {
        answer.answer_code == Some(DeviceAnswerCode::ReadsOff) && answer.timed.time_ms >= death.timed.time_ms
    });
    let clauses = [
        Some(wording::returned_before_power_off(facts.host, death.timed.time_ms - decided_ms)),
        off_reading.map(|reading| {
            wording::confirmed_off(
                std::slice::from_ref(&reading.device),
                reading.timed.time_ms - decided_ms,
                None,
            )
        }),
        describe_recovery(facts, outage_start_ms(facts).unwrap_or(decided_ms), decided_ms),
    ];
    let (cause, result) = if off_reading.is_some() {
        (IncidentCause::Fenced, FenceResult::Fenced)
    } else {
        (IncidentCause::Left, FenceResult::OrderedOff)
    };
    Some((cause, join_clauses(describe_fence_result(facts, result), clauses)))
}

fn explain_death(facts: &IncidentFacts<'_>, death: &TypedRecord<'_, Dead>) -> (IncidentCause, String) {
    let host = facts.host;
    let proof = death.timed;
    let lost_ms = facts.last_reached_ms().unwrap_or(proof.time_ms);
    let recovery_since = |lost_ms| describe_recovery(facts, lost_ms, proof.time_ms);
    match death.basis.as_ref().unwrap_or(&ProofBasis::Other) {
        ProofBasis::DevicesReadOff { devices, was_already_off } => {
            explain_power_off(facts, proof, devices, *was_already_off)
        }
        ProofBasis::Left { failed_probes } => explain_departure(facts, proof, failed_probes),
        ProofBasis::Reborn => {
            let isolation = facts.isolation_proof().map(|isolation| wording::isolated_before(&isolation));
            (
                IncidentCause::NewIncarnation,
                join_clauses(
                    wording::restarted_by_itself(host, proof),
                    [describe_earlier_attempts(facts), isolation, recovery_since(lost_ms)],
                ),
            )
        }
        ProofBasis::Operator { stated_by, statement } => {
            let confirmation = wording::confirmed_by_operator(host, proof, stated_by, statement);
            (
                IncidentCause::ConfirmedByOperator,
                join_clauses(confirmation, [describe_earlier_attempts(facts), recovery_since(proof.time_ms)]),
            )
        }
        ProofBasis::Watchdog { silent_ms, bound_ms } => {
            let statement = wording::reset_by_watchdog(host, proof, *silent_ms, *bound_ms);
            (
                IncidentCause::WatchdogReset,
                join_clauses(statement, [describe_earlier_attempts(facts), recovery_since(lost_ms)]),
            )
        }
        ProofBasis::ReportedByPeer { reported_by } => (
            IncidentCause::ProvenDeadByPeer,
            join_clauses(wording::confirmed_by_peer(host, proof, reported_by), [recovery_since(lost_ms)]),
        ),
        ProofBasis::Other => (
            IncidentCause::ProvenDeadByPeer,
            join_clauses(
                wording::confirmed_by_evidence(host, proof, &death.evidence),
                [recovery_since(lost_ms)],
            ),
        ),
    }
}

fn explain_power_off(
    facts: &IncidentFacts<'_>,
    proof: &TimedRecord,
    devices: &[String],
    was_already_off: bool,
) -> (IncidentCause, String) {
    let (cause, result) = if was_already_off {
        (IncidentCause::FoundOff, FenceResult::FoundOff)
    } else {
        (IncidentCause::Fenced, FenceResult::Fenced)
    };
    let decision = facts.fence_decision();
    let decided_ms = decision.map_or(proof.time_ms, |decision| decision.timed.time_ms);
    let failures = facts.fence_failures().map(|(count, last)| wording::after_failures(count, last));
    let clauses = [
        facts.alarm(AlarmCode::FencingSuspended).map(|alarm| wording::fence_delayed(&alarm)),
        facts.wait_before_fence().map(|(decider, waited_ms)| wording::waited_for_return(decider, waited_ms)),
        facts
            .isolation_proof()
            .map(|isolation| wording::isolated_later(&isolation, isolation.timed.time_ms - decided_ms)),
        Some(wording::confirmed_off(devices, proof.time_ms - decided_ms, failures)),
        describe_quarantine(facts, proof),
        describe_recovery(
            facts,
            outage_start_ms(facts).unwrap_or(decided_ms),
            facts.contact_loss().map_or(decided_ms, |loss| loss.record.time_ms),
        ),
    ];
    (cause, join_clauses(describe_fence_result(facts, result), clauses))
}

fn explain_isolation(
    facts: &IncidentFacts<'_>,
    isolation: &TypedRecord<'_, Isolated>,
) -> (IncidentCause, String) {
    let lost_ms = outage_start_ms(facts).unwrap_or(isolation.timed.time_ms);
    let clauses = [
        facts.wait_before_fence().map(|(decider, waited_ms)| wording::waited_for_return(decider, waited_ms)),
        facts.fence_failures().map(|(count, last)| wording::after_failures(count, last)),
        Some(wording::isolated(isolation)),
        Some(wording::may_still_be_running()),
        describe_recovery(facts, lost_ms, isolation.timed.time_ms),
    ];
    (IncidentCause::Isolated, join_clauses(describe_fence_result(facts, FenceResult::Isolated), clauses))
}

/// Describes what was done to the host, who decided it, and why.
fn describe_fence_result(facts: &IncidentFacts<'_>, result: FenceResult) -> String {
    let decision = facts.fence_decision();
    let decision_text = decision.map(|decision| describe_decision(facts, &decision)).unwrap_or_default();
    wording::fenced(facts.host, result, decision.as_ref(), &decision_text)
}

fn describe_decision(facts: &IncidentFacts<'_>, decision: &TypedRecord<'_, FenceDecided>) -> String {
    let quorum = facts.votes(decision.timed.writer(), decision.timed).filter(VoteState::is_quorate);
    wording::fence_decision(decision, facts.is_by_coordinator(decision.timed), quorum)
}

/// Returns when an operator ordered the fence, or else when the host was last reachable.
fn outage_start_ms(facts: &IncidentFacts<'_>) -> Option<i64> {
    let ordered_ms =
        facts.fence_decision().filter(TypedRecord::is_by_operator).map(|decision| decision.timed.time_ms);
    ordered_ms.or(facts.last_reached_ms())
}

/// Explains that the host left the cluster voluntarily. `departure_record` is the record that shows it.
fn explain_departure(
    facts: &IncidentFacts<'_>,
    departure_record: &TimedRecord,
    failed_probes: &[String],
) -> (IncidentCause, String) {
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

    // A workload that stops early may run elsewhere before the host has finished leaving.
    let first_record =
        departure.map(|departure| departure.timed).or(maintenance_order.map(|order| order.timed));
    let recovery =
        describe_recovery(facts, departure_record.time_ms, first_record.unwrap_or(departure_record).time_ms);
    let clauses =
        [Some(wording::fence_not_needed(facts.host)), order.as_ref().map(exclusion_order), recovery];
    (
        IncidentCause::Left,
        join_clauses(wording::left_cluster(facts.host, departure_record, reason.as_deref()), clauses),
    )
}

/// Explains a fence that was decided, but has produced no proof.
fn explain_missing_fence(
    facts: &IncidentFacts<'_>,
    decision: &TypedRecord<'_, FenceDecided>,
) -> (IncidentCause, String) {
    let statement = wording::not_fenced(facts.host, &describe_fence_obstacle(facts));
    let duplicate_host =
        facts.alarm(AlarmCode::DuplicateHost).map(|alarm| wording::alarm_with_start_time(&alarm));
    let request = wording::fence_requested(decision, &describe_decision(facts, decision));
    (IncidentCause::NotFenced, join_clauses(statement, [duplicate_host, Some(request)]))
}

fn describe_fence_obstacle(facts: &IncidentFacts<'_>) -> String {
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
        wording::withheld_reason(&blocked)
    } else if let Some(abandoned) = abandoned {
        let reason = wording::withheld_reason(&abandoned);
        let device_answer = match facts.fence_failures() {
            Some((_, last_failure)) => Some(wording::answers_or_failure(last_failure)),
            None => facts.last_off_answer().map(wording::device_answer),
        };
        match device_answer {
            Some(answer) => wording::reason_with_device_answer(&reason, &answer),
            None => reason,
        }
    } else if let Some(blocked) = blocked {
        wording::withheld_reason(&blocked)
    } else if let Some((count, last_failure)) = facts.fence_failures() {
        wording::repeated_failure(count, last_failure)
    } else if facts.was_ordered_off() {
        wording::NO_ANSWER_YET.to_owned()
    } else {
        wording::NO_ORDER_YET.to_owned()
    }
}

/// Explains an incident that the host's own journal shows: it killed its workloads, left, evacuated them, or
/// lost its quorum.
fn explain_from_own_journal(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, String)> {
    let host = facts.host;
    let quorum_clause =
        |record: &TimedRecord| wording::quorum_clause(facts.votes(host, record), &facts.lost_hosts(record));
    if let Some(self_fence) = facts.self_fence(host) {
        return Some((
            IncidentCause::SelfFenced,
            wording::self_fenced(
                host,
                self_fence.timed,
                &self_fence.reason,
                &quorum_clause(self_fence.timed),
            ),
        ));
    }
    if let Some(departure) = facts.departure() {
        return Some(explain_departure(facts, departure.timed, &[]));
    }
    if let Some((record, reason, is_drained)) = facts.first_evacuated_workload() {
        let order = if is_drained { facts.exclusion_order(HostExclusion::Drained, record) } else { None };
        let order = order.as_ref().map(exclusion_order);
        let clauses = [
            Some(wording::fence_not_needed(host)),
            order,
            describe_recovery(facts, record.time_ms, record.time_ms),
        ];
        return Some((IncidentCause::Drained, join_clauses(wording::drained(host, record, reason), clauses)));
    }
    let (start, end_ms) = facts.quorum_outage()?;
    Some((IncidentCause::NoQuorum, wording::no_quorum(host, start, end_ms, &quorum_clause(start))))
}

/// Explains a host that became unreachable for another host, if the given journals contain no decision to
/// fence it.
fn explain_contact_loss(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, String)> {
    let host = facts.host;
    let loss = facts.contact_loss()?;
    let observer = loss.record.writer();
    let silent_ms = if loss.silent_ms >= MIN_SILENCE_MS { Some(loss.silent_ms) } else { None };
    let loss_clause = wording::contact_lost(loss.record, silent_ms);
    if let Some(alarm) = facts.alarm(AlarmCode::FencingSuspended) {
        return Some((
            IncidentCause::NotFenced,
            join_clauses(wording::not_fenced(host, &alarm.message), [Some(loss_clause)]),
        ));
    }
    let mut later_views =
        facts.records_of_kind::<View>().skip_while(|view| !std::ptr::eq(view.timed, loss.record)).skip(1);
    let view_after_return = later_views
        .find(|view| view.timed.writer() == observer && view.view.iter().any(|member| member.host == host));
    let last_record = facts.records.last().copied().unwrap_or(loss.record);
    let end_record = view_after_return.map_or(last_record, |view| view.timed);
    let votes = facts.stable_votes(observer, loss.record.time_ms, end_record.time_ms);
    if let Some(votes) = votes.filter(|votes| !votes.is_quorate()) {
        let self_fence = facts.self_fence(observer).map(|end| end.timed);
        let statement = wording::not_fenced_without_quorum(host, observer, &votes, self_fence);
        return Some((IncidentCause::NotFenced, join_clauses(statement, [Some(loss_clause)])));
    }
    if let Some(view_after_return) = view_after_return {
        let statement = wording::not_fenced(
            host,
            &wording::returned_later(view_after_return.timed.time_ms - loss.record.time_ms),
        );
        return Some((IncidentCause::NotFenced, join_clauses(statement, [Some(loss_clause)])));
    }
    Some((IncidentCause::Lost, wording::lost_without_decision(host, &loss_clause, observer)))
}

fn explain_minor_incident(facts: &IncidentFacts<'_>) -> (IncidentCause, String) {
    let host = facts.host;
    if let Some(request) = facts.records_of_kind::<Operator>().next_back() {
        return match request.refusal {
            Some(_) => (IncidentCause::OrderRefused, wording::order_refused(host, &request)),
            None => (IncidentCause::OrderGranted, wording::order_granted(&request)),
        };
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
fn explain_exclusion(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, String)> {
    let change = facts.records_of_kind::<AdminChange>().next()?.timed;
    let (order, reason) = match facts.exclusion_order(HostExclusion::Drained, change) {
        Some(order) => (order, wording::DRAINED_REASON),
        None => (facts.exclusion_order(HostExclusion::InMaintenance, change)?, wording::MAINTENANCE_REASON),
    };
    let statement = wording::host_excluded(facts.host, order.record(), reason);
    Some((IncidentCause::Drained, join_clauses(statement, [Some(exclusion_order(&order))])))
}

/// Describes why fencing had not succeeded before another kind of proof arrived.
fn describe_earlier_attempts(facts: &IncidentFacts<'_>) -> Option<String> {
    if facts.records_of_kind::<Withheld>().any(|withheld| withheld.reason == Some(WithheldReason::ShadowMode))
    {
        return Some(wording::shadow_mode());
    }
    facts.fence_failures().map(|(count, last)| wording::earlier_fence_failures(count, last))
}

/// Describes the quarantine of a host that has been fenced too often.
fn describe_quarantine(facts: &IncidentFacts<'_>, death: &TimedRecord) -> Option<String> {
    let is_quarantined = facts
        .records_of_kind::<Withheld>()
        .any(|withheld| withheld.reason == Some(WithheldReason::Quarantined));
    if is_quarantined { Some(wording::quarantined(facts.unfence_order(death).as_ref())) } else { None }
}

/// Describes where the host's workloads went. The downtime is measured from `outage_start_ms`. Workloads are
/// listed if they moved after the earlier of the two times.
fn describe_recovery(facts: &IncidentFacts<'_>, outage_start_ms: i64, moves_start_ms: i64) -> Option<String> {
    let starts_at_last_contact = facts.last_reached_ms() == Some(outage_start_ms);
    wording::workload_recovery(
        facts.host,
        &facts.moved_workloads(moves_start_ms.min(outage_start_ms)),
        outage_start_ms,
        starts_at_last_contact,
    )
}
