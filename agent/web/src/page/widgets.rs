//! The pieces that all pages are made of.

use maud::{Markup, html};
use palisade_client::duration::format_whole_duration;
use palisade_client::format_size;

use super::time::mark_up_timestamps;
use crate::orders::ByteProgress;
use crate::protection::Rating;
use crate::view::HealthState;

/// More names would push the buttons off the first screen of a phone.
const NAMED_MAX: usize = 3;

pub(super) fn css_class(state: HealthState) -> &'static str {
    match state {
        HealthState::Healthy => "well",
        HealthState::Planned => "plan",
        HealthState::Alarm => "alarm",
        HealthState::Unknown => "gone",
        HealthState::Down => "down",
    }
}

/// The state of one thing. If it is well, this is plain text.
pub(super) fn state_label(state: HealthState, text: &str) -> Markup {
    html! { @if state == HealthState::Healthy { (text) } @else { span class={ "s " (css_class(state)) } { (text) } } }
}

pub(super) fn rating_label((state, words): &Rating) -> Markup {
    state_label(*state, words)
}

/// A value that can grow old. The script marks each `.value` if the page itself gets no updates.
pub(super) fn value_with_freshness(is_fresh: bool, last: &Markup) -> Markup {
    html! { @if is_fresh { span.value { (last) } } @else { (state_label(HealthState::Unknown, "unknown")) " was " (last) } }
}

/// Sentences whose commands stand in backticks.
pub(super) fn prose_with_commands(text: &str) -> Markup {
    html! {
        @for (at, part) in text.split('`').enumerate() {
            @if at % 2 == 0 { (mark_up_timestamps(&strip_pids_and_errnos(part))) } @else if part.starts_with("palisade ") { code.cmd { (part) } } @else { code { (part) } }
        }
    }
}

/// Without the numbers of processes and of the kernel's errors, which help only on a host. The audit log and the API keep them.
pub(super) fn strip_pids_and_errnos(text: &str) -> String {
    let mut parts = text.split(" (");
    let mut kept = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let code = part.strip_prefix("process ").or_else(|| part.strip_prefix("os error "));
        match code.and_then(|code| code.split_once(')')) {
            Some((number, rest)) if number.parse::<u32>().is_ok() => kept.push_str(rest),
            Some(_) | None => kept.extend([" (", part]),
        }
    }
    kept
}

/// A cell that does not apply. A phone leaves it out.
pub(super) fn empty_cell() -> Markup {
    html! { span.none { "–" } }
}

pub(super) fn format_ago(ms: Option<u64>) -> String {
    match ms {
        None => "never".to_owned(),
        Some(0..1000) => "just now".to_owned(),
        Some(ms) => format!("{} ago", format_whole_duration(ms)),
    }
}

pub(super) fn join_names(all: &[impl AsRef<str>], none: &str) -> String {
    if all.is_empty() {
        none.to_owned()
    } else {
        all.iter().map(AsRef::as_ref).collect::<Vec<_>>().join(", ")
    }
}

/// The first names, and how many more there are.
pub(super) fn abbreviate_names(all: &[impl AsRef<str>]) -> String {
    match all.split_at_checked(NAMED_MAX) {
        Some((first, more @ [_, _, ..])) => format!("{} and {} more", join_names(first, ""), more.len()),
        Some(_) | None => palisade_client::join_with_and(all),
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

/// A table with its heading, unless it has no rows.
pub(super) fn titled_table(title: &str, columns: &[(&str, &str)], rows: &[Vec<Markup>]) -> Markup {
    html! { @if !rows.is_empty() { section { h2 { (title) } (table(title, "fold", columns, rows)) } } }
}

/// How far a migration or a backup is.
pub(super) fn progress_bar(ByteProgress { done_bytes, total_bytes }: ByteProgress) -> Markup {
    html! {
        @if let Some(percent) = done_bytes.saturating_mul(100).checked_div(total_bytes) {
            progress max="100" value=(percent.min(100)) aria-label="Progress" {} " " (percent.min(100)) " % of " (format_size(total_bytes))
        }
    }
}

pub(super) fn capitalize(words: &str) -> String {
    let mut letters = words.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

pub(super) fn text_markup(text: impl AsRef<str>) -> Markup {
    html! { (text.as_ref()) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn prose_loses_only_the_numbers_of_processes_and_errors() {
        for (text, shown) in [
            ("anna (web) (process 209) on b", "anna (web) on b"),
            ("no (bmc: refused (os error 111)). <b>", "no (bmc: refused). &lt;b&gt;"),
            ("stop db (process hangs) (process 7", "stop db (process hangs) (process 7"),
        ] {
            assert_eq!(super::prose_with_commands(text).0, shown);
        }
    }
}
