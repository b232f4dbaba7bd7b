//! The places where a `[[backup]]` is stored.

use std::path::Path;

use serde::Deserialize;
use toml::Spanned;

use super::tool::BackupTool;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::secret::{RawSecret, SecretRef};

/// The kinds of places that restic knows ("Preparing a new repository" in its manual). A path is one without such a word.
const OF_RESTIC: [&str; 10] =
    ["/", "local:/", "sftp:", "rest:", "s3:", "swift:", "b2:", "azure:", "gs:", "rclone:"];
/// The values of pgBackRest's option `repo-type` for which the database's own host can make the backup.
const OF_PGBACKREST: [&str; 4] = ["/", "s3:/", "azure:/", "gcs:/"];

/// A place where backups are stored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Repository {
    /// The tool that writes it, as [`BackupTool::name`] calls it.
    pub tool: &'static str,
    /// As the tool takes it; without a password (SAFE-6).
    pub location: String,
    /// The place as the file has it. With `guests = true`, the repositories are below it.
    pub configured_location: String,
    /// The folder below that place.
    pub(super) folder: Option<String>,
    /// The password that encrypts the repository. restic always has one.
    pub password: Option<SecretRef>,
    /// A file with variables for the tool, by which it logs in to some kinds of servers.
    pub environment_file: Option<SecretRef>,
    /// The server lets no host delete a backup.
    pub append_only: bool,
}

impl Repository {
    /// The directory of the repository, if it is one on this host.
    #[must_use]
    pub fn local_directory(&self) -> Option<&Path> {
        let path = self.location.strip_prefix("local:").unwrap_or(&self.location);
        path.starts_with('/').then(|| Path::new(path))
    }

    /// Its address, given another spelling of the written place, such as one with a login.
    #[must_use]
    pub fn address_from_location(&self, written: &str) -> String {
        match &self.folder {
            None => written.to_owned(),
            // After the colon of `sftp:HOST:`, a slash would leave the home directory.
            Some(folder) if written.ends_with([':', '/']) => format!("{written}{folder}"),
            Some(folder) => format!("{written}/{folder}"),
        }
    }

    pub(super) fn with_folder(&self, folder: &str) -> Self {
        let inner = Self { folder: Some(folder.to_owned()), ..self.clone() };
        Self { location: inner.address_from_location(&self.configured_location), ..inner }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawRepository {
    repository: SpannedText,
    password: Option<Spanned<RawSecret>>,
    environment: Option<Spanned<RawSecret>>,
    #[serde(default)]
    append_only: bool,
}

impl RawRepository {
    pub(super) fn new(
        repository: &SpannedText,
        password: Option<&Spanned<RawSecret>>,
        environment: Option<&Spanned<RawSecret>>,
        append_only: bool,
    ) -> Self {
        Self {
            repository: repository.clone(),
            password: password.cloned(),
            environment: environment.cloned(),
            append_only,
        }
    }
}

impl ConfigReader<'_> {
    pub(super) fn read_repositories(
        &self,
        name: &str,
        tool: &BackupTool,
        first: &RawRepository,
        second: Option<&RawRepository>,
    ) -> Result<Vec<Repository>, ConfigError> {
        let first = self.repository(name, tool, first)?;
        let Some(raw) = second else { return Ok(vec![first]) };
        let second = self.repository(name, tool, raw)?;
        if second.location == first.location {
            let what = format!("both repositories of backup `{name}` are the same");
            return Err(self.error(
                raw.repository.span(),
                what,
                "write another place, best on another machine",
            ));
        }
        let password = second.password.clone().or_else(|| first.password.clone());
        Ok(vec![first, Repository { password, ..second }])
    }

    fn repository(
        &self,
        name: &str,
        tool: &BackupTool,
        raw: &RawRepository,
    ) -> Result<Repository, ConfigError> {
        let secret =
            |raw: &Option<Spanned<RawSecret>>| raw.as_ref().map(|file| self.read_secret(file)).transpose();
        let place = self.place(tool, &raw.repository)?;
        let repository = Repository {
            tool: tool.name(),
            configured_location: place.clone(),
            location: place,
            folder: None,
            password: secret(&raw.password)?,
            environment_file: secret(&raw.environment)?,
            append_only: raw.append_only,
        };
        let wrong = |what: String, help: &str| Err(self.error(raw.repository.span(), what, help));
        let is_restic = matches!(tool, BackupTool::Restic { .. } | BackupTool::ResticGuest { .. });
        let encrypts = is_restic || matches!(tool, BackupTool::PgBackRest { .. });
        for (setting, is_unused) in [
            ("append_only", repository.append_only && !is_restic),
            ("password", repository.password.is_some() && !encrypts),
            (
                "environment",
                repository.environment_file.is_some() && matches!(tool, BackupTool::VirtNbdBackup { .. }),
            ),
        ] {
            if is_unused {
                return wrong(
                    format!("a repository of `{}` cannot have `{setting}`", tool.name()),
                    &format!("remove `{setting}`"),
                );
            }
        }
        let is_inside = |path: &&std::path::PathBuf| {
            repository.local_directory().is_some_and(|own| own.starts_with(path))
        };
        if let Some(path) = tool.paths().iter().find(is_inside) {
            let what = format!(
                "the repository of backup `{name}` is inside of `{}`, which the backup saves",
                path.display()
            );
            return wrong(what, "write a repository on another disk, or better on another machine");
        }
        Ok(repository)
    }

    fn place(&self, tool: &BackupTool, text: &SpannedText) -> Result<String, ConfigError> {
        let written = text.get_ref();
        // SAFE-6: the configuration is copied to recordings, and the address stands in the arguments of programs.
        let login = written.split_once("://").and_then(|(_, rest)| rest.split('/').next()?.rsplit_once('@'));
        if login.is_some_and(|(login, _)| login.contains(':')) {
            let what = "the address of the repository contains a password";
            let help = "write the whole address as RESTIC_REPOSITORY=... into a file that `environment` names, and leave the user and the password out here. Also change the password, because others may have read it";
            return Err(self.error(text.span(), what, help).without_excerpt());
        }
        let (begins, help): (&[&str], _) = match tool {
            BackupTool::Restic { .. } | BackupTool::ResticGuest { .. } => (
                &OF_RESTIC,
                "write an absolute path, or an address such as \"sftp:backup@10.0.0.9:/shop\", \"rest:https://backup.lan/shop\" or \"s3:https://s3.lan/shop\"",
            ),
            BackupTool::PgBackRest { .. } => (
                &OF_PGBACKREST,
                "write a directory that all hosts have mounted, or \"s3:/PATH\", \"azure:/PATH\" or \"gcs:/PATH\". A repository host (`repo1-host`) is not possible, because only that host could make the backups",
            ),
            BackupTool::VirtNbdBackup { .. } => (&["/"], "write a directory that all hosts have mounted"),
            BackupTool::Command(_) => (&[""], "write the name by which your programs know the repository"),
        };
        if written.is_empty()
            || written.contains(char::is_control)
            || !begins.iter().any(|begin| written.starts_with(begin))
        {
            let what = format!("`{}` is not a valid repository of {}", printable(written), tool.name());
            return Err(self.error(text.span(), what, help));
        }
        Ok(written.clone())
    }
}
