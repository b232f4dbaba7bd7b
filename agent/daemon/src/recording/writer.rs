//! The thread that writes the recording of the engine's inputs. No other part of the agent waits for these
//! writes.
//!
//! The recording consists of files called *segments*, each of which begins with a snapshot of the engine.
//! After a disk error, the thread abandons the current segment and counts the following inputs as lost. After
//! a pause, it asks the agent's main loop to begin a new segment, because only that loop can take a snapshot.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::sync::lock;

use super::format::{InputBytes, MAGIC, SegmentEntry, diff};
use super::{RecorderMessage, RecorderState, RecordingOptions, SYNC_INTERVAL, frame, segments};
use crate::counters::Counters;
use crate::realtime::THREAD_STACK_BYTES;

/// The disk operations of the recording. Tests replace them to inject faults.
pub(super) trait RecordingStorage: Send + 'static {
    fn write(&mut self, file: &mut File, bytes: &[u8]) -> io::Result<()>;
}

/// The real disk.
pub(super) struct RecordingDisk;

impl RecordingStorage for RecordingDisk {
    fn write(&mut self, file: &mut File, bytes: &[u8]) -> io::Result<()> {
        file.write_all(bytes)
    }
}

/// The segment being written.
struct CurrentSegment {
    path: PathBuf,
    file: File,
    /// The total length of the frames that were written completely.
    len: u64,
    /// The time of the last step on the engine's clock.
    time_ms: u64,
    /// The last heartbeat of each host in this segment.
    last_heartbeats: BTreeMap<u8, Vec<u8>>,
    /// The time of the oldest write that has not been synced.
    unsynced_since: Option<Instant>,
}

struct Writer<S> {
    options: RecordingOptions,
    disk: S,
    shared: Arc<RecorderState>,
    counters: Arc<Counters>,
    current: Option<CurrentSegment>,
    /// The time of the last disk error, until a new segment has been started.
    last_failure_at: Option<Instant>,
    /// The number of inputs that could not be written since the last successful write.
    lost_inputs: u64,
}

pub(super) fn spawn(
    options: RecordingOptions,
    disk: impl RecordingStorage,
    pending: mpsc::Receiver<RecorderMessage>,
    shared: Arc<RecorderState>,
    counters: Arc<Counters>,
    exit_sender: tokio::sync::oneshot::Sender<()>,
) -> io::Result<()> {
    let mut writer =
        Writer { options, disk, shared, counters, current: None, last_failure_at: None, lost_inputs: 0 };
    let builder = std::thread::Builder::new().name("recording".into()).stack_size(THREAD_STACK_BYTES);
    builder.spawn(move || {
        writer.run(&pending);
        // The signal is optional, so its receiver may have been dropped.
        let _ = exit_sender.send(());
    })?;
    Ok(())
}

impl<S: RecordingStorage> Writer<S> {
    fn run(&mut self, pending: &mpsc::Receiver<RecorderMessage>) {
        loop {
            match pending.recv_timeout(SYNC_INTERVAL) {
                Ok(message) => {
                    let bytes = message.byte_count();
                    self.handle_message(message);
                    self.shared.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
                }
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
            }
            self.sync_if_older_than(SYNC_INTERVAL);
        }
        self.end_segment(0);
    }

    fn handle_message(&mut self, message: RecorderMessage) {
        match message {
            RecorderMessage::BeginSegment { head, time_ms, lost_inputs } => {
                self.shared.wants_segment.store(false, Ordering::Release);
                self.switch_segment(&head, time_ms, lost_inputs);
                self.shared.is_segment_queued.store(false, Ordering::Release);
            }
            RecorderMessage::Step { time_ms, peer, input, digest, events } => {
                let Some(current) = self.current.as_mut() else {
                    self.count_lost_input();
                    return;
                };
                let entry = SegmentEntry::Step {
                    since_previous_ms: time_ms.saturating_sub(current.time_ms),
                    input: compress_input(&current.last_heartbeats, peer, &input),
                    digest,
                    events,
                };
                let written = self.write_entry(&entry);
                match (written, self.current.as_mut()) {
                    (Ok(()), Some(current)) => {
                        current.time_ms = time_ms;
                        if let Some(peer) = peer {
                            current.last_heartbeats.insert(peer, input);
                        }
                        if current.len >= self.options.rotate_at_bytes {
                            self.shared.wants_segment.store(true, Ordering::Release);
                        }
                    }
                    (Ok(()), None) => self.count_lost_input(),
                    (Err(error), _) => {
                        self.handle_disk_error(&error);
                        self.count_lost_input();
                    }
                }
            }
        }
    }

    /// Ends the current segment, and begins the next one with `head`. `lost_inputs` is the number of inputs
    /// that did not fit into the queue.
    fn switch_segment(&mut self, head: &[u8], time_ms: u64, lost_inputs: u64) {
        let lost_inputs = lost_inputs.saturating_add(std::mem::take(&mut self.lost_inputs));
        self.end_segment(lost_inputs);
        match self.create_segment(head, time_ms) {
            Ok(()) => {
                if self.last_failure_at.take().is_some() || lost_inputs > 0 {
                    tracing::warn!(
                        lost = lost_inputs,
                        "the recording for `palisade replay` continues after a gap. Some inputs are missing"
                    );
                }
                self.set_last_error(None);
            }
            Err(error) => {
                self.lost_inputs = lost_inputs;
                self.handle_disk_error(&error);
            }
        }
    }

    fn create_segment(&mut self, head: &[u8], time_ms: u64) -> io::Result<()> {
        let (path, mut file) = segments::create_next(&self.options)?;
        let mut bytes = MAGIC.to_vec();
        if !frame::append(&mut bytes, head) {
            return Err(io::Error::other(
                "the snapshot of the agent's state is too large to be recorded, so `palisade replay` cannot replay the decisions from this period",
            ));
        }
        if let Err(error) = self.disk.write(&mut file, &bytes) {
            // A segment without its head is useless.
            drop(PrivateFiles.remove(&path));
            return Err(error);
        }
        self.count_written_bytes(bytes.len());
        self.current = Some(CurrentSegment {
            path,
            file,
            len: bytes.len() as u64,
            time_ms,
            last_heartbeats: BTreeMap::new(),
            unsynced_since: Some(Instant::now()),
        });
        Ok(())
    }

    /// Writes the end marker of the current segment, if there is one, and closes the segment.
    fn end_segment(&mut self, lost_inputs: u64) {
        if self.current.is_none() {
            return;
        }
        let end_marker = if lost_inputs > 0 { SegmentEntry::Gap { lost_inputs } } else { SegmentEntry::End };
        // An error is ignored, because a segment can be read without its end marker.
        drop(self.write_entry(&end_marker));
        self.sync_if_older_than(Duration::ZERO);
        self.current = None;
    }

    /// Appends `entry` as one frame. After an error, the segment ends with the previous frame.
    fn write_entry(&mut self, entry: &SegmentEntry) -> io::Result<()> {
        let Some(current) = self.current.as_mut() else { return Ok(()) };
        let body = postcard::to_vec(entry).map_err(io::Error::other)?;
        let mut bytes = Vec::with_capacity(body.len() + 8);
        let fits = frame::append(&mut bytes, &body)
            && current.len.saturating_add(bytes.len() as u64) <= self.options.max_segment_bytes;
        if !fits {
            return Err(io::Error::other("the recording file has no room for this input"));
        }
        if let Err(error) = self.disk.write(&mut current.file, &bytes) {
            // Remove any partially written frame. If that fails too, the reader will report the incomplete
            // frame.
            drop(current.file.set_len(current.len));
            return Err(error);
        }
        current.len += bytes.len() as u64;
        current.unsynced_since.get_or_insert_with(Instant::now);
        self.count_written_bytes(bytes.len());
        Ok(())
    }

    /// Syncs the current segment if it has unsynced data that is at least `max_age` old.
    fn sync_if_older_than(&mut self, max_age: Duration) {
        let Some(current) = self.current.as_mut() else { return };
        if current.unsynced_since.is_some_and(|since| since.elapsed() >= max_age) {
            current.unsynced_since = None;
            if let Err(error) = current.file.sync_data() {
                self.handle_disk_error(&error);
            }
        }
    }

    fn count_written_bytes(&self, bytes: usize) {
        self.counters.recording_bytes.add(bytes as u64);
    }

    /// Counts an input as lost, and asks for a new segment unless the last disk error is too recent.
    fn count_lost_input(&mut self) {
        self.lost_inputs += 1;
        self.counters.recording_lost_inputs.increment();
        if self.last_failure_at.is_none_or(|since| since.elapsed() >= self.options.retry_delay) {
            self.shared.wants_segment.store(true, Ordering::Release);
        }
    }

    /// Abandons the current segment after a disk error, and raises the alarm. Only the first error in a
    /// series is logged.
    fn handle_disk_error(&mut self, error: &io::Error) {
        let path = self.current.take().map_or(self.options.dir.clone(), |current| current.path);
        if self.last_failure_at.is_none() {
            tracing::error!(%error, path = %path.display(), "decisions cannot be recorded for `palisade replay`");
        }
        self.last_failure_at = Some(Instant::now());
        self.set_last_error(Some(format!("{}: {error}", path.display())));
    }

    fn set_last_error(&self, error: Option<String>) {
        *lock(&self.shared.last_error) = error;
    }
}

/// Encodes a heartbeat from `peer` as its difference from the previous one if possible. Other inputs are
/// stored in full.
fn compress_input(last_heartbeats: &BTreeMap<u8, Vec<u8>>, peer: Option<u8>, input: &[u8]) -> InputBytes {
    if let Some(host) = peer
        && let Some(previous) = last_heartbeats.get(&host)
        && let Some(changed_runs) = diff(previous, input)
    {
        return InputBytes::HeartbeatDiff { host, changed_runs };
    }
    InputBytes::Whole(input.to_vec())
}
