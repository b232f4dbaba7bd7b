//! The additional steps of `palisade restore --replace` for a guest (VM) whose disks are block devices.
//!
//! A device cannot be renamed like a file. So the guest is first started from the restored image files. If
//! that works, the old content of each device is saved to a file, and the running guest's disks are then
//! copied onto the devices. `palisade_guests::backup::devices` has the details.

use std::path::{Path, PathBuf};

use palisade_config::Workload;
use palisade_guests::backup::devices::{self, PreservedDevice, StagedVolumeState};
use palisade_jobs::backup::restore::{PlannedRestore, RestoredPath};
use palisade_os::destroy::{CreatedFile, OwnershipCheck as _, PrivateFiles};

use crate::command::{CommandError, print};
use crate::guests::replicated;
use crate::hosts::{HostConnections, TargetHost};

fn device_paths<'a>(restore: &'a PlannedRestore<'_>) -> impl Iterator<Item = &'a RestoredPath> {
    restore.paths.iter().filter(|path| path.is_for_device)
}

/// Fails if the restore includes a device, unless it replaces the current data and starts the guest
/// afterwards.
pub(super) fn check(
    restore: &PlannedRestore<'_>,
    will_replace: bool,
    will_start: bool,
) -> Result<(), CommandError> {
    let Some(device) = device_paths(restore).next().map(|path| path.live_path.display()) else {
        return Ok(());
    };
    match (will_replace, will_start) {
        (true, true) => Ok(()),
        (false, _) => Err(CommandError::failed(format!(
            "{device} is a device, and was not changed. To restore onto it, add --replace. To restore elsewhere, add --as DIR"
        ))),
        (true, false) => Err(CommandError::failed(format!(
            "{device} is a device, which is filled while the VM is running. Start the cluster, and omit --no-start"
        ))),
    }
}

/// Lists the devices that will be overwritten, and says that their content is saved in `folder`.
pub(super) fn describe(restore: &PlannedRestore<'_>, folder: &Path) -> String {
    let device_lines: String =
        device_paths(restore).map(|path| format!("  {}\n", path.live_path.display())).collect();
    if device_lines.is_empty() {
        return device_lines;
    }
    format!(
        "{device_lines}    The current content will be kept in {}, which needs room for it and for the restored data\n",
        folder.display()
    )
}

/// The state of a restore onto devices, from the point at which the restored files are in place.
pub(super) struct DeviceRestore<'a> {
    domain: &'a str,
    /// Each disk, with a handle that permits deleting its restored image file.
    disks: Vec<(&'a RestoredPath, CreatedFile)>,
    /// The guest's restored state directory, if the guest keeps its state on a volume.
    state: Option<(&'a Path, StagedVolumeState)>,
    preserved: Vec<PreservedDevice>,
}

impl<'a> DeviceRestore<'a> {
    /// Makes the guest's next start use the restored files. The workload must be stopped.
    pub(super) fn use_restored_files(
        restore: &'a PlannedRestore<'_>,
        workload: &'a Workload,
    ) -> Result<Self, String> {
        let guest = workload.guests().next();
        let domain = guest.map_or("", |guest| &guest.domain);
        let (state, disks): (Vec<_>, Vec<_>) = device_paths(restore)
            .partition(|path| guest.is_some_and(|guest| guest.state_path.as_ref() == Some(&path.live_path)));
        let with_image_handle = |path: &'a RestoredPath| {
            Ok((
                path,
                CreatedFile::from_path(&path.target).map_err(palisade_os::file::with_path(&path.target))?,
            ))
        };
        // In a live restore, a background job moves the guest onto its devices instead.
        let disks = if restore.is_live() { Vec::new() } else { disks };
        let disks = disks.into_iter().map(with_image_handle).collect::<Result<_, String>>()?;
        let state = state.first().map(|path| {
            StagedVolumeState::stage(domain, &path.target).map(|state| (path.target.as_path(), state))
        });
        Ok(Self { domain, disks, state: state.transpose()?, preserved: Vec::new() })
    }

    pub(super) fn has_disks(&self) -> bool {
        !self.disks.is_empty()
    }

    /// Saves the content of each device to a file, while the guest runs from the restored images.
    pub(super) fn save_device_content(&mut self) -> Result<(), String> {
        for (path, _) in &self.disks {
            let spare_bytes = || path.spare_bytes();
            let preserved =
                devices::preserve_device(self.domain, &path.live_path, &path.target, spare_bytes, |_, _| {})?;
            print(&format!(
                "the previous content of {} is kept as {}\n",
                path.live_path.display(),
                preserved.content_file.display()
            ));
            self.preserved.push(preserved);
        }
        Ok(())
    }

    /// Makes the guest's next start use the devices again. The workload must be stopped.
    pub(super) fn revert(self) -> Result<(), String> {
        self.state.map_or(Ok(()), |(_, state)| state.roll_back())
    }

    /// Copies the running guest's disks onto the devices whose content has been saved, and then deletes the
    /// restored images.
    pub(super) fn overwrite_devices(self, local_host: &str) -> Result<(), CommandError> {
        let destinations: Vec<(String, PathBuf)> = self
            .preserved
            .iter()
            .zip(&self.disks)
            .map(|(preserved, (path, _))| (preserved.disk.clone(), path.live_path.clone()))
            .collect();
        if !destinations.is_empty() {
            let host = TargetHost { name: local_host.to_owned(), ssh_destination: None };
            replicated::move_disks(&HostConnections::connect_all(vec![host.clone()])?, &host, self.domain, &destinations).map_err(|failure| {
                CommandError::failed(format!(
                    "{} has the restored data, but only in files on this host: {}. Fix that, then run the restore again",
                    self.domain, failure.message
                ))
            })?;
        }
        let images = self
            .disks
            .iter()
            .map(|(path, image_file)| (path.target.as_path(), image_file.remove(&path.target)));
        for (path, removed) in
            images.chain(self.state.iter().map(|(folder, _)| (*folder, PrivateFiles.remove_all(folder))))
        {
            removed.unwrap_or_else(|error| {
                eprintln!("warning: {} could not be removed: {error}. Delete it by hand", path.display())
            });
        }
        Ok(())
    }
}
