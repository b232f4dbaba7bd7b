//! All clusters: one line each, the worst first. Those that are well are folded up.

use std::time::Instant;

use maud::html;
use palisade_client::duration::format_whole_duration;
use palisade_os::sync::lock;
use serde::Deserialize;

use super::time::time_of_day_ago;
use super::widgets::{
    css_class, format_ago, prose_with_commands, state_label, strip_pids_and_errnos, value_with_freshness,
};
use super::{Page, PageRequest};
use crate::view::{ClusterView, HealthState};

/// The most lines of clusters that are not well, and the most characters of the text in each. They keep the page within 200 KB.
const LINES_MAX: usize = 250;
const TEXT_MAX: usize = 120;
/// The most names of clusters that are well.
const NAMES_MAX: usize = 1000;

#[derive(Deserialize)]
pub(super) struct FleetFilter {
    #[serde(default)]
    name: String,
}

pub(super) fn page(visit: &PageRequest, filter: &FleetFilter) -> Page {
    let (clusters, now) = (lock(&visit.app.clusters), Instant::now());
    let views = clusters.matching_views(&filter.name, now);
    let (unhealthy, well) = views.split_at(views.partition_point(|view| view.state != HealthState::Healthy));
    let count = |state| views.iter().filter(|view| view.state == state).count();
    let worst = views.first().map_or(HealthState::Unknown, |view| view.state);
    let is_partial = clusters.omission_reason.is_some() && worst <= HealthState::Planned;
    let of_all = format!("{} of {} clusters", count(worst), views.len());
    let headline = match worst {
        _ if is_partial => "Some clusters are not shown".to_owned(),
        _ if views.is_empty() && !clusters.by_name.is_empty() => "No cluster has such a name".to_owned(),
        _ if views.is_empty() => "No cluster has reported yet".to_owned(),
        HealthState::Down => format!("DOWN: {of_all}"),
        HealthState::Unknown => format!("Unknown: {of_all}"),
        HealthState::Alarm => format!("Alarms in {of_all}"),
        HealthState::Planned => format!("Planned work in {of_all}"),
        HealthState::Healthy => "All is well".to_owned(),
    };
    let counts = [
        (HealthState::Down, "down"),
        (HealthState::Unknown, "unknown"),
        (HealthState::Alarm, "with alarms"),
        (HealthState::Planned, "with planned work"),
        (HealthState::Healthy, "well"),
    ];
    let counts = counts.iter().filter(|(state, _)| count(*state) > 0);
    let counts: Vec<String> = counts.map(|(state, words)| format!("{} {words}", count(*state))).collect();
    let oldest_ms = well.iter().filter_map(|view| Some(view.deciding_report?.age_ms(now))).max();
    let main = html! {
        section class={ "verdict " (css_class(if is_partial { HealthState::Unknown } else { worst })) } data-now {
            h1 { span role="status" { (headline) } }
            p {
                (counts.join(", "))
                @if oldest_ms.is_some() { span.quiet { " · oldest report of those that are well: " (format_ago(oldest_ms)) } }
            }
            @if let Some(why) = &clusters.omission_reason { p { (state_label(HealthState::Unknown, "incomplete")) " " (why) } }
            @if let Some(trouble) = &clusters.source_error { p { (state_label(HealthState::Unknown, "no reports")) " " (prose_with_commands(trouble)) } }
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
                            span { (value_with_freshness(true, &state_label(view.state, word(view.state)))) }
                            a href={ "?cluster=" (view.name) } { (view.name) }
                            span { (summary(view)) }
                            span { (view.state_duration_ms().map(format_whole_duration).unwrap_or_default()) }
                        }
                    }
                }
            }
            @if unhealthy.len() > LINES_MAX { p { (unhealthy.len() - LINES_MAX) " more clusters are not well. To find one, type a part of its name." } }
        }
        @if !well.is_empty() {
            details open[!filter.name.is_empty()] {
                summary { (value_with_freshness(true, &html! { "well: " (well.len()) })) }
                ul.names { @for view in well.iter().take(NAMES_MAX) { li { a href={ "?cluster=" (view.name) } { (view.name) } } } }
                @if well.len() > NAMES_MAX { p { "To find one of the others, type a part of its name." } }
            }
        }
    };
    let top = html! { strong { "Palisade · All clusters" } span.quiet { "from the telemetry broker, at " (time_of_day_ago(0)) } };
    Page { title: format!("{headline} · All clusters"), header: top, main }
}

fn word(state: HealthState) -> &'static str {
    match state {
        HealthState::Healthy => "well",
        HealthState::Planned => "planned",
        HealthState::Alarm => "alarm",
        HealthState::Unknown => "unknown",
        HealthState::Down => "down",
    }
}

fn summary(view: &ClusterView<'_>) -> String {
    let whole = view.findings.first().map_or_else(
        || view.describe_last_report(),
        |worst| {
            [Some(&*worst.problem.description), worst.problem.reason.as_deref()]
                .into_iter()
                .flatten()
                .collect::<Vec<_>>()
                .join(": ")
        },
    );
    let whole = strip_pids_and_errnos(&whole);
    let cut = if whole.chars().count() > TEXT_MAX { "…" } else { "" };
    whole.chars().take(TEXT_MAX).filter(|char| *char != '`').chain(cut.chars()).collect()
}
