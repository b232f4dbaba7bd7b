//! Orders that were given: their list, and how far one is.

use axum::extract::{Form, Path, Query};
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};
use palisade_client::plans::{PlanRun, PlanRunState};
use palisade_client::{format_duration, join_with_and};
use palisade_core::config::OrderKind;
use palisade_core::config::order::SubjectKind;
use palisade_os::sync::lock;

use super::parts::{capital, label, prose, share, table, text};
use super::time::{date, dated, exact};
use super::{Tab, Visit, ask, escaped, live};
use crate::actions;
use crate::orders::{self, Ending, Order, Preview, Stage};
use crate::refusal::Refusal;
use crate::view::{Part, State, View};

/// The orders of the journals that the list has.
const EARLIER_MAX: usize = 50;

pub(super) async fn list(visit: Visit) -> Result<Response, Refusal> {
    live::respond(visit, live::SLOW, |visit| {
        let given = lines(visit, |_| true);
        visit.page(Tab::Orders, |view, _| {
            let main = html! {
                section.verdict {
                    h1 { "Actions" }
                    @if let Err(refusal) = visit.visitor.may_order() { p { "You can take no action, because " (refusal.detail) "." } }
                    @else if let Some(report) = view.report {
                        p { "The actions for a host or a workload are on its page. Each action first shows what it would do." }
                        (visit.actions(&actions::of_cluster(report.status())))
                    }
                }
                div.grid {
                    section { h2 { "Started here" } ul.list { @if given.0.is_empty() { li.quiet { "None" } } (given) } }
                    (earlier(view, Part::All, EARLIER_MAX))
                }
            };
            Ok(("Actions".to_owned(), main))
        })
    })
}

/// The orders that wait for a second operator, or are under way.
pub(super) fn open(visit: &Visit) -> Markup {
    let open = lines(visit, |order| order.ending == Ending::Open);
    html! { @if !open.0.is_empty() { section { h2 { "Open actions" } ul.list { (open) } } } }
}

fn lines(visit: &Visit, is_meant: impl Fn(&Order) -> bool) -> Markup {
    let mut orders = lock(&visit.app.orders);
    let own = orders.all().filter(|order| visit.cluster.as_ref().is_none_or(|name| *name == order.cluster));
    html! {
        @for order in own.filter(|order| is_meant(order)) {
            li {
                a href=(visit.link(&format!("/orders/{}", order.id))) { (dated(&capital(&order.words()))) } " "
                @if order.stage == Stage::Accepted { (ending(order.ending)) } @else { (stage(order.stage)) } " " (origin(order))
            }
        }
    }
}

/// The orders in the journals, also those of the command line and of other pages.
pub(super) fn earlier(view: &View<'_>, part: Part<'_>, most: usize) -> Markup {
    let own = view
        .cluster
        .history
        .digest
        .orders
        .iter()
        .filter(|(_, order)| part.has(&order.subject.host, order.subject.workload.as_ref()));
    let rows: Vec<_> = own.take(most).map(|(time, order)| {
        vec![date(time), html! { (prose(&capital(&order.order_description))) @if order.refusal.is_some() { " " (label(State::Planned, "rejected")) } }, prose(&order.ordered_by)]
    }).collect();
    html! {
        @if !rows.is_empty() {
            section { h2 { "Audit log" } (table("Audit log", "fold", &[("When", ""), ("Action", ""), ("By", "")], &rows)) }
        }
    }
}

/// What a second operator has read.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
pub(super) struct Read {
    /// In the form: the digest of the preview.
    forecast: String,
    /// In the query: that preview was no longer true.
    changed: bool,
}

pub(super) async fn approve(
    visit: Visit,
    Path(id): Path<String>,
    Form(read): Form<Read>,
) -> Result<Response, Refusal> {
    visit.visitor.may_order()?;
    let order = lock(&visit.app.orders).find(&id)?.clone();
    if order.stage == Stage::Waiting
        && orders::preview(&visit.app, &visit.visitor, None, &order.wanted).await?.digest() != read.forecast
    {
        return Ok(Redirect::to(&visit.link(&format!("/orders/{id}?changed=true"))).into_response());
    }
    orders::approve(&visit.app, &visit.visitor, &id).await?;
    show(visit, &id)
}

pub(super) async fn withdraw(visit: Visit, Path(id): Path<String>) -> Result<Response, Refusal> {
    orders::withdraw(&visit.app, &visit.visitor, &id).await?;
    show(visit, &id)
}

/// Leads to the page of an order.
pub(super) fn show(mut visit: Visit, id: &str) -> Result<Response, Refusal> {
    // A signed order names its cluster by itself.
    let cluster = lock(&visit.app.orders).find(id)?.cluster.clone();
    visit.cluster = visit.app.source.is_fleet().then_some(cluster);
    Ok(Redirect::to(&visit.link(&format!("/orders/{id}"))).into_response())
}

pub(super) async fn one(
    mut visit: Visit,
    Path(id): Path<String>,
    Query(read): Query<Read>,
) -> Result<Response, Refusal> {
    let order = lock(&visit.app.orders).find(&id)?.clone();
    visit.cluster = visit.app.source.is_fleet().then_some(order.cluster);
    // The second operator reads the same as the first one.
    let preview = match order.stage == Stage::Waiting && visit.may_give(order.wanted.kind) {
        true => Some(orders::preview(&visit.app, &visit.visitor, None, &order.wanted).await?),
        false => None,
    };
    live::respond(visit, live::QUICK, move |visit| {
        let order = lock(&visit.app.orders).find(&id)?.clone();
        let steps = orders::steps(&visit.app, &order).into_iter();
        let rows: Vec<_> =
            steps.map(|step| vec![exact(&step.time), text(&step.host), prose(&step.text)]).collect();
        let preview = preview.as_ref().filter(|_| order.stage == Stage::Waiting);
        let words = capital(&order.words());
        // That answer only names the command that follows the job, as this page does.
        let has_begun_job = order.stage == Stage::Accepted
            && (order.wanted.kind == OrderKind::PlanRun || order.wanted.kind.is_drill());
        visit.page(Tab::Orders, |view, _| {
            let main = html! {
                section.verdict.down[order.ending == Ending::Failed && order.stage != Stage::Withdrawn] {
                    h1 { (dated(&words)) }
                    dl.facts {
                        dt { "State" } dd { span role="status" { (stage(order.stage)) } @if !has_begun_job { p { (prose(&order.message)) } } }
                        @if order.stage != Stage::Waiting {
                            dt { "Result" }
                            dd #result { span role="status" { (ending(order.ending)) } p { (prose(&order.reading)) " " @if let Some(part) = order.share { (share(part)) } @else if restores(view, &order) { progress aria-label="Progress" {} } } }
                        }
                        dt { "Started" } dd { (origin(&order)) }
                        @if order.wanted.kind.has_duration { dt { "For" } dd { (format_duration(order.wanted.duration_ms)) } }
                        dt { "Reason" } dd { (order.wanted.reason) }
                    }
                    @if let Some(preview) = preview {
                        @if read.changed { (ask::rejected(ask::HAS_CHANGED)) }
                        (ask::warnings(preview))
                    }
                    (answers(visit, view, &order))
                    (onward(visit, &order))
                }
                div.grid {
                    @if let Some(preview) = preview { (ask::consequences(preview)) (second_operator(visit, &order, preview)) }
                    @if !rows.is_empty() {
                        section { h2 { "Steps" } (table("Steps", "fold", &[("Time", ""), ("Host", ""), ("What", "")], &rows)) }
                    }
                }
            };
            Ok((words, main))
        })
    })
}

fn second_operator(visit: &Visit, order: &Order, preview: &Preview) -> Markup {
    let is_first = order.by.iter().any(|name| name.eq_ignore_ascii_case(&visit.visitor.name));
    html! {
        form.act method="post" {
            input type="hidden" name="forecast" value=(preview.digest());
            @if !is_first { button.down { "Approve: " (order.words()) } }
            button formaction=(visit.link(&format!("/orders/{}/withdrawal", order.id))) { "Withdraw" }
        }
    }
}

/// Whether the order's restore is at work.
fn restores(view: &View<'_>, order: &Order) -> bool {
    let run = view.cluster.notes.runs.get(&order.wanted.subject);
    order.ending == Ending::Open
        && run.is_some_and(|run| run.restore_point.is_some() && run.state == PlanRunState::Running)
}

/// The answers to the question that the page shows. A yes to the last one has no consequence but the end of the plan, so it needs no page
/// of its own.
fn answers(visit: &Visit, view: &View<'_>, order: &Order) -> Markup {
    let name = &order.wanted.subject;
    let is_shown = |run: &&PlanRun| order.stage == Stage::Accepted && order.reading == run.describe_state();
    let run = view.cluster.notes.runs.get(name).filter(is_shown);
    let Some((run, question)) = run.zip(run.and_then(PlanRun::question)) else { return Markup::default() };
    let is_last = matches!(run.state, PlanRunState::AwaitsAnswer(_))
        && !run.asks_restore_time()
        && run.step_index + 1 == run.steps.len();
    if !is_last || !visit.may_give(OrderKind::PlanNext) {
        return super::plan::buttons(visit, name, Some(run));
    }
    html! {
        form.act method="post" action=(visit.link("/orders")) {
            input type="hidden" name="order" value=(OrderKind::PlanNext.name);
            input type="hidden" name="about" value=(name);
            input type="hidden" name="question" value=(question);
            button { "Yes, end the plan" } " " (visit.order_link(OrderKind::PlanStop, name, "No"))
        }
    }
}

fn onward(visit: &Visit, order: &Order) -> Markup {
    let name = escaped(&order.wanted.subject);
    let (path, words) = match order.wanted.kind.subject_kind() {
        _ if order.wanted.kind.is_drill() => ("/drills".to_owned(), "To the drills"),
        SubjectKind::Plan if !visit.app.source.is_fleet() => (format!("/plans/{name}"), "To the plan"),
        SubjectKind::Host => (format!("/hosts/{name}"), "To the host"),
        SubjectKind::Workload => (format!("/workloads/{name}"), "To the workload"),
        SubjectKind::Plan | SubjectKind::Site | SubjectKind::Backup | SubjectKind::Nothing => {
            ("/".to_owned(), "To the cluster")
        }
    };
    html! { p { a href=(visit.link(&path)) { (words) } } }
}

fn ending(ending: Ending) -> Markup {
    match ending {
        Ending::Open => label(State::Planned, "under way"),
        Ending::Done => label(State::Well, "done"),
        Ending::Failed => label(State::Down, "failed"),
    }
}

fn stage(stage: Stage) -> Markup {
    match stage {
        Stage::Waiting => label(State::Alarm, "waits for a second operator"),
        Stage::Sent => label(State::Planned, "sent"),
        Stage::Accepted => label(State::Well, "accepted"),
        Stage::Rejected => label(State::Down, "rejected"),
        Stage::Expired => label(State::Down, "expired"),
        Stage::Withdrawn => label(State::Planned, "withdrawn"),
        Stage::Unknown => label(State::Unknown, "unknown"),
    }
}

fn origin(order: &Order) -> Markup {
    let time = humantime::format_rfc3339_seconds(order.time).to_string();
    html! { "by " (join_with_and(&order.by)) " at " (date(&time)) }
}
