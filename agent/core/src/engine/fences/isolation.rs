//! Isolation (PROTOCOL, "Isolation"): a host that cannot be proven dead is cut from what it could harm. It stays counted, and whoever
//! is cut never gets its paths back in that life.

use palisade_ladder::{AbandonedFence, Fence, FenceEffect, FenceProof};
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Heartbeat, HostId, Incarnation, WorkloadId};

use super::{OrderPurpose, PendingRestore};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, ProofBasis};
use palisade_config::FencingMode;

impl Engine {
    /// The one way beside its power in which a host can be cut off.
    pub(in crate::engine) fn isolation_effect(&self, host: HostId) -> Option<FenceEffect> {
        self.cluster.devices_of(host).map(|device| device.effect).find(|effect| *effect != FenceEffect::Power)
    }

    /// Whether a host opens its own paths: once, in each life, before it is taken in.
    pub(super) fn is_self_unfencing(&self, host: HostId) -> bool {
        self.cluster.devices_of(host).any(|device| device.kind.is_unfenced_by_own_host())
    }

    /// PROTOCOL, "Isolation": "x's path is opened (unfence) once, by x, and has completed before x says admitted". Whether this life
    /// has still to.
    pub(in crate::engine) fn must_unfence_self(&self) -> bool {
        self.membership.presence() == MemberPresence::Joining
            && self.cluster.fencing.mode == FencingMode::Enforce
            && self.is_self_unfencing(self.me.host)
            && !self.fences.unfenced_incarnations.contains(&self.me)
    }

    /// Whether this life may open its own paths: not while anything of an earlier life may run here, which was cut off perhaps.
    pub(super) fn may_unfence_self(&self) -> bool {
        self.must_unfence_self()
            && !self.exit_state.has_begun()
            && self.workloads.not_checked_yet().is_empty()
            && self.is_host_idle()
    }

    /// This life opens its own paths. One that was admitted never does it again, not even after a restart of its agent.
    pub(super) fn unfence_self(&mut self) {
        let host = self.me.host;
        let Some(effect) = self.isolation_effect(host).filter(|_| self.may_unfence_self()) else { return };
        self.fences.restores.entry((host, effect)).or_insert_with(|| PendingRestore::new(self.me, self.now));
    }

    /// Begins it once the ladder has come to it.
    pub(super) fn begin_isolation(&mut self, who: Incarnation) {
        let Some(effect) = self.isolation_effect(who.host) else { return };
        let Some(running) = self.fences.running.get(&who) else { return };
        let is_cut = self.electorate.is_isolated_under(who, self.config_digest);
        if running.isolation_fence.is_some()
            || running.power_fence.has_proven()
            || is_cut
            || self.is_power_only_fence(running)
        {
            return;
        }
        // "A cut of x is ordered only after its sender heard x say admitted", since x opens its paths until then. What the coordinator
        // opens, it opened before it counted x, and x is counted.
        let said = self.heartbeat_of(who).map(|heartbeat| heartbeat.presence);
        let may_open = !matches!(said, Some(MemberPresence::Admitted | MemberPresence::AgentRestarting));
        if may_open && self.is_self_unfencing(who.host) {
            return;
        }
        let devices = [FenceEffect::Power, effect]
            .into_iter()
            .flat_map(|effect| self.reachable_fence_devices(who.host, effect));
        let devices: Vec<_> = devices.map(|(_, device)| device).collect();
        if !palisade_config::Device::is_isolation_due(&devices, running.failed_power_level) {
            return;
        }
        let plan = self.fence_plan(who.host, effect, running.start_mode);
        let now = self.now;
        if let Some(running) = self.fences.running.get_mut(&who) {
            running.isolation_fence = Some(Fence::new(who, plan, now));
        }
    }

    /// Takes a proof that the victim reaches its storage, or the network, no more.
    pub(super) fn apply_isolation_proof(&mut self, proof: FenceProof) {
        let victim = proof.victim();
        if proof.counts_against_budget() {
            self.spend_budget(victim);
        }
        let event = record::Isolated {
            victim: self.named_incarnation(victim),
            proof_kind: proof.kind().to_string(),
            evidence: self.describe_evidence(&proof),
            freed_workloads: self.freed_by(victim),
            basis: self.proof_basis(&proof),
        };
        if self.electorate.isolate(proof, self.config_digest) {
            self.record(event);
            self.has_unsent_changes = true;
        }
        if let Some(effect) =
            self.isolation_effect(victim.host).filter(|_| mutant::is_active(Mutant::CutOpenedAgain))
        {
            self.begin_restore(victim.host, effect, victim);
        }
    }

    /// "C(h): the cut incarnations, in /run, gossiped for members of E". Only from whoever reads the same devices out of its
    /// configuration.
    pub(in crate::engine) fn learn_isolations(&mut self, heartbeat: &Heartbeat) {
        // "It is never opened again for that incarnation: an x that hears x in C stops its workloads, leaves, and rejoins as a new
        // life", whatever it believes to be cut from.
        if heartbeat.isolated.contains(self.me) && !mutant::is_active(Mutant::CutLifeGoesOn) {
            let why = format!("{} has isolated this host", self.host_name(heartbeat.from.host));
            return self.end_incarnation(&why);
        }
        if heartbeat.config_digest != self.config_digest {
            return;
        }
        // A wall stays until its life is dead, also when the fence that it was for has ended otherwise.
        if heartbeat.verified_firewall_blocks.contains(self.me) && heartbeat.view.contains(self.me) {
            let why =
                format!("{} still blocks this host with its firewall", self.host_name(heartbeat.from.host));
            return self.end_incarnation(&why);
        }
        for who in heartbeat.isolated.iter() {
            if !self.electorate.learn_isolation(who, self.config_digest) {
                continue;
            }
            self.spend_budget(who);
            self.has_unsent_changes = true;
            let proof =
                self.isolation_effect(who.host).map_or("isolation", |effect| effect.proof_kind().name());
            let event = record::Isolated {
                victim: self.named_incarnation(who),
                proof_kind: proof.to_owned(),
                evidence: format!(
                    "{} reports that the host is isolated",
                    self.host_name(heartbeat.from.host)
                ),
                freed_workloads: self.freed_by(who),
                basis: Some(ProofBasis::ReportedByPeer {
                    reported_by: self.host_name(heartbeat.from.host).to_owned(),
                }),
            };
            self.record(event);
        }
    }

    /// Whether an incarnation that is counted and lives can do a workload no harm any more: "counts, for w alone, as x having said
    /// that it does not run w".
    pub(in crate::engine) fn is_isolated_from_workload(&self, who: Incarnation, id: WorkloadId) -> bool {
        self.electorate.is_isolated_under(who, self.config_digest)
            && self.isolation_frees_workload(who.host, id)
    }

    /// Whether cutting this host off, in the way that its devices can, frees a workload: whichever level proved it.
    pub(in crate::engine) fn isolation_frees_workload(&self, host: HostId, id: WorkloadId) -> bool {
        let Some(workload) = self.cluster.workload(id) else { return false };
        if mutant::is_active(Mutant::CutFreesAll) {
            return self.isolation_effect(host).is_some();
        }
        self.cluster.isolation_allows_failover(host, workload)
    }

    fn freed_by(&self, who: Incarnation) -> Vec<crate::record::NamedWorkload> {
        let frees = |id: &WorkloadId| self.isolation_frees_workload(who.host, *id);
        self.cluster
            .workloads
            .iter()
            .map(|workload| workload.id)
            .filter(frees)
            .map(|id| self.named_workload(id))
            .collect()
    }

    /// The fence goes no further. What it began to close may be closed: nobody opens it again in that life.
    pub(super) fn abandon_isolation(&mut self, who: Incarnation) {
        let isolation = self.fences.running.get_mut(&who).and_then(|running| running.isolation_fence.take());
        let Some(fence) = isolation else { return };
        let half = fence.may_have_cut() && !fence.has_proven();
        if fence.may_have_cut() {
            self.spend_budget(who);
        }
        if fence.may_have_cut() || fence.has_proven() {
            // Opened once that life is dead.
            self.fences.hosts_with_closed_paths.insert(who.host);
        }
        self.fences.firewall_order_seqs.remove(&who.host);
        let AbandonedFence { in_flight, settles_at: settled_at, .. } = fence.abandon(self.now);
        self.cancel_device_orders(OrderPurpose::Fence(who), false, &in_flight);
        if let Some(effect) = self.isolation_effect(who.host) {
            self.note_unanswered_order(who.host, effect, settled_at);
        }
        if half && self.electorate.is_living_voter(who) {
            let name = self.host_name(who.host);
            let what = format!(
                "the isolation of {name} was cancelled half-way: if {name} has lost its storage or network, restart that host"
            );
            self.alarms.raise(&mut self.actions, (who.host, AlarmCode::IsolationUnfinished), what);
        }
    }

    /// Its power is proven off: what else was closed is opened for the next life of its host.
    pub(super) fn end_isolation(&mut self, who: Incarnation) {
        let began = self
            .fences
            .running
            .get(&who)
            .and_then(|running| running.isolation_fence.as_ref())
            .is_some_and(|isolation| isolation.may_have_cut() || isolation.has_proven());
        self.abandon_isolation(who);
        if let Some(effect) = self.isolation_effect(who.host).filter(|_| began) {
            self.begin_restore(who.host, effect, who);
        }
    }
}
