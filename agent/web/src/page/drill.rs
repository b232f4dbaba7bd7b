//! Renders the list of drills and the report of a single drill. A *drill* injects a fault on purpose and
//! measures the recovery. The printable reports reuse these templates.

use axum::extract::Path;
use axum::response::Response;
use maud::{Html, html};
use palisade_client::drills::{Drill, DrillVerdict};
use palisade_client::duration::decimal_seconds;
use palisade_client::notes::NoteHead;
use palisade_client::status::Status;
use palisade_config::OrderKind;

use super::time::date_time_from_ms;
use super::widgets::{is_empty, prose_with_commands, state_label, table, text_markup};
use super::{PageRequest, Tab, live_updates};
use crate::offered_orders::{self, OfferedOrder};
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState};

pub(super) async fn list(request: PageRequest) -> Result<Response, RequestError> {
    live_updates::respond(request, live_updates::LIST_REFRESH_INTERVAL, |request| {
        request.page(Tab::Drills, |view, _| {
            let drills: Vec<&Drill> = view.cluster.notes.drills.values().rev().collect();
            // The cluster's status carries one-line summaries, called notes. Always show the summary of the
            // drill schedule, and show that of the newest drill only if no full reports are available.
            let should_show = |note: &&NoteHead| {
                note.name == "schedule" || (note.drill_number().is_some() && drills.is_empty())
            };
            let status = view.deciding_report.map(|report| report.status());
            let stop_offer = status.and_then(offered_orders::drill_stop);
            let main = html! {
                section.verdict {
                    h1 { "Drills" }
                    p { "A drill causes a real failure on purpose, and measures how long the cluster takes to recover." }
                    @for note in view.note_heads().iter().filter(should_show) { p { (prose_with_commands(&note.summary)) } }
                    @if request.app.source.is_fleet() {
                        p { (prose_with_commands("For all reports, run `palisade drill report` on a host.")) }
                    }
                    (request.order_button_row(stop_offer.as_slice()))
                }
                div.grid {
                    @if !request.app.source.is_fleet() {
                        (drill_table(&drills, |drill| Some(request.link(&format!("/drills/{}", drill.number)))))
                    }
                    @if let Some(status) = status { (available_drills(request, view, status)) }
                }
            };
            Ok(("Drills".to_owned(), main))
        })
    })
}

/// Renders the buttons that start a drill, with a row for each site, host and workload. Renders nothing if
/// the user may not start drills.
fn available_drills(request: &PageRequest, view: &ClusterView<'_>, status: &Status) -> Html {
    let mut rows = Vec::new();
    let mut add_row = |target: Html, offers: &[OfferedOrder]| {
        let buttons = request.order_button_row(offers);
        if !is_empty(&buttons) {
            rows.push(vec![target, buttons]);
        }
    };
    for site in &status.sites {
        add_row(html! { "Site " (site.name) }, &offered_orders::site_drills(&site.name));
    }
    for host in &status.hosts {
        add_row(html! { "Host " (request.host_link(&host.name)) }, &offered_orders::host_drills(view, host));
    }
    for workload in &status.workloads {
        let target = html! { "Workload " (request.workload_link(&workload.name)) };
        add_row(target, offered_orders::workload_drill(workload).as_slice());
    }
    html! {
        @if !rows.is_empty() {
            section #new-drill {
                h2 { "Run a drill " small { "You see a preview before anything happens" } }
                (table("Run a drill", &["Target", "Actions"], &rows))
            }
        }
    }
}

pub(super) async fn show(request: PageRequest, Path(number): Path<String>) -> Result<Response, RequestError> {
    live_updates::respond(request, live_updates::CLUSTER_REFRESH_INTERVAL, move |request| {
        request.page(Tab::Drills, |view, _| {
            let drill = view.drill(&number)?;
            let stop_button = match drill.verdict {
                None => Some(request.order_link(OrderKind::DrillStop, "", "End the drill")),
                Some(_) => None,
            };
            Ok((format!("Drill {}: {}", drill.number, drill.state()), report(drill, view.name, stop_button)))
        })
    })
}

fn verdict_label(verdict: Option<DrillVerdict>) -> Html {
    let Some(verdict) = verdict else { return state_label(HealthState::Planned, "running") };
    let state = match verdict {
        DrillVerdict::Passed => HealthState::Healthy,
        DrillVerdict::NoData => HealthState::Unknown,
        DrillVerdict::Failed => HealthState::Down,
        DrillVerdict::Aborted => HealthState::Alarm,
    };
    state_label(state, &verdict.to_string())
}

/// Renders a table of drills. `report_url` returns the URL that a drill links to, if any.
pub(crate) fn drill_table(drills: &[&Drill], report_url: impl Fn(&Drill) -> Option<String>) -> Html {
    let row = |drill: &&Drill| {
        let name = html! {
            @if let Some(url) = report_url(drill) { a href=(url) { "Drill " (drill.number) } }
            @else { "Drill " (drill.number) }
        };
        vec![
            name,
            verdict_label(drill.verdict),
            date_time_from_ms(drill.began_ms),
            text_markup(drill.fault.to_string()),
            prose_with_commands(&drill.describe_result()),
        ]
    };
    let rows: Vec<_> = drills.iter().map(row).collect();
    let columns = ["Drill", "Verdict", "Started", "Fault", "Result"];
    html! {
        section.card {
            h2 { "All drills" }
            @if rows.is_empty() { p.quiet { "No drills have run yet." } } @else { (table("All drills", &columns, &rows)) }
        }
    }
}

/// Renders the full report of one drill.
pub(crate) fn report(drill: &Drill, cluster: &str, stop_button: Option<Html>) -> Html {
    let seconds_since_start =
        |time_ms: u64| decimal_seconds(time_ms.cast_signed().saturating_sub(drill.began_ms.cast_signed()));
    html! {
        section.verdict {
            h1 { "Drill " (drill.number) " of " (cluster) ": " (drill.fault) }
            dl.facts {
                dt { "Verdict" }
                dd { span role="status" { (verdict_label(drill.verdict)) } ": " (prose_with_commands(&drill.describe_result())) }
                dt { "When" }
                dd {
                    (date_time_from_ms(drill.began_ms))
                    @if let Some(ended_ms) = drill.ended_ms { " to " (date_time_from_ms(ended_ms)) }
                }
                dt { "By" }
                dd { (prose_with_commands(&drill.ordered_by)) ". Reason: “" (drill.reason) "”" }
            }
            @if let Some(stop_button) = stop_button { p.act.offers { (stop_button) } }
        }
        div.grid {
            @if !drill.workloads.is_empty() { (measurements(drill)) }
            section {
                h2 { "What happened" }
                ol.steps aria-label="Steps, in seconds" {
                    @for event in &drill.events {
                        li { span { (seconds_since_start(event.time_ms)) } span { (prose_with_commands(&event.text)) } }
                    }
                }
            }
            @if drill.verdict.is_some() { (verification_instructions(drill)) }
        }
    }
}

/// Renders the recovery time and the data loss of each workload.
fn measurements(drill: &Drill) -> Html {
    let mut rows = Vec::new();
    for workload in &drill.workloads {
        let mut row = vec![text_markup(workload.label()), verdict_label(Some(workload.verdict))];
        row.extend(workload.table_cells().map(text_markup));
        rows.push(row);
    }
    let remarks = drill
        .workloads
        .iter()
        .flat_map(|workload| workload.request_description.iter().chain(&workload.reason));
    html! {
        section {
            h2 { "Recovery and data loss " small { "as seen by clients" } }
            (table("Recovery and data loss", &["Workload", "Verdict", "Clients back after", "Data lost"], &rows))
            @for remark in remarks { p { (prose_with_commands(remark)) } }
        }
    }
}

fn verification_instructions(drill: &Drill) -> Html {
    let file = format!("drill-{}.cert", drill.number);
    let export_command = format!("palisade drill report {} --certificate {file}", drill.number);
    let instructions = format!(
        "This report is stored in the hosts' audit logs. Export it with `{export_command}` and verify the file on any machine with `palisade audit verify {file}`"
    );
    html! { section { h2 { "How to verify this report" } p { (prose_with_commands(&instructions)) } } }
}
