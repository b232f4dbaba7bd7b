//! Hosts that are expected to join the cluster again: after a fence, after a power failure, or because an operator lets them return.

use palisade_ladder::{DeviceReading, FenceEffect};
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation};

use super::power::power_alarm;
use crate::admin::bit;
use crate::config::PowerAfterFence;
use crate::engine::Engine;
use crate::record::AlarmCode;

/// A host that was fenced should have booted by then. Servers with much memory need up to ten minutes.
pub(super) const BACK_WITHIN: Duration = Duration::secs(15 * 60);

impl Engine {
    /// An operator lets a host return: it gets its power and its paths back, and is admitted when it answers.
    pub(in crate::engine) fn let_return(&mut self, host: HostId) {
        self.lost.quarantined.remove(&host);
        self.power_on(host);
        if let Some(effect) = self.isolation_of(host) {
            self.begin_restore(host, effect, Incarnation::new(host, [0; 8]));
        }
    }

    /// Powers a host on, whatever has switched it off and whatever `after_off` says.
    pub(super) fn power_on(&mut self, host: HostId) {
        self.lost.pardoned.insert(host);
        self.lost.counts_from.insert(host, self.now);
        self.fences.power.end_confirmation(host);
        self.fences.power.owe_power(host, self.now);
        self.begin_restore(host, FenceEffect::Power, Incarnation::new(host, [0; 8]));
    }

    /// The regular test of a power device has read the power of its host.
    pub(super) fn note_tested_power(&mut self, host: HostId, reading: DeviceReading) {
        let let_return = self.lost.counts_from.get(&host).filter(|_| self.lost.pardoned.contains(&host));
        let may_still_boot = let_return.is_some_and(|since| self.now < since.after(BACK_WITHIN));
        match reading {
            // The host may have been shutting down when it was powered on.
            DeviceReading::Off if may_still_boot && self.is_out(host) => {
                self.fences.power.owe_power(host, self.now)
            }
            DeviceReading::On if !mutant::is_active(Mutant::StaysOffForEver) => {
                self.alarms.clear(&mut self.actions, power_alarm(host))
            }
            DeviceReading::On | DeviceReading::Off | DeviceReading::Unknown => {}
        }
    }

    /// An incarnation of this host has become a voter.
    pub(in crate::engine) fn is_up(&mut self, host: HostId) {
        self.lost.pardoned.remove(&host);
        self.lost.quarantined.remove(&host);
        self.lost.expected_back.remove(&host);
        self.note_host_counted(host);
        self.alarms.clear(&mut self.actions, power_alarm(host));
        self.alarms.clear(&mut self.actions, (host, AlarmCode::HostNotBack));
    }

    /// The coordinator raises an alarm about a host that has its power back and does not return. Every host counts the time, so that the
    /// next coordinator need not begin anew.
    pub(super) fn watch_returning_hosts(&mut self) {
        // A host that has booted and leaves again is being shut down by a person.
        let left_again: Vec<HostId> =
            self.lost.pardoned.iter().copied().filter(|host| self.is_leaving_now(*host)).collect();
        for host in left_again {
            self.lost.pardoned.remove(&host);
        }
        let members = self.electorate.living().fold(bit(self.me.host), |hosts, who| hosts | bit(who.host));
        let cluster = std::sync::Arc::clone(&self.cluster);
        for host in cluster.hosts.iter().map(|host| host.id).filter(|host| members & bit(*host) == 0) {
            let alarm = (host, AlarmCode::HostNotBack);
            if !self.is_expected_back(host) {
                self.lost.expected_back.remove(&host);
                self.alarms.clear(&mut self.actions, alarm);
                continue;
            }
            let due = self.lost.expected_back.entry(host).or_insert(self.now).after(BACK_WITHIN);
            if self.now < due {
                self.wake_at(due);
            } else if self.is_coordinator(self.now) {
                let message = self.describe_missing_host(host);
                self.alarms.raise_for(&mut self.actions, alarm, message);
            } else if self.leaves_alarms_to_another() {
                self.alarms.clear(&mut self.actions, alarm);
            }
        }
    }

    fn describe_missing_host(&self, host: HostId) -> String {
        let name = self.name(host);
        let minutes = BACK_WITHIN.0 / 60_000;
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
        self.lost.expected_back.get(&host).is_some_and(|since| self.now < since.after(BACK_WITHIN))
    }

    /// Whether a fence has ended the host's last incarnation, and nothing that is known keeps the next one from beginning.
    fn is_expected_back(&self, host: HostId) -> bool {
        let last_death = self.electorate.deaths().iter().rfind(|death| death.who.host == host);
        let is_wanted =
            self.cluster.fencing.after_off == PowerAfterFence::On || self.lost.pardoned.contains(&host);
        last_death.is_some_and(|death| death.fenced)
            && is_wanted
            && !self.has_left(host)
            && !self.keeps_out(host)
            && !self.is_quarantined(host)
            && !self.is_kept_off(host)
            && !self.has_running_fence(host)
            && !self.alarms.stands(power_alarm(host))
    }

    /// Whether the host has left by its own will, and not because of an order to power it off.
    pub(in crate::engine) fn has_left(&self, host: HostId) -> bool {
        let heartbeat = self.accepted(host).map(|last| &last.heartbeat);
        heartbeat.is_some_and(|last| {
            last.presence == MemberPresence::Left && !last.pending_power_offs.is_expected(host)
        })
    }

    /// Whether the host has announced just now that it leaves.
    pub(in crate::engine) fn is_leaving_now(&self, host: HostId) -> bool {
        self.current_heartbeat(host).is_some_and(|heartbeat| heartbeat.presence == MemberPresence::Left)
    }
}
