//! `palisade keep-guests`: the program that saves the guests of an agent, and reads whether this host could start them.
//!
//! Each guest has a thread, so a storage that hangs holds up only its own guests. A second one saves its UEFI variables and its TPM, which
//! must not wait while the first one asks libvirt. The program ends with the agent's end of its input.

mod cluster;
mod guest;
mod trial;
mod watches;

use std::collections::BTreeMap;
use std::io::{BufRead as _, Write as _};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use cluster::Cluster;
use guest::{GuestThread, Message};
use palisade_client::guests::{FromKeeper, Guest, ToKeeper, waits_in_migration};
use palisade_core::guest::GuestReading;
use palisade_os::wait;
use watches::Watches;

use crate::custody::Custody;
use crate::needs::Host;
use crate::state::{Reader, seal};

/// How often the memory is measured, and a question is repeated that has had no answer.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A guest whose thread is busy for so long has a storage that hangs.
const HANGS: Duration = Duration::from_secs(15);
/// Smaller changes of the memory are not reported.
const MEMORY_STEP: u64 = 64 << 20;

/// What the threads share.
struct Keeper {
    host: Arc<Host>,
    threads: Mutex<BTreeMap<String, Thread>>,
    cluster: Mutex<Cluster>,
    watches: Watches,
    /// The memory for guests, as the agent knows it.
    memory: Mutex<Option<u64>>,
    /// When a guest was last prepared for its start.
    last_start: Mutex<Option<Instant>>,
}

/// The threads of one guest. They end when this is dropped.
struct Thread {
    messages: Sender<Message>,
    changes: Sender<()>,
    busy_since: Option<Instant>,
    reading: GuestReading,
    /// The workload, if this host has run the guest last.
    held: Option<String>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn tell(message: &FromKeeper) {
    // The agent has ended if this fails, and so does this program.
    drop(writeln!(std::io::stdout().lock(), "{}", serde_json::to_string(message).unwrap_or_default()));
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), String> {
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(|| {
        // A thread that has failed would leave its guest unsaved without a word. The agent starts the program again.
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).is_err() {
            std::process::abort();
        }
    });
    thread.map(drop).map_err(|error| format!("cannot start a thread: {error}"))
}

fn save_files(domain: &str, changes: &Receiver<()>) {
    let mut reader = Reader::default();
    while changes.recv().is_ok() {
        changes.try_iter().for_each(drop);
        if !waits_in_migration(domain) {
            // The guest's first thread also saves them, and reports what fails.
            drop(reader.save_files(domain));
        }
    }
}

/// Serves the agent on standard input and output until it ends.
///
/// # Errors
/// The system has no threads or watches left, or the agent is of another release.
pub fn run() -> Result<(), String> {
    // A TPM holds keys.
    palisade_os::keep_memory_to_ourselves();
    let keeper = Arc::new(Keeper {
        host: Arc::default(),
        threads: Mutex::default(),
        cluster: Mutex::default(),
        watches: Watches::new()?,
        memory: Mutex::default(),
        last_start: Mutex::default(),
    });
    let [watching, polling, asking] = [(); 3].map(|()| Arc::clone(&keeper));
    spawn("files", move || watching.watches.forward(|domain| watching.wake(domain)))?;
    spawn("hosts", move || cluster::follow(&asking))?;
    spawn("poll", move || {
        loop {
            wait::pause(POLL_INTERVAL);
            polling.measure_memory(|domain| locked(&polling.threads).contains_key(domain));
            polling.report_hanging();
        }
    })?;
    for line in std::io::stdin().lock().lines() {
        let message = serde_json::from_str(&line.map_err(|error| error.to_string())?);
        match message.map_err(|error| {
            format!("the agent is of another release: {error}. Run `systemctl restart palisade`")
        })? {
            ToKeeper::Configure { host, guests, keys } => {
                seal::use_keys(keys);
                keeper.configure(&host, guests)?;
            }
            ToKeeper::Ask { number, domain, .. } if !locked(&keeper.threads).contains_key(&domain) => {
                tell(&FromKeeper::Answer(number, Err(format!("{domain} may not run on this host"))));
            }
            ToKeeper::Ask { number, domain, step, within_ms } => {
                keeper.send(
                    &domain,
                    Message::Ask(number, step, Instant::now() + Duration::from_millis(within_ms)),
                );
            }
        }
    }
    Ok(())
}

impl Keeper {
    fn configure(self: &Arc<Self>, me: &str, guests: Vec<Guest>) -> Result<(), String> {
        // The agent starts a guest as soon as it is read, so it needs the memory first.
        self.measure_memory(|domain| guests.iter().any(|guest| guest.domain == domain));
        let mut threads = locked(&self.threads);
        threads.retain(|domain, _| guests.iter().any(|guest| guest.domain == *domain));
        for guest in guests {
            let (domain, custody) = (guest.domain.clone(), Custody::new(me, guest, Arc::clone(&self.host)));
            if let Some(thread) = threads.get(&domain) {
                drop(thread.messages.send(Message::Configure(Box::new(custody))));
                continue;
            }
            let ((messages, received), keeper) = (mpsc::channel(), Arc::clone(self));
            spawn("guest", move || GuestThread::new(keeper, custody).serve(&received))?;
            let ((changes, received), name) = (mpsc::channel(), domain.clone());
            spawn("guest files", move || save_files(&name, &received))?;
            threads.insert(
                domain,
                Thread { messages, changes, busy_since: None, reading: GuestReading::default(), held: None },
            );
        }
        Ok(())
    }

    fn send(&self, domain: &str, message: Message) {
        drop(locked(&self.threads).get(domain).map(|thread| thread.messages.send(message)));
    }

    /// A file of the guest has changed.
    fn wake(&self, domain: &str) {
        locked(&self.threads).get(domain).and_then(|thread| thread.changes.send(()).ok());
        self.send(domain, Message::Wake);
    }

    fn measure_memory(&self, is_ours: impl Fn(&str) -> bool) {
        let Some(bytes) = crate::memory::for_guests(is_ours) else { return };
        // libvirt alone would start the guests again that this host has run together, also if they overcommit its memory.
        let stopped = locked(&self.cluster).stopped.clone();
        let held = |thread: &Thread| {
            thread.held.as_ref().filter(|name| !stopped.contains(*name)).map(|_| thread.reading.memory)
        };
        let bytes = bytes.max(locked(&self.threads).values().filter_map(held).sum());
        let mut known = locked(&self.memory);
        if known.is_none_or(|known| known.abs_diff(bytes) >= MEMORY_STEP) {
            *known = Some(bytes);
            tell(&FromKeeper::Memory(bytes));
        }
    }

    fn report_hanging(&self) {
        for (domain, thread) in locked(&self.threads).iter_mut() {
            if thread.busy_since.take_if(|since| since.elapsed() > HANGS).is_some() {
                let why = format!("its storage, or libvirt, has not answered for {} s", HANGS.as_secs());
                thread.reading =
                    GuestReading { obstacle: Some(why), has_lost_storage: true, ..thread.reading.clone() };
                tell(&FromKeeper::Read(domain.clone(), thread.reading.clone()));
            }
        }
    }
}
