//! An order to power off that takes effect after the host has been powered on again (PROTOCOL, "Owed power", rule 5).
//!
//! Decides: that the power is then owed once more. Never: powers on a host that is first found off more than `power_timeout` after the
//! order's time, because a person may have switched it off by then.

use palisade_ladder::Reading;
use palisade_proto::HostId;

use crate::engine::Engine;
use crate::engine::cold::CONFIRMING;
use crate::persisted::LateOff;

impl Engine {
    /// An order to power off leaves, or has been answered. One that cannot take the power only extends the time of an earlier one.
    pub(super) fn expect_late_off(&mut self, host: HostId, takes_power: bool) {
        let until = self.now.after(self.power_timeout(host));
        let late = &mut self.fences.offs.late;
        if let Some(off) = late.get_mut(&host).filter(|off| self.now < off.until) {
            off.until = until;
        } else if takes_power {
            late.insert(host, LateOff { until, powered_on: None });
        }
    }

    /// An order to power on leaves.
    pub(super) fn note_on_sent(&mut self, host: HostId) {
        if let Some(off) = self.fences.offs.late.get_mut(&host).filter(|off| self.now < off.until) {
            off.powered_on = Some(self.now);
            self.cold.forget_reading_on(host);
            self.dirty = true;
        }
    }

    /// Whether the host has been powered on, and has not been seen with power since the last order could take effect.
    pub(super) fn may_be_struck_late(&self, host: HostId) -> bool {
        self.fences.offs.late.get(&host).is_some_and(|off| off.powered_on.is_some())
    }

    pub(super) fn watch_late_offs(&mut self) {
        for (host, off) in self.fences.offs.late.clone() {
            if self.is_late_off_settled(host, off) {
                self.fences.offs.late.remove(&host);
                self.dirty = true;
            }
        }
    }

    fn is_late_off_settled(&mut self, host: HostId, LateOff { until, powered_on }: LateOff) -> bool {
        if self.now < until {
            self.wake_at(until);
            return false;
        }
        let Some(powered_on) = powered_on else { return true };
        let has_spoken = |since| self.accepted(host).is_some_and(|last| last.at >= since);
        let was_shut_down = self.has_left(host) && has_spoken(powered_on);
        if was_shut_down
            || has_spoken(until.after(self.timing().suspect))
            || self.cluster.host(host).is_none()
        {
            return true;
        }
        // A fence reads the power by itself, and so does the payment of a debt.
        if self.fences.running.keys().any(|who| who.host == host) || self.owed_power().contains_key(&host) {
            return false;
        }
        if self.now >= until.after(self.power_timeout(host)) {
            return true;
        }
        if self.accepted(host).is_some_and(|last| self.hears(last.heartbeat.from).is_some()) {
            return false;
        }
        if self.reads_off(host, until, CONFIRMING) {
            self.lost.owe_power(host, self.now);
            return true;
        }
        self.cold.last_reading(host) == Some(Reading::On)
    }
}
