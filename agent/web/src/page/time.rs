//! Times. The server writes them in UTC, and the script shows each `<time>` in the zone of the reader.

use maud::{Markup, html};
use palisade_client::duration::format_whole_duration;
use palisade_os::time::{checked_unix_ms, from_unix_ms, now_ms};

use super::widgets::{prose_with_commands, text_markup};

const DAY_MS: u64 = 86_400_000;
/// The end of the year 9999, which is the last one that RFC 3339 can write.
const TIME_MAX_MS: u64 = 253_402_300_799_999;

/// A time in ms since 1970, as the journal writes it.
pub(crate) fn rfc3339(time_ms: u64) -> Option<String> {
    let time = from_unix_ms(Some(time_ms).filter(|ms| *ms <= TIME_MAX_MS)?);
    Some(humantime::format_rfc3339_millis(time).to_string())
}

fn ms_of(time: &str) -> Option<u64> {
    checked_unix_ms(humantime::parse_rfc3339(time).ok()?)
}

/// These characters of a time in the journal. The script takes the same ones of the reader's time.
fn part(time: &str, from: usize, to: usize) -> Markup {
    let Some((whole, shown)) = time.get(..to).zip(time.get(from..to)) else { return text_markup(time) };
    html! { time datetime={ (whole) "Z" } data-from=(from) { (shown.replace('T', " ")) " UTC" } }
}

/// `2026-12-23 14:03:21 UTC`, from a time in the journal.
pub(super) fn date_time(time: &str) -> Markup {
    part(time, 0, 19)
}

/// `14:03:21.250 UTC`, from a time in the journal.
pub(super) fn precise_time(time: &str) -> Markup {
    part(time, 11, 23)
}

/// `2026-12-23 14:03:21 UTC`, from a time in ms since 1970.
pub(super) fn date_time_from_ms(time_ms: u64) -> Markup {
    rfc3339(time_ms).map_or_else(|| text_markup("time unknown"), |time| date_time(&time))
}

/// The time of day so long ago. After a day, it has its date.
pub(super) fn time_of_day_ago(ago_ms: u64) -> Markup {
    let time = rfc3339(now_ms().saturating_sub(ago_ms)).unwrap_or_default();
    part(&time, if ago_ms < DAY_MS { 11 } else { 0 }, 19)
}

/// `for 6 min, since 13:57:01 UTC`.
pub(super) fn duration_since(ms: Option<u64>) -> Markup {
    html! { @if let Some(ms) = ms { " " small { "for " (format_whole_duration(ms)) ", since " (time_of_day_ago(ms)) } } }
}

/// A text whose times, such as `2026-12-23T14:03:21Z`, are shown like all others.
pub(super) fn mark_up_timestamps(words: &str) -> Markup {
    html! {
        @for word in words.split_inclusive(' ') {
            @match word.split_at_checked("2026-12-23T14:03:21Z".len()) {
                Some((time, rest)) if time.ends_with('Z') && ms_of(time).is_some() => { (date_time(time)) (rest) }
                Some(_) | None => (word),
            }
        }
    }
}

/// Sentences of `palisade why`, whose times of day are in UTC and lie near the time `around`.
pub(super) fn mark_up_times_of_day(sentences: &str, around: Option<&str>) -> Markup {
    let time_at = |at: usize| {
        let (around_ms, of_day) = (ms_of(around?)?, sentences.get(at..at + 8)?);
        let of_day_ms = ms_of(&format!("1970-01-01T{of_day}Z"))?;
        rfc3339((around_ms + DAY_MS / 2).checked_sub(of_day_ms)? / DAY_MS * DAY_MS + of_day_ms)
    };
    let (mut from, mut all) = (0, Vec::new());
    for at in sentences.match_indices(' ').map(|(at, _)| at + 1) {
        if let Some((before, time)) = sentences.get(from..at).zip(time_at(at)) {
            all.extend([prose_with_commands(before), part(&time, 11, 19)]);
            from = at + 8;
        }
    }
    html! { @for one in all { (one) } (prose_with_commands(sentences.get(from..).unwrap_or_default())) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_time_in_a_story_gets_the_nearest_date() {
        let told = super::mark_up_times_of_day(
            "<c> was fenced at 00:00:01, not at 99:00:00 or ä",
            Some("2026-12-31T23:59:59.500Z"),
        );
        assert_eq!(
            told.0,
            r#"&lt;c&gt; was fenced at <time datetime="2027-01-01T00:00:01Z" data-from="11">00:00:01 UTC</time>, not at 99:00:00 or ä"#
        );
    }
}
