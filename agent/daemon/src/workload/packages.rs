//! Detects whether a package manager is running. During an upgrade, a package's scripts stop its service and
//! start it again, and the agent must not treat that as a failure.

use std::fs::File;
use std::time::{Duration, Instant};

/// apt, dpkg and rpm hold an fcntl(2) lock on one of these files while they change packages.
const LOCK_FILES: [&str; 3] = ["/var/lib/dpkg/lock-frontend", "/var/lib/dpkg/lock", "/var/lib/rpm/.rpm.lock"];

/// The longest time for which a running package manager suspends the polling of units. There has to be a
/// limit, because a package manager can sit at a prompt for days.
const BUSY_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct PackageManagerWatch {
    /// The beginning of the current period in which the package manager counts as busy.
    busy_since: Option<Instant>,
}

impl PackageManagerWatch {
    /// Whether a package manager may be the reason why a unit has just stopped. This restarts the
    /// [`BUSY_MAX`] period, however long the package manager has been running.
    pub(super) fn may_have_stopped_unit(&mut self) -> bool {
        self.busy_since = None;
        self.is_busy()
    }

    /// Whether a package manager is running. After each [`BUSY_MAX`] period this returns false once, even if
    /// the package manager is still running, so that the caller still polls its units occasionally.
    pub(super) fn is_busy(&mut self) -> bool {
        let is_locked =
            LOCK_FILES.iter().flat_map(File::open).any(|file| crate::record_lock::holder(&file).is_some());
        let since = self.busy_since.unwrap_or_else(Instant::now);
        let is_busy = is_locked && since.elapsed() < BUSY_MAX;
        self.busy_since = if is_busy { Some(since) } else { None };
        is_busy
    }
}
