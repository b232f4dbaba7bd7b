//! `palisade guest grow`: enlarges a DRBD volume on both hosts, and tells the running virtual machine (guest)
//! about the new size of its disk.

use std::process::ExitCode;

use clap::Args;
use palisade_client::format_size;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::load_config_with_text;
use crate::guests::replicated::{ReplicatedGuest, parse_size};
use crate::hosts::{HostConnections, from_cluster};
use crate::orders::unknown_name_error;
use crate::terminal::require_confirmation;

/// Enlarge a disk of a running VM that was added with --copy.
#[derive(Debug, Args)]
#[command(after_help = examples!("guest grow erp vda 40G"))]
pub(crate) struct Options {
    /// The VM's name.
    name: String,
    /// The disk, as `virsh domblklist` shows it, such as vda.
    disk: String,
    /// Its new size, such as 40G.
    #[arg(value_parser = parse_size)]
    size: u64,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let Options { name, disk, size: bytes, yes } = options;
    let config = load_config_with_text()?;
    crate::guests::find_guest(config.cluster(), name)?;
    let hosts = HostConnections::connect_all(from_cluster(config.cluster())?)?;
    let mut replicated = ReplicatedGuest::read(&hosts, config.cluster(), name)?;
    let running_guest = replicated.require_running(&hosts)?;

    // The disk's name in libvirt may differ from its name in the layout (the stored list of the guest's DRBD
    // volumes), so the volume is found by its DRBD minor number.
    let replicated_disks = || running_guest.disks.iter().filter(|guest_disk| guest_disk.drbd_minor.is_some());
    let known_disks: Vec<String> = replicated_disks().map(|guest_disk| guest_disk.name.clone()).collect();
    let minor = replicated_disks()
        .find(|guest_disk| guest_disk.name == *disk)
        .and_then(|guest_disk| guest_disk.drbd_minor);
    // The first volume holds the guest's saved state, and is not one of its disks.
    let volume = replicated.layout.volumes.iter_mut().skip(1).find(|volume| Some(volume.minor) == minor);
    let volume = volume.ok_or_else(|| unknown_name_error("replicated disk", disk, &known_disks))?;
    if *bytes < volume.bytes {
        return Err(CommandError::usage(format!(
            "disk {disk} is already {}, and cannot be shrunk. Specify the new size, not the difference",
            format_size(volume.bytes)
        )));
    }

    print(&format!(
        "Disk {disk} of {name} will grow from {} to {}. This cannot be undone.\n",
        format_size(volume.bytes),
        format_size(*bytes)
    ));
    volume.bytes = *bytes;
    let layout_disk_name = volume.disk.clone();
    replicated.attach_disk_after_confirmation(&hosts, &layout_disk_name, || require_confirmation(*yes))?;
    print(&format!(
        "disk {disk} of {name} is now {}. Enlarge its partition and file system inside the VM\n",
        format_size(*bytes)
    ));
    Ok(ExitCode::SUCCESS)
}
