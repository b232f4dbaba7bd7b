//! `[[backup]]`: its jobs, and restores. Each job has a file in the folder `backup`, and each tool that stores the data one in `backup/tool`.

mod archive;
mod choice;
mod database;
pub(crate) mod guest;
mod keep;
mod owner;
mod prove;
pub mod restore;
mod save;
mod scrub;
pub(crate) mod swap;
mod tool;
mod verify;

use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::JobFiles;
use palisade_core::config::{Backup, BackupTask, BackupTool, Cluster, PartKind, ScrubBy, SecretRef, files};

use crate::job::{Job, RunsHere, Stopped, Succeeded, where_it_runs};
use crate::run::Run;
use crate::secrets::CREDENTIALS;
use database::Database;
pub use owner::Maker;
use tool::Tool;
pub use tool::{Fetched, Snapshot};

/// The configuration, with the keys that `palisade init` makes.
const SETTINGS: &str = "/etc/palisade";
const JOURNAL: &str = "/var/lib/palisade/journal";

/// The jobs of all backups of the cluster, as this host has to run them.
pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let of_backup = |backup: &Backup| {
        let here = BackupHere::new(cluster, backup, &status.host);
        backup.tasks().map(move |task| Box::new(here.job(task)) as Box<dyn Job>)
    };
    cluster.backups.iter().flat_map(of_backup).collect()
}

/// One backup on one host.
#[derive(Clone, Debug)]
pub struct BackupHere {
    /// As the configuration has it.
    pub settings: Backup,
    /// The workload that it saves. `None`: it saves the host itself.
    pub workload: Option<String>,
    /// This host.
    host: String,
    /// What its new backups say of their origin.
    maker: Maker,
    /// The name under which its backups stand in a repository. For a workload it is the same on every host: else the backups of a host that
    /// no longer makes them would never expire.
    owner: String,
    /// The files that it saves, unless its tool finds them by itself.
    paths: Vec<PathBuf>,
}

impl BackupHere {
    /// The backup as it is made on the named host.
    #[must_use]
    pub fn new(cluster: &Cluster, backup: &Backup, host: &str) -> Self {
        let workload =
            backup.workload.and_then(|id| cluster.workload(id)).map(|workload| workload.name.clone());
        let (owner, paths) = match workload {
            Some(_) => (backup.name.clone(), backup.tool.paths().to_vec()),
            // No backup of a workload has such a name.
            None => (format!("{}@{host}", backup.name), own_files(cluster)),
        };
        let machine = cluster.host_named(host).map(|host| host.machine.to_string()).unwrap_or_default();
        let maker = Maker { cluster: cluster.name.clone(), machine };
        Self { settings: backup.clone(), workload, host: host.to_owned(), maker, owner, paths }
    }

    /// One of its jobs.
    #[must_use]
    pub fn job(&self, task: BackupTask) -> impl Job + use<> {
        BackupJob { name: task.job(&self.settings.name), task, backup: self.clone() }
    }

    /// The backups in each repository, the oldest first, or why a repository does not tell.
    #[must_use]
    pub fn snapshots(&self) -> Vec<Result<Vec<Snapshot>, String>> {
        let run = Run::for_questions();
        tool::all(self).iter().map(|tool| tool.snapshots(&run).map_err(|why| why.to_string())).collect()
    }

    /// The command by which a server that lets no host delete a backup applies `keep`.
    #[must_use]
    pub fn command_for_server(&self) -> Option<String> {
        let keep =
            self.settings.keep.filter(|_| self.settings.repositories.iter().any(|one| one.append_only));
        keep.map(|keep| tool::restic::command_for_server(&self.owner, &keep))
    }

    /// Creates the repositories that do not exist yet, and returns their places.
    ///
    /// # Errors
    /// A repository cannot be created.
    pub fn create_repositories(&self) -> Result<Vec<String>, Stopped> {
        let (run, mut created) = (Run::for_questions(), Vec::new());
        for tool in tool::all(self) {
            if tool.snapshots(&run).is_err() {
                tool.create(&run)?;
                created.push(tool.repository().place.clone());
            }
        }
        Ok(created)
    }

    /// The PostgreSQL cluster that it saves, as `pg_lsclusters` names it.
    #[must_use]
    pub fn database_name(&self) -> Option<String> {
        self.database().map(|database| database.title())
    }

    fn database(&self) -> Option<Database> {
        match &self.settings.tool {
            BackupTool::PgBackRest { database, .. } => Some(Database::of(database)),
            BackupTool::Restic { .. } | BackupTool::VirtNbdBackup { .. } | BackupTool::Command(_) => None,
        }
    }

    fn runs(&self, task: BackupTask) -> bool {
        JobFiles(&task.job(&self.settings.name)).runs()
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
            let named =
                |text| if tools.len() > 1 { format!("{}: {text}", tool.repository().place) } else { text };
            match work(tool.as_ref()) {
                Ok(succeeded) => {
                    results.push(named(succeeded.result));
                    warnings.extend(succeeded.warning.map(named));
                    done_ago = done_ago.max(succeeded.done_ago);
                }
                Err(Stopped::Failed(why)) => failures.push(named(why)),
                Err(elsewhere @ Stopped::NotHere(_)) => return Err(elsewhere),
            }
        }
        if !failures.is_empty() {
            return Err([failures, results].concat().join(". ").into());
        }
        Ok(Succeeded {
            result: results.join(". "),
            warning: (!warnings.is_empty()).then(|| warnings.join(". ")),
            done_ago,
        })
    }
}

struct BackupJob {
    name: String,
    task: BackupTask,
    backup: BackupHere,
}

impl Job for BackupJob {
    fn name(&self) -> &str {
        &self.name
    }

    fn every(&self) -> Duration {
        let settings = &self.backup.settings;
        let configured = match self.task {
            BackupTask::Save => Some(settings.schedule.longest()),
            BackupTask::Prove => settings.prove.as_ref().map(|prove| prove.schedule.longest()),
            BackupTask::Scrub => settings.scrub.as_ref().map(|scrub| scrub.schedule.longest()),
            BackupTask::Verify => return verify::EVERY,
            BackupTask::Archive => return archive::EVERY,
        };
        configured.map_or(Duration::MAX, |every| Duration::from_millis(every.0))
    }

    fn time_limit(&self) -> Duration {
        Duration::from_millis(self.backup.settings.timeout.0)
    }

    fn runs_here(&self, status: &Status) -> RunsHere {
        let Some(workload) = &self.backup.workload else { return RunsHere::Yes };
        let scrubs_copies =
            self.backup.settings.scrub.as_ref().is_some_and(|scrub| matches!(scrub.by, ScrubBy::Postgres(_)));
        match self.task {
            BackupTask::Scrub if scrubs_copies => scrub::where_a_copy_is(workload, status),
            BackupTask::Save
            | BackupTask::Prove
            | BackupTask::Verify
            | BackupTask::Archive
            | BackupTask::Scrub => where_it_runs(workload, status),
        }
    }

    fn begins(&self, is_due: bool) -> bool {
        // Before the first backup, each of these would only repeat the alarm of the backup.
        let has_backup = || {
            let record = JobFiles(&BackupTask::Save.job(&self.backup.settings.name)).record();
            record.is_ok_and(|record| record.succeeded.is_some() || record.memory.saved.is_some())
        };
        match self.task {
            BackupTask::Save | BackupTask::Scrub => is_due,
            BackupTask::Archive => is_due && has_backup(),
            // They read without a lock, so they do not begin while old backups may be deleted.
            BackupTask::Prove | BackupTask::Verify => {
                is_due && has_backup() && !self.backup.runs(BackupTask::Save)
            }
        }
    }

    fn run(&self, run: &Run<'_>) -> Result<Succeeded, Stopped> {
        match self.task {
            BackupTask::Save => save::run(&self.backup, run),
            BackupTask::Prove => prove::run(&self.backup, run),
            BackupTask::Verify => verify::run(&self.backup, run),
            BackupTask::Archive => archive::run(&self.backup, run),
            BackupTask::Scrub => scrub::run(&self.backup, run),
        }
    }
}

/// Everything that a host needs to become a member again.
fn own_files(cluster: &Cluster) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::from(SETTINGS), PathBuf::from(JOURNAL)];
    let files = files::files(cluster).into_iter().map(|(path, _)| path);
    // Each host has its own certificate for a broker.
    let own = files::broker_certificates(cluster).filter_map(|(_, tls)| Some(tls.client()?.0.to_owned()));
    let secrets = files::secrets(cluster).into_iter().filter_map(|(_, secret, _)| match secret {
        SecretRef::File(path) => Some(path.clone()),
        // A drop-in may have taken it from elsewhere.
        SecretRef::Credential(name) => Some(Path::new(CREDENTIALS).join(name)).filter(|path| path.exists()),
    });
    // What a workload needs before its data can be restored, as far as this host has it.
    let parts = cluster.workloads.iter().flat_map(|workload| &workload.parts).filter_map(|part| {
        if let PartKind::Postgres(database) = &part.kind {
            return Some(Database::of(database).config("").components().collect());
        }
        if let PartKind::Libvirt(guest) = &part.kind {
            return Some(guest.xml.clone());
        }
        matches!(part.kind, PartKind::Drbd(_)).then(|| PathBuf::from("/etc/drbd.d"))
    });
    for path in files.chain(own).chain(secrets).chain(parts.filter(|path| path.exists())) {
        // Certificates are often links. Of a link, restic saves only the link.
        let path = path.canonicalize().unwrap_or(path);
        if !paths.iter().any(|saved| path.starts_with(saved)) {
            paths.push(path);
        }
    }
    paths
}

/// An amount of data for people, such as `1.5 GiB`.
#[must_use]
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut tenths = bytes.saturating_mul(10) / 1024;
    for unit in UNITS {
        if tenths < 10_240 || unit == "PiB" {
            return format!("{}.{} {unit}", tenths / 10, tenths % 10);
        }
        tenths /= 1024;
    }
    unreachable!("the last unit has no limit")
}
