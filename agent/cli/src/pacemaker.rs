//! The Pacemaker of this host, while a cluster moves from it. The import reads its answers.

pub(crate) mod import;

use std::net::IpAddr;
use std::path::Path;

use palisade_core::config::{Cluster, Workload};
use palisade_os::program::{self, TimeLimit};
use palisade_os::systemd::unit_property;
use palisade_os::{config_file, file};
use zeroize::Zeroizing;

use self::import::Active;
use crate::command::Failure;
use crate::hosts::Hosts;
use crate::tasks;

/// The imported workloads, from `palisade init` until `palisade start` has taken them over.
pub(crate) const WORKLOADS: &str = "/etc/palisade/from-pacemaker.toml";
/// Undoes [`stop_resources`].
pub(crate) const RESUME: &str = "crm_attribute --name stop-all-resources --delete";

pub(crate) fn workloads() -> Result<Option<String>, Failure> {
    let path = Path::new(WORKLOADS);
    if !file::exists(path)? {
        return Ok(None);
    }
    config_file::read_text(path).map(Some).map_err(Failure::usage)
}

pub(crate) fn runs() -> Result<bool, String> {
    if program::find("pacemakerd").is_none() {
        return Ok(false);
    }
    let state = unit_property("pacemaker.service", "ActiveState")?;
    Ok(!matches!(state.as_deref(), None | Some("inactive" | "failed")))
}

/// It has the passwords of the fence devices.
pub(crate) fn cib() -> Result<Zeroizing<String>, String> {
    run("cibadmin --query").map(Zeroizing::new)
}

/// Whether an address is a virtual IP of a running Pacemaker.
pub(crate) fn manages(address: IpAddr) -> Result<bool, String> {
    Ok(runs()? && import::virtual_ips(&cib()?)?.contains(&address))
}

/// SAFE-1: fails if a configuration has workloads that Pacemaker may still run. Only `palisade start` takes them over.
pub(crate) fn refuse_shared(hosts: &Hosts, cluster: &Cluster) -> Result<(), Failure> {
    if cluster.workloads.is_empty() || !runs()? {
        return Ok(());
    }
    let mut may_share = workloads()?.is_some() || hosts.ask_all(&tasks::has_import())?.contains(&true);
    for address in cluster.workloads.iter().flat_map(Workload::addresses) {
        may_share |= manages(address)?;
    }
    if may_share && !active()?.is_empty() {
        return Err(Failure::failed(format!(
            "Pacemaker still runs its resources, so a workload could run twice. Move the workloads from cluster.toml to {WORKLOADS}, and let `palisade start` take them over"
        )));
    }
    Ok(())
}

pub(crate) fn active() -> Result<Vec<Active>, String> {
    import::active(&run("crm_mon --output-as=xml --inactive")?)
}

/// The setting stays in the CIB, so a Pacemaker that is started by mistake starts nothing.
pub(crate) fn stop_resources() -> Result<(), String> {
    run("crm_attribute --name stop-all-resources --update true").map(drop)
}

fn run(line: &'static str) -> Result<String, String> {
    let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
    Ok(program::stdout(&mut program::command_from_argv(&words), TimeLimit::QUICK_QUERY)?)
}
