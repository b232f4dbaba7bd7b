//! Records of workloads: where they are to run, and their state on a host.

use palisade_core::record::{
    ClaimDropped, Claimed, Placed, StartIntended, Workload, WorkloadChangeReason, WorkloadState,
};

use super::super::extent::{Finder, Role};
use super::super::step::Weights;
use super::{InStory, Moment};

impl InStory for Placed {
    fn role(&self, _: &Moment, _: &mut Finder) -> Role {
        Role::Joins
    }

    fn weight(&self, _: &Moment, weights: &Weights<'_>) -> u8 {
        if weights.is_named(&self.workload) { 4 } else { 1 }
    }

    fn step(&self, _: &str, _: &str) -> String {
        format!("{} is to run on {}", self.workload, self.host)
    }
}

impl InStory for Claimed {
    const WEIGHT: u8 = 1;

    fn role(&self, _: &Moment, _: &mut Finder) -> Role {
        Role::Joins
    }
}

impl InStory for ClaimDropped {
    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        finder.joins_if_involved(at)
    }
}

impl InStory for StartIntended {
    fn role(&self, _: &Moment, _: &mut Finder) -> Role {
        Role::Joins
    }

    fn weight(&self, _: &Moment, weights: &Weights<'_>) -> u8 {
        if weights.is_named(&self.workload) { 4 } else { 1 }
    }

    fn step(&self, writer: &str, _: &str) -> String {
        format!("{writer} starts {}, which runs on no other host: {}", self.workload, self.safety_evidence)
    }
}

impl InStory for Workload {
    /// A host gives a running workload away only for a reason. This is over when all these workloads have stopped there.
    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        let name = &self.workload.name;
        if !finder.is_own(at) {
            return Role::Joins;
        }
        if matches!(self.reason, Some(WorkloadChangeReason::Evacuated { .. })) {
            finder.stopping.insert(name.clone());
            return Role::lasts(&at.entry.life);
        }
        let has_stopped = !matches!(self.state, WorkloadState::Stopping | WorkloadState::Starting);
        let was_last = has_stopped && finder.stopping.remove(name) && finder.stopping.is_empty();
        if was_last && finder.lost_by.is_empty() { Role::Settles } else { Role::Joins }
    }

    /// The first workloads and the last one that run again say enough. A workload that ran before the host was lost says nothing.
    fn weight(&self, at: &Moment, weights: &Weights<'_>) -> u8 {
        match self.state {
            WorkloadState::Running if at.ms < weights.from => 2,
            WorkloadState::Running if weights.is_named(&self.workload) => 9,
            WorkloadState::Running => 3,
            WorkloadState::Failed => 8,
            WorkloadState::Stopping | WorkloadState::Stopped => 6,
            WorkloadState::Starting => 1,
        }
    }
}
