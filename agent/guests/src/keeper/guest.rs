//! The thread of one guest. It takes the agent's steps, saves each change, and reads regularly whether this host could start the guest.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use palisade_client::guest_identity::libvirt_name;
use palisade_client::guests::{
    GuestKeeperMessage, GuestStartMethod, GuestStep, is_drbd_volume, is_waiting_in_migration,
};
use palisade_core::guest::GuestReading;
use palisade_libvirt::definition::GuestDefinition;
use palisade_libvirt::{DEFINITIONS_FOLDER, STATUS_FOLDER};
use palisade_os::file;
use palisade_os::sync::lock;

use super::trial_schedule::TrialSchedule;
use super::{GuestKeeper, POLL_INTERVAL, cluster, send_to_agent};
use crate::custody::{GuestCustody, SavedGuestState};
use crate::libvirt::{self, FileSetStamp, SNAPSHOT_FOLDER, stamp_files};
use crate::requirements::disks::UsedStorage;
use crate::requirements::reading::StorageLocation;
use crate::state::seal::SealStatus;
use crate::state::{GuestState, STATE_FILE, is_standby_volume};

/// How often a guest is read although none of its files and disks has changed. A bridge or a secret may have gone.
const READ_INTERVAL: Duration = Duration::from_secs(5);
/// How often the guest is read while something is wrong, so that a repair counts soon.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// With more guests than this, the regular readings are as much rarer.
const READ_AT_ONCE: usize = 20;
/// The other hosts have read the new size of a device after this time.
const SIZE_SPREADS: Duration = Duration::from_secs(8);
/// How often the agent is asked about a guest that is here without a claim, such as one that arrives.
const ARRIVAL_POLL: Duration = Duration::from_millis(250);
/// The agent hears of a change after this time. A return to a snapshot ends the guest and starts it again within that time.
const SETTLE: Duration = Duration::from_secs(1);
/// While guests start one after the other, those that have started are read only after so long a pause, and after the other time at the latest.
/// The pause is longer than one start on a busy host.
const STARTS_PAUSE: Duration = Duration::from_secs(3);
const DEFERRED_MAX: Duration = Duration::from_secs(30);
/// A new guest is not reported as unknown before the other hosts could say where its state is.
const LEARN: Duration = Duration::from_secs(5);

pub(super) enum GuestThreadMessage {
    /// A file of the guest has changed, or the host on which it runs.
    Changed,
    /// A disk or the state has another answer than before, or the guest has gone down or come up.
    ReadAgain,
    Configure(Box<GuestCustody>),
    /// The number of a step, the step, and until when the agent waits for it.
    RunStep(u64, GuestStep, Instant),
}

pub(super) struct GuestThread {
    keeper: Arc<GuestKeeper>,
    custody: GuestCustody,
    begun: Instant,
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
    tell_at: Option<Instant>,
    read_at: Instant,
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
        let (saved, seen, saved_files, running, released, prepared, unsaved, tell_at) = Default::default();
        Self {
            keeper,
            custody,
            begun: now,
            saved,
            seen,
            saved_files,
            running,
            released,
            prepared,
            follows_start: false,
            unsaved,
            tell_at,
            read_at: now,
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
                kept.idle_thread = Some((next, self, messages));
                return;
            }
            drop(all);
            self.note_busy(Some(Instant::now()));
            let lock = self.custody.local_state.lock();
            for message in first.into_iter().chain(messages.try_iter()) {
                match message {
                    // Two writes within one tick of the kernel's clock leave the same time on a file.
                    GuestThreadMessage::Changed => self.saved_files.clear(),
                    GuestThreadMessage::ReadAgain => self.read_at = Instant::now(),
                    GuestThreadMessage::Configure(custody) => {
                        // A save asks libvirt several times, and each reload comes here for all guests at once.
                        self.saved.take_if(|_| !self.custody.has_settings_of(&custody));
                        (self.custody, self.read_at) = (*custody, Instant::now());
                    }
                    GuestThreadMessage::RunStep(number, step, deadline) => {
                        send_to_agent(&GuestKeeperMessage::StepResult(number, self.take_step(step, deadline)))
                    }
                }
            }
            next = self.look();
            drop(lock);
            self.note_busy(None);
            if self.trial.run_if_due(&self.keeper) {
                (self.read_at, next) = (Instant::now(), Instant::now());
            }
        }
    }

    fn note_busy(&self, since: Option<Instant>) {
        self.keeper.with_guest(self.name(), |kept| kept.busy_since = since);
    }

    fn take_step(&mut self, step: GuestStep, deadline: Instant) -> Result<Option<GuestStartMethod>, String> {
        (self.released, self.saved) = (None, None);
        if step == GuestStep::PrepareStart {
            self.unless_locked()?;
            let now = Instant::now();
            let before = lock(&self.keeper.last_start).replace(now);
            self.follows_start = before.is_some_and(|before| before.elapsed() < STARTS_PAUSE);
            self.prepared = Some(now);
            return self
                .custody
                .prepare_start(deadline)
                .map(Some)
                .inspect_err(|_| (self.prepared, self.read_at) = (None, Instant::now()));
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
            if self.grown.is_some_and(|grown| grown.elapsed() < SIZE_SPREADS) {
                return Err("a disk of the guest has just grown, and the other hosts have not checked its size yet. Try again in a few seconds".to_owned());
            }
            self.custody.prepare_migration(&mut saved)?
        } else {
            self.save(&mut saved)?
        }
        Ok(None)
    }

    /// The agent hears of the lock before the answer, and so does not count a failed start.
    fn unless_locked(&mut self) -> Result<(), String> {
        let found = self.custody.read_saved_state()?;
        let guest = self.custody.next_definition(found.as_ref().map(|saved| &saved.state)).ok();
        // A kill has ended the process of this host, and libvirt has yet to notice.
        let lock = guest
            .and_then(|guest| self.custody.host.image_lock_conflict(&guest))
            .filter(|_| !libvirt::is_active(self.name()));
        let Some(why) = lock else { return Ok(()) };
        (self.awaits_lock, self.read_at) = (true, Instant::now());
        self.keeper.with_guest(self.name(), |kept| {
            let reading = kept.reading.get_or_insert_default();
            (reading.start_obstacle, reading.is_disk_locked_elsewhere) = (Some(why.clone()), true);
        });
        self.keeper.publish_reading(self.name());
        Err(why)
    }

    /// The lock that a start has met, for as long as the guest waits for it.
    fn awaited_lock(&self, guest: &GuestDefinition) -> Option<String> {
        let (cluster, workload) = (lock(&self.keeper.cluster_view), &self.custody.guest.workload);
        let waits =
            self.awaits_lock && !cluster.running.contains(workload) && !cluster.stopped.contains(workload);
        drop(cluster);
        waits.then(|| self.custody.host.image_lock_conflict(guest))?
    }

    fn save_sizes(&mut self, saved: &mut SavedGuestState) -> Result<(), String> {
        if self.custody.save_device_sizes(saved)? {
            self.grown = Some(Instant::now());
        }
        Ok(())
    }

    /// Lets the state be read with the disks, so that a change by another host wakes this thread.
    fn watch_state(&self) {
        let folder = self.custody.local_state.state_location().map(|place| PathBuf::from(place.folder));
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
    fn signature(&self) -> FileSetStamp {
        let name = libvirt_name(self.name());
        let file = format!("{name}.xml");
        let snapshots = Path::new(SNAPSHOT_FOLDER).join(&name);
        let watch = |folder: &Path, file: &str| self.keeper.watches.add(self.name(), folder, file);
        [DEFINITIONS_FOLDER, STATUS_FOLDER].into_iter().for_each(|folder| watch(Path::new(folder), &file));
        watch(Path::new(SNAPSHOT_FOLDER), &name);
        watch(&snapshots, "");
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
        let before = self.signature();
        self.running = self.custody.save(saved)?;
        (self.saved, self.prepared, self.read_at) = (Some(before), None, Instant::now());
        Ok(())
    }

    fn save_files(&mut self, saved: &mut SavedGuestState) -> Result<(), String> {
        let guest = saved.state.definition()?;
        if let Some((folder, file)) = libvirt::nvram_file(&guest)
            .as_deref()
            .and_then(|path| path.parent().zip(path.file_name()?.to_str()))
        {
            self.keeper.watches.add(self.name(), folder, file);
        }
        libvirt::tpm_folder(&guest)
            .iter()
            .for_each(|folder| self.keeper.watches.add(self.name(), folder, ""));
        let files = stamp_files(GuestState::firmware_paths(&guest)?);
        if files != self.saved_files {
            self.custody.save_firmware_files(saved)?;
            self.saved_files = files;
        }
        Ok(())
    }

    /// Does what is due, and returns when to look again.
    fn look(&mut self) -> Instant {
        let (now, seen) = (Instant::now(), self.signature());
        if seen != self.seen {
            (self.seen, self.tell_at) = (seen, self.tell_at.or(Some(now + SETTLE)));
        }
        // The end of the wait changes libvirt's file.
        if now < self.read_at && is_waiting_in_migration(self.name()) {
            self.tell_change(now);
            return self.next_regular_look();
        }
        self.learn_place();
        self.watch_state();
        let mut found = self.custody.read_saved_state();
        let (kept, is_held) = match &mut found {
            Ok(found) => (self.keep(found), self.custody.holds_claim(found.as_ref()) == Ok(true)),
            Err(why) => (Err(why.clone()), false),
        };
        let is_active = libvirt::is_active(self.name());
        // A restart of libvirt's daemon, or the end of the guest in the middle of a save, passes.
        let is_repeated = std::mem::replace(&mut self.unsaved, kept.clone().err()).is_some();
        let trouble = kept.clone().err().filter(|_| is_repeated);
        let is_deferred = self.prepared.is_some() && kept.is_ok();
        if !is_deferred {
            self.tell_change(now);
        }
        if !is_deferred && (Instant::now() >= self.read_at || kept.is_err()) {
            self.report(found, trouble, is_held || is_active);
        }
        let soon = if is_deferred && is_active {
            // It waits for a pause in the starts. A change of its files wakes it before that.
            let paused = lock(&self.keeper.last_start).map_or(STARTS_PAUSE, |last| last.elapsed());
            Some(STARTS_PAUSE.saturating_sub(paused).max(ARRIVAL_POLL))
        } else if is_deferred || (is_active && !is_held && kept.is_ok()) {
            Some(ARRIVAL_POLL)
        } else {
            kept.is_err().then_some(RETRY_DELAY)
        };
        soon.map_or(self.next_regular_look(), |soon| Instant::now() + soon)
    }

    fn tell_change(&mut self, now: Instant) {
        if self.tell_at.take_if(|at| now >= *at).is_some() {
            send_to_agent(&GuestKeeperMessage::StateChanged(self.name().to_owned()));
        }
    }

    fn next_regular_look(&self) -> Instant {
        self.tell_at.map_or(self.read_at, |at| at.min(self.read_at))
    }

    /// The host that runs the guest knows where its state is. Any other host is only asked if this one knows nothing.
    fn learn_place(&mut self) {
        let told = lock(&self.keeper.cluster_view).state_locations.get(self.name()).cloned();
        let own = self.custody.local_state.state_location();
        // The answers of the other hosts can be older than a stop of the guest, and than a restore that has moved its state since.
        let is_elsewhere =
            lock(&self.keeper.cluster_view).active_elsewhere.contains(&self.custody.guest.workload);
        let is_better =
            |runs_it: bool| own.is_none() || (runs_it && is_elsewhere && !libvirt::is_active(self.name()));
        if let Some((_, place)) = told.filter(|(runs_it, place)| {
            self.custody.uses_libvirt_definition() && is_better(*runs_it) && own.as_ref() != Some(place)
        }) {
            drop(self.custody.local_state.record_state_location(&place));
            self.read_at = Instant::now();
        }
    }

    /// Whether a guest that has left runs here again. It may be back before this host has read the claim of the other one.
    fn has_returned(&self) -> bool {
        let is_new = |released| libvirt::qemu_pid(self.name()).is_some_and(|process| process != released);
        self.released.is_some_and(is_new)
            && cluster::is_running_locally(&self.keeper, &self.custody.guest.workload)
    }

    /// Saves what has changed if this host holds the claim, or has to take it.
    fn keep(&mut self, found: &mut Option<SavedGuestState>) -> Result<(), String> {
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
            (self.follows_start || Some(last) != self.prepared) && last.elapsed() < STARTS_PAUSE
        });
        let may_wait = !is_active || (others_start && saved.state.snapshots.is_empty());
        if self.prepared.is_some_and(|at| may_wait && at.elapsed() < DEFERRED_MAX)
            || self.saved.as_ref() == Some(&self.seen)
        {
            return Ok(());
        }
        self.prepared = None;
        self.save(saved)?;
        // The guest may have got a TPM.
        self.save_files(saved)
    }

    /// `trouble` is about saving if this host `keeps` the guest, and otherwise an obstacle.
    fn report(
        &mut self,
        found: Result<Option<SavedGuestState>, String>,
        trouble: Option<String>,
        keeps: bool,
    ) {
        let (custody, is_active) = (&self.custody, libvirt::is_active(self.name()));
        let state = found.as_ref().ok().and_then(|saved| Some(&saved.as_ref()?.state));
        let mut reading = GuestReading {
            state_locations: custody.local_state.state_location().into_iter().collect(),
            new_name: Some(libvirt_name(self.name())).filter(|name| is_active && name != self.name()),
            ..GuestReading::default()
        };
        (reading.not_saved_reason, reading.start_obstacle) =
            if keeps { (trouble, None) } else { (None, trouble) };
        let mut lacks_storage = false;
        let vouched_disks = state.map(|state| state.vouched_shared_disks.clone());
        match found.as_ref().map_err(String::clone).and_then(|_| custody.next_definition(state)) {
            // An earlier part may mount the file or the state.
            Err(_)
                if custody.guest.gets_disks_later
                    && !(custody.uses_libvirt_definition() && reading.state_locations.is_empty()) =>
            {
                reading.start_obstacle = None
            }
            Err(_)
                if custody.uses_libvirt_definition()
                    && reading.state_locations.is_empty()
                    && self.begun.elapsed() < LEARN =>
            {
                self.read_at = Instant::now() + ARRIVAL_POLL;
                return;
            }
            Err(why) => {
                lacks_storage = custody.uses_libvirt_definition();
                reading.start_obstacle = Some(why);
            }
            Ok(guest) => {
                reading.memory_bytes = if guest.has_huge_pages {
                    0
                } else {
                    guest.memory_bytes.max(self.running.as_ref().map_or(0, |running| running.memory_bytes))
                };
                let obstacle =
                    custody.host.start_obstacle(self.name(), &guest, custody.guest.gets_disks_later);
                lacks_storage = obstacle.as_ref().is_some_and(|obstacle| obstacle.is_writable_disk);
                // The host of a running guest saves each change within a moment.
                let is_at_rest = !is_active
                    && !lock(&self.keeper.cluster_view).active_elsewhere.contains(&custody.guest.workload);
                let doubt = || match state {
                    _ if is_at_rest => custody.staleness_reason(&guest, state),
                    Some(state) if !is_active => custody.block_job_doubt(&guest, state),
                    Some(_) | None => None,
                };
                let saved = found.as_ref().ok().and_then(Option::as_ref).filter(|_| !is_active);
                let other_disk = || {
                    let saved = saved?;
                    custody
                        .disk_mismatch(&guest, saved)
                        .or_else(|| custody.passthrough_mismatch(&guest, &saved.state))
                };
                let misplaced = || {
                    saved
                        .filter(|_| !keeps)
                        .and_then(|saved| saved.state.nvram_path_problem(&guest, &saved.folder))
                };
                let tried = (!keeps && obstacle.is_none()).then_some(&guest);
                let missing_device = tried.and_then(|_| {
                    custody.host.missing_device_doubt(self.name(), &vouched_disks.clone().unwrap_or_default())
                });
                let of_trial =
                    self.trial.start_failure(tried, missing_device, &custody.guest.workload, &self.keeper);
                reading.missing_medium =
                    custody.host.describe_missing_medium(self.name(), &guest, self.running.as_ref());
                let certain = custody
                    .name_conflict(&guest)
                    .or(obstacle.map(|obstacle| obstacle.reason))
                    .or_else(other_disk)
                    .or_else(misplaced);
                let lock = self.awaited_lock(&guest);
                reading.is_disk_locked_elsewhere = lock.is_some();
                reading.start_obstacle =
                    certain.or(lock).or(reading.start_obstacle).or_else(doubt).or(of_trial);
                let is_unshared = found.as_ref().is_ok_and(|saved| {
                    saved
                        .as_ref()
                        .is_some_and(|saved| saved.folder == custody.local_state.unshared_state_folder())
                });
                if is_active
                    && is_unshared
                    && (custody.uses_libvirt_definition() || guest.has_uefi || guest.tpm_folder.is_some())
                {
                    let why = "it has no image file beside which its state could lie. Write a shared directory as `state` into its table `libvirt`";
                    reading.not_saved_reason = Some(why.to_owned());
                }
            }
        }
        reading.difference_from_xml = self.differences().filter(|_| is_active);
        let is_wrong = reading.start_obstacle.is_some() || reading.not_saved_reason.is_some();
        let rarer = u32::try_from(lock(&self.keeper.guests).len().div_ceil(READ_AT_ONCE)).unwrap_or(1);
        let interval = if is_wrong { RETRY_DELAY } else { READ_INTERVAL };
        self.read_at =
            Instant::now() + if reading.is_disk_locked_elsewhere { RETRY_DELAY } else { interval * rarer };
        self.awaits_lock = reading.is_disk_locked_elsewhere;
        self.keeper.with_guest(self.name(), |kept| {
            kept.reading = Some(reading);
            kept.lacks_storage = lacks_storage;
            if let Some(disks) = vouched_disks {
                kept.vouched_disks = disks;
            }
            kept.holds_claim = keeps;
        });
        self.keeper.publish_reading(self.name());
    }

    fn differences(&self) -> Option<String> {
        let (running, (file, _), path) =
            (self.running.as_ref()?, self.custody.read_xml_file().ok()??, self.custody.guest.xml.as_ref()?);
        let differences = Some(running.differences(&file)).filter(|differences| !differences.is_empty())?;
        Some(format!(
            "{}. Bring {} up to date on every host, or run `palisade guest add {}`, after which libvirt's definition counts",
            differences.join(", "),
            path.display(),
            self.name()
        ))
    }
}
