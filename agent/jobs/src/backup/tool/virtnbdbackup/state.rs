//! The guest's state in a backup: its definition, UEFI variables, TPM and list of snapshots. It is restored as one more path beside the disks.

use std::fs;
use std::path::{Path, PathBuf};

use palisade_os::file::{self, Durability, FileAccess};

use super::next::Next;
use super::point::{Point, sum_of};
use super::stream::damaged;
use super::{VirtNbdBackup, names};
use crate::backup::guest::restore;
use crate::backup::tool::Fetch;
use crate::job::Stopped;
use crate::run::Run;
use crate::with_path;

impl Next {
    /// Adds the state, and the folder in which the guest has it.
    pub(super) fn add_state(
        &mut self,
        (place, bytes): (PathBuf, Vec<u8>),
        folder: &Path,
    ) -> Result<(), String> {
        let path = folder.join(names::state(self.number));
        self.point.state = Some(place);
        file::replace(&path, &bytes, FileAccess::Private, Durability::ProcessCrash).map_err(with_path(&path))
    }
}

impl VirtNbdBackup<'_> {
    pub(super) fn fetch_state(
        &self,
        folder: &Path,
        point: &Point,
        fetch: &Fetch<'_>,
        run: &Run<'_>,
    ) -> Result<(), Stopped> {
        let bytes = match fetch.guest_state {
            // The repository may have changed since the restore was planned.
            Some(checked) => checked.to_vec(),
            None if fetch.is_live() => {
                return Err("the backup has changed. Run the command again".to_owned().into());
            }
            None => read(folder, point, run)?,
        };
        Ok(restore::state(self.domain, &bytes, &[], fetch)?)
    }
}

pub(super) fn read(folder: &Path, point: &Point, run: &Run<'_>) -> Result<Vec<u8>, Stopped> {
    let name = names::state(names::number_of_description(&point.description));
    let path = folder.join(&name);
    point.compare(folder, &name, &sum_of(&path, run)?)?;
    Ok(fs::read(&path).map_err(|error| damaged(&path, &error.to_string()))?)
}
