//! `palisade guest ignore`.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::guests::guests_of;
use palisade_config::Cluster;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::hosts::{HostConnections, TargetHost, from_cluster};
use crate::remote_tasks;

/// Mark guests as meant to be unprotected.
///
/// An ignored guest does not speak against a reboot, an update or a drill of its host, and `guest add --all` leaves it out. The mark is in the
/// guest's metadata in libvirt. A clone of the guest is not marked.
#[derive(Debug, Args)]
#[command(after_help = examples!("guest ignore test", "guest ignore test --undo"))]
pub(crate) struct Options {
    /// The names of the guests, as `virsh list` shows them on any host.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Remove the mark.
    #[arg(long)]
    undo: bool,
}

pub(crate) fn run(Options { names, undo }: &Options) -> CommandResult {
    let cluster = load_config(Path::new(CONFIG_PATH))?;
    let all = from_cluster(&cluster)?;
    // The guests of this host need no other host, which may have another version during an update.
    let mut hosts = HostConnections::connect_all(
        all.iter().filter(|host| host.ssh_destination.is_none()).cloned().collect(),
    )?;
    let mut found = hosts.ask_all(&remote_tasks::survey_guests())?;
    if !names.iter().all(|name| found.iter().flatten().any(|guest| guest.is_active && guest.name == *name)) {
        drop(hosts);
        hosts = HostConnections::connect_available(all)?;
        found = hosts.ask_all(&remote_tasks::survey_guests())?;
    }
    let mut marks: Vec<(&String, &TargetHost)> = Vec::new();
    for name in names {
        let with_it = hosts
            .all()
            .iter()
            .zip(&found)
            .filter_map(|(host, guests)| Some((host, guests.iter().find(|guest| guest.name == *name)?)));
        let (protecting, others): (Vec<_>, Vec<_>) = with_it.partition(|(host, guest)| {
            guest.configured_domain.as_ref().is_some_and(|domain| protects(&cluster, host, domain))
        });
        if others.is_empty() {
            return Err(match protecting.is_empty() {
                true => CommandError::usage(format!(
                    "no host has a guest `{name}`. `palisade guest list` shows the guests that run"
                )),
                false => CommandError::failed(format!(
                    "guest {name} is protected. Hand it back to libvirt with `palisade guest remove` first"
                )),
            });
        }
        marks.extend(others.into_iter().map(|(host, _)| (name, host)));
    }
    for (name, host) in marks {
        hosts.ask(host, &remote_tasks::ignore_guest(name, &!undo))?;
        let result = if *undo {
            "is no longer ignored"
        } else {
            "is ignored. It stops with its host, and no other host starts it"
        };
        print(&format!("guest {name} on {} {result}\n", host.name));
    }
    Ok(ExitCode::SUCCESS)
}

fn protects(cluster: &Cluster, host: &TargetHost, domain: &str) -> bool {
    cluster
        .host_named(&host.name)
        .is_some_and(|host| guests_of(cluster, host.id).iter().any(|guest| guest.domain == domain))
}
