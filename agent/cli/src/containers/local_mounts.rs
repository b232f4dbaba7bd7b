//! Decides which writable mounts of a container hold data that only this host has.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use palisade_os::host;

/// Containers mount these paths to talk to their host, not to keep data.
const HOST_INTERFACES: [&str; 8] =
    ["/dev", "/proc", "/sys", "/run", "/var/run", "/lib/modules", "/etc/localtime", "/etc/timezone"];
/// A volume of one of these types lies on another machine, or only in memory.
const NOT_ON_DISK: [&str; 7] = ["nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "tmpfs"];
/// The major number of DRBD's devices (the kernel's devices.txt).
const DRBD_MAJOR: u64 = 147;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ContainerMount {
    Path(PathBuf),
    Volume(ContainerVolume),
    /// A volume without a name, which the engine makes for one container.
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
    /// The name of this mount for an operator, if its data would stay behind.
    pub(super) fn local_data_name(&self) -> Option<String> {
        match self {
            Self::Path(path) => is_local_data(path).then(|| path.display().to_string()),
            Self::Volume(ContainerVolume { name, file_system, device }) => {
                let is_elsewhere = NOT_ON_DISK.contains(&file_system.as_str())
                    || (file_system == "none" && !is_local_data(Path::new(device)));
                if is_elsewhere { None } else { Some(format!("volume {name}")) }
            }
            Self::Anonymous { container, target } => Some(format!("the volume at {target} of {container}")),
        }
    }
}

/// A path that cannot be examined counts as local, because a missing warning does more harm than a needless one.
fn is_local_data(path: &Path) -> bool {
    if HOST_INTERFACES.iter().any(|interface| path.starts_with(interface)) {
        return false;
    }
    // The engine creates a folder that does not exist yet.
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
    fn only_data_on_this_host_stays_behind() {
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
