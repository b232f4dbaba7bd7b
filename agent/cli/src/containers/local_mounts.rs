//! Decides which writable mounts of a container hold data that exists only on this host. After a failover,
//! the container would start without that data.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use palisade_os::host;

/// Containers mount these paths to talk to their host, not to keep data.
const SYSTEM_PATHS: [&str; 8] =
    ["/dev", "/proc", "/sys", "/run", "/var/run", "/lib/modules", "/etc/localtime", "/etc/timezone"];
/// File system types that store their data on another machine or in memory.
const NON_LOCAL_FS_TYPES: [&str; 7] = ["nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "tmpfs"];
/// The major device number of DRBD (see the kernel's `devices.txt`).
const DRBD_MAJOR: u64 = 147;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ContainerMount {
    Path(PathBuf),
    Volume(ContainerVolume),
    /// An unnamed volume, which the engine creates for a single container.
    Anonymous {
        container: String,
        target: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ContainerVolume {
    pub(super) name: String,
    /// The option `type` of the volume. Empty for an ordinary volume.
    pub(super) file_system: String,
    /// The option `device`, which may be a folder of the host.
    pub(super) device: String,
}

impl ContainerMount {
    /// Describes this mount for a warning, or returns `None` if it holds no local data.
    pub(super) fn local_data_name(&self) -> Option<String> {
        match self {
            Self::Path(path) => {
                if is_local_data(path) {
                    Some(path.display().to_string())
                } else {
                    None
                }
            }
            Self::Volume(ContainerVolume { name, file_system, device }) => {
                // A volume of type `none` is a bind mount of `device`.
                let is_elsewhere = NON_LOCAL_FS_TYPES.contains(&file_system.as_str())
                    || (file_system == "none" && !is_local_data(Path::new(device)));
                if is_elsewhere { None } else { Some(format!("volume {name}")) }
            }
            Self::Anonymous { container, target } => Some(format!("the volume at {target} of {container}")),
        }
    }
}

/// Whether `path` is a file or directory on this host's own disks. A path that cannot be examined counts as
/// local, because a missing warning does more harm than a needless one.
fn is_local_data(path: &Path) -> bool {
    if SYSTEM_PATHS.iter().any(|system_path| path.starts_with(system_path)) {
        return false;
    }
    // The engine creates a missing directory, so examine the nearest ancestor that exists.
    let Some((existing, metadata)) = path.ancestors().find_map(|path| Some((path, path.metadata().ok()?)))
    else {
        return true;
    };
    let holds_data = metadata.is_dir() || metadata.is_file();
    let is_replicated = nix::sys::stat::major(metadata.dev()) == DRBD_MAJOR;
    holds_data && !is_replicated && !host::is_on_shared_fs(existing).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn sockets_and_network_volumes_are_not_local_data() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("socket");
        let _listener = UnixListener::bind(&socket).unwrap();
        let data = folder.path().join("not/yet");
        let volume = |file_system: &str, device: &Path| {
            ContainerMount::Volume(ContainerVolume {
                name: "v".into(),
                file_system: file_system.into(),
                device: device.display().to_string(),
            })
        };
        assert_eq!(ContainerMount::Path(data.clone()).local_data_name(), Some(data.display().to_string()));
        for mount in [volume("", Path::new("")), volume("none", &data)] {
            assert_eq!(mount.local_data_name().as_deref(), Some("volume v"));
        }
        for mount in [
            ContainerMount::Path(socket),
            ContainerMount::Path("/var/run/docker.sock".into()),
            volume("nfs", Path::new(":/x")),
        ] {
            assert_eq!(mount.local_data_name(), None, "{mount:?}");
        }
    }
}
