//! The journal: hash-chained JSON lines, written and synced by a thread of their own. It records; it decides nothing, and it
//! never makes the run loop wait (SAFE-5): an append is a hand-over, and what is durable comes back on a channel.
//!
//! A disk that refuses or hangs shows in [`Journal::health`]; records wait in a bounded queue and are written when the disk
//! recovers, and what found the queue full is counted in the journal itself.

mod file;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod writer;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use palisade_journal::MAX_EVENT_BYTES;
use palisade_journal::line::DraftRecord;
use palisade_os::sync::lock;
use serde::Serialize;

use crate::identity::boottime_ms;

/// Records that may wait for the disk. An incident makes some hundreds.
pub(crate) const MAX_QUEUED_RECORDS: usize = 4096;
/// Bytes of records that may wait for the disk.
pub(crate) const MAX_QUEUED_BYTES: usize = 1024 * 1024;
/// Where the journal goes to its next file.
pub(crate) const FILE_BYTES: u64 = 16 * 1024 * 1024;
/// All files together; the oldest goes when one more would pass this.
pub(crate) const TOTAL_BYTES: u64 = 256 * 1024 * 1024;
/// An append unanswered for so long means that the disk is stuck. Shorter than the default `grace`, longer than a disk that
/// spins up or a flush behind a full cache.
pub(crate) const STALL: Duration = Duration::from_secs(2);
/// A journal without new records tests its disk so often. A disk that has failed must not first show when a fence needs it.
const TEST_INTERVAL: Duration = Duration::from_secs(20);

/// How a journal is kept.
#[derive(Clone, Debug)]
pub struct JournalWriterOptions {
    /// Its directory; made if missing.
    pub(crate) dir: PathBuf,
    /// This host's name in the configuration.
    pub(crate) host: String,
    /// The incarnation's life name.
    pub(crate) incarnation: [u8; 8],
    /// See [`FILE_BYTES`].
    pub(crate) max_file_bytes: u64,
    /// See [`TOTAL_BYTES`].
    pub(crate) max_total_bytes: u64,
    /// See [`STALL`].
    pub(crate) stall_timeout: Duration,
    /// See [`TEST_INTERVAL`]. A test may take as long, because a busy disk does no harm while no record waits.
    pub(crate) disk_test_interval: Duration,
}

impl JournalWriterOptions {
    /// The journal in `dir`, sizes and limits as designed.
    pub fn new(dir: PathBuf, host: &str, life: [u8; 8]) -> Self {
        Self {
            dir,
            host: host.to_owned(),
            incarnation: life,
            max_file_bytes: FILE_BYTES,
            max_total_bytes: TOTAL_BYTES,
            stall_timeout: STALL,
            disk_test_interval: TEST_INTERVAL,
        }
    }
}

/// A record is on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurableRecord {
    /// As given to `Journal::try_append_at`.
    pub token: u64,
    /// The line's number.
    pub(crate) line_number: u64,
}

/// Whether records become durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JournalHealth {
    /// They do.
    Ok,
    /// The disk refuses them; they are tried again.
    Failing {
        /// The file and the kernel's answer.
        error: String,
    },
    /// The disk has not answered.
    Stalled {
        /// The age of the oldest append without an answer.
        age_ms: u64,
    },
}

/// A record was not taken.
#[derive(Debug)]
pub enum AppendError {
    /// The queue is full; the loss is counted and will stand in the journal.
    QueueFull,
    /// The event is longer than [`MAX_EVENT_BYTES`].
    TooLong {
        /// Its length.
        bytes: usize,
    },
    /// The event cannot be written as JSON.
    Serialise(serde_json::Error),
    /// The writer has ended.
    Closed,
}

impl fmt::Display for AppendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::QueueFull => write!(
                f,
                "the audit log's disk is too slow: more than {MAX_QUEUED_RECORDS} records or {MAX_QUEUED_BYTES} bytes wait for it"
            ),
            Self::TooLong { bytes } => {
                write!(
                    f,
                    "a record of {bytes} bytes is too large for the agent's audit log (at most {MAX_EVENT_BYTES}). This is a bug in Palisade"
                )
            }
            Self::Serialise(error) => write!(f, "an audit log record cannot be written as JSON: {error}"),
            Self::Closed => f.write_str("the audit log is already closed"),
        }
    }
}

impl std::error::Error for AppendError {}

/// A record on its way to the writer.
struct PendingRecord {
    draft: DraftRecord,
    token: Option<u64>,
}

/// The state that the handle and the writer share.
#[derive(Default)]
struct JournalWriterState {
    /// Records that the writer has answered for, in the order of their appending.
    completed_records: AtomicU64,
    /// Bytes of events handed over and not answered for.
    queued_bytes: AtomicUsize,
    /// Records refused since the last gap that was written down.
    lost_records: AtomicU64,
    /// While the writer tests the disk: the time (CLOCK_BOOTTIME ms) from which that counts as a hang. Otherwise 0.
    test_deadline_ms: AtomicU64,
    /// The handle is gone: stop trying.
    is_closing: AtomicBool,
    failing: Mutex<Option<String>>,
}

impl JournalWriterState {
    fn set_failing(&self, error: Option<String>) {
        *lock(&self.failing) = error;
    }
}

/// The run loop's end of the journal.
pub struct Journal {
    queue: Option<mpsc::SyncSender<PendingRecord>>,
    shared: Arc<JournalWriterState>,
    /// When each record still unanswered was handed over (CLOCK_BOOTTIME ms); the first is number `shared.answered + 1`.
    waiting: VecDeque<u64>,
    popped: u64,
    stall: Duration,
    done: Option<tokio::sync::oneshot::Receiver<()>>,
    thread: std::thread::Thread,
}

impl Journal {
    /// Starts the writer. Opening the directory, and finding the chain's end, happens on its thread: a failure there shows in
    /// [`Self::health`] and is tried again. Errors only if the thread cannot be made.
    pub fn open(
        options: JournalWriterOptions,
    ) -> io::Result<(Self, tokio::sync::mpsc::Receiver<DurableRecord>)> {
        Self::with_storage(options, file::JournalDisk)
    }

    fn with_storage(
        options: JournalWriterOptions,
        disk: impl file::JournalStorage,
    ) -> io::Result<(Self, tokio::sync::mpsc::Receiver<DurableRecord>)> {
        let shared = Arc::new(JournalWriterState::default());
        let (queue, pending) = mpsc::sync_channel(MAX_QUEUED_RECORDS);
        // Room for every record that can wait, so a slow run loop holds up the writer and never loses an answer.
        let (durable, answers) = tokio::sync::mpsc::channel(MAX_QUEUED_RECORDS);
        let (end, done) = tokio::sync::oneshot::channel();
        let stall = options.stall_timeout;
        let thread = writer::spawn(options, disk, pending, durable, shared.clone(), end)?;
        let waiting = VecDeque::new();
        Ok((
            Self { queue: Some(queue), shared, waiting, popped: 0, stall, done: Some(done), thread },
            answers,
        ))
    }

    /// Hands over a record of `boot_ms` (CLOCK_BOOTTIME, a moment ago). With a token, its [`DurableRecord`] follows once the line is
    /// synced. Never waits.
    pub(crate) fn try_append_at(
        &mut self,
        event: &impl Serialize,
        token: Option<u64>,
        boot_ms: u64,
    ) -> Result<(), AppendError> {
        let event = serde_json::to_vec(event).map_err(AppendError::Serialise)?;
        if event.len() > MAX_EVENT_BYTES {
            return Err(AppendError::TooLong { bytes: event.len() });
        }
        self.forget_answered();
        let bytes = event.len();
        // SAFE-12: what waits for the disk is bounded in records (the channel) and in bytes.
        if self.shared.queued_bytes.load(Ordering::Acquire).saturating_add(bytes) > MAX_QUEUED_BYTES {
            return Err(self.refuse());
        }
        let pending = PendingRecord { draft: DraftRecord { time: SystemTime::now(), boot_ms, event }, token };
        self.shared.queued_bytes.fetch_add(bytes, Ordering::AcqRel);
        match self.queue.as_ref().map(|queue| queue.try_send(pending)) {
            Some(Ok(())) => {
                self.waiting.push_back(boot_ms);
                Ok(())
            }
            Some(Err(mpsc::TrySendError::Full(_))) => {
                self.shared.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
                Err(self.refuse())
            }
            Some(Err(mpsc::TrySendError::Disconnected(_))) | None => Err(AppendError::Closed),
        }
    }

    /// Hands over a record of just now.
    pub fn try_append(&mut self, event: &impl Serialize, token: Option<u64>) -> Result<(), AppendError> {
        self.try_append_at(event, token, boottime_ms())
    }

    fn refuse(&self) -> AppendError {
        self.shared.lost_records.fetch_add(1, Ordering::AcqRel);
        AppendError::QueueFull
    }

    /// Whether records become durable. Look at each turn of the run loop: a stuck disk announces nothing.
    pub fn health(&mut self) -> JournalHealth {
        self.forget_answered();
        let oldest_ms = self.waiting.front().map_or(0, |since| boottime_ms().saturating_sub(*since));
        if let Some(error) = lock(&self.shared.failing).clone() {
            return JournalHealth::Failing { error };
        }
        // SAFE-5: a disk that hangs is found by the age of its oldest unanswered append, never by waiting for it.
        if u128::from(oldest_ms) > self.stall.as_millis() {
            return JournalHealth::Stalled { age_ms: oldest_ms };
        }
        let deadline_ms = self.shared.test_deadline_ms.load(Ordering::Acquire);
        if deadline_ms > 0 && boottime_ms() > deadline_ms {
            return JournalHealth::Stalled { age_ms: boottime_ms() - deadline_ms };
        }
        JournalHealth::Ok
    }

    /// No more records. The writer ends once it has written what waits, or at its next failure; the receiver then resolves.
    /// Wait for it with a time limit: a stuck disk never answers.
    pub fn close(mut self) -> tokio::sync::oneshot::Receiver<()> {
        self.done.take().unwrap_or_else(|| tokio::sync::oneshot::channel().1)
    }

    fn forget_answered(&mut self) {
        let answered = self.shared.completed_records.load(Ordering::Acquire);
        while self.popped < answered && self.waiting.pop_front().is_some() {
            self.popped += 1;
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.queue = None;
        self.shared.is_closing.store(true, Ordering::Release);
        self.thread.unpark();
    }
}

#[cfg(test)]
mod tests;
