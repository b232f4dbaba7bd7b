//! Records of several journals, by time.

use palisade_core::record::Event;
use serde::Deserialize;

use super::clocks::{Clock, align};
use super::untyped;
use crate::Line;

/// One record, when it was written, and what it says if this program knows such records.
#[derive(Clone, Debug)]
pub struct Moment {
    /// Milliseconds since 1970, by a clock that nobody sets in the middle of an incident.
    pub(crate) ms: i64,
    /// The record.
    pub entry: Line,
    /// Its event; `None` for one of a later version.
    pub(crate) event: Option<Event>,
}

impl Moment {
    /// The next record of a journal.
    pub(super) fn next(clock: &mut Clock, entry: Line) -> Self {
        Self { ms: clock.ms(&entry), event: event(&entry), entry }
    }

    /// Its event. `None`: it is of a later version.
    #[must_use]
    pub fn event(&self) -> Option<&Event> {
        self.event.as_ref()
    }

    /// The host that wrote it.
    pub(crate) fn writer(&self) -> &str {
        &self.entry.host
    }
}

/// All records by time; a record that two directories hold stands once.
pub fn merge(journals: Vec<Vec<Line>>) -> Vec<Moment> {
    let on_one_clock = |entries: Vec<Line>| {
        let mut clock = Clock::of(&entries);
        entries.into_iter().map(|entry| Moment::next(&mut clock, entry)).collect()
    };
    let mut journals: Vec<Vec<Moment>> = journals.into_iter().map(on_one_clock).collect();
    align(&mut journals);
    let mut moments: Vec<Moment> = journals.into_iter().flatten().collect();
    // Stable: what one host wrote within a millisecond stays in its order.
    moments.sort_by_key(|moment| moment.ms);
    let mut seen = std::collections::BTreeSet::new();
    moments.retain(|Moment { entry, .. }| seen.insert((entry.host.clone(), entry.n, entry.time.clone())));
    moments
}

/// The typed record; `None`: it is of a later version.
pub fn event(entry: &Line) -> Option<Event> {
    Some(untyped::typed(Event::deserialize(&entry.event).ok()?, &entry.host))
}
