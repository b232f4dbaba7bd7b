//! The thread that writes the journal (the audit log). No other part of the agent waits for the journal's
//! disk.
//!
//! The thread takes the queued records, encodes each as a line that includes the hash of the previous line,
//! and writes them in batches with one sync each. Then it confirms that they are durable. After a disk error,
//! it retries until it succeeds or the journal is closed.
//!
//! Tags such as SAFE-5 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use nix::fcntl::Flock;
use palisade_journal::line::{self, DraftRecord};
use palisade_os::time::duration_ms;
use serde::Serialize;

use super::file::{self, ChainEnd, CurrentFile, JournalStorage, TornTail};
use super::{DurableRecord, JournalWriterOptions, JournalWriterState, NO_DISK_TEST, PendingRecord};
use crate::files::with_path;
use crate::identity::boottime_ms;
use crate::realtime::THREAD_STACK_BYTES;

/// The size at which a batch is full. This limits how much has to be written again after a failure.
const MAX_BATCH_BYTES: usize = 256 * 1024;
/// The pause before a failed disk operation is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A record about the journal itself.
#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum InternalRecord {
    /// Recovery has cut `bytes` bytes off the end of a file. `moved_to` is the file that holds a copy of
    /// them, unless the disk was full.
    JournalTorn { bytes: u64, moved_to: Option<String> },
    /// This many records were dropped because the queue was full.
    JournalGap { lost: u64 },
}

/// An encoded line that is not yet durable.
struct EncodedLine {
    line_number: u64,
    bytes: Vec<u8>,
    /// `None` for an [`InternalRecord`], which does not come from the queue.
    confirmation: Option<PendingConfirmation>,
}

/// The data that is needed to confirm a queued record once it is durable.
struct PendingConfirmation {
    event_bytes: usize,
    token: Option<u64>,
}

struct Writer<S> {
    options: JournalWriterOptions,
    /// `options.incarnation` in hexadecimal.
    incarnation_hex: String,
    disk: S,
    confirmation_sender: tokio::sync::mpsc::Sender<DurableRecord>,
    shared: Arc<JournalWriterState>,
    /// The lock on the journal's directory. The kernel releases it even if the process crashes.
    lock: Option<Flock<File>>,
    current: Option<CurrentFile>,
    /// The last line of the journal, including the lines in `batch`.
    chain_end: ChainEnd,
    /// The lines that have been encoded but are not yet durable.
    batch: Vec<EncodedLine>,
}

pub(super) fn spawn(
    options: JournalWriterOptions,
    disk: impl JournalStorage,
    pending: mpsc::Receiver<PendingRecord>,
    confirmation_sender: tokio::sync::mpsc::Sender<DurableRecord>,
    shared: Arc<JournalWriterState>,
    exit_sender: tokio::sync::oneshot::Sender<()>,
) -> io::Result<std::thread::Thread> {
    let incarnation_hex = hex::encode(options.incarnation);
    let empty_chain = ChainEnd { line_number: 0, hash: line::LineHash::NONE };
    let mut writer = Writer {
        options,
        incarnation_hex,
        disk,
        confirmation_sender,
        shared,
        lock: None,
        current: None,
        chain_end: empty_chain,
        batch: Vec::new(),
    };
    let builder = std::thread::Builder::new().name("journal".into()).stack_size(THREAD_STACK_BYTES);
    let thread = builder.spawn(move || {
        writer.run(&pending);
        // Release the directory lock before signalling the exit, because the receiver of the signal may
        // reopen the journal immediately.
        drop(writer);
        // The signal is optional, so its receiver may have been dropped.
        let _ = exit_sender.send(());
    })?;
    Ok(thread.thread().clone())
}

impl<S: JournalStorage> Writer<S> {
    fn run(&mut self, pending: &mpsc::Receiver<PendingRecord>) {
        if self.retry_until_closed(Self::recover).is_break() {
            return;
        }
        loop {
            // The batch may already hold records about the recovery, which must not wait for other records.
            if self.batch.is_empty() {
                match pending.recv_timeout(self.options.disk_test_interval) {
                    Ok(record) => self.encode(record),
                    Err(mpsc::RecvTimeoutError::Timeout) => {
                        if self.retry_until_closed(Self::test_disk).is_break() {
                            return;
                        }
                        continue;
                    }
                    Err(mpsc::RecvTimeoutError::Disconnected) => return,
                }
            }
            self.fill_batch(pending);
            if self.retry_until_closed(Self::commit).is_break() {
                return;
            }
        }
    }

    /// Adds queued records to the batch until it is full, followed by a `JournalGap` record if any were
    /// dropped.
    fn fill_batch(&mut self, pending: &mpsc::Receiver<PendingRecord>) {
        let mut bytes: usize = self.batch.iter().map(|encoded| encoded.bytes.len()).sum();
        while bytes < MAX_BATCH_BYTES
            && let Ok(record) = pending.try_recv()
        {
            self.encode(record);
            bytes += self.batch.last().map_or(0, |encoded| encoded.bytes.len());
        }
        let lost = self.shared.lost_records.swap(0, Ordering::AcqRel);
        if lost > 0 {
            self.encode_internal(&InternalRecord::JournalGap { lost });
        }
    }

    /// Runs `work` until it succeeds, and publishes each error for [`super::Journal::health`]. Returns
    /// `Break` if `work` fails after the journal has been closed.
    fn retry_until_closed(&mut self, mut work: impl FnMut(&mut Self) -> io::Result<()>) -> ControlFlow<()> {
        let mut has_failed = false;
        loop {
            match work(self) {
                Ok(()) => {
                    if has_failed {
                        tracing::info!("the audit log can be written again");
                        self.shared.set_last_error(None);
                    }
                    return ControlFlow::Continue(());
                }
                Err(error) => {
                    if !has_failed {
                        tracing::error!(%error, "the audit log cannot be written. Check its disk. Palisade keeps trying");
                    }
                    has_failed = true;
                    self.shared.set_last_error(Some(error.to_string()));
                }
            }
            if self.shared.is_closing.load(Ordering::Acquire) {
                return ControlFlow::Break(());
            }
            #[expect(clippy::disallowed_methods, reason = "closing the journal wakes this thread")]
            std::thread::park_timeout(RETRY_DELAY);
        }
    }

    fn recover(&mut self) -> io::Result<()> {
        if self.lock.is_none() {
            self.lock = Some(file::lock(&self.options.dir)?);
        }
        let recovered = file::recover(&self.options.dir, self.options.max_file_bytes)?;
        self.chain_end = recovered.chain_end;
        self.current = recovered.current_file;
        for TornTail { bytes, moved_to } in recovered.torn_tails {
            let moved_to = moved_to.map(|path| path.display().to_string());
            self.encode_internal(&InternalRecord::JournalTorn { bytes, moved_to });
        }
        Ok(())
    }

    /// Tests the disk by rewriting and syncing the final newline, which leaves the file unchanged. This fails
    /// only if writing a record would fail too.
    fn test_disk(&mut self) -> io::Result<()> {
        let Some(CurrentFile { path, file, synced_len: len @ 1.. }) = &self.current else { return Ok(()) };
        let limit_ms = duration_ms(self.options.disk_test_interval);
        self.shared.test_deadline_ms.store(boottime_ms().saturating_add(limit_ms), Ordering::Release);
        let written = self.disk.write_at(file, b"\n", *len - 1).and_then(|()| self.disk.sync(file));
        self.shared.test_deadline_ms.store(NO_DISK_TEST, Ordering::Release);
        written.map_err(with_path(path))
    }

    fn encode_internal(&mut self, record: &InternalRecord) {
        // Serialising cannot fail, because these records contain only numbers and strings.
        let event = serde_json::to_vec(record).unwrap_or_else(|_| b"null".to_vec());
        let draft = DraftRecord { time: SystemTime::now(), boot_ms: boottime_ms(), event };
        self.add_to_batch(&draft, None);
    }

    fn encode(&mut self, record: PendingRecord) {
        let confirmation = PendingConfirmation { event_bytes: record.draft.event.len(), token: record.token };
        self.add_to_batch(&record.draft, Some(confirmation));
    }

    fn add_to_batch(&mut self, draft: &DraftRecord, confirmation: Option<PendingConfirmation>) {
        let line_number = self.chain_end.line_number + 1;
        let mut bytes = Vec::with_capacity(draft.event.len() + 512);
        let hash = line::encode(
            &mut bytes,
            line_number,
            draft,
            &self.options.host,
            &self.incarnation_hex,
            self.chain_end.hash,
        );
        self.chain_end = ChainEnd { line_number, hash };
        self.batch.push(EncodedLine { line_number, bytes, confirmation });
    }

    /// Writes the batch with one sync for each file, and confirms the records that have become durable. After
    /// an error, the remaining lines stay in the batch.
    fn commit(&mut self) -> io::Result<()> {
        while let Some(first) = self.batch.first() {
            let is_full = |current: &CurrentFile| {
                current.synced_len > 0
                    && current.synced_len + first.bytes.len() as u64 > self.options.max_file_bytes
            };
            if self.current.as_ref().is_none_or(is_full) {
                let JournalWriterOptions { dir, max_file_bytes, max_total_bytes, .. } = &self.options;
                // The first line of the new file includes the hash of the last line of the old one.
                self.current =
                    Some(file::create_file(dir, first.line_number, *max_file_bytes, *max_total_bytes)?);
            }
            let Some(current) = self.current.as_mut() else { continue };
            let mut buffer = Vec::new();
            let mut count = 0;
            for encoded in &self.batch {
                let len = current.synced_len + (buffer.len() + encoded.bytes.len()) as u64;
                if count > 0 && len > self.options.max_file_bytes {
                    break;
                }
                buffer.extend_from_slice(&encoded.bytes);
                count += 1;
            }
            // After a failed sync, the data is written again instead of only being synced again. The kernel
            // may have dropped the pages that it could not write, and would report the next sync as
            // successful.
            let written = self.disk.write_at(&current.file, &buffer, current.synced_len);
            // SAFE-5: a record is confirmed only after it has been synced.
            written.and_then(|()| self.disk.sync(&current.file)).map_err(with_path(&current.path))?;
            current.synced_len += buffer.len() as u64;
            self.confirm(count);
        }
        Ok(())
    }

    /// Removes the first `count` lines from the batch, and confirms their records.
    fn confirm(&mut self, count: usize) {
        for encoded in self.batch.drain(..count) {
            let Some(confirmation) = encoded.confirmation else { continue };
            self.shared.queued_bytes.fetch_sub(confirmation.event_bytes, Ordering::AcqRel);
            self.shared.completed_records.fetch_add(1, Ordering::AcqRel);
            if let Some(token) = confirmation.token {
                // Sending fails only if the agent is shutting down.
                let _ = self
                    .confirmation_sender
                    .blocking_send(DurableRecord { token, line_number: encoded.line_number });
            }
        }
    }
}
