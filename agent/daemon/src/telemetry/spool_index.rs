//! The bookkeeping of the spool, which is the queue of events that the telemetry broker has not acknowledged
//! yet. The index decides where an event is written, which events are dropped when space runs out, and what
//! is sent next. It performs no I/O and reads no clock.
//!
//! Events are numbered consecutively. They are stored in files called *segments*, each of which is identified
//! by the number at which it starts. Events that cannot be written wait in a memory buffer, so buffered
//! events are always newer than those on disk.
//!
//! When the disk or the buffer is full, its oldest events are dropped. An [`EventGap`] takes their place in
//! the queue, and is sent to the broker like an event.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The maximum number of events that have been sent but not acknowledged. More would only wait in the
/// broker's buffers, and would have to be resent after each lost connection.
pub(super) const MAX_IN_FLIGHT: usize = 16;
/// SAFE-12: sending pauses when the events in flight reach this size, because they stay in memory until they
/// are acknowledged.
pub(super) const MAX_IN_FLIGHT_BYTES: usize = 256 * 1024;

const SEGMENTS_PER_SPOOL: u64 = 16;
const MIN_SEGMENT_BYTES: u64 = 1024;
const MAX_SEGMENT_BYTES: u64 = 1024 * 1024;
const MAX_BUFFER_BYTES: usize = 256 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SpoolLimits {
    /// The maximum total size of all segments.
    pub(super) disk_bytes: u64,
    /// The size at which a segment is full. Events on disk are dropped one segment at a time.
    pub(super) segment_bytes: u64,
    /// The maximum size of the memory buffer.
    pub(super) memory_bytes: usize,
}

impl SpoolLimits {
    /// Returns the limits for a spool of the given size. Segments are small, so that few events are dropped
    /// at once and a segment can be scanned quickly.
    pub(super) fn for_disk_size(disk_bytes: u64) -> Self {
        Self {
            disk_bytes,
            segment_bytes: (disk_bytes / SEGMENTS_PER_SPOOL).clamp(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES),
            memory_bytes: MAX_BUFFER_BYTES,
        }
    }
}

/// A range of events that were dropped before the broker acknowledged them. The broker may still have
/// received some of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EventGap {
    /// The number of the last lost event, which is also the gap's position in the queue.
    #[serde(rename = "number")]
    pub(super) last_number: u64,
    #[serde(rename = "lost")]
    pub(super) lost_count: u64,
    /// The id of the first lost event, or `None` if it could not be read.
    #[serde(rename = "first")]
    pub(super) first_id: Option<String>,
    /// The id of the last lost event, or `None` if it could not be read.
    #[serde(rename = "last")]
    pub(super) last_id: Option<String>,
}

impl EventGap {
    /// Returns the gap for a single lost event.
    pub(super) fn for_event(number: u64, id: &str) -> Self {
        Self {
            last_number: number,
            lost_count: 1,
            first_id: Some(id.to_owned()),
            last_id: Some(id.to_owned()),
        }
    }

    /// Returns the gap for events whose ids are unknown.
    pub(super) fn without_ids(last_number: u64, lost_count: u64) -> Self {
        Self { last_number, lost_count, first_id: None, last_id: None }
    }

    /// Merges `later`, which must directly follow this gap, into it.
    pub(super) fn extend(&mut self, later: Self) {
        self.last_number = later.last_number;
        self.lost_count = self.lost_count.saturating_add(later.lost_count);
        self.first_id = self.first_id.take().or(later.first_id);
        self.last_id = later.last_id.or(self.last_id.take());
    }
}

/// Merges `later` into `gap`, or stores it there if there is no gap yet.
pub(super) fn extend_gap(gap: &mut Option<EventGap>, later: EventGap) {
    match gap {
        Some(gap) => gap.extend(later),
        None => *gap = Some(later),
    }
}

/// The progress of delivery, which is saved so that the agent can resume after a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SpoolPosition {
    /// The number of the oldest event that the broker has not acknowledged.
    #[serde(rename = "unacknowledged")]
    pub(super) oldest_unacknowledged: u64,
    /// A gap that has to be reported before the remaining events.
    pub(super) gap: Option<EventGap>,
}

impl SpoolPosition {
    /// Returns the number of the first event that is neither acknowledged nor known to be lost.
    pub(super) fn first_pending(&self) -> u64 {
        let after_gap = self.gap.as_ref().map_or(0, |gap| gap.last_number + 1);
        after_gap.max(self.oldest_unacknowledged)
    }
}

/// An encoded event in the memory buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SpooledEvent {
    pub(super) payload: Vec<u8>,
    /// The gap to report if this event is dropped.
    pub(super) gap_if_dropped: EventGap,
}

impl SpooledEvent {
    pub(super) fn number(&self) -> u64 {
        self.gap_if_dropped.last_number
    }
}

/// An entry of the memory buffer, which is waiting to be written to disk.
pub(super) enum BufferedEntry<'a> {
    Gap(&'a EventGap),
    Event(&'a SpooledEvent),
}

/// The next step towards writing an event to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WritePlan {
    /// Make room by deleting this segment, and report its events from `first_number` onwards as lost.
    DropSegment { segment: u64, first_number: u64 },
    /// Create this segment. Its start is the number after that of the last event on disk, even if the event
    /// with that number was dropped from the buffer. The number ranges of the segments are therefore
    /// contiguous, and a missing range always means that a file was lost.
    CreateSegment { segment: u64 },
    /// There is room, so write the event at this offset.
    WriteAt { segment: u64, offset: u64 },
}

/// Where to find the next message for the broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NextMessage<'a> {
    /// A report of lost events.
    Gap(EventGap),
    /// The first event in `segment` whose number is at least `first_number`.
    FromDisk { segment: u64, first_number: u64 },
    /// An event in the memory buffer.
    FromMemory { number: u64, payload: &'a [u8] },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Segment {
    /// The number at which the segment starts, which also identifies it.
    pub(super) start: u64,
    pub(super) bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct InFlightEvent {
    number: u64,
    bytes: usize,
    acknowledged: bool,
}

/// Tracks where each event of the spool is stored, and whether it has been sent and acknowledged.
#[derive(Debug)]
pub(super) struct SpoolIndex {
    limits: SpoolLimits,
    /// The segments, oldest first. New events are appended to the last one.
    segments: VecDeque<Segment>,
    /// The number that follows the last event on disk.
    disk_end: u64,
    /// The events that have been lost from disk.
    disk_gap: Option<EventGap>,
    buffer: VecDeque<SpooledEvent>,
    buffer_bytes: usize,
    /// The events that have been dropped from the buffer.
    buffer_gap: Option<EventGap>,
    dropped_from_buffer: u64,
    next_number: u64,
    oldest_unacknowledged: u64,
    /// The number of the next event to send, or `None` before the first session with the broker.
    next_to_send: Option<u64>,
    in_flight: VecDeque<InFlightEvent>,
}

impl SpoolIndex {
    /// Creates the index from the contents of the disk. `disk_end` is the number for the next new event.
    pub(super) fn new(
        limits: SpoolLimits,
        segments: Vec<Segment>,
        disk_end: u64,
        position: SpoolPosition,
    ) -> Self {
        let expected_start = position.first_pending();
        let actual_start = segments.first().map_or(disk_end, |segment| segment.start);
        let mut disk_gap = position.gap;
        // Unacknowledged events can be missing from the disk, for example after a power failure.
        if expected_start < actual_start {
            extend_gap(&mut disk_gap, EventGap::without_ids(actual_start - 1, actual_start - expected_start));
        }

        Self {
            limits,
            segments: segments.into(),
            disk_end,
            disk_gap,
            buffer: VecDeque::new(),
            buffer_bytes: 0,
            buffer_gap: None,
            dropped_from_buffer: 0,
            next_number: disk_end,
            oldest_unacknowledged: position.oldest_unacknowledged,
            next_to_send: None,
            in_flight: VecDeque::new(),
        }
    }

    pub(super) fn set_limits(&mut self, limits: SpoolLimits) {
        self.limits = limits;
    }

    /// Returns the number for a new event.
    pub(super) fn allocate_number(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        number
    }

    /// Returns the next step towards writing `bytes` more bytes to disk.
    pub(super) fn plan_write(&self, bytes: u64) -> WritePlan {
        // SAFE-12: the oldest segment is deleted before the write, so the limit is never exceeded.
        if let Some(oldest) = self.segments.front()
            && self.disk_bytes().saturating_add(bytes) > self.limits.disk_bytes
        {
            return WritePlan::DropSegment {
                segment: oldest.start,
                first_number: self.oldest_unacknowledged.max(oldest.start),
            };
        }
        match self.segments.back() {
            Some(last)
                if last.bytes == 0 || last.bytes.saturating_add(bytes) <= self.limits.segment_bytes =>
            {
                WritePlan::WriteAt { segment: last.start, offset: last.bytes }
            }
            Some(_) | None => WritePlan::CreateSegment { segment: self.disk_end },
        }
    }

    /// Records the events that will be lost with the oldest segment. This must be called before the segment
    /// is deleted, so that a crash cannot hide the loss.
    pub(super) fn record_loss(&mut self, lost: Option<EventGap>) {
        if let Some(lost) = lost {
            extend_gap(&mut self.disk_gap, lost);
        }
    }

    /// Whether the event has already been recorded as lost. A lost event can still be on disk if an earlier
    /// attempt to delete its segment failed.
    pub(super) fn is_lost(&self, number: u64) -> bool {
        self.disk_gap.as_ref().is_some_and(|gap| gap.last_number >= number)
    }

    /// Records that the oldest segment has been deleted.
    pub(super) fn note_segment_deleted(&mut self) {
        self.segments.pop_front();
    }

    pub(super) fn note_segment_created(&mut self, segment: u64) {
        self.segments.push_back(Segment { start: segment, bytes: 0 });
    }

    /// Records that an event has been appended to the newest segment.
    pub(super) fn note_written(&mut self, number: u64, bytes: u64) {
        if let Some(last) = self.segments.back_mut() {
            last.bytes += bytes;
        }
        self.disk_end = number + 1;
    }

    /// Appends an event to the memory buffer. SAFE-12: the oldest events are dropped to keep the buffer
    /// within its limit.
    pub(super) fn keep_in_memory(&mut self, event: SpooledEvent) {
        self.buffer_bytes += event.payload.len();
        self.buffer.push_back(event);
        // The newest event is always kept, even if it exceeds the limit by itself.
        while self.buffer_bytes > self.limits.memory_bytes
            && self.buffer.len() > 1
            && let Some(oldest) = self.buffer.pop_front()
        {
            self.buffer_bytes -= oldest.payload.len();
            self.dropped_from_buffer += oldest.gap_if_dropped.lost_count;
            extend_gap(&mut self.buffer_gap, oldest.gap_if_dropped);
        }
    }

    /// Takes over the events that `earlier` buffered before the disk could be opened, and renumbers them to
    /// follow the events on disk.
    pub(super) fn adopt_buffered(&mut self, earlier: Self) {
        if let Some(mut gap) = earlier.buffer_gap {
            gap.last_number = self.allocate_number();
            self.buffer_gap = Some(gap);
        }
        for mut event in earlier.buffer {
            event.gap_if_dropped.last_number = self.allocate_number();
            self.buffer_bytes += event.payload.len();
            self.buffer.push_back(event);
        }
        self.dropped_from_buffer = earlier.dropped_from_buffer;
        if earlier.next_to_send.is_some() {
            self.begin_session();
        }
    }

    /// Returns the next entry to write to disk.
    pub(super) fn oldest_buffered(&self) -> Option<BufferedEntry<'_>> {
        match &self.buffer_gap {
            Some(gap) => Some(BufferedEntry::Gap(gap)),
            None => self.buffer.front().map(BufferedEntry::Event),
        }
    }

    /// Removes the entry that [`Self::oldest_buffered`] returns, after it has been written.
    pub(super) fn pop_buffered(&mut self) {
        if self.buffer_gap.take().is_none()
            && let Some(event) = self.buffer.pop_front()
        {
            self.buffer_bytes -= event.payload.len();
        }
    }

    /// Starts a new session with the broker, in which all unacknowledged events are resent in order.
    pub(super) fn begin_session(&mut self) {
        self.in_flight.clear();
        self.next_to_send = Some(self.oldest_unacknowledged);
    }

    /// Returns the next message to send, or `None` if there is none or too many are in flight.
    pub(super) fn next_message(&self) -> Option<NextMessage<'_>> {
        let next_to_send = self.next_to_send?;
        let bytes: usize = self.in_flight.iter().map(|event| event.bytes).sum();
        if self.in_flight.len() >= MAX_IN_FLIGHT || bytes >= MAX_IN_FLIGHT_BYTES {
            return None;
        }

        if let Some(gap) = self.disk_gap.as_ref().filter(|gap| gap.last_number >= next_to_send) {
            return Some(NextMessage::Gap(gap.clone()));
        }
        if next_to_send < self.disk_end
            && let Some(segment) = self.segments.iter().rev().find(|segment| segment.start <= next_to_send)
        {
            return Some(NextMessage::FromDisk { segment: segment.start, first_number: next_to_send });
        }
        if next_to_send < self.disk_end
            && let Some(segment) = self.segments.front()
        {
            // The next event is older than all segments, so continue with the oldest one.
            return Some(NextMessage::FromDisk { segment: segment.start, first_number: segment.start });
        }

        if let Some(gap) = self.buffer_gap.as_ref().filter(|gap| gap.last_number >= next_to_send) {
            return Some(NextMessage::Gap(gap.clone()));
        }
        let event = self.buffer.iter().find(|event| event.number() >= next_to_send)?;
        Some(NextMessage::FromMemory { number: event.number(), payload: &event.payload })
    }

    pub(super) fn mark_sent(&mut self, number: u64, bytes: usize) {
        self.in_flight.push_back(InFlightEvent { number, bytes, acknowledged: false });
        self.next_to_send = Some(number + 1);
    }

    /// Skips all events before `number`, because they cannot be read from disk.
    pub(super) fn skip_to(&mut self, number: u64) {
        self.next_to_send = self.next_to_send.map(|current| current.max(number));
    }

    /// Returns the number at which `segment` ends, exclusive.
    pub(super) fn segment_end(&self, segment: u64) -> u64 {
        self.segments.iter().find(|later| later.start > segment).map_or(self.disk_end, |later| later.start)
    }

    /// Records an acknowledgement. An event leaves the spool only when all earlier events have been
    /// acknowledged too.
    pub(super) fn mark_acknowledged(&mut self, number: u64) {
        if let Some(event) = self.in_flight.iter_mut().find(|event| event.number == number) {
            event.acknowledged = true;
        }
        while let Some(event) = self.in_flight.pop_front_if(|event| event.acknowledged) {
            self.oldest_unacknowledged = self.oldest_unacknowledged.max(event.number + 1);
        }

        self.disk_gap.take_if(|gap| gap.last_number < self.oldest_unacknowledged);
        self.buffer_gap.take_if(|gap| gap.last_number < self.oldest_unacknowledged);
        while let Some(event) = self.buffer.pop_front_if(|event| event.number() < self.oldest_unacknowledged)
        {
            self.buffer_bytes -= event.payload.len();
        }
    }

    /// Returns the oldest segment if it can be deleted because all its events have been acknowledged. The
    /// caller deletes it and then calls [`Self::note_segment_deleted`].
    ///
    /// The last remaining segment is kept until it is half full, to avoid creating a file for each event.
    pub(super) fn finished_segment(&self) -> Option<u64> {
        let oldest = self.segments.front()?;
        let end = self.segment_end(oldest.start);
        let is_worth_deleting = self.segments.len() > 1 || oldest.bytes >= self.limits.segment_bytes / 2;
        if end <= self.oldest_unacknowledged && is_worth_deleting { Some(oldest.start) } else { None }
    }

    pub(super) fn position(&self) -> SpoolPosition {
        SpoolPosition { oldest_unacknowledged: self.oldest_unacknowledged, gap: self.disk_gap.clone() }
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Returns the total number of events that have been dropped from the memory buffer.
    pub(super) fn lost_from_memory(&self) -> u64 {
        self.dropped_from_buffer
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.buffer_bytes
    }

    /// Returns the number of unacknowledged events, including lost events whose gap is still unacknowledged.
    pub(super) fn unacknowledged_events(&self) -> u64 {
        self.next_number.saturating_sub(self.oldest_unacknowledged)
    }
}
