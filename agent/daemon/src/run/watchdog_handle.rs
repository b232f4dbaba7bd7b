//! The hardware watchdog as the loop holds it: armed, fed and disarmed at the engine's word only. A device is armed with the long time-out, and
//! gets a proven short one when its feeder runs. It keeps that until it is stopped, because the other hosts have heard the shorter bound.

use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use palisade_core::config::{self, Cluster};
use palisade_core::{Engine, Input};
use palisade_proto::{Duration, Time};

use super::clock::Clock;
use crate::systemd;
use crate::watchdog::deadline::{self, Deadline, DeadlineFile};
use crate::watchdog::{self, STORED_NAME, Trial, Watchdog, WatchdogError, feeder};

/// A feeder that has not started is asked for again after this time.
const FEEDER_RETRY: Duration = Duration::secs(10);

/// The configured watchdog, open or not.
pub(super) struct WatchdogHandle {
    configured: Option<config::Watchdog>,
    open: Option<Watchdog>,
    /// The result of taking over the descriptor of the previous process, to be reported once.
    adopted: Option<Result<(), String>>,
    deadline: DeadlineFile,
    /// The short time-out that the device has.
    short: Option<Duration>,
    /// The short time-out that it is still to get.
    proven: Option<Duration>,
    /// When a feeder was asked for that has not been seen since.
    feeder_asked: Option<Time>,
    /// Whether it had to be asked for again.
    is_feeder_overdue: bool,
}

impl WatchdogHandle {
    /// With the descriptor that systemd kept for us. `armed`: this life's earlier process had armed it.
    pub(super) fn new(cluster: &Cluster, stored: Option<OwnedFd>, armed: bool) -> Result<Self, String> {
        let unusable = |error| format!("{}: {error}", deadline::FILE);
        let deadline = DeadlineFile::open(Path::new(deadline::FILE)).map_err(unusable)?;
        let short = deadline.read().map_err(unusable)?.timeout;
        let stored = stored.or_else(|| feeder::device_of(deadline.feeder()?).ok());
        let configured = cluster.watchdog.clone();
        let proven = configured.as_ref().filter(|_| short.is_none()).and_then(Trial::proven);
        let (open, adopted) = match (&configured, stored) {
            (Some(configured), Some(fd)) => {
                let timeout = length(short.unwrap_or(configured.timeout));
                let (open, as_configured) = Watchdog::adopt(fd, &configured.device, timeout);
                let adopted = match as_configured.and(may_prove(configured)) {
                    Ok(()) => armed.then_some(Ok(())),
                    // Told first, so that no bound is advertised that the device does not keep; set right by the next `arm`.
                    Err(error) => Some(Err(error.to_string())),
                };
                (Some(open), adopted)
            }
            (None, Some(fd)) => {
                tracing::warn!(
                    "the watchdog still runs, but is no longer configured. It is stopped once this host has a quorum"
                );
                let name = Path::new("the watchdog kept by systemd");
                // It runs, whatever its state: the engine says when it may be stopped.
                (Some(Watchdog::adopt(fd, name, std::time::Duration::ZERO).0), Some(Ok(())))
            }
            // It may run unfed; it is opened again with the first feed, right after a check says quorate.
            (Some(_) | None, None) => (None, None),
        };
        Ok(Self {
            configured,
            open,
            adopted,
            deadline,
            short,
            proven,
            feeder_asked: None,
            is_feeder_overdue: false,
        })
    }

    /// The report to the engine about the descriptor of the previous process.
    pub(super) fn adopted(&mut self) -> Option<Input> {
        self.adopted.take().map(Input::Watchdog)
    }

    /// Opens and first feeds it: the engine has checked the quorum a moment ago.
    pub(super) fn arm(&mut self, engine: &Engine) -> Option<Input> {
        let configured = self.configured.clone()?;
        if let Err(error) = may_prove(&configured) {
            // One that the process before us had armed would bite.
            self.disarm();
            return Some(Input::Watchdog(Err(error.to_string())));
        }
        let (path, long) = (&configured.device, length(configured.timeout));
        let armed = match (&self.open, self.short) {
            (_, Some(short)) => self.arm_short(path, short, engine),
            (Some(open), None) => open.rearm(long).map_err(|error| error.to_string()),
            (None, None) => {
                Watchdog::open(path, long).map(|open| self.keep(open)).map_err(|error| error.to_string())
            }
        };
        Some(Input::Watchdog(armed))
    }

    /// Opening the device feeds it, and so does setting its time-out. Only the last step takes back an earlier `V`.
    fn arm_short(&mut self, path: &Path, short: Duration, engine: &Engine) -> Result<(), String> {
        let late = || "the agent was held up while it armed the watchdog".to_owned();
        if self.open.is_none() {
            // It has the device open. If that lasts a moment longer, the engine asks again.
            self.kill_feeder();
            let open = self.in_time(engine, || Watchdog::start(path))?.ok_or_else(late)?;
            self.keep(open);
        }
        let open = self.open.as_ref().ok_or_else(late)?;
        self.in_time(engine, || open.set_timeout(length(short)))?.ok_or_else(late)?;
        self.in_time(engine, || open.feed())?.ok_or_else(late)
    }

    fn keep(&mut self, open: Watchdog) {
        if let Err(error) = systemd::store(open.as_fd(), STORED_NAME) {
            tracing::warn!(%error, "cannot hand the watchdog to systemd, so a crash of the agent will reset this host");
        }
        self.open = Some(open);
    }

    /// Feeds it: the engine has checked the quorum a moment ago.
    pub(super) fn feed(&mut self, engine: &Engine) -> Option<Input> {
        let Some(open) = &self.open else { return self.arm(engine) };
        let fed = match self.short {
            Some(_) => self.in_time(engine, || open.feed()).map(drop),
            None => open.feed().map_err(|error| error.to_string()).and_then(|()| self.shorten(engine)),
        };
        match fed {
            Ok(()) => self.short.filter(|_| !engine.is_watchdog_shortened()).map(Input::WatchdogShortened),
            Err(why) => Some(Input::Watchdog(Err(why))),
        }
    }

    fn shorten(&mut self, engine: &Engine) -> Result<(), String> {
        let (Some(open), Some(short)) = (&self.open, self.proven) else { return Ok(()) };
        let has_feeder = self.deadline.feeder().is_some();
        let set = self.in_time(engine, || has_feeder.then(|| open.set_timeout(length(short))).transpose());
        // A device that refuses it is armed again with the long one.
        if set.inspect_err(|_| self.proven = None)?.flatten().is_some() {
            (self.short, self.proven) = (Some(short), None);
            // Before the engine announces the bound, the feeder and the next agent know the time-out.
            self.deadline
                .write(self.renewed(engine))
                .map_err(|error| format!("{}: {error}", deadline::FILE))?;
        }
        Ok(())
    }

    /// SAFE-4: the deadline counts from the engine's check of the quorum, however long ago that is.
    fn renewed(&self, engine: &Engine) -> Deadline {
        let short = self.configured.as_ref().zip(self.short.or(self.proven));
        let hold =
            short.map_or(Duration(0), |(watchdog, short)| watchdog.hold(short, &engine.cluster().timing));
        Deadline { until: engine.now().after(hold), timeout: self.short }
    }

    /// Renews the deadline, and takes a step that feeds the device once. `None`: that was not possible at this moment.
    fn in_time<T>(
        &self,
        engine: &Engine,
        feed: impl FnOnce() -> Result<T, WatchdogError>,
    ) -> Result<Option<T>, String> {
        let fed = self.deadline.renew(self.renewed(engine), || Clock::new().now(), feed);
        fed.map_err(|error| format!("{}: {error}", deadline::FILE))?
            .transpose()
            .map_err(|error| error.to_string())
    }

    /// The open device, if a feeder is to be started with it.
    pub(super) fn for_feeder(&mut self, now: Time) -> Option<OwnedFd> {
        let open = self.open.as_ref().filter(|_| self.short.or(self.proven).is_some())?;
        if self.deadline.feeder().is_some() {
            (self.feeder_asked, self.is_feeder_overdue) = (None, false);
            return None;
        }
        self.feeder_asked.is_none_or(|asked| now >= asked.after(FEEDER_RETRY)).then_some(())?;
        self.is_feeder_overdue = self.feeder_asked.replace(now).is_some();
        open.as_fd().try_clone_to_owned().ok()
    }

    /// What follows from a feeder that does not start.
    pub(super) fn alarm(&self) -> Option<String> {
        self.open.as_ref().filter(|_| self.is_feeder_overdue)?;
        let effect = match (self.short, self.proven) {
            (Some(_), _) => "a restart of the agent may reset this host",
            (None, Some(_)) => "a failover waits for the long timeout",
            (None, None) => return None,
        };
        Some(format!(
            "the feeder of the watchdog does not start, so {effect}. See `journalctl -u palisade -u palisade-watchdog`"
        ))
    }

    /// Stops it: this life leaves, or fencing is disarmed.
    pub(super) fn disarm(&mut self) {
        let Some(open) = self.open.take() else { return };
        // A later feed would take back the `V`. The first step ends a feeder that is just starting, and the second one a feeder that hangs.
        drop(self.deadline.write(Deadline::NONE));
        self.kill_feeder();
        if let Err((open, error)) = open.disarm() {
            tracing::error!(%error, "the watchdog cannot be stopped, and will reset this host");
            self.open = Some(open);
            return;
        }
        if let Err(error) = systemd::forget(STORED_NAME) {
            tracing::warn!(%error, "cannot tell systemd that the watchdog was stopped");
        }
    }

    fn kill_feeder(&self) {
        // It may have ended by itself.
        let _ = self.deadline.feeder().map(|feeder| kill(feeder, Signal::SIGKILL));
    }
}

/// SAFE-4: others take its host for dead once it must have bitten.
fn may_prove(watchdog: &config::Watchdog) -> Result<(), WatchdogError> {
    match watchdog.runs_while_frozen {
        true => watchdog::runs_while_frozen(&watchdog.device, watchdog.never_paused),
        false => Ok(()),
    }
}

fn length(time: Duration) -> std::time::Duration {
    std::time::Duration::from_millis(time.0)
}
