//! The API's responses about a single host or workload. Each has the same information as the corresponding
//! web page, including the orders (operator commands) that are currently available.

use axum::extract::{Path, Query, State};
use palisade_client::backups::BackupListing;
use serde_json::{Value, json};

use super::{ApiResult, AppState, ClusterQuery, cluster_summary, respond_for_cluster};
use crate::history::{Availability, DAY_MS, PERIODS_DAYS, now_ms};
use crate::offered_orders::{self, OfferedOrder};
use crate::report_source::ReportSource;
use crate::view::{ClusterView, ViewScope};

pub(super) async fn host(
    State(app): AppState,
    Path(name): Path<String>,
    Query(query): Query<ClusterQuery>,
) -> ApiResult {
    respond_for_cluster(&app, &query, |view| {
        let (report, host) = view.host(&name)?;
        let workloads = &report.status().workloads;
        let running_workloads: Vec<&String> = workloads
            .iter()
            .filter(|workload| workload.running_host() == Some(&name))
            .map(|workload| &workload.name)
            .collect();
        let status = view.status_with_unprotected_guests(report.status());
        let body = json!({
            "host": unless_stale(view, status.host_named(&name)),
            "runs": unless_stale(view, running_workloads),
        });
        let offers = offered_orders::for_host(view, host);
        Ok(with_common_fields(body, view, ViewScope::Host(&name), offers, &app.source))
    })
}

pub(super) async fn workload(
    State(app): AppState,
    Path(name): Path<String>,
    Query(query): Query<ClusterQuery>,
) -> ApiResult {
    respond_for_cluster(&app, &query, |view| {
        let (report, workload) = view.workload(&name)?;
        let now_ms = now_ms();
        let history = view.workload_history(workload, now_ms);
        let availability_by_period = PERIODS_DAYS.map(|days| {
            let availability = Availability::for_period(&history, now_ms - days * DAY_MS, now_ms);
            (format!("days_{days}"), json!(availability))
        });
        let status = view.status_with_replicas(report.status());
        let body = json!({
            "workload": unless_stale(view, status.workload_named(&name)),
            "outages": history.outages,
            "availability": Value::Object(availability_by_period.into_iter().collect()),
            "unread_journals": view.cluster.journal_history.unread_hosts(report.status()),
        });
        let offers = offered_orders::for_workload(view, workload);
        Ok(with_common_fields(body, view, ViewScope::Workload(&name), offers, &app.source))
    })
}

/// Returns `None` if all reports are stale, so that a client cannot mistake `value` for the current state.
fn unless_stale<T>(view: &ClusterView<'_>, value: T) -> Option<T> {
    if view.is_fresh() { Some(value) } else { None }
}

/// Adds the fields that hosts and workloads have in common to the JSON object `body`.
fn with_common_fields(
    mut body: Value,
    view: &ClusterView<'_>,
    scope: ViewScope<'_>,
    offers: Vec<OfferedOrder>,
    source: &ReportSource,
) -> Value {
    let problems: Vec<_> = view.findings.iter().filter(|finding| scope.contains_finding(finding)).collect();
    let incidents =
        view.incidents().into_iter().filter(|incident| scope.contains_incident(incident)).map(|incident| {
            json!({
                "id": incident.id,
                "since": incident.report.started_at,
                "planned": incident.planned,
                "headline": incident.report.headline,
            })
        });
    let backup_offers = view
        .backups()
        .into_iter()
        .filter(|backup| scope.contains_backup(backup))
        .flat_map(|backup| offered_orders::for_backup(view, &backup, scope));
    let orders =
        offers.into_iter().chain(backup_offers).filter(|offer| source.can_give(offer.kind)).map(
            |offer| json!({ "order": offer.kind.name, "about": offer.subject, "to": offer.target_host }),
        );

    let common_fields = [
        ("cluster", cluster_summary(view)),
        ("problems", json!(problems)),
        ("backups", backups(view, scope)),
        ("incidents", incidents.collect()),
        ("orders", orders.collect()),
    ];
    if let Some(fields) = body.as_object_mut() {
        fields.extend(common_fields.map(|(name, value)| (name.to_owned(), value)));
    }
    body
}

/// Returns the backups in `scope` as a JSON array.
pub(super) fn backups(view: &ClusterView<'_>, scope: ViewScope<'_>) -> Value {
    let backups = view.backups().into_iter().filter(|backup| scope.contains_backup(backup));
    backups
        .map(|backup| {
            let listing = view.cluster.notes.backup_listings.get(backup.name);
            json!({
                "name": backup.name,
                "host": backup.report.host,
                "fresh": backup.report.is_fresh(view.now),
                "age_ms": backup.report.age_ms(view.now),
                "backup": backup.backup_job,
                "prove": backup.restore_test_job,
                "snapshots": listing.map(BackupListing::newest_first).unwrap_or_default(),
            })
        })
        .collect()
}
