//! The Pacemaker of this host, while a cluster moves from it. The import reads its answers.

pub(crate) mod import;

use std::net::IpAddr;
use std::path::Path;

use palisade_config::{Cluster, Workload};
use palisade_os::program::{self, TimeLimit};
use palisade_os::systemd::unit_property;
use palisade_os::{config_file, file};
use zeroize::Zeroizing;

use self::import::ActiveResource;
use crate::command::CommandError;
use crate::hosts::HostConnections;
use crate::remote_tasks;

/// The imported workloads, from `palisade init` until `palisade start` has taken them over.
pub(crate) const IMPORTED_WORKLOADS_PATH: &str = "/etc/palisade/from-pacemaker.toml";
/// Undoes [`stop_resources`].
pub(crate) const RESUME_COMMAND: &str = "crm_attribute --name stop-all-resources --delete";

pub(crate) fn read_imported_workloads() -> Result<Option<String>, CommandError> {
    let path = Path::new(IMPORTED_WORKLOADS_PATH);
    if !file::exists(path)? {
        return Ok(None);
    }
    config_file::read_text(path).map(Some).map_err(CommandError::usage)
}

pub(crate) fn is_running() -> Result<bool, String> {
    if program::find("pacemakerd").is_none() {
        return Ok(false);
    }
    let state = unit_property("pacemaker.service", "ActiveState")?;
    Ok(!matches!(state.as_deref(), None | Some("inactive" | "failed")))
}

/// It has the passwords of the fence devices.
pub(crate) fn read_cib() -> Result<Zeroizing<String>, String> {
    run("cibadmin --query").map(Zeroizing::new)
}

/// Whether an address is a virtual IP of a running Pacemaker.
pub(crate) fn manages_address(address: IpAddr) -> Result<bool, String> {
    Ok(is_running()? && import::virtual_ips(&read_cib()?)?.contains(&address))
}

/// SAFE-1: fails if a configuration has workloads that Pacemaker may still run. Only `palisade start` takes them over.
pub(crate) fn reject_shared_workloads(
    hosts: &HostConnections,
    cluster: &Cluster,
) -> Result<(), CommandError> {
    if cluster.workloads.is_empty() || !is_running()? {
        return Ok(());
    }
    let mut may_share =
        read_imported_workloads()?.is_some() || hosts.ask_all(&remote_tasks::has_import())?.contains(&true);
    for address in cluster.workloads.iter().flat_map(Workload::addresses) {
        may_share |= manages_address(address)?;
    }
    if may_share && !active_resources()?.is_empty() {
        return Err(CommandError::failed(format!(
            "Pacemaker still runs its resources, so a workload could run twice. Move the workloads from cluster.toml to {IMPORTED_WORKLOADS_PATH}, and let `palisade start` take them over"
        )));
    }
    Ok(())
}

pub(crate) fn active_resources() -> Result<Vec<ActiveResource>, String> {
    import::parse_active_resources(&run("crm_mon --output-as=xml --inactive")?)
}

/// The setting stays in the CIB, so a Pacemaker that is started by mistake starts nothing.
pub(crate) fn stop_resources() -> Result<(), String> {
    run("crm_attribute --name stop-all-resources --update true").map(drop)
}

fn run(line: &'static str) -> Result<String, String> {
    let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
    Ok(program::stdout(&mut program::command_from_argv(&words), TimeLimit::QUICK_QUERY)?)
}
