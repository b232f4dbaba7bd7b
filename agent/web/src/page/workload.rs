//! One workload: its state, its orders, its copies and backups, and its history.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use palisade_client::backups::ListedBackup;
use palisade_client::duration::format_whole_duration;
use palisade_client::status::{ReplicaRole, ReplicaStatus, WorkloadStatus};
use palisade_client::verdict::host_in_fence_delay;
use palisade_client::{RestorePoint, format_duration, join_with_and, replica_wording};
use palisade_config::OrderKind;
use palisade_journal::incident::outages::WorkloadOutage;

use super::cluster::{self, MAX_LISTED_ENTRIES};
use super::time::date_time_from_ms;
use super::widgets::{
    join_names, progress_bar, prose_with_commands, rating_label, state_label, table, text_markup,
    titled_table, value_with_freshness,
};
use super::{PageRequest, Tab, backups, chart, incident, live_updates, order, protection, url_encode};
use crate::history::{PERIODS_DAYS, now_ms};
use crate::offered_orders;
use crate::orders::ByteProgress;
use crate::protection::rate_replica;
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState, ViewScope};

/// The backups that are offered at once. The others are folded up.
const SNAPSHOTS_SHOWN: usize = 5;

pub(super) async fn show(visit: PageRequest, Path(name): Path<String>) -> Result<Response, RequestError> {
    live_updates::respond(visit, live_updates::CLUSTER_REFRESH_INTERVAL, move |visit| {
        visit.page(Tab::HostOrWorkload, |view, _| {
            let ((report, workload), part) = (view.workload(&name)?, ViewScope::Workload(&name));
            let state = match workload.running_host() {
                None if !workload.possibly_running_on.is_empty() => {
                    (HealthState::Unknown, format!("{name} may still be running on {}", palisade_client::status::join_with_or(&workload.possibly_running_on)))
                }
                _ if !report.status().quorate => (HealthState::Unknown, format!("The state of {name} is unknown")),
                _ if view.down_names.contains(&name.as_str()) => (HealthState::Down, format!("{name} is down")),
                _ if workload.unmanaged_remaining_ms.is_some() => (HealthState::Planned, format!("{name} is unmanaged")),
                None if let Some(host) = host_in_fence_delay(report.status(), workload) => {
                    (HealthState::Alarm, format!("{name} may still be running on {}, which is unreachable", host.name))
                }
                Some(host) => (HealthState::Healthy, format!("{name} runs on {host}")),
                None => (HealthState::Planned, format!("{name} is stopped")),
            };
            let (title, verdict) = cluster::scope_header(visit, view, part, state, &offered_orders::for_workload(view, workload));
            let status = view.with_replicas(report.status());
            let workload = status.workload_named(&name).unwrap_or(workload);
            let main = html! {
                (verdict)
                div.grid {
                    (cluster::alarms(visit, view, view.findings.iter().filter(|finding| part.contains_finding(finding))))
                    (facts(visit, view, workload)) (replicas(visit, view, workload)) (backups::section(visit, view, part))
                    (snapshots(visit, view, part))
                    @if visit.app.source.is_fleet() { p { "The web UI of each host has the outages of " (name) ", and can move it and back it up." } }
                    @else { (history(view, workload, &view.cluster.journal_history.unread_hosts(report.status()))) }
                    (incident::section(visit, view, part, MAX_LISTED_ENTRIES))
                    (order::past_orders(view, part, MAX_LISTED_ENTRIES))
                }
            };
            Ok((title, main))
        })
    })
}

/// What the workload is, and how it is protected.
fn facts(visit: &PageRequest, view: &ClusterView<'_>, workload: &WorkloadStatus) -> Markup {
    let (inventory, is_fresh) =
        (view.cluster.inventory.workloads.get(&workload.name), view.state != HealthState::Unknown);
    let parts = inventory.into_iter().flat_map(|one| &one.parts).filter(|(kind, _)| kind != "address");
    // Only the host that a guest leaves knows of its migration.
    let migration = workload.busy_hosts.iter().find_map(|host| {
        view.fresh_report(host)?.status().workload_named(&workload.name)?.guest.as_ref()?.migration.as_ref()
    });
    html! {
        section.half {
            h2 { "This " (view.workload_kind(workload)) }
            dl.facts {
                @for (kind, name) in parts { dt { "Part" } dd { code { (kind) } " " (name) } }
                @for address in &workload.addresses { dt { "Virtual IP" } dd { (address.ip) @if let Some(site) = &address.site { " at " (site) } } }
                @if let Some(inventory) = inventory { dt { "Its hosts" } dd { (join_names(&inventory.hosts, "none")) } }
                @if let Some(host) = workload.running_host() {
                    dt { "Runs on" }
                    dd { (value_with_freshness(is_fresh, &html! { (visit.host_link(host)) @if let Some(ms) = workload.running_for_ms { ", for " (format_whole_duration(ms)) } })) }
                }
                @if let Some(one) = migration {
                    dt { "Migrates to" } dd { (one.target_host) " " (progress_bar(ByteProgress { done_bytes: one.total_bytes.saturating_sub(one.remaining_bytes), total_bytes: one.total_bytes })) }
                }
            }
        }
        section.half {
            h2 { "Protection" }
            dl.facts { @for (name, rated) in protection::cells(visit, view, workload, &view.backups()) { dt { (name) } dd { (protection::cell(view, rated.as_ref())) } } }
        }
    }
}

fn replicas(visit: &PageRequest, view: &ClusterView<'_>, workload: &WorkloadStatus) -> Markup {
    let is_fresh = view.state != HealthState::Unknown;
    let row = |copy: &ReplicaStatus| {
        vec![
            visit.host_link(&copy.host),
            value_with_freshness(
                is_fresh,
                &if copy.state == ReplicaRole::Primary {
                    text_markup("primary")
                } else {
                    rating_label(&rate_replica(copy))
                },
            ),
            replica_wording::describe_lag(copy)
                .map(|behind| value_with_freshness(is_fresh, &text_markup(behind)))
                .unwrap_or_default(),
            prose_with_commands(&replica_wording::remarks(&workload.name, copy).join(". ")),
        ]
    };
    let rows: Vec<_> = workload.replication.iter().flat_map(|all| &all.replicas).map(row).collect();
    titled_table("Replication", &[("Host", ""), ("State", ""), ("Lag", ""), ("Remarks", "")], &rows)
}

/// The backups that can be restored.
fn snapshots(visit: &PageRequest, view: &ClusterView<'_>, part: ViewScope<'_>) -> Markup {
    let of = |name: &str, all: &[&ListedBackup]| {
        let plan = format!("restore-{name}");
        let row = |ListedBackup { id, time_ms, is_restore_tested: proven, .. }: &&ListedBackup| {
            let about =
                format!("{}&at={}+{}", url_encode(&plan), RestorePoint::SNAPSHOT_PREFIX, url_encode(id));
            let is_offered = view.plan(&plan).is_ok_and(|plan| plan.asks_restore_time);
            let restore = html! { @if is_offered { (visit.order_link(OrderKind::PlanRun, &about, &format!("Restore {id}"))) } };
            vec![
                date_time_from_ms(*time_ms),
                text_markup(if *proven { "yes" } else { "no" }),
                html! { @if restore.0.is_empty() { (id) } @else { (restore) } },
            ]
        };
        table(
            &format!("Backups {name} to restore"),
            "",
            &[("Made", ""), ("Restore tested", ""), ("Snapshot", "")],
            &all.iter().map(row).collect::<Vec<_>>(),
        )
    };
    html! {
        @for backup in view.backups().iter().filter(|backup| part.contains_backup(backup)) {
            @if let Some(listing) = view.cluster.notes.backup_listings.get(backup.name).filter(|listing| !listing.by_repository.is_empty()) {
                @let all = listing.newest_first();
                @let (newest, older) = all.split_at(all.len().min(SNAPSHOTS_SHOWN));
                section {
                    h2 { "Restore points of " (backup.name) " " small { "as listed after the last backup" } }
                    (of(backup.name, newest))
                    @if !older.is_empty() { details { summary { (older.len()) " older ones" } (of(backup.name, older)) } }
                }
            }
        }
    }
}

fn history(view: &ClusterView<'_>, workload: &WorkloadStatus, unread: &[&str]) -> Markup {
    let now_ms = now_ms();
    let past = view.workload_history(workload, now_ms);
    let row = |WorkloadOutage { from_ms, until_ms, planned, reason: why }: &WorkloadOutage| {
        let lasted = format_duration(until_ms.unwrap_or(now_ms).abs_diff(*from_ms));
        vec![
            date_time_from_ms(from_ms.unsigned_abs()),
            html! { (lasted) @if until_ms.is_none() { " so far" } },
            if *planned {
                state_label(HealthState::Planned, "planned")
            } else {
                state_label(HealthState::Down, "outage")
            },
            prose_with_commands(why),
        ]
    };
    // Planned restarts must not push an outage out of the list.
    let newest =
        |planned: bool, most| past.outages.iter().rev().filter(move |one| one.planned == planned).take(most);
    let mut listed: Vec<&WorkloadOutage> =
        newest(false, MAX_LISTED_ENTRIES).chain(newest(true, SNAPSHOTS_SHOWN)).collect();
    listed.sort_by_key(|outage| std::cmp::Reverse(outage.from_ms));
    html! {
        @for days in PERIODS_DAYS { section.half { (chart::outage_chart(&past, days, now_ms)) } }
        @if !unread.is_empty() { p { (state_label(HealthState::Unknown, "incomplete")) " The audit log of " (join_with_and(unread)) " has not been read, so outages may be missing." } }
        @if !listed.is_empty() {
            section {
                h2 { "Outages " small { "and the last planned interruptions" } }
                (table("Outages", "fold", &[("Began", ""), ("Lasted", ""), ("Kind", ""), ("Why", "")], &listed.into_iter().map(row).collect::<Vec<_>>()))
            }
        }
    }
}
