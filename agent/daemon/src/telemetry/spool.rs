//! The spool: ledger and disk together, one step at a time. Its thread is in [`super::spool_thread`].

use std::io;
use std::time::SystemTime;

use palisade_os::time::now_ms;

use super::messages::{self, EventEncoder};
use super::spool_index::{
    EventGap, NextMessage, SpoolIndex, SpoolLimits, SpoolPosition, SpooledEvent, WritePlan,
};
use super::store::{self, SpoolRead, SpoolStorage};
use crate::identity::boottime_us;

/// Something on its way to the broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OutgoingMessage {
    /// The number for its acknowledgement.
    pub(super) number: u64,
    /// The message.
    pub(super) payload: Vec<u8>,
}

pub(super) struct Spool<S> {
    store: S,
    ledger: SpoolIndex,
    limits: SpoolLimits,
    teller: EventEncoder,
    opened: bool,
    saved: Option<SpoolPosition>,
    /// Why the disk takes nothing, as long as it does not.
    trouble: Option<String>,
    /// Events that were shed.
    lost: u64,
}

impl<S: SpoolStorage> Spool<S> {
    /// Opens it; a disk that cannot be opened is tried again with each event.
    pub(super) fn new(store: S, limits: SpoolLimits, teller: EventEncoder) -> Self {
        let first = first_number();
        let ledger = SpoolIndex::new(
            limits,
            Vec::new(),
            first,
            SpoolPosition { oldest_unacknowledged: first, gap: None },
        );
        let mut spool =
            Self { store, ledger, limits, teller, opened: false, saved: None, trouble: None, lost: 0 };
        spool.flush();
        spool
    }

    /// Keeps an event until the broker has acknowledged it.
    pub(super) fn push(&mut self, payload: Vec<u8>) {
        let number = self.ledger.allocate_number();
        let if_shed = messages::gap_if_dropped(number, &payload);
        let before = self.ledger.lost_from_memory();
        // Behind what waits already, so that all stay in order.
        self.ledger.keep_in_memory(SpooledEvent { payload, gap_if_dropped: if_shed });
        self.lost += self.ledger.lost_from_memory().saturating_sub(before);
        self.flush();
    }

    /// Events are missing before the next one.
    pub(super) fn push_gap(&mut self, lost: u64, first_us: u64, last_us: u64) {
        self.lost += lost;
        let id = |us| Some(self.teller.event_id(us));
        let gap = EventGap { last_number: 0, lost_count: lost, first_id: id(first_us), last_id: id(last_us) };
        self.push(self.item(&gap).payload);
    }

    /// Another size: what is too much goes with the next event.
    pub(super) fn set_limits(&mut self, limits: SpoolLimits) {
        self.limits = limits;
        self.ledger.set_limits(limits);
    }

    /// Writes what waits in memory, oldest first, as far as the disk takes it.
    pub(super) fn flush(&mut self) {
        let flushed = self.try_flush();
        match (&self.trouble, flushed) {
            (None, Err(error)) => {
                tracing::error!(%error, "events for central monitoring are kept only in memory, because the disk cannot be written");
                self.trouble = Some(error.to_string());
            }
            (Some(_), Ok(())) => {
                tracing::info!("events for central monitoring can be written to the disk again");
                self.trouble = None;
            }
            (Some(_), Err(error)) => self.trouble = Some(error.to_string()),
            (None, Ok(())) => {}
        }
    }

    fn try_flush(&mut self) -> io::Result<()> {
        if !self.opened {
            self.open()?;
        }
        let mut wrote = false;
        while let Some(waiting) = self.ledger.oldest_buffered() {
            let (number, line) = match waiting {
                Ok(kept) => (
                    kept.gap_if_dropped.last_number,
                    store::encode_line(kept.gap_if_dropped.last_number, &kept.payload),
                ),
                Err(gap) => (gap.last_number, store::encode_line(gap.last_number, &self.item(gap).payload)),
            };
            self.write(number, &line)?;
            self.ledger.pop_buffered();
            wrote = true;
        }
        if self.trouble.is_some() && !wrote {
            // The broker took what waited. Whether the disk is well again shows in a write alone.
            self.store.save_position(&self.ledger.position())?;
        }
        Ok(())
    }

    fn open(&mut self) -> io::Result<()> {
        let found = self.store.open()?;
        if found.torn_bytes > 0 {
            tracing::warn!(
                bytes = found.torn_bytes,
                "the agent removed an event for central monitoring that a crash had cut off"
            );
        }
        let begins = found.segments.first().map_or_else(first_number, |(first, _)| *first);
        let position = found.position.unwrap_or(SpoolPosition { oldest_unacknowledged: begins, gap: None });
        let told =
            position.gap.as_ref().map_or(0, |gap| gap.last_number + 1).max(position.oldest_unacknowledged);
        let end = found.next_number.max(told);
        let ledger = SpoolIndex::new(self.limits, found.segments, end, position);
        let earlier = std::mem::replace(&mut self.ledger, ledger);
        // Events from before the disk could be opened get their numbers after those on the disk.
        self.ledger.adopt_buffered(earlier);
        self.opened = true;
        Ok(())
    }

    fn write(&mut self, number: u64, line: &[u8]) -> io::Result<()> {
        loop {
            match self.ledger.plan_write(line.len() as u64) {
                WritePlan::DropSegment { segment, first_number: from } => {
                    let end = self.ledger.segment_end(segment);
                    if from < end && !self.ledger.is_lost(end - 1) {
                        let lost = store::segment_gap(&mut self.store, segment, from, end);
                        self.lost += lost.as_ref().map_or(0, |gap| gap.lost_count);
                        self.ledger.record_loss(lost);
                        self.save_position();
                    }
                    self.store.remove_segment(segment)?;
                    self.ledger.note_segment_deleted();
                }
                WritePlan::BeginSegment { segment } => {
                    self.store.create_segment(segment)?;
                    self.ledger.note_segment_created(segment);
                }
                WritePlan::WriteAt { segment, offset: at } => {
                    self.store.write(segment, at, line)?;
                    self.ledger.note_written(number, line.len() as u64);
                    return Ok(());
                }
            }
        }
    }

    /// A session with the broker begins.
    pub(super) fn begin_session(&mut self) {
        self.ledger.begin_session();
    }

    /// The next message to publish, if there is one and the window has room. The caller says [`Self::mark_sent`] once it is handed over.
    pub(super) fn next_message(&mut self) -> Option<OutgoingMessage> {
        loop {
            let (segment, from) = match self.ledger.next_message()? {
                NextMessage::Gap(gap) => return Some(self.item(&gap)),
                NextMessage::FromMemory { number, payload } => {
                    return Some(OutgoingMessage { number, payload: payload.to_vec() });
                }
                NextMessage::FromDisk { segment, first_number: from } => (segment, from),
            };
            let end = self.ledger.segment_end(segment);
            let read = self.store.read(segment, from).unwrap_or_else(|error| {
                tracing::warn!(%error, "some events for central monitoring cannot be read from the disk, and are skipped");
                SpoolRead::End { damaged_lines: end.saturating_sub(from).max(1) }
            });
            let (next, damaged) = match read {
                // Damage before the very one that is looked for was told already.
                SpoolRead::Event { number, payload, damaged_lines: damaged }
                    if number < end && (damaged == 0 || number == from) =>
                {
                    return Some(OutgoingMessage { number, payload });
                }
                SpoolRead::Event { number, damaged_lines: damaged, .. } if number < end => (number, damaged),
                SpoolRead::Event { damaged_lines: damaged, .. }
                | SpoolRead::End { damaged_lines: damaged } => (end, damaged),
            };
            self.ledger.skip_to(next);
            if damaged > 0 && next > from {
                self.lost += damaged;
                return Some(self.item(&EventGap {
                    last_number: next - 1,
                    lost_count: damaged,
                    first_id: None,
                    last_id: None,
                }));
            }
        }
    }

    /// A gap as a message.
    fn item(&self, gap: &EventGap) -> OutgoingMessage {
        OutgoingMessage {
            number: gap.last_number,
            payload: self.teller.encode_gap(gap, boottime_us(), SystemTime::now()),
        }
    }

    /// That item is on its way.
    pub(super) fn mark_sent(&mut self, item: &OutgoingMessage) {
        self.ledger.mark_sent(item.number, item.payload.len());
    }

    /// The broker has it.
    pub(super) fn mark_acknowledged(&mut self, number: u64) {
        self.ledger.mark_acknowledged(number);
        while let Some(segment) = self.ledger.finished_segment() {
            // First, so that a restart takes nothing for lost.
            self.save_position();
            // Left for the next time if the disk does not do it.
            if self.store.remove_segment(segment).is_err() {
                break;
            }
            self.ledger.note_segment_deleted();
        }
    }

    /// Remembers up to where the broker has acknowledged, if that changed. A failure costs no more than events told again.
    pub(super) fn save_position(&mut self) {
        let position = self.ledger.position();
        if self.opened
            && self.saved.as_ref() != Some(&position)
            && self.store.save_position(&position).is_ok()
        {
            self.saved = Some(position);
        }
    }

    /// Why the disk takes nothing.
    pub(super) fn disk_error(&self) -> Option<&str> {
        self.trouble.as_deref()
    }

    /// Events that were shed since the start.
    pub(super) fn lost_events(&self) -> u64 {
        self.lost
    }

    /// Events without an acknowledgement.
    pub(super) fn unacknowledged_events(&self) -> u64 {
        self.ledger.unacknowledged_events()
    }

    /// Bytes on the disk, and in memory for want of it.
    pub(super) fn used_bytes(&self) -> (u64, usize) {
        (self.ledger.disk_bytes(), self.ledger.memory_bytes())
    }
}

/// The number of the first event of a new spool: the wall clock's ms, so that a spool that was deleted does not begin anew.
fn first_number() -> u64 {
    now_ms().max(1)
}

#[cfg(test)]
mod tests;
