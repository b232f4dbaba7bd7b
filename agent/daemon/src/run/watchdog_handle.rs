//! The hardware watchdog as the loop holds it: armed, fed and disarmed at the engine's word only. A device is armed with the long time-out, and
//! gets a proven short one when its feeder runs. It keeps that until it is stopped, because the other hosts have heard the shorter bound.
//! A device that has failed its test is not armed as a proof.

use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use palisade_config::Cluster;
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

/// A feeder that has not started is asked for again after this time.
const FEEDER_RETRY: Duration = Duration::secs(10);
/// A quarter of the shortest time-out of a device, because each try to stop it also feeds it.
const STOP_RETRY: Duration = Duration::ms(250);

/// SAFE-4: a suspend stops the watchdog. systemd refuses it while this file exists (`systemd/palisade.sleep`).
const ARMED: &str = "/run/palisade/watchdog-is-armed";
/// SAFE-4: this file exists from a refused stop until one succeeds. `iTCO_wdt` switches the reset off before it refuses, and the kernel
/// does not start a device again that it takes for running.
const HALF_STOPPED: &str = "/run/palisade/watchdog-is-half-stopped";

const HOW_TO_TEST: &str =
    "Run `systemctl stop palisade`, then `palisade check watchdog`, which resets this host";

/// The configured watchdog, open or not.
pub(super) struct WatchdogHandle {
    /// The settings with which the device runs. They follow the configuration only while it is stopped.
    configured: Option<palisade_config::WatchdogSettings>,
    /// It cannot change while an agent runs.
    trial: Option<WatchdogTrial>,
    /// What that trial said when the device was armed.
    tested: TrialVerdict,
    open: Option<OpenWatchdog>,
    /// The result of taking over the descriptor of the previous process, to be reported once.
    adopted: Option<Result<(), String>>,
    deadline: DeadlineFile,
    /// The short time-out that the device has.
    short: Option<Duration>,
    /// It has refused the short time-out of its test.
    refuses_short: bool,
    /// When a feeder was asked for that has not been seen since.
    feeder_asked: Option<Time>,
    /// Whether it had to be asked for again.
    is_feeder_overdue: bool,
    /// Why it still runs, although the engine has had it stopped.
    refused_stop: Option<WatchdogError>,
    next_stop: Time,
}

impl WatchdogHandle {
    /// With the descriptor that systemd kept for us. The device runs as the configuration `before` this process says, and `saved` learns
    /// whether those settings are outdated.
    pub(super) fn new(
        before: &Cluster,
        cluster: &Cluster,
        stored: Option<OwnedFd>,
        saved: &mut PersistedState,
    ) -> Result<Self, String> {
        let unusable = |error| format!("{}: {error}", deadline::FILE);
        let deadline = DeadlineFile::open(Path::new(deadline::FILE)).map_err(unusable)?;
        let short = deadline.read().map_err(unusable)?.short_timeout;
        let stored = stored.or_else(|| feeder::duplicate_feeder_device(deadline.feeder_pid()?).ok());
        // They are unknown if the previous process has ended during a change.
        let configured = before.watchdog.clone().filter(|_| !saved.watchdog_outdated);
        saved.watchdog_outdated |=
            configured != cluster.watchdog || (configured.is_none() && stored.is_some());
        let mut handle = Self {
            configured,
            trial: WatchdogTrial::load_last(),
            tested: TrialVerdict::NotTested,
            open: None,
            adopted: None,
            deadline,
            short,
            refuses_short: false,
            feeder_asked: None,
            is_feeder_overdue: false,
            refused_stop: None,
            next_stop: Time(0),
        };
        handle.adopted = handle.adopt(stored, saved.watchdog_armed && !saved.watchdog_outdated);
        Ok(handle)
    }

    /// An error is told first, so that no bound is advertised that the device does not keep. The next `arm` sets it right.
    fn adopt(&mut self, stored: Option<OwnedFd>, armed: bool) -> Option<Result<(), String>> {
        let Some(configured) = self.configured.clone() else {
            // It runs, whatever its state: the engine says when it may be stopped.
            let name = Path::new("the watchdog of the previous agent");
            self.open = Some(OpenWatchdog::adopt(stored?, name, std::time::Duration::ZERO).0);
            return None;
        };
        let may_prove = self.may_prove(&configured);
        let Some(stored) = stored else {
            // It may run unfed; it is opened again with the first feed, right after a check says quorate.
            return Some(may_prove).filter(|may_prove| armed && may_prove.is_err());
        };
        let timeout = length(self.short.unwrap_or(configured.timeout));
        let (open, as_configured) = OpenWatchdog::adopt(stored, &configured.device, timeout);
        self.open = Some(open);
        let checked = as_configured.map_err(|error| error.to_string()).and(may_prove).and(forbid_sleep());
        Some(checked).filter(|checked| armed || checked.is_err())
    }

    /// SAFE-4: others take its host for dead once it must have bitten. Its driver may have been loaded only now.
    fn may_prove(&mut self, watchdog: &palisade_config::WatchdogSettings) -> Result<(), String> {
        if !watchdog.runs_while_frozen {
            return Ok(());
        }
        watchdog::check_runs_while_frozen(&watchdog.device, watchdog.hosts_never_paused)
            .map_err(|error| error.to_string())?;
        self.tested = self.trial.as_ref().map_or(TrialVerdict::NotTested, |trial| trial.verdict(watchdog));
        let device = watchdog.device.display();
        if self.refused_stop.is_some() || Path::new(HALF_STOPPED).try_exists().unwrap_or(true) {
            return Err(format!(
                "{device} has refused to stop, and may no longer reset this host. Reboot the host"
            ));
        }
        match self.tested {
            TrialVerdict::NotTested if watchdog.require_test => {
                Err(format!("{device} has not passed its test on this machine. {HOW_TO_TEST}"))
            }
            TrialVerdict::NotTested | TrialVerdict::Passed(_) | TrialVerdict::PassedOnlyShortTimeout(_) => {
                Ok(())
            }
            TrialVerdict::NeedsMarginSecs(margin) => Err(format!(
                "{device} has reset this host too late in its test. Write `margin = \"{margin}s\"` under [watchdog], and run `palisade push`"
            )),
            TrialVerdict::Failed => Err(format!(
                "{device} has failed its test. Enable the watchdog in the firmware's settings, or use another one. {HOW_TO_TEST}"
            )),
        }
    }

    /// The short time-out that the device is still to get.
    fn proven(&self) -> Option<Duration> {
        let short = match self.tested {
            TrialVerdict::Passed(short) => short,
            TrialVerdict::PassedOnlyShortTimeout(short) => Some(short),
            TrialVerdict::NotTested | TrialVerdict::NeedsMarginSecs(_) | TrialVerdict::Failed => None,
        };
        short.filter(|_| self.short.is_none() && !self.refuses_short)
    }

    /// The report to the engine about the descriptor of the previous process.
    pub(super) fn adoption_report(&mut self) -> Option<EngineInput> {
        self.adopted.take().map(EngineInput::WatchdogArmed)
    }

    /// Opens and first feeds it: the engine has checked the quorum a moment ago.
    pub(super) fn arm(&mut self, engine: &Engine) -> Option<EngineInput> {
        if self.configured != engine.cluster().watchdog {
            // The engine has had it stopped, and has forgotten its short time-out.
            self.disarm();
            if self.open.is_some() {
                return Some(EngineInput::WatchdogArmed(Err(
                    "it cannot be stopped to change its settings".to_owned()
                )));
            }
            self.configured.clone_from(&engine.cluster().watchdog);
            self.tested = TrialVerdict::NotTested;
            self.short = None;
            self.refuses_short = false;
        }
        self.start(engine)
    }

    fn start(&mut self, engine: &Engine) -> Option<EngineInput> {
        let configured = self.configured.clone()?;
        if let Err(why) = self.may_prove(&configured).and_then(|()| forbid_sleep()) {
            // One that the process before us had armed would bite.
            self.disarm();
            return Some(EngineInput::WatchdogArmed(Err(why)));
        }
        // SAFE-4: from now on, only the engine has it fed.
        self.refused_stop = None;
        if let TrialVerdict::PassedOnlyShortTimeout(short) = self.tested {
            self.short = Some(short);
        }
        let (path, long) = (&configured.device, length(configured.timeout));
        let armed = match (&self.open, self.short) {
            (_, Some(short)) => self.arm_short(path, short, engine),
            (Some(open), None) => open.rearm(long).map_err(|error| error.to_string()),
            (None, None) => self.arm_long(path, long).map_err(|error| error.to_string()),
        };
        if self.open.is_none() {
            allow_sleep();
        }
        Some(EngineInput::WatchdogArmed(armed))
    }

    /// Opening the device starts it, so one that cannot be used is stopped again.
    fn arm_long(&mut self, path: &Path, long: std::time::Duration) -> Result<(), WatchdogError> {
        let open = OpenWatchdog::start(path)?;
        if let Err(error) = open.set_up(long) {
            self.open = Some(open);
            self.disarm();
            return Err(error);
        }
        self.keep(open);
        Ok(())
    }

    /// Opening the device feeds it, and so does setting its time-out. Only the last step takes back an earlier `V`.
    fn arm_short(&mut self, path: &Path, short: Duration, engine: &Engine) -> Result<(), String> {
        let late = || "the agent was held up while it armed the watchdog".to_owned();
        if self.open.is_none() {
            // It has the device open. If that lasts a moment longer, the engine asks again.
            self.kill_feeder();
            let open = self.in_time(engine, || OpenWatchdog::start(path))?.ok_or_else(late)?;
            self.keep(open);
        }
        let open = self.open.as_ref().ok_or_else(late)?;
        self.in_time(engine, || open.set_timeout(length(short)))?.ok_or_else(late)?;
        self.in_time(engine, || open.feed())?.ok_or_else(late)
    }

    fn keep(&mut self, open: OpenWatchdog) {
        if let Err(error) = systemd::store_fd(open.as_fd(), STORED_FD_NAME) {
            tracing::warn!(%error, "cannot hand the watchdog to systemd, so a crash of the agent will reset this host");
        }
        self.open = Some(open);
    }

    /// Feeds it: the engine has checked the quorum a moment ago.
    pub(super) fn feed(&mut self, engine: &Engine) -> Option<EngineInput> {
        let Some(open) = &self.open else { return self.start(engine) };
        let fed = match self.short {
            Some(_) => self.in_time(engine, || open.feed()).map(drop),
            None => open.feed().map_err(|error| error.to_string()).and_then(|()| self.shorten(engine)),
        };
        match fed {
            Ok(()) => {
                self.short.filter(|_| !engine.is_watchdog_shortened()).map(EngineInput::WatchdogShortened)
            }
            Err(why) => Some(EngineInput::WatchdogArmed(Err(why))),
        }
    }

    fn shorten(&mut self, engine: &Engine) -> Result<(), String> {
        let (Some(open), Some(short)) = (&self.open, self.proven()) else { return Ok(()) };
        let has_feeder = self.deadline.feeder_pid().is_some();
        let set = self.in_time(engine, || has_feeder.then(|| open.set_timeout(length(short))).transpose());
        // A device that refuses it is armed again with the long one.
        if set.inspect_err(|_| self.refuses_short = true)?.flatten().is_some() {
            self.short = Some(short);
            // Before the engine announces the bound, the feeder and the next agent know the time-out.
            self.deadline
                .write(self.renewed(engine))
                .map_err(|error| format!("{}: {error}", deadline::FILE))?;
        }
        Ok(())
    }

    /// SAFE-4: the deadline counts from the engine's check of the quorum, however long ago that is.
    fn renewed(&self, engine: &Engine) -> FeedDeadline {
        let hold = match (&self.configured, self.short.or(self.proven())) {
            (Some(watchdog), Some(short)) => watchdog.feed_window(short, &engine.cluster().timing),
            // Whatever its settings were, their hold is longer.
            (None, Some(short)) => Duration(short.0 / 2),
            (Some(_) | None, None) => Duration(0),
        };
        FeedDeadline { feed_until: engine.now().after(hold), short_timeout: self.short }
    }

    /// Renews the deadline, and takes a step that feeds the device once. `None`: that was not possible at this moment.
    fn in_time<T>(
        &self,
        engine: &Engine,
        feed: impl FnOnce() -> Result<T, WatchdogError>,
    ) -> Result<Option<T>, String> {
        let fed = self.deadline.renew(self.renewed(engine), || EngineClock::new().now(), feed);
        fed.map_err(|error| format!("{}: {error}", deadline::FILE))?
            .transpose()
            .map_err(|error| error.to_string())
    }

    /// The open device, if a feeder is to be started with it.
    pub(super) fn fd_for_feeder(&mut self, now: Time) -> Option<OwnedFd> {
        let open = self.open.as_ref().filter(|_| self.short.or(self.proven()).is_some())?;
        if self.deadline.feeder_pid().is_some() {
            (self.feeder_asked, self.is_feeder_overdue) = (None, false);
            return None;
        }
        self.feeder_asked.is_none_or(|asked| now >= asked.after(FEEDER_RETRY)).then_some(())?;
        self.is_feeder_overdue = self.feeder_asked.replace(now).is_some();
        open.as_fd().try_clone_to_owned().ok()
    }

    /// The alarms about a device that runs.
    pub(super) fn alarms(&self) -> impl Iterator<Item = (AlarmCode, String)> {
        let refused = self.refused_stop.as_ref().map(|error| {
            format!("{error}. The agent goes on feeding it, but it may still reset this host. Use another watchdog")
        });
        let failed = refused.or_else(|| self.feeder_alarm()).map(|what| (AlarmCode::WatchdogFailed, what));
        failed.into_iter().chain(self.test_alarm().map(|what| (AlarmCode::WatchdogUntested, what)))
    }

    fn test_alarm(&self) -> Option<String> {
        let watchdog = self.configured.as_ref()?;
        (self.open.is_some() && watchdog.runs_while_frozen && self.tested == TrialVerdict::NotTested).then(|| {
            format!(
                "the other hosts rely on the watchdog of this host, but {} has not passed its test on this machine. {HOW_TO_TEST}",
                watchdog.device.display()
            )
        })
    }

    /// What follows from a feeder that does not start.
    fn feeder_alarm(&self) -> Option<String> {
        self.open.as_ref().filter(|_| self.is_feeder_overdue)?;
        let effect = match (self.short, self.proven()) {
            (Some(_), _) => "a restart of the agent may reset this host",
            (None, Some(_)) => "a failover waits for the long timeout",
            (None, None) => return None,
        };
        Some(format!(
            "the feeder of the watchdog does not start, so {effect}. See `journalctl -u palisade -u palisade-watchdog`"
        ))
    }

    /// Stops it: this life leaves, fencing is disarmed, or its settings have changed.
    pub(super) fn disarm(&mut self) {
        let Some(open) = self.open.take() else { return allow_sleep() };
        // A later feed would take back the `V`. The first step ends a feeder that is just starting, and the second one a feeder that hangs.
        drop(self.deadline.write(FeedDeadline::NONE));
        self.kill_feeder();
        if let Err((open, error)) = open.disarm() {
            if self.refused_stop.is_none() {
                tracing::error!(%error, "the watchdog cannot be stopped, and may reset this host");
                if let Err(error) = std::fs::File::create(HALF_STOPPED) {
                    tracing::error!(%error, "cannot create {HALF_STOPPED}. Reboot this host before the agent restarts");
                }
            }
            (self.open, self.refused_stop) = (Some(open), Some(error));
            return;
        }
        self.refused_stop = None;
        // If the file stays, so does the alarm.
        drop(PrivateFiles.remove(Path::new(HALF_STOPPED)));
        allow_sleep();
        if let Err(error) = systemd::remove_stored_fd(STORED_FD_NAME) {
            tracing::warn!(%error, "cannot tell systemd that the watchdog was stopped");
        }
    }

    /// Call it in each turn. No host relies on a device that the engine has had stopped, so it may be fed without a quorum.
    pub(super) fn retry_disarm(&mut self, now: Time) {
        if self.refused_stop.is_some() && now >= self.next_stop {
            self.next_stop = now.after(STOP_RETRY);
            self.disarm();
        }
    }

    fn kill_feeder(&self) {
        // It may have ended by itself.
        let _ = self.deadline.feeder_pid().map(|feeder| kill(feeder, Signal::SIGKILL));
    }
}

fn forbid_sleep() -> Result<(), String> {
    std::fs::File::create(ARMED).map(drop).map_err(|error| format!("{ARMED}: {error}"))
}

fn allow_sleep() {
    if let Err(error) = PrivateFiles.remove(Path::new(ARMED)) {
        tracing::warn!(%error, "cannot remove {ARMED}, so this host cannot be suspended");
    }
}

fn length(time: Duration) -> std::time::Duration {
    std::time::Duration::from_millis(time.0)
}
