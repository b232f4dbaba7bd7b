//! `palisade guest add-disk`: attaches a new, empty DRBD volume to a running virtual machine (guest).
//!
//! The guest's volume layout (the stored list of its DRBD volumes) marks the new disk as unattached until the
//! disk has been attached to the guest. If the command is interrupted, the next run continues with that disk
//! instead of creating another one.

use std::process::ExitCode;

use clap::Args;
use palisade_client::format_size;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::load_config_with_text;
use crate::guests::replicated::{ReplicatedGuest, parse_size};
use crate::hosts::{HostConnections, from_cluster};
use crate::terminal::require_confirmation;

/// Add an empty disk to a running VM that was added with --copy.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The VM's name.
    name: String,
    /// The size of the disk, such as 40G.
    #[arg(value_parser = parse_size)]
    size: u64,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let Options { name, size: bytes, yes } = options;
    let config = load_config_with_text()?;
    crate::guests::find_guest(config.cluster(), name)?;
    let hosts = HostConnections::connect_all(from_cluster(config.cluster())?)?;
    let mut replicated = ReplicatedGuest::read(&hosts, config.cluster(), name)?;
    let running_guest = replicated.require_running(&hosts)?;

    let is_free = |disk: &String| {
        !running_guest.all_drive_names.contains(disk)
            && replicated.layout.volumes.iter().all(|volume| volume.disk != *disk)
    };
    // Only a volume that was never attached to the guest is reused. A disk that the guest once had may
    // contain data, even if it is detached now.
    let disk = match replicated.layout.unattached_disk.clone() {
        Some(disk) => disk,
        None => ('a'..='z')
            .map(|letter| format!("vd{letter}"))
            .find(is_free)
            .ok_or_else(|| CommandError::failed("the VM has no free disk name"))?,
    };
    let mut layout = replicated.layout.clone();
    match layout.volumes.iter_mut().find(|volume| volume.disk == disk) {
        Some(volume) => volume.bytes = volume.bytes.max(*bytes),
        None => layout.add_volume(&disk, *bytes, replicated.facts())?,
    }
    layout.unattached_disk = Some(disk.clone());
    let bytes = layout.volumes.last().map_or(*bytes, |volume| volume.bytes);
    replicated.layout = layout;

    print(&format!("{name} will get a new, empty disk {disk} of {}.\n", format_size(bytes)));
    let disk = replicated.attach_disk_after_confirmation(&hosts, &disk, || require_confirmation(*yes))?;
    replicated.layout.unattached_disk = None;
    replicated.layout.zeroed_bytes = None;
    crate::guests::replicated::configure_volumes(&hosts, &replicated.layout)?;
    print(&format!("disk {disk} was added to {name}\n"));
    Ok(ExitCode::SUCCESS)
}
