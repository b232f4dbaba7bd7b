//! Applies the changes that delay or disable the reset of this host by its watchdog
//! (`witness/proto/PROTOCOL.md`, "The watchdog").
//!
//! A host announces a *watchdog bound* in its heartbeats: the time within which it is reset after it has lost
//! its quorum. Its peers start its workloads once it has been silent for that long. It is therefore unsafe to
//! delay the reset while a peer may still rely on the old bound. Each such change is announced first, and
//! takes effect only when all living members have acknowledged (echoed) the announcement.
//!
//! The *allowance* is the time for which a host keeps feeding its watchdog after it has lost its quorum.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Incarnation, Time};
use serde::{Deserialize, Serialize};

use super::watchdog::REARM_DELAY;
use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::record::AlarmCode;

/// A change that must be announced before it takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WatchdogChange {
    /// The allowance grows to this length.
    #[serde(rename = "Patience")]
    Allowance(Duration),
    /// The watchdog is stopped, because an operator has disarmed fencing or has changed its settings.
    Pause,
}

impl Engine {
    /// Whether fencing is disarmed and the watchdog is stopped, so that this host and its workloads survive a
    /// loss of the quorum.
    pub(in crate::engine) fn has_acknowledged_disarm(&self) -> bool {
        self.is_disarmed()
            && !self.watchdog.is_armed
            && (self.watchdog.is_paused || self.cluster.watchdog.is_none())
    }

    /// Returns when this host stops feeding its watchdog if it has lost its quorum at `lost_at`.
    pub(super) fn feeding_deadline(&self, lost_at: Time) -> Time {
        let configured_deadline = lost_at.after(self.timing().watchdog_grace());
        if self.watchdog.is_armed {
            // The members may not have acknowledged the whole configured allowance yet.
            self.watchdog.feeds_until.unwrap_or(lost_at).min(configured_deadline)
        } else {
            configured_deadline
        }
    }

    /// Updates the allowance to match the configuration, and pauses the watchdog while an operator has
    /// disarmed fencing.
    ///
    /// No separate announcement is needed, because this host's heartbeats already carry the new watchdog
    /// bound.
    pub(super) fn apply_watchdog_change(&mut self) {
        let configured_allowance = self.timing().watchdog_grace();
        let change = if self.is_disarmed() {
            WatchdogChange::Pause
        } else {
            WatchdogChange::Allowance(configured_allowance)
        };

        // A shorter allowance and the end of a pause can only make a reset happen sooner, so they take effect
        // at once.
        let watchdog = &mut self.watchdog;
        watchdog.quorum_loss_allowance = watchdog.quorum_loss_allowance.min(configured_allowance);
        if change != WatchdogChange::Pause {
            watchdog.is_paused = false;
        }
        let is_in_effect =
            watchdog.is_paused || change == WatchdogChange::Allowance(watchdog.quorum_loss_allowance);
        if is_in_effect {
            watchdog.announced_change = None;
            return;
        }

        let is_acknowledged = self.announce_watchdog_change(change);
        if is_acknowledged {
            match change {
                WatchdogChange::Allowance(allowance) => self.watchdog.quorum_loss_allowance = allowance,
                WatchdogChange::Pause => self.watchdog.is_paused = true,
            }
            self.has_unsent_changes = true;
        }
    }

    /// Stops a device that is running with outdated settings. If a watchdog is still configured, it is armed
    /// again later.
    pub(super) fn stop_outdated_watchdog(&mut self) {
        if self.watchdog.is_armed && self.cluster.watchdog.is_none() {
            self.watchdog.has_outdated_settings = true;
        }
        if !self.watchdog.has_outdated_settings {
            return;
        }

        let may_be_running = self.watchdog.is_armed || self.watchdog.should_be_armed;
        if may_be_running {
            let is_acknowledged = self.announce_watchdog_change(WatchdogChange::Pause);
            if !is_acknowledged {
                return;
            }
            // systemd and the helper process that feeds the device need a moment to close it.
            self.watchdog.next_arm_at = self.now.after(REARM_DELAY);
        }

        self.disarm_watchdog();
        self.watchdog.should_be_armed = false;
        self.watchdog.short_timeout = None;
        self.watchdog.announced_change = None;
        self.watchdog.has_outdated_settings = false;
        self.alarms.clear(&mut self.actions, AlarmCode::WatchdogFailed);
        // A restarted agent must not announce a bound for the stopped device.
        self.save_state();
    }

    /// Announces a change, and returns whether every living member has echoed it.
    fn announce_watchdog_change(&mut self, change: WatchdogChange) -> bool {
        let announcement_seq = match self.watchdog.announced_change {
            Some((announced, seq)) if announced == change => seq,
            Some(_) | None => {
                self.watchdog.announced_change = Some((change, self.next_seq));
                self.has_unsent_changes = true;
                self.next_seq
            }
        };

        let has_echoed = |voter: Incarnation| {
            voter == self.me
                || self
                    .heartbeat_of(voter)
                    .is_some_and(|heartbeat| echoes_seq(heartbeat, self.me, announcement_seq))
        };
        self.is_admitted()
            && (self.electorate.living_voters().all(has_echoed)
                || mutant::is_active(Mutant::ApplyUnconfirmedWatchdogChange))
    }

    /// Stops the device. The state is saved first, so that a restarted agent does not announce a bound for a
    /// stopped device.
    pub(super) fn pause_watchdog(&mut self) {
        if self.watchdog.is_armed || self.watchdog.should_be_armed {
            self.watchdog.is_armed = false;
            self.watchdog.should_be_armed = false;
            self.save_state();
            self.disarm_watchdog();
        }
    }
}
