//! Renders the backups of a cluster, a host or a workload, with the age and result of each one's last run.

use axum::response::Response;
use maud::{Html, html};
use palisade_client::format_duration;
use palisade_config::job::JobStatus;

use super::widgets::{
    abbreviate_names, format_ago, prose_with_commands, rating_label, state_label, table_with_buttons,
    text_markup, value_with_freshness,
};
use super::{PageRequest, Tab, live_updates};
use crate::offered_orders;
use crate::protection::{Rating, rating};
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState, ReportedBackup, ViewScope};

pub(super) async fn list(request: PageRequest) -> Result<Response, RequestError> {
    live_updates::respond(request, live_updates::LIST_REFRESH_INTERVAL, |request| {
        request.page(Tab::Backups, |view, _| Ok(("Backups".to_owned(), list_content(request, view))))
    })
}

fn list_content(request: &PageRequest, view: &ClusterView<'_>) -> Html {
    let backups = view.backups();
    let has_backup =
        |workload: &str| backups.iter().any(|backup| ViewScope::Workload(workload).contains_backup(backup));
    let workloads = view.deciding_report.iter().flat_map(|report| &report.status().workloads);
    let without_backup: Vec<&String> =
        workloads.map(|workload| &workload.name).filter(|name| !has_backup(name)).collect();
    html! {
        section.verdict {
            h1 { "Backups" }
            @if !without_backup.is_empty() { p { "Workloads without a backup: " (abbreviate_names(&without_backup)) "." } }
        }
        div.grid { (section(request, view, ViewScope::All)) }
    }
}

/// The health of a backup job or restore test.
pub(super) struct JobRating {
    pub(super) rating: Rating,
    /// The time since the job last succeeded.
    pub(super) age_ms: Option<u64>,
}

pub(super) fn last_backup(view: &ClusterView<'_>, backup: &ReportedBackup<'_>) -> JobRating {
    rate_job(view, backup, backup.backup_job)
}

pub(super) fn last_restore_test(view: &ClusterView<'_>, backup: &ReportedBackup<'_>) -> JobRating {
    match backup.restore_test_job {
        Some(job) => rate_job(view, backup, job),
        None => JobRating { rating: rating(HealthState::Planned, "not set up"), age_ms: None },
    }
}

fn rate_job(view: &ClusterView<'_>, backup: &ReportedBackup<'_>, job: &JobStatus) -> JobRating {
    let age_ms = job.last_success_ago_ms.map(|ms| ms.saturating_add(backup.report.age_ms(view.now)));
    // Each job has a health probe of the same name, which fails when the job is overdue.
    let is_overdue = backup.report.status().unhealthy_probes.iter().any(|probe| probe.probe == job.name);
    let rating = match age_ms {
        _ if job.failure.is_some() => rating(HealthState::Alarm, "failed"),
        // This host is not responsible for the backup, so another host may have run the job.
        None if !backup.is_assigned => rating(HealthState::Unknown, "unknown"),
        None => rating(HealthState::Alarm, "never"),
        Some(_) if is_overdue => rating(HealthState::Alarm, format_ago(age_ms)),
        Some(_) => rating(HealthState::Healthy, format_ago(age_ms)),
    };
    JobRating { rating, age_ms }
}

fn backup_row(request: &PageRequest, view: &ClusterView<'_>, backup: &ReportedBackup<'_>) -> Vec<Html> {
    let is_fresh = backup.report.is_fresh(view.now);
    let owner_link = match &backup.backup_job.workload {
        Some(workload) => request.workload_link(workload),
        None => request.host_link(&backup.report.host),
    };
    let last_test = backup.restore_test_job.and_then(|job| job.last_restore_test.as_ref());
    vec![
        text_markup(backup.name),
        owner_link,
        value_with_freshness(is_fresh, &rating_label(&last_backup(view, backup).rating)),
        value_with_freshness(is_fresh, &rating_label(&last_restore_test(view, backup).rating)),
        text_markup(last_test.map(|test| format_duration(test.recovery_ms)).unwrap_or_default()),
        value_with_freshness(is_fresh, &backup_state(backup)),
    ]
}

fn backup_state(backup: &ReportedBackup<'_>) -> Html {
    let ReportedBackup { report, backup_job, restore_test_job, .. } = *backup;
    let problem = [Some(backup_job), restore_test_job]
        .into_iter()
        .flatten()
        .find_map(|job| job.failure.as_ref().or(job.warning.as_ref()));
    html! {
        @if !backup.is_assigned {
            (state_label(HealthState::Planned, "not running")) " "
            (backup_job.not_run_here_reason.as_deref().unwrap_or_default())
        } @else if let Some(problem) = problem {
            (state_label(HealthState::Alarm, "alarm")) " " (prose_with_commands(problem))
        } @else if let Some(progress) = &backup_job.progress {
            (progress.step) " on " (report.host)
        } @else {
            "runs on " (report.host)
        }
    }
}

/// Renders the table of the backups in `scope`, with buttons to run, test and restore each one.
pub(super) fn section(request: &PageRequest, view: &ClusterView<'_>, scope: ViewScope<'_>) -> Html {
    let rows: Vec<_> = view
        .backups()
        .iter()
        .filter(|backup| scope.contains_backup(backup))
        .map(|backup| {
            let buttons = request.order_button_row(&offered_orders::for_backup(view, backup, scope));
            (backup_row(request, view, backup), buttons)
        })
        .collect();
    let columns = ["Backup", "Source", "Last backup", "Restore tested", "Restore time", "State"];
    html! {
        (super::running_restores::section(view, scope))
        @if !rows.is_empty() || !matches!(scope, ViewScope::Host(_)) {
            section {
                h2 { @if matches!(scope, ViewScope::All) { "All backups" } @else { "Backups" } }
                @if rows.is_empty() {
                    p { (prose_with_commands("No backups are set up. To create one, add a `[[backup]]` section to `cluster.toml`.")) }
                } @else {
                    (table_with_buttons("Backups", &columns, rows))
                }
            }
        }
    }
}
