//! `palisade guest grow`.

use std::process::ExitCode;

use clap::Args;
use palisade_client::format_size;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::load_config_with_text;
use crate::guests::replicated::{ReplicatedGuest, parse_size};
use crate::hosts::{HostConnections, from_cluster};
use crate::orders::unknown_name_error;
use crate::terminal::require_confirmation;

/// Enlarge a disk of a guest that was added with --copy, while the guest runs.
#[derive(Debug, Args)]
#[command(after_help = examples!("guest grow erp vda 40G"))]
pub(crate) struct Options {
    /// The name of the guest.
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
    let (Options { name, disk, size: bytes, yes }, written) = (options, load_config_with_text()?);
    crate::guests::find_guest(written.cluster(), name)?;
    let hosts = HostConnections::connect_all(from_cluster(written.cluster())?)?;
    let mut copied = ReplicatedGuest::read(&hosts, written.cluster(), name)?;
    let guest = copied.require_running(&hosts)?;
    let copied_disks = || guest.disks.iter().filter(|one| one.drbd_minor.is_some());
    let known: Vec<String> = copied_disks().map(|one| one.name.clone()).collect();
    let minor = copied_disks().find(|one| one.name == *disk).and_then(|one| one.drbd_minor);
    let volume = copied.layout.volumes.iter_mut().skip(1).find(|volume| Some(volume.minor) == minor);
    let volume = volume.ok_or_else(|| unknown_name_error("replicated disk", disk, &known))?;
    if *bytes < volume.bytes {
        return Err(CommandError::usage(format!(
            "disk {disk} already has {}, and a disk never shrinks. Write the new size, not the difference",
            format_size(volume.bytes)
        )));
    }
    print(&format!(
        "Disk {disk} of {name} grows from {} to {}. This cannot be undone.\n",
        format_size(volume.bytes),
        format_size(*bytes)
    ));
    volume.bytes = *bytes;
    let in_layout = volume.disk.clone();
    copied.attach_disk_after_confirmation(&hosts, &in_layout, || require_confirmation(*yes))?;
    print(&format!(
        "disk {disk} of {name} has {} now. Enlarge its partition and its file system inside the guest\n",
        format_size(*bytes)
    ));
    Ok(ExitCode::SUCCESS)
}
