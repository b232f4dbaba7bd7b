//! Decides whether the other hosts may rely on a watchdog to reset this host.
//!
//! SAFE-4: with the setting `runs_while_frozen = true`, the other hosts take over this host's workloads once
//! its watchdog must have expired. That is safe only if the watchdog keeps counting whatever happens to the
//! host, including a frozen kernel, a panic, and a reboot that hangs.
//!
//! The rules about individual drivers come from the kernel's source, in `drivers/watchdog/` and
//! `drivers/char/ipmi/ipmi_watchdog.c`.
//!
//! Tags such as SAFE-4 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::fs;
use std::path::{Path, PathBuf};

use super::WatchdogError;
use super::inspection::sysfs_path;
use super::virtualization::is_virtual_machine;

/// The parameters of the watchdog core, which is the kernel's common framework for watchdog drivers.
const CORE_PARAMETERS_DIR: &str = "/sys/module/watchdog/parameters";
/// This directory exists while the IPMI watchdog driver is loaded.
const IPMI_MODULE_DIR: &str = "/sys/module/ipmi_watchdog";
/// The name that `hpwdt` reports. This is the only driver for servers that keeps running during a reboot by
/// default.
const HPE_IDENTITY: &str = "HPE iLO2+ HW Watchdog Timer";

/// Checks that nothing known about the device or the kernel contradicts `runs_while_frozen = true`.
/// `never_paused` is the operator's promise that this host, if it is a virtual machine, is never paused or
/// migrated.
pub fn check_runs_while_frozen(path: &Path, never_paused: bool) -> Result<(), WatchdogError> {
    let reason = unreliable_device_reason(path, never_paused)
        .or_else(|| WatchdogKernelInfo::read(path).unsafe_kernel_parameter_reason());
    match reason {
        Some(reason) => Err(WatchdogError::UnusableAsProof { device: path.to_owned(), reason }),
        None => Ok(()),
    }
}

/// Returns the reason why this kind of watchdog is unreliable regardless of the kernel's parameters, if there
/// is one.
pub(super) fn unreliable_device_reason(path: &Path, never_paused: bool) -> Option<&'static str> {
    WatchdogKernelInfo::read(path).unreliable_device_reason(is_virtual_machine(Path::new("/")), never_paused)
}

/// The information about a watchdog that is available without opening it.
#[derive(Clone, Debug, Default)]
pub(super) struct WatchdogKernelInfo {
    /// The name that the driver reports, or `None` if the driver does not use the watchdog core.
    pub(super) identity: Option<String>,
    /// Whether `ipmi_watchdog`, the driver for the BMC's watchdog, is loaded.
    pub(super) has_ipmi: bool,
    /// The value of `watchdog.stop_on_reboot`: `0` for no, `1` for yes, and `-1` to let the driver decide.
    pub(super) stop_on_reboot: Option<String>,
    /// The value of `watchdog.stop_on_panic`, which is `Y` or `N`.
    pub(super) stop_on_panic: Option<String>,
}

impl WatchdogKernelInfo {
    fn read(path: &Path) -> Self {
        let read_value =
            |path: PathBuf| fs::read_to_string(path).ok().map(|content| content.trim().to_owned());
        let sysfs = sysfs_path(path);
        // A kernel without `CONFIG_WATCHDOG_SYSFS` has the directory, but not the file `identity`. A missing
        // device is not rejected here, because opening it gives a clearer error.
        let uses_watchdog_core = sysfs.exists() || !path.exists();
        Self {
            identity: if uses_watchdog_core {
                Some(read_value(sysfs.join("identity")).unwrap_or_default())
            } else {
                None
            },
            has_ipmi: Path::new(IPMI_MODULE_DIR).exists(),
            stop_on_reboot: read_value(Path::new(CORE_PARAMETERS_DIR).join("stop_on_reboot")),
            stop_on_panic: read_value(Path::new(CORE_PARAMETERS_DIR).join("stop_on_panic")),
        }
    }

    /// Returns the reason why this watchdog may not reset a frozen host in time. For example, a software
    /// watchdog freezes with the kernel, and an emulated one is paused with its virtual machine.
    pub(super) fn unreliable_device_reason(
        &self,
        is_virtual: bool,
        never_paused: bool,
    ) -> Option<&'static str> {
        match self.identity.as_deref() {
            Some("Software Watchdog") => Some(
                "softdog stops when the kernel freezes, so it cannot prove that this host is dead. Set runs_while_frozen = false, or use a hardware watchdog",
            ),
            None if self.has_ipmi => Some(
                "ipmi_watchdog gives the host another 120 s when the host reboots, and 255 s after a kernel panic, so it cannot prove that this host is dead. Use the watchdog of the chipset",
            ),
            None => Some(
                "the driver of this watchdog does not use the kernel's watchdog core, so it is not known when it resets this host. Set runs_while_frozen = false, or use another watchdog",
            ),
            Some(_) if is_virtual && !never_paused => Some(
                "the watchdog of a virtual machine stops while the machine is paused or migrated, so it cannot prove that this host is dead. Set \
                 runs_while_frozen = false, or never_paused = true if this machine is never paused or migrated",
            ),
            Some(_) => None,
        }
    }

    /// Returns the reason why the kernel may stop this watchdog without resetting the host. A reboot is a
    /// risk because it can hang in a driver while workloads are still running.
    pub(super) fn unsafe_kernel_parameter_reason(&self) -> Option<&'static str> {
        let runs_during_reboot = match self.stop_on_reboot.as_deref() {
            Some("0") => true,
            Some("-1") | None => self.identity.as_deref() == Some(HPE_IDENTITY),
            Some(_) => false,
        };
        if !runs_during_reboot {
            return Some(
                "the kernel stops this watchdog when the host reboots. If the reboot then hangs, workloads could keep running while the other hosts count this host as dead. Add watchdog.stop_on_reboot=0 to the kernel's command line and reboot the host, or set runs_while_frozen = false",
            );
        }
        if self.stop_on_panic.as_deref() == Some("Y") {
            return Some(
                "the kernel stops this watchdog after a panic, so nothing resets the host. Remove watchdog.stop_on_panic from the kernel's command line and reboot the host, or set runs_while_frozen = false",
            );
        }
        None
    }
}
