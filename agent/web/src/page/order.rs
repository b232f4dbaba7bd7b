//! Orders that were given: their list, and how far one is.

use axum::extract::{Form, Path, Query};
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};
use palisade_client::plans::{PlanRun, PlanRunState};
use palisade_client::{format_duration, join_with_and};
use palisade_config::OrderKind;
use palisade_config::order::SubjectKind;
use palisade_os::sync::lock;

use super::time::{date_time, mark_up_timestamps, precise_time};
use super::widgets::{capitalize, progress_bar, prose_with_commands, state_label, table, text_markup};
use super::{PageRequest, Tab, live_updates, order_form, url_encode};
use crate::offered_orders;
use crate::orders::{self, OrderOutcome, OrderPreview, OrderStage, TrackedOrder};
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState, ViewScope};

/// The orders of the journals that the list has.
const EARLIER_MAX: usize = 50;

pub(super) async fn list(visit: PageRequest) -> Result<Response, RequestError> {
    live_updates::respond(visit, live_updates::FLEET_REFRESH_INTERVAL, |visit| {
        let given = lines(visit, |_| true);
        visit.page(Tab::Orders, |view, _| {
            let main = html! {
                section.verdict {
                    h1 { "Actions" }
                    @if let Err(refusal) = visit.user.check_may_order() { p { "You can take no action, because " (refusal.detail) "." } }
                    @else if let Some(report) = view.deciding_report {
                        p { "The actions for a host or a workload are on its page. Each action first shows what it would do." }
                        (visit.action_links(&offered_orders::for_cluster(report.status())))
                    }
                }
                div.grid {
                    section { h2 { "Started here" } ul.list { @if given.0.is_empty() { li.quiet { "None" } } (given) } }
                    (past_orders(view, ViewScope::All, EARLIER_MAX))
                }
            };
            Ok(("Actions".to_owned(), main))
        })
    })
}

/// The orders that wait for a second operator, or are under way.
pub(super) fn open_orders(visit: &PageRequest) -> Markup {
    let open = lines(visit, |order| order.outcome == OrderOutcome::Pending);
    html! { @if !open.0.is_empty() { section { h2 { "Open actions" } ul.list { (open) } } } }
}

fn lines(visit: &PageRequest, is_meant: impl Fn(&TrackedOrder) -> bool) -> Markup {
    let mut orders = lock(&visit.app.orders);
    let own =
        orders.iter_mut().filter(|order| visit.cluster.as_ref().is_none_or(|name| *name == order.cluster));
    html! {
        @for order in own.filter(|order| is_meant(order)) {
            li {
                a href=(visit.link(&format!("/orders/{}", order.id))) { (mark_up_timestamps(&capitalize(&order.describe()))) } " "
                @if order.stage == OrderStage::Accepted { (ending(order.outcome)) } @else { (stage(order.stage)) } " " (origin(order))
            }
        }
    }
}

/// The orders in the journals, also those of the command line and of other pages.
pub(super) fn past_orders(view: &ClusterView<'_>, part: ViewScope<'_>, most: usize) -> Markup {
    let own = view
        .cluster
        .journal_history
        .summary
        .operator_orders
        .iter()
        .filter(|(_, order)| part.contains(&order.subject.host, order.subject.workload.as_ref()));
    let rows: Vec<_> = own.take(most).map(|(time, order)| {
        vec![date_time(time), html! { (prose_with_commands(&capitalize(&order.order_description))) @if order.refusal.is_some() { " " (state_label(HealthState::Planned, "rejected")) } }, prose_with_commands(&order.ordered_by)]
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
    visit: PageRequest,
    Path(id): Path<String>,
    Form(read): Form<Read>,
) -> Result<Response, RequestError> {
    visit.user.check_may_order()?;
    let order = lock(&visit.app.orders).find(&id)?.clone();
    if order.stage == OrderStage::AwaitingApproval
        && orders::preview(&visit.app, &visit.user, None, &order.order).await?.digest() != read.forecast
    {
        return Ok(Redirect::to(&visit.link(&format!("/orders/{id}?changed=true"))).into_response());
    }
    orders::approve(&visit.app, &visit.user, &id).await?;
    redirect_to(visit, &id)
}

pub(super) async fn withdraw(visit: PageRequest, Path(id): Path<String>) -> Result<Response, RequestError> {
    orders::withdraw(&visit.app, &visit.user, &id).await?;
    redirect_to(visit, &id)
}

/// Leads to the page of an order.
pub(super) fn redirect_to(mut visit: PageRequest, id: &str) -> Result<Response, RequestError> {
    // A signed order names its cluster by itself.
    let cluster = lock(&visit.app.orders).find(id)?.cluster.clone();
    visit.cluster = visit.app.source.is_fleet().then_some(cluster);
    Ok(Redirect::to(&visit.link(&format!("/orders/{id}"))).into_response())
}

pub(super) async fn show(
    mut visit: PageRequest,
    Path(id): Path<String>,
    Query(read): Query<Read>,
) -> Result<Response, RequestError> {
    let order = lock(&visit.app.orders).find(&id)?.clone();
    visit.cluster = visit.app.source.is_fleet().then_some(order.cluster);
    // The second operator reads the same as the first one.
    let preview = match order.stage == OrderStage::AwaitingApproval && visit.may_give(order.order.kind) {
        true => Some(orders::preview(&visit.app, &visit.user, None, &order.order).await?),
        false => None,
    };
    live_updates::respond(visit, live_updates::CLUSTER_REFRESH_INTERVAL, move |visit| {
        let order = lock(&visit.app.orders).find(&id)?.clone();
        let steps = orders::follow_up_records(&visit.app, &order).into_iter();
        let rows: Vec<_> = steps
            .map(|step| {
                vec![precise_time(&step.time), text_markup(&step.host), prose_with_commands(&step.text)]
            })
            .collect();
        let preview = preview.as_ref().filter(|_| order.stage == OrderStage::AwaitingApproval);
        let words = capitalize(&order.describe());
        // That answer only names the command that follows the job, as this page does.
        let has_begun_job = order.stage == OrderStage::Accepted
            && (order.order.kind == OrderKind::PlanRun || order.order.kind.is_drill());
        visit.page(Tab::Orders, |view, _| {
            let main = html! {
                section.verdict.down[order.outcome == OrderOutcome::Failed && order.stage != OrderStage::Withdrawn] {
                    h1 { (mark_up_timestamps(&words)) }
                    dl.facts {
                        dt { "State" } dd { span role="status" { (stage(order.stage)) } @if !has_begun_job { p { (prose_with_commands(&order.agent_answer)) } } }
                        @if order.stage != OrderStage::AwaitingApproval {
                            dt { "Result" }
                            dd #result { span role="status" { (ending(order.outcome)) } p { (prose_with_commands(&order.effect_description)) " " @if let Some(part) = order.byte_progress { (progress_bar(part)) } @else if restores(view, &order) { progress aria-label="Progress" {} } } }
                        }
                        dt { "Started" } dd { (origin(&order)) }
                        @if order.order.kind.has_duration { dt { "For" } dd { (format_duration(order.order.duration_ms)) } }
                        dt { "Reason" } dd { (order.order.reason) }
                    }
                    @if let Some(preview) = preview {
                        @if read.changed { (order_form::rejection_notice(order_form::PREVIEW_CHANGED_MESSAGE)) }
                        (order_form::warnings(preview))
                    }
                    (answers(visit, view, &order))
                    (onward(visit, &order))
                }
                div.grid {
                    @if let Some(preview) = preview { (order_form::consequences(preview)) (second_operator(visit, &order, preview)) }
                    @if !rows.is_empty() {
                        section { h2 { "Steps" } (table("Steps", "fold", &[("Time", ""), ("Host", ""), ("What", "")], &rows)) }
                    }
                }
            };
            Ok((words, main))
        })
    })
}

fn second_operator(visit: &PageRequest, order: &TrackedOrder, preview: &OrderPreview) -> Markup {
    let is_first = order.ordered_by.iter().any(|name| name.eq_ignore_ascii_case(&visit.user.name));
    html! {
        form.act method="post" {
            input type="hidden" name="forecast" value=(preview.digest());
            @if !is_first { button.down { "Approve: " (order.describe()) } }
            button formaction=(visit.link(&format!("/orders/{}/withdrawal", order.id))) { "Withdraw" }
        }
    }
}

/// Whether the order's restore is at work.
fn restores(view: &ClusterView<'_>, order: &TrackedOrder) -> bool {
    let run = view.cluster.notes.plan_runs.get(&order.order.subject);
    order.outcome == OrderOutcome::Pending
        && run.is_some_and(|run| run.restore_point.is_some() && run.state == PlanRunState::Running)
}

/// The answers to the question that the page shows. A yes to the last one has no consequence but the end of the plan, so it needs no page
/// of its own.
fn answers(visit: &PageRequest, view: &ClusterView<'_>, order: &TrackedOrder) -> Markup {
    let name = &order.order.subject;
    let is_shown = |run: &&PlanRun| {
        order.stage == OrderStage::Accepted && order.effect_description == run.describe_state()
    };
    let run = view.cluster.notes.plan_runs.get(name).filter(is_shown);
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

fn onward(visit: &PageRequest, order: &TrackedOrder) -> Markup {
    let name = url_encode(&order.order.subject);
    let (path, words) = match order.order.kind.subject_kind() {
        _ if order.order.kind.is_drill() => ("/drills".to_owned(), "To the drills"),
        SubjectKind::Plan if !visit.app.source.is_fleet() => (format!("/plans/{name}"), "To the plan"),
        SubjectKind::Host => (format!("/hosts/{name}"), "To the host"),
        SubjectKind::Workload => (format!("/workloads/{name}"), "To the workload"),
        SubjectKind::Plan | SubjectKind::Site | SubjectKind::Backup | SubjectKind::Nothing => {
            ("/".to_owned(), "To the cluster")
        }
    };
    html! { p { a href=(visit.link(&path)) { (words) } } }
}

fn ending(ending: OrderOutcome) -> Markup {
    match ending {
        OrderOutcome::Pending => state_label(HealthState::Planned, "under way"),
        OrderOutcome::Done => state_label(HealthState::Healthy, "done"),
        OrderOutcome::Failed => state_label(HealthState::Down, "failed"),
    }
}

fn stage(stage: OrderStage) -> Markup {
    match stage {
        OrderStage::AwaitingApproval => state_label(HealthState::Alarm, "waits for a second operator"),
        OrderStage::Sent => state_label(HealthState::Planned, "sent"),
        OrderStage::Accepted => state_label(HealthState::Healthy, "accepted"),
        OrderStage::Rejected => state_label(HealthState::Down, "rejected"),
        OrderStage::Expired => state_label(HealthState::Down, "expired"),
        OrderStage::Withdrawn => state_label(HealthState::Planned, "withdrawn"),
        OrderStage::Unknown => state_label(HealthState::Unknown, "unknown"),
    }
}

fn origin(order: &TrackedOrder) -> Markup {
    let time = humantime::format_rfc3339_seconds(order.created_at).to_string();
    html! { "by " (join_with_and(&order.ordered_by)) " at " (date_time(&time)) }
}
