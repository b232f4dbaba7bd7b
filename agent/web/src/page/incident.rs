//! Renders the list of incidents, and the page of one incident with its milestones and timeline.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::Path;
use axum::response::Response;
use maud::{Html, html};
use palisade_client::duration::decimal_seconds;
use palisade_client::{format_duration, join_with_and};
use palisade_journal::incident::{IncidentCause, IncidentReport, TimelineStep};

use super::time::{date_time, mark_up_times_of_day};
use super::widgets::{
    Column, TableStyle, abbreviate_names, capitalize, empty_cell, prose_with_commands, styled_table, table,
    text_markup,
};
use super::{PageRequest, Tab, live_updates};
use crate::incidents::{IncidentTimeline, Milestone, RecoveryPhase};
use crate::request_error::RequestError;
use crate::view::{ClusterView, ViewScope};

/// Timeline steps that are less important than this appear only in the collapsed table of all records.
const MIN_MAIN_STEP_IMPORTANCE: u8 = 8;

pub(super) async fn list(request: PageRequest) -> Result<Response, RequestError> {
    live_updates::respond(request, live_updates::LIST_REFRESH_INTERVAL, |request| {
        request.page(Tab::Incidents, |view, _| {
            let coverage = if request.app.source.is_fleet() {
                "The most recent incidents that occurred while this server was connected to the broker."
            } else {
                "The most recent incidents in the hosts' audit logs."
            };
            let (planned, unplanned): (Vec<_>, Vec<_>) =
                view.incidents().into_iter().partition(|incident| incident.planned);
            let main = html! {
                section.verdict {
                    h1 { "Incidents" }
                    p { (coverage) " " (prose_with_commands("For older ones, run `palisade why` on a host.")) }
                }
                div.grid {
                    section { h2 { "Failures" } (incident_table(request, "Incidents", &unplanned)) }
                    section {
                        h2 { "Planned work" }
                        (incident_table(request, "Planned work", &planned))
                    }
                }
            };
            Ok(("Incidents".to_owned(), main))
        })
    })
}

pub(super) async fn show(request: PageRequest, Path(id): Path<String>) -> Result<Response, RequestError> {
    live_updates::respond(request, live_updates::CLUSTER_REFRESH_INTERVAL, move |request| {
        request.page(Tab::Incidents, |view, _| {
            let incident = view.incident(&id)?;
            let title = title(incident);
            let main = content(request, incident);
            Ok((title, main))
        })
    })
}

/// Describes an incident in a few words, such as `Host b was fenced`.
fn title(incident: &IncidentTimeline) -> String {
    let event = match incident.report.cause {
        IncidentCause::Fenced => "was fenced",
        IncidentCause::FoundOff => "lost power",
        IncidentCause::Isolated => "was isolated",
        IncidentCause::Left => "left the cluster",
        IncidentCause::NewIncarnation | IncidentCause::EndedWithoutRecord => "restarted unexpectedly",
        IncidentCause::ConfirmedByOperator | IncidentCause::ProvenDeadByPeer => "was confirmed off",
        IncidentCause::WatchdogReset => "was reset by its watchdog",
        IncidentCause::NotFenced if incident.milestones.is_empty() => "was not fenced",
        IncidentCause::NotFenced => "was unreachable, but was not fenced",
        IncidentCause::Lost => "became unreachable",
        IncidentCause::Rebooted => "rebooted itself",
        IncidentCause::Drained => "was drained",
        IncidentCause::SelfFenced => "killed its workloads",
        IncidentCause::NoQuorum => "lost quorum",
        IncidentCause::AgentRestarted => "restarted its agent",
        IncidentCause::OrderGranted | IncidentCause::WorkloadOrder => "was changed by an operator",
        IncidentCause::OrderRefused => "was not changed, because the request was rejected",
        IncidentCause::Alarm => "had an alarm",
        IncidentCause::WorkloadFailed => "failed",
        IncidentCause::HostGaveUpWorkload => "was moved away",
        IncidentCause::WorkloadDown => "was down",
        IncidentCause::UnexplainedStart => "was started",
        IncidentCause::Nothing => "has no incident",
    };
    match (&incident.report.workload, &incident.operator_order) {
        (_, Some(order)) if incident.planned => {
            // Leave out the operator's reason, which follows the description in parentheses.
            let description = &order.order_description;
            capitalize(description.split_once(" (").map_or(description, |(action, _)| action))
        }
        (Some(workload), _) => format!("{workload} {event}"),
        (None, _) => format!("Host {} {event}", incident.report.host),
    }
}

/// Returns the labelled facts that both the list and the incident's page show. A value is `None` if that fact
/// does not apply to the incident.
fn facts(incident: &IncidentTimeline) -> [(&'static str, Option<Html>); 4] {
    let mut workloads_by_new_host: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (workload, host) in &incident.report.new_host_by_workload {
        if let Some(host) = host {
            workloads_by_new_host.entry(host).or_default().push(workload);
        }
    }
    let moves: Vec<String> = workloads_by_new_host
        .iter()
        .map(|(host, workloads)| format!("{} to {host}", abbreviate_names(workloads)))
        .collect();
    [
        ("Started", incident.began_at.as_deref().map(date_time)),
        ("Moved", if moves.is_empty() { None } else { Some(text_markup(moves.join("; "))) }),
        ("Failover time", incident.failover_ms().map(|ms| text_markup(format_duration(ms.unsigned_abs())))),
        ("Operator", incident.operator_order.as_ref().map(|order| prose_with_commands(&order.ordered_by))),
    ]
}

fn content(request: &PageRequest, incident: &IncidentTimeline) -> Html {
    let report = &incident.report;
    html! {
        section.verdict {
            h1 { (title(incident)) }
            dl.facts {
                @for (label, value) in facts(incident) {
                    @if let Some(value) = value { dt { (label) } dd { (value) } }
                }
            }
        }
        (milestone_chart(&incident.milestones))
        div.grid {
            section {
                h2 { "What happened" }
                ul.list {
                    @for clause in report.headline.split("; ") {
                        li { (mark_up_times_of_day(clause, incident.began_at.as_deref())) }
                    }
                }
            }
            @if !report.actions_not_taken.is_empty() {
                section {
                    h2 { "What was not done, and why" }
                    ul.list { @for action in &report.actions_not_taken { li { (prose_with_commands(action)) } } }
                }
            }
            (timeline(request, report))
            @if report.workload.is_none() {
                section {
                    h2 { "Fence certificate" }
                    p {
                        (prose_with_commands(&format!(
                            "To export these records with their hashes, run `palisade audit export {} --out FILE` on the host that made the decision.",
                            report.host
                        )))
                    }
                }
            }
        }
    }
}

fn timeline(request: &PageRequest, report: &IncidentReport) -> Html {
    let row = |step: &TimelineStep| {
        let record = match step.record_number {
            // A server that monitors many clusters receives the audit log records without their numbers, so
            // it shows only the host.
            Some(number) if !request.app.source.is_fleet() => format!("{}:{number}", step.recorded_by),
            Some(_) | None => step.recorded_by.clone(),
        };
        vec![
            text_markup(decimal_seconds(step.since_start_ms)),
            text_markup(decimal_seconds(step.since_previous_ms)),
            text_markup(record),
            step_text(step),
        ]
    };
    let rows: Vec<_> = report.timeline.iter().map(row).collect();
    let columns =
        [Column::numeric("Seconds"), Column::numeric("Delta"), Column::text("Record"), Column::text("Event")];
    let main_steps = report.timeline.iter().filter(|step| step.importance >= MIN_MAIN_STEP_IMPORTANCE);
    html! {
        section {
            h2 {
                "Timeline "
                small { "in seconds, from the audit logs of " (join_with_and(&report.source_hosts)) ", whose clocks may differ" }
            }
            ol.steps aria-label="Main steps" {
                @for step in main_steps {
                    li { span { (decimal_seconds(step.since_start_ms)) } span { (step_text(step)) } }
                }
            }
            details {
                summary { "All records (" (rows.len()) ")" }
                (styled_table("Timeline", TableStyle::Log, &columns, &rows))
            }
        }
    }
}

/// Renders the duration of each recovery phase as a waterfall chart: each bar starts where the previous one
/// ends.
fn milestone_chart(milestones: &[Milestone]) -> Html {
    let total_ms =
        milestones.iter().map(|milestone| milestone.since_last_contact_ms).max().unwrap_or(0).max(1);
    let start_offsets =
        [0].into_iter().chain(milestones.iter().map(|milestone| milestone.since_last_contact_ms));
    html! {
        @if !milestones.is_empty() {
            ol.fall.card aria-label="Duration of each phase" {
                @for (milestone, start_ms) in milestones.iter().zip(start_offsets) {
                    li {
                        b { (decimal_seconds(milestone.since_last_contact_ms)) " s" }
                        span { strong { (phase_label(milestone.phase)) } " " (milestone.detail) }
                        svg viewBox={ "0 0 " (total_ms) " 1" } preserveAspectRatio="none" aria-hidden="true" {
                            rect x=(start_ms) width=((milestone.since_last_contact_ms - start_ms).max(0)) height="1" {}
                        }
                    }
                }
            }
        }
    }
}

fn phase_label(phase: RecoveryPhase) -> &'static str {
    match phase {
        RecoveryPhase::HostLost => "Last contact",
        RecoveryPhase::LossNoticed => "Detected",
        RecoveryPhase::HostOff => "Confirmed off",
        RecoveryPhase::Isolated => "Isolated",
        RecoveryPhase::WorkloadsBack => "Workloads back",
        RecoveryPhase::ClientsBack => "Clients back",
    }
}

fn step_text(step: &TimelineStep) -> Html {
    html! { (prose_with_commands(&step.text)) @if step.repeat_count > 1 { span.quiet { " (" (step.repeat_count) " times)" } } }
}

pub(super) fn url(request: &PageRequest, incident: &IncidentTimeline) -> String {
    request.link(&format!("/incidents/{}", super::url_encode(&incident.id)))
}

pub(super) fn link(request: &PageRequest, incident: &IncidentTimeline) -> Html {
    html! { a href=(url(request, incident)) { (title(incident)) } }
}

/// Renders a table of incidents, leaving out the columns that would be empty in every row.
fn incident_table(request: &PageRequest, name: &str, incidents: &[&IncidentTimeline]) -> Html {
    let facts_by_incident: Vec<_> = incidents.iter().map(|incident| facts(incident)).collect();
    let Some(first_facts) = facts_by_incident.first() else { return html! { p.quiet { "None recorded." } } };
    let used_labels: BTreeSet<&str> = facts_by_incident
        .iter()
        .flatten()
        .filter(|(_, value)| value.is_some())
        .map(|(label, _)| *label)
        .collect();

    let mut columns = vec!["Event"];
    columns.extend(first_facts.iter().map(|(label, _)| *label).filter(|label| used_labels.contains(label)));
    let mut rows = Vec::new();
    for (incident, facts) in incidents.iter().zip(facts_by_incident) {
        let mut row = vec![link(request, incident)];
        for (label, value) in facts {
            if used_labels.contains(label) {
                row.push(value.unwrap_or_else(empty_cell));
            }
        }
        rows.push(row);
    }
    table(name, &columns, &rows)
}

/// Renders a section with the newest unplanned incidents in `scope`.
pub(super) fn section(
    request: &PageRequest,
    view: &ClusterView<'_>,
    scope: ViewScope<'_>,
    limit: usize,
) -> Html {
    let incidents: Vec<_> = view
        .incidents()
        .into_iter()
        .filter(|incident| !incident.planned && scope.contains_incident(incident))
        .take(limit)
        .collect();
    html! { section { h2 { "Incidents" } (incident_table(request, "Incidents", &incidents)) } }
}
