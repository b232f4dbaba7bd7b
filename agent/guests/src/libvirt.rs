//! The libvirt of this host. Definitions and snapshots are asked of `virsh`. Its files only tell when to ask, and hold what `virsh` cannot
//! give: the UEFI variables and the TPM.
//!
//! An argument `domain` is the setting of that name, and finds the guest also after a rename. An argument `name` is the name in libvirt.

use std::cell::RefCell;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use palisade_client::guest_identity::libvirt_name;
use palisade_libvirt::definition::{DiskSource, GuestDefinition};
use palisade_libvirt::{
    DEFINITIONS_FOLDER, DomainRef, STATUS_FOLDER, SYSTEM_URI, connect_args, extract_errors,
    is_connection_error, parse_list,
};
use palisade_os::file;
use palisade_os::program::{self, TimeLimit};
use serde::{Deserialize, Serialize};

use crate::image_staleness::FileStamp;
use crate::with_path;

pub(crate) const SNAPSHOT_FOLDER: &str = "/var/lib/libvirt/qemu/snapshot";
pub(crate) const NVRAM_FOLDER: &str = "/var/lib/libvirt/qemu/nvram";
const TPMS: &str = "/var/lib/libvirt/swtpm";
/// libvirt itself gives up after 30 s if another command holds the guest.
const ANSWER: TimeLimit = TimeLimit::After(Duration::from_secs(45));
/// A change of disks waits for their flush and for AppArmor. libvirt completes it also after `virsh` is killed.
const DISK_CHANGE: TimeLimit = TimeLimit::After(Duration::from_secs(600));
/// Only the outermost element of libvirt's XML ends at the beginning of a line.
const END: &str = "\n</domain>";

/// Why `virsh` has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VirshError {
    /// libvirt was not reached, or has not answered.
    NoAnswer(String),
    /// libvirt's reason.
    Refused(String),
}

impl From<VirshError> for String {
    fn from(failure: VirshError) -> Self {
        let (VirshError::NoAnswer(why) | VirshError::Refused(why)) = failure;
        why
    }
}

pub(crate) fn virsh<S: AsRef<std::ffi::OsStr>>(words: &[S]) -> Result<String, VirshError> {
    virsh_within(ANSWER, words)
}

fn virsh_within<S: AsRef<std::ffi::OsStr>>(limit: TimeLimit, words: &[S]) -> Result<String, VirshError> {
    let mut command = Command::new("virsh");
    command.args(connect_args(SYSTEM_URI)).args(words).env("LC_ALL", "C");
    let output =
        program::output(&mut command, limit).map_err(|error| VirshError::NoAnswer(error.to_string()))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let why = extract_errors(&output.stderr);
    Err(if is_connection_error(&why) {
        VirshError::NoAnswer(format!("libvirt does not answer: {why}"))
    } else {
        VirshError::Refused(why)
    })
}

/// The UUID and the name of each domain that `virsh list` shows with these options.
pub(crate) fn list_domains(options: &[&str]) -> Result<Vec<(DomainRef, String)>, VirshError> {
    let all = virsh(&[&["list", "--uuid", "--name"], options].concat())?;
    Ok(parse_list(&all).map(|(uuid, name)| (uuid, name.to_owned())).collect())
}

pub(crate) fn is_defined(domain: &str) -> Result<bool, file::ReadError> {
    file::exists(&definition_file(&libvirt_name(domain)))
}

fn definition_file(name: &str) -> PathBuf {
    Path::new(DEFINITIONS_FOLDER).join(format!("{name}.xml"))
}

/// Whether libvirt has written a guest's definition since its process began on this host.
pub(crate) fn is_defined_since_start(domain: &str) -> bool {
    let name = libvirt_name(domain);
    let written =
        |folder, end| Path::new(folder).join(format!("{name}.{end}")).metadata().ok()?.modified().ok();
    written(DEFINITIONS_FOLDER, "xml")
        .zip(written(STATUS_FOLDER, "pid"))
        .is_some_and(|(defined, started)| defined > started)
}

fn running_file(name: &str) -> PathBuf {
    Path::new(STATUS_FOLDER).join(format!("{name}.xml"))
}

pub(crate) fn is_active(domain: &str) -> bool {
    running_file(&libvirt_name(domain)).exists()
}

/// The guest as it runs, without a question to libvirt, which may hang on the guest's storage.
pub(crate) fn running_definition(domain: &str) -> Option<GuestDefinition> {
    running_definition_by_name(&libvirt_name(domain))
}

pub(crate) fn running_definition_by_name(name: &str) -> Option<GuestDefinition> {
    GuestDefinition::from_status_xml(&fs::read_to_string(running_file(name)).ok()?)
}

/// The image files that the running guests of this host write to. If they cannot be listed, there are none.
pub(crate) fn images_in_use() -> Vec<PathBuf> {
    let files = file::list_names(Path::new(STATUS_FOLDER)).unwrap_or_default();
    let guests = files.iter().filter_map(|file| running_definition_by_name(file.strip_suffix(".xml")?));
    let disks = guests.flat_map(|guest| guest.disks).filter(|disk| disk.is_writable);
    disks
        .filter_map(|disk| if let DiskSource::File(path) = disk.source { Some(path) } else { None })
        .collect()
}

/// The number of the guest's QEMU.
pub(crate) fn qemu_pid(domain: &str) -> Option<u32> {
    let name = libvirt_name(domain);
    fs::read_to_string(Path::new(STATUS_FOLDER).join(format!("{name}.pid"))).ok()?.trim().parse().ok()
}

/// The file with a guest's UEFI variables.
pub(crate) fn nvram_file(guest: &GuestDefinition) -> Option<PathBuf> {
    let default = || Path::new(NVRAM_FOLDER).join(format!("{}_VARS.fd", guest.name));
    guest.has_uefi.then(|| guest.uefi_variables.clone().unwrap_or_else(default))
}

/// The folder with a guest's TPM.
pub(crate) fn tpm_folder(guest: &GuestDefinition) -> Option<PathBuf> {
    Some(Path::new(TPMS).join(guest.uuid.as_ref()?).join(guest.tpm_folder?))
}

/// One entry in a guest's list of snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) name: String,
    pub(crate) xml: String,
    pub(crate) is_current: bool,
}

/// Changes with any of some files.
pub(crate) type FileSetStamp = Vec<(u64, FileStamp)>;

pub(crate) fn stamp_files(paths: impl IntoIterator<Item = PathBuf>) -> FileSetStamp {
    paths
        .into_iter()
        .filter_map(|path| fs::metadata(path).ok())
        .map(|file| (file.ino(), FileStamp::from_metadata(&file)))
        .collect()
}

/// libvirt's last answer about a guest, with the files of its definition and of its status just before. libvirt replaces them at each change.
#[derive(Default)]
pub(crate) struct DomainCache(RefCell<Option<([FileSetStamp; 2], Domain)>>);

impl DomainCache {
    /// Like [`Domain::read`], but asks libvirt only if something may have changed.
    pub(crate) fn read(&self, domain: &str) -> Result<Option<Domain>, String> {
        let name = &libvirt_name(domain);
        let files = [DEFINITIONS_FOLDER, STATUS_FOLDER]
            .map(|folder| stamp_files([format!("{folder}/{name}.xml").into()]));
        let known = self.0.take().and_then(|([lasting, running], domain)| match &files {
            [same, _] if *same != lasting => None,
            [_, same] if *same == running => Some(domain),
            // The end of a guest leaves its definition as it is.
            [_, ended] if ended.is_empty() && !lasting.is_empty() => Some(Domain { running: None, ..domain }),
            [_, _] => None,
        });
        let domain = if known.is_some() { known } else { Domain::read_by_name(name)? };
        self.0.replace(domain.clone().map(|domain| (files, domain)));
        Ok(domain)
    }
}

/// A guest that this host's libvirt knows.
#[derive(Clone)]
pub(crate) struct Domain {
    pub(crate) uuid: DomainRef,
    /// The definition for its next start. `None`: it disappears when it stops.
    pub(crate) persistent: Option<GuestDefinition>,
    /// The guest as it runs.
    pub(crate) running: Option<GuestDefinition>,
}

impl Domain {
    pub(crate) fn read(domain: &str) -> Result<Option<Self>, String> {
        Self::read_by_name(&libvirt_name(domain))
    }

    pub(crate) fn read_by_name(name: &str) -> Result<Option<Self>, String> {
        let is_defined = file::exists(&definition_file(name))?;
        let is_active = running_file(name).exists();
        if !is_defined && !is_active {
            return Ok(None);
        }
        let Some(domain) = DomainRef::find(name, |words| virsh(words))? else { return Ok(None) };
        let dump = |option| domain.command_args(&["dumpxml", "--security-info", option]).join(" ");
        let both = virsh(&[format!("{}; {}", dump("--inactive"), dump("--migratable"))])?;
        let mut texts =
            both.split_inclusive(END).map(|xml| GuestDefinition::parse(&format!("{}\n", xml.trim())));
        let (lasting, running) =
            texts.next().zip(texts.next()).ok_or("`virsh dumpxml` has not printed the definition")?;
        let (lasting, mut running) = (lasting?, running?);
        // The form for a migration leaves out block jobs.
        if file::read_text_or_empty(&running_file(name))?.contains("<mirror ") {
            for disk in GuestDefinition::parse(&virsh(&[dump("")])?)?.disks {
                if let Some(same) = running.disks.iter_mut().find(|same| same.target == disk.target) {
                    same.mirror_file = disk.mirror_file;
                    same.incomplete_mirror_format = disk.incomplete_mirror_format;
                    same.copy_destination = disk.copy_destination;
                }
            }
        }
        let uuid = running
            .uuid
            .as_deref()
            .and_then(DomainRef::by_uuid)
            .ok_or("`virsh dumpxml` has printed no UUID")?;
        Ok(Some(Self {
            uuid,
            persistent: is_defined.then_some(lasting),
            running: is_active.then_some(running),
        }))
    }

    pub(crate) fn run_virsh(&self, words: &[&str]) -> Result<String, VirshError> {
        virsh(&self.uuid.command_args(words))
    }

    /// Gives the running guest another disk or another size, for a command of an operator.
    pub(crate) fn change_disk(&self, words: &[&str]) -> Result<String, VirshError> {
        virsh_within(DISK_CHANGE, &self.uuid.command_args(words))
    }

    /// Parents come before their children.
    fn snapshot_names(&self) -> Result<Vec<String>, VirshError> {
        let names = self.run_virsh(&["snapshot-list", "--name", "--topological"])?;
        Ok(names.lines().filter(|name| !name.is_empty()).map(str::to_owned).collect())
    }

    pub(crate) fn snapshots(&self, domain: &str) -> Result<Vec<Snapshot>, VirshError> {
        // If the folder cannot be read, libvirt is asked.
        if file::list(&Path::new(SNAPSHOT_FOLDER).join(libvirt_name(domain)))
            .is_ok_and(|files| files.is_empty())
        {
            return Ok(Vec::new());
        }
        let current = self.run_virsh(&["snapshot-current", "--name"]).unwrap_or_default();
        let one = |name: String| {
            let xml = self.run_virsh(&["snapshot-dumpxml", "--security-info", "--snapshotname", &name])?;
            Ok(Snapshot { is_current: current.trim_end_matches('\n') == name, name, xml })
        };
        self.snapshot_names()?.into_iter().map(one).collect()
    }

    /// Adds the snapshots to libvirt's list that it lacks. No image changes. `scratch` is a file for `virsh`.
    pub(crate) fn restore_snapshots(&self, snapshots: &[Snapshot], scratch: &Path) -> Result<(), String> {
        let known = if snapshots.is_empty() { Vec::new() } else { self.snapshot_names()? };
        let has_newer = known.iter().any(|name| snapshots.iter().all(|snapshot| snapshot.name != *name));
        for snapshot in snapshots.iter().filter(|snapshot| !known.contains(&snapshot.name)) {
            let file = write_scratch_file(scratch, &snapshot.xml)?;
            let mut words = vec!["snapshot-create", "--redefine", "--xmlfile", &file];
            words.extend((snapshot.is_current && !has_newer).then_some("--current"));
            self.run_virsh(&words).map_err(|why| {
                format!("libvirt rejects the snapshot {}: {}", snapshot.name, String::from(why))
            })?;
        }
        Ok(())
    }

    /// SAFE-14: takes the snapshots out of libvirt's list that the `saved` state has. No image changes.
    pub(crate) fn forget_snapshots(&self, saved: &[Snapshot]) -> Result<(), VirshError> {
        let forget =
            |one: &Snapshot| self.run_virsh(&["snapshot-delete", "--metadata", "--snapshotname", &one.name]);
        saved.iter().rev().try_for_each(|one| forget(one).map(drop))
    }
}

/// Defines a guest. `scratch` is a file for `virsh`.
pub(crate) fn define(xml: &str, scratch: &Path) -> Result<(), String> {
    Ok(virsh(&["define", "--file", &write_scratch_file(scratch, xml)?]).map(drop)?)
}

pub(crate) fn write_scratch_file(file: &Path, text: &str) -> Result<String, String> {
    fs::write(file, text).map_err(with_path(file))?;
    Ok(file.display().to_string())
}
