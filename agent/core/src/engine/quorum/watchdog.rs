//! Arms and feeds this host's hardware watchdog (`witness/proto/PROTOCOL.md`, "The watchdog").
//!
//! The watchdog resets the host unless it is fed regularly. The agent feeds it only while the host has a
//! quorum, and for a limited *allowance* after the quorum was lost. So a host that hangs or is cut off is
//! certain to be reset within a known time, its *watchdog bound*. The host announces this bound in its
//! heartbeats, and its peers may start its workloads once it has been silent for that long.
//!
//! The engine only decides. The daemon operates the device, and reports the results to the `handle_*` methods
//! in this module.

use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, Time, mutant};

use crate::action::EngineAction;
use crate::engine::Engine;
use crate::record::AlarmCode;
use palisade_config::OnQuorumLoss;

/// The delay before the next attempt to arm the watchdog, after an attempt has failed or the device was
/// stopped.
pub(super) const REARM_DELAY: Duration = Duration::secs(1);
/// A feed interval that is safe for any device: a quarter of the shortest possible timeout.
const SHORTEST_FEED_INTERVAL: Duration = Duration::ms(250);
/// An upper bound on the time that a host without workloads needs to leave the cluster and stop its watchdog.
const MAX_LEAVE_DURATION: Duration = Duration::secs(1);

impl Engine {
    /// Arms or stops the watchdog as needed, and feeds it if that is due and allowed.
    pub(in crate::engine) fn feed_watchdog(&mut self) {
        self.stop_outdated_watchdog();
        if self.watchdog.has_outdated_settings {
            // The timeout with which the device is still running is unknown.
            self.feed_watchdog_if_due(self.timing().heartbeat_interval.min(SHORTEST_FEED_INTERVAL));
            return;
        }
        let Some(config) = &self.cluster.watchdog else { return };
        if self.cluster.on_quorum_loss != OnQuorumLoss::Stop {
            return;
        }
        let interval = config.feed_interval(self.watchdog.short_timeout, self.timing());

        self.apply_watchdog_change();
        if self.watchdog.is_paused {
            self.pause_watchdog();
            return;
        }
        if self.is_quorate(self.now) {
            self.arm_watchdog();
        }
        self.feed_watchdog_if_due(interval);
    }

    fn feed_watchdog_if_due(&mut self, interval: Duration) {
        let is_due = self.now >= self.watchdog.next_feed_at;
        let is_within_allowance =
            self.quorum.lost_since.is_some_and(|lost_at| self.now < self.feeding_deadline(lost_at))
                && !self.is_incarnation_ending()
                && !mutant::is_active(Mutant::SkipWatchdogFeedDuringGrace);
        let may_feed = self.is_quorate(self.now)
            || is_within_allowance
            || mutant::is_active(Mutant::FeedWatchdogWithoutQuorum);
        if self.watchdog.is_armed && is_due && may_feed {
            self.actions.push_back(EngineAction::FeedWatchdog);
            self.watchdog.next_feed_at = self.now.after(interval);
        }
        self.wake_at(self.watchdog.next_feed_at);
    }

    /// Avoids the watchdog reset of a host without a quorum, if the host can no longer write to shared data
    /// (`PROTOCOL.md`, "Loss of the quorum").
    ///
    /// Once its workloads have ended and their data is flushed, the host leaves the cluster shortly before
    /// the watchdog would fire. Leaving stops the watchdog.
    pub(in crate::engine) fn leave_before_watchdog_reset(&mut self) {
        let Some(config) = &self.cluster.watchdog else { return };
        let Some(lost_at) = self.quorum.lost_since else { return };
        let delay = Duration(config.tolerated_quorum_loss().0.saturating_sub(MAX_LEAVE_DURATION.0));
        let is_idle = self.quorum.has_self_fenced && self.busy_workloads().is_empty();
        if !is_idle
            || !self.watchdog.is_armed
            || self.exit_state.has_begun()
            || mutant::is_active(Mutant::LetWatchdogResetIdleHost)
        {
            return;
        }

        // The kernel could still write the data of killed workloads after another host has taken them over.
        // So this host leaves only after a flush. If the flush does not finish in time, the watchdog resets
        // the host, which discards the data.
        let needs_flush = self.quorum.may_have_pending_writes || self.is_unfenced_by_peers(self.me.host);
        if needs_flush && !mutant::is_active(Mutant::LeaveWithoutFlushingWrites) && !self.poll_flush() {
            return;
        }

        let leave_at = self.feeding_deadline(lost_at).after(delay);
        if self.now < leave_at {
            self.wake_at(leave_at);
            return;
        }
        self.leave_and_rejoin(
            "this host has no quorum and runs no workloads, so it leaves before its watchdog resets it",
        );
    }

    /// Returns whether the disks have been flushed, and requests the flush if necessary. Call this only after
    /// all workloads have ended.
    pub(in crate::engine) fn poll_flush(&mut self) -> bool {
        if self.quorum.flush_requested_at.is_none() {
            self.quorum.flush_requested_at = Some(self.now);
            self.quorum.may_have_pending_writes = true;
            self.actions.push_back(EngineAction::FlushDisks(self.now));
        }
        !self.quorum.may_have_pending_writes
    }

    /// Handles the completion of the flush that the engine requested at `requested_at`.
    pub fn handle_flushed(&mut self, requested_at: Time, now: Time) {
        self.begin_input(now);
        if self.quorum.flush_requested_at == Some(requested_at) {
            self.quorum.may_have_pending_writes = false;
        }
        self.run_state_machines();
    }

    /// Asks the daemon to arm the watchdog if the configuration calls for that.
    ///
    /// Opening the device also feeds it, so call this only while the host has a quorum, or at its admission
    /// to the cluster.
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

    /// Handles the result of the daemon's attempt to arm the watchdog, or to take over one that was already
    /// running.
    pub fn handle_watchdog_armed(&mut self, result: Result<(), String>, now: Time) {
        self.begin_input(now);
        match result {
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
                        "the hardware watchdog is not active, so nothing resets this host if it hangs: {error}"
                    ),
                );
            }
        }
        self.run_state_machines();
    }

    /// Handles a report that the daemon has shortened the timeout of the device, which shortens the bound.
    ///
    /// From then on, a helper process also feeds the device, but only until a deadline. The agent extends
    /// that deadline each time it feeds the watchdog.
    pub fn handle_watchdog_shortened(&mut self, timeout: Duration, now: Time) {
        self.begin_input(now);
        self.watchdog.short_timeout = Some(timeout);
        self.watchdog.next_feed_at = self.now;
        self.run_state_machines();
    }

    /// Whether the daemon has reported a shortened timeout.
    #[must_use]
    pub fn is_watchdog_shortened(&self) -> bool {
        self.watchdog.short_timeout.is_some()
    }

    /// Returns the watchdog bound for this host's heartbeats. In a heartbeat, zero means that the peers must
    /// not rely on a reset.
    pub(in crate::engine) fn advertised_watchdog_bound(&self) -> Duration {
        let Some(config) = &self.cluster.watchdog else { return Duration::ms(0) };
        let is_reset_certain = config.runs_while_frozen
            && self.watchdog.is_armed
            && !self.watchdog.has_outdated_settings
            && self.cluster.on_quorum_loss == OnQuorumLoss::Stop
            && !self.is_disarmed();
        if !is_reset_certain {
            return Duration::ms(0);
        }

        let timing = self.timing();
        let mut short_timeout = self.watchdog.short_timeout;
        if mutant::is_active(Mutant::AnnounceUnappliedWatchdogTimeout) {
            short_timeout = short_timeout.or(config.short_timeout());
        }
        let time_to_reset = match short_timeout {
            Some(timeout) => config.short_reset_bound(timeout, timing),
            None => config.reset_bound(timing.clock_drift),
        };
        if mutant::is_active(Mutant::OmitGraceFeedingFromWatchdogBound) {
            return time_to_reset;
        }
        let allowance = timing.clock_drift.add_margin(timing.watchdog_grace());
        Duration(time_to_reset.0.saturating_add(allowance.0))
    }

    pub(in crate::engine) fn disarm_watchdog(&mut self) {
        self.actions.push_back(EngineAction::DisarmWatchdog);
        self.watchdog.is_armed = false;
    }
}
