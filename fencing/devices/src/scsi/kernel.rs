//! Finds and opens the block devices through which this host reaches a shared SCSI or NVMe disk.
//!
//! The configuration identifies a disk by its World Wide Identifier (WWID), which is the same on every host.
//! A disk with several paths can appear as several block devices, so this module searches sysfs for all
//! usable devices with that WWID.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use palisade_ladder::DeviceError;

use super::io_path::{IoPath, StorageFabric};
use super::passthrough::NvmeNamespace;
use super::sg::ScsiDisk;

/// The disks that this host's kernel provides.
#[derive(Clone, Debug)]
pub struct KernelFabric {
    sysfs: PathBuf,
    dev: PathBuf,
}

impl Default for KernelFabric {
    fn default() -> Self {
        Self { sysfs: "/sys/block".into(), dev: "/dev".into() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Scsi,
    Nvme,
}

impl StorageFabric for KernelFabric {
    #[expect(
        clippy::disallowed_methods,
        reason = "every error is returned, so a failed listing is never mistaken for an empty one"
    )]
    fn paths(&self, lun: &str) -> Result<Vec<IoPath>, DeviceError> {
        let unreadable = |error: io::Error| DeviceError::Unreachable {
            error: format!("{}: {error}", self.sysfs.display()),
        };
        let mut devices: Vec<(String, Protocol)> = Vec::new();
        for entry in fs::read_dir(&self.sysfs).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let Some((protocol, wwid)) = read_wwid(&entry.path()) else { continue };
            if wwid.eq_ignore_ascii_case(lun) && is_usable(&entry.path(), protocol) {
                devices.push((entry.file_name().to_string_lossy().into_owned(), protocol));
            }
        }
        devices.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
        devices.into_iter().map(|(name, protocol)| self.open(&name, protocol)).collect()
    }
}

impl KernelFabric {
    fn open(&self, name: &str, protocol: Protocol) -> Result<IoPath, DeviceError> {
        let node = self.dev.join(name);
        let file = open_node(&node)
            .map_err(|error| DeviceError::Unreachable { error: format!("{}: {error}", node.display()) })?;
        Ok(match protocol {
            Protocol::Scsi => IoPath::Scsi(Box::new(ScsiDisk::new(node.display().to_string(), file))),
            Protocol::Nvme => IoPath::Nvme(Box::new(NvmeNamespace::new(&node, file)?)),
        })
    }
}

/// Returns the protocol and the WWID of the block device with the sysfs directory `disk`. A device-mapper
/// device has no WWID there, so only its underlying paths are found.
fn read_wwid(disk: &Path) -> Option<(Protocol, String)> {
    let is_nvme = disk.file_name().and_then(OsStr::to_str).is_some_and(|name| name.starts_with("nvme"));
    let (protocol, attribute) =
        if is_nvme { (Protocol::Nvme, "wwid") } else { (Protocol::Scsi, "device/wwid") };
    read_attribute(&disk.join(attribute)).map(|wwid| (protocol, wwid))
}

/// Returns whether commands can be sent to a block device. This excludes devices that are offline, blocked or
/// reconnecting, and the hidden paths of native NVMe multipath, which have no device node.
fn is_usable(disk: &Path, protocol: Protocol) -> bool {
    let online_state = match protocol {
        Protocol::Scsi => "running",
        Protocol::Nvme => "live",
    };
    let is_online = read_attribute(&disk.join("device/state")).is_none_or(|state| state == online_state);
    let is_hidden = read_attribute(&disk.join("hidden")).is_some_and(|hidden| hidden == "1");
    is_online && !is_hidden
}

/// Opens a device node read-only, which is enough for root to send any command. Closing a node that was open
/// for writing would make udev probe the disk again.
fn open_node(node: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(nix::libc::O_NONBLOCK | nix::libc::O_CLOEXEC).open(node)
}

fn read_attribute(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::codec::ScsiRequest;
    use super::*;

    /// Temporary stand-ins for `/sys/block` and `/dev`, with regular files as device nodes.
    struct FakeHost {
        _dir: tempfile::TempDir,
        kernel: KernelFabric,
    }

    impl FakeHost {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let sysfs = dir.path().join("block");
            let dev = dir.path().join("dev");
            fs::create_dir_all(&dev).unwrap();
            fs::create_dir_all(&sysfs).unwrap();
            Self { _dir: dir, kernel: KernelFabric { sysfs, dev } }
        }

        fn add_disk(&self, name: &str, files: &[(&str, &str)]) {
            let disk = self.kernel.sysfs.join(name);
            fs::create_dir_all(disk.join("device")).unwrap();
            for (file, text) in files {
                fs::write(disk.join(file), format!("{text}\n")).unwrap();
            }
            fs::write(self.kernel.dev.join(name), "").unwrap();
        }
    }

    #[test]
    fn finds_every_running_path_to_a_scsi_disk() {
        let host = FakeHost::new();
        for (name, wwid, state) in [
            ("sda", "naa.6001405aaaaaaaaaaaaaaaaaaaaaaaa1", "running"),
            ("sdb", "naa.6001405AAAAAAAAAAAAAAAAAAAAAAAA1", "running"),
            ("sdc", "naa.6001405aaaaaaaaaaaaaaaaaaaaaaaa1", "transport-offline"),
            ("sdd", "naa.6001405bbbbbbbbbbbbbbbbbbbbbbbb2", "running"),
        ] {
            host.add_disk(name, &[("device/wwid", wwid), ("device/state", state)]);
        }
        host.add_disk("dm-0", &[]);
        let names = |lun: &str| -> Vec<String> {
            let paths = host.kernel.paths(lun).unwrap();
            paths.iter().map(|path| path.name().rsplit('/').next().unwrap_or_default().to_owned()).collect()
        };
        assert_eq!(names("naa.6001405aaaaaaaaaaaaaaaaaaaaaaaa1"), ["sda", "sdb"]);
        assert_eq!(names("naa.6001405bbbbbbbbbbbbbbbbbbbbbbbb2"), ["sdd"]);
        assert!(names("naa.6001405ccccccccccccccccccccccccc").is_empty());

        // The device node is a regular file, so the ioctl fails.
        let mut paths = host.kernel.paths("naa.6001405bbbbbbbbbbbbbbbbbbbbbbbb2").unwrap();
        let request = ScsiRequest {
            cdb: vec![0; 6],
            data_out: vec![],
            max_reply_len: 8,
            timeout: Duration::from_secs(1),
        };
        let Some(IoPath::Scsi(mut path)) = paths.pop() else { panic!("expected a SCSI path") };
        let error = path.execute(&request).unwrap_err();
        assert!(matches!(error, DeviceError::Unreachable { error } if error.contains("sdd: SG_IO")));
    }

    /// The files match what Linux 6.1 shows for a namespace with several controllers. With native multipath,
    /// the namespace has one visible device, and a hidden one for each controller. Without native multipath,
    /// each controller has its own device.
    #[test]
    fn finds_an_nvme_namespace_with_and_without_native_multipath() {
        let host = FakeHost::new();
        let multipath_wwid = "uuid.e63ad639-d398-4bb1-9cb4-8f7abb3e6910";
        let non_multipath_wwid = "eui.0025385b71b00f00";
        host.add_disk("nvme0n1", &[("wwid", multipath_wwid), ("hidden", "0")]);
        host.add_disk("nvme0c0n1", &[("wwid", multipath_wwid), ("hidden", "1"), ("device/state", "live")]);
        host.add_disk("nvme0c1n1", &[("wwid", multipath_wwid), ("hidden", "1"), ("device/state", "live")]);
        for (name, state) in [("nvme1n1", "live"), ("nvme2n1", "live"), ("nvme3n1", "connecting")] {
            host.add_disk(name, &[("wwid", non_multipath_wwid), ("hidden", "0"), ("device/state", state)]);
        }
        host.add_disk("sda", &[("wwid", multipath_wwid), ("device/state", "running")]);

        // The ioctl fails on a regular file, and the error shows which node was opened first.
        let open_error = |lun: &str| host.kernel.paths(lun).map(|paths| paths.len()).unwrap_err().to_string();
        assert!(
            open_error(multipath_wwid).contains("nvme0n1: NVMe passthrough"),
            "{}",
            open_error(multipath_wwid)
        );
        assert!(
            open_error(non_multipath_wwid).contains("nvme1n1: NVMe passthrough"),
            "{}",
            open_error(non_multipath_wwid)
        );
        #[expect(clippy::disallowed_methods, reason = "the test created this directory")]
        fs::remove_dir_all(host.kernel.sysfs.join("nvme0n1")).unwrap();
        assert!(
            host.kernel.paths(multipath_wwid).unwrap().is_empty(),
            "neither the hidden paths nor the SCSI disk may match"
        );
    }
}
