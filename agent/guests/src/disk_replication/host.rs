//! LVM and DRBD on one host.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use palisade_drbd::{ConnectionState, DiskState, DrbdStateError, ResourceState, VolumeStates};
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::destroy::{KnownContent, OwnedPath, OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::program::TimeLimit::Unlimited;
use palisade_os::program::{self, command, stdout};
use palisade_os::systemd::systemctl;
use serde::{Deserialize, Serialize};

use super::unused_blocks::{UNUSED_TAG, UnusedVolume};
use super::{DrbdLayout, DrbdVolume};
use crate::requirements::GuestHost;
use crate::state::is_blank_volume;
use crate::{libvirt, scratch_file, with_path};

const RESOURCES: &str = "/etc/drbd.d";
const COMMON: &str = "/etc/drbd.d/global_common.conf";
const MODULES: &str = "/etc/modules-load.d/palisade-drbd.conf";

/// What a host has for the copies of a guest's disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStorageFacts {
    /// The resource that an earlier command has made for the guest.
    pub layout: Option<DrbdLayout>,
    /// What keeps this host from starting the guest, apart from its disks.
    #[serde(rename = "lacks")]
    pub start_obstacle: Option<String>,
    /// DRBD has the resource, but cannot use its disks.
    #[serde(rename = "has_failed")]
    pub(super) has_failed_disks: bool,
    #[serde(rename = "node")]
    pub(super) kernel_hostname: String,
    #[serde(rename = "groups")]
    pub(super) volume_groups: Vec<VolumeGroup>,
    pub(super) volumes: Vec<LogicalVolume>,
    /// The devices of DRBD and the TCP ports that are in use, or configured.
    #[serde(rename = "minors")]
    pub(super) used_drbd_minors: BTreeSet<u32>,
    #[serde(rename = "ports")]
    pub(super) used_ports: BTreeSet<u16>,
}

/// A volume group. Sizes are in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VolumeGroup {
    pub(super) name: String,
    #[serde(rename = "free")]
    pub(super) free_bytes: u64,
    #[serde(rename = "extent")]
    pub(super) extent_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogicalVolume {
    pub(super) group: String,
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) tags: Vec<String>,
    /// A disk below it is missing.
    pub(super) is_partial: bool,
}

fn file_of(name: &str) -> PathBuf {
    Path::new(RESOURCES).join(format!("{name}.res"))
}

/// The rows of `vgs` or `lvs`, with these columns.
fn table<T>(program: &str, columns: &str, row: impl Fn(&[&str]) -> Option<T>) -> Result<Vec<T>, String> {
    let text = stdout(
        &mut command(
            program,
            &["--noheadings", "--nosuffix", "--units=b", "--separator=|", "--options", columns],
        ),
        Unlimited,
    )?;
    Ok(text.lines().filter_map(|line| row(&line.trim().split('|').collect::<Vec<_>>())).collect())
}

fn logical_volumes() -> Result<Vec<LogicalVolume>, String> {
    table("lvs", "vg_name,lv_name,lv_size,lv_tags,lv_health_status", |row| {
        let [group, name, bytes, tags, health] = *row else { return None };
        let tags = tags.split(',').map(str::to_owned).collect();
        Some(LogicalVolume {
            group: group.to_owned(),
            name: name.to_owned(),
            bytes: bytes.parse().ok()?,
            tags,
            is_partial: health == "partial",
        })
    })
}

/// What this host has for the guest with this name. `xml` is its definition, if the host is to run it.
pub fn read_storage_facts(name: &str, xml: Option<&str>) -> Result<HostStorageFacts, String> {
    for (program, package) in [("drbdadm", "drbd-utils"), ("lvcreate", "lvm2")] {
        program::find(program)
            .ok_or_else(|| format!("the program {program} is missing. Install the package {package}"))?;
    }
    if VolumeStates::read().is_err_and(|error| error == DrbdStateError::NotLoaded) {
        stdout(&mut command("modprobe", &["drbd"]), Unlimited).map_err(|why| format!("the running kernel has no module for DRBD ({why}). After an upgrade of the kernel, reboot first"))?;
    }
    let running = VolumeStates::read()?;
    if stdout(&mut systemctl(&["is-enabled", "drbd.service"]), Unlimited)
        .is_ok_and(|state| state.trim() == "enabled")
    {
        return Err("drbd.service would bring the resource up at boot, which only Palisade may do. Run `systemctl disable drbd.service`".to_owned());
    }
    let layout = match fs::read_to_string(file_of(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        text => DrbdLayout::parse(&text.map_err(with_path(&file_of(name)))?),
    };
    // This fails without any resource.
    let configured = stdout(&mut command("drbdadm", &["dump"]), Unlimited).or_else(|why| {
        if why.to_string().contains("no resources defined") { Ok(String::new()) } else { Err(why) }
    })?;
    let words: Vec<&str> = configured.split([' ', '\t', '\n', ';']).filter(|word| !word.is_empty()).collect();
    let after = |key: &'static str| {
        words.iter().zip(words.iter().skip(1)).filter(move |(word, _)| **word == key).map(|(_, next)| *next)
    };
    if layout.is_none() && (file_of(name).exists() || after("resource").any(|other| other == name)) {
        return Err(format!(
            "DRBD already has a resource or a file named {name}, which Palisade has not made. Rename it in {RESOURCES}"
        ));
    }
    let sockets = file::read_text_or_empty(Path::new("/proc/net/tcp"))?
        + &file::read_text_or_empty(Path::new("/proc/net/tcp6"))?;
    let bound = sockets
        .lines()
        .filter_map(|line| u16::from_str_radix(line.split_whitespace().nth(1)?.rsplit_once(':')?.1, 16).ok());
    let lacks = xml.map(lacks).transpose()?.flatten();
    Ok(HostStorageFacts {
        has_failed_disks: layout
            .as_ref()
            .map(state_of_all)
            .transpose()?
            .flatten()
            .is_some_and(|state| state.disk == DiskState::Absent),
        layout,
        start_obstacle: lacks,
        kernel_hostname: file::read_text_or_empty(Path::new("/proc/sys/kernel/hostname"))?.trim().to_owned(),
        volume_groups: table("vgs", "vg_name,vg_free,vg_extent_size", |row| {
            let [name, free, extent] = *row else { return None };
            Some(VolumeGroup {
                name: name.to_owned(),
                free_bytes: free.parse().ok()?,
                extent_bytes: extent.parse().ok()?,
            })
        })?,
        volumes: logical_volumes()?,
        used_drbd_minors: after("minor")
            .filter_map(|minor| minor.parse().ok())
            .chain(running.minors())
            .collect(),
        used_ports: words
            .iter()
            .filter_map(|word| word.rsplit_once(':')?.1.parse().ok())
            .chain(bound)
            .collect(),
    })
}

fn lacks(xml: &str) -> Result<Option<String>, String> {
    libvirt::list_domains(&[])?;
    let mut guest = GuestDefinition::parse(xml)?;
    guest.disks.retain(|disk| !disk.is_writable);
    Ok(crate::adoption::find_start_obstacle(&GuestHost::default(), &guest).map(|obstacle| obstacle.reason))
}

/// Runs `drbdadm` for the volume with this number. A new volume is not in the configuration until it works, because the program that keeps the
/// copy would take it for a failed disk.
pub(super) fn run_drbdadm(
    layout: &DrbdLayout,
    words: &[&str],
    volume: Option<usize>,
) -> Result<String, String> {
    let path = scratch_file("conf");
    let text = format!("global {{ usage-count no; }}\n{}", layout.to_resource_file(false));
    file::replace(&path, text.as_bytes(), FileAccess::Private, Durability::ProcessCrash)
        .map_err(with_path(&path))?;
    let object = volume.map_or_else(|| layout.name.clone(), |number| format!("{}/{number}", layout.name));
    let said = stdout(
        &mut command(
            "drbdadm",
            &[&["--config-file", &path.display().to_string()], words, &[&object]].concat(),
        ),
        Unlimited,
    );
    drop(PrivateFiles.remove(&path));
    // SAFE-6: `drbdadm` repeats a command that has failed, with all its settings.
    said.map_err(|why| why.to_string().replace(&layout.secret, "(secret)"))
}

/// `None`: the volume is not configured.
fn state_of(volume: &DrbdVolume) -> Result<Option<ResourceState>, String> {
    Ok(VolumeStates::read()?.combined_state(&[volume.minor]))
}

fn has_device(volume: &DrbdVolume) -> Result<bool, String> {
    Ok(VolumeStates::read()?.minors().any(|minor| minor == volume.minor))
}

/// Makes the logical volumes of the host `me`, or enlarges them, and attaches the new ones to DRBD.
pub fn ensure_volumes(layout: &DrbdLayout, me: &str) -> Result<(), String> {
    create_volumes(layout, me).and_then(|()| attach(layout))
}

/// Makes the volumes that the host `me` has lost. The program that keeps the copy attaches them, and DRBD fills them from the other host.
pub fn replace_volumes(layout: &DrbdLayout, me: &str) -> Result<(), String> {
    if state_of_all(layout)?.is_some_and(|state| state.is_primary) {
        let name = &layout.name;
        return Err(format!("{name} runs on this host. Run `palisade workload move {name}` first"));
    }
    // Without its file, that program cannot attach a volume that is half made.
    own_file(layout)?.remove().map_err(with_path(&file_of(&layout.name)))?;
    run_drbdadm(layout, &["down"], None)?;
    create_volumes(layout, me).and_then(|()| write_resource_config(layout))
}

/// Whether this host has no volume of the layout in this group that the guest has used. Each start writes the guest's state first.
pub fn are_volumes_unused(layout: &DrbdLayout, group: &str) -> Result<bool, String> {
    let names: Vec<String> = layout
        .volumes
        .iter()
        .flat_map(|volume| layout.logical_volumes(volume))
        .map(|(name, _)| name)
        .collect();
    let is_made = |one: &LogicalVolume| {
        one.group == group && names.contains(&one.name) && !one.tags.iter().any(|tag| tag == UNUSED_TAG)
    };
    let is_blank = |state: &String| is_blank_volume(&Path::new("/dev").join(group).join(state));
    Ok(!logical_volumes()?.iter().any(is_made) || names.first().is_some_and(is_blank))
}

/// The volume group on this disk. If the disk is empty, one is made, with a name like `wanted`.
pub fn ensure_volume_group(disk: &str, wanted: &str) -> Result<String, String> {
    let find = || {
        stdout(&mut command("pvs", &["--noheadings", "--options", "vg_name", "--", disk]), Unlimited)
            .ok()
            .map(|name| name.trim().to_owned())
            .filter(|name| !name.is_empty())
    };
    if find().is_none() {
        let groups = table("vgs", "vg_name", |row| Some((*row.first()?).to_owned()))?;
        // The devices of a group whose disk has died stay until the next boot.
        let is_free = |name: &String| !groups.contains(name) && !Path::new("/dev").join(name).exists();
        let name = [wanted.to_owned()]
            .into_iter()
            .chain((2..100).map(|number| format!("{wanted}{number}")))
            .find(is_free);
        // SAFE-14: without `--yes`, LVM refuses a disk with a partition table, a file system or any other signature.
        stdout(&mut command("vgcreate", &["--", &name.unwrap_or_default(), disk]), Unlimited)
            .map_err(|why| format!("{why}. Name an empty disk. `wipefs {disk}` shows what is on this one"))?;
    }
    find().ok_or_else(|| format!("LVM lists no volume group on {disk}"))
}

fn create_volumes(layout: &DrbdLayout, me: &str) -> Result<(), String> {
    let group = &layout
        .hosts
        .iter()
        .find(|side| side.host == me)
        .ok_or("this host has no replica of the guest")?
        .volume_group;
    let (present, tag) = (logical_volumes()?, layout.lvm_tag());
    for volume in &layout.volumes {
        for (name, bytes) in &layout.logical_volumes(volume) {
            let (size, path) = (format!("--size={bytes}b"), format!("{group}/{name}"));
            match present.iter().find(|one| one.group == *group && one.name == *name) {
                Some(one) if !one.tags.contains(&tag) => {
                    return Err(format!("the logical volume {path} does not belong to this guest"));
                }
                Some(one) if one.bytes < *bytes => {
                    drop(stdout(&mut command("lvextend", &[&size, &path]), Unlimited)?)
                }
                Some(_) => {}
                None if !is_detached(volume)? => {
                    return Err(format!("/dev/drbd{} is in use for another disk", volume.minor));
                }
                None => {
                    stdout(
                        &mut command(
                            "lvcreate",
                            &[
                                "--yes", "--addtag", &tag, "--addtag", UNUSED_TAG, &size, "--name", name,
                                group,
                            ],
                        ),
                        Unlimited,
                    )?;
                }
            }
        }
    }
    let made = logical_volumes()?;
    let mut new =
        (0..layout.volumes.len()).filter_map(|number| UnusedVolume::find(layout, number, group, &made));
    new.try_for_each(UnusedVolume::create_metadata)
}

fn is_detached(volume: &DrbdVolume) -> Result<bool, String> {
    Ok(state_of(volume)?.is_none_or(|state| state.is_diskless))
}

fn attach(layout: &DrbdLayout) -> Result<(), String> {
    if layout.volumes.first().map(has_device).transpose()? != Some(true) {
        return run_drbdadm(layout, &["up"], None).map(drop);
    }
    for (number, volume) in layout.volumes.iter().enumerate() {
        if !has_device(volume)? {
            run_drbdadm(layout, &["new-minor"], Some(number))?;
        }
        if is_detached(volume)? {
            run_drbdadm(layout, &["attach"], Some(number))?;
        }
    }
    // The command comes here only before the workload exists, or while both copies are complete.
    if state_of_all(layout)?.is_some_and(|state| state.connection == ConnectionState::StandAlone) {
        run_drbdadm(layout, &["connect"], None)?;
    }
    Ok(())
}

/// Declares the volumes as equal that have no data on either host. Returns whether both hosts then have all volumes.
pub fn skip_initial_sync(layout: &DrbdLayout) -> Result<bool, String> {
    let is_new = |state: ResourceState| {
        state.is_connected_and_idle
            && (state.disk, state.peer_disk) == (DiskState::Inconsistent, DiskState::Inconsistent)
    };
    for (number, volume) in layout.volumes.iter().enumerate() {
        if state_of(volume)?.is_some_and(is_new) {
            run_drbdadm(layout, &["new-current-uuid", "--clear-bitmap"], Some(number))?;
        }
    }
    Ok(state_of_all(layout)?.is_some_and(|state| state.is_in_sync()))
}

fn state_of_all(layout: &DrbdLayout) -> Result<Option<ResourceState>, String> {
    Ok(VolumeStates::read()?
        .combined_state(&layout.volumes.iter().map(|volume| volume.minor).collect::<Vec<_>>()))
}

/// Writes the resource into the configuration of DRBD.
pub fn write_resource_config(layout: &DrbdLayout) -> Result<(), String> {
    let modules = Path::new(MODULES);
    fs::create_dir_all(modules.parent().unwrap_or(modules))
        .and_then(|()| fs::write(modules, "drbd\n"))
        .map_err(with_path(modules))?;
    let path = file_of(&layout.name);
    drop(own_file(layout)?);
    // `drbdadm dump` begins with the section `common`. It fails without a resource, so the usual file of that section is read too.
    let dumped = stdout(&mut command("drbdadm", &["dump"]), Unlimited)
        .or_else(|_| file::read_text_or_empty(Path::new(COMMON)))?;
    let mut common = dumped.lines().take_while(|line| !line.starts_with("resource "));
    let has_rate = common.any(|line| line.split('#').next().is_some_and(|line| line.contains("c-min-rate")));
    file::replace(
        &path,
        layout.to_resource_file(has_rate).as_bytes(),
        FileAccess::Private,
        Durability::PowerFailure,
    )
    .map_err(with_path(&path))
}

/// Takes the resource out of DRBD. Its logical volumes stay.
pub fn remove_resource(layout: &DrbdLayout) -> Result<(), String> {
    let file = own_file(layout)?;
    run_drbdadm(layout, &["down"], None)?;
    file.remove().map_err(with_path(&file_of(&layout.name)))
}

/// The file of the resource, unless an administrator's file or that of another guest has its name.
fn own_file(layout: &DrbdLayout) -> Result<OwnedPath, String> {
    let path = file_of(&layout.name);
    let is_own = |text: &[u8]| {
        DrbdLayout::parse(&String::from_utf8_lossy(text)).is_some_and(|its| its.uuid == layout.uuid)
    };
    KnownContent(is_own).claim(&path).map_err(with_path(&path))
}
