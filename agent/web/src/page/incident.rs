//! Incidents: their list, and one of them with its time line.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use palisade_client::all_of;
use palisade_journal::incident::Step;

use super::parts::{prose, seconds, table, text};
use super::time::{date, story};
use super::{Tab, Visit, live};
use crate::incidents::{Incident, Milestone, Phase};
use crate::refusal::Refusal;
use crate::view::{Part, View};

pub(super) async fn list(visit: Visit) -> Result<Response, Refusal> {
    live::respond(visit, live::SLOW, |visit| {
        visit.page(Tab::Incidents, |view, _| {
            let known = match visit.app.source.is_fleet() {
                true => "This server knows the newest incidents that have happened while it was connected to the broker.",
                false => "These are the newest incidents in the audit logs of the hosts.",
            };
            let (planned, others): (Vec<_>, Vec<_>) = view.incidents().into_iter().partition(|one| one.planned);
            let main = html! {
                section.verdict { h1 { "Incidents" } p { (known) " " (prose("For older ones, run `palisade why` on a host.")) } }
                div.grid {
                    section { (links(visit, &others)) }
                    section { h2 { "Planned work " small { "the newest" } } (links(visit, &planned)) }
                }
            };
            Ok(("Incidents".to_owned(), main))
        })
    })
}

pub(super) async fn one(visit: Visit, Path(id): Path<String>) -> Result<Response, Refusal> {
    live::respond(visit, live::QUICK, move |visit| {
        visit.page(Tab::Incidents, |view, _| {
            let incident = view.incident(&id)?;
            let title = format!("Incident of {}", incident.subject());
            let main = content(&title, incident, !visit.app.source.is_fleet());
            Ok((title, main))
        })
    })
}

/// `has_numbers`: the steps have the numbers of their records in the journals. Telemetry does not tell these.
fn content(title: &str, incident: &Incident, has_numbers: bool) -> Markup {
    let account = &incident.account;
    let row = |step: &Step| {
        let record =
            step.n.filter(|_| has_numbers).map_or_else(|| step.by.clone(), |n| format!("{}:{n}", step.by));
        vec![text(seconds(step.at_ms)), text(seconds(step.after_ms)), text(record), sentence(step)]
    };
    let rows: Vec<_> = account.steps.iter().map(row).collect();
    html! {
        section.verdict {
            h1 { (title) @if let Some(began) = &incident.began { " " small { (date(began)) } } }
            p { (story(&account.headline, incident.began.as_deref())) }
        }
        (bars(&incident.milestones))
        div.grid {
            @if !account.not_done.is_empty() {
                section { h2 { "Not done, and why" } ul.list { @for line in &account.not_done { li { (prose(line)) } } } }
            }
            section {
                h2 { "Timeline " small { "from the audit logs of " (all_of(&account.told_by)) ", whose clocks may differ" } }
                (table("Timeline", "log", &[("Seconds", "n"), ("Later", "n"), ("Record", ""), ("What", "")], &rows))
            }
            @if account.workload.is_none() {
                section {
                    h2 { "Fence certificate" }
                    p { (prose(&format!("To save the records with their hashes, run `palisade audit export {} --out FILE` on the host that decided.", account.host))) }
                }
            }
        }
    }
}

/// What took how long. Each bar begins where the one above it ends.
fn bars(milestones: &[Milestone]) -> Markup {
    let whole = milestones.iter().map(|one| one.at_ms).max().unwrap_or(0).max(1);
    let begins = [0].into_iter().chain(milestones.iter().map(|one| one.at_ms));
    html! {
        @if !milestones.is_empty() {
            ol.fall.card aria-label="What took how long" {
                @for (one, begin) in milestones.iter().zip(begins) {
                    li {
                        b { (seconds(one.at_ms)) " s" }
                        span { strong { (phase_in_words(one.what)) } " " (one.detail) }
                        svg viewBox={ "0 0 " (whole) " 1" } preserveAspectRatio="none" aria-hidden="true" {
                            rect x=(begin) width=((one.at_ms - begin).max(0)) height="1" {}
                        }
                    }
                }
            }
        }
    }
}

fn phase_in_words(phase: Phase) -> &'static str {
    match phase {
        Phase::Lost => "Last contact",
        Phase::Noticed => "Detected",
        Phase::Off => "Confirmed off",
        Phase::Isolated => "Isolated",
        Phase::WorkloadsBack => "Workloads back",
        Phase::ClientsBack => "Clients back",
    }
}

fn sentence(step: &Step) -> Markup {
    html! { (prose(&step.text)) @if step.times > 1 { span.quiet { " (" (step.times) " times)" } } }
}

pub(super) fn address(visit: &Visit, incident: &Incident) -> String {
    visit.link(&format!("/incidents/{}", super::escaped(&incident.id)))
}

pub(super) fn link(visit: &Visit, incident: &Incident) -> Markup {
    let began = incident.began.as_deref();
    html! { a href=(address(visit, incident)) { (began.map_or_else(|| text("time unknown"), date)) } " " (story(&incident.account.headline, began)) }
}

pub(super) fn links(visit: &Visit, incidents: &[&Incident]) -> Markup {
    html! {
        ul.list {
            @if incidents.is_empty() { li.quiet { "None is known" } }
            @for incident in incidents { li { (link(visit, incident)) } }
        }
    }
}

/// The newest incidents of a part of the cluster, without planned work.
pub(super) fn section(visit: &Visit, view: &View<'_>, part: Part<'_>, most: usize) -> Markup {
    let own = view.incidents().into_iter().filter(|one| !one.planned && part.has_incident(one));
    html! { section { h2 { "Incidents" } (links(visit, &own.take(most).collect::<Vec<_>>())) } }
}
