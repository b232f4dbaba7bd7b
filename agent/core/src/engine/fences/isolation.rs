//! Isolates a host that cannot be powered off, by cutting it off from shared storage or from the network.
//!
//! Isolation closes a host's *paths*, which are its connections to that storage or network. An isolated host
//! is not dead and keeps its vote, but the workloads whose data it can no longer reach may start elsewhere.
//!
//! Isolation is final for an *incarnation*, which is one membership of a host until it reboots or leaves. The
//! paths are opened (*unfenced*) only for the host's next incarnation, before that is admitted. The full
//! rules are in `witness/proto/PROTOCOL.md`, "Isolation".

use palisade_config::{Device, FencingMode};
use palisade_ladder::{AbandonedFence, Fence, FenceEffect, FenceProof};
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Heartbeat, HostId, Incarnation, Time, WorkloadId};

use super::orders::DeviceGroup;
use super::{OrderPurpose, PendingRestore};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, NamedWorkload, ProofBasis};

impl Engine {
    /// Returns how `host` can be isolated. A host has devices for storage or for the network, but not for
    /// both.
    pub(in crate::engine) fn isolation_effect(&self, host: HostId) -> Option<FenceEffect> {
        self.cluster.devices_of(host).map(|device| device.effect).find(|effect| *effect != FenceEffect::Power)
    }

    /// Whether `host` opens its own paths, as with SCSI reservations. Otherwise the coordinator (the host in
    /// charge of fencing) opens them.
    pub(super) fn is_self_unfencing(&self, host: HostId) -> bool {
        self.cluster.devices_of(host).any(|device| device.kind.is_unfenced_by_own_host())
    }

    /// Whether `host` can be isolated, and the coordinator then opens its paths as soon as it has left.
    pub(in crate::engine) fn is_unfenced_by_peers(&self, host: HostId) -> bool {
        self.isolation_effect(host).is_some() && !self.is_self_unfencing(host)
    }

    /// Whether this host has to flush its disks before it announces that it has left.
    ///
    /// SAFE-1: the kernel of an isolated host may hold writes that it retries once the paths are open. They
    /// would overwrite the data of the host that has taken over. A host without a quorum may be isolated
    /// without knowing it.
    pub(in crate::engine) fn must_flush_before_leaving(&self) -> bool {
        self.is_admitted()
            && self.is_unfenced_by_peers(self.me.host)
            && (self.is_incarnation_ending() || !self.is_quorate(self.now))
    }

    /// Notes that the paths of a dead incarnation have to be opened. Every member does so, because the
    /// coordinator that has closed them may have restarted or left since.
    pub(in crate::engine) fn note_closed_paths_of_dead(&mut self, victim: Incarnation) {
        if self.electorate.is_isolated(victim) && self.is_unfenced_by_peers(victim.host) {
            self.fences.hosts_with_closed_paths.insert(victim.host);
        }
    }

    /// Notes that the paths of a host that is off in a cold start have to be opened. The previous cluster may
    /// have closed them, and the host could then never ask to rejoin.
    pub(in crate::engine) fn note_paths_may_be_closed(&mut self, host: HostId) {
        if self.is_unfenced_by_peers(host) && !self.is_kept_out_for_maintenance(host) {
            self.fences.hosts_with_closed_paths.insert(host);
        }
    }

    /// Returns the names of a complete level of devices that keep all clients away from `host`, if each has
    /// read `off` in a test since `since`.
    pub(in crate::engine) fn closed_ports(&self, host: HostId, since: Time) -> Option<Vec<&str>> {
        if !self.cluster.isolation_blocks_clients(host) {
            return None;
        }
        self.closed_level(host, since)
    }

    /// Returns the names of a complete level of devices that isolate `host`, if each has read `off` in a test
    /// since `since`.
    fn closed_level(&self, host: HostId, since: Time) -> Option<Vec<&str>> {
        let effect = self.isolation_effect(host)?;
        let has_read_off = |id| {
            self.fences.path_test(id).is_some_and(|test| {
                test.has_read_off && test.error.is_none() && test.last_success_at >= Some(since)
            })
        };
        let devices = || self.reachable_fence_devices(host, effect);
        let devices_at = |level| devices().filter(move |(_, device)| device.level == level);
        let closed_level = devices()
            .map(|(_, device)| device.level)
            .find(|level| devices_at(*level).all(|(id, _)| has_read_off(id)))?;
        Some(devices_at(closed_level).map(|(_, device)| device.name.as_str()).collect())
    }

    /// Whether each device that can isolate `host` has read `on` in its last test.
    fn has_open_paths(&self, host: HostId) -> bool {
        let Some(effect) = self.isolation_effect(host) else { return true };
        self.reachable_fence_devices(host, effect)
            .all(|(id, _)| self.fences.path_test(id).is_some_and(|test| test.has_read_on))
    }

    /// Leaves and rejoins if this host has taken part in a cold start while the previous cluster's isolation
    /// was still in place. Its paths are then opened as for any new incarnation.
    pub(super) fn rejoin_if_paths_are_closed(&mut self) {
        if !self.fences.may_have_closed_paths {
            return;
        }
        let host = self.me.host;
        if !self.is_unfenced_by_peers(host) || self.has_open_paths(host) {
            self.fences.may_have_closed_paths = false;
            return;
        }
        // Another member has to stay, or the hosts would only repeat the cold start.
        let does_another_member_stay =
            self.quorum.view().iter().any(|member| member.host != host && self.has_open_paths(member.host));
        if self.closed_level(host, self.started_at).is_some()
            && does_another_member_stay
            && self.is_quorate(self.now)
            && self.cluster.fencing.mode == FencingMode::Enforce
            && self.busy_workloads().is_empty()
            && !self.exit_state.has_begun()
        {
            self.leave_and_rejoin(
                "this host is still isolated, so it rejoins to regain its storage or network",
            );
        }
    }

    /// Whether this host still has to open its own paths before it can be admitted. An admitted incarnation
    /// never does so again, not even after a restart of its agent, because that could undo its isolation.
    pub(in crate::engine) fn must_unfence_self(&self) -> bool {
        self.membership.presence() == MemberPresence::Joining
            && self.cluster.fencing.mode == FencingMode::Enforce
            && self.is_self_unfencing(self.me.host)
            && !self.fences.unfenced_incarnations.contains(&self.me)
    }

    /// Whether this host may open its own paths now. It first has to be sure that no workload is left over
    /// from an earlier incarnation, which may have been isolated.
    pub(super) fn may_unfence_self(&self) -> bool {
        self.must_unfence_self()
            && !self.exit_state.has_begun()
            && self.workloads.not_checked_yet().is_empty()
            && self.is_host_idle()
    }

    /// Starts opening this host's own paths, if that is needed and allowed.
    pub(super) fn unfence_self(&mut self) {
        if let Some(effect) = self.isolation_effect(self.me.host)
            && self.may_unfence_self()
        {
            let key = (self.me.host, effect);
            self.fences.restores.entry(key).or_insert_with(|| PendingRestore::new(self.me, self.now));
        }
    }

    /// Adds isolation to the running fence of `victim`, once all power devices that are configured to be
    /// tried first have failed.
    pub(super) fn begin_isolation_if_due(&mut self, victim: Incarnation) {
        let Some(effect) = self.isolation_effect(victim.host) else { return };
        let Some(fence) = self.fences.running.get(&victim) else { return };
        if fence.isolation_fence.is_some()
            || fence.power_fence.has_proven()
            || self.electorate.is_isolated_under(victim, self.config_digest)
            || self.is_power_only_fence(fence)
        {
            return;
        }

        // A host that opens its own paths may do so at any time until it is admitted, which would undo the
        // isolation. So such a host is isolated only after its admission. Other hosts have no such race,
        // because the coordinator opens their paths before they become voters.
        let presence = self.heartbeat_of(victim).map(|heartbeat| heartbeat.presence);
        let was_admitted =
            matches!(presence, Some(MemberPresence::Admitted | MemberPresence::AgentRestarting));
        if !was_admitted && self.is_self_unfencing(victim.host) {
            return;
        }

        let devices: Vec<&Device> = self
            .reachable_fence_devices(victim.host, FenceEffect::Power)
            .chain(self.reachable_fence_devices(victim.host, effect))
            .map(|(_, device)| device)
            .collect();
        if !Device::is_isolation_due(&devices, fence.failed_power_level) {
            return;
        }

        let plan = self.fence_plan(victim.host, effect, fence.start_mode);
        if let Some(fence) = self.fences.running.get_mut(&victim) {
            fence.isolation_fence = Some(Fence::new(victim, plan, self.now));
        }
    }

    /// Applies the proof that a victim can no longer reach its storage or the network.
    pub(super) fn apply_isolation_proof(&mut self, proof: FenceProof) {
        let victim = proof.victim();
        if proof.counts_against_budget() {
            self.spend_budget(victim);
        }

        let event = record::Isolated {
            victim: self.named_incarnation(victim),
            proof_kind: proof.kind().to_string(),
            evidence: self.describe_evidence(&proof),
            freed_workloads: self.workloads_freed_by_isolation(victim.host),
            basis: self.proof_basis(&proof),
        };
        let is_new = self.electorate.isolate(proof, self.config_digest);
        if is_new {
            self.record(event);
            self.has_unsent_changes = true;
        }

        if mutant::is_active(Mutant::RestoreAccessOfIsolatedIncarnation)
            && let Some(effect) = self.isolation_effect(victim.host)
        {
            self.begin_restore(victim.host, effect, victim);
        }
    }

    /// Applies the isolations that a peer reports in `heartbeat`.
    pub(in crate::engine) fn learn_isolations(&mut self, heartbeat: &Heartbeat) {
        let reporter = heartbeat.from.host;
        // An isolated incarnation never gets its paths back, so this host has to rejoin as a new one.
        if heartbeat.isolated.contains(self.me) && !mutant::is_active(Mutant::StayMemberWhenIsolated) {
            let reason = format!("{} has isolated this host", self.host_name(reporter));
            self.end_incarnation(&reason);
            return;
        }
        // Ignore a peer with a different configuration. That peer may have used different devices, so the
        // isolation may not cover the workloads that we would expect.
        if heartbeat.config_digest != self.config_digest {
            return;
        }
        // A peer's firewall keeps blocking an incarnation until it is dead, even if the fence was given up.
        // So a blocked host can get rid of the block only by rejoining as a new incarnation.
        if heartbeat.verified_firewall_blocks.contains(self.me) && heartbeat.view.contains(self.me) {
            let reason = format!("{} still blocks this host with its firewall", self.host_name(reporter));
            self.end_incarnation(&reason);
            return;
        }

        for victim in heartbeat.isolated.iter() {
            let is_new = self.electorate.learn_isolation(victim, self.config_digest);
            if is_new {
                self.spend_budget(victim);
                self.has_unsent_changes = true;
                self.record_reported_isolation(victim, reporter);
            }
        }
    }

    fn record_reported_isolation(&mut self, victim: Incarnation, reporter: HostId) {
        let proof_kind =
            self.isolation_effect(victim.host).map_or("isolation", |effect| effect.proof_kind().name());
        self.record(record::Isolated {
            victim: self.named_incarnation(victim),
            proof_kind: proof_kind.to_owned(),
            evidence: format!("{} reports that the host is isolated", self.host_name(reporter)),
            freed_workloads: self.workloads_freed_by_isolation(victim.host),
            basis: Some(ProofBasis::ReportedByPeer { reported_by: self.host_name(reporter).to_owned() }),
        });
    }

    /// Whether `member` is isolated from everything that the workload shares. The workload may then start
    /// elsewhere without the member's report that it has stopped there.
    pub(in crate::engine) fn is_isolated_from_workload(&self, member: Incarnation, id: WorkloadId) -> bool {
        self.electorate.is_isolated_under(member, self.config_digest)
            && self.isolation_frees_workload(member.host, id)
    }

    /// Whether isolating `host` lets the workload start elsewhere, regardless of which of the host's devices
    /// perform the isolation.
    pub(in crate::engine) fn isolation_frees_workload(&self, host: HostId, id: WorkloadId) -> bool {
        let Some(workload) = self.cluster.workload(id) else { return false };
        if mutant::is_active(Mutant::ReleaseAllWorkloadsOnIsolation) {
            return self.isolation_effect(host).is_some();
        }
        self.cluster.isolation_allows_failover(host, workload)
    }

    fn workloads_freed_by_isolation(&self, host: HostId) -> Vec<NamedWorkload> {
        self.cluster
            .workloads
            .iter()
            .filter(|workload| self.isolation_frees_workload(host, workload.id))
            .map(|workload| self.named_workload(workload.id))
            .collect()
    }

    /// Stops isolating `victim`. Any path that is already closed stays closed until the incarnation is dead.
    pub(super) fn abandon_isolation(&mut self, victim: Incarnation) {
        let Some(running) = self.fences.running.get_mut(&victim) else { return };
        let Some(fence) = running.isolation_fence.take() else { return };

        let is_half_done = fence.may_have_cut() && !fence.has_proven();
        if fence.may_have_cut() {
            self.spend_budget(victim);
        }
        if fence.may_have_cut() || fence.has_proven() {
            self.fences.hosts_with_closed_paths.insert(victim.host);
        }

        self.fences.firewall_order_seqs.remove(&victim.host);
        let AbandonedFence { in_flight, settles_at, .. } = fence.abandon(self.now);
        self.cancel_device_orders(OrderPurpose::Fence(victim), DeviceGroup::Isolation, &in_flight);
        if let Some(effect) = self.isolation_effect(victim.host) {
            self.note_unanswered_order(victim.host, effect, settles_at);
        }

        if is_half_done && self.electorate.is_living_voter(victim) {
            let name = self.host_name(victim.host);
            let message = format!(
                "the isolation of {name} was cancelled half-way: if {name} has lost its storage or network, restart that host"
            );
            self.alarms.raise(&mut self.actions, (victim.host, AlarmCode::IsolationUnfinished), message);
        }
    }

    /// Ends the isolation of a victim that is proven off, and opens the paths for the host's next
    /// incarnation.
    pub(super) fn end_isolation(&mut self, victim: Incarnation) {
        let may_have_closed_paths = self
            .fences
            .running
            .get(&victim)
            .and_then(|running| running.isolation_fence.as_ref())
            .is_some_and(|fence| fence.may_have_cut() || fence.has_proven());
        self.abandon_isolation(victim);
        if may_have_closed_paths && let Some(effect) = self.isolation_effect(victim.host) {
            self.begin_restore(victim.host, effect, victim);
        }
    }
}
