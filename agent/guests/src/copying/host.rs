//! LVM and DRBD on one host.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use palisade_os::file::{self, Access, Survives};
use palisade_os::program;
use serde::{Deserialize, Serialize};

use super::{Layout, Volume};
use crate::definition::Definition;
use crate::needs::Host;
use crate::{at, libvirt, tool};

const RESOURCES: &str = "/etc/drbd.d";
const PROC: &str = "/proc/drbd";
const MODULES: &str = "/etc/modules-load.d/palisade-drbd.conf";
/// A logical volume has this tag until DRBD's data is written on it. Before that, it may hold such data of an earlier volume.
const NEW: &str = "palisade-new";

/// What a host has for the copies of a guest's disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostFacts {
    /// The resource that an earlier command has made for the guest.
    pub layout: Option<Layout>,
    /// What keeps this host from starting the guest, apart from its disks.
    pub lacks: Option<String>,
    pub(super) node: String,
    pub(super) groups: Vec<Group>,
    pub(super) volumes: Vec<Logical>,
    /// The devices of DRBD and the TCP ports that are in use, or configured.
    pub(super) minors: BTreeSet<u32>,
    pub(super) ports: BTreeSet<u16>,
}

/// A volume group. Sizes are in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Group {
    pub(super) name: String,
    pub(super) free: u64,
    pub(super) extent: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Logical {
    pub(super) group: String,
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) tags: Vec<String>,
}

fn file_of(name: &str) -> PathBuf {
    Path::new(RESOURCES).join(format!("{name}.res"))
}

/// The rows of `vgs` or `lvs`, with these columns.
fn table<T>(program: &str, columns: &str, row: impl Fn(&[&str]) -> Option<T>) -> Result<Vec<T>, String> {
    let text =
        tool(program, &["--noheadings", "--nosuffix", "--units=b", "--separator=|", "--options", columns])?;
    Ok(text.lines().filter_map(|line| row(&line.trim().split('|').collect::<Vec<_>>())).collect())
}

fn logical_volumes() -> Result<Vec<Logical>, String> {
    table("lvs", "vg_name,lv_name,lv_size,lv_tags", |row| {
        let [group, name, bytes, tags] = *row else { return None };
        let tags = tags.split(',').map(str::to_owned).collect();
        Some(Logical { group: group.to_owned(), name: name.to_owned(), bytes: bytes.parse().ok()?, tags })
    })
}

pub(super) fn read(name: &str, xml: Option<&str>) -> Result<HostFacts, String> {
    for (program, package) in [("drbdadm", "drbd-utils"), ("lvcreate", "lvm2")] {
        program::find(program)
            .ok_or_else(|| format!("the program {program} is missing. Install the package {package}"))?;
    }
    if !Path::new(PROC).exists() {
        tool("modprobe", &["drbd"]).map_err(|why| format!("the running kernel has no module for DRBD ({why}). After an upgrade of the kernel, reboot first"))?;
    }
    let running = fs::read_to_string(PROC).map_err(at(Path::new(PROC)))?;
    if !running.starts_with("version: 8.4.") {
        return Err("Palisade supports DRBD 8.4, which is part of Linux. Remove the package of the other module, such as drbd-dkms".to_owned());
    }
    if tool("systemctl", &["is-enabled", "drbd.service"]).is_ok_and(|state| state.trim() == "enabled") {
        return Err("drbd.service would bring the resource up at boot, which only Palisade may do. Run `systemctl disable drbd.service`".to_owned());
    }
    let layout = match fs::read_to_string(file_of(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        text => Layout::read(&text.map_err(at(&file_of(name)))?),
    };
    // This fails without any resource.
    let configured = tool("drbdadm", &["dump"])
        .or_else(|why| if why.contains("no resources defined") { Ok(String::new()) } else { Err(why) })?;
    let words: Vec<&str> = configured.split([' ', '\t', '\n', ';']).filter(|word| !word.is_empty()).collect();
    let after = |key: &'static str| {
        words.iter().zip(words.iter().skip(1)).filter(move |(word, _)| **word == key).map(|(_, next)| *next)
    };
    if layout.is_none() && (file_of(name).exists() || after("resource").any(|other| other == name)) {
        return Err(format!(
            "DRBD already has a resource or a file named {name}, which Palisade has not made. Rename it in {RESOURCES}"
        ));
    }
    let active = running.lines().filter_map(|line| line.trim().split_once(": cs:")?.0.parse().ok());
    let sockets =
        ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default()).concat();
    let bound = sockets
        .lines()
        .filter_map(|line| u16::from_str_radix(line.split_whitespace().nth(1)?.rsplit_once(':')?.1, 16).ok());
    let lacks = xml.map(lacks).transpose()?.flatten();
    Ok(HostFacts {
        layout,
        lacks,
        node: fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned(),
        groups: table("vgs", "vg_name,vg_free,vg_extent_size", |row| {
            let [name, free, extent] = *row else { return None };
            Some(Group { name: name.to_owned(), free: free.parse().ok()?, extent: extent.parse().ok()? })
        })?,
        volumes: logical_volumes()?,
        minors: after("minor").filter_map(|minor| minor.parse().ok()).chain(active).collect(),
        ports: words.iter().filter_map(|word| word.rsplit_once(':')?.1.parse().ok()).chain(bound).collect(),
    })
}

fn lacks(xml: &str) -> Result<Option<String>, String> {
    libvirt::list(&[])?;
    let mut guest = Definition::parse(xml)?;
    guest.disks.retain(|disk| !disk.is_written);
    let scratch = PathBuf::from(format!("/run/palisade-guest-{}.xml", std::process::id()));
    let obstacle = Host::default().obstacle(&guest, false, &scratch);
    drop(fs::remove_file(scratch));
    Ok(obstacle.map(|obstacle| obstacle.why))
}

/// Runs `drbdadm` for the volume with this number. A new volume is not in the configuration until it works, because the program that keeps the
/// copy would take it for a failed disk.
pub(super) fn adm(layout: &Layout, words: &[&str], volume: Option<usize>) -> Result<String, String> {
    let path = PathBuf::from(format!("/run/palisade-guest-{}.conf", std::process::id()));
    let text = format!("global {{ usage-count no; }}\n{}", layout.text());
    file::replace(&path, text.as_bytes(), Access::Private, Survives::Crash).map_err(at(&path))?;
    let object = volume.map_or_else(|| layout.name.clone(), |number| format!("{}/{number}", layout.name));
    let said =
        tool("drbdadm", &[&["--config-file", &path.display().to_string()], words, &[&object]].concat());
    drop(fs::remove_file(path));
    // SAFE-6: `drbdadm` repeats a command that has failed, with all its settings.
    said.map_err(|why| why.replace(&layout.secret, "(secret)"))
}

/// The line of `/proc/drbd` about a volume. It is empty if the volume does not exist.
pub(super) fn state_of(volume: &Volume) -> String {
    let (text, head) = (fs::read_to_string(PROC).unwrap_or_default(), format!("{}: cs:", volume.minor));
    text.lines().find(|line| line.trim_start().starts_with(&head)).unwrap_or_default().to_owned()
}

pub(super) fn make_volumes(layout: &Layout, me: &str) -> Result<(), String> {
    let group =
        &layout.sides.iter().find(|side| side.host == me).ok_or("this host has no copy of the guest")?.group;
    let (present, tag) = (logical_volumes()?, layout.tag());
    for (number, volume) in layout.volumes.iter().enumerate() {
        let (logical, mut is_new) = (layout.logical(volume), false);
        for (name, bytes) in &logical {
            let (size, path) = (format!("--size={bytes}b"), format!("{group}/{name}"));
            match present.iter().find(|one| one.group == *group && one.name == *name) {
                Some(one) if !one.tags.contains(&tag) => {
                    return Err(format!("the logical volume {path} does not belong to this guest"));
                }
                Some(one) => {
                    is_new |= one.tags.iter().any(|tag| tag == NEW);
                    if one.bytes < *bytes {
                        tool("lvextend", &[&size, &path])?;
                    }
                }
                None if !is_detached(volume) => {
                    return Err(format!("/dev/drbd{} is in use for another disk", volume.minor));
                }
                None => {
                    is_new = true;
                    tool(
                        "lvcreate",
                        &["--yes", "--addtag", &tag, "--addtag", NEW, &size, "--name", name, group],
                    )?;
                }
            }
        }
        if is_new {
            let [data, meta] = logical.map(|(name, _)| format!("{group}/{name}"));
            // Each block of a disk is written later, through DRBD. Those of the state are not.
            if number == 0 {
                tool("blkdiscard", &["--force", "--zeroout", &format!("/dev/{data}")])?;
            }
            adm(layout, &["create-md", "--force"], Some(number))?;
            tool("lvchange", &["--deltag", NEW, &data, &meta])?;
        }
    }
    attach(layout)
}

fn is_detached(volume: &Volume) -> bool {
    let state = state_of(volume);
    !state.contains(" ds:") || state.contains(" ds:Diskless/")
}

fn attach(layout: &Layout) -> Result<(), String> {
    let is_up = layout.volumes.first().is_some_and(|state| !state_of(state).is_empty());
    if !is_up {
        return adm(layout, &["up"], None).map(drop);
    }
    for (number, volume) in layout.volumes.iter().enumerate().filter(|(_, volume)| is_detached(volume)) {
        if state_of(volume).is_empty() {
            adm(layout, &["new-minor"], Some(number))?;
        }
        adm(layout, &["attach"], Some(number))?;
    }
    // The command comes here only before the workload exists, or while both copies are complete.
    if layout.volumes.iter().any(|volume| state_of(volume).contains("cs:StandAlone")) {
        adm(layout, &["connect"], None)?;
    }
    Ok(())
}

pub(super) fn connect(layout: &Layout) -> Result<bool, String> {
    for (number, volume) in layout.volumes.iter().enumerate() {
        let state = state_of(volume);
        if state.contains("cs:Connected") && state.contains("ds:Inconsistent/Inconsistent") {
            adm(layout, &["new-current-uuid", "--clear-bitmap"], Some(number))?;
        }
    }
    Ok(layout.volumes.iter().all(|volume| state_of(volume).contains("ds:UpToDate/UpToDate")))
}

pub(super) fn configure(layout: &Layout) -> Result<(), String> {
    let modules = Path::new(MODULES);
    fs::create_dir_all(modules.parent().unwrap_or(modules))
        .and_then(|()| fs::write(modules, "drbd\n"))
        .map_err(at(modules))?;
    let path = file_of(&layout.name);
    file::replace(&path, layout.text().as_bytes(), Access::Private, Survives::PowerFailure).map_err(at(&path))
}

pub(super) fn retire(layout: &Layout) -> Result<(), String> {
    adm(layout, &["down"], None)?;
    fs::remove_file(file_of(&layout.name)).map_err(at(&file_of(&layout.name)))
}
