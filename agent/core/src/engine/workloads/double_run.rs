//! Detects and ends a *double run*, in which a workload runs on two hosts at once.
//!
//! The protocol prevents this unless its assumptions are violated, for example by a fence device that wrongly
//! reports a host as off. Once the two hosts hear each other, both record a split-brain alarm, and one of
//! them kills its instance. If that host has a replica of the workload's data, the replica is marked as
//! *disputed*, so that its writes are kept until an operator has decided. See `witness/proto/PROTOCOL.md`,
//! "Split brain".

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Heartbeat, Incarnation, Seq, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use super::arrivals::HANDOVER_TIMEOUT;
use super::{WorkloadPhase, echoes_seq};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, AlarmSubject};

/// A workload that runs on this host while another member reports it as running too.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct DoubleRun {
    detected_at: Time,
    /// The sequence number of the first heartbeat that this host sent after the detection. The other member
    /// has to acknowledge (*echo*) that heartbeat, which proves that the member's report is current. This is
    /// `None` once the double run has been reported.
    awaited_echo: Option<Seq>,
}

impl Engine {
    /// Writes a split-brain alarm to the journal. The alarm has to survive reboots until an operator
    /// acknowledges it, so the daemon tracks it rather than the engine's own alarm table.
    pub(in crate::engine) fn report_split_brain(&mut self, id: Option<WorkloadId>, description: &str) {
        let subject =
            AlarmSubject { workload: id.map(|id| self.named_workload(id).name), ..AlarmSubject::default() };
        self.record(record::Alarm {
            message: format!("split brain: {description}"),
            code: Some(AlarmCode::SplitBrain),
            subject,
        });
    }

    /// Records a split-brain alarm about a double run. `killing_host` is the name of the host that kills its
    /// instance.
    pub(super) fn report_double_run(&mut self, id: WorkloadId, other: Incarnation, killing_host: &str) {
        let name = self.named_workload(id);
        let local_host = self.host_name(self.me.host);
        let other_host = self.host_name(other.host);
        let description = format!(
            "workload {name} has run on {local_host} and on {other_host} at the same time. The instance on {killing_host} is killed. Check its data, and restore it if it is damaged"
        );
        self.report_split_brain(Some(id), &description);
    }

    /// Reports each workload that runs both here and on the sender of `heartbeat`. The sender is a host that
    /// does not regard this host as a member. Returns whether there is such a workload.
    pub(in crate::engine) fn report_double_runs_with(
        &mut self,
        heartbeat: &Heartbeat,
        killing_host: &str,
    ) -> bool {
        let duplicated: Vec<WorkloadId> = heartbeat
            .busy_workloads
            .iter()
            .filter(|id| self.runs_here_and_on_sender(*id, heartbeat))
            .collect();
        for id in &duplicated {
            self.report_double_run(*id, heartbeat.from, killing_host);
        }
        !duplicated.is_empty()
    }

    fn runs_here_and_on_sender(&self, id: WorkloadId, heartbeat: &Heartbeat) -> bool {
        heartbeat.is_running(id) && self.workloads.phase(id).is_some_and(WorkloadPhase::is_active)
    }

    /// Marks the local replicas as disputed if both this host and the other side of a split brain may have
    /// written to the data. Call this before this host yields to the sender of `heartbeat`. `is_rival` says
    /// whether the sender belongs to a separately formed cluster.
    ///
    /// SAFE-13: these replicas may hold acknowledged writes that exist nowhere else.
    pub(in crate::engine) fn mark_replicas_disputed(&mut self, heartbeat: &Heartbeat, is_rival: bool) {
        let other_side_may_have_written = |id: WorkloadId| {
            let primary =
                self.last_replica_notice(heartbeat, id).and_then(|notice| notice.sync_set.written_by);
            heartbeat.busy_workloads.contains(id)
                || primary.is_some_and(|primary| heartbeat.view.contains(primary))
        };
        let disputed: Vec<WorkloadId> = self
            .workloads
            .replicas
            .keys()
            .copied()
            .filter(|id| {
                self.runs_here_and_on_sender(*id, heartbeat) || (is_rival && other_side_may_have_written(*id))
            })
            .collect();
        for id in disputed {
            self.mark_replica_disputed(id);
        }
    }

    /// Ends double runs between two members of the same cluster. If the other member has isolated this host,
    /// this host gives up its membership. Otherwise, the host with the higher id kills its instance.
    pub(in crate::engine) fn resolve_double_runs(&mut self) {
        let duplicated: Vec<(WorkloadId, Incarnation)> = self
            .workloads_running_locally()
            .iter()
            .filter_map(|id| Some((id, self.reachable_member_running(id)?)))
            .collect();
        self.workloads.double_runs.retain(|id, _| duplicated.iter().any(|(duplicate, _)| duplicate == id));

        for (id, other) in duplicated {
            if self.is_deliberately_ignored_by(other) && self.isolation_frees_workload(self.me.host, id) {
                let reason = format!("{} has isolated this host", self.host_name(other.host));
                self.end_incarnation(&reason);
                return;
            }
            self.resolve_double_run(id, other);
        }
    }

    /// Returns another member that runs the workload, if it was heard recently and this host does not ignore
    /// it.
    fn reachable_member_running(&self, id: WorkloadId) -> Option<Incarnation> {
        self.living_member_running(id).filter(|member| {
            self.recent_heartbeat_of(*member).is_some() && !self.excludes_unannounced_isolation(*member)
        })
    }

    /// Whether `other` receives this host's heartbeats, but reports that it does not hear this host. A member
    /// behaves like this towards a host that it has isolated (cut off from the storage or the network). See
    /// [`Self::excludes_unannounced_isolation`].
    fn is_deliberately_ignored_by(&self, other: Incarnation) -> bool {
        self.fresh_heartbeat_of(other).is_some_and(|heartbeat| {
            !heartbeat.recently_heard.contains(self.me) && !heartbeat.view.contains(self.me)
        })
    }

    fn resolve_double_run(&mut self, id: WorkloadId, other: Incarnation) {
        let just_detected = DoubleRun { detected_at: self.now, awaited_echo: Some(self.next_seq) };
        let double_run = *self.workloads.double_runs.entry(id).or_insert(just_detected);
        let Some(awaited_echo) = double_run.awaited_echo else { return };

        // After a manual migration, both hosts report the guest for a moment. The `arrivals` module handles
        // that case, so wait long enough for it to act first.
        let is_guest = self.cluster.workload(id).is_some_and(|workload| workload.has_guest());
        let delay = if is_guest { HANDOVER_TIMEOUT.times(2) } else { Duration(0) };
        let is_confirmed =
            self.heartbeat_of(other).is_some_and(|heartbeat| echoes_seq(heartbeat, self.me, awaited_echo));
        if self.now < double_run.detected_at.after(delay)
            || !is_confirmed
            || mutant::is_active(Mutant::IgnoreDoubleRun)
        {
            return;
        }

        self.workloads.double_runs.insert(id, DoubleRun { awaited_echo: None, ..double_run });
        let killing_host = self.host_name(self.me.host.max(other.host)).to_owned();
        self.report_double_run(id, other, &killing_host);
        if self.me.host > other.host {
            self.mark_replica_disputed(id);
            self.kill_workload(id);
            self.has_unsent_changes = true;
        }
    }
}
