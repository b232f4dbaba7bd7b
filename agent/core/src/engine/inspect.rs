//! Read-only access to the state of the engine, for the daemon, the simulation and tests.

use std::collections::BTreeSet;
use std::sync::Arc;

use palisade_config::Cluster;
use palisade_proto::message::MemberPresence;
use palisade_proto::{ColdStartId, Incarnation, Time};

use super::Engine;
use crate::admin::AdminState;

impl Engine {
    /// This life.
    #[must_use]
    pub fn me(&self) -> Incarnation {
        self.me
    }

    /// The time of the last input, at which the waiting actions were decided.
    #[must_use]
    pub fn now(&self) -> Time {
        self.now
    }

    /// Whether a quorum is held at `now`.
    #[must_use]
    pub fn is_quorate(&self, now: Time) -> bool {
        self.is_admitted()
            && !self.is_incarnation_ending()
            && self.quorum.held_until().is_some_and(|until| now < until)
    }

    /// Until when the quorum lasts that was held at the last input, if there was one: it holds before this instant.
    #[must_use]
    pub fn quorum_until(&self) -> Option<Time> {
        self.quorum.held_until().filter(|_| self.is_admitted())
    }

    /// Whether this life is admitted.
    #[must_use]
    pub fn admitted(&self) -> bool {
        self.is_admitted()
    }

    /// V.
    #[must_use]
    pub fn view(&self) -> &BTreeSet<Incarnation> {
        self.quorum.view()
    }

    /// E.
    #[must_use]
    pub fn voters(&self) -> &BTreeSet<Incarnation> {
        self.electorate.voters()
    }

    /// C.
    pub fn isolated_incarnations(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.electorate.isolated()
    }

    /// D, in the order learned.
    pub fn dead_incarnations(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.electorate.deaths().iter().map(|death| death.incarnation)
    }

    /// Which cold start the electorate stems from.
    #[must_use]
    pub fn cold_start_id(&self) -> Option<ColdStartId> {
        self.membership.cold_start_id()
    }

    /// The cold-start lock.
    #[must_use]
    pub fn cold_start_lock(&self) -> Option<ColdStartId> {
        self.cold_start.lock()
    }

    /// Whether this host is the coordinator of a quorate view at `now`.
    #[must_use]
    pub fn is_coordinator(&self, now: Time) -> bool {
        self.is_quorate(now) && self.quorum.view().first() == Some(&self.me) && !self.is_about_to_leave()
    }

    /// Whether this host should hold its sessions to the fence devices open: the coordinator and its deputy, or the first two hosts of
    /// each site that switches its own power.
    #[must_use]
    pub fn should_keep_device_sessions(&self) -> bool {
        let near = self
            .quorum
            .view()
            .iter()
            .filter(|who| self.cluster.can_reach_power_devices(self.me.host, who.host));
        near.take(2).any(|who| *who == self.me)
    }

    /// The configuration in force.
    #[must_use]
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// The votes held for the present view, for the checks of the simulation: whose (`None`: the witness's), and the instant
    /// before which each counts.
    pub fn votes(&self) -> impl Iterator<Item = (Option<Incarnation>, Time)> {
        self.view_support.held_grants()
    }

    /// Whether this process grants nothing yet at `now`.
    #[must_use]
    pub fn is_in_silent_period(&self, now: Time) -> bool {
        self.voter.is_silent(now)
    }

    /// Whether this life or this process is on its way out, or has left.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.exit_state.has_begun() || self.membership.presence() == MemberPresence::Left
    }

    /// Whether this process was told to restart, and waits for its disk before it says `AgentRestarting`.
    #[must_use]
    pub fn is_restart_pending(&self) -> bool {
        self.exit_state.is_restart_pending()
    }

    /// The lasting orders of operators for hosts, as this host knows them.
    #[must_use]
    pub fn admin_state(&self) -> &AdminState {
        self.operator_state.admin_state()
    }

    /// The leases owed, for the checks of the simulation.
    pub fn granted_leases(&self) -> impl Iterator<Item = (Incarnation, &[Incarnation], Time)> {
        self.voter.leases(self.now).map(|lease| (lease.holder, lease.view.as_slice(), lease.expires))
    }
}
