//! What outlasts a restart of this program. If it cannot be kept, a restart only ends the logins, and empties the lists of orders and hosts.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt as _, lchown};
use std::path::Path;

use nix::unistd::User;
use palisade_os::file::{self, Durability, FileAccess};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The `RuntimeDirectory` of the unit.
pub(crate) const RUNTIME_DIR: &str = "/run/palisade-web";
/// The `StateDirectory` of the unit, which also outlasts a reboot.
pub(crate) const STATE_DIR: &str = "/var/lib/palisade-web";

/// For a start without systemd. [`write()`] reports what follows from a failure.
pub(crate) fn create_folders(user: &User) {
    for folder in [RUNTIME_DIR, STATE_DIR] {
        if DirBuilder::new().mode(0o700).create(folder).is_ok() {
            drop(lchown(folder, Some(user.uid.as_raw()), Some(user.gid.as_raw())));
        }
    }
}

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

pub(crate) fn write(path: &Path, content: &impl Serialize) {
    let json = serde_json::to_vec(content).map_err(std::io::Error::other);
    if let Err(error) =
        json.and_then(|json| file::replace(path, &json, FileAccess::Private, Durability::ProcessCrash))
    {
        tracing::warn!("{} cannot be written, so a restart loses its content: {error}", path.display());
    }
}
