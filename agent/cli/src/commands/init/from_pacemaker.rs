//! `palisade init --from-pacemaker`: imports the fence devices, secrets and workloads of a running Pacemaker
//! cluster.
//!
//! Pacemaker is only read here. It keeps running its resources until `palisade start` takes them over.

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
    /// Reads and converts Pacemaker's configuration. Also removes Pacemaker's virtual IPs from `facts`, so
    /// that an address that moves between hosts is not chosen for heartbeats.
    pub(super) fn read(names: &[String], facts: &mut [HostFacts]) -> Result<Self, CommandError> {
        let failed = |error| CommandError::failed(format!("--from-pacemaker: {error}"));
        let cib = pacemaker::read_cib().map_err(|error| {
            failed(format!("{error}. Run this command on a host on which Pacemaker runs"))
        })?;
        let host_name_for_node = |node: &str| {
            let is_node = |name: &str| short_name(node).eq_ignore_ascii_case(name);
            names
                .iter()
                .zip(&*facts)
                .find(|(name, facts)| is_node(name) || is_node(&facts.name))
                .map(|(name, _)| name.clone())
        };
        let imported = import::import_for_init(&cib, names, host_name_for_node).map_err(failed)?;
        let virtual_ips = import::virtual_ips(&cib).map_err(failed)?;
        for host in facts {
            host.addresses.retain(|(address, _)| !virtual_ips.contains(&(*address).into()));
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

    /// Adds the imported BMC login of each host for which the operator gave no `--bmc`.
    pub(super) fn add_bmcs(&self, bmc_options: &mut Vec<BmcOption>) -> Result<(), CommandError> {
        for (host, bmc) in self.0.hosts.iter().filter_map(|host| Some((&host.name, host.bmc.as_ref()?))) {
            if bmc_options.iter().any(|option| option.host == *host) {
                continue;
            }
            let resolved =
                (bmc.address.as_str(), bmc.port).to_socket_addrs().or_else(|_| bmc.address.to_socket_addrs());
            let Some(address) = resolved.into_iter().flatten().next() else {
                return Err(CommandError::failed(format!(
                    "{host}: the address of its BMC in Pacemaker, {:?}, cannot be resolved. Add --bmc {host}=USER@ADDRESS",
                    bmc.address
                )));
            };
            bmc_options.push(BmcOption::from_import(host, bmc, address));
        }
        Ok(())
    }

    pub(super) fn secrets(&self) -> impl Iterator<Item = GeneratedFile> {
        self.0.secrets.iter().map(|(path, secret)| (path.into(), file_bundle::SECRET_MODE, secret.clone()))
    }

    /// Saves the imported workloads in a separate file, for `palisade start`.
    ///
    /// SAFE-1: a workload must never run twice. The workloads therefore stay out of `cluster.toml` while
    /// Pacemaker runs them.
    pub(super) fn save_workloads(&self) -> Result<(), CommandError> {
        let path = Path::new(IMPORTED_WORKLOADS_PATH);
        if pacemaker::read_imported_workloads()?.as_ref() != Some(&self.0.workload_tables) {
            keys::rename_existing_file(path)?;
            write_new_file(path, self.0.workload_tables.as_bytes())?;
        }
        for message in &self.0.messages {
            print(&format!("note: {message}\n"));
        }
        print(&format!(
            "Pacemaker still runs the workloads. Check {IMPORTED_WORKLOADS_PATH}, then run `palisade start` on this host\n"
        ));
        Ok(())
    }
}
