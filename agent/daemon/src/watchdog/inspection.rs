//! Lists and checks this host's watchdogs through sysfs, because opening a device would start its timer.
//!
//! A watchdog is *usable* if the agent can stop it again, and if the other hosts can rely on it to reset this
//! host (see [`super::proof`]). The argument `never_paused` is the operator's promise that this host, if it
//! is a virtual machine, is never paused or migrated.

use std::fs;
use std::path::{Path, PathBuf};

use palisade_os::file;

use super::proof::{check_runs_while_frozen, unreliable_device_reason};
use super::{MAGIC_CLOSE, WatchdogError};

/// The sysfs directory that has an entry for each watchdog.
const SYSFS_CLASS_DIR: &str = "/sys/class/watchdog";

/// Returns the first watchdog that is usable, or would be with the right kernel parameters. Parameters that
/// stop the watchdog during a reboot or a panic are ignored here, because the operator can change them.
pub fn find_usable(never_paused: bool) -> Option<PathBuf> {
    device_paths().into_iter().find(|device| {
        check_before_opening(device, &sysfs_path(device)).is_ok()
            && unreliable_device_reason(device, never_paused).is_none()
    })
}

/// A watchdog, as the kernel describes it.
#[derive(Debug)]
pub struct WatchdogInfo {
    /// The device.
    pub device: PathBuf,
    /// The name that its driver gives it.
    pub identity: String,
    /// The reason why the watchdog is not usable with the host's current settings, if there is one.
    pub unusable_reason: Option<WatchdogError>,
}

/// Describes every watchdog of this host, without opening any.
#[must_use]
pub fn list_watchdogs(never_paused: bool) -> Vec<WatchdogInfo> {
    let describe = |device: PathBuf| {
        let sysfs = sysfs_path(&device);
        let identity = read_identity(&device);
        let unusable_reason = check_before_opening(&device, &sysfs)
            .and_then(|()| check_runs_while_frozen(&device, never_paused))
            .err();
        WatchdogInfo { device, identity, unusable_reason }
    };
    device_paths().into_iter().map(describe).collect()
}

/// Returns the name that the driver reports for a watchdog, or an empty string if it cannot be read.
pub(super) fn read_identity(device: &Path) -> String {
    fs::read_to_string(sysfs_path(device).join("identity")).unwrap_or_default().trim().to_owned()
}

fn device_paths() -> Vec<PathBuf> {
    // Treating an error as an empty list is safe, because nothing relies on a watchdog that was not found.
    file::list_names(Path::new(SYSFS_CLASS_DIR))
        .unwrap_or_default()
        .iter()
        .map(|name| Path::new("/dev").join(name))
        .collect()
}

/// Returns the sysfs directory of a device. `/dev/watchdog` is an alias of `/dev/watchdog0`.
pub(super) fn sysfs_path(path: &Path) -> PathBuf {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let name = if name == "watchdog" { "watchdog0" } else { name };
    Path::new(SYSFS_CLASS_DIR).join(name)
}

/// Checks in sysfs that the device can be stopped again. A kernel without `CONFIG_WATCHDOG_SYSFS` lacks these
/// attributes, so the check passes, and the driver's options are checked after the device is opened.
pub(super) fn check_before_opening(path: &Path, sysfs: &Path) -> Result<(), WatchdogError> {
    let read = |name: &str| fs::read_to_string(sysfs.join(name)).ok();
    let options =
        read("options").and_then(|text| u32::from_str_radix(text.trim().trim_start_matches("0x"), 16).ok());
    if options.is_some_and(|options| options & MAGIC_CLOSE == 0) {
        return Err(WatchdogError::NoMagicClose { device: path.to_owned() });
    }
    if read("nowayout").is_some_and(|text| text.trim() == "1") {
        return Err(WatchdogError::NoWayOut { device: path.to_owned() });
    }
    Ok(())
}
