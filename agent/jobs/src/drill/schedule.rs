//! Starts drills automatically, at the interval and within the hours set in `[drills]`.
//!
//! The coordinator runs the schedule. The time of the next drill is kept in the note `schedule`, a small
//! document that all hosts replicate, so it survives a change of coordinator.

use std::hash::{BuildHasher, RandomState};

use palisade_client::Status;
use palisade_client::drills::DrillFault;
use palisade_client::notes::NoteHead;
use palisade_client::notices::NotifyEvent;
use palisade_client::status::NoteState;
use palisade_config::{Cluster, DrillSchedule, TimeWindow};
use serde::{Deserialize, Serialize};

use super::{order, preflight};
use crate::notes::{self, NoteChange, NoteContent, RequiredHosts};
use crate::notify;
use crate::time::{format_utc_ms, local_weekday_and_minute, now_ms};

const NOTE_NAME: &str = "schedule";
const MINUTE_MS: u64 = 60_000;
/// How far ahead to search for allowed hours. If they occur once a week and daylight saving skips them, the
/// next ones are two weeks away.
const MAX_SEARCH_MINUTES: u64 = 15 * 24 * 60;
/// A refused drill is tried again in the first allowed hours after this time.
const RETRY_DELAY_MS: u64 = 12 * 60 * MINUTE_MS;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct ScheduleNote {
    /// A fingerprint of the settings from which `next_ms` was calculated, which shows when they have changed.
    settings: String,
    /// When the next drill starts, in Unix ms, or `None` if there is no schedule.
    next_ms: Option<u64>,
    /// When the schedule last began a drill.
    last_ms: Option<u64>,
    /// The number of drills tried so far, which selects the next fault.
    turn: usize,
    /// Whether people may know the time of the next drill.
    #[serde(rename = "is_open")]
    is_time_public: bool,
    is_announced: bool,
}

impl NoteContent for ScheduleNote {
    fn head(&self) -> NoteHead {
        let summary = match self.next_ms {
            None => "no drill is scheduled".to_owned(),
            Some(next_ms) if self.is_time_public => {
                format!("the next drill begins at {}", format_utc_ms(next_ms))
            }
            Some(_) => "the next drill is not announced".to_owned(),
        };
        NoteHead {
            state: if self.next_ms.is_some() { NoteState::Scheduled } else { NoteState::Unscheduled },
            summary,
            ..NoteHead::default()
        }
    }
}

/// Plans, announces or begins the next drill, if it is time for that.
pub(crate) fn poll(cluster: &Cluster, status: &Status) -> Result<(), String> {
    let has_stored_schedule =
        status.notes.iter().any(|head| head.name == NOTE_NAME && head.state != NoteState::Unscheduled);
    if status.coordinator.as_ref() != Some(&status.host)
        || (cluster.drills.schedule.is_none() && !has_stored_schedule)
    {
        return Ok(());
    }
    let old = notes::read::<ScheduleNote>(NOTE_NAME)?;
    let now_ms = now_ms();
    let mut new = old.clone().unwrap_or_default();
    let Some(settings) = &cluster.drills.schedule else {
        return replace_note(old.as_ref(), ScheduleNote { next_ms: None, settings: String::new(), ..new });
    };

    let plan_next_drill = |new: &mut ScheduleNote, earliest_ms: u64| {
        let earliest_ms = earliest_ms.max(now_ms + settings.announce_before.map_or(0, |announce| announce.0));
        // An unannounced drill starts at a random minute, so that nobody can prepare for it.
        let random = match settings.announce_before {
            Some(_) => None,
            None => Some(RandomState::new().hash_one(now_ms)),
        };
        new.next_ms = next_start_ms(
            &cluster.drills.hours,
            earliest_ms,
            settings.interval.0,
            random,
            local_weekday_and_minute,
        );
        new.is_time_public = settings.announce_before.is_some();
        new.is_announced = false;
    };
    let settings_key = settings.storage_key(&cluster.drills.hours);
    let next_ms = match new.next_ms {
        Some(next_ms) if new.settings == settings_key => next_ms,
        // The schedule is new, or its settings have changed.
        Some(_) | None => {
            let earliest_ms = new.last_ms.map_or(0, |last_ms| last_ms + settings.interval.0);
            plan_next_drill(&mut new, earliest_ms);
            return replace_note(old.as_ref(), ScheduleNote { settings: settings_key, ..new });
        }
    };

    let Some(fault) = fault_for_turn(cluster, settings, new.turn) else { return Ok(()) };
    if now_ms >= next_ms && status.newest_drill().is_none_or(|drill| drill.runs_on.is_none()) {
        let is_backup_running = !preflight::running_backups(&fault, status).is_empty();
        if is_backup_running && preflight::is_within_hours(cluster) {
            return Ok(());
        }
        // If a backup has outlasted the allowed hours, the drill is still tried, so that its refusal is
        // reported.
        let should_try = is_backup_running || preflight::is_within_hours(cluster);
        // The note is written first, so that no failure can make the drill start twice.
        plan_next_drill(
            &mut new,
            if should_try { now_ms + RETRY_DELAY_MS.min(settings.interval.0) } else { now_ms },
        );
        new.turn += usize::from(should_try);
        replace_note(old.as_ref(), new.clone())?;
        if should_try && order::begin_scheduled(cluster, fault, status)? {
            let old = new.clone();
            plan_next_drill(&mut new, now_ms + settings.interval.0);
            return replace_note(Some(&old), ScheduleNote { last_ms: Some(now_ms), ..new });
        }
    } else if settings.announce_before.is_some_and(|announce| now_ms + announce.0 >= next_ms)
        && !new.is_announced
    {
        let text = format!(
            "a drill of {fault} begins at {}. To prevent it, remove `every` from [drills]",
            format_utc_ms(next_ms)
        );
        notify::post_message(cluster, NotifyEvent::Drill, &format!("announce {next_ms}"), &text)?;
        return replace_note(old.as_ref(), ScheduleNote { is_announced: true, ..new });
    }
    Ok(())
}

/// Writes `new`, unless another host has changed the note since it was read as `old`.
fn replace_note(old: Option<&ScheduleNote>, new: ScheduleNote) -> Result<(), String> {
    notes::update(NOTE_NAME, RequiredHosts::Quorum, |newest: Option<ScheduleNote>, _| {
        if newest.as_ref() != old {
            return Err("another host has changed the drill schedule".to_owned());
        }
        Ok(NoteChange::unjournaled(new.clone()))
    })?;
    Ok(())
}

/// Cycles through every target of every configured kind of drill.
fn fault_for_turn(cluster: &Cluster, settings: &DrillSchedule, turn: usize) -> Option<DrillFault> {
    let mut faults = Vec::new();
    for kind in settings.kinds.iter().copied() {
        faults.extend(
            preflight::target_names(cluster, kind)
                .into_iter()
                .map(|name| DrillFault { kind, target: name.to_owned() }),
        );
    }
    faults.get(turn.checked_rem(faults.len())?).cloned()
}

/// Returns the first minute at or after `earliest_ms` that is within `hours`. If `random` is given, it
/// selects a minute of the same window instead, less than `interval_ms` after the first one.
///
/// The search steps through real minutes and converts each to local time, so it never returns a time that
/// daylight saving skips.
fn next_start_ms(
    hours: &TimeWindow,
    earliest_ms: u64,
    interval_ms: u64,
    random: Option<u64>,
    local_time: impl Fn(u64) -> Option<(u8, u16)>,
) -> Option<u64> {
    let is_within_hours =
        |time_ms: &u64| local_time(*time_ms).is_some_and(|(day, minute)| hours.contains(day, minute));
    let minutes = |from_ms: u64| (0..MAX_SEARCH_MINUTES).map(move |minute| from_ms + minute * MINUTE_MS);
    let first_ms = minutes(earliest_ms.next_multiple_of(MINUTE_MS)).find(is_within_hours)?;
    let window_minutes = minutes(first_ms)
        .take_while(|time_ms| {
            is_within_hours(time_ms) && time_ms - first_ms < interval_ms.min(RETRY_DELAY_MS * 2)
        })
        .count() as u64;
    Some(first_ms + random.and_then(|random| random.checked_rem(window_minutes)).unwrap_or(0) * MINUTE_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After an upgrade, the next drill must keep its time.
    #[test]
    fn schedule_note_of_release_0_3_matches_the_same_settings() {
        let note: palisade_client::notes::Note<ScheduleNote> =
            serde_json::from_str(include_str!("../golden/schedule-0.3.0.json")).unwrap();
        let tables = "[drills]\nhours = \"01:00-02:00\"\nevery = \"7d\"\nkinds = [\"workload\", \"host\"]\nannounce = \"1h\"\n\
                      [[notify]]\nname = \"own\"\ncommand = [\"/bin/true\"]\n";
        let drills = crate::backup::testing::cluster(tables).drills;
        assert_eq!(drills.schedule.unwrap().storage_key(&drills.hours), note.content.settings);
    }

    const HOUR_MS: u64 = 60 * MINUTE_MS;
    /// Day 0 is a Monday. On the first Sunday, the clock jumps from 02:00 to 03:00.
    const CLOCK_CHANGE_MS: u64 = (6 * 24 + 2) * HOUR_MS;

    fn local_time_in_spring(time_ms: u64) -> Option<(u8, u16)> {
        let minutes = (time_ms + if time_ms >= CLOCK_CHANGE_MS { HOUR_MS } else { 0 }) / MINUTE_MS;
        Some((u8::try_from(minutes / 1440 % 7).ok()?, u16::try_from(minutes % 1440).ok()?))
    }

    fn hours(settings: &str) -> TimeWindow {
        let text = format!(
            "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n[drills]\n{settings}\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.1:1\"]\n"
        );
        Cluster::parse(&text, "test").unwrap().drills.hours
    }

    #[test]
    fn a_drill_never_falls_into_the_hour_that_daylight_saving_skips() {
        let saturday_noon = CLOCK_CHANGE_MS - 14 * HOUR_MS;
        for (settings, hours_after_change) in [
            ("hours = \"02:00-03:00\"", 23),
            ("hours = \"02:00-03:00\"\ndays = [\"sun\"]", 7 * 24 - 1),
            ("hours = \"02:00-04:00\"", 0),
        ] {
            assert_eq!(
                next_start_ms(&hours(settings), saturday_noon, 1000 * HOUR_MS, None, local_time_in_spring),
                Some(CLOCK_CHANGE_MS + hours_after_change * HOUR_MS),
                "{settings}"
            );
        }
        let unannounced = |random| {
            next_start_ms(
                &hours("hours = \"01:00-04:00\""),
                saturday_noon,
                1000 * HOUR_MS,
                Some(random),
                local_time_in_spring,
            )
            .and_then(local_time_in_spring)
        };
        let minutes: std::collections::BTreeSet<_> = (0..500).filter_map(unannounced).collect();
        assert!(minutes.into_iter().eq((60..120).chain(180..240).map(|minute| (6, minute))));
    }
}
