//! Fences in a cluster with two sites (PROTOCOL, "Sites"): which host sends them, and when.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, Incarnation, Time};

use super::{FenceAuthority, RunningFence};
use crate::engine::Engine;

impl Engine {
    /// Rule 12: the member that switches the power of a host. That is the coordinator, unless only the host's own site reaches its devices.
    pub(in crate::engine) fn power_switcher_of(&self, host: HostId) -> Option<Incarnation> {
        self.power_switcher_among(self.quorum.view().iter().copied(), host)
    }

    pub(in crate::engine) fn power_switcher_among(
        &self,
        mut view: impl Iterator<Item = Incarnation>,
        host: HostId,
    ) -> Option<Incarnation> {
        let is_victim = |who: &Incarnation| self.cluster.fencing.power_devices_site_local && who.host == host;
        view.find(|who| self.cluster.can_reach_power_devices(who.host, host) && !is_victim(who))
    }

    /// Whether this host is that member, and may act.
    pub(in crate::engine) fn is_power_switcher_of(&self, host: HostId) -> bool {
        let is_any = mutant::is_active(Mutant::SiteEveryHostFences)
            && self.cluster.can_reach_power_devices(self.me.host, host);
        self.is_quorate(self.now)
            && !self.is_about_to_leave()
            && (self.power_switcher_of(host) == Some(self.me) || is_any)
    }

    /// SAFE-2: whether it is for this host to fence a lost one. The coordinator always isolates. Another host switches the power only if
    /// the coordinator has lost the victim, too.
    pub(super) fn is_responsible_for_fence(&self, who: Incarnation) -> bool {
        if self.is_coordinator(self.now) {
            return self.cluster.can_reach_power_devices(self.me.host, who.host)
                || self.isolation_effect(who.host).is_some();
        }
        let coordinator = self.quorum.view().first().and_then(|first| self.heartbeat_of(*first));
        self.is_power_switcher_of(who.host) && coordinator.is_some_and(|said| !said.view.contains(who))
    }

    /// SAFE-2: whether this fence is only about the power, and isolates nothing.
    pub(super) fn is_power_only_fence(&self, running: &RunningFence) -> bool {
        match running.authority {
            FenceAuthority::Coordinator => !self.is_coordinator(self.now),
            FenceAuthority::Operator => !self.is_quorate(self.now),
            FenceAuthority::OperatorForNonMember => true,
        }
    }

    /// A coordinator that gives way to another one goes on with the power, and leaves the isolation to that host.
    pub(super) fn give_up_isolations(&mut self) {
        let is_left = |running: &RunningFence| {
            running.isolation_fence.is_some()
                && !running.power_fence.has_proven()
                && self.is_power_only_fence(running)
        };
        let left = self.fences.running.iter().filter(|(_, running)| is_left(running));
        for who in left.map(|(who, _)| *who).collect::<Vec<_>>() {
            self.abandon_isolation(who);
        }
    }

    /// Rule 5: until when a host at the other site is left alone. If only the link is broken, it has killed its workloads and has left by
    /// then. A member beside it that does not hear it either shows that the link is not the cause.
    pub(super) fn other_site_spared_until(&self, who: Incarnation) -> Option<Time> {
        let site = self.cluster.site_of(who.host).filter(|site| !site.contains(self.me.host))?;
        let beside = self.quorum.view().iter().filter(|member| site.contains(member.host));
        let mut said = beside.filter_map(|member| self.heartbeat_of(*member));
        if said.any(|said| !said.in_silent_period && !said.recently_heard.contains(who))
            || mutant::is_active(Mutant::SiteFencedAtOnce)
        {
            return None;
        }
        let lost = self.quorum.outside_since(who).unwrap_or_else(|| self.counted_since(who));
        // A lease is longer than a kill and the way through the broker usually take.
        Some(lost.after(self.cluster.losing_site_grace()).after(self.timing().lease))
    }

    /// Rule 6: whether the fence of another host has already spent the one fence that the loss of their site costs.
    pub(super) fn is_covered_by_site_fence(&self, who: Incarnation) -> bool {
        let Some(lost) = self.quorum.outside_since(who).filter(|_| self.shares_budget_slot(who)) else {
            return false;
        };
        let is_beside = |other: Incarnation| other.host != who.host && self.shares_budget_slot(other);
        self.lost_hosts.fence_times.iter().any(|(other, at)| is_beside(*other) && *at >= lost)
    }

    /// Whether this life is one of several that count as one in the budget.
    pub(super) fn shares_budget_slot(&self, who: Incarnation) -> bool {
        self.is_at_lost_site(who.host) && !mutant::is_active(Mutant::SiteSpendsAll)
    }

    /// SAFE-8: the lost hosts whose power another member switches. They count as fences under way.
    pub(super) fn victims_of_other_members(&self) -> impl Iterator<Item = Incarnation> {
        let lost = self
            .electorate
            .living_voters()
            .filter(|who| !self.cluster.can_reach_power_devices(self.me.host, who.host));
        lost.filter(|who| self.needs_fencing(*who) && self.power_switcher_of(who.host).is_some())
    }

    /// A clause that says why this host cannot switch the power of another one.
    pub(in crate::engine) fn describe_unreachable_devices(&self, host: HostId) -> String {
        let site = self.cluster.site_of(host).map_or("", |site| &site.name);
        format!("only a member at site {site} can switch the power of {}", self.host_name(host))
    }
}
