//! Renders the table that shows how well each workload is protected: whether it can fail over, where its data
//! is, when it was last backed up, and its recent outages.

use maud::{Html, html};
use palisade_client::status::{Status, WorkloadStatus};

use super::backups::JobRating;
use super::widgets::{abbreviate_names, empty_cell, rating_label, table, value_with_freshness};
use super::{PageRequest, backups, chart};
use crate::history::now_ms;
use crate::protection::{Rating, rating};
use crate::view::{ClusterView, HealthState, ReportedBackup, ViewScope};

/// If there are more workloads than this, the table shows only unhealthy ones (at most this many), and the
/// rest are collapsed.
const MAX_VISIBLE_ROWS: usize = 16;
/// The titles of the values that [`ratings`] returns.
pub(super) const RATING_TITLES: [&str; 4] = ["If its host fails", "Data", "Last backup", "Restore tested"];

/// Rates a workload's failover, data, last backup and last restore test. An entry is `None` if it does not
/// apply to the workload.
pub(super) fn ratings(
    request: &PageRequest,
    view: &ClusterView<'_>,
    workload: &WorkloadStatus,
    all_backups: &[ReportedBackup<'_>],
) -> [Option<Rating>; 4] {
    let failover = view.outage_rating(workload).unwrap_or_else(|| failover_rating(request, view, workload));
    let data = view.data_rating(workload);

    let scope = ViewScope::Workload(&workload.name);
    let own_backups = || all_backups.iter().filter(|backup| scope.contains_backup(backup));
    let mut last_backup = worst_rating(own_backups().map(|backup| backups::last_backup(view, backup)));
    // A workload without data needs no backup.
    if last_backup.is_none() && data.is_some() {
        last_backup = Some(rating(HealthState::Alarm, "no backup"));
    }
    let last_restore_test =
        worst_rating(own_backups().map(|backup| backups::last_restore_test(view, backup)));
    [Some(failover), data, last_backup, last_restore_test]
}

fn failover_rating(request: &PageRequest, view: &ClusterView<'_>, workload: &WorkloadStatus) -> Rating {
    if workload.unmanaged_remaining_ms.is_some() {
        return rating(HealthState::Planned, "unmanaged, does not fail over");
    }
    // A server that monitors many clusters receives no failover forecasts, so it can only list the hosts that
    // could take over.
    if request.app.source.is_fleet()
        && let Some(hosts) = &workload.takeover_candidates
        && !hosts.is_empty()
    {
        return rating(HealthState::Healthy, format!("can also run on {}", abbreviate_names(hosts)));
    }
    view.failover_rating(workload)
}

/// Returns the rating of the job in the worst state. Among equals, the one whose last success is oldest wins.
fn worst_rating(jobs: impl Iterator<Item = JobRating>) -> Option<Rating> {
    jobs.max_by_key(|job| (job.rating.state, job.age_ms)).map(|job| job.rating)
}

pub(super) fn cell(view: &ClusterView<'_>, rating: Option<&Rating>) -> Html {
    match rating {
        Some(rating) => value_with_freshness(view.is_fresh(), &rating_label(rating)),
        None => empty_cell(),
    }
}

struct WorkloadRow {
    worst_state: HealthState,
    cells: Vec<Html>,
}

/// Renders the section. `status` must include what each host reports about its replicas.
pub(super) fn section(request: &PageRequest, view: &ClusterView<'_>, status: &Status) -> Html {
    let backups = view.backups();
    let now_ms = now_ms();
    let shows_history = status.quorate && !request.app.source.is_fleet();

    let mut columns = vec!["Workload"];
    columns.extend(RATING_TITLES);
    if shows_history {
        columns.push("Last 30 days");
    }

    let mut rows = Vec::new();
    for workload in &status.workloads {
        let ratings = ratings(request, view, workload, &backups);
        let mut cells = vec![request.workload_link(&workload.name)];
        cells.extend(ratings.iter().map(|rating| cell(view, rating.as_ref())));
        if shows_history {
            cells.push(chart::outage_strip(&view.workload_history(workload, now_ms), now_ms));
        }
        let worst_state =
            ratings.iter().flatten().map(|rating| rating.state).max().unwrap_or(HealthState::Healthy);
        rows.push(WorkloadRow { worst_state, cells });
    }

    let running_count =
        status.workloads.iter().filter(|workload| view.outage_rating(workload).is_none()).count();
    let subtitle = html! {
        @if status.quorate { (running_count) " of " (status.workloads.len()) " workloads running" }
        @else { "unknown without quorum" }
    };
    let unread_hosts = view.cluster.journal_history.unread_hosts(status);
    html! {
        section {
            h2 { "Protection " small { (value_with_freshness(view.is_fresh(), &subtitle)) } }
            (workload_tables(&columns, rows))
            @if shows_history && !unread_hosts.is_empty() {
                p.quiet {
                    "Outages may be missing, because the audit log of " (abbreviate_names(&unread_hosts)) " has not been read."
                }
            }
        }
    }
}

/// Renders the rows as one table. If there are too many, sorts them worst first and collapses the later ones.
fn workload_tables(columns: &[&str], mut rows: Vec<WorkloadRow>) -> Html {
    let unhealthy_count = rows.iter().filter(|row| row.worst_state != HealthState::Healthy).count();
    let mut visible_count = rows.len();
    if rows.len() > MAX_VISIBLE_ROWS {
        rows.sort_by_key(|row| std::cmp::Reverse(row.worst_state));
        visible_count = unhealthy_count.min(MAX_VISIBLE_ROWS);
    }
    let rows: Vec<_> = rows.into_iter().map(|row| row.cells).collect();
    let (visible, collapsed) = rows.split_at(visible_count);
    html! {
        @if !visible.is_empty() { (table("Protection", columns, visible)) }
        @if !collapsed.is_empty() {
            details {
                summary {
                    @if unhealthy_count > MAX_VISIBLE_ROWS { "More workloads: " } @else { "Healthy workloads: " }
                    (collapsed.len())
                }
                (table("Protection of the remaining workloads", columns, collapsed))
            }
        }
    }
}
