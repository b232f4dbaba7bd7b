//! Backups: the jobs for each `[[backup]]` table of the configuration, and restores.
//!
//! A [`LocalBackup`] is one such table as seen from one host. The table names a workload (a service that the
//! cluster keeps running), a backup tool and one or two repositories. Each run of the backup adds a
//! [`BackupSnapshot`] to each repository. A table without a workload saves the host's own configuration. A
//! table with `guests = true` is a template, from which each guest (virtual machine) gets a backup of its
//! own.
//!
//! Each job has a module in the folder `backup`, and each tool has one in `backup/tool`. What the cluster
//! knows about a backup beyond the content of its repositories is kept in the *ledger*, of which every host
//! has a copy.

mod adopt;
mod attributes;
mod database;
mod excluded;
mod expire;
pub mod first_start;
mod fuse;
pub(crate) mod guest;
pub(crate) mod hooks;
mod inventory;
mod job;
mod ledger;
pub mod live_restore;
mod new_guest_repository;
mod owner;
mod readiness;
mod removed_guests;
mod repository;
pub mod restore;
mod restore_paths;
mod restore_test;
mod retention;
mod retention_hold;
mod save;
mod scrub;
mod selection;
mod shrink_detection;
mod snapshot_marks;
mod sources;
mod state_announcement;
pub(crate) mod swap;
#[cfg(test)]
pub(crate) mod testing;
mod tool;
mod unchecked;
mod vanished;
mod verify;
mod wal_archive;
mod watch;
mod write_back;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub use adopt::BackupAdoption;
use database::LiveDatabase;
pub use guest::files::GuestFiles;
use ledger::BackupLedger;
pub use owner::{BackupOrigin, SnapshotOwner};
use palisade_client::jobs::JobFiles;
use palisade_client::{Status, format_size};
use palisade_config::{
    Backup, BackupTask, BackupTool, Cluster, PartKind, Repository, ScrubTool, SecretRef, referenced_files,
};
pub use selection::SnapshotFilter;
use tool::RepositoryTool;
pub(crate) use tool::restic::{LOCK_NOTE, LeftoverLock};
pub use tool::{BackupSnapshot, FetchResult};
pub(crate) use watch::BackupWatcher;

use crate::failure::JobFailure;
use crate::job::{Job, JobError, JobOutput};
use crate::secrets::CREDENTIALS_FOLDER;

/// Holds the configuration and the keys that `palisade init` generates.
const CONFIG_FOLDER: &str = "/etc/palisade";
const JOURNAL_FOLDER: &str = "/var/lib/palisade/journal";

/// Returns this host's jobs for all configured backups.
pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let mut jobs: Vec<Box<dyn Job>> = Vec::new();
    for settings in &cluster.backups {
        let backup = LocalBackup::new(cluster, settings, &status.host);
        for task in settings.tasks() {
            jobs.push(Box::new(backup.job(task)));
        }
    }
    if !cluster.backups.is_empty() {
        let backups = backups_to_check_for_readiness(cluster, &status.host);
        jobs.push(Box::new(readiness::BackupReadinessJob { backups }));
    }
    jobs
}

/// Returns the backups that this host must be able to make and restore, now or after a failover.
fn backups_to_check_for_readiness(cluster: &Cluster, host_name: &str) -> Vec<LocalBackup> {
    let host_id = cluster.host_named(host_name).map(|host| host.id);
    let may_run_here = |backup: &&Backup| {
        let workload = backup.workload.and_then(|id| cluster.workload(id));
        workload.is_none_or(|workload| host_id.is_some_and(|id| workload.hosts.contains(&id)))
    };
    let (guest_backups, mut to_check): (Vec<&Backup>, Vec<&Backup>) =
        cluster.backups.iter().filter(may_run_here).partition(|backup| backup.is_guest_backup());

    // All guests use the same server, password and programs, so checking their template is enough.
    if !guest_backups.is_empty()
        && let Some(template) = &cluster.guest_backup
    {
        to_check.push(&template.settings);
    }
    to_check.into_iter().map(|backup| LocalBackup::new(cluster, backup, host_name)).collect()
}

/// A configured backup, as seen from one host.
#[derive(Clone, Debug)]
pub struct LocalBackup {
    /// The `[[backup]]` table from the configuration.
    pub settings: Backup,
    /// The workload to save. `None` for a backup of the host itself, and for the template of all guests.
    pub workload: Option<String>,
    /// The name of this host.
    host: String,
    /// The cluster and machine that are recorded in new snapshots as their origin.
    origin: BackupOrigin,
    /// The machine ids of all hosts in the cluster.
    machine_ids: BTreeSet<String>,
    /// The name under which snapshots are stored. A workload uses one name on all hosts, because the
    /// snapshots of a host that no longer runs it would otherwise never expire.
    name_in_repository: String,
    /// The files to save. Empty if the tool finds them by itself.
    paths: Vec<PathBuf>,
    /// Other backups that use one of our restic repositories, and may therefore share data with this one.
    backups_sharing_repository: Vec<Backup>,
    /// An empty folder that the tool uses instead of this host's cache.
    fresh_cache_folder: Option<PathBuf>,
    /// Whether the backup is accessed by a background job, as opposed to an interactive command.
    is_in_job: bool,
    /// Whether an operator has requested the next snapshot, which protects it from retention for a while.
    is_manual: bool,
}

impl LocalBackup {
    /// Resolves the settings of `backup` for the given host.
    #[must_use]
    pub fn new(cluster: &Cluster, backup: &Backup, host: &str) -> Self {
        let workload =
            backup.workload.and_then(|id| cluster.workload(id)).map(|workload| workload.name.clone());
        let (name_in_repository, paths) = if workload.is_some() || backup.is_guest_backup() {
            (backup.name.clone(), backup.tool.paths().to_vec())
        } else {
            // The `@` keeps this name apart from those of workload backups.
            (format!("{}@{host}", backup.name), host_backup_paths(cluster))
        };
        let machine_id = cluster.host_named(host).map(|host| host.machine_id.to_string()).unwrap_or_default();
        let uses_our_location = |repository: &Repository| {
            backup.repositories.iter().any(|own| own.location == repository.location)
        };
        let shares_repository = |other: &&Backup| {
            other.name != backup.name
                && matches!(other.tool, BackupTool::Restic { .. } | BackupTool::ResticGuest { .. })
                && other.repositories.iter().any(uses_our_location)
        };

        Self {
            backups_sharing_repository: cluster.backups.iter().filter(shares_repository).cloned().collect(),
            settings: backup.clone(),
            workload,
            host: host.to_owned(),
            origin: BackupOrigin { cluster: cluster.name.clone(), machine_id },
            machine_ids: cluster.hosts.iter().map(|host| host.machine_id.to_string()).collect(),
            name_in_repository,
            paths,
            fresh_cache_folder: None,
            is_in_job: false,
            is_manual: false,
        }
    }

    /// Returns the job that performs `task` for this backup.
    #[must_use]
    pub fn job(&self, task: BackupTask) -> impl Job + use<> {
        job::BackupJob {
            name: task.job_name(&self.settings.name),
            task,
            backup: Self { is_in_job: true, ..self.clone() },
        }
    }

    /// Imports the results of this backup's latest jobs from the other hosts, so that this host can show
    /// them.
    pub fn sync_job_records(&self) {
        BackupLedger::read(self).import_job_records(self);
    }

    /// Returns the command with which an append-only server applies the retention policy. Hosts cannot delete
    /// snapshots on such a server.
    #[must_use]
    pub fn server_prune_command(&self) -> Option<String> {
        let policy = self.settings.retention?;
        if !self.settings.repositories.iter().any(|repository| repository.append_only) {
            return None;
        }
        Some(tool::restic::server_prune_command(self, &policy))
    }

    /// Returns the files to save. The list is empty if the tool finds them by itself.
    #[must_use]
    pub fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    /// Returns the name of the saved PostgreSQL cluster, as `pg_lsclusters` prints it.
    #[must_use]
    pub fn database_name(&self) -> Option<String> {
        self.database().map(|database| database.display_name())
    }

    fn database(&self) -> Option<LiveDatabase> {
        match &self.settings.tool {
            BackupTool::PgBackRest { database, .. } => Some(LiveDatabase::from_part(database)),
            BackupTool::Restic { .. }
            | BackupTool::ResticGuest { .. }
            | BackupTool::VirtNbdBackup { .. }
            | BackupTool::Command(_) => None,
        }
    }

    /// Whether `task` runs only on the workload's current host, so that its runs on all hosts form one
    /// history.
    fn follows_workload(&self, task: BackupTask) -> bool {
        let scrubs_replicas =
            self.settings.scrub.as_ref().is_some_and(|scrub| matches!(scrub.tool, ScrubTool::Postgres(_)));
        self.workload.is_some() && !(task == BackupTask::Scrub && scrubs_replicas)
    }

    fn is_job_running(&self, task: BackupTask) -> bool {
        JobFiles(&task.job_name(&self.settings.name)).is_running()
    }

    /// Runs `work` on each repository, even if it fails on an earlier one, and combines the results.
    fn for_each_repository(
        &self,
        mut work: impl FnMut(&dyn RepositoryTool) -> Result<JobOutput, JobError>,
    ) -> Result<JobOutput, JobError> {
        let tools = tool::tools_for(self);
        let mut summaries = Vec::new();
        let mut warnings = Vec::new();
        let mut failures = Vec::new();
        let mut done_elsewhere_ago = None;
        for tool in &tools {
            let prefix =
                if tools.len() > 1 { format!("{}: ", tool.repository().location) } else { String::new() };
            let add_prefix = |failure: JobFailure| failure.map_message(|text| format!("{prefix}{text}"));
            match work(tool.as_ref()) {
                Ok(output) => {
                    summaries.push(format!("{prefix}{}", output.summary));
                    warnings.extend(output.warning.map(add_prefix));
                    done_elsewhere_ago = done_elsewhere_ago.max(output.done_elsewhere_ago);
                }
                Err(JobError::Failed(failure)) => failures.push(add_prefix(failure)),
                Err(error @ JobError::NoLongerAssigned(_)) => return Err(error),
            }
        }

        if let Some(failure) = JobFailure::combine_all(failures) {
            let other_results = summaries.into_iter().map(JobFailure::from).chain(warnings);
            return Err(other_results.fold(failure, JobFailure::combine).into());
        }
        Ok(JobOutput {
            summary: summaries.join(". "),
            warning: JobFailure::combine_all(warnings),
            done_elsewhere_ago,
        })
    }
}

/// Returns the files that a reinstalled host needs to rejoin the cluster.
fn host_backup_paths(cluster: &Cluster) -> Vec<PathBuf> {
    // If we cannot tell whether a file exists, it stays on the list. The backup then fails instead of
    // silently omitting the file.
    let may_exist = |path: &PathBuf| path.try_exists().unwrap_or(true);

    let required_files = referenced_files::required_files(cluster).into_iter().map(|(path, _)| path);
    // Each host has its own client certificate for an MQTT broker.
    let client_certificates = referenced_files::broker_certificates(cluster)
        .filter_map(|(_, tls)| Some(tls.client_identity()?.0.to_owned()));
    let secrets =
        referenced_files::all_secrets(cluster).into_iter().filter_map(|(_, secret, _)| match secret {
            SecretRef::File(path) => Some(path.clone()),
            // The file is optional, because a systemd drop-in may load the credential from elsewhere.
            SecretRef::SystemdCredential(name) => {
                Some(Path::new(CREDENTIALS_FOLDER).join(name)).filter(may_exist)
            }
        });
    // A workload's configuration has to be in place before its data can be restored.
    let workload_configs = cluster.workloads.iter().flat_map(|workload| &workload.parts).filter_map(|part| {
        if let PartKind::Postgres(database) = &part.kind {
            Some(LiveDatabase::from_part(database).config_path("").components().collect())
        } else if let PartKind::Libvirt(guest) = &part.kind {
            guest.xml.clone()
        } else if let PartKind::Drbd(_) = &part.kind {
            Some(PathBuf::from("/etc/drbd.d"))
        } else {
            None
        }
    });

    let mut paths = vec![PathBuf::from(CONFIG_FOLDER), PathBuf::from(JOURNAL_FOLDER)];
    for path in
        required_files.chain(client_certificates).chain(secrets).chain(workload_configs.filter(may_exist))
    {
        // Certificates are often symbolic links, and restic would save only the link.
        let path = path.canonicalize().unwrap_or(path);
        if !paths.iter().any(|saved| path.starts_with(saved)) {
            paths.push(path);
        }
    }
    paths
}
