//! The part of `palisade destroy` that runs on each host.
//!
//! Only keys and the credential files created by `palisade init` are deleted. The configuration and the
//! cluster's records are *set aside*, which means renamed so that they are kept but no longer used. Workload
//! data is never touched.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use palisade_client::{AGENT_SOCKET, is_agent_absent};
use palisade_config::{Cluster, SecretRef};
use palisade_os::config_file::accepted;
use palisade_os::destroy::{self, OwnershipCheck, unused_path};
use palisade_os::file::{self, with_path};
use serde::{Deserialize, Serialize};

use crate::config_files::{BROKER_FILES, CONFIG_PATH};
use crate::draft::{certificate_file, password_file};
use crate::hosts::root_keys::{self, KeyRevocation};
use crate::{file_bundle, pacemaker, this_host};

const CONFIG_DIR: &str = "/etc/palisade";
const STATE_DIR: &str = "/var/lib/palisade";
/// The entries in [`STATE_DIR`] that belong to one cluster. A new cluster must not inherit the operator
/// commands or the host and workload ids in them. Results of hardware tests are not listed, because they stay
/// valid.
const CLUSTER_RECORDS: [&str; 12] = [
    "journal",
    "journal-by-hand",
    "notes",
    "spool",
    "orders",
    "plans",
    "jobs",
    "upgrades",
    "copies",
    "guests",
    "workload-history.json",
    "previous-hosts.json",
];
/// The directory in which the records are collected. The name is fixed, so that a rerun after an interruption
/// continues in the same directory.
const UNFINISHED_DIR_NAME: &str = "destroyed.unfinished";

/// The result on one host.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CleanupReport {
    /// The new paths of the records and of the configuration.
    #[serde(rename = "set_aside")]
    pub(crate) set_aside_paths: Vec<PathBuf>,
    /// The workloads that run here without an agent.
    #[serde(rename = "running")]
    pub(crate) running_workloads: Vec<String>,
}

/// Returns the name of this host's cluster and the machine UUIDs of its hosts, or `None` if this host has no
/// configuration.
pub(crate) fn cluster_machines() -> Result<Option<(String, Vec<String>)>, String> {
    if accepted::is_missing(Path::new(CONFIG_PATH)) {
        return Ok(None);
    }
    let config = accepted::load_usable(Path::new(CONFIG_PATH))?.config;
    let cluster = config.cluster();
    Ok(Some((cluster.name.clone(), cluster.hosts.iter().map(|host| host.machine_id.to_string()).collect())))
}

/// Fails unless the agent was stopped cleanly or has not run since boot. After a crash of the agent, its
/// workloads and its watchdog may still be running.
pub(crate) fn check_agent_stopped() -> Result<(), String> {
    if !is_agent_absent(Path::new(AGENT_SOCKET)) {
        return Err("the agent is still running. Stop it with `systemctl stop palisade`".to_owned());
    }
    palisade_agent::run::check_has_left()
}

/// Removes the cluster from this host. The configuration is removed last, because a rerun needs it to find
/// the other files.
pub(crate) fn remove_cluster(revocations: &[KeyRevocation]) -> Result<CleanupReport, String> {
    check_agent_stopped()?;
    let config = Path::new(CONFIG_PATH);
    let mut report = CleanupReport::default();
    palisade_replication::stop_keepers()?;
    // Without a usable configuration the key files are unknown, so they are left in place. A later
    // `palisade init` reuses them.
    if let Ok(usable) = accepted::load_usable(config) {
        let cluster = usable.config.cluster();
        let local_cluster = this_host::without_other_site_parts(cluster);
        report.running_workloads = this_host::running_parts(&local_cluster)?
            .iter()
            .map(|(workload, _)| workload.name.clone())
            .collect();
        let files = InitFiles::from_cluster(cluster);
        for path in &files.0 {
            files.remove(path).map_err(with_path(path))?;
        }
    }
    // The agent checks its runtime state against the audit log, so that state must be reset before the audit
    // log is moved.
    palisade_agent::run::forget_cluster()?;
    report.set_aside_paths.extend(set_records_aside()?);
    root_keys::local_files::revoke_all(revocations)?;
    let imported = Path::new(pacemaker::IMPORTED_WORKLOADS_PATH);
    report.set_aside_paths.extend(destroy::set_aside(imported).map_err(with_path(imported))?);
    if !accepted::is_missing(config) {
        report.set_aside_paths.extend(destroy::set_aside(config).map_err(with_path(config))?);
        file::sync_folder(Path::new(CONFIG_DIR)).map_err(with_path(Path::new(CONFIG_DIR)))?;
    }
    accepted::delete().map_err(with_path(Path::new(accepted::ACCEPTED_CONFIG_PATH)))?;
    Ok(report)
}

/// Moves the records into one folder, and returns that folder if there were any.
fn set_records_aside() -> Result<Option<PathBuf>, String> {
    let state = Path::new(STATE_DIR);
    let unfinished = state.join(UNFINISHED_DIR_NAME);
    for name in CLUSTER_RECORDS {
        let path = state.join(name);
        // The package creates an empty directory for the audit log, which can stay.
        if !file::exists(&path)? || (path.is_dir() && file::list(&path)?.is_empty()) {
            continue;
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&unfinished).map_err(with_path(&unfinished))?;
        destroy::rename_no_replace(&path, &unused_path(&unfinished.join(name))).map_err(with_path(&path))?;
    }
    if !file::exists(&unfinished)? {
        return Ok(None);
    }
    let finished = unused_path(&state.join("destroyed"));
    destroy::rename_no_replace(&unfinished, &finished).map_err(with_path(&unfinished))?;
    file::sync_folder(state).map_err(with_path(state))?;
    Ok(Some(finished))
}

/// The files that `palisade destroy` may delete (SAFE-14 in `agent/ARCHITECTURE.md`): the keys, and the
/// credentials with the file names that `palisade init` uses. Only files directly in `/etc/palisade` qualify,
/// and never one that a backup needs.
struct InitFiles(Vec<PathBuf>);

impl InitFiles {
    fn from_cluster(cluster: &Cluster) -> Self {
        let mut paths: Vec<PathBuf> = Vec::new();
        for (_, secret, is_key) in file_bundle::all_secrets(cluster) {
            if is_key && let SecretRef::File(path) = secret {
                paths.push(path.clone());
            }
        }
        let bmc_files =
            cluster.hosts.iter().flat_map(|host| [password_file(&host.name), certificate_file(&host.name)]);
        let referenced = file_bundle::required_files(cluster);
        let init_paths = bmc_files.map(PathBuf::from).chain(BROKER_FILES.map(PathBuf::from));
        paths.extend(init_paths.filter(|path| referenced.iter().any(|(referenced, _)| referenced == path)));
        // `palisade keygen witness` writes this copy of the witness key.
        paths.push(Path::new(CONFIG_DIR).join(format!("{}.witness.toml", cluster.name)));

        let repositories = || cluster.backup_tables().flat_map(|backup| &backup.repositories);
        let is_for_backup = |path: &PathBuf| {
            let mut secrets = repositories()
                .flat_map(|repository| repository.password.iter().chain(&repository.environment_file));
            secrets.any(|secret| matches!(secret, SecretRef::File(file) if file == path))
        };
        paths.retain(|path| path.parent() == Some(Path::new(CONFIG_DIR)) && !is_for_backup(path));
        Self(paths)
    }
}

impl OwnershipCheck for InitFiles {
    fn owns(&self, path: &Path) -> bool {
        self.0.iter().any(|owned| owned == path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_backup_passwords_and_foreign_files_are_kept() {
        let text = r#"
            [cluster]
            name = "x"
            keys = [ { id = 1, file = "/etc/palisade/cluster.key" }, { id = 2, file = "/etc/palisade/shared.key" }, { id = 3, file = "/srv/k" } ]
            [[host]]
            id = 0
            name = "a"
            machine = "00000001-0000-0000-0000-000000000001"
            links = ["10.0.0.1:7411"]
            [[backup]]
            name = "settings"
            cluster = true
            restic = { repository = "/mnt/backup", password = { file = "/etc/palisade/shared.key" } }
        "#;
        let cluster = Cluster::parse(text, "x").unwrap_or_else(|error| panic!("{error}"));
        let expected = ["/etc/palisade/cluster.key", "/etc/palisade/x.witness.toml"].map(PathBuf::from);
        assert_eq!(InitFiles::from_cluster(&cluster).0, expected);
    }
}
