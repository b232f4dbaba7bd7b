//! Groups problems into incidents. This module does no I/O.
//!
//! Problems that start close together form one incident. Workloads that go down together for the same cause
//! form one problem, called an *outage*. Each change raises the incident's *revision*, from which a sender
//! can tell what a channel has not heard yet.
//!
//! Incidents and one-off messages are stored as *notices* in a replicated document of limited size, the
//! *note*. If the note fills up, urgent problems displace less important ones.

use palisade_client::join_with_and;
use palisade_client::notices::{Notice, NoticeProblem, Notices, NotifyEvent};
use palisade_client::verdict::REMEDY_LABEL;

use crate::truncate_line;

/// A problem joins the newest incident if that has changed within this time.
const GROUPING_WINDOW_MS: u64 = 600_000;
/// SAFE-12: with these limits, the note always fits into one request.
const MAX_NOTICES: usize = 8;
const MAX_PROBLEMS_PER_NOTICE: usize = 7;
const MAX_KEY_BYTES: usize = 140;
const MAX_SUMMARY_BYTES: usize = 320;
const MAX_DETAILS_BYTES: usize = 600;
/// The share of the details that the remedy may take up.
const MAX_REMEDY_BYTES: usize = 400;
/// If outages with more causes than this start at once, the remaining ones are merged into one problem.
const MAX_SEPARATE_CAUSES: usize = 3;
/// How long an incident is kept after its end, if a channel still shows it as open.
pub(super) const UNRESOLVED_RETENTION_MS: u64 = 7 * 24 * 3_600_000;
/// The key for the outage of a single workload is this prefix, followed by the workload's name.
const DOWN_KEY_PREFIX: &str = "down ";

/// A problem that the cluster currently has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ObservedProblem {
    /// Identifies the problem across polls and hosts.
    pub(super) key: String,
    pub(super) event: NotifyEvent,
    pub(super) summary: String,
    pub(super) details: String,
    /// Whether `details` says what an operator can do.
    pub(super) has_remedy: bool,
    /// The workloads that are down for this cause. Empty for other kinds of problems.
    pub(super) down_workloads: Vec<String>,
    /// The id of the host that reports this problem about itself.
    pub(super) affected_host_id: Option<u8>,
    /// Whether `summary` has been the same for long enough to replace the summary of an open problem.
    pub(super) has_lasting_summary: bool,
}

impl ObservedProblem {
    pub(super) fn new(key: &str, event: NotifyEvent, summary: &str, details: &str) -> Self {
        Self {
            key: truncate_line(key, MAX_KEY_BYTES),
            event,
            summary: truncate_line(summary, MAX_SUMMARY_BYTES),
            details: truncate_line(details, MAX_DETAILS_BYTES),
            has_remedy: false,
            down_workloads: Vec::new(),
            affected_host_id: None,
            has_lasting_summary: false,
        }
    }

    /// Returns the problem to store for an outage of these workloads with this cause. The name of a single
    /// workload is stored only in the key. The names of several are stored in `down_workloads`.
    fn for_workloads(&self, names: Vec<String>) -> Self {
        let (key, summary) = match names.as_slice() {
            [name] if self.down_workloads == names => (workload_down_key(name), self.summary.clone()),
            [name] => (workload_down_key(name), format!("{name} is down")),
            _ => (format!("together {}", names.join(" ")), describe_outage(&names)),
        };
        Self {
            has_remedy: self.has_remedy,
            down_workloads: if names.len() > 1 { names } else { Vec::new() },
            ..Self::new(&key, self.event, &summary, &self.details)
        }
    }
}

/// Returns the details of a problem, which are stored as one line. If they are too long, the cause is
/// shortened so that the remedy survives.
pub(super) fn join_cause_and_remedy(cause: &str, remedy: &str) -> String {
    let remedy = truncate_line(&format!("{REMEDY_LABEL}{remedy}"), MAX_REMEDY_BYTES);
    if cause.is_empty() {
        return remedy;
    }
    let separator = ". ";
    let cause = truncate_line(cause, MAX_DETAILS_BYTES - remedy.len() - separator.len());
    format!("{cause}{separator}{remedy}")
}

/// Returns the details of a problem as indented lines, with the remedy on a line of its own.
pub(super) fn format_details(details: &str) -> String {
    match details.rsplit_once(&format!(". {REMEDY_LABEL}")) {
        Some((cause, remedy)) => format!("  {cause}\n  {REMEDY_LABEL}{remedy}\n"),
        None => format!("  {details}\n"),
    }
}

pub(super) fn workload_down_key(workload: &str) -> String {
    format!("{DOWN_KEY_PREFIX}{workload}")
}

/// Returns a summary for the outage of several workloads, with as many of their names as fit.
fn describe_outage(names: &[String]) -> String {
    // Some space is reserved for the words around the names.
    let mut free_bytes = MAX_SUMMARY_BYTES - 50;
    let mut listed = Vec::new();
    for name in names {
        let Some(remaining) = free_bytes.checked_sub(name.len() + 2) else { break };
        free_bytes = remaining;
        listed.push(name.clone());
    }
    if listed.len() < names.len() {
        listed.push(format!("{} more", names.len() - listed.len()));
    }

    let Some((first, others)) = listed.split_first() else { return String::new() };
    let verb = if names.len() == 2 { "is" } else { "are" };
    format!("{first} is down, and so {verb} {}", join_with_and(others))
}

/// Returns the workloads that a problem reports as down. There are none if the problem is over.
pub(super) fn down_workloads(problem: &NoticeProblem) -> Vec<&str> {
    if problem.is_over {
        return Vec::new();
    }
    let single_workload = problem.key.strip_prefix(DOWN_KEY_PREFIX);
    single_workload.into_iter().chain(problem.workloads_down.iter().map(String::as_str)).collect()
}

/// Adds one problem for each cause, with those of its workloads that are not reported as down yet. Returns
/// the number of problems that did not fit into any incident.
pub(super) fn add_workload_outages(notices: &mut Notices, causes: &[ObservedProblem], now_ms: u64) -> usize {
    let mut new_outages: Vec<(&ObservedProblem, Vec<String>)> = Vec::new();
    for cause in causes {
        let mut names = cause.down_workloads.clone();
        names.retain(|name| new_outages.iter().all(|(_, others)| !others.contains(name)));
        merge_into_reported_outages(notices, cause, &mut names);
        if !names.is_empty() {
            new_outages.push((cause, names));
        }
    }

    let mixed_cause = ObservedProblem::new(
        "",
        NotifyEvent::WorkloadOrQuorumDown,
        "",
        "Run `palisade status` to see the causes",
    );
    // Merging a single remaining outage would gain nothing.
    if new_outages.len() > MAX_SEPARATE_CAUSES + 1 {
        let names = new_outages.drain(MAX_SEPARATE_CAUSES..).flat_map(|(_, names)| names).collect();
        new_outages.push((&mixed_cause, names));
    }

    let mut unlisted_count = 0;
    for (cause, names) in new_outages {
        if !add_problem(notices, &cause.for_workloads(names), now_ms) {
            unlisted_count += 1;
        }
    }
    unlisted_count
}

/// Removes the workloads from `names` that an open problem already reports. If that problem has no remedy
/// yet, it gets the remedy of `cause`, because the remedy is often known only after the first message.
fn merge_into_reported_outages(notices: &mut Notices, cause: &ObservedProblem, names: &mut Vec<String>) {
    for notice in &mut notices.all {
        for problem in &mut notice.problems {
            let reported = down_workloads(problem);
            let count_before = names.len();
            names.retain(|name| !reported.contains(&name.as_str()));
            if names.len() < count_before && cause.has_remedy && !problem.has_remedy {
                notice.revision += 1;
                problem.reason_and_remedy.clone_from(&cause.details);
                problem.has_remedy = true;
                problem.changed_in_revision = notice.revision;
            }
        }
    }
}

/// If `observed` is already open under another key, gives it that key. Release 0.3 derived some keys from the
/// text.
pub(super) fn adopt_existing_key(notices: &Notices, observed: &mut ObservedProblem) {
    let open_problems =
        || notices.all.iter().flat_map(|notice| &notice.problems).filter(|problem| !problem.is_over);
    if open_problems().all(|problem| problem.key != observed.key)
        && let Some(problem) = open_problems()
            .find(|problem| problem.event == observed.event && problem.description == observed.summary)
    {
        observed.key.clone_from(&problem.key);
    }
}

/// Adds a problem to an incident, or updates its existing entry. Returns `false` if no incident has room for
/// it.
pub(super) fn add_problem(notices: &mut Notices, observed: &ObservedProblem, now_ms: u64) -> bool {
    for notice in notices.all.iter_mut().rev() {
        if update_existing_problem(notice, observed, now_ms) {
            return true;
        }
    }

    let Some(notice) = find_or_create_incident(notices, observed.event, now_ms) else { return false };
    notice.revision += 1;
    notice.changed_ms = now_ms;
    if is_urgent(observed.event) {
        notice.acknowledged_by = None;
    }
    notice.problems.push(new_notice_problem(observed, notice.revision));
    true
}

/// Looks for an entry for `observed` in `notice`, and reopens or updates it. Returns whether there is one.
fn update_existing_problem(notice: &mut Notice, observed: &ObservedProblem, now_ms: u64) -> bool {
    let is_recent_incident = !notice.is_one_off_message && has_changed_recently(notice, now_ms);
    let is_same_problem = |problem: &&mut NoticeProblem| {
        if problem.key != observed.key {
            false
        } else if problem.is_over {
            is_recent_incident && (problem.description == observed.summary || !is_urgent(observed.event))
        } else {
            // The key for several workloads may be truncated, so an equal key does not mean the same
            // workloads.
            observed.down_workloads.is_empty()
        }
    };
    let Some(problem) = notice.problems.iter_mut().find(is_same_problem) else { return false };

    let has_returned = problem.is_over;
    // The remedy is often known only after the first message.
    let has_new_remedy = observed.has_remedy && !problem.has_remedy;
    let has_changed = observed.has_lasting_summary
        && without_numbers(&observed.summary) != without_numbers(&problem.description);
    if !has_returned && !has_new_remedy && !has_changed {
        return true;
    }

    notice.revision += 1;
    *problem = NoticeProblem {
        added_in_revision: problem.added_in_revision,
        returned_in_revision: if has_returned { notice.revision } else { problem.returned_in_revision },
        ..new_notice_problem(observed, notice.revision)
    };
    if has_returned {
        notice.changed_ms = now_ms;
        if is_urgent(observed.event) {
            notice.acknowledged_by = None;
        }
    }
    true
}

/// Returns a summary without its numbers, because a new reading or a growing age is not worth a message.
pub(super) fn without_numbers(summary: &str) -> String {
    summary.replace(|character: char| character.is_ascii_digit() || character == '.', "")
}

fn has_changed_recently(notice: &Notice, now_ms: u64) -> bool {
    now_ms.abs_diff(notice.changed_ms) < GROUPING_WINDOW_MS
}

/// Returns an incident with room for a new problem. In order of preference, this is:
///
/// 1. the newest incident, if it has changed recently;
/// 2. a new incident;
/// 3. any incident that has to be kept anyway;
/// 4. for an urgent problem, such an incident after evicting a problem that is over or not urgent.
fn find_or_create_incident(notices: &mut Notices, event: NotifyEvent, now_ms: u64) -> Option<&mut Notice> {
    let newest = notices.all.iter_mut().enumerate().rfind(|(_, notice)| !notice.is_one_off_message);
    if let Some((index, notice)) = newest
        && has_changed_recently(notice, now_ms)
        && make_room(notice, is_resolution_delivered)
    {
        return notices.all.get_mut(index);
    }

    if has_room_for_incident(notices, event, now_ms) {
        push_notice(notices, Notice::default(), now_ms);
        return notices.all.last_mut();
    }

    let is_less_important = |problem: &NoticeProblem, _: &Notice| {
        is_urgent(event) && (problem.is_over || !is_urgent(problem.event))
    };
    let mut index = notices
        .all
        .iter_mut()
        .rposition(|notice| must_keep(notice, now_ms) && make_room(notice, is_resolution_delivered));
    if index.is_none() {
        index = notices
            .all
            .iter_mut()
            .rposition(|notice| must_keep(notice, now_ms) && make_room(notice, is_less_important));
    }
    notices.all.get_mut(index?)
}

/// Whether the problem is over, and all channels that got the notice have been told so.
fn is_resolution_delivered(problem: &NoticeProblem, notice: &Notice) -> bool {
    problem.is_over
        && !notice.deliveries.is_empty()
        && notice
            .deliveries
            .values()
            .all(|delivery| delivery.delivered_revision >= problem.changed_in_revision)
}

/// If the incident is full, removes the least important problem that `may_evict` allows. Returns whether
/// there is room.
fn make_room(notice: &mut Notice, may_evict: impl Fn(&NoticeProblem, &Notice) -> bool) -> bool {
    if notice.problems.len() < MAX_PROBLEMS_PER_NOTICE {
        return true;
    }
    let evictable = notice.problems.iter().enumerate().filter(|(_, problem)| may_evict(problem, notice));
    let Some((index, _)) = evictable.max_by_key(|(_, problem)| (problem.is_over, problem.event)) else {
        return false;
    };
    notice.problems.remove(index);
    true
}

/// Whether the notice is open, or still has an open alert in some channel that has to be resolved.
fn must_keep(notice: &Notice, now_ms: u64) -> bool {
    let has_open_alert = notice.deliveries.values().any(|delivery| delivery.has_open_alert);
    notice.is_open() || (has_open_alert && now_ms.abs_diff(notice.changed_ms) <= UNRESOLVED_RETENTION_MS)
}

/// Records in the newest open incident how many problems did not fit anywhere. An increase causes an update
/// message.
pub(super) fn set_unlisted_count(notices: &mut Notices, count: usize) {
    let mut count = u32::try_from(count).unwrap_or(u32::MAX);
    for notice in notices.all.iter_mut().rev() {
        let unlisted_count = if notice.is_open() { std::mem::take(&mut count) } else { 0 };
        if unlisted_count > notice.unlisted_problem_count {
            notice.revision += 1;
            for problem in notice.problems.iter_mut().filter(|problem| !problem.is_over) {
                problem.changed_in_revision = notice.revision;
            }
        }
        notice.unlisted_problem_count = unlisted_count;
    }
}

/// Ends the problems whose key satisfies `is_resolved`. An outage of several workloads shrinks with each
/// workload that recovers, and ends with the last one.
pub(super) fn resolve_problems(notices: &mut Notices, is_resolved: impl Fn(&str) -> bool, now_ms: u64) {
    for notice in &mut notices.all {
        for problem in notice.problems.iter_mut().filter(|problem| !problem.is_over) {
            let recovered_count =
                problem.workloads_down.extract_if(.., |name| is_resolved(&workload_down_key(name))).count();
            problem.is_over =
                problem.workloads_down.is_empty() && (recovered_count > 0 || is_resolved(&problem.key));
            if problem.is_over || recovered_count > 0 {
                notice.revision += 1;
                notice.changed_ms = now_ms;
                problem.changed_in_revision = notice.revision;
                problem.recovered_workload_count += u32::try_from(recovered_count).unwrap_or(0);
            }
        }
    }
}

/// Adds a one-off message, unless there already is one with this key.
pub(super) fn add_message(notices: &mut Notices, event: NotifyEvent, key: &str, text: &str, now_ms: u64) {
    let message = ObservedProblem::new(key, event, text, "");
    if has_key(notices, &message.key) {
        return;
    }
    let problem = NoticeProblem { is_over: true, ..new_notice_problem(&message, 1) };
    let notice =
        Notice { is_one_off_message: true, revision: 1, problems: vec![problem], ..Notice::default() };
    push_notice(notices, notice, now_ms);
}

/// Whether any notice has a problem with this key, even one that is over.
pub(super) fn has_key(notices: &Notices, key: &str) -> bool {
    notices.all.iter().flat_map(|notice| &notice.problems).any(|problem| problem.key == key)
}

/// Returns the first open problem whose key satisfies `matches_key`, together with its notice.
pub(super) fn find_open_problem(
    notices: &Notices,
    matches_key: impl Fn(&str) -> bool,
) -> Option<(&Notice, &NoticeProblem)> {
    notices
        .all
        .iter()
        .flat_map(|notice| notice.problems.iter().map(move |problem| (notice, problem)))
        .find(|(_, problem)| !problem.is_over && matches_key(&problem.key))
}

/// Acknowledges all incidents that are waiting for it, and returns their labels.
pub(super) fn acknowledge(notices: &mut Notices, operator: &str) -> Vec<String> {
    let mut labels = Vec::new();
    for notice in notices.all.iter_mut().filter(|notice| notice.awaits_acknowledgement()) {
        notice.revision += 1;
        notice.acknowledged_by = Some((truncate_line(operator, MAX_KEY_BYTES), notice.revision));
        labels.push(notice.label());
    }
    labels
}

/// Whether problems of this kind are urgent. An urgent problem is sent at once, and cancels an earlier
/// acknowledgement of its incident. A plan counts as urgent because it may be waiting for an operator's
/// answer.
pub(super) fn is_urgent(event: NotifyEvent) -> bool {
    [NotifyEvent::WorkloadOrQuorumDown, NotifyEvent::HostLost, NotifyEvent::Plan].contains(&event)
}

pub(super) fn new_notice_problem(observed: &ObservedProblem, revision: u32) -> NoticeProblem {
    let ObservedProblem {
        key, event, summary, details, has_remedy, down_workloads, affected_host_id, ..
    } = observed.clone();
    NoticeProblem {
        key,
        event,
        description: summary,
        reason_and_remedy: details,
        has_remedy,
        is_over: false,
        added_in_revision: revision,
        changed_in_revision: revision,
        returned_in_revision: 0,
        workloads_down: down_workloads,
        recovered_workload_count: 0,
        affected_host_id,
    }
}

/// Copies the incidents that a host recorded without quorum into the cluster's `notices`, as long as there is
/// room. Returns the numbers of those that were copied.
pub(super) fn adopt_local_incidents(notices: &mut Notices, local: &Notices, now_ms: u64) -> Vec<u32> {
    let mut adopted_numbers = Vec::new();
    for notice in &local.all {
        // An earlier handover may have been interrupted before the host removed its own copy.
        notices.all.retain(|existing| !existing.is_same_notice(notice));
        if has_room_for_incident(notices, NotifyEvent::WorkloadOrQuorumDown, now_ms) {
            let dropped_notice_count =
                notice.dropped_notice_count.saturating_add(evict_notice_if_full(notices, now_ms));
            notices.all.insert(0, Notice { dropped_notice_count, ..notice.clone() });
            adopted_numbers.push(notice.number);
        }
    }
    adopted_numbers
}

/// Whether a new incident for `event` fits into the note. One slot is always reserved for one-off messages,
/// and another one for urgent problems.
fn has_room_for_incident(notices: &Notices, event: NotifyEvent, now_ms: u64) -> bool {
    let kept_count = notices.all.iter().filter(|notice| must_keep(notice, now_ms)).count();
    let reserved_count = if is_urgent(event) { 1 } else { 2 };
    kept_count + reserved_count < MAX_NOTICES
}

/// If the note is full, removes the least important notice. If that notice was undelivered, returns one plus
/// the number of earlier dropped notices that it would have reported. Otherwise returns zero.
fn evict_notice_if_full(notices: &mut Notices, now_ms: u64) -> u32 {
    if notices.all.len() < MAX_NOTICES {
        return 0;
    }
    let is_undelivered = |notice: &Notice| notice.deliveries.values().any(|delivery| delivery.has_failed);
    let least_important = notices
        .all
        .iter()
        .enumerate()
        .min_by_key(|(_, notice)| (notice.is_open(), must_keep(notice, now_ms), is_undelivered(notice)));
    let evicted = notices.all.remove(least_important.map_or(0, |(index, _)| index));
    if is_undelivered(&evicted) { evicted.dropped_notice_count.saturating_add(1) } else { 0 }
}

/// Gives `notice` the next number and the current time, and appends it.
fn push_notice(notices: &mut Notices, notice: Notice, now_ms: u64) {
    let dropped_notice_count = evict_notice_if_full(notices, now_ms);
    notices.newest_number += 1;
    notices.all.push(Notice {
        number: notices.newest_number,
        began_ms: now_ms,
        changed_ms: now_ms,
        dropped_notice_count,
        ..notice
    });
}
