//! The spool, a bounded queue on disk that keeps telemetry events until the broker has acknowledged them.
//!
//! [`SpoolIndex`] makes the decisions, and [`Spool`] carries them out on a [`SpoolStorage`], which stores the
//! events in files called *segments*. While the disk cannot be written, events wait in memory. Events that
//! have to be dropped, or that cannot be read back, are reported to the broker as a *gap*.
//!
//! The methods block on disk I/O, so they run on a thread of their own (see [`super::spool_thread`]).

use std::io;
use std::time::SystemTime;

use palisade_os::time::now_ms;

use super::messages::{self, EventEncoder};
use super::spool_index::{
    BufferedEntry, EventGap, NextMessage, SpoolIndex, SpoolLimits, SpoolPosition, SpooledEvent, WritePlan,
};
use super::store::{self, SpoolRead, SpoolStorage};
use crate::identity::boottime_us;

/// An encoded event or gap that is ready to be published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OutgoingMessage {
    /// The number to pass to [`Spool::mark_acknowledged`].
    pub(super) number: u64,
    pub(super) payload: Vec<u8>,
}

pub(super) struct Spool<S> {
    store: S,
    index: SpoolIndex,
    limits: SpoolLimits,
    encoder: EventEncoder,
    is_open: bool,
    saved_position: Option<SpoolPosition>,
    /// The last error, for as long as the disk cannot be written.
    disk_error: Option<String>,
    lost_events: u64,
}

impl<S: SpoolStorage> Spool<S> {
    /// Opens the spool. If the storage cannot be opened, every later flush tries again.
    pub(super) fn new(store: S, limits: SpoolLimits, encoder: EventEncoder) -> Self {
        let first = initial_event_number();
        let index = SpoolIndex::new(
            limits,
            Vec::new(),
            first,
            SpoolPosition { oldest_unacknowledged: first, gap: None },
        );
        let mut spool = Self {
            store,
            index,
            limits,
            encoder,
            is_open: false,
            saved_position: None,
            disk_error: None,
            lost_events: 0,
        };
        spool.flush();
        spool
    }

    /// Adds an encoded event, which is kept until the broker has acknowledged it.
    pub(super) fn push(&mut self, payload: Vec<u8>) {
        let number = self.index.allocate_number();
        let gap_if_dropped = messages::gap_if_dropped(number, &payload);
        let lost_before = self.index.lost_from_memory();
        // Every event goes through the memory buffer, so that it cannot overtake those waiting there.
        self.index.keep_in_memory(SpooledEvent { payload, gap_if_dropped });
        self.lost_events += self.index.lost_from_memory().saturating_sub(lost_before);
        self.flush();
    }

    /// Queues a gap for events that were dropped before they reached the spool. `first_us` and `last_us` are
    /// the timestamps of the first and the last of them.
    pub(super) fn push_gap(&mut self, count: u64, first_us: u64, last_us: u64) {
        self.lost_events += count;
        // `last_number` is only a placeholder. The payload does not include it, and `push` assigns the real
        // number.
        let gap = EventGap {
            last_number: 0,
            lost_count: count,
            first_id: Some(self.encoder.event_id(first_us)),
            last_id: Some(self.encoder.event_id(last_us)),
        };
        self.push(self.gap_message(&gap).payload);
    }

    /// Changes the limits. Any excess is dropped when the next event arrives.
    pub(super) fn set_limits(&mut self, limits: SpoolLimits) {
        self.limits = limits;
        self.index.set_limits(limits);
    }

    /// Writes the buffered events to disk, oldest first, until a write fails.
    pub(super) fn flush(&mut self) {
        let result = self.try_flush();
        match (&self.disk_error, result) {
            (None, Err(error)) => {
                tracing::error!(%error, "events for central monitoring are kept only in memory, because the disk cannot be written");
                self.disk_error = Some(error.to_string());
            }
            (Some(_), Ok(())) => {
                tracing::info!("events for central monitoring can be written to the disk again");
                self.disk_error = None;
            }
            (Some(_), Err(error)) => self.disk_error = Some(error.to_string()),
            (None, Ok(())) => {}
        }
    }

    fn try_flush(&mut self) -> io::Result<()> {
        if !self.is_open {
            self.open()?;
        }
        let mut has_written = false;
        while let Some(entry) = self.index.oldest_buffered() {
            let (number, line) = match entry {
                BufferedEntry::Event(event) => {
                    (event.number(), store::encode_line(event.number(), &event.payload))
                }
                BufferedEntry::Gap(gap) => {
                    (gap.last_number, store::encode_line(gap.last_number, &self.gap_message(gap).payload))
                }
            };
            self.write(number, &line)?;
            self.index.pop_buffered();
            has_written = true;
        }
        if self.disk_error.is_some() && !has_written {
            // The buffered events were all delivered from memory, so nothing was written above. Save the
            // delivery position as a test write, to find out whether the disk works again.
            self.store.save_position(&self.index.position())?;
        }
        Ok(())
    }

    fn open(&mut self) -> io::Result<()> {
        let contents = self.store.open()?;
        if contents.torn_bytes > 0 {
            tracing::warn!(
                bytes = contents.torn_bytes,
                "removed an event for central monitoring that was truncated by a crash"
            );
        }

        let oldest = contents.segments.first().map_or_else(initial_event_number, |segment| segment.start);
        let position =
            contents.position.unwrap_or(SpoolPosition { oldest_unacknowledged: oldest, gap: None });
        let end = contents.next_number.max(position.first_pending());
        let index = SpoolIndex::new(self.limits, contents.segments, end, position);
        let previous_index = std::mem::replace(&mut self.index, index);
        self.index.adopt_buffered(previous_index);
        self.is_open = true;
        Ok(())
    }

    fn write(&mut self, number: u64, line: &[u8]) -> io::Result<()> {
        loop {
            match self.index.plan_write(line.len() as u64) {
                WritePlan::DropSegment { segment, first_number: first_unacknowledged } => {
                    let end = self.index.segment_end(segment);
                    if first_unacknowledged < end && !self.index.is_lost(end - 1) {
                        let gap = store::segment_gap(&mut self.store, segment, first_unacknowledged, end);
                        self.lost_events += gap.as_ref().map_or(0, |gap| gap.lost_count);
                        self.index.record_loss(gap);
                        self.save_position();
                    }
                    self.store.remove_segment(segment)?;
                    self.index.note_segment_deleted();
                }
                WritePlan::CreateSegment { segment } => {
                    self.store.create_segment(segment)?;
                    self.index.note_segment_created(segment);
                }
                WritePlan::WriteAt { segment, offset } => {
                    self.store.write(segment, offset, line)?;
                    self.index.note_written(number, line.len() as u64);
                    return Ok(());
                }
            }
        }
    }

    /// Starts a new session with the broker, in which all unacknowledged events are resent in order.
    pub(super) fn begin_session(&mut self) {
        self.index.begin_session();
    }

    /// Returns the next message to publish, or `None` if there is none or too many are in flight. The caller
    /// must pass the message to [`Self::mark_sent`] before asking for another.
    pub(super) fn next_message(&mut self) -> Option<OutgoingMessage> {
        loop {
            let (segment, requested_number) = match self.index.next_message()? {
                NextMessage::Gap(gap) => return Some(self.gap_message(&gap)),
                NextMessage::FromMemory { number, payload } => {
                    return Some(OutgoingMessage { number, payload: payload.to_vec() });
                }
                NextMessage::FromDisk { segment, first_number } => (segment, first_number),
            };
            let end = self.index.segment_end(segment);
            let read = self.store.read(segment, requested_number).unwrap_or_else(|error| {
                tracing::warn!(%error, "some events for central monitoring cannot be read from the disk, and are skipped");
                SpoolRead::End { damaged_lines: end.saturating_sub(requested_number).max(1) }
            });
            let (resume_at, damaged_lines) = match read {
                // Send the event unless damaged lines were skipped to reach it. If it is the requested event
                // itself, any damaged lines before it have already been reported.
                SpoolRead::Event { number, payload, damaged_lines }
                    if number < end && (damaged_lines == 0 || number == requested_number) =>
                {
                    return Some(OutgoingMessage { number, payload });
                }
                SpoolRead::Event { number, damaged_lines, .. } if number < end => (number, damaged_lines),
                SpoolRead::Event { damaged_lines, .. } | SpoolRead::End { damaged_lines } => {
                    (end, damaged_lines)
                }
            };

            self.index.skip_to(resume_at);
            if damaged_lines > 0 && resume_at > requested_number {
                self.lost_events += damaged_lines;
                return Some(self.gap_message(&EventGap::without_ids(resume_at - 1, damaged_lines)));
            }
        }
    }

    fn gap_message(&self, gap: &EventGap) -> OutgoingMessage {
        OutgoingMessage {
            number: gap.last_number,
            payload: self.encoder.encode_gap(gap, boottime_us(), SystemTime::now()),
        }
    }

    pub(super) fn mark_sent(&mut self, message: &OutgoingMessage) {
        self.index.mark_sent(message.number, message.payload.len());
    }

    /// Records an acknowledgement, and deletes the segments that are no longer needed.
    pub(super) fn mark_acknowledged(&mut self, number: u64) {
        self.index.mark_acknowledged(number);
        while let Some(segment) = self.index.finished_segment() {
            // Save the position first, or a restart would report the deleted events as lost.
            self.save_position();
            // If the deletion fails, the next acknowledgement tries again.
            if self.store.remove_segment(segment).is_err() {
                break;
            }
            self.index.note_segment_deleted();
        }
    }

    /// Saves the delivery position (the oldest unacknowledged event), if it has changed. Errors are ignored,
    /// because they only cause events to be sent again after a restart.
    pub(super) fn save_position(&mut self) {
        let position = self.index.position();
        if self.is_open
            && self.saved_position.as_ref() != Some(&position)
            && self.store.save_position(&position).is_ok()
        {
            self.saved_position = Some(position);
        }
    }

    /// Returns the reason why the disk cannot be written, or `None` if it works.
    pub(super) fn disk_error(&self) -> Option<&str> {
        self.disk_error.as_deref()
    }

    /// Returns the number of events that have been lost since the agent started.
    pub(super) fn lost_events(&self) -> u64 {
        self.lost_events
    }

    pub(super) fn unacknowledged_events(&self) -> u64 {
        self.index.unacknowledged_events()
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.index.disk_bytes()
    }

    /// Returns the size of the events that are in memory because they could not be written to disk.
    pub(super) fn memory_bytes(&self) -> usize {
        self.index.memory_bytes()
    }
}

/// Returns the first event number for an empty spool. The number is taken from the wall clock, so that
/// numbers are not reused after the spool has been deleted.
fn initial_event_number() -> u64 {
    now_ms().max(1)
}

#[cfg(test)]
mod tests;
