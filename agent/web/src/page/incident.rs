//! Incidents: their list, and one of them with its time line.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use palisade_client::duration::decimal_seconds;
use palisade_client::{format_duration, join_with_and};
use palisade_journal::incident::{IncidentCause, IncidentReport, TimelineStep};

use super::time::{date_time, mark_up_times_of_day};
use super::widgets::{abbreviate_names, capitalize, empty_cell, prose_with_commands, table, text_markup};
use super::{PageRequest, Tab, live_updates};
use crate::incidents::{IncidentTimeline, Milestone, RecoveryPhase};
use crate::request_error::RequestError;
use crate::view::{ClusterView, ViewScope};

/// The steps of this weight or more tell the story. The others are folded up.
const KEY_WEIGHT: u8 = 8;

pub(super) async fn list(visit: PageRequest) -> Result<Response, RequestError> {
    live_updates::respond(visit, live_updates::FLEET_REFRESH_INTERVAL, |visit| {
        visit.page(Tab::Incidents, |view, _| {
            let known = match visit.app.source.is_fleet() {
                true => "This server knows the newest incidents that have happened while it was connected to the broker.",
                false => "These are the newest incidents in the audit logs of the hosts.",
            };
            let (planned, others): (Vec<_>, Vec<_>) = view.incidents().into_iter().partition(|one| one.planned);
            let main = html! {
                section.verdict { h1 { "Incidents" } p { (known) " " (prose_with_commands("For older ones, run `palisade why` on a host.")) } }
                div.grid {
                    section { h2 { "Failures" } (listed(visit, "Incidents", &others)) }
                    section { h2 { "Planned work " small { "the newest" } } (listed(visit, "Planned work", &planned)) }
                }
            };
            Ok(("Incidents".to_owned(), main))
        })
    })
}

pub(super) async fn show(visit: PageRequest, Path(id): Path<String>) -> Result<Response, RequestError> {
    live_updates::respond(visit, live_updates::CLUSTER_REFRESH_INTERVAL, move |visit| {
        visit.page(Tab::Incidents, |view, _| {
            let incident = view.incident(&id)?;
            let title = title(incident);
            let main = content(visit, incident);
            Ok((title, main))
        })
    })
}

/// What happened, in a few words.
fn title(incident: &IncidentTimeline) -> String {
    let what = match incident.report.cause {
        IncidentCause::Fenced => "was fenced",
        IncidentCause::FoundOff => "lost its power",
        IncidentCause::Isolated => "was isolated",
        IncidentCause::Left => "left the cluster",
        IncidentCause::NewIncarnation | IncidentCause::EndedWithoutRecord => "restarted unexpectedly",
        IncidentCause::ConfirmedByOperator | IncidentCause::ProvenDeadByPeer => "was confirmed off",
        IncidentCause::WatchdogReset => "was reset by its watchdog",
        IncidentCause::NotFenced if incident.milestones.is_empty() => "was not fenced",
        IncidentCause::NotFenced => "was unreachable, and not fenced",
        IncidentCause::Lost => "became unreachable",
        IncidentCause::Rebooted => "rebooted itself",
        IncidentCause::Drained => "was drained",
        IncidentCause::SelfFenced => "killed its workloads",
        IncidentCause::NoQuorum => "lost its quorum",
        IncidentCause::AgentRestarted => "restarted its agent",
        IncidentCause::OrderGranted | IncidentCause::WorkloadOrder => "was changed by an operator",
        IncidentCause::OrderRefused => "was left unchanged",
        IncidentCause::Alarm => "had an alarm",
        IncidentCause::WorkloadFailed => "failed",
        IncidentCause::HostGaveUpWorkload => "was moved away",
        IncidentCause::WorkloadDown => "was down",
        IncidentCause::UnexplainedStart => "was started",
        IncidentCause::Nothing => "has no incident",
    };
    match (&incident.report.workload, &incident.operator_order) {
        (_, Some(order)) if incident.planned => {
            // Its reason follows in parentheses.
            capitalize(
                order
                    .order_description
                    .split_once(" (")
                    .map_or(&order.order_description, |(action, _)| action),
            )
        }
        (Some(workload), _) => format!("{workload} {what}"),
        (None, _) => format!("Host {} {what}", incident.report.host),
    }
}

/// What the list and the page of an incident say about it. `None`: it does not apply.
fn facts(incident: &IncidentTimeline) -> [(&'static str, Option<Markup>); 4] {
    let mut by_host: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (workload, host) in &incident.report.new_host_by_workload {
        if let Some(host) = host {
            by_host.entry(host).or_default().push(workload);
        }
    }
    let moves: Vec<String> =
        by_host.iter().map(|(host, all)| format!("{} to {host}", abbreviate_names(all))).collect();
    [
        ("Began", incident.began_at.as_deref().map(date_time)),
        ("Moved", (!moves.is_empty()).then(|| text_markup(moves.join("; ")))),
        ("Failover took", incident.failover_ms().map(|ms| text_markup(format_duration(ms.unsigned_abs())))),
        ("Operator", incident.operator_order.as_ref().map(|order| prose_with_commands(&order.ordered_by))),
    ]
}

fn content(visit: &PageRequest, incident: &IncidentTimeline) -> Markup {
    let account = &incident.report;
    html! {
        section.verdict {
            h1 { (title(incident)) }
            dl.facts { @for (name, fact) in facts(incident) { @if let Some(fact) = fact { dt { (name) } dd { (fact) } } } }
        }
        (bars(&incident.milestones))
        div.grid {
            section {
                h2 { "What happened" }
                ul.list { @for clause in account.headline.split("; ") { li { (mark_up_times_of_day(clause, incident.began_at.as_deref())) } } }
            }
            @if !account.actions_not_taken.is_empty() {
                section { h2 { "Not done, and why" } ul.list { @for line in &account.actions_not_taken { li { (prose_with_commands(line)) } } } }
            }
            (timeline(visit, account))
            @if account.workload.is_none() {
                section {
                    h2 { "Fence certificate" }
                    p { (prose_with_commands(&format!("To save the records with their hashes, run `palisade audit export {} --out FILE` on the host that decided.", account.host))) }
                }
            }
        }
    }
}

fn timeline(visit: &PageRequest, account: &IncidentReport) -> Markup {
    let row = |step: &TimelineStep| {
        let record = match step.record_number {
            // Telemetry does not tell the numbers of records.
            Some(n) if !visit.app.source.is_fleet() => format!("{}:{n}", step.recorded_by),
            Some(_) | None => step.recorded_by.clone(),
        };
        vec![
            text_markup(decimal_seconds(step.since_start_ms)),
            text_markup(decimal_seconds(step.since_previous_ms)),
            text_markup(record),
            sentence(step),
        ]
    };
    let rows: Vec<_> = account.timeline.iter().map(row).collect();
    html! {
        section {
            h2 { "Timeline " small { "in seconds, from the audit logs of " (join_with_and(&account.source_hosts)) ", whose clocks may differ" } }
            ol.steps aria-label="Main steps" {
                @for step in account.timeline.iter().filter(|step| step.importance >= KEY_WEIGHT) { li { span { (decimal_seconds(step.since_start_ms)) } span { (sentence(step)) } } }
            }
            details {
                summary { "All records: " (rows.len()) }
                (table("Timeline", "log", &[("Seconds", "n"), ("Later", "n"), ("Record", ""), ("What", "")], &rows))
            }
        }
    }
}

/// What took how long. Each bar begins where the one above it ends.
fn bars(milestones: &[Milestone]) -> Markup {
    let whole = milestones.iter().map(|one| one.since_last_contact_ms).max().unwrap_or(0).max(1);
    let begins = [0].into_iter().chain(milestones.iter().map(|one| one.since_last_contact_ms));
    html! {
        @if !milestones.is_empty() {
            ol.fall.card aria-label="What took how long" {
                @for (one, begin) in milestones.iter().zip(begins) {
                    li {
                        b { (decimal_seconds(one.since_last_contact_ms)) " s" }
                        span { strong { (phase_in_words(one.phase)) } " " (one.detail) }
                        svg viewBox={ "0 0 " (whole) " 1" } preserveAspectRatio="none" aria-hidden="true" {
                            rect x=(begin) width=((one.since_last_contact_ms - begin).max(0)) height="1" {}
                        }
                    }
                }
            }
        }
    }
}

fn phase_in_words(phase: RecoveryPhase) -> &'static str {
    match phase {
        RecoveryPhase::HostLost => "Last contact",
        RecoveryPhase::LossNoticed => "Detected",
        RecoveryPhase::HostOff => "Confirmed off",
        RecoveryPhase::Isolated => "Isolated",
        RecoveryPhase::WorkloadsBack => "Workloads back",
        RecoveryPhase::ClientsBack => "Clients back",
    }
}

fn sentence(step: &TimelineStep) -> Markup {
    html! { (prose_with_commands(&step.text)) @if step.repeat_count > 1 { span.quiet { " (" (step.repeat_count) " times)" } } }
}

pub(super) fn url(visit: &PageRequest, incident: &IncidentTimeline) -> String {
    visit.link(&format!("/incidents/{}", super::url_encode(&incident.id)))
}

pub(super) fn link(visit: &PageRequest, incident: &IncidentTimeline) -> Markup {
    html! { a href=(url(visit, incident)) { (title(incident)) } }
}

/// A table without the columns that none of these incidents fills.
fn listed(visit: &PageRequest, name: &str, incidents: &[&IncidentTimeline]) -> Markup {
    let all: Vec<_> = incidents.iter().map(|incident| facts(incident)).collect();
    let Some(first) = all.first() else { return html! { p.quiet { "None is known" } } };
    let filled: BTreeSet<&str> =
        all.iter().flatten().filter(|(_, fact)| fact.is_some()).map(|(column, _)| *column).collect();
    let mut columns = vec![("What", "")];
    columns
        .extend(first.iter().map(|(column, _)| (*column, "")).filter(|(column, _)| filled.contains(column)));
    let mut rows = Vec::new();
    for (incident, facts) in incidents.iter().zip(all) {
        let mut row = vec![link(visit, incident)];
        let shown = facts.into_iter().filter(|(column, _)| filled.contains(column));
        row.extend(shown.map(|(_, fact)| fact.unwrap_or_else(empty_cell)));
        rows.push(row);
    }
    table(name, "fold", &columns, &rows)
}

/// The newest incidents of a part of the cluster, without planned work.
pub(super) fn section(
    visit: &PageRequest,
    view: &ClusterView<'_>,
    part: ViewScope<'_>,
    most: usize,
) -> Markup {
    let own = view.incidents().into_iter().filter(|one| !one.planned && part.contains_incident(one));
    html! { section { h2 { "Incidents" } (listed(visit, "Incidents", &own.take(most).collect::<Vec<_>>())) } }
}
