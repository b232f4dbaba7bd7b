//! A workload that runs on two hosts (PROTOCOL, "Split brain"): the alarm, which host kills it, and which copy is set apart.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Heartbeat, Incarnation, WorkloadId};

use super::arrivals::HANDOVER_TIMEOUT;
use super::{WorkloadPhase, echoes_seq};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, AlarmSubject};

impl Engine {
    /// Records the alarm. It stands until an operator has acknowledged it, so the shell keeps it beyond this life.
    pub(in crate::engine) fn report_split_brain(&mut self, id: Option<WorkloadId>, what: &str) {
        let about =
            AlarmSubject { workload: id.map(|id| self.named_workload(id).name), ..AlarmSubject::default() };
        self.record(record::Alarm {
            message: format!("split brain: {what}"),
            code: Some(AlarmCode::SplitBrain),
            subject: about,
        });
    }

    pub(super) fn report_double_run(&mut self, id: WorkloadId, other: Incarnation, ends: &str) {
        let (name, here, there) =
            (self.named_workload(id), self.host_name(self.me.host), self.host_name(other.host));
        let what = format!(
            "workload {name} has run on {here} and on {there} at the same time. {ends} kills it. Check its data"
        );
        self.report_split_brain(Some(id), &what);
    }

    /// Of a host that does not count this one. Returns whether there is such a workload.
    pub(in crate::engine) fn report_double_runs_with(&mut self, said: &Heartbeat, ends: &str) -> bool {
        let twice: Vec<WorkloadId> =
            said.busy_workloads.iter().filter(|id| self.runs_twice(*id, said)).collect();
        twice.iter().for_each(|id| self.report_double_run(*id, said.from, ends));
        !twice.is_empty()
    }

    fn runs_twice(&self, id: WorkloadId, said: &Heartbeat) -> bool {
        use WorkloadPhase::{PartRestartPending, Running, Starting, Stopping};
        said.is_running(id)
            && matches!(
                self.workloads.local_phases.get(&id),
                Some(Starting | Running | PartRestartPending(_) | Stopping { .. })
            )
    }

    /// SAFE-13: this host gives way to the sender. Its copies may have writes that only they have.
    pub(in crate::engine) fn mark_replicas_disputed(&mut self, said: &Heartbeat, is_rival: bool) {
        let has_written = |id| {
            let by = self.last_replica_notice(said, id).and_then(|notice| notice.sync_set.written_by);
            said.busy_workloads.contains(id) || by.is_some_and(|by| said.view.contains(by))
        };
        let copies = self.workloads.replicas.keys().copied();
        let apart: Vec<WorkloadId> =
            copies.filter(|id| self.runs_twice(*id, said) || (is_rival && has_written(*id))).collect();
        apart.into_iter().for_each(|id| self.mark_replica_disputed(id));
    }

    /// Whether a member receives this host, but reports that it does not: see `excludes_unannounced_isolation`.
    fn is_shunned_by(&self, other: Incarnation) -> bool {
        let said = self.fresh_heartbeat_of(other);
        said.is_some_and(|said| !said.recently_heard.contains(self.me) && !said.view.contains(self.me))
    }

    /// Of two members that have both run a workload for a while, the one with the higher id kills it, unless one of them is isolated.
    pub(in crate::engine) fn resolve_double_runs(&mut self) {
        let twice = |id: WorkloadId| {
            let other = self.host_running_guest(id).filter(|who| {
                self.recent_heartbeat_of(*who).is_some() && !self.excludes_unannounced_isolation(*who)
            });
            Some((id, other?))
        };
        let twice: Vec<(WorkloadId, Incarnation)> =
            self.workloads_running_locally().iter().filter_map(twice).collect();
        self.workloads.double_runs.retain(|id, _| twice.iter().any(|(other, _)| other == id));
        for (id, other) in twice {
            if self.is_shunned_by(other) && self.isolation_frees_workload(self.me.host, id) {
                let why = format!("{} has isolated this host", self.host_name(other.host));
                return self.end_incarnation(&why);
            }
            let first = (self.now, Some(self.next_seq));
            let (since, Some(seq)) = *self.workloads.double_runs.entry(id).or_insert(first) else { continue };
            // A guest that a person has migrated is reported by both hosts for a moment, and the rule for arrivals comes first.
            let is_guest = self.cluster.workload(id).is_some_and(|workload| workload.has_guest());
            let wait = if is_guest { HANDOVER_TIMEOUT.times(2) } else { Duration(0) };
            let is_current = self.heartbeat_of(other).is_some_and(|said| echoes_seq(said, self.me, seq));
            if self.now < since.after(wait) || !is_current || mutant::is_active(Mutant::TwiceGoesOn) {
                continue;
            }
            self.workloads.double_runs.insert(id, (since, None));
            let ends = self.host_name(self.me.host.max(other.host)).to_owned();
            self.report_double_run(id, other, &ends);
            if self.me.host > other.host {
                self.mark_replica_disputed(id);
                self.kill_workload(id);
                self.has_unsent_changes = true;
            }
        }
    }
}
