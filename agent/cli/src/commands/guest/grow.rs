//! `palisade guest grow`.

use std::process::ExitCode;

use clap::Args;
use palisade_client::format_size;

use crate::command::{Ended, Failure, print};
use crate::files::written;
use crate::guests::copied::{Copied, parse_size};
use crate::hosts::{Hosts, of_cluster};
use crate::orders::unknown_name;
use crate::terminal::ask;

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

pub(crate) fn run(options: &Options) -> Ended {
    let (Options { name, disk, size: bytes, yes }, written) = (options, written()?);
    crate::guests::named(written.cluster(), name)?;
    let hosts = Hosts::reach(of_cluster(written.cluster())?)?;
    let mut copied = Copied::read(&hosts, written.cluster(), name)?;
    let guest = copied.running(&hosts)?;
    let copied_disks = || guest.disks.iter().filter(|one| one.drbd_minor.is_some());
    let known: Vec<String> = copied_disks().map(|one| one.name.clone()).collect();
    let minor = copied_disks().find(|one| one.name == *disk).and_then(|one| one.drbd_minor);
    let volume = copied.layout.volumes.iter_mut().skip(1).find(|volume| Some(volume.minor) == minor);
    let volume = volume.ok_or_else(|| unknown_name("replicated disk", disk, &known))?;
    if *bytes < volume.bytes {
        return Err(Failure::usage(format!(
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
    copied.offer(&hosts, &in_layout, || ask(*yes))?;
    print(&format!(
        "disk {disk} of {name} has {} now. Enlarge its partition and its file system inside the guest\n",
        format_size(*bytes)
    ));
    Ok(ExitCode::SUCCESS)
}
