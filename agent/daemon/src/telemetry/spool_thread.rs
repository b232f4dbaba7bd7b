//! Runs the spool (the disk queue of telemetry events) on a thread of its own, so that a slow disk cannot
//! delay the agent.
//!
//! The agent's run loop submits events through a [`SpoolSender`]. The thread stores them and passes them to
//! the MQTT session, which reports connections and acknowledgements through a [`SpoolSessionHandle`]. Both
//! handles share one bounded queue, and neither ever blocks. Events that do not fit in the queue are dropped,
//! and reported later as a *gap*.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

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

/// The number of queue slots for events. A failover produces a few hundred events within minutes.
const MAX_QUEUED_EVENTS: usize = 256;
/// The number of queue slots that are reserved for acknowledgements and other control messages.
const MAX_QUEUED_CONTROL_MESSAGES: usize = 2 * MAX_IN_FLIGHT;
/// The thread's stack size, which is small because the agent locks its memory. The thread needs little stack,
/// since its most demanding task is encoding JSON.
const STACK_BYTES: usize = THREAD_STACK_BYTES / 2;
/// The delay before retrying after a disk error, or after the MQTT session's queue was full.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A message to the thread.
enum SpoolInput {
    Event { boot_us: u64, time: SystemTime, event: Box<Event> },
    Dropped(DroppedEvents),
    SetMaxDiskBytes(u64),
    BeginSession(Session),
    Acknowledged(u64),
    Close(mpsc::Sender<TelemetryMessage>),
}

/// Consecutive events that did not fit in the queue, with the timestamps of the first and the last one.
#[derive(Clone, Copy)]
struct DroppedEvents {
    count: u64,
    first_us: u64,
    last_us: u64,
}

/// The MQTT session to which the thread forwards events.
struct Session {
    id: u64,
    outbox: mpsc::WeakSender<TelemetryMessage>,
}

/// The state that the thread shares with its handles.
#[derive(Debug, Default)]
struct SharedState {
    events_queued: AtomicUsize,
    last_session_id: AtomicU64,
    disk_error: Mutex<Option<String>>,
}

/// The handle through which the agent's run loop submits events.
pub(crate) struct SpoolSender {
    inputs: SyncSender<SpoolInput>,
    shared: Arc<SharedState>,
    counters: Arc<Counters>,
    last_timestamp_us: u64,
    /// The events that did not fit in the queue, and that have not been reported to the thread yet.
    dropped: Option<DroppedEvents>,
}

/// The receiving end of the queue. [`Self::spawn`] turns it into a thread once telemetry is configured.
pub(crate) struct SpoolReceiver {
    inputs: Receiver<SpoolInput>,
    session_handle: SpoolSessionHandle,
    encoder: EventEncoder,
    counters: Arc<Counters>,
}

/// The handle through which an MQTT session requests and acknowledges events.
#[derive(Clone)]
pub(crate) struct SpoolSessionHandle {
    inputs: SyncSender<SpoolInput>,
    shared: Arc<SharedState>,
}

/// Creates the queue to the spool, without starting the thread.
pub(crate) fn spool_channel(encoder: EventEncoder, counters: Arc<Counters>) -> (SpoolSender, SpoolReceiver) {
    let (input_sender, inputs) = sync_channel(MAX_QUEUED_EVENTS + MAX_QUEUED_CONTROL_MESSAGES);
    let shared = Arc::new(SharedState::default());
    let session_handle = SpoolSessionHandle { inputs: input_sender.clone(), shared: shared.clone() };
    let sender = SpoolSender {
        inputs: input_sender,
        shared,
        counters: counters.clone(),
        last_timestamp_us: 0,
        dropped: None,
    };
    (sender, SpoolReceiver { inputs, session_handle, encoder, counters })
}

impl SpoolSender {
    /// Returns the timestamp for a new event, in microseconds since boot. Timestamps increase strictly,
    /// because they are part of the event's id.
    pub(crate) fn next_timestamp_us(&mut self) -> u64 {
        self.last_timestamp_us = boottime_us().max(self.last_timestamp_us + 1);
        self.last_timestamp_us
    }

    /// Submits an event without blocking. If the queue is full, the event is dropped and later reported as
    /// part of a gap.
    pub(crate) fn push_event(&mut self, boot_us: u64, event: Box<Event>) {
        self.report_dropped_events();
        // No event may be queued before the gap that precedes it.
        let is_queued = self.dropped.is_none()
            && self.send_event(SpoolInput::Event { boot_us, time: SystemTime::now(), event });
        if !is_queued {
            // SAFE-12: under overload, telemetry is the first thing to be dropped.
            self.counters.telemetry_dropped.increment();
            let dropped =
                self.dropped.get_or_insert(DroppedEvents { count: 0, first_us: boot_us, last_us: boot_us });
            dropped.count += 1;
            dropped.last_us = boot_us;
        }
    }

    /// Reports the dropped events to the thread, if the queue has room again.
    pub(crate) fn report_dropped_events(&mut self) {
        if let Some(dropped) = self.dropped
            && self.send_event(SpoolInput::Dropped(dropped))
        {
            self.dropped = None;
        }
    }

    pub(crate) fn set_max_disk_bytes(&self, bytes: u64) {
        // If the queue is full, the size is sent again at the next reload of the configuration.
        drop(self.inputs.try_send(SpoolInput::SetMaxDiskBytes(bytes)));
    }

    /// Ends the MQTT session once the pending events have been forwarded to it. `outbox` must be the last
    /// sender of the session's queue. The thread drops it after forwarding the events, which closes that
    /// queue.
    pub(crate) fn close(&self, outbox: mpsc::Sender<TelemetryMessage>) {
        drop(self.inputs.try_send(SpoolInput::Close(outbox)));
    }

    /// Returns the text of the alarm to raise while the spool cannot write to disk.
    pub(crate) fn alarm(&self) -> Option<String> {
        let disk_error = self.shared.disk_error.lock().ok().and_then(|disk_error| disk_error.clone())?;
        Some(format!(
            "events for central monitoring are kept only in memory, because the disk cannot be written: {disk_error}"
        ))
    }

    fn send_event(&self, input: SpoolInput) -> bool {
        // Events must not use the slots that are reserved for control messages.
        if self.shared.events_queued.fetch_add(1, Ordering::AcqRel) < MAX_QUEUED_EVENTS
            && self.inputs.try_send(input).is_ok()
        {
            return true;
        }
        self.shared.events_queued.fetch_sub(1, Ordering::AcqRel);
        false
    }
}

impl SpoolSessionHandle {
    /// Asks the thread to send all unacknowledged events to `outbox`, oldest first. Returns the session id
    /// with which they will be tagged, or `None` if the queue is full and the caller has to retry.
    pub(super) fn begin_session(&self, outbox: mpsc::WeakSender<TelemetryMessage>) -> Option<u64> {
        let id = self.shared.last_session_id.fetch_add(1, Ordering::Relaxed) + 1;
        self.inputs.try_send(SpoolInput::BeginSession(Session { id, outbox })).ok()?;
        Some(id)
    }

    /// Reports that the broker has acknowledged an event. Returns `false` if the queue is full, in which case
    /// the caller has to begin a new session.
    pub(super) fn acknowledge(&self, number: u64) -> bool {
        self.inputs.try_send(SpoolInput::Acknowledged(number)).is_ok()
    }
}

impl SpoolReceiver {
    /// Starts the thread, which runs until all handles have been dropped.
    pub(crate) fn spawn(self, dir: &Path, bytes: u64) -> io::Result<SpoolSessionHandle> {
        self.spawn_with_store(SpoolDisk::new(dir), SpoolLimits::for_disk_size(bytes))
    }

    pub(super) fn spawn_with_store(
        self,
        store: impl SpoolStorage,
        limits: SpoolLimits,
    ) -> io::Result<SpoolSessionHandle> {
        let Self { inputs, session_handle, encoder, counters } = self;
        let shared = session_handle.shared.clone();
        std::thread::Builder::new().name("palisade-spool".to_owned()).stack_size(STACK_BYTES).spawn(
            move || {
                let spool = Spool::new(store, limits, encoder.clone());
                SpoolThread {
                    spool,
                    encoder,
                    inputs,
                    shared,
                    counters,
                    session: None,
                    is_outbox_full: false,
                }
                .run();
            },
        )?;
        Ok(session_handle)
    }
}

struct SpoolThread<S> {
    spool: Spool<S>,
    encoder: EventEncoder,
    inputs: Receiver<SpoolInput>,
    shared: Arc<SharedState>,
    counters: Arc<Counters>,
    session: Option<Session>,
    /// Whether the last attempt to forward events found the MQTT session's queue full.
    is_outbox_full: bool,
}

impl<S: SpoolStorage> SpoolThread<S> {
    fn run(mut self) {
        loop {
            self.report_status();
            let input = if self.spool.disk_error().is_some() || self.is_outbox_full {
                self.inputs.recv_timeout(RETRY_INTERVAL)
            } else {
                self.inputs.recv().map_err(|_| RecvTimeoutError::Disconnected)
            };
            match input {
                Ok(input) => self.handle_input(input),
                Err(RecvTimeoutError::Timeout) => self.spool.flush(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
            // Handle all waiting messages first, so that the progress of delivery is saved only once.
            loop {
                match self.inputs.try_recv() {
                    Ok(input) => self.handle_input(input),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }
            self.spool.save_position();
        }
    }

    fn handle_input(&mut self, input: SpoolInput) {
        match input {
            SpoolInput::Event { boot_us, time, event } => {
                let id = self.encoder.event_id(boot_us);
                self.spool.push(self.encoder.encode_event(&id, boot_us, time, &event));
                self.shared.events_queued.fetch_sub(1, Ordering::AcqRel);
            }
            SpoolInput::Dropped(DroppedEvents { count, first_us, last_us }) => {
                self.spool.push_gap(count, first_us, last_us);
                self.shared.events_queued.fetch_sub(1, Ordering::AcqRel);
            }
            SpoolInput::SetMaxDiskBytes(bytes) => self.spool.set_limits(SpoolLimits::for_disk_size(bytes)),
            SpoolInput::BeginSession(session) => {
                self.session = Some(session);
                self.spool.begin_session();
            }
            SpoolInput::Acknowledged(number) => {
                self.counters.telemetry_acknowledged.increment();
                self.spool.mark_acknowledged(number);
            }
            SpoolInput::Close(outbox) => {
                self.forward_events();
                // Dropping the last sender ends the session once it has published the queued messages.
                drop(outbox);
            }
        }
        self.forward_events();
    }

    /// Sends events to the MQTT session until its queue is full, or the spool has no more to send.
    fn forward_events(&mut self) {
        self.is_outbox_full = false;
        let Some(session) = &self.session else { return };
        let Some(outbox) = session.outbox.upgrade() else {
            self.session = None;
            return;
        };
        loop {
            match outbox.try_reserve() {
                Ok(permit) => {
                    let Some(message) = self.spool.next_message() else { return };
                    self.spool.mark_sent(&message);
                    permit.send(TelemetryMessage::SpooledEvent(message, session.id));
                }
                Err(mpsc::error::TrySendError::Full(())) => {
                    self.is_outbox_full = true;
                    return;
                }
                Err(mpsc::error::TrySendError::Closed(())) => {
                    self.session = None;
                    return;
                }
            }
        }
    }

    /// Updates the metrics, and the disk error that [`SpoolSender::alarm`] reports.
    fn report_status(&mut self) {
        self.counters.spool_bytes.set(self.spool.disk_bytes());
        self.counters.spool_memory_bytes.set(self.spool.memory_bytes() as u64);
        self.counters.spool_events.set(self.spool.unacknowledged_events());
        self.counters.spool_lost_events.set(self.spool.lost_events());
        self.counters.spool_failing.set(u64::from(self.spool.disk_error().is_some()));
        if let Ok(mut disk_error) = self.shared.disk_error.lock()
            && disk_error.as_deref() != self.spool.disk_error()
        {
            *disk_error = self.spool.disk_error().map(str::to_owned);
        }
    }
}
