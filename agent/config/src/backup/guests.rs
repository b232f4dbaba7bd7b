//! Expands the `[[backup]]` with `guests = true` into one backup for each virtual machine (*guest*).
//!
//! Each guest gets its own restic repository, in a subdirectory of the configured location. restic needs an
//! exclusive lock to delete or tag snapshots, and a shared repository would rarely be free while several
//! hosts back up their guests.

use super::tool::sole_guest_domain;
use super::{Backup, BackupTool, RawBackup};
use crate::cluster::Cluster;
use crate::config_reader::{ConfigReader, SeenValues};
use crate::error::ConfigError;
use crate::workload::Workload;

/// The subdirectory that holds an empty repository, next to the repositories of the guests.
const MARKER_REPOSITORY: &str = ".palisade";

/// The `[[backup]]` table that covers all virtual machines.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AllGuestsBackup {
    /// The settings that the backups of all guests share. The repositories in these settings stay empty. A
    /// host opens them only to verify the location and the password before it creates the repository of a new
    /// guest.
    pub settings: Backup,
    /// The workloads or domains to leave out. They need not exist, because a guest may have been removed.
    pub except: Vec<String>,
}

impl AllGuestsBackup {
    pub(super) fn new(settings: Backup, raw: &RawBackup) -> Self {
        let except = raw.except.iter().flat_map(|names| names.get_ref());
        Self {
            settings: in_folder(&settings, MARKER_REPOSITORY),
            except: except.map(|name| name.get_ref().clone()).collect(),
        }
    }

    /// Returns the backup that this table would have had for a removed workload called `name`. Returns `None`
    /// if `name` cannot be the name of a guest's repository.
    #[must_use]
    pub fn backup_of_removed_guest(&self, name: &str) -> Option<Backup> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if ["", ".", "..", MARKER_REPOSITORY].contains(&name) || !name.bytes().all(is_allowed) {
            return None;
        }
        Some(Backup {
            name: name.to_owned(),
            tool: BackupTool::ResticGuest { domain: name.to_owned() },
            ..in_folder(&self.settings, name)
        })
    }

    /// Whether the workload has a guest that is neither listed in `except` nor saved by one of the backups in
    /// `others`.
    fn covers(&self, workload: &Workload, others: &[Backup]) -> bool {
        workload.has_guest()
            && !self.except.iter().any(|name| has_workload_or_domain_name(workload, name))
            && others.iter().all(|backup| backup.workload != Some(workload.id))
    }
}

impl Cluster {
    /// Returns one backup for each `[[backup]]` table, without the expanded backups of the guests.
    pub fn backup_tables(&self) -> impl Iterator<Item = &Backup> {
        let explicit = self.backups.iter().filter(|backup| !backup.is_guest_backup());
        explicit.chain(self.guest_backup.iter().map(|table| &table.settings))
    }

    /// Returns warnings about entries of `except` that match no guest, and about guests that are not backed
    /// up.
    pub(crate) fn guest_backup_warnings(&self) -> Vec<String> {
        let Some(table) = &self.guest_backup else { return Vec::new() };
        let is_known = |name: &str| {
            self.workloads
                .iter()
                .any(|workload| workload.has_guest() && has_workload_or_domain_name(workload, name))
        };
        let unknown = table.except.iter().filter(|name| !is_known(name)).map(|name| {
            format!("`except` has `{name}`, which is not a protected VM. Correct the name, or remove it")
        });
        let unsaved = self.workloads.iter().filter(|workload| table.covers(workload, &self.backups)).map(|workload| {
            format!(
                "workload `{}` is not saved, because it has several VMs. Give each one a workload of its own, or add the workload to `except`",
                workload.name
            )
        });
        unknown.chain(unsaved).map(|message| format!("backup `{}`: {message}", table.settings.name)).collect()
    }
}

impl ConfigReader<'_> {
    /// Creates the backup of each guest that `table` covers. `others` are the backups of the other tables,
    /// and `names` has the names of all tables.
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
            if let Some((_, span)) = names.iter().find(|(used_name, _)| used_name == name) {
                let message =
                    format!("VM `{name}` needs this name for its own backup, because of `guests = true`");
                let help = format!(
                    "rename workload `{name}`, or add it to `except`, and give it a [[backup]] with another name"
                );
                return Err(self.error(span.clone(), message, help));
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

/// Returns a copy of `backup` whose repositories are in the subdirectory `folder`.
fn in_folder(backup: &Backup, folder: &str) -> Backup {
    let repositories = backup.repositories.iter().map(|repository| repository.with_folder(folder)).collect();
    Backup { repositories, ..backup.clone() }
}

fn has_workload_or_domain_name(workload: &Workload, name: &str) -> bool {
    workload.name == name || workload.guests().any(|guest| guest.domain == name)
}
