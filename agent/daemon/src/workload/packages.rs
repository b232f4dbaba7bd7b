//! Whether a package manager is at work. The scripts of a package stop its service and start it again, which is not a failure.

use std::fs::File;
use std::time::{Duration, Instant};

/// Each has a lock of fcntl(2) while apt, dpkg or rpm changes packages.
const LOCKS: [&str; 3] = ["/var/lib/dpkg/lock-frontend", "/var/lib/dpkg/lock", "/var/lib/rpm/.rpm.lock"];

/// A package manager may wait for an answer for days, so a unit that has ended is noticed after this time.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct PackageManagerWatch {
    /// Since when each call has said yes.
    busy_since: Option<Instant>,
}

impl PackageManagerWatch {
    /// For a unit that has just ended. It gets all of [`PATIENCE`], however long the package manager has been at work.
    pub(super) fn may_have_stopped_unit(&mut self) -> bool {
        self.busy_since = None;
        self.is_busy()
    }

    /// It says no at least once in [`PATIENCE`] after the last end of a unit.
    pub(super) fn is_busy(&mut self) -> bool {
        let is_locked =
            LOCKS.iter().flat_map(File::open).any(|file| crate::record_lock::holder(&file).is_some());
        let since = self.busy_since.unwrap_or_else(Instant::now);
        self.busy_since = Some(since).filter(|since| is_locked && since.elapsed() < PATIENCE);
        self.busy_since.is_some()
    }
}
