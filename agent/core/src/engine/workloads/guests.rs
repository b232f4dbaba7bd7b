//! Virtual machines on this host: whether one could start, how many start at once, and what happens to one that is paused or shut down.
//!
//! A guest starts only if this host has memory for all of it. Otherwise the kernel would choose a guest to kill.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId, WorkloadSet};
use serde::{Deserialize, Serialize};

use super::WorkloadPhase;
use super::lost_storage::GuestStorageLoss;
use super::migration::{FailedMove, LiveMigration};
use crate::action::WorkloadAction;
use crate::engine::Engine;
use crate::guest::{GuestCondition, GuestReading, GuestReport};
use crate::record::{AlarmCode, WorkloadChangeReason};
use crate::status::{GuestStatus, MigrationStatus};
use palisade_config::Workload;
use palisade_config::part::Libvirt;

/// So many guests start on a host at the same time. More would only wait for each other, and miss their time limits.
const STARTS_AT_ONCE: usize = 4;
/// How often a guest is resumed that its storage has paused. QEMU repeats the request, and pauses the guest again if that fails.
const RESUME_INTERVAL: Duration = Duration::secs(5);

/// The guests that this host may run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct LocalGuests {
    pub(super) by_workload: BTreeMap<WorkloadId, Guest>,
    unread: WorkloadSet,
    /// The bytes that all guests together may use, as measured.
    memory: Option<u64>,
    /// The hosts that are busy with a guest which they have not run: they look for it, or are about to start it.
    pub(super) busy_without_running: BTreeSet<(HostId, WorkloadId)>,
    /// The hosts that are busy with a guest, and do not run it. Each may be sending the guest here.
    pub(super) possible_senders: BTreeSet<(Incarnation, WorkloadId)>,
    /// This host leaves, and waits until then for such guests.
    pub(super) awaits_arrivals_until: Option<Time>,
    pub(super) has_stopped_awaiting_arrivals: bool,
    /// This host gives its workloads away, and is then fenced, because a storage hangs.
    #[serde(default)]
    pub(super) is_evacuating: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Guest {
    pub(super) reading: GuestReading,
    pub(super) pause: Option<Pause>,
    /// A live migration brings it here, and it uses memory already.
    pub(super) is_arriving: bool,
    pub(super) migration: Option<LiveMigration>,
    pub(super) failed_move: Option<FailedMove>,
    /// By libvirt's word, its process here stems from a migration.
    #[serde(default)]
    pub(super) has_arrived: bool,
    #[serde(default)]
    pub(super) storage_loss: GuestStorageLoss,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Pause {
    pub(super) cause: GuestCondition,
    resume_at: Time,
    /// Recordings have this field.
    unused: Option<Time>,
}

impl Engine {
    /// The memory that the guests of this host may use together was measured.
    pub fn handle_guest_memory(&mut self, bytes: u64, now: Time) {
        self.begin_input(now);
        let before = self.refused_workloads();
        self.workloads.guests.memory = Some(bytes);
        self.has_unsent_changes |= before != self.refused_workloads();
        self.run_state_machines();
    }

    pub(super) fn guest(&self, id: WorkloadId) -> Option<&Guest> {
        self.workloads.guests.by_workload.get(&id)
    }

    pub(super) fn guest_mut(&mut self, id: WorkloadId) -> &mut Guest {
        self.workloads.guests.by_workload.entry(id).or_default()
    }

    /// Returns the host to which a live migration is moving the guest from this host.
    pub(in crate::engine) fn migration_destination(&self, id: WorkloadId) -> Option<HostId> {
        let migration = self.guest(id)?.migration.as_ref()?;
        Some(migration.destination)
    }

    /// Returns whether a live migration is bringing the guest to this host.
    pub(in crate::engine) fn is_guest_arriving(&self, id: WorkloadId) -> bool {
        self.guest(id).is_some_and(|guest| guest.is_arriving)
    }

    pub(in crate::engine) fn clear_guest_arriving(&mut self, id: WorkloadId) {
        self.guest_mut(id).is_arriving = false;
    }

    pub(super) fn apply_guest_report(&mut self, id: WorkloadId, report: GuestReport) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let Some(workload) = cluster.workload(id) else { return };
        match report {
            GuestReport::NotReadYet => self.has_unsent_changes |= self.workloads.guests.unread.insert(id),
            GuestReport::Reading(reading) => self.take_reading(id, *reading),
            GuestReport::Condition(GuestCondition::ShutDown) => {
                let ran = self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running);
                if ran
                    && !self.is_unmanaged(id)
                    && workload.guests().any(|guest| guest.stays_off_after_shutdown)
                {
                    let by = format!(
                        "the agent, because {} has shut down and has `on_shutdown = \"stay_off\"`",
                        workload.name
                    );
                    self.set_desired_state(id, false, by);
                    self.stop_workload(id, WorkloadChangeReason::GuestShutDown);
                }
            }
            GuestReport::Condition(
                condition @ (GuestCondition::Ordinary
                | GuestCondition::MigratedAway
                | GuestCondition::Arrived),
            ) => {
                let guest = self.guest_mut(id);
                (guest.pause, guest.has_arrived) = (None, condition == GuestCondition::Arrived);
                if condition == GuestCondition::MigratedAway {
                    self.hold_migrated_guest(id);
                }
            }
            GuestReport::Condition(
                cause @ (GuestCondition::StorageFailed(_)
                | GuestCondition::PausedByHand
                | GuestCondition::SelfSuspended
                | GuestCondition::SavedToFile),
            ) => {
                let (now, guest) = (self.now, self.guest_mut(id));
                let resume_at = guest.pause.take().map_or(now, |pause| pause.resume_at);
                guest.pause = Some(Pause { cause, resume_at, unused: None });
            }
            GuestReport::Migrating { total_bytes: total, remaining_bytes: remaining } => {
                if let Some(migration) = &mut self.guest_mut(id).migration {
                    (migration.total_bytes, migration.remaining_bytes) = (total, remaining);
                }
            }
        }
    }

    fn take_reading(&mut self, id: WorkloadId, reading: GuestReading) {
        self.workloads.guests.unread.remove(id);
        let concerns_others = reading.storage_fault.is_some();
        let before = std::mem::replace(&mut self.guest_mut(id).reading, reading);
        let all = self.workloads.guests.by_workload.keys().copied();
        let told: Vec<_> =
            all.filter(|one| *one == id || concerns_others || before.storage_fault.is_some()).collect();
        told.into_iter().for_each(|id| self.tell_reading(id));
        self.has_unsent_changes = true;
    }

    fn tell_reading(&mut self, id: WorkloadId) {
        let Some(reading) = self.guest(id).map(|guest| &guest.reading) else { return };
        let (name, host, is_own) =
            (self.named_workload(id), self.host_name(self.me.host), self.shared_storage_fault(id).is_none());
        let obstacle = reading.start_obstacle.as_ref().filter(|_| is_own);
        let unsaved = reading.not_saved_reason.as_ref().filter(|_| is_own);
        let alarms = [
            (
                AlarmCode::GuestCannotStart,
                obstacle.map(|why| format!("guest {name} cannot start on {host}: {why}")),
            ),
            (
                AlarmCode::GuestDiffers,
                reading
                    .difference_from_xml
                    .as_ref()
                    .map(|how| format!("guest {name} differs from its XML file: {how}")),
            ),
            (
                AlarmCode::GuestMediumMissing,
                reading
                    .missing_medium
                    .as_ref()
                    .map(|what| format!("guest {name} lacks a CD on {host}: {what}")),
            ),
            (
                AlarmCode::GuestNotSaved,
                unsaved.map(|why| format!("changes of guest {name} do not reach its other hosts: {why}")),
            ),
        ];
        alarms.into_iter().for_each(|(code, what)| self.alarms.set(&mut self.actions, (id, code), what));
    }

    /// Forgets the guests that this host no longer has to read.
    pub(super) fn retain_guests(&mut self, is_kept: impl Fn(WorkloadId) -> bool) {
        let gone: Vec<WorkloadId> =
            self.workloads.guests.by_workload.keys().copied().filter(|id| !is_kept(*id)).collect();
        for id in gone {
            self.workloads.guests.by_workload.remove(&id);
            for code in AlarmCode::GUEST_ALARMS {
                self.alarms.clear(&mut self.actions, (id, code));
            }
        }
        let guests = &mut self.workloads.guests;
        guests.unread = guests.unread.iter().filter(|id| is_kept(*id)).collect();
    }

    /// Why this host could not start the guests of a workload.
    pub(super) fn guest_start_obstacle(&self, id: WorkloadId) -> Option<&String> {
        let reading = &self.guest(id)?.reading;
        if reading.start_obstacle.is_some() {
            return reading.start_obstacle.as_ref();
        }
        // A live migration needs the CD. Only a guest that is down or stranded is better off without it.
        let medium = reading.missing_medium.as_ref()?;
        let its_host = self.current_heartbeat(self.other_host_running(id)?)?;
        let is_stranded =
            its_host.storage_loss.has_stranded_guests && its_host.refused_workloads.contains(id);
        if is_stranded { None } else { Some(medium) }
    }

    /// A guest also waits for the reading of a more important one, whose memory it could take.
    pub(super) fn awaits_guest_reading(&self, workload: &Workload) -> bool {
        let comes_first = |id| {
            id == workload.id
                || self.cluster.workload(id).is_some_and(|other| other.priority > workload.priority)
        };
        let unread = &self.workloads.guests.unread;
        !unread.is_empty() && workload.has_guest() && unread.iter().any(comes_first)
    }

    /// The memory that counts for the guests of a workload.
    pub(in crate::engine) fn memory_of_guest(&self, workload: &Workload) -> Option<u64> {
        let read =
            || self.guest(workload.id).map(|guest| guest.reading.memory_bytes).filter(|bytes| *bytes > 0);
        workload.memory_bytes.filter(|_| workload.has_guest()).or_else(read)
    }

    /// The measured memory for the guests of this host.
    pub(in crate::engine) fn memory_for_guests(&self) -> Option<u64> {
        self.workloads.guests.memory
    }

    /// The memory that is left for guests on a host beside `others`. `needs` gives the memory of a guest. The host's `memory` overrides what
    /// was `measured`, and only then do other kinds of workloads count, because the measurement includes them.
    pub(in crate::engine) fn guest_memory_left_on<'a>(
        &self,
        host: HostId,
        measured: Option<u64>,
        others: impl Iterator<Item = &'a Workload>,
        needs: impl Fn(&Workload) -> Option<u64>,
    ) -> Option<u64> {
        let configured = self.cluster.host(host).and_then(|host| host.workload_memory_bytes);
        let taken =
            others.filter_map(|other| needs(other).or(other.memory_bytes.filter(|_| configured.is_some())));
        Some(taken.fold(configured.or(measured)?, u64::saturating_sub))
    }

    fn uses_memory(&self, id: WorkloadId) -> bool {
        self.workloads.local_phases.get(&id).is_some_and(|here| *here != WorkloadPhase::NotCheckedYet)
            || self.guest(id).is_some_and(|guest| guest.is_arriving)
    }

    /// The memory that is left for further guests on this host.
    pub(in crate::engine) fn guest_memory_left(&self) -> Option<u64> {
        let others = self.cluster.workloads.iter().filter(|other| self.uses_memory(other.id));
        self.guest_memory_left_on(self.me.host, self.memory_for_guests(), others, |one| {
            self.memory_of_guest(one)
        })
    }

    /// As [`Self::guest_memory_left`]. `None` also for a workload that needs no further memory, which spares the sum.
    pub(super) fn guest_memory_left_for(&self, workload: &Workload) -> Option<u64> {
        (workload.has_guest() && !self.uses_memory(workload.id)).then(|| self.guest_memory_left())?
    }

    /// `left` is from [`Self::guest_memory_left`].
    pub(super) fn lacks_memory(&self, workload: &Workload, left: Option<u64>) -> bool {
        !self.uses_memory(workload.id)
            && self.memory_of_guest(workload).zip(left).is_some_and(|(needed, left)| needed > left)
    }

    /// Whether the start of a claimed workload has to wait for the starts of other guests.
    pub(super) fn waits_for_other_guest_starts(&self, id: WorkloadId) -> bool {
        let is_guest = |id: WorkloadId| self.cluster.workload(id).is_some_and(Workload::has_guest);
        let starting = self.workloads.local_phases.iter().filter(|(other, here)| {
            matches!(here, WorkloadPhase::AwaitingJournal(..) | WorkloadPhase::Starting)
                && is_guest(**other)
                && !self.is_run_state_unknown(**other)
        });
        is_guest(id) && starting.count() >= STARTS_AT_ONCE
    }

    pub(in crate::engine) fn run_guests(&mut self) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let known: Vec<WorkloadId> = self.workloads.guests.by_workload.keys().copied().collect();
        self.run_lost_storage();
        let left = OnceCell::new();
        for workload in known.into_iter().filter_map(|id| cluster.workload(id)) {
            self.help_paused(workload);
            self.tell_about_memory(workload, &left);
            self.track_migration(workload);
        }
    }

    /// `left` gets [`Self::guest_memory_left`] when a guest first needs it.
    fn tell_about_memory(&mut self, workload: &Workload, left: &OnceCell<Option<u64>>) {
        let id = workload.id;
        let waits = !self.workloads.desired_state.stopped.contains(id)
            && !self.is_any_host_busy(id)
            && self.is_quorate(self.now)
            && self.lacks_memory(workload, *left.get_or_init(|| self.guest_memory_left()))
            && !self.has_destination(workload);
        let what = waits.then(|| {
            let (name, host) = (&workload.name, self.host_name(self.me.host));
            format!(
                "guest {name} waits for memory: {host} has too little left for its {} MiB. Stop a less important guest. To overcommit memory, write `memory` for the host or the workload",
                self.memory_of_guest(workload).unwrap_or(0) >> 20
            )
        });
        self.alarms.set(&mut self.actions, (id, AlarmCode::GuestWaitsForMemory), what);
    }

    /// Why a guest that this host runs is paused.
    pub(in crate::engine) fn why_paused(&self, id: WorkloadId) -> Option<String> {
        let pause = self
            .guest(id)?
            .pause
            .as_ref()
            .filter(|_| self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running))?;
        let configured = &self.cluster.workload(id)?.guests().next()?.domain;
        let name = self.guest(id)?.reading.new_name.as_ref().unwrap_or(configured);
        let domain = Libvirt::named(name).shell_quoted_domain();
        Some(match &pause.cause {
            GuestCondition::StorageFailed(error) => {
                format!(
                    "its storage has failed ({error}). The guest goes on by itself when the storage works and has room again"
                )
            }
            GuestCondition::SelfSuspended => {
                format!("its system has suspended itself. To wake it, run `virsh dompmwakeup {domain}`")
            }
            GuestCondition::SavedToFile => format!(
                "a person has saved its memory. To let it go on, run `virsh start {domain}`, or `virsh restore` after `virsh save`"
            ),
            GuestCondition::PausedByHand
            | GuestCondition::Ordinary
            | GuestCondition::ShutDown
            | GuestCondition::MigratedAway
            | GuestCondition::Arrived => {
                format!("a person or a program has paused it. To let it go on, run `virsh resume {domain}`")
            }
        })
    }

    fn help_paused(&mut self, workload: &Workload) {
        let (id, now) = (workload.id, self.now);
        let what = self.why_paused(id).map(|why| {
            format!("guest {} is paused on {}: {why}", workload.name, self.host_name(self.me.host))
        });
        // SAFE-3: a host without a quorum lets nothing go on.
        let may_act = what.is_some() && self.is_quorate(now) && !self.is_unmanaged(id);
        let what = what.filter(|_| self.storage_fault(id).is_none());
        self.alarms.set(&mut self.actions, (id, AlarmCode::GuestPaused), what);
        if !may_act {
            return;
        }
        let pause = self.guest_mut(id).pause.as_mut().filter(|pause| now >= pause.resume_at);
        if let Some(pause) = pause.filter(|pause| matches!(pause.cause, GuestCondition::StorageFailed(_))) {
            pause.resume_at = now.after(RESUME_INTERVAL);
            self.push_workload_action(id, WorkloadAction::Resume);
        }
    }

    pub(in crate::engine) fn guest_status(&self, workload: &Workload) -> Option<GuestStatus> {
        let guest = self.guest(workload.id);
        let migration = guest.and_then(|guest| guest.migration.as_ref()).map(|one| MigrationStatus {
            target_host: self.host_name(one.destination).to_owned(),
            total_bytes: one.total_bytes,
            remaining_bytes: one.remaining_bytes,
        });
        workload.has_guest().then(|| GuestStatus {
            memory_bytes: self.memory_of_guest(workload),
            pause_reason: self.why_paused(workload.id),
            lost_storage: self.storage_fault(workload.id).map(|fault| fault.name.clone()),
            migration,
            move_failure: guest.and_then(|guest| Some(guest.failed_move.as_ref()?.reason.clone())),
            state_locations: guest.map(|guest| guest.reading.state_locations.clone()).unwrap_or_default(),
        })
    }
}
