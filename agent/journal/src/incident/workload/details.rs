//! Extracts the facts of one workload change: which host the workload left, and where it ended up.

use palisade_core::record::{
    Alarm, AlarmCode, Desired, Placed, Record, Workload, WorkloadChangeReason, WorkloadState,
};

use super::super::TimedRecord;
use super::super::typed_record::TypedRecord;
use super::changes::WorkloadChange;

/// The records of one change, with queries about them.
pub(in super::super) struct ChangeDetails<'a> {
    pub(in super::super) workload: &'a str,
    /// The host where the workload ran before.
    pub(in super::super) previous_host: Option<&'a str>,
    pub(super) all_records: &'a [TimedRecord],
    pub(super) records: Vec<&'a TimedRecord>,
    pub(in super::super) first_record: &'a TimedRecord,
    pub(super) start_index: usize,
}

/// Where the workload is at the end of the change.
pub(in super::super) enum FinalState<'a> {
    /// The workload runs. `has_passed_checks` tells whether it has passed its checks, and is `None` if no
    /// checks are configured.
    Runs { record: &'a TimedRecord, has_passed_checks: Option<bool> },
    /// A host has been chosen, but no record shows the start.
    Placed { host: &'a str },
    /// An operator has stopped the workload.
    Stopped,
    /// The workload runs nowhere, or fails its checks.
    Down(TypedRecord<'a, Alarm>),
    /// No record shows where the workload is.
    Unknown,
}

impl<'a> ChangeDetails<'a> {
    /// Returns `None` if the change has no records.
    pub(super) fn new(all: &'a [TimedRecord], change: &'a WorkloadChange, name: &'a str) -> Option<Self> {
        let records: Vec<&TimedRecord> =
            change.record_indices.iter().filter_map(|index| all.get(*index)).collect();
        let first = *records.first()?;
        let start_index = *change.record_indices.first()?;
        let details = Self {
            workload: name,
            previous_host: change.previous_host.as_deref(),
            all_records: all,
            records,
            first_record: first,
            start_index,
        };
        // A record of the stop or the failure is the best evidence of where the workload ran.
        let stop =
            details.records_of_kind::<Workload>().find(|update| update.state == WorkloadState::Stopping);
        let stopping_host = stop.or(details.failures().next()).map(|update| update.timed.writer());
        Some(Self { previous_host: stopping_host.or(details.previous_host), ..details })
    }

    pub(super) fn records_of_kind<R: Record>(
        &self,
    ) -> impl DoubleEndedIterator<Item = TypedRecord<'a, R>> + use<'a, '_, R> {
        self.records.iter().copied().filter_map(TypedRecord::from_record)
    }

    pub(super) fn failures(&self) -> impl DoubleEndedIterator<Item = TypedRecord<'a, Workload>> {
        self.records_of_kind::<Workload>().filter(|update| update.state == WorkloadState::Failed)
    }

    /// Returns the record in which the workload had finished stopping. There is none after a live migration,
    /// in which the workload keeps running.
    pub(in super::super) fn completed_stop(&self) -> Option<&'a TimedRecord> {
        if self.was_migrated() {
            return None;
        }
        let mut updates =
            self.records_of_kind::<Workload>().skip_while(|update| update.state != WorkloadState::Stopping);
        updates.find(|update| update.state == WorkloadState::Stopped).map(|update| update.timed)
    }

    /// Whether any record shows that the workload was stopped, started or assigned to a host.
    pub(super) fn has_recorded_effect(&self) -> bool {
        self.records_of_kind::<Workload>().next().is_some()
            || self.records_of_kind::<Placed>().next().is_some()
            || self.records_of_kind::<Desired>().next().is_some()
    }

    /// Whether the workload's host stopped it so that another host could run it.
    pub(in super::super) fn was_handed_over(&self) -> bool {
        self.records_of_kind::<Workload>().any(|update| {
            matches!(
                update.reason,
                Some(WorkloadChangeReason::Moved { .. } | WorkloadChangeReason::Evacuated { .. })
            )
        })
    }

    /// The host that the change is mostly about.
    pub(super) fn main_host(&self) -> &'a str {
        self.previous_host.unwrap_or(self.first_record.writer())
    }

    /// Whether only the journal of another host shows where the workload is.
    pub(super) fn needs_other_journal(&self) -> bool {
        matches!(self.final_state(), FinalState::Placed { .. } | FinalState::Unknown)
    }

    pub(in super::super) fn final_state(&self) -> FinalState<'a> {
        let desired = self.records_of_kind::<Desired>().next_back();
        if desired
            .is_some_and(|desired| desired.stopped.iter().any(|workload| workload.name == self.workload))
        {
            return FinalState::Stopped;
        }
        if let Some(alarm) = self.active_outage_alarm() {
            return FinalState::Down(alarm);
        }
        if let Some(start) = self.current_run_start() {
            let has_checks = start.reason == Some(WorkloadChangeReason::ChecksPending);
            let has_passed_checks =
                if has_checks { Some(self.first_passed_check_after(start.timed).is_some()) } else { None };
            return FinalState::Runs { record: start.timed, has_passed_checks };
        }
        match self.records_of_kind::<Placed>().next_back() {
            Some(placed) => FinalState::Placed { host: &placed.record.host.host },
            None => FinalState::Unknown,
        }
    }

    /// Returns an active alarm which says that the workload is not serving.
    fn active_outage_alarm(&self) -> Option<TypedRecord<'a, Alarm>> {
        let outage_codes =
            [AlarmCode::RunsNowhere, AlarmCode::WorkloadHeldBack, AlarmCode::CheckFailed].map(Some);
        let active_alarms = || {
            self.records_of_kind::<Alarm>()
                .filter(|alarm| outage_codes.contains(&alarm.code) && alarm.is_still_active(self.all_records))
        };
        // The reason why a workload is held back is more useful than the fact that it runs nowhere.
        let held_back = active_alarms().find(|alarm| alarm.code == Some(AlarmCode::WorkloadHeldBack));
        held_back.or(active_alarms().next_back())
    }

    /// Returns the record of the workload's last start, unless the same host has recorded a stop or a failure
    /// since.
    fn current_run_start(&self) -> Option<TypedRecord<'a, Workload>> {
        let start = self.records_of_kind::<Workload>().rfind(|update| {
            update.state == WorkloadState::Running && update.reason != Some(WorkloadChangeReason::ChecksPass)
        })?;
        // A stop on another host does not count, because clock skew can make it appear later than this start.
        let has_ended = self
            .records_of_kind::<Workload>()
            .rev()
            .take_while(|update| !std::ptr::eq(update.timed, start.timed))
            .any(|update| {
                update.timed.writer() == start.timed.writer() && update.state != WorkloadState::Running
            });
        if has_ended { None } else { Some(start) }
    }

    /// Returns the record in which the workload first passed its checks after `start`.
    pub(in super::super) fn first_passed_check_after(&self, start: &TimedRecord) -> Option<&'a TimedRecord> {
        let mut updates = self.records_of_kind::<Workload>();
        updates
            .find(|update| {
                update.timed.time_ms >= start.time_ms
                    && update.reason == Some(WorkloadChangeReason::ChecksPass)
            })
            .map(|update| update.timed)
    }

    /// Whether a live migration took the workload to another host.
    pub(in super::super) fn was_migrated(&self) -> bool {
        let has_begun_migration = self.records_of_kind::<Workload>().any(|update| update.is_live_migration);
        let has_migration_failed = self.records_of_kind::<Workload>().any(|update| {
            matches!(
                update.reason,
                Some(
                    WorkloadChangeReason::MigrationFailedStopping
                        | WorkloadChangeReason::MigrationFailedStillRunning
                )
            )
        });
        self.was_found_running() || (has_begun_migration && !has_migration_failed)
    }

    /// Whether the workload kept running after a failed migration.
    pub(in super::super) fn survived_failed_migration(&self) -> bool {
        let last = self
            .records_of_kind::<Workload>()
            .rfind(|update| update.reason != Some(WorkloadChangeReason::ChecksPass));
        last.is_some_and(|update| update.reason == Some(WorkloadChangeReason::MigrationFailedStillRunning))
    }

    /// Whether a host found the workload running without having started it.
    pub(super) fn was_found_running(&self) -> bool {
        self.records_of_kind::<Workload>()
            .any(|update| update.reason == Some(WorkloadChangeReason::FoundRunning))
    }
}
