//! `palisade guest define`: defines a stopped virtual machine (guest) in this host's libvirt, from its saved
//! state.
//!
//! Only one host may have the current definition of a guest, so the command refuses if the guest might be
//! running.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::{agent_socket, guests};

/// Define a stopped VM in this host's libvirt, so that you can edit it here.
///
/// A stopped VM is only defined on the host that last ran it. Use this command if that host has failed.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The VM's name.
    guest: String,
    /// Accept a saved state that has no valid seal. Review its definition first, because that controls what
    /// runs as root.
    #[arg(long)]
    trust: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let guest = guests::find_guest(&load_config(Path::new(CONFIG_PATH))?, &options.guest)?;
    let name = &guest.workload;
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    if let Some(xml) = &guest.xml {
        return Err(CommandError::failed(format!(
            "VM {} starts from {}. Edit that file on every host",
            guest.domain,
            xml.display()
        )));
    }
    let may_run = status.workload_named(name).is_none_or(|workload| {
        workload.should_run() || !workload.busy_hosts.is_empty() || !workload.awaits_fencing_of.is_empty()
    });
    if may_run || !status.quorate {
        return Err(CommandError::failed(format!(
            "workload {name} may be running. Run `palisade workload stop {name}` first"
        )));
    }

    palisade_guests::adoption::define(&status.host, &guest, options.trust)?;
    print(&format!(
        "VM {} is defined on {}. Edit it with virsh or virt-manager, then run `palisade workload start {name}`\n",
        guest.domain, status.host
    ));
    Ok(ExitCode::SUCCESS)
}
