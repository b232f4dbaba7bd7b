//! Remembers a fact about a unit across restarts of the agent, as an empty file that lasts until the next boot.

use std::path::PathBuf;

use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};

pub(super) struct Marker(PathBuf);

impl Marker {
    pub(super) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.exists()
    }

    pub(super) fn set(&self, should_exist: bool) {
        if self.is_set() == should_exist {
            return;
        }
        let result = if should_exist { std::fs::write(&self.0, "") } else { PrivateFiles.remove(&self.0) };
        if let Err(error) = result {
            tracing::warn!(%error, file = %self.0.display(), "cannot record the state of a unit");
        }
    }
}
