//! The flight recorder: every input of the engine and what came of it, so that `palisade replay` can feed them again. It
//! records; it decides nothing, and guarding never waits for it.
//!
//! Segments lie beside the journal. Each begins with a snapshot of the engine and its configuration and holds every input from
//! there on; when one could not be taken, the segment ends with a mark that says so, and the next one begins as soon as it can.
//! Every frame is handed to the kernel at once, so a process that dies loses none; a power cut loses at most `SYNC_INTERVAL`.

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

/// The recording's directory, in the journal's.
pub const DIR: &str = "recording";
/// Where the recording goes to its next segment.
pub(crate) const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
/// All segments together; the oldest goes when one more could pass this. By size, not by number, so that an agent that is
/// started again and again does not push out what led there.
pub(crate) const TOTAL_BYTES: u64 = 64 * 1024 * 1024;
/// The most segments, however small.
pub(crate) const SEGMENTS_MAX: usize = 256;
/// Inputs that may wait for the disk: some ten seconds of a busy cluster.
const QUEUE_STEPS: usize = 1024;
/// Bytes that may wait for the disk. More than one snapshot always has room in an empty queue.
const QUEUE_BYTES: usize = 1024 * 1024;
/// How often what is written is synced, on the recorder's thread.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// Between two tries on a disk that refuses.
const RETRY: Duration = Duration::from_secs(5);

/// How a recording is kept.
#[derive(Clone, Debug)]
pub(crate) struct RecordingOptions {
    /// Its directory; made if missing.
    pub(crate) dir: PathBuf,
    /// See [`SEGMENT_BYTES`].
    pub(crate) max_segment_bytes: u64,
    /// When the next segment is wanted: what waits in the queue then still fits.
    pub(crate) rotate_at_bytes: u64,
    /// See [`TOTAL_BYTES`].
    pub(crate) max_total_bytes: u64,
    /// See [`RETRY`].
    pub(crate) retry_delay: Duration,
}

impl RecordingOptions {
    /// The recording beside the journal in `journal_dir`, limits as designed.
    pub(crate) fn new(journal_dir: &std::path::Path) -> Self {
        Self {
            dir: journal_dir.join(DIR),
            max_segment_bytes: SEGMENT_BYTES,
            rotate_at_bytes: SEGMENT_BYTES - 2 * QUEUE_BYTES as u64,
            max_total_bytes: TOTAL_BYTES,
            retry_delay: RETRY,
        }
    }
}

/// A message to the writer.
enum RecorderMessage {
    /// A new segment begins.
    BeginSegment {
        /// In postcard.
        head: Vec<u8>,
        at_ms: u64,
        /// Inputs since the last one recorded that found the queue full.
        lost_inputs: u64,
    },
    /// One input.
    Step {
        at_ms: u64,
        /// Whose heartbeat it is, if it is one.
        peer: Option<u8>,
        /// The input, in postcard.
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

/// The state that the run loop and the writer share.
#[derive(Default)]
struct RecorderState {
    /// Bytes handed over and not dealt with.
    queued_bytes: AtomicUsize,
    /// The writer wants a new segment: the present one is full, or there is none and the disk may take one again.
    wants_segment: AtomicBool,
    /// One was handed over, and the writer has not come to it: what it wants meanwhile is of the one before.
    is_segment_queued: AtomicBool,
    last_error: Mutex<Option<String>>,
}

/// The run loop's end of the recording.
pub(crate) struct Recorder {
    queue: mpsc::SyncSender<RecorderMessage>,
    shared: Arc<RecorderState>,
    counters: Arc<Counters>,
    /// Whether everything since the last beginning was handed over.
    whole: bool,
    /// The next input is to begin a new segment all the same.
    renew: bool,
    lost: u64,
    done: tokio::sync::oneshot::Receiver<()>,
}

impl Recorder {
    /// Starts the writer; whatever fails on the disk shows in [`Self::alarm`] and is tried again.
    ///
    /// # Errors
    /// The thread cannot be made.
    pub(crate) fn open(options: RecordingOptions, counters: Arc<Counters>) -> std::io::Result<Self> {
        Self::with_storage(options, counters, writer::RecordingDisk)
    }

    fn with_storage(
        options: RecordingOptions,
        counters: Arc<Counters>,
        disk: impl writer::RecordingStorage,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(RecorderState::default());
        let (queue, pending) = mpsc::sync_channel(QUEUE_STEPS);
        let (end, done) = tokio::sync::oneshot::channel();
        writer::spawn(options, disk, pending, shared.clone(), counters.clone(), end)?;
        Ok(Self { queue, shared, counters, whole: false, renew: false, lost: 0, done })
    }

    /// Whether a new segment should begin now, and the queue has room for it.
    fn wants_segment(&self) -> bool {
        let wanted = !self.whole || self.renew || self.shared.wants_segment.load(Ordering::Acquire);
        wanted
            && !self.shared.is_segment_queued.load(Ordering::Acquire)
            && self.shared.queued_bytes.load(Ordering::Acquire) <= QUEUE_BYTES / 2
    }

    /// Begins a segment with `head`, an engine between two inputs. Never waits.
    fn begin_segment(&mut self, head: &SegmentHead) {
        // A head is numbers, texts and bytes: it always serialises.
        let Ok(bytes) = postcard::to_allocvec(head) else { return };
        let begin =
            RecorderMessage::BeginSegment { head: bytes, at_ms: head.engine_time_ms, lost_inputs: self.lost };
        self.shared.is_segment_queued.store(true, Ordering::Release);
        if self.hand_over(begin) {
            (self.whole, self.renew, self.lost) = (true, false, 0);
        } else {
            self.shared.is_segment_queued.store(false, Ordering::Release);
        }
    }

    /// The next input begins a new segment, as soon as there is room.
    fn request_new_segment(&mut self) {
        self.renew = true;
    }

    /// Notes an input, in postcard, and what came of it. Never waits.
    fn record(&mut self, at: Time, peer: Option<u8>, input: Vec<u8>, outcome: &StepOutcome) {
        let events = outcome.events.iter().filter_map(|event| serde_json::to_string(event).ok()).collect();
        let step = RecorderMessage::Step { at_ms: at.0, peer, input, digest: outcome.digest, events };
        if self.whole && self.hand_over(step) {
            return;
        }
        self.whole = false;
        self.lost += 1;
        self.counters.recording_lost_inputs.increment();
    }

    fn hand_over(&self, pending: RecorderMessage) -> bool {
        let bytes = pending.byte_count();
        // SAFE-12: what waits for the disk is bounded in number (the channel) and in bytes.
        if self.shared.queued_bytes.load(Ordering::Acquire).saturating_add(bytes) > QUEUE_BYTES {
            return false;
        }
        self.shared.queued_bytes.fetch_add(bytes, Ordering::AcqRel);
        let taken = self.queue.try_send(pending).is_ok();
        if !taken {
            self.shared.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
        }
        taken
    }

    /// The alarm if the recording fails.
    fn alarm(&self) -> Option<String> {
        let failing = lock(&self.shared.last_error).clone();
        failing.map(|error| {
            format!("decisions are not recorded for `palisade replay`: {error}. Check the disk of /var/lib/palisade")
        })
    }

    /// No more inputs. The writer ends once it has written what waits; the receiver then resolves. Wait for it with a time
    /// limit: a stuck disk never answers.
    fn close(self) -> tokio::sync::oneshot::Receiver<()> {
        self.done
    }
}

#[cfg(test)]
pub(crate) mod tests;
