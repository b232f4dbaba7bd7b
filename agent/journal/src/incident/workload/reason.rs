//! Finds the reason for a change of a workload: an operator's order, a failure of the workload, or an
//! incident of its host.

use palisade_core::record::{
    Admitted, Alarm, AlarmCode, Dead, Desired, Founded, Left, Operator, Placed, Workload,
    WorkloadChangeReason, WorkloadState,
};

use super::super::facts::IncidentFacts;
use super::super::grouping::{AFTERMATH_MS, Incident};
use super::super::typed_record::{ExclusionOrder, HostExclusion, TypedRecord};
use super::super::wording::workload as wording;
use super::super::{IncidentCause, IncidentSummary, TimedRecord, cause};
use super::ChangeSearch;
use super::details::{ChangeDetails, FinalState};

/// A failover begins within this time after the workload's host was confirmed off.
const FAILOVER_START_MS: i64 = 10_000;

/// Why the workload changed.
pub(super) enum ChangeReason<'a> {
    /// An operator's order about the workload.
    Order(TypedRecord<'a, Operator>),
    /// An operator's order that is known only through another host's report.
    OrderReportedByPeer(TypedRecord<'a, Desired>),
    /// The workload failed `count` times in a row.
    Failed { count: usize, last: TypedRecord<'a, Workload> },
    /// A live migration without an order to the agents, for example by `virsh`.
    ManualMigration,
    /// The host evacuated the workload or left the cluster, possibly because of an operator's `order`.
    HostGaveUpWorkload { reason: String, order: Option<ExclusionOrder<'a>> },
    /// An alarm about the workload. `host_incident` concerns a lost host that the workload is waiting for.
    /// `unmet_needs` describes the problems of the storages and workloads that it depends on.
    Alarm {
        alarm: TypedRecord<'a, Alarm>,
        host_incident: Option<Box<ExplainedIncident>>,
        unmet_needs: Vec<String>,
    },
    /// An incident ended the workloads of the host.
    HostIncident(Box<ExplainedIncident>),
    /// No record shows the reason. `is_first_start` means that the cluster had just formed, and was starting
    /// its workloads.
    Unknown { is_first_start: bool },
}

/// An incident of a host, with its cause and summary.
pub(super) struct ExplainedIncident {
    pub(super) incident: Incident,
    pub(super) cause: IncidentCause,
    pub(super) summary: IncidentSummary,
}

impl ExplainedIncident {
    /// A host that was lost and is back has kept its workloads.
    fn has_kept_workloads(&self) -> bool {
        matches!(self.cause, IncidentCause::NotFenced | IncidentCause::Lost) && !self.incident.is_ongoing
    }
}

impl ChangeReason<'_> {
    pub(super) fn host_incident(&self) -> Option<&ExplainedIncident> {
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
            Self::OrderReportedByPeer(_) | Self::Unknown { is_first_start: false } => true,
            Self::HostGaveUpWorkload { order, .. } => {
                matches!(order, Some(ExclusionOrder::ReportedByPeer(_)))
            }
            Self::HostIncident(host) => host.cause.is_unexplained(),
            Self::Alarm { .. }
            | Self::Order(_)
            | Self::Failed { .. }
            | Self::ManualMigration
            | Self::Unknown { is_first_start: true } => false,
        }
    }

    /// Returns the operator's order about the host, which is not among the workload's own records.
    pub(super) fn host_order(&self) -> Option<&TimedRecord> {
        if let Self::HostGaveUpWorkload { order: Some(order), .. } = self {
            Some(order.record())
        } else {
            None
        }
    }
}

impl<'a> ChangeDetails<'a> {
    /// Determines the reason for this change. The candidates are tried from the most direct evidence to the
    /// least.
    pub(super) fn reason(&self, search: &ChangeSearch<'_>) -> ChangeReason<'a> {
        if let Some(order) = self.records_of_kind::<Operator>().rfind(|order| order.refusal.is_none()) {
            return ChangeReason::Order(order);
        }
        let final_state = self.final_state();
        if let FinalState::Down(alarm) = final_state
            && alarm.code == Some(AlarmCode::CheckFailed)
        {
            return ChangeReason::Alarm { alarm, host_incident: None, unmet_needs: Vec::new() };
        }

        let stop = self.records_of_kind::<Workload>().find(|update| update.state == WorkloadState::Stopping);
        if stop.is_none() && self.was_found_running() {
            return ChangeReason::ManualMigration;
        }
        let failed_before_stop = self
            .failures()
            .next()
            .is_some_and(|first| stop.is_none_or(|stop| first.timed.time_ms <= stop.timed.time_ms));
        if failed_before_stop && let Some(last) = self.failures().next_back() {
            return ChangeReason::Failed { count: self.failures().count(), last };
        }
        if let Some(stop) = stop
            && let Some(reason) = self.evacuation_reason(stop, search)
        {
            return reason;
        }
        if let Some(desired) = self.records_of_kind::<Desired>().next_back() {
            return ChangeReason::OrderReportedByPeer(desired);
        }

        let host_incident = self.causing_host_incident(search).map(Box::new);
        if let FinalState::Down(alarm) = final_state {
            let may_wait_for_dependency =
                host_incident.is_none() && alarm.code == Some(AlarmCode::RunsNowhere);
            let unmet_needs = if may_wait_for_dependency { self.unmet_needs(search) } else { Vec::new() };
            return ChangeReason::Alarm { alarm, host_incident, unmet_needs };
        }
        if let Some(host_incident) = host_incident {
            return ChangeReason::HostIncident(host_incident);
        }

        if let Some(refused_order) = self.records_of_kind::<Operator>().next_back() {
            return ChangeReason::Order(refused_order);
        }
        if let Some(alarm) = self.active_replica_alarm() {
            return ChangeReason::Alarm { alarm, host_incident: None, unmet_needs: Vec::new() };
        }
        ChangeReason::Unknown { is_first_start: self.is_first_start() }
    }

    /// Returns the newest active alarm about a replica, provided that the workload itself was neither stopped
    /// nor started.
    fn active_replica_alarm(&self) -> Option<TypedRecord<'a, Alarm>> {
        if self.records_of_kind::<Workload>().next().is_some() {
            return None;
        }
        let codes =
            [AlarmCode::ReplicaMissing, AlarmCode::ReplicaFailed, AlarmCode::WritesWaitForReplica].map(Some);
        self.records_of_kind::<Alarm>()
            .rfind(|alarm| codes.contains(&alarm.code) && alarm.is_still_active(self.all_records))
    }

    /// Returns why the host stopped the workload. Returns `None` if an operator stopped it, or if the record
    /// gives no reason.
    fn evacuation_reason(
        &self,
        stop: TypedRecord<'a, Workload>,
        search: &ChangeSearch<'_>,
    ) -> Option<ChangeReason<'a>> {
        let reason = stop.record.reason.as_ref()?;
        let host = stop.timed.writer();
        let site = search.names.site_by_host.get(host).map(String::as_str);
        let find_order =
            |exclusion| ExclusionOrder::find(self.all_records, host, site, exclusion, stop.timed);
        let (text, order) = if let WorkloadChangeReason::Evacuated { reason: text, drained } = reason {
            if *drained {
                (wording::host_drained(host), find_order(HostExclusion::Drained))
            } else {
                (wording::host_problem(host, text), None)
            }
        } else if *reason == WorkloadChangeReason::HostLeaves {
            let earlier = self
                .all_records
                .iter()
                .filter(|record| record.writer() == host && record.time_ms <= stop.timed.time_ms);
            let left = earlier.rev().find_map(TypedRecord::<Left>::from_record);
            (
                wording::host_left(host, left.map(|left| left.record.reason.as_str())),
                find_order(HostExclusion::InMaintenance),
            )
        } else if *reason == WorkloadChangeReason::Stopped {
            return None;
        } else {
            (reason.describe(host), None)
        };
        Some(ChangeReason::HostGaveUpWorkload { reason: text, order })
    }

    /// Returns the host incident that caused this change. An incident of the workload's previous host is
    /// preferred.
    fn causing_host_incident(&self, search: &ChangeSearch<'_>) -> Option<ExplainedIncident> {
        let candidates =
            || search.host_incidents().filter(|incident| incident.record_indices.contains(&self.start_index));
        let explain = |incident| self.explain_if_workloads_ended(incident, search);
        candidates()
            .filter(|incident| self.previous_host == Some(&incident.host))
            .find_map(explain)
            .or_else(|| candidates().filter_map(explain).find(|explained| self.is_failover_from(explained)))
    }

    /// Whether this change is a failover from the host of `explained`, although no record shows the workload
    /// on that host.
    fn is_failover_from(&self, explained: &ExplainedIncident) -> bool {
        // The journal of the previous host would show that the workload had left it.
        let ran_elsewhere = self.all_records.iter().any(|record| Some(record.writer()) == self.previous_host);
        // A host can leave without having run any workload, so the timing alone proves nothing.
        if ran_elsewhere || explained.cause == IncidentCause::Left || explained.has_kept_workloads() {
            return false;
        }
        let records =
            explained.incident.record_indices.iter().filter_map(|index| self.all_records.get(*index));
        let death = records
            .filter_map(TypedRecord::<Dead>::from_record)
            .find(|dead| dead.victim.host == explained.incident.host);
        death.is_none_or(|death| self.first_record.time_ms - death.timed.time_ms <= FAILOVER_START_MS)
    }

    /// Returns a later incident that took down the host which runs the workload, or was chosen to.
    pub(super) fn later_host_incident(&self, search: &ChangeSearch<'_>) -> Option<ExplainedIncident> {
        let (host, since_ms) = match self.final_state() {
            FinalState::Runs { record, .. } => (record.writer(), record.time_ms),
            FinalState::Placed { host } => (host, self.records.last()?.time_ms),
            FinalState::Stopped | FinalState::Down(_) | FinalState::Unknown => return None,
        };
        let is_later_on_host = |incident: &&Incident| {
            incident.host == host
                && self.all_records.get(incident.start_index).is_some_and(|start| start.time_ms > since_ms)
        };
        let mut later_incidents = search
            .host_incidents()
            .filter(is_later_on_host)
            .filter_map(|incident| self.explain_if_workloads_ended(incident, search));
        later_incidents.find(|explained| !explained.has_kept_workloads())
    }

    /// Explains `incident` if it may have ended the workloads of its host.
    fn explain_if_workloads_ended(
        &self,
        incident: &Incident,
        search: &ChangeSearch<'_>,
    ) -> Option<ExplainedIncident> {
        let (cause, summary) = cause::explain(&IncidentFacts::new(self.all_records, incident, search.names));
        let may_have_ended_workloads = match cause {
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
        if may_have_ended_workloads {
            Some(ExplainedIncident { incident: incident.clone(), cause, summary })
        } else {
            None
        }
    }

    /// Describes the problems of the storages and workloads that this workload depends on. Without the
    /// configuration, every failed storage is included.
    fn unmet_needs(&self, search: &ChangeSearch<'_>) -> Vec<String> {
        let needs = search.names.workloads.get(self.workload);
        let is_about_needed_storage = |alarm: &TypedRecord<'_, Alarm>| {
            let is_needed = |name: &String| needs.is_none_or(|needs| needs.storages.contains(name));
            alarm.code == Some(AlarmCode::StorageFailed)
                && alarm.subject.storage.as_ref().is_some_and(is_needed)
        };
        let alarms = self
            .all_records
            .iter()
            .filter_map(TypedRecord::<Alarm>::from_record)
            .filter(is_about_needed_storage);
        let storage_problems =
            alarms.filter(|alarm| alarm.is_still_active(self.all_records)).map(|alarm| alarm.message.clone());
        let workload_problems = needs
            .into_iter()
            .flat_map(|needs| &needs.start_after)
            .filter_map(|name| search.down_reason(name));
        storage_problems.chain(workload_problems).collect()
    }

    /// Whether this change is the workload's first start in a cluster that has just formed.
    fn is_first_start(&self) -> bool {
        let first = self.first_record;
        let recent_records = self
            .all_records
            .iter()
            .take(self.start_index)
            .rev()
            .take_while(|record| first.time_ms - record.time_ms <= AFTERMATH_MS);
        let mut own_records = recent_records.filter(|record| record.writer() == first.writer());
        let has_just_formed = own_records.any(|record| {
            TypedRecord::<Admitted>::from_record(record).is_some()
                || TypedRecord::<Founded>::from_record(record).is_some()
        });
        has_just_formed && self.previous_host.is_none() && self.records_of_kind::<Placed>().next().is_some()
    }
}
