//! Small templates and text helpers that all pages share.

use maud::{Html, html};
use palisade_client::duration::format_whole_duration;
use palisade_client::format_size;

use super::time::mark_up_timestamps;
use crate::orders::ByteProgress;
use crate::protection::Rating;
use crate::view::HealthState;

/// The number of names that [`abbreviate_names`] keeps. A longer list would push the buttons off the first
/// screen of a phone.
const MAX_LISTED_NAMES: usize = 3;

pub(super) fn css_class(state: HealthState) -> &'static str {
    match state {
        HealthState::Healthy => "well",
        HealthState::Planned => "plan",
        HealthState::Alarm => "alarm",
        HealthState::Unknown => "gone",
        HealthState::Down => "down",
    }
}

/// Renders `text` as a badge in the style of `state`, or as plain text if the state is healthy.
pub(super) fn state_label(state: HealthState, text: &str) -> Html {
    html! {
        @if state == HealthState::Healthy { (text) } @else { span class={ "s " (css_class(state)) } { (text) } }
    }
}

pub(super) fn rating_label(rating: &Rating) -> Html {
    state_label(rating.state, &rating.text)
}

/// Renders a value that can become stale. A stale value is shown as "unknown", followed by what it last was.
///
/// A fresh value gets the class `value`, so that `assets/page.js` can mark it as unknown if the page stops
/// receiving updates.
pub(super) fn value_with_freshness(is_fresh: bool, content: &Html) -> Html {
    html! {
        @if is_fresh { span.value { (content) } }
        @else { (state_label(HealthState::Unknown, "unknown")) " was " (content) }
    }
}

/// Renders a message from a host. Text in backticks becomes code, and timestamps become `<time>` elements.
pub(super) fn prose_with_commands(text: &str) -> Html {
    html! {
        @for (index, segment) in text.split('`').enumerate() {
            @let is_code = index % 2 == 1;
            @if !is_code { (mark_up_timestamps(&strip_pids_and_errnos(segment))) }
            @else if segment.starts_with("palisade ") { code.cmd { (segment) } }
            @else { code { (segment) } }
        }
    }
}

/// Renders a message as a paragraph, and adds a full stop unless it ends with one or with a command.
pub(super) fn paragraph(message: &str) -> Html {
    html! { p { (prose_with_commands(message)) @if !message.ends_with(['.', '?', '`']) { "." } } }
}

/// Removes remarks such as `(process 209)` and `(os error 111)`, which are useful only when logged in to the
/// host. The audit log and the API still have them.
pub(super) fn strip_pids_and_errnos(text: &str) -> String {
    let mut segments = text.split(" (");
    let mut stripped = segments.next().unwrap_or_default().to_owned();
    for segment in segments {
        let code = segment.strip_prefix("process ").or_else(|| segment.strip_prefix("os error "));
        match code.and_then(|code| code.split_once(')')) {
            Some((number, rest)) if number.parse::<u32>().is_ok() => stripped.push_str(rest),
            Some(_) | None => stripped.extend([" (", segment]),
        }
    }
    stripped
}

/// Renders a table cell for a value that does not apply. On a phone, the stylesheet hides it.
pub(super) fn empty_cell() -> Html {
    html! { span.none { "–" } }
}

pub(super) fn format_ago(ms: Option<u64>) -> String {
    match ms {
        None => "never".to_owned(),
        Some(0..1000) => "just now".to_owned(),
        Some(ms) => format!("{} ago", format_whole_duration(ms)),
    }
}

pub(super) fn join_names(names: &[impl AsRef<str>], fallback: &str) -> String {
    if names.is_empty() {
        fallback.to_owned()
    } else {
        names.iter().map(AsRef::as_ref).collect::<Vec<_>>().join(", ")
    }
}

/// Joins names as `a, b and c`, or as `a, b, c and 4 more` if at least two would be left out.
pub(super) fn abbreviate_names(names: &[impl AsRef<str>]) -> String {
    match names.split_at_checked(MAX_LISTED_NAMES) {
        Some((first, more @ [_, _, ..])) => format!("{} and {} more", join_names(first, ""), more.len()),
        Some(_) | None => palisade_client::join_with_and(names),
    }
}

#[derive(Clone, Copy)]
pub(super) enum TableStyle {
    Plain,
    /// On a phone, each row is shown as a stack of labelled lines.
    Responsive,
    /// For journal records.
    Log,
}

impl TableStyle {
    fn css_class(self) -> Option<&'static str> {
        match self {
            Self::Plain => None,
            Self::Responsive => Some("fold"),
            Self::Log => Some("log"),
        }
    }
}

pub(super) struct Column<'a> {
    title: &'a str,
    css_class: Option<&'static str>,
}

impl<'a> Column<'a> {
    pub(super) fn text(title: &'a str) -> Self {
        Self { title, css_class: None }
    }

    pub(super) fn numeric(title: &'a str) -> Self {
        Self { title, css_class: Some("n") }
    }
}

/// Renders a responsive table of text columns. `name` is the label for screen readers.
pub(super) fn table(name: &str, column_titles: &[&str], rows: &[Vec<Html>]) -> Html {
    let columns: Vec<_> = column_titles.iter().copied().map(Column::text).collect();
    styled_table(name, TableStyle::Responsive, &columns, rows)
}

/// Like [`table`], but each row comes with its buttons. Their column is left out if no row has any, as for a
/// user who may only read.
pub(super) fn table_with_buttons(name: &str, column_titles: &[&str], rows: Vec<(Vec<Html>, Html)>) -> Html {
    let has_buttons = rows.iter().any(|(_, buttons)| !is_empty(buttons));
    let mut column_titles = column_titles.to_vec();
    if has_buttons {
        column_titles.push("Actions");
    }
    let mut table_rows = Vec::new();
    for (mut cells, buttons) in rows {
        if has_buttons {
            cells.push(buttons);
        }
        table_rows.push(cells);
    }
    table(name, &column_titles, &table_rows)
}

/// Lays out links to confirmation pages as a row of buttons. Renders nothing if there are none.
pub(super) fn button_row(links: &Html) -> Html {
    html! { @if !is_empty(links) { p.act.offers { (links) } } }
}

/// Renders a table in which the first cell of each row is the row's header.
///
/// The ARIA roles are explicit, because browsers drop the implicit ones when CSS changes a table's layout.
pub(super) fn styled_table(
    name: &str,
    style: TableStyle,
    columns: &[Column<'_>],
    rows: &[Vec<Html>],
) -> Html {
    html! {
        table role="table" class=[style.css_class()] aria-label=(name) {
            thead role="rowgroup" {
                tr role="row" {
                    @for column in columns {
                        th role="columnheader" scope="col" class=[column.css_class] { (column.title) }
                    }
                }
            }
            tbody role="rowgroup" {
                @for row in rows {
                    tr role="row" {
                        @for (index, (cell, column)) in row.iter().zip(columns).enumerate() {
                            @if index == 0 { th role="rowheader" scope="row" class=[column.css_class] { (cell) } }
                            @else { td role="cell" class=[column.css_class] data-l=(column.title) { (cell) } }
                        }
                    }
                }
            }
        }
    }
}

/// Renders a section with a heading and a table, or nothing if there are no rows.
pub(super) fn titled_table(title: &str, column_titles: &[&str], rows: &[Vec<Html>]) -> Html {
    html! { @if !rows.is_empty() { section { h2 { (title) } (table(title, column_titles, rows)) } } }
}

/// Renders a progress bar with a caption, or nothing if the total size is unknown.
pub(super) fn progress_bar(ByteProgress { done_bytes, total_bytes }: ByteProgress) -> Html {
    html! {
        @if let Some(percent) = done_bytes.saturating_mul(100).checked_div(total_bytes) {
            progress max="100" value=(percent.min(100)) aria-label="Progress" {}
            " " (percent.min(100)) " % of " (format_size(total_bytes))
        }
    }
}

pub(super) fn capitalize(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().into_iter().flat_map(char::to_uppercase).chain(characters).collect()
}

/// Escapes plain text for use where `Html` is expected.
pub(super) fn text_markup(text: impl AsRef<str>) -> Html {
    html! { (text.as_ref()) }
}

/// Whether a template has rendered nothing. `Html` offers no way to look at its text without consuming it.
pub(super) fn is_empty(html: &Html) -> bool {
    html.clone().into_string().is_empty()
}

#[cfg(test)]
mod tests {
    #[test]
    fn prose_drops_process_ids_and_error_numbers_but_nothing_else() {
        for (text, expected) in [
            ("anna (web) (process 209) on b", "anna (web) on b"),
            ("no (bmc: refused (os error 111)). <b>", "no (bmc: refused). &lt;b&gt;"),
            ("stop db (process hangs) (process 7", "stop db (process hangs) (process 7"),
        ] {
            assert_eq!(super::prose_with_commands(text).into_string(), expected);
        }
    }
}
