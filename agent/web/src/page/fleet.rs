//! All clusters: one line each, the worst first. Those that are well are folded up.

use std::time::Instant;

use maud::html;
use palisade_client::duration::format_whole_duration;
use palisade_os::sync::lock;
use serde::Deserialize;

use super::parts::{ago, class, label, prose, value, without_codes};
use super::time::clock;
use super::{Page, Visit};
use crate::view::{State, View};

/// The most lines of clusters that are not well, and the most characters of the text in each. They keep the page within 200 KB.
const LINES_MAX: usize = 250;
const TEXT_MAX: usize = 120;
/// The most names of clusters that are well.
const NAMES_MAX: usize = 1000;

#[derive(Deserialize)]
pub(super) struct Filter {
    #[serde(default)]
    name: String,
}

pub(super) fn page(visit: &Visit, filter: &Filter) -> Page {
    let (clusters, now) = (lock(&visit.app.clusters), Instant::now());
    let views = clusters.views(&filter.name, now);
    let (unhealthy, well) = views.split_at(views.partition_point(|view| view.state != State::Well));
    let count = |state| views.iter().filter(|view| view.state == state).count();
    let worst = views.first().map_or(State::Unknown, |view| view.state);
    let is_partial = clusters.left_out.is_some() && worst <= State::Planned;
    let of_all = format!("{} of {} clusters", count(worst), views.len());
    let headline = match worst {
        _ if is_partial => "Some clusters are not shown".to_owned(),
        _ if views.is_empty() && !clusters.all.is_empty() => "No cluster has such a name".to_owned(),
        _ if views.is_empty() => "No cluster has reported yet".to_owned(),
        State::Down => format!("DOWN: {of_all}"),
        State::Unknown => format!("Unknown: {of_all}"),
        State::Alarm => format!("Alarms in {of_all}"),
        State::Planned => format!("Planned work in {of_all}"),
        State::Well => "All is well".to_owned(),
    };
    let counts = [
        (State::Down, "down"),
        (State::Unknown, "unknown"),
        (State::Alarm, "with alarms"),
        (State::Planned, "with planned work"),
        (State::Well, "well"),
    ];
    let counts = counts.iter().filter(|(state, _)| count(*state) > 0);
    let counts: Vec<String> = counts.map(|(state, words)| format!("{} {words}", count(*state))).collect();
    let oldest_ms = well.iter().filter_map(|view| Some(view.report?.age_ms(now))).max();
    let main = html! {
        section class={ "verdict " (class(if is_partial { State::Unknown } else { worst })) } data-now {
            h1 { span role="status" { (headline) } }
            p {
                (counts.join(", "))
                @if oldest_ms.is_some() { span.quiet { " · oldest report of those that are well: " (ago(oldest_ms)) } }
            }
            @if let Some(why) = &clusters.left_out { p { (label(State::Unknown, "incomplete")) " " (why) } }
            @if let Some(trouble) = &clusters.trouble { p { (label(State::Unknown, "no reports")) " " (prose(trouble)) } }
        }
        form.find method="get" role="search" {
            label for="name" { "Name contains" }
            input #name name="name" type="search" value=(filter.name) autocomplete="off" spellcheck="false";
        }
        section.card hidden[unhealthy.is_empty()] {
            @if !unhealthy.is_empty() {
                ul.fleet aria-label="Clusters that are not well, the worst first" {
                    @for view in unhealthy.iter().take(LINES_MAX) {
                        li {
                            span { (value(true, &label(view.state, word(view.state)))) }
                            a href={ "?cluster=" (view.name) } { (view.name) }
                            span { (summary(view)) }
                            span { (view.for_ms().map(format_whole_duration).unwrap_or_default()) }
                        }
                    }
                }
            }
            @if unhealthy.len() > LINES_MAX { p { (unhealthy.len() - LINES_MAX) " more clusters are not well. To find one, type a part of its name." } }
        }
        @if !well.is_empty() {
            details open[!filter.name.is_empty()] {
                summary { (value(true, &html! { "well: " (well.len()) })) }
                ul.names { @for view in well.iter().take(NAMES_MAX) { li { a href={ "?cluster=" (view.name) } { (view.name) } } } }
                @if well.len() > NAMES_MAX { p { "To find one of the others, type a part of its name." } }
            }
        }
    };
    let top = html! { strong { "Palisade · All clusters" } span.quiet { "from the telemetry broker, at " (clock(0)) } };
    Page { title: format!("{headline} · All clusters"), top, main }
}

fn word(state: State) -> &'static str {
    match state {
        State::Well => "well",
        State::Planned => "planned",
        State::Alarm => "alarm",
        State::Unknown => "unknown",
        State::Down => "down",
    }
}

fn summary(view: &View<'_>) -> String {
    let whole = view.findings.first().map_or_else(
        || view.last_word(),
        |worst| {
            [Some(&*worst.problem.description), worst.problem.reason.as_deref()]
                .into_iter()
                .flatten()
                .collect::<Vec<_>>()
                .join(": ")
        },
    );
    let whole = without_codes(&whole);
    let cut = if whole.chars().count() > TEXT_MAX { "…" } else { "" };
    whole.chars().take(TEXT_MAX).filter(|char| *char != '`').chain(cut.chars()).collect()
}
