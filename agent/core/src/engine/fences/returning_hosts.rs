//! Watches the hosts that are expected to rejoin the cluster, and raises an alarm if a fenced one does not.
//!
//! A host is expected back after a fence that powers it on again, after a power failure, or when an operator
//! runs `palisade unfence`. It then rejoins as a new *incarnation*, which is one membership of a host until
//! it reboots or leaves.

use palisade_config::PowerAfterFence;
use palisade_ladder::{DeviceReading, FenceEffect};
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId};

use super::placeholder_incarnation;
use super::power::stays_off_alarm_key;
use crate::engine::Engine;
use crate::record::AlarmCode;

/// The time that a host gets to boot and rejoin. Servers with a lot of memory need up to ten minutes.
pub(super) const RETURN_TIMEOUT: Duration = Duration::secs(15 * 60);

impl Engine {
    /// Carries out `palisade unfence`: powers `host` on and ends its isolation. This also lifts the
    /// quarantine that keeps a host out after too many fences.
    pub(in crate::engine) fn allow_return(&mut self, host: HostId) {
        self.lost_hosts.quarantined.remove(&host);
        self.power_on(host);
        if let Some(effect) = self.isolation_effect(host) {
            self.begin_restore(host, effect, placeholder_incarnation(host));
        }
    }

    /// Powers `host` on, regardless of why it is off and of the setting `after_off`.
    pub(super) fn power_on(&mut self, host: HostId) {
        self.lost_hosts.allowed_to_return.insert(host);
        self.lost_hosts.fences_counted_from.insert(host, self.now);
        self.fences.power.clear_confirmed_off(host);
        self.fences.power.schedule_power_on(host, self.now);
        self.begin_restore(host, FenceEffect::Power, placeholder_incarnation(host));
    }

    /// Handles a reading from the periodic test of one of the power devices of `host`.
    pub(super) fn note_power_reading_from_test(&mut self, host: HostId, reading: DeviceReading) {
        match reading {
            // The host is still off although we have recently powered it on. A power-on has no effect on a
            // host that is still shutting down, so try again.
            DeviceReading::Off
                if self.was_recently_allowed_to_return(host) && self.is_out_of_cluster(host) =>
            {
                self.fences.power.schedule_power_on(host, self.now);
            }
            DeviceReading::On if !mutant::is_active(Mutant::NeverClearStaysOffAlarm) => {
                self.alarms.clear(&mut self.actions, stays_off_alarm_key(host));
            }
            DeviceReading::On | DeviceReading::Off | DeviceReading::Unknown => {}
        }
    }

    fn was_recently_allowed_to_return(&self, host: HostId) -> bool {
        let allowed_at = self.lost_hosts.fences_counted_from.get(&host);
        self.lost_hosts.allowed_to_return.contains(&host)
            && allowed_at.is_some_and(|allowed_at| self.now < allowed_at.after(RETURN_TIMEOUT))
    }

    /// Stops waiting for `host`, which has become a voter again.
    pub(in crate::engine) fn note_host_joined(&mut self, host: HostId) {
        self.lost_hosts.allowed_to_return.remove(&host);
        self.lost_hosts.quarantined.remove(&host);
        self.lost_hosts.expected_back_since.remove(&host);
        self.fences.hosts_with_closed_paths.remove(&host);
        self.update_power_state_on_join(host);
        self.alarms.clear(&mut self.actions, stays_off_alarm_key(host));
        self.alarms.clear(&mut self.actions, (host, AlarmCode::HostNotBack));
    }

    pub(super) fn watch_returning_hosts(&mut self) {
        // A host that has booted and leaves again is being shut down by a person, so it has to stay off.
        let leaving_hosts: Vec<HostId> = self
            .lost_hosts
            .allowed_to_return
            .iter()
            .copied()
            .filter(|host| self.is_leaving_now(*host))
            .collect();
        for host in leaving_hosts {
            self.lost_hosts.allowed_to_return.remove(&host);
        }

        let non_members: Vec<HostId> = self
            .cluster
            .hosts
            .iter()
            .map(|host| host.id)
            .filter(|host| *host != self.me.host && self.is_out_of_cluster(*host))
            .collect();
        for host in non_members {
            self.watch_returning_host(host);
        }
    }

    /// Raises an alarm if `host` is overdue. Only the coordinator (the host in charge of fencing) raises it,
    /// but every host keeps track of the time, so that a new coordinator does not have to start over.
    fn watch_returning_host(&mut self, host: HostId) {
        let alarm = (host, AlarmCode::HostNotBack);
        if !self.is_expected_back(host) {
            self.lost_hosts.expected_back_since.remove(&host);
            self.alarms.clear(&mut self.actions, alarm);
            return;
        }

        let expected_since = *self.lost_hosts.expected_back_since.entry(host).or_insert(self.now);
        let deadline = expected_since.after(RETURN_TIMEOUT);
        if self.now < deadline {
            self.wake_at(deadline);
        } else if self.is_coordinator(self.now) {
            let message = self.describe_missing_host(host);
            self.alarms.raise(&mut self.actions, alarm, message);
        } else if self.should_clear_coordinator_alarms() {
            self.alarms.clear(&mut self.actions, alarm);
        }
    }

    fn describe_missing_host(&self, host: HostId) -> String {
        let name = self.host_name(host);
        let minutes = RETURN_TIMEOUT.0 / 60_000;
        if self.current_heartbeat(host).is_some() {
            format!(
                "{name} was fenced and runs again, but has not rejoined the cluster within {minutes} min. Run `palisade status` on {name}"
            )
        } else {
            format!(
                "{name} was fenced and has not returned within {minutes} min. Check its power and its console"
            )
        }
    }

    /// Whether `host` was fenced so recently that it may still be booting.
    pub(super) fn may_still_be_booting(&self, host: HostId) -> bool {
        self.lost_hosts
            .expected_back_since
            .get(&host)
            .is_some_and(|since| self.now < since.after(RETURN_TIMEOUT))
    }

    /// Whether the last incarnation of `host` was fenced, and we know of no reason why the host should not
    /// boot.
    fn is_expected_back(&self, host: HostId) -> bool {
        self.was_last_incarnation_fenced(host)
            && self.should_be_powered_on(host)
            && !self.has_left(host)
            && !self.is_kept_out_for_maintenance(host)
            && !self.is_quarantined(host)
            && !self.is_kept_off(host)
            && !self.has_running_fence(host)
            && !self.alarms.is_active(stays_off_alarm_key(host))
    }

    pub(super) fn was_last_incarnation_fenced(&self, host: HostId) -> bool {
        let last_death = self.electorate.deaths().iter().rfind(|death| death.incarnation.host == host);
        last_death.is_some_and(|death| death.was_fenced)
    }

    /// Whether the configuration or an operator wants `host` to be powered on after a fence.
    pub(super) fn should_be_powered_on(&self, host: HostId) -> bool {
        self.cluster.fencing.after_off == PowerAfterFence::On
            || self.lost_hosts.allowed_to_return.contains(&host)
    }

    /// Whether `host` has left the cluster voluntarily, and not because it was about to be powered off.
    pub(in crate::engine) fn has_left(&self, host: HostId) -> bool {
        self.last_accepted(host).is_some_and(|last| {
            last.heartbeat.presence == MemberPresence::Left
                && !last.heartbeat.pending_power_offs.is_expected(host)
        })
    }

    /// Whether `host` has just announced that it is leaving.
    pub(in crate::engine) fn is_leaving_now(&self, host: HostId) -> bool {
        self.current_heartbeat(host).is_some_and(|heartbeat| heartbeat.presence == MemberPresence::Left)
    }
}
