//! Virtual machines on this host: whether one could start, how many start at once, and what happens to one that is paused or shut down.
//!
//! A guest starts only if this host has memory for all of it. Otherwise the kernel would choose a guest to kill.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId, WorkloadSet};
use serde::{Deserialize, Serialize};

use super::LocalWorkload;
use super::lost_storage::Loss;
use super::migration::{Migration, NotMoved};
use crate::action::WorkloadAction;
use crate::config::Workload;
use crate::engine::Engine;
use crate::guest::{Condition, GuestReading, GuestReport};
use crate::record::{AlarmCode, WorkloadReason};
use crate::status::{GuestStatus, MigrationStatus};

/// So many guests start on a host at the same time. More would only wait for each other, and miss their time limits.
const STARTS_AT_ONCE: usize = 4;
/// How often a guest is resumed that its storage has paused. QEMU repeats the request, and pauses the guest again if that fails.
const RESUME_INTERVAL: Duration = Duration::secs(5);

/// The guests that this host may run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Guests {
    pub(super) each: BTreeMap<WorkloadId, Guest>,
    unread: WorkloadSet,
    /// The bytes that all guests together may use, as measured.
    memory: Option<u64>,
    /// The hosts that are busy with a guest which they have not run: they look for it, or are about to start it.
    pub(super) not_run_by: BTreeSet<(HostId, WorkloadId)>,
    /// The hosts that are busy with a guest, and do not run it. Each may be sending the guest here.
    pub(super) leaving: BTreeSet<(Incarnation, WorkloadId)>,
    /// This host leaves, and waits until then for such guests.
    pub(super) arrivals_until: Option<Time>,
    pub(super) has_ended_arrivals: bool,
    /// This host gives its workloads away, and then reboots, because a storage hangs.
    #[serde(default)]
    pub(super) is_evacuating: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Guest {
    pub(super) reading: GuestReading,
    pub(super) pause: Option<Pause>,
    /// A live migration brings it here, and it uses memory already.
    pub(super) is_arriving: bool,
    pub(super) migration: Option<Migration>,
    pub(super) not_moved: Option<NotMoved>,
    /// By libvirt's word, its process here stems from a migration.
    #[serde(default)]
    pub(super) has_arrived: bool,
    #[serde(default)]
    pub(super) loss: Loss,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Pause {
    pub(super) cause: Condition,
    resume_at: Time,
    /// Recordings have this field.
    unused: Option<Time>,
}

impl Engine {
    /// The memory that the guests of this host may use together was measured.
    pub fn handle_guest_memory(&mut self, bytes: u64, now: Time) {
        self.begin(now);
        let before = self.my_refusals();
        self.workloads.guests.memory = Some(bytes);
        self.dirty |= before != self.my_refusals();
        self.settle();
    }

    pub(super) fn guest(&self, id: WorkloadId) -> Option<&Guest> {
        self.workloads.guests.each.get(&id)
    }

    pub(super) fn guest_mut(&mut self, id: WorkloadId) -> &mut Guest {
        self.workloads.guests.each.entry(id).or_default()
    }

    pub(super) fn take_guest_report(&mut self, id: WorkloadId, report: GuestReport) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let Some(workload) = cluster.workload(id) else { return };
        match report {
            GuestReport::Unread => self.dirty |= self.workloads.guests.unread.insert(id),
            GuestReport::Read(reading) => self.take_reading(id, reading),
            GuestReport::Condition(Condition::ShutDown) => {
                let ran = self.workloads.here.get(&id) == Some(&LocalWorkload::Running);
                if ran
                    && !self.is_unmanaged(id)
                    && workload.guests().any(|guest| guest.stays_off_after_shutdown)
                {
                    let by = format!(
                        "the agent, because {} has shut down and has `on_shutdown = \"stay_off\"`",
                        workload.name
                    );
                    self.set_desired(id, false, by);
                    self.stop(id, WorkloadReason::ShutDown);
                }
            }
            GuestReport::Condition(
                condition @ (Condition::Ordinary | Condition::MigratedAway | Condition::Arrived),
            ) => {
                let guest = self.guest_mut(id);
                (guest.pause, guest.has_arrived) = (None, condition == Condition::Arrived);
                if condition == Condition::MigratedAway {
                    self.hold_migrated(id);
                }
            }
            GuestReport::Condition(
                cause @ (Condition::StorageFailed(_)
                | Condition::PausedByHand
                | Condition::Asleep
                | Condition::Saved),
            ) => {
                let (now, guest) = (self.now, self.guest_mut(id));
                let resume_at = guest.pause.take().map_or(now, |pause| pause.resume_at);
                guest.pause = Some(Pause { cause, resume_at, unused: None });
            }
            GuestReport::Migrating { total, remaining } => {
                if let Some(migration) = &mut self.guest_mut(id).migration {
                    (migration.total, migration.remaining) = (total, remaining);
                }
            }
        }
    }

    fn take_reading(&mut self, id: WorkloadId, reading: GuestReading) {
        self.workloads.guests.unread.remove(id);
        let concerns_others = reading.storage.is_some();
        let before = std::mem::replace(&mut self.guest_mut(id).reading, reading);
        let all = self.workloads.guests.each.keys().copied();
        let told: Vec<_> =
            all.filter(|one| *one == id || concerns_others || before.storage.is_some()).collect();
        told.into_iter().for_each(|id| self.tell_reading(id));
        self.dirty = true;
    }

    fn tell_reading(&mut self, id: WorkloadId) {
        let Some(reading) = self.guest(id).map(|guest| &guest.reading) else { return };
        let (name, host, is_own) =
            (self.named_workload(id), self.name(self.me.host), self.shared_fault(id).is_none());
        let obstacle = reading.obstacle.as_ref().filter(|_| is_own);
        let unsaved = reading.unsaved.as_ref().filter(|_| is_own);
        let alarms = [
            (
                AlarmCode::GuestCannotStart,
                obstacle.map(|why| format!("guest {name} cannot start on {host}: {why}")),
            ),
            (
                AlarmCode::GuestDiffers,
                reading.differs.as_ref().map(|how| format!("guest {name} differs from its XML file: {how}")),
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
            self.workloads.guests.each.keys().copied().filter(|id| !is_kept(*id)).collect();
        for id in gone {
            self.workloads.guests.each.remove(&id);
            for code in AlarmCode::OF_GUESTS {
                self.alarms.clear(&mut self.actions, (id, code));
            }
        }
        let guests = &mut self.workloads.guests;
        guests.unread = guests.unread.iter().filter(|id| is_kept(*id)).collect();
    }

    /// Why this host could not start the guests of a workload.
    pub(super) fn guest_obstacle(&self, id: WorkloadId) -> Option<&String> {
        self.guest(id)?.reading.obstacle.as_ref()
    }

    /// A guest also waits for the reading of a more important one, whose memory it could take.
    pub(super) fn awaits_reading(&self, workload: &Workload) -> bool {
        let comes_first = |id| {
            id == workload.id
                || self.cluster.workload(id).is_some_and(|other| other.priority > workload.priority)
        };
        let unread = &self.workloads.guests.unread;
        !unread.is_empty() && workload.has_guest() && unread.iter().any(comes_first)
    }

    /// The memory that counts for the guests of a workload.
    pub(in crate::engine) fn memory_of_guest(&self, workload: &Workload) -> Option<u64> {
        let read = || self.guest(workload.id).map(|guest| guest.reading.memory).filter(|bytes| *bytes > 0);
        workload.memory_bytes.filter(|_| workload.has_guest()).or_else(read)
    }

    /// The measured memory for the guests of this host.
    pub(in crate::engine) fn memory_for_guests(&self) -> Option<u64> {
        self.workloads.guests.memory
    }

    /// The memory that is left for guests on a host beside `others`. `needs` gives the memory of a guest. The host's `memory` overrides what
    /// was `measured`, and only then do other kinds of workloads count, because the measurement includes them.
    pub(in crate::engine) fn left_for_guests<'a>(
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
        self.workloads.here.get(&id).is_some_and(|here| *here != LocalWorkload::Unseen)
            || self.guest(id).is_some_and(|guest| guest.is_arriving)
    }

    /// The memory that is left for further guests on this host.
    pub(in crate::engine) fn memory_left(&self) -> Option<u64> {
        let others = self.cluster.workloads.iter().filter(|other| self.uses_memory(other.id));
        self.left_for_guests(self.me.host, self.memory_for_guests(), others, |one| self.memory_of_guest(one))
    }

    /// As [`Self::memory_left`]. `None` also for a workload that needs no further memory, which spares the sum.
    pub(super) fn memory_left_for(&self, workload: &Workload) -> Option<u64> {
        (workload.has_guest() && !self.uses_memory(workload.id)).then(|| self.memory_left())?
    }

    /// `left` is from [`Self::memory_left`].
    pub(super) fn lacks_memory(&self, workload: &Workload, left: Option<u64>) -> bool {
        !self.uses_memory(workload.id)
            && self.memory_of_guest(workload).zip(left).is_some_and(|(needed, left)| needed > left)
    }

    /// Whether the start of a claimed workload has to wait for the starts of other guests.
    pub(super) fn waits_for_its_turn(&self, id: WorkloadId) -> bool {
        let is_guest = |id: WorkloadId| self.cluster.workload(id).is_some_and(Workload::has_guest);
        let starting = self.workloads.here.iter().filter(|(other, here)| {
            matches!(here, LocalWorkload::Intended(..) | LocalWorkload::Starting)
                && is_guest(**other)
                && !self.is_unknown(**other)
        });
        is_guest(id) && starting.count() >= STARTS_AT_ONCE
    }

    pub(in crate::engine) fn run_guests(&mut self) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let known: Vec<WorkloadId> = self.workloads.guests.each.keys().copied().collect();
        self.run_lost_storage();
        let left = OnceCell::new();
        for workload in known.into_iter().filter_map(|id| cluster.workload(id)) {
            self.help_paused(workload);
            self.tell_about_memory(workload, &left);
            self.follow_migration(workload);
        }
    }

    /// `left` gets [`Self::memory_left`] when a guest first needs it.
    fn tell_about_memory(&mut self, workload: &Workload, left: &OnceCell<Option<u64>>) {
        let id = workload.id;
        let waits = !self.workloads.desired.stopped.contains(id)
            && !self.someone_busy(id)
            && self.is_quorate(self.now)
            && self.lacks_memory(workload, *left.get_or_init(|| self.memory_left()))
            && !self.has_elsewhere(workload);
        let what = waits.then(|| {
            let (name, host) = (&workload.name, self.name(self.me.host));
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
            .filter(|_| self.workloads.here.get(&id) == Some(&LocalWorkload::Running))?;
        let domain = self.cluster.workload(id)?.guests().next()?.shell_quoted_domain();
        Some(match &pause.cause {
            Condition::StorageFailed(error) => {
                format!(
                    "its storage has failed ({error}). The guest goes on by itself when the storage works and has room again"
                )
            }
            Condition::Asleep => {
                format!("its system has suspended itself. To wake it, run `virsh dompmwakeup {domain}`")
            }
            Condition::Saved => format!(
                "a person has saved its memory. To let it go on, run `virsh start {domain}`, or `virsh restore` after `virsh save`"
            ),
            Condition::PausedByHand
            | Condition::Ordinary
            | Condition::ShutDown
            | Condition::MigratedAway
            | Condition::Arrived => {
                format!("a person or a program has paused it. To let it go on, run `virsh resume {domain}`")
            }
        })
    }

    fn help_paused(&mut self, workload: &Workload) {
        let (id, now) = (workload.id, self.now);
        let what = self
            .why_paused(id)
            .map(|why| format!("guest {} is paused on {}: {why}", workload.name, self.name(self.me.host)));
        // SAFE-3: a host without a quorum lets nothing go on.
        let may_act = what.is_some() && self.is_quorate(now) && !self.is_unmanaged(id);
        let what = what.filter(|_| self.lost_disk(id).is_none());
        self.alarms.set(&mut self.actions, (id, AlarmCode::GuestPaused), what);
        if !may_act {
            return;
        }
        let pause = self.guest_mut(id).pause.as_mut().filter(|pause| now >= pause.resume_at);
        if let Some(pause) = pause.filter(|pause| matches!(pause.cause, Condition::StorageFailed(_))) {
            pause.resume_at = now.after(RESUME_INTERVAL);
            self.act(id, WorkloadAction::Resume);
        }
    }

    pub(in crate::engine) fn guest_status(&self, workload: &Workload) -> Option<GuestStatus> {
        let guest = self.guest(workload.id);
        let migration = guest.and_then(|guest| guest.migration.as_ref()).map(|one| MigrationStatus {
            to: self.name(one.to).to_owned(),
            total: one.total,
            remaining: one.remaining,
        });
        workload.has_guest().then(|| GuestStatus {
            memory: self.memory_of_guest(workload),
            paused: self.why_paused(workload.id),
            lost_storage: self.lost_disk(workload.id).map(|fault| fault.name.clone()),
            migration,
            not_moved: guest.and_then(|guest| Some(guest.not_moved.as_ref()?.why.clone())),
            saved_in: guest.map(|guest| guest.reading.places.clone()).unwrap_or_default(),
        })
    }
}
