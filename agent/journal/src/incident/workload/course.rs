//! The course of a change: the host that the workload left, and where it is at the end.

use palisade_core::record::{
    Alarm, AlarmCode, Desired, Placed, Record, Workload, WorkloadChangeReason, WorkloadState,
};

use super::super::Moment;
use super::super::fact::Fact;
use super::changes::Change;

/// What a change consists of.
pub(in super::super) struct Course<'a> {
    pub(in super::super) name: &'a str,
    /// The host where the workload ran before.
    pub(in super::super) from: Option<&'a str>,
    pub(super) all: &'a [Moment],
    pub(super) moments: Vec<&'a Moment>,
    /// The first record, and its place.
    pub(in super::super) first: &'a Moment,
    pub(super) began: usize,
}

/// Where the workload is at the end of the change.
pub(in super::super) enum Now<'a> {
    /// It runs. `answers`: what its checks say, if it has any.
    Runs { on: &'a Moment, answers: Option<bool> },
    /// A host is to run it.
    Placed { on: &'a str },
    /// Operators have stopped it.
    Stopped,
    /// It runs nowhere, or does not serve.
    Down(Fact<'a, Alarm>),
    /// It has left its host, and no record tells more.
    Unknown,
}

impl<'a> Course<'a> {
    /// `None`: the change has no record.
    pub(super) fn of(all: &'a [Moment], change: &'a Change, name: &'a str) -> Option<Self> {
        let moments: Vec<&Moment> = change.moments.iter().filter_map(|at| all.get(*at)).collect();
        let (first, began) = (*moments.first()?, *change.moments.first()?);
        let course = Self { name, from: change.from.as_deref(), all, moments, first, began };
        // The host that stops it knows best.
        let left = course.each::<Workload>().find(|one| one.state == WorkloadState::Stopping);
        let from = left.or(course.failures().next()).map(|one| one.at.writer());
        Some(Self { from: from.or(course.from), ..course })
    }

    pub(super) fn each<R: Record>(&self) -> impl DoubleEndedIterator<Item = Fact<'a, R>> + use<'a, '_, R> {
        self.moments.iter().copied().filter_map(Fact::of)
    }

    pub(super) fn failures(&self) -> impl DoubleEndedIterator<Item = Fact<'a, Workload>> {
        self.each::<Workload>().filter(|one| one.state == WorkloadState::Failed)
    }

    /// The host that the change is mostly about.
    pub(super) fn host(&self) -> &'a str {
        self.from.unwrap_or(self.first.writer())
    }

    /// Whether only the journal of another host shows where the workload is.
    pub(super) fn is_open(&self) -> bool {
        matches!(self.now(), Now::Placed { .. } | Now::Unknown)
    }

    pub(in super::super) fn now(&self) -> Now<'a> {
        let wanted = self.each::<Desired>().next_back();
        if wanted.is_some_and(|wanted| wanted.stopped.iter().any(|one| one.name == self.name)) {
            return Now::Stopped;
        }
        let harms = [AlarmCode::RunsNowhere, AlarmCode::WorkloadHeldBack, AlarmCode::CheckFailed].map(Some);
        let alarms =
            || self.each::<Alarm>().filter(|alarm| harms.contains(&alarm.code) && alarm.stands(self.all));
        // Why it is held back says more than that it runs nowhere.
        let held_back = alarms().find(|alarm| alarm.code == Some(AlarmCode::WorkloadHeldBack));
        if let Some(alarm) = held_back.or(alarms().next_back()) {
            return Now::Down(alarm);
        }
        let runs = self.each::<Workload>().rfind(|one| {
            one.state == WorkloadState::Running && one.reason != Some(WorkloadChangeReason::ChecksPass)
        });
        // Another host may have stopped it later, by its own clock.
        let ended = |run: &Fact<'a, Workload>| {
            self.each::<Workload>()
                .rev()
                .take_while(|one| !std::ptr::eq(one.at, run.at))
                .any(|one| one.at.writer() == run.at.writer() && !matches!(one.state, WorkloadState::Running))
        };
        if let Some(run) = runs.filter(|run| !ended(run)) {
            let answered = self.answered(run.at).is_some();
            let answers = (run.reason == Some(WorkloadChangeReason::ChecksPending)).then_some(answered);
            return Now::Runs { on: run.at, answers };
        }
        match self.each::<Placed>().next_back() {
            Some(placed) => Now::Placed { on: &placed.record.host.host },
            None => Now::Unknown,
        }
    }

    /// The first answer after this start.
    pub(in super::super) fn answered(&self, run: &Moment) -> Option<&'a Moment> {
        let mut all = self.each::<Workload>();
        all.find(|one| one.at.ms >= run.ms && one.reason == Some(WorkloadChangeReason::ChecksPass))
            .map(|one| one.at)
    }

    /// Whether a live migration took it to another host.
    pub(in super::super) fn migrated(&self) -> bool {
        let migrates = self.each::<Workload>().any(|one| one.is_live_migration);
        let failed = self.each::<Workload>().any(|one| {
            matches!(
                one.reason,
                Some(
                    WorkloadChangeReason::MigrationFailedStopping
                        | WorkloadChangeReason::MigrationFailedStillRunning
                )
            )
        });
        self.arrived() || (migrates && !failed)
    }

    /// Whether it went on running after a migration that failed.
    pub(in super::super) fn stayed(&self) -> bool {
        let last = self.each::<Workload>().rfind(|one| one.reason != Some(WorkloadChangeReason::ChecksPass));
        last.is_some_and(|one| one.reason == Some(WorkloadChangeReason::MigrationFailedStillRunning))
    }

    /// Whether a host has found it running that had not started it.
    pub(super) fn arrived(&self) -> bool {
        self.each::<Workload>().any(|one| one.reason == Some(WorkloadChangeReason::FoundRunning))
    }
}
