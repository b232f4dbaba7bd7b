//! This host's watchdog: armed with a quorum, and fed until its patience ends.

use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, Time, mutant};

use crate::action::EngineAction;
use crate::engine::Engine;
use crate::record::AlarmCode;
use palisade_config::OnQuorumLoss;

/// The rest before another try to arm a watchdog that could not be armed.
pub(super) const REARM_DELAY: palisade_proto::Duration = palisade_proto::Duration::secs(1);
/// A quarter of the shortest time-out of a device.
const SHORTEST_FEED_INTERVAL: Duration = Duration::ms(250);
/// A host that runs nothing has saved that it leaves, and has stopped its watchdog, well within this time.
const LEAVING_TAKES: Duration = Duration::secs(1);

impl Engine {
    /// The watchdog is fed only right after a check of the quorum, or of the patience that the bound includes.
    pub(in crate::engine) fn feed_watchdog(&mut self) {
        self.stop_outdated_watchdog();
        let (short, timing) = (self.watchdog.short_timeout, self.timing());
        let configured =
            self.cluster.watchdog.as_ref().filter(|_| self.cluster.on_quorum_loss == OnQuorumLoss::Stop);
        let interval = match configured.map(|watchdog| watchdog.feed_interval(short, timing)) {
            // Often enough for any settings that the device may have.
            _ if self.watchdog.has_outdated_settings => timing.heartbeat_interval.min(SHORTEST_FEED_INTERVAL),
            None => return,
            Some(interval) => {
                self.apply_watchdog_change();
                if self.watchdog.is_paused {
                    return self.pause_watchdog();
                }
                if self.is_quorate(self.now) {
                    self.arm_watchdog();
                }
                interval
            }
        };
        let due = self.now >= self.watchdog.next_feed_at;
        let is_patient = self.quorum.lost_since.is_some_and(|lost| self.now < self.feeding_deadline(lost))
            && !self.is_incarnation_ending()
            && !mutant::is_active(Mutant::WatchdogImpatient);
        let may_feed =
            self.is_quorate(self.now) || is_patient || mutant::is_active(Mutant::WatchdogFedUnasked);
        if self.watchdog.is_armed && due && may_feed {
            self.actions.push_back(EngineAction::FeedWatchdog);
            self.watchdog.next_feed_at = self.now.after(interval);
        }
        self.wake_at(self.watchdog.next_feed_at);
    }

    /// PROTOCOL, "Loss of the quorum": a host that can write nothing any more ends its life just before its watchdog would.
    pub(in crate::engine) fn leave_before_watchdog_reset(&mut self) {
        let Some((watchdog, lost)) = self.cluster.watchdog.as_ref().zip(self.quorum.lost_since) else {
            return;
        };
        let is_idle = self.quorum.has_self_fenced && self.busy_workloads().is_empty();
        if !is_idle
            || !self.watchdog.is_armed
            || self.exit_state.has_begun()
            || mutant::is_active(Mutant::IdleHostReset)
        {
            return;
        }
        if self.quorum.may_have_pending_writes && !mutant::is_active(Mutant::LeavesUnflushed) {
            if self.quorum.flush_requested_at.is_none() {
                self.quorum.flush_requested_at = Some(self.now);
                self.actions.push_back(EngineAction::FlushDisks(self.now));
            }
            return;
        }
        let at = self
            .feeding_deadline(lost)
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
        self.begin_input(now);
        self.quorum.may_have_pending_writes &= self.quorum.flush_requested_at != Some(asked);
        self.run_state_machines();
    }

    /// "A process opens the device only right after a check says quorate, or at admission".
    pub(in crate::engine) fn arm_watchdog(&mut self) {
        if self.cluster.watchdog.is_some()
            && self.cluster.on_quorum_loss == OnQuorumLoss::Stop
            && !self.watchdog.should_be_armed
            && !self.is_disarmed()
            && self.now >= self.watchdog.next_arm_at
        {
            self.watchdog.should_be_armed = true;
            self.actions.push_back(EngineAction::ArmWatchdog);
        }
    }

    /// The shell armed the watchdog, adopted an armed one, or could not.
    pub fn handle_watchdog_armed(&mut self, armed: Result<(), String>, now: palisade_proto::Time) {
        self.begin_input(now);
        match armed {
            Ok(()) => {
                self.watchdog.is_armed = true;
                self.watchdog.should_be_armed = true;
                self.watchdog.next_feed_at = self.now;
                self.alarms.clear(&mut self.actions, AlarmCode::WatchdogFailed);
            }
            Err(error) => {
                self.watchdog.is_armed = false;
                self.watchdog.should_be_armed = false;
                self.watchdog.next_arm_at = self.now.after(REARM_DELAY);
                self.alarms.raise(
                    &mut self.actions,
                    AlarmCode::WatchdogFailed,
                    format!(
                        "the hardware watchdog is not armed, so nothing resets this host if it hangs: {error}"
                    ),
                );
            }
        }
        self.run_state_machines();
    }

    /// The device has this short time-out, and is fed only until the deadline that each feed of the agent renews.
    pub fn handle_watchdog_shortened(&mut self, timeout: Duration, now: Time) {
        self.begin_input(now);
        (self.watchdog.short_timeout, self.watchdog.next_feed_at) = (Some(timeout), self.now);
        self.run_state_machines();
    }

    /// Whether the engine was told of a short time-out.
    #[must_use]
    pub fn is_watchdog_shortened(&self) -> bool {
        self.watchdog.short_timeout.is_some()
    }

    pub(in crate::engine) fn advertised_watchdog_bound(&self) -> Duration {
        let runs = self.cluster.watchdog.as_ref().filter(|watchdog| watchdog.runs_while_frozen);
        match runs {
            Some(watchdog)
                if self.watchdog.is_armed
                    && !self.watchdog.has_outdated_settings
                    && self.cluster.on_quorum_loss == OnQuorumLoss::Stop
                    && !self.is_disarmed() =>
            {
                let assumed =
                    watchdog.short_timeout().filter(|_| mutant::is_active(Mutant::WatchdogBoundUnshortened));
                let unfed = match self.watchdog.short_timeout.or(assumed) {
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
        self.actions.push_back(EngineAction::DisarmWatchdog);
        self.watchdog.is_armed = false;
    }
}
