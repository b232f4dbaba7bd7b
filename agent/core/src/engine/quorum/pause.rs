//! When a host may feed its watchdog without a quorum, or stop it (PROTOCOL, "The watchdog"). Other hosts prove its death by the bound that they
//! have heard, so each such change is announced first, and takes effect when every living member has echoed it.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Incarnation, Time};
use serde::{Deserialize, Serialize};

use super::watchdog::REARM_REST;
use crate::engine::Engine;
use crate::engine::workloads::echoes;
use crate::record::AlarmCode;

/// A change after which the watchdog resets its host later than the members have heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Change {
    /// It is fed for so long without a quorum.
    Patience(Duration),
    /// It is stopped, because fencing is disarmed or its settings have changed.
    Pause,
}

impl Engine {
    /// Whether fencing is disarmed, and nothing happens to this host and its workloads if it loses its quorum.
    pub(in crate::engine) fn has_acknowledged_disarm(&self) -> bool {
        self.is_disarmed()
            && !self.watchdog.armed
            && (self.watchdog.is_paused || self.cluster.watchdog.is_none())
    }

    /// When a host that `lost` its quorum at that time stops feeding its watchdog. The rest of `grace` follows.
    pub(super) fn patience_ends(&self, lost: Time) -> Time {
        let configured = lost.after(self.timing().watchdog_grace());
        if self.watchdog.armed {
            self.watchdog.feeds_until.unwrap_or(lost).min(configured)
        } else {
            configured
        }
    }

    /// The heartbeats tell the bound that the configuration and the operators want. This makes it true.
    pub(super) fn change_watchdog(&mut self) {
        let patience = self.timing().watchdog_grace();
        let change = if self.is_disarmed() { Change::Pause } else { Change::Patience(patience) };
        let watchdog = &mut self.watchdog;
        watchdog.patience = watchdog.patience.min(patience);
        watchdog.is_paused &= change == Change::Pause;
        if watchdog.is_paused || change == Change::Patience(watchdog.patience) {
            watchdog.announced = None;
            return;
        }
        if self.announce(change) {
            match change {
                Change::Patience(patience) => self.watchdog.patience = patience,
                Change::Pause => self.watchdog.is_paused = true,
            }
            self.dirty = true;
        }
    }

    /// Stops a device that runs with previous settings. It is then armed with the new ones, if there are any, as at the admission.
    pub(super) fn retire_watchdog(&mut self) {
        self.watchdog.is_outdated |= self.watchdog.armed && self.cluster.watchdog.is_none();
        let may_run = self.watchdog.armed || self.watchdog.wanted;
        if !self.watchdog.is_outdated || (may_run && !self.announce(Change::Pause)) {
            return;
        }
        if may_run {
            // systemd and the feeder may still have the device open.
            self.watchdog.next_arm = self.now.after(REARM_REST);
        }
        self.disarm_watchdog();
        self.watchdog.wanted = false;
        self.watchdog.short = None;
        self.watchdog.announced = None;
        self.watchdog.is_outdated = false;
        self.alarms.clear(&mut self.actions, AlarmCode::WatchdogFailed);
        // A new process must not announce a bound for the stopped device.
        self.save();
    }

    /// Announces a change, and returns whether every living member has echoed it.
    fn announce(&mut self, change: Change) -> bool {
        self.watchdog.announced.take_if(|(announced, _)| *announced != change);
        self.dirty |= self.watchdog.announced.is_none();
        let (_, seq) = *self.watchdog.announced.get_or_insert((change, self.next_seq));
        let has_heard = |who: Incarnation| {
            who == self.me || self.heartbeat_of(who).is_some_and(|said| echoes(said, self.me, seq))
        };
        self.is_admitted()
            && (self.electorate.living().all(has_heard) || mutant::is_active(Mutant::WatchdogChangesUnheard))
    }

    /// Stops the device. A new process must not announce a bound for it, so that is saved first.
    pub(super) fn pause_watchdog(&mut self) {
        if self.watchdog.armed || self.watchdog.wanted {
            (self.watchdog.armed, self.watchdog.wanted) = (false, false);
            self.save();
            self.disarm_watchdog();
        }
    }
}
