//! The pieces that all pages are made of.

use std::time::{Duration, SystemTime};

use maud::{Markup, html};
use palisade_client::{size, span};

use crate::orders::Share;
use crate::view::State;

const DAY_MS: u64 = 86_400_000;
/// The end of the year 9999, which is the last one that RFC 3339 can write.
const TIME_MAX_MS: u64 = 253_402_300_799_999;

pub(super) fn class(state: State) -> &'static str {
    match state {
        State::Well => "well",
        State::Planned => "plan",
        State::Alarm => "alarm",
        State::Unknown => "gone",
        State::Down => "down",
    }
}

/// The state of one thing. If it is well, this is plain text.
pub(super) fn label(state: State, text: &str) -> Markup {
    html! { @if state == State::Well { (text) } @else { span class={ "s " (class(state)) } { (text) } } }
}

/// A value that can grow old. The script marks each `.value` if the page itself gets no updates.
pub(super) fn value(is_fresh: bool, last: &Markup) -> Markup {
    html! { @if is_fresh { span.value { (last) } } @else { (label(State::Unknown, "unknown")) " was " (last) } }
}

/// Sentences whose commands stand in backticks.
pub(super) fn prose(text: &str) -> Markup {
    html! {
        @for (at, part) in text.split('`').enumerate() {
            @if at % 2 == 0 { (part) } @else if part.starts_with("palisade ") { code.cmd { (part) } } @else { code { (part) } }
        }
    }
}

/// In whole seconds, so that a page does not flicker.
pub(super) fn length(ms: u64) -> String {
    if ms < 60_000 { format!("{} s", ms / 1000) } else { span(ms) }
}

pub(super) fn ago(ms: Option<u64>) -> String {
    match ms {
        None => "never".to_owned(),
        Some(0..1000) => "now".to_owned(),
        Some(ms) => format!("{} ago", length(ms)),
    }
}

/// When a value was seen.
pub(super) fn seen(ms: Option<u64>) -> Markup {
    html! { span.seen { (ago(ms)) } }
}

/// A time in ms since 1970, as the journal writes it.
pub(crate) fn rfc3339(time_ms: u64) -> Option<String> {
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(Some(time_ms).filter(|ms| *ms <= TIME_MAX_MS)?);
    Some(humantime::format_rfc3339_millis(time).to_string())
}

/// The time of day so long ago, in UTC. After a day, it is the date.
pub(super) fn clock(ago_ms: u64) -> String {
    let time = rfc3339(super::ms_since(SystemTime::UNIX_EPOCH).saturating_sub(ago_ms)).unwrap_or_default();
    time.get(if ago_ms < DAY_MS { 11..19 } else { 0..10 }).unwrap_or_default().to_owned()
}

/// `2026-12-23 14:03:21 UTC`, from a time in the journal.
pub(super) fn date(time: &str) -> String {
    format!("{} UTC", time.get(..19).unwrap_or(time).replace('T', " "))
}

/// `2026-12-23 14:03:21 UTC`, from a time in ms since 1970.
pub(super) fn moment(time_ms: u64) -> String {
    rfc3339(time_ms).map_or_else(|| "time unknown".to_owned(), |time| date(&time))
}

/// `for 6 min, since 13:57:01`.
pub(super) fn lasting(ms: Option<u64>) -> Markup {
    html! { @if let Some(ms) = ms { " " small { "for " (length(ms)) ", since " (clock(ms)) } } }
}

pub(super) fn seconds(ms: i64) -> String {
    format!("{}{}.{:03}", if ms < 0 { "-" } else { "" }, ms.unsigned_abs() / 1000, ms.unsigned_abs() % 1000)
}

pub(super) fn names(all: &[impl AsRef<str>], none: &str) -> String {
    if all.is_empty() {
        none.to_owned()
    } else {
        all.iter().map(AsRef::as_ref).collect::<Vec<_>>().join(", ")
    }
}

/// A table. Each column has its name and its class, and the first cell of a row names the row. A phone shows each row of a `fold` table as
/// lines, so the roles are written out.
pub(super) fn table(name: &str, style: &str, columns: &[(&str, &str)], rows: &[Vec<Markup>]) -> Markup {
    let class = |class: &str| (!class.is_empty()).then(|| class.to_owned());
    html! {
        table role="table" class=[class(style)] aria-label=(name) {
            thead role="rowgroup" {
                tr role="row" { @for (title, style) in columns { th role="columnheader" scope="col" class=[class(style)] { (title) } } }
            }
            tbody role="rowgroup" {
                @for row in rows {
                    tr role="row" {
                        @for (at, (cell, (title, style))) in row.iter().zip(columns).enumerate() {
                            @if at == 0 { th role="rowheader" scope="row" class=[class(style)] { (cell) } }
                            @else { td role="cell" class=[class(style)] data-l=(title) { (cell) } }
                        }
                    }
                }
            }
        }
    }
}

/// How far a migration or a backup is.
pub(super) fn share(Share { done_bytes, total_bytes }: Share) -> Markup {
    html! {
        @if let Some(percent) = done_bytes.saturating_mul(100).checked_div(total_bytes) {
            progress max="100" value=(percent.min(100)) aria-label="Progress" {} " " (percent.min(100)) " % of " (size(total_bytes))
        }
    }
}

pub(super) fn capital(words: &str) -> String {
    let mut letters = words.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

pub(super) fn text(text: impl AsRef<str>) -> Markup {
    html! { (text.as_ref()) }
}
