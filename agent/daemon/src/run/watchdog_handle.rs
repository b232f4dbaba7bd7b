//! The hardware watchdog as the loop holds it: armed, fed and disarmed at the engine's word only.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_core::{Input, config};

use crate::systemd;
use crate::watchdog::{self, STORED_NAME, Watchdog, WatchdogError};

/// The configured watchdog, open or not.
pub(super) struct WatchdogHandle {
    device: Option<(PathBuf, Duration)>,
    /// The configuration says that its silence proves a death; and whether that holds in a virtual machine.
    proves: Option<bool>,
    open: Option<Watchdog>,
    /// The result of taking over the descriptor of the previous process, to be reported once.
    adopted: Option<Result<(), String>>,
}

impl WatchdogHandle {
    /// With the descriptor that systemd kept for us. `armed`: this life's earlier process had armed it.
    pub(super) fn new(configured: Option<&config::Watchdog>, stored: Option<OwnedFd>, armed: bool) -> Self {
        let device =
            configured.map(|watchdog| (watchdog.device.clone(), Duration::from_millis(watchdog.timeout.0)));
        let proves =
            configured.filter(|watchdog| watchdog.runs_while_frozen).map(|watchdog| watchdog.never_paused);
        let mut handle = Self { device, proves, open: None, adopted: None };
        match (&handle.device, stored) {
            (Some((path, timeout)), Some(fd)) => {
                let (open, as_configured) = Watchdog::adopt(fd, path, *timeout);
                let as_configured = as_configured.and(handle.may_prove(path));
                handle.open = Some(open);
                handle.adopted = match as_configured {
                    Ok(()) => armed.then_some(Ok(())),
                    // Told first, so that no bound is advertised that the device does not keep; set right by the next `arm`.
                    Err(error) => Some(Err(error.to_string())),
                };
            }
            // It may run unfed; it is opened again with the first feed, right after a check says quorate.
            (Some(_), None) => {}
            (None, Some(fd)) => {
                tracing::warn!(
                    "the watchdog still runs, but is no longer configured. It is stopped once this host has a quorum"
                );
                let (open, _) =
                    Watchdog::adopt(fd, Path::new("the watchdog kept by systemd"), Duration::ZERO);
                handle.open = Some(open);
                // It runs, whatever its state: the engine says when it may be stopped.
                handle.adopted = Some(Ok(()));
            }
            (None, None) => {}
        }
        handle
    }

    /// The report to the engine about the descriptor of the previous process.
    pub(super) fn adopted(&mut self) -> Option<Input> {
        self.adopted.take().map(Input::Watchdog)
    }

    /// Opens and first feeds it: the quorum was checked a moment ago.
    pub(super) fn arm(&mut self) -> Option<Input> {
        if let Err(error) = self.may_prove(&self.device.as_ref()?.0) {
            // One that the process before us had armed would bite.
            self.disarm();
            return Some(Input::Watchdog(Err(error.to_string())));
        }
        let (path, timeout) = self.device.as_ref()?;
        let armed = match &self.open {
            Some(open) => open.rearm(*timeout).map_err(|error| error.to_string()),
            None => match Watchdog::open(path, *timeout) {
                Ok(open) => {
                    if let Err(error) = systemd::store(open.as_fd(), STORED_NAME) {
                        tracing::warn!(%error, "cannot hand the watchdog to systemd, so a crash of the agent will reset this host");
                    }
                    self.open = Some(open);
                    Ok(())
                }
                Err(error) => Err(error.to_string()),
            },
        };
        Some(Input::Watchdog(armed))
    }

    /// SAFE-4: others take its host for dead once it must have bitten.
    fn may_prove(&self, path: &Path) -> Result<(), WatchdogError> {
        self.proves.map_or(Ok(()), |never_paused| watchdog::runs_while_frozen(path, never_paused))
    }

    /// Feeds it: the quorum was checked a moment ago.
    pub(super) fn feed(&mut self) -> Option<Input> {
        match &self.open {
            Some(open) => match open.feed() {
                Ok(()) => None,
                Err(error) => Some(Input::Watchdog(Err(error.to_string()))),
            },
            None => self.arm(),
        }
    }

    /// Stops it by magic close: this life leaves.
    pub(super) fn disarm(&mut self) {
        let Some(open) = self.open.take() else { return };
        match open.disarm() {
            Ok(()) => {
                if let Err(error) = systemd::forget(STORED_NAME) {
                    tracing::warn!(%error, "cannot tell systemd that the watchdog was stopped");
                }
            }
            Err((open, error)) => {
                tracing::error!(%error, "the watchdog cannot be stopped, and will reset this host");
                self.open = Some(open);
            }
        }
    }
}
