//! The programs that save the data of a `[[backup]]`.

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

/// The most paths of one backup: each is an argument of a program.
const PATHS_MAX: usize = 64;
/// The most patterns of `exclude`: each is an argument of a program.
const EXCLUDE_MAX: usize = 256;

/// The program that saves the data, with what it saves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupTool {
    /// Files.
    Restic {
        /// Absolute. Empty if each host saves itself.
        paths: Vec<PathBuf>,
    },
    /// The disks of a running virtual machine, wherever they are stored.
    ResticGuest {
        /// Its name in libvirt.
        domain: String,
    },
    /// A PostgreSQL cluster with its log.
    PgBackRest {
        /// The cluster.
        database: Postgres,
        /// The other backups save only what has changed.
        full_every: Duration,
    },
    /// The disks of a running virtual machine.
    VirtNbdBackup {
        /// Its name in libvirt.
        domain: String,
        /// The other backups save only what has changed.
        full_every: Duration,
    },
    /// The administrator's own programs.
    Command(BackupCommand),
}

/// The administrator's own programs for a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupCommand {
    /// What they save. Absolute, never empty.
    pub paths: Vec<PathBuf>,
    /// Makes a backup.
    pub save: Vec<String>,
    /// Prints the backups.
    pub list: Vec<String>,
    /// Restores one path of a backup into a folder.
    pub restore: Vec<String>,
    /// Deletes a backup.
    pub delete: Option<Vec<String>>,
    /// Reads a part of the repository.
    pub verify: Option<Vec<String>>,
}

impl BackupTool {
    /// The name of its setting.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Restic { .. } | Self::ResticGuest { .. } => "restic",
            Self::PgBackRest { .. } => "pgbackrest",
            Self::VirtNbdBackup { .. } => "virtnbdbackup",
            Self::Command(_) => "command",
        }
    }

    /// The saved paths, as far as the configuration names them.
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
    guests.next().filter(|_| guests.next().is_none()).map(|guest| guest.domain.clone())
}

type Words = Spanned<Vec<SpannedText>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawRestic {
    repository: SpannedText,
    paths: Option<Words>,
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
    paths: Words,
    save: Words,
    list: Words,
    restore: Words,
    delete: Option<Words>,
    verify: Option<Words>,
    environment: Option<Spanned<RawSecret>>,
}

impl ConfigReader<'_> {
    /// The tool of a backup, and the repository that its table names.
    pub(super) fn read_backup_tool(
        &self,
        name: &str,
        raw: &RawBackup,
        workload: Option<&Workload>,
    ) -> Result<(BackupTool, RawRepository), ConfigError> {
        let parts = || workload.into_iter().flat_map(|workload| &workload.parts).map(|part| &part.kind);
        let lacks = |span, part: &str, help: &str| {
            self.error(span, format!("backup `{name}` needs a workload with exactly one part `{part}`"), help)
        };
        match (&raw.restic, &raw.pgbackrest, &raw.virtnbdbackup, &raw.command) {
            (Some(restic), None, None, None) if !raw.guests => self.restic(name, restic, workload),
            (Some(restic), None, None, None) if restic.get_ref().paths.is_none() => {
                let (_, repository) = self.restic(name, restic, None)?;
                Ok((BackupTool::ResticGuest { domain: String::new() }, repository))
            }
            _ if raw.guests => {
                let what =
                    format!("backup `{name}` has `guests = true`, so it needs `restic` without `paths`");
                let help = "write `restic` as its only tool. For another tool, give the guest a [[backup]] of its own";
                Err(self.error(raw.name.span(), what, help))
            }
            _ if workload.is_none() => {
                let what = format!(
                    "backup `{name}` saves the keys of the cluster, so it needs `restic`, which encrypts them"
                );
                Err(self.error(raw.name.span(), what, "write `restic` as its only tool"))
            }
            (None, Some(table), None, None) => {
                let RawPgBackRest { repository, password, environment, full_every } = table.get_ref();
                let database = parts().find_map(|kind| {
                    if let PartKind::Postgres(one) = kind { Some(one.clone()) } else { None }
                });
                let help = "write a part such as postgres = \"15/main\" in the place of PostgreSQL's unit. `palisade replica setup` does that";
                let database = database.ok_or_else(|| lacks(table.span(), "postgres", help))?;
                let tool = BackupTool::PgBackRest {
                    database,
                    full_every: self.read_long_duration_or(full_every.as_ref(), WEEK)?,
                };
                Ok((tool, RawRepository::new(repository, password.as_ref(), environment.as_ref(), false)))
            }
            (None, None, Some(table), None) => {
                let RawVirtNbdBackup { repository, full_every } = table.get_ref();
                let Some(domain) = workload.and_then(sole_guest_domain) else {
                    return Err(lacks(
                        table.span(),
                        "libvirt",
                        "give each virtual machine a workload of its own, and name it in `workload`",
                    ));
                };
                let full_every = self.read_long_duration_or(full_every.as_ref(), WEEK)?;
                let tool = BackupTool::VirtNbdBackup { domain, full_every };
                Ok((tool, RawRepository::new(repository, None, None, false)))
            }
            (None, None, None, Some(table)) => {
                let raw = table.get_ref();
                let optional =
                    |words: &Option<Words>| words.as_ref().map(|words| self.read_command(words)).transpose();
                let command = BackupCommand {
                    paths: self.saved_paths(&raw.paths)?,
                    save: self.read_command(&raw.save)?,
                    list: self.read_command(&raw.list)?,
                    restore: self.read_command(&raw.restore)?,
                    delete: optional(&raw.delete)?,
                    verify: optional(&raw.verify)?,
                };
                Ok((
                    BackupTool::Command(command),
                    RawRepository::new(&raw.repository, None, raw.environment.as_ref(), false),
                ))
            }
            _ => {
                let what = format!(
                    "backup `{name}` needs exactly one of `restic`, `pgbackrest`, `virtnbdbackup` and `command`"
                );
                Err(self.error(raw.name.span(), what, "write one [[backup]] for each tool"))
            }
        }
    }

    fn restic(
        &self,
        name: &str,
        table: &Spanned<RawRestic>,
        workload: Option<&Workload>,
    ) -> Result<(BackupTool, RawRepository), ConfigError> {
        let RawRestic { repository, paths, password, environment, append_only } = table.get_ref();
        let tool = match (paths, workload) {
            (Some(paths), Some(_)) => BackupTool::Restic { paths: self.saved_paths(paths)? },
            (None, None) => BackupTool::Restic { paths: Vec::new() },
            (None, Some(workload)) if let Some(domain) = sole_guest_domain(workload) => {
                BackupTool::ResticGuest { domain }
            }
            (None, Some(_)) => {
                let what = format!("backup `{name}` has no `paths`");
                let help = "add the directories of the workload to `restic`, such as paths = [\"/srv/shop\"]. Only a workload with exactly one part `libvirt` needs none";
                return Err(self.error(table.span(), what, help));
            }
            (Some(paths), None) => {
                let what = format!("backup `{name}` cannot have both `cluster = true` and `paths`");
                let help = "remove `paths`: the backup of the cluster saves the configuration, the keys and the audit log";
                return Err(self.error(paths.span(), what, help));
            }
        };
        Ok((tool, RawRepository::new(repository, Some(password), environment.as_ref(), *append_only)))
    }

    fn saved_paths(&self, raw: &Words) -> Result<Vec<PathBuf>, ConfigError> {
        if !(1..=PATHS_MAX).contains(&raw.get_ref().len()) {
            let what = format!("`paths` has {} entries", raw.get_ref().len());
            return Err(self.error(raw.span(), what, format!("write 1 to {PATHS_MAX} directories or files")));
        }
        let mut seen = SeenValues::new();
        for text in raw.get_ref() {
            // Without a slash at the end, as restic notes it.
            let path: PathBuf = self.read_absolute_path(text)?.components().collect();
            let what = format!("the path `{}`", path.display());
            self.check_unique(&mut seen, path, text.span(), &what, "write each path once")?;
        }
        // A path inside another one is saved with that one.
        let paths = || seen.iter().map(|(path, _)| path);
        Ok(paths()
            .filter(|path| !paths().any(|outer| outer != *path && path.starts_with(outer)))
            .cloned()
            .collect())
    }

    pub(super) fn read_exclude_patterns(
        &self,
        list: &Words,
        tool: &BackupTool,
    ) -> Result<Vec<String>, ConfigError> {
        let BackupTool::Restic { paths } = tool else {
            let what = format!("a backup with `{}` cannot have `exclude`", tool.name());
            return Err(self.error(list.span(), what, "remove `exclude`, which needs `restic` with `paths`"));
        };
        if list.get_ref().len() > EXCLUDE_MAX {
            let what = format!("`exclude` has more than {EXCLUDE_MAX} patterns");
            return Err(self.error(list.span(), what, "join some of them with a star, such as \"*.tmp\""));
        }
        let pattern = |text: &SpannedText| {
            let written = text.get_ref();
            if written.trim().is_empty() || written.contains(char::is_control) {
                let what = format!("`{}` is not a valid pattern", printable(written));
                return Err(self.error(
                    text.span(),
                    what,
                    "write a path or a name, such as \"/srv/shop/cache\" or \"*.tmp\"",
                ));
            }
            // restic applies a pattern without a slash at its begin to every part of a path.
            let hides = |path: &&PathBuf| path.ancestors().any(|folder| folder.ends_with(Path::new(written)));
            match paths.iter().find(hides) {
                Some(path) => {
                    let what =
                        format!("`{}` would leave out all of `{}`", printable(written), path.display());
                    Err(self.error(text.span(), what, "write the whole path of what is not to be saved"))
                }
                None => Ok(written.clone()),
            }
        };
        list.get_ref().iter().map(pattern).collect()
    }
}
