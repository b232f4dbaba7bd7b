//! The recorder's thread: the only place of the agent that waits for this disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Instant;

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

/// The disk itself.
pub(super) struct RecordingDisk;

impl RecordingStorage for RecordingDisk {
    fn write(&mut self, file: &mut File, bytes: &[u8]) -> io::Result<()> {
        file.write_all(bytes)
    }
}

/// The segment being written.
struct Current {
    path: PathBuf,
    file: File,
    /// Bytes of whole frames.
    len: u64,
    at_ms: u64,
    /// The last heartbeat of each host in this segment.
    heard: BTreeMap<u8, Vec<u8>>,
    /// Since when something is not synced.
    unsynced: Option<Instant>,
}

struct Writer<S> {
    options: RecordingOptions,
    disk: S,
    shared: Arc<RecorderState>,
    counters: Arc<Counters>,
    current: Option<Current>,
    /// When the disk last refused.
    refused: Option<Instant>,
    /// Inputs that were taken over and could not be written, since the last one that was.
    lost: u64,
}

pub(super) fn spawn(
    options: RecordingOptions,
    disk: impl RecordingStorage,
    pending: mpsc::Receiver<RecorderMessage>,
    shared: Arc<RecorderState>,
    counters: Arc<Counters>,
    end: tokio::sync::oneshot::Sender<()>,
) -> io::Result<()> {
    let mut writer = Writer { options, disk, shared, counters, current: None, refused: None, lost: 0 };
    let builder = std::thread::Builder::new().name("recording".into()).stack_size(THREAD_STACK_BYTES);
    builder.spawn(move || {
        writer.run(&pending);
        // Nobody may be waiting for the end.
        let _ = end.send(());
    })?;
    Ok(())
}

impl<S: RecordingStorage> Writer<S> {
    fn run(&mut self, pending: &mpsc::Receiver<RecorderMessage>) {
        loop {
            match pending.recv_timeout(SYNC_INTERVAL) {
                Ok(pending) => {
                    let bytes = pending.byte_count();
                    self.deal_with(pending);
                    self.shared.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
                }
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
            }
            self.sync(false);
        }
        self.end_segment(0);
    }

    fn deal_with(&mut self, pending: RecorderMessage) {
        match pending {
            RecorderMessage::BeginSegment { head, at_ms, lost_inputs: lost } => {
                self.shared.wants_segment.store(false, Ordering::Release);
                self.begin(&head, at_ms, lost);
                self.shared.is_segment_queued.store(false, Ordering::Release);
            }
            RecorderMessage::Step { at_ms, peer, input, digest, events } => {
                let Some(current) = self.current.as_mut() else { return self.lose() };
                let after_ms = at_ms.saturating_sub(current.at_ms);
                let said = said(&current.heard, peer, &input);
                let written = self.write(&SegmentEntry::Step {
                    since_previous_ms: after_ms,
                    input: said,
                    digest,
                    events,
                });
                match (written, self.current.as_mut()) {
                    (Ok(()), Some(current)) => {
                        current.at_ms = at_ms;
                        if let Some(peer) = peer {
                            current.heard.insert(peer, input);
                        }
                        if current.len >= self.options.rotate_at_bytes {
                            self.shared.wants_segment.store(true, Ordering::Release);
                        }
                    }
                    (Ok(()), None) => self.lose(),
                    (Err(error), _) => {
                        self.refuse(&error);
                        self.lose();
                    }
                }
            }
        }
    }

    /// Ends the segment before and begins the next one with `head`.
    fn begin(&mut self, head: &[u8], at_ms: u64, lost: u64) {
        let lost = lost.saturating_add(std::mem::take(&mut self.lost));
        self.end_segment(lost);
        match self.begin_segment(head, at_ms) {
            Ok(()) => {
                if self.refused.take().is_some() || lost > 0 {
                    tracing::warn!(
                        lost,
                        "the recording for `palisade replay` continues after a gap. Some inputs are missing"
                    );
                }
                self.set_failing(None);
            }
            Err(error) => {
                self.lost = lost;
                self.refuse(&error);
            }
        }
    }

    fn begin_segment(&mut self, head: &[u8], at_ms: u64) -> io::Result<()> {
        let (path, mut file) = segments::create_next(&self.options)?;
        let mut bytes = MAGIC.to_vec();
        if !frame::append(&mut bytes, head) {
            return Err(io::Error::other(
                "the snapshot of the agent's state is too large to be recorded, so `palisade replay` cannot repeat the decisions of this time",
            ));
        }
        if let Err(error) = self.disk.write(&mut file, &bytes) {
            // A segment without its head tells nothing.
            drop(PrivateFiles.remove(&path));
            return Err(error);
        }
        self.count(bytes.len());
        let (len, heard) = (bytes.len() as u64, BTreeMap::new());
        self.current = Some(Current { path, file, len, at_ms, heard, unsynced: Some(Instant::now()) });
        Ok(())
    }

    /// The last mark of the present segment, if there is one.
    fn end_segment(&mut self, lost: u64) {
        if self.current.is_none() {
            return;
        }
        let mark = if lost > 0 { SegmentEntry::Gap { lost_inputs: lost } } else { SegmentEntry::End };
        // A disk that does not take it: a reader sees where the segment ends all the same.
        drop(self.write(&mark));
        self.sync(true);
        self.current = None;
    }

    /// Appends one frame; after an error the segment ends with the whole frame before.
    fn write(&mut self, mark: &SegmentEntry) -> io::Result<()> {
        let Some(current) = self.current.as_mut() else { return Ok(()) };
        let body = postcard::to_allocvec(mark).map_err(io::Error::other)?;
        let mut bytes = Vec::with_capacity(body.len() + 8);
        let fits = frame::append(&mut bytes, &body)
            && current.len.saturating_add(bytes.len() as u64) <= self.options.max_segment_bytes;
        if !fits {
            return Err(io::Error::other("the file for the inputs of the engine has no room for this input"));
        }
        if let Err(error) = self.disk.write(&mut current.file, &bytes) {
            // Removes the part that a full disk still took. If that fails, a reader sees a torn end.
            drop(current.file.set_len(current.len));
            return Err(error);
        }
        current.len += bytes.len() as u64;
        current.unsynced.get_or_insert_with(Instant::now);
        self.count(bytes.len());
        Ok(())
    }

    fn sync(&mut self, now: bool) {
        let Some(current) = self.current.as_mut() else { return };
        if current.unsynced.is_some_and(|since| now || since.elapsed() >= SYNC_INTERVAL) {
            current.unsynced = None;
            if let Err(error) = current.file.sync_data() {
                self.refuse(&error);
            }
        }
    }

    fn count(&self, bytes: usize) {
        self.counters.recording_bytes.add(bytes as u64);
    }

    fn lose(&mut self) {
        self.lost += 1;
        self.counters.recording_lost_inputs.increment();
        if self.refused.is_none_or(|since| since.elapsed() >= self.options.retry_delay) {
            self.shared.wants_segment.store(true, Ordering::Release);
        }
    }

    /// The disk does not take it. Told once; guarding goes on.
    fn refuse(&mut self, error: &io::Error) {
        let path = self.current.take().map_or(self.options.dir.clone(), |current| current.path);
        if self.refused.is_none() {
            tracing::error!(%error, path = %path.display(), "decisions cannot be recorded for `palisade replay`");
        }
        self.refused = Some(Instant::now());
        self.set_failing(Some(format!("{}: {error}", path.display())));
    }

    fn set_failing(&self, error: Option<String>) {
        *lock(&self.shared.last_error) = error;
    }
}

fn said(heard: &BTreeMap<u8, Vec<u8>>, peer: Option<u8>, input: &[u8]) -> InputBytes {
    let like = peer.and_then(|host| {
        let runs = diff(heard.get(&host)?, input)?;
        Some(InputBytes::HeartbeatDiff { host, changed_runs: runs })
    });
    like.unwrap_or_else(|| InputBytes::Whole(input.to_vec()))
}
