//! The thread of one guest. It carries out the agent's requests, saves each change, and periodically reports
//! whether this host could start the guest.

mod report;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use palisade_client::guest_identity::libvirt_name;
use palisade_client::guests::{
    GuestKeeperMessage, GuestStartMethod, GuestStep, is_drbd_volume, is_waiting_in_migration,
};

use palisade_libvirt::definition::GuestDefinition;
use palisade_libvirt::{DEFINITIONS_FOLDER, STATUS_FOLDER};
use palisade_os::file;
use palisade_os::sync::lock;

use super::trial_schedule::TrialSchedule;
use super::{GuestKeeper, IdleThread, POLL_INTERVAL, cluster, send_to_agent};
use crate::custody::{GuestCustody, SavedGuestState};
use crate::libvirt::{self, FileSetStamp, SNAPSHOT_FOLDER, stamp_files};
use crate::requirements::disks::UsedStorage;
use crate::requirements::reading::StorageLocation;
use crate::state::seal::SealStatus;
use crate::state::{GuestState, STATE_FILE, is_standby_volume};

/// How often a guest is read although none of its files and disks has changed. A bridge or a secret may have gone.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How often the guest is read while something is wrong, so that a repair counts soon.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// With more guests than this, the regular readings are as much rarer.
const GUESTS_PER_REPORT_INTERVAL: usize = 20;
/// The other hosts have read the new size of a device after this time.
const SIZE_PROPAGATION_TIME: Duration = Duration::from_secs(8);
/// How often the agent is asked about a guest that is here without a claim, such as one that arrives.
const ARRIVAL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The agent hears of a change after this time. A return to a snapshot ends the guest and starts it again within that time.
const NOTIFY_DELAY: Duration = Duration::from_secs(1);
/// While guests start one after the other, those that have started are read only after so long a pause, and after the other time at the latest.
/// The pause is longer than one start on a busy host.
const START_BURST_GAP: Duration = Duration::from_secs(3);
const MAX_SAVE_DEFERRAL: Duration = Duration::from_secs(30);
/// A new guest is not reported as unknown before the other hosts could say where its state is.
const LOCATION_GRACE_PERIOD: Duration = Duration::from_secs(5);

pub(super) enum GuestThreadMessage {
    /// A file of the guest has changed, or the host on which it runs.
    Changed,
    /// A disk or the state has another answer than before, or the guest has gone down or come up.
    ReadAgain,
    Configure(Box<GuestCustody>),
    /// The number of a step, the step, and until when the agent waits for it.
    RunStep {
        request_number: u64,
        step: GuestStep,
        deadline: Instant,
    },
}

pub(super) struct GuestThread {
    keeper: Arc<GuestKeeper>,
    custody: GuestCustody,
    created_at: Instant,
    /// libvirt's files at the last save, and at the last look. `None`: the next look saves.
    saved: Option<FileSetStamp>,
    seen: FileSetStamp,
    saved_files: FileSetStamp,
    /// The guest as it ran at the last save.
    running: Option<GuestDefinition>,
    /// The guest's process that is being migrated away. libvirt's definition is no longer saved then.
    released: Option<u32>,
    /// When it was prepared for a start, until the first save.
    prepared: Option<Instant>,
    /// Another start was prepared just before that.
    follows_start: bool,
    unsaved: Option<String>,
    notify_at: Option<Instant>,
    report_at: Instant,
    trial: TrialSchedule,
    /// A start has met the lock of another host.
    awaits_lock: bool,
    /// When a device was last seen to have grown.
    grown: Option<Instant>,
}

impl GuestThread {
    pub(super) fn new(keeper: Arc<GuestKeeper>, custody: GuestCustody) -> Self {
        if !custody.guest.gets_disks_later {
            custody.host.watch_running_disks(
                &custody.guest.domain,
                libvirt::running_definition(&custody.guest.domain),
            );
        }
        let now = Instant::now();
        let (saved, seen, saved_files, running, released, prepared, unsaved, notify_at) = Default::default();
        Self {
            keeper,
            custody,
            created_at: now,
            saved,
            seen,
            saved_files,
            running,
            released,
            prepared,
            follows_start: false,
            unsaved,
            notify_at,
            report_at: now,
            trial: TrialSchedule::new(),
            awaits_lock: false,
            grown: None,
        }
    }

    fn name(&self) -> &str {
        &self.custody.guest.domain
    }

    /// Works until there is nothing to do for a while. The `next` look is due at that time.
    pub(super) fn serve(mut self: Box<Self>, mut next: Instant, messages: Receiver<GuestThreadMessage>) {
        let keeper = Arc::clone(&self.keeper);
        loop {
            let pause = next.saturating_duration_since(Instant::now());
            // No message can come between the last question and the rest.
            let mut all = (pause > 2 * POLL_INTERVAL).then(|| lock(&keeper.guests));
            let first = match messages.recv_timeout(if all.is_some() { Duration::ZERO } else { pause }) {
                Err(RecvTimeoutError::Disconnected) => return,
                received => received.ok(),
            };
            if let Some(kept) =
                all.as_mut().filter(|_| first.is_none()).and_then(|all| all.get_mut(self.name()))
            {
                kept.idle_thread = Some(IdleThread { next_poll: next, thread: self, messages });
                return;
            }
            drop(all);
            self.set_busy_since(Some(Instant::now()));
            let lock = self.custody.local_state.lock();
            for message in first.into_iter().chain(messages.try_iter()) {
                match message {
                    // Two writes within one tick of the kernel's clock leave the same time on a file.
                    GuestThreadMessage::Changed => self.saved_files.clear(),
                    GuestThreadMessage::ReadAgain => self.report_at = Instant::now(),
                    GuestThreadMessage::Configure(custody) => {
                        // A save asks libvirt several times, and each reload comes here for all guests at once.
                        self.saved.take_if(|_| !self.custody.has_settings_of(&custody));
                        (self.custody, self.report_at) = (*custody, Instant::now());
                    }
                    GuestThreadMessage::RunStep { request_number, step, deadline } => send_to_agent(
                        &GuestKeeperMessage::StepResult(request_number, self.handle_request(step, deadline)),
                    ),
                }
            }
            next = self.poll();
            drop(lock);
            self.set_busy_since(None);
            if self.trial.run_if_due(&self.keeper) {
                (self.report_at, next) = (Instant::now(), Instant::now());
            }
        }
    }

    fn set_busy_since(&self, since: Option<Instant>) {
        self.keeper.with_guest(self.name(), |kept| kept.busy_since = since);
    }

    fn handle_request(
        &mut self,
        step: GuestStep,
        deadline: Instant,
    ) -> Result<Option<GuestStartMethod>, String> {
        (self.released, self.saved) = (None, None);
        if step == GuestStep::PrepareStart {
            self.check_disk_locks()?;
            let now = Instant::now();
            let before = lock(&self.keeper.last_start).replace(now);
            self.follows_start = before.is_some_and(|before| before.elapsed() < START_BURST_GAP);
            self.prepared = Some(now);
            return self
                .custody
                .prepare_start(deadline)
                .map(Some)
                .inspect_err(|_| (self.prepared, self.report_at) = (None, Instant::now()));
        }
        let mut saved = match self.custody.read_saved_state()? {
            Some(saved) if is_standby_volume(&saved.folder) => return Ok(None),
            Some(saved) if self.custody.local_state.holds_claim(&saved.state)? => saved,
            // The agent migrates only a guest that it runs.
            found if step == GuestStep::PrepareMigration => match self.custody.claim_running(found) {
                // A guest with `xml` needs no state for its migration.
                Err(_) if !self.custody.uses_libvirt_definition() => return Ok(None),
                taken => taken?,
            },
            Some(_) | None => return Ok(None),
        };
        if step == GuestStep::PrepareMigration {
            // A guest that has just ended has no process, and each later one has another number than 0.
            self.released = Some(libvirt::qemu_pid(self.name()).unwrap_or(0));
            // A host that has not rescanned a device refuses the guest only when it has read the new size.
            self.custody.host.find_unreadable_disk(self.name()).map_or(Ok(()), Err)?;
            self.save_sizes(&mut saved)?;
            if self.grown.is_some_and(|grown| grown.elapsed() < SIZE_PROPAGATION_TIME) {
                return Err("a disk of the guest has just grown, and the other hosts have not checked its size yet. Try again in a few seconds".to_owned());
            }
            self.custody.prepare_migration(&mut saved)?
        } else {
            self.save(&mut saved)?
        }
        Ok(None)
    }

    /// The agent hears of the lock before the answer, and so does not count a failed start.
    fn check_disk_locks(&mut self) -> Result<(), String> {
        let found = self.custody.read_saved_state()?;
        let guest = self.custody.next_definition(found.as_ref().map(|saved| &saved.state)).ok();
        // A kill has ended the process of this host, and libvirt has yet to notice.
        let lock = guest
            .and_then(|guest| self.custody.host.image_lock_conflict(&guest))
            .filter(|_| !libvirt::is_active(self.name()));
        let Some(reason) = lock else { return Ok(()) };
        (self.awaits_lock, self.report_at) = (true, Instant::now());
        self.keeper.with_guest(self.name(), |kept| {
            let reading = kept.reading.get_or_insert_default();
            (reading.start_obstacle, reading.is_disk_locked_elsewhere) = (Some(reason.clone()), true);
        });
        self.keeper.publish_reading(self.name());
        Err(reason)
    }

    fn save_sizes(&mut self, saved: &mut SavedGuestState) -> Result<(), String> {
        if self.custody.save_device_sizes(saved)? {
            self.grown = Some(Instant::now());
        }
        Ok(())
    }

    /// Lets the state be read with the disks, so that a change by another host wakes this thread.
    fn watch_state(&self) {
        let folder = self.custody.local_state.state_location().map(|location| PathBuf::from(location.folder));
        let folder = folder.filter(|folder| !is_drbd_volume(folder) && !self.custody.guest.gets_disks_later);
        let used = folder.map(|folder| UsedStorage {
            location: StorageLocation::StateFile(folder.join(STATE_FILE)),
            disk: None,
            is_backing_file: false,
            is_created_by_hook: false,
        });
        self.custody.host.disks.watch(self.name(), |old| old.disk.is_none(), used.into_iter().collect());
    }

    /// The files that change with libvirt's definition, state or snapshots of the guest.
    fn stamp_libvirt_files(&self) -> FileSetStamp {
        let name = libvirt_name(self.name());
        let file = format!("{name}.xml");
        let snapshots = Path::new(SNAPSHOT_FOLDER).join(&name);
        let watch = |folder: &Path, file: Option<&str>| self.keeper.watches.add(self.name(), folder, file);
        watch(Path::new(DEFINITIONS_FOLDER), Some(&file));
        watch(Path::new(STATUS_FOLDER), Some(&file));
        watch(Path::new(SNAPSHOT_FOLDER), Some(&name));
        watch(&snapshots, None);
        // A failure changes the signature, and the reading of the snapshots then reports it.
        let snapshots = file::list(&snapshots).unwrap_or_default();
        stamp_files(
            [DEFINITIONS_FOLDER, STATUS_FOLDER]
                .map(|folder| Path::new(folder).join(&file))
                .into_iter()
                .chain(snapshots),
        )
    }

    fn save(&mut self, saved: &mut SavedGuestState) -> Result<(), String> {
        let before = self.stamp_libvirt_files();
        self.running = self.custody.save(saved)?;
        (self.saved, self.prepared, self.report_at) = (Some(before), None, Instant::now());
        Ok(())
    }

    fn save_files(&mut self, saved: &mut SavedGuestState) -> Result<(), String> {
        let guest = saved.state.definition()?;
        if let Some((folder, file)) = libvirt::nvram_file(&guest)
            .as_deref()
            .and_then(|path| path.parent().zip(path.file_name()?.to_str()))
        {
            self.keeper.watches.add(self.name(), folder, Some(file));
        }
        if let Some(folder) = libvirt::tpm_folder(&guest) {
            self.keeper.watches.add(self.name(), &folder, None);
        }
        let files = stamp_files(GuestState::firmware_paths(&guest)?);
        if files != self.saved_files {
            self.custody.save_firmware_files(saved)?;
            self.saved_files = files;
        }
        Ok(())
    }

    /// Does what is due, and returns when to look again.
    fn poll(&mut self) -> Instant {
        let (now, seen) = (Instant::now(), self.stamp_libvirt_files());
        if seen != self.seen {
            (self.seen, self.notify_at) = (seen, self.notify_at.or(Some(now + NOTIFY_DELAY)));
        }
        // The end of the wait changes libvirt's file.
        if now < self.report_at && is_waiting_in_migration(self.name()) {
            self.notify_if_due(now);
            return self.next_regular_poll();
        }
        self.learn_state_location();
        self.watch_state();
        let mut found = self.custody.read_saved_state();
        let (kept, is_held) = match &mut found {
            Ok(found) => (self.sync_state(found), self.custody.holds_claim(found.as_ref()) == Ok(true)),
            Err(reason) => (Err(reason.clone()), false),
        };
        let is_active = libvirt::is_active(self.name());
        // A restart of libvirt's daemon, or the end of the guest in the middle of a save, passes.
        let is_repeated = std::mem::replace(&mut self.unsaved, kept.clone().err()).is_some();
        let trouble = kept.clone().err().filter(|_| is_repeated);
        let is_deferred = self.prepared.is_some() && kept.is_ok();
        if !is_deferred {
            self.notify_if_due(now);
        }
        if !is_deferred && (Instant::now() >= self.report_at || kept.is_err()) {
            self.report(found, trouble, is_held || is_active);
        }
        let soon = if is_deferred && is_active {
            // It waits for a pause in the starts. A change of its files wakes it before that.
            let paused = lock(&self.keeper.last_start).map_or(START_BURST_GAP, |last| last.elapsed());
            Some(START_BURST_GAP.saturating_sub(paused).max(ARRIVAL_POLL_INTERVAL))
        } else if is_deferred || (is_active && !is_held && kept.is_ok()) {
            Some(ARRIVAL_POLL_INTERVAL)
        } else {
            kept.is_err().then_some(RETRY_DELAY)
        };
        soon.map_or(self.next_regular_poll(), |soon| Instant::now() + soon)
    }

    fn notify_if_due(&mut self, now: Instant) {
        if self.notify_at.take_if(|at| now >= *at).is_some() {
            send_to_agent(&GuestKeeperMessage::StateChanged(self.name().to_owned()));
        }
    }

    fn next_regular_poll(&self) -> Instant {
        self.notify_at.map_or(self.report_at, |at| at.min(self.report_at))
    }

    /// The host that runs the guest knows where its state is. Any other host is only asked if this one knows nothing.
    fn learn_state_location(&mut self) {
        let told = lock(&self.keeper.cluster_view).state_locations.get(self.name()).cloned();
        let own = self.custody.local_state.state_location();
        // The answers of the other hosts can be older than a stop of the guest, and than a restore that has moved its state since.
        let is_elsewhere =
            lock(&self.keeper.cluster_view).active_elsewhere.contains(&self.custody.guest.workload);
        let is_better =
            |runs_it: bool| own.is_none() || (runs_it && is_elsewhere && !libvirt::is_active(self.name()));
        if let Some((_, location)) = told
            .map(|reported| (reported.is_from_running_host, reported.location))
            .filter(|(runs_it, location)| {
                self.custody.uses_libvirt_definition()
                    && is_better(*runs_it)
                    && own.as_ref() != Some(location)
            })
        {
            drop(self.custody.local_state.record_state_location(&location));
            self.report_at = Instant::now();
        }
    }

    /// Whether a guest that has left runs here again. It may be back before this host has read the claim of the other one.
    fn has_returned(&self) -> bool {
        let is_new = |released| libvirt::qemu_pid(self.name()).is_some_and(|process| process != released);
        self.released.is_some_and(is_new)
            && cluster::is_running_locally(&self.keeper, &self.custody.guest.workload)
    }

    /// Saves what has changed if this host holds the claim, or has to take it.
    fn sync_state(&mut self, found: &mut Option<SavedGuestState>) -> Result<(), String> {
        if let Some(saved) = found {
            self.custody.record_identity(&saved.state)?;
        }
        let is_active = libvirt::is_active(self.name());
        if self.has_returned() {
            self.released = None;
        }
        if !self.custody.holds_claim(found.as_ref())? {
            (self.running, self.saved, self.prepared) = (None, None, None);
            self.released.take_if(|_| !is_active);
            if !is_active
                || self.released.is_some()
                || !cluster::is_running_locally(&self.keeper, &self.custody.guest.workload)
            {
                return found.as_ref().map_or(Ok(()), |saved| self.custody.undefine_outdated(&saved.state));
            }
            *found = Some(self.custody.claim_running(found.clone())?);
        }
        // What changes in a stopped guest on DRBD is saved before its next start here.
        let Some(saved) = found.as_mut().filter(|saved| !is_standby_volume(&saved.folder)) else {
            return Ok(());
        };
        if self.released.is_some() {
            return if is_active { self.save_files(saved) } else { Ok(()) };
        }
        if saved.state.seal != SealStatus::CurrentKey {
            self.custody.write_state(saved)?;
        }
        self.save_files(saved)?;
        self.save_sizes(saved)?;
        let others_start = lock(&self.keeper.last_start).is_some_and(|last| {
            (self.follows_start || Some(last) != self.prepared) && last.elapsed() < START_BURST_GAP
        });
        let may_wait = !is_active || (others_start && saved.state.snapshots.is_empty());
        if self.prepared.is_some_and(|at| may_wait && at.elapsed() < MAX_SAVE_DEFERRAL)
            || self.saved.as_ref() == Some(&self.seen)
        {
            return Ok(());
        }
        self.prepared = None;
        self.save(saved)?;
        // The guest may have got a TPM.
        self.save_files(saved)
    }
}
