//! Tracks the virtual machines (*guests*) that this host may run: whether each could start here, how much
//! memory is left for them, and why one is paused.
//!
//! The *driver*, which controls the guests through libvirt, regularly sends a *reading* for each guest, which
//! says how much memory the guest needs, and whether anything would prevent its start, such as a missing
//! disk.
//!
//! A guest starts only if this host has room for the guest's entire memory. Otherwise, the kernel could run
//! out of memory later, and kill an arbitrary guest.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId, WorkloadSet};
use serde::{Deserialize, Serialize};

use super::WorkloadPhase;
use super::desired_state::DesiredRunState;
use super::lost_storage::GuestStorageLoss;
use super::migration::{FailedMove, LiveMigration};
use crate::action::WorkloadAction;
use crate::engine::Engine;
use crate::guest::{GuestCondition, GuestReading, GuestReport};
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};
use crate::status::{GuestStatus, MigrationStatus};
use palisade_config::Workload;
use palisade_config::part::Libvirt;

/// How many guests may be starting on a host at once. More would only slow each other down, and exceed their
/// start timeouts.
const MAX_CONCURRENT_STARTS: usize = 4;
/// How often to resume a guest that a storage error has paused. QEMU then repeats the failed request, and
/// pauses the guest again if the error persists.
const RESUME_INTERVAL: Duration = Duration::secs(5);
const BYTES_PER_MIB: u64 = 1 << 20;

/// The guests that this host may run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct LocalGuests {
    pub(super) by_workload: BTreeMap<WorkloadId, Guest>,
    /// The guests for which the driver has not sent a reading yet.
    unread: WorkloadSet,
    /// The measured number of bytes that all guests together may use.
    memory: Option<u64>,
    /// The other hosts that have reserved a guest (report it as *busy*) but have not run it since, each with
    /// that guest. Such a host is only polling the guest, or is about to start it.
    pub(super) busy_without_running: BTreeSet<(HostId, WorkloadId)>,
    /// The members that are busy with a guest and do not run it at present. Each may be sending the guest
    /// here.
    pub(super) possible_senders: BTreeSet<(Incarnation, WorkloadId)>,
    /// Until when this host postpones leaving the cluster, in case one of those guests arrives.
    pub(super) awaits_arrivals_until: Option<Time>,
    /// Whether that deadline has passed, and the guests that may have arrived have been killed.
    pub(super) has_stopped_awaiting_arrivals: bool,
    /// Whether this host is moving its workloads away because I/O to a storage hangs. The host asks to be
    /// fenced afterwards.
    #[serde(default)]
    pub(super) is_evacuating: bool,
    /// The sum of the versions of this host's notes about restores.
    #[serde(default)]
    pub(super) restore_notes_version: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Guest {
    pub(super) reading: GuestReading,
    pub(super) pause: Option<Pause>,
    /// Whether a live migration to this host is in progress. The guest already uses memory during that time.
    pub(super) is_arriving: bool,
    /// The live migration from this host to another, if one is in progress.
    pub(super) migration: Option<LiveMigration>,
    /// The last planned migration, if it has failed and the guest is still here.
    pub(super) failed_move: Option<FailedMove>,
    /// Whether libvirt reports that the guest's process on this host was created by a migration.
    #[serde(default)]
    pub(super) has_arrived: bool,
    #[serde(default)]
    pub(super) storage_loss: GuestStorageLoss,
    /// Whether libvirt reports that the guest's last process was powered off on purpose.
    #[serde(default)]
    pub(super) was_powered_off: bool,
    /// Whether a member that was receiving the guest has been lost, and the guest has not run here since.
    #[serde(default)]
    pub(super) has_lost_receiver: bool,
}

impl Guest {
    /// Forgets what is known about the guest's current process, because that process is about to be started
    /// or stopped.
    pub(super) fn forget_process_state(&mut self) {
        self.pause = None;
        self.migration = None;
        self.is_arriving = false;
        self.has_arrived = false;
        self.was_powered_off = false;
        self.has_lost_receiver = false;
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Pause {
    pub(super) cause: GuestCondition,
    /// The earliest time for the next attempt to resume the guest.
    resume_at: Time,
    /// Always `None`. This field is kept so that existing recordings can still be read.
    unused: Option<Time>,
}

// Reports from the driver.
impl Engine {
    /// Handles a new measurement of the memory that all guests on this host may use together.
    pub fn handle_guest_memory(&mut self, bytes: u64, now: Time) {
        self.begin_input(now);
        let refused_before = self.refused_workloads();
        self.workloads.guests.memory = Some(bytes);
        self.has_unsent_changes |= refused_before != self.refused_workloads();
        self.run_state_machines();
    }

    pub(super) fn guest(&self, id: WorkloadId) -> Option<&Guest> {
        self.workloads.guests.by_workload.get(&id)
    }

    /// Returns the state of a guest, and creates it if there is none yet.
    pub(super) fn guest_mut(&mut self, id: WorkloadId) -> &mut Guest {
        self.workloads.guests.by_workload.entry(id).or_default()
    }

    /// Whether a live migration is bringing the guest to this host.
    pub(in crate::engine) fn is_guest_arriving(&self, id: WorkloadId) -> bool {
        self.guest(id).is_some_and(|guest| guest.is_arriving)
    }

    /// Whether libvirt reports that the guest came to this host by a live migration.
    pub(super) fn has_guest_arrived(&self, id: WorkloadId) -> bool {
        self.guest(id).is_some_and(|guest| guest.has_arrived)
    }

    pub(in crate::engine) fn clear_guest_arriving(&mut self, id: WorkloadId) {
        self.guest_mut(id).is_arriving = false;
    }

    pub(super) fn apply_guest_report(&mut self, id: WorkloadId, report: GuestReport) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let Some(workload) = cluster.workload(id) else { return };
        match report {
            GuestReport::NotReadYet => self.has_unsent_changes |= self.workloads.guests.unread.insert(id),
            GuestReport::Reading(reading) => self.apply_guest_reading(id, *reading),
            GuestReport::Condition(condition) => self.apply_guest_condition(workload, condition),
            GuestReport::Migrating { total_bytes, remaining_bytes } => {
                if let Some(migration) = &mut self.guest_mut(id).migration {
                    migration.total_bytes = total_bytes;
                    migration.remaining_bytes = remaining_bytes;
                }
            }
        }
    }

    fn apply_guest_condition(&mut self, workload: &Workload, condition: GuestCondition) {
        let id = workload.id;
        self.guest_mut(id).was_powered_off = condition == GuestCondition::PoweredOff;
        match condition {
            GuestCondition::ShutDown => self.apply_guest_shutdown(workload),
            GuestCondition::ArrivingByPostCopy => self.apply_post_copy_arrival(id),
            GuestCondition::PostCopyFailed if self.has_lost_post_copy_target(id) => {
                self.kill_after_failed_post_copy(id, "target");
            }
            GuestCondition::Ordinary
            | GuestCondition::PoweredOff
            | GuestCondition::MigratedAway
            | GuestCondition::Arrived => {
                let guest = self.guest_mut(id);
                guest.pause = None;
                guest.has_arrived = condition == GuestCondition::Arrived;
                if condition == GuestCondition::MigratedAway {
                    self.hold_migrated_guest(id);
                }
            }
            GuestCondition::StorageFailed(_)
            | GuestCondition::PausedByHand
            | GuestCondition::SelfSuspended
            | GuestCondition::SavedToFile
            | GuestCondition::PostCopyFailed => {
                let now = self.now;
                let guest = self.guest_mut(id);
                let resume_at = guest.pause.take().map_or(now, |pause| pause.resume_at);
                guest.pause = Some(Pause { cause: condition, resume_at, unused: None });
            }
        }
    }

    /// Marks a guest that has shut itself down as stopped, if it is configured to stay off.
    fn apply_guest_shutdown(&mut self, workload: &Workload) {
        let id = workload.id;
        let stays_off = workload.guests().any(|guest| guest.stays_off_after_shutdown);
        if self.workloads.is_running_locally(id) && !self.is_unmanaged(id) && stays_off {
            let ordered_by = format!(
                "the agent, because {} has shut down and has `on_shutdown = \"stay_off\"`",
                workload.name
            );
            self.set_desired_state(id, DesiredRunState::Stopped, ordered_by);
            self.stop_workload(id, WorkloadChangeReason::GuestShutDown);
        }
    }

    fn apply_guest_reading(&mut self, id: WorkloadId, reading: GuestReading) {
        self.workloads.guests.unread.remove(id);
        let has_storage_fault = reading.storage_fault.is_some();
        let previous = std::mem::replace(&mut self.guest_mut(id).reading, reading);

        // Guests with the same storage fault share one alarm, so a fault can change the alarms of all guests.
        if has_storage_fault || previous.storage_fault.is_some() {
            let all_guests: Vec<WorkloadId> = self.workloads.guests.by_workload.keys().copied().collect();
            for guest_id in all_guests {
                self.update_guest_reading_alarms(guest_id);
            }
        } else {
            self.update_guest_reading_alarms(id);
        }
        self.has_unsent_changes = true;
    }

    fn update_guest_reading_alarms(&mut self, id: WorkloadId) {
        let Some(Guest { reading, .. }) = self.guest(id) else { return };
        let name = self.named_workload(id);
        let host = self.host_name(self.me.host);

        // If the alarm about lost storage covers this guest, these two alarms would only repeat it.
        let mut cannot_start = None;
        let mut not_saved = None;
        if self.shared_storage_fault(id).is_none() {
            cannot_start = reading
                .start_obstacle
                .as_ref()
                .map(|obstacle| format!("guest {name} cannot start on {host}: {obstacle}"));
            not_saved = reading
                .not_saved_reason
                .as_ref()
                .map(|reason| format!("changes of guest {name} do not reach its other hosts: {reason}"));
        }
        let differs = reading
            .difference_from_xml
            .as_ref()
            .map(|difference| format!("guest {name} differs from its XML file: {difference}"));
        let medium_missing = reading
            .missing_medium
            .as_ref()
            .map(|medium| format!("guest {name} lacks a CD on {host}: {medium}"));

        self.alarms.set(&mut self.actions, (id, AlarmCode::GuestCannotStart), cannot_start);
        self.alarms.set(&mut self.actions, (id, AlarmCode::GuestDiffers), differs);
        self.alarms.set(&mut self.actions, (id, AlarmCode::GuestMediumMissing), medium_missing);
        self.alarms.set(&mut self.actions, (id, AlarmCode::GuestNotSaved), not_saved);
    }

    /// Forgets the guests for which `should_keep` is false, and clears their alarms.
    pub(super) fn retain_guests(&mut self, should_keep: impl Fn(WorkloadId) -> bool) {
        let removed: Vec<WorkloadId> =
            self.workloads.guests.by_workload.keys().copied().filter(|id| !should_keep(*id)).collect();
        for id in removed {
            self.workloads.guests.by_workload.remove(&id);
            for code in AlarmCode::GUEST_ALARMS {
                self.alarms.clear(&mut self.actions, (id, code));
            }
        }
        let guests = &mut self.workloads.guests;
        guests.unread = guests.unread.iter().filter(|id| should_keep(*id)).collect();
    }
}

// Conditions for starting a guest.
impl Engine {
    /// Returns the reason why this host could not start or receive the guest.
    pub(super) fn guest_start_obstacle(&self, id: WorkloadId) -> Option<&String> {
        let reading = &self.guest(id)?.reading;
        if reading.start_obstacle.is_some() {
            return reading.start_obstacle.as_ref();
        }

        // A guest can start without its CD, but cannot migrate without it. So a missing CD is an obstacle
        // only while the guest runs on another host, and has not lost its storage there.
        let missing_medium = reading.missing_medium.as_ref()?;
        let heartbeat = self.current_heartbeat(self.other_host_running(id)?)?;
        let has_lost_storage =
            heartbeat.storage_loss.has_stranded_guests && heartbeat.refused_workloads.contains(id);
        if has_lost_storage { None } else { Some(missing_medium) }
    }

    /// Whether a guest has to wait for its own first reading, or for that of a guest with a higher priority.
    /// Without this wait, the guest could take the memory that the more important guest turns out to need.
    pub(super) fn awaits_guest_reading(&self, workload: &Workload) -> bool {
        let must_be_read_first = |id| {
            id == workload.id
                || self.cluster.workload(id).is_some_and(|other| other.priority > workload.priority)
        };
        let unread = &self.workloads.guests.unread;
        !unread.is_empty() && workload.has_guest() && unread.iter().any(must_be_read_first)
    }

    /// Returns the bytes that a guest needs. The configured value takes precedence over the reading.
    pub(in crate::engine) fn memory_of_guest(&self, workload: &Workload) -> Option<u64> {
        if workload.has_guest() && workload.memory_bytes.is_some() {
            return workload.memory_bytes;
        }
        self.guest(workload.id).map(|guest| guest.reading.memory_bytes).filter(|bytes| *bytes > 0)
    }

    /// Returns the measured number of bytes that all guests on this host may use together.
    pub(in crate::engine) fn memory_for_guests(&self) -> Option<u64> {
        self.workloads.guests.memory
    }

    /// Returns the memory that is left for guests on `host` if it runs `workloads`, or `None` if the host's
    /// memory is unknown. `guest_memory` returns the memory that a guest needs.
    ///
    /// The host's `memory` setting overrides the `measured` value. Workloads that are not guests are
    /// subtracted only from that setting, because the measurement already accounts for them.
    pub(in crate::engine) fn guest_memory_left_on<'a>(
        &self,
        host: HostId,
        measured: Option<u64>,
        workloads: impl Iterator<Item = &'a Workload>,
        guest_memory: impl Fn(&Workload) -> Option<u64>,
    ) -> Option<u64> {
        let configured = self.cluster.host(host).and_then(|host| host.workload_memory_bytes);
        let mut memory_left = configured.or(measured)?;
        for workload in workloads {
            let used = match guest_memory(workload) {
                Some(bytes) => bytes,
                None if configured.is_some() => workload.memory_bytes.unwrap_or(0),
                None => 0,
            };
            memory_left = memory_left.saturating_sub(used);
        }
        Some(memory_left)
    }

    fn has_reserved_memory(&self, id: WorkloadId) -> bool {
        self.workloads.is_held_locally(id) || self.is_guest_arriving(id)
    }

    /// Returns the memory that is left for further guests on this host.
    pub(in crate::engine) fn guest_memory_left(&self) -> Option<u64> {
        let workloads =
            self.cluster.workloads.iter().filter(|workload| self.has_reserved_memory(workload.id));
        self.guest_memory_left_on(self.me.host, self.memory_for_guests(), workloads, |workload| {
            self.memory_of_guest(workload)
        })
    }

    /// Like [`Self::guest_memory_left`], but skips the calculation and returns `None` if `workload` needs no
    /// further memory.
    pub(super) fn guest_memory_left_for(&self, workload: &Workload) -> Option<u64> {
        if workload.has_guest() && !self.has_reserved_memory(workload.id) {
            self.guest_memory_left()
        } else {
            None
        }
    }

    /// Whether starting the guest would need more than `memory_left`, the result of
    /// [`Self::guest_memory_left`].
    pub(super) fn lacks_memory(&self, workload: &Workload, memory_left: Option<u64>) -> bool {
        !self.has_reserved_memory(workload.id)
            && self.memory_of_guest(workload).zip(memory_left).is_some_and(|(needed, left)| needed > left)
    }

    /// Whether a claimed guest has to wait because [`MAX_CONCURRENT_STARTS`] other guests are starting.
    pub(super) fn waits_for_other_guest_starts(&self, id: WorkloadId) -> bool {
        let is_guest = |id: WorkloadId| self.cluster.workload(id).is_some_and(Workload::has_guest);
        let starting_guests = self.workloads.local_phases.iter().filter(|(other, phase)| {
            matches!(phase, WorkloadPhase::AwaitingJournal(..) | WorkloadPhase::Starting)
                && is_guest(**other)
                && !self.is_run_state_unknown(**other)
        });
        is_guest(id) && starting_guests.count() >= MAX_CONCURRENT_STARTS
    }
}

// Supervising guests.
impl Engine {
    /// Handles lost storage, paused guests and live migrations, and updates the alarms about them.
    pub(in crate::engine) fn run_guests(&mut self) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let ids: Vec<WorkloadId> = self.workloads.guests.by_workload.keys().copied().collect();
        self.run_lost_storage();

        // Calculating the memory left visits every workload, so it is done at most once, and only if needed.
        let memory_left = OnceCell::new();
        for workload in ids.into_iter().filter_map(|id| cluster.workload(id)) {
            self.release_guest_restored_elsewhere(workload.id);
            self.supervise_paused_guest(workload);
            self.update_guest_memory_alarm(workload, &memory_left);
            self.track_migration(workload);
        }
    }

    fn update_guest_memory_alarm(&mut self, workload: &Workload, memory_left: &OnceCell<Option<u64>>) {
        let id = workload.id;
        let alarm = (id, AlarmCode::GuestWaitsForMemory);
        let waits_for_memory = !self.workloads.is_marked_stopped(id)
            && !self.is_any_host_busy(id)
            && self.is_quorate(self.now)
            && self.lacks_memory(workload, *memory_left.get_or_init(|| self.guest_memory_left()))
            && !self.has_destination(workload);
        if !waits_for_memory {
            self.alarms.clear(&mut self.actions, alarm);
            return;
        }

        let name = &workload.name;
        let host = self.host_name(self.me.host);
        let needed_mib = self.memory_of_guest(workload).unwrap_or(0) / BYTES_PER_MIB;
        let message = format!(
            "guest {name} waits for memory: {host} has too little left for its {needed_mib} MiB. Stop a less important VM. To overcommit memory, set `memory` for the host or the workload"
        );
        self.alarms.raise(&mut self.actions, alarm, message);
    }

    /// Gives up a guest that was saved to a file here, and now runs on another host. Otherwise that host
    /// would kill the only instance as a duplicate, although the saved memory no longer matches the disks.
    fn release_guest_restored_elsewhere(&mut self, id: WorkloadId) {
        let pause = self.guest(id).and_then(|guest| guest.pause.as_ref());
        if pause.is_some_and(|pause| pause.cause == GuestCondition::SavedToFile)
            && self.workloads.is_running_locally(id)
            && let Some(host) = self.other_host_running(id)
        {
            let detail = format!("the guest was saved by hand, and now runs on {}", self.host_name(host));
            self.record_workload_state(id, WorkloadState::Stopping, detail, None);
            // The guest has no process here. Unlike a kill, a stop would resume the guest first.
            self.kill_workload(id);
        }
    }

    /// Describes why a guest on this host is paused, and how to resume it. Returns `None` if it is not
    /// paused.
    fn describe_guest_pause(&self, id: WorkloadId) -> Option<String> {
        if !self.workloads.is_running_locally(id) {
            return None;
        }
        let guest = self.guest(id)?;
        let pause = guest.pause.as_ref()?;
        let configured_name = &self.cluster.workload(id)?.guests().next()?.domain;
        let current_name = guest.reading.new_name.as_ref().unwrap_or(configured_name);
        let domain = Libvirt::named(current_name).shell_quoted_domain();

        Some(match &pause.cause {
            GuestCondition::StorageFailed(error) => {
                format!(
                    "its storage has failed ({error}). The VM resumes automatically when the storage works and has free space again"
                )
            }
            GuestCondition::SelfSuspended => {
                format!(
                    "its operating system has suspended itself. To wake it, run `virsh dompmwakeup {domain}`"
                )
            }
            GuestCondition::SavedToFile => format!(
                "its state was saved outside Palisade. To resume it, run `virsh start {domain}`, or `virsh restore` after `virsh save`"
            ),
            GuestCondition::PostCopyFailed => format!(
                "its post-copy migration has failed. Repeat `virsh migrate` with --postcopy-resume. If the target host has lost the VM, run `virsh destroy {domain}` here to restart it"
            ),
            GuestCondition::PausedByHand
            | GuestCondition::ArrivingByPostCopy
            | GuestCondition::Ordinary
            | GuestCondition::ShutDown
            | GuestCondition::PoweredOff
            | GuestCondition::MigratedAway
            | GuestCondition::Arrived => {
                format!("it was paused outside Palisade. To resume it, run `virsh resume {domain}`")
            }
        })
    }

    /// Updates the alarm about a paused guest, and resumes the guest if a storage error has paused it.
    fn supervise_paused_guest(&mut self, workload: &Workload) {
        let id = workload.id;
        let now = self.now;
        let alarm = (id, AlarmCode::GuestPaused);
        let Some(reason) = self.describe_guest_pause(id) else {
            self.alarms.clear(&mut self.actions, alarm);
            return;
        };

        if self.disruptive_storage_fault(id).is_some() {
            // The alarm about lost storage already lists this guest.
            self.alarms.clear(&mut self.actions, alarm);
        } else {
            let message =
                format!("guest {} is paused on {}: {reason}", workload.name, self.host_name(self.me.host));
            self.alarms.raise(&mut self.actions, alarm, message);
        }

        // SAFE-3: a host without a quorum must not start anything, which includes resuming a guest.
        if !self.is_quorate(now) || self.is_unmanaged(id) {
            return;
        }
        if let Some(pause) = &mut self.guest_mut(id).pause
            && now >= pause.resume_at
            && matches!(pause.cause, GuestCondition::StorageFailed(_))
        {
            pause.resume_at = now.after(RESUME_INTERVAL);
            self.push_workload_action(id, WorkloadAction::Resume);
        }
    }

    /// Returns the status of a guest, or `None` if the workload is not a guest.
    pub(in crate::engine) fn guest_status(&self, workload: &Workload) -> Option<GuestStatus> {
        if !workload.has_guest() {
            return None;
        }
        let guest = self.guest(workload.id);
        let migration = self.outgoing_migration(workload.id).map(|migration| MigrationStatus {
            target_host: self.host_name(migration.destination).to_owned(),
            total_bytes: migration.total_bytes,
            remaining_bytes: migration.remaining_bytes,
        });
        Some(GuestStatus {
            memory_bytes: self.memory_of_guest(workload),
            pause_reason: self.describe_guest_pause(workload.id),
            lost_storage: self.disruptive_storage_fault(workload.id).map(|fault| fault.name.clone()),
            migration,
            move_failure: guest.and_then(|guest| Some(guest.failed_move.as_ref()?.reason.clone())),
            state_locations: guest.map(|guest| guest.reading.state_locations.clone()).unwrap_or_default(),
        })
    }
}
