//! Which records belong together: from the first sign that something is wrong with a host to what followed from its end.
//!
//! Each kind of record says in `records/` which part it has in an incident. Here, the records are put together.

use std::collections::{BTreeMap, BTreeSet};

use palisade_core::record::{AlarmSubject, Event, OrderAnswered, OrderIntended, Quorum, View};
use palisade_core::with_record;

use super::facts::MIN_QUORUM_OUTAGE_MS;
use super::records::IncidentRecord as _;
use super::{ClusterNames, TimedRecord};

/// Records so soon after the end of an incident belong to it: placements, starts, power that comes back.
pub(super) const AFTERMATH_MS: i64 = 60_000;
/// An alarm that is raised so shortly before something happens belongs to it; an earlier one is told as what stood before.
const WARNING_MS: i64 = 1_000;
/// A host that was reachable so lately did not fall silent: it announced that it goes, or another host's word changed the view.
pub(super) const MIN_SILENCE_MS: i64 = 500;
/// A host that falls silent after it was well for so long has a new incident. Sooner, its link flaps, or a drill has announced the fault.
const CALM_MS: i64 = 5_000;
/// How far before its own loss of the quorum the host's lost peers are looked for.
const PRELUDE_MS: i64 = 5_000;
const PRELUDE_RECORDS: usize = 64;
/// The life of an order that is about a host, whichever life it has (a cold start's).
pub(crate) const ANY_INCARNATION: &str = "0000000000000000";

/// Records of one thing that happened to a host.
#[derive(Clone, Debug)]
pub(super) struct Incident {
    /// To which host.
    pub(super) host: String,
    /// Which of its lives.
    pub(super) incarnation: Option<String>,
    /// Something happened to the host, rather than that somebody asked or warned.
    pub(super) is_serious: bool,
    /// Places among the moments, oldest first.
    pub(super) record_indices: Vec<usize>,
    /// The place of the first record that is more than a warning.
    pub(super) start_index: usize,
    /// Whether it goes on when the records end.
    pub(super) is_ongoing: bool,
    /// The workload, if this happened to one workload of the host.
    pub(super) workload: Option<String>,
}

impl Incident {
    /// Whether only hosts that were cut off themselves have lost this host: it has recorded their end, or kept its quorum without them.
    /// Then the incident is theirs.
    pub(super) fn is_seen_only_by_victims(&self, moments: &[TimedRecord]) -> bool {
        let mut is_lost = false;
        for (at, moment) in self.record_indices.iter().filter_map(|at| Some((*at, moments.get(*at)?))) {
            if matches!(&moment.event, Some(Event::Dead(dead)) if dead.victim.host == self.host) {
                return false;
            }
            let Some(Event::View(view)) = &moment.event else { continue };
            let Some(lost) = view.lost.iter().find(|lost| lost.incarnation.host == self.host) else {
                continue;
            };
            let later =
                moments.iter().skip(at).take_while(|later| later.time_ms - moment.time_ms <= AFTERMATH_MS);
            let mut own = later.filter(|later| {
                later.writer() == self.host && later.line.incarnation == lost.incarnation.life
            });
            let has_outlived = own.any(
                |own| matches!(&own.event, Some(Event::Dead(dead)) if dead.victim.life == moment.line.incarnation),
            );
            if !has_outlived && !keeps_quorum_without(moments, &self.host, moment) {
                return false;
            }
            is_lost = true;
        }
        is_lost
    }
}

/// Whether `host` had a quorum without the writer of `loss`, once both had noticed that they were apart.
fn keeps_quorum_without(moments: &[TimedRecord], host: &str, loss: &TimedRecord) -> bool {
    let until = moments.partition_point(|moment| moment.time_ms <= loss.time_ms + MIN_SILENCE_MS);
    let near =
        moments.iter().take(until).rev().take_while(|moment| loss.time_ms - moment.time_ms <= PRELUDE_MS);
    let mut own = near.filter(|moment| moment.writer() == host).filter_map(TimedRecord::event);
    own.clone().find_map(Event::as_kind::<Quorum>).is_some_and(|quorum| quorum.quorate)
        && own
            .find_map(Event::as_kind::<View>)
            .is_some_and(|view| view.view.iter().all(|who| who.host != loss.writer()))
}

/// The part of a record in the incidents of one host.
pub(super) enum RecordRole {
    /// The record can begin an incident.
    Opens(Opening),
    /// The life of the host is over.
    EndsIncarnation { incarnation: String },
    /// The record belongs to an incident that has begun.
    JoinsIncident,
    /// The record belongs to an incident that has begun, and ends it.
    ClosesIncident,
    /// The record is about something else.
    Unrelated,
}

pub(super) struct Opening {
    /// The life of the host that the incident is about. `None`: any life.
    life: Option<String>,
    grave: bool,
    kind: OpeningKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OpeningKind {
    /// The incident lasts until the host is back or dead.
    Lasting,
    /// The incident is over at once.
    Transient,
    /// An alarm, or an order that was refused: nothing has happened yet.
    Warning,
}

impl RecordRole {
    pub(super) fn opens(life: &str, grave: bool, kind: OpeningKind) -> Self {
        let life = (life != ANY_INCARNATION).then(|| life.to_owned());
        Self::Opens(Opening { life, grave, kind })
    }

    /// Something happened to the host, and lasts until the host is back or dead.
    pub(super) fn opens_lasting(life: &str) -> Self {
        Self::opens(life, true, OpeningKind::Lasting)
    }

    /// Something small, which is over at once.
    pub(super) fn opens_transient(life: &str) -> Self {
        Self::opens(life, false, OpeningKind::Transient)
    }

    pub(super) fn opens_any_incarnation(grave: bool, kind: OpeningKind) -> Self {
        Self::opens(ANY_INCARNATION, grave, kind)
    }
}

/// Every host that a record names.
pub fn mentioned_hosts(moments: &[TimedRecord]) -> BTreeSet<String> {
    let named = moments.iter().filter_map(|moment| moment.event.as_ref()).flat_map(|event| event.hosts());
    let writers = moments.iter().map(TimedRecord::writer);
    // Most records name the same few.
    let hosts: BTreeSet<&str> = named.chain(writers).collect();
    hosts.into_iter().map(str::to_owned).collect()
}

/// The incidents of a host, oldest first.
pub(crate) fn find_incidents(moments: &[TimedRecord], host: &str, names: &ClusterNames) -> Vec<Incident> {
    let outages = outages(moments, host);
    let mut finder = IncidentFinder::new(host, names);
    moments.iter().for_each(|moment| finder.note_device(moment));
    for (at, moment) in moments.iter().enumerate() {
        finder.begins_quorum_outage = outages.contains(&at);
        let began = finder.push_record(at, moment);
        if began && let Some(open) = &mut finder.open {
            open.incident.record_indices.splice(0..0, prelude(moments, at, host));
        }
    }
    finder.close();
    finder.done
}

/// When the host itself had no quorum for a while: places of the records that say so.
fn outages(moments: &[TimedRecord], host: &str) -> BTreeSet<usize> {
    let mut outages = BTreeSet::new();
    let mut since: Option<(usize, i64)> = None;
    let own = moments.iter().enumerate().filter(|(_, moment)| moment.writer() == host);
    let mut restart = RestartTracker::default();
    for (at, moment) in own.filter(|(_, moment)| !restart.explains_quorum_loss(moment)) {
        let ended = match moment.event.as_ref() {
            Some(Event::Quorum(Quorum { quorate: false, .. })) => {
                since.get_or_insert((at, moment.time_ms));
                continue;
            }
            Some(Event::Quorum(_) | Event::Started(_)) => since.take(),
            // A host that killed its workloads for want of a quorum had none.
            Some(Event::SelfFenced(_)) => {
                outages.extend(since.map(|(at, _)| at));
                continue;
            }
            Some(_) | None => continue,
        };
        outages.extend(
            ended.filter(|(_, from)| moment.time_ms - from >= MIN_QUORUM_OUTAGE_MS).map(|(at, _)| at),
        );
    }
    let now = moments.last().map_or(0, |moment| moment.time_ms);
    outages.extend(since.filter(|(_, from)| now - from >= MIN_QUORUM_OUTAGE_MS).map(|(at, _)| at));
    outages
}

/// Follows the own records of a host through the restarts of its agent.
#[derive(Default)]
pub(super) struct RestartTracker {
    is_under_way: bool,
}

impl RestartTracker {
    /// Whether the next record says that an agent gives up its quorum to restart. A restart does not count as an outage, however long it takes.
    pub(super) fn explains_quorum_loss(&mut self, moment: &TimedRecord) -> bool {
        if let Some(event @ (Event::Away(_) | Event::Started(_))) = &moment.event {
            self.is_under_way = matches!(event, Event::Away(_));
        }
        self.is_under_way && matches!(moment.event, Some(Event::Quorum(Quorum { quorate: false, .. })))
    }
}

/// The peers that the host had lost just before it lost its quorum.
fn prelude(moments: &[TimedRecord], at: usize, host: &str) -> Vec<usize> {
    let Some(first) = moments.get(at).filter(|first| first.writer() == host) else { return Vec::new() };
    let before = moments.iter().enumerate().take(at).skip(at.saturating_sub(PRELUDE_RECORDS));
    let losses = before.filter(|(_, moment)| {
        let is_recent = first.time_ms - moment.time_ms <= PRELUDE_MS && moment.writer() == host;
        is_recent && matches!(&moment.event, Some(Event::View(view)) if !view.lost.is_empty())
    });
    losses.map(|(place, _)| place).collect()
}

/// Puts the records together to incidents of one host, one record after another.
pub(super) struct IncidentFinder {
    pub(super) host: String,
    pub(super) site: Option<String>,
    /// Which host each device fences.
    devices: BTreeMap<String, String>,
    /// The hosts that have lost this host, and have not found it again.
    pub(super) lost_by_hosts: BTreeSet<String>,
    /// The workloads that the host gives away and that have not stopped there.
    pub(super) stopping_workloads: BTreeSet<String>,
    /// Whether an operator has drained the host or put it into maintenance.
    pub(super) is_drained_or_in_maintenance: bool,
    /// Whether the host has no quorum for a while from the present record on.
    pub(super) begins_quorum_outage: bool,
    /// The life that the host's own journal is in, and whether it has said that it ends.
    own_life: Option<String>,
    left: bool,
    open: Option<Open>,
    done: Vec<Incident>,
}

struct Open {
    incident: Incident,
    /// Since when it is over, as far as the records go.
    over: Option<i64>,
    dead: bool,
    /// The last warning, while there is nothing else.
    warned: Option<i64>,
}

/// Questions of the records about the host and its incident.
impl IncidentFinder {
    /// Whether the record is in the host's own journal.
    pub(crate) fn is_own_record(&self, at: &TimedRecord) -> bool {
        at.writer() == self.host
    }

    /// Whether an incident has begun and is not over.
    pub(super) fn has_open_incident(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.over.is_none())
    }

    /// The role of a record about its writer, which belongs to the incident if the writer is the host, or has lost the host.
    pub(crate) fn joins_if_involved(&self, at: &TimedRecord) -> RecordRole {
        if self.is_own_record(at) || self.lost_by_hosts.contains(at.writer()) {
            RecordRole::JoinsIncident
        } else {
            RecordRole::Unrelated
        }
    }

    /// Whether something is about the host, or about a fence device of the host. `None`: it is about no host.
    pub(super) fn is_about_host(&self, about: &AlarmSubject) -> Option<bool> {
        subject_host(about, &self.devices).map(|host| host == self.host)
    }

    /// The host's previous life, if no record tells how it ended.
    pub(crate) fn unended_incarnation(&self, at: &TimedRecord) -> Option<String> {
        let is_told = self.left || self.open.is_some();
        self.own_life.clone().filter(|life| *life != at.line.incarnation && !is_told)
    }
}

impl IncidentFinder {
    pub(super) fn new(host: &str, names: &ClusterNames) -> Self {
        Self {
            host: host.to_owned(),
            site: names.site_by_host.get(host).cloned(),
            devices: names.host_by_device.clone(),
            lost_by_hosts: BTreeSet::new(),
            stopping_workloads: BTreeSet::new(),
            is_drained_or_in_maintenance: false,
            begins_quorum_outage: false,
            own_life: None,
            left: false,
            open: None,
            done: Vec::new(),
        }
    }

    /// The orders on record also tell of devices that have been removed from the configuration.
    pub(crate) fn note_device(&mut self, moment: &TimedRecord) {
        if let Some(
            Event::OrderIntended(OrderIntended { victim, device, .. })
            | Event::OrderAnswered(OrderAnswered { victim, device, .. }),
        ) = &moment.event
            && self.devices.get(device) != Some(&victim.host)
        {
            self.devices.insert(device.clone(), victim.host.clone());
        }
    }

    /// Takes the next record, which has the place `at` among the moments. Returns whether it begins an incident.
    pub(crate) fn push_record(&mut self, at: usize, moment: &TimedRecord) -> bool {
        self.close_if_over(moment.time_ms);
        let role = match &moment.event {
            Some(event) => with_record!(event, record => record.role(moment, self)),
            None => RecordRole::Unrelated,
        };
        let mut began = false;
        match role {
            RecordRole::Opens(opening) => began = self.open(at, moment.time_ms, opening),
            RecordRole::EndsIncarnation { incarnation: life } => {
                began = self.open(
                    at,
                    moment.time_ms,
                    Opening { life: Some(life), grave: true, kind: OpeningKind::Lasting },
                );
                self.end(moment.time_ms);
            }
            RecordRole::JoinsIncident => self.join(at),
            RecordRole::ClosesIncident => {
                self.join(at);
                self.settle(moment.time_ms);
            }
            RecordRole::Unrelated => {}
        }
        self.note_life(moment);
        began
    }

    /// Notes the host's own life, as long as it has not said that it ends.
    fn note_life(&mut self, moment: &TimedRecord) {
        if self.is_own_record(moment) {
            let said = matches!(moment.event, Some(Event::Left(_)));
            let life = &moment.line.incarnation;
            let known = self.own_life.as_ref() == Some(life);
            self.left = said || known && self.left;
            self.own_life = Some(life.clone());
        }
    }

    /// Adds the record to the present incident, or begins another one. Returns whether it began another one.
    fn open(&mut self, at: usize, now: i64, opening: Opening) -> bool {
        let Opening { life, grave, kind } = opening;
        let warned = (kind == OpeningKind::Warning).then_some(now);
        if let Some(open) = &mut self.open {
            let same_life =
                life.is_none() || open.incident.incarnation.is_none() || open.incident.incarnation == life;
            let of_it = if open.dead { same_life } else { open.over.is_none() || same_life };
            let warned_long_ago =
                warned.is_none() && open.warned.is_some_and(|warned| now - warned > WARNING_MS);
            if of_it && !warned_long_ago {
                open.incident.record_indices.push(at);
                open.incident.is_serious |= grave;
                open.incident.incarnation = open.incident.incarnation.take().or(life);
                let only_warned = open.warned.is_some();
                if only_warned && warned.is_none() {
                    open.incident.start_index = at;
                }
                open.warned = open.warned.and(warned);
                // Small things that follow one another are one story, and so are warnings.
                let follows = kind == OpeningKind::Transient || only_warned;
                if kind == OpeningKind::Lasting && !open.dead {
                    open.over = None;
                } else if follows && !open.incident.is_serious {
                    open.over = open.over.map(|_| now);
                }
                return false;
            }
            self.close();
        }
        let (host, moments) = (self.host.clone(), vec![at]);
        let incident = Incident {
            host,
            incarnation: life,
            is_serious: grave,
            record_indices: moments,
            start_index: at,
            is_ongoing: false,
            workload: None,
        };
        let over = (kind != OpeningKind::Lasting).then_some(now);
        self.open = Some(Open { incident, over, dead: false, warned });
        true
    }

    fn join(&mut self, at: usize) {
        if let Some(open) = &mut self.open {
            open.incident.record_indices.push(at);
        }
    }

    /// The host is dead.
    fn end(&mut self, ms: i64) {
        if let Some(open) = &mut self.open {
            (open.dead, open.over) = (true, Some(ms));
        }
    }

    /// The host is back, or it has done what it was about to do.
    fn settle(&mut self, ms: i64) {
        if let Some(open) = &mut self.open {
            open.over.get_or_insert(ms);
        }
    }

    /// The host has been silent or cut off since `ms`. What it had got over by then is another incident.
    pub(super) fn note_silence(&mut self, ms: i64) {
        let Some(Open { over: Some(since), dead: false, .. }) = self.open else { return };
        if ms - since > CALM_MS {
            self.close();
        }
    }

    fn close_if_over(&mut self, now: i64) {
        let over = self.open.as_ref().and_then(|open| open.over);
        if over.is_some_and(|since| now - since > AFTERMATH_MS) {
            self.close();
        }
    }

    /// Whether the record that was taken last is part of an incident. The finder then forgets the record, so that it needs no more
    /// memory for a longer journal (SAFE-12).
    pub(super) fn pop_was_in_incident(&mut self) -> bool {
        self.done.clear();
        self.open.as_mut().is_some_and(|open| open.incident.record_indices.drain(..).next().is_some())
    }

    fn close(&mut self) {
        let ended =
            self.open.take().map(|open| Incident { is_ongoing: open.over.is_none(), ..open.incident });
        self.done.extend(ended);
    }
}

/// The host that a record is about, if it is about one; `devices` tells which host each device fences.
pub(super) fn subject_host<'a>(
    about: &'a AlarmSubject,
    devices: &'a BTreeMap<String, String>,
) -> Option<&'a str> {
    let fenced = || devices.get(about.device.as_ref()?).map(String::as_str);
    about.host.as_deref().or_else(fenced)
}
