//! The times of records whose hosts had a wrong clock: without a battery, until a time service has set it, or after somebody has.
//!
//! A host counts the time since its boot by a clock that nobody sets. The wall clock only says when a boot was.

use std::collections::{BTreeMap, VecDeque};

use palisade_core::record::{Admitted, Electorate, Founded, NamedIncarnation};
use palisade_os::time::checked_since_epoch;

use super::TimedRecord;
use crate::JournalLine;

/// Within one boot the wall clock may be set; further apart than this, and in another life, it is another boot.
const SAME_BOOT_MS: i64 = 1_000;
/// Hosts whose clocks differ by less are not put right: they record a common event up to so much apart.
const APART_MS: i64 = 1_000;

/// Puts the records of one journal on one clock, which never goes back from one record to the next boot.
#[derive(Default)]
pub(super) struct JournalClock {
    /// By the host that wrote the records.
    boots: BTreeMap<String, Boot>,
    /// The wall clock at the boot clock's zero, as the last record of each boot says: a wrong clock is set sooner or later. Empty if the
    /// later records are not known yet.
    corrected: BTreeMap<String, VecDeque<i64>>,
}

/// The clock of one host's boot.
struct Boot {
    life: String,
    boot_ms: i64,
    /// The wall clock at the boot clock's zero, as the last record says.
    said: i64,
    /// The wall clock at the boot clock's zero, for all records of the boot.
    zero: i64,
}

impl JournalClock {
    /// The clock for these records, which are about to be taken in this order.
    pub(super) fn for_records(records: &[JournalLine]) -> Self {
        let mut clock = Self::default();
        let mut corrected: BTreeMap<String, VecDeque<i64>> = BTreeMap::new();
        for record in records {
            let goes_on = clock.goes_on(record);
            let boots = corrected.entry(record.host.clone()).or_default();
            match boots.back_mut() {
                Some(last) if goes_on => {
                    // A time service corrects a clock by some ms all the time.
                    if said(record).saturating_sub(*last).saturating_abs() >= SAME_BOOT_MS {
                        *last = said(record);
                    }
                }
                Some(_) | None => boots.push_back(said(record)),
            }
            clock.next_time_ms(record);
        }
        Self { corrected, ..Self::default() }
    }

    fn goes_on(&self, record: &JournalLine) -> bool {
        self.boots.get(&record.host).is_some_and(|boot| {
            let apart = said(record).saturating_sub(boot.said).saturating_abs();
            boot.boot_ms <= clamp_span_ms(record.boot_ms)
                && (boot.life == record.incarnation || apart < SAME_BOOT_MS)
        })
    }

    /// When the next record was written.
    pub(super) fn next_time_ms(&mut self, record: &JournalLine) -> i64 {
        let (goes_on, boot_ms, said) = (self.goes_on(record), clamp_span_ms(record.boot_ms), said(record));
        let before = self.boots.get(&record.host);
        let zero = match before {
            Some(boot) if goes_on => boot.zero,
            Some(_) | None => {
                let corrected = self.corrected.get_mut(&record.host).and_then(VecDeque::pop_front);
                let ended = before.map_or(i64::MIN, |boot| boot.zero.saturating_add(boot.boot_ms));
                corrected.unwrap_or(said).max(ended.saturating_sub(boot_ms))
            }
        };
        self.boots
            .insert(record.host.clone(), Boot { life: record.incarnation.clone(), boot_ms, said, zero });
        zero.saturating_add(boot_ms)
    }
}

/// Moves the records of hosts whose clocks differ, so that those of a common event have one time. The first journal is right.
pub(super) fn align(journals: &mut [Vec<TimedRecord>]) {
    let mut known: BTreeMap<String, i64> = BTreeMap::new();
    for journal in journals {
        let mut later = 0;
        for life in journal.chunk_by_mut(|one, next| one.line.incarnation == next.line.incarnation) {
            let common =
                life.iter().flat_map(|moment| common(moment).into_iter().map(|key| (key, moment.time_ms)));
            let common: Vec<(String, i64)> = common.collect();
            let mut apart: Vec<i64> =
                common.iter().filter_map(|(key, ms)| Some(known.get(key)? - ms)).collect();
            apart.sort_unstable();
            if let Some(median) = apart.get(apart.len() / 2) {
                later = if median.abs() < APART_MS { 0 } else { *median };
            }
            life.iter_mut().for_each(|moment| moment.time_ms = moment.time_ms.saturating_add(later));
            for (key, ms) in common {
                known.entry(key).or_insert(ms.saturating_add(later));
            }
        }
    }
}

/// What every member records at about the same time: that a host joined, or was removed.
fn common(moment: &TimedRecord) -> Vec<String> {
    let joined = |who: &NamedIncarnation| format!("joined {}", who.life);
    let members = |hosts: &[NamedIncarnation]| {
        let mut lives: Vec<&str> = hosts.iter().map(|who| who.life.as_str()).collect();
        lives.sort_unstable();
        format!("members {}", lives.join(" "))
    };
    let Some(event) = &moment.event else { return Vec::new() };
    if let Some(Electorate { joined: new, removed, .. }) = event.as_kind() {
        let removed = removed.iter().map(|who| format!("removed {}", who.life));
        return new.iter().map(joined).chain(removed).collect();
    }
    if let Some(Admitted { electorate }) = event.as_kind() {
        return vec![members(electorate), format!("joined {}", moment.line.incarnation)];
    }
    event.as_kind().map(|Founded { electorate }| members(electorate)).into_iter().collect()
}

/// The wall clock at the boot clock's zero.
fn said(record: &JournalLine) -> i64 {
    wall_ms(&record.time).saturating_sub(clamp_span_ms(record.boot_ms))
}

/// A span of time as a record tells it. None is longer than this: a journal may be anybody's copy, and times are reckoned with.
pub(super) fn clamp_span_ms(ms: u64) -> i64 {
    const LONGEST_MS: i64 = 1 << 52;
    i64::try_from(ms).map_or(LONGEST_MS, |ms| ms.min(LONGEST_MS))
}

/// A time that is none is the beginning of time: the record is shown first, and not lost.
fn wall_ms(time: &str) -> i64 {
    let since = humantime::parse_rfc3339(time).ok().and_then(checked_since_epoch);
    since.and_then(|since| i64::try_from(since.as_millis()).ok()).unwrap_or(0)
}
