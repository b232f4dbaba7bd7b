//! A copy that is restored beside the live database gets a configuration of its own, so that it harms nothing however an operator starts it.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;

use palisade_os::destroy::{rename_no_replace, unused_path};

use super::{LiveDatabase, SOCKET_FOLDER, read_file, shell_quote, write_as_postgres};
use crate::with_path;

/// The port only names the socket. It follows from the path, so two copies can run at once.
const PORTS: std::ops::Range<u64> = 20_000..30_000;
/// `ALTER SYSTEM` may have set these for the live database.
const SETTINGS: [(&str, &str); 16] = [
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
    /// Configures the stopped `data`, which will lie at `destination`. Returns how to start it there.
    pub(in crate::backup) fn isolate_restored(
        &self,
        data: &Path,
        destination: &Path,
        limits: &str,
    ) -> Result<String, String> {
        let mut hasher = DefaultHasher::new();
        destination.hash(&mut hasher);
        let port = (PORTS.start + hasher.finish() % (PORTS.end - PORTS.start)).to_string();
        let settings = || SETTINGS.into_iter().chain([("port", port.as_str())]);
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
        let altered = data.join(palisade_postgres::files::AUTO_CONF_FILE);
        let line = |line: &str| {
            let name = line.trim_start().split(['=', ' ', '\t']).next().unwrap_or_default();
            let is_set = settings().any(|(set, _)| set.eq_ignore_ascii_case(name));
            format!("{}{line}\n", if is_set { "# Not for this copy: " } else { "" })
        };
        write_as_postgres(
            &altered,
            &read_file(&altered).map_err(with_path(&altered))?.lines().map(line).collect::<String>(),
        )?;

        // pg_ctl hands its paths to a shell, so it gets none.
        let run = format!("runuser -u postgres -- env -C {}", shell_quote(&destination.to_string_lossy()));
        let programs = format!("/usr/lib/postgresql/{}/bin", self.version);
        Ok(format!(
            "This copy has a configuration of its own, without a network port, an archive, subscriptions or standbys. Foreign tables still reach their servers.\n\
             To start it:    {run} {programs}/pg_ctl -D . -l copy.log start\n\
             To connect:     {run} {programs}/psql -p {port}\n\
             To stop it:     {run} {programs}/pg_ctl -D . stop"
        ))
    }
}
