//! `palisade guest remove`: ends the cluster's protection of virtual machines (guests), and hands them back
//! to libvirt.
//!
//! The command removes each guest's workload from cluster.toml. What else happens depends on the guest:
//!
//! - A guest on shared storage keeps running, and gets its original autostart setting back.
//! - A guest on DRBD is first moved to image files, and restarted once. See [`replication`].
//! - A guest whose disks have been deleted is removed from libvirt on every host.

mod replication;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use palisade_client::guests::{GuestSpec, is_drbd_volume};
use palisade_client::{AGENT_SOCKET, live_restore, running_restores};
use palisade_config::{Cluster, ConfigWithText, OrderKind, Workload};
use palisade_guests::adoption::DiscoveredGuest;
use palisade_guests::deletion::DeletedGuest;
use replication::ReplicatedGuestRemoval;

use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{edit_config_with_diff, load_config_to_push, push_without_asking};
use crate::hosts::{HostConnections, from_cluster};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::terminal::require_confirmation;
use crate::{agent_socket, guests, orders, remote_tasks};

const AUDIT_REASON: &str = "palisade guest remove";

/// Stop protecting VMs, and hand them back to libvirt without a restart.
///
/// A VM stays defined on the host that runs it, or last ran it. If it had autostart before `palisade guest
/// add`, autostart is enabled again. No disk is deleted.
///
/// If a VM and its disks were deleted, its definition is removed from libvirt on every host.
///
/// A VM that was added with --copy is the exception: its disks are first moved to image files on its host,
/// and it is restarted once.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The names of the VMs.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// The directory for the image files of a VM that was added with --copy.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/libvirt/images")]
    to: PathBuf,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// The guests to remove, and the configuration without them.
struct RemovalPlan {
    guests: Vec<GuestSpec>,
    new_config: ConfigWithText,
    diff: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let old_config = load_config_to_push()?;
    let RemovalPlan { guests: mut existing_guests, new_config, diff } =
        plan_removal(&old_config, &options.names)?;

    let hosts = HostConnections::connect_available(from_cluster(old_config.cluster())?)?;
    let deleted_guests = find_deleted_guests(&hosts, &existing_guests)?;
    existing_guests.retain(|guest| deleted_guests.iter().all(|deleted| deleted.guest != *guest));
    let definitions: Vec<DiscoveredGuest> =
        hosts.ask_all(&remote_tasks::survey_guests())?.into_iter().flatten().collect();
    check_definitions_are_reachable(&hosts, &existing_guests, &definitions)?;
    for DeletedGuest { guest, .. } in &deleted_guests {
        print(&format!(
            "The disks of VM {} no longer exist on any host, so its definition will be removed everywhere.\n",
            guest.domain
        ));
    }
    let drbd_removals = existing_guests
        .iter()
        .filter(|guest| is_on_drbd(guest))
        .map(|guest| ReplicatedGuestRemoval::read(&hosts, old_config.cluster(), guest, &options.to))
        .collect::<Result<Vec<_>, _>>()?;

    let restarts: String = drbd_removals.iter().map(ReplicatedGuestRemoval::describe).collect();
    print(&format!(
        "{} will no longer fail over or be backed up. {}\ncluster.toml changes on every host:\n{diff}",
        options.names.join(", "),
        if restarts.is_empty() { "No VM is restarted." } else { &restarts }
    ));
    require_confirmation(options.yes)?;

    for deleted in &deleted_guests {
        stop_start_attempts(&deleted.guest.workload)?;
    }
    for removal in &drbd_removals {
        removal.move_off_volumes(&hosts)?;
    }
    push_without_asking(&hosts, &new_config, AUDIT_REASON)?;
    for removal in &drbd_removals {
        removal.start_guest(&hosts)?;
    }
    for deleted in &deleted_guests {
        for host in hosts.all() {
            hosts.ask(host, &remote_tasks::discard_guest(deleted))?;
        }
        print(&format!("VM {} was removed\n", deleted.guest.domain));
    }
    let handed_back = hand_back_to_libvirt(&hosts, &existing_guests, &definitions)?;
    for removal in &drbd_removals {
        removal.retire_volumes(&hosts)?;
    }

    match existing_guests.iter().find(|guest| !handed_back.contains(&guest.domain)) {
        None => Ok(ExitCode::SUCCESS),
        Some(guest) => Err(CommandError::failed(format!(
            "VM {} was removed from the cluster, but no host has its newest definition in libvirt. Its saved state was not deleted: /usr/share/doc/palisade/manual/reference/virtual-machines.md#where-the-state-is",
            guest.domain
        ))),
    }
}

fn plan_removal(config: &ConfigWithText, names: &[String]) -> Result<RemovalPlan, CommandError> {
    let mut plan = RemovalPlan { guests: Vec::new(), new_config: config.clone(), diff: String::new() };
    for name in names {
        let guest = guests::find_guest(config.cluster(), name)?;
        check_removable(config.cluster(), &guest, name)?;
        if plan.guests.contains(&guest) {
            continue;
        }
        let workload = &guest.workload;
        let (new_config, diff) =
            edit_config_with_diff(&plan.new_config, |edit| edit.remove_workload(workload)).map_err(
                |reason| {
                    CommandError::failed(format!(
                        "cluster.toml would not be valid without workload {workload}:\n{reason}"
                    ))
                },
            )?;
        plan.new_config = new_config;
        plan.diff += &diff;
        plan.guests.push(guest);
    }
    Ok(plan)
}

/// Fails if libvirt could not run the guest on its own, or if something else depends on the guest's workload.
/// `name` is the guest's name as the operator has typed it.
fn check_removable(cluster: &Cluster, guest: &GuestSpec, name: &str) -> Result<(), CommandError> {
    let workload = &guest.workload;
    if guest.xml.is_some() {
        return Err(CommandError::failed(format!(
            "VM {name} starts from a file, so libvirt has no persistent definition of it. Run `palisade guest add {}` first",
            guest.domain
        )));
    }
    // A guest on DRBD has two parts: its volumes and the guest itself.
    let has_no_other_parts = |workload: &Workload| {
        workload.is_plain_libvirt_guest() || (is_on_drbd(guest) && workload.parts.len() == 2)
    };
    if !cluster.workload_named(workload).is_some_and(has_no_other_parts) {
        return Err(CommandError::failed(format!(
            "workload {workload} has other parts besides VM {name}. Remove them from cluster.toml first, and run `palisade push`"
        )));
    }
    let workload_id = cluster.workload_named(workload).map(|workload| workload.id);
    if let Some(backup) = cluster.backup_tables().find(|backup| backup.workload == workload_id) {
        return Err(CommandError::failed(format!(
            "backup {} covers VM {name}. Remove that [[backup]] from cluster.toml first. Its repository will be kept",
            backup.name
        )));
    }
    check_no_live_restore(workload)
}

fn is_on_drbd(guest: &GuestSpec) -> bool {
    guest.state_setting.as_deref().is_some_and(is_drbd_volume)
}

/// Fails if the guest is running directly from a backup. Such a live restore needs the backup's settings,
/// which would disappear together with the workload.
fn check_no_live_restore(workload: &str) -> Result<(), CommandError> {
    // If the agent does not answer, the push of cluster.toml will fail and report that.
    let Ok(status) = agent_socket::status(Path::new(AGENT_SOCKET)) else { return Ok(()) };
    let restores = running_restores::in_cluster(&status);
    match restores.iter().find(|restore| restore.is_live && restore.workload.as_deref() == Some(workload)) {
        Some(restore) => Err(CommandError::failed(format!(
            "the {} is still in progress. Wait for it to finish. If the VM was deleted, delete {} on that host",
            restore.title(),
            live_restore::record_path(&restore.backup).display()
        ))),
        None => Ok(()),
    }
}

/// Returns those of `guests` that somebody has deleted together with their disks.
fn find_deleted_guests(
    hosts: &HostConnections,
    guests: &[GuestSpec],
) -> Result<Vec<DeletedGuest>, CommandError> {
    let leftovers_by_host = hosts.ask_all(&remote_tasks::remains_of_guests(guests))?;
    let check_deleted = |(index, guest)| {
        let leftovers: Vec<_> =
            leftovers_by_host.iter().filter_map(|host_leftovers| host_leftovers.get(index)).collect();
        DeletedGuest::check(guest, &leftovers, hosts.absent_hosts().is_empty())
    };
    Ok(guests.iter().enumerate().filter_map(check_deleted).collect())
}

/// Fails if a host is down and no reachable host has the definition of one of the `guests`.
///
/// A stopped guest is only defined on the host that ran it last. `palisade guest define` can define it
/// elsewhere, but only as long as the guest has a workload.
fn check_definitions_are_reachable(
    hosts: &HostConnections,
    guests: &[GuestSpec],
    definitions: &[DiscoveredGuest],
) -> Result<(), CommandError> {
    if hosts.absent_hosts().is_empty() {
        return Ok(());
    }
    match guests.iter().find(|guest| find_definition(definitions, guest).is_none()) {
        Some(guest) => Err(CommandError::failed(format!(
            "VM {0} is only defined on an unreachable host. Run `palisade guest define {0}` first",
            guest.workload
        ))),
        None => Ok(()),
    }
}

fn find_definition<'a>(definitions: &'a [DiscoveredGuest], guest: &GuestSpec) -> Option<&'a DiscoveredGuest> {
    definitions.iter().find(|definition| definition.configured_domain.as_ref() == Some(&guest.domain))
}

/// Stops the workload of a deleted guest. Otherwise the agents would keep trying to start the guest, and an
/// agent rejects the removal of a workload that it is starting.
fn stop_start_attempts(workload: &str) -> Result<(), CommandError> {
    // The agents may reject the order, for example because the workload is unmanaged. In that case they are
    // not trying to start the guest, so there is nothing to wait for.
    if orders::give(OrderKind::Stop, workload, AUDIT_REASON, true).is_ok() {
        WaitOptions::default().wait_for(OrderEffect::Stopped(workload))?;
    }
    Ok(())
}

/// Hands the guests back to libvirt on every host, and prints their state. Returns the `domain` setting of
/// each guest that some host still has. `earlier_definitions` are from before the removal.
fn hand_back_to_libvirt(
    hosts: &HostConnections,
    guests: &[GuestSpec],
    earlier_definitions: &[DiscoveredGuest],
) -> Result<Vec<String>, CommandError> {
    let mut handed_back = Vec::new();
    for host in hosts.all() {
        // The result for a guest is `None` if this host does not keep its definition.
        let results = hosts.ask(host, &remote_tasks::hand_guests_back(&host.name, guests))?;
        let definitions = hosts.ask(host, &remote_tasks::survey_guests())?;
        for (guest, _) in guests.iter().zip(&results).filter(|(_, result)| result.is_some()) {
            // The guest may have been renamed in libvirt, so its UUID is used if it is known.
            let definition = match find_definition(earlier_definitions, guest) {
                Some(earlier) => definitions.iter().find(|definition| definition.uuid == earlier.uuid),
                None => definitions.iter().find(|definition| definition.name == guest.domain),
            };
            let Some(DiscoveredGuest { name, is_active, has_autostart, .. }) = definition else { continue };
            let state = if *is_active { "runs" } else { "is shut off" };
            let autostart = if *has_autostart { "on" } else { "off" };
            print(&format!(
                "VM {name} {state} on {}, and is managed by libvirt again. Its autostart is {autostart}\n",
                host.name
            ));
            handed_back.push(guest.domain.clone());
        }
    }
    Ok(handed_back)
}
