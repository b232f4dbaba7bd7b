//! The facts of an incident, each with the record that establishes it.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each match looks for a few kinds of records and ignores all others"
)]

use std::collections::{BTreeMap, BTreeSet};

use palisade_core::health::ProbeVerdict;
use palisade_core::record::{
    AdminChange, Admitted, Alarm, AlarmCode, Dead, Electorate, Event, FenceDecided, FenceFailed, FenceReason,
    Isolated, Left, Operator, OrderAnswered, OrderIntended, OrderKind, Probe, ProofBasis, Quorum, Reboots,
    Record, SelfFenced, Started, View, Workload, WorkloadChangeReason,
};
use palisade_ladder::DeviceCommand;

use super::clocks::clamp_span_ms;
use super::grouping::{Incident, RestartTracker, subject_host};
use super::locations::{WorkloadLocations, independently_stopped_workload, placement};
use super::typed_record::{
    ContactLoss, ExclusionOrder, FailedProbe, HostExclusion, MovedWorkload, TypedRecord, VoteState,
};
use super::{ClusterNames, TimedRecord};

/// A state of the quorum that lasted so long was more than a change of the view.
const SETTLED_MS: i64 = 100;
/// A host that has no quorum for a shorter time changed its view, and nothing more: less than it takes to kill anything.
pub(crate) const MIN_QUORUM_OUTAGE_MS: i64 = 2_000;

/// A host that decides on a fence sooner after the loss has not waited.
const WAIT_MS: i64 = 2_000;

/// The facts of one incident.
pub(super) struct IncidentFacts<'a> {
    /// The host that it happened to.
    pub(super) host: &'a str,
    /// Its site.
    site: Option<String>,
    /// The workload, if it happened to one workload of the host.
    pub(super) workload: Option<&'a str>,
    /// The incident's records.
    pub(super) records: Vec<&'a TimedRecord>,
    /// All records, for what stood before and what came after.
    all: &'a [TimedRecord],
    /// The record that the incident began with, rather than a warning before it.
    began: Option<&'a TimedRecord>,
    before: Before<'a>,
}

/// The state before the incident, from earlier records.
#[derive(Default)]
struct Before<'a> {
    /// The alarms about the host that stood.
    alarms: Vec<TypedRecord<'a, Alarm>>,
    /// The host's probes that were not healthy.
    unhealthy_probes: BTreeMap<&'a str, &'a TimedRecord>,
    ran: WorkloadLocations<'a>,
}

impl<'a> IncidentFacts<'a> {
    pub(crate) fn new(all: &'a [TimedRecord], incident: &'a Incident, names: &ClusterNames) -> Self {
        let mut places = incident.record_indices.clone();
        places.sort_unstable();
        places.dedup();
        let moments: Vec<&TimedRecord> = places.iter().filter_map(|at| all.get(*at)).collect();
        let host = incident.host.as_str();
        let first = places.first().copied().unwrap_or(0);
        let workload = incident.workload.as_deref();
        let mut before = Before::of(all.get(..first).unwrap_or_default(), host, names);
        if workload.is_some() {
            // What troubled the host before may have nothing to do with the workload.
            (before.alarms, before.unhealthy_probes) = Default::default();
        }
        Self {
            host,
            site: names.site_by_host.get(host).cloned(),
            workload,
            records: moments,
            all,
            began: all.get(incident.start_index),
            before,
        }
    }

    /// The problems of the host when the incident began: alarms about it, and its failing probes.
    pub(crate) fn prior_problems(&self) -> impl Iterator<Item = &'a TimedRecord> {
        let alarms = self.before.alarms.iter().map(|alarm| alarm.timed);
        alarms.chain(self.before.unhealthy_probes.values().copied())
    }

    /// The incident's known events, oldest first.
    pub(crate) fn events(&self) -> impl DoubleEndedIterator<Item = (&'a TimedRecord, &'a Event)> {
        self.records.iter().filter_map(|moment| Some((*moment, moment.event.as_ref()?)))
    }

    /// The incident's records of one kind, oldest first.
    pub(super) fn records_of_kind<R: Record>(&self) -> impl DoubleEndedIterator<Item = TypedRecord<'a, R>> {
        self.records.iter().filter_map(|moment| TypedRecord::from_record(moment))
    }

    /// The first record of one kind in the journal of `writer`.
    pub(super) fn first_by<R: Record>(&self, writer: &str) -> Option<TypedRecord<'a, R>> {
        self.records_of_kind().find(|fact| fact.timed.writer() == writer)
    }

    /// Whether the writer is the host itself.
    pub(crate) fn is_own_record(&self, moment: &TimedRecord) -> bool {
        moment.writer() == self.host
    }

    /// The loss that was decided upon; without a decision, the first.
    pub(super) fn contact_loss(&self) -> Option<ContactLoss<'a>> {
        let decided = self.fence_decision().map(|decision| (decision.timed.writer(), decision.timed.time_ms));
        let losses = || {
            self.records_of_kind::<View>().filter_map(|view| {
                let lost = view.record.lost.iter().find(|lost| lost.incarnation.host == self.host)?;
                Some(ContactLoss { record: view.timed, silent_ms: clamp_span_ms(lost.silent_ms) })
            })
        };
        let by_decider = |loss: &ContactLoss<'_>| {
            decided.is_some_and(|(writer, ms)| loss.record.writer() == writer && loss.record.time_ms <= ms)
        };
        losses().rfind(by_decider).or(losses().next())
    }

    /// When the host was last reachable before it was dead. A host that was switched off by an operator was reachable until then.
    pub(super) fn last_reached_ms(&self) -> Option<i64> {
        let deaths = self.deaths().map(|dead| dead.timed.time_ms);
        let first =
            deaths.chain(self.records_of_kind::<Isolated>().map(|isolated| isolated.timed.time_ms)).min();
        let loss = self.contact_loss().filter(|loss| first.is_none_or(|end| loss.record.time_ms < end))?;
        Some(loss.record.time_ms - loss.silent_ms)
    }

    /// When it began.
    pub(super) fn began_ms(&self) -> i64 {
        self.began.or(self.records.first().copied()).map_or(0, |moment| moment.time_ms)
    }

    /// The first decision that led on: a later coordinator's only repeats it. An operator's order counts before any other.
    pub(super) fn fence_decision(&self) -> Option<TypedRecord<'a, FenceDecided>> {
        self.records_of_kind().find(TypedRecord::is_by_operator).or(self.records_of_kind().next())
    }

    /// The host that has waited for this one before it decided to fence it, and for how long it had a quorum meanwhile.
    pub(super) fn wait_before_fence(&self) -> Option<(&'a str, i64)> {
        let decision = self
            .fence_decision()
            .filter(|one| matches!(one.reason, Some(FenceReason::Unreachable { .. })))?;
        let (at, lost_ms) = (decision.timed, self.contact_loss()?.record.time_ms);
        let quorums = self
            .records_of_kind::<Quorum>()
            .filter(|one| one.timed.writer() == at.writer() && one.timed.time_ms < at.time_ms);
        let mut from_ms = Some(lost_ms);
        for quorum in quorums {
            from_ms = quorum.quorate.then(|| from_ms.unwrap_or(quorum.timed.time_ms.max(lost_ms)));
        }
        let waited_ms = at.time_ms - from_ms?;
        (waited_ms >= WAIT_MS && self.alarm(AlarmCode::FencingSuspended).is_none())
            .then(|| (at.writer(), waited_ms))
    }

    /// The proof of death: the record of the host that proved it, or else of one that was told.
    pub(super) fn death_proof(&self) -> Option<TypedRecord<'a, Dead>> {
        let is_told =
            |dead: &TypedRecord<'_, Dead>| matches!(dead.basis, Some(ProofBasis::ReportedByPeer { .. }));
        self.deaths().find(|dead| !is_told(dead)).or(self.deaths().next())
    }

    /// The death of a host that had lost this one belongs to the incident too, and is not this host's own.
    fn deaths(&self) -> impl Iterator<Item = TypedRecord<'a, Dead>> {
        self.records_of_kind::<Dead>().filter(|dead| dead.victim.host == self.host)
    }

    /// The proof that it was cut off.
    pub(super) fn isolation_proof(&self) -> Option<TypedRecord<'a, Isolated>> {
        self.records_of_kind().next()
    }

    /// The votes of a writer at that time.
    pub(crate) fn votes(&self, writer: &str, until: &TimedRecord) -> Option<VoteState<'a>> {
        // A host may lose its quorum in the same millisecond in which it used it: then the order of its records tells.
        let later = |moment: &TimedRecord| {
            let after = until.writer() == writer && moment.line.number > until.line.number;
            moment.time_ms > until.time_ms || (moment.time_ms == until.time_ms && after)
        };
        let mut before = self.all.iter().rev().filter(|moment| moment.writer() == writer && !later(moment));
        before.find_map(|moment| match &moment.event {
            Some(Event::Quorum(quorum)) => Some(VoteState::Counted(quorum)),
            // The votes of an earlier life of that host do not count.
            Some(Event::Started(Started { resumed: false, .. })) => Some(VoteState::JustStarted),
            Some(_) | None => None,
        })
    }

    /// Whether the writer of a record was the coordinator, as far as its journal tells. That is the first host of its view.
    pub(super) fn is_by_coordinator(&self, record: &TimedRecord) -> bool {
        let before = self.all.iter().take_while(|moment| !std::ptr::eq(*moment, record));
        let views = before
            .filter(|moment| moment.writer() == record.writer())
            .filter_map(TypedRecord::<View>::from_record);
        let first = views.last().and_then(|view| view.record.view.first());
        first.is_none_or(|first| first.host == record.writer())
    }

    /// The votes of the writer between two instants that lasted: in a change of the view it has no quorum for an instant.
    pub(super) fn settled_votes(&self, writer: &str, from: i64, until: i64) -> Option<VoteState<'a>> {
        let all = self.all.iter().filter_map(TypedRecord::<Quorum>::from_record);
        let quorums: Vec<_> =
            all.filter(|quorum| quorum.timed.writer() == writer && quorum.timed.time_ms >= from).collect();
        let ends = quorums.iter().skip(1).map(|next| next.timed.time_ms).chain([i64::MAX]);
        let lasting = quorums.iter().zip(ends).filter(|(quorum, end)| {
            quorum.timed.time_ms <= until && end.saturating_sub(quorum.timed.time_ms) >= SETTLED_MS
        });
        lasting.last().map(|(quorum, _)| VoteState::Counted(quorum.record))
    }

    /// When the host itself had no quorum for a while, and when it had one again.
    pub(crate) fn quorum_outage(&self) -> Option<(&'a TimedRecord, Option<i64>)> {
        let mut since: Option<&TimedRecord> = None;
        let mut restart = RestartTracker::default();
        let own =
            self.records.iter().filter(|at| self.is_own_record(at) && !restart.explains_quorum_loss(at));
        for TypedRecord { timed: at, record } in own.filter_map(|at| TypedRecord::<Quorum>::from_record(at)) {
            if !record.quorate {
                since.get_or_insert(at);
            } else if let Some(from) =
                since.take().filter(|from| at.time_ms - from.time_ms >= MIN_QUORUM_OUTAGE_MS)
            {
                return Some((from, Some(at.time_ms)));
            }
        }
        let now = self.all.last()?.time_ms;
        since.filter(|from| now - from.time_ms >= MIN_QUORUM_OUTAGE_MS).map(|from| (from, None))
    }

    /// Its own reboot.
    pub(super) fn reboot(&self) -> Option<TypedRecord<'a, Reboots>> {
        self.first_by(self.host)
    }

    /// That a host ended its own workloads.
    pub(super) fn self_fence(&self, writer: &str) -> Option<TypedRecord<'a, SelfFenced>> {
        self.first_by(writer)
    }

    /// That it leaves, by its own record.
    pub(super) fn departure(&self) -> Option<TypedRecord<'a, Left>> {
        self.first_by(self.host)
    }

    /// The first workload that it gave away, why, and whether an operator drained it.
    pub(crate) fn first_drained_workload(&self) -> Option<(&'a TimedRecord, &'a str, bool)> {
        self.records_of_kind::<Workload>().filter(|workload| self.is_own_record(workload.timed)).find_map(
            |workload| match &workload.record.reason {
                Some(WorkloadChangeReason::Evacuated { reason: why, drained }) => {
                    Some((workload.timed, why.as_str(), *drained))
                }
                _ => None,
            },
        )
    }

    /// The last probe of it that failed.
    pub(super) fn failed_probe(&self) -> Option<FailedProbe<'a>> {
        let is_failed = |probe: &TypedRecord<'_, Probe>| {
            self.is_own_record(probe.timed) && probe.verdict == ProbeVerdict::Failed
        };
        let TypedRecord { timed: at, record: Probe { probe, reason: why, .. } } =
            self.records_of_kind().rfind(is_failed)?;
        let later = self.all.iter().skip_while(|moment| !std::ptr::eq(*moment, at)).skip(1);
        let until = later.filter(|moment| self.is_own_record(moment)).find(|moment| match &moment.event {
            Some(Event::Probe(other)) => other.probe == *probe,
            Some(Event::Started(_)) => true,
            _ => false,
        });
        Some(FailedProbe { record: at, probe, reason: why, ended_by: until })
    }

    /// The last record of its earlier life, and the first of the new one.
    pub(crate) fn incarnation_change(&self) -> Option<(&'a TimedRecord, &'a TimedRecord)> {
        let is_new =
            |started: &TypedRecord<'_, Started>| self.is_own_record(started.timed) && !started.resumed;
        let began = self.records_of_kind().find(is_new)?.timed;
        let before =
            self.all.iter().filter(|moment| moment.writer() == self.host && moment.time_ms <= began.time_ms);
        Some((before.rev().find(|moment| moment.line.incarnation != began.line.incarnation)?, began))
    }

    /// Whether a device was told to switch off, rather than only read.
    pub(super) fn was_ordered_off(&self) -> bool {
        self.records_of_kind::<OrderIntended>().any(|order| order.command == DeviceCommand::Off)
    }

    /// The last answer of a device to an order to switch off.
    pub(super) fn last_off_answer(&self) -> Option<&'a OrderAnswered> {
        self.records_of_kind::<OrderAnswered>()
            .rfind(|answer| answer.command == DeviceCommand::Off)
            .map(|answer| answer.record)
    }

    /// How often its devices came to no proof, and what they said last.
    pub(super) fn fence_failures(&self) -> Option<(usize, &'a FenceFailed)> {
        Some((self.records_of_kind::<FenceFailed>().count(), self.records_of_kind().next_back()?.record))
    }

    /// The first order after `from` that lets the host return, however long after the incident.
    pub(crate) fn unfence_order(&self, from: &TimedRecord) -> Option<TypedRecord<'a, Operator>> {
        let after = self
            .all
            .iter()
            .filter(|moment| moment.time_ms >= from.time_ms)
            .filter_map(TypedRecord::<Operator>::from_record);
        let mut orders = after.filter(|order| order.subject.host.as_deref() == Some(self.host));
        orders.find(|order| order.is_granted(OrderKind::Unfence))
    }

    /// The operator's order that kept workloads away from the host at that time.
    pub(super) fn exclusion_order(
        &self,
        kept_out: HostExclusion,
        at: &TimedRecord,
    ) -> Option<ExclusionOrder<'a>> {
        ExclusionOrder::find(self.all, self.host, self.site.as_deref(), kept_out, at)
    }

    /// Whether an operator's order is known only from another host.
    pub(super) fn is_order_second_hand(&self) -> bool {
        let reported = |change: TypedRecord<'_, AdminChange>| {
            let ordered = [HostExclusion::Drained, HostExclusion::InMaintenance]
                .map(|kept_out| self.exclusion_order(kept_out, change.timed));
            ordered.iter().flatten().any(|order| matches!(order, ExclusionOrder::ReportedByPeer(_)))
        };
        self.records_of_kind::<AdminChange>().any(reported)
    }

    /// An alarm that the host has not come back since the incident, which may have been raised long after it.
    pub(super) fn absence_alarm(&self) -> Option<TypedRecord<'a, Alarm>> {
        let codes = [AlarmCode::HostNotBack, AlarmCode::HostStaysOff, AlarmCode::PowerNotRestored].map(Some);
        let last = *self.records.last()?;
        let is_back = |moment: &&TimedRecord| {
            let joined =
                |one: TypedRecord<'_, Electorate>| one.joined.iter().any(|who| who.host == self.host);
            TypedRecord::from_record(moment).is_some_and(joined)
                || (self.is_own_record(moment) && TypedRecord::<Admitted>::from_record(moment).is_some())
        };
        let later = self.all.iter().skip_while(|moment| !std::ptr::eq(*moment, last)).skip(1);
        let alarms =
            later.take_while(|moment| !is_back(moment)).filter_map(TypedRecord::<Alarm>::from_record);
        let mut about = alarms.filter(|alarm| alarm.subject.host.as_deref() == Some(self.host));
        about.find(|alarm| codes.contains(&alarm.code) && self.is_still_active(alarm))
    }

    /// An alarm of this kind: the first that was raised, or one about the host that stood before.
    pub(super) fn alarm(&self, code: AlarmCode) -> Option<TypedRecord<'a, Alarm>> {
        self.records_of_kind()
            .chain(self.before.alarms.iter().copied())
            .find(|alarm| alarm.code == Some(code))
    }

    /// The alarm that a whole site was unreachable: the host's own, or in the host's journal the other one.
    pub(super) fn lost_site_alarm(&self) -> Option<TypedRecord<'a, Alarm>> {
        let is_meant = |alarm: &TypedRecord<'_, Alarm>| {
            self.is_own_record(alarm.timed) || alarm.subject.site == self.site
        };
        self.records_of_kind().filter(is_meant).find(|alarm| alarm.code == Some(AlarmCode::SiteLost))
    }

    /// Whether it still stands when the records end, which may be long after the incident.
    pub(super) fn is_still_active(&self, alarm: &TypedRecord<'_, Alarm>) -> bool {
        alarm.is_still_active(self.all)
    }

    /// Where its workloads went: those that other hosts started after `from`, or were to start.
    pub(super) fn moved_workloads(&self, from: i64) -> Vec<MovedWorkload<'a>> {
        let mut moved: Vec<MovedWorkload<'a>> = Vec::new();
        let mut known: BTreeMap<&str, usize> = BTreeMap::new();
        let mut ran = self.before.ran.clone();
        let is_reload =
            |at: &&TimedRecord| at.time_ms > from && matches!(at.event, Some(Event::Configuration(_)));
        let reloaded_ms = self.all.iter().find(is_reload).map_or(i64::MAX, |at| at.time_ms);
        let mut ended_elsewhere = BTreeSet::new();
        for (at, event) in self.events() {
            if at.time_ms >= from && !self.is_own_record(at) {
                ended_elsewhere.extend(independently_stopped_workload(event));
            }
            let Some((name, on, runs)) = placement(at, event).filter(|_| at.time_ms >= from) else {
                ran.update(at, event);
                continue;
            };
            match known.get(name).and_then(|place| moved.get_mut(*place)) {
                // Where it ran first is what the incident led to; where it went later is another story.
                Some(one) if one.running_since_ms.is_some() => {}
                Some(one) => (one.host, one.running_since_ms) = (on, runs),
                None if ended_elsewhere.contains(name) => {}
                // It may have been added since.
                None if at.time_ms >= reloaded_ms && !ran.knows_location_of(name) => {}
                // A workload that ran on another host has not moved because of this incident.
                None if on != self.host && ran.may_have_been_on(name, self.host, from) => {
                    known.insert(name, moved.len());
                    moved.push(MovedWorkload { workload: name, host: on, running_since_ms: runs });
                }
                None => {}
            }
            ran.update(at, event);
        }
        moved
    }

    /// Whether the records tell where this workload was before the incident.
    pub(super) fn knows_location_of(&self, workload: &str) -> bool {
        self.before.ran.knows_location_of(workload)
    }

    /// The workloads that the incident has taken from the host.
    pub(super) fn displaced_workloads(&self) -> Vec<MovedWorkload<'a>> {
        self.moved_workloads(self.last_reached_ms().unwrap_or(self.began_ms()))
    }

    /// Leaves out what happens to workloads after the failover from a lost host, such as a failback, or the failover from another host.
    pub(super) fn trim_after_failover(&mut self) {
        let (Some(death), Some(_)) = (self.death_proof(), self.last_reached_ms()) else { return };
        let displaced = self.displaced_workloads();
        let end_ms =
            displaced.iter().filter_map(|one| one.running_since_ms).fold(death.timed.time_ms, i64::max);
        let waits =
            |name: &str| displaced.iter().any(|one| one.workload == name && one.running_since_ms.is_none());
        self.records.retain(|moment| match &moment.event {
            _ if moment.time_ms <= end_ms => true,
            Some(Event::Replicas(copies)) if copies.host == self.host => true,
            Some(Event::DataLoss(_)) | None => true,
            Some(Event::Desired(_)) => false,
            Some(event) => event.workload().is_none_or(|workload| waits(&workload.name)),
        });
    }

    /// The places of the incident's records among all records.
    pub(super) fn record_indices(&self) -> Vec<usize> {
        self.records.iter().filter_map(|moment| self.all.element_offset(moment)).collect()
    }

    /// The hosts that this host had lost by then.
    pub(crate) fn lost_hosts(&self, until: &TimedRecord) -> Vec<&'a str> {
        let views = self
            .records_of_kind::<View>()
            .filter(|view| self.is_own_record(view.timed) && view.timed.time_ms <= until.time_ms);
        let lost = views.flat_map(|view| &view.record.lost);
        let mut lost: Vec<&str> = lost.map(|lost| lost.incarnation.host.as_str()).collect();
        lost.sort_unstable();
        lost.dedup();
        lost
    }
}

impl<'a> Before<'a> {
    fn of(records: &'a [TimedRecord], host: &str, names: &ClusterNames) -> Self {
        let Self { mut alarms, mut unhealthy_probes, mut ran } = Self::default();
        for (at, event) in records.iter().filter_map(|moment| Some((moment, moment.event.as_ref()?))) {
            let own = at.writer() == host;
            ran.update(at, event);
            match event {
                Event::Alarm(alarm) if subject_host(&alarm.subject, &names.host_by_device) == Some(host) => {
                    alarms.push(TypedRecord { timed: at, record: alarm });
                }
                Event::AlarmCleared(_) | Event::Started(_) => alarms.retain(|alarm| !alarm.is_ended_by(at)),
                Event::Probe(probe) if own => match probe.verdict {
                    ProbeVerdict::Failed | ProbeVerdict::Degraded => {
                        unhealthy_probes.insert(&probe.probe, at);
                    }
                    // That one is healthy after nothing was known of it is not on record.
                    ProbeVerdict::Healthy | ProbeVerdict::Unknown => {
                        unhealthy_probes.remove(probe.probe.as_str());
                    }
                },
                _ => {}
            }
        }
        Self { alarms, unhealthy_probes, ran }
    }
}
