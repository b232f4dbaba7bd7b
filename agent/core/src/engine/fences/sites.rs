//! Adapts fencing to a cluster whose hosts are spread over two sites.
//!
//! Normally the *coordinator*, the host with the lowest id in a connected group (*view*) that has quorum,
//! does all fencing. Two sites change three things:
//!
//! - A host's power devices may be reachable only from its own site. A member there then becomes the host's
//!   *power switcher*, while the coordinator remains responsible for isolating the host from storage or the
//!   network.
//! - When the link between the sites fails, the hosts on the losing side get time to leave before they are
//!   fenced.
//! - Losing a whole site counts as a single fence in the *fence budget*, the limit on automatic fences.
//!
//! The full rules are in `witness/proto/PROTOCOL.md`, "Sites".

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, Incarnation, Time};

use super::{FenceAuthority, RunningFence};
use crate::engine::Engine;

impl Engine {
    /// Returns the member of our view that switches the power of `host`. This is the coordinator, unless the
    /// devices can be reached only from the host's own site.
    pub(in crate::engine) fn power_switcher_of(&self, host: HostId) -> Option<Incarnation> {
        self.power_switcher_among(self.quorum.view().iter().copied(), host)
    }

    /// Returns the first member of `view` that can switch the power of `host`.
    pub(in crate::engine) fn power_switcher_among(
        &self,
        mut view: impl Iterator<Item = Incarnation>,
        host: HostId,
    ) -> Option<Incarnation> {
        view.find(|member| {
            let would_switch_itself = self.cluster.fencing.power_devices_site_local && member.host == host;
            self.cluster.can_reach_power_devices(member.host, host) && !would_switch_itself
        })
    }

    /// Whether this host is the power switcher of `host`, and has the quorum to act.
    pub(in crate::engine) fn is_power_switcher_of(&self, host: HostId) -> bool {
        if !self.is_quorate(self.now) || self.is_about_to_leave() {
            return false;
        }
        self.power_switcher_of(host) == Some(self.me)
            || (mutant::is_active(Mutant::FenceWithoutBeingResponsible)
                && self.cluster.can_reach_power_devices(self.me.host, host))
    }

    /// SAFE-2: whether it is up to this host to fence `victim`. The coordinator fences the victim if it can
    /// power it off or isolate it. Any other power switcher acts only if the victim is outside the
    /// coordinator's view too.
    pub(super) fn is_responsible_for_fence(&self, victim: Incarnation) -> bool {
        if self.is_coordinator(self.now) {
            return self.cluster.can_reach_power_devices(self.me.host, victim.host)
                || self.isolation_effect(victim.host).is_some();
        }
        let coordinator_heartbeat =
            self.quorum.view().first().and_then(|coordinator| self.heartbeat_of(*coordinator));
        self.is_power_switcher_of(victim.host)
            && coordinator_heartbeat.is_some_and(|heartbeat| !heartbeat.view.contains(victim))
    }

    /// SAFE-2: whether `fence` lacks the authority to isolate its victim, and may only use power devices.
    pub(super) fn is_power_only_fence(&self, fence: &RunningFence) -> bool {
        match fence.authority {
            FenceAuthority::Coordinator => !self.is_coordinator(self.now),
            FenceAuthority::Operator => !self.is_quorate(self.now),
            FenceAuthority::OperatorForNonMember => true,
        }
    }

    /// Stops the isolations that this host may no longer carry out. A former coordinator can remain the power
    /// switcher, but has to leave isolation to its successor.
    pub(super) fn give_up_isolations(&mut self) {
        let victims: Vec<Incarnation> = self
            .fences
            .running
            .iter()
            .filter(|(_, fence)| {
                fence.isolation_fence.is_some()
                    && !fence.power_fence.has_proven()
                    && self.is_power_only_fence(fence)
            })
            .map(|(victim, _)| *victim)
            .collect();
        for victim in victims {
            self.abandon_isolation(victim);
        }
    }

    /// Returns the time until which a `victim` at the other site is not fenced. If only the link between the
    /// sites is down, the victim will have killed its workloads and left the cluster by then.
    pub(super) fn other_site_grace_end(&self, victim: Incarnation) -> Option<Time> {
        let other_site = self.cluster.site_of(victim.host).filter(|site| !site.contains(self.me.host))?;

        // The link between the sites is not the cause if a member at the victim's own site cannot hear the
        // victim either. The report of a newly started agent (`in_silent_period`) does not count, because it
        // may not have heard all hosts yet.
        let is_lost_at_its_own_site = self
            .quorum
            .view()
            .iter()
            .filter(|member| other_site.contains(member.host))
            .filter_map(|member| self.heartbeat_of(*member))
            .any(|heartbeat| !heartbeat.in_silent_period && !heartbeat.recently_heard.contains(victim));
        if is_lost_at_its_own_site || mutant::is_active(Mutant::FenceSilentSiteImmediately) {
            return None;
        }

        // The victim begins to leave at `grace_end`. One more lease period (the lifetime of a vote) is
        // usually enough for the victim to kill its workloads, and for the announcement of its leave to reach
        // us through the message broker that both sites can reach.
        let grace_end = self.member_lost_at(victim).after(self.cluster.losing_site_grace());
        Some(grace_end.after(self.timing().lease))
    }

    /// Whether `victim` is at a lost site, and the fence of another host at that site has already been
    /// counted in the budget.
    pub(super) fn is_covered_by_site_fence(&self, victim: Incarnation) -> bool {
        if !self.shares_budget_slot(victim) {
            return false;
        }
        let Some(lost_at) = self.quorum.outside_since(victim) else { return false };
        self.lost_hosts.fence_times.iter().any(|(other, fenced_at)| {
            other.host != victim.host && self.shares_budget_slot(*other) && *fenced_at >= lost_at
        })
    }

    /// Whether `victim` is at a lost site, whose fences together count as one.
    pub(super) fn shares_budget_slot(&self, victim: Incarnation) -> bool {
        self.is_at_lost_site(victim.host) && !mutant::is_active(Mutant::ChargeBudgetPerHostOfLostSite)
    }

    /// SAFE-8: returns the lost members that another power switcher is fencing. The budget counts them as
    /// fences in progress.
    pub(super) fn victims_of_other_members(&self) -> impl Iterator<Item = Incarnation> {
        self.electorate.living_voters().filter(|member| {
            !self.cluster.can_reach_power_devices(self.me.host, member.host)
                && self.needs_fencing(*member)
                && self.power_switcher_of(member.host).is_some()
        })
    }

    /// Returns a clause that explains why this host cannot switch the power of `host`.
    pub(in crate::engine) fn describe_unreachable_devices(&self, host: HostId) -> String {
        let site = self.cluster.site_of(host).map_or("", |site| &site.name);
        format!("only a member at site {site} can switch the power of {}", self.host_name(host))
    }
}
