//! One host or one workload, with all that its page shows.

use axum::extract::{Path, Query, State};
use palisade_client::backups::BackupListing;
use serde_json::{Value, json};

use super::{ApiResult, AppState, ClusterQuery, cluster_summary, respond_for_cluster};
use crate::history::{Availability, DAY_MS, PERIODS_DAYS, now_ms};
use crate::offered_orders::{self, OfferedOrder};
use crate::report_source::ReportSource;
use crate::view::{self, ClusterView, ViewScope};

pub(super) async fn host(
    State(app): AppState,
    Path(name): Path<String>,
    Query(which): Query<ClusterQuery>,
) -> ApiResult {
    respond_for_cluster(&app, &which, |view| {
        let (report, host) = view.host(&name)?;
        let runs = report.status().workloads.iter().filter(|one| one.running_host() == Some(&name));
        let all = view.with_unprotected_guests(report.status());
        let own = json!({ "host": present(view, all.host_named(&name)), "runs": present(view, runs.map(|one| &one.name).collect::<Vec<_>>()) });
        Ok(with_common(own, view, ViewScope::Host(&name), offered_orders::for_host(view, host), &app.source))
    })
}

pub(super) async fn workload(
    State(app): AppState,
    Path(name): Path<String>,
    Query(which): Query<ClusterQuery>,
) -> ApiResult {
    respond_for_cluster(&app, &which, |view| {
        let ((report, workload), now_ms) = (view.workload(&name)?, now_ms());
        let past = view.workload_history(workload, now_ms);
        let periods = PERIODS_DAYS.map(|days| {
            (format!("days_{days}"), json!(Availability::for_period(&past, now_ms - days * DAY_MS, now_ms)))
        });
        let own = json!({
            "workload": present(view, view.with_replicas(report.status()).workload_named(&name)),
            "outages": past.outages,
            "availability": Value::Object(periods.into_iter().collect()),
            "unread_journals": view.cluster.journal_history.unread_hosts(report.status()),
        });
        Ok(with_common(
            own,
            view,
            ViewScope::Workload(&name),
            offered_orders::for_workload(view, workload),
            &app.source,
        ))
    })
}

/// A program must not take an old report for the present state.
fn present<T>(view: &ClusterView<'_>, value: T) -> Option<T> {
    (view.state != view::HealthState::Unknown).then_some(value)
}

fn with_common(
    mut own: Value,
    view: &ClusterView<'_>,
    part: ViewScope<'_>,
    actions: Vec<OfferedOrder>,
    source: &ReportSource,
) -> Value {
    let actions = actions
        .into_iter()
        .chain(offered_orders::for_backups(view, part))
        .filter(|action| source.can_give(action.kind));
    let incidents = view.incidents().into_iter().filter(|one| part.contains_incident(one));
    let common = [
        ("cluster", cluster_summary(view)),
        ("problems", json!(view.findings.iter().filter(|one| part.contains_finding(one)).collect::<Vec<_>>())),
        ("backups", backups(view, part)),
        ("incidents", incidents.map(|one| json!({ "id": one.id, "since": one.report.started_at, "planned": one.planned, "headline": one.report.headline })).collect()),
        ("orders", actions.map(|OfferedOrder { kind: verb, subject: about, target_host: to, .. }| json!({ "order": verb.name, "about": about, "to": to })).collect()),
    ];
    if let Some(fields) = own.as_object_mut() {
        fields.extend(common.map(|(name, value)| (name.to_owned(), value)));
    }
    own
}

pub(super) fn backups(view: &ClusterView<'_>, part: ViewScope<'_>) -> Value {
    let all = view.backups().into_iter().filter(|backup| part.contains_backup(backup));
    all.map(|backup| {
        json!({
            "name": backup.name,
            "host": backup.report.host,
            "fresh": backup.report.is_fresh(view.now),
            "age_ms": backup.report.age_ms(view.now),
            "backup": backup.backup_job,
            "prove": backup.restore_test_job,
            "snapshots": view.cluster.notes.backup_listings.get(backup.name).map(BackupListing::newest_first).unwrap_or_default(),
        })
    })
    .collect()
}
