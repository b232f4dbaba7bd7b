//! The statements and clauses from which `cause` composes the headline of a host's incident.
//!
//! A parameter of type [`TimedRecord`] supplies the time of day, and sometimes the host that wrote it.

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

/// The most workloads that a headline names.
const NAMED_WORKLOADS_MAX: usize = 3;

/// Appends the clauses that are present to `statement`, separated by semicolons.
pub(in super::super) fn join_clauses(
    statement: String,
    clauses: impl IntoIterator<Item = Option<String>>,
) -> String {
    clauses.into_iter().flatten().fold(statement, |line, clause| format!("{line}; {clause}"))
}

/// Says why a fence was decided, and by whom.
pub(in super::super) fn fence_decision(
    decision: &TypedRecord<'_, FenceDecided>,
    by_coordinator: bool,
    quorum: Option<VoteState<'_>>,
) -> String {
    let role = if by_coordinator { "coordinator" } else { "member" };
    let quorum = quorum.map_or_else(String::new, |quorum| format!(", quorate {}", format_votes(&quorum)));
    let reason = fence_reason(decision);
    format!("{reason}, decided by {} ({role}{quorum})", decision.timed.writer())
}

pub(in super::super) fn lost_site(alarm: &TypedRecord<'_, Alarm>) -> String {
    let site = alarm.subject.site.as_deref().unwrap_or_default();
    format!("all of site {site} was unreachable for {}", alarm.timed.writer())
}

/// Joins the headlines of a site's hosts.
pub(in super::super) fn site_summary(
    name: &str,
    lost_site_alarm: Option<&TypedRecord<'_, Alarm>>,
    host_headlines: &[String],
) -> String {
    let statement = lost_site_alarm.map_or_else(|| format!("at site {name}"), lost_site);
    format!("{statement}: {}", host_headlines.join(". "))
}

/// What became of a host that was to be fenced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum FenceResult {
    Fenced,
    OrderedOff,
    FoundOff,
    Isolated,
}

/// Says what became of the host, and who decided it. `decision_text` comes from [`fence_decision`].
pub(in super::super) fn fenced(
    host: &str,
    result: FenceResult,
    decision: Option<&TypedRecord<'_, FenceDecided>>,
    decision_text: &str,
) -> String {
    let outcome = match result {
        FenceResult::Fenced => format!("{host} was fenced"),
        FenceResult::OrderedOff => format!("{host} was ordered off"),
        FenceResult::FoundOff => format!("{host} was already powered off"),
        FenceResult::Isolated => format!("{host} was isolated"),
    };
    let Some(decision) = decision else {
        return format!("{outcome}, and these audit logs do not show which host decided it");
    };
    let record = decision.timed;
    let Some(FenceReason::Operator { ordered_by: operator, reason }) = &decision.reason else {
        return format!("{outcome} at {}: {decision_text}", time_of_day(record));
    };
    let operator = operator_name(operator);
    let writer = record.writer();
    let statement =
        format!("operator {operator} had {host} fenced at {} by {writer}: {reason}", time_of_day(record));
    if result == FenceResult::Fenced { statement } else { format!("{statement}; {outcome}") }
}

pub(in super::super) fn returned_before_power_off(host: &str, delay_ms: i64) -> String {
    format!(
        "{host} was back {} later and left the cluster, because the command could not be recalled",
        format_precise_duration(delay_ms)
    )
}

/// Says which devices confirmed the power-off, and when. `failures_text` comes from [`after_failures`].
pub(in super::super) fn confirmed_off(
    devices: &[String],
    delay_ms: i64,
    failures_text: Option<String>,
) -> String {
    let failures_text = failures_text.map_or_else(String::new, |failures_text| format!(" ({failures_text})"));
    format!(
        "confirmed off by {} {} later{failures_text}",
        devices.join(" and "),
        format_precise_duration(delay_ms)
    )
}

/// Describes the failed attempts, for example `after 2 failed attempts: bmc-b: no answer within 4000 ms`.
pub(in super::super) fn after_failures(count: usize, last: &FenceFailed) -> String {
    let attempts = if count == 1 { "attempt" } else { "attempts" };
    format!("after {count} failed {attempts}: {}", answers_or_failure(last))
}

/// Says what the host was isolated from, and by which devices.
pub(in super::super) fn isolated(isolation: &TypedRecord<'_, Isolated>) -> String {
    let resource = if isolation.proof_kind == ProofKind::StorageRevoked.name() {
        "its storage"
    } else if isolation.proof_kind == ProofKind::NetworkCut.name() {
        "the network"
    } else {
        "shared resources"
    };
    match &isolation.basis {
        Some(ProofBasis::DevicesReadOff { devices, .. }) => {
            format!("isolated from {resource} by {}", devices.join(" and "))
        }
        Some(ProofBasis::ReportedByPeer { reported_by }) => {
            format!("isolated from {resource}, as {reported_by} reports")
        }
        Some(
            ProofBasis::Left { .. }
            | ProofBasis::Reborn
            | ProofBasis::Watchdog { .. }
            | ProofBasis::Operator { .. }
            | ProofBasis::Other,
        )
        | None => format!("isolated from {resource}"),
    }
}

pub(in super::super) fn isolated_later(isolation: &TypedRecord<'_, Isolated>, delay_ms: i64) -> String {
    format!("{} {} later", isolated(isolation), format_precise_duration(delay_ms))
}

pub(in super::super) fn isolated_before(isolation: &TypedRecord<'_, Isolated>) -> String {
    format!("{} before", isolated(isolation))
}

pub(in super::super) fn may_still_be_running() -> String {
    "the host is not confirmed off, and may still be running".to_owned()
}

/// Says why the host was not fenced at once.
pub(in super::super) fn fence_delayed(alarm: &TypedRecord<'_, Alarm>) -> String {
    format!("delayed since {}: {}", time_of_day(alarm.timed), alarm.message)
}

pub(in super::super) fn waited_for_return(writer: &str, ms: i64) -> String {
    format!("{writer} had first waited {} for the host to return", format_precise_duration(ms))
}

/// Says that the host was quarantined. A host that was fenced too often stays off until an operator unfences
/// it.
pub(in super::super) fn quarantined(unfence_order: Option<&TypedRecord<'_, Operator>>) -> String {
    match unfence_order {
        Some(order) => format!(
            "the host was quarantined after too many fences, until operator {} let it return at {}",
            operator_name(&order.ordered_by),
            time_of_day(order.timed)
        ),
        None => "the host is quarantined after too many fences, so it stays powered off".to_owned(),
    }
}

/// Says where the host's workloads run now, and how long after `outage_start_ms` the last one was back.
/// Returns `None` if no workload moved.
pub(in super::super) fn workload_recovery(
    host: &str,
    moved: &[MovedWorkload<'_>],
    outage_start_ms: i64,
    starts_at_last_contact: bool,
) -> Option<String> {
    if moved.is_empty() {
        return None;
    }
    let last_start_ms = moved.iter().filter_map(|moved| moved.running_since_ms).max();
    let unlisted_count = moved.len().saturating_sub(NAMED_WORKLOADS_MAX);

    let mut text = if unlisted_count > 0 {
        let names: Vec<&str> = moved.iter().take(NAMED_WORKLOADS_MAX).map(|moved| moved.workload).collect();
        let verb = if last_start_ms.is_some() { "run" } else { "are to run" };
        format!("{} and {unlisted_count} more {verb} elsewhere", names.join(", "))
    } else {
        let clauses = moved.iter().map(|moved| {
            let verb = if moved.running_since_ms.is_some() { "runs" } else { "is to run" };
            format!("{} {verb} on {}", moved.workload, moved.host)
        });
        clauses.collect::<Vec<_>>().join(", ")
    };

    if let Some(last_start_ms) = last_start_ms
        && last_start_ms >= outage_start_ms
    {
        let separator = if unlisted_count > 0 { ", the last" } else { "," };
        let reference = if starts_at_last_contact {
            format!("after {host} was last reachable")
        } else {
            "later".to_owned()
        };
        text.push_str(&format!(
            "{separator} {} {reference}",
            format_precise_duration(last_start_ms - outage_start_ms)
        ));
    }
    Some(text)
}

pub(in super::super) fn rebooted(host: &str, record: &TimedRecord, reason: &str) -> String {
    format!("{host} fenced itself by a reboot at {}: {reason}", time_of_day(record))
}

pub(in super::super) fn confirmed_off_later(delay_ms: i64) -> String {
    format!("confirmed off {} later", format_precise_duration(delay_ms))
}

pub(in super::super) fn left_cluster(host: &str, record: &TimedRecord, reason: Option<&str>) -> String {
    let reason = reason.map_or_else(String::new, |reason| format!(" ({reason})"));
    format!("{host} left the cluster at {}{reason}", time_of_day(record))
}

pub(in super::super) const MAINTENANCE_REASON: &str = "an operator has put this host into maintenance";

pub(in super::super) const DRAINED_REASON: &str = "an operator has drained this host";

pub(in super::super) fn host_excluded(host: &str, record: &TimedRecord, reason: &str) -> String {
    format!("{host} runs no workloads since {}: {reason}", time_of_day(record))
}

pub(in super::super) fn fence_not_needed(host: &str) -> String {
    format!("{host} was not fenced")
}

pub(in super::super) fn restarted_by_itself(host: &str, record: &TimedRecord) -> String {
    format!("{host} was NOT fenced: it restarted by itself and was back at {}", time_of_day(record))
}

pub(in super::super) fn confirmed_by_operator(
    host: &str,
    record: &TimedRecord,
    operator: &str,
    statement: &str,
) -> String {
    format!(
        "operator {} confirmed at {} that {host} is off: {statement}. No device confirmed it",
        operator_name(operator),
        time_of_day(record)
    )
}

pub(in super::super) fn reset_by_watchdog(
    host: &str,
    record: &TimedRecord,
    silent_ms: u64,
    bound_ms: u64,
) -> String {
    format!(
        "{host} was reset by its own watchdog at {} at the latest: it had been unreachable for {}, and its watchdog resets it within {}",
        time_of_day(record),
        format_precise_duration(clamp_span_ms(silent_ms)),
        format_precise_duration(clamp_span_ms(bound_ms))
    )
}

pub(in super::super) fn confirmed_by_peer(host: &str, record: &TimedRecord, reported_by: &str) -> String {
    format!(
        "{host} was confirmed off by {reported_by} at {}. The audit log of {reported_by} shows how",
        time_of_day(record)
    )
}

pub(in super::super) fn confirmed_by_evidence(host: &str, record: &TimedRecord, evidence: &str) -> String {
    format!("{host} was confirmed off at {}: {evidence}", time_of_day(record))
}

/// Describes the fence attempts that failed before another kind of proof arrived.
pub(in super::super) fn earlier_fence_failures(count: usize, last: &FenceFailed) -> String {
    let times = if count == 1 { String::new() } else { format!(" {count} times") };
    format!("fencing the host had failed{times}: {}", fence_failure(last))
}

pub(in super::super) fn shadow_mode() -> String {
    "fencing is in shadow mode, so lost hosts are not fenced".to_owned()
}

pub(in super::super) fn not_fenced(host: &str, reason: &str) -> String {
    format!("{host} was NOT fenced: {reason}")
}

/// Says why an action was withheld.
pub(in super::super) fn withheld_reason(withheld: &TypedRecord<'_, Withheld>) -> String {
    let writer = withheld.timed.writer();
    match withheld.reason {
        Some(WithheldReason::AlreadyDead) => "the host was already confirmed off".to_owned(),
        Some(WithheldReason::HostReturned) => "the host is reachable again".to_owned(),
        Some(WithheldReason::Disarmed) => "an operator has disarmed fencing".to_owned(),
        Some(WithheldReason::ShadowMode) => shadow_mode(),
        Some(WithheldReason::QuorumLost) => format!("{writer} lost its quorum"),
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

/// Returns the answers of the fence devices, or else the reason for the failure.
pub(in super::super) fn answers_or_failure(failed: &FenceFailed) -> String {
    if failed.device_answers.is_empty() { fence_failure(failed) } else { failed.device_answers.clone() }
}

pub(in super::super) fn reason_with_device_answer(reason: &str, answer: &str) -> String {
    format!("{reason} ({answer})")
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

pub(in super::super) fn alarm_with_start_time(alarm: &TypedRecord<'_, Alarm>) -> String {
    format!("{} (since {})", alarm.message, time_of_day(alarm.timed))
}

/// Says who wanted the host fenced. `decision_text` comes from [`fence_decision`].
pub(in super::super) fn fence_requested(
    decision: &TypedRecord<'_, FenceDecided>,
    decision_text: &str,
) -> String {
    let record = decision.timed;
    match &decision.reason {
        Some(FenceReason::Operator { ordered_by: operator, reason }) => {
            let operator = operator_name(operator);
            let writer = record.writer();
            format!(
                "operator {operator} asked {writer} to fence the host at {}: {reason}",
                time_of_day(record)
            )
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
        | None => format!("{decision_text} at {}", time_of_day(record)),
    }
}

pub(in super::super) fn self_fenced(host: &str, record: &TimedRecord, reason: &str, quorum: &str) -> String {
    format!("{host} killed its workloads at {}: {reason}{quorum}", time_of_day(record))
}

pub(in super::super) fn drained(host: &str, record: &TimedRecord, reason: &str) -> String {
    format!("{host} began to move its workloads to other hosts at {}: {reason}", time_of_day(record))
}

pub(in super::super) fn no_quorum(
    host: &str,
    start: &TimedRecord,
    end_ms: Option<i64>,
    quorum: &str,
) -> String {
    match end_ms {
        Some(end_ms) => {
            format!(
                "{host} had no quorum from {} for {}{quorum}",
                time_of_day(start),
                format_precise_duration(end_ms - start.time_ms)
            )
        }
        None => format!("{host} has had no quorum since {}{quorum}", time_of_day(start)),
    }
}

/// Returns a parenthetical note such as ` (it had 1 of 2 votes and had lost b)`, or an empty string if
/// nothing is known.
pub(in super::super) fn quorum_clause(votes: Option<VoteState<'_>>, lost_hosts: &[&str]) -> String {
    let mut parts = Vec::new();
    match votes {
        Some(VoteState::JustStarted) => parts.push("the host had just started".to_owned()),
        Some(votes @ VoteState::Counted(_)) => parts.push(format!("it had {} votes", format_votes(&votes))),
        None => {}
    }
    if !lost_hosts.is_empty() {
        parts.push(format!("had lost {}", format_list(lost_hosts.iter().copied(), "")));
    }
    if parts.is_empty() { String::new() } else { format!(" ({})", parts.join(" and ")) }
}

/// Says how the writer of `record` lost the host. `silent_ms` is `None` if the host dropped out without
/// falling silent.
pub(in super::super) fn contact_lost(record: &TimedRecord, silent_ms: Option<i64>) -> String {
    let writer = record.writer();
    match silent_ms {
        Some(ms) => format!(
            "at {}, {writer} had been unable to reach the host for {}",
            time_of_day(record),
            format_precise_duration(ms)
        ),
        None => {
            format!(
                "{writer} no longer counted the host as a member at {}, which is normal during a restart",
                time_of_day(record)
            )
        }
    }
}

pub(in super::super) fn not_fenced_without_quorum(
    host: &str,
    writer: &str,
    quorum: &VoteState<'_>,
    self_fence: Option<&TimedRecord>,
) -> String {
    let self_fence = self_fence.map_or_else(String::new, |record| {
        format!(", and killed its own workloads at {}", time_of_day(record))
    });
    let quorum = match quorum {
        VoteState::JustStarted => format!("{writer} had just started"),
        VoteState::Counted { .. } => format!("{} votes", format_votes(quorum)),
    };
    format!("{host} was NOT fenced by {writer}, which had no quorum ({quorum}){self_fence}")
}

pub(in super::super) fn returned_later(delay_ms: i64) -> String {
    format!("the host was back {} later", format_precise_duration(delay_ms))
}

pub(in super::super) fn lost_without_decision(host: &str, loss_clause: &str, writer: &str) -> String {
    format!(
        "{host} was lost: {loss_clause}. The audit log of {writer} has no decision to fence it. If another host is the coordinator, its audit log shows the decision. A host that is not off is fenced only after `fence_delay`"
    )
}

pub(in super::super) fn order_refused(host: &str, request: &TypedRecord<'_, Operator>) -> String {
    let TypedRecord {
        timed: record,
        record: Operator { ordered_by: operator, order_description, outcome, .. },
    } = request;
    format!(
        "{host} was NOT touched: operator {} asked at {} to {order_description}, {outcome}",
        operator_name(operator),
        time_of_day(record)
    )
}

pub(in super::super) fn order_granted(request: &TypedRecord<'_, Operator>) -> String {
    let TypedRecord {
        timed: record,
        record: Operator { ordered_by: operator, order_description, outcome, .. },
    } = request;
    format!(
        "operator {} asked at {} to {order_description}: {outcome}",
        operator_name(operator),
        time_of_day(record)
    )
}

pub(in super::super) fn action_withheld(host: &str, withheld: &TypedRecord<'_, Withheld>) -> String {
    format!(
        "{host}: at {}, this was NOT done: {}, because {}",
        time_of_day(withheld.timed),
        withheld.action,
        withheld.reason_text
    )
}

pub(in super::super) fn ended_without_record(
    host: &str,
    previous_record: &TimedRecord,
    record: &TimedRecord,
) -> String {
    format!(
        "{host} started again at {}. Its audit log ends at {} without a reason, so it lost its power, was reset or was fenced. The audit logs of the other hosts show which",
        time_of_day(record),
        time_of_day(previous_record)
    )
}

pub(in super::super) fn failed_probe(host: &str, failed: &FailedProbe<'_>) -> String {
    let FailedProbe { record, probe, reason, ended_by } = failed;
    match ended_by {
        Some(ended_by) => {
            format!(
                "nothing happened to {host}, but its probe {probe} failed at {} for {}: {reason}",
                time_of_day(record),
                format_precise_duration(ended_by.time_ms - record.time_ms)
            )
        }
        None => {
            format!(
                "nothing happened to {host}, but its probe {probe} has been failing since {}: {reason}",
                time_of_day(record)
            )
        }
    }
}

pub(in super::super) fn agent_restarted(host: &str, record: &TimedRecord) -> String {
    format!(
        "{host} was NOT fenced: its agent was restarted at {}, and its workloads kept running",
        time_of_day(record)
    )
}

pub(in super::super) fn alarm_only(host: &str, alarm: &TypedRecord<'_, Alarm>, is_active: bool) -> String {
    let ended_note = if is_active { "" } else { " (now over)" };
    format!(
        "nothing happened to {host}, but an alarm was raised at {}: {}{ended_note}",
        time_of_day(alarm.timed),
        alarm.message
    )
}

pub(in super::super) fn nothing_happened(host: &str) -> String {
    format!("nothing happened to {host}")
}

/// Says that nothing happened, and lists the journals that were read, because other journals may show a
/// fence.
pub(in super::super) fn nothing_happened_since(host: &str, since: &str, source_hosts: &[String]) -> String {
    let journals = if source_hosts.len() == 1 { "audit log" } else { "audit logs" };
    format!(
        "nothing happened to {host} since {since}, according to the {journals} of {}. To include the audit logs of other hosts, use --journal",
        source_hosts.join(", ")
    )
}

pub(in super::super) fn no_records(host: &str) -> String {
    format!("nothing is known of {host}: the audit log is empty")
}

/// Says that no record mentions the workload. `lost_host_headline` is the headline about a host that may be
/// running the workload, and has not come back.
pub(in super::super) fn workload_not_mentioned(
    name: &str,
    source_hosts: &[String],
    hosts: &[String],
    lost_host_headline: Option<&str>,
) -> String {
    let lost_host_headline = lost_host_headline.map_or_else(String::new, |lost_host_headline| {
        format!(". One of them is lost. {lost_host_headline}")
    });
    let source_hosts = format_list(source_hosts.iter().map(String::as_str), "this host");
    let hosts = format_list(hosts.iter().map(String::as_str), "no host");
    format!(
        "nothing is known of workload {name} in the audit logs of: {source_hosts}. It may run on {hosts}{lost_host_headline}"
    )
}

pub(in super::super) fn unrelated_record(record: &TimedRecord, text: &str) -> String {
    let entry = &record.line;
    format!("record {} of {} is not part of an incident: {text}", entry.number, entry.host)
}
