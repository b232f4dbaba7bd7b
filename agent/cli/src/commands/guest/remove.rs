//! `palisade guest remove`.

mod replication;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use palisade_client::guests::{GuestSpec, is_drbd_volume};
use palisade_client::{AGENT_SOCKET, live_restore, running_restores};
use palisade_config::{OrderKind, Workload};
use palisade_guests::adoption::DiscoveredGuest;
use palisade_guests::deletion::DeletedGuest;

use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{edit_config_with_diff, load_config_to_push, push_without_asking};
use crate::hosts::{HostConnections, from_cluster};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::terminal::require_confirmation;
use crate::{agent_socket, guests, orders, remote_tasks};

const AUDIT_REASON: &str = "palisade guest remove";

/// Hand guests back to libvirt, without a restart.
///
/// A guest stays defined on the host that runs it, or has run it last. If libvirt started it at boot before `palisade guest add`, it does so
/// again. No disk is deleted.
///
/// A guest that was deleted with its disks is removed from the libvirt of every host.
///
/// The disks of a guest that was added with --copy are moved to image files on its host first, and such a guest is restarted once.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The names of the guests.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// The directory for the image files of a guest that was added with --copy.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/libvirt/images")]
    to: PathBuf,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// A guest that runs from its backup needs the settings of that backup, which go away with its workload.
fn check_no_live_restore(workload: &str) -> Result<(), CommandError> {
    // Without an agent, the push fails later.
    let Ok(status) = agent_socket::status(Path::new(AGENT_SOCKET)) else { return Ok(()) };
    let restores = running_restores::in_cluster(&status);
    match restores.iter().find(|restore| restore.is_live && restore.workload.as_deref() == Some(workload)) {
        Some(restore) => Err(CommandError::failed(format!(
            "the {} has not ended. Wait for it. If the guest was deleted, delete {} on that host",
            restore.title(),
            live_restore::record_path(&restore.backup).display()
        ))),
        None => Ok(()),
    }
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let (before, mut removed, mut lines) = (load_config_to_push()?, Vec::new(), String::new());
    let mut new = before.clone();
    for name in &options.names {
        let guest = guests::find_guest(before.cluster(), name)?;
        let workload = &guest.workload;
        if guest.xml.is_some() {
            return Err(CommandError::failed(format!(
                "guest {name} starts from a file, so libvirt has no lasting definition of it. Run `palisade guest add {}` first",
                guest.domain
            )));
        }
        let is_copied = guest.state_setting.as_deref().is_some_and(is_drbd_volume);
        let is_alone = |one: &Workload| one.is_plain_libvirt_guest() || (is_copied && one.parts.len() == 2);
        if !before.cluster().workload_named(workload).is_some_and(is_alone) {
            return Err(CommandError::failed(format!(
                "workload {workload} has other parts besides guest {name}. Remove them from cluster.toml first, and run `palisade push`"
            )));
        }
        let id = before.cluster().workload_named(workload).map(|workload| workload.id);
        if let Some(backup) = before.cluster().backup_tables().find(|backup| backup.workload == id) {
            return Err(CommandError::failed(format!(
                "backup {} saves guest {name}. Remove that [[backup]] from cluster.toml first. Its repository stays",
                backup.name
            )));
        }
        check_no_live_restore(workload)?;
        if !removed.contains(&guest) {
            let (after, differing) = edit_config_with_diff(&new, |edit| edit.remove_workload(workload))
                .map_err(|why| {
                    CommandError::failed(format!(
                        "cluster.toml would not be valid without workload {workload}:\n{why}"
                    ))
                })?;
            (new, lines) = (after, lines + &differing);
            removed.push(guest);
        }
    }
    let hosts = HostConnections::connect_available(from_cluster(before.cluster())?)?;
    let deleted = deleted(&hosts, &removed)?;
    removed.retain(|guest| deleted.iter().all(|one| one.guest != *guest));
    let defined: Vec<DiscoveredGuest> =
        hosts.ask_all(&remote_tasks::survey_guests())?.into_iter().flatten().collect();
    check_defined(&hosts, &removed, &defined)?;
    for DeletedGuest { guest, .. } in &deleted {
        print(&format!(
            "No host has the disks of guest {} any more, so no host keeps its definition.\n",
            guest.domain
        ));
    }
    let copied = removed.iter().filter(|guest| guest.state_setting.as_deref().is_some_and(is_drbd_volume));
    let copied = copied
        .map(|guest| replication::ReplicatedGuestRemoval::read(&hosts, before.cluster(), guest, &options.to))
        .collect::<Result<Vec<_>, _>>()?;
    let restarts: String = copied.iter().map(replication::ReplicatedGuestRemoval::describe).collect();
    print(&format!(
        "No host starts {} any more when a host is lost, and no backup is made. {}\ncluster.toml changes on every host:\n{lines}",
        options.names.join(", "),
        if restarts.is_empty() { "No guest is restarted." } else { &restarts }
    ));
    require_confirmation(options.yes)?;
    deleted.iter().try_for_each(|one| end_starts(&one.guest.workload))?;
    copied.iter().try_for_each(|leaving| leaving.move_off_volumes(&hosts))?;
    push_without_asking(&hosts, &new, AUDIT_REASON)?;
    copied.iter().try_for_each(|leaving| leaving.start_guest(&hosts))?;
    for one in &deleted {
        hosts.all().iter().try_for_each(|host| hosts.ask(host, &remote_tasks::discard_guest(one)))?;
        print(&format!("guest {} is removed\n", one.guest.domain));
    }
    let mut kept = Vec::new();
    for host in hosts.all() {
        let held = hosts.ask(host, &remote_tasks::hand_guests_back(&host.name, &removed))?;
        let found = hosts.ask(host, &remote_tasks::survey_guests())?;
        for (guest, _) in removed.iter().zip(&held).filter(|(_, held)| held.is_some()) {
            let before = find_defined(&defined, guest);
            let is_it = |one: &&DiscoveredGuest| {
                before.map_or(one.name == guest.domain, |before| one.uuid == before.uuid)
            };
            let Some(DiscoveredGuest { name, is_active, has_autostart, .. }) = found.iter().find(is_it)
            else {
                continue;
            };
            let (state, boot) =
                (if *is_active { "runs" } else { "is shut off" }, if *has_autostart { "on" } else { "off" });
            print(&format!(
                "guest {name} {state} on {}, and belongs to libvirt there. Its autostart is {boot}\n",
                host.name
            ));
            kept.push(guest.domain.clone());
        }
    }
    copied.iter().try_for_each(|leaving| leaving.retire_volumes(&hosts))?;
    match removed.iter().find(|guest| !kept.contains(&guest.domain)) {
        None => Ok(ExitCode::SUCCESS),
        Some(guest) => Err(CommandError::failed(format!(
            "guest {} was removed from the cluster, but no host has its newest definition in libvirt. Its saved state was not deleted: /usr/share/doc/palisade/manual/reference/virtual-machines.md#where-the-state-is",
            guest.domain
        ))),
    }
}

/// Those of the guests that were deleted with their disks.
fn deleted(hosts: &HostConnections, guests: &[GuestSpec]) -> Result<Vec<DeletedGuest>, CommandError> {
    let remains = hosts.ask_all(&remote_tasks::remains_of_guests(guests))?;
    let check = |(at, guest)| {
        let its: Vec<_> = remains.iter().filter_map(|of_host| of_host.get(at)).collect();
        DeletedGuest::check(guest, &its, hosts.absent_hosts().is_empty())
    };
    Ok(guests.iter().enumerate().filter_map(check).collect())
}

/// The hosts try to start a deleted guest in turn, and an agent rejects the removal of a workload that it is starting.
fn end_starts(workload: &str) -> Result<(), CommandError> {
    // A cluster that takes no such order, as for an unmanaged workload, does not start it either.
    if orders::give(OrderKind::Stop, workload, AUDIT_REASON, true).is_ok() {
        WaitOptions::default().wait_for(OrderEffect::Stopped(workload))?;
    }
    Ok(())
}

fn find_defined<'a>(defined: &'a [DiscoveredGuest], guest: &GuestSpec) -> Option<&'a DiscoveredGuest> {
    defined.iter().find(|one| one.configured_domain.as_ref() == Some(&guest.domain))
}

/// A stopped guest is defined only on its last host. After the removal, no command would define it on another one.
fn check_defined(
    hosts: &HostConnections,
    guests: &[GuestSpec],
    defined: &[DiscoveredGuest],
) -> Result<(), CommandError> {
    if hosts.absent_hosts().is_empty() {
        return Ok(());
    }
    guests.iter().find(|guest| find_defined(defined, guest).is_none()).map_or(Ok(()), |guest| {
        Err(CommandError::failed(format!(
            "only a host that is away has guest {0} in libvirt. Run `palisade guest define {0}` first",
            guest.workload
        )))
    })
}
