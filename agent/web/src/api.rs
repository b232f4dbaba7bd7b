//! The routes and handlers of the JSON API, which is specified in `openapi.yaml`.
//!
//! The middleware authenticates each request before it gets here. Most handlers return a part of a
//! [`ClusterView`]. The others submit or change *orders*, which are operators' commands to the cluster.

mod details;

use std::sync::Arc;
use std::time::Instant;

use axum::extract::{Extension, Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use palisade_client::plans::PrintablePlan;
use palisade_client::readiness::Readiness;
use palisade_os::sync::lock;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::access::AuthenticatedUser;
use crate::orders::{self, NewOrder, OrderStage, TrackedOrder};
use crate::request_error::{RequestError, RequestErrorKind};
use crate::view::{ClusterView, ViewScope};
use crate::{App, middleware};

const MAX_IDEMPOTENCY_KEY_LEN: usize = 128;

type AppState = State<Arc<App>>;
type ApiResult = Result<Json<Value>, RequestError>;

/// The query parameter that selects a cluster. Optional if the server knows only one cluster.
#[derive(Deserialize)]
pub(crate) struct ClusterQuery {
    pub(crate) cluster: Option<String>,
}

#[derive(Deserialize)]
struct ClusterNameFilter {
    #[serde(default)]
    name: String,
}

pub(crate) fn is_api_path(path: &str) -> bool {
    path.starts_with("/v1/") || path == "/metrics"
}

pub(crate) fn routes() -> Router<Arc<App>> {
    Router::new()
        .route("/v1/clusters", get(list_clusters))
        .route("/v1/status", get(get_status))
        .route("/v1/hosts/{id}", get(details::host))
        .route("/v1/workloads/{id}", get(details::workload))
        .route("/v1/incidents", get(list_incidents))
        .route("/v1/incidents/{id}", get(get_incident))
        .route("/v1/backups", get(list_backups))
        .route("/v1/drills", get(list_drills))
        .route("/v1/drills/{id}", get(get_drill))
        .route("/v1/plans", get(list_plans))
        .route("/v1/plans/{id}", get(get_plan))
        .route("/v1/notifications", get(list_notifications))
        .route("/v1/orders", get(list_orders).post(submit_order))
        .route("/v1/orders/{id}", get(get_order).delete(withdraw_order))
        .route("/v1/previews", post(preview_order))
        .route("/v1/orders/{id}/approvals", post(approve_order))
        .route(
            "/v1/openapi.yaml",
            get(([(header::CONTENT_TYPE, "application/yaml")], include_str!("../openapi.yaml"))),
        )
        .route("/metrics", get(async |State(app): AppState| lock(&app.error_counts).to_prometheus()))
}

/// Responds with the JSON that `to_json` builds from the selected cluster.
fn respond_for_cluster(
    app: &App,
    query: &ClusterQuery,
    to_json: impl FnOnce(&ClusterView<'_>) -> Result<Value, RequestError>,
) -> ApiResult {
    to_json(&lock(&app.clusters).view(query.cluster.as_deref(), Instant::now())?).map(Json)
}

fn cluster_summary(view: &ClusterView<'_>) -> Value {
    json!({
        "name": view.name,
        "state": view.state,
        "title": view.verdict_title,
        "for_ms": view.state_duration_ms(),
        "seen_by": view.deciding_report.map(|report| &report.host),
        "age_ms": view.deciding_report.map(|report| report.age_ms(view.now)),
    })
}

async fn list_clusters(State(app): AppState, Query(filter): Query<ClusterNameFilter>) -> Json<Value> {
    let clusters = lock(&app.clusters);
    let summaries: Vec<Value> =
        clusters.matching_views(&filter.name, Instant::now()).iter().map(cluster_summary).collect();
    let problem = clusters.source_error.as_ref().or(clusters.omission_reason.as_ref());
    Json(json!({ "clusters": summaries, "trouble": problem }))
}

async fn get_status(State(app): AppState, Query(query): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &query, |view| {
        // A stale status is left out, so that a client cannot mistake it for the current state.
        let status = view.current_report().map(|report| report.status());
        Ok(json!({
            "cluster": cluster_summary(view),
            "problems": view.findings,
            "readiness": status.map(Readiness::from_status),
            "status": status.map(|status| view.status_with_unprotected_guests(status)),
        }))
    })
}

async fn list_incidents(State(app): AppState, Query(query): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &query, |view| Ok(json!({ "incidents": view.incidents() })))
}

async fn get_incident(
    State(app): AppState,
    Path(id): Path<String>,
    Query(query): Query<ClusterQuery>,
) -> ApiResult {
    respond_for_cluster(&app, &query, |view| Ok(json!(view.incident(&id)?)))
}

async fn list_backups(State(app): AppState, Query(query): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &query, |view| Ok(json!({ "backups": details::backups(view, ViewScope::All) })))
}

async fn list_drills(State(app): AppState, Query(query): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &query, |view| {
        Ok(json!({ "drills": view.cluster.notes.drills.values().rev().collect::<Vec<_>>() }))
    })
}

async fn get_drill(
    State(app): AppState,
    Path(number): Path<String>,
    Query(query): Query<ClusterQuery>,
) -> ApiResult {
    respond_for_cluster(&app, &query, |view| Ok(json!(view.drill(&number)?)))
}

fn plan_json(plan: &PrintablePlan, view: &ClusterView<'_>) -> Value {
    let run = view.cluster.notes.plan_runs.get(&plan.name);
    json!({
        "name": plan.name,
        "about": plan.purpose,
        "steps": plan.steps,
        "asks_time": plan.asks_restore_time,
        "question": run.and_then(|run| run.question()),
        "last_run": run,
    })
}

async fn list_plans(State(app): AppState, Query(query): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &query, |view| {
        let plans: Vec<Value> = view.cluster.notes.plans.iter().map(|plan| plan_json(plan, view)).collect();
        Ok(json!({ "plans": plans }))
    })
}

async fn get_plan(
    State(app): AppState,
    Path(name): Path<String>,
    Query(query): Query<ClusterQuery>,
) -> ApiResult {
    respond_for_cluster(&app, &query, |view| Ok(plan_json(view.plan(&name)?, view)))
}

async fn list_notifications(State(app): AppState, Query(query): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &query, |view| {
        Ok(json!({ "notifications": view.cluster.notes.notices.all.iter().rev().collect::<Vec<_>>() }))
    })
}

fn order_json(tracked: &TrackedOrder) -> Value {
    json!({
        "id": tracked.id,
        "cluster": tracked.cluster,
        "order": tracked.order.kind.name,
        "about": tracked.order.subject,
        "to": tracked.order.target_host,
        "length_ms": tracked.order.duration_ms,
        "at": tracked.order.restore_point,
        "question": tracked.order.question,
        "reason": tracked.order.reason,
        "by": tracked.ordered_by,
        "time": humantime::format_rfc3339_seconds(tracked.created_at).to_string(),
        "state": tracked.stage,
        "message": tracked.agent_answer,
        "result": tracked.outcome,
        "reading": tracked.effect_description,
        "progress": tracked.byte_progress,
    })
}

async fn list_orders(State(app): AppState, Query(query): Query<ClusterQuery>) -> Json<Value> {
    let mut orders = lock(&app.orders);
    let matching =
        orders.iter_mut().filter(|order| query.cluster.as_ref().is_none_or(|name| *name == order.cluster));
    Json(json!({ "orders": matching.map(|order| order_json(order)).collect::<Vec<_>>() }))
}

async fn get_order(State(app): AppState, Path(id): Path<String>) -> ApiResult {
    let order = lock(&app.orders).find(&id)?.clone();
    let mut body = order_json(&order);
    if let Some(fields) = body.as_object_mut() {
        fields.insert("steps".to_owned(), json!(orders::follow_up_records(&app, &order)));
    }
    Ok(Json(body))
}

async fn submit_order(
    State(app): AppState,
    Extension(user): Extension<AuthenticatedUser>,
    headers: HeaderMap,
    Json(new_order): Json<NewOrder>,
) -> Result<Response, RequestError> {
    let key = middleware::header_str(&headers, "idempotency-key").filter(|key| !key.is_empty());
    if key.is_some_and(|key| key.len() > MAX_IDEMPOTENCY_KEY_LEN) {
        return Err(RequestErrorKind::NotValid.with_detail(format!(
            "`Idempotency-Key` may have at most {MAX_IDEMPOTENCY_KEY_LEN} characters"
        )));
    }
    // The user's name is prepended, so that the keys of different users cannot collide.
    let key = key.map(|key| format!("{} {key}", user.name));
    let id = orders::submit(&app, &user, new_order, key).await?;
    accepted_response(&app, &id)
}

async fn approve_order(
    State(app): AppState,
    Extension(user): Extension<AuthenticatedUser>,
    Path(id): Path<String>,
) -> Result<Response, RequestError> {
    orders::approve(&app, &user, &id).await?;
    accepted_response(&app, &id)
}

async fn withdraw_order(
    State(app): AppState,
    Extension(user): Extension<AuthenticatedUser>,
    Path(id): Path<String>,
) -> ApiResult {
    orders::withdraw(&app, &user, &id).await?;
    Ok(Json(order_json(lock(&app.orders).find(&id)?)))
}

async fn preview_order(
    State(app): AppState,
    Extension(user): Extension<AuthenticatedUser>,
    Query(query): Query<ClusterQuery>,
    Json(new_order): Json<NewOrder>,
) -> ApiResult {
    user.check_may_order()?;
    let order = orders::parse_order(
        &app,
        &user,
        NewOrder { reason: orders::PREVIEW_REASON.to_owned(), ..new_order },
    )?;
    Ok(Json(json!(orders::preview(&app, &user, query.cluster.as_deref(), &order).await?)))
}

/// Responds with `202 Accepted` and the order, or with an error if the agent has already rejected the order.
fn accepted_response(app: &App, id: &str) -> Result<Response, RequestError> {
    let order = lock(&app.orders).find(id)?.clone();
    if order.stage == OrderStage::Rejected {
        return Err(RequestErrorKind::Rejected.with_detail(order.agent_answer));
    }
    let location = [(header::LOCATION, format!("/v1/orders/{id}"))];
    Ok((StatusCode::ACCEPTED, location, Json(order_json(&order))).into_response())
}
