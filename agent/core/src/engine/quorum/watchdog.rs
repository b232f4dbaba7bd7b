//! This host's watchdog: armed with a quorum, and fed until its patience ends.

use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, Time, mutant};

use crate::action::Action;
use crate::config::OnQuorumLoss;
use crate::engine::Engine;
use crate::record::AlarmCode;

/// The rest before another try to arm a watchdog that could not be armed.
pub(super) const REARM_REST: palisade_proto::Duration = palisade_proto::Duration::secs(1);
/// A quarter of the shortest time-out of a device.
const SHORTEST_FEED_INTERVAL: Duration = Duration::ms(250);
/// A host that runs nothing has saved that it leaves, and has stopped its watchdog, well within this time.
const LEAVING_TAKES: Duration = Duration::secs(1);

impl Engine {
    /// The watchdog is fed only right after a check of the quorum, or of the patience that the bound includes.
    pub(in crate::engine) fn feed_watchdog(&mut self) {
        self.retire_watchdog();
        let (short, timing) = (self.watchdog.short, self.timing());
        let configured =
            self.cluster.watchdog.as_ref().filter(|_| self.cluster.on_quorum_loss == OnQuorumLoss::Stop);
        let interval = match configured.map(|watchdog| watchdog.feed_interval(short, timing)) {
            // Often enough for any settings that the device may have.
            _ if self.watchdog.is_outdated => timing.heartbeat_interval.min(SHORTEST_FEED_INTERVAL),
            None => return,
            Some(interval) => {
                self.change_watchdog();
                if self.watchdog.is_paused {
                    return self.pause_watchdog();
                }
                if self.is_quorate(self.now) {
                    self.arm_watchdog();
                }
                interval
            }
        };
        let due = self.now >= self.watchdog.next_feed;
        let is_patient = self.quorum.lost_since.is_some_and(|lost| self.now < self.patience_ends(lost))
            && !self.is_ending()
            && !mutant::is_active(Mutant::WatchdogImpatient);
        let may_feed =
            self.is_quorate(self.now) || is_patient || mutant::is_active(Mutant::WatchdogFedUnasked);
        if self.watchdog.armed && due && may_feed {
            self.actions.push_back(Action::FeedWatchdog);
            self.watchdog.next_feed = self.now.after(interval);
        }
        self.wake_at(self.watchdog.next_feed);
    }

    /// PROTOCOL, "Loss of the quorum": a host that can write nothing any more ends its life just before its watchdog would.
    pub(in crate::engine) fn spare_idle_host(&mut self) {
        let Some((watchdog, lost)) = self.cluster.watchdog.as_ref().zip(self.quorum.lost_since) else {
            return;
        };
        let is_idle = self.quorum.self_fenced && self.busy().is_empty();
        if !is_idle
            || !self.watchdog.armed
            || self.departure.has_begun()
            || mutant::is_active(Mutant::IdleHostReset)
        {
            return;
        }
        if self.quorum.may_write && !mutant::is_active(Mutant::LeavesUnflushed) {
            if self.quorum.flush_asked.is_none() {
                self.quorum.flush_asked = Some(self.now);
                self.actions.push_back(Action::Flush(self.now));
            }
            return;
        }
        let at = self
            .patience_ends(lost)
            .after(Duration(watchdog.tolerated_quorum_loss().0.saturating_sub(LEAVING_TAKES.0)));
        if self.now < at {
            return self.wake_at(at);
        }
        self.leave_and_rejoin(
            "this host has no quorum and runs no workloads, so it leaves before its watchdog resets it",
        );
    }

    /// The kernel has written out what it held at the time `asked`.
    pub fn handle_flushed(&mut self, asked: Time, now: Time) {
        self.begin(now);
        self.quorum.may_write &= self.quorum.flush_asked != Some(asked);
        self.settle();
    }

    /// "A process opens the device only right after a check says quorate, or at admission".
    pub(in crate::engine) fn arm_watchdog(&mut self) {
        if self.cluster.watchdog.is_some()
            && self.cluster.on_quorum_loss == OnQuorumLoss::Stop
            && !self.watchdog.wanted
            && !self.is_disarmed()
            && self.now >= self.watchdog.next_arm
        {
            self.watchdog.wanted = true;
            self.actions.push_back(Action::ArmWatchdog);
        }
    }

    /// The shell armed the watchdog, adopted an armed one, or could not.
    pub fn handle_watchdog(&mut self, armed: Result<(), String>, now: palisade_proto::Time) {
        self.begin(now);
        match armed {
            Ok(()) => {
                self.watchdog.armed = true;
                self.watchdog.wanted = true;
                self.watchdog.next_feed = self.now;
                self.alarms.clear(&mut self.actions, AlarmCode::WatchdogFailed);
            }
            Err(error) => {
                self.watchdog.armed = false;
                self.watchdog.wanted = false;
                self.watchdog.next_arm = self.now.after(REARM_REST);
                self.alarms.raise_for(
                    &mut self.actions,
                    AlarmCode::WatchdogFailed,
                    format!(
                        "the hardware watchdog is not armed, so nothing resets this host if it hangs: {error}"
                    ),
                );
            }
        }
        self.settle();
    }

    /// The device has this short time-out, and is fed only until the deadline that each feed of the agent renews.
    pub fn handle_watchdog_shortened(&mut self, timeout: Duration, now: Time) {
        self.begin(now);
        (self.watchdog.short, self.watchdog.next_feed) = (Some(timeout), self.now);
        self.settle();
    }

    /// Whether the engine was told of a short time-out.
    #[must_use]
    pub fn is_watchdog_shortened(&self) -> bool {
        self.watchdog.short.is_some()
    }

    pub(in crate::engine) fn advertised_bound(&self) -> Duration {
        let runs = self.cluster.watchdog.as_ref().filter(|watchdog| watchdog.runs_while_frozen);
        match runs {
            Some(watchdog)
                if self.watchdog.armed
                    && !self.watchdog.is_outdated
                    && self.cluster.on_quorum_loss == OnQuorumLoss::Stop
                    && !self.is_disarmed() =>
            {
                let assumed =
                    watchdog.short_timeout().filter(|_| mutant::is_active(Mutant::WatchdogBoundUnshortened));
                let unfed = match self.watchdog.short.or(assumed) {
                    Some(short) => watchdog.short_reset_bound(short, self.timing()),
                    None => watchdog.reset_bound(self.timing().clock_drift),
                };
                let fed = self.timing().clock_drift.add_margin(self.timing().watchdog_grace());
                Duration(unfed.0.saturating_add(if mutant::is_active(Mutant::WatchdogBoundWithoutPatience) {
                    0
                } else {
                    fed.0
                }))
            }
            Some(_) | None => Duration::ms(0),
        }
    }

    pub(in crate::engine) fn disarm_watchdog(&mut self) {
        self.actions.push_back(Action::DisarmWatchdog);
        self.watchdog.armed = false;
    }
}
