//! The spool's thread, the only one of telemetry that waits for a disk; and the run loop's end of it, which never waits.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use palisade_core::record::Event;
use tokio::sync::mpsc;

use super::TelemetryMessage;
use super::messages::EventEncoder;
use super::spool::Spool;
use super::spool_index::{MAX_IN_FLIGHT, SpoolLimits};
use super::store::{SpoolDisk, SpoolStorage};
use crate::counters::Counters;
use crate::identity::boottime_us;
use crate::realtime::THREAD_STACK_BYTES;

/// Events that may wait for the spool; an incident makes some hundreds within minutes.
const EVENTS_MAX: usize = 256;
/// Room for what is no event: an acknowledgement for each event under way, and sessions that begin.
const OTHERS_MAX: usize = 2 * MAX_IN_FLIGHT;
/// Half of other threads': what is locked is resident, and this one's deepest call writes JSON.
const STACK_BYTES: usize = THREAD_STACK_BYTES / 2;
/// Between two tries on a disk that refuses, or at a session whose queue is full.
const RETRY: Duration = Duration::from_secs(1);

/// A message to the thread.
enum Input {
    Event { boot_us: u64, time: SystemTime, event: Box<Event> },
    Lost { lost: u64, first_us: u64, last_us: u64 },
    Size(u64),
    Session(mpsc::WeakSender<TelemetryMessage>, u64),
    Acknowledged(u64),
    Close(mpsc::Sender<TelemetryMessage>),
}

/// The state of the spool for the other threads.
#[derive(Debug, Default)]
struct SpoolState {
    events_queued: AtomicUsize,
    sessions: AtomicU64,
    trouble: Mutex<Option<String>>,
}

/// The run loop's end.
pub(crate) struct SpoolSender {
    inputs: SyncSender<Input>,
    seen: Arc<SpoolState>,
    counters: Arc<Counters>,
    last_us: u64,
    /// How many events found no room, and when the first and the last of them were passed on.
    lost: Option<(u64, u64, u64)>,
}

/// The receiving end, which the thread gets once there is telemetry to keep.
pub(crate) struct SpoolReceiver {
    inputs: Receiver<Input>,
    keeper: SpoolSessionHandle,
    teller: EventEncoder,
    counters: Arc<Counters>,
}

/// A session's end.
#[derive(Clone)]
pub(crate) struct SpoolSessionHandle {
    inputs: SyncSender<Input>,
    seen: Arc<SpoolState>,
}

/// The two ends of a spool that is not begun.
pub(crate) fn spool_channel(teller: EventEncoder, counters: Arc<Counters>) -> (SpoolSender, SpoolReceiver) {
    let (sender, inputs) = sync_channel(EVENTS_MAX + OTHERS_MAX);
    let seen = Arc::new(SpoolState::default());
    let keeper = SpoolSessionHandle { inputs: sender.clone(), seen: seen.clone() };
    let outlet = SpoolSender { inputs: sender, seen, counters: counters.clone(), last_us: 0, lost: None };
    (outlet, SpoolReceiver { inputs, keeper, teller, counters })
}

impl SpoolSender {
    /// The time of a record, in us since the boot: rises strictly, for the id (see `said`).
    pub(crate) fn next_timestamp_us(&mut self) -> u64 {
        self.last_us = boottime_us().max(self.last_us + 1);
        self.last_us
    }

    /// Passes a record on. Never waits: one that finds no room is counted, and a gap told in its place.
    pub(crate) fn push_event(&mut self, boot_us: u64, event: Box<Event>) {
        self.report_dropped_events();
        let passed =
            self.lost.is_none() && self.send_event(Input::Event { boot_us, time: SystemTime::now(), event });
        if !passed {
            // SAFE-12: telemetry is shed first.
            self.counters.telemetry_dropped.increment();
            let (lost, first_us, _) = self.lost.unwrap_or((0, boot_us, boot_us));
            self.lost = Some((lost + 1, first_us, boot_us));
        }
    }

    /// Says what was shed, once there is room again.
    pub(crate) fn report_dropped_events(&mut self) {
        if let Some((lost, first_us, last_us)) = self.lost
            && self.send_event(Input::Lost { lost, first_us, last_us })
        {
            self.lost = None;
        }
    }

    /// The configured size.
    pub(crate) fn set_max_disk_bytes(&self, bytes: u64) {
        // Full: the next reload says it again.
        drop(self.inputs.try_send(Input::Size(bytes)));
    }

    /// No more events: the session ends once it has been handed all there are.
    pub(crate) fn close(&self, session: mpsc::Sender<TelemetryMessage>) {
        drop(self.inputs.try_send(Input::Close(session)));
    }

    /// The alarm if the spool fails.
    pub(crate) fn alarm(&self) -> Option<String> {
        let trouble = self.seen.trouble.lock().ok().and_then(|trouble| trouble.clone())?;
        Some(format!(
            "events for central monitoring are kept only in memory, because the disk cannot be written: {trouble}"
        ))
    }

    fn send_event(&self, input: Input) -> bool {
        // Only so many of the places are for events.
        if self.seen.events_queued.fetch_add(1, Ordering::AcqRel) < EVENTS_MAX
            && self.inputs.try_send(input).is_ok()
        {
            return true;
        }
        self.seen.events_queued.fetch_sub(1, Ordering::AcqRel);
        false
    }
}

impl SpoolSessionHandle {
    /// A session wants to be handed events from the oldest that is not acknowledged on, marked with the number returned. `None`:
    /// ask again.
    pub(super) fn begin_session(&self, out: mpsc::WeakSender<TelemetryMessage>) -> Option<u64> {
        let number = self.seen.sessions.fetch_add(1, Ordering::Relaxed) + 1;
        self.inputs.try_send(Input::Session(out, number)).is_ok().then_some(number)
    }

    /// The broker has it. False: not taken, so begin again.
    pub(super) fn acknowledge(&self, number: u64) -> bool {
        self.inputs.try_send(Input::Acknowledged(number)).is_ok()
    }
}

impl SpoolReceiver {
    /// Begins the thread. It ends with the process, or once every sender is gone.
    pub(crate) fn spawn(self, dir: &Path, bytes: u64) -> io::Result<SpoolSessionHandle> {
        self.spawn_with_store(SpoolDisk::new(dir), SpoolLimits::for_disk_size(bytes))
    }

    pub(super) fn spawn_with_store(
        self,
        store: impl SpoolStorage,
        limits: SpoolLimits,
    ) -> io::Result<SpoolSessionHandle> {
        let Self { inputs, keeper, teller, counters } = self;
        let seen = keeper.seen.clone();
        std::thread::Builder::new().name("palisade-spool".to_owned()).stack_size(STACK_BYTES).spawn(
            move || {
                let spool = Spool::new(store, limits, teller.clone());
                let session = None;
                Thread { spool, teller, inputs, seen, counters, session, refused: false }.run();
            },
        )?;
        Ok(keeper)
    }
}

struct Thread<S> {
    spool: Spool<S>,
    teller: EventEncoder,
    inputs: Receiver<Input>,
    seen: Arc<SpoolState>,
    counters: Arc<Counters>,
    session: Option<(mpsc::WeakSender<TelemetryMessage>, u64)>,
    /// Whether the session's queue was full.
    refused: bool,
}

impl<S: SpoolStorage> Thread<S> {
    fn run(mut self) {
        loop {
            self.say_how_it_stands();
            let input = if self.spool.disk_error().is_some() || self.refused {
                self.inputs.recv_timeout(RETRY)
            } else {
                self.inputs.recv().map_err(|_| RecvTimeoutError::Disconnected)
            };
            match input {
                Ok(input) => self.take(input),
                Err(RecvTimeoutError::Timeout) => self.spool.flush(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
            // All waiting messages are taken first, so that the position is written only once.
            loop {
                match self.inputs.try_recv() {
                    Ok(input) => self.take(input),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }
            self.spool.save_position();
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Event { boot_us, time, event } => {
                let id = self.teller.event_id(boot_us);
                self.spool.push(self.teller.encode_event(&id, boot_us, time, &event));
                self.seen.events_queued.fetch_sub(1, Ordering::AcqRel);
            }
            Input::Lost { lost, first_us, last_us } => {
                self.spool.push_gap(lost, first_us, last_us);
                self.seen.events_queued.fetch_sub(1, Ordering::AcqRel);
            }
            Input::Size(bytes) => self.spool.set_limits(SpoolLimits::for_disk_size(bytes)),
            Input::Session(out, number) => {
                self.session = Some((out, number));
                self.spool.begin_session();
            }
            Input::Acknowledged(number) => {
                self.counters.telemetry_acknowledged.increment();
                self.spool.mark_acknowledged(number);
            }
            Input::Close(session) => {
                self.hand_over();
                // With the last sender the session ends, after what was handed to it.
                drop(session);
            }
        }
        self.hand_over();
    }

    fn hand_over(&mut self) {
        self.refused = false;
        let Some((out, number)) = &self.session else { return };
        let Some(out) = out.upgrade() else {
            self.session = None;
            return;
        };
        loop {
            match out.try_reserve() {
                Ok(place) => {
                    let Some(item) = self.spool.next_message() else { return };
                    self.spool.mark_sent(&item);
                    place.send(TelemetryMessage::SpooledEvent(item, *number));
                }
                Err(mpsc::error::TrySendError::Full(())) => {
                    self.refused = true;
                    return;
                }
                Err(mpsc::error::TrySendError::Closed(())) => {
                    self.session = None;
                    return;
                }
            }
        }
    }

    fn say_how_it_stands(&mut self) {
        let (disk, memory) = self.spool.used_bytes();
        self.counters.spool_bytes.set(disk);
        self.counters.spool_memory_bytes.set(memory as u64);
        self.counters.spool_events.set(self.spool.unacknowledged_events());
        self.counters.spool_lost_events.set(self.spool.lost_events());
        self.counters.spool_failing.set(u64::from(self.spool.disk_error().is_some()));
        if let Ok(mut trouble) = self.seen.trouble.lock()
            && trouble.as_deref() != self.spool.disk_error()
        {
            *trouble = self.spool.disk_error().map(str::to_owned);
        }
    }
}
