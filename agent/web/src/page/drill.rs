//! Drills: all of them, and the report of one. The same parts make the report on paper.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use palisade_client::drills::{Drill, DrillVerdict};
use palisade_client::duration::decimal_seconds;
use palisade_config::OrderKind;

use super::time::date_time_from_ms;
use super::widgets::{prose_with_commands, state_label, table, text_markup};
use super::{PageRequest, Tab, live_updates};
use crate::request_error::RequestError;
use crate::view::HealthState;

pub(super) async fn list(visit: PageRequest) -> Result<Response, RequestError> {
    live_updates::respond(visit, live_updates::FLEET_REFRESH_INTERVAL, |visit| {
        visit.page(Tab::Drills, |view, _| {
            let drills: Vec<&Drill> = view.cluster.notes.drills.values().rev().collect();
            let is_told = |head: &&palisade_client::notes::NoteHead| head.name == "schedule" || (head.drill_number().is_some() && drills.is_empty());
            let main = html! {
                section.verdict {
                    h1 { "Drills" }
                    @for head in view.note_heads().iter().filter(is_told) { p { (prose_with_commands(&head.summary)) } }
                    @if visit.app.source.is_fleet() { p { (prose_with_commands("For all reports, run `palisade drill report` on a host.")) } }
                    @if visit.user.role.can_give(OrderKind::DrillHost) { p { "A drill begins on the page of its host or workload." } }
                }
                @if !visit.app.source.is_fleet() { (drill_table(&drills, |drill| Some(visit.link(&format!("/drills/{}", drill.number))))) }
            };
            Ok(("Drills".to_owned(), main))
        })
    })
}

pub(super) async fn show(visit: PageRequest, Path(number): Path<String>) -> Result<Response, RequestError> {
    live_updates::respond(visit, live_updates::CLUSTER_REFRESH_INTERVAL, move |visit| {
        visit.page(Tab::Drills, |view, _| {
            let drill = view.drill(&number)?;
            let stop =
                drill.verdict.is_none().then(|| visit.order_link(OrderKind::DrillStop, "", "End the drill"));
            Ok((format!("Drill {}: {}", drill.number, drill.state()), report(drill, view.name, stop)))
        })
    })
}

fn verdict(verdict: Option<DrillVerdict>) -> Markup {
    let state = match verdict {
        None => return state_label(HealthState::Planned, "running"),
        Some(DrillVerdict::Passed) => HealthState::Healthy,
        Some(DrillVerdict::NoData) => HealthState::Unknown,
        Some(DrillVerdict::Failed) => HealthState::Down,
        Some(DrillVerdict::Aborted) => HealthState::Alarm,
    };
    state_label(state, &verdict.map(|verdict| verdict.to_string()).unwrap_or_default())
}

/// A table of drills. `link` gives the address of a report.
pub(crate) fn drill_table(drills: &[&Drill], link: impl Fn(&Drill) -> Option<String>) -> Markup {
    let row = |drill: &&Drill| {
        let number = html! { @if let Some(href) = link(drill) { a href=(href) { "Drill " (drill.number) } } @else { "Drill " (drill.number) } };
        vec![
            number,
            verdict(drill.verdict),
            date_time_from_ms(drill.began_ms),
            text_markup(drill.fault.to_string()),
            prose_with_commands(&drill.describe_result()),
        ]
    };
    let columns = [("Drill", ""), ("Verdict", ""), ("Began", ""), ("Fault", ""), ("Result", "")];
    html! {
        section.card {
            h2 { "All drills" }
            @if drills.is_empty() { p.quiet { "None is known" } } @else { (table("All drills", "fold", &columns, &drills.iter().map(row).collect::<Vec<_>>())) }
        }
    }
}

pub(crate) fn report(drill: &Drill, cluster: &str, order: Option<Markup>) -> Markup {
    let measured = drill.workloads.iter().map(|one| {
        [text_markup(one.label()), verdict(Some(one.verdict))]
            .into_iter()
            .chain(one.table_cells().map(text_markup))
            .collect()
    });
    let measured: Vec<Vec<Markup>> = measured.collect();
    let since =
        |time_ms: u64| decimal_seconds(time_ms.cast_signed().saturating_sub(drill.began_ms.cast_signed()));
    let file = format!("drill-{}.cert", drill.number);
    let export = format!("palisade drill report {} --certificate {file}", drill.number);
    html! {
        section.verdict {
            h1 { "Drill " (drill.number) " of " (cluster) ": " (drill.fault) }
            dl.facts {
                dt { "Verdict" } dd { span role="status" { (verdict(drill.verdict)) } ": " (prose_with_commands(&drill.describe_result())) }
                dt { "When" } dd { (date_time_from_ms(drill.began_ms)) @if let Some(end) = drill.ended_ms { " to " (date_time_from_ms(end)) } }
                dt { "By" } dd { (prose_with_commands(&drill.ordered_by)) ", with the reason “" (drill.reason) "”" }
            }
            @if let Some(order) = order { p.act.offers { (order) } }
        }
        div.grid {
            @if !measured.is_empty() {
                section {
                    h2 { "Recovery and data loss " small { "as the clients have seen it" } }
                    (table("Recovery and data loss", "fold", &[("Workload", ""), ("Verdict", ""), ("Clients back after", ""), ("Data lost", "")], &measured))
                    @for why in drill.workloads.iter().flat_map(|one| one.request_description.iter().chain(&one.reason)) { p { (prose_with_commands(why)) } }
                }
            }
            section {
                h2 { "What happened" }
                ol.steps aria-label="Steps, in seconds" { @for event in &drill.events { li { span { (since(event.time_ms)) } span { (prose_with_commands(&event.text)) } } } }
            }
            @if drill.verdict.is_some() {
                section {
                    h2 { "How to check this report" }
                    p { (prose_with_commands(&format!(
                        "The audit logs of the hosts have this report. Export it with `{export}` and check the file on any machine with `palisade audit verify {file}`"
                    ))) }
                }
            }
        }
    }
}
