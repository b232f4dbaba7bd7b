//! `palisade keep-guests`: the program that saves the guests of an agent, and reads whether this host could start them.
//!
//! A guest has a thread while there is work for it, so a storage that hangs holds up only its own guests. A second one saves its UEFI
//! variables and its TPM, which must not wait while the first one asks libvirt. The program ends with the agent's end of its input.

mod bystanders;
mod cluster;
mod connections;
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

/// How often the work that is due begins, and a question is repeated that has had no answer.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The memory of about so many guests is measured in a second.
const MEASURED_AT_ONCE: usize = 15;
/// A guest whose thread is busy for so long has a storage that hangs.
const HANGS: Duration = Duration::from_secs(15);
/// Smaller changes of the memory are not reported.
const MEMORY_STEP: u64 = 64 << 20;

/// What the threads share.
struct GuestKeeper {
    host: Arc<GuestHost>,
    guests: Mutex<BTreeMap<String, KeptGuest>>,
    cluster_view: Mutex<ClusterGuestView>,
    watches: FileWatches,
    /// The memory for guests, as the agent knows it.
    memory: Mutex<Option<u64>>,
    /// When a guest was last prepared for its start.
    last_start: Mutex<Option<Instant>>,
    /// An unprotected guest that still has its disks while a protected one has lost them.
    working_bystander: Mutex<Option<String>>,
}

/// One guest. Its threads end when this is dropped.
struct KeptGuest {
    workload: String,
    messages: Sender<GuestThreadMessage>,
    /// Until when it needs no thread, unless a message comes.
    idle_thread: Option<(Instant, Box<GuestThread>, Receiver<GuestThreadMessage>)>,
    /// `None`: a thread saves its files.
    files: Option<StateReader>,
    /// A file has changed since that thread last looked.
    has_changed: bool,
    busy_since: Option<Instant>,
    /// The last result of its thread, and what the agent has heard.
    reading: Option<GuestReading>,
    told: Option<GuestReading>,
    /// Its thread has found that this host lacks one of its disks, or its state.
    lacks_storage: bool,
    /// The disks that an operator has declared to be on all hosts.
    vouched_disks: BTreeSet<PathBuf>,
    /// A thread follows the writes that have not reached its storage.
    is_unwritten: bool,
    /// Whether this host has run the guest last.
    holds_claim: bool,
}

impl KeptGuest {
    fn send(&mut self, message: GuestThreadMessage) {
        drop(self.messages.send(message));
        self.rouse();
    }

    fn rouse(&mut self) {
        if let Some((next, thread, messages)) = self.idle_thread.take() {
            spawn("guest", move || thread.serve(next, messages));
        }
    }
}

fn send_to_agent(message: &GuestKeeperMessage) {
    // The agent has ended if this fails, and so does this program.
    drop(writeln!(std::io::stdout().lock(), "{}", serde_json::to_string(message).unwrap_or_default()));
}

/// Work that is left undone would leave a guest unsaved without a word. So this program ends then, and the agent starts it again.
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

/// Serves the agent on standard input and output until it ends.
///
/// # Errors
/// The system has no watches left, or the agent is of another release.
pub fn run() -> Result<(), String> {
    // A TPM holds keys.
    palisade_os::disable_core_dumps();
    let keeper = Arc::new(GuestKeeper {
        host: Arc::new(GuestHost::with_disk_polling()),
        guests: Mutex::default(),
        cluster_view: Mutex::default(),
        watches: FileWatches::new()?,
        memory: Mutex::default(),
        last_start: Mutex::default(),
        working_bystander: Mutex::default(),
    });
    let [watching, polling, asking] = [(); 3].map(|()| Arc::clone(&keeper));
    spawn("files", move || watching.watches.forward_events(|domain| watching.wake(domain)));
    spawn("hosts", move || cluster::follow_cluster_status(&asking));
    spawn("poll", move || (0..usize::MAX).for_each(|round| polling.poll(round)));
    for line in std::io::stdin().lock().lines() {
        let message = serde_json::from_str(&line.map_err(|error| error.to_string())?);
        match message.map_err(|error| {
            format!("the agent is of another release: {error}. Run `systemctl restart palisade`")
        })? {
            GuestKeeperCommand::Configure { host, guests, keys } => {
                seal::set_keys(keys);
                keeper.configure(&host, guests);
            }
            GuestKeeperCommand::RunStep { request_number: number, domain, step, timeout_ms: within_ms } => {
                let deadline = Instant::now() + Duration::from_millis(within_ms);
                if keeper
                    .with_guest(&domain, |kept| {
                        kept.send(GuestThreadMessage::RunStep(number, step, deadline))
                    })
                    .is_none()
                {
                    send_to_agent(&GuestKeeperMessage::StepResult(
                        number,
                        Err(format!("{domain} may not run on this host")),
                    ));
                }
            }
        }
    }
    Ok(())
}

impl GuestKeeper {
    fn with_guest<T>(&self, domain: &str, change: impl FnOnce(&mut KeptGuest) -> T) -> Option<T> {
        lock(&self.guests).get_mut(domain).map(change)
    }

    fn configure(self: &Arc<Self>, me: &str, guests: Vec<GuestSpec>) {
        let is_ours = |domain: &str| guests.iter().any(|guest| guest.domain == domain);
        // The agent starts a guest as soon as it is read, so it needs the memory first.
        self.measure_memory(guests.iter().map(|guest| guest.domain.clone()).collect());
        let mut all = lock(&self.guests);
        all.retain(|domain, _| is_ours(domain));
        self.host.disks.retain(is_ours);
        for guest in guests {
            let (domain, workload) = (guest.domain.clone(), guest.workload.clone());
            let custody = GuestCustody::new(me, guest, Arc::clone(&self.host));
            if let Some(kept) = all.get_mut(&domain) {
                // The agent forgets the reading of a workload that has got another id.
                (kept.workload, kept.told) = (workload, None);
                kept.send(GuestThreadMessage::Configure(Box::new(custody)));
                continue;
            }
            let ((messages, received), thread) =
                (mpsc::channel(), GuestThread::new(Arc::clone(self), custody));
            let mut kept = KeptGuest {
                workload,
                messages,
                idle_thread: Some((Instant::now(), Box::new(thread), received)),
                files: Some(StateReader::default()),
                has_changed: false,
                busy_since: None,
                reading: None,
                told: None,
                lacks_storage: false,
                vouched_disks: BTreeSet::new(),
                is_unwritten: false,
                holds_claim: false,
            };
            self.follow_writes(&domain, &mut kept, PendingWrites::load(&domain));
            kept.rouse();
            all.insert(domain, kept);
        }
    }

    fn poll(self: &Arc<Self>, round: usize) {
        wait::pause(POLL_INTERVAL);
        let count = lock(&self.guests).len();
        if round.is_multiple_of(count / MEASURED_AT_ONCE + 1) {
            let domains = lock(&self.guests).keys().cloned().collect();
            self.measure_memory(domains);
        }
        self.check_bystanders();
        let (readers, mut changed) = self.host.disks.schedule_readings();
        for keeper in std::iter::repeat_n(self, readers).map(Arc::clone) {
            spawn("disks", move || {
                keeper.host.disks.read_due(|domain| {
                    keeper.publish_reading(domain);
                    keeper.with_guest(domain, |kept| kept.send(GuestThreadMessage::ReadAgain));
                });
            });
        }
        for (domain, kept) in lock(&self.guests).iter_mut() {
            if kept.idle_thread.as_ref().is_some_and(|(next, ..)| *next <= Instant::now() + POLL_INTERVAL) {
                kept.rouse();
            }
            if kept.busy_since.take_if(|since| since.elapsed() > HANGS).is_some() {
                let reading = kept.reading.get_or_insert_default();
                reading.start_obstacle =
                    Some(format!("its storage, or libvirt, has not answered for {} s", HANGS.as_secs()));
                kept.lacks_storage = true;
                changed.push(domain.clone());
            }
        }
        changed.iter().for_each(|domain| self.publish_reading(domain));
    }

    /// A file of the guest has changed.
    fn wake(self: &Arc<Self>, domain: &str) {
        let reader = self.with_guest(domain, |kept| {
            kept.has_changed = true;
            kept.send(GuestThreadMessage::Changed);
            kept.files.take()
        });
        if let Some(reader) = reader.flatten() {
            let (keeper, domain) = (Arc::clone(self), domain.to_owned());
            spawn("guest files", move || keeper.save_files(&domain, reader));
        }
    }

    fn save_files(&self, domain: &str, mut reader: StateReader) {
        let goes_on = |kept: &mut KeptGuest, reader: &mut StateReader| {
            kept.files = (!kept.has_changed).then(|| std::mem::take(reader));
            std::mem::take(&mut kept.has_changed)
        };
        while self.with_guest(domain, |kept| goes_on(kept, &mut reader)) == Some(true) {
            if !is_waiting_in_migration(domain) {
                // The guest's first thread also saves them, and reports what fails.
                drop(reader.save_firmware_files(domain));
            }
        }
    }

    /// Tells the agent the reading of a guest with the faults of its disks, if that has changed.
    fn publish_reading(self: &Arc<Self>, domain: &str) {
        let mut all = lock(&self.guests);
        let Some(KeptGuest { reading: Some(reading), lacks_storage, vouched_disks, .. }) = all.get(domain)
        else {
            return;
        };
        let mut reading = reading.clone();
        let answers = self.host.disks.guest_readings(domain);
        let most = |used: &UsedStorage, answer: &StorageReading| match &used.location {
            // The server may only refuse a further connection.
            StorageLocation::Network(remote)
                if *answer != StorageReading::Failed(SERVER_ERROR_REASON.to_owned())
                    && connections::is_connected_to(domain, remote) =>
            {
                StorageFaultImpact::PreventsStart
            }
            // The other hosts count as able without this device, so they cannot show that the storage still works.
            StorageLocation::Path(device) if used.is_created_by_hook && vouched_disks.contains(device) => {
                StorageFaultImpact::IoStalled
            }
            place if !self.host.disks.is_long_standing_fault(place) => StorageFaultImpact::IoStalled,
            StorageLocation::Path(_) | StorageLocation::Network(_) | StorageLocation::StateFile(_) => {
                StorageFaultImpact::IoHangs
            }
        };
        storage::add_worst_fault(
            &mut reading,
            *lacks_storage,
            domain,
            &answers,
            || libvirt::running_definition(domain),
            most,
        );
        if let Some(fault) = &mut reading.storage_fault {
            fault.unprotected_guest.clone_from(&lock(&self.working_bystander));
        }
        let Some(kept) = all.get_mut(domain) else { return };
        let has_returned = kept.told.as_ref().is_some_and(|told| told.storage_fault.is_some())
            && answers.iter().all(|(_, answer)| answer.fault().is_none());
        if has_returned && kept.lacks_storage {
            // The guest's thread has not looked since. Its obstacle would raise an alarm of its own for a moment.
            reading.start_obstacle = None;
        }
        if has_lost_disk(&reading) && !kept.is_unwritten {
            self.follow_writes(
                domain,
                kept,
                PendingWrites::begin(domain, answers.iter().map(|(used, _)| used)),
            );
        }
        if kept.told.replace(reading.clone()).is_none_or(|told| told != reading) {
            send_to_agent(&GuestKeeperMessage::NewReading(domain.to_owned(), Box::new(reading)));
        }
    }

    fn follow_writes(self: &Arc<Self>, domain: &str, kept: &mut KeptGuest, unwritten: Option<PendingWrites>) {
        let Some(unwritten) = unwritten else { return };
        kept.is_unwritten = true;
        let (keeper, domain) = (Arc::clone(self), domain.to_owned());
        spawn("unwritten", move || {
            let is_well =
                |kept: &mut KeptGuest| kept.told.as_ref().is_some_and(|told| told.storage_fault.is_none());
            unwritten.wait_until_settled(&domain, || keeper.with_guest(&domain, is_well).unwrap_or(true));
            keeper.with_guest(&domain, |kept| kept.is_unwritten = false);
            send_to_agent(&GuestKeeperMessage::StateChanged(domain));
        });
    }

    fn measure_memory(&self, domains: Vec<String>) {
        let names: BTreeSet<String> = domains.into_iter().map(|domain| libvirt_name(&domain)).collect();
        let Some(bytes) = crate::memory::total_bytes_for_guests(|name| names.contains(name)) else { return };
        // libvirt alone would start the guests again that this host has run together, also if they overcommit its memory.
        let stopped = lock(&self.cluster_view).stopped.clone();
        let held = |kept: &KeptGuest| {
            kept.reading
                .as_ref()
                .filter(|_| kept.holds_claim && !stopped.contains(&kept.workload))
                .map(|reading| reading.memory_bytes)
        };
        let bytes = bytes.max(lock(&self.guests).values().filter_map(held).sum());
        let mut known = lock(&self.memory);
        if known.is_none_or(|known| known.abs_diff(bytes) >= MEMORY_STEP) {
            *known = Some(bytes);
            send_to_agent(&GuestKeeperMessage::MemoryForGuests(bytes));
        }
    }
}

fn has_lost_disk(reading: &GuestReading) -> bool {
    reading.storage_fault.as_ref().is_some_and(|fault| fault.impact >= StorageFaultImpact::IoStalled)
}
