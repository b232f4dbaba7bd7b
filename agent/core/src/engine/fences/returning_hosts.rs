//! Hosts that are expected to join the cluster again: after a fence, after a power failure, or because an operator lets them return.

use palisade_ladder::{DeviceReading, FenceEffect};
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation};

use super::power::stays_off_alarm_key;
use crate::admin::host_bit;
use crate::engine::Engine;
use crate::record::AlarmCode;
use palisade_config::PowerAfterFence;

/// A host that was fenced should have booted by then. Servers with much memory need up to ten minutes.
pub(super) const RETURN_TIMEOUT: Duration = Duration::secs(15 * 60);

impl Engine {
    /// An operator lets a host return: it gets its power and its paths back, and is admitted when it answers.
    pub(in crate::engine) fn allow_return(&mut self, host: HostId) {
        self.lost_hosts.quarantined.remove(&host);
        self.power_on(host);
        if let Some(effect) = self.isolation_effect(host) {
            self.begin_restore(host, effect, Incarnation::new(host, [0; 8]));
        }
    }

    /// Powers a host on, whatever has switched it off and whatever `after_off` says.
    pub(super) fn power_on(&mut self, host: HostId) {
        self.lost_hosts.allowed_to_return.insert(host);
        self.lost_hosts.fences_counted_from.insert(host, self.now);
        self.fences.power.clear_confirmed_off(host);
        self.fences.power.schedule_power_on(host, self.now);
        self.begin_restore(host, FenceEffect::Power, Incarnation::new(host, [0; 8]));
    }

    /// The regular test of a power device has read the power of its host.
    pub(super) fn note_tested_power(&mut self, host: HostId, reading: DeviceReading) {
        let let_return = self
            .lost_hosts
            .fences_counted_from
            .get(&host)
            .filter(|_| self.lost_hosts.allowed_to_return.contains(&host));
        let may_still_boot = let_return.is_some_and(|since| self.now < since.after(RETURN_TIMEOUT));
        match reading {
            // The host may have been shutting down when it was powered on.
            DeviceReading::Off if may_still_boot && self.is_out_of_cluster(host) => {
                self.fences.power.schedule_power_on(host, self.now)
            }
            DeviceReading::On if !mutant::is_active(Mutant::StaysOffForEver) => {
                self.alarms.clear(&mut self.actions, stays_off_alarm_key(host))
            }
            DeviceReading::On | DeviceReading::Off | DeviceReading::Unknown => {}
        }
    }

    /// An incarnation of this host has become a voter.
    pub(in crate::engine) fn note_host_up(&mut self, host: HostId) {
        self.lost_hosts.allowed_to_return.remove(&host);
        self.lost_hosts.quarantined.remove(&host);
        self.lost_hosts.expected_back_since.remove(&host);
        self.note_host_counted(host);
        self.alarms.clear(&mut self.actions, stays_off_alarm_key(host));
        self.alarms.clear(&mut self.actions, (host, AlarmCode::HostNotBack));
    }

    /// The coordinator raises an alarm about a host that has its power back and does not return. Every host counts the time, so that the
    /// next coordinator need not begin anew.
    pub(super) fn watch_returning_hosts(&mut self) {
        // A host that has booted and leaves again is being shut down by a person.
        let left_again: Vec<HostId> = self
            .lost_hosts
            .allowed_to_return
            .iter()
            .copied()
            .filter(|host| self.is_leaving_now(*host))
            .collect();
        for host in left_again {
            self.lost_hosts.allowed_to_return.remove(&host);
        }
        let members = self
            .electorate
            .living_voters()
            .fold(host_bit(self.me.host), |hosts, who| hosts | host_bit(who.host));
        let cluster = std::sync::Arc::clone(&self.cluster);
        for host in cluster.hosts.iter().map(|host| host.id).filter(|host| members & host_bit(*host) == 0) {
            let alarm = (host, AlarmCode::HostNotBack);
            if !self.is_expected_back(host) {
                self.lost_hosts.expected_back_since.remove(&host);
                self.alarms.clear(&mut self.actions, alarm);
                continue;
            }
            let due =
                self.lost_hosts.expected_back_since.entry(host).or_insert(self.now).after(RETURN_TIMEOUT);
            if self.now < due {
                self.wake_at(due);
            } else if self.is_coordinator(self.now) {
                let message = self.describe_missing_host(host);
                self.alarms.raise(&mut self.actions, alarm, message);
            } else if self.defers_coordinator_alarms() {
                self.alarms.clear(&mut self.actions, alarm);
            }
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

    /// Whether a host was fenced so recently that it may still be booting.
    pub(super) fn may_still_be_booting(&self, host: HostId) -> bool {
        self.lost_hosts
            .expected_back_since
            .get(&host)
            .is_some_and(|since| self.now < since.after(RETURN_TIMEOUT))
    }

    /// Whether a fence has ended the host's last incarnation, and nothing that is known keeps the next one from beginning.
    fn is_expected_back(&self, host: HostId) -> bool {
        let last_death = self.electorate.deaths().iter().rfind(|death| death.incarnation.host == host);
        let is_wanted = self.cluster.fencing.after_off == PowerAfterFence::On
            || self.lost_hosts.allowed_to_return.contains(&host);
        last_death.is_some_and(|death| death.was_fenced)
            && is_wanted
            && !self.has_left(host)
            && !self.is_kept_out_for_maintenance(host)
            && !self.is_quarantined(host)
            && !self.is_kept_off(host)
            && !self.has_running_fence(host)
            && !self.alarms.is_active(stays_off_alarm_key(host))
    }

    /// Whether the host has left by its own will, and not because of an order to power it off.
    pub(in crate::engine) fn has_left(&self, host: HostId) -> bool {
        let heartbeat = self.last_accepted(host).map(|last| &last.heartbeat);
        heartbeat.is_some_and(|last| {
            last.presence == MemberPresence::Left && !last.pending_power_offs.is_expected(host)
        })
    }

    /// Whether the host has announced just now that it leaves.
    pub(in crate::engine) fn is_leaving_now(&self, host: HostId) -> bool {
        self.current_heartbeat(host).is_some_and(|heartbeat| heartbeat.presence == MemberPresence::Left)
    }
}
