//! Renders timestamps.
//!
//! The server writes every time in UTC inside a `<time>` element, and `assets/time.js` converts it to the
//! reader's time zone. Unless a name ends in `_ms`, a time is an RFC 3339 string as in the hosts' journals.

use std::ops::Range;

use maud::{Html, html};
use palisade_client::duration::format_whole_duration;
use palisade_os::time::{checked_unix_ms, from_unix_ms, now_ms};

use super::widgets::{prose_with_commands, text_markup};

const DAY_MS: u64 = 86_400_000;
/// The end of the year 9999, which is the last year that RFC 3339 can represent.
const MAX_UNIX_MS: u64 = 253_402_300_799_999;

// Byte ranges within a timestamp such as `2026-12-23T14:03:21.250Z`.
const DATE_AND_TIME: Range<usize> = 0..19;
const TIME_OF_DAY: Range<usize> = 11..19;
const TIME_OF_DAY_WITH_MS: Range<usize> = 11..23;

/// Formats a Unix time in milliseconds as RFC 3339. Returns `None` if it is out of range.
pub(crate) fn rfc3339(time_ms: u64) -> Option<String> {
    if time_ms > MAX_UNIX_MS {
        return None;
    }
    Some(humantime::format_rfc3339_millis(from_unix_ms(time_ms)).to_string())
}

fn parse_unix_ms(time: &str) -> Option<u64> {
    checked_unix_ms(humantime::parse_rfc3339(time).ok()?)
}

/// Renders a `<time>` element that shows the given range of `time`. The attribute `data-from` lets the script
/// show the same range of the local time.
fn time_element(time: &str, range: Range<usize>) -> Html {
    let Some((datetime, visible)) = time.get(..range.end).zip(time.get(range.clone())) else {
        return text_markup(time);
    };
    html! { time datetime={ (datetime) "Z" } data-from=(range.start) { (visible.replace('T', " ")) " UTC" } }
}

/// Renders a time as `2026-12-23 14:03:21 UTC`.
pub(super) fn date_time(time: &str) -> Html {
    time_element(time, DATE_AND_TIME)
}

/// Renders a time as `14:03:21.250 UTC`.
pub(super) fn precise_time(time: &str) -> Html {
    time_element(time, TIME_OF_DAY_WITH_MS)
}

/// Renders a Unix time as `2026-12-23 14:03:21 UTC`.
pub(super) fn date_time_from_ms(time_ms: u64) -> Html {
    rfc3339(time_ms).map_or_else(|| text_markup("time unknown"), |time| date_time(&time))
}

/// Renders the time that lies `ago_ms` in the past. The date is included only if that is a day or more.
pub(super) fn time_of_day_ago(ago_ms: u64) -> Html {
    let time = rfc3339(now_ms().saturating_sub(ago_ms)).unwrap_or_default();
    time_element(&time, if ago_ms < DAY_MS { TIME_OF_DAY } else { DATE_AND_TIME })
}

/// Renders an ongoing duration as `for 6 min, since 13:57:01 UTC`, or nothing if it is unknown.
pub(super) fn duration_since(duration_ms: Option<u64>) -> Html {
    html! {
        @if let Some(ms) = duration_ms {
            " " small { "for " (format_whole_duration(ms)) ", since " (time_of_day_ago(ms)) }
        }
    }
}

/// Renders a text, turning each timestamp such as `2026-12-23T14:03:21Z` into a `<time>` element.
pub(super) fn mark_up_timestamps(text: &str) -> Html {
    html! {
        @for word in text.split_inclusive(' ') {
            @match word.split_at_checked("2026-12-23T14:03:21Z".len()) {
                Some((time, rest)) if time.ends_with('Z') && parse_unix_ms(time).is_some() => { (date_time(time)) (rest) }
                Some(_) | None => (word),
            }
        }
    }
}

/// Renders a text, turning each UTC time of day such as `14:03:21` into a `<time>` element.
///
/// The conversion to local time needs a date, so each time is assumed to be within 12 hours of
/// `reference_time`.
pub(super) fn mark_up_times_of_day(text: &str, reference_time: Option<&str>) -> Html {
    let mut pieces = Vec::new();
    let mut prose_start = 0;
    for word_start in text.match_indices(' ').map(|(offset, _)| offset + 1) {
        let word_end = word_start + TIME_OF_DAY.len();
        if let Some(prose) = text.get(prose_start..word_start)
            && let Some(word) = text.get(word_start..word_end)
            && let Some(time) = reference_time.and_then(|reference| nearest_occurrence(word, reference))
        {
            pieces.extend([prose_with_commands(prose), time_element(&time, TIME_OF_DAY)]);
            prose_start = word_end;
        }
    }
    pieces.push(prose_with_commands(text.get(prose_start..).unwrap_or_default()));
    html! { @for piece in pieces { (piece) } }
}

/// Returns the timestamp closest to `reference_time` that has the given time of day, if both can be parsed.
fn nearest_occurrence(time_of_day: &str, reference_time: &str) -> Option<String> {
    let reference_ms = parse_unix_ms(reference_time)?;
    let since_midnight_ms = parse_unix_ms(&format!("1970-01-01T{time_of_day}Z"))?;
    let day = (reference_ms + DAY_MS / 2).checked_sub(since_midnight_ms)? / DAY_MS;
    rfc3339(day * DAY_MS + since_midnight_ms)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_time_of_day_gets_the_date_nearest_to_the_reference_time() {
        let markup = super::mark_up_times_of_day(
            "<c> was fenced at 00:00:01, not at 99:00:00 or ä",
            Some("2026-12-31T23:59:59.500Z"),
        );
        assert_eq!(
            markup.into_string(),
            r#"&lt;c&gt; was fenced at <time datetime="2027-01-01T00:00:01Z" data-from="11">00:00:01 UTC</time>, not at 99:00:00 or ä"#
        );
    }
}
