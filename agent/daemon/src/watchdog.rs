//! Controls the hardware watchdog, a timer that resets the host unless it is *fed* regularly.
//!
//! A host that loses quorum stops feeding its watchdog, so the other hosts know when it must have been reset,
//! and can then take over its workloads. The engine (the agent's decision logic) decides when to arm, feed
//! and disarm the device. This module only carries out those decisions, and refuses a device that it could
//! not stop again.
//!
//! Two properties of the kernel's API shape the code. Opening a device starts it, so as much as possible is
//! checked in sysfs beforehand. Setting the timeout also feeds the device, which a host without quorum must
//! not do. So a restarted agent does not change the settings of an inherited device until it knows that this
//! host has quorum.
//!
//! Tags such as SAFE-4 refer to the safety rules in `agent/ARCHITECTURE.md`.

pub(crate) mod deadline;
pub(crate) mod feeder;
mod inspection;
mod proof;
mod reset_test;
#[cfg(test)]
mod tests;
mod virtualization;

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

/// `WDIOF_MAGICCLOSE` from linux/watchdog.h: the driver stops the timer if `V` is written before the device
/// is closed.
const MAGIC_CLOSE: u32 = 0x0100;
/// The name under which systemd stores the device's descriptor while the agent restarts.
pub(crate) const STORED_FD_NAME: &str = "watchdog";

/// The reason why a watchdog cannot be used, or why an operation on it failed.
#[derive(Debug)]
pub enum WatchdogError {
    /// Another process has opened the device.
    InUse {
        /// The device.
        device: PathBuf,
    },
    /// The driver cannot be stopped by closing it.
    NoMagicClose {
        /// The device.
        device: PathBuf,
    },
    /// The driver was loaded with `nowayout`, so the device can never be stopped.
    NoWayOut {
        /// The device.
        device: PathBuf,
    },
    /// The driver's timeout differs from the configured one.
    TimeoutDiffers {
        /// The device.
        device: PathBuf,
        /// The configured timeout, in seconds.
        wanted_s: u32,
        /// The timeout that the driver reports, in seconds.
        found_s: u32,
    },
    /// The driver has a pretimeout that cannot be disabled, so it may stop the host early. For example,
    /// `hpwdt` has a pretimeout of 9 s by default.
    HasPretimeout {
        /// The device.
        device: PathBuf,
        /// How many seconds before the timeout the driver acts.
        pretimeout_s: u32,
    },
    /// According to the configuration, other hosts may assume that this watchdog resets the host, but the
    /// watchdog may fail to do so.
    UnusableAsProof {
        /// The device.
        device: PathBuf,
        /// An explanation, with advice on what to change.
        reason: &'static str,
    },
    /// A system call on the device failed.
    OperationFailed {
        /// The device.
        device: PathBuf,
        /// A description of the failure, which starts with "cannot".
        step: &'static str,
        /// The error from the kernel.
        source: io::Error,
    },
}

impl fmt::Display for WatchdogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InUse { device } => write!(
                f,
                "{}: another process is using this watchdog. If it is systemd, set RuntimeWatchdogSec=0 in /etc/systemd/system.conf and \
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
                "{}: the configured timeout is {wanted_s} s, but the driver uses {found_s} s. Configure a timeout that the driver supports",
                device.display()
            ),
            Self::HasPretimeout { device, pretimeout_s } => write!(
                f,
                "{}: its driver may stop the host {pretimeout_s} s before the timeout. Load it with pretimeout=0",
                device.display()
            ),
            Self::UnusableAsProof { device, reason } => write!(f, "{}: {reason}", device.display()),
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

/// The operations of an open watchdog device. Tests replace them with a fake.
pub trait WatchdogDevice {
    /// Returns the driver's `WDIOF_*` capability flags.
    fn options(&self) -> io::Result<u32>;
    /// Returns the timeout in seconds.
    fn timeout_s(&self) -> io::Result<u32>;
    /// Sets the timeout, which also feeds the device. Returns the value that the driver actually uses.
    fn set_timeout_s(&self, seconds: u32) -> io::Result<u32>;
    /// Returns how many seconds before the timeout the driver acts, or 0 if it has no pretimeout.
    fn pretimeout_s(&self) -> io::Result<u32>;
    /// Disables the pretimeout. This may also feed the device.
    fn clear_pretimeout(&self) -> io::Result<()>;
    /// Feeds the device.
    ///
    /// SAFE-4: an implementation must feed with a write, not with `WDIOC_KEEPALIVE`. After the magic
    /// character `V` has been written, closing the device stops the timer. The kernel remembers the `V` from
    /// an earlier disarm, and only another write clears it. If it stayed set, killing the agent would stop
    /// the watchdog instead of causing a reset (see `watchdog_write` and `watchdog_release` in the kernel).
    fn keep_alive(&self) -> io::Result<()>;
    /// Stops the timer immediately.
    fn disable(&self) -> io::Result<()>;
    /// Writes to the device.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;
}

/// A running watchdog, which resets the host unless it is fed.
#[derive(Debug)]
pub struct OpenWatchdog<D = KernelWatchdog> {
    device: D,
    path: PathBuf,
}

impl OpenWatchdog {
    /// Opens and starts the device, and sets its timeout, rounded down to whole seconds.
    ///
    /// This feeds the device, so the agent may call it only when it joins the cluster, or directly after it
    /// has checked its quorum. It must then store the descriptor with systemd immediately.
    pub fn open(path: &Path, timeout: Duration) -> Result<Self, WatchdogError> {
        OpenWatchdog::arm(Self::start(path)?.device, path, timeout)
    }

    /// Opens the device, which starts it with its previous timeout.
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

    /// Takes over a descriptor that the previous agent process opened, and checks whether the device has the
    /// configured settings. The device is not fed until [`Self::feed`] or [`Self::rearm`] is called.
    pub(crate) fn adopt(fd: OwnedFd, path: &Path, timeout: Duration) -> (Self, Result<(), WatchdogError>) {
        OpenWatchdog::take_over(KernelWatchdog(File::from(fd)), path, timeout)
    }

    /// Returns the descriptor, which the caller stores with systemd under [`STORED_FD_NAME`].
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
                // The device has been running since it was opened, so try to stop it again.
                if let Err((_, stop_error)) = watchdog.disarm() {
                    tracing::error!(and_then = %stop_error, "the hardware watchdog can be neither used nor stopped, and may reset this host");
                }
                Err(error)
            }
        }
    }

    /// Configures and feeds a device that has just been opened. The device keeps running after an error.
    pub(crate) fn set_up(&self, timeout: Duration) -> Result<(), WatchdogError> {
        // Setting the timeout would feed the device an extra time, so skip it if the settings are already
        // correct.
        if self.check_settings(timeout).is_err() {
            self.set_timeout(timeout)?;
        }
        self.feed()
    }

    /// Sets the timeout, which feeds once, and checks that the device can be relied on.
    pub(crate) fn set_timeout(&self, timeout: Duration) -> Result<(), WatchdogError> {
        self.check_options()?;
        let wanted_s = whole_seconds(timeout);
        let found_s = self
            .device
            .set_timeout_s(wanted_s)
            .map_err(self.operation_error("cannot set the watchdog's timeout"))?;
        self.check_timeout(wanted_s, found_s)?;

        // Clearing the pretimeout may feed the device again. That is safe, because such a device does not
        // count as armed yet, so no other host relies on its reset time.
        if let Err(pretimeout_error) = self.check_pretimeout() {
            self.device.clear_pretimeout().map_err(|_| pretimeout_error)?;
            self.check_pretimeout()?;
        }
        Ok(())
    }

    /// Wraps a running device, and checks its settings. The watchdog is returned even if they are wrong,
    /// because it is running and no other process can feed it.
    fn take_over(device: D, path: &Path, timeout: Duration) -> (Self, Result<(), WatchdogError>) {
        let watchdog = Self { device, path: path.to_owned() };
        let settings_check = watchdog.check_settings(timeout);
        (watchdog, settings_check)
    }

    fn check_settings(&self, timeout: Duration) -> Result<(), WatchdogError> {
        self.check_options()?;
        // Only read the timeout. Setting it would feed the device, possibly on a host without quorum.
        let found_s =
            self.device.timeout_s().map_err(self.operation_error("cannot read the watchdog's timeout"))?;
        self.check_timeout(whole_seconds(timeout), found_s)?;
        self.check_pretimeout()
    }

    /// Feeds a running device whose settings are wrong, and then sets its timeout. Call this only directly
    /// after checking that the host has quorum.
    ///
    /// The device is fed first, so that a driver that rejects the timeout does not reset a healthy host.
    pub(crate) fn rearm(&self, timeout: Duration) -> Result<(), WatchdogError> {
        self.feed()?;
        self.set_timeout(timeout)
    }

    fn check_options(&self) -> Result<(), WatchdogError> {
        let options =
            self.device.options().map_err(self.operation_error("cannot read the watchdog's options"))?;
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
        match self
            .device
            .pretimeout_s()
            .map_err(self.operation_error("cannot read the watchdog's pretimeout"))?
        {
            0 => Ok(()),
            pretimeout_s => Err(WatchdogError::HasPretimeout { device: self.path.clone(), pretimeout_s }),
        }
    }

    /// Feeds the device. Call this only directly after checking that the host has quorum.
    pub(crate) fn feed(&self) -> Result<(), WatchdogError> {
        self.device.keep_alive().map_err(self.operation_error("cannot feed the watchdog"))
    }

    /// Feeds the device once more and stops it. After an error, the device is still running, and is returned
    /// so that the caller can try again.
    pub fn disarm(mut self) -> Result<(), (Self, WatchdogError)> {
        // A magic close (writing `V` and then closing the device) takes effect only when the last descriptor
        // is closed, and a busy systemd may hold its copy for longer than the timeout. So the device is
        // disabled explicitly, and the magic close is the fallback for drivers that do not support that.
        let stopped = self.device.write(b"V").and_then(|()| match self.device.disable() {
            Err(error) if is_unsupported(&error) => Ok(()),
            result => result,
        });
        stopped.map_err(self.operation_error("cannot stop the watchdog")).map_err(|error| (self, error))
    }

    /// Returns a function that wraps an I/O error in [`WatchdogError::OperationFailed`].
    fn operation_error(&self, step: &'static str) -> impl FnOnce(io::Error) -> WatchdogError {
        let device = self.path.clone();
        move |source| WatchdogError::OperationFailed { device, step, source }
    }
}

/// Whether the driver does not implement an ioctl. The kernel's watchdog core and older drivers report this
/// with different errors.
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
struct RawWatchdogInfo {
    options: u32,
    firmware_version: u32,
    identity: [u8; 32],
}

mod ioctls {
    use nix::libc::c_int;
    nix::ioctl_read!(get_support, b'W', 0, super::RawWatchdogInfo);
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
        // SAFETY: the descriptor is open, and each of these ioctls reads or writes the one integer behind the
        // pointer.
        unsafe { ioctl(self.0.as_raw_fd(), &raw mut value) }?;
        u32::try_from(value).map_err(io::Error::other)
    }
}

impl WatchdogDevice for KernelWatchdog {
    fn options(&self) -> io::Result<u32> {
        let mut info = RawWatchdogInfo::default();
        // SAFETY: the descriptor is open, and `RawWatchdogInfo` has the layout that the kernel writes.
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
            result => result,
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
        let return_code = unsafe { ioctls::set_options(self.0.as_raw_fd(), &raw mut option) }?;
        // The `i6300esb` driver reports a failure with a positive return code instead of an errno.
        if return_code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EPERM)) }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }
}
