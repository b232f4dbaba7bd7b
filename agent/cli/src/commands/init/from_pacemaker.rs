//! `palisade init --from-pacemaker`: what the new cluster takes from the running Pacemaker, which is only read.

use std::net::ToSocketAddrs as _;
use std::path::Path;

use crate::bmc_login::BmcOption;
use crate::command::{CommandError, print, write_new_file};
use crate::draft::ExtraFenceDevices;
use crate::file_bundle::{self, GeneratedFile};
use crate::host_facts::HostFacts;
use crate::host_names::short_name;
use crate::keys;
use crate::pacemaker::import::{self, InitImport};
use crate::pacemaker::{self, IMPORTED_WORKLOADS_PATH};

pub(super) struct PacemakerImport(InitImport);

impl PacemakerImport {
    /// Also takes the virtual IPs out of the hosts' addresses, so that none becomes a link.
    pub(super) fn read(names: &[String], seen: &mut [HostFacts]) -> Result<Self, CommandError> {
        let failed = |why| CommandError::failed(format!("--from-pacemaker: {why}"));
        let cib = pacemaker::read_cib()
            .map_err(|why| failed(format!("{why}. Run this command on a host on which Pacemaker runs")))?;
        let host_of = |node: &str| {
            let is_node = |name: &str| short_name(node).eq_ignore_ascii_case(name);
            names
                .iter()
                .zip(&*seen)
                .find(|(name, seen)| is_node(name) || is_node(&seen.name))
                .map(|(name, _)| name.clone())
        };
        let imported = import::import_for_init(&cib, names, host_of).map_err(failed)?;
        let moving = import::virtual_ips(&cib).map_err(failed)?;
        for host in seen {
            host.addresses.retain(|(address, _)| !moving.contains(&(*address).into()));
        }
        Ok(Self(imported))
    }

    pub(super) fn devices(&self) -> Vec<ExtraFenceDevices> {
        self.0
            .hosts
            .iter()
            .map(|host| ExtraFenceDevices {
                toml_tables: host.device_tables.clone(),
                bmc_fence_level: host.bmc_level,
            })
            .collect()
    }

    /// Adds the BMC of each host that has no `--bmc`.
    pub(super) fn add_bmcs(&self, given: &mut Vec<BmcOption>) -> Result<(), CommandError> {
        for (host, bmc) in self.0.hosts.iter().filter_map(|host| Some((&host.name, host.bmc.as_ref()?))) {
            if given.iter().any(|given| given.host == *host) {
                continue;
            }
            let found =
                (bmc.address.as_str(), bmc.port).to_socket_addrs().or_else(|_| bmc.address.to_socket_addrs());
            let Some(address) = found.into_iter().flatten().next() else {
                return Err(CommandError::failed(format!(
                    "{host}: the address of its BMC in Pacemaker, {:?}, cannot be resolved. Add --bmc {host}=USER@ADDRESS",
                    bmc.address
                )));
            };
            given.push(BmcOption::from_import(host, bmc, address));
        }
        Ok(())
    }

    pub(super) fn secrets(&self) -> impl Iterator<Item = GeneratedFile> {
        self.0.secrets.iter().map(|(path, secret)| (path.into(), file_bundle::SECRET_MODE, secret.clone()))
    }

    /// SAFE-1: the workloads stay out of `cluster.toml` while Pacemaker runs them.
    pub(super) fn save_workloads(&self) -> Result<(), CommandError> {
        let path = Path::new(IMPORTED_WORKLOADS_PATH);
        if pacemaker::read_imported_workloads()?.as_ref() != Some(&self.0.workload_tables) {
            keys::rename_existing_file(path)?;
            write_new_file(path, self.0.workload_tables.as_bytes())?;
        }
        self.0.messages.iter().for_each(|message| print(&format!("note: {message}\n")));
        print(&format!(
            "Pacemaker still runs the workloads. Check {IMPORTED_WORKLOADS_PATH}, then run `palisade start` on this host\n"
        ));
        Ok(())
    }
}
