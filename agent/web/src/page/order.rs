//! The pages about *orders* (operators' commands, which the UI calls actions) that have been submitted: their
//! list, the progress of a single order, and its approval or withdrawal by a second operator.

use axum::extract::{Form, Path, Query};
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Html, html};
use palisade_client::plans::PlanRunState;
use palisade_client::{format_duration, join_with_and};
use palisade_config::OrderKind;
use palisade_config::order::SubjectKind;
use palisade_os::sync::lock;

use super::time::{date_time, mark_up_timestamps, precise_time};
use super::widgets::{
    capitalize, is_empty, progress_bar, prose_with_commands, state_label, text_markup, titled_table,
};
use super::{PageRequest, Tab, live_updates, order_form, url_encode};
use crate::orders::{self, OrderOutcome, OrderPreview, OrderStage, TrackedOrder};
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState, ViewScope};

/// The maximum number of orders from the audit log on the list page.
const MAX_PAST_ORDERS: usize = 50;

pub(super) async fn list(request: PageRequest) -> Result<Response, RequestError> {
    live_updates::respond(request, live_updates::LIST_REFRESH_INTERVAL, |request| {
        let items = order_list_items(request, |_| true);
        request.page(Tab::AuditLog, |view, _| {
            let past_orders = past_orders(view, ViewScope::All, "All operator actions", MAX_PAST_ORDERS);
            let main = html! {
                section.verdict {
                    h1 { "Audit log" }
                    p {
                        @if is_empty(&items) && is_empty(&past_orders) { "No operator actions have been recorded yet." }
                        @else { "What operators have done recently, newest first." }
                    }
                }
                div.grid {
                    @if !is_empty(&items) { section { h2 { "Submitted in this web UI" } ul.list { (items) } } }
                    (past_orders)
                }
            };
            Ok(("Audit log".to_owned(), main))
        })
    })
}

/// Renders the orders that are awaiting approval or still in progress.
pub(super) fn open_orders(request: &PageRequest) -> Html {
    let items = order_list_items(request, |order| order.outcome == OrderOutcome::Pending);
    html! { @if !is_empty(&items) { section { h2 { "Pending actions" } ul.list { (items) } } } }
}

/// Renders a list item for each order in the store that is for the selected cluster and matches `filter`.
fn order_list_items(request: &PageRequest, filter: impl Fn(&TrackedOrder) -> bool) -> Html {
    let mut orders = lock(&request.app.orders);
    let in_cluster =
        orders.iter_mut().filter(|order| request.cluster.as_ref().is_none_or(|name| *name == order.cluster));
    html! {
        @for order in in_cluster.filter(|order| filter(order)) {
            li {
                a href=(request.link(&format!("/orders/{}", order.id))) {
                    (mark_up_timestamps(&capitalize(&order.describe())))
                }
                ": "
                @if order.stage == OrderStage::Accepted { (outcome_label(order.outcome)) } @else { (stage_label(order.stage)) }
                span.quiet { " · " (author_and_time(order)) }
            }
        }
    }
}

/// Renders the orders in the hosts' audit logs, including those given through the CLI or another web server.
pub(super) fn past_orders(view: &ClusterView<'_>, scope: ViewScope<'_>, title: &str, limit: usize) -> Html {
    let orders = &view.cluster.journal_history.summary.operator_orders;
    let in_scope = orders
        .iter()
        .filter(|(_, order)| scope.contains(&order.subject.host, order.subject.workload.as_ref()));
    let mut rows = Vec::new();
    for (time, order) in in_scope.take(limit) {
        let description = html! {
            (prose_with_commands(&capitalize(&order.order_description)))
            @if order.refusal.is_some() { " " (state_label(HealthState::Planned, "rejected")) }
        };
        rows.push(vec![date_time(time), description, prose_with_commands(&order.ordered_by)]);
    }
    titled_table(title, &["When", "Action", "By"], &rows)
}

/// The parameters of an approval. They ensure that the order's consequences have not changed since the
/// approving operator read the preview.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
pub(super) struct ApprovalParams {
    /// Sent by the approval form: the digest of the preview that was on the page.
    #[serde(rename = "forecast")]
    preview_digest: String,
    /// Set in the URL after an approval was refused because the preview had changed.
    #[serde(rename = "changed")]
    has_preview_changed: bool,
}

pub(super) async fn approve(
    request: PageRequest,
    Path(id): Path<String>,
    Form(params): Form<ApprovalParams>,
) -> Result<Response, RequestError> {
    request.user.check_may_order()?;
    let tracked = lock(&request.app.orders).find(&id)?.clone();
    if tracked.stage == OrderStage::AwaitingApproval
        && orders::preview(&request.app, &request.user, None, &tracked.order).await?.digest()
            != params.preview_digest
    {
        return Ok(Redirect::to(&request.link(&format!("/orders/{id}?changed=true"))).into_response());
    }
    orders::approve(&request.app, &request.user, &id).await?;
    redirect_to(request, &id)
}

pub(super) async fn withdraw(request: PageRequest, Path(id): Path<String>) -> Result<Response, RequestError> {
    orders::withdraw(&request.app, &request.user, &id).await?;
    redirect_to(request, &id)
}

/// Redirects to the page of the order with this id.
pub(super) fn redirect_to(mut request: PageRequest, id: &str) -> Result<Response, RequestError> {
    // Take the cluster from the order. The request's URL may lack it, because a signed order specifies its
    // cluster in the signed text.
    let cluster = lock(&request.app.orders).find(id)?.cluster.clone();
    request.cluster = request.app.source.is_fleet().then_some(cluster);
    Ok(Redirect::to(&request.link(&format!("/orders/{id}"))).into_response())
}

pub(super) async fn show(
    mut request: PageRequest,
    Path(id): Path<String>,
    Query(params): Query<ApprovalParams>,
) -> Result<Response, RequestError> {
    let tracked = lock(&request.app.orders).find(&id)?.clone();
    request.cluster = request.app.source.is_fleet().then_some(tracked.cluster);
    // The second operator sees the same preview as the first one did.
    let preview = if tracked.stage == OrderStage::AwaitingApproval && request.may_give(tracked.order.kind) {
        Some(orders::preview(&request.app, &request.user, None, &tracked.order).await?)
    } else {
        None
    };

    live_updates::respond(request, live_updates::CLUSTER_REFRESH_INTERVAL, move |request| {
        let tracked = lock(&request.app.orders).find(&id)?.clone();
        // Rendered before `request.page`, because both lock the cluster store.
        let records = follow_up_section(request, &tracked);
        let preview = if tracked.stage == OrderStage::AwaitingApproval { preview.as_ref() } else { None };
        let title = capitalize(&tracked.describe());
        let has_failed = tracked.outcome == OrderOutcome::Failed && tracked.stage != OrderStage::Withdrawn;
        request.page(Tab::AuditLog, |view, _| {
            let main = html! {
                section.verdict.down[has_failed] {
                    h1 { (mark_up_timestamps(&title)) }
                    (order_facts(view, &tracked))
                    @if let Some(preview) = preview {
                        @if params.has_preview_changed {
                            (order_form::rejection_notice(order_form::PREVIEW_CHANGED_MESSAGE))
                        }
                        (order_form::warnings(preview))
                    }
                    (plan_answer_buttons(request, view, &tracked))
                    (subject_link(request, &tracked))
                }
                div.grid {
                    @if let Some(preview) = preview {
                        (order_form::consequences(preview))
                        (approval_form(request, &tracked, preview))
                    }
                    (records)
                }
            };
            Ok((title, main))
        })
    })
}

fn order_facts(view: &ClusterView<'_>, tracked: &TrackedOrder) -> Html {
    let order = &tracked.order;
    // When the agent starts a plan or drill, its answer only suggests a CLI command for watching the
    // progress. This page already shows the progress, so that answer is left out.
    let has_started_job =
        tracked.stage == OrderStage::Accepted && (order.kind == OrderKind::PlanRun || order.kind.is_drill());
    html! {
        dl.facts {
            dt { "State" }
            dd {
                span role="status" { (stage_label(tracked.stage)) }
                @if !has_started_job { p { (prose_with_commands(&tracked.agent_answer)) } }
            }
            @if tracked.stage != OrderStage::AwaitingApproval {
                dt { "Result" }
                dd #result {
                    span role="status" { (outcome_label(tracked.outcome)) }
                    p {
                        (prose_with_commands(&tracked.effect_description)) " "
                        @if let Some(bytes) = tracked.byte_progress { (progress_bar(bytes)) }
                        @else if is_restoring(view, tracked) { progress aria-label="Progress" {} }
                    }
                }
            }
            dt { "Started" } dd { (author_and_time(tracked)) }
            @if order.kind.has_duration { dt { "Duration" } dd { (format_duration(order.duration_ms)) } }
            dt { "Reason" } dd { (order.reason) }
        }
    }
}

/// Renders the journal records that followed the order.
fn follow_up_section(request: &PageRequest, tracked: &TrackedOrder) -> Html {
    let rows: Vec<_> = orders::follow_up_records(&request.app, tracked)
        .iter()
        .map(|record| {
            vec![precise_time(&record.time), text_markup(&record.host), prose_with_commands(&record.text)]
        })
        .collect();
    titled_table("Steps", &["Time", "Host", "Event"], &rows)
}

/// Renders the buttons to approve or withdraw an order. Operators cannot approve their own orders.
fn approval_form(request: &PageRequest, tracked: &TrackedOrder, preview: &OrderPreview) -> Html {
    let is_own_order = tracked.ordered_by.iter().any(|name| name.eq_ignore_ascii_case(&request.user.name));
    html! {
        form.act method="post" {
            input type="hidden" name="forecast" value=(preview.digest());
            @if !is_own_order { button.down { "Approve: " (tracked.describe()) } }
            button formaction=(request.link(&format!("/orders/{}/withdrawal", tracked.id))) { "Withdraw" }
        }
    }
}

/// Whether the order is about a plan that is restoring a backup right now.
fn is_restoring(view: &ClusterView<'_>, tracked: &TrackedOrder) -> bool {
    let run = view.cluster.notes.plan_runs.get(&tracked.order.subject);
    tracked.outcome == OrderOutcome::Pending
        && run.is_some_and(|run| run.restore_point.is_some() && run.state == PlanRunState::Running)
}

/// Renders the buttons that answer the question at which the order's plan (a runbook) has paused. Renders
/// nothing unless this page shows that question as the order's result.
fn plan_answer_buttons(request: &PageRequest, view: &ClusterView<'_>, tracked: &TrackedOrder) -> Html {
    let plan_name = &tracked.order.subject;
    let Some(run) = view.cluster.notes.plan_runs.get(plan_name) else { return Html::default() };
    let Some(question) = run.question() else { return Html::default() };
    let is_question_shown =
        tracked.stage == OrderStage::Accepted && tracked.effect_description == run.describe_state();
    if !is_question_shown {
        return Html::default();
    }

    if !super::plan::asks_final_question(run) || !request.may_give(OrderKind::PlanNext) {
        return super::plan::buttons(request, plan_name, Some(run));
    }
    // Answering yes to the final question only ends the plan, so this form skips the confirmation page.
    html! {
        form.act method="post" action=(request.link("/orders")) {
            input type="hidden" name="order" value=(OrderKind::PlanNext.name);
            input type="hidden" name="about" value=(plan_name);
            input type="hidden" name="question" value=(question);
            button { "Yes, end the plan" } " " (request.order_link(OrderKind::PlanStop, plan_name, "No"))
        }
    }
}

/// Renders a link to the page of whatever the order is about.
fn subject_link(request: &PageRequest, tracked: &TrackedOrder) -> Html {
    let name = url_encode(&tracked.order.subject);
    let (path, label) = match tracked.order.kind.subject_kind() {
        _ if tracked.order.kind.is_drill() => ("/drills".to_owned(), "Go to the drills"),
        SubjectKind::Plan if !request.app.source.is_fleet() => (format!("/plans/{name}"), "Go to the plan"),
        SubjectKind::Host => (format!("/hosts/{name}"), "Go to the host"),
        SubjectKind::Workload => (format!("/workloads/{name}"), "Go to the workload"),
        SubjectKind::Plan | SubjectKind::Site | SubjectKind::Backup | SubjectKind::Nothing => {
            ("/".to_owned(), "Go to the overview")
        }
    };
    html! { p { a href=(request.link(&path)) { (label) } } }
}

fn outcome_label(outcome: OrderOutcome) -> Html {
    match outcome {
        OrderOutcome::Pending => state_label(HealthState::Planned, "in progress"),
        OrderOutcome::Done => state_label(HealthState::Healthy, "done"),
        OrderOutcome::Failed => state_label(HealthState::Down, "failed"),
    }
}

fn stage_label(stage: OrderStage) -> Html {
    match stage {
        OrderStage::AwaitingApproval => state_label(HealthState::Alarm, "waiting for a second operator"),
        OrderStage::Sent => state_label(HealthState::Planned, "sent"),
        OrderStage::Accepted => state_label(HealthState::Healthy, "accepted"),
        OrderStage::Rejected => state_label(HealthState::Down, "rejected"),
        OrderStage::Expired => state_label(HealthState::Down, "expired"),
        OrderStage::Withdrawn => state_label(HealthState::Planned, "withdrawn"),
        OrderStage::Unknown => state_label(HealthState::Unknown, "unknown"),
    }
}

fn author_and_time(order: &TrackedOrder) -> Html {
    let time = humantime::format_rfc3339_seconds(order.created_at).to_string();
    html! { "by " (join_with_and(&order.ordered_by)) " at " (date_time(&time)) }
}
