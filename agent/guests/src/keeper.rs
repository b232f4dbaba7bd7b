//! The program `palisade keep-guests` (the *keeper*), which saves the state of this host's guests (virtual
//! machines) and checks whether this host could start each of them. The result of that check is called a
//! *reading*.
//!
//! This work can hang on storage or libvirt, so it runs outside the agent. The agent sends commands on
//! standard input and receives results on standard output. The keeper exits when its input is closed.
//!
//! Each guest gets a thread while there is work for it, so hung storage blocks only the guests that use it. A
//! second thread saves the guest's UEFI variables and TPM, which must not wait while the first one is calling
//! libvirt.

mod bystanders;
mod cluster;
mod connections;
mod dead_links;
mod guest;
mod pending_writes;
mod storage;
mod trial_schedule;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, Write as _};
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cluster::ClusterGuestView;
use dead_links::DeadLinks;
use guest::{GuestThread, GuestThreadMessage};
use palisade_client::guest_identity::libvirt_name;
use palisade_client::guests::{GuestKeeperCommand, GuestKeeperMessage, GuestSpec, is_waiting_in_migration};
use palisade_core::guest::{GuestReading, StorageFaultImpact};
use palisade_os::sync::lock;
use palisade_os::wait;
use pending_writes::PendingWrites;
use watches::FileWatches;

use crate::custody::GuestCustody;
use crate::libvirt;
use crate::requirements::GuestHost;
use crate::requirements::disks::UsedStorage;
use crate::requirements::reading::{SERVER_ERROR_REASON, StorageLocation, StorageReading};
use crate::state::{StateReader, seal};

/// How often the keeper starts the work that is due, and repeats a query that got no answer.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of guests whose memory usage may be read per second. With more guests, memory is measured less
/// often.
const MEMORY_READINGS_PER_SECOND: usize = 15;
/// A guest thread that is busy for this long is assumed to hang on storage or libvirt.
const HANG_TIMEOUT: Duration = Duration::from_secs(15);
/// Smaller changes in the available memory are not reported.
const MEMORY_REPORT_STEP: u64 = 64 << 20;

/// The state that all threads of the keeper share.
struct GuestKeeper {
    host: Arc<GuestHost>,
    guests: Mutex<BTreeMap<String, GuestEntry>>,
    cluster_view: Mutex<ClusterGuestView>,
    dead_links: Mutex<DeadLinks>,
    watches: FileWatches,
    /// The memory available to guests, as last reported to the agent.
    reported_memory: Mutex<Option<u64>>,
    /// When the keeper last prepared any guest for a start.
    last_start: Mutex<Option<Instant>>,
    /// While a protected guest has lost a disk: the name of an unprotected guest whose disks still work, and
    /// which fencing this host would therefore harm.
    working_bystander: Mutex<Option<String>>,
}

/// The shared state of one guest. Dropping it ends the guest's threads.
struct GuestEntry {
    workload: String,
    messages: Sender<GuestThreadMessage>,
    /// The parked work of the guest. `None` while the guest's thread is running.
    idle_thread: Option<IdleThread>,
    /// The state reader for saving the guest's firmware files. `None` while a thread is using it.
    firmware_reader: Option<StateReader>,
    /// Whether one of the guest's files has changed since its firmware files were last saved.
    has_unsaved_file_change: bool,
    busy_since: Option<Instant>,
    /// The latest result of the guest's thread.
    reading: Option<GuestReading>,
    /// The reading that was last sent to the agent, which also includes storage faults.
    published_reading: Option<GuestReading>,
    /// Whether the guest's thread has found that this host lacks one of the guest's disks, or its state.
    lacks_storage: bool,
    /// The disks that an operator has declared to be on all hosts.
    vouched_disks: BTreeSet<PathBuf>,
    /// Whether a thread is tracking writes that have not reached the guest's storage.
    has_pending_writes: bool,
    /// Whether the guest runs on this host, or ran here last.
    holds_claim: bool,
}

/// A guest that has nothing to do until `next_poll`, and so needs no thread unless a message arrives.
struct IdleThread {
    next_poll: Instant,
    thread: Box<GuestThread>,
    messages: Receiver<GuestThreadMessage>,
}

impl GuestEntry {
    fn send(&mut self, message: GuestThreadMessage) {
        drop(self.messages.send(message));
        self.resume_thread();
    }

    fn resume_thread(&mut self) {
        if let Some(IdleThread { next_poll, thread, messages }) = self.idle_thread.take() {
            spawn("guest", move || thread.serve(next_poll, messages));
        }
    }
}

fn send_to_agent(message: &GuestKeeperMessage) {
    // A failure means that the agent has exited, so this process is about to exit too.
    drop(writeln!(std::io::stdout().lock(), "{}", serde_json::to_string(message).unwrap_or_default()));
}

/// Starts a thread, and aborts the process if the thread cannot start or panics. A missing thread would
/// silently leave a guest unsaved, whereas the agent restarts a keeper that has exited.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) {
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(|| {
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).is_err() {
            std::process::abort();
        }
    });
    if let Err(error) = thread {
        eprintln!("cannot start a thread: {error}");
        std::process::abort();
    }
}

/// Serves the agent on standard input and output until the agent exits.
///
/// # Errors
/// Fails if inotify is unavailable, or if the agent belongs to another release.
pub fn run() -> Result<(), String> {
    // A core dump could contain the keys in a guest's TPM.
    palisade_os::disable_core_dumps();
    let keeper = Arc::new(GuestKeeper {
        host: Arc::new(GuestHost::with_disk_polling()),
        guests: Mutex::default(),
        cluster_view: Mutex::default(),
        dead_links: Mutex::default(),
        watches: FileWatches::new()?,
        reported_memory: Mutex::default(),
        last_start: Mutex::default(),
        working_bystander: Mutex::default(),
    });
    keeper.spawn_background_threads();
    for line in std::io::stdin().lock().lines() {
        let message = serde_json::from_str(&line.map_err(|error| error.to_string())?);
        match message.map_err(|error| {
            format!("the agent is running a different release: {error}. Run `systemctl restart palisade`")
        })? {
            GuestKeeperCommand::Configure { host, guests, keys } => {
                seal::set_keys(keys);
                keeper.configure(&host, guests);
            }
            GuestKeeperCommand::RunStep { request_number, domain, step, timeout_ms } => {
                let deadline = Instant::now() + Duration::from_millis(timeout_ms);
                let message = GuestThreadMessage::RunStep { request_number, step, deadline };
                if keeper.with_guest(&domain, |entry| entry.send(message)).is_none() {
                    let error = format!("{domain} may not run on this host");
                    send_to_agent(&GuestKeeperMessage::StepResult(request_number, Err(error)));
                }
            }
        }
    }
    Ok(())
}

impl GuestKeeper {
    fn spawn_background_threads(self: &Arc<Self>) {
        let keeper = Arc::clone(self);
        spawn("files", move || keeper.watches.forward_events(|domain| keeper.on_file_change(domain)));
        let keeper = Arc::clone(self);
        spawn("hosts", move || cluster::follow_cluster_status(&keeper));
        let keeper = Arc::clone(self);
        spawn("poll", move || {
            for round in 0..usize::MAX {
                keeper.poll(round);
            }
        });
    }

    fn with_guest<T>(&self, domain: &str, change: impl FnOnce(&mut GuestEntry) -> T) -> Option<T> {
        lock(&self.guests).get_mut(domain).map(change)
    }

    fn configure(self: &Arc<Self>, host_name: &str, guests: Vec<GuestSpec>) {
        let is_configured = |domain: &str| guests.iter().any(|guest| guest.domain == domain);
        // The agent may start a guest as soon as it has a reading, so it needs to know the memory first.
        self.measure_memory(guests.iter().map(|guest| guest.domain.clone()).collect());
        let mut entries = lock(&self.guests);
        entries.retain(|domain, _| is_configured(domain));
        self.host.disks.retain(is_configured);
        for guest in guests {
            let domain = guest.domain.clone();
            let workload = guest.workload.clone();
            let custody = GuestCustody::new(host_name, guest, Arc::clone(&self.host));
            if let Some(entry) = entries.get_mut(&domain) {
                entry.workload = workload;
                // Publish the reading again, because the agent forgets it if the workload's id has changed.
                entry.published_reading = None;
                entry.send(GuestThreadMessage::Configure(Box::new(custody)));
                continue;
            }

            let (messages, receiver) = mpsc::channel();
            let thread = Box::new(GuestThread::new(Arc::clone(self), custody));
            let mut entry = GuestEntry {
                workload,
                messages,
                idle_thread: Some(IdleThread { next_poll: Instant::now(), thread, messages: receiver }),
                firmware_reader: Some(StateReader::default()),
                has_unsaved_file_change: false,
                busy_since: None,
                reading: None,
                published_reading: None,
                lacks_storage: false,
                vouched_disks: BTreeSet::new(),
                has_pending_writes: false,
                holds_claim: false,
            };
            self.track_pending_writes(&domain, &mut entry, PendingWrites::load(&domain));
            entry.resume_thread();
            entries.insert(domain, entry);
        }
    }

    fn poll(self: &Arc<Self>, round: usize) {
        wait::pause(POLL_INTERVAL);
        let count = lock(&self.guests).len();
        if round.is_multiple_of(count / MEMORY_READINGS_PER_SECOND + 1) {
            let domains = lock(&self.guests).keys().cloned().collect();
            self.measure_memory(domains);
        }
        self.check_bystanders();

        let (reader_count, mut to_publish) = self.host.disks.schedule_readings();
        for _ in 0..reader_count {
            let keeper = Arc::clone(self);
            spawn("disks", move || {
                keeper.host.disks.read_due(|domain| {
                    keeper.publish_reading(domain);
                    keeper.with_guest(domain, |entry| entry.send(GuestThreadMessage::ReadAgain));
                });
            });
        }

        for (domain, entry) in lock(&self.guests).iter_mut() {
            if entry.idle_thread.as_ref().is_some_and(|idle| idle.next_poll <= Instant::now() + POLL_INTERVAL)
            {
                entry.resume_thread();
            }
            if entry.busy_since.take_if(|since| since.elapsed() > HANG_TIMEOUT).is_some() {
                let reading = entry.reading.get_or_insert_default();
                reading.start_obstacle = Some(format!(
                    "its storage or libvirt has not responded for {} s",
                    HANG_TIMEOUT.as_secs()
                ));
                entry.lacks_storage = true;
                to_publish.push(domain.clone());
            }
        }
        for domain in &to_publish {
            self.publish_reading(domain);
        }
    }

    /// Notifies the guest's thread, and starts saving the firmware files unless a thread is already doing so.
    fn on_file_change(self: &Arc<Self>, domain: &str) {
        let reader = self.with_guest(domain, |entry| {
            entry.has_unsaved_file_change = true;
            entry.send(GuestThreadMessage::Changed);
            entry.firmware_reader.take()
        });
        if let Some(reader) = reader.flatten() {
            let keeper = Arc::clone(self);
            let domain = domain.to_owned();
            spawn("guest files", move || keeper.save_firmware_files(&domain, reader));
        }
    }

    fn save_firmware_files(&self, domain: &str, mut reader: StateReader) {
        // Put the reader back under the same lock that finds no further change. Otherwise a change could
        // arrive in between, find the reader taken, and never be saved.
        let take_change = |entry: &mut GuestEntry, reader: &mut StateReader| {
            let has_changed = std::mem::take(&mut entry.has_unsaved_file_change);
            entry.firmware_reader = if has_changed { None } else { Some(std::mem::take(reader)) };
            has_changed
        };
        while self.with_guest(domain, |entry| take_change(entry, &mut reader)) == Some(true) {
            if !is_waiting_in_migration(domain) {
                // The guest's main thread also saves these files, and reports any error.
                drop(reader.save_firmware_files(domain));
            }
        }
    }

    /// Adds the guest's storage faults to its reading, and sends the result to the agent if it has changed.
    fn publish_reading(self: &Arc<Self>, domain: &str) {
        let mut entries = lock(&self.guests);
        let Some(entry) = entries.get_mut(domain) else { return };
        let Some(mut reading) = entry.reading.clone() else { return };

        let disk_readings = self.host.disks.guest_readings(domain);
        storage::add_worst_fault(
            &mut reading,
            entry.lacks_storage,
            domain,
            &disk_readings,
            || libvirt::running_definition(domain),
            |used, disk_reading| self.max_fault_impact(domain, &entry.vouched_disks, used, disk_reading),
        );
        if let Some(fault) = &mut reading.storage_fault {
            fault.unprotected_guest.clone_from(&lock(&self.working_bystander));
        }

        let had_fault =
            entry.published_reading.as_ref().is_some_and(|published| published.storage_fault.is_some());
        let has_recovered =
            had_fault && disk_readings.iter().all(|(_, disk_reading)| disk_reading.fault().is_none());
        if has_recovered && entry.lacks_storage {
            // The guest's thread has not checked again yet. Its outdated obstacle would briefly raise an
            // alarm.
            reading.start_obstacle = None;
        }
        if has_lost_disk(&reading) && !entry.has_pending_writes {
            let pending_writes = PendingWrites::begin(domain, disk_readings.iter().map(|(used, _)| used));
            self.track_pending_writes(domain, entry, pending_writes);
        }

        if entry.published_reading.as_ref() != Some(&reading) {
            entry.published_reading = Some(reading.clone());
            send_to_agent(&GuestKeeperMessage::NewReading(domain.to_owned(), Box::new(reading)));
        }
    }

    /// Returns the highest impact that may be reported for a fault. A high impact can get this host fenced,
    /// so the impact is capped while the evidence is inconclusive.
    fn max_fault_impact(
        &self,
        domain: &str,
        vouched_disks: &BTreeSet<PathBuf>,
        used: &UsedStorage,
        reading: &StorageReading,
    ) -> StorageFaultImpact {
        match &used.location {
            // The guest's own connection still works, so the server may only be refusing an additional one.
            StorageLocation::Network(disk)
                if *reading != StorageReading::Failed(SERVER_ERROR_REASON.to_owned())
                    && connections::is_connected_to(domain, disk) =>
            {
                StorageFaultImpact::PreventsStart
            }
            // A libvirt hook creates this device at each start, so the other hosts cannot test it. A good
            // reading on another host therefore does not show that the storage works there.
            StorageLocation::Path(device) if used.is_created_by_hook && vouched_disks.contains(device) => {
                StorageFaultImpact::IoStalled
            }
            location if !self.host.disks.is_long_standing_fault(location) => StorageFaultImpact::IoStalled,
            StorageLocation::Path(_) | StorageLocation::Network(_) | StorageLocation::StateFile(_) => {
                StorageFaultImpact::IoHangs
            }
        }
    }

    fn track_pending_writes(
        self: &Arc<Self>,
        domain: &str,
        entry: &mut GuestEntry,
        pending_writes: Option<PendingWrites>,
    ) {
        let Some(pending_writes) = pending_writes else { return };
        entry.has_pending_writes = true;
        let keeper = Arc::clone(self);
        let domain = domain.to_owned();
        spawn("unwritten", move || {
            let has_working_storage = |entry: &mut GuestEntry| {
                entry.published_reading.as_ref().is_some_and(|published| published.storage_fault.is_none())
            };
            pending_writes.wait_until_settled(&domain, || {
                keeper.with_guest(&domain, has_working_storage).unwrap_or(true)
            });
            keeper.with_guest(&domain, |entry| entry.has_pending_writes = false);
            send_to_agent(&GuestKeeperMessage::StateChanged(domain));
        });
    }

    fn measure_memory(&self, domains: Vec<String>) {
        let names: BTreeSet<String> = domains.into_iter().map(|domain| libvirt_name(&domain)).collect();
        let Some(bytes) = crate::memory::total_bytes_for_guests(|name| names.contains(name)) else { return };

        // Report at least the total memory of the guests that last ran on this host, so that all of them can
        // start here again. Plain libvirt would also start them, even if they overcommit the memory.
        let stopped = lock(&self.cluster_view).stopped.clone();
        let claimed_bytes = lock(&self.guests)
            .values()
            .filter(|entry| entry.holds_claim && !stopped.contains(&entry.workload))
            .filter_map(|entry| Some(entry.reading.as_ref()?.memory_bytes))
            .sum();
        let bytes = bytes.max(claimed_bytes);
        let mut reported = lock(&self.reported_memory);
        if reported.is_none_or(|reported| reported.abs_diff(bytes) >= MEMORY_REPORT_STEP) {
            *reported = Some(bytes);
            send_to_agent(&GuestKeeperMessage::MemoryForGuests(bytes));
        }
    }
}

fn has_lost_disk(reading: &GuestReading) -> bool {
    reading.storage_fault.as_ref().is_some_and(|fault| fault.impact >= StorageFaultImpact::IoStalled)
}
