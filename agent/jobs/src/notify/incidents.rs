//! Which problems are one incident. Nothing here reads a clock or sends.
//!
//! Problems that begin close together are one incident. The workloads that go down together for one cause are one of its problems.

use palisade_client::join_with_and;
use palisade_client::notices::{Notice, NoticeProblem, Notices, NotifyEvent};

use crate::truncate_line;

/// A problem joins the last incident if that has changed within this time.
const TOGETHER_MS: u64 = 600_000;
/// The sizes at which the note still fits into a request (SAFE-12).
const NOTICES_MAX: usize = 8;
const ITEMS_MAX: usize = 7;
const KEY_MAX: usize = 140;
const WHAT_MAX: usize = 320;
const MORE_MAX: usize = 600;
/// Of the outages that begin at once, so many causes are told apart. The rest is one problem.
const CAUSES_MAX: usize = 3;
/// For so long after its end, an incident is kept for a channel that still shows it as open.
pub(super) const UNRESOLVED_RETENTION_MS: u64 = 7 * 24 * 3_600_000;
/// The key of an outage of one workload is this, followed by its name.
const DOWN: &str = "down ";

/// A problem as the cluster has it now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ObservedProblem {
    pub(super) key: String,
    pub(super) event: NotifyEvent,
    pub(super) summary: String,
    pub(super) more: String,
    /// Whether `more` says what a person can do.
    pub(super) has_hint: bool,
    /// The workloads that are down for this cause. Empty: it is another kind of problem.
    pub(super) down_workloads: Vec<String>,
}

impl ObservedProblem {
    pub(super) fn new(key: &str, event: NotifyEvent, what: &str, more: &str) -> Self {
        Self {
            key: truncate_line(key, KEY_MAX),
            event,
            summary: truncate_line(what, WHAT_MAX),
            more: truncate_line(more, MORE_MAX),
            has_hint: false,
            down_workloads: Vec::new(),
        }
    }

    /// This outage, for these workloads.
    fn of_workloads(&self, names: Vec<String>) -> Self {
        let (key, what) = match names.as_slice() {
            [one] if self.down_workloads == names => (workload_down_key(one), self.summary.clone()),
            [one] => (workload_down_key(one), format!("{one} is down")),
            all => (format!("together {}", all.join(" ")), down_in_words(all)),
        };
        let workloads = if names.len() > 1 { names } else { Vec::new() };
        Self {
            has_hint: self.has_hint,
            down_workloads: workloads,
            ..Self::new(&key, self.event, &what, &self.more)
        }
    }
}

pub(super) fn workload_down_key(workload: &str) -> String {
    format!("{DOWN}{workload}")
}

/// As many names as there is room for.
fn down_in_words(names: &[String]) -> String {
    let mut room = WHAT_MAX - 50;
    let fits = |name: &&String| room.checked_sub(name.len() + 2).inspect(|left| room = *left).is_some();
    let mut named: Vec<String> = names.iter().take_while(fits).cloned().collect();
    named.extend((named.len() < names.len()).then(|| format!("{} more", names.len() - named.len())));
    let Some((first, others)) = named.split_first() else { return String::new() };
    format!(
        "{first} is down, and so {} {}",
        if names.len() == 2 { "is" } else { "are" },
        join_with_and(others)
    )
}

/// The workloads that an open problem says are down.
pub(super) fn down_workloads(item: &NoticeProblem) -> impl Iterator<Item = &str> {
    let names = item.key.strip_prefix(DOWN).into_iter().chain(item.workloads_down.iter().map(String::as_str));
    names.filter(|_| !item.is_over)
}

/// Takes in the outages that have lasted long enough, one for each cause. Returns how many have found no room.
pub(super) fn add_workload_outages(notices: &mut Notices, causes: &[ObservedProblem], now_ms: u64) -> usize {
    let mut fresh: Vec<(&ObservedProblem, Vec<String>)> = Vec::new();
    for cause in causes {
        let mut names = cause.down_workloads.clone();
        names.retain(|name| fresh.iter().all(|(_, others)| !others.contains(name)));
        for notice in &mut notices.all {
            for item in &mut notice.problems {
                let count = names.len();
                names.retain(|name| down_workloads(item).all(|told| told != name));
                // The way out is often known only after the first message.
                if names.len() < count && cause.has_hint && !item.has_remedy {
                    notice.revision += 1;
                    (item.reason_and_remedy, item.has_remedy, item.changed_in_revision) =
                        (cause.more.clone(), true, notice.revision);
                }
            }
        }
        fresh.extend((!names.is_empty()).then_some((cause, names)));
    }
    let rest = fresh.split_off(if fresh.len() > CAUSES_MAX + 1 { CAUSES_MAX } else { fresh.len() });
    let several =
        ObservedProblem::new("", NotifyEvent::WorkloadOrQuorumDown, "", "`palisade status` shows the causes");
    fresh.extend(
        (!rest.is_empty()).then(|| (&several, rest.into_iter().flat_map(|(_, names)| names).collect())),
    );
    fresh
        .iter()
        .filter(|(cause, names)| !add_problem(notices, &cause.of_workloads(names.clone()), now_ms))
        .count()
}

/// Gives a problem the key under which it is open already. Release 0.3 has made some keys from the words of the problem.
pub(super) fn adopt_existing_key(notices: &Notices, seen: &mut ObservedProblem) {
    let mut open = notices.all.iter().flat_map(|notice| &notice.problems).filter(|item| !item.is_over);
    if open.clone().all(|item| item.key != seen.key)
        && let Some(item) = open.find(|item| item.event == seen.event && item.description == seen.summary)
    {
        seen.key.clone_from(&item.key);
    }
}

/// Takes in a problem that has lasted long enough. False: no incident has room for it.
pub(super) fn add_problem(notices: &mut Notices, seen: &ObservedProblem, now_ms: u64) -> bool {
    let is_recent =
        |notice: &Notice| !notice.is_one_off_message && now_ms.abs_diff(notice.changed_ms) < TOGETHER_MS;
    for notice in notices.all.iter_mut().rev() {
        let may_return = is_recent(notice);
        // A key may be cut short, so the workloads of an open problem can be others.
        let is_same = |item: &&mut NoticeProblem| {
            item.key == seen.key
                && if item.is_over {
                    may_return && (item.description == seen.summary || !is_urgent(seen.event))
                } else {
                    seen.down_workloads.is_empty()
                }
        };
        let Some(item) = notice.problems.iter_mut().find(is_same) else { continue };
        // The way out is often known only after the first message.
        if item.is_over || (seen.has_hint && !item.has_remedy) {
            notice.revision += 1;
            let returned = if item.is_over { notice.revision } else { item.returned_in_revision };
            if item.is_over {
                notice.changed_ms = now_ms;
                notice.acknowledged_by.take_if(|_| is_urgent(seen.event));
            }
            *item = NoticeProblem {
                added_in_revision: item.added_in_revision,
                returned_in_revision: returned,
                ..new_notice_problem(seen, notice.revision)
            };
        }
        return true;
    }
    let Some(notice) = place_for(notices, seen.event, now_ms) else { return false };
    (notice.revision, notice.changed_ms) = (notice.revision + 1, now_ms);
    notice.acknowledged_by.take_if(|_| is_urgent(seen.event));
    notice.problems.push(new_notice_problem(seen, notice.revision));
    true
}

/// The incident that takes a new problem: the last one if it is recent, or a new one, or any other. If all are full, an outage takes the
/// place of a problem that is over, or of an alarm.
fn place_for(notices: &mut Notices, event: NotifyEvent, now_ms: u64) -> Option<&mut Notice> {
    let is_told = |item: &NoticeProblem, notice: &Notice| {
        let mut sent = notice.deliveries.values().peekable();
        item.is_over
            && sent.peek().is_some()
            && sent.all(|sent| sent.delivered_revision >= item.changed_in_revision)
    };
    let is_less =
        |item: &NoticeProblem, _: &Notice| is_urgent(event) && (item.is_over || !is_urgent(item.event));
    let last = notices.all.iter_mut().enumerate().rfind(|(_, notice)| !notice.is_one_off_message);
    let mut place = last
        .filter(|(_, notice)| now_ms.abs_diff(notice.changed_ms) < TOGETHER_MS)
        .and_then(|(at, notice)| make_room(notice, &is_told).then_some(at));
    if place.is_none() && may_begin(notices, event, now_ms) {
        begin(notices, false, now_ms);
        return notices.all.last_mut();
    }
    for may_go in [&is_told as &dyn Fn(&NoticeProblem, &Notice) -> bool, &is_less] {
        let has_room = |notice: &mut Notice| is_needed(notice, now_ms) && make_room(notice, may_go);
        place = place.or_else(|| notices.all.iter_mut().rposition(has_room));
    }
    notices.all.get_mut(place?)
}

/// Whether the incident has room for a problem, after the least important one that `may_go` has gone.
fn make_room(notice: &mut Notice, may_go: &dyn Fn(&NoticeProblem, &Notice) -> bool) -> bool {
    if notice.problems.len() < ITEMS_MAX {
        return true;
    }
    let least = notice.problems.iter().enumerate().filter(|(_, item)| may_go(item, notice));
    let least = least.max_by_key(|(_, item)| (item.is_over, item.event)).map(|(at, _)| at);
    least.map(|at| notice.problems.remove(at)).is_some()
}

/// Whether it is open, here or in a channel.
fn is_needed(notice: &Notice, now_ms: u64) -> bool {
    let is_shown = notice.deliveries.values().any(|sent| sent.has_open_alert);
    notice.is_open() || (is_shown && now_ms.abs_diff(notice.changed_ms) <= UNRESOLVED_RETENTION_MS)
}

/// Has the newest open incident say how many problems have found no room.
pub(super) fn set_unlisted_count(notices: &mut Notices, count: usize) {
    let mut count = u32::try_from(count).unwrap_or(u32::MAX);
    for notice in notices.all.iter_mut().rev() {
        let unlisted = if notice.is_open() { std::mem::take(&mut count) } else { 0 };
        if unlisted > notice.unlisted_problem_count {
            notice.revision += 1;
            notice
                .problems
                .iter_mut()
                .filter(|item| !item.is_over)
                .for_each(|item| item.changed_in_revision = notice.revision);
        }
        notice.unlisted_problem_count = unlisted;
    }
}

/// Ends the problems and the outages of workloads for whose key `is_over` says so.
pub(super) fn resolve_problems(notices: &mut Notices, is_over: impl Fn(&str) -> bool, now_ms: u64) {
    for notice in &mut notices.all {
        for item in notice.problems.iter_mut().filter(|item| !item.is_over) {
            let back = item.workloads_down.extract_if(.., |name| is_over(&workload_down_key(name))).count();
            item.is_over = item.workloads_down.is_empty() && (back > 0 || is_over(&item.key));
            if item.is_over || back > 0 {
                (notice.revision, notice.changed_ms) = (notice.revision + 1, now_ms);
                (item.changed_in_revision, item.recovered_workload_count) =
                    (notice.revision, item.recovered_workload_count + u32::try_from(back).unwrap_or(0));
            }
        }
    }
}

/// Adds a message, unless one with this key is there.
pub(super) fn add_message(notices: &mut Notices, event: NotifyEvent, key: &str, text: &str, now_ms: u64) {
    let seen = ObservedProblem::new(key, event, text, "");
    if !has_key(notices, &seen.key) {
        begin(notices, true, now_ms);
        let item = NoticeProblem { is_over: true, ..new_notice_problem(&seen, 1) };
        notices
            .all
            .last_mut()
            .into_iter()
            .for_each(|notice| (notice.revision, notice.problems) = (1, vec![item.clone()]));
    }
}

/// Whether a notice tells this, also if it is over.
pub(super) fn has_key(notices: &Notices, key: &str) -> bool {
    notices.all.iter().flat_map(|notice| &notice.problems).any(|item| item.key == key)
}

/// The problem with this key, while it lasts.
pub(super) fn find_open_problem(
    notices: &Notices,
    is_its: impl Fn(&str) -> bool,
) -> Option<(&Notice, &NoticeProblem)> {
    let mut all =
        notices.all.iter().flat_map(|notice| notice.problems.iter().map(move |item| (notice, item)));
    all.find(|(_, item)| !item.is_over && is_its(&item.key))
}

/// Returns the labels of the incidents that have waited for it.
pub(super) fn acknowledge(notices: &mut Notices, by: &str) -> Vec<String> {
    let waiting = notices.all.iter_mut().filter(|notice| notice.awaits_acknowledgement());
    let acknowledged = waiting.map(|notice| {
        notice.revision += 1;
        notice.acknowledged_by = Some((truncate_line(by, KEY_MAX), notice.revision));
        notice.label()
    });
    acknowledged.collect()
}

/// Such a problem is sent at once, and needs a new acknowledgement. So does the question of a plan.
pub(super) fn is_urgent(event: NotifyEvent) -> bool {
    [NotifyEvent::WorkloadOrQuorumDown, NotifyEvent::HostLost, NotifyEvent::Plan].contains(&event)
}

pub(super) fn new_notice_problem(seen: &ObservedProblem, revision: u32) -> NoticeProblem {
    let ObservedProblem { key, event, summary: what, more, has_hint: has_remedy, down_workloads: workloads } =
        seen.clone();
    let (added, changed) = (revision, revision);
    NoticeProblem {
        key,
        event,
        description: what,
        reason_and_remedy: more,
        has_remedy,
        is_over: false,
        added_in_revision: added,
        changed_in_revision: changed,
        returned_in_revision: 0,
        workloads_down: workloads,
        recovered_workload_count: 0,
    }
}

/// Takes over the incidents that a host has had without a quorum, as far as there is room. Returns their numbers.
pub(super) fn adopt_local_incidents(notices: &mut Notices, own: &Notices, now_ms: u64) -> Vec<u32> {
    let mut numbers = Vec::new();
    for notice in &own.all {
        // The host may have been interrupted before it has forgotten them.
        notices.all.retain(|known| !known.is_same_notice(notice));
        if may_begin(notices, NotifyEvent::WorkloadOrQuorumDown, now_ms) {
            let dropped = notice.dropped_notice_count.saturating_add(drop_least(notices, now_ms));
            notices.all.insert(0, Notice { dropped_notice_count: dropped, ..notice.clone() });
            numbers.push(notice.number);
        }
    }
    numbers
}

/// One notice is left for messages, and another one for outages.
fn may_begin(notices: &Notices, event: NotifyEvent, now_ms: u64) -> bool {
    let needed = notices.all.iter().filter(|notice| is_needed(notice, now_ms)).count();
    needed + 1 + usize::from(!is_urgent(event)) < NOTICES_MAX
}

/// Makes room for a notice. Returns how many notices a channel has missed by that.
fn drop_least(notices: &mut Notices, now_ms: u64) -> u32 {
    if notices.all.len() < NOTICES_MAX {
        return 0;
    }
    let is_unsent = |notice: &Notice| notice.deliveries.values().any(|sent| sent.has_failed);
    let all = notices.all.iter().enumerate();
    let least =
        all.min_by_key(|(_, notice)| (notice.is_open(), is_needed(notice, now_ms), is_unsent(notice)));
    let gone = notices.all.remove(least.map_or(0, |(at, _)| at));
    if is_unsent(&gone) { gone.dropped_notice_count.saturating_add(1) } else { 0 }
}

fn begin(notices: &mut Notices, is_message: bool, now_ms: u64) {
    let dropped = drop_least(notices, now_ms);
    notices.newest_number += 1;
    notices.all.push(Notice {
        number: notices.newest_number,
        is_one_off_message: is_message,
        began_ms: now_ms,
        changed_ms: now_ms,
        dropped_notice_count: dropped,
        ..Notice::default()
    });
}
