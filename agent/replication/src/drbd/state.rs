//! Reads the state of DRBD from the kernel.
//!
//! `/proc/drbd` lists all resources of the host, so the threads of all resources share the most recent
//! reading. A resource is identified by its *minors*, the numbers of its devices.

use std::fs;
use std::process::Command;
use std::sync::Mutex;
use std::time::Instant;

use palisade_drbd::{DrbdStateError, ResourceState, VolumeStates, check_version};
use palisade_os::program::{self, TimeLimit};
use palisade_os::sync::lock;

/// Returns the current state of a resource, or `None` if it has not been brought up.
pub(super) fn read(minors: &[u32]) -> Result<Option<ResourceState>, String> {
    read_since(minors, Instant::now()).map(|(_, state)| state)
}

/// Returns a reading that was taken at or after `since`, together with its time.
pub(super) fn read_since(minors: &[u32], since: Instant) -> Result<(Instant, Option<ResourceState>), String> {
    with_volumes_since(since, |volumes| volumes.combined_state(minors))
}

/// Applies `query` to a reading of all volumes that was taken at or after `since`. Returns the time of the
/// reading and the result.
pub(super) fn with_volumes_since<T>(
    since: Instant,
    query: impl FnOnce(&VolumeStates) -> T,
) -> Result<(Instant, T), String> {
    static LAST_READING: Mutex<Option<(Instant, VolumeStates)>> = Mutex::new(None);
    let mut last = lock(&LAST_READING);
    let (read_at, volumes) = match &mut *last {
        Some(reading) if reading.0 >= since => reading,
        stale => stale.insert((Instant::now(), VolumeStates::read()?)),
    };
    Ok((*read_at, query(volumes)))
}

/// Whether a reading shows a resource as primary. An error means that this is unknown, and must not be
/// treated as "no", because two hosts could then write at once (SAFE-1).
///
/// Finding the resource's `minors` runs a program, so it is skipped on a host that has no primary at all.
pub(super) fn is_primary<'a>(
    reading: Result<VolumeStates, DrbdStateError>,
    minors: impl FnOnce() -> Result<&'a [u32], String>,
) -> Result<bool, String> {
    match reading {
        Ok(volumes) => Ok(volumes.has_primary() && volumes.has_primary_among(minors()?)),
        Err(DrbdStateError::NotLoaded) => Ok(false),
        Err(error @ (DrbdStateError::Unreadable(_) | DrbdStateError::Unsupported(_))) => Err(error.into()),
    }
}

/// Whether a write to this device is in flight. The file `inflight` holds two numbers: reads, then writes.
pub(super) fn is_writing(minor: u32) -> bool {
    let requests = fs::read_to_string(format!("/sys/block/drbd{minor}/inflight")).unwrap_or_default();
    requests.split_whitespace().nth(1) != Some("0")
}

/// Fails if the kernel module has an unsupported version. If none is loaded, this checks the module that
/// `modprobe` would load.
pub(super) fn check_module() -> Result<(), String> {
    match VolumeStates::read() {
        Ok(_) => return Ok(()),
        Err(DrbdStateError::NotLoaded) => {}
        Err(error) => return Err(error.into()),
    }

    let modinfo =
        program::output(Command::new("modinfo").args(["--field=version", "drbd"]), TimeLimit::QUICK_QUERY);
    if let Ok(modinfo) = modinfo
        && !modinfo.stdout.is_empty()
    {
        check_version(&modinfo.stdout)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRIMARY: &str = "version: 8.4.11 (api:1/proto:86-101)\n \
        0: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----\n    ns:0 nr:0\n \
        1: cs:Unconfigured\n";

    #[test]
    fn safe_1_a_resource_is_secondary_only_if_the_kernel_proves_it() {
        let no_configuration = || Err("drbdadm has failed".to_owned());
        assert_eq!(is_primary(Err(DrbdStateError::NotLoaded), no_configuration), Ok(false));
        let secondary = PRIMARY.replace("ro:Primary", "ro:Secondary");
        assert_eq!(is_primary(VolumeStates::parse(&secondary), no_configuration), Ok(false));
        assert_eq!(is_primary(VolumeStates::parse(PRIMARY), || Ok(&[1, 2])), Ok(false));
        assert_eq!(is_primary(VolumeStates::parse(PRIMARY), || Ok(&[0, 1])), Ok(true), "one volume is down");

        assert!(is_primary(VolumeStates::parse(PRIMARY), no_configuration).is_err());
        assert!(
            is_primary(VolumeStates::parse("version: 9.1.7 (api:2/proto:110-121)\n"), || Ok(&[0])).is_err()
        );
        assert!(
            is_primary(Err(DrbdStateError::Unreadable("Permission denied".to_owned())), || Ok(&[0])).is_err()
        );
    }
}
