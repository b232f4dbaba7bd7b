//! Powers off a host that blocks a cold start, because it stays silent and does not read `off`.
//!
//! Such a host may have hung while booting, but it may also be running workloads behind a broken network. So
//! it is powered off only after `cold_off_wait`, by a group of at least half of the configured hosts, and
//! with the *consent* of the witness: a tie-breaker outside the cluster, which confirms that it hears no
//! other group.
//!
//! A host whose switch ports are closed serves no clients, and cannot answer however long the others wait.
//! Its ports must stay closed until it has been off, because it may hold old writes. So such a host is powered
//! off after `boot_wait`. In a cluster without a witness, a majority of the configured hosts may do that.
//!
//! The *decider* is the host that forms the cluster, and the other hosts of the group hold a *lock* on it,
//! which is a promise to join only its cluster. Normally the decider sends the order. If the decider is the
//! silent host, the host with the lowest id in the group does. The full rules are in
//! `witness/proto/PROTOCOL.md`, "Cold start", rule 5.

use std::collections::BTreeSet;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{ColdStartId, Duration, HostId, Incarnation, Time};

use super::{CONFIRMING_READINGS, PRELIMINARY_READINGS, PowerReadings};
use crate::engine::Engine;

impl Engine {
    pub(super) fn power_off_silent_hosts(&mut self) {
        let Some(lock) = self.cold_start.lock else { return };
        let is_decider = lock.decider == self.me;
        let mut overdue_hosts =
            if is_decider { self.other_configured_hosts() } else { vec![lock.decider.host] };
        overdue_hosts.retain(|host| self.poll_overdue_silent_host(*host));

        let acting_group = self.group_allowed_to_power_off();
        if acting_group.is_none() {
            overdue_hosts.retain(|host| self.may_power_off_without_witness(*host));
        }

        // The decider also needs consent to go on without hosts that read `off`, or that an operator has
        // confirmed dead. It keeps asking, because the consent has to last until the cluster is formed.
        let decider_needs_consent = is_decider
            && (!self.cold_start.death_statements.is_empty()
                || self.cold_start.asking_witness_since.is_some());
        let group = match acting_group {
            Some(group) => group,
            None if decider_needs_consent => self.hosts_sharing_lock(lock),
            None => BTreeSet::new(),
        };
        let needs_consent =
            !overdue_hosts.is_empty() || decider_needs_consent || self.is_single_host_with_witness();
        if needs_consent && !group.is_empty() {
            self.cold_start.request_consent(group);
        } else {
            self.cold_start.set_consent_group(&group);
            self.cold_start.next_consent_request = None;
        }

        for host in overdue_hosts {
            if self.may_power_off_silent_host(host)
                && self.may_send_cold_start_order(host)
                && !self.has_cold_start_order(host)
            {
                let next_order_at = self.now.after(self.power_timeout(host));
                self.cold_start.power_readings.entry(host).or_default().next_order_at = Some(next_order_at);
                self.power_off_for_cold_start(host, |_| true);
            }
        }
    }

    /// Returns the time at which `host` has been silent for long enough to be powered off.
    fn silence_ends_at(&self, host: HostId) -> Time {
        let silent_since = self.host_silent_since(host);
        let is_cut_off = self.closed_ports(host, silent_since).is_some();
        silent_since.after(if is_cut_off { self.timing().boot_wait } else { self.timing().cold_off_wait })
    }

    /// Whether a power-off order for `host` is due: it has been silent for long enough, and it reads `on`
    /// or cannot be read. Once that time has passed, this also polls its power.
    fn poll_overdue_silent_host(&mut self, host: HostId) -> bool {
        if self.is_kept_out_for_maintenance(host) {
            return false;
        }
        // If fencing was disarmed before this host booted, the operator may still be working on the network.
        let disarm_end = self.admin_state().possible_disarm_end().unwrap_or_default();
        let overdue_at = self.silence_ends_at(host).max(disarm_end);
        if self.now < overdue_at {
            self.wake_at(overdue_at);
            return false;
        }

        let readings = self.cold_start.power_readings.get(&host);
        if readings.is_some_and(PowerReadings::has_off_reading)
            || self.cold_start.confirmed_dead_hosts.contains(&host)
        {
            return false;
        }
        if let Some(next_order_at) = readings.and_then(|readings| readings.next_order_at)
            && self.now < next_order_at
        {
            self.wake_at(next_order_at);
            return false;
        }

        // No order is sent before at least one attempt to read the host has ended.
        let is_off = self.poll_power_off_with_alarm(host, overdue_at, PRELIMINARY_READINGS);
        !is_off
            && self
                .cold_start
                .power_readings
                .get(&host)
                .is_some_and(|readings| readings.last_answer.is_some())
    }

    /// Whether this is the only configured host, and there is a witness. A second host may have been removed
    /// from the configuration while it was down. If that host boots with its old configuration, two clusters
    /// could form, so a single host asks the witness before it forms one.
    pub(in crate::engine) fn is_single_host_with_witness(&self) -> bool {
        self.cluster.hosts.len() == 1 && self.cluster.witness.is_some()
    }

    pub(super) fn has_witness_consent(&self) -> bool {
        self.cold_start.has_consent(self.now)
    }

    /// Returns the group of hosts that share our lock, unless another host of the group has to send its orders.
    fn own_acting_group(&self) -> Option<BTreeSet<Incarnation>> {
        let lock = self.cold_start.lock?;
        let group = self.hosts_sharing_lock(lock);
        let acts_for_group = lock.decider == self.me || group.first() == Some(&self.me);
        acts_for_group.then_some(group)
    }

    /// Returns the group for which this host acts, if the witness can allow it to power a silent host off.
    fn group_allowed_to_power_off(&self) -> Option<BTreeSet<Incarnation>> {
        self.own_acting_group()
            .filter(|group| group.len() * 2 >= self.cluster.hosts.len() && self.cluster.witness.is_some())
    }

    /// Returns this host, and the connected hosts that hold the same `lock`.
    fn hosts_sharing_lock(&self, lock: ColdStartId) -> BTreeSet<Incarnation> {
        let has_same_lock = |peer: &Incarnation| {
            self.heartbeat_of(*peer).is_some_and(|heartbeat| heartbeat.cold_start_lock == Some(lock))
        };
        self.linked_joining_hosts().into_iter().filter(has_same_lock).chain([self.me]).collect()
    }

    /// SAFE-2: whether this host may power off the silent `host`. This is checked again immediately before the
    /// order is sent.
    pub(in crate::engine) fn may_power_off_silent_host(&self, host: HostId) -> bool {
        !self.is_admitted()
            && self.now >= self.silence_ends_at(host)
            && (self.has_consent_to_power_off() || self.may_power_off_without_witness(host))
    }

    /// Whether the cluster has no witness, the ports of `host` are closed, and this host acts for a majority.
    /// There is only one majority, so two groups cannot power each other off.
    pub(in crate::engine) fn may_power_off_without_witness(&self, host: HostId) -> bool {
        self.cluster.witness.is_none()
            && self.closed_ports(host, self.host_silent_since(host)).is_some()
            && self.own_acting_group().is_some_and(|group| group.len() * 2 > self.cluster.hosts.len())
    }

    fn has_consent_to_power_off(&self) -> bool {
        let is_consent_for_our_group = self
            .group_allowed_to_power_off()
            .is_some_and(|group| group == self.cold_start.consent_requested_for);

        // Another group may have had the consent before us, and may have sent an order to power this host
        // off. Wait until that order would have taken effect, so that the groups do not power each other off.
        let min_consent_age = if mutant::is_active(Mutant::SkipPowerOffWaitAfterWitnessConsent) {
            Duration(0)
        } else {
            self.power_timeout(self.me.host)
        };
        let has_waited =
            self.cold_start.consent_since.is_some_and(|since| self.now >= since.after(min_consent_age));

        is_consent_for_our_group
            && ((self.has_witness_consent() && has_waited)
                || mutant::is_active(Mutant::PowerOffWithoutWitnessConsent))
    }
}

// Silent hosts whose power devices the decider cannot reach, because it is at another site.
impl Engine {
    /// Polls the power of the silent hosts whose power devices the decider cannot reach. This host will have
    /// to power them on instead of the decider, so it needs to know which ones are off.
    pub(super) fn read_local_site_power(&mut self, decider: HostId) {
        if !self.cluster.fencing.powers_on_after_outage {
            return;
        }
        for host in self.other_configured_hosts() {
            if !self.cluster.can_reach_power_devices(decider, host)
                && let Some(since) = self.boot_wait_ended_at(host)
            {
                self.poll_power_off_with_alarm(host, since, CONFIRMING_READINGS);
            }
        }
    }

    /// Schedules a power-on for each host that has read `off`, and whose power devices we can reach but the
    /// decider cannot. This is called when we join the decider's cluster.
    pub(in crate::engine) fn schedule_local_site_power_ons(&mut self) {
        let Some(lock) = self.cold_start.lock else { return };
        if self.membership.cold_start_id() != Some(lock) {
            return;
        }
        let hosts_to_power_on: Vec<HostId> = self
            .cold_start
            .power_readings
            .iter()
            .filter(|(_, readings)| readings.has_off_reading())
            .map(|(host, _)| *host)
            .filter(|host| {
                !self.cluster.can_reach_power_devices(lock.decider.host, *host)
                    && self.cluster.can_reach_power_devices(self.me.host, *host)
                    && self.is_out_of_cluster(*host)
            })
            .collect();
        for host in hosts_to_power_on {
            self.power_on_when_mains_return(host);
        }
    }
}
