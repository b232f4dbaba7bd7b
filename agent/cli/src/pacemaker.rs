//! Queries and controls the local Pacemaker while a cluster migrates from Pacemaker to Palisade.
//!
//! Pacemaker's configuration is called the *CIB* (cluster information base). [`import`] converts it.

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

/// The file in which `palisade init` leaves the imported workloads, until `palisade start` takes them over.
pub(crate) const IMPORTED_WORKLOADS_PATH: &str = "/etc/palisade/from-pacemaker.toml";
/// The shell command that undoes [`stop_resources`].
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

/// Returns the CIB as XML. The text is wiped when dropped, because it contains the passwords of the fence
/// devices.
pub(crate) fn read_cib() -> Result<Zeroizing<String>, String> {
    run("cibadmin --query").map(Zeroizing::new)
}

/// Whether an address is a virtual IP of a running Pacemaker.
pub(crate) fn manages_address(address: IpAddr) -> Result<bool, String> {
    Ok(is_running()? && import::virtual_ips(&read_cib()?)?.contains(&address))
}

/// Fails if Pacemaker may still be running workloads that `cluster` would start (SAFE-1: no workload may run
/// twice). Only `palisade start` may take workloads over from Pacemaker.
pub(crate) fn reject_shared_workloads(
    hosts: &HostConnections,
    cluster: &Cluster,
) -> Result<(), CommandError> {
    if cluster.workloads.is_empty() || !is_running()? {
        return Ok(());
    }
    let mut may_overlap =
        read_imported_workloads()?.is_some() || hosts.ask_all(&remote_tasks::has_import())?.contains(&true);
    for address in cluster.workloads.iter().flat_map(Workload::addresses) {
        may_overlap |= manages_address(address)?;
    }
    if may_overlap && !active_resources()?.is_empty() {
        return Err(CommandError::failed(format!(
            "Pacemaker is still running its resources, so a workload could run twice. Move the workloads from cluster.toml to {IMPORTED_WORKLOADS_PATH}, and let `palisade start` take them over"
        )));
    }
    Ok(())
}

pub(crate) fn active_resources() -> Result<Vec<ActiveResource>, String> {
    import::parse_active_resources(&run("crm_mon --output-as=xml --inactive")?)
}

/// Tells Pacemaker to stop all resources. The setting is stored in the CIB, so Pacemaker starts nothing even
/// if it is later restarted by mistake.
pub(crate) fn stop_resources() -> Result<(), String> {
    run("crm_attribute --name stop-all-resources --update true").map(drop)
}

fn run(command_line: &'static str) -> Result<String, String> {
    let argv: Vec<String> = command_line.split(' ').map(str::to_owned).collect();
    Ok(program::stdout(&mut program::command_from_argv(&argv), TimeLimit::QUICK_QUERY)?)
}
