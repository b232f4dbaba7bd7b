//! The proof that the hosts which are silent in a cold start are off (PROTOCOL, "Cold start", rule 4). It is as strong as that of a fence:
//! readings before and after an order. A witness that hears a living cluster forbids it.

use palisade_proto::arbiter::BEACON_TTL;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Time};

use super::readings::READINGS_WITHOUT_ORDER;
use super::{CONFIRMING_READINGS, ColdStartCommit, ColdStartHostState};
use crate::engine::Engine;
use crate::record::AlarmCode;

/// The rest after an order that has failed.
const ORDER_REST: Duration = Duration::secs(5);

impl Engine {
    /// Whether these hosts are proven off by readings since `from`. Takes the next step towards that.
    pub(super) fn try_confirm_hosts_off(&mut self, hosts: &[HostId], from: Time) -> bool {
        let mut all_read_off = true;
        for host in hosts {
            let times = if self.may_send_cold_start_order(*host) {
                CONFIRMING_READINGS
            } else {
                READINGS_WITHOUT_ORDER
            };
            all_read_off &= self.poll_off_with_alarm(*host, from, times);
        }
        let asks = all_read_off && !hosts.is_empty();
        self.cold_start.asking_witness_since =
            asks.then(|| self.cold_start.asking_witness_since.unwrap_or(self.now));
        if !asks || self.witness_blocks_cold_start() {
            return hosts.is_empty();
        }
        self.record_lost_members();
        let mut are_off = true;
        for host in hosts.iter().copied() {
            if self.may_send_cold_start_order(host) && !mutant::is_active(Mutant::ColdUnordered) {
                are_off &= self.is_off_by_order(host, from);
            }
        }
        are_off
    }

    /// A host with a quorum knows by itself that no other cluster runs.
    pub(super) fn witness_blocks_cold_start(&self) -> bool {
        self.cold_start.asking_witness_since.is_none_or(|since| self.witness_may_object(since))
            && !self.is_quorate(self.now)
            && !mutant::is_active(Mutant::ColdIgnoresWitness)
    }

    fn is_off_by_order(&mut self, host: HostId, from: Time) -> bool {
        let devices = self.first_level_devices(host);
        let is_waiting = self.has_cold_start_order(host);
        let reads = self.cold_start.power_readings.entry(host).or_default();
        let accepted = devices
            .iter()
            .map(|(device, _)| reads.ordered_off_at.get(device).copied().filter(|at| *at >= from));
        if let Some(at) = accepted.collect::<Option<Vec<Time>>>().and_then(|all| all.into_iter().max()) {
            return self.has_read_off(host, at, CONFIRMING_READINGS);
        }
        if !is_waiting && reads.next_order_at.is_none_or(|next| self.now >= next) {
            reads.next_order_at = Some(self.now.after(ORDER_REST));
            self.power_off_for_cold_start(host, |id| devices.iter().any(|(device, _)| *device == id));
        }
        false
    }

    /// SAFE-2: the right to send that order, checked again right before it is sent. It takes the power of no host.
    pub(in crate::engine) fn may_confirm_off(&self, host: HostId) -> bool {
        let since = if self.is_admitted() {
            self.cold_start.lost_members.as_ref().and_then(|lost| lost.readings_count_since(host))
        } else {
            let is_silent = |commit: &&ColdStartCommit| {
                commit.host_states.get(&host) == Some(&ColdStartHostState::Silent)
            };
            self.cold_start.commit.as_ref().filter(is_silent).map(|commit| commit.started_at)
        };
        since.is_some_and(|since| self.has_read_off(host, since, CONFIRMING_READINGS))
            && !self.witness_blocks_cold_start()
            && !self.exit_state.has_begun()
    }

    /// As [`Self::poll_power_off`], with an alarm about what keeps the cold start waiting.
    pub(super) fn poll_off_with_alarm(&mut self, host: HostId, from: Time, times: usize) -> bool {
        let is_off = self.poll_power_off(host, from, times);
        if self.is_admitted() {
            return is_off;
        }
        let what = self
            .why_waiting_for(host)
            .map(|why| format!("the start of the cluster waits for {}: {why}", self.host_name(host)));
        self.alarms.set(&mut self.actions, (host, AlarmCode::ColdStartWaits), what);
        is_off
    }

    fn why_waiting_for(&self, host: HostId) -> Option<String> {
        let reads = self.cold_start.power_readings.get(&host).filter(|_| {
            !self.cold_start.confirmed_dead_hosts.contains(&host) && !self.awaits_power_off(host)
        })?;
        let name = self.host_name(host);
        let way_out = format!(
            "If {name} cannot start, make sure that it has no power, then run {}",
            self.confirm_off_command(host)
        );
        if reads.is_on {
            return Some(format!(
                "it is unreachable, and its power is on. Look at the console of {name}, and at the network to it. {way_out}"
            ));
        }
        if let Some(last) = reads
            .last_answer
            .as_ref()
            .filter(|_| reads.consecutive_off_readings.len() < self.first_level_devices(host).len().max(1))
        {
            return Some(format!("it is unreachable, and its power {last}. Start {name}. {way_out}"));
        }
        // The witness forgets a cluster that has ended within this time.
        let is_late = self
            .cold_start
            .asking_witness_since
            .is_some_and(|since| self.now >= since.after(BEACON_TTL.times(2)));
        if is_late && self.witness_blocks_cold_start() {
            return Some(format!(
                "its fence device reports `off`, but the witness hears a running cluster. Check that the device belongs to {name}, and repair the network"
            ));
        }
        let rejected = reads.order_error.as_ref()?;
        Some(format!(
            "its fence device reports `off`, but does not accept the command that confirms this ({rejected}). Start {name}. {way_out}"
        ))
    }
}
