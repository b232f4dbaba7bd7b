//! Simulates three hosts that watch one cluster and share one list of incidents, second by second, and checks
//! the messages that arrive.

use palisade_client::notes::NOTE_BYTES_MAX;
use palisade_client::notices::{MutePeriod, NoticeState, Notices, NotifyEvent};
use palisade_config::{Cluster, NotifyChannel};
use proptest::prelude::*;

use super::debounce::{PollTime, ProblemCandidate, ProblemDebouncer};
use super::delivery_schedule::{self, DeliveryAttempt, DeliveryFault};
use super::incidents::{self, ObservedProblem};
use super::message::{self, NotificationMessage};
use super::problems::OUTAGE_REPORT_DELAY;

pub(super) fn channel(settings: &str) -> NotifyChannel {
    let text = format!(
        "[cluster]\nname = 'x'\nkeys = [ {{ id = 1, file = '/k' }} ]\n\
         [[host]]\nid = 0\nname = 'a'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d3130'\nlinks = ['10.0.0.1:1']\n\
         [[notify]]\nname = 'n'\n{settings}"
    );
    Cluster::parse(&text, "test").unwrap_or_else(|error| panic!("{error}")).notify_channels.remove(0)
}

pub(super) fn origin(cluster: &str) -> message::NotificationOrigin {
    message::NotificationOrigin {
        cluster: cluster.to_owned(),
        host: "a".to_owned(),
        page_url: Some("https://ha.lan:9754".to_owned()),
    }
}

#[test]
fn changes_are_pending_only_while_a_problem_is_about_to_start_or_end() {
    let mut simulation = Simulation::new("", [SendBehaviour::Works; 3]);
    for (seconds, causes, expects_pending_changes) in
        [(1, &[][..], false), (1, &["db"], true), (5, &["db"], false), (5, &[], true), (10, &[], false)]
    {
        simulation.run_for(seconds, causes);
        assert_eq!(
            simulation.hosts[0].0.has_pending_changes(),
            expects_pending_changes,
            "at second {}",
            simulation.second
        );
    }
}

#[test]
fn an_alarm_that_changes_for_long_enough_causes_an_update() {
    let mut simulation = Simulation::new("", [SendBehaviour::Works; 3]);
    for (seconds, summary, message_count) in [
        (60, "replace the battery, 99 % charged", 1),
        (60, "replace the battery, 100 % charged", 1),
        (1, "on battery", 1),
        (60, "replace the battery, 98 % charged", 1),
        (60, "on battery", 2),
    ] {
        simulation
            .run_with_problems(seconds, &[ObservedProblem::new("ups", NotifyEvent::Alarm, summary, "")]);
        assert_eq!(simulation.sent.len(), message_count, "{summary}");
    }
}

#[test]
fn a_coverage_gap_stays_open_while_a_spare_host_repeats_its_checks() {
    let gap = ["!uncovered \"workload\" db"];
    let mut simulation = Simulation::new("", [SendBehaviour::Works; 3]);
    simulation.run_for(60, &gap);
    simulation.run_for(30, &[]);
    simulation.run_for(60, &gap);
    assert_eq!(simulation.sent.len(), 1);
    simulation.run_for(60, &[]);
    assert_eq!(simulation.sent.len(), 2);
}

/// How a host's attempts to send turn out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendBehaviour {
    Works,
    /// Each attempt fails after this many seconds.
    Fails(u64),
    /// `palisade-jobs` is not running on the host.
    Absent,
}

struct Simulation {
    notices: Notices,
    channel: NotifyChannel,
    hosts: [(ProblemDebouncer, SendBehaviour); 3],
    /// The attempts in progress, each as the second in which it ends, the host, and the notice.
    attempts: Vec<(u64, u8, palisade_client::notices::Notice)>,
    second: u64,
    /// The messages that have arrived, each with its second.
    sent: Vec<(u64, NotificationMessage)>,
}

impl Simulation {
    fn new(settings: &str, senders: [SendBehaviour; 3]) -> Self {
        let channel = channel(&format!("mail = ['root']\n{settings}"));
        let hosts = senders.map(|sender| (ProblemDebouncer::default(), sender));
        Self {
            notices: Notices::default(),
            channel,
            hosts,
            attempts: Vec::new(),
            second: 0,
            sent: Vec::new(),
        }
    }

    /// Simulates `seconds` during which exactly the problems in `causes` exist. Each entry is either a
    /// space-separated list of workloads that are down, or the name of an alarm prefixed with `!`.
    fn run_for(&mut self, seconds: u64, causes: &[&str]) {
        let to_problem = |cause: &&str| match cause.strip_prefix('!') {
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
        let problems: Vec<ObservedProblem> = causes.iter().map(to_problem).collect();
        self.run_with_problems(seconds, &problems);
    }

    fn run_with_problems(&mut self, seconds: u64, problems: &[ObservedProblem]) {
        for _ in 0..seconds {
            for host in 0..3 {
                self.poll(host, problems);
            }
            let now_ms = self.second * 1000;
            for (_, host, notice) in self.attempts.extract_if(.., |(end, ..)| *end <= self.second) {
                let works = self.hosts[usize::from(host)].1 == SendBehaviour::Works;
                if works {
                    let message =
                        NotificationMessage::from_notice(&notice, &self.channel, &origin("x"), now_ms);
                    self.sent.push((self.second, message));
                }
                let fault = if works { None } else { Some(DeliveryFault::PossiblyLocal) };
                let attempt = DeliveryAttempt {
                    notice: &notice,
                    channel: &self.channel,
                    host_id: host,
                    response: "",
                    fault,
                };
                delivery_schedule::record_delivery(&mut self.notices, &attempt, now_ms);
            }
            self.second += 1;
        }
    }

    fn poll(&mut self, host: u8, problems: &[ObservedProblem]) {
        let (debouncer, sender) = &mut self.hosts[usize::from(host)];
        let now_ms = self.second * 1000;
        let attempt_seconds = match *sender {
            SendBehaviour::Works => 0,
            SendBehaviour::Fails(after) => after,
            SendBehaviour::Absent => return,
        };
        let hold_ms = (OUTAGE_REPORT_DELAY.as_secs() + u64::from(host)) * 1000;
        let problems = problems.iter().filter(|problem| host == 0 || !problem.down_workloads.is_empty());
        let problems: Vec<_> =
            problems.map(|problem| ProblemCandidate { problem: problem.clone(), hold_ms }).collect();
        let mut changes = debouncer.poll(&problems, &self.notices, |_, _| host == 0, now_ms);
        changes.sees_all_problems = host == 0;
        changes.apply(&mut self.notices, now_ms);
        let due_channels = debouncer.due_channels(
            &self.notices,
            std::slice::from_ref(&self.channel),
            &[0, 1, 2],
            host,
            PollTime { monotonic_ms: now_ms, unix_ms: now_ms },
        );
        if !due_channels.is_empty() && self.attempts.iter().all(|(_, attempt_host, _)| *attempt_host != host)
        {
            let due = delivery_schedule::due_notices(&self.notices, &self.channel, now_ms);
            self.attempts.extend(due.map(|notice| (self.second + attempt_seconds, host, notice.clone())));
        }
    }

    fn states(&self) -> Vec<(u64, u32, NoticeState)> {
        self.sent
            .iter()
            .map(|(second, message)| (*second, message.incident_number, message.state.clone()))
            .collect()
    }
}

const ALL_WORKING: [SendBehaviour; 3] = [SendBehaviour::Works; 3];

/// An acknowledged incident is sent again only if it gets worse.
#[test]
fn incident_is_repeated_until_it_is_acknowledged() {
    use NoticeState::{Acknowledged, Open, Resolved};
    let mut simulation = Simulation::new("", ALL_WORKING);
    simulation.run_for(1000, &["db", "!clock"]);
    assert_eq!(incidents::acknowledge(&mut simulation.notices, "anna"), ["1"]);
    simulation.run_for(3000, &["db", "!clock"]);
    // A long-standing acknowledged alarm must not hide the next outage.
    simulation.run_for(1100, &["!clock"]);
    simulation.run_for(100, &["!clock", "web"]);
    assert_eq!(incidents::acknowledge(&mut simulation.notices, "anna"), ["2"]);
    simulation.run_for(100, &["!clock", "web"]);
    simulation.run_for(100, &["!clock", "web", "db"]);
    simulation.run_for(5000, &[]);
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
    assert_eq!(simulation.states(), expected);
}

/// A problem that returns after its resolution was sent reopens the incident at once.
#[test]
fn flapping_problem_causes_one_incident_and_few_messages() {
    let mut simulation = Simulation::new("", ALL_WORKING);
    for _ in 0..60 {
        let is_resolved = simulation.sent.last().is_some_and(|(_, last)| last.state == NoticeState::Resolved);
        simulation.run_for(4, &["db"]);
        assert!(
            !is_resolved || simulation.sent.last().is_some_and(|(_, last)| last.state == NoticeState::Open)
        );
        simulation.run_for(26, &["db"]);
        simulation.run_for(30, &[]);
    }
    simulation.run_for(2000, &[]);
    let states = simulation.states();
    assert!(states.len() <= 16 && states.iter().all(|(_, number, _)| *number == 1), "{states:?}");
    assert_eq!(states.last().map(|(.., state)| state), Some(&NoticeState::Resolved));
}

#[test]
fn the_workloads_of_a_lost_host_are_one_problem() {
    let mut simulation = Simulation::new("events = ['Down']\nrepeat = 'never'", ALL_WORKING);
    let guests = "g1 g2 g3 g4 g5 g6 g7 g8 g9 g10 g11 g12";
    simulation.run_for(100, &["!clock"]);
    simulation.run_for(100, &["!clock", guests]);
    simulation.run_for(10, &[guests, "erp"]);
    simulation.run_for(5000, &["g1 g2", "erp"]);
    let subjects: Vec<&str> = simulation.sent.iter().map(|(_, message)| message.subject.as_str()).collect();
    assert_eq!(
        subjects[..2],
        [
            "[x] DOWN: g1 is down, and so are g2, g3, g4, g5, g6, g7, g8, g9, g10, g11 and g12",
            "[x] DOWN: erp is down (and 1 more)"
        ]
    );
    assert!(
        subjects.len() == 3 && simulation.sent[2].1.text.contains("g12. Of these, 10 are running again"),
        "{:?}",
        simulation.sent
    );
}

#[test]
fn every_alarm_is_sent_or_counted() {
    let alarms: Vec<String> = (0..50).map(|index| format!("!alarm-{index:02}")).collect();
    let mut simulation = Simulation::new("", ALL_WORKING);
    for count in [7, 8, 50] {
        simulation.run_for(100, &alarms[..count].iter().map(String::as_str).collect::<Vec<_>>());
        let is_sent =
            |alarm: &&String| simulation.sent.iter().any(|(_, message)| message.text.contains(&alarm[1..]));
        assert_eq!(alarms.iter().filter(is_sent).count(), count.min(42));
    }
    let (_, last) = simulation.sent.last().unwrap();
    assert!(
        last.text.contains("did not fit into any message: 8.")
            && last.text.ends_with("\nhttps://ha.lan:9754\n"),
        "{}",
        last.text
    );
    simulation.run_for(5, &alarms.iter().map(String::as_str).chain(["db"]).collect::<Vec<_>>());
    assert!(simulation.sent.iter().any(|(_, message)| message.subject.starts_with("[x] DOWN: db is down")));
}

#[test]
fn a_channel_is_told_how_many_notifications_it_has_missed() {
    let mut simulation = Simulation::new("", [SendBehaviour::Fails(0); 3]);
    for number in 0..11 {
        incidents::add_message(
            &mut simulation.notices,
            NotifyEvent::Plan,
            &number.to_string(),
            "news",
            simulation.second * 1000,
        );
        simulation.run_for(2, &[]);
    }
    simulation.hosts[0].1 = SendBehaviour::Works;
    simulation.run_for(200, &[]);
    let counts = simulation.sent.iter().filter_map(|(_, message)| {
        message.text.split_once("did not accept them: ")?.1[..1].parse::<usize>().ok()
    });
    assert_eq!((simulation.sent.len(), counts.sum::<usize>()), (8, 3));
}

#[test]
fn unsubscribing_from_an_event_resolves_its_open_alert() {
    let mut simulation = Simulation::new("", ALL_WORKING);
    simulation.run_for(100, &["!clock"]);
    simulation.channel = channel("mail = ['root']\nevents = ['down']");
    simulation.run_for(5000, &["!clock"]);
    assert_eq!(simulation.states(), [(3, 1, NoticeState::Open), (100, 1, NoticeState::Resolved)]);
}

#[test]
fn after_a_mute_only_problems_that_are_still_open_are_sent() {
    let mut simulation = Simulation::new("repeat = 'never'", ALL_WORKING);
    simulation.notices.mute =
        Some(MutePeriod { from_ms: 0, until_ms: 2_000_000, operator_and_reason: String::new() });
    simulation.run_for(100, &["db"]);
    simulation.run_for(1000, &[]);
    simulation.run_for(2000, &["web"]);
    assert_eq!(simulation.states(), [(2000, 2, NoticeState::Open)]);
}

/// Checks safety rule SAFE-12 of ARCHITECTURE.md (bounded memory). The stored notices stay within the size
/// limit, and all outages are kept.
#[test]
fn safe_12_stored_notices_fit_into_one_request() {
    let mut notices = Notices::default();
    let long_text = "ä".repeat(2000);
    let mut channel = channel("mail = ['root']");
    let response = crate::truncate_line(&long_text, super::MAX_RESPONSE_BYTES);
    for round in 0..20 {
        let now_ms = round * 600_000;
        for index in 0..40 {
            incidents::add_problem(
                &mut notices,
                &ObservedProblem::new(
                    &format!("{round} {index} {long_text}"),
                    NotifyEvent::Alarm,
                    &long_text,
                    &long_text,
                ),
                now_ms,
            );
        }
        let workloads = (0..32).map(|index| format!("{:064}", round % 8 * 32 + index)).collect();
        incidents::add_workload_outages(
            &mut notices,
            &[ObservedProblem {
                down_workloads: workloads,
                ..ObservedProblem::new("", NotifyEvent::WorkloadOrQuorumDown, &long_text, &long_text)
            }],
            now_ms,
        );
        for number in 0..8 {
            channel.name = format!("{number:064}");
            for notice in notices.all.clone() {
                for fault in [None, Some(DeliveryFault::ServiceError { retry_after_ms: 1 })] {
                    delivery_schedule::record_delivery(
                        &mut notices,
                        &DeliveryAttempt {
                            notice: &notice,
                            channel: &channel,
                            host_id: 31,
                            response: &response,
                            fault,
                        },
                        now_ms + 1,
                    );
                }
            }
        }
        incidents::add_message(
            &mut notices,
            NotifyEvent::Plan,
            &format!("{round} {long_text}"),
            &long_text,
            now_ms,
        );
    }
    let problems = notices.all.iter().flat_map(|notice| &notice.problems);
    assert_eq!(problems.flat_map(incidents::down_workloads).count(), 256);
    let bytes = serde_json::to_vec(&notices).unwrap().len();
    assert!(bytes + 2048 < NOTE_BYTES_MAX, "{bytes}");
}

fn senders() -> impl Strategy<Value = [SendBehaviour; 3]> {
    let any_behaviour = || {
        prop_oneof![
            Just(SendBehaviour::Works),
            (0..=10_u64).prop_map(SendBehaviour::Fails),
            Just(SendBehaviour::Absent)
        ]
    };
    ([any_behaviour(), any_behaviour(), any_behaviour()], 0..3_usize).prop_map(|(mut senders, working)| {
        senders[working] = SendBehaviour::Works;
        senders
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// An outage needs no new message if the previous one still lists the workload as down.
    #[test]
    fn every_outage_is_reported_within_30_s_if_any_host_can_send(
        senders in senders(),
        phases in prop::collection::vec((prop::collection::vec(0..24_u8, 24), 0..24_u8, 1..60_u64, any::<bool>()), 1..12),
    ) {
        let mut simulation = Simulation::new("", senders);
        // Each host reports an outage one second later than the host before it. So the shortest outage that
        // must be reported grows by a second for each absent host at the front.
        let min_outage_seconds = 4 + senders.iter().take_while(|sender| **sender == SendBehaviour::Absent).count() as u64;
        let mut outages = Vec::new();
        let mut down_since = [None; 24];
        for (cause_of, causes, seconds, is_acknowledged) in phases.into_iter().chain([(vec![0; 24], 0, 40, false)]) {
            for (index, down_since) in down_since.iter_mut().enumerate() {
                match (cause_of[index] < causes, *down_since) {
                    (true, None) => *down_since = Some(simulation.second),
                    (false, Some(began)) => {
                        *down_since = None;
                        if simulation.second - began > min_outage_seconds {
                            outages.push((index, began));
                        }
                    }
                    (true, Some(_)) | (false, None) => {}
                }
            }
            let names = |cause| (0..24).filter(|index| cause_of[*index] == cause).map(|index| format!("w{index:02}")).collect::<Vec<_>>().join(" ");
            let causes: Vec<String> = (0..causes).map(names).filter(|names| !names.is_empty()).collect();
            if is_acknowledged {
                incidents::acknowledge(&mut simulation.notices, "anna");
            }
            simulation.run_for(seconds, &causes.iter().map(String::as_str).collect::<Vec<_>>());
        }
        for (index, began) in outages {
            let name = format!("w{index:02}");
            let is_reported = simulation.sent.iter().any(|(second, message)| (began..=began + 30).contains(second) && message.text.contains(&name));
            let mut earlier = std::collections::BTreeMap::new();
            earlier.extend(simulation.sent.iter().filter(|(second, _)| *second < began).map(|(_, message)| (message.incident_number, message)));
            let was_already_reported = earlier.values().flat_map(|message| &message.problems).any(|problem| !problem.is_over && problem.summary.contains(&name));
            prop_assert!(is_reported || was_already_reported, "{name} from {began}: {:?}", simulation.states());
        }
    }
}
