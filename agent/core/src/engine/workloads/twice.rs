//! A workload that runs on two hosts (PROTOCOL, "Split brain"): the alarm, which host kills it, and which copy is set apart.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Heartbeat, Incarnation, WorkloadId};

use super::arrivals::HANDED_OVER;
use super::{LocalWorkload, echoes};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, Subject};

impl Engine {
    /// Records the alarm. It stands until an operator has acknowledged it, so the shell keeps it beyond this life.
    pub(in crate::engine) fn tell_split_brain(&mut self, id: Option<WorkloadId>, what: &str) {
        let about = Subject { workload: id.map(|id| self.named_workload(id).name), ..Subject::default() };
        self.record(record::Alarm {
            what: format!("split brain: {what}"),
            code: Some(AlarmCode::SplitBrain),
            about,
        });
    }

    pub(super) fn tell_twice(&mut self, id: WorkloadId, other: Incarnation, ends: &str) {
        let (name, here, there) = (self.named_workload(id), self.name(self.me.host), self.name(other.host));
        let what = format!(
            "workload {name} has run on {here} and on {there} at the same time. {ends} kills it. Check its data"
        );
        self.tell_split_brain(Some(id), &what);
    }

    /// Of a host that does not count this one. Returns whether there is such a workload.
    pub(in crate::engine) fn tell_what_runs_twice(&mut self, said: &Heartbeat, ends: &str) -> bool {
        let twice: Vec<WorkloadId> =
            said.busy_workloads.iter().filter(|id| self.runs_twice(*id, said)).collect();
        twice.iter().for_each(|id| self.tell_twice(*id, said.from, ends));
        !twice.is_empty()
    }

    fn runs_twice(&self, id: WorkloadId, said: &Heartbeat) -> bool {
        use LocalWorkload::{Broken, Running, Starting, Stopping};
        said.is_running(id)
            && matches!(self.workloads.here.get(&id), Some(Starting | Running | Broken(_) | Stopping { .. }))
    }

    /// SAFE-13: this host gives way to the sender. Its copies may have writes that only they have.
    pub(in crate::engine) fn dispute_copies(&mut self, said: &Heartbeat, is_rival: bool) {
        let has_written = |id| {
            let by = self.notice_in(said, id).and_then(|notice| notice.sync_set.written_by);
            said.busy_workloads.contains(id) || by.is_some_and(|by| said.view.contains(by))
        };
        let copies = self.workloads.copies.keys().copied();
        let apart: Vec<WorkloadId> =
            copies.filter(|id| self.runs_twice(*id, said) || (is_rival && has_written(*id))).collect();
        apart.into_iter().for_each(|id| self.dispute_copy(id));
    }

    /// Whether a member receives this host, but reports that it does not: see `shuns_untold`.
    fn is_shunned_by(&self, other: Incarnation) -> bool {
        let said = self.current_word_of(other);
        said.is_some_and(|said| !said.recently_heard.contains(self.me) && !said.view.contains(self.me))
    }

    /// Of two members that have both run a workload for a while, the one with the higher id kills it, unless one of them is isolated.
    pub(in crate::engine) fn run_twice(&mut self) {
        let twice = |id: WorkloadId| {
            let other = self.runner(id).filter(|who| self.hears(*who).is_some() && !self.shuns_untold(*who));
            Some((id, other?))
        };
        let twice: Vec<(WorkloadId, Incarnation)> = self.running_here().iter().filter_map(twice).collect();
        self.workloads.twice.retain(|id, _| twice.iter().any(|(other, _)| other == id));
        for (id, other) in twice {
            if self.is_shunned_by(other) && self.isolation_frees(self.me.host, id) {
                let why = format!("{} has isolated this host", self.name(other.host));
                return self.end_this_life(&why);
            }
            let first = (self.now, Some(self.next_seq));
            let (since, Some(seq)) = *self.workloads.twice.entry(id).or_insert(first) else { continue };
            // A guest that a person has migrated is reported by both hosts for a moment, and the rule for arrivals comes first.
            let is_guest = self.cluster.workload(id).is_some_and(|workload| workload.has_guest());
            let wait = if is_guest { HANDED_OVER.times(2) } else { Duration(0) };
            let is_current = self.heartbeat_of(other).is_some_and(|said| echoes(said, self.me, seq));
            if self.now < since.after(wait) || !is_current || mutant::is_active(Mutant::TwiceGoesOn) {
                continue;
            }
            self.workloads.twice.insert(id, (since, None));
            let ends = self.name(self.me.host.max(other.host)).to_owned();
            self.tell_twice(id, other, &ends);
            if self.me.host > other.host {
                self.dispute_copy(id);
                self.kill(id);
                self.dirty = true;
            }
        }
    }
}
