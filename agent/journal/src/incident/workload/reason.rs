//! The reason for a change of a workload: an order, a fault of the workload, or what happened to its host.

use palisade_core::record::{
    Admitted, Alarm, AlarmCode, Desired, Founded, Left, Operator, Placed, Workload, WorkloadChangeReason,
    WorkloadState,
};

use super::super::facts::IncidentFacts;
use super::super::grouping::{AFTERMATH_MS, Incident};
use super::super::typed_record::{ExclusionOrder, HostExclusion, TypedRecord};
use super::super::wording::workload as words;
use super::super::{IncidentCause, TimedRecord, cause};
use super::ChangeSearch;
use super::details::{ChangeDetails, FinalState};

/// Why the workload changed.
pub(super) enum ChangeReason<'a> {
    /// An operator's order about the workload.
    Order(TypedRecord<'a, Operator>),
    /// An operator's order about the workload, of which only another host's word is at hand.
    OrderReportedByPeer(TypedRecord<'a, Desired>),
    /// The workload failed, so often in a row.
    Failed { count: usize, last: TypedRecord<'a, Workload> },
    /// A live migration without an order to the agents, for example by `virsh`.
    ManualMigration,
    /// Its host could not serve or left, with the operator's order behind that.
    HostGaveUpWorkload { reason: String, order: Option<ExclusionOrder<'a>> },
    /// An alarm about the workload. `host_incident`: the lost host for which it waits. `unmet_needs`: what happened to the storages and workloads that it
    /// needs.
    Alarm { alarm: TypedRecord<'a, Alarm>, host_incident: Option<Box<Behind>>, unmet_needs: Vec<String> },
    /// What happened to its host.
    HostIncident(Box<Behind>),
    /// No record tells. `is_first`: the cluster had just formed, and starts its workloads.
    Unknown { is_first: bool },
}

/// What happened to a host, and how that is told.
pub(super) struct Behind {
    pub(super) incident: Incident,
    pub(super) cause: IncidentCause,
    pub(super) headline: String,
}

impl ChangeReason<'_> {
    pub(super) fn host_incident(&self) -> Option<&Behind> {
        match self {
            Self::HostIncident(host) | Self::Alarm { host_incident: Some(host), .. } => Some(host),
            Self::Alarm { host_incident: None, .. }
            | Self::Order(_)
            | Self::OrderReportedByPeer(_)
            | Self::Failed { .. }
            | Self::ManualMigration
            | Self::HostGaveUpWorkload { .. }
            | Self::Unknown { .. } => None,
        }
    }

    /// Whether the journal of another host may say more.
    pub(super) fn needs_other_journal(&self) -> bool {
        match self {
            Self::OrderReportedByPeer(_) | Self::Unknown { is_first: false } => true,
            Self::HostGaveUpWorkload { order, .. } => {
                matches!(order, Some(ExclusionOrder::ReportedByPeer(_)))
            }
            Self::HostIncident(host) => host.cause.is_unexplained(),
            Self::Alarm { .. }
            | Self::Order(_)
            | Self::Failed { .. }
            | Self::ManualMigration
            | Self::Unknown { is_first: true } => false,
        }
    }

    /// The operator's order about the host, which is not among the records of the workload.
    pub(super) fn host_order(&self) -> Option<&TimedRecord> {
        if let Self::HostGaveUpWorkload { order: Some(order), .. } = self {
            Some(order.record())
        } else {
            None
        }
    }
}

impl<'a> ChangeDetails<'a> {
    pub(super) fn reason(&self, search: &ChangeSearch<'_>) -> ChangeReason<'a> {
        if let Some(order) = self.records_of_kind::<Operator>().rfind(|order| order.refusal.is_none()) {
            return ChangeReason::Order(order);
        }
        let now = self.final_state();
        if let FinalState::Down(alarm) = now
            && alarm.code == Some(AlarmCode::CheckFailed)
        {
            return ChangeReason::Alarm { alarm, host_incident: None, unmet_needs: Vec::new() };
        }
        let stop = self.records_of_kind::<Workload>().find(|one| one.state == WorkloadState::Stopping);
        if stop.is_none() && self.was_found_running() {
            return ChangeReason::ManualMigration;
        }
        if let Some(last) = self.failures().next_back()
            && stop.is_none_or(|stop| {
                self.failures().next().is_some_and(|first| first.timed.time_ms <= stop.timed.time_ms)
            })
        {
            return ChangeReason::Failed { count: self.failures().count(), last };
        }
        if let Some(stop) = stop
            && let Some(reason) = self.given_away(stop, search)
        {
            return reason;
        }
        if let Some(wanted) = self.records_of_kind::<Desired>().next_back() {
            return ChangeReason::OrderReportedByPeer(wanted);
        }
        let behind = self.behind(search).map(Box::new);
        if let FinalState::Down(alarm) = now {
            let waits = behind.is_none() && alarm.code == Some(AlarmCode::RunsNowhere);
            let lacks = if waits { self.lacks(search) } else { Vec::new() };
            return ChangeReason::Alarm { alarm, host_incident: behind, unmet_needs: lacks };
        }
        match behind {
            Some(behind) => ChangeReason::HostIncident(behind),
            None => match self.records_of_kind::<Operator>().next_back() {
                Some(refused) => ChangeReason::Order(refused),
                None => match self.alarm_about_copy() {
                    Some(alarm) => {
                        ChangeReason::Alarm { alarm, host_incident: None, unmet_needs: Vec::new() }
                    }
                    None => ChangeReason::Unknown { is_first: self.is_first_start() },
                },
            },
        }
    }

    /// The newest alarm about a copy that stands, if the workload itself was neither stopped nor started.
    fn alarm_about_copy(&self) -> Option<TypedRecord<'a, Alarm>> {
        let codes =
            [AlarmCode::ReplicaMissing, AlarmCode::ReplicaFailed, AlarmCode::WritesWaitForReplica].map(Some);
        let alarm = self
            .records_of_kind::<Alarm>()
            .rfind(|alarm| codes.contains(&alarm.code) && alarm.is_still_active(self.all_records));
        alarm.filter(|_| self.records_of_kind::<Workload>().next().is_none())
    }

    /// Why its host stopped it. `None`: operators have stopped it.
    fn given_away(
        &self,
        stop: TypedRecord<'a, Workload>,
        search: &ChangeSearch<'_>,
    ) -> Option<ChangeReason<'a>> {
        let (at, host, reason) = (stop.timed, stop.timed.writer(), stop.record.reason.as_ref()?);
        let site = search.names.site_by_host.get(host).map(String::as_str);
        let ordered = |kept_out| ExclusionOrder::find(self.all_records, host, site, kept_out, at);
        let (why, order) = if let WorkloadChangeReason::Evacuated { reason: why, drained } = reason {
            if *drained {
                (words::host_drained(host), ordered(HostExclusion::Drained))
            } else {
                (words::host_problem(host, why), None)
            }
        } else if *reason == WorkloadChangeReason::HostLeaves {
            let left =
                self.all_records.iter().filter(|one| one.writer() == host && one.time_ms <= at.time_ms);
            let left = left.rev().find_map(TypedRecord::<Left>::from_record);
            (
                words::host_left(host, left.map(|left| left.record.reason.as_str())),
                ordered(HostExclusion::InMaintenance),
            )
        } else if *reason == WorkloadChangeReason::Stopped {
            return None;
        } else {
            (reason.describe(host), None)
        };
        Some(ChangeReason::HostGaveUpWorkload { reason: why, order })
    }

    /// What happened to a host, if the change followed from that: first of all to the host where the workload ran.
    fn behind(&self, search: &ChangeSearch<'_>) -> Option<Behind> {
        let found =
            || search.host_incidents().filter(|incident| incident.record_indices.contains(&self.start_index));
        let own = found().filter(|incident| self.previous_host == Some(&incident.host));
        own.chain(found()).find_map(|incident| self.ended(incident, search))
    }

    /// What has happened since to the host that runs the workload, or is to run it.
    pub(super) fn later_host_incident(&self, search: &ChangeSearch<'_>) -> Option<Behind> {
        let (on, from) = match self.final_state() {
            FinalState::Runs { record: on, .. } => (on.writer(), on.time_ms),
            FinalState::Placed { host: on } => (on, self.records.last()?.time_ms),
            FinalState::Stopped | FinalState::Down(_) | FinalState::Unknown => return None,
        };
        let later = |incident: &&Incident| {
            incident.host == on
                && self.all_records.get(incident.start_index).is_some_and(|began| began.time_ms > from)
        };
        // A host that was lost and is back has kept its workloads.
        let kept = |behind: &Behind| {
            matches!(behind.cause, IncidentCause::NotFenced | IncidentCause::Lost)
                && !behind.incident.is_ongoing
        };
        let mut ends =
            search.host_incidents().filter(later).filter_map(|incident| self.ended(incident, search));
        ends.find(|behind| !kept(behind))
    }

    /// How the incident ended the workloads of its host. `None`: it did not.
    fn ended(&self, incident: &Incident, search: &ChangeSearch<'_>) -> Option<Behind> {
        let (cause, headline) = cause::explain(&IncidentFacts::new(self.all_records, incident, search.names));
        let ended = match cause {
            IncidentCause::Fenced
            | IncidentCause::FoundOff
            | IncidentCause::Isolated
            | IncidentCause::Left
            | IncidentCause::NewIncarnation
            | IncidentCause::ConfirmedByOperator
            | IncidentCause::WatchdogReset
            | IncidentCause::ProvenDeadByPeer
            | IncidentCause::NotFenced
            | IncidentCause::Lost
            | IncidentCause::Rebooted
            | IncidentCause::SelfFenced
            | IncidentCause::EndedWithoutRecord => true,
            IncidentCause::Drained
            | IncidentCause::NoQuorum
            | IncidentCause::AgentRestarted
            | IncidentCause::OrderGranted
            | IncidentCause::OrderRefused
            | IncidentCause::Alarm
            | IncidentCause::WorkloadOrder
            | IncidentCause::WorkloadFailed
            | IncidentCause::HostGaveUpWorkload
            | IncidentCause::WorkloadDown
            | IncidentCause::UnexplainedStart
            | IncidentCause::Nothing => false,
        };
        ended.then(|| Behind { incident: incident.clone(), cause, headline })
    }

    /// What is wrong with the storages and the workloads that this one needs. Without the configuration, any storage may be meant.
    fn lacks(&self, search: &ChangeSearch<'_>) -> Vec<String> {
        let needs = search.names.workloads.get(self.workload);
        let is_needed = |alarm: &TypedRecord<'_, Alarm>| {
            let needed = |name: &String| needs.is_none_or(|needs| needs.storages.contains(name));
            alarm.code == Some(AlarmCode::StorageFailed) && alarm.subject.storage.as_ref().is_some_and(needed)
        };
        let alarms = self.all_records.iter().filter_map(TypedRecord::<Alarm>::from_record).filter(is_needed);
        let storages =
            alarms.filter(|alarm| alarm.is_still_active(self.all_records)).map(|alarm| alarm.message.clone());
        let others = needs
            .into_iter()
            .flat_map(|needs| &needs.start_after)
            .filter_map(|name| search.down_reason(name));
        storages.chain(others).collect()
    }

    /// The first start in a cluster that has just formed.
    fn is_first_start(&self) -> bool {
        let first = self.first_record;
        let before = self
            .all_records
            .iter()
            .take(self.start_index)
            .rev()
            .take_while(|one| first.time_ms - one.time_ms <= AFTERMATH_MS);
        let mut own = before.filter(|one| one.writer() == first.writer());
        let formed = own.any(|one| {
            TypedRecord::<Admitted>::from_record(one).is_some()
                || TypedRecord::<Founded>::from_record(one).is_some()
        });
        formed && self.previous_host.is_none() && self.records_of_kind::<Placed>().next().is_some()
    }
}
