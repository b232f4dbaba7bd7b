//! The guest's state in a backup: its definition, UEFI variables, TPM and list of snapshots. It is restored as one more path beside the disks.

use std::fs;
use std::path::{Path, PathBuf};

use palisade_core::config::Workload;
use palisade_guests::backup as state;
use palisade_os::file::{self, Access, Survives};

use super::next::Next;
use super::point::{Point, sum_of};
use super::stream::damaged;
use super::{VirtNbdBackup, names};
use crate::at;
use crate::backup::guest::description::{self, Disk};
use crate::backup::prove;
use crate::backup::tool::Fetch;
use crate::job::Stopped;
use crate::run::Run;

impl Next {
    /// Adds the state, and the folder in which the guest has it.
    pub(super) fn add_state(
        &mut self,
        (place, bytes): (PathBuf, Vec<u8>),
        folder: &Path,
    ) -> Result<(), String> {
        let path = folder.join(names::state(self.number));
        self.point.state = Some(place);
        file::replace(&path, &bytes, Access::Private, Survives::Crash).map_err(at(&path))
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
        let name = names::state(names::number_of_description(&point.description));
        let (path, target) = (folder.join(&name), fetch.target());
        point.compare(folder, &name, &sum_of(&path, run)?)?;
        let bytes = fs::read(&path).map_err(|error| damaged(&path, &error.to_string()))?;
        prove::make_way(fetch.stage, target.parent().unwrap_or(fetch.stage))?;
        Ok(if fetch.is_live() {
            state::restore(self.domain, &bytes, fetch.path, &target)
        } else {
            state::unpack(&bytes, &target)
        }?)
    }

    /// After a snapshot or a block copy, the guest starts from other files than a backup has, unless its definition is restored too.
    pub(super) fn check_is_used(&self, disk: &Disk, gets_state: bool) -> Result<(), String> {
        let cluster = crate::configuration()?;
        let Some(guest) =
            cluster.workloads.iter().flat_map(Workload::guests).find(|guest| guest.domain == self.domain)
        else {
            return Ok(());
        };
        let (xml, whose) = match &guest.xml {
            Some(file) => (fs::read_to_string(file).ok(), file.display().to_string()),
            None if gets_state => return Ok(()),
            None => (state::saved_definition(self.domain), "the definition in libvirt".to_owned()),
        };
        let disks = description::disks(&xml.unwrap_or_default()).unwrap_or_default().0;
        match disks.iter().find(|one| one.target == disk.target) {
            Some(used) if (&used.file, &used.format) != (&disk.file, &disk.format) => Err(format!(
                "the backup has disk {} as the {} image {}, but {whose} starts the guest from the {} image {}. So the guest would not get the restored data. Correct that first, or restore with `--as`",
                disk.target,
                disk.format,
                disk.file.display(),
                used.format,
                used.file.display()
            )),
            Some(_) | None => Ok(()),
        }
    }
}
