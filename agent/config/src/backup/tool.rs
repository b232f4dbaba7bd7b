//! Reads which tool a `[[backup]]` uses: restic, pgBackRest, virtnbdbackup or the administrator's own
//! commands. Each tool has its own table of settings, and its own requirements on the workload.

use std::path::{Path, PathBuf};

use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::repository::RawRepository;
use super::{RawBackup, WEEK};
use crate::config_reader::{ConfigReader, SeenValues, SpannedText, printable};
use crate::error::ConfigError;
use crate::part::{PartKind, Postgres};
use crate::secret::RawSecret;
use crate::workload::Workload;

/// The maximum number of paths in one backup. Each becomes a program argument.
const PATHS_MAX: usize = 64;
/// The maximum number of patterns in `exclude`. Each becomes a program argument.
const EXCLUDE_MAX: usize = 256;

/// The program that makes a backup, with the data that it saves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupTool {
    /// Files, saved with restic.
    Restic {
        /// The absolute paths to save. Empty for the backup with `cluster = true`, in which each host saves
        /// its configuration, keys and audit log.
        paths: Vec<PathBuf>,
    },
    /// The disks of a running virtual machine, saved with restic.
    ResticGuest {
        /// The name of the libvirt domain.
        domain: String,
    },
    /// A PostgreSQL cluster and its write-ahead log, saved with pgBackRest.
    PgBackRest {
        /// The cluster.
        database: Postgres,
        /// The interval between full backups. The backups in between save only changes.
        full_every: Duration,
    },
    /// The disks of a running virtual machine, saved with virtnbdbackup.
    VirtNbdBackup {
        /// The name of the libvirt domain.
        domain: String,
        /// The interval between full backups. The backups in between save only changes.
        full_every: Duration,
    },
    /// The administrator's own programs.
    Command(BackupCommand),
}

/// The administrator's own programs for a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupCommand {
    /// The absolute paths to save. Never empty.
    pub paths: Vec<PathBuf>,
    /// Makes a backup.
    pub save: Vec<String>,
    /// Lists the existing backups.
    pub list: Vec<String>,
    /// Restores one path of a backup into a folder.
    pub restore: Vec<String>,
    /// Deletes a backup.
    pub delete: Option<Vec<String>>,
    /// Checks the integrity of a part of the repository.
    pub verify: Option<Vec<String>>,
}

impl BackupTool {
    /// The tool's key in `[[backup]]`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Restic { .. } | Self::ResticGuest { .. } => "restic",
            Self::PgBackRest { .. } => "pgbackrest",
            Self::VirtNbdBackup { .. } => "virtnbdbackup",
            Self::Command(_) => "command",
        }
    }

    /// The paths to save. Empty if the configuration does not list them.
    #[must_use]
    pub fn paths(&self) -> &[PathBuf] {
        match self {
            Self::Restic { paths } | Self::Command(BackupCommand { paths, .. }) => paths,
            Self::ResticGuest { .. } | Self::PgBackRest { .. } | Self::VirtNbdBackup { .. } => &[],
        }
    }
}

/// The name of the workload's virtual machine, if it has exactly one.
pub(super) fn sole_guest_domain(workload: &Workload) -> Option<String> {
    let mut guests = workload.guests();
    let guest = guests.next()?;
    if guests.next().is_some() {
        return None;
    }
    Some(guest.domain.clone())
}

fn first_postgres_part(workload: &Workload) -> Option<Postgres> {
    workload.parts.iter().find_map(|part| {
        if let PartKind::Postgres(database) = &part.kind { Some(database.clone()) } else { None }
    })
}

fn missing_part_message(backup: &str, part: &str) -> String {
    format!("backup `{backup}` needs a workload with exactly one `{part}` part")
}

type SpannedList = Spanned<Vec<SpannedText>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawRestic {
    repository: SpannedText,
    paths: Option<SpannedList>,
    password: Spanned<RawSecret>,
    environment: Option<Spanned<RawSecret>>,
    #[serde(default)]
    append_only: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawPgBackRest {
    repository: SpannedText,
    password: Option<Spanned<RawSecret>>,
    environment: Option<Spanned<RawSecret>>,
    full_every: Option<SpannedText>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawVirtNbdBackup {
    repository: SpannedText,
    full_every: Option<SpannedText>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawBackupCommand {
    repository: SpannedText,
    paths: SpannedList,
    save: SpannedList,
    list: SpannedList,
    restore: SpannedList,
    delete: Option<SpannedList>,
    verify: Option<SpannedList>,
    environment: Option<Spanned<RawSecret>>,
}

impl ConfigReader<'_> {
    /// Reads the tool of the backup `name`, and returns it with its first repository. `workload` is `None`
    /// for the backups with `cluster = true` or `guests = true`.
    pub(super) fn read_backup_tool(
        &self,
        name: &str,
        raw: &RawBackup,
        workload: Option<&Workload>,
    ) -> Result<(BackupTool, RawRepository), ConfigError> {
        match (&raw.restic, &raw.pgbackrest, &raw.virtnbdbackup, &raw.command) {
            (Some(restic), None, None, None) if !raw.guests => self.read_restic(name, restic, workload),
            (Some(restic), None, None, None) if restic.get_ref().paths.is_none() => {
                let (_, repository) = self.read_restic(name, restic, None)?;
                // The domain is filled in when the table is expanded into one backup for each guest.
                Ok((BackupTool::ResticGuest { domain: String::new() }, repository))
            }
            _ if raw.guests => {
                let message =
                    format!("backup `{name}` has `guests = true`, so it needs `restic` without `paths`");
                let help =
                    "use `restic` as its only tool. For another tool, give the VM a [[backup]] of its own";
                Err(self.error(raw.name.span(), message, help))
            }
            _ if workload.is_none() => {
                let message = format!(
                    "backup `{name}` saves the keys of the cluster, so it needs `restic`, which encrypts them"
                );
                Err(self.error(raw.name.span(), message, "use `restic` as its only tool"))
            }
            (None, Some(table), None, None) => self.read_pgbackrest(name, table, workload),
            (None, None, Some(table), None) => self.read_virtnbdbackup(name, table, workload),
            (None, None, None, Some(table)) => self.read_backup_commands(table.get_ref()),
            _ => {
                let message = format!(
                    "backup `{name}` needs exactly one of `restic`, `pgbackrest`, `virtnbdbackup` and `command`"
                );
                Err(self.error(raw.name.span(), message, "write one [[backup]] for each tool"))
            }
        }
    }

    fn read_pgbackrest(
        &self,
        name: &str,
        table: &Spanned<RawPgBackRest>,
        workload: Option<&Workload>,
    ) -> Result<(BackupTool, RawRepository), ConfigError> {
        let RawPgBackRest { repository, password, environment, full_every } = table.get_ref();
        let Some(database) = workload.and_then(first_postgres_part) else {
            let help = "replace PostgreSQL's unit with a part such as postgres = \"15/main\". To do so, run `palisade replica setup`";
            return Err(self.error(table.span(), missing_part_message(name, "postgres"), help));
        };
        let full_every = self.read_long_duration_or(full_every.as_ref(), WEEK)?;
        let tool = BackupTool::PgBackRest { database, full_every };
        Ok((tool, RawRepository::new(repository, password.as_ref(), environment.as_ref(), false)))
    }

    fn read_virtnbdbackup(
        &self,
        name: &str,
        table: &Spanned<RawVirtNbdBackup>,
        workload: Option<&Workload>,
    ) -> Result<(BackupTool, RawRepository), ConfigError> {
        let RawVirtNbdBackup { repository, full_every } = table.get_ref();
        let Some(domain) = workload.and_then(sole_guest_domain) else {
            let help = "give each virtual machine a workload of its own, and name it in `workload`";
            return Err(self.error(table.span(), missing_part_message(name, "libvirt"), help));
        };
        let full_every = self.read_long_duration_or(full_every.as_ref(), WEEK)?;
        let tool = BackupTool::VirtNbdBackup { domain, full_every };
        Ok((tool, RawRepository::new(repository, None, None, false)))
    }

    fn read_backup_commands(
        &self,
        raw: &RawBackupCommand,
    ) -> Result<(BackupTool, RawRepository), ConfigError> {
        let read_optional =
            |words: &Option<SpannedList>| words.as_ref().map(|words| self.read_command(words)).transpose();
        let command = BackupCommand {
            paths: self.read_backup_paths(&raw.paths)?,
            save: self.read_command(&raw.save)?,
            list: self.read_command(&raw.list)?,
            restore: self.read_command(&raw.restore)?,
            delete: read_optional(&raw.delete)?,
            verify: read_optional(&raw.verify)?,
        };
        let repository = RawRepository::new(&raw.repository, None, raw.environment.as_ref(), false);
        Ok((BackupTool::Command(command), repository))
    }

    fn read_restic(
        &self,
        name: &str,
        table: &Spanned<RawRestic>,
        workload: Option<&Workload>,
    ) -> Result<(BackupTool, RawRepository), ConfigError> {
        let RawRestic { repository, paths, password, environment, append_only } = table.get_ref();
        let tool = match (paths, workload) {
            (Some(paths), Some(_)) => BackupTool::Restic { paths: self.read_backup_paths(paths)? },
            (None, None) => BackupTool::Restic { paths: Vec::new() },
            (None, Some(workload)) if let Some(domain) = sole_guest_domain(workload) => {
                BackupTool::ResticGuest { domain }
            }
            (None, Some(_)) => {
                let message = format!("backup `{name}` has no `paths`");
                let help = "add the directories of the workload to `restic`, such as paths = [\"/srv/shop\"]. Only a workload with exactly one `libvirt` part needs none";
                return Err(self.error(table.span(), message, help));
            }
            (Some(paths), None) => {
                let message = format!("backup `{name}` cannot have both `cluster = true` and `paths`");
                let help = "remove `paths`: the backup of the cluster saves the configuration, the keys and the audit log";
                return Err(self.error(paths.span(), message, help));
            }
        };
        Ok((tool, RawRepository::new(repository, Some(password), environment.as_ref(), *append_only)))
    }

    fn read_backup_paths(&self, raw: &SpannedList) -> Result<Vec<PathBuf>, ConfigError> {
        if !(1..=PATHS_MAX).contains(&raw.get_ref().len()) {
            let message = format!("`paths` has {} entries", raw.get_ref().len());
            return Err(self.error(
                raw.span(),
                message,
                format!("write 1 to {PATHS_MAX} directories or files"),
            ));
        }
        let mut seen = SeenValues::new();
        for text in raw.get_ref() {
            // Remove any trailing slash, as restic does in its snapshots.
            let path: PathBuf = self.read_absolute_path(text)?.components().collect();
            let subject = format!("the path `{}`", path.display());
            self.check_unique(&mut seen, path, text.span(), &subject, "list each path only once")?;
        }
        // Drop nested paths, which are saved with their parent directory.
        let paths = || seen.iter().map(|(path, _)| path);
        Ok(paths()
            .filter(|path| !paths().any(|outer| outer != *path && path.starts_with(outer)))
            .cloned()
            .collect())
    }

    pub(super) fn read_exclude_patterns(
        &self,
        list: &SpannedList,
        tool: &BackupTool,
    ) -> Result<Vec<String>, ConfigError> {
        let BackupTool::Restic { paths } = tool else {
            let message = format!("a backup with `{}` cannot have `exclude`", tool.name());
            return Err(self.error(
                list.span(),
                message,
                "remove `exclude`, which needs `restic` with `paths`",
            ));
        };
        if list.get_ref().len() > EXCLUDE_MAX {
            let message = format!("`exclude` has more than {EXCLUDE_MAX} patterns");
            return Err(self.error(
                list.span(),
                message,
                "combine some of them with a wildcard, such as \"*.tmp\"",
            ));
        }
        let read_pattern = |text: &SpannedText| {
            let pattern = text.get_ref();
            if pattern.trim().is_empty() || pattern.contains(char::is_control) {
                let message = format!("`{}` is not a valid pattern", printable(pattern));
                return Err(self.error(
                    text.span(),
                    message,
                    "write a path or a name, such as \"/srv/shop/cache\" or \"*.tmp\"",
                ));
            }
            // restic matches a pattern without a leading slash at any depth, so the pattern can exclude a
            // parent directory of a saved path.
            let is_excluded =
                |path: &&PathBuf| path.ancestors().any(|folder| folder.ends_with(Path::new(pattern)));
            match paths.iter().find(is_excluded) {
                Some(path) => {
                    let message =
                        format!("`{}` would exclude all of `{}`", printable(pattern), path.display());
                    Err(self.error(text.span(), message, "write the full path of the files to exclude"))
                }
                None => Ok(pattern.clone()),
            }
        };
        list.get_ref().iter().map(read_pattern).collect()
    }
}
