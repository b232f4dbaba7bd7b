//! Generates the files that pgBackRest needs, next to `postgresql.conf`.
//!
//! Each repository gets a configuration file of its own, which includes its secrets. PostgreSQL archives its
//! WAL by running `archive.sh`, to which this module prepends the variables that the script uses.

use std::fmt::Write as _;
use std::path::PathBuf;

use nix::sys::statvfs::statvfs;
use palisade_config::Repository;
use palisade_postgres::files::{
    ARCHIVE_SCRIPT, FIRST_REPOSITORY_FILE, LEGACY_PGBACKREST_FILE, SECOND_REPOSITORY_FILE,
};

use super::PgBackRest;
use crate::backup::database::{SOCKET_FOLDER, shell_quote, write_as_postgres};
use crate::secrets;

/// The archive script appends `-1.conf` or `-2.conf` to get one of the [`REPOSITORY_FILES`].
const CONFIG_FILE_PREFIX: &str = "palisade-pgbackrest";
const REPOSITORY_FILES: [&str; 2] = [FIRST_REPOSITORY_FILE, SECOND_REPOSITORY_FILE];
const GENERATED_FILE_HEADER: &str = "# Written by palisade-jobs, which overwrites all changes.";
/// A repository that takes longer to store a segment is marked as unavailable. This must be well below the 60
/// seconds that a backup to the other repository waits for its last segment.
const FIRST_ATTEMPT_TIMEOUT_S: u32 = 20;
/// The time limit for a second attempt, which is made if no repository has accepted the segment yet. It is
/// long enough for a slow connection.
const RETRY_TIMEOUT_S: u32 = 240;

/// Whether this cluster may write to a *stanza*, the part of a repository that holds one database. An owner
/// file in the stanza says which cluster may.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StanzaAccess {
    Allowed,
    Denied,
}

impl PgBackRest<'_> {
    /// Writes the configuration for this repository if it has changed, and returns its path.
    pub(super) fn write_settings(&self) -> Result<PathBuf, String> {
        let name = REPOSITORY_FILES
            .get((self.repository_number as usize).wrapping_sub(1))
            .ok_or("a backup has at most two repositories")?;
        let path = self.database.config_path(name);
        write_as_postgres(&path, &self.config_text(std::slice::from_ref(self.repository), "")?)?;
        Ok(path)
    }

    /// Returns the path of the file that marks this repository as unavailable. While the file exists,
    /// PostgreSQL sends its WAL to this repository only if the other one fails.
    pub(super) fn unavailable_marker_path(&self) -> PathBuf {
        format!("{}{}", self.unavailable_marker_prefix(), self.repository_number).into()
    }

    fn unavailable_marker_prefix(&self) -> String {
        format!("{SOCKET_FOLDER}/palisade-{}.away-", self.backup.settings.name)
    }

    /// Writes the archive script and the configuration files. The script only sends WAL to a stanza whose
    /// owner file names this cluster and host. `access` refers to the stanza in this repository.
    pub(super) fn write_archive_script(&self, access: StanzaAccess) -> Result<(), String> {
        let repositories = &self.backup.settings.repositories;
        for tool in Self::for_each_repository(self.backup) {
            // If the secrets of the other repository cannot be read, its own jobs report that.
            drop(tool.write_settings());
        }
        for unused in REPOSITORY_FILES.iter().skip(repositories.len()) {
            self.database.remove_generated_file(unused)?;
        }

        let max_backlog = self.max_backlog_bytes()?;
        let repository_numbers: Vec<String> =
            (1..=repositories.len()).map(|number| number.to_string()).collect();
        let cluster = serde_json::Value::from(self.backup.origin.cluster.as_str());
        let mut script = format!("{GENERATED_FILE_HEADER}\n");
        for (name, value) in [
            ("config", self.database.config_path(CONFIG_FILE_PREFIX).display().to_string()),
            ("stanza", self.backup.settings.name.clone()),
            ("owner_file", self.owner_file()),
            ("cluster", format!("\"cluster\":{cluster}")),
            ("numbers", repository_numbers.join(" ")),
            ("away", self.unavailable_marker_prefix()),
            ("waiting_max_bytes", max_backlog.to_string()),
            ("reserve_bytes", self.database.wal_reserve_bytes().min(max_backlog).to_string()),
            ("quick_s", FIRST_ATTEMPT_TIMEOUT_S.to_string()),
            ("patient_s", RETRY_TIMEOUT_S.to_string()),
        ] {
            let _ = writeln!(script, "{name}={}", shell_quote(&value));
        }
        write_as_postgres(
            &self.database.config_path(ARCHIVE_SCRIPT),
            &(script + include_str!("archive.sh")),
        )?;

        // A server that Palisade 0.3 has configured uses this file directly, and so bypasses the script's
        // owner check.
        let legacy_file = self.database.config_path(LEGACY_PGBACKREST_FILE);
        match self.config_text(repositories, &format!("archive-push-queue-max={}GB\n", max_backlog >> 30)) {
            _ if access == StanzaAccess::Denied => {
                self.database.remove_generated_file(LEGACY_PGBACKREST_FILE)
            }
            Ok(text) => write_as_postgres(&legacy_file, &text),
            Err(_) => Ok(()),
        }
    }

    /// Returns how much WAL may wait to be archived before some is dropped: a quarter of the disk, rounded up
    /// to GiB.
    fn max_backlog_bytes(&self) -> Result<u64, String> {
        let data = self.database.data_folder()?;
        let disk = [data.join("pg_wal"), data.clone()]
            .into_iter()
            .chain(data.parent().map(PathBuf::from))
            .find_map(|folder| statvfs(&folder).ok());
        #[allow(clippy::useless_conversion, reason = "the numbers are smaller on 32-bit systems")]
        let bytes = disk.map_or(u64::MAX, |disk| {
            u64::from(disk.blocks()).saturating_mul(u64::from(disk.fragment_size()))
        });
        Ok((bytes / 4).next_multiple_of(1 << 30))
    }

    /// Returns the content of a pgBackRest configuration file.
    fn config_text(&self, repositories: &[Repository], extra_lines: &str) -> Result<String, String> {
        let data = self.database.data_folder()?;
        let (socket_folder, port) = self.database.socket_folder_and_port()?;

        let mut text = format!(
            "{GENERATED_FILE_HEADER}\n[global]\nlog-level-file=off\nlog-level-stderr=warn\nlock-path={SOCKET_FOLDER}/palisade-pgbackrest\n\
             compress-type=zst\nexpire-auto=n\n{extra_lines}"
        );
        if let Some(count) = self.backup.settings.process_count {
            text.push_str(&format!("process-max={count}\n"));
        }
        for (number, repository) in (1..).zip(repositories) {
            for (name, value) in repository_options(repository)? {
                let _ = writeln!(text, "repo{number}-{name}={value}");
            }
        }

        let name = &self.backup.settings.name;
        let data = data.display();
        let socket_folder = socket_folder.display();
        Ok(format!("{text}[{name}]\npg1-path={data}\npg1-port={port}\npg1-socket-path={socket_folder}\n"))
    }
}

/// Returns the options of a repository, without the prefix `repo1-`.
fn repository_options(repository: &Repository) -> Result<Vec<(String, String)>, String> {
    let (kind, path) = match repository.location.split_once(':') {
        Some(kind_and_path) if repository.local_directory().is_none() => kind_and_path,
        Some(_) | None => ("posix", repository.location.as_str()),
    };
    // Palisade applies the retention policy, so pgBackRest must not delete anything by itself.
    let base_options = [("type", kind), ("path", path.trim_end_matches('/')), ("retention-full", "9999999")];
    let mut options: Vec<(String, String)> =
        base_options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    if let Some(password) = &repository.password {
        let password = secrets::read_text(password)?.lines().next().unwrap_or_default().trim().to_owned();
        options.extend([
            ("cipher-type".to_owned(), "aes-256-cbc".to_owned()),
            ("cipher-pass".to_owned(), password),
        ]);
    }

    let fixed_count = options.len();
    for (name, value) in secrets::read_variables(repository)? {
        let file = repository.environment_file.as_ref().map(ToString::to_string).unwrap_or_default();
        let option = parse_option_name(&name).map_err(|error| format!("{file}: {error}"))?;
        // These options would make pgBackRest delete backups and WAL that Palisade wants to keep.
        if option.starts_with("retention-") {
            continue;
        }
        if options.iter().take(fixed_count).any(|(existing, _)| *existing == option) {
            return Err(format!(
                "{file}: `{name}` is already set, by `repository` or `password` in cluster.toml. Remove the line"
            ));
        }
        options.push((option, value));
    }
    Ok(options)
}

/// Normalises a name from the environment file. Both `repo1-s3-key` and `PGBACKREST_REPO1_S3_KEY` give
/// `s3-key`.
fn parse_option_name(name: &str) -> Result<String, String> {
    let lower_case = name.to_lowercase().replace('_', "-");
    let option = lower_case.trim_start_matches("pgbackrest-").strip_prefix("repo").and_then(|rest| {
        rest.trim_start_matches(|character: char| character.is_ascii_digit()).strip_prefix('-')
    });
    match option {
        Some(option) if option.starts_with("host") => Err(format!(
            "`{name}` is not supported, because only the repository's host could then make the backups. Use a shared directory or object storage"
        )),
        Some(option) => Ok(option.to_owned()),
        None => Err("the file may contain only repository options, such as `repo1-s3-key=...`".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_waits_for_an_unreachable_repository_only_while_the_disk_has_space() {
        for (files, max_backlog, reserve, is_dropped) in
            [(5, 99, 0, false), (1, 1, 0, true), (5, 99, i64::MAX, true), (1, 99, i64::MAX, false)]
        {
            let data = tempfile::tempdir().unwrap();
            let script = format!(
                "mkdir -p pg_wal/archive_status; echo log >pg_wal/{0:024}; touch $(seq -f pg_wal/archive_status/%g.ready {files})\n\
                 config=/missing numbers=1 away=away quick_s=60 patient_s=60 waiting_max_bytes={max_backlog} reserve_bytes={reserve}\n",
                1
            );
            std::fs::write(data.path().join("archive"), script + include_str!("archive.sh")).unwrap();
            let mut archive = std::process::Command::new("sh");
            archive.args(["archive", "machine", "file"]).current_dir(&data);
            let output =
                palisade_os::program::output(&mut archive, palisade_os::program::TimeLimit::Unlimited)
                    .unwrap();
            assert_eq!(output.status.success(), is_dropped, "{}", output.stderr);
        }
    }

    #[test]
    fn option_names_are_accepted_in_file_and_environment_syntax() {
        for name in ["repo1-s3-key", "repo2-s3-key", "PGBACKREST_REPO1_S3_KEY"] {
            assert_eq!(parse_option_name(name).as_deref(), Ok("s3-key"));
        }
        assert!(
            parse_option_name("repo1-host")
                .unwrap_err()
                .contains("only the repository's host could then make the backups")
        );
        assert!(parse_option_name("pg1-path").unwrap_err().contains("contain only repository options"));
    }
}
