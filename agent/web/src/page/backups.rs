//! The backups of a cluster, a host or a workload.

use axum::response::Response;
use maud::{Markup, html};
use palisade_client::format_duration;
use palisade_config::job::JobStatus;

use super::widgets::{
    abbreviate_names, format_ago, prose_with_commands, rating_label, state_label, table, text_markup,
    value_with_freshness,
};
use super::{PageRequest, Tab, live_updates};
use crate::offered_orders;
use crate::protection::{Rating, rating};
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState, ReportedBackup, ViewScope};

pub(super) async fn list(visit: PageRequest) -> Result<Response, RequestError> {
    live_updates::respond(visit, live_updates::FLEET_REFRESH_INTERVAL, |visit| {
        visit.page(Tab::Backups, |view, _| {
            let (all, workloads) =
                (view.backups(), view.deciding_report.iter().flat_map(|report| &report.status().workloads));
            let without = workloads
                .map(|one| &one.name)
                .filter(|name| !all.iter().any(|one| ViewScope::Workload(name).contains_backup(one)));
            let without: Vec<&String> = without.collect();
            let main = html! {
                section.verdict {
                    h1 { "Backups" }
                    p { "To make, test or restore a backup, open its workload or its host." }
                    @if !without.is_empty() { p { "Without a backup: " (abbreviate_names(&without)) "." } }
                }
                div.grid { (section(visit, view, ViewScope::All)) }
            };
            Ok(("Backups".to_owned(), main))
        })
    })
}

/// The last backup, and its age.
pub(super) fn last_backup(view: &ClusterView<'_>, backup: &ReportedBackup<'_>) -> (Rating, Option<u64>) {
    last_run(view, backup, backup.backup_job)
}

/// The last restore test, and its age.
pub(super) fn last_restore_test(
    view: &ClusterView<'_>,
    backup: &ReportedBackup<'_>,
) -> (Rating, Option<u64>) {
    backup
        .restore_test_job
        .map_or((rating(HealthState::Planned, "not set up"), None), |job| last_run(view, backup, job))
}

fn last_run(view: &ClusterView<'_>, backup: &ReportedBackup<'_>, job: &JobStatus) -> (Rating, Option<u64>) {
    let age_ms = job.last_success_ago_ms.map(|ms| ms.saturating_add(backup.report.age_ms(view.now)));
    let is_late = backup.report.status().unhealthy_probes.iter().any(|probe| probe.probe == job.name);
    let rated = match age_ms {
        _ if job.failure.is_some() => rating(HealthState::Alarm, "failed"),
        // Another host may have made it.
        None if !backup.is_assigned => rating(HealthState::Unknown, "unknown"),
        None => rating(HealthState::Alarm, "never"),
        Some(_) => {
            rating(if is_late { HealthState::Alarm } else { HealthState::Healthy }, format_ago(age_ms))
        }
    };
    (rated, age_ms)
}

fn row(visit: &PageRequest, view: &ClusterView<'_>, backup: &ReportedBackup<'_>) -> Vec<Markup> {
    let ReportedBackup { name, report, backup_job: save, restore_test_job: prove, is_assigned: is_here } =
        backup;
    let is_fresh = report.is_fresh(view.now);
    let trouble = [Some(save), prove.as_ref()]
        .into_iter()
        .flatten()
        .find_map(|job| job.failure.as_ref().or(job.warning.as_ref()));
    let state = html! {
        @if !is_here { (state_label(HealthState::Planned, "not made")) " " (save.not_run_here_reason.as_deref().unwrap_or_default()) }
        @else if let Some(trouble) = trouble { (state_label(HealthState::Alarm, "alarm")) " " (prose_with_commands(trouble)) }
        @else if let Some(progress) = &save.progress { (progress.step) " on " (report.host) }
        @else { "runs on " (report.host) }
    };
    let took =
        prove.and_then(|job| job.last_restore_test.as_ref()).map(|proof| format_duration(proof.recovery_ms));
    vec![
        text_markup(name),
        save.workload
            .as_ref()
            .map_or_else(|| visit.host_link(&report.host), |name| visit.workload_link(name)),
        value_with_freshness(is_fresh, &rating_label(&last_backup(view, backup).0)),
        value_with_freshness(is_fresh, &rating_label(&last_restore_test(view, backup).0)),
        text_markup(took.unwrap_or_default()),
        value_with_freshness(is_fresh, &state),
    ]
}

/// The page of a host or a workload also offers their orders.
pub(super) fn section(visit: &PageRequest, view: &ClusterView<'_>, part: ViewScope<'_>) -> Markup {
    let rows: Vec<_> = view
        .backups()
        .iter()
        .filter(|one| part.contains_backup(one))
        .map(|one| row(visit, view, one))
        .collect();
    let columns = [
        ("Backup", ""),
        ("Of", ""),
        ("Last backup", ""),
        ("Restore tested", ""),
        ("Restore took", ""),
        ("State", ""),
    ];
    html! {
        (super::running_restores::section(view, part))
        @if !rows.is_empty() || !matches!(part, ViewScope::Host(_)) {
            section {
                h2 { "Backups" }
                @if rows.is_empty() { p { (prose_with_commands("No host reports a backup. To set one up, add a `[[backup]]` to `cluster.toml`.")) } }
                @else { (table("Backups", "fold", &columns, &rows)) }
                @if !matches!(part, ViewScope::All) { (visit.action_links(&offered_orders::for_backups(view, part))) }
            }
        }
    }
}
