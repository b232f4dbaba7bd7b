//! `palisade guest add-disk`.

use std::process::ExitCode;

use clap::Args;
use palisade_client::format_size;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::load_config_with_text;
use crate::guests::replicated::{ReplicatedGuest, parse_size};
use crate::hosts::{HostConnections, from_cluster};
use crate::terminal::require_confirmation;

/// Give a guest that was added with --copy another empty disk, while the guest runs.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The name of the guest.
    name: String,
    /// The size of the disk, such as 40G.
    #[arg(value_parser = parse_size)]
    size: u64,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let (Options { name, size: bytes, yes }, written) = (options, load_config_with_text()?);
    crate::guests::find_guest(written.cluster(), name)?;
    let hosts = HostConnections::connect_all(from_cluster(written.cluster())?)?;
    let mut copied = ReplicatedGuest::read(&hosts, written.cluster(), name)?;
    let guest = copied.require_running(&hosts)?;
    let is_free = |disk: &String| {
        !guest.all_drive_names.contains(disk)
            && copied.layout.volumes.iter().all(|volume| volume.disk != *disk)
    };
    // An interrupted command has made this volume. A disk that was detached later has data, and is never offered again.
    let disk = match copied.layout.unattached_disk.clone() {
        Some(disk) => disk,
        None => ('a'..='z')
            .map(|letter| format!("vd{letter}"))
            .find(is_free)
            .ok_or_else(|| CommandError::failed("the guest has no free name for a disk"))?,
    };
    let mut layout = copied.layout.clone();
    match layout.volumes.iter_mut().find(|volume| volume.disk == disk) {
        Some(volume) => volume.bytes = volume.bytes.max(*bytes),
        None => layout.add_volume(&disk, *bytes, copied.facts())?,
    }
    layout.unattached_disk = Some(disk.clone());
    let bytes = layout.volumes.last().map_or(*bytes, |volume| volume.bytes);
    copied.layout = layout;
    print(&format!("{name} gets the empty disk {disk} with {}.\n", format_size(bytes)));
    let disk = copied.attach_disk_after_confirmation(&hosts, &disk, || require_confirmation(*yes))?;
    (copied.layout.unattached_disk, copied.layout.zeroed_bytes) = (None, None);
    crate::guests::replicated::configure_volumes(&hosts, &copied.layout)?;
    print(&format!("{name} has the disk {disk} now\n"));
    Ok(ExitCode::SUCCESS)
}
