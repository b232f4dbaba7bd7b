//! What the people behind PagerDuty and Alertmanager see, through splits, mutes and failing senders. Both services are fakes with the state
//! that their documents describe, and get the real requests. Each host has its own copies of the notes.

use std::collections::{BTreeMap, BTreeSet};

use palisade_client::notices::{MutePeriod, NOTICES_NOTE, Notices, NotifyEvent, host_note_name};
use palisade_config::NotifyChannel;
use proptest::prelude::*;
use serde_json::Value;

use super::debounce::ProblemDebouncer;
use super::delivery_schedule::{self, DeliveryFault};
use super::incident_note::NotifierHost;
use super::incidents::{self, ObservedProblem};
use super::message::NotificationMessage;
use super::tests::{channel, sender};
use super::{incident_watcher, webhook_formats};

const HOSTS: [u8; 3] = [0, 1, 2];
/// The time between two looks.
const STEP_MS: u64 = 5000;
/// An outage has an alert after so long: all members may have to try, after their longest pause.
const ALERT_MS: u64 = 120_000;
/// The longest pause between two updates, and some time to send.
const RESOLVED_MS: u64 = 1_100_000;
const RETRY_AFTER_MS: u64 = 30_000;

/// The state of the world for some time.
#[derive(Clone, Debug, Default)]
struct Phase {
    steps: u64,
    /// One bit for each host that reaches no other one.
    apart: u8,
    /// One bit for each host whose requests fail.
    failing: u8,
    /// One bit for each workload that is down.
    down: u8,
    alarms: u8,
    /// The services answer with status 429.
    is_busy: bool,
    is_muted: bool,
    /// It begins with the message of a drill.
    has_message: bool,
}

/// Events API v2: a trigger opens the alert of its key, and calls a person only if that alert was not open.
#[derive(Default)]
struct PagerDuty {
    open: BTreeMap<String, String>,
}

/// API v2: an alert is known by its labels, and fires until its `endsAt`.
#[derive(Default)]
struct Alertmanager {
    ends_ms: BTreeMap<String, (u64, String)>,
}

trait Receiver {
    fn take(&mut self, request: &Value);
    /// The texts of the open alerts, by their keys.
    fn shown(&self, now_ms: u64) -> BTreeMap<&str, &str>;
}

impl Receiver for PagerDuty {
    fn take(&mut self, event: &Value) {
        let key = event["dedup_key"].as_str().unwrap().to_owned();
        match event["event_action"].as_str().unwrap() {
            "trigger" => drop(
                self.open
                    .entry(key)
                    .or_insert_with(|| event["payload"]["custom_details"]["text"].to_string()),
            ),
            "resolve" => drop(self.open.remove(&key)),
            _ => {}
        }
    }

    fn shown(&self, _: u64) -> BTreeMap<&str, &str> {
        self.open.iter().map(|(key, text)| (key.as_str(), text.as_str())).collect()
    }
}

impl Receiver for Alertmanager {
    fn take(&mut self, alerts: &Value) {
        for alert in alerts.as_array().unwrap() {
            let ends: jiff::Timestamp = alert["endsAt"].as_str().unwrap().parse().unwrap();
            let state =
                (ends.as_millisecond().try_into().unwrap(), alert["annotations"]["summary"].to_string());
            self.ends_ms.insert(alert["labels"].to_string(), state);
        }
    }

    fn shown(&self, now_ms: u64) -> BTreeMap<&str, &str> {
        let firing = self.ends_ms.iter().filter(|(_, (ends_ms, _))| *ends_ms > now_ms);
        firing.map(|(labels, (_, text))| (labels.as_str(), text.as_str())).collect()
    }
}

struct World {
    channel: NotifyChannel,
    receiver: Box<dyn Receiver>,
    /// Of each host: its notes by their names, each with its version.
    notes: [BTreeMap<String, (u64, Notices)>; 3],
    lookouts: [ProblemDebouncer; 3],
    phase: Phase,
    now_ms: u64,
    /// Of each note: until when the service has asked it for a pause.
    paused: BTreeMap<String, u64>,
}

impl World {
    fn members(&self) -> Vec<u8> {
        let together: Vec<u8> =
            HOSTS.into_iter().filter(|host| self.phase.apart & (1 << host) == 0).collect();
        if together.len() > 1 { together } else { Vec::new() }
    }

    fn read(&self, host: u8, note: &str) -> Notices {
        self.notes[usize::from(host)].get(note).map(|(_, notices)| notices.clone()).unwrap_or_default()
    }

    /// As `notes::protocol` does it: a change with a quorum outranks those without one.
    fn write(&mut self, host: u8, note: &str, notices: Notices) {
        let members = self.members();
        let (rise, hosts) = if members.contains(&host) { (1000, members) } else { (1, vec![host]) };
        let version = self.notes[usize::from(host)].get(note).map_or(0, |(version, _)| *version) + rise;
        for host in hosts {
            self.notes[usize::from(host)].insert(note.to_owned(), (version, notices.clone()));
        }
    }

    fn begin(&mut self, phase: Phase) {
        self.phase = phase;
        let members = self.members();
        let mut all: Vec<_> =
            members.iter().flat_map(|host| self.notes[usize::from(*host)].clone()).collect();
        all.sort_by_key(|(_, (version, _))| *version);
        members.iter().for_each(|host| self.notes[usize::from(*host)].extend(all.clone()));
        let Some(&first) = members.first() else { return };
        let now_ms = self.now_ms;
        let mut notices = self.read(first, NOTICES_NOTE);
        if self.phase.is_muted {
            notices.mute = Some(MutePeriod {
                from_ms: now_ms,
                until_ms: now_ms + self.phase.steps * STEP_MS,
                operator_and_reason: String::new(),
            });
        }
        if self.phase.has_message {
            incidents::add_message(
                &mut notices,
                NotifyEvent::Drill,
                &now_ms.to_string(),
                "the drill has passed",
                now_ms,
            );
        }
        self.write(first, NOTICES_NOTE, notices);
    }

    /// The outages that a host sees, by their words.
    fn outages(&self, host: u8) -> Vec<ObservedProblem> {
        if !self.members().contains(&host) {
            return vec![ObservedProblem::new(
                &format!("quorum {host}"),
                NotifyEvent::WorkloadOrQuorumDown,
                &format!("h{host} has no quorum"),
                "",
            )];
        }
        let outage = |name: String| ObservedProblem {
            down_workloads: vec![name.clone()],
            ..ObservedProblem::new(&name, NotifyEvent::WorkloadOrQuorumDown, &format!("{name} is down"), "")
        };
        (0..8).filter(|at| self.phase.down & (1 << at) != 0).map(|at| outage(format!("w{at}"))).collect()
    }

    fn look(&mut self, host: u8) {
        let (members, now_ms) = (self.members(), self.now_ms);
        let is_quorate = members.contains(&host);
        let seat = NotifierHost {
            name: format!("h{host}"),
            id: host,
            is_quorate,
            sender_ids: if is_quorate { members } else { vec![host] },
        };
        let (note, mut own, mut shared) =
            (seat.note_name(), self.read(host, &host_note_name(host)), self.read(host, NOTICES_NOTE));
        if is_quorate && !own.all.is_empty() {
            let taken = incidents::adopt_local_incidents(&mut shared, &own, now_ms);
            own.all.retain(|notice| !taken.contains(&notice.number));
            self.write(host, NOTICES_NOTE, shared.clone());
            self.write(host, &host_note_name(host), own);
        }
        let alarms = (0..self.phase.alarms).filter(|_| seat.sender_rank() == Some(0));
        let alarms = alarms.map(|at| {
            ObservedProblem::new(&format!("alarm {at}"), NotifyEvent::Alarm, &format!("alarm {at}"), "")
        });
        let problems = self.outages(host).into_iter().chain(alarms);
        let problems: Vec<_> =
            problems.map(|seen| (seen, incident_watcher::OUTAGE_REPORT_DELAY.as_secs() * 1000)).collect();
        let before = Notices { mute: shared.mute, ..self.read(host, &note) };
        let (mut notices, lookout) = (before.clone(), &mut self.lookouts[usize::from(host)]);
        lookout.poll(&problems, &before, |_| seat.can_resolve(), now_ms).apply(&mut notices, now_ms);
        seat.label_incidents(&mut notices);
        if !lookout
            .due_channels(
                &notices,
                std::slice::from_ref(&self.channel),
                (&seat.sender_ids, host),
                (now_ms, now_ms),
            )
            .is_empty()
        {
            self.send(host, &note, &mut notices);
        }
        if notices != before {
            self.write(host, &note, notices);
        }
    }

    fn send(&mut self, host: u8, note: &str, notices: &mut Notices) {
        let now_ms = self.now_ms;
        assert!(self.paused.get(note).is_none_or(|until_ms| now_ms >= *until_ms), "Retry-After is ignored");
        let fault = match () {
            () if self.phase.failing & (1 << host) != 0 => Some(DeliveryFault::PossiblyLocal),
            () => self.phase.is_busy.then_some(DeliveryFault::ServiceError(RETRY_AFTER_MS)),
        };
        for notice in
            delivery_schedule::due_notices(notices, &self.channel, now_ms).cloned().collect::<Vec<_>>()
        {
            if fault.is_none() {
                let message = NotificationMessage::from_notice(&notice, &self.channel, &sender("x"), now_ms);
                for post in
                    webhook_formats::build_posts(self.channel.webhook().unwrap(), "", Some("key"), &message)
                        .unwrap()
                {
                    self.receiver.take(&serde_json::from_str(&post.body).unwrap());
                }
            }
            delivery_schedule::record_delivery(notices, (&notice, &self.channel, host), ("", fault), now_ms);
        }
        if fault == Some(DeliveryFault::ServiceError(RETRY_AFTER_MS)) {
            self.paused.insert(note.to_owned(), now_ms + RETRY_AFTER_MS);
        }
    }

    /// The outages that have to have an alert soon, because a host that sees them can send.
    fn due_outages(&self) -> BTreeSet<String> {
        let can_send = |host: &u8| {
            let mute = self.notes[usize::from(*host)].get(NOTICES_NOTE);
            self.phase.failing & (1 << host) == 0
                && mute.is_none_or(|(_, notices)| notices.mute_at(self.now_ms).is_none())
        };
        let hosts = HOSTS.into_iter().filter(|host| !self.phase.is_busy && can_send(host));
        let name = |seen: ObservedProblem| seen.summary.split(' ').next().unwrap().to_owned();
        hosts.flat_map(|host| self.outages(host)).map(name).collect()
    }
}

fn phase() -> impl Strategy<Value = Phase> {
    let rarely = |bits: u8| prop_oneof![2 => Just(0), 1 => 0..=bits];
    let steps = prop_oneof![1..8_u64, 1..60_u64, 100..160_u64];
    let flags = [0.15, 0.15, 0.3].map(prop::bool::weighted);
    (steps, rarely(7), rarely(7), prop_oneof![Just(0), 0..4_u8, any::<u8>()], rarely(12), flags).prop_map(
        |(steps, apart, failing, down, alarms, [is_busy, is_muted, has_message])| Phase {
            steps,
            apart,
            failing,
            down,
            alarms,
            is_busy,
            is_muted,
            has_message,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn an_outage_has_an_open_alert_while_it_lasts_and_none_is_open_when_all_is_well(
        phases in prop::collection::vec(phase(), 1..12),
        is_pagerduty in any::<bool>(),
        only_outages in any::<bool>(),
    ) {
        let (service, receiver): (_, Box<dyn Receiver>) = match is_pagerduty {
            true => ("routing_key = { file = '/r' }", Box::new(PagerDuty::default())),
            false => ("format = 'alertmanager'", Box::new(Alertmanager::default())),
        };
        let events = if only_outages { "events = ['down']" } else { "" };
        let mut world = World {
            channel: channel(&format!("webhook = {{ file = '/u' }}\n{service}\n{events}")),
            receiver,
            notes: Default::default(),
            lookouts: Default::default(),
            phase: Phase::default(),
            now_ms: 1 << 40,
            paused: BTreeMap::new(),
        };
        let mut since_ms = BTreeMap::new();
        for phase in phases.into_iter().chain([Phase { steps: RESOLVED_MS / STEP_MS, ..Phase::default() }]) {
            world.begin(phase);
            for _ in 0..world.phase.steps {
                HOSTS.into_iter().for_each(|host| world.look(host));
                let now_ms = world.now_ms;
                since_ms = world.due_outages().into_iter().map(|name| (name.clone(), since_ms.get(&name).copied().unwrap_or(now_ms))).collect();
                let shown = world.receiver.shown(now_ms);
                for (name, _) in since_ms.iter().filter(|(_, since_ms)| now_ms - **since_ms > ALERT_MS) {
                    prop_assert!(shown.values().any(|text| text.contains(name)), "{name} has no alert: {shown:?}");
                }
                world.now_ms += STEP_MS;
            }
        }
        prop_assert_eq!(world.receiver.shown(world.now_ms), BTreeMap::new());
    }
}
