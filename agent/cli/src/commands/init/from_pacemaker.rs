//! `palisade init --from-pacemaker`: what the new cluster takes from the running Pacemaker, which is only read.

use std::net::ToSocketAddrs as _;
use std::path::Path;

use crate::bmc_login::Given;
use crate::command::{Failure, print, write_new};
use crate::draft::MoreDevices;
use crate::facts::HostFacts;
use crate::host_names::short;
use crate::keys;
use crate::pacemaker::import::{self, ForInit};
use crate::pacemaker::{self, WORKLOADS};
use crate::parcel::{self, Made};

pub(super) struct Import(ForInit);

impl Import {
    /// Also takes the virtual IPs out of the hosts' addresses, so that none becomes a link.
    pub(super) fn read(names: &[String], seen: &mut [HostFacts]) -> Result<Self, Failure> {
        let failed = |why| Failure::failed(format!("--from-pacemaker: {why}"));
        let cib = pacemaker::cib()
            .map_err(|why| failed(format!("{why}. Run this command on a host on which Pacemaker runs")))?;
        let host_of = |node: &str| {
            let is_node = |name: &str| short(node).eq_ignore_ascii_case(name);
            names
                .iter()
                .zip(&*seen)
                .find(|(name, seen)| is_node(name) || is_node(&seen.name))
                .map(|(name, _)| name.clone())
        };
        let imported = import::for_init(&cib, names, host_of).map_err(failed)?;
        let moving = import::virtual_ips(&cib).map_err(failed)?;
        for host in seen {
            host.addresses.retain(|(address, _)| !moving.contains(&(*address).into()));
        }
        Ok(Self(imported))
    }

    pub(super) fn devices(&self) -> Vec<MoreDevices> {
        self.0
            .hosts
            .iter()
            .map(|host| MoreDevices { tables: host.devices.clone(), bmc_level: host.bmc_level })
            .collect()
    }

    /// Adds the BMC of each host that has no `--bmc`.
    pub(super) fn add_bmcs(&self, given: &mut Vec<Given>) -> Result<(), Failure> {
        for (host, bmc) in self.0.hosts.iter().filter_map(|host| Some((&host.name, host.bmc.as_ref()?))) {
            if given.iter().any(|given| given.host == *host) {
                continue;
            }
            let found =
                (bmc.address.as_str(), bmc.port).to_socket_addrs().or_else(|_| bmc.address.to_socket_addrs());
            let Some(address) = found.into_iter().flatten().next() else {
                return Err(Failure::failed(format!(
                    "{host}: the address of its BMC in Pacemaker, {:?}, cannot be resolved. Add --bmc {host}=USER@ADDRESS",
                    bmc.address
                )));
            };
            given.push(Given::imported(host, bmc, address));
        }
        Ok(())
    }

    pub(super) fn secrets(&self) -> impl Iterator<Item = Made> {
        self.0.secrets.iter().map(|(path, secret)| (path.into(), parcel::SECRET_MODE, secret.clone()))
    }

    /// SAFE-1: the workloads stay out of `cluster.toml` while Pacemaker runs them.
    pub(super) fn save_workloads(&self) -> Result<(), Failure> {
        let path = Path::new(WORKLOADS);
        if pacemaker::workloads()?.as_ref() != Some(&self.0.workloads) {
            keys::set_aside(path)?;
            write_new(path, self.0.workloads.as_bytes())?;
        }
        self.0.messages.iter().for_each(|message| print(&format!("note: {message}\n")));
        print(&format!(
            "Pacemaker still runs the workloads. Check {WORKLOADS}, then run `palisade start` on this host\n"
        ));
        Ok(())
    }
}
