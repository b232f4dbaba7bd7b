//! Whether a watchdog can prove that its host is off (SAFE-4): it must reset the host within its time-out, whatever the host does. What is
//! known of the drivers here stands in the kernel's source (`drivers/watchdog/`, `drivers/char/ipmi/ipmi_watchdog.c`).

use std::fs;
use std::path::{Path, PathBuf};

use super::WatchdogError;
use super::inspection::sysfs_path;
use super::virtualization::is_virtual_machine;

/// Parameters of the kernel's watchdog core.
const CORE: &str = "/sys/module/watchdog/parameters";
/// There while this driver is loaded.
const IPMI: &str = "/sys/module/ipmi_watchdog";
/// The name of the driver `hpwdt`. Of the drivers for servers, it alone goes on by itself when the host reboots.
const HPE: &str = "HPE iLO2+ HW Watchdog Timer";

/// Whether `runs_while_frozen = true` is so, as far as can be told.
pub fn check_runs_while_frozen(path: &Path, never_paused: bool) -> Result<(), WatchdogError> {
    let why = freeze_unsafe_reason(path, never_paused)
        .or_else(|| WatchdogKernelInfo::read(path).may_stop_early_reason());
    why.map_or(Ok(()), |why| Err(WatchdogError::UnusableAsProof { device: path.to_owned(), reason: why }))
}

/// Why this kind of watchdog proves nothing, whatever the parameters of the kernel are.
pub(super) fn freeze_unsafe_reason(path: &Path, never_paused: bool) -> Option<&'static str> {
    WatchdogKernelInfo::read(path).freeze_unsafe_reason(is_virtual_machine(Path::new("/")), never_paused)
}

/// The facts from the kernel about a watchdog that is not open.
#[derive(Clone, Debug, Default)]
pub(super) struct WatchdogKernelInfo {
    /// `None`: it is not a device of the watchdog core.
    pub(super) identity: Option<String>,
    /// The driver that puts a watchdog into the BMC is loaded.
    pub(super) has_ipmi: bool,
    pub(super) stop_on_reboot: Option<String>,
    pub(super) stop_on_panic: Option<String>,
}

impl WatchdogKernelInfo {
    fn read(path: &Path) -> Self {
        let text = |path: PathBuf| fs::read_to_string(path).ok().map(|text| text.trim().to_owned());
        let sysfs = sysfs_path(path);
        // A kernel without CONFIG_WATCHDOG_SYSFS has the directory, and not the file. Without the device itself there is nothing to tell.
        let is_of_core = sysfs.exists() || !path.exists();
        Self {
            identity: is_of_core.then(|| text(sysfs.join("identity")).unwrap_or_default()),
            has_ipmi: Path::new(IPMI).exists(),
            stop_on_reboot: text(Path::new(CORE).join("stop_on_reboot")),
            stop_on_panic: text(Path::new(CORE).join("stop_on_panic")),
        }
    }

    /// A watchdog made of the kernel's own timers stands still with the kernel, and an emulated one with its machine.
    pub(super) fn freeze_unsafe_reason(&self, is_guest: bool, never_paused: bool) -> Option<&'static str> {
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
            Some(_) if is_guest && !never_paused => Some(
                "the watchdog of a virtual machine stops while the machine is paused or migrated, so it proves no death. Set \
                 runs_while_frozen = false, or never_paused = true if this machine is never paused or migrated",
            ),
            Some(_) => None,
        }
    }

    /// A reboot ends the processes of the host only at its end, and may hang in a driver before.
    pub(super) fn may_stop_early_reason(&self) -> Option<&'static str> {
        let goes_on = match self.stop_on_reboot.as_deref() {
            Some("0") => true,
            Some("-1") | None => self.identity.as_deref() == Some(HPE),
            Some(_) => false,
        };
        if !goes_on {
            return Some(
                "the kernel stops this watchdog when the host reboots. If the reboot then hangs, workloads could run on while the other hosts count this host as dead. Add watchdog.stop_on_reboot=0 to the kernel's command line and reboot the host, or set runs_while_frozen = false",
            );
        }
        (self.stop_on_panic.as_deref() == Some("Y")).then_some(
            "the kernel stops this watchdog after a panic, so nothing resets the host. Remove watchdog.stop_on_panic from the kernel's command line and reboot the host, or set runs_while_frozen = false",
        )
    }
}
