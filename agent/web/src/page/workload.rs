//! The page of one workload: its state and configuration, its replicas and backups, and its past outages.

use axum::extract::Path;
use axum::response::Response;
use maud::{Html, html};
use palisade_client::backups::ListedBackup;
use palisade_client::duration::format_whole_duration;
use palisade_client::status::{ReplicaRole, ReplicaStatus, Status, WorkloadStatus, join_with_or};
use palisade_client::verdict::host_in_fence_delay;
use palisade_client::{RestorePoint, format_duration, join_with_and, replica_wording};
use palisade_config::OrderKind;
use palisade_journal::incident::outages::WorkloadOutage;

use super::cluster::{self, MAX_LISTED_ENTRIES};
use super::time::date_time_from_ms;
use super::widgets::{
    Column, TableStyle, join_names, progress_bar, prose_with_commands, rating_label, state_label,
    styled_table, table, text_markup, titled_table, value_with_freshness,
};
use super::{
    PageRequest, Tab, backups, chart, incident, live_updates, order, problems, protection, url_encode,
};
use crate::history::{PERIODS_DAYS, now_ms};
use crate::offered_orders;
use crate::orders::ByteProgress;
use crate::protection::{Rating, rate_replica, rating};
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState, ViewScope};

/// The number of snapshots that are shown for each backup. Older ones are listed in a collapsed table.
const MAX_VISIBLE_SNAPSHOTS: usize = 5;
const MAX_PLANNED_OUTAGES: usize = 5;

pub(super) async fn show(request: PageRequest, Path(name): Path<String>) -> Result<Response, RequestError> {
    live_updates::respond(request, live_updates::CLUSTER_REFRESH_INTERVAL, move |request| {
        request.page(Tab::Unlisted, |view, _| title_and_content(request, view, &name))
    })
}

fn title_and_content(
    request: &PageRequest,
    view: &ClusterView<'_>,
    name: &str,
) -> Result<(String, Html), RequestError> {
    let (report, workload) = view.workload(name)?;
    let scope = ViewScope::Workload(name);
    let headline = headline(view, report.status(), workload);
    let (title, verdict) =
        cluster::scope_header(request, view, scope, headline, &offered_orders::for_workload(view, workload));

    // The sections below also need what the other hosts report about their replicas.
    let merged_status = view.status_with_replicas(report.status());
    let workload = merged_status.workload_named(name).unwrap_or(workload);
    let findings: Vec<_> = view.findings.iter().filter(|finding| scope.contains_finding(finding)).collect();
    let main = html! {
        (verdict)
        div.grid {
            (problems::section(request, view, "Problems", &title, &findings))
            (overview_section(request, view, workload))
            (protection_section(request, view, workload))
            (replica_table(request, view, workload))
            (backups::section(request, view, scope))
            (restore_point_sections(request, view, scope))
            @if request.app.source.is_fleet() {
                p { "To see the outages of " (name) ", move it or back it up, open the web UI on one of the cluster's hosts." }
            } @else {
                (outage_sections(view, workload, &view.cluster.journal_history.unread_hosts(report.status())))
            }
            (incident::section(request, view, scope, MAX_LISTED_ENTRIES))
            (order::past_orders(view, scope, "Audit log", MAX_LISTED_ENTRIES))
        }
    };
    Ok((title, main))
}

fn headline(view: &ClusterView<'_>, status: &Status, workload: &WorkloadStatus) -> Rating {
    let name = workload.name.as_str();
    let running_host = workload.running_host();
    if running_host.is_none() && !workload.possibly_running_on.is_empty() {
        let hosts = join_with_or(&workload.possibly_running_on);
        rating(HealthState::Unknown, format!("{name} may still be running on {hosts}"))
    } else if !status.quorate {
        rating(HealthState::Unknown, format!("The state of {name} is unknown"))
    } else if view.down_names.contains(&name) {
        rating(HealthState::Down, format!("{name} is down"))
    } else if workload.unmanaged_remaining_ms.is_some() {
        rating(HealthState::Planned, format!("{name} is unmanaged"))
    } else if let Some(host) = running_host {
        rating(HealthState::Healthy, format!("{name} is running on {host}"))
    } else if let Some(host) = host_in_fence_delay(status, workload) {
        rating(
            HealthState::Alarm,
            format!("{name} may still be running on {}, which is unreachable", host.name),
        )
    } else {
        rating(HealthState::Planned, format!("{name} is stopped"))
    }
}

/// Shows what the workload consists of, and where it runs.
fn overview_section(request: &PageRequest, view: &ClusterView<'_>, workload: &WorkloadStatus) -> Html {
    let inventory = view.cluster.inventory.workloads.get(&workload.name);
    // Addresses are listed separately, as virtual IPs.
    let parts =
        inventory.into_iter().flat_map(|inventory| &inventory.parts).filter(|(kind, _)| kind != "address");
    // Only the source host of a VM's migration reports the migration.
    let migration = workload.busy_hosts.iter().find_map(|host| {
        view.fresh_report(host)?.status().workload_named(&workload.name)?.guest.as_ref()?.migration.as_ref()
    });
    html! {
        section.half {
            h2 { "Configuration " small { (view.workload_kind(workload)) } }
            dl.facts {
                @for (kind, name) in parts { dt { "Part" } dd { code { (kind) } " " (name) } }
                @for address in &workload.addresses {
                    dt { "Virtual IP" } dd { (address.ip) @if let Some(site) = &address.site { " at " (site) } }
                }
                @if let Some(inventory) = inventory { dt { "Allowed hosts" } dd { (join_names(&inventory.hosts, "none")) } }
                @if let Some(host) = workload.running_host() {
                    @let location = html! {
                        (request.host_link(host))
                        @if let Some(ms) = workload.running_for_ms { ", for " (format_whole_duration(ms)) }
                    };
                    dt { "Running on" } dd { (value_with_freshness(view.is_fresh(), &location)) }
                }
                @if let Some(migration) = migration {
                    dt { "Migrating to" }
                    dd { (migration.target_host) " " (progress_bar(ByteProgress::from_migration(migration))) }
                }
            }
        }
    }
}

fn protection_section(request: &PageRequest, view: &ClusterView<'_>, workload: &WorkloadStatus) -> Html {
    let ratings = protection::ratings(request, view, workload, &view.backups());
    html! {
        section.half {
            h2 { "Protection" }
            dl.facts {
                @for (title, rating) in protection::RATING_TITLES.iter().zip(ratings) {
                    dt { (title) } dd { (protection::cell(view, rating.as_ref())) }
                }
            }
        }
    }
}

fn replica_table(request: &PageRequest, view: &ClusterView<'_>, workload: &WorkloadStatus) -> Html {
    let is_fresh = view.is_fresh();
    let row = |replica: &ReplicaStatus| {
        let state = if replica.state == ReplicaRole::Primary {
            text_markup("primary")
        } else {
            rating_label(&rate_replica(replica))
        };
        let lag = replica_wording::describe_lag(replica);
        vec![
            request.host_link(&replica.host),
            value_with_freshness(is_fresh, &state),
            lag.map(|lag| value_with_freshness(is_fresh, &text_markup(lag))).unwrap_or_default(),
            prose_with_commands(&replica_wording::remarks(&workload.name, replica).join(". ")),
        ]
    };
    let rows: Vec<_> =
        workload.replication.iter().flat_map(|replication| &replication.replicas).map(row).collect();
    titled_table("Replication", &["Host", "State", "Lag", "Notes"], &rows)
}

/// Renders a section for each backup in `scope`, with the snapshots that can be restored.
fn restore_point_sections(request: &PageRequest, view: &ClusterView<'_>, scope: ViewScope<'_>) -> Html {
    let listing = |name: &str| {
        view.cluster.notes.backup_listings.get(name).filter(|listing| !listing.by_repository.is_empty())
    };
    html! {
        @for backup in view.backups().iter().filter(|backup| scope.contains_backup(backup)) {
            @if let Some(listing) = listing(backup.name) {
                @let snapshots = listing.newest_first();
                @let (newest, older) = snapshots.split_at(snapshots.len().min(MAX_VISIBLE_SNAPSHOTS));
                section {
                    h2 { "Restore points of " (backup.name) " " small { "as listed after the last backup" } }
                    (snapshot_table(request, view, backup.name, newest))
                    @if !older.is_empty() {
                        details {
                            summary { (older.len()) " older" }
                            (snapshot_table(request, view, backup.name, older))
                        }
                    }
                }
            }
        }
    }
}

fn snapshot_table(
    request: &PageRequest,
    view: &ClusterView<'_>,
    backup_name: &str,
    snapshots: &[&ListedBackup],
) -> Html {
    let plan_name = format!("restore-{backup_name}");
    let can_restore = view.plan(&plan_name).is_ok_and(|plan| plan.asks_restore_time)
        && request.may_give(OrderKind::PlanRun);
    let row = |snapshot: &&ListedBackup| {
        let id = &snapshot.id;
        let id_or_button = if can_restore {
            let arguments =
                format!("{}&at={}+{}", url_encode(&plan_name), RestorePoint::SNAPSHOT_PREFIX, url_encode(id));
            request.order_link(OrderKind::PlanRun, &arguments, &format!("Restore {id}"))
        } else {
            text_markup(id)
        };
        vec![
            date_time_from_ms(snapshot.time_ms),
            text_markup(if snapshot.is_restore_tested { "yes" } else { "no" }),
            id_or_button,
        ]
    };
    let rows: Vec<_> = snapshots.iter().map(row).collect();
    let columns = ["Created", "Restore tested", "Snapshot"].map(Column::text);
    styled_table(&format!("Restore points of {backup_name}"), TableStyle::Plain, &columns, &rows)
}

/// Renders the availability charts and the list of outages. `unread_hosts` are those whose audit log is
/// missing.
fn outage_sections(view: &ClusterView<'_>, workload: &WorkloadStatus, unread_hosts: &[&str]) -> Html {
    let now_ms = now_ms();
    let history = view.workload_history(workload, now_ms);

    // Planned outages have a limit of their own, so that they cannot push unplanned ones out of the list.
    let newest_first = || history.outages.iter().rev();
    let unplanned = newest_first().filter(|outage| !outage.planned).take(MAX_LISTED_ENTRIES);
    let planned = newest_first().filter(|outage| outage.planned).take(MAX_PLANNED_OUTAGES);
    let mut outages: Vec<&WorkloadOutage> = unplanned.chain(planned).collect();
    outages.sort_by_key(|outage| std::cmp::Reverse(outage.from_ms));
    let rows: Vec<_> = outages.iter().map(|outage| outage_row(outage, now_ms)).collect();

    html! {
        @for days in PERIODS_DAYS { section.half { (chart::outage_chart(&history, days, now_ms)) } }
        @if !unread_hosts.is_empty() {
            p {
                (state_label(HealthState::Unknown, "incomplete"))
                " The audit log of " (join_with_and(unread_hosts)) " has not been read, so outages may be missing."
            }
        }
        @if !rows.is_empty() {
            section {
                h2 { "Outages " small { "and recent planned downtime" } }
                (table("Outages", &["Started", "Duration", "Type", "Cause"], &rows))
            }
        }
    }
}

fn outage_row(outage: &WorkloadOutage, now_ms: i64) -> Vec<Html> {
    let duration = format_duration(outage.until_ms.unwrap_or(now_ms).abs_diff(outage.from_ms));
    let kind = if outage.planned {
        state_label(HealthState::Planned, "planned")
    } else {
        state_label(HealthState::Down, "outage")
    };
    vec![
        date_time_from_ms(outage.from_ms.unsigned_abs()),
        html! { (duration) @if outage.until_ms.is_none() { " so far" } },
        kind,
        prose_with_commands(&outage.reason),
    ]
}
