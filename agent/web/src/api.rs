//! The HTTP API, which `openapi.yaml` describes.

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
use crate::view::{self, ClusterView, ViewScope};
use crate::{App, middleware};

/// The longest `Idempotency-Key`.
const KEY_MAX: usize = 128;

type AppState = State<Arc<App>>;
type ApiResult = Result<Json<Value>, RequestError>;

/// The query of an address that is about one cluster.
#[derive(Deserialize)]
pub(crate) struct ClusterQuery {
    pub(crate) cluster: Option<String>,
}

#[derive(Deserialize)]
struct Filter {
    #[serde(default)]
    name: String,
}

pub(crate) fn is_api_path(path: &str) -> bool {
    path.starts_with("/v1/") || path == "/metrics"
}

pub(crate) fn routes() -> Router<Arc<App>> {
    Router::new()
        .route("/v1/clusters", get(clusters))
        .route("/v1/status", get(status))
        .route("/v1/hosts/{id}", get(details::host))
        .route("/v1/workloads/{id}", get(details::workload))
        .route("/v1/incidents", get(incidents))
        .route("/v1/incidents/{id}", get(incident))
        .route("/v1/backups", get(backups))
        .route("/v1/drills", get(drills))
        .route("/v1/drills/{id}", get(drill))
        .route("/v1/plans", get(plans))
        .route("/v1/plans/{id}", get(plan))
        .route("/v1/notifications", get(notifications))
        .route("/v1/orders", get(all_orders).post(give))
        .route("/v1/orders/{id}", get(one_order).delete(withdraw))
        .route("/v1/previews", post(preview))
        .route("/v1/orders/{id}/approvals", post(approve))
        .route(
            "/v1/openapi.yaml",
            get(([(header::CONTENT_TYPE, "application/yaml")], include_str!("../openapi.yaml"))),
        )
        .route("/metrics", get(async |State(app): AppState| lock(&app.error_counts).to_prometheus()))
}

fn respond_for_cluster(
    app: &App,
    which: &ClusterQuery,
    answer: impl FnOnce(&ClusterView<'_>) -> Result<Value, RequestError>,
) -> ApiResult {
    answer(&lock(&app.clusters).view(which.cluster.as_deref(), Instant::now())?).map(Json)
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

async fn clusters(State(app): AppState, Query(filter): Query<Filter>) -> Json<Value> {
    let clusters = lock(&app.clusters);
    let all: Vec<Value> =
        clusters.matching_views(&filter.name, Instant::now()).iter().map(cluster_summary).collect();
    Json(
        json!({ "clusters": all, "trouble": clusters.source_error.as_ref().or(clusters.omission_reason.as_ref()) }),
    )
}

async fn status(State(app): AppState, Query(which): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &which, |view| {
        // A program must not take an old report for the present state.
        let status = view
            .deciding_report
            .filter(|_| view.state != view::HealthState::Unknown)
            .map(|report| report.status());
        Ok(json!({
            "cluster": cluster_summary(view),
            "problems": view.findings,
            "readiness": status.map(Readiness::from_status),
            "status": status.map(|status| view.with_unprotected_guests(status)),
        }))
    })
}

async fn incidents(State(app): AppState, Query(which): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &which, |view| Ok(json!({ "incidents": view.incidents() })))
}

async fn incident(
    State(app): AppState,
    Path(id): Path<String>,
    Query(which): Query<ClusterQuery>,
) -> ApiResult {
    respond_for_cluster(&app, &which, |view| Ok(json!(view.incident(&id)?)))
}

async fn backups(State(app): AppState, Query(which): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &which, |view| Ok(json!({ "backups": details::backups(view, ViewScope::All) })))
}

async fn drills(State(app): AppState, Query(which): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &which, |view| {
        Ok(json!({ "drills": view.cluster.notes.drills.values().rev().collect::<Vec<_>>() }))
    })
}

async fn drill(
    State(app): AppState,
    Path(number): Path<String>,
    Query(which): Query<ClusterQuery>,
) -> ApiResult {
    respond_for_cluster(&app, &which, |view| Ok(json!(view.drill(&number)?)))
}

fn with_run(plan: &PrintablePlan, view: &ClusterView<'_>) -> Value {
    let run = view.cluster.notes.plan_runs.get(&plan.name);
    json!({ "name": plan.name, "about": plan.purpose, "steps": plan.steps, "asks_time": plan.asks_restore_time, "question": run.and_then(|run| run.question()), "last_run": run })
}

async fn plans(State(app): AppState, Query(which): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &which, |view| {
        Ok(
            json!({ "plans": view.cluster.notes.plans.iter().map(|plan| with_run(plan, view)).collect::<Vec<_>>() }),
        )
    })
}

async fn plan(
    State(app): AppState,
    Path(name): Path<String>,
    Query(which): Query<ClusterQuery>,
) -> ApiResult {
    respond_for_cluster(&app, &which, |view| Ok(with_run(view.plan(&name)?, view)))
}

async fn notifications(State(app): AppState, Query(which): Query<ClusterQuery>) -> ApiResult {
    respond_for_cluster(&app, &which, |view| {
        Ok(json!({ "notifications": view.cluster.notes.notices.all.iter().rev().collect::<Vec<_>>() }))
    })
}

fn described(order: &TrackedOrder) -> Value {
    json!({
        "id": order.id,
        "cluster": order.cluster,
        "order": order.order.kind.name,
        "about": order.order.subject,
        "to": order.order.target_host,
        "length_ms": order.order.duration_ms,
        "at": order.order.restore_point,
        "question": order.order.question,
        "reason": order.order.reason,
        "by": order.ordered_by,
        "time": humantime::format_rfc3339_seconds(order.created_at).to_string(),
        "state": order.stage,
        "message": order.agent_answer,
        "result": order.outcome,
        "reading": order.effect_description,
        "progress": order.byte_progress,
    })
}

async fn all_orders(State(app): AppState, Query(which): Query<ClusterQuery>) -> Json<Value> {
    let mut orders = lock(&app.orders);
    let wanted =
        orders.iter_mut().filter(|order| which.cluster.as_ref().is_none_or(|name| *name == order.cluster));
    Json(json!({ "orders": wanted.map(|order| described(order)).collect::<Vec<_>>() }))
}

async fn one_order(State(app): AppState, Path(id): Path<String>) -> ApiResult {
    let order = lock(&app.orders).find(&id)?.clone();
    let mut answer = described(&order);
    if let Some(fields) = answer.as_object_mut() {
        fields.insert("steps".to_owned(), json!(orders::follow_up_records(&app, &order)));
    }
    Ok(Json(answer))
}

async fn give(
    State(app): AppState,
    Extension(visitor): Extension<AuthenticatedUser>,
    headers: HeaderMap,
    Json(new): Json<NewOrder>,
) -> Result<Response, RequestError> {
    let key = middleware::header_str(&headers, "idempotency-key").filter(|key| !key.is_empty());
    if key.is_some_and(|key| key.len() > KEY_MAX) {
        return Err(RequestErrorKind::NotValid
            .with_detail(format!("`Idempotency-Key` may have at most {KEY_MAX} characters")));
    }
    let key = key.map(|key| format!("{} {key}", visitor.name));
    taken(&app, &orders::submit(&app, &visitor, new, key).await?)
}

async fn approve(
    State(app): AppState,
    Extension(visitor): Extension<AuthenticatedUser>,
    Path(id): Path<String>,
) -> Result<Response, RequestError> {
    orders::approve(&app, &visitor, &id).await?;
    taken(&app, &id)
}

async fn withdraw(
    State(app): AppState,
    Extension(visitor): Extension<AuthenticatedUser>,
    Path(id): Path<String>,
) -> ApiResult {
    orders::withdraw(&app, &visitor, &id).await?;
    Ok(Json(described(lock(&app.orders).find(&id)?)))
}

async fn preview(
    State(app): AppState,
    Extension(visitor): Extension<AuthenticatedUser>,
    Query(which): Query<ClusterQuery>,
    Json(new): Json<NewOrder>,
) -> ApiResult {
    visitor.check_may_order()?;
    let wanted = orders::parse_order(&app, &visitor, NewOrder { reason: "a question".to_owned(), ..new })?;
    Ok(Json(json!(orders::preview(&app, &visitor, which.cluster.as_deref(), &wanted).await?)))
}

fn taken(app: &App, id: &str) -> Result<Response, RequestError> {
    let order = lock(&app.orders).find(id)?.clone();
    if order.stage == OrderStage::Rejected {
        return Err(RequestErrorKind::Rejected.with_detail(order.agent_answer));
    }
    let place = [(header::LOCATION, format!("/v1/orders/{id}"))];
    Ok((StatusCode::ACCEPTED, place, Json(described(&order))).into_response())
}
