//! The readings of DRBD's state that the threads of all resources share.

use std::fs;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use palisade_drbd::{Error, State, Volumes, check_version};
use palisade_os::program::{self, TimeLimit};

/// The present state. `None` if the resource has not been brought up.
pub(super) fn read(minors: &[u32]) -> Result<Option<State>, String> {
    read_since(minors, Instant::now()).map(|(_, state)| state)
}

/// The state at some time from `since` on, and that time. The file has all resources of the host, so they share their readings.
pub(super) fn read_since(minors: &[u32], since: Instant) -> Result<(Instant, Option<State>), String> {
    static LAST: Mutex<Option<(Instant, Volumes)>> = Mutex::new(None);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    let (at, volumes) = match &mut *last {
        Some(reading) if reading.0 >= since => reading,
        old => old.insert((Instant::now(), Volumes::read()?)),
    };
    Ok((*at, volumes.together(minors)))
}

/// Whether any resource of this host is primary.
pub(super) fn has_primary() -> bool {
    Volumes::read().is_ok_and(|volumes| volumes.has_primary())
}

/// Whether a program waits for a write to this device. The file has the numbers of reads and of writes.
pub(super) fn is_writing(minor: u32) -> bool {
    let requests = fs::read_to_string(format!("/sys/block/drbd{minor}/inflight")).unwrap_or_default();
    requests.split_whitespace().nth(1) != Some("0")
}

/// Whether the module is the supported one: the loaded module, or else the one that `modprobe` would load.
pub(super) fn check_module() -> Result<(), String> {
    if let Some(loaded) = Some(Volumes::read().map(drop)).filter(|loaded| *loaded != Err(Error::NotLoaded)) {
        return Ok(loaded?);
    }
    let installed =
        program::output(Command::new("modinfo").args(["--field=version", "drbd"]), TimeLimit::QUESTION);
    Ok(installed
        .ok()
        .filter(|version| !version.stdout.is_empty())
        .map_or(Ok(()), |version| check_version(&version.stdout))?)
}
