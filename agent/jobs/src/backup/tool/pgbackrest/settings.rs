//! The configuration file of pgBackRest. PostgreSQL's `archive_command` reads it too, so it has all repositories and their secrets.

use std::fmt::Write as _;
use std::path::PathBuf;

use nix::sys::statvfs::statvfs;
use palisade_client::copies::PGBACKREST_FILE;
use palisade_core::config::Repository;

use crate::backup::BackupHere;
use crate::backup::database::{Database, SOCKETS, write_as_postgres};
use crate::secrets;

/// Writes the file if it has changed, and returns its path.
pub(super) fn write(backup: &BackupHere, database: &Database) -> Result<PathBuf, String> {
    let (port, data) = database.place()?;
    let mut text = format!(
        "# Written by palisade-jobs, which overwrites all changes.\n[global]\n\
         log-level-file=off\nlog-level-stderr=warn\nlock-path={SOCKETS}/palisade-pgbackrest\ncompress-type=zst\n"
    );
    // If the repository is away for long, a part of the archive is given up, and not the database.
    if let Ok(disk) = statvfs(data.parent().unwrap_or(&data)) {
        #[allow(clippy::useless_conversion, reason = "the numbers are smaller on 32-bit systems")]
        let bytes = u64::from(disk.blocks()).saturating_mul(u64::from(disk.fragment_size()));
        let _ = writeln!(text, "archive-push-queue-max={}GB", (bytes / 4).div_ceil(1 << 30));
    }
    for (number, repository) in (1..).zip(&backup.settings.repositories) {
        for (name, value) in options(repository)? {
            let _ = writeln!(text, "repo{number}-{name}={value}");
        }
    }
    let _ = write!(
        text,
        "[{}]\npg1-path={}\npg1-port={port}\npg1-socket-path={SOCKETS}\n",
        backup.settings.name,
        data.display()
    );
    let path = database.config(PGBACKREST_FILE);
    write_as_postgres(&path, &text).map(|()| path)
}

/// The options of a repository, without the `repo1-` before their names.
fn options(repository: &Repository) -> Result<Vec<(String, String)>, String> {
    let (kind, path) = repository
        .place
        .split_once(':')
        .filter(|_| repository.directory().is_none())
        .unwrap_or(("posix", &repository.place));
    // Palisade applies `keep`, so pgBackRest deletes nothing by itself.
    let own = [("type", kind), ("path", path.trim_end_matches('/')), ("retention-full", "9999999")];
    let mut options: Vec<(String, String)> =
        own.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    if let Some(password) = &repository.password {
        let password = secrets::text(password)?.lines().next().unwrap_or_default().trim().to_owned();
        options.extend([
            ("cipher-type".to_owned(), "aes-256-cbc".to_owned()),
            ("cipher-pass".to_owned(), password),
        ]);
    }
    for (name, value) in secrets::variables(repository)? {
        let file = repository.environment.iter().map(ToString::to_string).collect::<String>();
        options.push((option(&name).map_err(|why| format!("{file}: {why}"))?, value));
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
