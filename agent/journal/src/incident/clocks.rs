//! Assigns consistent times to records, even if the hosts' wall clocks were wrong.
//!
//! A host without a clock battery boots with a wrong date, and NTP or an administrator may step the clock at
//! any time. Intervals are therefore taken from the boot clock, which is never set. The wall clock is used
//! only to estimate the *boot epoch*: the wall-clock time at which the boot clock was zero.
//!
//! Afterwards, [`align`] shifts each host's times so that the events which all hosts record coincide.

use std::collections::{BTreeMap, VecDeque};

use palisade_core::record::{Admitted, Electorate, Founded, NamedIncarnation};
use palisade_os::time::checked_since_epoch;

use super::TimedRecord;
use crate::JournalLine;

/// Boot epochs that differ by less than this count as equal.
const EPOCH_TOLERANCE_MS: i64 = 1_000;
/// The smallest clock skew that is corrected. Two hosts may really record the same event up to this far
/// apart.
const MIN_SKEW_MS: i64 = 1_000;

/// Computes the times of one journal's records. Time never runs backwards from one boot to the next.
#[derive(Default)]
pub(super) struct JournalClock {
    /// The current boot of each host that has written records.
    boots: BTreeMap<String, BootState>,
    /// For each host, the epochs of its remaining boots, as reported by the last record of each boot. That
    /// record is the most reliable, because a wrong clock gets corrected eventually. Empty if the records
    /// were not known in advance.
    final_epochs: BTreeMap<String, VecDeque<i64>>,
}

struct BootState {
    incarnation: String,
    /// The boot clock in the most recent record.
    boot_ms: i64,
    /// The boot epoch according to the most recent record.
    reported_epoch_ms: i64,
    /// The boot epoch that is used for all records of this boot.
    epoch_ms: i64,
}

impl JournalClock {
    /// Creates a clock that looks ahead at `records`. They must then be passed to [`Self::next_time_ms`] in
    /// the same order.
    pub(super) fn for_records(records: &[JournalLine]) -> Self {
        let mut clock = Self::default();
        let mut final_epochs: BTreeMap<String, VecDeque<i64>> = BTreeMap::new();
        for record in records {
            let continues_boot = clock.continues_boot(record);
            let epochs = final_epochs.entry(record.host.clone()).or_default();
            match epochs.back_mut() {
                Some(last) if continues_boot => {
                    // Ignore the small corrections that NTP makes all the time.
                    if reported_epoch_ms(record).saturating_sub(*last).saturating_abs() >= EPOCH_TOLERANCE_MS
                    {
                        *last = reported_epoch_ms(record);
                    }
                }
                Some(_) | None => epochs.push_back(reported_epoch_ms(record)),
            }
            clock.next_time_ms(record);
        }
        Self { final_epochs, ..Self::default() }
    }

    /// Whether `record` is from the same boot as its writer's previous record. Records of one incarnation
    /// (one cluster membership of a host) always share a boot, even if the wall clock was stepped. A new
    /// incarnation is from the same boot only if the boot epoch is unchanged.
    fn continues_boot(&self, record: &JournalLine) -> bool {
        let Some(boot) = self.boots.get(&record.host) else { return false };
        let epoch_shift_ms =
            reported_epoch_ms(record).saturating_sub(boot.reported_epoch_ms).saturating_abs();
        boot.boot_ms <= clamp_span_ms(record.boot_ms)
            && (boot.incarnation == record.incarnation || epoch_shift_ms < EPOCH_TOLERANCE_MS)
    }

    /// Returns the corrected time of the next record.
    pub(super) fn next_time_ms(&mut self, record: &JournalLine) -> i64 {
        let boot_ms = clamp_span_ms(record.boot_ms);
        let reported_epoch_ms = reported_epoch_ms(record);
        let previous = self.boots.get(&record.host);
        let epoch_ms = match previous {
            Some(boot) if self.continues_boot(record) => boot.epoch_ms,
            Some(_) | None => {
                let final_epoch_ms = self.final_epochs.get_mut(&record.host).and_then(VecDeque::pop_front);
                // The first record of a boot cannot be older than the last record of the previous boot.
                let previous_end_ms =
                    previous.map_or(i64::MIN, |boot| boot.epoch_ms.saturating_add(boot.boot_ms));
                final_epoch_ms.unwrap_or(reported_epoch_ms).max(previous_end_ms.saturating_sub(boot_ms))
            }
        };

        let incarnation = record.incarnation.clone();
        self.boots
            .insert(record.host.clone(), BootState { incarnation, boot_ms, reported_epoch_ms, epoch_ms });
        epoch_ms.saturating_add(boot_ms)
    }
}

/// Corrects the clock skew between hosts, taking the first journal as the reference.
///
/// Each incarnation is shifted by the median offset of the events that it shares with the records before it.
/// An incarnation without shared events keeps the offset of its predecessor.
pub(super) fn align(journals: &mut [Vec<TimedRecord>]) {
    let mut reference_times: BTreeMap<String, i64> = BTreeMap::new();
    for journal in journals {
        let mut shift_ms = 0;
        for records in journal.chunk_by_mut(|record, next| record.line.incarnation == next.line.incarnation) {
            let shared_events: Vec<(String, i64)> = records
                .iter()
                .flat_map(|record| shared_event_keys(record).into_iter().map(|key| (key, record.time_ms)))
                .collect();
            let mut offsets: Vec<i64> = shared_events
                .iter()
                .filter_map(|(key, time_ms)| Some(reference_times.get(key)? - time_ms))
                .collect();
            offsets.sort_unstable();
            if let Some(median) = offsets.get(offsets.len() / 2) {
                shift_ms = if median.abs() < MIN_SKEW_MS { 0 } else { *median };
            }

            for record in records {
                record.time_ms = record.time_ms.saturating_add(shift_ms);
            }
            for (key, time_ms) in shared_events {
                reference_times.entry(key).or_insert(time_ms.saturating_add(shift_ms));
            }
        }
    }
}

/// Returns a key for each membership change in `record`. All members record such a change at about the same
/// time.
fn shared_event_keys(record: &TimedRecord) -> Vec<String> {
    let joined = |member: &NamedIncarnation| format!("joined {}", member.life);
    let members = |hosts: &[NamedIncarnation]| {
        let mut incarnations: Vec<&str> = hosts.iter().map(|member| member.life.as_str()).collect();
        incarnations.sort_unstable();
        format!("members {}", incarnations.join(" "))
    };
    let Some(event) = &record.event else { return Vec::new() };
    if let Some(Electorate { joined: new_members, removed, .. }) = event.as_kind() {
        let removed = removed.iter().map(|member| format!("removed {}", member.life));
        return new_members.iter().map(joined).chain(removed).collect();
    }
    if let Some(Admitted { electorate }) = event.as_kind() {
        return vec![members(electorate), format!("joined {}", record.line.incarnation)];
    }
    event.as_kind().map(|Founded { electorate }| members(electorate)).into_iter().collect()
}

/// Returns the boot epoch according to this record alone.
fn reported_epoch_ms(record: &JournalLine) -> i64 {
    wall_ms(&record.time).saturating_sub(clamp_span_ms(record.boot_ms))
}

/// Converts a duration from a record. It is capped so that arithmetic cannot overflow, because a copied
/// journal may contain any number.
pub(super) fn clamp_span_ms(ms: u64) -> i64 {
    const MAX_SPAN_MS: i64 = 1 << 52;
    i64::try_from(ms).map_or(MAX_SPAN_MS, |ms| ms.min(MAX_SPAN_MS))
}

/// Parses a timestamp. An invalid one becomes 0, so that its record sorts first and is not lost.
pub(super) fn wall_ms(time: &str) -> i64 {
    let since_epoch = humantime::parse_rfc3339(time).ok().and_then(checked_since_epoch);
    since_epoch.and_then(|since_epoch| i64::try_from(since_epoch.as_millis()).ok()).unwrap_or(0)
}
