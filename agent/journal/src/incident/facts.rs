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

use super::clocks::span_ms;
use super::extent::{Incident, Restart, host_of};
use super::fact::{Fact, FailedProbe, HostOrder, KeptOut, Loss, Moved, Votes};
use super::places::{Places, ends_for_its_own_reason, placed};
use super::{Moment, Names};

/// A state of the quorum that lasted so long was more than a change of the view.
const SETTLED_MS: i64 = 100;
/// A host that has no quorum for a shorter time changed its view, and nothing more: less than it takes to kill anything.
pub(crate) const OUTAGE_MS: i64 = 2_000;

/// A host that decides on a fence sooner after the loss has not waited.
const WAIT_MS: i64 = 2_000;

/// The facts of one incident.
pub(super) struct Facts<'a> {
    /// The host that it happened to.
    pub(super) host: &'a str,
    /// Its site.
    site: Option<String>,
    /// The workload, if it happened to one workload of the host.
    pub(super) workload: Option<&'a str>,
    /// The incident's records.
    pub(super) moments: Vec<&'a Moment>,
    /// All records, for what stood before and what came after.
    all: &'a [Moment],
    /// The record that the incident began with, rather than a warning before it.
    began: Option<&'a Moment>,
    before: Before<'a>,
}

/// The state before the incident, from earlier records.
#[derive(Default)]
struct Before<'a> {
    /// The alarms about the host that stood.
    alarms: Vec<Fact<'a, Alarm>>,
    /// The host's probes that were not healthy.
    unhealthy_probes: BTreeMap<&'a str, &'a Moment>,
    ran: Places<'a>,
}

impl<'a> Facts<'a> {
    pub(crate) fn of(all: &'a [Moment], incident: &'a Incident, names: &Names) -> Self {
        let mut places = incident.moments.clone();
        places.sort_unstable();
        places.dedup();
        let moments: Vec<&Moment> = places.iter().filter_map(|at| all.get(*at)).collect();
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
            site: names.sites.get(host).cloned(),
            workload,
            moments,
            all,
            began: all.get(incident.began),
            before,
        }
    }

    /// The problems of the host when the incident began: alarms about it, and its failing probes.
    pub(crate) fn stood(&self) -> impl Iterator<Item = &'a Moment> {
        let alarms = self.before.alarms.iter().map(|alarm| alarm.at);
        alarms.chain(self.before.unhealthy_probes.values().copied())
    }

    /// The incident's known events, oldest first.
    pub(crate) fn events(&self) -> impl DoubleEndedIterator<Item = (&'a Moment, &'a Event)> {
        self.moments.iter().filter_map(|moment| Some((*moment, moment.event.as_ref()?)))
    }

    /// The incident's records of one kind, oldest first.
    pub(super) fn each<R: Record>(&self) -> impl DoubleEndedIterator<Item = Fact<'a, R>> {
        self.moments.iter().filter_map(|moment| Fact::of(moment))
    }

    /// The first record of one kind in the journal of `writer`.
    pub(super) fn first_by<R: Record>(&self, writer: &str) -> Option<Fact<'a, R>> {
        self.each().find(|fact| fact.at.writer() == writer)
    }

    /// Whether the writer is the host itself.
    pub(crate) fn own(&self, moment: &Moment) -> bool {
        moment.writer() == self.host
    }

    /// The loss that was decided upon; without a decision, the first.
    pub(super) fn loss(&self) -> Option<Loss<'a>> {
        let decided = self.decision().map(|decision| (decision.at.writer(), decision.at.ms));
        let losses = || {
            self.each::<View>().filter_map(|view| {
                let lost = view.record.lost.iter().find(|lost| lost.incarnation.host == self.host)?;
                Some(Loss { at: view.at, silent_ms: span_ms(lost.silent_ms) })
            })
        };
        let by_decider = |loss: &Loss<'_>| {
            decided.is_some_and(|(writer, ms)| loss.at.writer() == writer && loss.at.ms <= ms)
        };
        losses().rfind(by_decider).or(losses().next())
    }

    /// When the host was last reachable before it was dead. A host that was switched off by an operator was reachable until then.
    pub(super) fn last_reached_ms(&self) -> Option<i64> {
        let deaths = self.deaths().map(|dead| dead.at.ms);
        let first = deaths.chain(self.each::<Isolated>().map(|isolated| isolated.at.ms)).min();
        let loss = self.loss().filter(|loss| first.is_none_or(|end| loss.at.ms < end))?;
        Some(loss.at.ms - loss.silent_ms)
    }

    /// When it began.
    pub(super) fn began_ms(&self) -> i64 {
        self.began.or(self.moments.first().copied()).map_or(0, |moment| moment.ms)
    }

    /// The first decision that led on: a later coordinator's only repeats it. An operator's order counts before any other.
    pub(super) fn decision(&self) -> Option<Fact<'a, FenceDecided>> {
        self.each().find(Fact::is_by_operator).or(self.each().next())
    }

    /// The host that has waited for this one before it decided to fence it, and for how long it had a quorum meanwhile.
    pub(super) fn wait(&self) -> Option<(&'a str, i64)> {
        let decision =
            self.decision().filter(|one| matches!(one.reason, Some(FenceReason::Unreachable { .. })))?;
        let (at, lost_ms) = (decision.at, self.loss()?.at.ms);
        let quorums = self.each::<Quorum>().filter(|one| one.at.writer() == at.writer() && one.at.ms < at.ms);
        let mut from_ms = Some(lost_ms);
        for quorum in quorums {
            from_ms = quorum.quorate.then(|| from_ms.unwrap_or(quorum.at.ms.max(lost_ms)));
        }
        let waited_ms = at.ms - from_ms?;
        (waited_ms >= WAIT_MS && self.alarm(AlarmCode::FencingSuspended).is_none())
            .then(|| (at.writer(), waited_ms))
    }

    /// The proof of death: the record of the host that proved it, or else of one that was told.
    pub(super) fn death(&self) -> Option<Fact<'a, Dead>> {
        let is_told = |dead: &Fact<'_, Dead>| matches!(dead.basis, Some(ProofBasis::ReportedByPeer { .. }));
        self.deaths().find(|dead| !is_told(dead)).or(self.deaths().next())
    }

    /// The death of a host that had lost this one belongs to the incident too, and is not this host's own.
    fn deaths(&self) -> impl Iterator<Item = Fact<'a, Dead>> {
        self.each::<Dead>().filter(|dead| dead.victim.host == self.host)
    }

    /// The proof that it was cut off.
    pub(super) fn isolation(&self) -> Option<Fact<'a, Isolated>> {
        self.each().next()
    }

    /// The votes of a writer at that time.
    pub(crate) fn votes(&self, writer: &str, until: &Moment) -> Option<Votes<'a>> {
        // A host may lose its quorum in the same millisecond in which it used it: then the order of its records tells.
        let later = |moment: &Moment| {
            let after = until.writer() == writer && moment.entry.n > until.entry.n;
            moment.ms > until.ms || (moment.ms == until.ms && after)
        };
        let mut before = self.all.iter().rev().filter(|moment| moment.writer() == writer && !later(moment));
        before.find_map(|moment| match &moment.event {
            Some(Event::Quorum(quorum)) => Some(Votes::Counted(quorum)),
            // The votes of an earlier life of that host do not count.
            Some(Event::Started(Started { resumed: false, .. })) => Some(Votes::Started),
            Some(_) | None => None,
        })
    }

    /// Whether the writer of a record was the coordinator, as far as its journal tells. That is the first host of its view.
    pub(super) fn is_by_coordinator(&self, record: &Moment) -> bool {
        let before = self.all.iter().take_while(|moment| !std::ptr::eq(*moment, record));
        let views = before.filter(|moment| moment.writer() == record.writer()).filter_map(Fact::<View>::of);
        let first = views.last().and_then(|view| view.record.view.first());
        first.is_none_or(|first| first.host == record.writer())
    }

    /// The votes of the writer between two instants that lasted: in a change of the view it has no quorum for an instant.
    pub(super) fn settled_votes(&self, writer: &str, from: i64, until: i64) -> Option<Votes<'a>> {
        let all = self.all.iter().filter_map(Fact::<Quorum>::of);
        let quorums: Vec<_> =
            all.filter(|quorum| quorum.at.writer() == writer && quorum.at.ms >= from).collect();
        let ends = quorums.iter().skip(1).map(|next| next.at.ms).chain([i64::MAX]);
        let lasting = quorums
            .iter()
            .zip(ends)
            .filter(|(quorum, end)| quorum.at.ms <= until && end.saturating_sub(quorum.at.ms) >= SETTLED_MS);
        lasting.last().map(|(quorum, _)| Votes::Counted(quorum.record))
    }

    /// When the host itself had no quorum for a while, and when it had one again.
    pub(crate) fn outage(&self) -> Option<(&'a Moment, Option<i64>)> {
        let mut since: Option<&Moment> = None;
        let mut restart = Restart::default();
        let own = self.moments.iter().filter(|at| self.own(at) && !restart.explains(at));
        for Fact { at, record } in own.filter_map(|at| Fact::<Quorum>::of(at)) {
            if !record.quorate {
                since.get_or_insert(at);
            } else if let Some(from) = since.take().filter(|from| at.ms - from.ms >= OUTAGE_MS) {
                return Some((from, Some(at.ms)));
            }
        }
        let now = self.all.last()?.ms;
        since.filter(|from| now - from.ms >= OUTAGE_MS).map(|from| (from, None))
    }

    /// Its own reboot.
    pub(super) fn reboot(&self) -> Option<Fact<'a, Reboots>> {
        self.first_by(self.host)
    }

    /// That a host ended its own workloads.
    pub(super) fn self_fenced(&self, writer: &str) -> Option<Fact<'a, SelfFenced>> {
        self.first_by(writer)
    }

    /// That it leaves, by its own record.
    pub(super) fn leave(&self) -> Option<Fact<'a, Left>> {
        self.first_by(self.host)
    }

    /// The first workload that it gave away, why, and whether an operator drained it.
    pub(crate) fn drain(&self) -> Option<(&'a Moment, &'a str, bool)> {
        self.each::<Workload>().filter(|workload| self.own(workload.at)).find_map(|workload| match &workload
            .record
            .reason
        {
            Some(WorkloadChangeReason::Evacuated { reason: why, drained }) => {
                Some((workload.at, why.as_str(), *drained))
            }
            _ => None,
        })
    }

    /// The last probe of it that failed.
    pub(super) fn failed_probe(&self) -> Option<FailedProbe<'a>> {
        let is_failed = |probe: &Fact<'_, Probe>| self.own(probe.at) && probe.verdict == ProbeVerdict::Failed;
        let Fact { at, record: Probe { probe, reason: why, .. } } = self.each().rfind(is_failed)?;
        let later = self.all.iter().skip_while(|moment| !std::ptr::eq(*moment, at)).skip(1);
        let until = later.filter(|moment| self.own(moment)).find(|moment| match &moment.event {
            Some(Event::Probe(other)) => other.probe == *probe,
            Some(Event::Started(_)) => true,
            _ => false,
        });
        Some(FailedProbe { at, probe, why, until })
    }

    /// The last record of its earlier life, and the first of the new one.
    pub(crate) fn began_anew(&self) -> Option<(&'a Moment, &'a Moment)> {
        let is_new = |started: &Fact<'_, Started>| self.own(started.at) && !started.resumed;
        let began = self.each().find(is_new)?.at;
        let before = self.all.iter().filter(|moment| moment.writer() == self.host && moment.ms <= began.ms);
        Some((before.rev().find(|moment| moment.entry.life != began.entry.life)?, began))
    }

    /// Whether a device was told to switch off, rather than only read.
    pub(super) fn ordered_off(&self) -> bool {
        self.each::<OrderIntended>().any(|order| order.command == DeviceCommand::Off)
    }

    /// The last answer of a device to an order to switch off.
    pub(super) fn answered_off(&self) -> Option<&'a OrderAnswered> {
        self.each::<OrderAnswered>()
            .rfind(|answer| answer.command == DeviceCommand::Off)
            .map(|answer| answer.record)
    }

    /// How often its devices came to no proof, and what they said last.
    pub(super) fn failures(&self) -> Option<(usize, &'a FenceFailed)> {
        Some((self.each::<FenceFailed>().count(), self.each().next_back()?.record))
    }

    /// The first order after `from` that lets the host return, however long after the incident.
    pub(crate) fn let_return(&self, from: &Moment) -> Option<Fact<'a, Operator>> {
        let after = self.all.iter().filter(|moment| moment.ms >= from.ms).filter_map(Fact::<Operator>::of);
        let mut orders = after.filter(|order| order.subject.host.as_deref() == Some(self.host));
        orders.find(|order| order.is_granted(OrderKind::Unfence))
    }

    /// The operator's order that kept workloads away from the host at that time.
    pub(super) fn ordered(&self, kept_out: KeptOut, at: &Moment) -> Option<HostOrder<'a>> {
        HostOrder::find(self.all, self.host, self.site.as_deref(), kept_out, at)
    }

    /// Whether an operator's order is known only from another host.
    pub(super) fn is_hearsay(&self) -> bool {
        let reported = |change: Fact<'_, AdminChange>| {
            let ordered =
                [KeptOut::Drained, KeptOut::InMaintenance].map(|kept_out| self.ordered(kept_out, change.at));
            ordered.iter().flatten().any(|order| matches!(order, HostOrder::Reported(_)))
        };
        self.each::<AdminChange>().any(reported)
    }

    /// An alarm that the host has not come back since the incident, which may have been raised long after it.
    pub(super) fn stays_away(&self) -> Option<Fact<'a, Alarm>> {
        let codes = [AlarmCode::HostNotBack, AlarmCode::HostStaysOff, AlarmCode::PowerNotRestored].map(Some);
        let last = *self.moments.last()?;
        let is_back = |moment: &&Moment| {
            let joined = |one: Fact<'_, Electorate>| one.joined.iter().any(|who| who.host == self.host);
            Fact::of(moment).is_some_and(joined)
                || (self.own(moment) && Fact::<Admitted>::of(moment).is_some())
        };
        let later = self.all.iter().skip_while(|moment| !std::ptr::eq(*moment, last)).skip(1);
        let alarms = later.take_while(|moment| !is_back(moment)).filter_map(Fact::<Alarm>::of);
        let mut about = alarms.filter(|alarm| alarm.subject.host.as_deref() == Some(self.host));
        about.find(|alarm| codes.contains(&alarm.code) && self.stands(alarm))
    }

    /// An alarm of this kind: the first that was raised, or one about the host that stood before.
    pub(super) fn alarm(&self, code: AlarmCode) -> Option<Fact<'a, Alarm>> {
        self.each().chain(self.before.alarms.iter().copied()).find(|alarm| alarm.code == Some(code))
    }

    /// The alarm that a whole site was unreachable: the host's own, or in the host's journal the other one.
    pub(super) fn lost_site(&self) -> Option<Fact<'a, Alarm>> {
        let is_meant = |alarm: &Fact<'_, Alarm>| self.own(alarm.at) || alarm.subject.site == self.site;
        self.each().filter(is_meant).find(|alarm| alarm.code == Some(AlarmCode::SiteLost))
    }

    /// Whether it still stands when the records end, which may be long after the incident.
    pub(super) fn stands(&self, alarm: &Fact<'_, Alarm>) -> bool {
        alarm.stands(self.all)
    }

    /// Where its workloads went: those that other hosts started after `from`, or were to start.
    pub(super) fn moved(&self, from: i64) -> Vec<Moved<'a>> {
        let mut moved: Vec<Moved<'a>> = Vec::new();
        let mut known: BTreeMap<&str, usize> = BTreeMap::new();
        let mut ran = self.before.ran.clone();
        let is_reload = |at: &&Moment| at.ms > from && matches!(at.event, Some(Event::Configuration(_)));
        let reloaded_ms = self.all.iter().find(is_reload).map_or(i64::MAX, |at| at.ms);
        let mut ended_elsewhere = BTreeSet::new();
        for (at, event) in self.events() {
            if at.ms >= from && !self.own(at) {
                ended_elsewhere.extend(ends_for_its_own_reason(event));
            }
            let Some((name, on, runs)) = placed(at, event).filter(|_| at.ms >= from) else {
                ran.note(at, event);
                continue;
            };
            match known.get(name).and_then(|place| moved.get_mut(*place)) {
                // Where it ran first is what the incident led to; where it went later is another story.
                Some(one) if one.runs.is_some() => {}
                Some(one) => (one.on, one.runs) = (on, runs),
                None if ended_elsewhere.contains(name) => {}
                // It may have been added since.
                None if at.ms >= reloaded_ms && !ran.knows(name) => {}
                // A workload that ran on another host has not moved because of this incident.
                None if on != self.host && ran.may_have_been(name, self.host, from) => {
                    known.insert(name, moved.len());
                    moved.push(Moved { workload: name, on, runs });
                }
                None => {}
            }
            ran.note(at, event);
        }
        moved
    }

    /// Whether the records tell where this workload was before the incident.
    pub(super) fn knows_place_of(&self, workload: &str) -> bool {
        self.before.ran.knows(workload)
    }

    /// The workloads that the incident has taken from the host.
    pub(super) fn displaced(&self) -> Vec<Moved<'a>> {
        self.moved(self.last_reached_ms().unwrap_or(self.began_ms()))
    }

    /// Leaves out what happens to workloads after the failover from a lost host, such as a failback, or the failover from another host.
    pub(super) fn end_with_failover(&mut self) {
        let (Some(death), Some(_)) = (self.death(), self.last_reached_ms()) else { return };
        let displaced = self.displaced();
        let end_ms = displaced.iter().filter_map(|one| one.runs).fold(death.at.ms, i64::max);
        let waits = |name: &str| displaced.iter().any(|one| one.workload == name && one.runs.is_none());
        self.moments.retain(|moment| match &moment.event {
            _ if moment.ms <= end_ms => true,
            Some(Event::Replicas(copies)) if copies.host == self.host => true,
            Some(Event::DataLoss(_)) | None => true,
            Some(Event::Desired(_)) => false,
            Some(event) => event.workload().is_none_or(|workload| waits(&workload.name)),
        });
    }

    /// The places of the incident's records among all records.
    pub(super) fn places(&self) -> Vec<usize> {
        self.moments.iter().filter_map(|moment| self.all.element_offset(moment)).collect()
    }

    /// The hosts that this host had lost by then.
    pub(crate) fn had_lost(&self, until: &Moment) -> Vec<&'a str> {
        let views = self.each::<View>().filter(|view| self.own(view.at) && view.at.ms <= until.ms);
        let lost = views.flat_map(|view| &view.record.lost);
        let mut lost: Vec<&str> = lost.map(|lost| lost.incarnation.host.as_str()).collect();
        lost.sort_unstable();
        lost.dedup();
        lost
    }
}

impl<'a> Before<'a> {
    fn of(records: &'a [Moment], host: &str, names: &Names) -> Self {
        let Self { mut alarms, mut unhealthy_probes, mut ran } = Self::default();
        for (at, event) in records.iter().filter_map(|moment| Some((moment, moment.event.as_ref()?))) {
            let own = at.writer() == host;
            ran.note(at, event);
            match event {
                Event::Alarm(alarm) if host_of(&alarm.subject, &names.devices) == Some(host) => {
                    alarms.push(Fact { at, record: alarm });
                }
                Event::AlarmCleared(_) | Event::Started(_) => alarms.retain(|alarm| !alarm.ends_with(at)),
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
