//! Inspects, moves, attaches and resizes the disks of a running guest through libvirt.

use std::fs::{self, File};
use std::io::{Seek as _, SeekFrom};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use palisade_libvirt::definition::{DiskSource, GuestDefinition, GuestDisk};
use serde::{Deserialize, Serialize};

use super::unused_blocks::UnusedBlocks;
use super::{DrbdLayout, DrbdVolume, host};
use crate::libvirt::{self, Domain};
use crate::with_path;

/// What `palisade guest` needs to know about a running guest in order to move its disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestFacts {
    /// The guest's name.
    pub name: String,
    /// The live XML definition.
    pub xml: String,
    /// The guest's UUID.
    pub uuid: String,
    /// The writable disks.
    pub disks: Vec<DiskFacts>,
    /// The names of all disks and drives.
    #[serde(rename = "drives")]
    pub all_drive_names: Vec<String>,
    /// Why the disks cannot be moved now, and how to fix that.
    #[serde(rename = "objection")]
    pub disk_move_obstacle: Option<String>,
    /// Whether host devices are passed through, which rules out live migration.
    #[serde(rename = "is_tied")]
    pub has_passthrough_devices: bool,
    #[serde(rename = "variables_bytes")]
    pub(super) uefi_variables_bytes: u64,
}

/// A writable disk of a running guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskFacts {
    /// The name of the disk, such as `vda`.
    pub name: String,
    /// The location of the disk, for display.
    pub source: String,
    /// The minor number, if the disk is a DRBD device under any path.
    #[serde(rename = "minor")]
    pub drbd_minor: Option<u32>,
    /// The size that the guest sees.
    pub bytes: u64,
}

/// The progress of copying a guest's disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskCopyProgress {
    /// The bytes copied so far.
    #[serde(rename = "done")]
    pub copied_bytes: u64,
    /// The bytes to copy, which grow while the guest writes.
    #[serde(rename = "total")]
    pub total_bytes: u64,
    /// Whether both the running guest and its persistent definition use the new disks.
    #[serde(rename = "has_ended")]
    pub has_switched_disks: bool,
}

/// Returns a running guest and its live definition.
fn read_running(name: &str) -> Result<(Domain, GuestDefinition), String> {
    if let Some(mut domain) = Domain::read(name)?
        && let Some(running) = domain.running.take()
    {
        return Ok((domain, running));
    }
    Err(format!("{name} is not running"))
}

/// Parses a line such as `cur=1024` in the output of `virsh blockjob --raw`.
fn parse_job_field(output: &str, prefix: &str) -> Option<u64> {
    output.lines().find_map(|line| line.trim().strip_prefix(prefix)?.trim().parse().ok())
}

fn disk_capacity(domain: &Domain, disk: &str) -> Result<u64, String> {
    palisade_libvirt::parse_disk_capacity(&domain.run_virsh(&["domblkinfo", "--device", disk])?)
        .ok_or_else(|| format!("libvirt does not report the size of disk {disk}"))
}

fn drbd_minor_of(source: &DiskSource) -> Option<u32> {
    let (DiskSource::File(path) | DiskSource::Device(path)) = source else { return None };
    // The device node does not exist while its resource is down.
    let path = path.canonicalize().unwrap_or_else(|_| path.clone());
    path.to_str()?.strip_prefix("/dev/drbd")?.parse().ok()
}

/// Maps a guest's disks to the `files` to which they move off DRBD. Each file is given with the minor number
/// of the volume that it replaces. The result pairs the current name of each disk with its file, and includes
/// disks that have already moved.
pub fn disk_destinations(name: &str, files: &[(u32, PathBuf)]) -> Result<Vec<(String, PathBuf)>, String> {
    let guest = Domain::read(name)?.and_then(|domain| domain.running.or(domain.persistent));
    let destination = |disk: &GuestDisk| {
        let matches_disk = |(minor, file): &&(u32, PathBuf)| {
            drbd_minor_of(&disk.source) == Some(*minor) || disk.source == DiskSource::File(file.clone())
        };
        Some((disk.target.clone(), files.iter().find(matches_disk)?.1.clone()))
    };
    Ok(guest
        .ok_or_else(|| format!("libvirt has no VM named {name}"))?
        .disks
        .iter()
        .filter_map(destination)
        .collect())
}

/// Reads the running guest with this name.
pub fn read_guest_facts(name: &str) -> Result<GuestFacts, String> {
    let (domain, guest) = read_running(name)?;
    let writable_disks =
        || guest.disks.iter().filter(|disk| disk.is_writable && disk.source != DiskSource::Empty);
    let facts = |disk: &GuestDisk| {
        Ok(DiskFacts {
            name: disk.target.clone(),
            source: disk.source.to_string(),
            drbd_minor: drbd_minor_of(&disk.source),
            bytes: disk_capacity(&domain, &disk.target)?,
        })
    };
    let has_snapshots = !domain.snapshots(name)?.is_empty();

    let special_disk = writable_disks().find_map(|disk| Some((&disk.target, disk.copy_obstacle?)));
    let disk_move_obstacle = if let Some((target, obstacle)) = special_disk {
        Some(format!("its disk {target} {obstacle}. Detach that disk, or use shared storage"))
    } else if writable_disks().next().is_none() {
        Some("it has no writable disk. Run the command without --copy".to_owned())
    } else if domain.persistent.is_none() {
        Some("it is transient, so libvirt forgets it when it stops. Define it with `virsh define`".to_owned())
    } else if domain.persistent.as_ref().is_some_and(|next| !next.has_same_disks(&guest)) {
        Some("it will have different disks after its next start. Shut it down and start it first".to_owned())
    } else if has_snapshots {
        Some(
            "it has snapshots, which its new disks would not have. Delete them with `virsh snapshot-delete`"
                .to_owned(),
        )
    } else {
        None
    };

    Ok(GuestFacts {
        name: name.to_owned(),
        disks: writable_disks().map(facts).collect::<Result<_, String>>()?,
        all_drive_names: guest.disks.iter().map(|disk| disk.target.clone()).collect(),
        disk_move_obstacle,
        has_passthrough_devices: guest.passthrough_device_count() > 0,
        uefi_variables_bytes: libvirt::nvram_file(&guest)
            .and_then(|path| fs::metadata(path).ok())
            .map_or(0, |file| file.len()),
        uuid: domain.uuid.to_string(),
        xml: guest.xml,
    })
}

/// Returns the disks that are not at their destinations yet.
fn disks_to_move<'a>(
    guest: &'a GuestDefinition,
    destinations: &'a [(String, PathBuf)],
) -> impl Iterator<Item = (&'a GuestDisk, &'a PathBuf)> {
    let disks = destinations.iter().filter_map(|(name, destination)| {
        Some((guest.disks.iter().find(|disk| disk.target == *name)?, destination))
    });
    disks.filter(
        |(disk, destination)| !matches!(&disk.source, DiskSource::File(path) | DiskSource::Device(path) if path == *destination),
    )
}

/// Advances the copying of a guest's disks to their `destinations`, and switches the guest to them once all
/// copies are complete. With `may_start_jobs`, a block job is started for each disk that has none. Otherwise
/// a missing job counts as failed.
///
/// libvirt does the copying, and continues if the command exits. Until the switch, the guest's writes do not
/// wait for the new disks.
pub fn copy_disks(
    name: &str,
    destinations: &[(String, PathBuf)],
    may_start_jobs: bool,
) -> Result<DiskCopyProgress, String> {
    copy_disks_in_format(name, destinations, may_start_jobs, &["--format=qcow2"])
}

/// Like [`copy_disks`], except that a destination that is not a device is an existing raw file.
pub fn copy_disks_as_raw(
    name: &str,
    destinations: &[(String, PathBuf)],
    may_start_jobs: bool,
) -> Result<DiskCopyProgress, String> {
    copy_disks_in_format(name, destinations, may_start_jobs, &["--reuse-external", "--format=raw"])
}

/// Implements [`copy_disks`]. `file_options` are the options of `virsh blockcopy` for a destination that is
/// not a device.
fn copy_disks_in_format(
    name: &str,
    destinations: &[(String, PathBuf)],
    may_start_jobs: bool,
    file_options: &[&str],
) -> Result<DiskCopyProgress, String> {
    let domain = Domain::read(name)?.ok_or_else(|| format!("libvirt has no VM named {name}"))?;
    // A guest that starts from an XML file has no persistent definition, so check whichever definitions
    // exist.
    if domain
        .persistent
        .iter()
        .chain(&domain.running)
        .all(|guest| disks_to_move(guest, destinations).next().is_none())
    {
        return Ok(DiskCopyProgress { has_switched_disks: true, ..DiskCopyProgress::default() });
    }
    let guest = domain
        .running
        .as_ref()
        .ok_or_else(|| format!("{name} is not running. Start it, and run the command again"))?;
    if disks_to_move(guest, destinations).next().is_none() {
        return Err(format!(
            "{name} uses its new disks, but its next start would not. Add them to its definition with `virsh edit {name}`"
        ));
    }

    let mut progress = DiskCopyProgress::default();
    let mut is_ready = true;
    for (disk, destination) in disks_to_move(guest, destinations) {
        let target = disk.target.as_str();
        let path = destination.display().to_string();
        is_ready &= disk.copy_destination.as_ref().is_some_and(|(_, is_ready)| *is_ready);
        match &disk.copy_destination {
            Some((other, _)) if other != destination => {
                return Err(format!(
                    "another job is copying disk {target} to {}. Wait for it to finish",
                    other.display()
                ));
            }
            Some(_) => {
                let job = domain.run_virsh(&["blockjob", "--raw", "--path", target])?;
                progress.copied_bytes += parse_job_field(&job, "cur=").unwrap_or(0);
                progress.total_bytes += parse_job_field(&job, "end=").unwrap_or(0);
            }
            None if may_start_jobs => {
                let kind: &[&str] = if fs::metadata(destination)
                    .is_ok_and(|metadata| metadata.file_type().is_block_device())
                {
                    &["--blockdev", "--reuse-external", "--format=raw"]
                } else {
                    file_options
                };
                domain.change_disk(
                    &[&["blockcopy", "--transient-job", "--path", target, "--dest", &path], kind].concat(),
                )?;
            }
            None => {
                return Err(format!(
                    "copying disk {target} to {path} failed, and the VM is still using its old disk. See /var/log/libvirt/qemu/{name}.log"
                ));
            }
        }
    }

    if is_ready {
        for (disk, _) in disks_to_move(guest, destinations) {
            domain.change_disk(&["blockjob", "--pivot", "--path", &disk.target])?;
        }
    }
    Ok(progress)
}

/// A volume of the layout, as the running guest sees it.
struct GuestVolume<'a> {
    domain: Domain,
    number: usize,
    volume: &'a DrbdVolume,
    /// The guest's name for the disk and the size that it sees, or `None` if the disk is not attached.
    attached: Option<(String, u64)>,
}

impl<'a> GuestVolume<'a> {
    fn read(layout: &'a DrbdLayout, disk: &str) -> Result<Self, String> {
        let (domain, guest) = read_running(layout.domain())?;
        let mut volumes = layout.volumes.iter().enumerate();
        let (number, volume) =
            volumes.find(|(_, volume)| volume.disk == disk).ok_or("the layout has no such disk")?;
        let device_number = |path: &Path| fs::metadata(path).map(|file| file.rdev());
        let volume_device = device_number(&volume.device()).map_err(with_path(&volume.device()))?;
        let is_new_volume = layout.unattached_disk.as_deref() == Some(disk);
        let is_volume = |path: &Path| device_number(path).is_ok_and(|other| other == volume_device);
        let name = attached_as(disk, is_new_volume, &guest, domain.persistent.as_ref(), is_volume)?;
        let attached = name
            .map(|name| disk_capacity(&domain, name).map(|size_in_guest| (name.to_owned(), size_in_guest)))
            .transpose()?;
        Ok(Self { domain, number, volume, attached })
    }
}

/// Zeroes the blocks that are about to be added to a guest's disk. This makes them identical on both hosts,
/// and hides the data of earlier volumes from the guest.
pub fn zero_new_blocks(layout: &DrbdLayout, disk: &str) -> Result<(), String> {
    let GuestVolume { number, volume, attached, .. } = GuestVolume::read(layout, disk)?;
    let device = volume.device();
    host::run_drbdadm(layout, &["primary"], Some(number))?;
    let device_bytes =
        File::open(&device).and_then(|mut file| file.seek(SeekFrom::End(0))).map_err(with_path(&device))?;
    if device_bytes < volume.bytes {
        host::run_drbdadm(layout, &["--", "--assume-clean", "resize"], Some(number))?;
    }
    UnusedBlocks::find(layout, volume, attached.map(|(_, size_in_guest)| size_in_guest))
        .map_or(Ok(()), UnusedBlocks::zero)
}

/// Grows a disk of the running guest to its size in the layout, or attaches the disk if it is new. Returns
/// the disk's name in the guest.
pub fn attach_or_resize(layout: &DrbdLayout, disk: &str) -> Result<String, String> {
    let GuestVolume { domain, volume, attached, .. } = GuestVolume::read(layout, disk)?;
    let path = volume.device().display().to_string();
    let size = format!("{}B", volume.bytes);
    let attach = ["attach-disk", "--persistent", "--sourcetype=block", "--subdriver=raw", "--cache=none"];
    match &attached {
        Some((_, size_in_guest)) if *size_in_guest >= volume.bytes => {}
        Some((name, _)) => {
            domain.change_disk(&["blockresize", "--path", name, "--size", &size])?;
        }
        None => {
            let args = [&attach[..], &["--source", &path, "--target", disk]].concat();
            domain.change_disk(&args).map_err(|error| {
            format!(
                "libvirt cannot attach the new disk: {}. If the VM has no free PCI slot, add a `pcie-root-port` controller with `virsh edit` and restart the VM, or attach the disk with `virsh attach-disk {} {path} sdz --targetbus scsi --cache none --persistent`. Then run the same command again",
                String::from(error),
                palisade_libvirt::quote_for_shell(layout.domain())
            )
        })?;
        }
    }
    let disk = attached.as_ref().map_or(disk, |(name, _)| name);
    match disk_capacity(&domain, disk)? {
        bytes if bytes == volume.bytes => Ok(disk.to_owned()),
        bytes => Err(format!("the VM sees {bytes} bytes of disk {disk}, instead of {}", volume.bytes)),
    }
}

/// Returns the name under which the running guest has a volume, or `None` if the volume is new and may be
/// attached as `disk`. A disk's name changes with its bus, so the disk is recognised with `is_volume`.
fn attached_as<'a>(
    disk: &str,
    is_new_volume: bool,
    running: &'a GuestDefinition,
    persistent: Option<&GuestDefinition>,
    is_volume: impl Fn(&Path) -> bool,
) -> Result<Option<&'a str>, String> {
    let is_on_volume = |candidate: &&GuestDisk| matches!(&candidate.source, DiskSource::File(path) | DiskSource::Device(path) if is_volume(path));
    if let Some(attached) = running.disks.iter().find(is_on_volume) {
        return Ok(Some(&attached.target));
    }
    if !is_new_volume
        || persistent.is_some_and(|next| next.disks.iter().any(|candidate| is_on_volume(&candidate)))
    {
        return Err(format!(
            "the volume of disk {disk} may contain data, but is not attached. Attach it with `virsh attach-disk`, or restart the VM"
        ));
    }
    let mut all_disks = running.disks.iter().chain(persistent.iter().flat_map(|next| &next.disks));
    if all_disks.any(|candidate| candidate.target == disk) {
        return Err(format!(
            "the VM now has another disk named {disk}. Give that disk another name with `virsh edit`"
        ));
    }
    Ok(None)
}

/// Starts the guest with this name in libvirt.
pub fn start_guest(name: &str) -> Result<(), String> {
    let domain = Domain::read(name)?.ok_or_else(|| format!("libvirt has no VM named {name}"))?;
    if domain.running.is_none() {
        domain.run_virsh(&["start"])?;
    }
    read_running(name).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_volume_may_be_attached() {
        let guest = |disks: &[(&str, &str)]| {
            let disk = |(target, device): &(&str, &str)| {
                format!("<disk><source dev='{device}'/><target dev='{target}'/></disk>")
            };
            let disks: String = disks.iter().map(disk).collect();
            GuestDefinition::parse(&format!(
                "<domain><name>vm</name><memory>1024</memory><devices>{disks}</devices></domain>"
            ))
            .unwrap()
        };
        let (volume, on_other_bus, other) =
            ([("vdb", "/dev/drbd7")], [("sda", "/dev/drbd7")], [("vdb", "/dev/sdx")]);
        for (is_new_volume, running, persistent, expected) in [
            (true, &[][..], &[][..], Ok(None)),
            (false, &volume, &volume, Ok(Some("vdb"))),
            (true, &on_other_bus, &on_other_bus, Ok(Some("sda"))),
            (true, &[], &on_other_bus, Err(())),
            (false, &[], &[], Err(())),
            (true, &other, &other, Err(())),
        ] {
            let (guest, next) = (guest(running), guest(persistent));
            let target = attached_as("vdb", is_new_volume, &guest, Some(&next), |path| path == "/dev/drbd7");
            assert_eq!(target.map_err(drop), expected, "{running:?} {persistent:?}");
        }
    }
}
