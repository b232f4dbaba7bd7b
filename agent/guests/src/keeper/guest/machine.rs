//! Decides what the keeper does for one guest. This module reads no clock and no file, and calls no program.
//!
//! The keeper works on one *task* at a time: either a request from the agent, or a *sync*, which brings the
//! saved state and this host's libvirt into agreement. A task is a sequence of [`KeeperStep`]s. The guest's
//! thread carries them out in order until one fails, and reports each [`StepOutcome`], which may add further
//! steps. The keeper can be killed between any two steps, which `simulation.rs` tests.
//!
//! Only the host that holds the *claim* on the saved state may write to it. A host takes the claim only for a
//! guest that the agent starts or runs there, so a guest that was started by hand never overwrites the state.

mod schedule;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use palisade_client::guests::GuestStep;
use palisade_libvirt::definition::GuestDefinition;

use self::schedule::PollSchedule;
pub(super) use self::schedule::{PollResult, should_adopt_location};
use crate::libvirt::FileSetStamp;

/// How long the other hosts may take to notice that a device has grown.
const SIZE_PROPAGATION_TIME: Duration = Duration::from_secs(8);
/// Starts that are closer together than this form a burst, during which full saves are deferred so that they
/// do not slow libvirt down. The gap is longer than one start takes on a busy host.
const START_BURST_GAP: Duration = Duration::from_secs(3);
/// The longest time for which the first full save after a start is deferred.
const MAX_SAVE_DEFERRAL: Duration = Duration::from_secs(30);

/// One action of the keeper. The steps that need the saved state use the copy that the task has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeeperStep {
    /// Read the saved state, and answer with [`StepOutcome::Access`].
    ReadState,
    /// Answer with [`StepOutcome::Activity`].
    ReadActivity,
    /// Answer with [`StepOutcome::QemuPid`].
    ReadQemuPid,
    /// Answer with [`StepOutcome::Claim`].
    ReadClaim,
    /// Ask whether the agent runs the guest on this host, and answer with [`StepOutcome::AgentAnswer`].
    AskAgent(AgentQuestion),
    /// Answer with [`StepOutcome::WritableState`], unless there is no state that this host can write.
    InspectState,
    /// Answer with [`StepOutcome::FirmwareStamps`].
    StampFirmwareFiles,
    /// Answer with [`StepOutcome::SaveUrgency`].
    ReadSaveUrgency,
    /// Answer with [`StepOutcome::DiskLocked`] if another host has locked one of the guest's images.
    CheckDiskLocks,
    /// Fail if one of the guest's writable disks is unreadable.
    CheckDisksReadable,

    /// Record the guest's UUID on the local disk.
    RecordIdentity,
    /// Remove this host's definition of a stopped guest whose state another host has claimed.
    UndefineOutdated,
    /// Take the claim for the guest that runs here.
    ClaimRunning,
    /// Write the state again, with the cluster's current key.
    Reseal,
    /// Save the UEFI variables and the TPM, which have these stamps. Answer with
    /// [`StepOutcome::FirmwareSaved`].
    SaveFirmwareFiles(FileSetStamp),
    /// Answer with [`StepOutcome::DeviceSizesSaved`].
    SaveDeviceSizes,
    /// Make a *full save* of the guest's definition, firmware files and snapshot list, and answer with
    /// [`StepOutcome::Saved`].
    SaveAll,
    /// Record that a guest is starting on this host, and answer with [`StepOutcome::StartRegistered`].
    RegisterStart,
    /// Install the saved state in libvirt and take the claim, unless the deadline has passed.
    PrepareStart { deadline: Instant },
    /// Save everything, and remove the snapshots from libvirt's list.
    PrepareMigration,
    /// Fail a start with this message because a disk is locked. The lock is reported first, so that the agent
    /// does not count the attempt as a failed start.
    RefuseLockedStart(String),
    /// Fail a migration, because the other hosts may not have seen the new size of a device yet.
    RefuseMigrationAfterGrowth,
}

/// Why the keeper asks whether the agent runs the guest on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AgentQuestion {
    /// The guest was migrated away, and has a new process here.
    HasReturned,
    /// The guest has a process here, but this host does not hold the claim.
    MayClaim,
}

/// What a step has found or achieved.
#[derive(Debug)]
pub(super) enum StepOutcome {
    /// The step has succeeded, and there is nothing to report.
    Done,
    Access(StateAccess),
    /// Whether the guest has a QEMU process on this host.
    Activity {
        is_active: bool,
    },
    QemuPid(Option<u32>),
    Claim {
        is_held: bool,
    },
    AgentAnswer {
        question: AgentQuestion,
        runs_here: bool,
    },
    WritableState {
        has_current_seal: bool,
    },
    FirmwareStamps(FileSetStamp),
    /// `last_start` is the last time that any guest on this host was prepared for a start.
    SaveUrgency {
        last_start: Option<Instant>,
        has_snapshots: bool,
    },
    DiskLocked(String),
    FirmwareSaved(FileSetStamp),
    DeviceSizesSaved {
        has_grown: bool,
    },
    /// libvirt's files had these `stamps` just before the save. `running` is the live definition, if any.
    Saved {
        stamps: FileSetStamp,
        running: Option<Box<GuestDefinition>>,
    },
    /// A start was registered at the time `at`. `previous` is the time of the preceding start on this host.
    StartRegistered {
        at: Instant,
        previous: Option<Instant>,
    },
}

/// Whether this host may write the saved state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StateAccess {
    Claimed,
    /// There is no state, or this host does not hold the claim on it.
    NotClaimed,
    /// The state is on a DRBD volume for which this host is not primary.
    ReadOnly,
}

/// Whether the failure of a step is also a failure of its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureSeverity {
    Fatal,
    Harmless,
}

/// Where the definition that a guest starts from is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DefinitionSource {
    Libvirt,
    /// The file that the guest's setting `xml` names.
    XmlFile,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Task {
    Sync,
    PrepareStart,
    SaveState,
    PrepareMigration(DefinitionSource),
}

/// A live migration away from this host. Full saves are suspended meanwhile, because they would register the
/// snapshots with libvirt again, and libvirt refuses to migrate a guest that has snapshots.
#[derive(Clone, Copy)]
struct OutgoingMigration {
    /// The process that is being migrated, or `None` if it had already exited.
    pid: Option<u32>,
}

/// A start after which the guest has not been fully saved yet.
#[derive(Clone, Copy)]
struct UnsavedStart {
    prepared_at: Instant,
    /// Whether another start was prepared shortly before this one.
    follows_other_start: bool,
}

/// What the keeper remembers about one guest. None of it survives a restart of the keeper.
pub(super) struct GuestMachine {
    pub(super) schedule: PollSchedule,
    task: Task,
    /// The remaining steps of the task.
    steps: VecDeque<KeeperStep>,
    /// Whether the guest had a process here when the current sync began.
    is_active: bool,
    /// The stamps of libvirt's files at the last full save. `None` forces a save.
    saved_stamps: Option<FileSetStamp>,
    saved_firmware_stamps: FileSetStamp,
    /// The live definition at the last full save.
    running: Option<Box<GuestDefinition>>,
    migration: Option<OutgoingMigration>,
    unsaved_start: Option<UnsavedStart>,
    device_grown_at: Option<Instant>,
}

// Events and tasks.
impl GuestMachine {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            schedule: PollSchedule::new(now),
            task: Task::Sync,
            steps: VecDeque::new(),
            is_active: false,
            saved_stamps: None,
            saved_firmware_stamps: FileSetStamp::new(),
            running: None,
            migration: None,
            unsaved_start: None,
            device_grown_at: None,
        }
    }

    pub(super) fn running_definition(&self) -> Option<&GuestDefinition> {
        self.running.as_deref()
    }

    /// Forces a save of the firmware files. Their stamps are not enough, because two writes within one tick
    /// of the kernel's clock leave the same modification time.
    pub(super) fn on_file_change(&mut self) {
        self.saved_firmware_stamps.clear();
    }

    /// Forces a full save, because the guest's settings may affect what is saved, and where.
    pub(super) fn on_settings_change(&mut self) {
        self.saved_stamps = None;
    }

    /// Begins a sync. The caller has just read the saved state.
    pub(super) fn begin_sync(&mut self) {
        self.task = Task::Sync;
        self.steps = [KeeperStep::RecordIdentity, KeeperStep::ReadActivity].into();
        if self.migration.is_some() {
            self.steps.push_back(KeeperStep::ReadQemuPid);
        }
        self.steps.push_back(KeeperStep::ReadClaim);
    }

    /// Begins a request, for which the agent waits until `deadline`. Any request ends an earlier migration.
    pub(super) fn begin_request(&mut self, request: GuestStep, source: DefinitionSource, deadline: Instant) {
        self.migration = None;
        self.saved_stamps = None;
        self.task = match request {
            GuestStep::PrepareStart => Task::PrepareStart,
            GuestStep::SaveState => Task::SaveState,
            GuestStep::PrepareMigration => Task::PrepareMigration(source),
        };
        self.steps = if self.task == Task::PrepareStart {
            [KeeperStep::CheckDiskLocks, KeeperStep::RegisterStart, KeeperStep::PrepareStart { deadline }]
                .into()
        } else {
            [KeeperStep::ReadState].into()
        };
    }

    /// Returns `None` when the task has ended.
    pub(super) fn next_step(&mut self) -> Option<KeeperStep> {
        self.steps.pop_front()
    }

    pub(super) fn on_step_outcome(&mut self, outcome: StepOutcome, now: Instant) {
        match outcome {
            StepOutcome::Done => {}
            StepOutcome::Access(access) => self.plan_request(access),
            StepOutcome::Activity { is_active } => self.is_active = is_active,
            StepOutcome::QemuPid(pid) => self.on_qemu_pid(pid),
            StepOutcome::Claim { is_held: true } => self.continue_with([KeeperStep::InspectState]),
            StepOutcome::Claim { is_held: false } => self.on_claim_missing(),
            StepOutcome::AgentAnswer { question, runs_here } => self.on_agent_answer(question, runs_here),
            StepOutcome::WritableState { has_current_seal } => self.plan_quick_saves(has_current_seal),
            StepOutcome::FirmwareStamps(stamps) => {
                if stamps != self.saved_firmware_stamps {
                    self.continue_with([KeeperStep::SaveFirmwareFiles(stamps)]);
                }
            }
            StepOutcome::SaveUrgency { last_start, has_snapshots } => {
                self.plan_full_save(last_start, has_snapshots, now)
            }
            StepOutcome::DiskLocked(reason) => {
                self.schedule.on_start_locked(now);
                self.steps = [KeeperStep::RefuseLockedStart(reason)].into();
            }
            StepOutcome::FirmwareSaved(stamps) => self.saved_firmware_stamps = stamps,
            StepOutcome::DeviceSizesSaved { has_grown } => self.on_device_sizes_saved(has_grown, now),
            StepOutcome::Saved { stamps, running } => {
                self.saved_stamps = Some(stamps);
                self.running = running;
                self.unsaved_start = None;
                self.schedule.request_report(now);
            }
            StepOutcome::StartRegistered { at, previous } => {
                let follows_other_start =
                    previous.is_some_and(|previous| now.duration_since(previous) < START_BURST_GAP);
                self.unsaved_start = Some(UnsavedStart { prepared_at: at, follows_other_start });
            }
        }
    }

    /// Ends the task, because `step` has failed.
    pub(super) fn on_step_failure(&mut self, step: &KeeperStep, now: Instant) -> FailureSeverity {
        self.steps.clear();
        if matches!(step, KeeperStep::PrepareStart { .. }) {
            self.unsaved_start = None;
            self.schedule.request_report(now);
        }
        // A guest that starts from a file can migrate without a saved state.
        if *step == KeeperStep::ClaimRunning && self.task == Task::PrepareMigration(DefinitionSource::XmlFile)
        {
            FailureSeverity::Harmless
        } else {
            FailureSeverity::Fatal
        }
    }

    /// Whether the first full save after a start is still outstanding.
    fn is_save_deferred(&self) -> bool {
        self.unsaved_start.is_some()
    }

    /// Inserts `steps` before the remaining steps of the task.
    fn continue_with<const N: usize>(&mut self, steps: [KeeperStep; N]) {
        for step in steps.into_iter().rev() {
            self.steps.push_front(step);
        }
    }
}

// Deciding whether this host may save the guest.
impl GuestMachine {
    fn plan_request(&mut self, access: StateAccess) {
        let is_migration = matches!(self.task, Task::PrepareMigration(_));
        if is_migration && access != StateAccess::ReadOnly {
            // The agent only migrates a guest that it runs, so there is no need to ask before claiming.
            if access == StateAccess::NotClaimed {
                self.steps.push_back(KeeperStep::ClaimRunning);
            }
            // Save the current device sizes first. The destination compares them with the sizes that it sees,
            // and refuses the guest if it has not yet rescanned a device that has grown.
            self.steps.extend([
                KeeperStep::ReadQemuPid,
                KeeperStep::CheckDisksReadable,
                KeeperStep::SaveDeviceSizes,
            ]);
        } else if access == StateAccess::Claimed {
            self.steps.push_back(KeeperStep::SaveAll);
        }
    }

    fn on_qemu_pid(&mut self, pid: Option<u32>) {
        match self.migration {
            // A sync reads the PID only during a migration. No migration is recorded, so this PID was read
            // for the request that begins one.
            None => self.migration = Some(OutgoingMigration { pid }),
            // A different PID means that the guest may have migrated back, before this host saw the
            // destination take the claim.
            Some(migration) if pid.is_some() && pid != migration.pid => {
                self.continue_with([KeeperStep::AskAgent(AgentQuestion::HasReturned)]);
            }
            Some(_) => {}
        }
    }

    fn on_claim_missing(&mut self) {
        self.running = None;
        self.saved_stamps = None;
        self.unsaved_start = None;
        if !self.is_active {
            self.migration = None;
        }
        // The source of a migration must not take the claim back from the destination.
        if self.is_active && self.migration.is_none() {
            self.continue_with([KeeperStep::AskAgent(AgentQuestion::MayClaim)]);
        } else {
            self.continue_with([KeeperStep::UndefineOutdated]);
        }
    }

    fn on_agent_answer(&mut self, question: AgentQuestion, runs_here: bool) {
        match question {
            AgentQuestion::HasReturned if runs_here => self.migration = None,
            AgentQuestion::HasReturned => {}
            AgentQuestion::MayClaim if runs_here => {
                self.continue_with([KeeperStep::ClaimRunning, KeeperStep::InspectState])
            }
            AgentQuestion::MayClaim => self.continue_with([KeeperStep::UndefineOutdated]),
        }
    }
}

// Deciding what to save, and when.
impl GuestMachine {
    /// Plans the saves that need no call to libvirt.
    fn plan_quick_saves(&mut self, has_current_seal: bool) {
        if self.migration.is_some() {
            if self.is_active {
                self.steps.push_back(KeeperStep::StampFirmwareFiles);
            }
            return;
        }
        if !has_current_seal {
            self.steps.push_back(KeeperStep::Reseal);
        }
        self.steps.extend([
            KeeperStep::StampFirmwareFiles,
            KeeperStep::SaveDeviceSizes,
            KeeperStep::ReadSaveUrgency,
        ]);
    }

    fn plan_full_save(&mut self, last_start: Option<Instant>, has_snapshots: bool, now: Instant) {
        if let Some(start) = self.unsaved_start {
            let is_in_burst = last_start.is_some_and(|last_start| {
                let involves_other_start = start.follows_other_start || last_start != start.prepared_at;
                involves_other_start && now.duration_since(last_start) < START_BURST_GAP
            });
            // A guest with snapshots does not wait, because only the full save registers them with libvirt.
            let may_wait = !self.is_active || (is_in_burst && !has_snapshots);
            if may_wait && now.duration_since(start.prepared_at) < MAX_SAVE_DEFERRAL {
                return;
            }
        }
        if self.saved_stamps.as_ref() == Some(self.schedule.libvirt_stamps()) {
            return;
        }
        self.unsaved_start = None;
        // The firmware files are checked again, because the new definition may have added a TPM.
        self.steps.extend([KeeperStep::SaveAll, KeeperStep::StampFirmwareFiles]);
    }

    fn on_device_sizes_saved(&mut self, has_grown: bool, now: Instant) {
        if has_grown {
            self.device_grown_at = Some(now);
        }
        if matches!(self.task, Task::PrepareMigration(_)) {
            let has_just_grown = self
                .device_grown_at
                .is_some_and(|grown_at| now.duration_since(grown_at) < SIZE_PROPAGATION_TIME);
            self.steps.push_back(if has_just_grown {
                KeeperStep::RefuseMigrationAfterGrowth
            } else {
                KeeperStep::PrepareMigration
            });
        }
    }
}
