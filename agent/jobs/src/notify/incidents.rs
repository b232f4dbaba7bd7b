//! Which problems are one incident, and when a channel gets a message about it. Nothing here reads a clock or sends.
//!
//! Problems that begin close together are one incident. Its messages become rarer, unless another workload or host goes down.

use palisade_client::notices::{Item, Notice, Notices, NotifyEvent};
use palisade_core::config::Channel;

use crate::one_line;

/// A problem joins the last incident if that has changed within this time.
const TOGETHER_MS: u64 = 600_000;
/// The pause before the first update. It doubles with each message, up to [`PAUSE_MAX_MS`].
const PAUSE_MS: u64 = 10_000;
const PAUSE_MAX_MS: u64 = 900_000;
/// News that could not be sent for so long after its end is dropped.
const STALE_MS: u64 = 24 * 3_600_000;
/// The sizes at which the note still fits into a request (SAFE-12).
const NOTICES_MAX: usize = 8;
const ITEMS_MAX: usize = 10;
const KEY_MAX: usize = 140;
const WHAT_MAX: usize = 320;
const MORE_MAX: usize = 480;

/// A problem as the cluster has it now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) key: String,
    pub(super) event: NotifyEvent,
    pub(super) what: String,
    pub(super) more: String,
    /// Whether `more` says what a person can do.
    pub(super) has_remedy: bool,
}

impl Seen {
    pub(super) fn new(key: &str, event: NotifyEvent, what: &str, more: &str) -> Self {
        Self {
            key: one_line(key, KEY_MAX),
            event,
            what: one_line(what, WHAT_MAX),
            more: one_line(more, MORE_MAX),
            has_remedy: false,
        }
    }
}

/// Gives a problem the key under which it is open already. Release 0.3 has made some keys from the words of the problem.
pub(super) fn recognise(notices: &Notices, seen: &mut Seen) {
    let mut open = notices.all.iter().flat_map(|notice| &notice.items).filter(|item| !item.is_over);
    if open.clone().all(|item| item.key != seen.key)
        && let Some(item) = open.find(|item| item.event == seen.event && item.what == seen.what)
    {
        seen.key.clone_from(&item.key);
    }
}

/// Takes in a problem that has lasted long enough.
pub(super) fn add(notices: &mut Notices, seen: &Seen, now_ms: u64) {
    let is_recent = |notice: &Notice| !notice.is_message && now_ms.abs_diff(notice.changed_ms) < TOGETHER_MS;
    for notice in notices.all.iter_mut().rev() {
        let may_return = is_recent(notice);
        let Some(item) =
            notice.items.iter_mut().find(|item| item.key == seen.key && (!item.is_over || may_return))
        else {
            continue;
        };
        // The way out is often known only after the first message.
        if item.is_over || (seen.has_remedy && !item.has_remedy) {
            notice.revision += 1;
            if item.is_over {
                notice.changed_ms = now_ms;
                notice.acknowledged.take_if(|_| is_urgent(seen.event));
            }
            *item = Item { added: item.added, ..item_of(seen, notice.revision) };
        }
        return;
    }
    if !notices.all.iter().rfind(|notice| !notice.is_message).is_some_and(is_recent) {
        begin(notices, false, now_ms);
    }
    let Some(notice) = notices.all.iter_mut().rfind(|notice| !notice.is_message) else { return };
    if notice.items.len() >= ITEMS_MAX {
        // The least important problem makes room. If that is the new one, it begins the next incident later.
        let least = notice.items.iter().enumerate().max_by_key(|(_, item)| (item.is_over, item.event));
        let Some((at, _)) = least.filter(|(_, item)| item.is_over || item.event > seen.event) else { return };
        notice.items.remove(at);
    }
    (notice.revision, notice.changed_ms) = (notice.revision + 1, now_ms);
    notice.acknowledged.take_if(|_| is_urgent(seen.event));
    notice.items.push(item_of(seen, notice.revision));
}

/// Ends the problems for which `is_over` says so.
pub(super) fn end(notices: &mut Notices, is_over: impl Fn(&Item) -> bool, now_ms: u64) {
    for notice in &mut notices.all {
        for item in notice.items.iter_mut().filter(|item| !item.is_over && is_over(item)) {
            (notice.revision, notice.changed_ms) = (notice.revision + 1, now_ms);
            (item.is_over, item.changed) = (true, notice.revision);
        }
    }
}

/// Adds a message, unless one with this key is there.
pub(super) fn post(notices: &mut Notices, event: NotifyEvent, key: &str, text: &str, now_ms: u64) {
    let seen = Seen::new(key, event, text, "");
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

/// Notes an attempt to send this revision of the notice with this number.
pub(super) fn note_delivery(
    notices: &mut Notices,
    (number, revision): (u32, u32),
    channel: &str,
    sent: &Result<String, String>,
    now_ms: u64,
) {
    let Some(notice) = notices.all.iter_mut().find(|notice| notice.number == number) else { return };
    let delivery = notice.deliveries.entry(channel.to_owned()).or_default();
    let (Ok(answer) | Err(answer)) = sent;
    (delivery.has_failed, delivery.time_ms, delivery.answer) = (sent.is_err(), now_ms, answer.clone());
    if sent.is_ok() {
        (delivery.revision, delivery.count) = (revision, delivery.count.saturating_add(1));
    }
}

/// Whether the channel is to get a message about the notice now.
pub(super) fn is_due(notice: &Notice, channel: &Channel, now_ms: u64) -> bool {
    let items = || notice.items.iter().filter(|item| channel.events.contains(&item.event));
    let Some(changed) = items().map(|item| item.changed).max() else { return false };
    let is_open = items().any(|item| !item.is_over);
    if !is_open && now_ms.saturating_sub(notice.changed_ms) > STALE_MS {
        return false;
    }
    // The scheduler leaves a pause after a failure.
    let Some(sent) = notice.deliveries.get(&channel.name).filter(|sent| !sent.has_failed) else {
        return true;
    };
    let since_ms = now_ms.abs_diff(sent.time_ms);
    if items().any(|item| item.added > sent.revision && is_urgent(item.event)) {
        return true;
    }
    let acknowledged = notice.acknowledged.as_ref().map(|(_, revision)| *revision);
    let has_news = changed.max(acknowledged.filter(|_| is_open).unwrap_or(0)) > sent.revision;
    let pause_ms = (PAUSE_MS << sent.count.saturating_sub(1).min(16)).min(PAUSE_MAX_MS);
    let repeats =
        is_open && acknowledged.is_none() && channel.repeat.is_some_and(|repeat| since_ms >= repeat.0);
    repeats || (has_news && since_ms >= pause_ms)
}

/// Such a problem is sent at once, and needs a new acknowledgement. So does the question of a plan.
fn is_urgent(event: NotifyEvent) -> bool {
    [NotifyEvent::Down, NotifyEvent::Lost, NotifyEvent::Plan].contains(&event)
}

fn item_of(seen: &Seen, revision: u32) -> Item {
    let Seen { key, event, what, more, has_remedy } = seen.clone();
    Item { key, event, what, more, has_remedy, is_over: false, added: revision, changed: revision }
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

#[cfg(test)]
mod tests {
    use palisade_client::notes::NOTE_MAX;
    use palisade_client::notices::NoticeState;
    use palisade_core::config::Cluster;

    use super::*;

    /// One channel, and the messages that it has got: the second, the number and the state of each.
    struct Bench {
        notices: Notices,
        channel: Channel,
        now_ms: u64,
        sent: Vec<(u64, u32, NoticeState)>,
    }

    impl Bench {
        fn new(settings: &str) -> Self {
            let text = format!(
                "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
                 [[host]]\nid = 0\nname = \"a\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.1:1\"]\n\
                 [[notify]]\nname = \"n\"\nmail = [\"root\"]\n{settings}"
            );
            let channel = Cluster::parse(&text, "test").unwrap().channels.remove(0);
            Self { notices: Notices::default(), channel, now_ms: 0, sent: Vec::new() }
        }

        /// These problems last for so many seconds, and no others.
        fn lasts(&mut self, seconds: u64, problems: &[(&str, NotifyEvent)]) {
            for _ in 0..seconds / 5 {
                problems.iter().for_each(|(key, event)| {
                    add(&mut self.notices, &Seen::new(key, *event, key, ""), self.now_ms)
                });
                end(&mut self.notices, |item| problems.iter().all(|(key, _)| *key != item.key), self.now_ms);
                for notice in self
                    .notices
                    .all
                    .clone()
                    .iter()
                    .filter(|notice| is_due(notice, &self.channel, self.now_ms))
                {
                    self.sent.push((self.now_ms / 1000, notice.number, notice.state()));
                    note_delivery(
                        &mut self.notices,
                        (notice.number, notice.revision),
                        "n",
                        &Ok(String::new()),
                        self.now_ms,
                    );
                }
                self.now_ms += 5000;
            }
        }
    }

    const DB: (&str, NotifyEvent) = ("db", NotifyEvent::Down);
    const WEB: (&str, NotifyEvent) = ("web", NotifyEvent::Down);
    const CLOCK: (&str, NotifyEvent) = ("clock", NotifyEvent::Alarm);

    #[test]
    fn an_incident_is_repeated_until_it_is_acknowledged_and_again_when_it_gets_worse() {
        let mut bench = Bench::new("");
        bench.lasts(1000, &[DB, CLOCK]);
        assert_eq!(acknowledge(&mut bench.notices, "anna"), [1]);
        bench.lasts(3000, &[DB, CLOCK]);
        // An acknowledged alarm that stands for long must not hide the next outage.
        bench.lasts(100, &[CLOCK]);
        bench.lasts(1000, &[CLOCK]);
        bench.lasts(100, &[CLOCK, WEB]);
        assert_eq!(acknowledge(&mut bench.notices, "anna"), [2]);
        bench.lasts(100, &[CLOCK, WEB]);
        bench.lasts(100, &[CLOCK, WEB, DB]);
        bench.lasts(5000, &[]);
        let expected = [
            (0, 1, NoticeState::Open),
            (900, 1, NoticeState::Open),
            (1000, 1, NoticeState::Acknowledged),
            (4000, 1, NoticeState::Acknowledged),
            (5100, 2, NoticeState::Open),
            (5200, 2, NoticeState::Acknowledged),
            (5300, 2, NoticeState::Open),
            (5400, 1, NoticeState::Resolved),
            (5400, 2, NoticeState::Resolved),
        ];
        assert_eq!(bench.sent, expected);
    }

    #[test]
    fn a_problem_that_comes_and_goes_for_an_hour_is_one_incident_with_few_messages() {
        let mut bench = Bench::new("");
        for _ in 0..60 {
            bench.lasts(30, &[DB]);
            bench.lasts(30, &[]);
        }
        bench.lasts(2000, &[]);
        assert!(
            bench.sent.len() <= 12 && bench.sent.iter().all(|(_, number, _)| *number == 1),
            "{:?}",
            bench.sent
        );
        assert_eq!(bench.sent.last().map(|(.., state)| state.clone()), Some(NoticeState::Resolved));
    }

    #[test]
    fn a_channel_gets_only_its_events_and_a_failed_message_again() {
        let mut bench = Bench::new("events = [\"Down\"]\nrepeat = \"never\"");
        bench.lasts(100, &[CLOCK]);
        bench.lasts(100, &[CLOCK, DB]);
        bench.lasts(5000, &[DB]);
        assert_eq!(bench.sent, [(100, 1, NoticeState::Open)]);
        note_delivery(&mut bench.notices, (1, 9), "n", &Err("503".to_owned()), bench.now_ms);
        bench.lasts(100, &[DB]);
        assert_eq!(bench.sent.len(), 2);
    }

    #[test]
    fn safe_12_the_note_fits_into_a_request_and_keeps_the_worst() {
        let (mut notices, long) = (Notices::default(), "ä".repeat(2000));
        for round in 0..20 {
            let now_ms = round * TOGETHER_MS;
            for (at, event) in
                (0..40).map(|at| (at, if at == 39 { NotifyEvent::Down } else { NotifyEvent::Alarm }))
            {
                add(&mut notices, &Seen::new(&format!("{round} {at} {long}"), event, &long, &long), now_ms);
            }
            for channel in 0..8 {
                let (last, answer) = (notices.last, Ok(one_line(&long, super::super::ANSWER_MAX)));
                note_delivery(&mut notices, (last, 1), &format!("{channel:064}"), &answer, now_ms);
            }
        }
        assert!(
            notices
                .all
                .iter()
                .all(|notice| notice.worst().is_some_and(|item| item.event == NotifyEvent::Down))
        );
        let bytes = serde_json::to_vec(&notices).unwrap().len();
        assert!(bytes + 2048 < NOTE_MAX, "{bytes}");
    }
}
