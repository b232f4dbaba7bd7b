//! Writes the journal, which operators know as the audit log: a sequence of JSON lines, each of which
//! includes the hash of the previous one.
//!
//! The agent must have a record on the disk before it fences a host or starts a workload, but its run loop
//! must never wait for a disk (SAFE-5). So [`Journal`] only queues records. A separate thread writes and
//! syncs them, and then confirms on a channel that they are durable.
//!
//! If the disk fails or hangs, [`Journal::health`] reports that. Records then wait in a bounded queue until
//! the disk recovers. Those that do not fit are dropped, and their number is written to the journal later.
//!
//! Tags such as SAFE-5 refer to the safety rules in `agent/ARCHITECTURE.md`.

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

/// The maximum number of records that wait for the disk. An incident produces a few hundred.
pub(crate) const MAX_QUEUED_RECORDS: usize = 4096;
/// The maximum total size of the records that wait for the disk.
pub(crate) const MAX_QUEUED_BYTES: usize = 1024 * 1024;
/// The size at which the journal continues in a new file.
pub(crate) const MAX_FILE_BYTES: u64 = 16 * 1024 * 1024;
/// The size limit for all files together. The oldest file is deleted when a new one would exceed it.
pub(crate) const MAX_TOTAL_BYTES: u64 = 256 * 1024 * 1024;
/// The disk counts as stalled if a record is not durable after this time, which is long enough for a disk to
/// spin up or to flush a full cache. It is shorter than the default `grace` setting, the time for which a
/// host without a quorum keeps its workloads running.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which an idle journal tests its disk, so that a failure is detected before a fence depends
/// on the disk.
const DISK_TEST_INTERVAL: Duration = Duration::from_secs(20);

/// The location, identity and limits of a journal.
#[derive(Clone, Debug)]
pub struct JournalWriterOptions {
    /// The journal's directory, which is created if it is missing.
    pub(crate) dir: PathBuf,
    /// This host's name in the configuration.
    pub(crate) host: String,
    /// The id of this host's incarnation (its current membership in the cluster), which each line includes.
    pub(crate) incarnation: [u8; 8],
    /// See [`MAX_FILE_BYTES`].
    pub(crate) max_file_bytes: u64,
    /// See [`MAX_TOTAL_BYTES`].
    pub(crate) max_total_bytes: u64,
    /// See [`STALL_TIMEOUT`].
    pub(crate) stall_timeout: Duration,
    /// See [`DISK_TEST_INTERVAL`]. This is also the time limit for a test, because a slow disk does no harm
    /// while no record is waiting.
    pub(crate) disk_test_interval: Duration,
}

impl JournalWriterOptions {
    /// Returns the options for a journal in `dir`, with the default limits.
    pub fn new(dir: PathBuf, host: &str, incarnation: [u8; 8]) -> Self {
        Self {
            dir,
            host: host.to_owned(),
            incarnation,
            max_file_bytes: MAX_FILE_BYTES,
            max_total_bytes: MAX_TOTAL_BYTES,
            stall_timeout: STALL_TIMEOUT,
            disk_test_interval: DISK_TEST_INTERVAL,
        }
    }
}

/// The confirmation that a record has been written and synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurableRecord {
    /// The token that the caller passed when it appended the record.
    pub token: u64,
    /// The number of the record's line in the journal.
    pub(crate) line_number: u64,
}

/// Whether the journal can write records to its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JournalHealth {
    /// Records are being written.
    Ok,
    /// The disk returns errors. The writer keeps retrying.
    Failing {
        /// The path and the operating system's error message.
        error: String,
    },
    /// A write or a sync is taking too long.
    Stalled {
        /// How long the oldest queued record has been waiting, or by how much a test of the disk is overdue.
        age_ms: u64,
    },
}

/// The reason why a record was not queued.
#[derive(Debug)]
pub enum AppendError {
    /// The queue is full. The number of dropped records is written to the journal later.
    QueueFull,
    /// The event is longer than [`MAX_EVENT_BYTES`].
    TooLong {
        /// The length of the serialised event.
        bytes: usize,
    },
    /// The event cannot be written as JSON.
    Serialise(serde_json::Error),
    /// The writer thread has exited.
    Closed,
}

impl fmt::Display for AppendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::QueueFull => write!(
                f,
                "the audit log's disk is too slow: more than {MAX_QUEUED_RECORDS} records or {MAX_QUEUED_BYTES} bytes are waiting to be written"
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

/// A record in the queue to the writer thread.
struct PendingRecord {
    draft: DraftRecord,
    token: Option<u64>,
}

/// The value of `test_deadline_ms` while the disk is not being tested. The field is atomic, so it cannot be
/// an `Option`.
const NO_DISK_TEST: u64 = 0;

/// The state that [`Journal`] shares with the writer thread.
#[derive(Default)]
struct JournalWriterState {
    /// The number of queued records that have become durable. Records complete in the order of the queue.
    completed_records: AtomicU64,
    /// The total size of the events that are queued and not yet durable.
    queued_bytes: AtomicUsize,
    /// The number of records that have been dropped since such a loss was last noted in the journal.
    lost_records: AtomicU64,
    /// The time by which the running disk test must finish, in milliseconds of `CLOCK_BOOTTIME`, or
    /// [`NO_DISK_TEST`].
    test_deadline_ms: AtomicU64,
    /// Set when the [`Journal`] is dropped, so that the writer stops retrying.
    is_closing: AtomicBool,
    /// The last error of the disk, until a retry succeeds.
    last_error: Mutex<Option<String>>,
}

impl JournalWriterState {
    fn set_last_error(&self, error: Option<String>) {
        *lock(&self.last_error) = error;
    }
}

/// The handle through which records are appended to the journal.
pub struct Journal {
    queue: Option<mpsc::SyncSender<PendingRecord>>,
    shared: Arc<JournalWriterState>,
    /// The time at which each record that is not durable yet was queued, oldest first, in milliseconds of
    /// `CLOCK_BOOTTIME`.
    queued_at_ms: VecDeque<u64>,
    /// The number of completed records that have been removed from `queued_at_ms`.
    removed_count: u64,
    stall_timeout: Duration,
    writer_exited: Option<tokio::sync::oneshot::Receiver<()>>,
    thread: std::thread::Thread,
}

impl Journal {
    /// Starts the writer thread. Returns the handle, and the channel on which durable records are confirmed.
    ///
    /// The thread opens the directory itself. If that fails, [`Self::health`] reports it, and the thread
    /// retries. This function fails only if the thread cannot be started.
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
        // This channel is as large as the queue. If it fills up anyway, the writer blocks, so no confirmation
        // is lost.
        let (confirmation_sender, confirmations) = tokio::sync::mpsc::channel(MAX_QUEUED_RECORDS);
        let (exit_sender, writer_exited) = tokio::sync::oneshot::channel();
        let stall_timeout = options.stall_timeout;
        let thread = writer::spawn(options, disk, pending, confirmation_sender, shared.clone(), exit_sender)?;
        let journal = Self {
            queue: Some(queue),
            shared,
            queued_at_ms: VecDeque::new(),
            removed_count: 0,
            stall_timeout,
            writer_exited: Some(writer_exited),
            thread,
        };
        Ok((journal, confirmations))
    }

    /// Queues a record without blocking. `boot_ms` is the time of the event on `CLOCK_BOOTTIME`, and must be
    /// recent. If a `token` is given, a [`DurableRecord`] with that token is sent once the record is synced.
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
        self.remove_completed();
        let bytes = event.len();
        // SAFE-12: the channel limits the number of queued records, and this check limits their size.
        if self.shared.queued_bytes.load(Ordering::Acquire).saturating_add(bytes) > MAX_QUEUED_BYTES {
            return Err(self.count_dropped_record());
        }
        let pending = PendingRecord { draft: DraftRecord { time: SystemTime::now(), boot_ms, event }, token };
        self.shared.queued_bytes.fetch_add(bytes, Ordering::AcqRel);
        match self.queue.as_ref().map(|queue| queue.try_send(pending)) {
            Some(Ok(())) => {
                self.queued_at_ms.push_back(boot_ms);
                Ok(())
            }
            Some(Err(mpsc::TrySendError::Full(_))) => {
                self.shared.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
                Err(self.count_dropped_record())
            }
            Some(Err(mpsc::TrySendError::Disconnected(_))) | None => Err(AppendError::Closed),
        }
    }

    /// Queues a record with the current time, without blocking. If a `token` is given, a [`DurableRecord`]
    /// with that token is sent once the record is synced.
    pub fn try_append(&mut self, event: &impl Serialize, token: Option<u64>) -> Result<(), AppendError> {
        self.try_append_at(event, token, boottime_ms())
    }

    fn count_dropped_record(&self) -> AppendError {
        self.shared.lost_records.fetch_add(1, Ordering::AcqRel);
        AppendError::QueueFull
    }

    /// Returns the state of the disk. The caller must poll this regularly, because a hung disk causes no
    /// notification.
    pub fn health(&mut self) -> JournalHealth {
        self.remove_completed();
        let oldest_age_ms =
            self.queued_at_ms.front().map_or(0, |queued_at| boottime_ms().saturating_sub(*queued_at));
        if let Some(error) = lock(&self.shared.last_error).clone() {
            return JournalHealth::Failing { error };
        }
        // SAFE-5: a hung disk is detected by the age of the oldest queued record, never by waiting for the
        // disk.
        if u128::from(oldest_age_ms) > self.stall_timeout.as_millis() {
            return JournalHealth::Stalled { age_ms: oldest_age_ms };
        }
        let deadline_ms = self.shared.test_deadline_ms.load(Ordering::Acquire);
        if deadline_ms != NO_DISK_TEST && boottime_ms() > deadline_ms {
            return JournalHealth::Stalled { age_ms: boottime_ms() - deadline_ms };
        }
        JournalHealth::Ok
    }

    /// Closes the journal. The returned receiver resolves when the writer has written all queued records, or
    /// has hit an error. Wait for it with a timeout, because it never resolves if the disk hangs.
    pub fn close(mut self) -> tokio::sync::oneshot::Receiver<()> {
        self.writer_exited.take().unwrap_or_else(|| tokio::sync::oneshot::channel().1)
    }

    fn remove_completed(&mut self) {
        let completed = self.shared.completed_records.load(Ordering::Acquire);
        while self.removed_count < completed && self.queued_at_ms.pop_front().is_some() {
            self.removed_count += 1;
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
