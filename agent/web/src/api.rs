//! The HTTP API, which `openapi.yaml` describes.

mod parts;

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

use crate::access::Visitor;
use crate::orders::{self, NewOrder, Order, Stage};
use crate::refusal::{Reason, Refusal};
use crate::view::{self, Part, View};
use crate::{App, gate};

/// The longest `Idempotency-Key`.
const KEY_MAX: usize = 128;

type Shared = State<Arc<App>>;
type Answer = Result<Json<Value>, Refusal>;

/// The query of an address that is about one cluster.
#[derive(Deserialize)]
pub(crate) struct Which {
    pub(crate) cluster: Option<String>,
}

#[derive(Deserialize)]
struct Filter {
    #[serde(default)]
    name: String,
}

pub(crate) fn has_path(path: &str) -> bool {
    path.starts_with("/v1/") || path == "/metrics"
}

pub(crate) fn routes() -> Router<Arc<App>> {
    Router::new()
        .route("/v1/clusters", get(clusters))
        .route("/v1/status", get(status))
        .route("/v1/hosts/{id}", get(parts::host))
        .route("/v1/workloads/{id}", get(parts::workload))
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
        .route("/metrics", get(async |State(app): Shared| lock(&app.refusals).prometheus()))
}

fn about(app: &App, which: &Which, answer: impl FnOnce(&View<'_>) -> Result<Value, Refusal>) -> Answer {
    answer(&lock(&app.clusters).view(which.cluster.as_deref(), Instant::now())?).map(Json)
}

fn summary(view: &View<'_>) -> Value {
    json!({
        "name": view.name,
        "state": view.state,
        "title": view.title,
        "for_ms": view.for_ms(),
        "seen_by": view.report.map(|report| &report.host),
        "age_ms": view.report.map(|report| report.age_ms(view.now)),
    })
}

async fn clusters(State(app): Shared, Query(filter): Query<Filter>) -> Json<Value> {
    let clusters = lock(&app.clusters);
    let all: Vec<Value> = clusters.views(&filter.name, Instant::now()).iter().map(summary).collect();
    Json(json!({ "clusters": all, "trouble": clusters.trouble.as_ref().or(clusters.left_out.as_ref()) }))
}

async fn status(State(app): Shared, Query(which): Query<Which>) -> Answer {
    about(&app, &which, |view| {
        // A program must not take an old report for the present state.
        let status = view.report.filter(|_| view.state != view::State::Unknown).map(|report| report.status());
        Ok(json!({
            "cluster": summary(view),
            "problems": view.findings,
            "readiness": status.map(Readiness::from_status),
            "status": status.map(|status| view.with_unprotected(status)),
        }))
    })
}

async fn incidents(State(app): Shared, Query(which): Query<Which>) -> Answer {
    about(&app, &which, |view| Ok(json!({ "incidents": view.incidents() })))
}

async fn incident(State(app): Shared, Path(id): Path<String>, Query(which): Query<Which>) -> Answer {
    about(&app, &which, |view| Ok(json!(view.incident(&id)?)))
}

async fn backups(State(app): Shared, Query(which): Query<Which>) -> Answer {
    about(&app, &which, |view| Ok(json!({ "backups": parts::backups(view, Part::All) })))
}

async fn drills(State(app): Shared, Query(which): Query<Which>) -> Answer {
    about(&app, &which, |view| {
        Ok(json!({ "drills": view.cluster.notes.drills.values().rev().collect::<Vec<_>>() }))
    })
}

async fn drill(State(app): Shared, Path(number): Path<String>, Query(which): Query<Which>) -> Answer {
    about(&app, &which, |view| Ok(json!(view.drill(&number)?)))
}

fn with_run(plan: &PrintablePlan, view: &View<'_>) -> Value {
    let run = view.cluster.notes.runs.get(&plan.name);
    json!({ "name": plan.name, "about": plan.purpose, "steps": plan.steps, "asks_time": plan.asks_restore_time, "question": run.and_then(|run| run.question()), "last_run": run })
}

async fn plans(State(app): Shared, Query(which): Query<Which>) -> Answer {
    about(&app, &which, |view| {
        Ok(
            json!({ "plans": view.cluster.notes.plans.iter().map(|plan| with_run(plan, view)).collect::<Vec<_>>() }),
        )
    })
}

async fn plan(State(app): Shared, Path(name): Path<String>, Query(which): Query<Which>) -> Answer {
    about(&app, &which, |view| Ok(with_run(view.plan(&name)?, view)))
}

async fn notifications(State(app): Shared, Query(which): Query<Which>) -> Answer {
    about(&app, &which, |view| {
        Ok(json!({ "notifications": view.cluster.notes.notices.all.iter().rev().collect::<Vec<_>>() }))
    })
}

fn described(order: &Order) -> Value {
    json!({
        "id": order.id,
        "cluster": order.cluster,
        "order": order.wanted.kind.name,
        "about": order.wanted.subject,
        "to": order.wanted.target_host,
        "length_ms": order.wanted.duration_ms,
        "at": order.wanted.restore_point,
        "question": order.wanted.question,
        "reason": order.wanted.reason,
        "by": order.by,
        "time": humantime::format_rfc3339_seconds(order.time).to_string(),
        "state": order.stage,
        "message": order.message,
        "result": order.ending,
        "reading": order.reading,
        "progress": order.share,
    })
}

async fn all_orders(State(app): Shared, Query(which): Query<Which>) -> Json<Value> {
    let mut orders = lock(&app.orders);
    let wanted =
        orders.all().filter(|order| which.cluster.as_ref().is_none_or(|name| *name == order.cluster));
    Json(json!({ "orders": wanted.map(|order| described(order)).collect::<Vec<_>>() }))
}

async fn one_order(State(app): Shared, Path(id): Path<String>) -> Answer {
    let order = lock(&app.orders).find(&id)?.clone();
    let mut answer = described(&order);
    if let Some(fields) = answer.as_object_mut() {
        fields.insert("steps".to_owned(), json!(orders::steps(&app, &order)));
    }
    Ok(Json(answer))
}

async fn give(
    State(app): Shared,
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
    Json(new): Json<NewOrder>,
) -> Result<Response, Refusal> {
    let key = gate::text(&headers, "idempotency-key").filter(|key| !key.is_empty());
    if key.is_some_and(|key| key.len() > KEY_MAX) {
        return Err(
            Reason::NotValid.because(format!("`Idempotency-Key` may have at most {KEY_MAX} characters"))
        );
    }
    let key = key.map(|key| format!("{} {key}", visitor.name));
    taken(&app, &orders::give(&app, &visitor, new, key).await?)
}

async fn approve(
    State(app): Shared,
    Extension(visitor): Extension<Visitor>,
    Path(id): Path<String>,
) -> Result<Response, Refusal> {
    orders::approve(&app, &visitor, &id).await?;
    taken(&app, &id)
}

async fn withdraw(
    State(app): Shared,
    Extension(visitor): Extension<Visitor>,
    Path(id): Path<String>,
) -> Answer {
    orders::withdraw(&app, &visitor, &id).await?;
    Ok(Json(described(lock(&app.orders).find(&id)?)))
}

async fn preview(
    State(app): Shared,
    Extension(visitor): Extension<Visitor>,
    Query(which): Query<Which>,
    Json(new): Json<NewOrder>,
) -> Answer {
    visitor.may_order()?;
    let wanted = orders::wanted(&app, &visitor, NewOrder { reason: "a question".to_owned(), ..new })?;
    Ok(Json(json!(orders::preview(&app, &visitor, which.cluster.as_deref(), &wanted).await?)))
}

fn taken(app: &App, id: &str) -> Result<Response, Refusal> {
    let order = lock(&app.orders).find(id)?.clone();
    if order.stage == Stage::Rejected {
        return Err(Reason::Rejected.because(order.message));
    }
    let place = [(header::LOCATION, format!("/v1/orders/{id}"))];
    Ok((StatusCode::ACCEPTED, place, Json(described(&order))).into_response())
}
