//! The table that says how well each workload is protected.

use maud::{Markup, html};
use palisade_client::status::{Status, WorkloadStatus};

use super::widgets::{abbreviate_names, empty_cell, rating_label, table, value_with_freshness};
use super::{PageRequest, backups, chart};
use crate::history::now_ms;
use crate::protection::{Rating, rating};
use crate::view::{ClusterView, HealthState, ReportedBackup, ViewScope};

/// With more workloads, those that are well are folded up, and so are the others beyond this number.
const OPEN_MAX: usize = 16;
const COLUMNS: [(&str, &str); 6] = [
    ("Workload", ""),
    ("If its host fails", ""),
    ("Data", ""),
    ("Last backup", ""),
    ("Restore tested", ""),
    ("Last 30 days", ""),
];

/// The cells of a workload after its name. `None`: there is nothing to say.
pub(super) fn cells(
    visit: &PageRequest,
    view: &ClusterView<'_>,
    workload: &WorkloadStatus,
    all: &[ReportedBackup<'_>],
) -> [(&'static str, Option<Rating>); 4] {
    let failover =
        view.outage_rating(workload).unwrap_or_else(|| match workload.takeover_candidates.as_deref() {
            _ if workload.unmanaged_remaining_ms.is_some() => {
                rating(HealthState::Planned, "unmanaged, does not fail over")
            }
            // The broker has no forecast.
            Some(hosts @ [_, ..]) if visit.app.source.is_fleet() => {
                rating(HealthState::Healthy, format!("can also run on {}", abbreviate_names(hosts)))
            }
            Some(_) | None => view.failover_rating(workload),
        });
    let (data, own) = (view.data_rating(workload), || {
        all.iter().filter(|one| ViewScope::Workload(&workload.name).contains_backup(one))
    });
    let worst = |rate: fn(&ClusterView<'_>, &ReportedBackup<'_>) -> (Rating, Option<u64>)| {
        own()
            .map(|one| rate(view, one))
            .max_by_key(|((state, _), age_ms)| (*state, *age_ms))
            .map(|(rated, _)| rated)
    };
    let made = worst(backups::last_backup)
        .or_else(|| data.as_ref().map(|_| rating(HealthState::Alarm, "no backup")));
    let [_, (fails, _), (has, _), (last, _), (tested, _), _] = COLUMNS;
    [(fails, Some(failover)), (has, data), (last, made), (tested, worst(backups::last_restore_test))]
}

pub(super) fn cell(view: &ClusterView<'_>, rated: Option<&Rating>) -> Markup {
    rated.map_or_else(empty_cell, |rated| {
        value_with_freshness(view.state != HealthState::Unknown, &rating_label(rated))
    })
}

/// `status` has what all hosts know about replicas.
pub(super) fn section(visit: &PageRequest, view: &ClusterView<'_>, status: &Status) -> Markup {
    let (backups, now_ms, has_history) =
        (view.backups(), now_ms(), status.quorate && !visit.app.source.is_fleet());
    let row = |workload: &WorkloadStatus| {
        let cells = cells(visit, view, workload, &backups).map(|(_, rated)| rated);
        let mut row = vec![visit.workload_link(&workload.name)];
        row.extend(cells.iter().map(|rated| cell(view, rated.as_ref())));
        row.extend(
            has_history.then(|| chart::outage_strip(&view.workload_history(workload, now_ms), now_ms)),
        );
        (cells.iter().flatten().map(|(state, _)| *state).max().unwrap_or(HealthState::Healthy), row)
    };
    let mut rows: Vec<_> = status.workloads.iter().map(row).collect();
    let (all, troubled) =
        (rows.len(), rows.iter().filter(|(state, _)| *state != HealthState::Healthy).count());
    if all > OPEN_MAX {
        rows.sort_by_key(|(state, _)| std::cmp::Reverse(*state));
    }
    let rows: Vec<_> = rows.into_iter().map(|(_, row)| row).collect();
    let (open, folded) = rows.split_at(if all > OPEN_MAX { troubled.min(OPEN_MAX) } else { all });
    let (columns, _) = COLUMNS.split_at(COLUMNS.len() - usize::from(!has_history));
    let running = status.workloads.iter().filter(|one| view.outage_rating(one).is_none()).count();
    let unread = view.cluster.journal_history.unread_hosts(status);
    html! {
        section {
            h2 { "Protection " small { (value_with_freshness(view.state != HealthState::Unknown, &html! { @if status.quorate { (running) " of " (all) " workloads running" } @else { "unknown without a quorum" } })) } }
            @if !open.is_empty() { (table("Protection", "fold", columns, open)) }
            @if !folded.is_empty() {
                details {
                    summary { @if troubled > OPEN_MAX { "Further workloads: " } @else { "Workloads that are well: " } (folded.len()) }
                    (table("Protection of further workloads", "fold", columns, folded))
                }
            }
            @if has_history && !unread.is_empty() { p.quiet { "Outages may be missing, because the audit log of " (abbreviate_names(&unread)) " has not been read." } }
        }
    }
}
