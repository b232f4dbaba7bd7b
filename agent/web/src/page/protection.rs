//! The table that says how well each workload is protected.

use maud::{Markup, html};
use palisade_client::status::{Status, WorkloadStatus};

use super::parts::{nothing, rating, some_of, table, value};
use super::{Visit, backups, chart};
use crate::history::now_ms;
use crate::protection::{Rated, rated};
use crate::view::{Backup, Part, State, View};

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
    visit: &Visit,
    view: &View<'_>,
    workload: &WorkloadStatus,
    all: &[Backup<'_>],
) -> [(&'static str, Option<Rated>); 4] {
    let failover = view.outage(workload).unwrap_or_else(|| match workload.takeover_candidates.as_deref() {
        _ if workload.unmanaged_remaining_ms.is_some() => {
            rated(State::Planned, "unmanaged, does not fail over")
        }
        // The broker has no forecast.
        Some(hosts @ [_, ..]) if visit.app.source.is_fleet() => {
            rated(State::Well, format!("can also run on {}", some_of(hosts)))
        }
        Some(_) | None => view.failover(workload),
    });
    let (data, own) =
        (view.data(workload), || all.iter().filter(|one| Part::Workload(&workload.name).has_backup(one)));
    let worst = |rate: fn(&View<'_>, &Backup<'_>) -> (Rated, Option<u64>)| {
        own()
            .map(|one| rate(view, one))
            .max_by_key(|((state, _), age_ms)| (*state, *age_ms))
            .map(|(rated, _)| rated)
    };
    let made = worst(backups::made).or_else(|| data.as_ref().map(|_| rated(State::Alarm, "no backup")));
    let [_, (fails, _), (has, _), (last, _), (tested, _), _] = COLUMNS;
    [(fails, Some(failover)), (has, data), (last, made), (tested, worst(backups::tested))]
}

pub(super) fn cell(view: &View<'_>, rated: Option<&Rated>) -> Markup {
    rated.map_or_else(nothing, |rated| value(view.state != State::Unknown, &rating(rated)))
}

/// `status` has what all hosts know about replicas.
pub(super) fn section(visit: &Visit, view: &View<'_>, status: &Status) -> Markup {
    let (backups, now_ms, has_history) =
        (view.backups(), now_ms(), status.quorate && !visit.app.source.is_fleet());
    let row = |workload: &WorkloadStatus| {
        let cells = cells(visit, view, workload, &backups).map(|(_, rated)| rated);
        let mut row = vec![visit.workload_link(&workload.name)];
        row.extend(cells.iter().map(|rated| cell(view, rated.as_ref())));
        row.extend(has_history.then(|| chart::strip(&view.past(workload, now_ms), now_ms)));
        (cells.iter().flatten().map(|(state, _)| *state).max().unwrap_or(State::Well), row)
    };
    let mut rows: Vec<_> = status.workloads.iter().map(row).collect();
    let (all, troubled) = (rows.len(), rows.iter().filter(|(state, _)| *state != State::Well).count());
    if all > OPEN_MAX {
        rows.sort_by_key(|(state, _)| std::cmp::Reverse(*state));
    }
    let rows: Vec<_> = rows.into_iter().map(|(_, row)| row).collect();
    let (open, folded) = rows.split_at(if all > OPEN_MAX { troubled.min(OPEN_MAX) } else { all });
    let (columns, _) = COLUMNS.split_at(COLUMNS.len() - usize::from(!has_history));
    let running = status.workloads.iter().filter(|one| view.outage(one).is_none()).count();
    let unread = view.cluster.history.unread(status);
    html! {
        section {
            h2 { "Protection " small { (value(view.state != State::Unknown, &html! { @if status.quorate { (running) " of " (all) " workloads running" } @else { "unknown without a quorum" } })) } }
            @if !open.is_empty() { (table("Protection", "fold", columns, open)) }
            @if !folded.is_empty() {
                details {
                    summary { @if troubled > OPEN_MAX { "Further workloads: " } @else { "Workloads that are well: " } (folded.len()) }
                    (table("Protection of further workloads", "fold", columns, folded))
                }
            }
            @if has_history && !unread.is_empty() { p.quiet { "Outages may be missing, because the audit log of " (some_of(&unread)) " has not been read." } }
        }
    }
}
