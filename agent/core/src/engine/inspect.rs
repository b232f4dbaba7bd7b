//! Read-only access to the state of the engine, for the daemon, the simulation and tests.
//!
//! An *incarnation* is one membership of a host, which ends when the host reboots or leaves. The
//! *coordinator* is the host that runs fences: the one with the lowest id in a connected group that has a
//! quorum. A *cold start* forms a new cluster when none is running.

use std::collections::BTreeSet;
use std::sync::Arc;

use palisade_config::Cluster;
use palisade_proto::message::MemberPresence;
use palisade_proto::{ColdStartId, Incarnation, Time};

use super::Engine;
use crate::admin::AdminState;

impl Engine {
    /// Returns the current incarnation of this host.
    #[must_use]
    pub fn me(&self) -> Incarnation {
        self.me
    }

    /// Returns the time of the last input.
    #[must_use]
    pub fn now(&self) -> Time {
        self.now
    }

    /// Whether this host has a quorum at `now`.
    #[must_use]
    pub fn is_quorate(&self, now: Time) -> bool {
        self.is_admitted()
            && !self.is_incarnation_ending()
            && self.quorum.held_until().is_some_and(|until| now < until)
    }

    /// Returns the time at which the quorum expires unless it is renewed, or `None` if this host had no
    /// quorum at the last input.
    #[must_use]
    pub fn quorum_until(&self) -> Option<Time> {
        if self.is_admitted() { self.quorum.held_until() } else { None }
    }

    /// Whether this host is a full member of the cluster.
    #[must_use]
    pub fn admitted(&self) -> bool {
        self.is_admitted()
    }

    /// Returns the view: the voters that are connected with this host and with each other, including this
    /// host.
    #[must_use]
    pub fn view(&self) -> &BTreeSet<Incarnation> {
        self.quorum.view()
    }

    /// Returns the electorate: the incarnations whose votes this host counts.
    #[must_use]
    pub fn voters(&self) -> &BTreeSet<Incarnation> {
        self.electorate.voters()
    }

    /// Returns the incarnations that are proven to be cut off from shared data.
    pub fn isolated_incarnations(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.electorate.isolated()
    }

    /// Returns the incarnations that are proven dead, in the order in which this host learned of their
    /// deaths.
    pub fn dead_incarnations(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.electorate.deaths().iter().map(|death| death.incarnation)
    }

    /// Returns the id of the cold start in which the hosts formed the current cluster.
    #[must_use]
    pub fn cold_start_id(&self) -> Option<ColdStartId> {
        self.membership.cold_start_id()
    }

    /// Returns the id of the cold start in which this host is taking part, if any. Until that cold start is
    /// over, the host joins no other cluster.
    #[must_use]
    pub fn cold_start_lock(&self) -> Option<ColdStartId> {
        self.cold_start.lock()
    }

    /// Whether this host is the coordinator of a quorate view at `now`.
    #[must_use]
    pub fn is_coordinator(&self, now: Time) -> bool {
        self.is_quorate(now) && self.quorum.view().first() == Some(&self.me) && !self.is_about_to_leave()
    }

    /// Whether this host should keep its sessions with the fence devices open, so that it can fence without
    /// delay.
    ///
    /// This applies to the coordinator and to the host that would succeed it. If each site can reach only its
    /// own power devices, it applies to the first two hosts of each site.
    #[must_use]
    pub fn should_keep_device_sessions(&self) -> bool {
        self.quorum
            .view()
            .iter()
            .filter(|member| self.cluster.can_reach_power_devices(self.me.host, member.host))
            .take(2)
            .any(|member| *member == self.me)
    }

    /// Returns the configuration that is in use.
    #[must_use]
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Returns the votes that this host has received for its current view, as pairs of voter and expiry time.
    /// The voter `None` is the witness, the external tie-breaker.
    pub fn votes(&self) -> impl Iterator<Item = (Option<Incarnation>, Time)> {
        self.view_support.held_grants()
    }

    /// Whether this host still refuses to vote at `now`, because votes that it gave before a restart or a
    /// suspension may not have expired.
    #[must_use]
    pub fn is_in_silent_period(&self, now: Time) -> bool {
        self.voter.is_silent(now)
    }

    /// Whether this host is leaving the cluster, has left it, or is restarting its agent.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.exit_state.has_begun() || self.membership.presence() == MemberPresence::Left
    }

    /// Whether the agent was asked to restart, and is waiting for the journal before it announces the
    /// restart.
    #[must_use]
    pub fn is_restart_pending(&self) -> bool {
        self.exit_state.is_restart_pending()
    }

    /// Returns this host's copy of the state that operators have set, such as drains and maintenance.
    #[must_use]
    pub fn admin_state(&self) -> &AdminState {
        self.operator_state.admin_state()
    }

    /// Returns the unexpired votes that this host has given, as tuples of recipient, supported view and
    /// expiry time.
    pub fn granted_leases(&self) -> impl Iterator<Item = (Incarnation, &[Incarnation], Time)> {
        self.voter.leases(self.now).map(|lease| (lease.holder, lease.view.as_slice(), lease.expires))
    }
}
