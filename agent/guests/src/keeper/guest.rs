//! The thread of one guest. It serves the agent's requests, saves each change, and periodically reports
//! whether this host could start the guest.
//!
//! The [`GuestMachine`] decides what to do and when. This module feeds it with messages and the time,
//! [`steps`] carries out its decisions, and [`report`] builds the reports.

mod machine;
mod report;
mod steps;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use palisade_client::guest_identity::libvirt_name;
use palisade_client::guests::{
    GuestKeeperMessage, GuestStartMethod, GuestStep, is_drbd_volume, is_waiting_in_migration,
};
use palisade_libvirt::{DEFINITIONS_FOLDER, STATUS_FOLDER};
use palisade_os::file;
use palisade_os::sync::lock;

use self::machine::{DefinitionSource, GuestMachine, PollResult, should_adopt_location};
use self::steps::TaskData;
use super::trial_schedule::TrialSchedule;
use super::{GuestKeeper, IdleThread, POLL_INTERVAL, cluster, send_to_agent};
use crate::custody::{GuestCustody, SavedGuestState};
use crate::libvirt::{self, FileSetStamp, SNAPSHOT_FOLDER, stamp_files};
use crate::requirements::disks::UsedStorage;
use crate::requirements::reading::StorageLocation;
use crate::state::STATE_FILE;
use crate::state::restored_location::RestoredLocations;

pub(super) enum GuestThreadMessage {
    /// One of the guest's files has changed, or the guest has moved to another host.
    Changed,
    /// The reading of a disk or of the state file has changed, or the guest is no longer down.
    ReadAgain,
    Configure(Box<GuestCustody>),
    /// A request from the agent, which waits for the result until `deadline`.
    RunStep {
        request_number: u64,
        step: GuestStep,
        deadline: Instant,
    },
}

pub(super) struct GuestThread {
    keeper: Arc<GuestKeeper>,
    custody: GuestCustody,
    machine: GuestMachine,
    trial: TrialSchedule,
}

impl GuestThread {
    pub(super) fn new(keeper: Arc<GuestKeeper>, custody: GuestCustody) -> Self {
        if !custody.guest.gets_disks_later {
            let domain = &custody.guest.domain;
            custody.host.watch_running_disks(domain, libvirt::running_definition(domain));
        }
        Self { keeper, custody, machine: GuestMachine::new(Instant::now()), trial: TrialSchedule::new() }
    }

    fn name(&self) -> &str {
        &self.custody.guest.domain
    }

    /// Handles messages and polls the guest. When there is nothing to do for a while, this hands itself back
    /// to the keeper as an [`IdleThread`], and returns.
    pub(super) fn serve(mut self: Box<Self>, mut next_poll: Instant, messages: Receiver<GuestThreadMessage>) {
        let keeper = Arc::clone(&self.keeper);
        loop {
            let pause = next_poll.saturating_duration_since(Instant::now());
            // Messages are sent under this lock, so none can arrive between the last check and going idle.
            let mut entries = if pause > 2 * POLL_INTERVAL { Some(lock(&keeper.guests)) } else { None };
            let timeout = if entries.is_some() { Duration::ZERO } else { pause };
            let first_message = match messages.recv_timeout(timeout) {
                Err(RecvTimeoutError::Disconnected) => return,
                received => received.ok(),
            };
            if first_message.is_none()
                && let Some(entries) = &mut entries
                && let Some(entry) = entries.get_mut(self.name())
            {
                entry.idle_thread = Some(IdleThread { next_poll, thread: self, messages });
                return;
            }
            drop(entries);

            self.set_busy_since(Some(Instant::now()));
            let guest_lock = self.custody.local_state.lock();
            for message in first_message.into_iter().chain(messages.try_iter()) {
                self.handle_message(message);
            }
            next_poll = self.poll();
            drop(guest_lock);
            self.set_busy_since(None);

            if self.trial.run_if_due(&self.keeper) {
                next_poll = Instant::now();
                self.machine.schedule.request_report(next_poll);
            }
        }
    }

    fn set_busy_since(&self, since: Option<Instant>) {
        self.keeper.with_guest(self.name(), |entry| entry.busy_since = since);
    }

    fn handle_message(&mut self, message: GuestThreadMessage) {
        match message {
            GuestThreadMessage::Changed => self.machine.on_file_change(),
            GuestThreadMessage::ReadAgain => self.machine.schedule.request_report(Instant::now()),
            GuestThreadMessage::Configure(custody) => {
                // Each reload sends this message to all guests at once, and a save calls libvirt several
                // times. So a guest whose settings are unchanged is not saved.
                if !self.custody.has_settings_of(&custody) {
                    self.machine.on_settings_change();
                }
                self.custody = *custody;
                self.machine.schedule.request_report(Instant::now());
            }
            GuestThreadMessage::RunStep { request_number, step, deadline } => {
                send_to_agent(&GuestKeeperMessage::StepResult(
                    request_number,
                    self.handle_request(step, deadline),
                ));
            }
        }
    }

    fn handle_request(
        &mut self,
        request: GuestStep,
        deadline: Instant,
    ) -> Result<Option<GuestStartMethod>, String> {
        if matches!(request, GuestStep::PrepareStart) {
            self.follow_restore(&cluster::read_restored_locations(&self.keeper)?)?;
        }
        let source = if self.custody.uses_libvirt_definition() {
            DefinitionSource::Libvirt
        } else {
            DefinitionSource::XmlFile
        };
        self.machine.begin_request(request, source, deadline);
        let mut data = TaskData::default();
        self.run_task(&mut data)?;
        Ok(data.start_method)
    }

    /// Syncs the guest's state and updates the agent. Returns when the next poll is due.
    fn poll(&mut self) -> Instant {
        let began_at = Instant::now();
        let stamps = self.stamp_libvirt_files();
        self.machine.schedule.begin_poll(stamps, began_at);
        // Skip the sync while the guest is waiting in a live migration. libvirt rewrites its status file when
        // that wait ends, which wakes this thread.
        if !self.machine.schedule.is_report_due(began_at) && is_waiting_in_migration(self.name()) {
            if self.machine.schedule.take_due_notification(began_at) {
                self.notify_agent();
            }
            return self.machine.schedule.next_regular_poll();
        }

        let restored = lock(&self.keeper.cluster_view).restored_locations.clone();
        // After a failure, the next poll tries again, and a start reports the error.
        drop(self.follow_restore(&restored));
        self.learn_state_location();
        self.watch_state_file();
        let mut stored = self.custody.read_saved_state();
        let sync_error = match &mut stored {
            Ok(stored) => self.sync_state(stored).err(),
            Err(error) => Some(error.clone()),
        };
        let result = PollResult {
            has_sync_failed: sync_error.is_some(),
            holds_claim: stored
                .as_ref()
                .is_ok_and(|stored| self.custody.holds_claim(stored.as_ref()) == Ok(true)),
            is_active: libvirt::is_active(self.name()),
        };

        let updates = self.machine.end_poll(result, began_at, Instant::now());
        if updates.should_notify {
            self.notify_agent();
        }
        if updates.should_report {
            let error = if updates.is_error_persistent { sync_error } else { None };
            self.report(stored, error, result.holds_claim || result.is_active);
        }
        let last_start = *lock(&self.keeper.last_start);
        self.machine.next_poll(result, last_start, Instant::now())
    }

    fn sync_state(&mut self, stored: &mut Option<SavedGuestState>) -> Result<(), String> {
        let mut data = TaskData { stored: stored.take(), start_method: None };
        self.machine.begin_sync();
        let result = self.run_task(&mut data);
        *stored = data.stored;
        result
    }

    fn notify_agent(&self) {
        send_to_agent(&GuestKeeperMessage::StateChanged(self.name().to_owned()));
    }

    /// Records the state location that a restore has announced, if it is new to this host.
    fn follow_restore(&mut self, restored: &RestoredLocations) -> Result<(), String> {
        if self.custody.local_state.follow_restore(restored, || libvirt::is_active(self.name()))? {
            self.watch_state_file();
            self.machine.schedule.request_report(Instant::now());
        }
        Ok(())
    }

    /// Records the state location that another host has reported, if this host knows none or an outdated one.
    fn learn_state_location(&mut self) {
        let reported = lock(&self.keeper.cluster_view).state_locations.get(self.name()).cloned();
        let Some(reported) = reported else { return };
        if !self.custody.uses_libvirt_definition() {
            return;
        }
        let recorded = self.custody.local_state.state_location();
        let is_active_elsewhere =
            lock(&self.keeper.cluster_view).active_elsewhere.contains(&self.custody.guest.workload);
        let runs_only_elsewhere = is_active_elsewhere && !libvirt::is_active(self.name());
        if should_adopt_location(recorded.as_ref(), &reported, runs_only_elsewhere) {
            drop(self.custody.local_state.record_state_location(&reported.location));
            if recorded.is_none() {
                self.skip_earlier_restores();
            }
            self.machine.schedule.request_report(Instant::now());
        }
    }

    /// Marks the known restores as followed. A host that learns its first location from the other hosts needs
    /// this, because the state may have moved again since the last restore.
    fn skip_earlier_restores(&self) {
        let restored = lock(&self.keeper.cluster_view).restored_locations.clone();
        drop(self.custody.local_state.follow_restore(&restored, || true));
    }

    /// Monitors the state file together with the disks, so that a change by another host wakes this thread.
    fn watch_state_file(&self) {
        let mut state_files = Vec::new();
        if let Some(folder) =
            self.custody.local_state.state_location().map(|location| PathBuf::from(location.folder))
            && !is_drbd_volume(&folder)
            && !self.custody.guest.gets_disks_later
        {
            state_files.push(UsedStorage {
                location: StorageLocation::StateFile(folder.join(STATE_FILE)),
                disk: None,
                is_backing_file: false,
                is_created_by_hook: false,
            });
        }
        self.custody.host.disks.watch(self.name(), |old| old.disk.is_none(), state_files);
    }

    /// Returns the stamps (inode, size and modification time) of the files in which libvirt keeps the guest's
    /// definition, status and snapshots, and watches those files for changes.
    fn stamp_libvirt_files(&self) -> FileSetStamp {
        let name = libvirt_name(self.name());
        let xml_file = format!("{name}.xml");
        let snapshot_folder = Path::new(SNAPSHOT_FOLDER).join(&name);
        let watch = |folder: &Path, file: Option<&str>| self.keeper.watches.add(self.name(), folder, file);
        watch(Path::new(DEFINITIONS_FOLDER), Some(&xml_file));
        watch(Path::new(STATUS_FOLDER), Some(&xml_file));
        watch(Path::new(SNAPSHOT_FOLDER), Some(&name));
        watch(&snapshot_folder, None);

        // A failed listing changes the stamps. That triggers a save, which reports the error.
        let snapshot_files = file::list(&snapshot_folder).unwrap_or_default();
        let xml_files = [DEFINITIONS_FOLDER, STATUS_FOLDER].map(|folder| Path::new(folder).join(&xml_file));
        stamp_files(xml_files.into_iter().chain(snapshot_files))
    }
}
