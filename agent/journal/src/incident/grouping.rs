//! Groups records into the incidents of one host.
//!
//! An incident runs from the first sign of trouble until the host is back or proven dead, and includes a
//! short aftermath. Each kind of record declares its [`RecordRole`] in `records/`, and [`IncidentFinder`]
//! applies these roles one record at a time.
//!
//! An *incarnation* is one membership of a host, which lasts until it reboots or leaves the cluster. A host's
//! *view* is the set of members that it can reach.

use std::collections::{BTreeMap, BTreeSet};

use palisade_core::record::{AlarmSubject, Event, OrderAnswered, OrderIntended, Quorum, View};
use palisade_core::with_record;

use super::facts::MIN_QUORUM_OUTAGE_MS;
use super::records::IncidentRecord as _;
use super::{ClusterNames, TimedRecord};

/// Records within this time after the end of an incident still belong to it, such as placements, starts and
/// the power-on.
pub(super) const AFTERMATH_MS: i64 = 60_000;
/// A warning belongs to an incident that begins within this time. An older warning is shown as a prior
/// problem.
const WARNING_LEAD_MS: i64 = 1_000;
/// A host that drops out of a view after less silence than this did not fail. Either it announced its
/// departure, or another host's report changed the view.
pub(super) const MIN_SILENCE_MS: i64 = 500;
/// How long a host must have been healthy for a new silence to count as a new incident. A silence that comes
/// sooner belongs to the previous incident, for example because a link is flapping.
const MIN_HEALTHY_MS: i64 = 5_000;
/// How far back to look for the peers that a host lost before it lost its quorum.
const LOOKBACK_MS: i64 = 5_000;
const LOOKBACK_RECORDS: usize = 64;
/// The placeholder in an order that applies to any incarnation of a host, as when the whole cluster starts.
pub(crate) const ANY_INCARNATION: &str = "0000000000000000";

/// The records of one thing that happened to a host.
#[derive(Clone, Debug)]
pub(super) struct Incident {
    pub(super) host: String,
    /// The affected incarnation, if a record names it.
    pub(super) incarnation: Option<String>,
    /// Whether something really happened to the host, as opposed to a mere request, warning or agent restart.
    pub(super) is_serious: bool,
    /// Indices into the merged records, oldest first.
    pub(super) record_indices: Vec<usize>,
    /// The index of the first record that is more than a warning.
    pub(super) start_index: usize,
    /// Whether the incident is still in progress at the end of the records.
    pub(super) is_ongoing: bool,
    /// Set if the incident concerns only one workload of the host.
    pub(super) workload: Option<String>,
}

impl Incident {
    /// Whether all hosts that lost contact with this host were themselves cut off from the cluster. If so,
    /// the fault was not on this host.
    pub(super) fn is_seen_only_by_cut_off_hosts(&self, records: &[TimedRecord]) -> bool {
        let mut was_lost = false;
        for &index in &self.record_indices {
            let Some(record) = records.get(index) else { continue };
            if matches!(&record.event, Some(Event::Dead(dead)) if dead.victim.host == self.host) {
                return false;
            }
            let Some(Event::View(view)) = &record.event else { continue };
            let Some(lost) = view.lost.iter().find(|lost| lost.incarnation.host == self.host) else {
                continue;
            };

            // The observer was the one that was cut off if this host recorded its death, or kept a quorum
            // without it.
            let has_outlived_observer = records
                .iter()
                .skip(index)
                .take_while(|later| later.time_ms - record.time_ms <= AFTERMATH_MS)
                .filter(|later| later.writer() == self.host && later.line.incarnation == lost.incarnation.life)
                .any(|later| matches!(&later.event, Some(Event::Dead(dead)) if dead.victim.life == record.line.incarnation));
            if !has_outlived_observer && !keeps_quorum_without(records, &self.host, record) {
                return false;
            }
            was_lost = true;
        }
        was_lost
    }
}

/// Whether `host` had a quorum without the writer of `loss`, once both had noticed the partition.
fn keeps_quorum_without(records: &[TimedRecord], host: &str, loss: &TimedRecord) -> bool {
    let end = records.partition_point(|record| record.time_ms <= loss.time_ms + MIN_SILENCE_MS);
    let recent =
        records.iter().take(end).rev().take_while(|record| loss.time_ms - record.time_ms <= LOOKBACK_MS);
    let mut own_events = recent.filter(|record| record.writer() == host).filter_map(TimedRecord::event);
    let last_quorum = own_events.clone().find_map(Event::as_kind::<Quorum>);
    let last_view = own_events.find_map(Event::as_kind::<View>);
    last_quorum.is_some_and(|quorum| quorum.quorate)
        && last_view.is_some_and(|view| view.view.iter().all(|member| member.host != loss.writer()))
}

/// The role of a record in the incidents of one host.
pub(super) enum RecordRole {
    /// The record can begin an incident.
    Opens(Opening),
    /// The record proves that this incarnation of the host is dead.
    EndsIncarnation { incarnation: String },
    /// The record belongs to an incident that has begun.
    JoinsIncident,
    /// The record belongs to an incident that has begun, and ends it.
    ClosesIncident,
    /// The record is about something else.
    Unrelated,
}

pub(super) struct Opening {
    /// The incarnation that the incident is about, or `None` for any.
    incarnation: Option<String>,
    severity: Severity,
    kind: OpeningKind,
}

/// See [`Incident::is_serious`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Severity {
    Minor,
    Serious,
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
    pub(super) fn opens(incarnation: &str, severity: Severity, kind: OpeningKind) -> Self {
        let incarnation = if incarnation == ANY_INCARNATION { None } else { Some(incarnation.to_owned()) };
        Self::Opens(Opening { incarnation, severity, kind })
    }

    /// Begins a serious incident, which lasts until the host is back or dead.
    pub(super) fn opens_lasting(incarnation: &str) -> Self {
        Self::opens(incarnation, Severity::Serious, OpeningKind::Lasting)
    }

    /// Begins a minor incident, which is over at once.
    pub(super) fn opens_transient(incarnation: &str) -> Self {
        Self::opens(incarnation, Severity::Minor, OpeningKind::Transient)
    }

    pub(super) fn opens_any_incarnation(severity: Severity, kind: OpeningKind) -> Self {
        Self::opens(ANY_INCARNATION, severity, kind)
    }
}

/// Returns every host that wrote a record or is named in one.
pub fn mentioned_hosts(records: &[TimedRecord]) -> BTreeSet<String> {
    let named_hosts =
        records.iter().filter_map(|record| record.event.as_ref()).flat_map(|event| event.hosts());
    let writers = records.iter().map(TimedRecord::writer);
    // Remove the many duplicates before allocating strings.
    let hosts: BTreeSet<&str> = named_hosts.chain(writers).collect();
    hosts.into_iter().map(str::to_owned).collect()
}

/// Returns the incidents of a host, oldest first.
pub(crate) fn find_incidents(records: &[TimedRecord], host: &str, names: &ClusterNames) -> Vec<Incident> {
    let outage_starts = quorum_outage_starts(records, host);
    let mut finder = IncidentFinder::new(host, names);
    for record in records {
        finder.note_device(record);
    }

    for (index, record) in records.iter().enumerate() {
        finder.begins_quorum_outage = outage_starts.contains(&index);
        let is_new_incident = finder.push_record(index, record);
        if is_new_incident && let Some(open) = &mut finder.open {
            open.incident.record_indices.splice(0..0, preceding_peer_losses(records, index, host));
        }
    }
    finder.close();
    finder.finished
}

/// Returns the indices of the records in which `host` lost its quorum for more than an instant.
fn quorum_outage_starts(records: &[TimedRecord], host: &str) -> BTreeSet<usize> {
    let mut starts = BTreeSet::new();
    // The index and time of the record since which the host has had no quorum.
    let mut current_outage: Option<(usize, i64)> = None;
    let mut restart = RestartTracker::default();
    for (index, record) in records.iter().enumerate() {
        if record.writer() != host || restart.explains_quorum_loss(record) {
            continue;
        }
        match record.event.as_ref() {
            Some(Event::Quorum(Quorum { quorate: false, .. })) => {
                current_outage.get_or_insert((index, record.time_ms));
            }
            Some(Event::Quorum(_) | Event::Started(_)) => {
                if let Some((start_index, start_ms)) = current_outage.take()
                    && record.time_ms - start_ms >= MIN_QUORUM_OUTAGE_MS
                {
                    starts.insert(start_index);
                }
            }
            // An outage that made the host kill its workloads counts, however short it was.
            Some(Event::SelfFenced(_)) => starts.extend(current_outage.map(|(start_index, _)| start_index)),
            Some(_) | None => {}
        }
    }

    let end_ms = records.last().map_or(0, |record| record.time_ms);
    if let Some((start_index, start_ms)) = current_outage
        && end_ms - start_ms >= MIN_QUORUM_OUTAGE_MS
    {
        starts.insert(start_index);
    }
    starts
}

/// Tracks from a host's own records whether its agent is restarting.
#[derive(Default)]
pub(super) struct RestartTracker {
    is_under_way: bool,
}

impl RestartTracker {
    /// Takes the host's next record, and returns whether it is a loss of quorum that an announced restart
    /// explains. A restart never counts as an outage, however long it takes.
    pub(super) fn explains_quorum_loss(&mut self, record: &TimedRecord) -> bool {
        if let Some(event @ (Event::Away(_) | Event::Started(_))) = &record.event {
            self.is_under_way = matches!(event, Event::Away(_));
        }
        self.is_under_way && matches!(record.event, Some(Event::Quorum(Quorum { quorate: false, .. })))
    }
}

/// If `host` itself wrote the record at `start_index`, returns the indices of the records just before it in
/// which the host lost peers. These explain a loss of quorum.
fn preceding_peer_losses(records: &[TimedRecord], start_index: usize, host: &str) -> Vec<usize> {
    let Some(start) = records.get(start_index).filter(|start| start.writer() == host) else {
        return Vec::new();
    };
    let preceding =
        records.iter().enumerate().take(start_index).skip(start_index.saturating_sub(LOOKBACK_RECORDS));
    let losses = preceding.filter(|(_, record)| {
        start.time_ms - record.time_ms <= LOOKBACK_MS
            && record.writer() == host
            && matches!(&record.event, Some(Event::View(view)) if !view.lost.is_empty())
    });
    losses.map(|(index, _)| index).collect()
}

/// A state machine that takes records in order, and groups them into the incidents of one host.
pub(super) struct IncidentFinder {
    pub(super) host: String,
    pub(super) site: Option<String>,
    /// Which host each device fences.
    host_by_device: BTreeMap<String, String>,
    /// The hosts that have lost contact with this host, and have not regained it.
    pub(super) hosts_without_contact: BTreeSet<String>,
    /// The workloads that the host is evacuating, and that have not stopped yet.
    pub(super) stopping_workloads: BTreeSet<String>,
    /// Whether an operator has drained the host or put it into maintenance.
    pub(super) is_drained_or_in_maintenance: bool,
    /// Whether the current record begins a quorum outage of the host.
    pub(super) begins_quorum_outage: bool,
    /// The incarnation in the host's most recent record.
    own_incarnation: Option<String>,
    /// Whether that incarnation has recorded that it leaves the cluster.
    has_left: bool,
    open: Option<OpenIncident>,
    finished: Vec<Incident>,
}

/// The most recent incident, to which records can still be added.
struct OpenIncident {
    incident: Incident,
    /// When the incident ended and its aftermath began. `None` while it is in progress.
    ended_ms: Option<i64>,
    is_host_dead: bool,
    /// The time of the last warning, as long as the incident consists only of warnings.
    last_warning_ms: Option<i64>,
}

impl OpenIncident {
    /// Whether a record that could begin a new incident belongs to this one instead.
    fn is_continued_by(&self, opening: &Opening, now_ms: i64) -> bool {
        let is_same_incarnation = opening.incarnation.is_none()
            || self.incident.incarnation.is_none()
            || self.incident.incarnation == opening.incarnation;
        let is_in_progress = !self.is_host_dead && self.ended_ms.is_none();
        let follows_stale_warning = opening.kind != OpeningKind::Warning
            && self.last_warning_ms.is_some_and(|warning_ms| now_ms - warning_ms > WARNING_LEAD_MS);
        (is_same_incarnation || is_in_progress) && !follows_stale_warning
    }

    fn add_opening(&mut self, index: usize, now_ms: i64, opening: Opening) {
        self.incident.record_indices.push(index);
        self.incident.is_serious |= opening.severity == Severity::Serious;
        if self.incident.incarnation.is_none() {
            self.incident.incarnation = opening.incarnation;
        }

        let had_only_warnings = self.last_warning_ms.is_some();
        if had_only_warnings && opening.kind == OpeningKind::Warning {
            self.last_warning_ms = Some(now_ms);
        } else if had_only_warnings {
            self.last_warning_ms = None;
            self.incident.start_index = index;
        }

        // A series of minor events or warnings is one incident, so each of them restarts the aftermath.
        let extends_minor_series =
            (opening.kind == OpeningKind::Transient || had_only_warnings) && !self.incident.is_serious;
        if opening.kind == OpeningKind::Lasting && !self.is_host_dead {
            self.ended_ms = None;
        } else if extends_minor_series && self.ended_ms.is_some() {
            self.ended_ms = Some(now_ms);
        }
    }
}

// Queries for the implementations of `IncidentRecord::role`.
impl IncidentFinder {
    /// Whether the record is in the host's own journal.
    pub(crate) fn is_own_record(&self, record: &TimedRecord) -> bool {
        record.writer() == self.host
    }

    /// Whether an incident has begun and is not over.
    pub(super) fn has_open_incident(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.ended_ms.is_none())
    }

    /// Returns the role of a record that describes its writer. It joins the incident if the writer is the
    /// host, or has lost contact with the host.
    pub(crate) fn joins_if_involved(&self, record: &TimedRecord) -> RecordRole {
        if self.is_own_record(record) || self.hosts_without_contact.contains(record.writer()) {
            RecordRole::JoinsIncident
        } else {
            RecordRole::Unrelated
        }
    }

    /// Whether `subject` is this host or one of its fence devices. Returns `None` if it concerns no host at
    /// all.
    pub(super) fn is_about_host(&self, subject: &AlarmSubject) -> Option<bool> {
        subject_host(subject, &self.host_by_device).map(|host| host == self.host)
    }

    /// Returns the host's previous incarnation if `record` is from a new one, and no record explains how the
    /// previous one ended.
    pub(crate) fn incarnation_with_unexplained_end(&self, record: &TimedRecord) -> Option<String> {
        let is_end_explained = self.has_left || self.open.is_some();
        if is_end_explained {
            return None;
        }
        self.own_incarnation.clone().filter(|incarnation| *incarnation != record.line.incarnation)
    }
}

impl IncidentFinder {
    pub(super) fn new(host: &str, names: &ClusterNames) -> Self {
        Self {
            host: host.to_owned(),
            site: names.site_by_host.get(host).cloned(),
            host_by_device: names.host_by_device.clone(),
            hosts_without_contact: BTreeSet::new(),
            stopping_workloads: BTreeSet::new(),
            is_drained_or_in_maintenance: false,
            begins_quorum_outage: false,
            own_incarnation: None,
            has_left: false,
            open: None,
            finished: Vec::new(),
        }
    }

    /// Learns from a fence order which host a device fences. This also covers devices that have since been
    /// removed from the configuration.
    pub(crate) fn note_device(&mut self, record: &TimedRecord) {
        if let Some(
            Event::OrderIntended(OrderIntended { victim, device, .. })
            | Event::OrderAnswered(OrderAnswered { victim, device, .. }),
        ) = &record.event
            && self.host_by_device.get(device) != Some(&victim.host)
        {
            self.host_by_device.insert(device.clone(), victim.host.clone());
        }
    }

    /// Processes the next record, which is at `index` in the merged records. Returns whether it begins a new
    /// incident.
    pub(crate) fn push_record(&mut self, index: usize, record: &TimedRecord) -> bool {
        let now_ms = record.time_ms;
        self.close_if_over(now_ms);
        let role = match &record.event {
            Some(event) => with_record!(event, typed => typed.role(record, self)),
            None => RecordRole::Unrelated,
        };

        let mut is_new_incident = false;
        match role {
            RecordRole::Opens(opening) => is_new_incident = self.open_or_continue(index, now_ms, opening),
            RecordRole::EndsIncarnation { incarnation } => {
                let opening = Opening {
                    incarnation: Some(incarnation),
                    severity: Severity::Serious,
                    kind: OpeningKind::Lasting,
                };
                is_new_incident = self.open_or_continue(index, now_ms, opening);
                self.mark_host_dead(now_ms);
            }
            RecordRole::JoinsIncident => self.join(index),
            RecordRole::ClosesIncident => {
                self.join(index);
                self.mark_ended(now_ms);
            }
            RecordRole::Unrelated => {}
        }
        self.track_own_incarnation(record);
        is_new_incident
    }

    fn track_own_incarnation(&mut self, record: &TimedRecord) {
        if !self.is_own_record(record) {
            return;
        }
        let incarnation = &record.line.incarnation;
        let is_same_incarnation = self.own_incarnation.as_ref() == Some(incarnation);
        self.has_left =
            matches!(record.event, Some(Event::Left(_))) || (is_same_incarnation && self.has_left);
        self.own_incarnation = Some(incarnation.clone());
    }

    /// Adds the record to the open incident if it fits. Otherwise begins a new incident, and returns `true`.
    fn open_or_continue(&mut self, index: usize, now_ms: i64, opening: Opening) -> bool {
        if let Some(open) = &mut self.open
            && open.is_continued_by(&opening, now_ms)
        {
            open.add_opening(index, now_ms, opening);
            return false;
        }

        self.close();
        self.open = Some(OpenIncident {
            incident: Incident {
                host: self.host.clone(),
                incarnation: opening.incarnation,
                is_serious: opening.severity == Severity::Serious,
                record_indices: vec![index],
                start_index: index,
                is_ongoing: false,
                workload: None,
            },
            ended_ms: if opening.kind == OpeningKind::Lasting { None } else { Some(now_ms) },
            is_host_dead: false,
            last_warning_ms: if opening.kind == OpeningKind::Warning { Some(now_ms) } else { None },
        });
        true
    }

    fn join(&mut self, index: usize) {
        if let Some(open) = &mut self.open {
            open.incident.record_indices.push(index);
        }
    }

    fn mark_host_dead(&mut self, now_ms: i64) {
        if let Some(open) = &mut self.open {
            open.is_host_dead = true;
            open.ended_ms = Some(now_ms);
        }
    }

    /// Begins the aftermath, because the host is back or has finished what it was doing.
    fn mark_ended(&mut self, now_ms: i64) {
        if let Some(open) = &mut self.open {
            open.ended_ms.get_or_insert(now_ms);
        }
    }

    /// Notes that the host has been silent or cut off since `since_ms`. If it had recovered from the open
    /// incident well before that, the silence will begin a new one.
    pub(super) fn note_silence(&mut self, since_ms: i64) {
        let Some(OpenIncident { ended_ms: Some(ended_ms), is_host_dead: false, .. }) = self.open else {
            return;
        };
        if since_ms - ended_ms > MIN_HEALTHY_MS {
            self.close();
        }
    }

    fn close_if_over(&mut self, now_ms: i64) {
        let ended_ms = self.open.as_ref().and_then(|open| open.ended_ms);
        if ended_ms.is_some_and(|ended_ms| now_ms - ended_ms > AFTERMATH_MS) {
            self.close();
        }
    }

    /// Returns whether the record that was pushed last is part of an incident, and then forgets that record.
    /// This keeps the finder's memory bounded for a journal of any length (SAFE-12).
    pub(super) fn take_record_was_in_incident(&mut self) -> bool {
        self.finished.clear();
        self.open.as_mut().is_some_and(|open| open.incident.record_indices.drain(..).next().is_some())
    }

    fn close(&mut self) {
        let ended =
            self.open.take().map(|open| Incident { is_ongoing: open.ended_ms.is_none(), ..open.incident });
        self.finished.extend(ended);
    }
}

/// Returns the host that `subject` names, either directly or through one of its fence devices.
pub(super) fn subject_host<'a>(
    subject: &'a AlarmSubject,
    host_by_device: &'a BTreeMap<String, String>,
) -> Option<&'a str> {
    let host_of_device = || host_by_device.get(subject.device.as_ref()?).map(String::as_str);
    subject.host.as_deref().or_else(host_of_device)
}
