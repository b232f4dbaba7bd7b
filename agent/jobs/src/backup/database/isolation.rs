//! Isolates a PostgreSQL data directory that was restored as a separate copy.
//!
//! With its saved configuration, the copy could write to the live database's WAL archive or connect to other
//! servers. The copy therefore gets a configuration of its own, which makes it harmless however an operator
//! starts it.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;

use palisade_os::destroy::{rename_no_replace, unused_path};

use super::{LiveDatabase, SOCKET_FOLDER, read_file, shell_quote, write_as_postgres};
use crate::with_path;

/// The range from which the copy's port is chosen, based on a hash of its path, so that two copies can run at
/// once. The copy does not listen on the network, and the port only appears in the name of its socket.
const PORTS: std::ops::Range<u64> = 20_000..30_000;
/// The settings that isolate the copy. Values that `ALTER SYSTEM` has set for any of them are disabled.
const ISOLATION_SETTINGS: [(&str, &str); 16] = [
    ("listen_addresses", ""),
    ("unix_socket_directories", SOCKET_FOLDER),
    ("external_pid_file", ""),
    ("hba_file", "pg_hba.conf"),
    ("ident_file", "pg_ident.conf"),
    ("ssl", "off"),
    ("archive_mode", "off"),
    ("archive_command", ""),
    ("primary_conninfo", ""),
    ("synchronous_standby_names", ""),
    ("max_logical_replication_workers", "0"),
    ("shared_preload_libraries", ""),
    ("shared_buffers", "128MB"),
    ("huge_pages", "off"),
    ("logging_collector", "off"),
    ("log_destination", "stderr"),
];

impl LiveDatabase {
    /// Writes the configuration into the stopped data directory `data`, which will later be moved to
    /// `destination`. `limits` holds additional configuration lines. Returns instructions for the operator.
    pub(in crate::backup) fn isolate_restored(
        &self,
        data: &Path,
        destination: &Path,
        limits: &str,
    ) -> Result<String, String> {
        let mut hasher = DefaultHasher::new();
        destination.hash(&mut hasher);
        let port = (PORTS.start + hasher.finish() % (PORTS.end - PORTS.start)).to_string();

        let settings = || ISOLATION_SETTINGS.into_iter().chain([("port", port.as_str())]);
        let lines: String = settings().map(|(name, value)| format!("{name} = '{value}'\n")).collect();
        let config = format!(
            "# Written by `palisade restore`: this copy reaches neither the archive nor another server.\n{lines}{limits}"
        );

        for (name, text) in [
            ("postgresql.conf", config.as_str()),
            ("pg_hba.conf", "local all all peer\n"),
            ("pg_ident.conf", ""),
        ] {
            let file = data.join(name);
            if file.symlink_metadata().is_ok() {
                rename_no_replace(&file, &unused_path(&file.with_added_extension("saved")))
                    .map_err(with_path(&file))?;
            }
            write_as_postgres(&file, text)?;
        }

        let auto_conf = data.join(palisade_postgres::files::AUTO_CONF_FILE);
        let disable_if_overridden = |line: &str| {
            let name = line.trim_start().split(['=', ' ', '\t']).next().unwrap_or_default();
            let is_overridden = settings().any(|(setting, _)| setting.eq_ignore_ascii_case(name));
            format!("{}{line}\n", if is_overridden { "# Not for this copy: " } else { "" })
        };
        let original = read_file(&auto_conf).map_err(with_path(&auto_conf))?;
        write_as_postgres(&auto_conf, &original.lines().map(disable_if_overridden).collect::<String>())?;

        // The commands change directory instead of passing the path, because `pg_ctl` hands paths to a shell.
        let run_as_postgres =
            format!("runuser -u postgres -- env -C {}", shell_quote(&destination.to_string_lossy()));
        let bin_folder = format!("/usr/lib/postgresql/{}/bin", self.version);
        Ok(format!(
            "This copy has a configuration of its own, without a network port, an archive, subscriptions or standbys. Foreign tables still reach their servers.\n\
             To start it:    {run_as_postgres} {bin_folder}/pg_ctl -D . -l copy.log start\n\
             To connect:     {run_as_postgres} {bin_folder}/psql -p {port}\n\
             To stop it:     {run_as_postgres} {bin_folder}/pg_ctl -D . stop"
        ))
    }
}
