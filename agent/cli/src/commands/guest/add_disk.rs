//! `palisade guest add-disk`.

use std::process::ExitCode;

use clap::Args;
use palisade_client::format_size;

use crate::command::{Ended, Failure, print};
use crate::files::written;
use crate::guests::copied::{Copied, parse_size};
use crate::hosts::{Hosts, of_cluster};
use crate::terminal::ask;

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

pub(crate) fn run(options: &Options) -> Ended {
    let (Options { name, size: bytes, yes }, written) = (options, written()?);
    crate::guests::named(written.cluster(), name)?;
    let hosts = Hosts::reach(of_cluster(written.cluster())?)?;
    let mut copied = Copied::read(&hosts, written.cluster(), name)?;
    let guest = copied.running(&hosts)?;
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
            .ok_or_else(|| Failure::failed("the guest has no free name for a disk"))?,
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
    let disk = copied.offer(&hosts, &disk, || ask(*yes))?;
    (copied.layout.unattached_disk, copied.layout.zeroed_bytes) = (None, None);
    crate::guests::copied::configure(&hosts, &copied.layout)?;
    print(&format!("{name} has the disk {disk} now\n"));
    Ok(ExitCode::SUCCESS)
}
