//! Carries out the steps that the [`GuestMachine`](super::machine::GuestMachine) has decided on.

use std::time::Instant;

use palisade_client::guests::GuestStartMethod;
use palisade_os::sync::lock;

use super::GuestThread;
use super::machine::{FailureSeverity, KeeperStep, StateAccess, StepOutcome};
use crate::custody::SavedGuestState;
use crate::keeper::cluster;
use crate::libvirt::{self, FileSetStamp, stamp_files};
use crate::state::seal::SealStatus;
use crate::state::{GuestState, is_standby_volume};

/// The data that the steps of one task share.
#[derive(Default)]
pub(super) struct TaskData {
    /// The saved state, as the task has last read or written it.
    pub(super) stored: Option<SavedGuestState>,
    pub(super) start_method: Option<GuestStartMethod>,
}

impl GuestThread {
    /// Runs the machine's current task to its end, or to the first step that fails.
    pub(super) fn run_task(&mut self, data: &mut TaskData) -> Result<(), String> {
        while let Some(step) = self.machine.next_step() {
            match self.run_step(&step, data) {
                Ok(outcome) => self.machine.on_step_outcome(outcome, Instant::now()),
                Err(error) => match self.machine.on_step_failure(&step, Instant::now()) {
                    FailureSeverity::Fatal => return Err(error),
                    FailureSeverity::Harmless => break,
                },
            }
        }
        Ok(())
    }

    fn run_step(&mut self, step: &KeeperStep, data: &mut TaskData) -> Result<StepOutcome, String> {
        let outcome = match (step, &mut data.stored) {
            (KeeperStep::ReadState, stored) => {
                *stored = self.custody.read_saved_state()?;
                StepOutcome::Access(self.state_access(stored.as_ref())?)
            }
            (KeeperStep::ReadActivity, _) => {
                StepOutcome::Activity { is_active: libvirt::is_active(self.name()) }
            }
            (KeeperStep::ReadQemuPid, _) => StepOutcome::QemuPid(libvirt::qemu_pid(self.name())),
            (KeeperStep::ReadClaim, stored) => {
                StepOutcome::Claim { is_held: self.custody.holds_claim(stored.as_ref())? }
            }
            (KeeperStep::AskAgent(question), _) => {
                let runs_here = cluster::is_running_locally(&self.keeper, &self.custody.guest.workload);
                StepOutcome::AgentAnswer { question: *question, runs_here }
            }
            // Changes to a stopped guest on a DRBD standby are saved before its next start on this host.
            (KeeperStep::InspectState, Some(saved)) if is_standby_volume(&saved.folder) => StepOutcome::Done,
            (KeeperStep::InspectState, Some(saved)) => {
                StepOutcome::WritableState { has_current_seal: saved.state.seal == SealStatus::CurrentKey }
            }
            (KeeperStep::StampFirmwareFiles, Some(saved)) => {
                StepOutcome::FirmwareStamps(self.stamp_firmware_files(&saved.state)?)
            }
            (KeeperStep::ReadSaveUrgency, Some(saved)) => StepOutcome::SaveUrgency {
                last_start: *lock(&self.keeper.last_start),
                has_snapshots: !saved.state.snapshots.is_empty(),
            },
            (KeeperStep::CheckDiskLocks, _) => {
                self.find_disk_lock()?.map_or(StepOutcome::Done, StepOutcome::DiskLocked)
            }
            (KeeperStep::CheckDisksReadable, _) => {
                match self.custody.host.find_unreadable_disk(self.name()) {
                    Some(reason) => return Err(reason),
                    None => StepOutcome::Done,
                }
            }

            (KeeperStep::RecordIdentity, Some(saved)) => {
                self.custody.record_identity(&saved.state)?;
                StepOutcome::Done
            }
            (KeeperStep::UndefineOutdated, Some(saved)) => {
                self.custody.undefine_outdated(&saved.state)?;
                StepOutcome::Done
            }
            (KeeperStep::ClaimRunning, stored) => {
                *stored = Some(self.custody.claim_running(stored.clone())?);
                StepOutcome::Done
            }
            (KeeperStep::Reseal, Some(saved)) => {
                self.custody.write_state(saved)?;
                StepOutcome::Done
            }
            (KeeperStep::SaveFirmwareFiles(stamps), Some(saved)) => {
                self.custody.save_firmware_files(saved)?;
                StepOutcome::FirmwareSaved(stamps.clone())
            }
            (KeeperStep::SaveDeviceSizes, Some(saved)) => {
                StepOutcome::DeviceSizesSaved { has_grown: self.custody.save_device_sizes(saved)? }
            }
            (KeeperStep::SaveAll, Some(saved)) => {
                let stamps = self.stamp_libvirt_files();
                StepOutcome::Saved { stamps, running: self.custody.save(saved)?.map(Box::new) }
            }
            (KeeperStep::RegisterStart, _) => {
                let at = Instant::now();
                StepOutcome::StartRegistered { at, previous: lock(&self.keeper.last_start).replace(at) }
            }
            (KeeperStep::PrepareStart { deadline }, _) => {
                data.start_method = Some(self.custody.prepare_start(*deadline)?);
                StepOutcome::Done
            }
            (KeeperStep::PrepareMigration, Some(saved)) => {
                self.custody.prepare_migration(saved)?;
                StepOutcome::Done
            }
            (KeeperStep::RefuseLockedStart(reason), _) => {
                self.publish_disk_lock(reason);
                return Err(reason.clone());
            }
            (KeeperStep::RefuseMigrationAfterGrowth, _) => {
                return Err("a disk of the VM has just grown, and the other hosts have not checked its size yet. Try again in a few seconds".to_owned());
            }
            // A step that works on the saved state has nothing to do for a guest without one.
            (_, None) => StepOutcome::Done,
        };
        Ok(outcome)
    }

    fn state_access(&self, stored: Option<&SavedGuestState>) -> Result<StateAccess, String> {
        Ok(match stored {
            Some(saved) if is_standby_volume(&saved.folder) => StateAccess::ReadOnly,
            Some(saved) if self.custody.local_state.holds_claim(&saved.state)? => StateAccess::Claimed,
            Some(_) | None => StateAccess::NotClaimed,
        })
    }

    /// Stamps the files with the guest's UEFI variables and TPM, and watches them for changes.
    fn stamp_firmware_files(&self, state: &GuestState) -> Result<FileSetStamp, String> {
        let guest = state.definition()?;
        if let Some(path) = libvirt::nvram_file(&guest)
            && let Some(folder) = path.parent()
            && let Some(file_name) = path.file_name().and_then(|name| name.to_str())
        {
            self.keeper.watches.add(self.name(), folder, Some(file_name));
        }
        if let Some(folder) = libvirt::tpm_folder(&guest) {
            self.keeper.watches.add(self.name(), &folder, None);
        }
        Ok(stamp_files(GuestState::firmware_paths(&guest)?))
    }

    /// Returns a message if another host has locked an image that the guest would start from.
    fn find_disk_lock(&mut self) -> Result<Option<String>, String> {
        let stored = self.custody.read_saved_state()?;
        let Ok(guest) = self.custody.next_definition(stored.as_ref().map(|saved| &saved.state)) else {
            return Ok(None);
        };
        let conflict = self.custody.host.image_lock_conflict(&guest);
        // If libvirt still lists a process here, the lock belongs to that process, which has just been
        // killed.
        if conflict.is_some() && libvirt::is_active(self.name()) {
            return Ok(None);
        }
        Ok(conflict)
    }

    fn publish_disk_lock(&self, reason: &str) {
        self.keeper.with_guest(self.name(), |entry| {
            let reading = entry.reading.get_or_insert_default();
            reading.start_obstacle = Some(reason.to_owned());
            reading.is_disk_locked_elsewhere = true;
        });
        self.keeper.publish_reading(self.name());
    }
}
