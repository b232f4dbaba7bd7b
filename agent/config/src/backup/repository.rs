//! Validates the repositories in which a `[[backup]]` is stored. A backup has one or two, and their valid
//! locations and settings depend on the backup tool.

use std::path::Path;

use serde::Deserialize;
use toml::Spanned;

use super::tool::BackupTool;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::secret::{RawSecret, SecretRef};

/// The prefixes of the repository locations that restic supports. See "Preparing a new repository" in its
/// manual.
const RESTIC_PREFIXES: [&str; 10] =
    ["/", "local:/", "sftp:", "rest:", "s3:", "swift:", "b2:", "azure:", "gs:", "rclone:"];
/// The prefixes of the pgBackRest repository types (`repo-type`) that the database's own host can write to.
const PGBACKREST_PREFIXES: [&str; 4] = ["/", "s3:/", "azure:/", "gcs:/"];

/// A place where backups are stored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Repository {
    /// The [name](BackupTool::name) of the tool that writes to the repository.
    pub tool: &'static str,
    /// The location to pass to the tool. It never contains a password (SAFE-6).
    pub location: String,
    /// The location in the configuration file. With `guests = true`, each repository is in a subdirectory of
    /// this location.
    pub configured_location: String,
    /// The subdirectory of `configured_location`, if any.
    pub(super) folder: Option<String>,
    /// The password that encrypts the repository. restic always has one.
    pub password: Option<SecretRef>,
    /// A file with environment variables for the tool, such as the credentials for an object store.
    pub environment_file: Option<SecretRef>,
    /// Whether the server prevents hosts from deleting backups.
    pub append_only: bool,
}

impl Repository {
    /// Returns the repository's directory, if the location is a local path.
    #[must_use]
    pub fn local_directory(&self) -> Option<&Path> {
        let path = self.location.strip_prefix("local:").unwrap_or(&self.location);
        if path.starts_with('/') { Some(Path::new(path)) } else { None }
    }

    /// Appends the repository's subdirectory, if any, to `base`. `base` is the configured location, or an
    /// equivalent that includes a login.
    #[must_use]
    pub fn address_from_location(&self, base: &str) -> String {
        match &self.folder {
            None => base.to_owned(),
            // A slash after `sftp:HOST:` would make the path absolute, instead of relative to the home
            // directory.
            Some(folder) if base.ends_with([':', '/']) => format!("{base}{folder}"),
            Some(folder) => format!("{base}/{folder}"),
        }
    }

    pub(super) fn with_folder(&self, folder: &str) -> Self {
        let with_folder = Self { folder: Some(folder.to_owned()), ..self.clone() };
        Self { location: with_folder.address_from_location(&self.configured_location), ..with_folder }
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
    /// Reads the repositories of the backup `name`. The second inherits the password of the first unless it
    /// has its own.
    pub(super) fn read_repositories(
        &self,
        name: &str,
        tool: &BackupTool,
        first: &RawRepository,
        second: Option<&RawRepository>,
    ) -> Result<Vec<Repository>, ConfigError> {
        let first = self.read_repository(name, tool, first)?;
        let Some(raw) = second else { return Ok(vec![first]) };
        let second = self.read_repository(name, tool, raw)?;
        if second.location == first.location {
            let message = format!("both repositories of backup `{name}` are the same");
            return Err(self.error(
                raw.repository.span(),
                message,
                "choose another location, preferably on another machine",
            ));
        }
        let password = second.password.clone().or_else(|| first.password.clone());
        Ok(vec![first, Repository { password, ..second }])
    }

    fn read_repository(
        &self,
        name: &str,
        tool: &BackupTool,
        raw: &RawRepository,
    ) -> Result<Repository, ConfigError> {
        let secret =
            |raw: &Option<Spanned<RawSecret>>| raw.as_ref().map(|file| self.read_secret(file)).transpose();
        let location = self.read_repository_location(tool, &raw.repository)?;
        let repository = Repository {
            tool: tool.name(),
            configured_location: location.clone(),
            location,
            folder: None,
            password: secret(&raw.password)?,
            environment_file: secret(&raw.environment)?,
            append_only: raw.append_only,
        };

        let reject = |message: String, help: &str| Err(self.error(raw.repository.span(), message, help));
        let is_restic = matches!(tool, BackupTool::Restic { .. } | BackupTool::ResticGuest { .. });
        let encrypts = is_restic || matches!(tool, BackupTool::PgBackRest { .. });
        for (setting, is_unsupported) in [
            ("append_only", repository.append_only && !is_restic),
            ("password", repository.password.is_some() && !encrypts),
            (
                "environment",
                repository.environment_file.is_some() && matches!(tool, BackupTool::VirtNbdBackup { .. }),
            ),
        ] {
            if is_unsupported {
                return reject(
                    format!("a repository of `{}` cannot have `{setting}`", tool.name()),
                    &format!("remove `{setting}`"),
                );
            }
        }

        let contains_repository = |path: &&std::path::PathBuf| {
            repository.local_directory().is_some_and(|directory| directory.starts_with(path))
        };
        if let Some(path) = tool.paths().iter().find(contains_repository) {
            let message = format!(
                "the repository of backup `{name}` is inside `{}`, which the backup saves",
                path.display()
            );
            return reject(message, "choose a repository on another disk, or preferably on another machine");
        }
        Ok(repository)
    }

    fn read_repository_location(&self, tool: &BackupTool, text: &SpannedText) -> Result<String, ConfigError> {
        let location = text.get_ref();
        // SAFE-6: the configuration is copied into diagnostic recordings, and the location is passed as a
        // program argument, so it must not contain a password.
        let login = location.split_once("://").and_then(|(_, rest)| rest.split('/').next()?.rsplit_once('@'));
        if login.is_some_and(|(login, _)| login.contains(':')) {
            let message = "the address of the repository contains a password";
            let help = "put the full address as RESTIC_REPOSITORY=... in the `environment` file, and omit the user and password here. Also change the password, because others may have read it";
            return Err(self.error(text.span(), message, help).without_excerpt());
        }
        let (prefixes, help): (&[&str], _) = match tool {
            BackupTool::Restic { .. } | BackupTool::ResticGuest { .. } => (
                &RESTIC_PREFIXES,
                "write an absolute path, or an address such as \"sftp:backup@10.0.0.9:/shop\", \"rest:https://backup.lan/shop\" or \"s3:https://s3.lan/shop\"",
            ),
            BackupTool::PgBackRest { .. } => (
                &PGBACKREST_PREFIXES,
                "write a directory that all hosts have mounted, or \"s3:/PATH\", \"azure:/PATH\" or \"gcs:/PATH\". A repository host (`repo1-host`) is not supported, because only that host could run the backups",
            ),
            BackupTool::VirtNbdBackup { .. } => (&["/"], "write a directory that all hosts have mounted"),
            BackupTool::Command(_) => (&[""], "write the name by which your programs know the repository"),
        };
        if location.is_empty()
            || location.contains(char::is_control)
            || !prefixes.iter().any(|prefix| location.starts_with(prefix))
        {
            let message = format!("`{}` is not a valid repository for {}", printable(location), tool.name());
            return Err(self.error(text.span(), message, help));
        }
        Ok(location.clone())
    }
}
