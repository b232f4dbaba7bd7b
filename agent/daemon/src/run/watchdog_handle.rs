//! Arms, feeds and disarms the hardware watchdog, as the engine (the agent's decision logic) orders.
//!
//! The watchdog resets this host unless it is fed regularly, and the engine allows feeding only while the
//! host has a quorum. Each host advertises a *reset bound*: a time of silence after which its watchdog must
//! have fired. The other hosts then treat it as dead and start its workloads, so a late reset could make a
//! workload run twice. The other hosts are therefore never allowed to rely on a device that has failed its
//! *reset test* (`palisade check watchdog`). [`WatchdogTrial`] is the stored result of that test.
//!
//! A device is armed with the configured, long timeout. If it has passed its test with a shorter one, it is
//! switched to that as soon as the *feeder* runs. The feeder is a helper process that keeps feeding until a
//! deadline set by the agent, so that a restart of the agent does not reset the host. The device then keeps
//! the short timeout until it is disarmed, because the other hosts rely on the shorter bound.
//!
//! Tags such as SAFE-4 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use palisade_config::{Cluster, WatchdogSettings};
use palisade_core::persisted::PersistedState;
use palisade_core::record::AlarmCode;
use palisade_core::{Engine, EngineInput};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_proto::{Duration, Time};

use super::clock::EngineClock;
use crate::systemd;
use crate::watchdog::deadline::{self, DeadlineFile, FeedDeadline};
use crate::watchdog::{
    self, OpenWatchdog, STORED_FD_NAME, TrialVerdict, WatchdogError, WatchdogTrial, feeder,
};

/// How long to wait for the feeder before its start is requested again.
const FEEDER_RETRY_INTERVAL: Duration = Duration::secs(10);
/// The interval between attempts to stop the device after a failure. Until the device stops, these attempts
/// are what feeds it, so the interval is a quarter of the shortest possible timeout.
const DISARM_RETRY_INTERVAL: Duration = Duration::ms(250);

/// SAFE-4: suspending the host would pause the watchdog. A hook (`systemd/palisade.sleep`) makes systemd
/// refuse to suspend while this file exists.
const ARMED_MARKER: &str = "/run/palisade/watchdog-is-armed";
/// SAFE-4: this file exists from a failed attempt to stop the device until a successful one. Such a device
/// cannot be trusted: `iTCO_wdt` disables the reset before it reports the failure, and the kernel will not
/// restart a device that it believes to be running.
const HALF_STOPPED_MARKER: &str = "/run/palisade/watchdog-is-half-stopped";

const HOW_TO_TEST: &str =
    "Run `systemctl stop palisade`, then `palisade check watchdog`, which resets this host";

/// The hardware watchdog of this host, whether it is running or not.
///
/// If a method returns an [`EngineInput`], the caller must pass it to the engine.
pub(super) struct WatchdogHandle {
    /// The settings with which the device runs. A new configuration is applied only while it is stopped.
    settings: Option<WatchdogSettings>,
    /// The last reset test of this host. A test cannot run while the agent does, so this is loaded once.
    reset_test: Option<WatchdogTrial>,
    /// The result of the reset test for the settings with which the device was armed.
    verdict: TrialVerdict,
    /// `Some` while this process has the device open.
    device: Option<OpenWatchdog>,
    /// The result of taking over the device from the previous agent process, until it has been reported.
    adoption_result: Option<Result<(), String>>,
    /// The file that tells the feeder until when it may feed.
    deadline_file: DeadlineFile,
    /// The device's short timeout, or `None` while it has the long one.
    short_timeout: Option<Duration>,
    /// Whether an attempt to set the short timeout has failed.
    has_short_timeout_failed: bool,
    /// When the start of the feeder was last requested, unless it has been seen running since.
    feeder_requested_at: Option<Time>,
    /// Whether the feeder has failed to start in time, so that the request had to be repeated.
    is_feeder_overdue: bool,
    /// The error that keeps the device running although the engine has ordered it disarmed.
    disarm_error: Option<WatchdogError>,
    /// The earliest time for the next attempt to disarm after such an error.
    next_disarm_attempt: Time,
}

impl WatchdogHandle {
    /// Takes over the watchdog of the previous agent process, if it is running.
    ///
    /// `stored_fd` is the open device that systemd has kept. It was set up according to `previous_cluster`.
    /// If `cluster` has different watchdog settings, this sets `state.watchdog_outdated`, which makes the
    /// engine rearm the device with the new settings.
    pub(super) fn new(
        previous_cluster: &Cluster,
        cluster: &Cluster,
        stored_fd: Option<OwnedFd>,
        state: &mut PersistedState,
    ) -> Result<Self, String> {
        let deadline_file = DeadlineFile::open(Path::new(deadline::FILE)).map_err(deadline_file_error)?;
        let short_timeout = deadline_file.read().map_err(deadline_file_error)?.short_timeout;
        let stored_fd =
            stored_fd.or_else(|| feeder::duplicate_feeder_device(deadline_file.feeder_pid()?).ok());
        // If the previous process exited while it was changing the watchdog settings, the device's settings
        // are unknown.
        let settings = if state.watchdog_outdated { None } else { previous_cluster.watchdog.clone() };
        let runs_with_unknown_settings = settings.is_none() && stored_fd.is_some();
        state.watchdog_outdated |= settings != cluster.watchdog || runs_with_unknown_settings;
        let mut handle = Self {
            settings,
            reset_test: WatchdogTrial::load_last(),
            verdict: TrialVerdict::NotTested,
            device: None,
            adoption_result: None,
            deadline_file,
            short_timeout,
            has_short_timeout_failed: false,
            feeder_requested_at: None,
            is_feeder_overdue: false,
            disarm_error: None,
            next_disarm_attempt: Time(0),
        };
        let was_armed = state.watchdog_armed && !state.watchdog_outdated;
        handle.adoption_result = handle.adopt(stored_fd, was_armed);
        Ok(handle)
    }

    /// Takes over `stored_fd`, and returns the result to report to the engine, if any.
    ///
    /// A failure must be reported as the engine's first input, or this host would keep advertising a reset
    /// bound that the device might not meet. The next [`Self::arm`] sets the device up again.
    fn adopt(&mut self, stored_fd: Option<OwnedFd>, was_armed: bool) -> Option<Result<(), String>> {
        let Some(settings) = self.settings.clone() else {
            // The device runs with unknown settings. Keep it open until the engine allows it to be stopped.
            let name = Path::new("the watchdog of the previous agent");
            let (device, _) = OpenWatchdog::adopt(stored_fd?, name, std::time::Duration::ZERO);
            self.device = Some(device);
            return None;
        };
        let reliability = self.check_reliability(&settings);
        let Some(stored_fd) = stored_fd else {
            // The device may still be running. Opening it would also feed it, which is allowed only with a
            // quorum. So the device is not opened until the engine first orders a feed.
            return if was_armed && reliability.is_err() { Some(reliability) } else { None };
        };
        let timeout = to_std(self.short_timeout.unwrap_or(settings.timeout));
        let (device, settings_check) = OpenWatchdog::adopt(stored_fd, &settings.device, timeout);
        self.device = Some(device);
        let forbid_suspend_result = forbid_suspend();
        let result =
            settings_check.map_err(|error| error.to_string()).and(reliability).and(forbid_suspend_result);
        if was_armed || result.is_err() { Some(result) } else { None }
    }

    /// SAFE-4: checks that the other hosts can rely on the device, because they will treat this host as dead
    /// once its reset bound has passed. This is repeated whenever the device is armed, since its driver may
    /// have been loaded in the meantime.
    fn check_reliability(&mut self, settings: &WatchdogSettings) -> Result<(), String> {
        // Other hosts never rely on a watchdog that stops when this host freezes, so there is nothing to
        // check.
        if !settings.runs_while_frozen {
            return Ok(());
        }
        watchdog::check_runs_while_frozen(&settings.device, settings.hosts_never_paused)
            .map_err(|error| error.to_string())?;
        self.verdict =
            self.reset_test.as_ref().map_or(TrialVerdict::NotTested, |test| test.verdict(settings));
        let device = settings.device.display();
        if self.disarm_error.is_some() || Path::new(HALF_STOPPED_MARKER).try_exists().unwrap_or(true) {
            return Err(format!(
                "{device} refused to stop, and may no longer be able to reset this host. Reboot the host"
            ));
        }
        match self.verdict {
            TrialVerdict::NotTested if settings.require_test => {
                Err(format!("{device} has not passed its test on this machine. {HOW_TO_TEST}"))
            }
            TrialVerdict::NotTested | TrialVerdict::Passed(_) | TrialVerdict::PassedOnlyShortTimeout(_) => {
                Ok(())
            }
            TrialVerdict::NeedsMarginSecs(margin) => Err(format!(
                "{device} reset this host too late in its test. Set `margin = \"{margin}s\"` under [watchdog], and run `palisade push`"
            )),
            TrialVerdict::Failed => Err(format!(
                "{device} has failed its test. Enable the watchdog in the firmware's settings, or use another one. {HOW_TO_TEST}"
            )),
        }
    }

    /// Returns the short timeout with which the device has passed its test, if it is still to be set.
    fn pending_short_timeout(&self) -> Option<Duration> {
        if self.short_timeout.is_some() || self.has_short_timeout_failed {
            return None;
        }
        match self.verdict {
            TrialVerdict::Passed(short_timeout) => short_timeout,
            TrialVerdict::PassedOnlyShortTimeout(short_timeout) => Some(short_timeout),
            TrialVerdict::NotTested | TrialVerdict::NeedsMarginSecs(_) | TrialVerdict::Failed => None,
        }
    }

    fn current_or_pending_short_timeout(&self) -> Option<Duration> {
        self.short_timeout.or(self.pending_short_timeout())
    }

    /// Returns the result of taking over the device from the previous process. Later calls return `None`.
    pub(super) fn take_adoption_report(&mut self) -> Option<EngineInput> {
        self.adoption_result.take().map(EngineInput::WatchdogArmed)
    }

    /// Opens the device and feeds it for the first time. The engine has just checked the quorum.
    pub(super) fn arm(&mut self, engine: &Engine) -> Option<EngineInput> {
        if self.settings != engine.cluster().watchdog {
            // The engine has already ordered a disarm for this change, and no longer assumes a short timeout.
            // That disarm may have failed, so try again.
            self.disarm();
            if self.device.is_some() {
                return Some(EngineInput::WatchdogArmed(Err(
                    "it cannot be stopped to change its settings".to_owned()
                )));
            }
            self.settings.clone_from(&engine.cluster().watchdog);
            self.verdict = TrialVerdict::NotTested;
            self.short_timeout = None;
            self.has_short_timeout_failed = false;
        }
        self.arm_with_current_settings(engine)
    }

    fn arm_with_current_settings(&mut self, engine: &Engine) -> Option<EngineInput> {
        let settings = self.settings.clone()?;
        if let Err(error) = self.check_reliability(&settings).and_then(|()| forbid_suspend()) {
            // Stop the device in case the previous process has left it running. Otherwise nothing would feed
            // it, and it would reset the host.
            self.disarm();
            return Some(EngineInput::WatchdogArmed(Err(error)));
        }
        // SAFE-4: stop retrying a failed disarm. Each retry feeds the device without checking the quorum,
        // which is unsafe once the other hosts rely on the watchdog again.
        self.disarm_error = None;
        if let TrialVerdict::PassedOnlyShortTimeout(short_timeout) = self.verdict {
            self.short_timeout = Some(short_timeout);
        }
        let path = &settings.device;
        let long_timeout = to_std(settings.timeout);
        let result = match (&self.device, self.short_timeout) {
            (_, Some(short_timeout)) => self.arm_with_short_timeout(path, short_timeout, engine),
            (Some(device), None) => device.rearm(long_timeout).map_err(|error| error.to_string()),
            (None, None) => self.arm_with_long_timeout(path, long_timeout).map_err(|error| error.to_string()),
        };
        if self.device.is_none() {
            allow_suspend();
        }
        Some(EngineInput::WatchdogArmed(result))
    }

    fn arm_with_long_timeout(
        &mut self,
        path: &Path,
        timeout: std::time::Duration,
    ) -> Result<(), WatchdogError> {
        let device = OpenWatchdog::start(path)?;
        if let Err(error) = device.set_up(timeout) {
            // Opening the device has started it, so it has to be stopped again.
            self.device = Some(device);
            self.disarm();
            return Err(error);
        }
        self.store_device(device);
        Ok(())
    }

    /// Arms the device with its short timeout. Opening the device and setting its timeout both feed it, so
    /// each step is allowed only before the feed deadline. The device is then fed explicitly, because only a
    /// write cancels an earlier "magic close" character (`V`). If that character stayed in effect, closing
    /// the device would stop the watchdog.
    fn arm_with_short_timeout(
        &mut self,
        path: &Path,
        timeout: Duration,
        engine: &Engine,
    ) -> Result<(), String> {
        let too_late = || "the agent stalled while it was starting the watchdog".to_owned();
        if self.device.is_none() {
            // Only one process can open the device. If the feeder has not released it yet, the engine will
            // order another attempt.
            self.kill_feeder();
            let device =
                self.feed_before_deadline(engine, || OpenWatchdog::start(path))?.ok_or_else(too_late)?;
            self.store_device(device);
        }
        let device = self.device.as_ref().ok_or_else(too_late)?;
        self.feed_before_deadline(engine, || device.set_timeout(to_std(timeout)))?.ok_or_else(too_late)?;
        self.feed_before_deadline(engine, || device.feed())?.ok_or_else(too_late)
    }

    /// Keeps the open device, and has systemd store it for the next agent process.
    fn store_device(&mut self, device: OpenWatchdog) {
        if let Err(error) = systemd::store_fd(device.as_fd(), STORED_FD_NAME) {
            tracing::warn!(%error, "cannot hand the watchdog to systemd, so a crash of the agent will reset this host");
        }
        self.device = Some(device);
    }

    /// Feeds the device. The engine has just checked the quorum.
    pub(super) fn feed(&mut self, engine: &Engine) -> Option<EngineInput> {
        let Some(device) = &self.device else { return self.arm_with_current_settings(engine) };
        let result = match self.short_timeout {
            Some(_) => self.feed_before_deadline(engine, || device.feed()).map(drop),
            None => {
                device.feed().map_err(|error| error.to_string()).and_then(|()| self.shorten_timeout(engine))
            }
        };
        if let Err(error) = result {
            return Some(EngineInput::WatchdogArmed(Err(error)));
        }
        if let Some(short_timeout) = self.short_timeout
            && !engine.is_watchdog_shortened()
        {
            return Some(EngineInput::WatchdogShortened(short_timeout));
        }
        None
    }

    /// Switches the device to its tested short timeout, if it has one and the feeder is running.
    fn shorten_timeout(&mut self, engine: &Engine) -> Result<(), String> {
        let (Some(device), Some(short_timeout)) = (&self.device, self.pending_short_timeout()) else {
            return Ok(());
        };
        let has_feeder = self.deadline_file.feeder_pid().is_some();
        // If the feeder is not running yet, only renew the feed deadline, so that the feeder finds a valid
        // deadline when it starts.
        let was_set = self.feed_before_deadline(engine, || {
            if has_feeder {
                device.set_timeout(to_std(short_timeout))?;
            }
            Ok(has_feeder)
        });
        match was_set {
            Ok(Some(true)) => {
                self.short_timeout = Some(short_timeout);
                // The feeder and the next agent process have to know the timeout before the engine advertises
                // the shorter bound.
                self.deadline_file.write(self.next_deadline(engine)).map_err(deadline_file_error)
            }
            Ok(Some(false) | None) => Ok(()),
            Err(error) => {
                // The engine will arm the device again, and it then keeps the long timeout.
                self.has_short_timeout_failed = true;
                Err(error)
            }
        }
    }

    /// SAFE-4: returns the time until which the device may be fed. This counts from the engine's last check
    /// of the quorum and not from now, so a delay in the agent cannot extend it.
    fn next_deadline(&self, engine: &Engine) -> FeedDeadline {
        let feed_window = match (&self.settings, self.current_or_pending_short_timeout()) {
            (Some(settings), Some(short_timeout)) => {
                settings.feed_window(short_timeout, &engine.cluster().timing)
            }
            // The settings are unknown, so use a window that is shorter than that of any valid configuration.
            (None, Some(short_timeout)) => Duration(short_timeout.0 / 2),
            (Some(_) | None, None) => Duration(0),
        };
        FeedDeadline { feed_until: engine.now().after(feed_window), short_timeout: self.short_timeout }
    }

    /// Renews the deadline, and runs `operation`, which may feed the device once. Returns `Ok(None)` without
    /// running it if the deadline has already passed, or if the feeder holds the lock on the deadline file.
    fn feed_before_deadline<T>(
        &self,
        engine: &Engine,
        operation: impl FnOnce() -> Result<T, WatchdogError>,
    ) -> Result<Option<T>, String> {
        let outcome = self
            .deadline_file
            .renew(self.next_deadline(engine), || EngineClock::new().now(), operation)
            .map_err(deadline_file_error)?;
        outcome.transpose().map_err(|error| error.to_string())
    }

    /// Returns a duplicate of the device's descriptor if a feeder should be started now.
    pub(super) fn fd_if_feeder_needed(&mut self, now: Time) -> Option<OwnedFd> {
        let device = self.device.as_ref()?;
        // The long timeout needs no feeder.
        self.current_or_pending_short_timeout()?;
        if self.deadline_file.feeder_pid().is_some() {
            self.feeder_requested_at = None;
            self.is_feeder_overdue = false;
            return None;
        }
        if let Some(requested_at) = self.feeder_requested_at
            && now < requested_at.after(FEEDER_RETRY_INTERVAL)
        {
            return None;
        }
        self.is_feeder_overdue = self.feeder_requested_at.is_some();
        self.feeder_requested_at = Some(now);
        device.as_fd().try_clone_to_owned().ok()
    }

    /// Returns the alarms about a running device.
    pub(super) fn alarms(&self) -> impl Iterator<Item = (AlarmCode, String)> {
        let failure = match &self.disarm_error {
            Some(error) => Some(format!(
                "{error}. The agent keeps feeding it, but it may still reset this host. Use another watchdog"
            )),
            None => self.feeder_alarm(),
        };
        let failed = failure.map(|message| (AlarmCode::WatchdogFailed, message));
        let untested = self.untested_alarm().map(|message| (AlarmCode::WatchdogUntested, message));
        failed.into_iter().chain(untested)
    }

    fn untested_alarm(&self) -> Option<String> {
        let settings = self.settings.as_ref()?;
        let is_relied_on = self.device.is_some() && settings.runs_while_frozen;
        if !is_relied_on || self.verdict != TrialVerdict::NotTested {
            return None;
        }
        Some(format!(
            "the other hosts rely on the watchdog of this host, but {} has not passed its test on this machine. {HOW_TO_TEST}",
            settings.device.display()
        ))
    }

    fn feeder_alarm(&self) -> Option<String> {
        if self.device.is_none() || !self.is_feeder_overdue {
            return None;
        }
        let consequence = match (self.short_timeout, self.pending_short_timeout()) {
            (Some(_), _) => "a restart of the agent may reset this host",
            (None, Some(_)) => "a failover has to wait for the long timeout",
            (None, None) => return None,
        };
        Some(format!(
            "the watchdog feeder failed to start, so {consequence}. See `journalctl -u palisade -u palisade-watchdog`"
        ))
    }

    /// Stops the device. The engine orders this when the host leaves the cluster, when an operator suspends
    /// fencing, or when the settings have changed.
    pub(super) fn disarm(&mut self) {
        let Some(device) = self.device.take() else {
            allow_suspend();
            return;
        };
        // The device is stopped by writing `V` and closing it, and any later feed would cancel the `V`. So
        // the feeder must be stopped first. Clearing the deadline stops a feeder that is just starting, and
        // SIGKILL stops a feeder that hangs.
        drop(self.deadline_file.write(FeedDeadline::NONE));
        self.kill_feeder();
        if let Err((device, error)) = device.disarm() {
            if self.disarm_error.is_none() {
                tracing::error!(%error, "the watchdog cannot be stopped, and may reset this host");
                if let Err(error) = std::fs::File::create(HALF_STOPPED_MARKER) {
                    tracing::error!(%error, "cannot create {HALF_STOPPED_MARKER}. Reboot this host before the agent restarts");
                }
            }
            self.device = Some(device);
            self.disarm_error = Some(error);
            return;
        }
        self.disarm_error = None;
        // If the marker cannot be removed, the next attempt to arm fails and raises an alarm.
        drop(PrivateFiles.remove(Path::new(HALF_STOPPED_MARKER)));
        allow_suspend();
        if let Err(error) = systemd::remove_stored_fd(STORED_FD_NAME) {
            tracing::warn!(%error, "cannot tell systemd that the watchdog was stopped");
        }
    }

    /// Repeats a failed [`Self::disarm`] when that is due. Must be called in each iteration of the run loop.
    ///
    /// Each attempt feeds the device. This is safe without a quorum, because no host relies on a watchdog
    /// that the engine has ordered disarmed.
    pub(super) fn retry_disarm(&mut self, now: Time) {
        if self.disarm_error.is_some() && now >= self.next_disarm_attempt {
            self.next_disarm_attempt = now.after(DISARM_RETRY_INTERVAL);
            self.disarm();
        }
    }

    fn kill_feeder(&self) {
        if let Some(pid) = self.deadline_file.feeder_pid() {
            // This fails if the feeder has just exited.
            let _ = kill(pid, Signal::SIGKILL);
        }
    }
}

fn forbid_suspend() -> Result<(), String> {
    std::fs::File::create(ARMED_MARKER).map(drop).map_err(|error| format!("{ARMED_MARKER}: {error}"))
}

fn allow_suspend() {
    if let Err(error) = PrivateFiles.remove(Path::new(ARMED_MARKER)) {
        tracing::warn!(%error, "cannot remove {ARMED_MARKER}, so this host cannot be suspended");
    }
}

fn deadline_file_error(error: std::io::Error) -> String {
    format!("{}: {error}", deadline::FILE)
}

fn to_std(duration: Duration) -> std::time::Duration {
    std::time::Duration::from_millis(duration.0)
}
