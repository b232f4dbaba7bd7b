//! Accesses the libvirt of this host.
//!
//! Definitions and snapshots are read with `virsh`. libvirt's own files are used to detect changes, to get
//! information without waiting for libvirt, and to reach the UEFI variables and the TPM, which `virsh` does
//! not expose.
//!
//! A parameter `domain` is the guest's name in Palisade's configuration, which still identifies the guest
//! after it was renamed in libvirt. A parameter `name` is the guest's current name in libvirt.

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
const TPM_FOLDER: &str = "/var/lib/libvirt/swtpm";
/// Longer than the 30 s for which libvirt waits when another command is busy with the guest.
const VIRSH_TIMEOUT: TimeLimit = TimeLimit::After(Duration::from_secs(45));
/// The time limit for changing a disk, which waits for a flush and for AppArmor. libvirt completes the change
/// even if `virsh` is killed.
const DISK_CHANGE_TIMEOUT: TimeLimit = TimeLimit::After(Duration::from_secs(600));
/// Separates concatenated definitions. Only the root element's end tag is not indented in libvirt's output.
const DOMAIN_END_TAG: &str = "\n</domain>";

/// Why a `virsh` command failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VirshError {
    /// libvirt was unreachable or did not answer in time.
    NoAnswer(String),
    /// libvirt rejected the command with this message.
    Refused(String),
}

impl From<VirshError> for String {
    fn from(error: VirshError) -> Self {
        let (VirshError::NoAnswer(message) | VirshError::Refused(message)) = error;
        message
    }
}

pub(crate) fn virsh<S: AsRef<std::ffi::OsStr>>(args: &[S]) -> Result<String, VirshError> {
    virsh_with_limit(VIRSH_TIMEOUT, args)
}

fn virsh_with_limit<S: AsRef<std::ffi::OsStr>>(limit: TimeLimit, args: &[S]) -> Result<String, VirshError> {
    let mut command = Command::new("virsh");
    command.args(connect_args(SYSTEM_URI)).args(args).env("LC_ALL", "C");
    let output =
        program::output(&mut command, limit).map_err(|error| VirshError::NoAnswer(error.to_string()))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let message = extract_errors(&output.stderr);
    Err(if is_connection_error(&message) {
        VirshError::NoAnswer(format!("libvirt is not responding: {message}"))
    } else {
        VirshError::Refused(message)
    })
}

/// Returns the UUID and the name of each domain that `virsh list` shows with these options.
pub(crate) fn list_domains(options: &[&str]) -> Result<Vec<(DomainRef, String)>, VirshError> {
    let output = virsh(&[&["list", "--uuid", "--name"], options].concat())?;
    Ok(parse_list(&output).map(|(uuid, name)| (uuid, name.to_owned())).collect())
}

pub(crate) fn is_defined(domain: &str) -> Result<bool, file::ReadError> {
    file::exists(&definition_file(&libvirt_name(domain)))
}

fn definition_file(name: &str) -> PathBuf {
    Path::new(DEFINITIONS_FOLDER).join(format!("{name}.xml"))
}

/// Whether libvirt has written the guest's persistent definition since its QEMU process started on this host.
pub(crate) fn is_defined_since_start(domain: &str) -> bool {
    let name = libvirt_name(domain);
    let modified_time = |folder, extension| {
        Path::new(folder).join(format!("{name}.{extension}")).metadata().ok()?.modified().ok()
    };
    modified_time(DEFINITIONS_FOLDER, "xml")
        .zip(modified_time(STATUS_FOLDER, "pid"))
        .is_some_and(|(defined, started)| defined > started)
}

fn status_file(name: &str) -> PathBuf {
    Path::new(STATUS_FOLDER).join(format!("{name}.xml"))
}

/// Whether the guest has a QEMU process on this host.
pub(crate) fn is_active(domain: &str) -> bool {
    status_file(&libvirt_name(domain)).exists()
}

/// Reads the live definition from libvirt's status file, because libvirt itself may hang on the guest's
/// storage.
pub(crate) fn running_definition(domain: &str) -> Option<GuestDefinition> {
    running_definition_by_name(&libvirt_name(domain))
}

pub(crate) fn running_definition_by_name(name: &str) -> Option<GuestDefinition> {
    GuestDefinition::from_status_xml(&fs::read_to_string(status_file(name)).ok()?)
}

/// Returns the live definitions of all guests that run on this host. Unreadable guests are left out.
pub(crate) fn running_definitions() -> impl Iterator<Item = GuestDefinition> {
    let files = file::list_names(Path::new(STATUS_FOLDER)).unwrap_or_default();
    files.into_iter().filter_map(|file| running_definition_by_name(file.strip_suffix(".xml")?))
}

/// Returns the live and persistent definitions of all guests on this host. Unreadable guests are left out.
pub(crate) fn all_definitions() -> impl Iterator<Item = GuestDefinition> {
    let files = file::list_names(Path::new(DEFINITIONS_FOLDER)).unwrap_or_default();
    let persistent = files.into_iter().filter_map(|file| {
        let xml = fs::read_to_string(definition_file(file.strip_suffix(".xml")?)).ok()?;
        GuestDefinition::parse(&xml).ok()
    });
    running_definitions().chain(persistent)
}

/// Returns the image files that running guests on this host write to.
pub(crate) fn images_in_use() -> Vec<PathBuf> {
    let disks = running_definitions().flat_map(|guest| guest.disks).filter(|disk| disk.is_writable);
    disks
        .filter_map(|disk| if let DiskSource::File(path) = disk.source { Some(path) } else { None })
        .collect()
}

pub(crate) fn qemu_pid(domain: &str) -> Option<u32> {
    let name = libvirt_name(domain);
    fs::read_to_string(Path::new(STATUS_FOLDER).join(format!("{name}.pid"))).ok()?.trim().parse().ok()
}

/// Returns the file that stores the guest's UEFI variables, or `None` if the guest does not use UEFI.
pub(crate) fn nvram_file(guest: &GuestDefinition) -> Option<PathBuf> {
    if !guest.has_uefi {
        return None;
    }
    let default_path = || Path::new(NVRAM_FOLDER).join(format!("{}_VARS.fd", guest.name));
    Some(guest.uefi_variables.clone().unwrap_or_else(default_path))
}

/// Returns the folder that stores the guest's emulated TPM, if it has one.
pub(crate) fn tpm_folder(guest: &GuestDefinition) -> Option<PathBuf> {
    Some(Path::new(TPM_FOLDER).join(guest.uuid.as_ref()?).join(guest.tpm_folder?))
}

/// One entry in a guest's list of snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) name: String,
    pub(crate) xml: String,
    pub(crate) is_current: bool,
}

/// The inode and stamp of each file in a set. The value changes when any file is written, replaced or
/// removed.
pub(crate) type FileSetStamp = Vec<(u64, FileStamp)>;

pub(crate) fn stamp_files(paths: impl IntoIterator<Item = PathBuf>) -> FileSetStamp {
    paths
        .into_iter()
        .filter_map(|path| fs::metadata(path).ok())
        .map(|file| (file.ino(), FileStamp::from_metadata(&file)))
        .collect()
}

/// Caches libvirt's last answer about a guest. libvirt replaces the guest's definition file or status file
/// on every change, so the answer is valid for as long as those files are unchanged.
#[derive(Default)]
pub(crate) struct DomainCache(RefCell<Option<CachedDomain>>);

/// A domain, with the stamps that its files had just before it was read.
struct CachedDomain {
    definition_stamp: FileSetStamp,
    status_stamp: FileSetStamp,
    domain: Domain,
}

impl CachedDomain {
    /// Returns the current domain if it can be derived from the cached one, given the current stamps of its
    /// files. Returns `None` if libvirt has to be queried again.
    fn revalidate(self, definition_stamp: &FileSetStamp, status_stamp: &FileSetStamp) -> Option<Domain> {
        if *definition_stamp != self.definition_stamp {
            None
        } else if *status_stamp == self.status_stamp {
            Some(self.domain)
        } else if status_stamp.is_empty() && !definition_stamp.is_empty() {
            // The guest has stopped, which does not affect its persistent definition.
            Some(Domain { running: None, ..self.domain })
        } else {
            None
        }
    }
}

impl DomainCache {
    /// Like [`Domain::read`], but asks libvirt only if something may have changed.
    pub(crate) fn read(&self, domain: &str) -> Result<Option<Domain>, String> {
        let name = &libvirt_name(domain);
        let [definition_stamp, status_stamp] = [DEFINITIONS_FOLDER, STATUS_FOLDER]
            .map(|folder| stamp_files([format!("{folder}/{name}.xml").into()]));

        let cached = self.0.take().and_then(|cached| cached.revalidate(&definition_stamp, &status_stamp));
        let domain = if cached.is_some() { cached } else { Domain::read_by_name(name)? };
        self.0.replace(domain.clone().map(|domain| CachedDomain { definition_stamp, status_stamp, domain }));
        Ok(domain)
    }
}

/// A guest that this host's libvirt knows.
#[derive(Clone)]
pub(crate) struct Domain {
    pub(crate) uuid: DomainRef,
    /// The definition for the next start. `None` for a transient guest, which disappears when it stops.
    pub(crate) persistent: Option<GuestDefinition>,
    /// The live definition. `None` if the guest is not running.
    pub(crate) running: Option<GuestDefinition>,
}

impl Domain {
    pub(crate) fn read(domain: &str) -> Result<Option<Self>, String> {
        Self::read_by_name(&libvirt_name(domain))
    }

    pub(crate) fn read_by_name(name: &str) -> Result<Option<Self>, String> {
        let is_defined = file::exists(&definition_file(name))?;
        let is_active = status_file(name).exists();
        if !is_defined && !is_active {
            return Ok(None);
        }
        let Some(domain) = DomainRef::find(name, |args| virsh(args))? else { return Ok(None) };

        let dump_command = |option| domain.command_args(&["dumpxml", "--security-info", option]).join(" ");
        let output = virsh(&[format!("{}; {}", dump_command("--inactive"), dump_command("--migratable"))])?;
        let mut definitions = output
            .split_inclusive(DOMAIN_END_TAG)
            .map(|xml| GuestDefinition::parse(&format!("{}\n", xml.trim())));
        let (persistent, running) = definitions
            .next()
            .zip(definitions.next())
            .ok_or("`virsh dumpxml` did not print the definition")?;
        let persistent = persistent?;
        let mut running = running?;

        // The migratable XML leaves out block jobs, so they are taken from the ordinary live XML.
        if file::read_text_or_empty(&status_file(name))?.contains("<mirror ") {
            for disk in GuestDefinition::parse(&virsh(&[dump_command("")])?)?.disks {
                if let Some(running_disk) =
                    running.disks.iter_mut().find(|running_disk| running_disk.target == disk.target)
                {
                    running_disk.mirror_file = disk.mirror_file;
                    running_disk.incomplete_mirror_format = disk.incomplete_mirror_format;
                    running_disk.copy_destination = disk.copy_destination;
                }
            }
        }

        let uuid = running
            .uuid
            .as_deref()
            .and_then(DomainRef::by_uuid)
            .ok_or("`virsh dumpxml` did not print a UUID")?;
        Ok(Some(Self {
            uuid,
            persistent: if is_defined { Some(persistent) } else { None },
            running: if is_active { Some(running) } else { None },
        }))
    }

    pub(crate) fn run_virsh(&self, args: &[&str]) -> Result<String, VirshError> {
        virsh(&self.uuid.command_args(args))
    }

    /// Runs a `virsh` command that attaches, resizes or switches a disk, with a longer time limit.
    pub(crate) fn change_disk(&self, args: &[&str]) -> Result<String, VirshError> {
        virsh_with_limit(DISK_CHANGE_TIMEOUT, &self.uuid.command_args(args))
    }

    /// Lists the guest's snapshots, with parents before their children.
    fn snapshot_names(&self) -> Result<Vec<String>, VirshError> {
        let names = self.run_virsh(&["snapshot-list", "--name", "--topological"])?;
        Ok(names.lines().filter(|name| !name.is_empty()).map(str::to_owned).collect())
    }

    pub(crate) fn snapshots(&self, domain: &str) -> Result<Vec<Snapshot>, VirshError> {
        // An empty snapshot folder makes the calls to libvirt unnecessary.
        if file::list(&Path::new(SNAPSHOT_FOLDER).join(libvirt_name(domain)))
            .is_ok_and(|files| files.is_empty())
        {
            return Ok(Vec::new());
        }
        let current = self.run_virsh(&["snapshot-current", "--name"]).unwrap_or_default();
        let read_snapshot = |name: String| {
            let xml = self.run_virsh(&["snapshot-dumpxml", "--security-info", "--snapshotname", &name])?;
            Ok(Snapshot { is_current: current.trim_end_matches('\n') == name, name, xml })
        };
        self.snapshot_names()?.into_iter().map(read_snapshot).collect()
    }

    /// Registers those `snapshots` that libvirt does not know. This changes only metadata, not the images.
    pub(crate) fn restore_snapshots(
        &self,
        snapshots: &[Snapshot],
        scratch_file: &Path,
    ) -> Result<(), String> {
        let registered = if snapshots.is_empty() { Vec::new() } else { self.snapshot_names()? };
        let has_unsaved_snapshot =
            registered.iter().any(|name| snapshots.iter().all(|snapshot| snapshot.name != *name));
        for snapshot in snapshots.iter().filter(|snapshot| !registered.contains(&snapshot.name)) {
            let file = write_scratch_file(scratch_file, &snapshot.xml)?;
            let mut args = vec!["snapshot-create", "--redefine", "--xmlfile", &file];
            if snapshot.is_current && !has_unsaved_snapshot {
                args.push("--current");
            }
            self.run_virsh(&args).map_err(|message| {
                format!("libvirt rejects the snapshot {}: {}", snapshot.name, String::from(message))
            })?;
        }
        Ok(())
    }

    /// Removes the `saved` snapshots from libvirt's list, children first. Nothing is lost (SAFE-14), because
    /// the images are not touched and the saved state has the metadata.
    pub(crate) fn forget_snapshots(&self, saved: &[Snapshot]) -> Result<(), VirshError> {
        for snapshot in saved.iter().rev() {
            self.run_virsh(&["snapshot-delete", "--metadata", "--snapshotname", &snapshot.name])?;
        }
        Ok(())
    }
}

/// Defines a guest persistently. The XML is passed to `virsh` through `scratch_file`.
pub(crate) fn define(xml: &str, scratch_file: &Path) -> Result<(), String> {
    virsh(&["define", "--file", &write_scratch_file(scratch_file, xml)?])?;
    Ok(())
}

/// Writes `text` to `file`, and returns the path as an argument for `virsh`.
pub(crate) fn write_scratch_file(file: &Path, text: &str) -> Result<String, String> {
    fs::write(file, text).map_err(with_path(file))?;
    Ok(file.display().to_string())
}
