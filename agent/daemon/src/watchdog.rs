//! The hardware watchdog: opened, fed and disarmed when told to. When that may happen is the core's business; this module
//! never feeds on its own account, and it keeps away from a device that it could not stop again.
//!
//! Opening a watchdog device starts it, so what can be learnt without opening (the driver's options in sysfs) is checked
//! first. Setting a time-out feeds it, so an adopted device is only read.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::libc;

use inspection::{check_before_opening, sysfs_path};

pub use inspection::{WatchdogInfo, find_usable, list_watchdogs};
pub use proof::check_runs_while_frozen;
pub use reset_test::{ResetTiming, TrialVerdict, WatchdogTrial};

/// WDIOF_MAGICCLOSE of linux/watchdog.h: the driver stops on a `V` before close.
const MAGIC_CLOSE: u32 = 0x0100;
/// The name under which systemd keeps the device's descriptor for our next process.
pub(crate) const STORED_FD_NAME: &str = "watchdog";

/// Why the watchdog is not armed, or does not answer.
#[derive(Debug)]
pub enum WatchdogError {
    /// Another process has it.
    InUse {
        /// The device.
        device: PathBuf,
    },
    /// The driver cannot be stopped by closing it.
    NoMagicClose {
        /// The device.
        device: PathBuf,
    },
    /// The driver was told never to stop.
    NoWayOut {
        /// The device.
        device: PathBuf,
    },
    /// The driver runs with another time-out than configured.
    TimeoutDiffers {
        /// The device.
        device: PathBuf,
        /// As configured.
        wanted_s: u32,
        /// As the driver says.
        found_s: u32,
    },
    /// The driver acts before the time-out is over (`hpwdt` takes 9 s off), and that cannot be switched off.
    HasPretimeout {
        /// The device.
        device: PathBuf,
        /// So long before.
        pretimeout_s: u32,
    },
    /// It is to prove a death, and may leave its host alive.
    UnusableAsProof {
        /// The device.
        device: PathBuf,
        /// The reason, and the setting to write instead.
        reason: &'static str,
    },
    /// The device refuses a step.
    OperationFailed {
        /// The device.
        device: PathBuf,
        /// Which step failed: "cannot ...".
        step: &'static str,
        /// The kernel's answer.
        source: io::Error,
    },
}

impl fmt::Display for WatchdogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InUse { device } => write!(
                f,
                "{}: another process uses this watchdog. If it is systemd, set RuntimeWatchdogSec=0 in /etc/systemd/system.conf and \
                 reboot",
                device.display()
            ),
            Self::NoMagicClose { device } => write!(
                f,
                "{}: this watchdog cannot be stopped (no magic close), so a planned stop would reset the host. Use another watchdog",
                device.display()
            ),
            Self::NoWayOut { device } => write!(
                f,
                "{}: its driver is loaded with nowayout, so a planned stop would reset the host. Load it with nowayout=0",
                device.display()
            ),
            Self::TimeoutDiffers { device, wanted_s, found_s } => write!(
                f,
                "{}: the configured time-out is {wanted_s} s, but the driver uses {found_s} s. Configure a time-out that the driver supports",
                device.display()
            ),
            Self::HasPretimeout { device, pretimeout_s } => write!(
                f,
                "{}: its driver may stop the host {pretimeout_s} s before the time-out. Load it with pretimeout=0",
                device.display()
            ),
            Self::UnusableAsProof { device, reason: why } => write!(f, "{}: {why}", device.display()),
            Self::OperationFailed { device, step, source } => {
                write!(f, "{}: {step}: {source}", device.display())
            }
        }
    }
}

impl std::error::Error for WatchdogError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::OperationFailed { source, .. } => Some(source),
            Self::InUse { .. }
            | Self::NoMagicClose { .. }
            | Self::NoWayOut { .. }
            | Self::TimeoutDiffers { .. }
            | Self::UnusableAsProof { .. }
            | Self::HasPretimeout { .. } => None,
        }
    }
}

/// An open watchdog device.
pub trait WatchdogDevice {
    /// The driver's WDIOF options.
    fn options(&self) -> io::Result<u32>;
    /// The time-out in seconds.
    fn timeout_s(&self) -> io::Result<u32>;
    /// Sets the time-out, and feeds; returns what the driver made of it.
    fn set_timeout_s(&self, seconds: u32) -> io::Result<u32>;
    /// How many seconds before the time-out it acts already; 0 where it cannot.
    fn pretimeout_s(&self) -> io::Result<u32>;
    /// Switches that off, which may feed.
    fn clear_pretimeout(&self) -> io::Result<()>;
    /// Feeds. SAFE-4: it also takes back a `V`, which `WDIOC_KEEPALIVE` does not. The kernel remembers one that was written before the device
    /// was disabled, and would stop the device when a later agent is killed (`watchdog_write` and `watchdog_release`).
    fn keep_alive(&self) -> io::Result<()>;
    /// Stops it at once.
    fn disable(&self) -> io::Result<()>;
    /// Writes to the device.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;
}

/// An open watchdog: it runs, and resets the host unless it is fed.
#[derive(Debug)]
pub struct OpenWatchdog<D = KernelWatchdog> {
    device: D,
    path: PathBuf,
}

impl OpenWatchdog {
    /// Opens `path`, which starts it, and sets its time-out to whole seconds. Only right after a check says quorate, or at
    /// admission. Store its descriptor at once (`as_fd`).
    pub fn open(path: &Path, timeout: Duration) -> Result<Self, WatchdogError> {
        OpenWatchdog::arm(Self::start(path)?.device, path, timeout)
    }

    /// Opens `path`, which starts it with the time-out that it had last.
    pub(crate) fn start(path: &Path) -> Result<Self, WatchdogError> {
        check_before_opening(path, &sysfs_path(path))?;
        let mut options = OpenOptions::new();
        let file = options.write(true).custom_flags(libc::O_CLOEXEC).open(path).map_err(|source| {
            if source.raw_os_error() == Some(libc::EBUSY) {
                WatchdogError::InUse { device: path.to_owned() }
            } else {
                WatchdogError::OperationFailed {
                    device: path.to_owned(),
                    step: "cannot open the watchdog",
                    source,
                }
            }
        })?;
        Ok(Self { device: KernelWatchdog(file), path: path.to_owned() })
    }

    /// Takes over the descriptor that the process before us opened, and says whether it is as configured. It runs on unfed
    /// until [`Self::feed`] or [`Self::rearm`].
    pub(crate) fn adopt(fd: OwnedFd, path: &Path, timeout: Duration) -> (Self, Result<(), WatchdogError>) {
        OpenWatchdog::take_over(KernelWatchdog(File::from(fd)), path, timeout)
    }

    /// The descriptor, to be stored with systemd under [`STORED_FD_NAME`].
    pub(crate) fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.0.as_fd()
    }
}

impl<D: WatchdogDevice> OpenWatchdog<D> {
    fn arm(device: D, path: &Path, timeout: Duration) -> Result<Self, WatchdogError> {
        let watchdog = Self { device, path: path.to_owned() };
        match watchdog.set_up(timeout) {
            Ok(()) => Ok(watchdog),
            Err(error) => {
                // It runs since it was opened: a device that is refused is stopped, as far as it can be.
                match watchdog.disarm() {
                    Ok(()) => Err(error),
                    Err((_, and_then)) => {
                        tracing::error!(%and_then, "the hardware watchdog can be neither used nor stopped, and may reset this host");
                        Err(error)
                    }
                }
            }
        }
    }

    /// Gives a device that was just opened its time-out, and feeds it. After an error it still runs.
    pub(crate) fn set_up(&self, timeout: Duration) -> Result<(), WatchdogError> {
        // Setting a time-out that is right would only be one more feed after the check of the quorum.
        self.check_settings(timeout).or_else(|_| self.set_timeout(timeout))?;
        self.feed()
    }

    /// Sets the time-out, which feeds once, and checks that the device can be relied on.
    pub(crate) fn set_timeout(&self, timeout: Duration) -> Result<(), WatchdogError> {
        self.check_options()?;
        let wanted_s = whole_seconds(timeout);
        let found_s =
            self.device.set_timeout_s(wanted_s).map_err(self.at("cannot set the watchdog's time-out"))?;
        self.check_timeout(wanted_s, found_s)?;
        // A device with a pretimeout is not armed yet, so no bound counts this second feed.
        self.check_pretimeout().or_else(|early| {
            self.device.clear_pretimeout().map_err(|_| early)?;
            self.check_pretimeout()
        })
    }

    /// Kept whatever the check says: it runs, and nobody but its holder can feed it.
    fn take_over(device: D, path: &Path, timeout: Duration) -> (Self, Result<(), WatchdogError>) {
        let watchdog = Self { device, path: path.to_owned() };
        let checked = watchdog.check_settings(timeout);
        (watchdog, checked)
    }

    fn check_settings(&self, timeout: Duration) -> Result<(), WatchdogError> {
        self.check_options()?;
        // Read, never set: setting feeds, and this process does not know yet that it is quorate.
        let found_s = self.device.timeout_s().map_err(self.at("cannot read the watchdog's time-out"))?;
        self.check_timeout(whole_seconds(timeout), found_s)?;
        self.check_pretimeout()
    }

    /// Feeds a device that is open but not armed as configured, then sets its time-out. Only right after a check says quorate. On
    /// an error it may have been fed all the same: a driver that cannot do the time-out must not reset a healthy host.
    pub(crate) fn rearm(&self, timeout: Duration) -> Result<(), WatchdogError> {
        self.feed()?;
        self.set_timeout(timeout)
    }

    fn check_options(&self) -> Result<(), WatchdogError> {
        let options = self.device.options().map_err(self.at("cannot read the watchdog's options"))?;
        if options & MAGIC_CLOSE == 0 {
            return Err(WatchdogError::NoMagicClose { device: self.path.clone() });
        }
        Ok(())
    }

    fn check_timeout(&self, wanted_s: u32, found_s: u32) -> Result<(), WatchdogError> {
        if found_s != wanted_s {
            return Err(WatchdogError::TimeoutDiffers { device: self.path.clone(), wanted_s, found_s });
        }
        Ok(())
    }

    fn check_pretimeout(&self) -> Result<(), WatchdogError> {
        match self.device.pretimeout_s().map_err(self.at("cannot read the watchdog's pretimeout"))? {
            0 => Ok(()),
            pretimeout_s => Err(WatchdogError::HasPretimeout { device: self.path.clone(), pretimeout_s }),
        }
    }

    /// Feeds it. Only right after a check says quorate.
    pub(crate) fn feed(&self) -> Result<(), WatchdogError> {
        self.device.keep_alive().map_err(self.at("cannot feed the watchdog"))
    }

    /// Feeds it, and stops it. On an error it still runs, and comes back to be tried again.
    pub fn disarm(mut self) -> Result<(), (Self, WatchdogError)> {
        // The magic close waits for the last descriptor, which a busy systemd may keep for longer than the time-out. It remains for a driver
        // that does not know the request to stop.
        let stopped = self.device.write(b"V").and_then(|()| match self.device.disable() {
            Err(error) if is_unsupported(&error) => Ok(()),
            answer => answer,
        });
        stopped.map_err(self.at("cannot stop the watchdog")).map_err(|error| (self, error))
    }

    fn at(&self, step: &'static str) -> impl FnOnce(io::Error) -> WatchdogError {
        let device = self.path.clone();
        move |source| WatchdogError::OperationFailed { device, step, source }
    }
}

/// The answers of the watchdog core and of other drivers to a request that the device does not have.
fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOTTY))
}

fn whole_seconds(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX)
}

/// From linux/watchdog.h.
const WDIOS_DISABLECARD: libc::c_int = 1;

/// A device of the kernel's watchdog API.
#[derive(Debug)]
pub struct KernelWatchdog(File);

/// `struct watchdog_info` of linux/watchdog.h.
#[repr(C)]
#[derive(Default)]
struct Info {
    options: u32,
    firmware_version: u32,
    identity: [u8; 32],
}

mod ioctls {
    use nix::libc::c_int;
    nix::ioctl_read!(get_support, b'W', 0, super::Info);
    nix::ioctl_read!(set_options, b'W', 4, c_int);
    nix::ioctl_readwrite!(set_timeout, b'W', 6, c_int);
    nix::ioctl_read!(get_timeout, b'W', 7, c_int);
    nix::ioctl_readwrite!(set_pretimeout, b'W', 8, c_int);
    nix::ioctl_read!(get_pretimeout, b'W', 9, c_int);
}

impl KernelWatchdog {
    /// Runs one of the ioctls that pass one integer.
    fn integer_ioctl(
        &self,
        value: u32,
        ioctl: unsafe fn(libc::c_int, *mut libc::c_int) -> nix::Result<libc::c_int>,
    ) -> io::Result<u32> {
        let mut value = libc::c_int::try_from(value).map_err(io::Error::other)?;
        // SAFETY: the descriptor is open, and each of these ioctls reads or writes the one integer behind the pointer.
        unsafe { ioctl(self.0.as_raw_fd(), &raw mut value) }?;
        u32::try_from(value).map_err(io::Error::other)
    }
}

impl WatchdogDevice for KernelWatchdog {
    fn options(&self) -> io::Result<u32> {
        let mut info = Info::default();
        // SAFETY: the descriptor is open, and the kernel fills one watchdog_info, whose layout `Info` has.
        unsafe { ioctls::get_support(self.0.as_raw_fd(), &raw mut info) }?;
        Ok(info.options)
    }

    fn timeout_s(&self) -> io::Result<u32> {
        self.integer_ioctl(0, ioctls::get_timeout)
    }

    fn set_timeout_s(&self, seconds: u32) -> io::Result<u32> {
        self.integer_ioctl(seconds, ioctls::set_timeout)
    }

    fn pretimeout_s(&self) -> io::Result<u32> {
        match self.integer_ioctl(0, ioctls::get_pretimeout) {
            Err(error) if is_unsupported(&error) => Ok(0),
            answer => answer,
        }
    }

    fn clear_pretimeout(&self) -> io::Result<()> {
        self.integer_ioctl(0, ioctls::set_pretimeout).map(drop)
    }

    fn keep_alive(&self) -> io::Result<()> {
        (&self.0).write_all(&[0])
    }

    fn disable(&self) -> io::Result<()> {
        let mut option = WDIOS_DISABLECARD;
        // SAFETY: the descriptor is open, and the ioctl reads the one integer behind the pointer.
        let answer = unsafe { ioctls::set_options(self.0.as_raw_fd(), &raw mut option) }?;
        // `i6300esb` refuses with a positive number, which the kernel passes on.
        if answer == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EPERM)) }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }
}

pub(crate) mod deadline;
pub(crate) mod feeder;
mod inspection;
mod proof;
mod reset_test;
#[cfg(test)]
mod tests;
mod virtualization;
