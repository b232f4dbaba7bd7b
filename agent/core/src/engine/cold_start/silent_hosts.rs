//! Hosts that are silent during a cold start: after a long wait, their power is cut with the consent of the witness.

use std::collections::BTreeSet;

use palisade_proto::mutant::Mutant;
use palisade_proto::{ColdStartId, HostId, Incarnation, mutant};

use super::CONFIRMING_READINGS;
use crate::engine::Engine;

impl Engine {
    /// A decider at the other site cannot power the hosts of this site on. So this host has to know which of them are off.
    pub(super) fn read_local_site_power(&mut self, decider: HostId) {
        let is_ours = |host: &HostId| {
            *host != self.me.host
                && !self.cluster.can_reach_power_devices(decider, *host)
                && self.cluster.fencing.powers_on_after_outage
        };
        for host in self.cluster.hosts.iter().map(|host| host.id).filter(is_ours).collect::<Vec<_>>() {
            if let Some(from) = self.boot_wait_ended_at(host) {
                self.poll_off_with_alarm(host, from, CONFIRMING_READINGS);
            }
        }
    }

    /// This host joins the cluster that such a decider has formed.
    pub(in crate::engine) fn note_local_hosts_off(&mut self) {
        let Some(lock) = self.cold_start.lock.filter(|lock| self.membership.cold_start_id() == Some(*lock))
        else {
            return;
        };
        let off = self
            .cold_start
            .power_readings
            .iter()
            .filter(|(_, reads)| !reads.read_off_at.is_empty())
            .map(|(host, _)| *host);
        let is_ours = |host: &HostId| {
            !self.cluster.can_reach_power_devices(lock.decider.host, *host)
                && self.cluster.can_reach_power_devices(self.me.host, *host)
                && self.is_out_of_cluster(*host)
        };
        off.filter(is_ours).collect::<Vec<_>>().into_iter().for_each(|host| self.note_without_power(host));
    }

    /// "5. A host silent to d for cold_off_wait (10 min, also since d's process start) that reads "on" or cannot be read: [...]
    /// with |present| >= N/2 and W's consent, d (or a host locked on a silent d) sends OFF and reads again."
    pub(super) fn power_off_silent_hosts(&mut self) {
        let Some(lock) = self.cold_start.lock else { return };
        let wait = self.timing().cold_off_wait;
        let hosts: Vec<HostId> = if lock.decider == self.me {
            self.cluster.hosts.iter().map(|host| host.id).filter(|host| *host != self.me.host).collect()
        } else {
            vec![lock.decider.host]
        };
        let mut overdue = Vec::new();
        for host in hosts {
            let last = self
                .last_accepted(host)
                .map_or(self.started_at, |accepted| accepted.received_at.max(self.started_at));
            let from = last.after(wait);
            if self.is_kept_out_for_maintenance(host) {
                continue;
            }
            let known_off =
                self.cold_start.power_readings.get(&host).is_some_and(|reads| !reads.read_off_at.is_empty());
            let rested = self.cold_start.power_readings.get(&host).and_then(|reads| reads.next_order_at);
            if self.now >= from && !known_off && !self.cold_start.confirmed_dead_hosts.contains(&host) {
                match rested.filter(|next| self.now < *next) {
                    Some(next) => self.wake_at(next),
                    // "... that reads "on" or cannot be read": looked at first, in any case.
                    None if self.poll_off_with_alarm(host, from, 1) => {}
                    None if self
                        .cold_start
                        .power_readings
                        .get(&host)
                        .is_some_and(|reads| reads.last_answer.is_some()) =>
                    {
                        overdue.push(host)
                    }
                    None => {}
                }
            } else if self.now < from {
                self.wake_at(from);
            }
        }
        let forces = self.may_force();
        overdue.retain(|_| forces.is_some());
        // An operator has said that the other hosts are dead, so the decider asks only for the hosts that are there.
        // It goes on asking after the consent, which has to last until those hosts have confirmed their locks.
        let decides = lock.decider == self.me
            && (!self.cold_start.death_statements.is_empty()
                || self.cold_start.asking_witness_since.is_some());
        let present = forces.or_else(|| decides.then(|| self.locked_with_me(lock))).unwrap_or_default();
        let wanted =
            !present.is_empty() && (!overdue.is_empty() || decides || self.is_single_host_with_witness());
        self.set_witness_consent_request(present, wanted);
        for host in overdue {
            if self.has_consent_to_power_off(host)
                && self.may_send_cold_start_order(host)
                && !self.has_cold_start_order(host)
            {
                self.cold_start.power_readings.entry(host).or_default().next_order_at =
                    Some(self.now.after(self.power_timeout(host)));
                self.power_off_for_cold_start(host, |_| true);
            }
        }
    }

    /// Whether the witness is asked to consent to what these hosts are about to do.
    pub(super) fn set_witness_consent_request(&mut self, present: BTreeSet<Incarnation>, wanted: bool) {
        if self.cold_start.consent_requested_for != present {
            // The witness's consent was to those present then.
            self.cold_start.consent_until = None;
            self.cold_start.consent_requests.clear();
            self.cold_start.consent_requested_for.clone_from(&present);
        }
        self.cold_start.next_consent_request = wanted.then_some(present);
    }

    /// The only host of its file was two: the other one was lost and taken out. If that one boots with its old file, which has the same
    /// witness, both would be whole. PROTOCOL has no cluster of one: such a host asks the witness whether an electorate lives.
    pub(in crate::engine) fn is_single_host_with_witness(&self) -> bool {
        self.cluster.hosts.len() == 1 && self.cluster.witness.is_some()
    }

    pub(super) fn has_witness_consent(&self) -> bool {
        self.cold_start.consent_until.is_some_and(|until| self.now < until)
    }

    /// "with |present| >= N/2 and W's consent, d (or a host locked on a silent d)": who is present, if this host may act for them.
    fn may_force(&self) -> Option<BTreeSet<Incarnation>> {
        let lock = self.cold_start.lock?;
        let present = self.locked_with_me(lock);
        let acts = lock.decider == self.me || present.first() == Some(&self.me);
        let half = present.len() * 2 >= self.cluster.hosts.len();
        (acts && half && self.cluster.witness.is_some()).then_some(present)
    }

    /// This host and those that it is linked with and that have the same lock.
    fn locked_with_me(&self, lock: ColdStartId) -> BTreeSet<Incarnation> {
        let shares = |who: &Incarnation| {
            self.heartbeat_of(*who).is_some_and(|heartbeat| heartbeat.cold_start_lock == Some(lock))
        };
        self.linked_joining_hosts().into_iter().filter(shares).chain([self.me]).collect()
    }

    /// The right that `power_off_silent_hosts` acts on, checked again right before the command is sent.
    pub(in crate::engine) fn has_consent_to_power_off(&self, host: HostId) -> bool {
        let silent = self
            .last_accepted(host)
            .is_none_or(|accepted| self.now >= accepted.received_at.after(self.timing().cold_off_wait));
        // I5: other hosts may have had the consent before, and may have ordered this host off.
        let wait = if mutant::is_active(Mutant::ColdOffAtOnce) {
            Default::default()
        } else {
            self.power_timeout(self.me.host)
        };
        let has_waited = self.cold_start.consent_since.is_some_and(|since| self.now >= since.after(wait));
        !self.is_admitted()
            && silent
            && self.may_force().is_some_and(|present| present == self.cold_start.consent_requested_for)
            && ((self.has_witness_consent() && has_waited) || mutant::is_active(Mutant::ColdOffUnasked))
    }
}
