//! Three hosts that watch one cluster and share the note, second by second.

use palisade_client::notes::NOTE_BYTES_MAX;
use palisade_client::notices::{MutePeriod, NoticeState, Notices, NotifyEvent};
use palisade_config::{Cluster, NotifyChannel};
use proptest::prelude::*;

use super::debounce::ProblemDebouncer;
use super::incidents::{self, ObservedProblem};
use super::message::{self, NotificationMessage};
use super::{delivery_schedule, incident_watcher};

pub(super) fn channel(settings: &str) -> NotifyChannel {
    let text = format!(
        "[cluster]\nname = 'x'\nkeys = [ {{ id = 1, file = '/k' }} ]\n\
         [[host]]\nid = 0\nname = 'a'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d3130'\nlinks = ['10.0.0.1:1']\n\
         [[notify]]\nname = 'n'\n{settings}"
    );
    Cluster::parse(&text, "test").unwrap_or_else(|error| panic!("{error}")).notify_channels.remove(0)
}

pub(super) fn sender(cluster: &str) -> message::NotificationOrigin {
    message::NotificationOrigin {
        cluster: cluster.to_owned(),
        host: "a".to_owned(),
        page_url: Some("https://ha.lan:9754".to_owned()),
    }
}

#[test]
fn a_host_rests_only_while_no_problem_is_about_to_begin_or_end() {
    let mut bench = Bench::new("", [Sender::Works; 3]);
    for (seconds, causes, is_waiting) in
        [(1, &[][..], false), (1, &["db"], true), (5, &["db"], false), (5, &[], true), (10, &[], false)]
    {
        bench.lasts(seconds, causes);
        assert_eq!(bench.hosts[0].0.has_pending_changes(), is_waiting, "at second {}", bench.second);
    }
}

/// What becomes of a host's attempts to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sender {
    Works,
    /// They fail after so many seconds.
    Fails(u64),
    /// Its `palisade-jobs` does not run.
    Absent,
}

struct Bench {
    notices: Notices,
    channel: NotifyChannel,
    hosts: [(ProblemDebouncer, Sender); 3],
    /// The attempts that are under way: the second of their end, the host, and the notice.
    attempts: Vec<(u64, u8, palisade_client::notices::Notice)>,
    second: u64,
    /// The messages that have arrived, each with its second.
    sent: Vec<(u64, NotificationMessage)>,
}

impl Bench {
    fn new(settings: &str, senders: [Sender; 3]) -> Self {
        let (channel, hosts) = (
            channel(&format!("mail = ['root']\n{settings}")),
            senders.map(|sender| (ProblemDebouncer::default(), sender)),
        );
        Self {
            notices: Notices::default(),
            channel,
            hosts,
            attempts: Vec::new(),
            second: 0,
            sent: Vec::new(),
        }
    }

    /// These causes last for so many seconds, and no others. Each has the names of its workloads, or is an alarm with a `!`.
    fn lasts(&mut self, seconds: u64, causes: &[&str]) {
        let seen = |cause: &&str| match cause.strip_prefix('!') {
            Some(alarm) => ObservedProblem::new(alarm, NotifyEvent::Alarm, alarm, ""),
            None => {
                let workloads = cause.split(' ').map(str::to_owned).collect();
                ObservedProblem {
                    down_workloads: workloads,
                    ..ObservedProblem::new(
                        cause,
                        NotifyEvent::WorkloadOrQuorumDown,
                        &format!("{cause} is down"),
                        &"why ".repeat(200),
                    )
                }
            }
        };
        let problems: Vec<ObservedProblem> = causes.iter().map(seen).collect();
        for _ in 0..seconds {
            (0..3).for_each(|host| self.look(host, &problems));
            let now_ms = self.second * 1000;
            for (_, host, notice) in self.attempts.extract_if(.., |(end, ..)| *end <= self.second) {
                let fault = (self.hosts[usize::from(host)].1 != Sender::Works)
                    .then_some(delivery_schedule::DeliveryFault::PossiblyLocal);
                let message = || {
                    (
                        self.second,
                        NotificationMessage::from_notice(&notice, &self.channel, &sender("x"), now_ms),
                    )
                };
                self.sent.extend(fault.is_none().then(message));
                delivery_schedule::record_delivery(
                    &mut self.notices,
                    (&notice, &self.channel, host),
                    ("", fault),
                    now_ms,
                );
            }
            self.second += 1;
        }
    }

    fn look(&mut self, host: u8, problems: &[ObservedProblem]) {
        let ((lookout, sender), now_ms) = (&mut self.hosts[usize::from(host)], self.second * 1000);
        let takes = match *sender {
            Sender::Works => 0,
            Sender::Fails(after) => after,
            Sender::Absent => return,
        };
        let hold_ms = (incident_watcher::OUTAGE_REPORT_DELAY.as_secs() + u64::from(host)) * 1000;
        let problems = problems.iter().filter(|seen| host == 0 || !seen.down_workloads.is_empty());
        let problems: Vec<_> = problems.map(|seen| (seen.clone(), hold_ms)).collect();
        let mut findings = lookout.poll(&problems, &self.notices, |_| host == 0, now_ms);
        findings.sees_all_problems = host == 0;
        findings.apply(&mut self.notices, now_ms);
        let turns = lookout.due_channels(
            &self.notices,
            std::slice::from_ref(&self.channel),
            (&[0, 1, 2], host),
            (now_ms, now_ms),
        );
        if !turns.is_empty() && self.attempts.iter().all(|(_, by, _)| *by != host) {
            let all = delivery_schedule::due_notices(&self.notices, &self.channel, now_ms);
            self.attempts.extend(all.map(|notice| (self.second + takes, host, notice.clone())));
        }
    }

    fn states(&self) -> Vec<(u64, u32, NoticeState)> {
        self.sent
            .iter()
            .map(|(second, message)| (*second, message.incident_number, message.state.clone()))
            .collect()
    }
}

const SOUND: [Sender; 3] = [Sender::Works; 3];

#[test]
fn an_incident_is_repeated_until_it_is_acknowledged_and_again_when_it_gets_worse() {
    use NoticeState::{Acknowledged, Open, Resolved};
    let mut bench = Bench::new("", SOUND);
    bench.lasts(1000, &["db", "!clock"]);
    assert_eq!(incidents::acknowledge(&mut bench.notices, "anna"), ["1"]);
    bench.lasts(3000, &["db", "!clock"]);
    // An acknowledged alarm that stands for long must not hide the next outage.
    bench.lasts(1100, &["!clock"]);
    bench.lasts(100, &["!clock", "web"]);
    assert_eq!(incidents::acknowledge(&mut bench.notices, "anna"), ["2"]);
    bench.lasts(100, &["!clock", "web"]);
    bench.lasts(100, &["!clock", "web", "db"]);
    bench.lasts(5000, &[]);
    let expected = [
        (3, 1, Open),
        (903, 1, Open),
        (1000, 1, Acknowledged),
        (4010, 1, Acknowledged),
        (5103, 2, Open),
        (5200, 2, Acknowledged),
        (5303, 2, Open),
        (5410, 1, Resolved),
        (5410, 2, Resolved),
    ];
    assert_eq!(bench.states(), expected);
}

#[test]
fn a_problem_that_comes_and_goes_is_one_incident_with_few_messages_and_follows_resolved_at_once() {
    let mut bench = Bench::new("", SOUND);
    for _ in 0..60 {
        let is_resolved = bench.sent.last().is_some_and(|(_, last)| last.state == NoticeState::Resolved);
        bench.lasts(4, &["db"]);
        assert!(!is_resolved || bench.sent.last().is_some_and(|(_, last)| last.state == NoticeState::Open));
        bench.lasts(26, &["db"]);
        bench.lasts(30, &[]);
    }
    bench.lasts(2000, &[]);
    let states = bench.states();
    assert!(states.len() <= 16 && states.iter().all(|(_, number, _)| *number == 1), "{states:?}");
    assert_eq!(states.last().map(|(.., state)| state), Some(&NoticeState::Resolved));
}

#[test]
fn the_workloads_of_a_lost_host_are_one_problem() {
    let (mut bench, guests) =
        (Bench::new("events = ['Down']\nrepeat = 'never'", SOUND), "g1 g2 g3 g4 g5 g6 g7 g8 g9 g10 g11 g12");
    bench.lasts(100, &["!clock"]);
    bench.lasts(100, &["!clock", guests]);
    bench.lasts(10, &[guests, "erp"]);
    bench.lasts(5000, &["g1 g2", "erp"]);
    let subjects: Vec<&str> = bench.sent.iter().map(|(_, message)| message.subject.as_str()).collect();
    assert_eq!(
        subjects[..2],
        [
            "[x] DOWN: g1 is down, and so are g2, g3, g4, g5, g6, g7, g8, g9, g10, g11 and g12",
            "[x] DOWN: erp is down (and 1 more)"
        ]
    );
    assert!(
        subjects.len() == 3 && bench.sent[2].1.text.contains("g12. Of these, 10 run again"),
        "{:?}",
        bench.sent
    );
}

#[test]
fn every_alarm_is_sent_or_counted() {
    let alarms: Vec<String> = (0..50).map(|at| format!("!alarm-{at:02}")).collect();
    let mut bench = Bench::new("", SOUND);
    for count in [7, 8, 50] {
        bench.lasts(100, &alarms[..count].iter().map(String::as_str).collect::<Vec<_>>());
        let is_sent =
            |alarm: &&String| bench.sent.iter().any(|(_, message)| message.text.contains(&alarm[1..]));
        assert_eq!(alarms.iter().filter(is_sent).count(), count.min(42));
    }
    let (_, last) = bench.sent.last().unwrap();
    assert!(
        last.text.contains("no message has room for: 8.") && last.text.ends_with("\nhttps://ha.lan:9754\n"),
        "{}",
        last.text
    );
    bench.lasts(5, &alarms.iter().map(String::as_str).chain(["db"]).collect::<Vec<_>>());
    assert!(bench.sent.iter().any(|(_, message)| message.subject.starts_with("[x] DOWN: db is down")));
}

#[test]
fn a_channel_hears_how_many_notifications_it_has_missed() {
    let mut bench = Bench::new("", [Sender::Fails(0); 3]);
    for number in 0..11 {
        incidents::add_message(
            &mut bench.notices,
            NotifyEvent::Plan,
            &number.to_string(),
            "news",
            bench.second * 1000,
        );
        bench.lasts(2, &[]);
    }
    bench.hosts[0].1 = Sender::Works;
    bench.lasts(200, &[]);
    let counts = bench.sent.iter().filter_map(|(_, message)| {
        message.text.split_once("did not take them: ")?.1[..1].parse::<usize>().ok()
    });
    assert_eq!((bench.sent.len(), counts.sum::<usize>()), (8, 3));
}

#[test]
fn a_channel_that_no_longer_wants_an_event_resolves_its_alert() {
    let mut bench = Bench::new("", SOUND);
    bench.lasts(100, &["!clock"]);
    bench.channel = channel("mail = ['root']\nevents = ['down']");
    bench.lasts(5000, &["!clock"]);
    assert_eq!(bench.states(), [(3, 1, NoticeState::Open), (100, 1, NoticeState::Resolved)]);
}

#[test]
fn a_mute_ends_and_then_only_what_lasts_is_sent() {
    let mut bench = Bench::new("repeat = 'never'", SOUND);
    bench.notices.mute =
        Some(MutePeriod { from_ms: 0, until_ms: 2_000_000, operator_and_reason: String::new() });
    bench.lasts(100, &["db"]);
    bench.lasts(1000, &[]);
    bench.lasts(2000, &["web"]);
    assert_eq!(bench.states(), [(2000, 2, NoticeState::Open)]);
}

#[test]
fn safe_12_the_note_fits_into_a_request_and_keeps_the_worst() {
    let (mut notices, long) = (Notices::default(), "ä".repeat(2000));
    let (mut channel, answer) =
        (channel("mail = ['root']"), crate::truncate_line(&long, super::MAX_ANSWER_BYTES));
    for round in 0..20 {
        let now_ms = round * 600_000;
        for at in 0..40 {
            incidents::add_problem(
                &mut notices,
                &ObservedProblem::new(&format!("{round} {at} {long}"), NotifyEvent::Alarm, &long, &long),
                now_ms,
            );
        }
        let workloads = (0..32).map(|at| format!("{:064}", round % 8 * 32 + at)).collect();
        incidents::add_workload_outages(
            &mut notices,
            &[ObservedProblem {
                down_workloads: workloads,
                ..ObservedProblem::new("", NotifyEvent::WorkloadOrQuorumDown, &long, &long)
            }],
            now_ms,
        );
        for number in 0..8 {
            channel.name = format!("{number:064}");
            for notice in notices.all.clone() {
                for fault in [None, Some(delivery_schedule::DeliveryFault::ServiceError(1))] {
                    delivery_schedule::record_delivery(
                        &mut notices,
                        (&notice, &channel, 31),
                        (&answer, fault),
                        now_ms + 1,
                    );
                }
            }
        }
        incidents::add_message(&mut notices, NotifyEvent::Plan, &format!("{round} {long}"), &long, now_ms);
    }
    let items = notices.all.iter().flat_map(|notice| &notice.problems);
    assert_eq!(items.flat_map(incidents::down_workloads).count(), 256);
    let bytes = serde_json::to_vec(&notices).unwrap().len();
    assert!(bytes + 2048 < NOTE_BYTES_MAX, "{bytes}");
}

fn senders() -> impl Strategy<Value = [Sender; 3]> {
    let broken =
        || prop_oneof![Just(Sender::Works), (0..=10_u64).prop_map(Sender::Fails), Just(Sender::Absent)];
    ([broken(), broken(), broken()], 0..3_usize).prop_map(|(mut all, works)| {
        all[works] = Sender::Works;
        all
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// An outage needs no message of its own while the last one calls the workload down.
    #[test]
    fn every_outage_is_named_within_30_s_while_a_member_can_send(
        senders in senders(),
        phases in prop::collection::vec((prop::collection::vec(0..24_u8, 24), 0..24_u8, 1..60_u64, any::<bool>()), 1..12),
    ) {
        let mut bench = Bench::new("", senders);
        // Without the coordinator, the next member needs one more look, and no outage is said to be over.
        let least = 4 + senders.iter().take_while(|sender| **sender == Sender::Absent).count() as u64;
        let (mut outages, mut since) = (Vec::new(), [None; 24]);
        for (cause_of, causes, seconds, is_acknowledged) in phases.into_iter().chain([(vec![0; 24], 0, 40, false)]) {
            for (at, since) in since.iter_mut().enumerate() {
                match (cause_of[at] < causes, *since) {
                    (true, None) => *since = Some(bench.second),
                    (false, Some(began)) => outages.extend(since.take().filter(|_| bench.second - began > least).map(|_| (at, began))),
                    (true, Some(_)) | (false, None) => {}
                }
            }
            let names = |cause| (0..24).filter(|at| cause_of[*at] == cause).map(|at| format!("w{at:02}")).collect::<Vec<_>>().join(" ");
            let causes: Vec<String> = (0..causes).map(names).filter(|names| !names.is_empty()).collect();
            if is_acknowledged {
                incidents::acknowledge(&mut bench.notices, "anna");
            }
            bench.lasts(seconds, &causes.iter().map(String::as_str).collect::<Vec<_>>());
        }
        for (at, began) in outages {
            let name = format!("w{at:02}");
            let is_told = bench.sent.iter().any(|(second, message)| (began..=began + 30).contains(second) && message.text.contains(&name));
            let mut earlier = std::collections::BTreeMap::new();
            earlier.extend(bench.sent.iter().filter(|(second, _)| *second < began).map(|(_, message)| (message.incident_number, message)));
            let is_known = earlier.values().flat_map(|message| &message.problems).any(|told| !told.is_over && told.summary.contains(&name));
            prop_assert!(is_told || is_known, "{name} from {began}: {:?}", bench.states());
        }
    }
}
