//! Which problems are one incident. Nothing here reads a clock or sends.
//!
//! Problems that begin close together are one incident. The workloads that go down together for one cause are one of its problems.

use palisade_client::all_of;
use palisade_client::notices::{Item, Notice, Notices, NotifyEvent};

use crate::one_line;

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
/// The key of an outage of one workload is this, followed by its name.
const DOWN: &str = "down ";

/// A problem as the cluster has it now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Observation {
    pub(super) key: String,
    pub(super) event: NotifyEvent,
    pub(super) what: String,
    pub(super) more: String,
    /// Whether `more` says what a person can do.
    pub(super) has_remedy: bool,
    /// The workloads that are down for this cause. Empty: it is another kind of problem.
    pub(super) workloads: Vec<String>,
}

impl Observation {
    pub(super) fn new(key: &str, event: NotifyEvent, what: &str, more: &str) -> Self {
        Self {
            key: one_line(key, KEY_MAX),
            event,
            what: one_line(what, WHAT_MAX),
            more: one_line(more, MORE_MAX),
            has_remedy: false,
            workloads: Vec::new(),
        }
    }

    /// This outage, for these workloads.
    fn of_workloads(&self, names: Vec<String>) -> Self {
        let (key, what) = match names.as_slice() {
            [one] if self.workloads == names => (down_key(one), self.what.clone()),
            [one] => (down_key(one), format!("{one} is down")),
            all => (format!("together {}", all.join(" ")), down_in_words(all)),
        };
        let workloads = if names.len() > 1 { names } else { Vec::new() };
        Self { has_remedy: self.has_remedy, workloads, ..Self::new(&key, self.event, &what, &self.more) }
    }
}

pub(super) fn down_key(workload: &str) -> String {
    format!("{DOWN}{workload}")
}

/// As many names as there is room for.
fn down_in_words(names: &[String]) -> String {
    let mut room = WHAT_MAX - 50;
    let fits = |name: &&String| room.checked_sub(name.len() + 2).inspect(|left| room = *left).is_some();
    let mut named: Vec<String> = names.iter().take_while(fits).cloned().collect();
    named.extend((named.len() < names.len()).then(|| format!("{} more", names.len() - named.len())));
    let Some((first, others)) = named.split_first() else { return String::new() };
    format!("{first} is down, and so {} {}", if names.len() == 2 { "is" } else { "are" }, all_of(others))
}

/// The workloads that an open problem says are down.
pub(super) fn workloads_of(item: &Item) -> impl Iterator<Item = &str> {
    let names = item.key.strip_prefix(DOWN).into_iter().chain(item.workloads.iter().map(String::as_str));
    names.filter(|_| !item.is_over)
}

/// Takes in the outages that have lasted long enough, one for each cause.
pub(super) fn add_outages(notices: &mut Notices, causes: &[Observation], now_ms: u64) {
    let mut fresh: Vec<(&Observation, Vec<String>)> = Vec::new();
    for cause in causes {
        let mut names = cause.workloads.clone();
        names.retain(|name| fresh.iter().all(|(_, others)| !others.contains(name)));
        for notice in &mut notices.all {
            for item in &mut notice.items {
                let count = names.len();
                names.retain(|name| workloads_of(item).all(|told| told != name));
                // The way out is often known only after the first message.
                if names.len() < count && cause.has_remedy && !item.has_remedy {
                    notice.revision += 1;
                    (item.more, item.has_remedy, item.changed) = (cause.more.clone(), true, notice.revision);
                }
            }
        }
        fresh.extend((!names.is_empty()).then_some((cause, names)));
    }
    let rest = fresh.split_off(if fresh.len() > CAUSES_MAX + 1 { CAUSES_MAX } else { fresh.len() });
    let several = Observation::new("", NotifyEvent::Down, "", "`palisade status` shows the causes");
    fresh.extend(
        (!rest.is_empty()).then(|| (&several, rest.into_iter().flat_map(|(_, names)| names).collect())),
    );
    fresh.into_iter().for_each(|(cause, names)| add(notices, &cause.of_workloads(names), now_ms));
}

/// Gives a problem the key under which it is open already. Release 0.3 has made some keys from the words of the problem.
pub(super) fn recognise(notices: &Notices, seen: &mut Observation) {
    let mut open = notices.all.iter().flat_map(|notice| &notice.items).filter(|item| !item.is_over);
    if open.clone().all(|item| item.key != seen.key)
        && let Some(item) = open.find(|item| item.event == seen.event && item.what == seen.what)
    {
        seen.key.clone_from(&item.key);
    }
}

/// Takes in a problem that has lasted long enough.
pub(super) fn add(notices: &mut Notices, seen: &Observation, now_ms: u64) {
    let is_recent = |notice: &Notice| !notice.is_message && now_ms.abs_diff(notice.changed_ms) < TOGETHER_MS;
    for notice in notices.all.iter_mut().rev() {
        let may_return = is_recent(notice);
        // A key may be cut short, so the workloads of an open problem can be others.
        let is_same = |item: &&mut Item| {
            item.key == seen.key
                && if item.is_over {
                    may_return && (item.what == seen.what || !is_urgent(seen.event))
                } else {
                    seen.workloads.is_empty()
                }
        };
        let Some(item) = notice.items.iter_mut().find(is_same) else { continue };
        // The way out is often known only after the first message.
        if item.is_over || (seen.has_remedy && !item.has_remedy) {
            notice.revision += 1;
            let returned = if item.is_over { notice.revision } else { item.returned };
            if item.is_over {
                notice.changed_ms = now_ms;
                notice.acknowledged.take_if(|_| is_urgent(seen.event));
            }
            *item = Item { added: item.added, returned, ..item_of(seen, notice.revision) };
        }
        return;
    }
    let last = notices.all.iter_mut().rfind(|notice| !notice.is_message).filter(|notice| is_recent(notice));
    match last.map(|notice| make_room(notice, seen.event)) {
        Some(true) => {}
        // It begins the next incident later.
        Some(false) if !is_urgent(seen.event) => return,
        Some(false) | None => begin(notices, false, now_ms),
    }
    let Some(notice) = notices.all.iter_mut().rfind(|notice| !notice.is_message) else { return };
    (notice.revision, notice.changed_ms) = (notice.revision + 1, now_ms);
    notice.acknowledged.take_if(|_| is_urgent(seen.event));
    notice.items.push(item_of(seen, notice.revision));
}

/// The least important problem makes room for one of this kind. An outage does so only when it is over, and every channel has got it.
fn make_room(notice: &mut Notice, event: NotifyEvent) -> bool {
    if notice.items.len() < ITEMS_MAX {
        return true;
    }
    let sent = notice.deliveries.values().map(|delivery| delivery.revision).min().unwrap_or(0);
    let may_go = |item: &Item| match is_urgent(item.event) {
        true => item.is_over && item.added.max(item.returned) <= sent,
        false => item.is_over || item.event > event,
    };
    let least = notice.items.iter().enumerate().filter(|(_, item)| may_go(item));
    let least = least.max_by_key(|(_, item)| (item.is_over, item.event)).map(|(at, _)| at);
    least.map(|at| notice.items.remove(at)).is_some()
}

/// Ends the problems and the outages of workloads for whose key `is_over` says so.
pub(super) fn end(notices: &mut Notices, is_over: impl Fn(&str) -> bool, now_ms: u64) {
    for notice in &mut notices.all {
        for item in notice.items.iter_mut().filter(|item| !item.is_over) {
            let back = item.workloads.extract_if(.., |name| is_over(&down_key(name))).count();
            item.is_over = item.workloads.is_empty() && (back > 0 || is_over(&item.key));
            if item.is_over || back > 0 {
                (notice.revision, notice.changed_ms) = (notice.revision + 1, now_ms);
                (item.changed, item.back) = (notice.revision, item.back + u32::try_from(back).unwrap_or(0));
            }
        }
    }
}

/// Adds a message, unless one with this key is there.
pub(super) fn post(notices: &mut Notices, event: NotifyEvent, key: &str, text: &str, now_ms: u64) {
    let seen = Observation::new(key, event, text, "");
    if !has(notices, &seen.key) {
        begin(notices, true, now_ms);
        let item = Item { is_over: true, ..item_of(&seen, 1) };
        notices
            .all
            .last_mut()
            .into_iter()
            .for_each(|notice| (notice.revision, notice.items) = (1, vec![item.clone()]));
    }
}

/// Whether a notice tells this, also if it is over.
pub(super) fn has(notices: &Notices, key: &str) -> bool {
    notices.all.iter().flat_map(|notice| &notice.items).any(|item| item.key == key)
}

/// Returns the numbers of the incidents that have waited for it.
pub(super) fn acknowledge(notices: &mut Notices, by: &str) -> Vec<u32> {
    let waiting = notices.all.iter_mut().filter(|notice| notice.waits());
    let acknowledged = waiting.map(|notice| {
        notice.revision += 1;
        notice.acknowledged = Some((one_line(by, KEY_MAX), notice.revision));
        notice.number
    });
    acknowledged.collect()
}

/// Such a problem is sent at once, and needs a new acknowledgement. So does the question of a plan.
pub(super) fn is_urgent(event: NotifyEvent) -> bool {
    [NotifyEvent::Down, NotifyEvent::Lost, NotifyEvent::Plan].contains(&event)
}

pub(super) fn item_of(seen: &Observation, revision: u32) -> Item {
    let Observation { key, event, what, more, has_remedy, workloads } = seen.clone();
    let (added, changed) = (revision, revision);
    Item {
        key,
        event,
        what,
        more,
        has_remedy,
        is_over: false,
        added,
        changed,
        returned: 0,
        workloads,
        back: 0,
    }
}

fn begin(notices: &mut Notices, is_message: bool, now_ms: u64) {
    if notices.all.len() >= NOTICES_MAX {
        // The problems of an open incident would come again as new ones.
        notices.all.remove(notices.all.iter().position(|notice| !notice.is_open()).unwrap_or(0));
    }
    notices.last += 1;
    notices.all.push(Notice {
        number: notices.last,
        is_message,
        began_ms: now_ms,
        changed_ms: now_ms,
        ..Notice::default()
    });
}
