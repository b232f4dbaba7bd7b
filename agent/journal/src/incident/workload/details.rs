//! The course of a change: the host that the workload left, and where it is at the end.

use palisade_core::record::{
    Alarm, AlarmCode, Desired, Placed, Record, Workload, WorkloadChangeReason, WorkloadState,
};

use super::super::TimedRecord;
use super::super::typed_record::TypedRecord;
use super::changes::WorkloadChange;

/// What a change consists of.
pub(in super::super) struct ChangeDetails<'a> {
    pub(in super::super) workload: &'a str,
    /// The host where the workload ran before.
    pub(in super::super) previous_host: Option<&'a str>,
    pub(super) all_records: &'a [TimedRecord],
    pub(super) records: Vec<&'a TimedRecord>,
    /// The first record, and its place.
    pub(in super::super) first_record: &'a TimedRecord,
    pub(super) start_index: usize,
}

/// Where the workload is at the end of the change.
pub(in super::super) enum FinalState<'a> {
    /// It runs. `is_answering`: what its checks say, if it has any.
    Runs { record: &'a TimedRecord, is_answering: Option<bool> },
    /// A host is to run it.
    Placed { host: &'a str },
    /// Operators have stopped it.
    Stopped,
    /// It runs nowhere, or does not serve.
    Down(TypedRecord<'a, Alarm>),
    /// It has left its host, and no record tells more.
    Unknown,
}

impl<'a> ChangeDetails<'a> {
    /// `None`: the change has no record.
    pub(super) fn new(all: &'a [TimedRecord], change: &'a WorkloadChange, name: &'a str) -> Option<Self> {
        let moments: Vec<&TimedRecord> = change.record_indices.iter().filter_map(|at| all.get(*at)).collect();
        let (first, began) = (*moments.first()?, *change.record_indices.first()?);
        let course = Self {
            workload: name,
            previous_host: change.previous_host.as_deref(),
            all_records: all,
            records: moments,
            first_record: first,
            start_index: began,
        };
        // The host that stops it knows best.
        let left = course.records_of_kind::<Workload>().find(|one| one.state == WorkloadState::Stopping);
        let from = left.or(course.failures().next()).map(|one| one.timed.writer());
        Some(Self { previous_host: from.or(course.previous_host), ..course })
    }

    pub(super) fn records_of_kind<R: Record>(
        &self,
    ) -> impl DoubleEndedIterator<Item = TypedRecord<'a, R>> + use<'a, '_, R> {
        self.records.iter().copied().filter_map(TypedRecord::from_record)
    }

    pub(super) fn failures(&self) -> impl DoubleEndedIterator<Item = TypedRecord<'a, Workload>> {
        self.records_of_kind::<Workload>().filter(|one| one.state == WorkloadState::Failed)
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
        let wanted = self.records_of_kind::<Desired>().next_back();
        if wanted.is_some_and(|wanted| wanted.stopped.iter().any(|one| one.name == self.workload)) {
            return FinalState::Stopped;
        }
        let harms = [AlarmCode::RunsNowhere, AlarmCode::WorkloadHeldBack, AlarmCode::CheckFailed].map(Some);
        let alarms = || {
            self.records_of_kind::<Alarm>()
                .filter(|alarm| harms.contains(&alarm.code) && alarm.is_still_active(self.all_records))
        };
        // Why it is held back says more than that it runs nowhere.
        let held_back = alarms().find(|alarm| alarm.code == Some(AlarmCode::WorkloadHeldBack));
        if let Some(alarm) = held_back.or(alarms().next_back()) {
            return FinalState::Down(alarm);
        }
        let runs = self.records_of_kind::<Workload>().rfind(|one| {
            one.state == WorkloadState::Running && one.reason != Some(WorkloadChangeReason::ChecksPass)
        });
        // Another host may have stopped it later, by its own clock.
        let ended = |run: &TypedRecord<'a, Workload>| {
            self.records_of_kind::<Workload>()
                .rev()
                .take_while(|one| !std::ptr::eq(one.timed, run.timed))
                .any(|one| {
                    one.timed.writer() == run.timed.writer() && !matches!(one.state, WorkloadState::Running)
                })
        };
        if let Some(run) = runs.filter(|run| !ended(run)) {
            let answered = self.first_answer_after_start(run.timed).is_some();
            let answers = (run.reason == Some(WorkloadChangeReason::ChecksPending)).then_some(answered);
            return FinalState::Runs { record: run.timed, is_answering: answers };
        }
        match self.records_of_kind::<Placed>().next_back() {
            Some(placed) => FinalState::Placed { host: &placed.record.host.host },
            None => FinalState::Unknown,
        }
    }

    /// The first answer after this start.
    pub(in super::super) fn first_answer_after_start(&self, run: &TimedRecord) -> Option<&'a TimedRecord> {
        let mut all = self.records_of_kind::<Workload>();
        all.find(|one| {
            one.timed.time_ms >= run.time_ms && one.reason == Some(WorkloadChangeReason::ChecksPass)
        })
        .map(|one| one.timed)
    }

    /// Whether a live migration took it to another host.
    pub(in super::super) fn was_migrated(&self) -> bool {
        let migrates = self.records_of_kind::<Workload>().any(|one| one.is_live_migration);
        let failed = self.records_of_kind::<Workload>().any(|one| {
            matches!(
                one.reason,
                Some(
                    WorkloadChangeReason::MigrationFailedStopping
                        | WorkloadChangeReason::MigrationFailedStillRunning
                )
            )
        });
        self.was_found_running() || (migrates && !failed)
    }

    /// Whether it went on running after a migration that failed.
    pub(in super::super) fn survived_failed_migration(&self) -> bool {
        let last = self
            .records_of_kind::<Workload>()
            .rfind(|one| one.reason != Some(WorkloadChangeReason::ChecksPass));
        last.is_some_and(|one| one.reason == Some(WorkloadChangeReason::MigrationFailedStillRunning))
    }

    /// Whether a host has found it running that had not started it.
    pub(super) fn was_found_running(&self) -> bool {
        self.records_of_kind::<Workload>().any(|one| one.reason == Some(WorkloadChangeReason::FoundRunning))
    }
}
