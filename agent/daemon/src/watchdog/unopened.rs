//! Checks of a watchdog that work without opening it. Opening would start it.

use std::fs;
use std::path::{Path, PathBuf};

use palisade_os::file;

use super::proof::{runs_while_frozen, stands_still};
use super::{MAGIC_CLOSE, WatchdogError};

/// One device for each watchdog, with links to the drivers.
const CLASS: &str = "/sys/class/watchdog";

/// The first watchdog of this host that can prove that the host is off.
pub fn found(never_paused: bool) -> Option<PathBuf> {
    devices().into_iter().find(|device| {
        check_unopened(device, &sysfs_of(device)).is_ok() && stands_still(device, never_paused).is_none()
    })
}

/// A watchdog, as the kernel describes it.
#[derive(Debug)]
pub struct Described {
    /// The device.
    pub device: PathBuf,
    /// The name that its driver gives it.
    pub identity: String,
    /// Why it cannot prove that this host is off, as the host is set up now.
    pub obstacle: Option<WatchdogError>,
}

/// Every watchdog of this host. None of them is opened.
#[must_use]
pub fn described(never_paused: bool) -> Vec<Described> {
    let describe = |device: PathBuf| {
        let sysfs = sysfs_of(&device);
        let identity = identity_of(&device);
        let obstacle =
            check_unopened(&device, &sysfs).and_then(|()| runs_while_frozen(&device, never_paused)).err();
        Described { device, identity, obstacle }
    };
    devices().into_iter().map(describe).collect()
}

/// The name that its driver gives a watchdog.
pub(super) fn identity_of(device: &Path) -> String {
    fs::read_to_string(sysfs_of(device).join("identity")).unwrap_or_default().trim().to_owned()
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
pub(super) fn sysfs_of(path: &Path) -> PathBuf {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let name = if name == "watchdog" { "watchdog0" } else { name };
    Path::new(CLASS).join(name)
}

/// Checks the device in sysfs before it is opened, which would start it. A kernel without CONFIG_WATCHDOG_SYSFS is asked once the device is
/// open.
pub(super) fn check_unopened(path: &Path, sysfs: &Path) -> Result<(), WatchdogError> {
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
