//! Finds the mounts that /etc/fstab and systemd's mount units configure for the path of a storage.

use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use palisade_os::file;

const FSTAB: &str = "/etc/fstab";
/// The folders in which `systemctl enable` links the mount units that are mounted at boot.
const ENABLED_UNITS: [&str; 5] = [
    "/etc/systemd/system/local-fs.target.wants",
    "/etc/systemd/system/local-fs.target.requires",
    "/etc/systemd/system/remote-fs.target.wants",
    "/etc/systemd/system/remote-fs.target.requires",
    "/etc/systemd/system/multi-user.target.wants",
];

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ConfiguredMounts {
    /// The mount points that the host mounts by itself, each with the file or unit that configures it.
    pub(super) at_boot: Vec<(PathBuf, String)>,
    /// The mount points with the option `noauto`. A workload is assumed to mount these when it starts.
    pub(super) on_demand: Vec<PathBuf>,
}

impl ConfiguredMounts {
    /// Reads the configured mounts. `resolved` is `path` without symbolic links.
    pub(super) fn read(path: &Path, resolved: &Path) -> Result<Self, String> {
        let fstab = file::read_if_exists(Path::new(FSTAB))?.unwrap_or_default();
        let mut configured = Self::from_fstab(&String::from_utf8_lossy(&fstab));
        let boot_points = configured.at_boot.iter_mut().map(|(point, _)| point);
        // Resolve symbolic links only in the mount points that contain `path`. An unrelated mount point may
        // be on a file system that hangs.
        for point in boot_points.chain(&mut configured.on_demand).filter(|point| path.starts_with(point)) {
            if let Ok(target) = point.canonicalize() {
                *point = target;
            }
        }
        for directory in resolved.ancestors() {
            let unit = mount_unit(directory);
            if ENABLED_UNITS.iter().any(|folder| Path::new(folder).join(&unit).is_symlink()) {
                configured.at_boot.push((directory.to_owned(), unit));
            }
        }
        Ok(configured)
    }

    pub(super) fn from_fstab(text: &str) -> Self {
        let mut configured = Self::default();
        for line in text.trim_start_matches('\u{feff}').lines() {
            let mut fields = line.split_whitespace();
            let (Some(source), Some(point)) = (fields.next(), fields.next()) else { continue };
            if source.starts_with('#') || !point.starts_with('/') {
                continue;
            }
            let point = PathBuf::from(point.replace("\\040", " "));
            let options = fields.nth(1).unwrap_or_default();
            let has_option = |name: &str| options.split(',').any(|option| option == name);
            if has_option("noauto") && !has_option("x-systemd.automount") {
                configured.on_demand.push(point);
            } else {
                configured.at_boot.push((point, FSTAB.to_owned()));
            }
        }
        configured
    }
}

/// Returns the name of the mount unit for `directory`, as `systemd-escape --path --suffix=mount` prints it.
pub(super) fn mount_unit(directory: &Path) -> String {
    let mut name = String::new();
    for component in directory.iter().skip(1) {
        if !name.is_empty() {
            name.push('-');
        }
        for byte in component.as_bytes() {
            if byte.is_ascii_alphanumeric() || b":_".contains(byte) || (*byte == b'.' && !name.is_empty()) {
                name.push(char::from(*byte));
            } else {
                // Writing to a string cannot fail.
                let _ = write!(name, "\\x{byte:02x}");
            }
        }
    }
    if name.is_empty() {
        name.push('-');
    }
    name + ".mount"
}
