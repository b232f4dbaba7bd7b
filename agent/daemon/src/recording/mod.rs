//! Records every input of the decision engine together with its outcome, so that `palisade replay` can
//! reproduce the agent's decisions.
//!
//! A recording is a series of files, called *segments*. Each segment begins with a snapshot of the engine and
//! its configuration, so it can be replayed on its own. Then it has one *step* for each input. If an input
//! cannot be recorded, the segment ends there, and a new one begins as soon as possible.
//!
//! The agent's run loop never waits for the disk: it queues the steps for a writer thread. That thread writes
//! each step at once, so a crash of the process loses only the queue. A power failure also loses the steps of
//! the last `SYNC_INTERVAL`.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

mod format;
mod frame;
mod old_layouts;
mod reader;
mod recorded_engine;
mod redaction;
mod segments;
#[cfg(any(test, feature = "testing"))]
mod tampering;
mod writer;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use palisade_core::replay::StepOutcome;
use palisade_os::sync::lock;
use palisade_proto::Time;

use crate::counters::Counters;

pub use format::{LAYOUT_VERSION, SegmentHead};
pub use reader::{SegmentEnding, SegmentReader};
pub(crate) use recorded_engine::RecordedEngine;
pub use redaction::redact_segment;
pub use segments::list;
#[cfg(any(test, feature = "testing"))]
pub use tampering::{with_program_version, with_wrong_digest};

/// The name of the recording's directory, which is inside the directory of the journal (the audit log).
pub const DIR: &str = "recording";
/// The maximum size of one segment.
pub(crate) const MAX_SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
/// The size limit for all segments together. The oldest one is deleted when a new one could exceed it. The
/// main limit is on size rather than number, so that an agent that restarts repeatedly does not push out the
/// recording of the original problem.
pub(crate) const MAX_TOTAL_BYTES: u64 = 64 * 1024 * 1024;
/// The maximum number of segments, however small they are.
pub(crate) const MAX_SEGMENTS: usize = 256;
/// The maximum number of steps that wait for the disk, which is about ten seconds' worth in a busy cluster.
const MAX_QUEUED_STEPS: usize = 1024;
/// The maximum total size of the messages that wait for the disk. Several snapshots fit into an empty queue.
const MAX_QUEUED_BYTES: usize = 1024 * 1024;
/// The interval at which the writer thread syncs the current segment.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a disk error before a new segment is attempted.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The location and limits of a recording.
#[derive(Clone, Debug)]
pub(crate) struct RecordingOptions {
    /// The recording's directory, which is created if it is missing.
    pub(crate) dir: PathBuf,
    /// See [`MAX_SEGMENT_BYTES`].
    pub(crate) max_segment_bytes: u64,
    /// The size at which the writer asks for a new segment. This leaves room for the steps that are already
    /// queued.
    pub(crate) rotate_at_bytes: u64,
    /// See [`MAX_TOTAL_BYTES`].
    pub(crate) max_total_bytes: u64,
    /// See [`RETRY_DELAY`].
    pub(crate) retry_delay: Duration,
}

impl RecordingOptions {
    /// Returns the options for a recording in a subdirectory of `journal_dir`, with the default limits.
    pub(crate) fn new(journal_dir: &std::path::Path) -> Self {
        Self {
            dir: journal_dir.join(DIR),
            max_segment_bytes: MAX_SEGMENT_BYTES,
            rotate_at_bytes: MAX_SEGMENT_BYTES - 2 * MAX_QUEUED_BYTES as u64,
            max_total_bytes: MAX_TOTAL_BYTES,
            retry_delay: RETRY_DELAY,
        }
    }
}

/// A message to the writer thread.
enum RecorderMessage {
    /// Ends the current segment and begins a new one.
    BeginSegment {
        /// The [`SegmentHead`], serialised with postcard.
        head: Vec<u8>,
        time_ms: u64,
        /// The number of inputs that were dropped since the last queued step.
        lost_inputs: u64,
    },
    /// One input and its outcome.
    Step {
        time_ms: u64,
        /// The id of the sender, if the input is a heartbeat.
        peer: Option<u8>,
        /// The input, serialised with postcard.
        input: Vec<u8>,
        digest: Option<palisade_core::replay::ActionDigest>,
        events: Vec<String>,
    },
}

impl RecorderMessage {
    fn byte_count(&self) -> usize {
        match self {
            Self::BeginSegment { head, .. } => head.len(),
            Self::Step { input, events, .. } => input.len() + events.iter().map(String::len).sum::<usize>(),
        }
    }
}

/// The state that [`Recorder`] shares with the writer thread.
#[derive(Default)]
struct RecorderState {
    /// The total size of the messages that the writer has not yet processed.
    queued_bytes: AtomicUsize,
    /// Set by the writer if the current segment is full, or if it is time to retry after a disk error.
    wants_segment: AtomicBool,
    /// Set while a `BeginSegment` message is queued. Until the writer processes that message, `wants_segment`
    /// refers to the previous segment and must be ignored.
    is_segment_queued: AtomicBool,
    last_error: Mutex<Option<String>>,
}

/// The handle through which steps are queued for the writer thread.
pub(crate) struct Recorder {
    queue: mpsc::SyncSender<RecorderMessage>,
    shared: Arc<RecorderState>,
    counters: Arc<Counters>,
    /// Whether a segment has been begun and every input since then was queued. Steps after a missing input
    /// could not be replayed, so they are dropped until the next segment.
    is_segment_intact: bool,
    /// Set by [`Self::request_new_segment`].
    is_segment_requested: bool,
    /// The number of inputs that were dropped since the last queued step.
    lost_inputs: u64,
    writer_exited: tokio::sync::oneshot::Receiver<()>,
}

impl Recorder {
    /// Starts the writer thread. Disk errors are reported by [`Self::alarm`], and the thread retries.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub(crate) fn open(options: RecordingOptions, counters: Arc<Counters>) -> std::io::Result<Self> {
        Self::with_storage(options, counters, writer::RecordingDisk)
    }

    fn with_storage(
        options: RecordingOptions,
        counters: Arc<Counters>,
        disk: impl writer::RecordingStorage,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(RecorderState::default());
        let (queue, pending) = mpsc::sync_channel(MAX_QUEUED_STEPS);
        let (exit_sender, writer_exited) = tokio::sync::oneshot::channel();
        writer::spawn(options, disk, pending, shared.clone(), counters.clone(), exit_sender)?;
        Ok(Self {
            queue,
            shared,
            counters,
            is_segment_intact: false,
            is_segment_requested: false,
            lost_inputs: 0,
            writer_exited,
        })
    }

    /// Whether a new segment should begin now, and the queue has room for it.
    fn wants_segment(&self) -> bool {
        let is_wanted = !self.is_segment_intact
            || self.is_segment_requested
            || self.shared.wants_segment.load(Ordering::Acquire);
        is_wanted
            && !self.shared.is_segment_queued.load(Ordering::Acquire)
            && self.shared.queued_bytes.load(Ordering::Acquire) <= MAX_QUEUED_BYTES / 2
    }

    /// Queues the beginning of a new segment, without blocking.
    fn begin_segment(&mut self, head: &SegmentHead) {
        // Serialising cannot fail, because a head contains only numbers, strings and bytes.
        let Ok(bytes) = postcard::to_vec(head) else { return };
        let begin = RecorderMessage::BeginSegment {
            head: bytes,
            time_ms: head.engine_time_ms,
            lost_inputs: self.lost_inputs,
        };
        self.shared.is_segment_queued.store(true, Ordering::Release);
        if self.try_enqueue(begin) {
            self.is_segment_intact = true;
            self.is_segment_requested = false;
            self.lost_inputs = 0;
        } else {
            self.shared.is_segment_queued.store(false, Ordering::Release);
        }
    }

    /// Makes the next input begin a new segment, provided that the queue has room.
    fn request_new_segment(&mut self) {
        self.is_segment_requested = true;
    }

    /// Queues a serialised input and its outcome, without blocking.
    fn record(&mut self, time: Time, peer: Option<u8>, input: Vec<u8>, outcome: &StepOutcome) {
        let events = outcome.events.iter().filter_map(|event| serde_json::to_string(event).ok()).collect();
        let step = RecorderMessage::Step { time_ms: time.0, peer, input, digest: outcome.digest, events };
        if self.is_segment_intact && self.try_enqueue(step) {
            return;
        }
        self.is_segment_intact = false;
        self.lost_inputs += 1;
        self.counters.recording_lost_inputs.increment();
    }

    /// Returns `false` if the queue is full.
    fn try_enqueue(&self, message: RecorderMessage) -> bool {
        let bytes = message.byte_count();
        // SAFE-12: the channel limits the number of queued messages, and this check limits their size.
        if self.shared.queued_bytes.load(Ordering::Acquire).saturating_add(bytes) > MAX_QUEUED_BYTES {
            return false;
        }
        self.shared.queued_bytes.fetch_add(bytes, Ordering::AcqRel);
        let is_queued = self.queue.try_send(message).is_ok();
        if !is_queued {
            self.shared.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
        }
        is_queued
    }

    /// Returns the text of an alarm while the recording cannot be written.
    fn alarm(&self) -> Option<String> {
        let last_error = lock(&self.shared.last_error).clone();
        last_error.map(|error| {
            format!("decisions are not recorded for `palisade replay`: {error}. Check the disk of /var/lib/palisade")
        })
    }

    /// Closes the recording. The returned receiver resolves when the writer has processed the queue. Wait for
    /// it with a timeout, because it never resolves if the disk hangs.
    fn close(self) -> tokio::sync::oneshot::Receiver<()> {
        self.writer_exited
    }
}

#[cfg(test)]
pub(crate) mod tests;
