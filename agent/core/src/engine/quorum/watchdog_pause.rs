//! When a host may feed its watchdog without a quorum, or stop it (PROTOCOL, "The watchdog"). Other hosts prove its death by the bound that they
//! have heard, so each such change is announced first, and takes effect when every living member has echoed it.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Incarnation, Time};
use serde::{Deserialize, Serialize};

use super::watchdog::REARM_DELAY;
use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::record::AlarmCode;

/// A change after which the watchdog resets its host later than the members have heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WatchdogChange {
    /// It is fed for so long without a quorum.
    Patience(Duration),
    /// It is stopped, because fencing is disarmed or its settings have changed.
    Pause,
}

impl Engine {
    /// Whether fencing is disarmed, and nothing happens to this host and its workloads if it loses its quorum.
    pub(in crate::engine) fn has_acknowledged_disarm(&self) -> bool {
        self.is_disarmed()
            && !self.watchdog.is_armed
            && (self.watchdog.is_paused || self.cluster.watchdog.is_none())
    }

    /// When a host that `lost` its quorum at that time stops feeding its watchdog. The rest of `grace` follows.
    pub(super) fn feeding_deadline(&self, lost: Time) -> Time {
        let configured = lost.after(self.timing().watchdog_grace());
        if self.watchdog.is_armed {
            self.watchdog.feeds_until.unwrap_or(lost).min(configured)
        } else {
            configured
        }
    }

    /// The heartbeats tell the bound that the configuration and the operators want. This makes it true.
    pub(super) fn apply_watchdog_change(&mut self) {
        let patience = self.timing().watchdog_grace();
        let change =
            if self.is_disarmed() { WatchdogChange::Pause } else { WatchdogChange::Patience(patience) };
        let watchdog = &mut self.watchdog;
        watchdog.quorum_loss_allowance = watchdog.quorum_loss_allowance.min(patience);
        watchdog.is_paused &= change == WatchdogChange::Pause;
        if watchdog.is_paused || change == WatchdogChange::Patience(watchdog.quorum_loss_allowance) {
            watchdog.announced_change = None;
            return;
        }
        if self.announce(change) {
            match change {
                WatchdogChange::Patience(patience) => self.watchdog.quorum_loss_allowance = patience,
                WatchdogChange::Pause => self.watchdog.is_paused = true,
            }
            self.has_unsent_changes = true;
        }
    }

    /// Stops a device that runs with previous settings. It is then armed with the new ones, if there are any, as at the admission.
    pub(super) fn stop_outdated_watchdog(&mut self) {
        self.watchdog.has_outdated_settings |= self.watchdog.is_armed && self.cluster.watchdog.is_none();
        let may_run = self.watchdog.is_armed || self.watchdog.should_be_armed;
        if !self.watchdog.has_outdated_settings || (may_run && !self.announce(WatchdogChange::Pause)) {
            return;
        }
        if may_run {
            // systemd and the feeder may still have the device open.
            self.watchdog.next_arm_at = self.now.after(REARM_DELAY);
        }
        self.disarm_watchdog();
        self.watchdog.should_be_armed = false;
        self.watchdog.short_timeout = None;
        self.watchdog.announced_change = None;
        self.watchdog.has_outdated_settings = false;
        self.alarms.clear(&mut self.actions, AlarmCode::WatchdogFailed);
        // A new process must not announce a bound for the stopped device.
        self.save_state();
    }

    /// Announces a change, and returns whether every living member has echoed it.
    fn announce(&mut self, change: WatchdogChange) -> bool {
        self.watchdog.announced_change.take_if(|(announced, _)| *announced != change);
        self.has_unsent_changes |= self.watchdog.announced_change.is_none();
        let (_, seq) = *self.watchdog.announced_change.get_or_insert((change, self.next_seq));
        let has_heard = |who: Incarnation| {
            who == self.me || self.heartbeat_of(who).is_some_and(|said| echoes_seq(said, self.me, seq))
        };
        self.is_admitted()
            && (self.electorate.living_voters().all(has_heard)
                || mutant::is_active(Mutant::WatchdogChangesUnheard))
    }

    /// Stops the device. A new process must not announce a bound for it, so that is saved first.
    pub(super) fn pause_watchdog(&mut self) {
        if self.watchdog.is_armed || self.watchdog.should_be_armed {
            (self.watchdog.is_armed, self.watchdog.should_be_armed) = (false, false);
            self.save_state();
            self.disarm_watchdog();
        }
    }
}
