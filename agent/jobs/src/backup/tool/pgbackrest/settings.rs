//! The files beside `postgresql.conf`: a configuration of pgBackRest for each repository, with its secrets, and the script by which PostgreSQL
//! archives its log.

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

/// Followed by `-1.conf` or `-2.conf`.
const CONFIG: &str = "palisade-pgbackrest";
/// The settings of each repository.
const FILES: [&str; 2] = [FIRST_REPOSITORY_FILE, SECOND_REPOSITORY_FILE];
const WRITTEN_BY: &str = "# Written by palisade-jobs, which overwrites all changes.";
/// A repository that needs longer for a segment is left out. pgBackRest waits 60 s for the last segment of a backup in the other one.
const QUICK_S: u32 = 20;
/// The time for a segment if no repository has taken it, so that a slow line gets it too.
const PATIENT_S: u32 = 240;

impl PgBackRest<'_> {
    /// Writes the configuration for this repository if it has changed, and returns its path.
    pub(super) fn write_settings(&self) -> Result<PathBuf, String> {
        let name = FILES
            .get((self.repository_number as usize).wrapping_sub(1))
            .ok_or("a backup has at most two repositories")?;
        let path = self.database.config_path(name);
        write_as_postgres(&path, &self.settings(std::slice::from_ref(self.repository), "")?).map(|()| path)
    }

    /// While this file exists, PostgreSQL sends its log to this repository only if the other one fails.
    pub(super) fn unavailable_marker_path(&self) -> PathBuf {
        format!("{}{}", self.away_files(), self.repository_number).into()
    }

    fn away_files(&self) -> String {
        format!("{SOCKET_FOLDER}/palisade-{}.away-", self.backup.settings.name)
    }

    /// From now on, PostgreSQL archives only into a stanza that names this host. `is_ours`: that of this repository does.
    pub(super) fn write_archive_script(&self, is_ours: bool) -> Result<(), String> {
        let repositories = &self.backup.settings.repositories;
        // The jobs of the other repository report what is wrong with its secrets.
        Self::for_each_repository(self.backup).for_each(|tool| drop(tool.write_settings()));
        FILES
            .iter()
            .skip(repositories.len())
            .try_for_each(|unused| self.database.remove_generated_file(unused))?;
        let waiting_max = self.waiting_max_bytes()?;
        let numbers: Vec<String> = (1..=repositories.len()).map(|number| number.to_string()).collect();
        let cluster = serde_json::Value::from(self.backup.origin.cluster.as_str());
        let mut script = format!("{WRITTEN_BY}\n");
        for (name, value) in [
            ("config", self.database.config_path(CONFIG).display().to_string()),
            ("stanza", self.backup.settings.name.clone()),
            ("owner_file", self.owner_file()),
            ("cluster", format!("\"cluster\":{cluster}")),
            ("numbers", numbers.join(" ")),
            ("away", self.away_files()),
            ("waiting_max_bytes", waiting_max.to_string()),
            ("reserve_bytes", self.database.wal_reserve_bytes().min(waiting_max).to_string()),
            ("quick_s", QUICK_S.to_string()),
            ("patient_s", PATIENT_S.to_string()),
        ] {
            let _ = writeln!(script, "{name}={}", shell_quote(&value));
        }
        write_as_postgres(
            &self.database.config_path(ARCHIVE_SCRIPT),
            &(script + include_str!("archive.sh")),
        )?;

        // A server that version 0.3 has configured archives with this file.
        let all = self.database.config_path(LEGACY_PGBACKREST_FILE);
        match self.settings(repositories, &format!("archive-push-queue-max={}GB\n", waiting_max >> 30)) {
            _ if !is_ours => self.database.remove_generated_file(LEGACY_PGBACKREST_FILE),
            Ok(text) => write_as_postgres(&all, &text),
            Err(_) => Ok(()),
        }
    }

    /// A quarter of the disk, in whole GiB.
    fn waiting_max_bytes(&self) -> Result<u64, String> {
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

    fn settings(&self, repositories: &[Repository], more: &str) -> Result<String, String> {
        let (data, (sockets, port)) = (self.database.data_folder()?, self.database.socket_folder_and_port()?);
        let mut text = format!(
            "{WRITTEN_BY}\n[global]\nlog-level-file=off\nlog-level-stderr=warn\nlock-path={SOCKET_FOLDER}/palisade-pgbackrest\n\
             compress-type=zst\nexpire-auto=n\n{more}"
        );
        text.extend(self.backup.settings.process_count.map(|count| format!("process-max={count}\n")));
        for (number, repository) in (1..).zip(repositories) {
            for (name, value) in options(repository)? {
                let _ = writeln!(text, "repo{number}-{name}={value}");
            }
        }
        let (name, data, sockets) = (&self.backup.settings.name, data.display(), sockets.display());
        Ok(format!("{text}[{name}]\npg1-path={data}\npg1-port={port}\npg1-socket-path={sockets}\n"))
    }
}

/// The options of a repository, without the `repo1-` before their names.
fn options(repository: &Repository) -> Result<Vec<(String, String)>, String> {
    let (kind, path) = repository
        .location
        .split_once(':')
        .filter(|_| repository.local_directory().is_none())
        .unwrap_or(("posix", &repository.location));
    // Palisade applies `keep`, so pgBackRest deletes nothing by itself.
    let own = [("type", kind), ("path", path.trim_end_matches('/')), ("retention-full", "9999999")];
    let mut options: Vec<(String, String)> =
        own.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    if let Some(password) = &repository.password {
        let password = secrets::read_text(password)?.lines().next().unwrap_or_default().trim().to_owned();
        options.extend([
            ("cipher-type".to_owned(), "aes-256-cbc".to_owned()),
            ("cipher-pass".to_owned(), password),
        ]);
    }
    let fixed = options.len();
    for (name, value) in secrets::read_variables(repository)? {
        let file = repository.environment_file.iter().map(ToString::to_string).collect::<String>();
        let option = option(&name).map_err(|why| format!("{file}: {why}"))?;
        // With these, pgBackRest would delete backups and log that Palisade keeps.
        if option.starts_with("retention-") {
            continue;
        }
        if options.iter().take(fixed).any(|(set, _)| *set == option) {
            return Err(format!(
                "{file}: `{name}` is already set, by `repository` or `password` in cluster.toml. Remove the line"
            ));
        }
        options.push((option, value));
    }
    Ok(options)
}

/// `repo1-s3-key` and `PGBACKREST_REPO1_S3_KEY` are both `s3-key`.
fn option(name: &str) -> Result<String, String> {
    let plain = name.to_lowercase().replace('_', "-");
    let rest = plain.trim_start_matches("pgbackrest-").strip_prefix("repo");
    match rest
        .and_then(|rest| rest.trim_start_matches(|letter: char| letter.is_ascii_digit()).strip_prefix('-'))
    {
        Some(host) if host.starts_with("host") => Err(format!(
            "`{name}` is not possible, because only the repository's host could then make the backups. Use a shared directory or object storage"
        )),
        Some(option) => Ok(option.to_owned()),
        None => {
            Err("the file may only have options of the repository, such as `repo1-s3-key=...`".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_waits_for_an_absent_repository_only_while_the_disk_has_room() {
        for (files, waiting_max, reserve, is_given_up) in
            [(5, 99, 0, false), (1, 1, 0, true), (5, 99, i64::MAX, true), (1, 99, i64::MAX, false)]
        {
            let data = tempfile::tempdir().unwrap();
            let script = format!(
                "mkdir -p pg_wal/archive_status; echo log >pg_wal/{0:024}; touch $(seq -f pg_wal/archive_status/%g.ready {files})\n\
                 config=/missing numbers=1 away=away quick_s=60 patient_s=60 waiting_max_bytes={waiting_max} reserve_bytes={reserve}\n",
                1
            );
            std::fs::write(data.path().join("archive"), script + include_str!("archive.sh")).unwrap();
            let mut archive = std::process::Command::new("sh");
            archive.args(["archive", "machine", "file"]).current_dir(&data);
            let ended =
                palisade_os::program::output(&mut archive, palisade_os::program::TimeLimit::Unlimited)
                    .unwrap();
            assert_eq!(ended.status.success(), is_given_up, "{}", ended.stderr);
        }
    }

    #[test]
    fn an_option_is_taken_as_pgbackrest_writes_it_in_a_file_or_a_variable() {
        for name in ["repo1-s3-key", "repo2-s3-key", "PGBACKREST_REPO1_S3_KEY"] {
            assert_eq!(option(name).as_deref(), Ok("s3-key"));
        }
        assert!(
            option("repo1-host")
                .unwrap_err()
                .contains("only the repository's host could then make the backups")
        );
        assert!(option("pg1-path").unwrap_err().contains("only have options of the repository"));
    }
}
