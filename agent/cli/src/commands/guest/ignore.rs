//! `palisade guest ignore`: marks virtual machines (guests) as deliberately unprotected, or removes that
//! mark.
//!
//! The mark is stored in the guest's libvirt metadata, on every host that has a definition of the guest.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::guests::guests_of;
use palisade_config::Cluster;
use palisade_guests::adoption::DiscoveredGuest;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::hosts::{HostConnections, TargetHost, from_cluster};
use crate::remote_tasks;

/// Mark VMs as deliberately unprotected.
///
/// An ignored VM does not block a reboot, an update or a drill of its host, and `palisade guest add --all`
/// skips it. The mark is stored in the VM's libvirt metadata, and does not apply to clones.
#[derive(Debug, Args)]
#[command(after_help = examples!("guest ignore test", "guest ignore test --undo"))]
pub(crate) struct Options {
    /// The names of the VMs, as shown by `virsh list` on any host.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Remove the mark.
    #[arg(long)]
    undo: bool,
}

pub(crate) fn run(Options { names, undo }: &Options) -> CommandResult {
    let cluster = load_config(Path::new(CONFIG_PATH))?;
    let all_hosts = from_cluster(&cluster)?;

    // Other hosts are only contacted if necessary, because they may run a different version of Palisade
    // during a rolling update.
    let local_host = all_hosts.iter().filter(|host| host.ssh_destination.is_none()).cloned().collect();
    let mut hosts = HostConnections::connect_all(local_host)?;
    let mut guests_by_host = hosts.ask_all(&remote_tasks::survey_guests())?;
    let runs_locally =
        |name: &String| guests_by_host.iter().flatten().any(|guest| guest.is_active && guest.name == *name);
    if !names.iter().all(runs_locally) {
        drop(hosts);
        hosts = HostConnections::connect_available(all_hosts)?;
        guests_by_host = hosts.ask_all(&remote_tasks::survey_guests())?;
    }

    // All names are checked before any guest is marked.
    let mut targets = Vec::new();
    for name in names {
        for host in hosts_with_unprotected_guest(&cluster, hosts.all(), &guests_by_host, name)? {
            targets.push((name, host));
        }
    }
    for (name, host) in targets {
        let is_ignored = !undo;
        hosts.ask(host, &remote_tasks::ignore_guest(name, &is_ignored))?;
        let outcome = if is_ignored {
            "is ignored. It stops with its host, and no other host starts it"
        } else {
            "is no longer ignored"
        };
        print(&format!("VM {name} on {} {outcome}\n", host.name));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the hosts that have an unprotected guest called `name`. Fails if there are none.
fn hosts_with_unprotected_guest<'a>(
    cluster: &Cluster,
    hosts: &'a [TargetHost],
    guests_by_host: &[Vec<DiscoveredGuest>],
    name: &str,
) -> Result<Vec<&'a TargetHost>, CommandError> {
    let mut matching_hosts = Vec::new();
    let mut has_protected_guest = false;
    for (host, guests) in hosts.iter().zip(guests_by_host) {
        let Some(guest) = guests.iter().find(|guest| guest.name == name) else { continue };
        if guest.configured_domain.as_ref().is_some_and(|domain| is_protected_on(cluster, host, domain)) {
            has_protected_guest = true;
        } else {
            matching_hosts.push(host);
        }
    }
    if !matching_hosts.is_empty() {
        Ok(matching_hosts)
    } else if has_protected_guest {
        Err(CommandError::failed(format!(
            "VM {name} is protected. Hand it back to libvirt with `palisade guest remove` first"
        )))
    } else {
        Err(CommandError::usage(format!(
            "no host has a VM named `{name}`. To list the running VMs, run `palisade guest list`"
        )))
    }
}

/// Whether a workload that may run on `host` has the guest `domain`.
fn is_protected_on(cluster: &Cluster, host: &TargetHost, domain: &str) -> bool {
    cluster
        .host_named(&host.name)
        .is_some_and(|host| guests_of(cluster, host.id).iter().any(|guest| guest.domain == domain))
}
