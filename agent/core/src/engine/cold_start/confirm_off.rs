//! Proves that silent hosts are off, so that a cluster can form or continue without them.
//!
//! The evidence has to be as reliable as that from fencing a host, but it must be obtained without a quorum.
//! This takes four steps:
//!
//! 1. The power devices of every silent host read `off` twice.
//! 2. The witness, a tie-breaker outside the cluster, consents or stays silent. It objects if it hears a
//!    running cluster.
//! 3. The devices accept a power-off order. This is harmless, because the hosts already read `off`.
//! 4. The devices read `off` twice more.
//!
//! If no power-off order may be sent, for example while fencing is disarmed, steps 3 and 4 are skipped and
//! step 1 requires more readings. The full rules are in `witness/proto/PROTOCOL.md`, "Cold start", rule 4.

use palisade_proto::arbiter::BEACON_TTL;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Time};

use super::readings::READINGS_WITHOUT_ORDER;
use super::{CONFIRMING_READINGS, ColdStartHostState};
use crate::engine::Engine;
use crate::record::AlarmCode;

/// The delay before a power-off order that was not accepted is sent again.
const ORDER_RETRY_DELAY: Duration = Duration::secs(5);

impl Engine {
    /// Takes the next step towards proving that all `hosts` are off, and returns whether the proof is
    /// complete. Only readings and orders from `since` on count.
    pub(super) fn try_confirm_hosts_off(&mut self, hosts: &[HostId], since: Time) -> bool {
        if hosts.is_empty() {
            self.cold_start.asking_witness_since = None;
            return true;
        }

        let mut all_read_off = true;
        for &host in hosts {
            let required_readings = if self.may_send_cold_start_order(host) {
                CONFIRMING_READINGS
            } else {
                READINGS_WITHOUT_ORDER
            };
            all_read_off &= self.poll_power_off_with_alarm(host, since, required_readings);
        }
        if !all_read_off {
            self.cold_start.asking_witness_since = None;
            return false;
        }

        self.cold_start.asking_witness_since.get_or_insert(self.now);
        if self.witness_blocks_cold_start() {
            return false;
        }

        self.record_lost_members();
        let mut all_confirmed = true;
        for &host in hosts {
            if self.may_send_cold_start_order(host)
                && !mutant::is_active(Mutant::SkipPowerOffOrderInColdStart)
            {
                all_confirmed &= self.try_confirm_off_by_order(host, since);
            }
        }
        all_confirmed
    }

    /// Whether we still have to wait for the witness. A host with quorum never waits, because it knows that
    /// no other cluster is running.
    pub(super) fn witness_blocks_cold_start(&self) -> bool {
        self.cold_start.asking_witness_since.is_none_or(|since| self.witness_may_object(since))
            && !self.is_quorate(self.now)
            && !mutant::is_active(Mutant::SkipAskingWitnessInColdStart)
    }

    /// Sends the power-off order if it is due. Returns whether all devices have accepted it and read `off`
    /// afterwards.
    fn try_confirm_off_by_order(&mut self, host: HostId, since: Time) -> bool {
        let devices = self.first_level_devices(host);
        let is_order_in_progress = self.has_cold_start_order(host);
        let readings = self.cold_start.power_readings.entry(host).or_default();

        // `None` unless every device has accepted an order.
        let acceptance_times: Option<Vec<Time>> = devices
            .iter()
            .map(|device| readings.ordered_off_at.get(&device.id).copied().filter(|time| *time >= since))
            .collect();
        if let Some(last_accepted_at) = acceptance_times.and_then(|times| times.into_iter().max()) {
            return self.has_read_off(host, last_accepted_at, CONFIRMING_READINGS);
        }

        if !is_order_in_progress && readings.next_order_at.is_none_or(|due_at| self.now >= due_at) {
            readings.next_order_at = Some(self.now.after(ORDER_RETRY_DELAY));
            self.power_off_for_cold_start(host, |id| devices.iter().any(|device| device.id == id));
        }
        false
    }

    /// SAFE-2: whether the power-off order of step 3 may be sent for `host`. This is checked again
    /// immediately before the order goes out. No quorum is needed, because the host already reads `off`.
    pub(in crate::engine) fn may_confirm_off(&self, host: HostId) -> bool {
        let Some(since) = self.off_confirmation_started_at(host) else { return false };
        self.has_read_off(host, since, CONFIRMING_READINGS)
            && !self.witness_blocks_cold_start()
            && !self.exit_state.has_begun()
    }

    /// Returns when this host began to confirm that `host` is off, or `None` if it is not doing so.
    fn off_confirmation_started_at(&self, host: HostId) -> Option<Time> {
        if self.is_admitted() {
            return self.cold_start.lost_members.as_ref()?.readings_count_since(host);
        }
        let attempt = self.cold_start.attempt.as_ref()?;
        match attempt.host_states.get(&host)? {
            ColdStartHostState::Silent => Some(attempt.started_at),
            ColdStartHostState::Locked(_) | ColdStartHostState::Left(_) => None,
        }
    }

    /// Calls [`Self::poll_power_off`], and updates the alarm that says why the cluster cannot start without
    /// `host`.
    pub(super) fn poll_power_off_with_alarm(
        &mut self,
        host: HostId,
        since: Time,
        required_readings: usize,
    ) -> bool {
        let is_off = self.poll_power_off(host, since, required_readings);
        if !self.is_admitted() {
            let message = self.describe_cold_start_obstacle(host).map(|obstacle| {
                format!("the start of the cluster waits for {}: {obstacle}", self.host_name(host))
            });
            self.alarms.set(&mut self.actions, (host, AlarmCode::ColdStartWaits), message);
        }
        is_off
    }

    /// Explains why `host` cannot be confirmed off. Returns `None` if no operator has to step in.
    fn describe_cold_start_obstacle(&self, host: HostId) -> Option<String> {
        if self.cold_start.confirmed_dead_hosts.contains(&host) || self.awaits_power_off(host) {
            return None;
        }
        let readings = self.cold_start.power_readings.get(&host)?;
        let name = self.host_name(host);
        let hint = format!(
            "If {name} cannot start, make sure that it has no power, then run {}",
            self.confirm_off_command(host)
        );

        if let Some(ports) = self.closed_ports(host, self.host_silent_since(host))
            && let Some(last_answer) = &readings.last_answer
            && !readings.has_off_reading()
        {
            return Some(format!(
                "it is still isolated by {}, and its power {last_answer}. Power {name} off, because it may hold old writes. If the cluster still waits, run {}",
                ports.join(" and "),
                self.confirm_off_command(host)
            ));
        }
        if readings.is_on {
            return Some(format!(
                "it is unreachable, and its power is on. Check the console of {name} and its network connection. {hint}"
            ));
        }
        let all_read_off =
            readings.consecutive_off_readings.len() >= self.first_level_devices(host).len().max(1);
        if !all_read_off && let Some(last_answer) = &readings.last_answer {
            return Some(format!("it is unreachable, and its power {last_answer}. Start {name}. {hint}"));
        }

        // The witness remembers a cluster for `BEACON_TTL` after it has ended, so a brief objection is
        // normal.
        let is_consent_overdue = self
            .cold_start
            .asking_witness_since
            .is_some_and(|since| self.now >= since.after(BEACON_TTL.times(2)));
        if is_consent_overdue && self.witness_blocks_cold_start() {
            return Some(format!(
                "its fence device reports `off`, but the witness hears a running cluster. Check that the device belongs to {name}, and repair the network"
            ));
        }

        let error = readings.order_error.as_ref()?;
        Some(format!(
            "its fence device reports `off`, but does not accept the command that confirms this ({error}). Start {name}. {hint}"
        ))
    }
}
