//! Checks of a watchdog that work without opening it. Opening would start it.

use std::fs;
use std::path::{Path, PathBuf};

use palisade_os::file;

use super::proof::{check_runs_while_frozen, freeze_unsafe_reason};
use super::{MAGIC_CLOSE, WatchdogError};

/// One device for each watchdog, with links to the drivers.
const CLASS: &str = "/sys/class/watchdog";

/// The first watchdog of this host that can prove that the host is off.
pub fn find_usable(never_paused: bool) -> Option<PathBuf> {
    devices().into_iter().find(|device| {
        check_before_opening(device, &sysfs_path(device)).is_ok()
            && freeze_unsafe_reason(device, never_paused).is_none()
    })
}

/// A watchdog, as the kernel describes it.
#[derive(Debug)]
pub struct WatchdogInfo {
    /// The device.
    pub device: PathBuf,
    /// The name that its driver gives it.
    pub identity: String,
    /// Why it cannot prove that this host is off, as the host is set up now.
    pub unusable_reason: Option<WatchdogError>,
}

/// Every watchdog of this host. None of them is opened.
#[must_use]
pub fn list_watchdogs(never_paused: bool) -> Vec<WatchdogInfo> {
    let describe = |device: PathBuf| {
        let sysfs = sysfs_path(&device);
        let identity = read_identity(&device);
        let obstacle = check_before_opening(&device, &sysfs)
            .and_then(|()| check_runs_while_frozen(&device, never_paused))
            .err();
        WatchdogInfo { device, identity, unusable_reason: obstacle }
    };
    devices().into_iter().map(describe).collect()
}

/// The name that its driver gives a watchdog.
pub(super) fn read_identity(device: &Path) -> String {
    fs::read_to_string(sysfs_path(device).join("identity")).unwrap_or_default().trim().to_owned()
}

fn devices() -> Vec<PathBuf> {
    // A device that is not listed is not used, so no proof rests on it.
    file::list_names(Path::new(CLASS))
        .unwrap_or_default()
        .iter()
        .map(|name| Path::new("/dev").join(name))
        .collect()
}

/// `/dev/watchdog` is the first one's second name.
pub(super) fn sysfs_path(path: &Path) -> PathBuf {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let name = if name == "watchdog" { "watchdog0" } else { name };
    Path::new(CLASS).join(name)
}

/// Checks the device in sysfs before it is opened, which would start it. A kernel without CONFIG_WATCHDOG_SYSFS is asked once the device is
/// open.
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
