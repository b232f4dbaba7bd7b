//! Builds the [`GuestReading`] that tells the agent whether this host could start a guest, and whether the
//! guest's state is being saved.

use std::time::Instant;

use palisade_client::guest_identity::libvirt_name;
use palisade_core::guest::GuestReading;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::sync::lock;

use super::GuestThread;
use crate::custody::SavedGuestState;
use crate::libvirt;
use crate::state::GuestState;

/// This host's relation to a guest.
#[derive(Clone, Copy)]
struct HostRole {
    /// Whether the guest has a QEMU process on this host.
    is_active: bool,
    /// Whether this host should be saving the guest, because it runs the guest or holds the claim.
    is_responsible: bool,
}

impl GuestThread {
    /// Checks the guest and publishes the result. If this host `is_responsible` for saving the guest, a
    /// `sync_error` means that the state is not being saved. Otherwise the error is an obstacle to a start.
    pub(super) fn report(
        &mut self,
        stored: Result<Option<SavedGuestState>, String>,
        sync_error: Option<String>,
        is_responsible: bool,
    ) {
        let is_active = libvirt::is_active(self.name());
        let mut reading = GuestReading {
            state_locations: self.custody.local_state.state_location().into_iter().collect(),
            new_name: Some(libvirt_name(self.name())).filter(|name| is_active && name != self.name()),
            ..GuestReading::default()
        };
        if is_responsible {
            reading.not_saved_reason = sync_error;
        } else {
            reading.start_obstacle = sync_error;
        }

        let saved = stored.as_ref().ok().and_then(Option::as_ref);
        let definition = match &stored {
            Ok(_) => self.custody.next_definition(saved.map(|saved| &saved.state)),
            Err(error) => Err(error.clone()),
        };
        let is_location_unknown =
            self.custody.uses_libvirt_definition() && reading.state_locations.is_empty();
        let mut lacks_storage = false;
        match definition {
            // An earlier part of the workload may mount the definition file or the state.
            Err(_) if self.custody.guest.gets_disks_later && !is_location_unknown => {
                reading.start_obstacle = None
            }
            Err(error) => {
                if is_location_unknown && self.machine.schedule.postpone_for_state_location(Instant::now()) {
                    return;
                }
                lacks_storage = self.custody.uses_libvirt_definition();
                reading.start_obstacle = Some(error);
            }
            Ok(guest) => {
                let role = HostRole { is_active, is_responsible };
                lacks_storage = self.check_start(&guest, saved, role, &mut reading);
                if is_active && self.lacks_shared_state_folder(&guest, saved) {
                    let reason = "it has no image file next to which its state could be stored. Set `state` in its `libvirt` table to a shared directory";
                    reading.not_saved_reason = Some(reason.to_owned());
                }
            }
        }
        // This takes precedence, because the checks above may have looked at outdated disks.
        if let Some(obstacle) = &lock(&self.keeper.cluster_view).missed_restore_obstacle {
            reading.start_obstacle = Some(obstacle.clone());
            reading.is_disk_locked_elsewhere = false;
        }
        let difference = self.difference_from_xml_file();
        if is_active {
            reading.difference_from_xml = difference;
        }

        let guest_count = lock(&self.keeper.guests).len();
        self.machine.schedule.on_report(&reading, guest_count, Instant::now());
        self.keeper.with_guest(self.name(), |entry| {
            entry.reading = Some(reading);
            entry.lacks_storage = lacks_storage;
            if let Some(saved) = saved {
                entry.vouched_disks.clone_from(&saved.state.vouched_shared_disks);
            }
            entry.holds_claim = is_responsible;
        });
        self.keeper.publish_reading(self.name());
    }

    /// Adds to `reading` what a start from the definition `guest` would need, and the most important
    /// obstacle. Returns whether this host lacks a writable disk.
    fn check_start(
        &mut self,
        guest: &GuestDefinition,
        saved: Option<&SavedGuestState>,
        role: HostRole,
        reading: &mut GuestReading,
    ) -> bool {
        let custody = &self.custody;
        let state = saved.map(|saved| &saved.state);
        if !guest.has_huge_pages {
            let running_bytes = self.machine.running_definition().map_or(0, |running| running.memory_bytes);
            reading.memory_bytes = guest.memory_bytes.max(running_bytes);
        }

        let obstacle = custody.host.start_obstacle(self.name(), guest, custody.guest.gets_disks_later);
        let lacks_storage = obstacle.as_ref().is_some_and(|obstacle| obstacle.is_writable_disk);
        let is_stopped_everywhere = !role.is_active
            && !lock(&self.keeper.cluster_view).active_elsewhere.contains(&custody.guest.workload);

        let mut definition_for_trial = None;
        let mut warning = None;
        if !role.is_responsible && obstacle.is_none() {
            let vouched_disks = state.map(|state| state.vouched_shared_disks.clone()).unwrap_or_default();
            definition_for_trial = Some(guest);
            warning = custody
                .host
                .missing_device_warning(self.name(), &vouched_disks)
                .or_else(|| custody.uefi_variables_warning(guest))
                .or_else(|| lock(&self.keeper.dead_links).warning_for(guest));
        }
        let trial_failure =
            self.trial.start_failure(definition_for_trial, warning, &custody.guest.workload, &self.keeper);
        reading.missing_medium =
            custody.host.describe_missing_medium(self.name(), guest, self.machine.running_definition());

        let certain_obstacle = custody
            .conflict_with_other_guest(guest)
            .or(obstacle.map(|obstacle| obstacle.reason))
            .or_else(|| self.mismatch_with_state(guest, saved?, role));
        let lock_conflict = self.pending_lock_conflict(guest);
        reading.is_disk_locked_elsewhere = lock_conflict.is_some();
        reading.start_obstacle = certain_obstacle
            .or(lock_conflict)
            .or(reading.start_obstacle.take())
            .or_else(|| self.outdated_definition_warning(guest, state, role, is_stopped_everywhere))
            .or(trial_failure);
        lacks_storage
    }

    /// Compares this host's disks, devices and folders with what the saved state expects.
    fn mismatch_with_state(
        &self,
        guest: &GuestDefinition,
        saved: &SavedGuestState,
        role: HostRole,
    ) -> Option<String> {
        if role.is_active {
            return None;
        }
        let mismatch = self
            .custody
            .disk_mismatch(guest, saved)
            .or_else(|| self.custody.passthrough_mismatch(guest, &saved.state));
        if mismatch.is_some() || role.is_responsible {
            return mismatch;
        }
        saved.state.nvram_path_problem(guest, &saved.folder)
    }

    /// Returns a message if the definition may refer to outdated disk images.
    fn outdated_definition_warning(
        &self,
        guest: &GuestDefinition,
        state: Option<&GuestState>,
        role: HostRole,
        is_stopped_everywhere: bool,
    ) -> Option<String> {
        if is_stopped_everywhere {
            self.custody.staleness_reason(guest, state)
        } else if role.is_active {
            None
        } else {
            // The host that runs the guest saves each snapshot within moments, so only block jobs matter.
            self.custody.block_job_warning(guest, state?)
        }
    }

    /// Returns a message if a locked image has prevented a start and is still locked, while the guest should
    /// be started.
    fn pending_lock_conflict(&self, guest: &GuestDefinition) -> Option<String> {
        let workload = &self.custody.guest.workload;
        let cluster = lock(&self.keeper.cluster_view);
        let should_start = !cluster.running.contains(workload) && !cluster.stopped.contains(workload);
        drop(cluster);
        if self.machine.schedule.awaits_lock() && should_start {
            self.custody.host.image_lock_conflict(guest)
        } else {
            None
        }
    }

    /// Whether the other hosts need the guest's state, but it is only saved on this host's local disk.
    fn lacks_shared_state_folder(&self, guest: &GuestDefinition, saved: Option<&SavedGuestState>) -> bool {
        let is_unshared =
            saved.is_some_and(|saved| saved.folder == self.custody.local_state.unshared_state_folder());
        is_unshared
            && (self.custody.uses_libvirt_definition() || guest.has_uefi || guest.tpm_folder.is_some())
    }

    fn difference_from_xml_file(&self) -> Option<String> {
        let running = self.machine.running_definition()?;
        let file = self.custody.read_xml_file().ok()??;
        let path = self.custody.guest.xml.as_ref()?;
        let differences = running.differences(&file.definition);
        if differences.is_empty() {
            return None;
        }
        Some(format!(
            "{}. Update {} on every host, or run `palisade guest add {}` to use libvirt's definition instead",
            differences.join(", "),
            path.display(),
            self.name()
        ))
    }
}
