//! The disks of a running guest in libvirt: reading them, moving them, and changing their size.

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

/// A running guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestFacts {
    /// Its name.
    pub name: String,
    /// Its definition.
    pub xml: String,
    /// Its UUID.
    pub uuid: String,
    /// The disks that it writes to.
    pub disks: Vec<DiskFacts>,
    /// The names of all its disks and drives.
    #[serde(rename = "drives")]
    pub all_drive_names: Vec<String>,
    /// Why its disks cannot be moved now, with the way out.
    #[serde(rename = "objection")]
    pub disk_move_obstacle: Option<String>,
    /// Whether devices of the host are passed through, so that it cannot migrate.
    #[serde(rename = "is_tied")]
    pub has_passthrough_devices: bool,
    #[serde(rename = "variables_bytes")]
    pub(super) uefi_variables_bytes: u64,
}

/// One disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskFacts {
    /// Such as `vda`.
    pub name: String,
    /// Where it is, for people.
    pub source: String,
    /// The number of the DRBD device that it is, under whichever path.
    #[serde(rename = "minor")]
    pub drbd_minor: Option<u32>,
    /// Its size, as the guest sees it.
    pub bytes: u64,
}

/// How far the disks are copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskCopyProgress {
    /// In bytes.
    #[serde(rename = "done")]
    pub copied_bytes: u64,
    /// In bytes. It grows while the guest writes.
    #[serde(rename = "total")]
    pub total_bytes: u64,
    /// The guest uses the new disks, and so does its definition for the next start.
    #[serde(rename = "has_ended")]
    pub has_switched_disks: bool,
}

/// A guest, and its definition as it runs.
fn running(name: &str) -> Result<(Domain, GuestDefinition), String> {
    let domain = Domain::read(name)?;
    domain
        .and_then(|mut domain| domain.running.take().map(|running| (domain, running)))
        .ok_or_else(|| format!("{name} does not run"))
}

/// A number in an answer of `virsh` such as `cur=1024`.
fn number(answer: &str, name: &str) -> Option<u64> {
    answer.lines().find_map(|line| line.trim().strip_prefix(name)?.trim().parse().ok())
}

fn capacity(domain: &Domain, disk: &str) -> Result<u64, String> {
    palisade_libvirt::parse_disk_capacity(&domain.run_virsh(&["domblkinfo", "--device", disk])?)
        .ok_or_else(|| format!("libvirt does not tell the size of disk {disk}"))
}

fn minor_of(source: &DiskSource) -> Option<u32> {
    let (DiskSource::File(path) | DiskSource::Device(path)) = source else { return None };
    // The device of a resource that is down has no file.
    let path = path.canonicalize().unwrap_or_else(|_| path.clone());
    path.to_str()?.strip_prefix("/dev/drbd")?.parse().ok()
}

/// Each disk of a guest that is on one of these volumes, or in the file to which that volume has moved: its present name, and that file.
pub fn disk_destinations(name: &str, files: &[(u32, PathBuf)]) -> Result<Vec<(String, PathBuf)>, String> {
    let guest = Domain::read(name)?.and_then(|domain| domain.running.or(domain.persistent));
    let place = |disk: &GuestDisk| {
        let is_it = |(minor, file): &&(u32, PathBuf)| {
            minor_of(&disk.source) == Some(*minor) || disk.source == DiskSource::File(file.clone())
        };
        Some((disk.target.clone(), files.iter().find(is_it)?.1.clone()))
    };
    Ok(guest
        .ok_or_else(|| format!("libvirt has no guest named {name}"))?
        .disks
        .iter()
        .filter_map(place)
        .collect())
}

/// Reads the running guest with this name.
pub fn read_guest_facts(name: &str) -> Result<GuestFacts, String> {
    let (domain, guest) = running(name)?;
    let written = || guest.disks.iter().filter(|disk| disk.is_writable && disk.source != DiskSource::Empty);
    let facts = |disk: &GuestDisk| {
        Ok(DiskFacts {
            name: disk.target.clone(),
            source: disk.source.to_string(),
            drbd_minor: minor_of(&disk.source),
            bytes: capacity(&domain, &disk.target)?,
        })
    };
    let special = written().find_map(|disk| {
        Some(format!(
            "its disk {} {}. Detach that disk, or use shared storage",
            disk.target, disk.copy_obstacle?
        ))
    });
    let objections = [
        (written().next().is_none(), "it has no disk that it writes to. Run the command without --copy"),
        (domain.persistent.is_none(), "libvirt forgets it when it stops. Define it with `virsh define`"),
        (
            domain.persistent.as_ref().is_some_and(|next| !next.has_same_disks(&guest)),
            "it gets other disks at its next start. Shut it down and start it first",
        ),
        (
            !domain.snapshots(name)?.is_empty(),
            "it has snapshots, which its new disks would not have. Delete them with `virsh snapshot-delete`",
        ),
    ];
    Ok(GuestFacts {
        name: name.to_owned(),
        disks: written().map(facts).collect::<Result<_, String>>()?,
        all_drive_names: guest.disks.iter().map(|disk| disk.target.clone()).collect(),
        disk_move_obstacle: special
            .or_else(|| objections.into_iter().find_map(|(stands, why)| stands.then(|| why.to_owned()))),
        has_passthrough_devices: guest.passthrough_device_count() > 0,
        uefi_variables_bytes: libvirt::nvram_file(&guest)
            .and_then(|path| fs::metadata(path).ok())
            .map_or(0, |file| file.len()),
        uuid: domain.uuid.to_string(),
        xml: guest.xml,
    })
}

/// The disks that are not at their places yet.
fn elsewhere<'a>(
    guest: &'a GuestDefinition,
    places: &'a [(String, PathBuf)],
) -> impl Iterator<Item = (&'a GuestDisk, &'a PathBuf)> {
    let each = places
        .iter()
        .filter_map(|(name, place)| Some((guest.disks.iter().find(|disk| disk.target == *name)?, place)));
    each.filter(
        |(disk, place)| !matches!(&disk.source, DiskSource::File(path) | DiskSource::Device(path) if path == *place),
    )
}

/// Goes on copying the guest's disks to these places, and lets the guest use them when all are complete. With `begins`, a disk without a job
/// gets one. Otherwise its job has failed.
///
/// libvirt does the work, and goes on with it if the command ends. Until the switch, the guest does not wait for the new disks.
pub fn copy_disks(
    name: &str,
    places: &[(String, PathBuf)],
    begins: bool,
) -> Result<DiskCopyProgress, String> {
    copy_disks_in_format(name, places, begins, &["--format=qcow2"])
}

/// Like [`copy_disks`], where a place that is not a device is a raw file that already exists.
pub fn copy_disks_as_raw(
    name: &str,
    places: &[(String, PathBuf)],
    begins: bool,
) -> Result<DiskCopyProgress, String> {
    copy_disks_in_format(name, places, begins, &["--reuse-external", "--format=raw"])
}

/// `file_options` are the options of `virsh blockcopy` for a place that is not a device.
fn copy_disks_in_format(
    name: &str,
    places: &[(String, PathBuf)],
    begins: bool,
    file_options: &[&str],
) -> Result<DiskCopyProgress, String> {
    let domain = Domain::read(name)?.ok_or_else(|| format!("libvirt has no guest named {name}"))?;
    // A guest with `xml` has no persistent definition.
    if domain.persistent.iter().chain(&domain.running).all(|guest| elsewhere(guest, places).next().is_none())
    {
        return Ok(DiskCopyProgress { has_switched_disks: true, ..DiskCopyProgress::default() });
    }
    let guest = domain
        .running
        .as_ref()
        .ok_or_else(|| format!("{name} does not run. Start it, and run the command again"))?;
    if elsewhere(guest, places).next().is_none() {
        return Err(format!(
            "{name} uses its new disks, but its next start would not. Write them into its definition with `virsh edit {name}`"
        ));
    }
    let (mut progress, mut is_ready) = (DiskCopyProgress::default(), true);
    for (disk, place) in elsewhere(guest, places) {
        let (target, path) = (disk.target.as_str(), place.display().to_string());
        is_ready &= disk.copy_destination.as_ref().is_some_and(|(_, is_ready)| *is_ready);
        match &disk.copy_destination {
            Some((other, _)) if other != place => {
                return Err(format!(
                    "another job copies disk {target} to {}. Let it end first",
                    other.display()
                ));
            }
            Some(_) => {
                let job = domain.run_virsh(&["blockjob", "--raw", "--path", target])?;
                progress.copied_bytes += number(&job, "cur=").unwrap_or(0);
                progress.total_bytes += number(&job, "end=").unwrap_or(0);
            }
            None if begins => {
                let kind: &[&str] =
                    if fs::metadata(place).is_ok_and(|found| found.file_type().is_block_device()) {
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
                    "copying disk {target} to {path} has failed, and the guest goes on with its old disk. See /var/log/libvirt/qemu/{name}.log"
                ));
            }
        }
    }
    for (disk, _) in elsewhere(guest, places).filter(|_| is_ready) {
        domain.change_disk(&["blockjob", "--pivot", "--path", &disk.target])?;
    }
    Ok(progress)
}

/// A volume of the layout, as the running guest has it.
struct Offered<'a> {
    domain: Domain,
    number: usize,
    volume: &'a DrbdVolume,
    /// The guest's name for the disk, and the size that it sees. `None`: the disk is not attached.
    attached: Option<(String, u64)>,
}

impl<'a> Offered<'a> {
    fn read(layout: &'a DrbdLayout, disk: &str) -> Result<Self, String> {
        let (domain, guest) = running(layout.domain())?;
        let mut volumes = layout.volumes.iter().enumerate();
        let (number, volume) =
            volumes.find(|(_, volume)| volume.disk == disk).ok_or("the layout has no such disk")?;
        let number_of = |path: &Path| fs::metadata(path).map(|file| file.rdev());
        let own = number_of(&volume.device()).map_err(with_path(&volume.device()))?;
        let is_unused = layout.unattached_disk.as_deref() == Some(disk);
        let is_volume = |path: &Path| number_of(path).is_ok_and(|other| other == own);
        let name = attached_as(disk, is_unused, &guest, domain.persistent.as_ref(), is_volume)?;
        let attached =
            name.map(|name| capacity(&domain, name).map(|seen| (name.to_owned(), seen))).transpose()?;
        Ok(Self { domain, number, volume, attached })
    }
}

/// Zeroes the blocks of a disk that the guest is about to get. That makes them equal on both hosts, and keeps the data of earlier volumes from
/// the guest.
pub fn zero_new_blocks(layout: &DrbdLayout, disk: &str) -> Result<(), String> {
    let Offered { number, volume, attached, .. } = Offered::read(layout, disk)?;
    let device = volume.device();
    host::run_drbdadm(layout, &["primary"], Some(number))?;
    if File::open(&device).and_then(|mut file| file.seek(SeekFrom::End(0))).map_err(with_path(&device))?
        < volume.bytes
    {
        host::run_drbdadm(layout, &["--", "--assume-clean", "resize"], Some(number))?;
    }
    UnusedBlocks::find(layout, volume, attached.map(|(_, seen)| seen)).map_or(Ok(()), UnusedBlocks::zero)
}

/// Gives the running guest the size of this disk in the layout, or the whole disk if it is new. Returns the disk's name in the guest.
pub fn attach_or_resize(layout: &DrbdLayout, disk: &str) -> Result<String, String> {
    let Offered { domain, volume, attached, .. } = Offered::read(layout, disk)?;
    let (path, size) = (volume.device().display().to_string(), format!("{}B", volume.bytes));
    let attach = ["attach-disk", "--persistent", "--sourcetype=block", "--subdriver=raw", "--cache=none"];
    match &attached {
        Some((_, seen)) if *seen >= volume.bytes => {}
        Some((name, _)) => drop(domain.change_disk(&["blockresize", "--path", name, "--size", &size])?),
        None => drop(domain.change_disk(&[&attach[..], &["--source", &path, "--target", disk]].concat()).map_err(|why| {
            format!(
                "libvirt does not attach the new disk: {}. If the guest has no free PCI slot, add a controller `pcie-root-port` with `virsh edit` and restart the guest, or attach the disk with `virsh attach-disk {} {path} sdz --targetbus scsi --cache none --persistent`. Then run the same command again",
                String::from(why),
                palisade_libvirt::quote_for_shell(layout.domain())
            )
        })?),
    }
    let disk = attached.as_ref().map_or(disk, |(name, _)| name);
    match capacity(&domain, disk)? {
        bytes if bytes == volume.bytes => Ok(disk.to_owned()),
        bytes => Err(format!("the guest sees {bytes} bytes of disk {disk}, instead of {}", volume.bytes)),
    }
}

/// The name under which a running guest has a volume. The name changes with the disk's bus, so only `is_drbd_volume` tells which disk that is.
/// `None`: the volume is new, and may be attached as `disk`.
fn attached_as<'a>(
    disk: &str,
    is_unused: bool,
    running: &'a GuestDefinition,
    lasting: Option<&GuestDefinition>,
    is_volume: impl Fn(&Path) -> bool,
) -> Result<Option<&'a str>, String> {
    let is_on_volume = |one: &&GuestDisk| matches!(&one.source, DiskSource::File(path) | DiskSource::Device(path) if is_volume(path));
    if let Some(attached) = running.disks.iter().find(is_on_volume) {
        return Ok(Some(&attached.target));
    }
    if !is_unused || lasting.is_some_and(|next| next.disks.iter().any(|one| is_on_volume(&one))) {
        return Err(format!(
            "the volume of disk {disk} may have data, and is not attached. Attach it with `virsh attach-disk`, or restart the guest"
        ));
    }
    match running
        .disks
        .iter()
        .chain(lasting.iter().flat_map(|next| &next.disks))
        .any(|one| one.target == disk)
    {
        true => Err(format!(
            "the guest has got another disk named {disk}. Give that disk another name with `virsh edit`"
        )),
        false => Ok(None),
    }
}

/// Starts the guest with this name in libvirt.
pub fn start_guest(name: &str) -> Result<(), String> {
    let domain = Domain::read(name)?.ok_or_else(|| format!("libvirt has no guest named {name}"))?;
    if domain.running.is_none() {
        domain.run_virsh(&["start"])?;
    }
    running(name).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_found_by_its_device_and_only_a_new_one_is_attached() {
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
        for (is_unused, running, lasting, expected) in [
            (true, &[][..], &[][..], Ok(None)),
            (false, &volume, &volume, Ok(Some("vdb"))),
            (true, &on_other_bus, &on_other_bus, Ok(Some("sda"))),
            (true, &[], &on_other_bus, Err(())),
            (false, &[], &[], Err(())),
            (true, &other, &other, Err(())),
        ] {
            let (guest, next) = (guest(running), guest(lasting));
            let found = attached_as("vdb", is_unused, &guest, Some(&next), |path| path == "/dev/drbd7");
            assert_eq!(found.map_err(drop), expected, "{running:?} {lasting:?}");
        }
    }
}
