//! `[[backup]]`: its jobs, and restores. Each job has a file in the folder `backup`, and each tool that stores the data one in `backup/tool`.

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
pub(crate) mod swap;
#[cfg(test)]
pub(crate) mod testing;
mod tool;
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
    Backup, BackupTask, BackupTool, Cluster, PartKind, ScrubTool, SecretRef, referenced_files,
};
pub use selection::SnapshotFilter;
use tool::RepositoryTool;
pub(crate) use tool::restic::{LOCK_NOTE, LeftoverLock};
pub use tool::{BackupSnapshot, FetchResult};
pub(crate) use watch::BackupWatcher;

use crate::failure::JobFailure;
use crate::job::{Job, JobError, JobOutput};
use crate::secrets::CREDENTIALS_FOLDER;

/// The configuration, with the keys that `palisade init` makes.
const SETTINGS: &str = "/etc/palisade";
const JOURNAL: &str = "/var/lib/palisade/journal";

/// The jobs of all backups of the cluster, as this host has to run them.
pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let of_backup = |backup: &Backup| {
        let here = LocalBackup::new(cluster, backup, &status.host);
        backup.tasks().map(move |task| Box::new(here.job(task)) as Box<dyn Job>)
    };
    let me = cluster.host_named(&status.host).map(|host| host.id);
    let may_run_here = |backup: &&Backup| {
        let workload = backup.workload.and_then(|id| cluster.workload(id));
        workload.is_none_or(|workload| me.is_some_and(|me| workload.hosts.contains(&me)))
    };
    // The guests have one server, one password and the same programs, so their table stands for all of them.
    let (guests, others): (Vec<&Backup>, Vec<_>) =
        cluster.backups.iter().filter(may_run_here).partition(|backup| backup.is_guest_backup());
    let table = guests.first().and(cluster.guest_backup.as_ref()).map(|table| &table.settings);
    let own = others.into_iter().chain(table).map(|backup| LocalBackup::new(cluster, backup, &status.host));
    let ready = (!cluster.backups.is_empty())
        .then(|| Box::new(readiness::BackupReadinessJob(own.collect())) as Box<dyn Job>);
    cluster.backups.iter().flat_map(of_backup).chain(ready).collect()
}

/// One backup on one host.
#[derive(Clone, Debug)]
pub struct LocalBackup {
    /// As the configuration has it.
    pub settings: Backup,
    /// The workload that it saves. `None`: it saves the host itself, or is the table of all guests.
    pub workload: Option<String>,
    /// This host.
    host: String,
    /// What its new backups say of their origin.
    origin: BackupOrigin,
    /// The machines of all hosts.
    machine_ids: BTreeSet<String>,
    /// The name under which its backups stand in a repository. For a workload it is the same on every host: else the backups of a host that
    /// no longer makes them would never expire.
    name_in_repository: String,
    /// The files that it saves, unless its tool finds them by itself.
    paths: Vec<PathBuf>,
    /// The other backups that share a repository of restic with it, and so their data.
    backups_sharing_repository: Vec<Backup>,
    /// An empty folder that the tool uses instead of this host's cache.
    fresh_cache_folder: Option<PathBuf>,
    /// Whether it is used by a job, for which nobody waits.
    is_in_job: bool,
    /// Whether it makes a backup that an operator counts on.
    is_manual: bool,
}

impl LocalBackup {
    /// The backup as it is made on the named host.
    #[must_use]
    pub fn new(cluster: &Cluster, backup: &Backup, host: &str) -> Self {
        let workload =
            backup.workload.and_then(|id| cluster.workload(id)).map(|workload| workload.name.clone());
        let (owner, paths) = match workload.is_some() || backup.is_guest_backup() {
            true => (backup.name.clone(), backup.tool.paths().to_vec()),
            // No backup of a workload has such a name.
            false => (format!("{}@{host}", backup.name), own_files(cluster)),
        };
        let machine = cluster.host_named(host).map(|host| host.machine_id.to_string()).unwrap_or_default();
        let maker = BackupOrigin { cluster: cluster.name.clone(), machine_id: machine };
        let machines = cluster.hosts.iter().map(|host| host.machine_id.to_string()).collect();
        let is_neighbour = |other: &&Backup| {
            other.name != backup.name
                && matches!(other.tool, BackupTool::Restic { .. } | BackupTool::ResticGuest { .. })
                && other
                    .repositories
                    .iter()
                    .any(|one| backup.repositories.iter().any(|own| own.location == one.location))
        };
        Self {
            backups_sharing_repository: cluster.backups.iter().filter(is_neighbour).cloned().collect(),
            settings: backup.clone(),
            workload,
            host: host.to_owned(),
            origin: maker,
            machine_ids: machines,
            name_in_repository: owner,
            paths,
            fresh_cache_folder: None,
            is_in_job: false,
            is_manual: false,
        }
    }

    /// One of its jobs.
    #[must_use]
    pub fn job(&self, task: BackupTask) -> impl Job + use<> {
        job::BackupJob {
            name: task.job_name(&self.settings.name),
            task,
            backup: Self { is_in_job: true, ..self.clone() },
        }
    }

    /// Lets this host show the last runs of the backup's jobs on any host.
    pub fn sync_job_records(&self) {
        BackupLedger::read(self).import_job_records(self);
    }

    /// The command by which a server that lets no host delete a backup applies `keep`.
    #[must_use]
    pub fn server_prune_command(&self) -> Option<String> {
        let keep =
            self.settings.retention.filter(|_| self.settings.repositories.iter().any(|one| one.append_only));
        keep.map(|keep| tool::restic::server_prune_command(self, &keep))
    }

    /// The files that it saves. Empty if its tool finds them by itself.
    #[must_use]
    pub fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    /// The PostgreSQL cluster that it saves, as `pg_lsclusters` names it.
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

    /// Whether the job runs where the workload runs, so that its runs on all hosts are one history.
    fn follows_workload(&self, task: BackupTask) -> bool {
        let scrubs_copies =
            self.settings.scrub.as_ref().is_some_and(|scrub| matches!(scrub.tool, ScrubTool::Postgres(_)));
        self.workload.is_some() && !(task == BackupTask::Scrub && scrubs_copies)
    }

    fn is_job_running(&self, task: BackupTask) -> bool {
        JobFiles(&task.job_name(&self.settings.name)).is_running()
    }

    /// Does something with each repository, also if it fails with the first one. Returns the results in words.
    fn for_each_repository(
        &self,
        mut work: impl FnMut(&dyn RepositoryTool) -> Result<JobOutput, JobError>,
    ) -> Result<JobOutput, JobError> {
        let tools = tool::tools_for(self);
        let (mut results, mut warnings, mut failures, mut done_ago) =
            (Vec::new(), Vec::new(), Vec::new(), None);
        for tool in &tools {
            let place =
                if tools.len() > 1 { format!("{}: ", tool.repository().location) } else { String::new() };
            let named = |trouble: JobFailure| trouble.map_message(|text| format!("{place}{text}"));
            match work(tool.as_ref()) {
                Ok(succeeded) => {
                    results.push(format!("{place}{}", succeeded.summary));
                    warnings.extend(succeeded.warning.map(named));
                    done_ago = done_ago.max(succeeded.done_elsewhere_ago);
                }
                Err(JobError::Failed(why)) => failures.push(named(why)),
                Err(elsewhere @ JobError::NoLongerAssigned(_)) => return Err(elsewhere),
            }
        }
        match JobFailure::combine_all(failures) {
            Some(failure) => {
                let others = results.into_iter().map(JobFailure::from).chain(warnings);
                Err(others.fold(failure, JobFailure::combine).into())
            }
            None => Ok(JobOutput {
                summary: results.join(". "),
                warning: JobFailure::combine_all(warnings),
                done_elsewhere_ago: done_ago,
            }),
        }
    }
}

/// Everything that a host needs to become a member again.
fn own_files(cluster: &Cluster) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::from(SETTINGS), PathBuf::from(JOURNAL)];
    let files = referenced_files::required_files(cluster).into_iter().map(|(path, _)| path);
    // A file that cannot be read has to fail the backup.
    let may_exist = |path: &PathBuf| path.try_exists().unwrap_or(true);
    // Each host has its own certificate for a broker.
    let own = referenced_files::broker_certificates(cluster)
        .filter_map(|(_, tls)| Some(tls.client_identity()?.0.to_owned()));
    let secrets =
        referenced_files::all_secrets(cluster).into_iter().filter_map(|(_, secret, _)| match secret {
            SecretRef::File(path) => Some(path.clone()),
            // A drop-in may have taken it from elsewhere.
            SecretRef::SystemdCredential(name) => {
                Some(Path::new(CREDENTIALS_FOLDER).join(name)).filter(may_exist)
            }
        });
    // What a workload needs before its data can be restored, as far as this host has it.
    let parts = cluster.workloads.iter().flat_map(|workload| &workload.parts).filter_map(|part| {
        if let PartKind::Postgres(database) = &part.kind {
            return Some(LiveDatabase::from_part(database).config_path("").components().collect());
        }
        if let PartKind::Libvirt(guest) = &part.kind {
            return guest.xml.clone();
        }
        matches!(part.kind, PartKind::Drbd(_)).then(|| PathBuf::from("/etc/drbd.d"))
    });
    for path in files.chain(own).chain(secrets).chain(parts.filter(may_exist)) {
        // Certificates are often links. Of a link, restic saves only the link.
        let path = path.canonicalize().unwrap_or(path);
        if !paths.iter().any(|saved| path.starts_with(saved)) {
            paths.push(path);
        }
    }
    paths
}
