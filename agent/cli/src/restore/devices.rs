//! The further steps of `palisade restore --replace` for a guest on block devices. `palisade_guests::backup::devices` explains them.

use std::path::{Path, PathBuf};

use palisade_config::Workload;
use palisade_guests::backup::devices::{self, PreservedDevice, StagedVolumeState};
use palisade_jobs::backup::restore::{PlannedRestore, RestoredPath};
use palisade_os::destroy::{CreatedFile, OwnershipCheck as _, PrivateFiles};

use crate::command::{CommandError, print};
use crate::guests::replicated;
use crate::hosts::{HostConnections, TargetHost};

fn of<'a>(restore: &'a PlannedRestore<'_>) -> impl Iterator<Item = &'a RestoredPath> {
    restore.paths.iter().filter(|place| place.is_for_device)
}

/// Whether the restore may begin. It `starts` the workload if an agent runs, and the operator has not forbidden that.
pub(super) fn check(restore: &PlannedRestore<'_>, replaces: bool, starts: bool) -> Result<(), CommandError> {
    let Some(device) = of(restore).next().map(|place| place.live_path.display()) else { return Ok(()) };
    match (replaces, starts) {
        (true, true) => Ok(()),
        (false, _) => Err(CommandError::failed(format!(
            "{device} is a device, and was not changed. To restore onto it, add --replace. To restore to another place, add --as DIR"
        ))),
        (true, false) => Err(CommandError::failed(format!(
            "{device} is a device, which gets its data while the guest runs. Start the cluster, and leave out --no-start"
        ))),
    }
}

pub(super) fn describe(restore: &PlannedRestore<'_>, folder: &Path) -> String {
    let all: String = of(restore).map(|place| format!("  {}\n", place.live_path.display())).collect();
    if all.is_empty() {
        return all;
    }
    format!(
        "{all}    The present content is kept in {}, which needs room for it and for the restored data\n",
        folder.display()
    )
}

/// The devices of a restore whose files are in their places.
pub(super) struct DeviceRestore<'a> {
    domain: &'a str,
    /// Each disk, with the identity of its restored image.
    disks: Vec<(&'a RestoredPath, CreatedFile)>,
    /// The state, if it lies on a volume.
    state: Option<(&'a Path, StagedVolumeState)>,
    kept: Vec<PreservedDevice>,
}

impl<'a> DeviceRestore<'a> {
    /// Lets the next start use the restored files. The workload must be stopped.
    pub(super) fn use_restored_files(
        restore: &'a PlannedRestore<'_>,
        workload: &'a Workload,
    ) -> Result<Self, String> {
        let guest = workload.guests().next();
        let domain = guest.map_or("", |guest| &guest.domain);
        let (state, disks): (Vec<_>, Vec<_>) = of(restore).partition(|place| {
            guest.is_some_and(|guest| guest.state_path.as_ref() == Some(&place.live_path))
        });
        let made = |place: &'a RestoredPath| {
            Ok((
                place,
                CreatedFile::from_path(&place.target).map_err(palisade_os::file::with_path(&place.target))?,
            ))
        };
        // The job of a live restore moves the guest to its devices.
        let disks = if restore.is_live() { Vec::new() } else { disks };
        let disks = disks.into_iter().map(made).collect::<Result<_, String>>()?;
        let state = state.first().map(|place| {
            StagedVolumeState::stage(domain, &place.target).map(|state| (place.target.as_path(), state))
        });
        Ok(Self { domain, disks, state: state.transpose()?, kept: Vec::new() })
    }

    pub(super) fn has_disks(&self) -> bool {
        !self.disks.is_empty()
    }

    /// The guest runs from the images. No device changes.
    pub(super) fn save_device_content(&mut self) -> Result<(), String> {
        for (place, _) in &self.disks {
            let spare_bytes = || place.spare_bytes();
            let kept = devices::preserve_device(
                self.domain,
                &place.live_path,
                &place.target,
                spare_bytes,
                |_, _| {},
            )?;
            print(&format!(
                "the previous content of {} is kept as {}\n",
                place.live_path.display(),
                kept.content_file.display()
            ));
            self.kept.push(kept);
        }
        Ok(())
    }

    /// Lets the next start use the devices again. The workload must be stopped.
    pub(super) fn revert(self) -> Result<(), String> {
        self.state.map_or(Ok(()), |(_, state)| state.roll_back())
    }

    /// Moves the running guest to the devices whose content is kept, and removes the images.
    pub(super) fn overwrite_devices(self, here: &str) -> Result<(), CommandError> {
        let places: Vec<(String, PathBuf)> = self
            .kept
            .iter()
            .zip(&self.disks)
            .map(|(kept, (place, _))| (kept.disk.clone(), place.live_path.clone()))
            .collect();
        if !places.is_empty() {
            let host = TargetHost { name: here.to_owned(), ssh_destination: None };
            replicated::move_disks(&HostConnections::connect_all(vec![host.clone()])?, &host, self.domain, &places).map_err(|failure| {
                CommandError::failed(format!(
                    "{} has the restored data, but only in files on this host: {}. Correct that, and run the restore again",
                    self.domain, failure.message
                ))
            })?;
        }
        let images =
            self.disks.iter().map(|(place, made)| (place.target.as_path(), made.remove(&place.target)));
        for (path, removed) in
            images.chain(self.state.iter().map(|(folder, _)| (*folder, PrivateFiles.remove_all(folder))))
        {
            removed.unwrap_or_else(|error| {
                eprintln!("warning: {} cannot be removed: {error}. Delete it", path.display())
            });
        }
        Ok(())
    }
}
