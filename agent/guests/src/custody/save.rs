//! Copies a guest's definition, firmware files and snapshot list from this host's libvirt into its saved
//! state.
//!
//! Only the host that holds the *claim* on the state may do this. That is the host that runs the guest, or
//! ran it last. The state is written only if it has changed.

use std::time::SystemTime;

use palisade_client::guests::status_file;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::time::from_unix_ms;

use super::{GuestCustody, IdentityUpdate, MAX_ITERATIONS, SavedGuestState};
use crate::image_staleness::{self, FileStamp};
use crate::libvirt::{self, Domain};
use crate::state::GuestState;

impl GuestCustody {
    /// Saves the UEFI variables and the TPM into a state that this host has claimed. This is fast, because
    /// it does not call libvirt.
    pub(crate) fn save_firmware_files(&self, saved: &mut SavedGuestState) -> Result<(), String> {
        let guest = saved.state.definition()?;
        let before = saved.state.clone();
        let boot_id = palisade_os::host::boot_id()?;

        if let Some(claim) = &before.claim
            && claim.boot_id != boot_id
            && !libvirt::is_active(self.name())
        {
            // The host has rebooted, and a power failure may have rolled back its local files. Import only
            // those that are newer than the last save, and restore the rest from the state.
            saved.state.import_firmware_files(&guest, from_unix_ms(claim.saved_ms))?;
            saved.state.install_firmware_files(&guest, &saved.folder, &self.local_state)?;
            return self.write_state(saved);
        }

        saved.state.import_firmware_files(&guest, SystemTime::UNIX_EPOCH)?;
        if saved.state != before {
            self.write_state(saved)?;
        }
        Ok(())
    }

    /// Saves the sizes of the block devices into a state that this host has claimed. Returns whether any
    /// device has grown.
    pub(crate) fn save_device_sizes(&self, saved: &mut SavedGuestState) -> Result<bool, String> {
        let old_sizes = saved.state.device_sizes.clone();
        let sizes = self.host.device_sizes(self.name());
        let has_grown =
            sizes.iter().any(|(device, size)| old_sizes.get(device).is_some_and(|old_size| size > old_size));

        // A device that is unreadable at the moment keeps its previous size.
        saved.state.device_sizes.extend(sizes);
        saved.state.device_sizes.retain(|device, _| saved.state.disk_identities.contains_key(device));
        if saved.state.device_sizes != old_sizes {
            self.write_state(saved)?;
        }
        Ok(has_grown)
    }

    /// Saves the guest's definition, firmware files and snapshot list into a state that this host has
    /// claimed. Returns the live definition if the guest is running.
    pub(crate) fn save(&self, saved: &mut SavedGuestState) -> Result<Option<GuestDefinition>, String> {
        self.save_firmware_files(saved)?;

        let before = saved.state.clone();
        let domain = self.import_definition(&mut saved.state)?;
        // A problem with the snapshots is reported only after everything else has been saved.
        let snapshot_result = match &domain {
            Some(domain) => self.sync_snapshots(domain, &mut saved.state),
            None => Ok(()),
        };
        let update = if libvirt::is_active(self.name()) {
            IdentityUpdate::Replace
        } else {
            IdentityUpdate::AddMissing
        };
        self.identify_disks(saved, update)?;

        let has_moved =
            self.state_folder_for(&saved.state.definition()?, Some(&saved.folder)) != saved.folder;
        if saved.state != before || has_moved {
            self.write_state(saved)?;
        }
        snapshot_result?;
        Ok(domain.and_then(|domain| domain.running))
    }

    /// Copies libvirt's definition of the guest into `state`.
    ///
    /// The modification time and size (the *stamp*) of each backing file and overlay are recorded before
    /// libvirt is queried, so that any later write to those files can be detected. If libvirt then reports
    /// different disks or block jobs, the wrong files were stamped, and the procedure is repeated.
    pub(super) fn import_definition(&self, state: &mut GuestState) -> Result<Option<Domain>, String> {
        for _ in 0..MAX_ITERATIONS {
            let stamped = state.definition()?;
            let mut image_stamps =
                image_staleness::stamp_nearby_images(&self.disk_images(&stamped), &self.host.raw_images());
            let targets = state.block_job_targets.values();
            image_stamps
                .extend(targets.filter_map(|target| Some((target.clone(), FileStamp::read(target)?))));

            let Some(domain) = self.domain_cache.read(self.name())? else { return Ok(None) };
            let next = match (&domain.persistent, &domain.running) {
                (Some(persistent), _) if self.uses_libvirt_definition() => persistent,
                // The guest is transient, for example because it was undefined. Make it persistent again.
                (None, Some(running)) if self.uses_libvirt_definition() => {
                    let to_define = if stamped.uuid == running.uuid && stamped.has_same_disks(running) {
                        &stamped
                    } else {
                        running
                    };
                    libvirt::define(&to_define.xml, &self.local_state.scratch_file())?;
                    continue;
                }
                (_, Some(running)) => running,
                // A persistent definition of a file-based guest is ignored.
                (_, None) => return Ok(None),
            };
            self.redefine(state, next)?;
            let targets_before = state.block_job_targets.clone();
            self.record_block_jobs(domain.running.as_ref(), state);
            if !next.has_same_disks(&stamped) || state.block_job_targets != targets_before {
                continue;
            }

            state.import_firmware_files(next, SystemTime::UNIX_EPOCH)?;
            state.image_stamps = image_stamps;
            if let Ok(Some(file)) = self.read_xml_file()
                && next.differences(&file.definition).is_empty()
            {
                state.xml_file_sha256 = Some(file.sha256);
            }
            return Ok(Some(domain));
        }
        Err("the VM's disks keep changing".to_owned())
    }

    fn record_block_jobs(&self, running: Option<&GuestDefinition>, state: &mut GuestState) {
        state.forget_block_jobs();
        // If the status file is unreadable, a commit job between two backing files goes unrecorded. That is
        // safe: a host that takes over sees an unexplained change to a backing file, and refuses to start the
        // guest.
        let status = std::fs::read_to_string(status_file(self.name())).unwrap_or_default();
        let committing_disks = palisade_libvirt::disks_with_inner_commit(&status);
        for (disk, image) in running.iter().flat_map(|running| self.host.images(running)) {
            if committing_disks.contains(&disk.target) {
                state.inner_commits.insert(image.path.clone(), image.backing_chain());
            }
            let Some(target) = &disk.mirror_file else { continue };
            if let Some(format) = &disk.incomplete_mirror_format {
                state.incomplete_block_jobs.insert(image.path.clone(), format.clone());
            }
            state.block_job_targets.insert(image.path, target.clone());
        }
    }

    /// Registers the saved snapshots with libvirt if that is still pending, and then saves libvirt's list.
    fn sync_snapshots(&self, domain: &Domain, state: &mut GuestState) -> Result<(), String> {
        if state.needs_snapshot_restore {
            domain.restore_snapshots(&state.snapshots, &self.local_state.scratch_file())?;
        }
        let snapshots = domain.snapshots(self.name())?;
        // libvirt forgets the snapshots of a transient guest that has just stopped, and of an undefined one.
        // That empty list must not be saved.
        if libvirt::is_active(self.name())
            || (self.uses_libvirt_definition() && libvirt::is_defined(self.name())?)
        {
            state.snapshots = snapshots;
            state.needs_snapshot_restore = false;
        }
        Ok(())
    }
}
