//! The reason for a change of a workload: an order, a fault of the workload, or what happened to its host.

use palisade_core::record::{
    Admitted, Alarm, AlarmCode, Desired, Founded, Left, Operator, Placed, Workload, WorkloadChangeReason,
    WorkloadState,
};

use super::super::extent::{AFTERMATH_MS, Incident};
use super::super::fact::{Fact, HostOrder, KeptOut};
use super::super::facts::Facts;
use super::super::words::workload as words;
use super::super::{Cause, Moment, cause};
use super::Search;
use super::course::{Course, Now};

/// Why the workload changed.
pub(super) enum Reason<'a> {
    /// An operator's order about the workload.
    Order(Fact<'a, Operator>),
    /// An operator's order about the workload, of which only another host's word is at hand.
    Wanted(Fact<'a, Desired>),
    /// The workload failed, so often in a row.
    Failed { count: usize, last: Fact<'a, Workload> },
    /// A live migration without an order to the agents, for example by `virsh`.
    ByHand,
    /// Its host could not serve or left, with the operator's order behind that.
    GivenAway { why: String, order: Option<HostOrder<'a>> },
    /// An alarm about the workload. `host`: the lost host for which it waits. `lacks`: what happened to the storages and workloads that it
    /// needs.
    Alarm { alarm: Fact<'a, Alarm>, host: Option<Box<Behind>>, lacks: Vec<String> },
    /// What happened to its host.
    Host(Box<Behind>),
    /// No record tells. `first`: the cluster had just formed, and starts its workloads.
    Unknown { first: bool },
}

/// What happened to a host, and how that is told.
pub(super) struct Behind {
    pub(super) incident: Incident,
    pub(super) cause: Cause,
    pub(super) headline: String,
}

impl Reason<'_> {
    pub(super) fn host(&self) -> Option<&Behind> {
        match self {
            Self::Host(host) | Self::Alarm { host: Some(host), .. } => Some(host),
            Self::Alarm { host: None, .. }
            | Self::Order(_)
            | Self::Wanted(_)
            | Self::Failed { .. }
            | Self::ByHand
            | Self::GivenAway { .. }
            | Self::Unknown { .. } => None,
        }
    }

    /// Whether the journal of another host may say more.
    pub(super) fn is_open(&self) -> bool {
        match self {
            Self::Wanted(_) | Self::Unknown { first: false } => true,
            Self::GivenAway { order, .. } => matches!(order, Some(HostOrder::Reported(_))),
            Self::Host(host) => host.cause.is_open(),
            Self::Alarm { .. }
            | Self::Order(_)
            | Self::Failed { .. }
            | Self::ByHand
            | Self::Unknown { first: true } => false,
        }
    }

    /// The operator's order about the host, which is not among the records of the workload.
    pub(super) fn order(&self) -> Option<&Moment> {
        if let Self::GivenAway { order: Some(order), .. } = self { Some(order.at()) } else { None }
    }
}

impl<'a> Course<'a> {
    pub(super) fn reason(&self, search: &Search<'_>) -> Reason<'a> {
        if let Some(order) = self.each::<Operator>().rfind(|order| order.refusal.is_none()) {
            return Reason::Order(order);
        }
        let now = self.now();
        if let Now::Down(alarm) = now
            && alarm.code == Some(AlarmCode::CheckFailed)
        {
            return Reason::Alarm { alarm, host: None, lacks: Vec::new() };
        }
        let stop = self.each::<Workload>().find(|one| one.state == WorkloadState::Stopping);
        if stop.is_none() && self.arrived() {
            return Reason::ByHand;
        }
        if let Some(last) = self.failures().next_back()
            && stop.is_none_or(|stop| self.failures().next().is_some_and(|first| first.at.ms <= stop.at.ms))
        {
            return Reason::Failed { count: self.failures().count(), last };
        }
        if let Some(stop) = stop
            && let Some(reason) = self.given_away(stop, search)
        {
            return reason;
        }
        if let Some(wanted) = self.each::<Desired>().next_back() {
            return Reason::Wanted(wanted);
        }
        let behind = self.behind(search).map(Box::new);
        if let Now::Down(alarm) = now {
            let waits = behind.is_none() && alarm.code == Some(AlarmCode::RunsNowhere);
            let lacks = if waits { self.lacks(search) } else { Vec::new() };
            return Reason::Alarm { alarm, host: behind, lacks };
        }
        match behind {
            Some(behind) => Reason::Host(behind),
            None => match self.each::<Operator>().next_back() {
                Some(refused) => Reason::Order(refused),
                None => match self.alarm_about_copy() {
                    Some(alarm) => Reason::Alarm { alarm, host: None, lacks: Vec::new() },
                    None => Reason::Unknown { first: self.is_first_start() },
                },
            },
        }
    }

    /// The newest alarm about a copy that stands, if the workload itself was neither stopped nor started.
    fn alarm_about_copy(&self) -> Option<Fact<'a, Alarm>> {
        let codes =
            [AlarmCode::ReplicaMissing, AlarmCode::ReplicaFailed, AlarmCode::WritesWaitForReplica].map(Some);
        let alarm = self.each::<Alarm>().rfind(|alarm| codes.contains(&alarm.code) && alarm.stands(self.all));
        alarm.filter(|_| self.each::<Workload>().next().is_none())
    }

    /// Why its host stopped it. `None`: operators have stopped it.
    fn given_away(&self, stop: Fact<'a, Workload>, search: &Search<'_>) -> Option<Reason<'a>> {
        let (at, host, reason) = (stop.at, stop.at.writer(), stop.record.reason.as_ref()?);
        let site = search.names.sites.get(host).map(String::as_str);
        let ordered = |kept_out| HostOrder::find(self.all, host, site, kept_out, at);
        let (why, order) = if let WorkloadChangeReason::Evacuated { reason: why, drained } = reason {
            if *drained {
                (words::drained(host), ordered(KeptOut::Drained))
            } else {
                (words::problem(host, why), None)
            }
        } else if *reason == WorkloadChangeReason::HostLeaves {
            let left = self.all.iter().filter(|one| one.writer() == host && one.ms <= at.ms);
            let left = left.rev().find_map(Fact::<Left>::of);
            (words::left(host, left.map(|left| left.record.reason.as_str())), ordered(KeptOut::InMaintenance))
        } else if *reason == WorkloadChangeReason::Stopped {
            return None;
        } else {
            (reason.describe(host), None)
        };
        Some(Reason::GivenAway { why, order })
    }

    /// What happened to a host, if the change followed from that: first of all to the host where the workload ran.
    fn behind(&self, search: &Search<'_>) -> Option<Behind> {
        let found = || search.hosts().filter(|incident| incident.moments.contains(&self.began));
        let own = found().filter(|incident| self.from == Some(&incident.host));
        own.chain(found()).find_map(|incident| self.ended(incident, search))
    }

    /// What has happened since to the host that runs the workload, or is to run it.
    pub(super) fn since(&self, search: &Search<'_>) -> Option<Behind> {
        let (on, from) = match self.now() {
            Now::Runs { on, .. } => (on.writer(), on.ms),
            Now::Placed { on } => (on, self.moments.last()?.ms),
            Now::Stopped | Now::Down(_) | Now::Unknown => return None,
        };
        let later = |incident: &&Incident| {
            incident.host == on && self.all.get(incident.began).is_some_and(|began| began.ms > from)
        };
        // A host that was lost and is back has kept its workloads.
        let kept = |behind: &Behind| {
            matches!(behind.cause, Cause::NotFenced | Cause::Lost) && !behind.incident.goes_on
        };
        let mut ends = search.hosts().filter(later).filter_map(|incident| self.ended(incident, search));
        ends.find(|behind| !kept(behind))
    }

    /// How the incident ended the workloads of its host. `None`: it did not.
    fn ended(&self, incident: &Incident, search: &Search<'_>) -> Option<Behind> {
        let (cause, headline) = cause::tell(&Facts::of(self.all, incident, search.names));
        let ended = match cause {
            Cause::Fenced
            | Cause::FoundOff
            | Cause::Isolated
            | Cause::Left
            | Cause::Reborn
            | Cause::Stated
            | Cause::Watchdog
            | Cause::ToldDead
            | Cause::NotFenced
            | Cause::Lost
            | Cause::Rebooted
            | Cause::SelfFenced
            | Cause::EndedUnsaid => true,
            Cause::Drained
            | Cause::NoQuorum
            | Cause::Restarted
            | Cause::LetReturn
            | Cause::Refused
            | Cause::Alarm
            | Cause::Ordered
            | Cause::WorkloadFailed
            | Cause::GivenAway
            | Cause::Waits
            | Cause::Started
            | Cause::Nothing => false,
        };
        ended.then(|| Behind { incident: incident.clone(), cause, headline })
    }

    /// What is wrong with the storages and the workloads that this one needs. Without the configuration, any storage may be meant.
    fn lacks(&self, search: &Search<'_>) -> Vec<String> {
        let needs = search.names.workloads.get(self.name);
        let is_needed = |alarm: &Fact<'_, Alarm>| {
            let needed = |name: &String| needs.is_none_or(|needs| needs.storages.contains(name));
            alarm.code == Some(AlarmCode::StorageFailed) && alarm.subject.storage.as_ref().is_some_and(needed)
        };
        let alarms = self.all.iter().filter_map(Fact::<Alarm>::of).filter(is_needed);
        let storages = alarms.filter(|alarm| alarm.stands(self.all)).map(|alarm| alarm.message.clone());
        let others =
            needs.into_iter().flat_map(|needs| &needs.workloads).filter_map(|name| search.is_down(name));
        storages.chain(others).collect()
    }

    /// The first start in a cluster that has just formed.
    fn is_first_start(&self) -> bool {
        let first = self.first;
        let before =
            self.all.iter().take(self.began).rev().take_while(|one| first.ms - one.ms <= AFTERMATH_MS);
        let mut own = before.filter(|one| one.writer() == first.writer());
        let formed = own.any(|one| Fact::<Admitted>::of(one).is_some() || Fact::<Founded>::of(one).is_some());
        formed && self.from.is_none() && self.each::<Placed>().next().is_some()
    }
}
