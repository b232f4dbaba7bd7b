//! The `[[backup]]` with `guests = true`. It stands for one backup of each virtual machine.
//!
//! Each guest has a repository of its own. restic deletes and tags only under an exclusive lock, which a shared repository would never be
//! free for while several hosts save their guests.

use super::tool::sole_guest_domain;
use super::{Backup, BackupTool, RawBackup};
use crate::cluster::Cluster;
use crate::config_reader::{ConfigReader, SeenValues};
use crate::error::ConfigError;
use crate::workload::Workload;

/// The folder of an empty repository beside those of the guests.
const MARKER: &str = ".palisade";

/// The table that saves all virtual machines.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AllGuestsBackup {
    /// Its settings, without a guest. Its repositories stay empty. A host that can open them has the right place and the right password, and
    /// may create the repository of a new guest.
    pub settings: Backup,
    /// The names that are left out. They need not exist, because a guest may have been removed.
    pub except: Vec<String>,
}

impl AllGuestsBackup {
    pub(super) fn new(settings: Backup, raw: &RawBackup) -> Self {
        let except = raw.except.iter().flat_map(|names| names.get_ref());
        Self {
            settings: in_folder(&settings, MARKER),
            except: except.map(|name| name.get_ref().clone()).collect(),
        }
    }

    /// The backup that the table has made of a guest whose workload had this name. `None`: no such repository can exist.
    #[must_use]
    pub fn backup_of_removed_guest(&self, name: &str) -> Option<Backup> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if ["", ".", "..", MARKER].contains(&name) || !name.bytes().all(is_allowed) {
            return None;
        }
        Some(Backup {
            name: name.to_owned(),
            tool: BackupTool::ResticGuest { domain: name.to_owned() },
            ..in_folder(&self.settings, name)
        })
    }

    /// Whether the workload has a guest that is neither excepted nor saved by one of the `others`.
    fn covers(&self, workload: &Workload, others: &[Backup]) -> bool {
        workload.has_guest()
            && !self.except.iter().any(|name| is_called(workload, name))
            && others.iter().all(|backup| backup.workload != Some(workload.id))
    }
}

impl Cluster {
    /// The backups as the file has them: one for each table.
    pub fn backup_tables(&self) -> impl Iterator<Item = &Backup> {
        let own = self.backups.iter().filter(|backup| !backup.is_guest_backup());
        own.chain(self.guest_backup.iter().map(|table| &table.settings))
    }

    /// The exceptions that name no guest, and the guests that the table cannot save.
    pub(crate) fn guest_backup_warnings(&self) -> Vec<String> {
        let Some(table) = &self.guest_backup else { return Vec::new() };
        let is_known = |name: &str| self.workloads.iter().any(|one| one.has_guest() && is_called(one, name));
        let unknown = table.except.iter().filter(|name| !is_known(name)).map(|name| {
            format!("`except` has `{name}`, which is not a protected guest. Correct the name, or remove it")
        });
        let unsaved = self.workloads.iter().filter(|one| table.covers(one, &self.backups)).map(|workload| {
            format!(
                "workload `{}` is not saved, because it has several guests. Give each one a workload of its own, or add the workload to `except`",
                workload.name
            )
        });
        unknown.chain(unsaved).map(|what| format!("backup `{}`: {what}", table.settings.name)).collect()
    }
}

impl ConfigReader<'_> {
    /// `others` are the backups of the other tables, and `names` those of all tables.
    pub(super) fn expand_guest_backups(
        &self,
        table: &AllGuestsBackup,
        workloads: &[Workload],
        others: &[Backup],
        names: &SeenValues<String>,
    ) -> Result<Vec<Backup>, ConfigError> {
        let mut backups = Vec::new();
        for workload in workloads.iter().filter(|workload| table.covers(workload, others)) {
            let Some(domain) = sole_guest_domain(workload) else { continue };
            let name = &workload.name;
            if let Some((_, span)) = names.iter().find(|(taken, _)| taken == name) {
                let what =
                    format!("guest `{name}` needs this name for its own backup, because of `guests = true`");
                let help = format!(
                    "rename workload `{name}`, or add it to `except`, and give it a [[backup]] with another name"
                );
                return Err(self.error(span.clone(), what, help));
            }
            backups.push(Backup {
                name: name.clone(),
                workload: Some(workload.id),
                tool: BackupTool::ResticGuest { domain },
                ..in_folder(&table.settings, name)
            });
        }
        Ok(backups)
    }
}

fn in_folder(backup: &Backup, folder: &str) -> Backup {
    let repositories = backup.repositories.iter().map(|repository| repository.with_folder(folder)).collect();
    Backup { repositories, ..backup.clone() }
}

fn is_called(workload: &Workload, name: &str) -> bool {
    workload.name == name || workload.guests().any(|guest| guest.domain == name)
}
