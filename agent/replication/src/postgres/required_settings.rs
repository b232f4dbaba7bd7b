//! The PostgreSQL settings on which replication depends.
//!
//! `palisade replica setup` refuses a database that breaks one of these rules, and `settings_guard` undoes
//! later changes that would break one.

use std::path::Path;

use palisade_postgres::PgCluster;

/// Settings that are passed on the command line, which overrides every file. They have no effect on a
/// primary, so stale values are often left over from a restore. On a standby, such values would end the
/// recovery early, delay it, or make it read another server's WAL.
pub(super) const COMMAND_LINE_SETTINGS: [(&str, &str); 11] = [
    ("hot_standby", "on"),
    ("recovery_target", ""),
    ("recovery_target_lsn", ""),
    ("recovery_target_name", ""),
    ("recovery_target_time", ""),
    ("recovery_target_xid", ""),
    ("recovery_target_timeline", "latest"),
    ("recovery_min_apply_delay", "0"),
    ("restore_command", ""),
    ("recovery_end_command", ""),
    ("archive_cleanup_command", ""),
];
/// Settings that only Palisade's own settings file may set.
pub(super) const RESERVED_SETTINGS: [&str; 4] =
    ["synchronous_standby_names", "primary_conninfo", "primary_slot_name", "promote_trigger_file"];
/// With these values of `synchronous_commit`, a commit does not wait for the standby's disk.
pub(crate) const WEAK_COMMIT_MODES: [&str; 6] = ["off", "false", "no", "0", "local", "remote_write"];
/// The number of WAL senders that `pg_basebackup` uses: one for the data and one for the WAL.
pub(crate) const BASE_BACKUP_SENDERS: usize = 2;
/// Settings that only take effect at a start, each with a value that works. [`is_forbidden_setting`]
/// recognizes the values that do not.
pub(crate) const STARTUP_SETTINGS: [(&str, &str); 5] = [
    ("listen_addresses", "*"),
    ("wal_log_hints", "on"),
    ("wal_level", "replica"),
    ("max_wal_senders", "10"),
    ("unix_socket_directories", "/var/run/postgresql"),
];
/// A query that describes a database whose indexes were built with a different collation version than this
/// host's glibc provides. Queries could miss rows in it.
pub(crate) const COLLATION_MISMATCH_QUERY: &str = "select format('database %s was created with version %s, but this host has %s', \
     datname, datcollversion, pg_database_collation_actual_version(oid)) from pg_database \
     where datcollversion <> pg_database_collation_actual_version(oid) order by datname limit 1";

/// Whether this value would break replication if a file other than Palisade's own set it.
pub(crate) fn is_forbidden_setting(name: &str, value: &str) -> bool {
    let lowercase = value.to_lowercase();
    let mut entries = lowercase.split(',').map(|entry| entry.trim().trim_matches('"'));
    match name {
        // Only a wildcard works, because each host has different addresses, and the service address is added
        // after the start. `::` covers only IPv6.
        "listen_addresses" => !entries.any(|address| ["*", "0.0.0.0"].contains(&address)),
        "wal_log_hints" => !["on", "true", "yes", "1"].contains(&lowercase.as_str()),
        "wal_level" => lowercase == "minimal",
        "max_wal_senders" => value.parse().is_ok_and(|senders: usize| senders < BASE_BACKUP_SENDERS),
        // Palisade logs in over the first socket.
        "unix_socket_directories" => entries.next().is_none_or(|first| !first.starts_with('/')),
        "synchronous_commit" => WEAK_COMMIT_MODES.contains(&lowercase.as_str()),
        _ => {
            RESERVED_SETTINGS.contains(&name)
                || COMMAND_LINE_SETTINGS
                    .iter()
                    .any(|(fixed_name, fixed_value)| *fixed_name == name && *fixed_value != value)
        }
    }
}

/// Settings that contain a path. Only an administrator can correct them, because the files may have been
/// moved too.
pub(crate) const PATH_SETTINGS: [&str; 2] = ["hba_file", "data_directory"];

/// Checks the value of one of the [`PATH_SETTINGS`] for a server that runs in `data`. Returns a description
/// of the problem and its remedy.
pub(crate) fn path_problem(cluster: &PgCluster, data: &Path, name: &str, value: &str) -> Option<String> {
    let differs_from = |expected: &Path| Path::new(value).canonicalize().ok() != expected.canonicalize().ok();
    let hba = cluster.config_folder().join("pg_hba.conf");
    match name {
        "hba_file" if differs_from(&hba) => Some(format!(
            "`hba_file` is {value}, but Palisade adds the replication logins to {}. Move the file there, and correct `hba_file`",
            hba.display()
        )),
        "data_directory" if differs_from(data) => Some(format!(
            "PostgreSQL is running in {}, but `data_directory` names another folder. Correct `data_directory`",
            data.display()
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_value_that_breaks_replication_is_forbidden() {
        for (name, allowed, forbidden) in [
            ("listen_addresses", "::1, 0.0.0.0", "localhost,10.0.0.1,10.0.0.50"),
            ("listen_addresses", "*", ""),
            ("listen_addresses", "::,*", "127.0.0.1,::"),
            ("wal_log_hints", "True", "off"),
            ("wal_level", "logical", "MINIMAL"),
            ("max_wal_senders", "2", "0"),
            ("unix_socket_directories", "\"/tmp\", @other", "@abstract, /tmp"),
            ("unix_socket_directories", "/tmp", ""),
        ] {
            assert_eq!(
                (is_forbidden_setting(name, allowed), is_forbidden_setting(name, forbidden)),
                (false, true),
                "{name}"
            );
        }
        assert!(
            !STARTUP_SETTINGS
                .iter()
                .chain(&COMMAND_LINE_SETTINGS)
                .any(|(name, value)| is_forbidden_setting(name, value))
        );
    }
}
