//! Reads and writes the JSON files that keep sessions, orders and known hosts across a restart of the server.
//!
//! Errors are not fatal. If a file is lost, users have to log in again, and the lists of orders and hosts
//! start out empty.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt as _, lchown};
use std::path::Path;

use nix::unistd::User;
use palisade_os::file::{self, Durability, FileAccess};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The `RuntimeDirectory` of the systemd unit, which is cleared by a reboot.
pub(crate) const RUNTIME_DIR: &str = "/run/palisade-web";
/// The `StateDirectory` of the systemd unit, which survives a reboot.
pub(crate) const STATE_DIR: &str = "/var/lib/palisade-web";

/// Creates the directories when systemd has not. A failure is ignored here, because [`write()`] logs it
/// later.
pub(crate) fn create_directories(user: &User) {
    for dir in [RUNTIME_DIR, STATE_DIR] {
        if DirBuilder::new().mode(0o700).create(dir).is_ok() {
            drop(lchown(dir, Some(user.uid.as_raw()), Some(user.gid.as_raw())));
        }
    }
}

/// Returns `None` if the file is missing, unreadable or invalid.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

pub(crate) fn write(path: &Path, content: &impl Serialize) {
    let json = serde_json::to_vec(content).map_err(std::io::Error::other);
    if let Err(error) =
        json.and_then(|json| file::replace(path, &json, FileAccess::Private, Durability::ProcessCrash))
    {
        tracing::warn!(
            "cannot write {}, so its content will be lost when the server restarts: {error}",
            path.display()
        );
    }
}
