//! Carries out the *admin orders*: the orders of operators that stay in effect until they are ended (see
//! [`crate::admin`]).
//!
//! - A *drained* host hands its workloads to other hosts and takes no new ones, but stays a member and votes.
//! - A host in *maintenance* also leaves the cluster. Once it has left, it is neither fenced nor powered on.
//! - While fencing is *disarmed*, no host is fenced automatically. This order ends by itself after the given
//!   time.
//!
//! Every change increments a version number. Heartbeats carry all admin orders, and each host adopts those
//! with the highest version. A change is refused while a peer is too old to understand it. Each order raises
//! an alarm for as long as it lasts, so that it is not forgotten.

use std::sync::Arc;

use palisade_proto::message::{AdminOrders, MemberPresence};
use palisade_proto::mutant::Mutant;
use palisade_proto::wire::{MAINTENANCE_VERSION, PROBES_AND_ADMIN_VERSION, UNMANAGED_VERSION};
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time, mutant};

use super::AlarmedHosts;
use crate::action::RequestRefusedError;
use crate::admin::{DisarmState, MAX_DISARM_DURATION, MAX_MAINTENANCE_DURATION, OrderSubject, host_bit};
use crate::engine::Engine;
use crate::engine::alarms::AlarmScope;
use crate::record::{self, AlarmCode, MaintenanceEntry, UnmanagedEntry};

// Querying the orders.
impl Engine {
    /// Whether `host` should run no workloads, because it is drained or in maintenance.
    pub(in crate::engine) fn is_drained(&self, host: HostId) -> bool {
        self.has_drain_order(host) || self.is_in_maintenance(host)
    }

    fn has_drain_order(&self, host: HostId) -> bool {
        self.admin_state().drained_host_mask & host_bit(host) != 0
    }

    pub(in crate::engine) fn is_in_maintenance(&self, host: HostId) -> bool {
        self.admin_state().maintenance_until.contains_key(&host)
    }

    /// Whether the cluster must neither power on nor admit `host`, because it is in maintenance. This holds
    /// even if the host has not received the order itself.
    pub(in crate::engine) fn is_kept_out_for_maintenance(&self, host: HostId) -> bool {
        self.is_in_maintenance(host) && !mutant::is_active(Mutant::PowerOnHostInMaintenance)
    }

    /// Returns the planned remaining time of the maintenance of `host`, which is zero once the maintenance is
    /// overdue.
    pub(in crate::engine) fn maintenance_time_left(&self, host: HostId, now: Time) -> Option<Duration> {
        self.admin_state().maintenance_time_left(host, now)
    }

    /// Whether an operator has suspended automatic fencing.
    pub(in crate::engine) fn is_disarmed(&self) -> bool {
        self.admin_state().known_disarm_end().is_some_and(|until| self.now < until)
    }

    /// Returns for how much longer fencing is disarmed, or `None` if it is armed.
    pub(in crate::engine) fn disarm_time_left(&self, now: Time) -> Option<Duration> {
        let remaining = self.admin_state().disarm_time_left(now);
        if remaining.0 > 0 { Some(remaining) } else { None }
    }

    /// Returns the members that have not yet acknowledged that fencing is disarmed. Older agents send no
    /// acknowledgements, so the result is empty while the cluster has an older agent.
    pub(in crate::engine) fn members_unaware_of_disarm(&self) -> impl Iterator<Item = Incarnation> {
        let has_acknowledged = |member: Incarnation| {
            if member == self.me {
                return self.has_acknowledged_disarm();
            }
            self.heartbeat_of(member).is_some_and(|heartbeat| {
                let orders = &heartbeat.admin_orders;
                orders.is_disarm_acknowledged && orders.version >= self.admin_state().version
            })
        };
        let expects_acknowledgements = self.is_disarmed() && !self.knows_older_agent(UNMANAGED_VERSION);
        self.electorate
            .living_voters()
            .filter(move |member| expects_acknowledgements && !has_acknowledged(*member))
    }

    /// Whether `host` is this host and has left the cluster, or is a peer that is not a living member.
    pub(in crate::engine) fn is_out_of_cluster(&self, host: HostId) -> bool {
        if host == self.me.host {
            return self.membership.presence() == MemberPresence::Left;
        }
        !self.is_host_living_voter(host)
    }
}

// Changing the orders. Each handler returns the reply for the operator.
impl Engine {
    pub(super) fn set_host_drained(
        &mut self,
        host: HostId,
        should_drain: bool,
        operator: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_admin_change(self.wire_version_for_admin_orders())?;
        self.update_drained_hosts(host_bit(host), should_drain, operator);

        let name = self.host_name(host);
        if should_drain && let Some(obstacle) = self.describe_blocked_departure(host) {
            return Ok(format!(
                "{name} takes no new workloads, but keeps those that cannot move: {obstacle}"
            ));
        }
        Ok(if should_drain {
            format!(
                "the workloads of {name} move to other hosts, if those can run them. {name} takes no new workloads, and stays a member"
            )
        } else {
            format!("{name} may run workloads again. Workloads that moved away do not return by themselves")
        })
    }

    /// Returns the reason why a workload that runs on `host` would stay down if `host` stopped it now. Guests
    /// that migrate live are not considered.
    fn describe_blocked_departure(&self, host: HostId) -> Option<String> {
        let runs_on_host = |id| {
            if host == self.me.host {
                self.workloads.is_running_locally(id)
            } else {
                self.other_host_running(id) == Some(host)
            }
        };
        self.cluster
            .workloads
            .iter()
            .filter(|workload| !workload.can_migrate() && runs_on_host(workload.id))
            .find_map(|workload| self.describe_blocked_start(workload))
    }

    /// Drains all hosts of a site, or ends their drain. This is a single change, so that no workload moves to
    /// a host of the same site that is about to be drained too (`witness/proto/PROTOCOL.md`, "Sites", rule
    /// 9).
    pub(super) fn set_site_drained(
        &mut self,
        name: &str,
        should_drain: bool,
        operator: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_admin_change(self.wire_version_for_admin_orders())?;
        let refuse = |reason: String| Err(RequestRefusedError::Rejected(reason));
        let Some(site) = self.cluster.site_named(name) else {
            return refuse(format!("the configuration has no site {name}"));
        };

        let mut members = self.quorum.view().iter().map(|member| member.host);
        if should_drain {
            if !members.any(|host| !site.contains(host) && !self.is_drained(host)) {
                return refuse(
                    "no host of the other site can take workloads: see `palisade site status`".to_owned(),
                );
            }
        } else if !members.any(|host| site.contains(host)) {
            return refuse(format!("no host of site {name} is a member yet: see `palisade site status`"));
        }

        let mut host_mask = site.host_mask;
        if should_drain && mutant::is_active(Mutant::DrainOnlyOneHostOfSite) {
            // This deliberate bug keeps only the lowest bit, and so drains only one host.
            host_mask &= host_mask.wrapping_neg();
        }
        self.update_drained_hosts(host_mask, should_drain, operator);
        Ok(if should_drain {
            format!("the workloads of site {name} move to the other site. Its hosts stay members")
        } else {
            format!("site {name} may run workloads again")
        })
    }

    fn update_drained_hosts(&mut self, host_mask: u32, should_drain: bool, operator: &str) {
        let old_mask = self.admin_state().drained_host_mask;
        let new_mask = if should_drain { old_mask | host_mask } else { old_mask & !host_mask };
        if new_mask != old_mask {
            self.operator_state.admin_state.drained_host_mask = new_mask;
            let cluster = Arc::clone(&self.cluster);
            for host in cluster.hosts.iter().filter(|host| (new_mask ^ old_mask) & host_bit(host.id) != 0) {
                self.await_order_confirmation(OrderSubject::Drain(host.id));
            }
            self.commit_admin_change(format!("operator {operator}"));
        }
    }

    /// Disarms fencing for `duration` from now. A duration of zero arms it.
    pub(super) fn set_disarm_duration(
        &mut self,
        duration: Duration,
        operator: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_admin_change(self.wire_version_for_admin_orders())?;
        if duration > MAX_DISARM_DURATION {
            return Err(RequestRefusedError::DurationTooLong { max: MAX_DISARM_DURATION });
        }

        let should_arm = duration.0 == 0;
        self.operator_state.admin_state.disarm = if should_arm {
            DisarmState::Armed
        } else {
            DisarmState::DisarmedUntil(self.now.after(duration))
        };
        self.commit_admin_change(format!("operator {operator}"));
        if should_arm {
            return Ok("fencing is armed: unreachable hosts are fenced automatically".to_owned());
        }

        let warning = if self.knows_older_agent(UNMANAGED_VERSION) {
            ". Warning: a host with an older agent still kills its workloads if it loses quorum, and its watchdog resets it"
        } else {
            ""
        };
        Ok(format!(
            "no host is fenced automatically for {duration}. During that time, the workloads of a failed host do not fail over{warning}"
        ))
    }

    /// Puts `host` into maintenance. The maintenance does not end after `duration`, but its alarm then
    /// reports it as overdue.
    pub(super) fn begin_maintenance(
        &mut self,
        host: HostId,
        duration: Duration,
        operator: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_admin_change(self.wire_version_for_admin_orders().max(MAINTENANCE_VERSION))?;
        if duration > MAX_MAINTENANCE_DURATION {
            return Err(RequestRefusedError::DurationTooLong { max: MAX_MAINTENANCE_DURATION });
        }
        let has_remaining_member = self
            .quorum
            .view()
            .iter()
            .any(|member| member.host != host && !self.is_in_maintenance(member.host));
        if !has_remaining_member {
            return Err(RequestRefusedError::LastHost);
        }
        self.check_no_unmanaged_on(host)?;
        if let Some(obstacle) = self.describe_blocked_departure(host) {
            let name = self.host_name(host);
            return Err(RequestRefusedError::Rejected(format!(
                "{name} cannot go into maintenance: {obstacle}"
            )));
        }
        if self.would_maintenance_cost_quorum(host) {
            let name = self.host_name(host);
            return Err(RequestRefusedError::Rejected(format!(
                "{name} cannot go into maintenance, because the other hosts would lose quorum. Run `palisade status` to see which host is unreachable. Bring that host back, or confirm that it is off"
            )));
        }

        self.operator_state.admin_state.maintenance_until.insert(host, self.now.after(duration));
        self.await_order_confirmation(OrderSubject::Maintenance(host));
        self.commit_admin_change(format!("operator {operator}"));

        let name = self.host_name(host);
        let effect = if self.is_host_living_voter(host) {
            format!("{name} stops its workloads and leaves the cluster")
        } else {
            format!("{name} is not a member, and stays out of the cluster")
        };
        Ok(format!(
            "{effect}. The host is not fenced or powered on until you run `palisade maintenance off {name}`. After {duration}, an alarm reminds you to end the maintenance"
        ))
    }

    /// Whether the remaining hosts would have too few votes once `host`, and the members that are already in
    /// maintenance, have left. An unreachable member cannot leave, so it still counts towards the threshold.
    fn would_maintenance_cost_quorum(&self, host: HostId) -> bool {
        let view = self.quorum.view();
        let is_leaving = |member: &Incarnation| {
            view.contains(member) && (member.host == host || self.is_in_maintenance(member.host))
        };
        if !view.iter().any(|member| member.host == host) {
            return false;
        }
        let voters = self.electorate.living_voters().filter(|voter| !is_leaving(voter));
        let threshold = self.cluster.votes_needed(voters.map(|voter| voter.host));
        let has_witness =
            self.cluster.witness.is_some() && self.witness_status(self.now).can_vote(self.timing().lease);
        view.iter().filter(|member| !is_leaving(member)).count() < threshold.min_votes(has_witness)
    }

    /// Ends the maintenance of `host`.
    ///
    /// This needs no quorum: the host rejoins by the normal rules, which is always safe, and the others may
    /// need it to regain their quorum.
    pub(super) fn end_maintenance(
        &mut self,
        host: HostId,
        operator: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_journal_writable()?;
        let name = self.host_name(host).to_owned();
        if !self.is_in_maintenance(host) {
            return Ok(format!("{name} is not in maintenance"));
        }

        // While a peer is too old to read the remaining orders, no orders are sent at all, and this change
        // would reach no other host. So the change is refused, unless it ends this host's own maintenance.
        let state = self.admin_state();
        let has_unmanaged = !state.unmanaged_until.is_empty();
        let has_other_maintenance = state.maintenance_until.len() > 1;
        if host != self.me.host
            && self.hears_older_agent(min_wire_version(has_unmanaged, has_other_maintenance))
        {
            return Err(RequestRefusedError::OlderAgentsPresent);
        }

        self.operator_state.admin_state.maintenance_until.remove(&host);
        self.await_order_confirmation(OrderSubject::Maintenance(host));
        self.commit_admin_change(format!("operator {operator}"));
        // This agent may now restart in order to rejoin. If another host accepted an order in the meantime
        // without knowing this one, its set of orders would bring the maintenance back.
        if self.has_left_with_process_running() {
            self.send_heartbeat();
        }
        Ok(format!(
            "{name} is no longer in maintenance, and joins the cluster when its agent answers. If {name} is off, power it on by hand. Its workloads do not return by themselves"
        ))
    }

    /// Refuses a change unless this host has a quorum and a working journal, and all reachable peers can read
    /// `wire_version`.
    pub(super) fn check_admin_change(&self, wire_version: u8) -> Result<(), RequestRefusedError> {
        if !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        self.check_journal_writable()?;
        if self.hears_older_agent(wire_version) {
            return Err(RequestRefusedError::OlderAgentsPresent);
        }
        Ok(())
    }

    pub(in crate::engine) fn check_journal_writable(&self) -> Result<(), RequestRefusedError> {
        match self.health.journal_error() {
            Some(error) => Err(RequestRefusedError::JournalFailing(error.clone())),
            None => Ok(()),
        }
    }

    /// Gives the changed orders a new version, so that the peers adopt them, and records them in the journal.
    pub(super) fn commit_admin_change(&mut self, ordered_by: String) {
        let state = &mut self.operator_state.admin_state;
        state.version = state.version.saturating_add(1);
        if matches!(state.disarm, DisarmState::Unknown { .. }) {
            state.disarm = DisarmState::Armed;
        }
        self.has_unsent_changes = true;
        self.record_admin_orders(ordered_by);
    }

    /// Records all current orders. After a reboot, the agent restores them from the last such record.
    fn record_admin_orders(&mut self, ordered_by: String) {
        let state = self.admin_state();
        let drained = self.cluster.hosts.iter().filter(|host| self.has_drain_order(host.id));
        let maintenance = self.cluster.hosts.iter().filter_map(|host| {
            let remaining = state.maintenance_time_left(host.id, self.now)?;
            Some(MaintenanceEntry { host: host.name.clone(), remaining_ms: remaining.0 })
        });
        let unmanaged = self.cluster.workloads.iter().filter_map(|workload| {
            let remaining = state.unmanaged_time_left(workload.id, self.now)?;
            Some(UnmanagedEntry { workload: workload.name.clone(), remaining_ms: remaining.0 })
        });
        let event = record::AdminChange {
            version: state.version,
            drained: drained.map(|host| host.name.clone()).collect(),
            disarmed_remaining_ms: state.disarm_time_left(self.now).0,
            ordered_by,
            maintenance: maintenance.collect(),
            unmanaged: unmanaged.collect(),
        };
        self.record(event);
    }
}

// Exchanging the orders with peers.
impl Engine {
    /// Returns the orders for this host's heartbeat. None are sent while a peer is too old to read all of
    /// them, because that peer would pass on an incomplete set.
    pub(in crate::engine) fn admin_orders_to_send(&self) -> AdminOrders {
        if self.hears_older_agent(self.wire_version_for_admin_orders()) {
            return AdminOrders::default();
        }
        let is_disarm_acknowledged =
            self.has_acknowledged_disarm() && !self.knows_older_agent(UNMANAGED_VERSION);
        AdminOrders { is_disarm_acknowledged, ..self.admin_state().to_admin_orders(self.now) }
    }

    /// Returns the lowest wire version that can carry all current orders.
    fn wire_version_for_admin_orders(&self) -> u8 {
        let has_unmanaged = !self.admin_state().unmanaged_until.is_empty();
        let has_maintenance = !self.admin_state().maintenance_until.is_empty();
        min_wire_version(has_unmanaged, has_maintenance)
    }

    pub(in crate::engine) fn merge_admin_orders(&mut self, heartbeat: &Heartbeat) {
        let state = &mut self.operator_state.admin_state;
        let previous = state.clone();
        if !state.merge(&heartbeat.admin_orders, heartbeat.max_wire_version, self.now) {
            return;
        }

        let mut was_own_order_undone = false;
        for subject in &self.operator_state.unconfirmed_orders.subjects {
            was_own_order_undone |= state.restore(*subject, &previous);
        }
        if was_own_order_undone {
            let version = state.version;
            self.operator_state.admin_state.version = self.version_for_repeated_orders(version);
        }
        self.has_unsent_changes = true;
        self.record_admin_orders(format!("host {}", self.host_name(heartbeat.from.host)));
    }
}

// Acting on the orders after each input to the engine.
impl Engine {
    pub(in crate::engine) fn run_admin_orders(&mut self) {
        self.forget_confirmed_orders();
        self.run_disarm_order();
        self.run_unmanaged();
        self.keep_one_member_out_of_maintenance();
        self.update_drain_and_maintenance_alarms();

        // A host that is leaving shuts a virtual machine down if its live migration fails. So the virtual
        // machines are migrated first, and the host leaves only afterwards.
        if self.is_in_maintenance(self.me.host)
            && !self.has_guests_to_migrate()
            && (!self.is_admitted() || self.can_cluster_spare_local_host())
        {
            self.leave_for_maintenance();
        }
    }

    /// Whether this member may leave for its maintenance. The order was checked when it was given, but other
    /// hosts may have failed or entered maintenance since.
    fn can_cluster_spare_local_host(&self) -> bool {
        self.is_maintenance_known_to_remaining_member() && !self.would_maintenance_cost_quorum(self.me.host)
    }

    /// Whether a member that is not in maintenance has adopted the maintenance of this host. That member then
    /// refuses to be the last one to leave, even if operators give their orders on several hosts at once.
    fn is_maintenance_known_to_remaining_member(&self) -> bool {
        self.heard_peers().map(|peer| &peer.heartbeat).any(|heartbeat| {
            let lists = |host| heartbeat.admin_orders.maintenance.iter().any(|entry| entry.host == host);
            heartbeat.presence == MemberPresence::Admitted
                && lists(self.me.host)
                && !lists(heartbeat.from.host)
        })
    }

    /// Ends the maintenance of the member with the lowest id if all members are in maintenance. That happens
    /// when concurrent orders are merged, or when the last other member dies.
    fn keep_one_member_out_of_maintenance(&mut self) {
        let members = || self.electorate.living_voters().map(|member| member.host);
        if self.is_admitted()
            && members().all(|host| self.is_in_maintenance(host))
            && members().min() == Some(self.me.host)
            && !self.exit_state.has_begun()
        {
            self.operator_state.admin_state.maintenance_until.remove(&self.me.host);
            self.commit_admin_change("the agent (the last member cannot go into maintenance)".to_owned());
        }
    }

    /// Re-arms fencing when the disarm order expires, and keeps the alarm raised until then.
    fn run_disarm_order(&mut self) {
        // A disarm from before the boot matters only in a cold start. Members learn of one from their peers.
        if self.is_admitted() && self.admin_state().possible_disarm_end().is_some() {
            self.operator_state.admin_state.disarm = DisarmState::Unknown { latest_end: None };
            self.record_admin_orders("the agent (no member knows that fencing is still disarmed)".to_owned());
        }

        if let Some(until) = self.admin_state().known_disarm_end() {
            if self.now < until {
                self.wake_at(until);
            } else {
                self.operator_state.admin_state.disarm = DisarmState::Armed;
                self.has_unsent_changes = true;
                self.record_admin_orders(
                    "the agent (the time for which fencing was disarmed is over)".to_owned(),
                );
            }
        }

        if self.is_disarmed() {
            let message = "fencing is disarmed by an operator: the workloads of a failed host do not fail over. To arm it, run `palisade arm`";
            self.alarms.raise(&mut self.actions, AlarmCode::FencingDisarmed, message.to_owned());
        } else {
            self.alarms.clear(&mut self.actions, AlarmCode::FencingDisarmed);
        }
    }

    fn update_drain_and_maintenance_alarms(&mut self) {
        let mut current =
            AlarmedHosts { drained_mask: self.admin_state().drained_host_mask, ..AlarmedHosts::default() };
        for (host, planned_end) in self.admin_state().maintenance_until.clone() {
            self.wake_at(planned_end);
            current.is_maintenance_overdue.insert(host, self.now >= planned_end);
        }
        if current == self.operator_state.alarmed_hosts {
            return;
        }

        let cluster = Arc::clone(&self.cluster);
        for host in &cluster.hosts {
            let name = &host.name;
            // The hosts of a drained site share one alarm.
            let is_site_drained = cluster.site_of(host.id).is_some_and(|site| self.is_site_away(site));
            let key = (host.id, AlarmCode::HostDrained);
            if self.has_drain_order(host.id) && !is_site_drained {
                let message = format!(
                    "{name} is drained by an operator and takes no workloads. To end the drain, run `palisade host undrain {name}`"
                );
                self.alarms.raise(&mut self.actions, key, message);
            } else {
                self.alarms.clear(&mut self.actions, key);
            }

            let message = current.is_maintenance_overdue.get(&host.id).map(|&is_overdue| {
                if is_overdue {
                    format!("{name} is in maintenance for longer than planned: it runs no workloads and is not fenced. To end the maintenance, run `palisade maintenance off {name}`")
                } else {
                    format!("{name} is in maintenance: it runs no workloads and is not fenced. To end the maintenance, run `palisade maintenance off {name}`")
                }
            });
            self.alarms.set(&mut self.actions, (host.id, AlarmCode::HostInMaintenance), message);
        }

        for (index, site) in cluster.sites.iter().enumerate() {
            let name = &site.name;
            let key = (AlarmScope::Site(index), AlarmCode::HostDrained);
            if self.is_site_away(site) {
                let message = format!(
                    "site {name} is drained by an operator and takes no workloads. To fail its workloads back, run `palisade site back {name}`"
                );
                self.alarms.raise(&mut self.actions, key, message);
            } else {
                self.alarms.clear(&mut self.actions, key);
            }
        }
        self.operator_state.alarmed_hosts = current;
    }
}

/// Returns the lowest wire version that can carry a set of orders with these contents.
pub(super) fn min_wire_version(has_unmanaged: bool, has_maintenance: bool) -> u8 {
    if has_unmanaged {
        UNMANAGED_VERSION
    } else if has_maintenance {
        MAINTENANCE_VERSION
    } else {
        PROBES_AND_ADMIN_VERSION
    }
}
