//! The files in the configuration folder of a cluster, and whose they are. The setup, the keeper and a major upgrade all decide by this.

use std::path::Path;

use palisade_os::destroy::{KnownContent, OwnershipCheck, WORK_NAME_MARKER};

/// In the data directory: the file that `ALTER SYSTEM` writes.
pub const AUTO_CONF_FILE: &str = "postgresql.auto.conf";
/// In the data directory: how much WAL this copy has seen on the other hosts.
pub const WAL_POSITIONS_FILE: &str = "palisade-positions.json";
/// In a history file, this and a time follow the reason for a timeline that a restore has begun. Later timelines inherit the line.
pub const RESTORED_AT_MARKER: &str = "; restored by Palisade at ";
/// Says whether Debian starts the cluster at boot.
pub const START_CONF_FILE: &str = "start.conf";
/// A link to the server's log (`man pg_ctlcluster`).
pub const LOG_LINK: &str = "log";
/// The settings that an administrator writes for one host.
pub const HOST_SETTINGS_FILE: &str = "conf.d/palisade-host.conf";
/// An administrator writes this file to accept a copy whose indexes may be wrong.
pub const ACCEPT_COLLATIONS_FILE: &str = "palisade-other-collations";

/// Declares the files that Palisade writes, so that none can be missing from the list.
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
    /// The setup writes this file for a moment, to see whether PostgreSQL reads `conf.d`.
    INCLUDE_TEST_SETTINGS_FILE = "conf.d/palisade.check.conf";
    /// The password of the role by which the copies follow each other, as libpq reads it.
    REPLICATION_PASSWORD_FILE = "palisade.pass";
    /// The files and slots that this copy has shared with the others.
    SYNC_LEDGER_FILE = "palisade-shared.json";
    /// The folder for a standby's files that those of the primary have replaced.
    REPLACED_CONFIG_FOLDER = "palisade-replaced";
    /// While this file exists, the data directory is a mix of two copies, which `pg_rewind` cannot repair.
    MIXED_DATA_MARKER = "palisade-mixed";
    /// While this file exists, the old copy has to be kept, in the folder that the file names. Once the copy counts as partial, the agent no
    /// longer knows that.
    KEEP_OLD_DATA_MARKER = "palisade-keep";
    /// The name of [`KEEP_OLD_DATA_MARKER`] once the old copy is in its folder, until the agent can be told.
    OLD_DATA_KEPT_MARKER = "palisade-kept";
    /// While this file exists, the next promotion leaves a slow crash recovery to another host, too. The agent kills the keeper after a failed
    /// start, and gives the workload away after three failures: the crash, and two such promotions. If this host is asked once more, no other
    /// host can take over.
    YIELD_RECOVERY_MARKER = "palisade-gives-way";
    /// The script that archives a file of the log. `palisade-jobs` writes it when it has seen whose the repository is.
    ARCHIVE_SCRIPT = "palisade-pgbackrest.sh";
    /// Until [`ARCHIVE_SCRIPT`] exists, PostgreSQL archives with this configuration of pgBackRest, as in version 0.3.
    LEGACY_PGBACKREST_FILE = "palisade-pgbackrest.conf";
    /// The configuration of pgBackRest for the first repository.
    FIRST_REPOSITORY_FILE = "palisade-pgbackrest-1.conf";
    /// The configuration of pgBackRest for the second repository.
    SECOND_REPOSITORY_FILE = "palisade-pgbackrest-2.conf";
    /// While this file exists, PostgreSQL archives nothing: its data was just restored, and may be taken back.
    RESTORING_MARKER = "palisade-restoring";
    /// While this file exists, the folder of [`OLD_DATA_KEPT_MARKER`] has acknowledged writes that the primary lacks. Later, this file names that folder.
    LOST_WRITES_MARKER = "palisade-lost-writes";
    /// Lists the files of the WAL that an administrator's archive lacks. It raises an alarm, until the administrator deletes it.
    UNARCHIVED_WAL_FILE = "palisade-unarchived";
    /// Lists the logical replication slots that a failover or a move has lost, one name per line. Each name raises an alarm on the primary.
    LOST_SLOTS_FILE = "palisade-lost-slots";
    /// If this file exists, the next copy that is made anew keeps the old one aside, which is corrupt.
    CORRUPT_DATA_MARKER = "palisade-corrupt";
}

/// Whose a file or a folder is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigFileOwnership {
    /// An administrator has written it for all hosts. It follows the primary.
    Shared,
    /// An administrator or Debian has written it for this host. It never follows the primary, but a major upgrade takes it along.
    OfHost,
    /// Palisade writes it anew on each host, and for each major version.
    Generated,
}

impl ConfigFileOwnership {
    /// `path` is relative to the folder of the configuration.
    #[must_use]
    pub fn from_path(path: &Path) -> Self {
        let has_name = |is_meant: fn(&str) -> bool| path.iter().any(|name| is_meant(&name.to_string_lossy()));
        // Temporary files have such names.
        if GENERATED.iter().any(|generated| path.starts_with(generated))
            || has_name(|name| name.contains(WORK_NAME_MARKER))
        {
            Self::Generated
        } else if [START_CONF_FILE, LOG_LINK].map(Path::new).contains(&path)
            || has_name(|name| name.starts_with("palisade-") || name.starts_with("palisade."))
        {
            Self::OfHost
        } else {
            Self::Shared
        }
    }
}

/// Owns the files in this folder of a configuration that are [`ConfigFileOwnership::Generated`].
#[derive(Clone, Copy, Debug)]
pub struct GeneratedFiles<'a>(pub &'a Path);

impl OwnershipCheck for GeneratedFiles<'_> {
    fn owns(&self, path: &Path) -> bool {
        path.strip_prefix(self.0)
            .is_ok_and(|inside| ConfigFileOwnership::from_path(inside) == ConfigFileOwnership::Generated)
    }
}

/// Owns the files by which PostgreSQL notes that a server runs, or is a standby.
#[derive(Clone, Copy, Debug)]
pub struct ServerMarkerFiles;

impl OwnershipCheck for ServerMarkerFiles {
    fn owns(&self, path: &Path) -> bool {
        // `external_pid_file` may have any name.
        let is_number =
            |content: &[u8]| content.len() < 16 && content.trim_ascii().iter().all(u8::is_ascii_digit);
        path.ends_with("postmaster.pid")
            || path.ends_with("standby.signal")
            || KnownContent(is_number).owns(path)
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
            paths.iter().for_each(|path| {
                assert_eq!(ConfigFileOwnership::from_path(Path::new(path)), expected, "{path}")
            });
        }
    }
}
