//! Drives a real [`GuestMachine`] as the guest's thread does, one step in each turn, and checks each step.

use std::time::Instant;

use palisade_client::guests::GuestStep;
use palisade_core::guest::GuestReading;

use super::super::tests::stamps;
use super::super::{
    DefinitionSource, FailureSeverity, GuestMachine, KeeperStep, PollResult, StateAccess, StepOutcome,
};
use super::agent::AgentPhase;
use super::{FakeHost, FakeState, GuestVersions, InvariantResult, SimulatedCluster, ensure};
use crate::libvirt::FileSetStamp;

#[derive(Clone, Copy)]
enum FakeTask {
    Sync { began_at: Instant },
    Request(GuestStep),
}

/// One process of `palisade keep-guests`.
pub(super) struct FakeKeeper {
    machine: GuestMachine,
    task: Option<FakeTask>,
    /// The copy of the saved state that the task has read.
    loaded: FakeState,
    next_poll: Instant,
    last_start: Option<Instant>,
    /// The QEMU process that this keeper has prepared for a migration, until the agent's next request.
    migrating_pid: Option<u32>,
    /// The stamps of libvirt's files at the last poll.
    polled_stamps: FileSetStamp,
    pub(super) has_file_event: bool,
    pub(super) has_pending_notification: bool,
}

impl FakeKeeper {
    fn new(state: FakeState, now: Instant) -> Self {
        Self {
            machine: GuestMachine::new(now),
            task: None,
            loaded: state,
            next_poll: now,
            last_start: None,
            migrating_pid: None,
            polled_stamps: FileSetStamp::new(),
            has_file_event: false,
            has_pending_notification: false,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.task.is_none()
    }
}

impl FakeHost {
    fn libvirt_stamps(&self) -> FileSetStamp {
        stamps(self.guest.map(|guest| guest.definition).into_iter().chain(self.qemu_pid))
    }
}

impl SimulatedCluster {
    pub(super) fn run_keeper(&mut self, host: usize) -> InvariantResult {
        if self.hosts[host].stalled_until.is_some_and(|until| self.now < until) {
            return Ok(());
        }
        let mut keeper =
            self.hosts[host].keeper.take().unwrap_or_else(|| FakeKeeper::new(self.state, self.now));
        match keeper.task {
            Some(task) => self.advance_task(host, &mut keeper, task)?,
            None => self.begin_task(host, &mut keeper),
        }
        self.hosts[host].keeper = Some(keeper);
        Ok(())
    }

    fn begin_task(&mut self, host: usize, keeper: &mut FakeKeeper) {
        if std::mem::take(&mut keeper.has_file_event) {
            keeper.machine.on_file_change();
            keeper.next_poll = self.now;
        }
        if let Some(request) = self.agent.request_for(host) {
            keeper.migrating_pid = None;
            keeper.machine.begin_request(request, DefinitionSource::Libvirt, self.now);
            keeper.task = Some(FakeTask::Request(request));
        } else if self.now >= keeper.next_poll {
            let stamps = self.hosts[host].libvirt_stamps();
            keeper.has_pending_notification |= stamps != keeper.polled_stamps;
            keeper.polled_stamps.clone_from(&stamps);
            keeper.machine.schedule.begin_poll(stamps, self.now);
            keeper.loaded = self.state;
            keeper.machine.begin_sync();
            keeper.task = Some(FakeTask::Sync { began_at: self.now });
        }
    }

    fn advance_task(&mut self, host: usize, keeper: &mut FakeKeeper, task: FakeTask) -> InvariantResult {
        let Some(step) = keeper.machine.next_step() else { return self.end_task(host, keeper, task, true) };
        self.check_step(host, keeper, &step)?;

        let before = self.state;
        let outcome = if self.rarely(60) { None } else { self.run_step(host, keeper, &step) };
        if self.state != before {
            self.events.push(format!("host {host}: {step:?} writes {:?}", self.state));
        }
        let has_regressed = self.state.versions.definition < before.versions.definition
            || self.state.versions.firmware < before.versions.firmware;
        ensure(!has_regressed, "the saved state was replaced with an older one")?;

        match outcome {
            Some(outcome) => {
                keeper.machine.on_step_outcome(outcome, self.now);
                Ok(())
            }
            None => {
                self.events.push(format!("host {host}: {step:?} fails"));
                let severity = keeper.machine.on_step_failure(&step, self.now);
                self.end_task(host, keeper, task, severity == FailureSeverity::Harmless)
            }
        }
    }

    /// Checks that the machine was entitled to choose `step`.
    fn check_step(&self, host: usize, keeper: &FakeKeeper, step: &KeeperStep) -> InvariantResult {
        let local = &self.hosts[host];
        let has_loaded_own_claim = local.claim_token == Some(keeper.loaded.claim_token);
        let is_migrating = keeper.migrating_pid.is_some() && keeper.migrating_pid == local.qemu_pid;
        let is_write = matches!(
            step,
            KeeperStep::Reseal
                | KeeperStep::SaveFirmwareFiles(_)
                | KeeperStep::SaveDeviceSizes
                | KeeperStep::SaveAll
                | KeeperStep::PrepareMigration
        );
        if is_write {
            ensure(has_loaded_own_claim, "a host saves without the claim")?;
        }
        if *step == KeeperStep::SaveAll {
            ensure(!is_migrating, "a save registers the snapshots again during a migration")?;
        }
        if *step == KeeperStep::ClaimRunning {
            ensure(!local.is_started_by_hand, "a guest that was started by hand gets the claim")?;
            ensure(!is_migrating, "the source of a migration takes the claim back")?;
        }
        if *step == KeeperStep::UndefineOutdated {
            ensure(!has_loaded_own_claim, "the host with the claim undefines the guest")?;
        }
        Ok(())
    }

    /// Carries out `step` on the simulated cluster. Returns `None` if the step fails.
    fn run_step(&mut self, host: usize, keeper: &mut FakeKeeper, step: &KeeperStep) -> Option<StepOutcome> {
        let FakeHost { guest, qemu_pid, claim_token, .. } = self.hosts[host];
        let local_versions = guest.unwrap_or(keeper.loaded.versions);
        Some(match step {
            KeeperStep::ReadState => {
                keeper.loaded = self.state;
                StepOutcome::Access(if self.holds_claim(host) {
                    StateAccess::Claimed
                } else {
                    StateAccess::NotClaimed
                })
            }
            KeeperStep::ReadActivity => StepOutcome::Activity { is_active: qemu_pid.is_some() },
            KeeperStep::ReadQemuPid => StepOutcome::QemuPid(qemu_pid),
            KeeperStep::ReadClaim => {
                StepOutcome::Claim { is_held: claim_token == Some(keeper.loaded.claim_token) }
            }
            KeeperStep::AskAgent(question) => {
                StepOutcome::AgentAnswer { question: *question, runs_here: self.agent.is_accepted_on(host) }
            }
            KeeperStep::InspectState => {
                StepOutcome::WritableState { has_current_seal: keeper.loaded.has_current_seal }
            }
            KeeperStep::StampFirmwareFiles => StepOutcome::FirmwareStamps(stamps([local_versions.firmware])),
            KeeperStep::ReadSaveUrgency => {
                StepOutcome::SaveUrgency { last_start: keeper.last_start, has_snapshots: false }
            }
            KeeperStep::CheckDiskLocks if self.rarely(10) => StepOutcome::DiskLocked(String::new()),
            KeeperStep::CheckDiskLocks | KeeperStep::CheckDisksReadable | KeeperStep::RecordIdentity => {
                StepOutcome::Done
            }

            KeeperStep::UndefineOutdated => {
                if qemu_pid.is_none() && guest.is_some() {
                    self.events.push(format!("host {host}: the guest is undefined"));
                    self.hosts[host].guest = None;
                }
                StepOutcome::Done
            }
            KeeperStep::ClaimRunning => {
                qemu_pid?;
                self.claim(host, keeper, local_versions)?;
                StepOutcome::Done
            }
            KeeperStep::Reseal => {
                self.write_state(keeper, keeper.loaded.versions)?;
                StepOutcome::Done
            }
            KeeperStep::SaveFirmwareFiles(stamps) => {
                self.save_if_changed(
                    keeper,
                    GuestVersions { firmware: local_versions.firmware, ..keeper.loaded.versions },
                )?;
                StepOutcome::FirmwareSaved(stamps.clone())
            }
            KeeperStep::SaveDeviceSizes => StepOutcome::DeviceSizesSaved { has_grown: self.rarely(200) },
            KeeperStep::SaveAll => {
                self.save_if_changed(keeper, local_versions)?;
                StepOutcome::Saved { stamps: self.hosts[host].libvirt_stamps(), running: None }
            }
            KeeperStep::RegisterStart => {
                StepOutcome::StartRegistered { at: self.now, previous: keeper.last_start.replace(self.now) }
            }
            KeeperStep::PrepareStart { .. } => {
                let versions = if self.holds_claim(host) { local_versions } else { self.state.versions };
                self.hosts[host].guest = Some(versions);
                self.claim(host, keeper, versions)?;
                StepOutcome::Done
            }
            KeeperStep::PrepareMigration => {
                self.save_if_changed(keeper, local_versions)?;
                keeper.migrating_pid = qemu_pid;
                StepOutcome::Done
            }
            KeeperStep::RefuseLockedStart(_) | KeeperStep::RefuseMigrationAfterGrowth => return None,
        })
    }

    /// Takes the claim, which permits a host to save the guest. This takes two writes, to the shared state
    /// and to the host, and may be interrupted between them.
    fn claim(&mut self, host: usize, keeper: &mut FakeKeeper, versions: GuestVersions) -> Option<()> {
        self.state = FakeState { claim_token: self.next_number(), versions, has_current_seal: true };
        if self.rarely(15) {
            return None;
        }
        self.hosts[host].claim_token = Some(self.state.claim_token);
        keeper.loaded = self.state;
        Some(())
    }

    fn save_if_changed(&mut self, keeper: &mut FakeKeeper, versions: GuestVersions) -> Option<()> {
        if versions == keeper.loaded.versions { Some(()) } else { self.write_state(keeper, versions) }
    }

    /// Like the real write, this fails if the claim has changed since the task read the state.
    fn write_state(&mut self, keeper: &mut FakeKeeper, versions: GuestVersions) -> Option<()> {
        if self.state.claim_token != keeper.loaded.claim_token {
            return None;
        }
        self.state = FakeState { versions, has_current_seal: true, ..keeper.loaded };
        keeper.loaded = self.state;
        Some(())
    }

    fn end_task(
        &mut self,
        host: usize,
        keeper: &mut FakeKeeper,
        task: FakeTask,
        has_succeeded: bool,
    ) -> InvariantResult {
        keeper.task = None;
        match task {
            FakeTask::Sync { began_at } => {
                let result = PollResult {
                    has_sync_failed: !has_succeeded,
                    holds_claim: self.hosts[host].claim_token == Some(keeper.loaded.claim_token),
                    is_active: self.hosts[host].qemu_pid.is_some(),
                };
                let updates = keeper.machine.end_poll(result, began_at, self.now);
                keeper.has_pending_notification &= !updates.should_notify;
                if updates.should_report {
                    keeper.machine.schedule.on_report(&GuestReading::default(), 1, self.now);
                }
                keeper.next_poll = keeper.machine.next_poll(result, keeper.last_start, self.now);
            }
            FakeTask::Request(request) => {
                let is_leaving =
                    request == GuestStep::PrepareMigration || self.agent == AgentPhase::Stopping(host);
                if has_succeeded && is_leaving && self.holds_claim(host) {
                    let is_saved = self.hosts[host].guest == Some(self.state.versions);
                    ensure(is_saved, "the agent is told that an unsaved guest was saved")?;
                }
                keeper.next_poll = self.now;
                self.on_keeper_answer(has_succeeded);
            }
        }
        Ok(())
    }
}
