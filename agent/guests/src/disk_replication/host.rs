//! Inspects and configures LVM and DRBD on one host, according to a [`DrbdLayout`].

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use palisade_drbd::{ConnectionState, DiskState, DrbdStateError, ResourceState, VolumeStates, messages};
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

const RESOURCES_FOLDER: &str = "/etc/drbd.d";
const COMMON_CONFIG_FILE: &str = "/etc/drbd.d/global_common.conf";
const MODULES_FILE: &str = "/etc/modules-load.d/palisade-drbd.conf";

/// The storage, ports and DRBD devices of a host, as needed to plan a replica of a guest's disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStorageFacts {
    /// The resource that an earlier command has created for the guest.
    pub layout: Option<DrbdLayout>,
    /// What keeps this host from starting the guest, apart from its disks.
    #[serde(rename = "lacks")]
    pub start_obstacle: Option<String>,
    /// Whether DRBD has the resource, but cannot use its disks.
    #[serde(rename = "has_failed")]
    pub(super) has_failed_disks: bool,
    #[serde(rename = "node")]
    pub(super) kernel_hostname: String,
    #[serde(rename = "groups")]
    pub(super) volume_groups: Vec<VolumeGroup>,
    pub(super) volumes: Vec<LogicalVolume>,
    /// The DRBD minor numbers that are in use or configured.
    #[serde(rename = "minors")]
    pub(super) used_drbd_minors: BTreeSet<u32>,
    /// The TCP ports that are in use, or configured for DRBD.
    #[serde(rename = "ports")]
    pub(super) used_ports: BTreeSet<u16>,
}

/// An LVM volume group.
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
    /// Whether one of the underlying disks is missing.
    pub(super) is_partial: bool,
}

fn resource_file(name: &str) -> PathBuf {
    Path::new(RESOURCES_FOLDER).join(format!("{name}.res"))
}

/// Runs `vgs` or `lvs` with these columns, and parses each row.
fn read_lvm_report<T>(
    program: &str,
    columns: &str,
    row: impl Fn(&[&str]) -> Option<T>,
) -> Result<Vec<T>, String> {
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
    read_lvm_report("lvs", "vg_name,lv_name,lv_size,lv_tags,lv_health_status", |row| {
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

/// Inspects this host for the guest with this name. `xml` is the guest's definition, if this host should be
/// able to run it.
pub fn read_storage_facts(name: &str, xml: Option<&str>) -> Result<HostStorageFacts, String> {
    let running = check_prerequisites()?;
    let layout = match fs::read_to_string(resource_file(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        text => DrbdLayout::parse(&text.map_err(with_path(&resource_file(name)))?),
    };

    let drbd_config = dump_drbd_config()?;
    let words: Vec<&str> =
        drbd_config.split([' ', '\t', '\n', ';']).filter(|word| !word.is_empty()).collect();
    let values_of = |key: &'static str| {
        words.iter().zip(words.iter().skip(1)).filter(move |(word, _)| **word == key).map(|(_, next)| *next)
    };
    if layout.is_none() && (resource_file(name).exists() || values_of("resource").any(|other| other == name))
    {
        return Err(format!(
            "DRBD already has a resource or a file named {name}, which Palisade did not create. Rename it in {RESOURCES_FOLDER}"
        ));
    }

    let mut used_ports = bound_tcp_ports()?;
    used_ports.extend(words.iter().filter_map(|word| word.rsplit_once(':')?.1.parse::<u16>().ok()));
    let configured_minors = values_of("minor").filter_map(|minor| minor.parse().ok());
    let start_obstacle = match xml {
        Some(xml) => start_obstacle_besides_disks(xml)?,
        None => None,
    };
    let has_failed_disks = match &layout {
        Some(layout) => resource_state(layout)?.is_some_and(|state| state.disk == DiskState::Absent),
        None => false,
    };
    Ok(HostStorageFacts {
        has_failed_disks,
        layout,
        start_obstacle,
        kernel_hostname: file::read_text_or_empty(Path::new("/proc/sys/kernel/hostname"))?.trim().to_owned(),
        volume_groups: volume_groups()?,
        volumes: logical_volumes()?,
        used_drbd_minors: configured_minors.chain(running.minors()).collect(),
        used_ports,
    })
}

/// Checks that DRBD and LVM are usable, and loads DRBD's kernel module if necessary. Returns DRBD's volumes.
fn check_prerequisites() -> Result<VolumeStates, String> {
    for (program, package) in [("drbdadm", "drbd-utils"), ("lvcreate", "lvm2")] {
        program::find(program)
            .ok_or_else(|| format!("the program {program} is missing. Install the package {package}"))?;
    }
    if VolumeStates::read().is_err_and(|error| error == DrbdStateError::NotLoaded) {
        stdout(&mut command("modprobe", &["drbd"]), Unlimited).map_err(|error| {
            format!(
                "the running kernel has no DRBD module ({error}). If the kernel was upgraded, reboot first"
            )
        })?;
    }
    let running = VolumeStates::read()?;
    let unit_state = stdout(&mut systemctl(&["is-enabled", "drbd.service"]), Unlimited);
    if unit_state.is_ok_and(|state| state.trim() == "enabled") {
        return Err("drbd.service would bring the resource up at boot, which only Palisade may do. Run `systemctl disable drbd.service`".to_owned());
    }
    Ok(running)
}

fn dump_drbd_config() -> Result<String, String> {
    match stdout(&mut command("drbdadm", &["dump"]), Unlimited) {
        Err(error) if messages::is_config_empty(&error.to_string()) => Ok(String::new()),
        result => Ok(result?),
    }
}

fn bound_tcp_ports() -> Result<BTreeSet<u16>, String> {
    let sockets = file::read_text_or_empty(Path::new("/proc/net/tcp"))?
        + &file::read_text_or_empty(Path::new("/proc/net/tcp6"))?;
    let local_port =
        |line: &str| u16::from_str_radix(line.split_whitespace().nth(1)?.rsplit_once(':')?.1, 16).ok();
    Ok(sockets.lines().filter_map(local_port).collect())
}

fn volume_groups() -> Result<Vec<VolumeGroup>, String> {
    read_lvm_report("vgs", "vg_name,vg_free,vg_extent_size", |row| {
        let [name, free, extent] = *row else { return None };
        Some(VolumeGroup {
            name: name.to_owned(),
            free_bytes: free.parse().ok()?,
            extent_bytes: extent.parse().ok()?,
        })
    })
}

fn start_obstacle_besides_disks(xml: &str) -> Result<Option<String>, String> {
    // This fails if libvirt does not answer.
    libvirt::list_domains(&[])?;
    let mut guest = GuestDefinition::parse(xml)?;
    guest.disks.retain(|disk| !disk.is_writable);
    Ok(crate::adoption::find_start_obstacle(&GuestHost::default(), &guest).map(|obstacle| obstacle.reason))
}

/// Runs `drbdadm` for the volume with this number, or else for the whole resource.
///
/// A temporary configuration is used. A new volume is left out of the permanent configuration until it works,
/// because the monitoring process `palisade keep-drbd` would mistake it for a failed disk.
pub(super) fn run_drbdadm(
    layout: &DrbdLayout,
    args: &[&str],
    volume: Option<usize>,
) -> Result<String, String> {
    let path = scratch_file("conf");
    let text = format!("global {{ usage-count no; }}\n{}", layout.to_resource_file(false));
    file::replace(&path, text.as_bytes(), FileAccess::Private, Durability::ProcessCrash)
        .map_err(with_path(&path))?;
    let object = volume.map_or_else(|| layout.name.clone(), |number| format!("{}/{number}", layout.name));
    let output = stdout(
        &mut command(
            "drbdadm",
            &[&["--config-file", &path.display().to_string()], args, &[&object]].concat(),
        ),
        Unlimited,
    );
    drop(PrivateFiles.remove(&path));
    // SAFE-6: `drbdadm` prints a failed command with all its settings, including the secret.
    output.map_err(|error| error.to_string().replace(&layout.secret, "(secret)"))
}

/// Returns `None` if the volume is not configured.
fn volume_state(volume: &DrbdVolume) -> Result<Option<ResourceState>, String> {
    Ok(VolumeStates::read()?.combined_state(&[volume.minor]))
}

fn has_device(volume: &DrbdVolume) -> Result<bool, String> {
    Ok(VolumeStates::read()?.minors().any(|minor| minor == volume.minor))
}

/// Creates or enlarges the logical volumes of this host, and attaches the new ones to DRBD.
pub fn ensure_volumes(layout: &DrbdLayout, host_name: &str) -> Result<(), String> {
    create_volumes(layout, host_name).and_then(|()| attach(layout))
}

/// Recreates the volumes that this host has lost. `palisade keep-drbd` then attaches them, and DRBD fills
/// them from the other host.
pub fn replace_volumes(layout: &DrbdLayout, host_name: &str) -> Result<(), String> {
    if resource_state(layout)?.is_some_and(|state| state.is_primary) {
        let name = &layout.name;
        return Err(format!("{name} is running on this host. Run `palisade workload move {name}` first"));
    }
    // Without the resource's file, `palisade keep-drbd` cannot attach a volume that is only half created.
    claim_resource_file(layout)?.remove().map_err(with_path(&resource_file(&layout.name)))?;
    run_drbdadm(layout, &["down"], None)?;
    create_volumes(layout, host_name).and_then(|()| write_resource_config(layout))
}

/// Whether the guest has never used the layout's volumes in this group. The first volume holds the guest's
/// state, which is written before every start. If that volume is blank, the guest has never started from
/// these volumes.
pub fn are_volumes_unused(layout: &DrbdLayout, group: &str) -> Result<bool, String> {
    let names: Vec<String> = layout
        .volumes
        .iter()
        .flat_map(|volume| layout.logical_volumes(volume))
        .map(|(name, _)| name)
        .collect();
    let is_initialized = |listed: &LogicalVolume| {
        listed.group == group
            && names.contains(&listed.name)
            && !listed.tags.iter().any(|tag| tag == UNUSED_TAG)
    };
    let is_blank = |state: &String| is_blank_volume(&Path::new("/dev").join(group).join(state));
    Ok(!logical_volumes()?.iter().any(is_initialized) || names.first().is_some_and(is_blank))
}

/// Returns the volume group on this disk. On an empty disk, a group is created with a name based on
/// `base_name`.
pub fn ensure_volume_group(disk: &str, base_name: &str) -> Result<String, String> {
    let find_group = || {
        stdout(&mut command("pvs", &["--noheadings", "--options", "vg_name", "--", disk]), Unlimited)
            .ok()
            .map(|name| name.trim().to_owned())
            .filter(|name| !name.is_empty())
    };
    if find_group().is_none() {
        let groups = read_lvm_report("vgs", "vg_name", |row| Some((*row.first()?).to_owned()))?;
        // If a group's disk has died, its folder in `/dev` remains until the next boot, so that name is still
        // taken.
        let is_free = |name: &String| !groups.contains(name) && !Path::new("/dev").join(name).exists();
        let name = [base_name.to_owned()]
            .into_iter()
            .chain((2..100).map(|number| format!("{base_name}{number}")))
            .find(is_free);
        // SAFE-14: without `--yes`, LVM refuses a disk with a partition table, a file system or any other
        // signature.
        stdout(&mut command("vgcreate", &["--", &name.unwrap_or_default(), disk]), Unlimited).map_err(
            |error| format!("{error}. Choose an empty disk. Run `wipefs {disk}` to see what is on this one"),
        )?;
    }
    find_group().ok_or_else(|| format!("LVM lists no volume group on {disk}"))
}

fn create_volumes(layout: &DrbdLayout, host_name: &str) -> Result<(), String> {
    let group = &layout
        .hosts
        .iter()
        .find(|layout_host| layout_host.host == host_name)
        .ok_or("this host has no replica of the VM")?
        .volume_group;
    let present = logical_volumes()?;
    let tag = layout.lvm_tag();
    for volume in &layout.volumes {
        for (name, bytes) in &layout.logical_volumes(volume) {
            let size = format!("--size={bytes}b");
            let path = format!("{group}/{name}");
            match present.iter().find(|listed| listed.group == *group && listed.name == *name) {
                Some(listed) if !listed.tags.contains(&tag) => {
                    return Err(format!("the logical volume {path} does not belong to this VM"));
                }
                Some(listed) if listed.bytes < *bytes => {
                    stdout(&mut command("lvextend", &[&size, &path]), Unlimited)?;
                }
                Some(_) => {}
                None if !is_detached(volume)? => {
                    return Err(format!("/dev/drbd{} is in use for another disk", volume.minor));
                }
                None => {
                    let args =
                        ["--yes", "--addtag", &tag, "--addtag", UNUSED_TAG, &size, "--name", name, group];
                    stdout(&mut command("lvcreate", &args), Unlimited)?;
                }
            }
        }
    }

    let created_volumes = logical_volumes()?;
    for number in 0..layout.volumes.len() {
        if let Some(unused) = UnusedVolume::find(layout, number, group, &created_volumes) {
            unused.create_metadata()?;
        }
    }
    Ok(())
}

fn is_detached(volume: &DrbdVolume) -> Result<bool, String> {
    Ok(volume_state(volume)?.is_none_or(|state| state.is_diskless))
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
    // Connecting is safe, because this step only runs before the workload exists, or while both replicas are
    // complete.
    if resource_state(layout)?.is_some_and(|state| state.connection == ConnectionState::StandAlone) {
        run_drbdadm(layout, &["connect"], None)?;
    }
    Ok(())
}

/// Marks the volumes that have no data on either host as synchronized. Returns whether all volumes are then
/// in sync.
pub fn skip_initial_sync(layout: &DrbdLayout) -> Result<bool, String> {
    let is_new = |state: ResourceState| {
        state.is_connected_and_idle
            && (state.disk, state.peer_disk) == (DiskState::Inconsistent, DiskState::Inconsistent)
    };
    for (number, volume) in layout.volumes.iter().enumerate() {
        if volume_state(volume)?.is_some_and(is_new) {
            run_drbdadm(layout, &["new-current-uuid", "--clear-bitmap"], Some(number))?;
        }
    }
    Ok(resource_state(layout)?.is_some_and(|state| state.is_in_sync()))
}

fn resource_state(layout: &DrbdLayout) -> Result<Option<ResourceState>, String> {
    Ok(VolumeStates::read()?
        .combined_state(&layout.volumes.iter().map(|volume| volume.minor).collect::<Vec<_>>()))
}

/// Writes the resource into the configuration of DRBD.
pub fn write_resource_config(layout: &DrbdLayout) -> Result<(), String> {
    let modules = Path::new(MODULES_FILE);
    fs::create_dir_all(modules.parent().unwrap_or(modules))
        .and_then(|()| fs::write(modules, "drbd\n"))
        .map_err(with_path(modules))?;
    let path = resource_file(&layout.name);
    drop(claim_resource_file(layout)?);
    // The output of `drbdadm dump` begins with the section `common`. The command fails while there is no
    // resource, in which case the usual file for that section is read.
    let dumped = stdout(&mut command("drbdadm", &["dump"]), Unlimited)
        .or_else(|_| file::read_text_or_empty(Path::new(COMMON_CONFIG_FILE)))?;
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

/// Removes the resource from DRBD, but keeps its logical volumes.
pub fn remove_resource(layout: &DrbdLayout) -> Result<(), String> {
    let file = claim_resource_file(layout)?;
    run_drbdadm(layout, &["down"], None)?;
    file.remove().map_err(with_path(&resource_file(&layout.name)))
}

/// Takes ownership of the resource's file. Fails if the file belongs to an administrator or to another guest.
fn claim_resource_file(layout: &DrbdLayout) -> Result<OwnedPath, String> {
    let path = resource_file(&layout.name);
    let is_own = |text: &[u8]| {
        DrbdLayout::parse(&String::from_utf8_lossy(text)).is_some_and(|stored| stored.uuid == layout.uuid)
    };
    KnownContent(is_own).claim(&path).map_err(with_path(&path))
}
