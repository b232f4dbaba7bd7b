//! Determines the progress of an order that drains a host or a site, that is, moves all of its workloads
//! away.
//!
//! A workload that is unmanaged, or that the configuration allows nowhere else, does not keep a drain from
//! finishing. Any other workload that cannot move leaves the drain stuck.

use std::collections::BTreeSet;
use std::path::Path;

use super::{EffectProgress, lost_hosts};
use crate::routes;
use crate::status::{PinnedTo, Status, WorkloadStatus};

/// Returns the status of a host that is live-migrating a guest to the host `name`. Only the sender knows of
/// such a migration until the receiver has noticed the guest's process.
pub(super) fn read_status_of_sender(local_status: &Status, name: &str, socket: &Path) -> Option<Status> {
    let guests = local_status.workloads.iter().filter(|workload| workload.guest.is_some());
    let possible_senders: BTreeSet<&String> = guests.flat_map(|guest| &guest.transitioning_hosts).collect();
    possible_senders
        .into_iter()
        .filter(|host| *host != name && local_status.view.contains(host))
        .filter_map(|host| routes::status().for_host(host).send(socket).ok())
        .find(|status| status.workloads.iter().any(|workload| is_migrating_to(workload, name)))
}

fn is_migrating_to(workload: &WorkloadStatus, host: &str) -> bool {
    let migration = workload.guest.as_ref().and_then(|guest| guest.migration.as_ref());
    migration.is_some_and(|migration| migration.target_host == host)
}

pub(super) fn host_progress(status: &Status, name: &str) -> EffectProgress {
    if !status.host_named(name).is_some_and(|host| host.drained) {
        return EffectProgress::Pending(format!("{name} is not drained"));
    }
    if let Some(host) = lost_hosts(status).find(|host| host.name == name && !host.last_workloads.is_empty()) {
        return EffectProgress::Pending(format!(
            "{name} is unreachable, and may still run {}",
            host.last_workloads.join(", ")
        ));
    }

    if let Some(guest) = status.workloads.iter().find(|workload| is_migrating_to(workload, name)) {
        return EffectProgress::Pending(format!("{} is still migrating to {name}", guest.name));
    }

    let mut unmanaged = Vec::new();
    let mut leaving = Vec::new();
    let mut pinned = Vec::new();
    let mut stuck = Vec::new();
    for workload in
        status.workloads.iter().filter(|workload| workload.busy_hosts.iter().any(|host| host == name))
    {
        // During a live migration, the target host is listed in `busy_hosts` instead of
        // `takeover_candidates`. A workload with a second busy host therefore has somewhere to go.
        let has_nowhere_to_go = workload.busy_hosts.len() == 1
            && workload.takeover_candidates.as_ref().is_some_and(Vec::is_empty);
        if workload.unmanaged_remaining_ms.is_some() {
            unmanaged.push(workload);
        } else if !has_nowhere_to_go {
            leaving.push(workload);
        } else if workload.pinned_to == Some(PinnedTo::Host) {
            pinned.push(workload);
        } else {
            stuck.push(workload);
        }
    }

    if !leaving.is_empty() {
        EffectProgress::Pending(format!("{name} still runs {}", join_names(&leaving)))
    } else if !stuck.is_empty() {
        EffectProgress::Stuck(format!(
            "{name} is drained, but still runs workloads that no other host can take now: {}. Run `palisade status` to see why. To end the drain, run `palisade host undrain {name}`",
            join_names(&stuck)
        ))
    } else if !unmanaged.is_empty() {
        EffectProgress::Done(format!(
            "{name} is drained, but these workloads stay there, because they are unmanaged: {}",
            join_names(&unmanaged)
        ))
    } else if !pinned.is_empty() {
        EffectProgress::Done(format!(
            "{name} runs only workloads that have no other host: {}",
            join_names(&pinned)
        ))
    } else {
        EffectProgress::Done(format!("{name} runs no workloads"))
    }
}

pub(super) fn site_progress(status: &Status, site: &str) -> EffectProgress {
    let is_at_other_site = |host: &str| status.site_of(host) != Some(site);
    let mut moving = Vec::new();
    let mut staying = Vec::new();
    for workload in &status.workloads {
        let is_active = !workload.busy_hosts.is_empty();
        let is_affected = workload.should_run() && (is_active || workload.home_site.as_deref() == Some(site));
        let has_arrived = workload.running_host().is_some_and(is_at_other_site);
        if !is_affected || has_arrived {
            continue;
        }

        let is_arriving = workload.busy_hosts.iter().any(|host| is_at_other_site(host));
        let can_move = can_run_on(workload, is_at_other_site)
            || (is_active && has_replica_on(status, workload, is_at_other_site));
        if is_arriving || (can_move && workload.unmanaged_remaining_ms.is_none()) {
            moving.push(workload);
        } else {
            staying.push(workload);
        }
    }

    if !moving.is_empty() {
        EffectProgress::Pending(format!("the other site does not run {} yet", join_names(&moving)))
    } else if staying.is_empty() {
        EffectProgress::Done(format!("site {site} runs no workloads"))
    } else if staying.iter().all(|workload| is_expected_to_stay(workload)) {
        EffectProgress::Done(format!(
            "site {site} runs only workloads that the other site cannot run: {}",
            join_names(&staying)
        ))
    } else {
        EffectProgress::Stuck(format!(
            "the command was accepted, but the other site does not run {}. To see the cause, run `palisade status`",
            join_names(&staying)
        ))
    }
}

fn is_expected_to_stay(workload: &WorkloadStatus) -> bool {
    workload.running_host().is_some()
        && (workload.pinned_to.is_some() || workload.unmanaged_remaining_ms.is_some())
}

/// Returns `Done` once a host of `site` is ready to take over the workload `name`.
pub(super) fn site_takeover_progress(status: &Status, name: &str, site: &str) -> EffectProgress {
    let is_at_site = |host: &str| status.site_of(host) == Some(site);
    match status.workload_named(name) {
        Some(workload) if can_run_on(workload, is_at_site) => {
            EffectProgress::Done(format!("workload {name} can run at site {site}"))
        }
        Some(workload) if has_replica_on(status, workload, is_at_site) => {
            EffectProgress::Pending(format!("the replica of {name} at site {site} is not in sync yet"))
        }
        Some(_) | None => EffectProgress::Stuck(format!(
            "no host of site {site} can run workload {name}. To see the cause, run `palisade status`"
        )),
    }
}

fn can_run_on(workload: &WorkloadStatus, is_target: impl Fn(&str) -> bool) -> bool {
    workload.takeover_candidates.iter().flatten().any(|host| is_target(host))
}

/// Whether a reachable target host has a replica of the workload's data. The replica may still be catching
/// up.
fn has_replica_on(status: &Status, workload: &WorkloadStatus, is_target: impl Fn(&str) -> bool) -> bool {
    let mut replicas = workload.replication.iter().flat_map(|replication| &replication.replicas);
    replicas.any(|replica| is_target(&replica.host) && status.view.contains(&replica.host))
}

fn join_names(workloads: &[&WorkloadStatus]) -> String {
    workloads.iter().map(|workload| workload.name.as_str()).collect::<Vec<_>>().join(", ")
}
