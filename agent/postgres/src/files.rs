//! Defines the names of the files that Palisade uses in a cluster's folders, and classifies configuration
//! files by owner.
//!
//! The setup, the keeper (the process that supervises a replica) and major upgrades share this classification
//! to decide which files they may copy, replace or delete. Paths are relative to the cluster's configuration
//! folder, unless their comment says otherwise.

use std::path::Path;

use palisade_os::destroy::{KnownContent, OwnershipCheck, WORK_NAME_MARKER};

/// In the data directory: the file that `ALTER SYSTEM` writes.
pub const AUTO_CONF_FILE: &str = "postgresql.auto.conf";
/// In the data directory: the WAL positions that this replica has seen on the other hosts.
pub const WAL_POSITIONS_FILE: &str = "palisade-positions.json";
/// In a timeline history file: marks a timeline that began with a restore. The marker is appended to the
/// line's "reason" column, and is followed by the time of the restore. Later timelines inherit the line.
pub const RESTORED_AT_MARKER: &str = "; restored by Palisade at ";
/// The file that controls whether Debian starts the cluster at boot.
pub const START_CONF_FILE: &str = "start.conf";
/// A link to the server's log (`man pg_ctlcluster`).
pub const LOG_LINK: &str = "log";
/// The settings that an administrator writes for one host.
pub const HOST_SETTINGS_FILE: &str = "conf.d/palisade-host.conf";
/// An administrator creates this file to allow a replica on a host with different collation rules, accepting
/// the risk that index lookups miss rows there.
pub const ACCEPT_COLLATIONS_FILE: &str = "palisade-other-collations";

/// Declares a constant for each file that Palisade writes, and collects them all in `GENERATED`.
macro_rules! generated {
    ($($(#[$doc:meta])* $constant:ident = $path:literal;)*) => {
        $($(#[$doc])* pub const $constant: &str = $path;)*
        const GENERATED: &[&str] = &[$($constant),*];
    };
}

generated! {
    /// Palisade's own settings.
    SETTINGS_FILE = "conf.d/palisade.conf";
    /// The settings that failover slots need. The file exists only while there are such slots.
    SLOT_SETTINGS_FILE = "conf.d/palisade-slots.conf";
    /// A temporary file with which the setup checks that PostgreSQL reads `conf.d`.
    INCLUDE_TEST_SETTINGS_FILE = "conf.d/palisade.check.conf";
    /// The password of the replication role, in libpq's password file format.
    REPLICATION_PASSWORD_FILE = "palisade.pass";
    /// Records the files and slots that this replica has shared with the others.
    SYNC_LEDGER_FILE = "palisade-shared.json";
    /// The folder in which a standby saves its own configuration files when the primary's replace them.
    REPLACED_CONFIG_FOLDER = "palisade-replaced";
    /// While this file exists, the data directory is a mix of two replicas, which `pg_rewind` cannot repair.
    MIXED_DATA_MARKER = "palisade-mixed";
    /// While this file exists, a rebuild must move the old data to the folder whose path the file contains.
    /// The agent requests this only once, so the request has to survive an interrupted rebuild.
    KEEP_OLD_DATA_MARKER = "palisade-keep";
    /// [`KEEP_OLD_DATA_MARKER`] is renamed to this once the old data is saved, until the agent has been
    /// informed.
    OLD_DATA_KEPT_MARKER = "palisade-kept";
    /// While this file exists, the next promotion fails on purpose if PostgreSQL is still recovering from a
    /// crash, so that another host takes over sooner.
    ///
    /// This must be a file, because the agent kills the keeper after a failed start. The agent moves a
    /// workload after three failures, here the crash and two failed promotions. A further promotion on this
    /// host means that no other host can take over, so that promotion waits for the recovery.
    YIELD_RECOVERY_MARKER = "palisade-gives-way";
    /// The script that archives a WAL segment. `palisade-jobs` writes it after it has checked who owns the
    /// backup repository.
    ARCHIVE_SCRIPT = "palisade-pgbackrest.sh";
    /// Until [`ARCHIVE_SCRIPT`] exists, PostgreSQL archives with this pgBackRest configuration, as it did in
    /// Palisade 0.3.
    LEGACY_PGBACKREST_FILE = "palisade-pgbackrest.conf";
    /// The pgBackRest configuration for the first backup repository.
    FIRST_REPOSITORY_FILE = "palisade-pgbackrest-1.conf";
    /// The pgBackRest configuration for the second backup repository.
    SECOND_REPOSITORY_FILE = "palisade-pgbackrest-2.conf";
    /// While this file exists, PostgreSQL archives nothing, because a restore has just run and may be undone.
    RESTORING_MARKER = "palisade-restoring";
    /// While this file exists, the folder named in [`OLD_DATA_KEPT_MARKER`] holds acknowledged writes that
    /// the primary lacks. This file is empty until the rebuild has finished, and then contains the path of
    /// that folder.
    LOST_WRITES_MARKER = "palisade-lost-writes";
    /// Lists the WAL segments that are missing from an administrator's own archive. An alarm is raised until
    /// the administrator deletes the file.
    UNARCHIVED_WAL_FILE = "palisade-unarchived";
    /// Lists the logical replication slots that were lost in a failover or a planned switchover, one name per
    /// line. Each name raises an alarm on the primary.
    LOST_SLOTS_FILE = "palisade-lost-slots";
    /// Marks the data as corrupt. The next reinitialisation of the replica sets that data aside.
    CORRUPT_DATA_MARKER = "palisade-corrupt";
}

/// Who owns a file or folder in the configuration folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigFileOwnership {
    /// Written by an administrator for all hosts, and copied from the primary to the standbys.
    Shared,
    /// Written by an administrator or by Debian for this host. Never copied from the primary, but carried
    /// over by a major upgrade.
    OfHost,
    /// Written by Palisade, separately for each host and each major version.
    Generated,
}

impl ConfigFileOwnership {
    /// Classifies `path`, which is relative to the configuration folder.
    #[must_use]
    pub fn from_path(path: &Path) -> Self {
        let any_component =
            |matches: fn(&str) -> bool| path.iter().any(|name| matches(&name.to_string_lossy()));
        let is_generated = GENERATED.iter().any(|generated| path.starts_with(generated));
        let is_temporary = any_component(|name| name.contains(WORK_NAME_MARKER));
        let is_debian_host_file = [START_CONF_FILE, LOG_LINK].map(Path::new).contains(&path);
        let has_palisade_prefix =
            any_component(|name| name.starts_with("palisade-") || name.starts_with("palisade."));

        if is_generated || is_temporary {
            Self::Generated
        } else if is_debian_host_file || has_palisade_prefix {
            Self::OfHost
        } else {
            Self::Shared
        }
    }
}

/// An ownership check that accepts the [`ConfigFileOwnership::Generated`] files in a configuration folder.
#[derive(Clone, Copy, Debug)]
pub struct GeneratedFiles<'a>(pub &'a Path);

impl OwnershipCheck for GeneratedFiles<'_> {
    fn owns(&self, path: &Path) -> bool {
        path.strip_prefix(self.0)
            .is_ok_and(|relative| ConfigFileOwnership::from_path(relative) == ConfigFileOwnership::Generated)
    }
}

/// An ownership check that accepts PostgreSQL's PID files and `standby.signal`.
#[derive(Clone, Copy, Debug)]
pub struct ServerMarkerFiles;

impl OwnershipCheck for ServerMarkerFiles {
    fn owns(&self, path: &Path) -> bool {
        // `external_pid_file` can have any name, so it is recognised by its content.
        let looks_like_pid =
            |content: &[u8]| content.len() < 16 && content.trim_ascii().iter().all(u8::is_ascii_digit);
        path.ends_with("postmaster.pid")
            || path.ends_with("standby.signal")
            || KnownContent(looks_like_pid).owns(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_palisade_writes_is_generated() {
        for (expected, paths) in [
            (
                ConfigFileOwnership::Shared,
                &[
                    "postgresql.conf",
                    "conf.d/shop.conf",
                    "conf.d/start.conf",
                    "ca/log",
                    "palisades.crt",
                    "my-palisade.conf",
                ][..],
            ),
            (
                ConfigFileOwnership::OfHost,
                &[
                    START_CONF_FILE,
                    LOG_LINK,
                    HOST_SETTINGS_FILE,
                    ACCEPT_COLLATIONS_FILE,
                    "palisade-host.crt",
                    "palisade-host/key",
                    "palisade-ca.crt",
                    "palisade-keeper.conf",
                ],
            ),
            (
                ConfigFileOwnership::Generated,
                &[
                    SETTINGS_FILE,
                    KEEP_OLD_DATA_MARKER,
                    "palisade-replaced/pg_hba.conf",
                    "conf.d/palisade-host.conf.palisade-old",
                    "conf.d/.palisade-new-7-0",
                ],
            ),
        ] {
            for path in paths {
                assert_eq!(ConfigFileOwnership::from_path(Path::new(path)), expected, "{path}");
            }
        }
    }
}
