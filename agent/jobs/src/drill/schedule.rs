//! The drills that begin by themselves. The coordinator looks after the schedule, and the note `schedule` has the next drill.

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

const NOTE: &str = "schedule";
const MINUTE_MS: u64 = 60_000;
/// Daylight saving can skip the hours of one day, so they come within two weeks.
const MINUTES_MAX: u64 = 15 * 24 * 60;
/// A drill that was refused or missed is tried again in the next hours after this time.
const AGAIN_MS: u64 = 12 * 60 * MINUTE_MS;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Schedule {
    /// The settings from which it follows.
    settings: String,
    /// When the next drill begins, in ms since 1970. `None`: there is no schedule.
    next_ms: Option<u64>,
    /// When the schedule last began a drill.
    last_ms: Option<u64>,
    /// How many drills it has tried, which chooses the next fault.
    turn: usize,
    /// Whether people may know the time, and whether they were told.
    is_open: bool,
    is_announced: bool,
}

impl NoteContent for Schedule {
    fn head(&self) -> NoteHead {
        let summary = match self.next_ms {
            None => "no drill is scheduled".to_owned(),
            Some(next_ms) if self.is_open => format!("the next drill begins at {}", format_utc_ms(next_ms)),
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
    let is_known = status.notes.iter().any(|head| head.name == NOTE && head.state != NoteState::Unscheduled);
    if status.coordinator.as_ref() != Some(&status.host) || (cluster.drills.schedule.is_none() && !is_known) {
        return Ok(());
    }
    let (old, now_ms) = (notes::read::<Schedule>(NOTE)?, now_ms());
    let mut new = old.clone().unwrap_or_default();
    let Some(settings) = &cluster.drills.schedule else {
        return replace(old.as_ref(), Schedule { next_ms: None, settings: String::new(), ..new });
    };
    let plan = |new: &mut Schedule, earliest_ms: u64| {
        let earliest_ms = earliest_ms.max(now_ms + settings.announce_before.map_or(0, |announce| announce.0));
        let random = settings.announce_before.is_none().then(|| RandomState::new().hash_one(now_ms));
        new.next_ms =
            next(&cluster.drills.hours, earliest_ms, settings.interval.0, random, local_weekday_and_minute);
        (new.is_open, new.is_announced) = (settings.announce_before.is_some(), false);
    };
    let written = settings.storage_key(&cluster.drills.hours);
    let Some(next_ms) = new.next_ms.filter(|_| new.settings == written) else {
        let earliest_ms = new.last_ms.map_or(0, |last_ms| last_ms + settings.interval.0);
        plan(&mut new, earliest_ms);
        return replace(old.as_ref(), Schedule { settings: written, ..new });
    };
    let Some(fault) = fault(cluster, settings, new.turn) else { return Ok(()) };
    if now_ms >= next_ms && status.newest_drill().is_none_or(|drill| drill.runs_on.is_none()) {
        let is_saving = !preflight::running_backups(&fault, status).is_empty();
        if is_saving && preflight::is_within_hours(cluster) {
            return Ok(());
        }
        // If a backup has outlasted the hours, the refusal tells people about it.
        let is_in_time = is_saving || preflight::is_within_hours(cluster);
        // First the note, so that no failure can make the drill begin twice.
        plan(&mut new, if is_in_time { now_ms + AGAIN_MS.min(settings.interval.0) } else { now_ms });
        new.turn += usize::from(is_in_time);
        replace(old.as_ref(), new.clone())?;
        if is_in_time && order::begin_scheduled(cluster, fault, status)? {
            let old = new.clone();
            plan(&mut new, now_ms + settings.interval.0);
            return replace(Some(&old), Schedule { last_ms: Some(now_ms), ..new });
        }
    } else if settings.announce_before.is_some_and(|announce| now_ms + announce.0 >= next_ms)
        && !new.is_announced
    {
        let text = format!(
            "a drill of {fault} begins at {}. To prevent it, remove `every` from [drills]",
            format_utc_ms(next_ms)
        );
        notify::post_message(cluster, NotifyEvent::Drill, &format!("announce {next_ms}"), &text)?;
        return replace(old.as_ref(), Schedule { is_announced: true, ..new });
    }
    Ok(())
}

fn replace(old: Option<&Schedule>, new: Schedule) -> Result<(), String> {
    notes::update(NOTE, RequiredHosts::Quorum, |newest: Option<Schedule>, _| match newest.as_ref() == old {
        true => Ok(NoteChange::unjournaled(new.clone())),
        false => Err("another host has changed the schedule of drills".to_owned()),
    })?;
    Ok(())
}

/// Each host and each workload has its turn.
fn fault(cluster: &Cluster, settings: &DrillSchedule, turn: usize) -> Option<DrillFault> {
    let mut all = Vec::new();
    for kind in settings.kinds.iter().copied() {
        all.extend(
            preflight::target_names(cluster, kind)
                .into_iter()
                .map(|name| DrillFault { kind, target: name.to_owned() }),
        );
    }
    all.get(turn.checked_rem(all.len())?).cloned()
}

/// The first minute within the hours from `earliest_ms` on. With `random`, a later one of the same hours, within `every_ms`. It counts real
/// minutes and asks the clock for each, so it never names a time that daylight saving skips.
fn next(
    hours: &TimeWindow,
    earliest_ms: u64,
    every_ms: u64,
    random: Option<u64>,
    local: impl Fn(u64) -> Option<(u8, u16)>,
) -> Option<u64> {
    let is_within = |time_ms: &u64| local(*time_ms).is_some_and(|(day, minute)| hours.contains(day, minute));
    let minutes = |from_ms: u64| (0..MINUTES_MAX).map(move |minute| from_ms + minute * MINUTE_MS);
    let first_ms = minutes(earliest_ms.next_multiple_of(MINUTE_MS)).find(is_within)?;
    let length = minutes(first_ms)
        .take_while(|time_ms| is_within(time_ms) && time_ms - first_ms < every_ms.min(AGAIN_MS * 2))
        .count() as u64;
    Some(first_ms + random.and_then(|random| random.checked_rem(length)).unwrap_or(0) * MINUTE_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Golden: after an upgrade, the next drill keeps its time.
    #[test]
    fn the_schedule_of_release_0_3_belongs_to_the_same_settings() {
        let note: palisade_client::notes::Note<Schedule> =
            serde_json::from_str(include_str!("../golden/schedule-0.3.0.json")).unwrap();
        let tables = "[drills]\nhours = \"01:00-02:00\"\nevery = \"7d\"\nkinds = [\"workload\", \"host\"]\nannounce = \"1h\"\n\
                      [[notify]]\nname = \"own\"\ncommand = [\"/bin/true\"]\n";
        let drills = crate::backup::testing::cluster(tables).drills;
        assert_eq!(drills.schedule.unwrap().storage_key(&drills.hours), note.content.settings);
    }

    const HOUR_MS: u64 = 60 * MINUTE_MS;
    /// The day 0 is a Monday. On the first Sunday, the clock jumps from 02:00 to 03:00.
    const JUMP_MS: u64 = (6 * 24 + 2) * HOUR_MS;

    fn spring(time_ms: u64) -> Option<(u8, u16)> {
        let minutes = (time_ms + if time_ms >= JUMP_MS { HOUR_MS } else { 0 }) / MINUTE_MS;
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
        let saturday_noon = JUMP_MS - 14 * HOUR_MS;
        for (settings, after_jump_h) in [
            ("hours = \"02:00-03:00\"", 23),
            ("hours = \"02:00-03:00\"\ndays = [\"sun\"]", 7 * 24 - 1),
            ("hours = \"02:00-04:00\"", 0),
        ] {
            assert_eq!(
                next(&hours(settings), saturday_noon, 1000 * HOUR_MS, None, spring),
                Some(JUMP_MS + after_jump_h * HOUR_MS),
                "{settings}"
            );
        }
        let unannounced = |random| {
            next(&hours("hours = \"01:00-04:00\""), saturday_noon, 1000 * HOUR_MS, Some(random), spring)
                .and_then(spring)
        };
        let minutes: std::collections::BTreeSet<_> = (0..500).filter_map(unannounced).collect();
        assert!(minutes.into_iter().eq((60..120).chain(180..240).map(|minute| (6, minute))));
    }
}
