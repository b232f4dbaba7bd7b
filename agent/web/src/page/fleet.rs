//! The start page of a server that monitors a *fleet* of clusters through the telemetry broker.
//!
//! Each cluster that needs attention gets one line, with the worst first. Healthy clusters are only listed by
//! name, in a collapsed block.

use std::time::Instant;

use maud::{Html, html};
use palisade_client::duration::format_whole_duration;
use palisade_os::sync::lock;
use serde::Deserialize;

use super::time::time_of_day_ago;
use super::widgets::{
    css_class, format_ago, prose_with_commands, state_label, strip_pids_and_errnos, value_with_freshness,
};
use super::{Page, PageRequest};
use crate::clusters::ClusterStore;
use crate::view::{ClusterView, HealthState};

// These limits keep the page below 200 KB.
const MAX_UNHEALTHY_CLUSTERS: usize = 250;
const MAX_HEALTHY_CLUSTERS: usize = 1000;
const MAX_SUMMARY_CHARS: usize = 120;

/// The query of the search form.
#[derive(Deserialize)]
pub(super) struct FleetFilter {
    #[serde(default)]
    name: String,
}

pub(super) fn page(request: &PageRequest, filter: &FleetFilter) -> Page {
    let clusters = lock(&request.app.clusters);
    let now = Instant::now();
    let views = clusters.matching_views(&filter.name, now);
    let (unhealthy, healthy) =
        views.split_at(views.partition_point(|view| view.state != HealthState::Healthy));
    let (state, headline) = overall_verdict(&clusters, &views);
    let oldest_healthy_ms = healthy.iter().filter_map(|view| Some(view.deciding_report?.age_ms(now))).max();

    let main = html! {
        section class={ "verdict " (css_class(state)) } data-now {
            h1 { span role="status" { (headline) } }
            p {
                (describe_counts(&views))
                @if oldest_healthy_ms.is_some() {
                    span.quiet { " · oldest report from a healthy cluster: " (format_ago(oldest_healthy_ms)) }
                }
            }
            @if let Some(reason) = &clusters.omission_reason {
                p { (state_label(HealthState::Unknown, "incomplete")) " " (reason) }
            }
            @if let Some(error) = &clusters.source_error {
                p { (state_label(HealthState::Unknown, "no reports")) " " (prose_with_commands(error)) }
            }
        }
        form.find method="get" role="search" {
            label for="name" { "Name contains" }
            input #name name="name" type="search" value=(filter.name) autocomplete="off" spellcheck="false";
        }
        (unhealthy_section(unhealthy))
        @if !healthy.is_empty() { (healthy_section(healthy, filter)) }
    };
    let header = html! {
        strong { "Palisade · All clusters" }
        span.quiet { "from the telemetry broker, at " (time_of_day_ago(0)) }
    };
    Page { title: format!("{headline} · All clusters"), header, main }
}

/// Returns the state and the headline for `views`, which are sorted with the worst first.
fn overall_verdict(clusters: &ClusterStore, views: &[ClusterView<'_>]) -> (HealthState, String) {
    let worst_state = views.first().map_or(HealthState::Unknown, |view| view.state);
    // A cluster that was omitted for lack of memory may be down, so the page must not claim that all is well.
    if clusters.omission_reason.is_some() && worst_state <= HealthState::Planned {
        return (HealthState::Unknown, "Some clusters are not shown".to_owned());
    }
    let share = format!("{} of {} clusters", count_in_state(views, worst_state), views.len());
    let headline = match worst_state {
        _ if clusters.by_name.is_empty() => "No cluster has reported yet".to_owned(),
        _ if views.is_empty() => "No cluster matches this name".to_owned(),
        HealthState::Down => format!("DOWN: {share}"),
        HealthState::Unknown => format!("Unknown: {share}"),
        HealthState::Alarm => format!("Alarms in {share}"),
        HealthState::Planned => format!("Planned work in {share}"),
        HealthState::Healthy => "All is well".to_owned(),
    };
    (worst_state, headline)
}

fn count_in_state(views: &[ClusterView<'_>], state: HealthState) -> usize {
    views.iter().filter(|view| view.state == state).count()
}

/// Returns a text such as `1 down, 12 healthy`.
fn describe_counts(views: &[ClusterView<'_>]) -> String {
    let labels = [
        (HealthState::Down, "down"),
        (HealthState::Unknown, "unknown"),
        (HealthState::Alarm, "with alarms"),
        (HealthState::Planned, "with planned work"),
        (HealthState::Healthy, "healthy"),
    ];
    let mut counts = Vec::new();
    for (state, label) in labels {
        let count = count_in_state(views, state);
        if count > 0 {
            counts.push(format!("{count} {label}"));
        }
    }
    counts.join(", ")
}

fn unhealthy_section(views: &[ClusterView<'_>]) -> Html {
    html! {
        section.card hidden[views.is_empty()] {
            @if !views.is_empty() {
                ul.fleet aria-label="Clusters that need attention, worst first" {
                    @for view in views.iter().take(MAX_UNHEALTHY_CLUSTERS) {
                        li {
                            span { (value_with_freshness(true, &state_label(view.state, state_name(view.state)))) }
                            a href={ "?cluster=" (view.name) } { (view.name) }
                            span { (problem_summary(view)) }
                            span { (view.state_duration_ms().map(format_whole_duration).unwrap_or_default()) }
                        }
                    }
                }
            }
            @if views.len() > MAX_UNHEALTHY_CLUSTERS {
                p {
                    (views.len() - MAX_UNHEALTHY_CLUSTERS)
                    " more clusters need attention. To find one, type part of its name."
                }
            }
        }
    }
}

fn healthy_section(views: &[ClusterView<'_>], filter: &FleetFilter) -> Html {
    html! {
        details open[!filter.name.is_empty()] {
            summary { (value_with_freshness(true, &html! { "Healthy clusters: " (views.len()) })) }
            ul.names {
                @for view in views.iter().take(MAX_HEALTHY_CLUSTERS) {
                    li { a href={ "?cluster=" (view.name) } { (view.name) } }
                }
            }
            @if views.len() > MAX_HEALTHY_CLUSTERS { p { "To find one of the others, type part of its name." } }
        }
    }
}

fn state_name(state: HealthState) -> &'static str {
    match state {
        HealthState::Healthy => "healthy",
        HealthState::Planned => "planned",
        HealthState::Alarm => "alarm",
        HealthState::Unknown => "unknown",
        HealthState::Down => "down",
    }
}

/// Describes the worst problem of a cluster as one line of plain text.
fn problem_summary(view: &ClusterView<'_>) -> String {
    let text = match view.findings.first().map(|finding| &finding.problem) {
        Some(problem) => match &problem.reason {
            Some(reason) => [problem.description.as_str(), reason].join(": "),
            None => problem.description.clone(),
        },
        None => view.describe_last_report(),
    };
    let text = strip_pids_and_errnos(&text);
    let ellipsis = if text.chars().count() > MAX_SUMMARY_CHARS { "…" } else { "" };
    text.chars()
        .take(MAX_SUMMARY_CHARS)
        .filter(|character| *character != '`')
        .chain(ellipsis.chars())
        .collect()
}
