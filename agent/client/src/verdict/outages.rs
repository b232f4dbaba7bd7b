//! Finds the outages in a status: a lost quorum, and workloads that are down, paused, hanging or cut off from
//! their storage.
//!
//! The workloads of a lost host cannot start elsewhere until that host is *fenced*, that is, confirmed to be
//! powered off. Before that, the host gets some time to return, the *fence delay*.

mod quorum;

use std::collections::BTreeMap;

use super::{Problem, advice};
use crate::duration::format_duration;
use crate::status::{ActiveAlarm, CheckState, HostState, HostStatus, Status, WorkloadStatus};
use crate::wording::{join_with_and, join_with_or};
use palisade_core::record::AlarmCode;

/// Stands for a lost quorum in a list of workloads that are down.
pub(super) const QUORUM_NAME: &str = "quorum";

/// An outage, together with the alarms and lost hosts that need no separate mention.
pub(super) struct Outage<'a> {
    /// The names for the verdict's title: the affected workloads, or `quorum`.
    pub(super) title_names: Vec<String>,
    pub(super) problem: Problem,
    /// The alarms that `problem` already reports.
    pub(super) covered_alarms: Vec<ActiveAlarm<'a>>,
    /// The lost hosts that `problem` already reports.
    pub(super) lost_hosts: Vec<String>,
}

pub(super) fn find_outages(status: &Status) -> Vec<Outage<'_>> {
    if !status.quorate {
        // This host may be the one that is cut off, so it knows nothing about the workloads of the
        // others.
        return quorum::outage(status).into_iter().collect();
    }
    let managed: Vec<&WorkloadStatus> =
        status.workloads.iter().filter(|workload| workload.unmanaged_remaining_ms.is_none()).collect();

    let mut workloads_by_lost_hosts = BTreeMap::<&[String], Vec<&WorkloadStatus>>::new();
    let mut down_for_other_reasons = Vec::new();
    for &workload in &managed {
        if !workload.is_down() || host_in_fence_delay(status, workload).is_some() {
            continue;
        }
        if workload.awaits_fencing_of.is_empty() {
            down_for_other_reasons.push(workload);
        } else {
            workloads_by_lost_hosts.entry(&workload.awaits_fencing_of).or_default().push(workload);
        }
    }

    let mut outages = Vec::new();
    for (lost_hosts, workloads) in workloads_by_lost_hosts {
        outages.push(lost_hosts_outage(status, &workloads, lost_hosts));
    }
    for workload in down_for_other_reasons {
        outages.push(workload_outage(status, workload));
    }
    outages.extend(storage_outages(status, &managed));
    for workload in managed {
        if lost_storage(workload).is_none() {
            outages.extend(pause_outage(status, workload).or_else(|| hang_outage(status, workload)));
        }
    }
    outages
}

/// If `workload` is a running guest that has lost its storage, returns its host and the name of the
/// storage.
fn lost_storage(workload: &WorkloadStatus) -> Option<(&str, &str)> {
    workload.running_host().zip(workload.guest.as_ref()?.lost_storage.as_deref())
}

/// Returns one outage for each storage that a host has lost. Each outage lists all affected guests.
fn storage_outages<'a>(status: &'a Status, workloads: &[&WorkloadStatus]) -> Vec<Outage<'a>> {
    let mut guests_by_storage = BTreeMap::<_, Vec<String>>::new();
    for workload in workloads {
        if let Some(host_and_storage) = lost_storage(workload) {
            guests_by_storage.entry(host_and_storage).or_default().push(workload.name.clone());
        }
    }

    let mut outages = Vec::new();
    for ((host, storage), names) in guests_by_storage {
        let has = if names.len() == 1 { "has" } else { "have" };
        let mut problem =
            Problem::outage(format!("{} {has} lost the storage {storage} on {host}", join_with_and(&names)));
        let alarms = alarms_about(status, &[AlarmCode::GuestStorageLost], host);
        if let Some(alarm) = alarms.first() {
            problem.set_reason_and_remedy(alarm.message);
            problem.duration_ms = alarm.active_for_ms;
        }
        outages.push(Outage { title_names: names, problem, covered_alarms: alarms, lost_hosts: Vec::new() });
    }
    outages
}

/// Returns the lost host that ran `workload`, if that host is still in its fence delay. The workload does not
/// count as down meanwhile.
#[must_use]
pub fn host_in_fence_delay<'a>(status: &'a Status, workload: &WorkloadStatus) -> Option<&'a HostStatus> {
    let mut delayed_hosts = status.hosts.iter().filter(|host| host.fence_delay_remaining_ms.is_some());
    delayed_hosts.find(|host| {
        workload.awaits_fencing_of.contains(&host.name) && host.last_workloads.contains(&workload.name)
    })
}

/// Returns the alarm about a lost site, and the site's name, unless one of its hosts is still in its fence
/// delay.
pub(super) fn site_lost_past_fence_delay(status: &Status) -> Option<(ActiveAlarm<'_>, &str)> {
    status
        .lost_site()
        .filter(|(_, site)| status.hosts_at(site).all(|host| host.fence_delay_remaining_ms.is_none()))
}

/// Returns the alarms with one of `codes` that are about `name`. An alarm is about its workload if it has
/// one, and otherwise about its host.
fn alarms_about<'a>(status: &'a Status, codes: &[AlarmCode], name: &str) -> Vec<ActiveAlarm<'a>> {
    let matches = |alarm: &ActiveAlarm<'_>| {
        let subject = alarm.subject.workload.as_deref().or(alarm.subject.host.as_deref());
        codes.contains(&alarm.code) && subject == Some(name)
    };
    status.active_alarms().filter(matches).collect()
}

pub(super) fn join_sentences(sentences: &[String]) -> Option<String> {
    if sentences.is_empty() { None } else { Some(sentences.join(". ")) }
}

/// Returns the outage of `workloads`, which cannot start until the hosts in `lost_host_names` are fenced.
fn lost_hosts_outage<'a>(
    status: &'a Status,
    workloads: &[&WorkloadStatus],
    lost_host_names: &[String],
) -> Outage<'a> {
    let names: Vec<String> = workloads.iter().map(|workload| workload.name.clone()).collect();
    let lost_hosts: Vec<&HostStatus> =
        status.hosts.iter().filter(|host| lost_host_names.contains(&host.name)).collect();

    let is = if names.len() == 1 { "is" } else { "are" };
    let mut problem = Problem::outage(format!("{} {is} down", join_with_and(&names)));
    problem.duration_ms = workloads.iter().filter_map(|workload| workload.down_for_ms).max();
    let mut reasons = vec![describe_wait_for_fence(&names, lost_host_names, &lost_hosts)];
    let steps: Vec<String> = lost_hosts.iter().filter_map(|host| describe_next_step(status, host)).collect();
    problem.cluster_response = join_sentences(&steps);

    let mut covered_alarms = Vec::new();
    for name in &names {
        covered_alarms.extend(alarms_about(status, &[AlarmCode::RunsNowhere], name));
    }

    let mut obstacles = Vec::new();
    if let Some((alarm, site)) = site_lost_past_fence_delay(status)
        && lost_host_names.iter().all(|host| status.site_of(host) == Some(site))
    {
        covered_alarms.push(alarm);
        obstacles.push(alarm.message);
    } else if remote_coordinator(status).is_none() {
        for host in lost_hosts {
            let fence_alarms = alarms_about(status, &[AlarmCode::FenceFailed], &host.name);
            if host.fence_delay_remaining_ms.is_none() {
                // Prefer the alarm, which adds the responses of the fence devices to `unconfirmed_reason`.
                let alarm_message = fence_alarms.first().map(|alarm| alarm.message);
                obstacles.extend(alarm_message.or(host.unconfirmed_reason.as_deref()));
            }
            covered_alarms.extend(fence_alarms);
        }
        // The alarm about the fence budget adds nothing, unless it is also about other hosts.
        let mut unconfirmed_hosts = status.hosts.iter().filter(|host| host.unconfirmed_reason.is_some());
        if !obstacles.is_empty() && unconfirmed_hosts.all(|host| lost_host_names.contains(&host.name)) {
            covered_alarms.extend(status.alarm(AlarmCode::FenceBudgetSpent));
        }
    }

    let mut remedies = Vec::new();
    for (cause, remedy) in obstacles.into_iter().map(advice::split) {
        reasons.push(cause.to_owned());
        remedies.extend(remedy);
    }
    problem.reason = join_sentences(&reasons);
    problem.remedy = join_sentences(&remedies);
    if problem.remedy.is_none() {
        problem.set_generic_remedy(advice_during_fence(status));
    }

    Outage { title_names: names, problem, covered_alarms, lost_hosts: lost_host_names.to_vec() }
}

/// Returns the advice for a fence that is not known to have failed. Only the coordinator knows that, so this
/// is a fallback for when its status is not available.
fn advice_during_fence(status: &Status) -> String {
    let coordinator = remote_coordinator(status).and_then(|name| status.host_named(name));
    match coordinator.filter(|coordinator| coordinator.needs_attention) {
        Some(HostStatus { name, .. }) => {
            format!("Run `palisade status` on the coordinator, {name}, to see whether fencing has failed")
        }
        None => "No action is needed unless fencing fails".to_owned(),
    }
}

fn describe_wait_for_fence(
    workload_names: &[String],
    lost_host_names: &[String],
    lost_hosts: &[&HostStatus],
) -> String {
    let possibly_running: Vec<&str> = workload_names
        .iter()
        .filter(|name| lost_hosts.iter().any(|host| host.last_workloads.contains(name)))
        .map(String::as_str)
        .collect();
    let caveat = if possibly_running.is_empty() {
        String::new()
    } else {
        format!(", and {} may still be running there", join_with_and(&possibly_running))
    };
    let hosts = join_with_and(lost_host_names);
    let are = if lost_host_names.len() == 1 { "is" } else { "are" };
    format!("{hosts} {are} unreachable{caveat}. The failover has to wait until {hosts} {are} confirmed off")
}

/// Returns the coordinator (the member that fences hosts and assigns workloads), unless it is the local host.
fn remote_coordinator(status: &Status) -> Option<&str> {
    status.coordinator.as_deref().filter(|coordinator| *coordinator != status.host)
}

/// Returns the hosts on which `workload` could start, or `None` if this host does not know.
///
/// While the workload waits for a fence, this includes a host that has already announced that it will start
/// the workload.
#[must_use]
pub fn candidate_hosts(workload: &WorkloadStatus) -> Option<Vec<String>> {
    let candidates = workload.takeover_candidates.as_ref()?;
    if workload.awaits_fencing_of.is_empty() {
        return Some(candidates.clone());
    }
    let claimants = workload.claimed_on.iter().filter(|host| !candidates.contains(host));
    Some(claimants.chain(candidates).cloned().collect())
}

/// Returns how long a lost host has left before it is fenced. Returns `None` if the host is not in its fence
/// delay, or would not be fenced afterwards.
#[must_use]
pub fn fence_delay_left_ms(status: &Status, host: &HostStatus) -> Option<u64> {
    let can_fence = status.quorate && status.disarmed_remaining_ms.is_none();
    if can_fence { host.fence_delay_remaining_ms } else { None }
}

pub(super) fn describe_fence_delay(status: &Status, host: &HostStatus) -> Option<String> {
    fence_delay_left_ms(status, host).map(|remaining_ms| {
        format!("If {} is not back in {}, it is fenced", host.name, format_duration(remaining_ms))
    })
}

/// Describes what the cluster will do about a lost host, and where the host's workloads can start afterwards.
fn describe_next_step(status: &Status, host: &HostStatus) -> Option<String> {
    let name = &host.name;
    let next_step = if host.fence_delay_remaining_ms.is_some() {
        describe_fence_delay(status, host)?
    } else if let Some(remaining_ms) = host.watchdog_proof_in_ms {
        format!(
            "{name} counts as off in {}, because its hardware watchdog resets it",
            format_duration(remaining_ms)
        )
    } else if let Some(remaining_ms) = host.next_fence_in_ms {
        format!("The next attempt to fence {name} is in {}", format_duration(remaining_ms))
    } else if host.state == HostState::Fencing {
        format!("{} is fencing {name}", status.host)
    } else {
        return None;
    };

    let mut starts = Vec::new();
    for workload in &status.workloads {
        if workload.should_run() && workload.awaits_fencing_of.contains(name) {
            let candidates = candidate_hosts(workload).unwrap_or_default();
            let hosts = if candidates.is_empty() { "no host".to_owned() } else { join_with_or(&candidates) };
            starts.push(format!("{} on {hosts}", workload.name));
        }
    }
    Some(format!("{next_step}. When {name} is off, these workloads can start: {}", starts.join(", ")))
}

/// Returns the outage of a workload that is down although it is not waiting for a fence.
fn workload_outage<'a>(status: &'a Status, workload: &WorkloadStatus) -> Outage<'a> {
    let name = &workload.name;
    let mut problem = Problem::outage(format!("{name} is down"));
    problem.duration_ms = workload.down_for_ms;
    let alarms = alarms_about(status, &[AlarmCode::RunsNowhere, AlarmCode::WorkloadHeldBack], name);
    let replica_obstacle =
        workload.replication.as_ref().and_then(|replication| replication.start_obstacle.as_deref());
    if workload.busy_hosts.is_empty() {
        problem.set_generic_remedy(format!("Run `palisade why {name}` to see what happened"));
    } else {
        problem.cluster_response = Some(if workload.claimed_on.is_empty() {
            format!("{name} is starting or stopping on {}", join_with_and(&workload.busy_hosts))
        } else {
            format!("{name} is starting on {}", join_with_and(&workload.claimed_on))
        });
        problem
            .set_generic_remedy(format!("No action is needed yet. If this lasts, run `palisade why {name}`"));
    }
    if let Some(message) = replica_obstacle.or_else(|| alarms.first().map(|alarm| alarm.message)) {
        problem.set_reason_and_remedy(message);
    }
    Outage { title_names: vec![name.clone()], problem, covered_alarms: alarms, lost_hosts: Vec::new() }
}

/// Returns an outage if `workload` is a paused guest.
fn pause_outage<'a>(status: &'a Status, workload: &WorkloadStatus) -> Option<Outage<'a>> {
    let name = &workload.name;
    let pause_reason = workload.guest.as_ref()?.pause_reason.as_deref()?;
    let mut problem = Problem::outage(format!("{name} is paused on {}", workload.running_host()?));
    let alarms = alarms_about(status, &[AlarmCode::GuestPaused, AlarmCode::CheckFailed], name);
    problem.set_reason_and_remedy(pause_reason);
    problem.duration_ms = alarms.iter().find_map(|alarm| alarm.active_for_ms);
    Some(Outage { title_names: vec![name.clone()], problem, covered_alarms: alarms, lost_hosts: Vec::new() })
}

/// Returns an outage if `workload` runs on this host, but no longer responds to its health check.
fn hang_outage<'a>(status: &'a Status, workload: &WorkloadStatus) -> Option<Outage<'a>> {
    let check = workload.check.as_ref().filter(|check| check.state == CheckState::Hangs)?;
    let name = &workload.name;
    let mut problem = Problem::outage(format!("{name} runs on {} but does not answer", status.host));
    let alarms = alarms_about(status, &[AlarmCode::CheckFailed], name);
    problem.remedy =
        Some(format!("Check the log of {name}, and whether its `check` in cluster.toml is correct"));
    if let Some(message) = alarms.first().map(|alarm| alarm.message).or(check.last_failure.as_deref()) {
        problem.set_reason_and_remedy(message);
    }
    problem.duration_ms = alarms.iter().find_map(|alarm| alarm.active_for_ms);
    Some(Outage { title_names: vec![name.clone()], problem, covered_alarms: alarms, lost_hosts: Vec::new() })
}
