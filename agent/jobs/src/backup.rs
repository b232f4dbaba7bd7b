//! `[[backup]]`: its jobs, and restores. Each job has a file in the folder `backup`, and each tool that stores the data one in `backup/tool`.

mod adopt;
mod archive;
mod attributes;
mod choice;
mod database;
mod excluded;
mod expire;
pub mod first_start;
mod fuse;
pub(crate) mod guest;
mod hold;
pub(crate) mod hooks;
mod job;
mod keep;
mod ledger;
mod marks;
mod new_guest;
mod owner;
mod places;
mod prove;
mod ready;
mod repository;
pub mod restore;
mod save;
mod scrub;
mod shrink;
mod sources;
pub(crate) mod swap;
#[cfg(test)]
pub(crate) mod testing;
mod tool;
mod verify;
mod watch;
mod write_back;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub use adopt::Adoption;
pub use choice::Which;
use database::Database;
pub use guest::files::GuestFiles;
use ledger::Ledger;
pub use owner::{Maker, Owner};
use palisade_client::jobs::JobFiles;
use palisade_client::{Status, format_size};
use palisade_core::config::{
    Backup, BackupTask, BackupTool, Cluster, PartKind, ScrubTool, SecretRef, referenced_files,
};
use tool::Tool;
pub(crate) use tool::restic::{LOCK_NOTE, LeftLock};
pub use tool::{Fetched, Snapshot};
pub(crate) use watch::Watch;

use crate::job::{Job, Stopped, Succeeded};
use crate::secrets::CREDENTIALS;
use crate::trouble::Trouble;

/// The configuration, with the keys that `palisade init` makes.
const SETTINGS: &str = "/etc/palisade";
const JOURNAL: &str = "/var/lib/palisade/journal";

/// The jobs of all backups of the cluster, as this host has to run them.
pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let of_backup = |backup: &Backup| {
        let here = BackupHere::new(cluster, backup, &status.host);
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
    let own = others.into_iter().chain(table).map(|backup| BackupHere::new(cluster, backup, &status.host));
    let ready = (!cluster.backups.is_empty()).then(|| Box::new(ready::Ready(own.collect())) as Box<dyn Job>);
    cluster.backups.iter().flat_map(of_backup).chain(ready).collect()
}

/// One backup on one host.
#[derive(Clone, Debug)]
pub struct BackupHere {
    /// As the configuration has it.
    pub settings: Backup,
    /// The workload that it saves. `None`: it saves the host itself, or is the table of all guests.
    pub workload: Option<String>,
    /// This host.
    host: String,
    /// What its new backups say of their origin.
    maker: Maker,
    /// The machines of all hosts.
    machines: BTreeSet<String>,
    /// The name under which its backups stand in a repository. For a workload it is the same on every host: else the backups of a host that
    /// no longer makes them would never expire.
    owner: String,
    /// The files that it saves, unless its tool finds them by itself.
    paths: Vec<PathBuf>,
    /// The other backups that share a repository of restic with it, and so their data.
    neighbours: Vec<Backup>,
    /// An empty folder that the tool uses instead of this host's cache.
    new_cache: Option<PathBuf>,
    /// Whether it is used by a job, for which nobody waits.
    is_in_job: bool,
    /// Whether it makes a backup that an operator counts on.
    is_by_hand: bool,
}

impl BackupHere {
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
        let maker = Maker { cluster: cluster.name.clone(), machine };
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
            neighbours: cluster.backups.iter().filter(is_neighbour).cloned().collect(),
            settings: backup.clone(),
            workload,
            host: host.to_owned(),
            maker,
            machines,
            owner,
            paths,
            new_cache: None,
            is_in_job: false,
            is_by_hand: false,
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
    pub fn catch_up(&self) {
        Ledger::read(self).show_runs(self);
    }

    /// The command by which a server that lets no host delete a backup applies `keep`.
    #[must_use]
    pub fn command_for_server(&self) -> Option<String> {
        let keep =
            self.settings.retention.filter(|_| self.settings.repositories.iter().any(|one| one.append_only));
        keep.map(|keep| tool::restic::command_for_server(self, &keep))
    }

    /// The files that it saves. Empty if its tool finds them by itself.
    #[must_use]
    pub fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    /// The PostgreSQL cluster that it saves, as `pg_lsclusters` names it.
    #[must_use]
    pub fn database_name(&self) -> Option<String> {
        self.database().map(|database| database.title())
    }

    fn database(&self) -> Option<Database> {
        match &self.settings.tool {
            BackupTool::PgBackRest { database, .. } => Some(Database::of(database)),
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

    fn runs(&self, task: BackupTask) -> bool {
        JobFiles(&task.job_name(&self.settings.name)).is_running()
    }

    /// Does something with each repository, also if it fails with the first one. Returns the results in words.
    fn with_each(
        &self,
        mut work: impl FnMut(&dyn Tool) -> Result<Succeeded, Stopped>,
    ) -> Result<Succeeded, Stopped> {
        let tools = tool::all(self);
        let (mut results, mut warnings, mut failures, mut done_ago) =
            (Vec::new(), Vec::new(), Vec::new(), None);
        for tool in &tools {
            let place =
                if tools.len() > 1 { format!("{}: ", tool.repository().location) } else { String::new() };
            let named = |trouble: Trouble| trouble.reworded(|text| format!("{place}{text}"));
            match work(tool.as_ref()) {
                Ok(succeeded) => {
                    results.push(format!("{place}{}", succeeded.result));
                    warnings.extend(succeeded.warning.map(named));
                    done_ago = done_ago.max(succeeded.done_ago);
                }
                Err(Stopped::Failed(why)) => failures.push(named(why)),
                Err(elsewhere @ Stopped::NotHere(_)) => return Err(elsewhere),
            }
        }
        match Trouble::joined(failures) {
            Some(failure) => {
                let others = results.into_iter().map(Trouble::from).chain(warnings);
                Err(others.fold(failure, Trouble::and).into())
            }
            None => {
                Ok(Succeeded { result: results.join(". "), warning: Trouble::joined(warnings), done_ago })
            }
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
            SecretRef::SystemdCredential(name) => Some(Path::new(CREDENTIALS).join(name)).filter(may_exist),
        });
    // What a workload needs before its data can be restored, as far as this host has it.
    let parts = cluster.workloads.iter().flat_map(|workload| &workload.parts).filter_map(|part| {
        if let PartKind::Postgres(database) = &part.kind {
            return Some(Database::of(database).config("").components().collect());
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
