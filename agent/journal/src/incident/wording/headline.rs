//! The first line: a head, and clauses after it.

use palisade_client::duration::format_precise_duration;
use palisade_core::record::{
    Alarm, FenceDecided, FenceFailed, FenceReason, Isolated, Operator, OrderAnswered, ProofBasis, Withheld,
    WithheldReason,
};
use palisade_ladder::ProofKind;

use super::super::TimedRecord;
use super::super::clocks::clamp_span_ms;
use super::super::legacy_records::operator_name;
use super::super::typed_record::{FailedProbe, MovedWorkload, TypedRecord, VoteState};
use super::{fence_failure, fence_reason, format_list, format_votes, time_of_day};

/// The most workloads that are named.
const NAMED: usize = 3;

/// The whole line.
pub(in super::super) fn join_clauses(
    head: String,
    clauses: impl IntoIterator<Item = Option<String>>,
) -> String {
    clauses.into_iter().flatten().fold(head, |line, clause| format!("{line}; {clause}"))
}

/// Who decided it, and why.
pub(in super::super) fn fence_decision(
    decision: &TypedRecord<'_, FenceDecided>,
    by_coordinator: bool,
    quorum: Option<VoteState<'_>>,
) -> String {
    let role = if by_coordinator { "coordinator" } else { "member" };
    let quorum = quorum.map_or_else(String::new, |quorum| format!(", quorate {}", format_votes(&quorum)));
    let why = fence_reason(decision);
    format!("{why}, decided by {} ({role}{quorum})", decision.timed.writer())
}

/// A whole site was unreachable.
pub(in super::super) fn lost_site(alarm: &TypedRecord<'_, Alarm>) -> String {
    let site = alarm.subject.site.as_deref().unwrap_or_default();
    format!("all of site {site} was unreachable for {}", alarm.timed.writer())
}

/// What happened to the hosts of a site, a line each.
pub(in super::super) fn site_summary(
    name: &str,
    lost: Option<&TypedRecord<'_, Alarm>>,
    hosts: &[String],
) -> String {
    let head = lost.map_or_else(|| format!("at site {name}"), lost_site);
    format!("{head}: {}", hosts.join(". "))
}

/// The fate of a host that was to be fenced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum FenceResult {
    Fenced,
    OrderedOff,
    FoundOff,
    Isolated,
}

/// Its fate, and who decided it; `decided` is what [`fence_decision`] says.
pub(in super::super) fn fenced(
    host: &str,
    fate: FenceResult,
    decision: Option<&TypedRecord<'_, FenceDecided>>,
    decided: &str,
) -> String {
    let did = match fate {
        FenceResult::Fenced => format!("{host} was fenced"),
        FenceResult::OrderedOff => format!("{host} was ordered off"),
        FenceResult::FoundOff => format!("{host} was already powered off"),
        FenceResult::Isolated => format!("{host} was isolated"),
    };
    let Some(decision) = decision else {
        return format!("{did}, and these audit logs do not show which host decided it");
    };
    let at = decision.timed;
    let Some(FenceReason::Operator { ordered_by: by, reason }) = &decision.reason else {
        return format!("{did} at {}: {decided}", time_of_day(at));
    };
    let (by, writer) = (operator_name(by), at.writer());
    let head = format!("operator {by} had {host} fenced at {} by {writer}: {reason}", time_of_day(at));
    if fate == FenceResult::Fenced { head } else { format!("{head}; {did}") }
}

pub(in super::super) fn returned_before_power_off(host: &str, later: i64) -> String {
    format!(
        "{host} was back {} later and left the cluster, because the command could not be recalled",
        format_precise_duration(later)
    )
}

/// Which devices proved it, how much later, and how often that had failed.
pub(in super::super) fn confirmed_off(devices: &[String], later: i64, failed: Option<String>) -> String {
    let failed = failed.map_or_else(String::new, |failed| format!(" ({failed})"));
    format!("confirmed off by {} {} later{failed}", devices.join(" and "), format_precise_duration(later))
}

/// `after 2 failed attempts: bmc-b: no answer within 4000 ms`.
pub(in super::super) fn after_failures(count: usize, last: &FenceFailed) -> String {
    let attempts = if count == 1 { "attempt" } else { "attempts" };
    format!("after {count} failed {attempts}: {}", answers_or_failure(last))
}

/// The headline of a host that was isolated, but is not dead.
pub(in super::super) fn isolated(cut: &TypedRecord<'_, Isolated>) -> String {
    let from = if cut.proof_kind == ProofKind::StorageRevoked.name() {
        "its storage"
    } else if cut.proof_kind == ProofKind::NetworkCut.name() {
        "the network"
    } else {
        "shared resources"
    };
    match &cut.basis {
        Some(ProofBasis::DevicesReadOff { devices, .. }) => {
            format!("isolated from {from} by {}", devices.join(" and "))
        }
        Some(ProofBasis::ReportedByPeer { reported_by: by }) => {
            format!("isolated from {from}, as {by} reports")
        }
        Some(
            ProofBasis::Left { .. }
            | ProofBasis::Reborn
            | ProofBasis::Watchdog { .. }
            | ProofBasis::Operator { .. }
            | ProofBasis::Other,
        )
        | None => format!("isolated from {from}"),
    }
}

pub(in super::super) fn isolated_later(proven: &TypedRecord<'_, Isolated>, later: i64) -> String {
    format!("{} {} later", isolated(proven), format_precise_duration(later))
}

pub(in super::super) fn isolated_before(proven: &TypedRecord<'_, Isolated>) -> String {
    format!("{} before", isolated(proven))
}

pub(in super::super) fn may_still_run() -> String {
    "the host is not confirmed off, and may still be running".to_owned()
}

/// Why it was not fenced at once.
pub(in super::super) fn fence_delayed(alarm: &TypedRecord<'_, Alarm>) -> String {
    format!("delayed since {}: {}", time_of_day(alarm.timed), alarm.message)
}

/// The time that the host had to return.
pub(in super::super) fn waited_for_return(by: &str, ms: i64) -> String {
    format!("{by} had first waited {} for the host to return", format_precise_duration(ms))
}

/// It was fenced too often, and stays off until an operator lets it return.
pub(in super::super) fn quarantined(let_return: Option<&TypedRecord<'_, Operator>>) -> String {
    match let_return {
        Some(order) => format!(
            "the host was quarantined after too many fences, until operator {} let it return at {}",
            operator_name(&order.ordered_by),
            time_of_day(order.timed)
        ),
        None => "the host is quarantined after too many fences, so it stays powered off".to_owned(),
    }
}

/// Where its workloads run now. Times count from `from`; `reached`: that is when the host was last reachable.
pub(in super::super) fn workload_recovery(
    host: &str,
    moved: &[MovedWorkload<'_>],
    from: i64,
    reached: bool,
) -> Option<String> {
    let last = moved.iter().filter_map(|moved| moved.running_since_ms).max();
    let more = moved.len().saturating_sub(NAMED);
    let mut told = if more > 0 {
        let named: Vec<&str> = moved.iter().take(NAMED).map(|moved| moved.workload).collect();
        let run = if last.is_some() { "run" } else { "are to run" };
        format!("{} and {more} more {run} elsewhere", named.join(", "))
    } else {
        let each = moved.iter().map(|moved| {
            let runs = if moved.running_since_ms.is_some() { "runs" } else { "is to run" };
            format!("{} {runs} on {}", moved.workload, moved.host)
        });
        each.collect::<Vec<_>>().join(", ")
    };
    if let Some(last) = last.filter(|last| *last >= from) {
        let the_last = if more > 0 { ", the last" } else { "," };
        let after = if reached { format!("after {host} was last reachable") } else { "later".to_owned() };
        told.push_str(&format!("{the_last} {} {after}", format_precise_duration(last - from)));
    }
    (!moved.is_empty()).then_some(told)
}

pub(in super::super) fn rebooted(host: &str, at: &TimedRecord, why: &str) -> String {
    format!("{host} fenced itself by a reboot at {}: {why}", time_of_day(at))
}

pub(in super::super) fn confirmed_off_later(later: i64) -> String {
    format!("confirmed off {} later", format_precise_duration(later))
}

/// `why`: in its own words, or what is known of it elsewhere.
pub(in super::super) fn left_cluster(host: &str, at: &TimedRecord, why: Option<&str>) -> String {
    let why = why.map_or_else(String::new, |why| format!(" ({why})"));
    format!("{host} left the cluster at {}{why}", time_of_day(at))
}

pub(in super::super) const MAINTENANCE_REASON: &str = "an operator has put this host into maintenance";

pub(in super::super) const DRAINED_REASON: &str = "an operator has drained this host";

/// An operator keeps workloads away from the host.
pub(in super::super) fn host_excluded(host: &str, at: &TimedRecord, why: &str) -> String {
    format!("{host} runs no workloads since {}: {why}", time_of_day(at))
}

pub(in super::super) fn nobody_fenced_it(host: &str) -> String {
    format!("{host} was not fenced")
}

pub(in super::super) fn restarted_by_itself(host: &str, at: &TimedRecord) -> String {
    format!("{host} was NOT fenced: it restarted by itself and was back at {}", time_of_day(at))
}

pub(in super::super) fn confirmed_by_operator(
    host: &str,
    at: &TimedRecord,
    by: &str,
    statement: &str,
) -> String {
    format!(
        "operator {} confirmed at {} that {host} is off: {statement}. No device confirmed it",
        operator_name(by),
        time_of_day(at)
    )
}

pub(in super::super) fn reset_by_watchdog(
    host: &str,
    at: &TimedRecord,
    silent_ms: u64,
    bound_ms: u64,
) -> String {
    format!(
        "{host} was reset by its own watchdog at {} at the latest: it had been unreachable for {}, and its watchdog resets it within {}",
        time_of_day(at),
        format_precise_duration(clamp_span_ms(silent_ms)),
        format_precise_duration(clamp_span_ms(bound_ms))
    )
}

pub(in super::super) fn confirmed_by_peer(host: &str, at: &TimedRecord, by: &str) -> String {
    format!("{host} was confirmed off by {by} at {}. The audit log of {by} shows how", time_of_day(at))
}

pub(in super::super) fn confirmed_by_evidence(host: &str, at: &TimedRecord, evidence: &str) -> String {
    format!("{host} was confirmed off at {}: {evidence}", time_of_day(at))
}

/// The words about a fence that was tried before another proof came.
pub(in super::super) fn earlier_fence_failures(count: usize, last: &FenceFailed) -> String {
    let times = if count == 1 { String::new() } else { format!(" {count} times") };
    format!("fencing the host had failed{times}: {}", fence_failure(last))
}

pub(in super::super) fn shadow_mode() -> String {
    "fencing is in shadow mode, so lost hosts are not fenced".to_owned()
}

pub(in super::super) fn not_fenced(host: &str, why: &str) -> String {
    format!("{host} was NOT fenced: {why}")
}

/// Why something was held back, by the host that says so.
pub(in super::super) fn withheld_reason(held: &TypedRecord<'_, Withheld>) -> String {
    let by = held.timed.writer();
    match held.reason {
        Some(WithheldReason::AlreadyDead) => "the host was already confirmed off".to_owned(),
        Some(WithheldReason::HostReturned) => "the host is reachable again".to_owned(),
        Some(WithheldReason::Disarmed) => "an operator has disarmed fencing".to_owned(),
        Some(WithheldReason::ShadowMode) => shadow_mode(),
        Some(WithheldReason::QuorumLost) => format!("{by} lost its quorum"),
        Some(WithheldReason::NotCoordinator) => format!("{by} is no longer the coordinator"),
        Some(WithheldReason::JournalSlow) => {
            format!("the audit log of {by} took too long to record the command")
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
        | None => held.reason_text.clone(),
    }
}

/// The answers of the devices, or else the reason for the failure.
pub(in super::super) fn answers_or_failure(failed: &FenceFailed) -> String {
    if failed.device_answers.is_empty() { fence_failure(failed) } else { failed.device_answers.clone() }
}

/// A reason, with the answers of the devices until then.
pub(in super::super) fn reason_with_device_answer(why: &str, said: &str) -> String {
    format!("{why} ({said})")
}

pub(in super::super) fn device_answer(answered: &OrderAnswered) -> String {
    format!("{}: {}", answered.device, answered.answer)
}

pub(in super::super) fn repeated_failure(count: usize, last: &FenceFailed) -> String {
    let times = if count == 1 { String::new() } else { format!(", {count} times") };
    format!("{}{times}", fence_failure(last))
}

pub(in super::super) const NO_ANSWER_YET: &str = "no fence device has answered yet";
pub(in super::super) const NO_ORDER_YET: &str = "no fence command has been sent yet";

/// An alarm that stands beside it.
pub(in super::super) fn alarm_with_start_time(alarm: &TypedRecord<'_, Alarm>) -> String {
    format!("{} (since {})", alarm.message, time_of_day(alarm.timed))
}

/// Who wanted it fenced; `decided` is what [`fence_decision`] says.
pub(in super::super) fn fence_requested(decision: &TypedRecord<'_, FenceDecided>, decided: &str) -> String {
    let at = decision.timed;
    match &decision.reason {
        Some(FenceReason::Operator { ordered_by: by, reason }) => {
            let (by, writer) = (operator_name(by), at.writer());
            format!("operator {by} asked {writer} to fence the host at {}: {reason}", time_of_day(at))
        }
        Some(
            FenceReason::Unreachable { .. }
            | FenceReason::NeverReached
            | FenceReason::NotAdmitted { .. }
            | FenceReason::NotReturned { .. }
            | FenceReason::PartlyConnected
            | FenceReason::LostStorage
            | FenceReason::LostStorageWithoutDevice
            | FenceReason::Other,
        )
        | None => format!("{decided} at {}", time_of_day(at)),
    }
}

pub(in super::super) fn self_fenced(host: &str, at: &TimedRecord, why: &str, quorum: &str) -> String {
    format!("{host} killed its workloads at {}: {why}{quorum}", time_of_day(at))
}

pub(in super::super) fn drained(host: &str, at: &TimedRecord, why: &str) -> String {
    format!("{host} began to move its workloads to other hosts at {}: {why}", time_of_day(at))
}

pub(in super::super) fn no_quorum(
    host: &str,
    from: &TimedRecord,
    until: Option<i64>,
    quorum: &str,
) -> String {
    match until {
        Some(until) => {
            format!(
                "{host} had no quorum from {} for {}{quorum}",
                time_of_day(from),
                format_precise_duration(until - from.time_ms)
            )
        }
        None => format!("{host} has had no quorum since {}{quorum}", time_of_day(from)),
    }
}

/// ` (it had 1 of 2 votes and had lost b)`.
pub(in super::super) fn quorum_clause(quorum: Option<VoteState<'_>>, lost: &[&str]) -> String {
    let quorum = quorum.map(|quorum| match quorum {
        VoteState::JustStarted => "the host had just started".to_owned(),
        VoteState::Counted { .. } => format!("it had {} votes", format_votes(&quorum)),
    });
    let lost = (!lost.is_empty()).then(|| format!("had lost {}", format_list(lost.iter().copied(), "")));
    let told: Vec<String> = quorum.into_iter().chain(lost).collect();
    if told.is_empty() { String::new() } else { format!(" ({})", told.join(" and ")) }
}

/// How another host lost it; `silent_ms`: for how long it had been unreachable, if it had.
pub(in super::super) fn contact_lost(at: &TimedRecord, silent_ms: Option<i64>) -> String {
    let by = at.writer();
    match silent_ms {
        Some(ms) => format!(
            "at {}, {by} had been unable to reach the host for {}",
            time_of_day(at),
            format_precise_duration(ms)
        ),
        None => {
            format!(
                "{by} no longer counted the host as a member at {}, which is normal during a restart",
                time_of_day(at)
            )
        }
    }
}

pub(in super::super) fn not_fenced_without_quorum(
    host: &str,
    by: &str,
    quorum: &VoteState<'_>,
    ended: Option<&TimedRecord>,
) -> String {
    let ended =
        ended.map_or_else(String::new, |at| format!(", and killed its own workloads at {}", time_of_day(at)));
    let quorum = match quorum {
        VoteState::JustStarted => format!("{by} had just started"),
        VoteState::Counted { .. } => format!("{} votes", format_votes(quorum)),
    };
    format!("{host} was NOT fenced by {by}, which had no quorum ({quorum}){ended}")
}

pub(in super::super) fn returned_later(later: i64) -> String {
    format!("the host was back {} later", format_precise_duration(later))
}

pub(in super::super) fn lost_without_decision(host: &str, seen: &str, by: &str) -> String {
    format!(
        "{host} was lost: {seen}. The audit log of {by} has no decision to fence it. If another host is the coordinator, its audit log shows the decision. A host that is not off is fenced only after `fence_delay`"
    )
}

pub(in super::super) fn order_refused(host: &str, request: &TypedRecord<'_, Operator>) -> String {
    let TypedRecord { timed: at, record: Operator { ordered_by: by, order_description: asked, outcome, .. } } =
        request;
    format!(
        "{host} was NOT touched: operator {} asked at {} to {asked}, {outcome}",
        operator_name(by),
        time_of_day(at)
    )
}

pub(in super::super) fn order_granted(request: &TypedRecord<'_, Operator>) -> String {
    let TypedRecord { timed: at, record: Operator { ordered_by: by, order_description: asked, outcome, .. } } =
        request;
    format!("operator {} asked at {} to {asked}: {outcome}", operator_name(by), time_of_day(at))
}

pub(in super::super) fn action_withheld(host: &str, held: &TypedRecord<'_, Withheld>) -> String {
    format!(
        "{host}: at {}, this was NOT done: {}, because {}",
        time_of_day(held.timed),
        held.action,
        held.reason_text
    )
}

pub(in super::super) fn ended_without_record(host: &str, before: &TimedRecord, at: &TimedRecord) -> String {
    format!(
        "{host} started again at {}. Its audit log ends at {} without a reason, so it lost its power, was reset or was fenced. The audit logs of the other hosts show which",
        time_of_day(at),
        time_of_day(before)
    )
}

pub(in super::super) fn failed_probe(host: &str, failed: &FailedProbe<'_>) -> String {
    let FailedProbe { record: at, probe, reason: why, ended_by: until } = failed;
    match until {
        Some(until) => {
            format!(
                "nothing happened to {host}, but its probe {probe} failed at {} for {}: {why}",
                time_of_day(at),
                format_precise_duration(until.time_ms - at.time_ms)
            )
        }
        None => {
            format!(
                "nothing happened to {host}, but its probe {probe} has been failing since {}: {why}",
                time_of_day(at)
            )
        }
    }
}

pub(in super::super) fn agent_restarted(host: &str, at: &TimedRecord) -> String {
    format!(
        "{host} was NOT fenced: its agent was restarted at {}, and its workloads kept running",
        time_of_day(at)
    )
}

pub(in super::super) fn alarm_only(host: &str, alarm: &TypedRecord<'_, Alarm>, stands: bool) -> String {
    let over = if stands { "" } else { " (now over)" };
    format!(
        "nothing happened to {host}, but an alarm was raised at {}: {}{over}",
        time_of_day(alarm.timed),
        alarm.message
    )
}

pub(in super::super) fn nothing_happened(host: &str) -> String {
    format!("nothing happened to {host}")
}

/// Other journals may tell of a fence that these do not.
pub(in super::super) fn nothing_happened_since(host: &str, since: &str, told_by: &[String]) -> String {
    let journals = if told_by.len() == 1 { "audit log" } else { "audit logs" };
    format!(
        "nothing happened to {host} since {since}, according to the {journals} of {}. To include the audit logs of other hosts, use --journal",
        told_by.join(", ")
    )
}

pub(in super::super) fn no_records(host: &str) -> String {
    format!("nothing is known of {host}: the audit log is empty")
}

/// `lost`: what happened to a host that may run the workload, and that is not back.
pub(in super::super) fn workload_not_mentioned(
    name: &str,
    told_by: &[String],
    hosts: &[String],
    lost: Option<&str>,
) -> String {
    let lost = lost.map_or_else(String::new, |lost| format!(". One of them is lost. {lost}"));
    let told_by = format_list(told_by.iter().map(String::as_str), "this host");
    let hosts = format_list(hosts.iter().map(String::as_str), "no host");
    format!(
        "nothing is known of workload {name} in the audit logs of: {told_by}. It may run on {hosts}{lost}"
    )
}

pub(in super::super) fn unrelated_record(moment: &TimedRecord, text: &str) -> String {
    let entry = &moment.line;
    format!("record {} of {} is not part of an incident: {text}", entry.number, entry.host)
}
