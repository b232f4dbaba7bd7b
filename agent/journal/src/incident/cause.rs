//! The first line: what it was, in one sentence.

use palisade_core::record::{
    AdminChange, Alarm, AlarmCode, Dead, DeviceAnswerCode, Event, FenceDecided, Isolated, Operator,
    OrderAnswered, OrderKind, ProofBasis, Started, View, Withheld, WithheldReason, WithheldStep,
};
use serde::Serialize;

use super::TimedRecord;
use super::facts::IncidentFacts;
use super::grouping::MIN_SILENCE_MS;
use super::typed_record::{HostExclusion, TypedRecord, VoteState};
use super::wording::headline::{self as words, FenceResult, join_clauses};
use super::wording::{exclusion_order, not_healthy};

/// The kind of incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum IncidentCause {
    /// Its power was cut, and read off.
    Fenced,
    /// Its power was off before anybody cut it, and read so.
    FoundOff,
    /// It was cut from its storage or network; no death was proven.
    Isolated,
    /// It left the cluster.
    Left,
    /// It began another life by itself.
    #[serde(rename = "reborn")]
    NewIncarnation,
    /// An operator stated its death.
    #[serde(rename = "stated")]
    ConfirmedByOperator,
    /// Its own watchdog reset it.
    #[serde(rename = "watchdog")]
    WatchdogReset,
    /// Somebody else proved its death.
    #[serde(rename = "told_dead")]
    ProvenDeadByPeer,
    /// It was to be fenced, and was not.
    NotFenced,
    /// It was lost, and nobody here decided anything.
    Lost,
    /// It rebooted itself.
    Rebooted,
    /// It gave its workloads away, since it could not serve.
    Drained,
    /// It ended its own workloads.
    SelfFenced,
    /// It had no quorum for a while.
    NoQuorum,
    /// Its life ended, and no journal at hand tells how.
    #[serde(rename = "ended_unsaid")]
    EndedWithoutRecord,
    /// Its agent was restarted.
    #[serde(rename = "restarted")]
    AgentRestarted,
    /// An operator let it return, or asked for something else that was granted.
    #[serde(rename = "let_return")]
    OrderGranted,
    /// An operator asked for something and was refused.
    #[serde(rename = "refused")]
    OrderRefused,
    /// There is only an alarm about it.
    Alarm,
    /// An operator stopped, started or moved the workload.
    #[serde(rename = "ordered")]
    WorkloadOrder,
    /// The workload failed.
    WorkloadFailed,
    /// The host of the workload could not serve, or left.
    #[serde(rename = "given_away")]
    HostGaveUpWorkload,
    /// The workload runs nowhere, or does not serve.
    #[serde(rename = "waits")]
    WorkloadDown,
    /// The workload was started, and no journal at hand tells why.
    #[serde(rename = "started")]
    UnexplainedStart,
    /// Nothing.
    Nothing,
}

impl IncidentCause {
    /// Whether it is what operators do on purpose and without harm.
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

    /// Whether it is known that something happened, and not how.
    pub(super) fn is_unexplained(self) -> bool {
        matches!(
            self,
            Self::Nothing | Self::EndedWithoutRecord | Self::Lost | Self::ProvenDeadByPeer | Self::Alarm
        )
    }
}

/// The cause of an incident with its headline, and whether the host has come back since.
pub(crate) fn explain(facts: &IncidentFacts<'_>) -> (IncidentCause, String) {
    let (cause, headline) = explain_without_site(facts);
    let site = facts.lost_site_alarm().filter(|_| cause != IncidentCause::Alarm);
    (cause, join_clauses(headline, [site.as_ref().map(words::lost_site)]))
}

/// The cause of an incident and its headline, without a word about a lost site.
pub(super) fn explain_without_site(facts: &IncidentFacts<'_>) -> (IncidentCause, String) {
    let (cause, headline) = happened(facts);
    (cause, join_clauses(headline, [facts.absence_alarm().map(|alarm| words::alarm_with_start_time(&alarm))]))
}

/// The gravest facts decide.
fn happened(facts: &IncidentFacts<'_>) -> (IncidentCause, String) {
    if let Some(reboot) = facts.reboot() {
        return rebooted(facts, reboot.timed, &reboot.reason);
    }
    if let Some(told) = late_off(facts) {
        return told;
    }
    if let Some(death) = facts.death_proof() {
        return dead(facts, &death);
    }
    if let Some(cut) = facts.isolation_proof() {
        return isolated(facts, &cut);
    }
    if let Some(decision) = facts.fence_decision() {
        return not_fenced(facts, &decision);
    }
    own_end(facts).or_else(|| lost(facts)).unwrap_or_else(|| lesser(facts))
}

/// Its own record counts before what the others made of its silence.
fn rebooted(facts: &IncidentFacts<'_>, at: &TimedRecord, why: &str) -> (IncidentCause, String) {
    let dead = facts.death_proof().map(|death| words::confirmed_off_later(death.timed.time_ms - at.time_ms));
    let head = words::rebooted(facts.host, at, why);
    (IncidentCause::Rebooted, join_clauses(head, [dead, recovery(facts, at.time_ms, at.time_ms)]))
}

/// The host was back before its BMC had carried out the order, and has left for that reason.
fn late_off(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, String)> {
    let death = facts.death_proof().filter(|death| matches!(death.basis, Some(ProofBasis::Left { .. })))?;
    let decision =
        facts.fence_decision().filter(|_| facts.was_ordered_off() && facts.fence_failures().is_none())?;
    let is_off = |answer: &TypedRecord<'_, OrderAnswered>| {
        answer.answer_code == Some(DeviceAnswerCode::ReadsOff) && answer.timed.time_ms >= death.timed.time_ms
    };
    let off = facts.records_of_kind().find(is_off);
    let clauses = [
        Some(words::returned_before_power_off(facts.host, death.timed.time_ms - decision.timed.time_ms)),
        off.map(|off| {
            words::confirmed_off(
                std::slice::from_ref(&off.device),
                off.timed.time_ms - decision.timed.time_ms,
                None,
            )
        }),
        recovery(facts, counted_from(facts).unwrap_or(decision.timed.time_ms), decision.timed.time_ms),
    ];
    let (cause, fate) = if off.is_some() {
        (IncidentCause::Fenced, FenceResult::Fenced)
    } else {
        (IncidentCause::Left, FenceResult::OrderedOff)
    };
    Some((cause, join_clauses(fate_of(facts, fate), clauses)))
}

fn dead(facts: &IncidentFacts<'_>, death: &TypedRecord<'_, Dead>) -> (IncidentCause, String) {
    let (host, at) = (facts.host, death.timed);
    let from = facts.last_reached_ms().unwrap_or(at.time_ms);
    let recovered = |from| recovery(facts, from, at.time_ms);
    match death.basis.as_ref().unwrap_or(&ProofBasis::Other) {
        ProofBasis::DevicesReadOff { devices, was_already_off: was_off } => {
            powered_off(facts, at, devices, *was_off)
        }
        ProofBasis::Left { failed_probes } => left(facts, at, failed_probes),
        ProofBasis::Reborn => {
            let cut = facts.isolation_proof().map(|cut| words::isolated_before(&cut));
            (
                IncidentCause::NewIncarnation,
                join_clauses(words::restarted_by_itself(host, at), [tried(facts), cut, recovered(from)]),
            )
        }
        ProofBasis::Operator { stated_by: by, statement } => {
            let head = words::confirmed_by_operator(host, at, by, statement);
            (IncidentCause::ConfirmedByOperator, join_clauses(head, [tried(facts), recovered(at.time_ms)]))
        }
        ProofBasis::Watchdog { silent_ms, bound_ms } => {
            let head = words::reset_by_watchdog(host, at, *silent_ms, *bound_ms);
            (IncidentCause::WatchdogReset, join_clauses(head, [tried(facts), recovered(from)]))
        }
        ProofBasis::ReportedByPeer { reported_by: by } => (
            IncidentCause::ProvenDeadByPeer,
            join_clauses(words::confirmed_by_peer(host, at, by), [recovered(from)]),
        ),
        ProofBasis::Other => (
            IncidentCause::ProvenDeadByPeer,
            join_clauses(words::confirmed_by_evidence(host, at, &death.evidence), [recovered(from)]),
        ),
    }
}

fn powered_off(
    facts: &IncidentFacts<'_>,
    at: &TimedRecord,
    devices: &[String],
    was_off: bool,
) -> (IncidentCause, String) {
    let (cause, fate) = if was_off {
        (IncidentCause::FoundOff, FenceResult::FoundOff)
    } else {
        (IncidentCause::Fenced, FenceResult::Fenced)
    };
    let decision = facts.fence_decision();
    let since = decision.map_or(at.time_ms, |decision| decision.timed.time_ms);
    let failed = facts.fence_failures().map(|(count, last)| words::after_failures(count, last));
    let clauses = [
        facts.alarm(AlarmCode::FencingSuspended).map(|alarm| words::fence_delayed(&alarm)),
        facts.wait_before_fence().map(|(by, ms)| words::waited_for_return(by, ms)),
        facts.isolation_proof().map(|cut| words::isolated_later(&cut, cut.timed.time_ms - since)),
        Some(words::confirmed_off(devices, at.time_ms - since, failed)),
        quarantine(facts, at),
        recovery(
            facts,
            counted_from(facts).unwrap_or(since),
            facts.contact_loss().map_or(since, |loss| loss.record.time_ms),
        ),
    ];
    (cause, join_clauses(fate_of(facts, fate), clauses))
}

fn isolated(facts: &IncidentFacts<'_>, cut: &TypedRecord<'_, Isolated>) -> (IncidentCause, String) {
    let from = counted_from(facts).unwrap_or(cut.timed.time_ms);
    let clauses = [
        facts.wait_before_fence().map(|(by, ms)| words::waited_for_return(by, ms)),
        facts.fence_failures().map(|(count, last)| words::after_failures(count, last)),
        Some(words::isolated(cut)),
        Some(words::may_still_run()),
        recovery(facts, from, cut.timed.time_ms),
    ];
    (IncidentCause::Isolated, join_clauses(fate_of(facts, FenceResult::Isolated), clauses))
}

/// The fate of the host, who decided it, and why.
fn fate_of(facts: &IncidentFacts<'_>, fate: FenceResult) -> String {
    let decision = facts.fence_decision();
    let decided = decision.map(|decision| decided(facts, &decision)).unwrap_or_default();
    words::fenced(facts.host, fate, decision.as_ref(), &decided)
}

fn decided(facts: &IncidentFacts<'_>, decision: &TypedRecord<'_, FenceDecided>) -> String {
    let quorum = facts.votes(decision.timed.writer(), decision.timed).filter(VoteState::is_quorate);
    words::fence_decision(decision, facts.is_by_coordinator(decision.timed), quorum)
}

/// When the host was lost: when it was last reachable, or when an operator had it fenced.
fn counted_from(facts: &IncidentFacts<'_>) -> Option<i64> {
    let ordered =
        facts.fence_decision().filter(TypedRecord::is_by_operator).map(|decision| decision.timed.time_ms);
    ordered.or(facts.last_reached_ms())
}

/// It left by itself, `at` the latest.
fn left(facts: &IncidentFacts<'_>, at: &TimedRecord, failed_probes: &[String]) -> (IncidentCause, String) {
    let maintenance = facts.alarm(AlarmCode::HostInMaintenance).is_some()
        || facts.records_of_kind::<Operator>().any(|one| one.is_granted(OrderKind::MaintenanceOn));
    let failed_probes = (!failed_probes.is_empty()).then(|| not_healthy(failed_probes));
    let leave = facts.departure();
    let why = leave.map(|leave| leave.record.reason.as_str());
    let why = why.or(maintenance.then_some(words::MAINTENANCE_REASON)).or(failed_probes.as_deref());
    // A workload that stopped early may run elsewhere before the host has left.
    let ordered = facts
        .records_of_kind::<Operator>()
        .rfind(|one| one.is_granted(OrderKind::MaintenanceOn))
        .map(|one| one.timed.time_ms);
    let began = leave.map(|leave| leave.timed.time_ms).or(ordered).unwrap_or(at.time_ms);
    let order = facts.exclusion_order(HostExclusion::InMaintenance, at).filter(|_| maintenance);
    let order = order.as_ref().map(exclusion_order);
    let clauses = [Some(words::nobody_fenced_it(facts.host)), order, recovery(facts, at.time_ms, began)];
    (IncidentCause::Left, join_clauses(words::left_cluster(facts.host, at, why), clauses))
}

fn not_fenced(
    facts: &IncidentFacts<'_>,
    decision: &TypedRecord<'_, FenceDecided>,
) -> (IncidentCause, String) {
    let of_step = |step| facts.records_of_kind::<Withheld>().rev().find(|held| held.step == Some(step));
    let stopped = of_step(WithheldStep::Fence);
    let hinders = [
        WithheldReason::ShadowMode,
        WithheldReason::Disarmed,
        WithheldReason::BudgetSpent,
        WithheldReason::OwnPowerOffPending,
    ]
    .map(Some);
    let held = facts
        .records_of_kind::<Withheld>()
        .rev()
        .find(|held| held.step == Some(WithheldStep::DeviceOrder) || hinders.contains(&held.reason));
    let shadow = held.filter(|held| held.reason == Some(WithheldReason::ShadowMode));
    let said = || facts.last_off_answer().map(words::device_answer);
    let why = if let Some(held) = shadow {
        words::withheld_reason(&held)
    } else if let Some(held) = stopped {
        let said = facts.fence_failures().map(|(_, last)| words::answers_or_failure(last)).or_else(said);
        said.map_or_else(
            || words::withheld_reason(&held),
            |said| words::reason_with_device_answer(&words::withheld_reason(&held), &said),
        )
    } else if let Some(held) = held {
        words::withheld_reason(&held)
    } else if let Some((count, last)) = facts.fence_failures() {
        words::repeated_failure(count, last)
    } else if facts.was_ordered_off() {
        words::NO_ANSWER_YET.to_owned()
    } else {
        words::NO_ORDER_YET.to_owned()
    };
    let duplicate = facts.alarm(AlarmCode::DuplicateHost).map(|alarm| words::alarm_with_start_time(&alarm));
    let wanted = words::fence_requested(decision, &decided(facts, decision));
    (IncidentCause::NotFenced, join_clauses(words::not_fenced(facts.host, &why), [duplicate, Some(wanted)]))
}

/// An end that the host chose by itself, from its own journal.
fn own_end(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, String)> {
    let host = facts.host;
    let quorum = |at: &TimedRecord| words::quorum_clause(facts.votes(host, at), &facts.lost_hosts(at));
    if let Some(end) = facts.self_fence(host) {
        return Some((
            IncidentCause::SelfFenced,
            words::self_fenced(host, end.timed, &end.reason, &quorum(end.timed)),
        ));
    }
    if let Some(leave) = facts.departure() {
        return Some(left(facts, leave.timed, &[]));
    }
    if let Some((at, why, is_ordered)) = facts.first_drained_workload() {
        let order = facts.exclusion_order(HostExclusion::Drained, at).filter(|_| is_ordered);
        let order = order.as_ref().map(exclusion_order);
        let clauses = [Some(words::nobody_fenced_it(host)), order, recovery(facts, at.time_ms, at.time_ms)];
        return Some((IncidentCause::Drained, join_clauses(words::drained(host, at, why), clauses)));
    }
    let (from, until) = facts.quorum_outage()?;
    Some((IncidentCause::NoQuorum, words::no_quorum(host, from, until, &quorum(from))))
}

/// It fell out of another host's view, and nobody whose journal is at hand decided to fence it.
fn lost(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, String)> {
    let (host, loss) = (facts.host, facts.contact_loss()?);
    let writer = loss.record.writer();
    let seen = words::contact_lost(loss.record, (loss.silent_ms >= MIN_SILENCE_MS).then_some(loss.silent_ms));
    if let Some(alarm) = facts.alarm(AlarmCode::FencingSuspended) {
        return Some((
            IncidentCause::NotFenced,
            join_clauses(words::not_fenced(host, &alarm.message), [Some(seen)]),
        ));
    }
    let mut later_views =
        facts.records_of_kind::<View>().skip_while(|view| !std::ptr::eq(view.timed, loss.record)).skip(1);
    let back = later_views
        .find(|view| view.timed.writer() == writer && view.view.iter().any(|who| who.host == host));
    let later = facts.records.last().copied().unwrap_or(loss.record);
    let until = back.map_or(later, |back| back.timed);
    let votes = facts.settled_votes(writer, loss.record.time_ms, until.time_ms);
    if let Some(votes) = votes.filter(|votes| !votes.is_quorate()) {
        let ended = facts.self_fence(writer).map(|end| end.timed);
        let head = words::not_fenced_without_quorum(host, writer, &votes, ended);
        return Some((IncidentCause::NotFenced, join_clauses(head, [Some(seen)])));
    }
    if let Some(back) = back {
        let head = words::not_fenced(host, &words::returned_later(back.timed.time_ms - loss.record.time_ms));
        return Some((IncidentCause::NotFenced, join_clauses(head, [Some(seen)])));
    }
    Some((IncidentCause::Lost, words::lost_without_decision(host, &seen, writer)))
}

fn lesser(facts: &IncidentFacts<'_>) -> (IncidentCause, String) {
    let host = facts.host;
    if let Some(request) = facts.records_of_kind::<Operator>().next_back() {
        return match request.refusal {
            Some(_) => (IncidentCause::OrderRefused, words::order_refused(host, &request)),
            None => (IncidentCause::OrderGranted, words::order_granted(&request)),
        };
    }
    if let Some(held) = facts.records_of_kind::<Withheld>().next_back() {
        return (IncidentCause::NotFenced, words::action_withheld(host, &held));
    }
    if let Some(told) = kept_out(facts) {
        return told;
    }
    if let Some((before, at)) = facts.incarnation_change() {
        return (IncidentCause::EndedWithoutRecord, words::ended_without_record(host, before, at));
    }
    let failed_probe = facts.failed_probe();
    if let Some(failed) = failed_probe.filter(|failed| failed.ended_by.is_none()) {
        return (IncidentCause::Alarm, words::failed_probe(host, &failed));
    }
    let restarted = facts.events().rev().find(|(at, event)| {
        facts.is_own_record(at)
            && matches!(event, Event::Away(_) | Event::Started(Started { resumed: true, .. }))
    });
    if let Some((at, _)) = restarted {
        return (IncidentCause::AgentRestarted, words::agent_restarted(host, at));
    }
    let alarm =
        facts.records_of_kind::<Alarm>().next_back().map(|alarm| (alarm, facts.is_still_active(&alarm)));
    match (alarm, failed_probe) {
        (Some((alarm, true)), _) => (IncidentCause::Alarm, words::alarm_only(host, &alarm, true)),
        (_, Some(failed)) => (IncidentCause::Alarm, words::failed_probe(host, &failed)),
        (Some((alarm, false)), None) => (IncidentCause::Alarm, words::alarm_only(host, &alarm, false)),
        (None, None) => (IncidentCause::Nothing, words::nothing_happened(host)),
    }
}

/// An operator keeps workloads away from the host, and this journal tells no more.
fn kept_out(facts: &IncidentFacts<'_>) -> Option<(IncidentCause, String)> {
    let at = facts.records_of_kind::<AdminChange>().next()?.timed;
    let ordered = |kept_out, why| Some((facts.exclusion_order(kept_out, at)?, why));
    let drained = ordered(HostExclusion::Drained, words::DRAINED_REASON);
    let (order, why) =
        drained.or_else(|| ordered(HostExclusion::InMaintenance, words::MAINTENANCE_REASON))?;
    Some((
        IncidentCause::Drained,
        join_clauses(words::host_excluded(facts.host, order.record(), why), [Some(exclusion_order(&order))]),
    ))
}

/// The fence that was tried before another proof came.
fn tried(facts: &IncidentFacts<'_>) -> Option<String> {
    if facts.records_of_kind::<Withheld>().any(|held| held.reason == Some(WithheldReason::ShadowMode)) {
        return Some(words::shadow_mode());
    }
    facts.fence_failures().map(|(count, last)| words::earlier_fence_failures(count, last))
}

/// The quarantine of the host after too many fences.
fn quarantine(facts: &IncidentFacts<'_>, death: &TimedRecord) -> Option<String> {
    let kept_off =
        facts.records_of_kind::<Withheld>().any(|held| held.reason == Some(WithheldReason::Quarantined));
    kept_off.then(|| words::quarantined(facts.unfence_order(death).as_ref()))
}

/// Where its workloads went that were started after `moved_from`. Times count from `from`.
fn recovery(facts: &IncidentFacts<'_>, from: i64, moved_from: i64) -> Option<String> {
    let reached = facts.last_reached_ms() == Some(from);
    words::workload_recovery(facts.host, &facts.moved_workloads(moved_from.min(from)), from, reached)
}
