//! The work of `palisade destroy` on each host. It deletes only the keys, and the files that `palisade init` names. The configuration and the
//! records of the cluster are set aside, and the data of workloads is never touched.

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

const SETTINGS: &str = "/etc/palisade";
const STATE: &str = "/var/lib/palisade";
/// The records in [`STATE`] that belong to one cluster. A new cluster must not inherit their orders, or their ids of hosts and workloads.
/// The results of tests of the host's own hardware stay valid.
const CLUSTER_RECORDS: [&str; 11] = [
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
];
/// The records gather here, so that a repeated command adds to the same folder.
const UNFINISHED: &str = "destroyed.unfinished";

/// The result on one host.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CleanupReport {
    /// The new places of the records and of the configuration.
    #[serde(rename = "set_aside")]
    pub(crate) set_aside_paths: Vec<PathBuf>,
    /// The workloads that run here without an agent.
    #[serde(rename = "running")]
    pub(crate) running_workloads: Vec<String>,
}

/// The name of this host's cluster and the machines of its hosts. `None`: the host has no configuration.
pub(crate) fn cluster_machines() -> Result<Option<(String, Vec<String>)>, String> {
    if accepted::is_missing(Path::new(CONFIG_PATH)) {
        return Ok(None);
    }
    let written = accepted::load_usable(Path::new(CONFIG_PATH))?.config;
    let cluster = written.cluster();
    Ok(Some((cluster.name.clone(), cluster.hosts.iter().map(|host| host.machine_id.to_string()).collect())))
}

/// Fails unless the agent has stopped in order, or has never run in this boot. Otherwise its workloads may run on, and its watchdog too.
pub(crate) fn check_agent_stopped() -> Result<(), String> {
    if !is_agent_absent(Path::new(AGENT_SOCKET)) {
        return Err("the agent still runs. Stop it with `systemctl stop palisade`".to_owned());
    }
    palisade_agent::run::check_has_left()
}

/// Removes the cluster from this host. The configuration goes last, because a repeated command needs it to find the other files.
pub(crate) fn remove_cluster(logins: &[KeyRevocation]) -> Result<CleanupReport, String> {
    check_agent_stopped()?;
    let config = Path::new(CONFIG_PATH);
    let mut cleaned = CleanupReport::default();
    palisade_replication::stop_keepers()?;
    // Without a usable configuration, the keys are unknown. `palisade init` reuses those that it finds.
    if let Ok(usable) = accepted::load_usable(config) {
        let cluster = usable.config.cluster();
        let here = this_host::without_other_site_parts(cluster);
        cleaned.running_workloads =
            this_host::running_parts(&here)?.iter().map(|(workload, _)| workload.name.clone()).collect();
        let files = InitFiles::of(cluster);
        for path in &files.0 {
            files.remove(path).map_err(with_path(path))?;
        }
    }
    // The agent compares its state of this boot with the audit log, so that state is reset first.
    palisade_agent::run::forget_cluster()?;
    cleaned.set_aside_paths.extend(set_records_aside()?);
    root_keys::local_files::revoke_all(logins)?;
    let imported = Path::new(pacemaker::IMPORTED_WORKLOADS_PATH);
    cleaned.set_aside_paths.extend(destroy::set_aside(imported).map_err(with_path(imported))?);
    if !accepted::is_missing(config) {
        cleaned.set_aside_paths.extend(destroy::set_aside(config).map_err(with_path(config))?);
        file::sync_folder(Path::new(SETTINGS)).map_err(with_path(Path::new(SETTINGS)))?;
    }
    accepted::delete().map_err(with_path(Path::new(accepted::ACCEPTED_CONFIG_PATH)))?;
    Ok(cleaned)
}

/// Moves the records into one folder, and returns that folder if there were any.
fn set_records_aside() -> Result<Option<PathBuf>, String> {
    let state = Path::new(STATE);
    let unfinished = state.join(UNFINISHED);
    for name in CLUSTER_RECORDS {
        let path = state.join(name);
        // The package makes an empty folder for the audit log.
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

/// SAFE-14: owns the files of a cluster that Palisade has made in its own folder: the keys, and the logins under the names of
/// `palisade init`. A file that a backup needs is never among them.
struct InitFiles(Vec<PathBuf>);

impl InitFiles {
    fn of(cluster: &Cluster) -> Self {
        let mut paths: Vec<PathBuf> = Vec::new();
        for (_, secret, is_key) in file_bundle::all_secrets(cluster) {
            if let (SecretRef::File(path), true) = (secret, is_key) {
                paths.push(path.clone());
            }
        }
        let of_bmcs =
            cluster.hosts.iter().flat_map(|host| [password_file(&host.name), certificate_file(&host.name)]);
        let named = file_bundle::required_files(cluster);
        let reserved = of_bmcs.map(PathBuf::from).chain(BROKER_FILES.map(PathBuf::from));
        paths.extend(reserved.filter(|path| named.iter().any(|(named, _)| named == path)));
        // `palisade keygen witness` writes this copy of the witness key.
        paths.push(Path::new(SETTINGS).join(format!("{}.witness.toml", cluster.name)));

        let repositories = || cluster.backup_tables().flat_map(|backup| &backup.repositories);
        let is_for_backup = |path: &PathBuf| {
            let mut secrets = repositories().flat_map(|one| one.password.iter().chain(&one.environment_file));
            secrets.any(|secret| matches!(secret, SecretRef::File(file) if file == path))
        };
        paths.retain(|path| path.parent() == Some(Path::new(SETTINGS)) && !is_for_backup(path));
        Self(paths)
    }
}

impl OwnershipCheck for InitFiles {
    fn owns(&self, path: &Path) -> bool {
        self.0.iter().any(|own| own == path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_the_password_of_a_backup_and_the_files_of_an_administrator_stay() {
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
        assert_eq!(InitFiles::of(&cluster).0, expected);
    }
}
