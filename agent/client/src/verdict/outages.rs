//! What does not work now.

use std::collections::BTreeMap;

use super::Problem;
use crate::duration::format_duration;
use crate::status::{
    ActiveAlarm, CheckState, HostState, HostStatus, LocalWorkloadState, Status, WorkloadStatus,
};
use crate::wording::{join_with_and, join_with_or};
use palisade_core::record::AlarmCode;

/// A problem, and what it makes superfluous.
pub(super) struct Outage<'a> {
    /// For the title: the workloads, or the quorum.
    pub(super) title_names: Vec<String>,
    pub(super) problem: Problem,
    /// The alarms that the problem tells already.
    pub(super) covered_alarms: Vec<ActiveAlarm<'a>>,
    /// The lost hosts that it tells of.
    pub(super) lost_hosts: Vec<String>,
}

pub(super) fn find_outages(status: &Status) -> Vec<Outage<'_>> {
    if !status.quorate {
        // Such a host may be the one that is cut off, and knows nothing about the workloads of the others.
        return no_quorum(status).into_iter().collect();
    }
    let managed = || status.workloads.iter().filter(|workload| workload.unmanaged_remaining_ms.is_none());
    let down =
        || managed().filter(|workload| workload.is_down() && host_in_fence_delay(status, workload).is_none());
    let mut waits: Vec<&[String]> = down().map(|workload| workload.awaits_fencing_of.as_slice()).collect();
    waits.sort_unstable();
    waits.dedup();
    let together = waits.into_iter().filter(|hosts| !hosts.is_empty()).map(|hosts| {
        let workloads: Vec<&WorkloadStatus> =
            down().filter(|workload| workload.awaits_fencing_of == hosts).collect();
        with_its_host(status, &workloads, hosts)
    });
    let alone = down()
        .filter(|workload| workload.awaits_fencing_of.is_empty())
        .map(|workload| alone(status, workload));
    let with_disks = managed().filter(|workload| lost_storage(workload).is_none());
    let hung = with_disks.filter_map(|workload| paused(status, workload).or_else(|| hung(status, workload)));
    together.chain(alone).chain(without_disks(status, managed())).chain(hung).collect()
}

/// The host of a running guest, and the storage that it cannot read.
fn lost_storage(workload: &WorkloadStatus) -> Option<(&str, &str)> {
    workload.running_host().zip(workload.guest.as_ref()?.lost_storage.as_deref())
}

/// One outage for the guests of each storage that a host has lost.
fn without_disks<'a>(
    status: &'a Status,
    workloads: impl Iterator<Item = &'a WorkloadStatus>,
) -> impl Iterator<Item = Outage<'a>> {
    let mut guests = BTreeMap::<_, Vec<String>>::new();
    for (place, workload) in workloads.filter_map(|workload| Some((lost_storage(workload)?, workload))) {
        guests.entry(place).or_default().push(workload.name.clone());
    }
    guests.into_iter().map(|((host, storage), names)| {
        let has = if names.len() == 1 { "has" } else { "have" };
        let mut problem =
            Problem::outage(format!("{} {has} lost the storage {storage} on {host}", join_with_and(&names)));
        let alarms = alarms_about(status, &[AlarmCode::GuestStorageLost], host);
        (problem.reason, problem.duration_ms) = alarms
            .first()
            .map(|alarm| (Some(alarm.message.to_owned()), alarm.active_for_ms))
            .unwrap_or_default();
        Outage { title_names: names, problem, covered_alarms: alarms, lost_hosts: Vec::new() }
    })
}

/// The lost host that ran this workload, while that host has time to return. The workload does not count as down meanwhile.
#[must_use]
pub fn host_in_fence_delay<'a>(status: &'a Status, workload: &WorkloadStatus) -> Option<&'a HostStatus> {
    let mut spared = status.hosts.iter().filter(|host| host.fence_delay_remaining_ms.is_some());
    spared.find(|host| {
        workload.awaits_fencing_of.contains(&host.name) && host.last_workloads.contains(&workload.name)
    })
}

/// The alarm about a lost site, and that site, unless one of its hosts still has time to return.
pub(super) fn lost_site(status: &Status) -> Option<(ActiveAlarm<'_>, &str)> {
    status
        .lost_site()
        .filter(|(_, site)| status.hosts_at(site).all(|host| host.fence_delay_remaining_ms.is_none()))
}

/// The alarms with one of these codes about a workload or a host.
fn alarms_about<'a>(status: &'a Status, codes: &[AlarmCode], name: &str) -> Vec<ActiveAlarm<'a>> {
    let is_meant = |alarm: &ActiveAlarm<'_>| {
        let about = [&alarm.subject.workload, &alarm.subject.host];
        codes.contains(&alarm.code) && about.into_iter().flatten().next().is_some_and(|about| about == name)
    };
    status.active_alarms().filter(is_meant).collect()
}

fn no_quorum(status: &Status) -> Option<Outage<'_>> {
    let own = status.hosts.iter().find(|host| host.name == status.host);
    if own.is_some_and(|own| own.maintenance_remaining_ms.is_some()) {
        // An operator wanted this, and an alarm tells of it.
        return None;
    }
    let host = &status.host;
    let joins = status.alarm(AlarmCode::NotAdmitted);
    let missing =
        status.hosts.iter().filter(|other| other.name != *host && !status.view.contains(&other.name));
    // A host that hears a running cluster only waits for its admission.
    let members = status.hosts.iter().filter(|other| !status.admitted && other.state == HostState::Member);
    let members: Vec<&str> = members.map(|other| other.name.as_str()).collect();
    let outside = missing.filter(|other| !other.is_out_of_cluster() && members.is_empty());
    // A host that is heard is running, so the operator must not be told to start it or to confirm it off.
    let (heard, silent): (Vec<&HostStatus>, Vec<&HostStatus>) = outside.partition(|other| other.is_heard());
    let (joining, unconnected): (Vec<&HostStatus>, Vec<&HostStatus>) =
        heard.iter().partition(|other| matches!(other.state, HostState::Joining | HostState::Away));
    let missing = names_of(&silent);
    let unconnected = names_of(&unconnected);
    let mut reasons = Vec::new();
    if !missing.is_empty() {
        reasons.push(format!("{host} does not reach {}", join_with_and(&missing)));
    }
    if !joining.is_empty() {
        let waits = if joining.len() == 1 { "is running and waits" } else { "are running and wait" };
        reasons.push(format!("{} {waits} to join the cluster", join_with_and(&names_of(&joining))));
    }
    if !unconnected.is_empty() {
        reasons.push(format!(
            "{host} hears {}, but has no working connection in both directions",
            join_with_and(&unconnected)
        ));
    }
    let mut problem =
        Problem::outage(format!("{host} has no quorum, so it starts no workloads and fences no host"));
    problem.duration_ms = status.no_quorum_for_ms;
    problem.reason = joins.map(|alarm| alarm.message.to_owned()).or_else(|| sentences(&reasons));
    let mut now = Vec::new();
    if joins.is_none() && !members.is_empty() {
        now.push(format!("{host} hears {}, and joins the cluster in a few seconds", join_with_and(&members)));
    }
    now.extend(running_without_quorum(status));
    problem.cluster_response = sentences(&now);
    problem.remedy = match missing.as_slice() {
        [] if unconnected.is_empty() => None,
        [] => Some(format!(
            "Run `palisade status` on {}, and check the firewalls and the network between the hosts",
            join_with_and(&unconnected)
        )),
        [one] => Some(format!(
            "Start {one}, or repair the network to it. If it has failed, make sure that it has no power, then run `palisade confirm {one} --checked TEXT`"
        )),
        several => Some(format!(
            "Start {0}, or repair the network to them. If one has failed, make sure that it has no power, then run `palisade confirm HOST --checked TEXT`",
            join_with_and(several)
        )),
    };
    let site = status.lost_site().map(|(alarm, _)| alarm);
    if let Some(alarm) = site {
        problem.remedy = Some(alarm.message.to_owned());
    }
    Some(Outage {
        title_names: vec!["quorum".to_owned()],
        problem,
        covered_alarms: joins.into_iter().chain(site).collect(),
        lost_hosts: [missing, names_of(&heard)].concat(),
    })
}

fn names_of(hosts: &[&HostStatus]) -> Vec<String> {
    hosts.iter().map(|host| host.name.clone()).collect()
}

fn sentences(all: &[String]) -> Option<String> {
    if all.is_empty() { None } else { Some(all.join(". ")) }
}

/// Says which workloads a host without a quorum still runs, and which may be running on the hosts that it does not hear.
fn running_without_quorum(status: &Status) -> Vec<String> {
    let mut here = Vec::new();
    let mut elsewhere = BTreeMap::<&[String], Vec<&str>>::new();
    for workload in &status.workloads {
        if workload.local_state == LocalWorkloadState::Running {
            here.push(workload.name.as_str());
        } else if !workload.possibly_running_on.is_empty() {
            elsewhere.entry(&workload.possibly_running_on).or_default().push(&workload.name);
        }
    }
    let mut told = Vec::new();
    if !here.is_empty() {
        let is = if here.len() == 1 { "is" } else { "are" };
        told.push(format!("{} {is} still running on {}", join_with_and(&here), status.host));
    }
    for (hosts, workloads) in elsewhere {
        told.push(format!("{} may still be running on {}", join_with_and(&workloads), join_with_or(hosts)));
    }
    told
}

/// Workloads that may still run on lost hosts.
fn with_its_host<'a>(status: &'a Status, workloads: &[&WorkloadStatus], lost: &[String]) -> Outage<'a> {
    let names: Vec<String> = workloads.iter().map(|workload| workload.name.clone()).collect();
    let (what, hosts) = (join_with_and(&names), join_with_and(lost));
    let is = if names.len() == 1 { "is" } else { "are" };
    let mut problem = Problem::outage(format!("{what} {is} down"));
    problem.duration_ms = workloads.iter().filter_map(|workload| workload.down_for_ms).max();
    let known = || status.hosts.iter().filter(|host| lost.contains(&host.name));
    let perhaps: Vec<&str> = names
        .iter()
        .filter(|name| known().any(|host| host.last_workloads.contains(name)))
        .map(String::as_str)
        .collect();
    let perhaps = match perhaps.as_slice() {
        [] => String::new(),
        names => format!(", and {} may still be running there", join_with_and(names)),
    };
    let (are, off) = if lost.len() == 1 { ("is", "it is") } else { ("are", "they are") };
    problem.reason =
        Some(format!("{hosts} {are} lost{perhaps}. No other host starts {what} before {off} confirmed off"));
    let steps: Vec<String> = known().filter_map(|host| next_step(status, host)).collect();
    problem.cluster_response = (!steps.is_empty()).then(|| steps.join(". "));
    let mut alarms = Vec::new();
    for name in &names {
        alarms.extend(alarms_about(status, &[AlarmCode::RunsNowhere], name));
    }
    let coordinator = status.coordinator.as_ref().filter(|coordinator| **coordinator != status.host);
    let site =
        lost_site(status).filter(|(_, site)| lost.iter().all(|host| status.site_of(host) == Some(site)));
    let remedies: Vec<String> = match (site, coordinator) {
        (Some((alarm, _)), _) => {
            alarms.push(alarm);
            vec![alarm.message.to_owned()]
        }
        (None, Some(coordinator)) => {
            vec![format!("{coordinator} fences lost hosts: `palisade status` shows there what helps")]
        }
        (None, None) => {
            let failed = |host: &HostStatus| alarms_about(status, &[AlarmCode::FenceFailed], &host.name);
            alarms.extend(known().flat_map(failed));
            // The alarm says the same, with the answers of the fence devices.
            let alarm = |host| failed(host).first().map(|alarm| alarm.message.to_owned());
            let given_up = known().filter(|host| host.fence_delay_remaining_ms.is_none());
            given_up.filter_map(|host| alarm(host).or_else(|| host.unconfirmed_reason.clone())).collect()
        }
    };
    problem.remedy = (!remedies.is_empty()).then(|| remedies.join(". "));
    Outage { title_names: names, problem, covered_alarms: alarms, lost_hosts: lost.to_vec() }
}

/// The hosts on which a workload could start, besides those that run it. While it waits for a lost host, a host that has claimed it is one of
/// them. `None`: this host does not know.
#[must_use]
pub fn candidate_hosts(workload: &WorkloadStatus) -> Option<Vec<String>> {
    let others = workload.takeover_candidates.as_ref()?;
    let claimed = workload.claimed_on.iter().filter(|host| !others.contains(host));
    let claimed = claimed.filter(|_| !workload.awaits_fencing_of.is_empty());
    Some(claimed.chain(others).cloned().collect())
}

/// The time that a lost host has left before it is fenced. `None`: the cluster does not wait for it, or would not fence it afterwards.
#[must_use]
pub fn fence_delay_left_ms(status: &Status, host: &HostStatus) -> Option<u64> {
    host.fence_delay_remaining_ms.filter(|_| status.quorate && status.disarmed_remaining_ms.is_none())
}

pub(super) fn describe_fence_delay(status: &Status, host: &HostStatus) -> Option<String> {
    fence_delay_left_ms(status, host)
        .map(|left| format!("If {} is not back in {}, it is fenced", host.name, format_duration(left)))
}

/// What happens to a lost host by itself, and then to its workloads.
fn next_step(status: &Status, host: &HostStatus) -> Option<String> {
    let name = &host.name;
    let first = match (host.watchdog_proof_in_ms, host.next_fence_in_ms) {
        _ if host.fence_delay_remaining_ms.is_some() => describe_fence_delay(status, host)?,
        (Some(left), _) => {
            format!(
                "{name} counts as off in {}, because its hardware watchdog resets it",
                format_duration(left)
            )
        }
        (None, Some(left)) => {
            format!("The next attempt to fence {name} follows in {}", format_duration(left))
        }
        (None, None) if host.state == HostState::Fencing => format!("{} fences {name}", status.host),
        (None, None) => return None,
    };
    let then = status
        .workloads
        .iter()
        .filter(|workload| workload.should_run() && workload.awaits_fencing_of.contains(name))
        .map(|workload| {
            let on = candidate_hosts(workload).unwrap_or_default();
            let on = if on.is_empty() { "no host".to_owned() } else { join_with_or(&on) };
            format!("{} on {on}", workload.name)
        });
    let then: Vec<String> = then.collect();
    Some(format!("{first}. When {name} is off, these workloads can start: {}", then.join(", ")))
}

/// A workload that is down for a reason of its own.
fn alone<'a>(status: &'a Status, workload: &WorkloadStatus) -> Outage<'a> {
    let name = &workload.name;
    let mut problem = Problem::outage(format!("{name} is down"));
    problem.duration_ms = workload.down_for_ms;
    let alarms = alarms_about(status, &[AlarmCode::RunsNowhere, AlarmCode::WorkloadHeldBack], name);
    let copies = workload.replication.as_ref().and_then(|copies| copies.start_obstacle.clone());
    problem.reason = copies.or_else(|| alarms.first().map(|alarm| alarm.message.to_owned()));
    let starting = &workload.claimed_on;
    problem.cluster_response =
        (!starting.is_empty()).then(|| format!("{name} starts on {}", join_with_and(starting)));
    let elsewhere = status.coordinator.as_ref().filter(|coordinator| **coordinator != status.host);
    if problem.reason.is_none() && problem.cluster_response.is_none() {
        problem.remedy = elsewhere.map(|coordinator| {
            format!("{coordinator} chooses the hosts of workloads: `palisade status` shows there what helps")
        });
    }
    Outage { title_names: vec![name.clone()], problem, covered_alarms: alarms, lost_hosts: Vec::new() }
}

/// A guest that has a process, but does not run.
fn paused<'a>(status: &'a Status, workload: &WorkloadStatus) -> Option<Outage<'a>> {
    let (name, why) = (&workload.name, workload.guest.as_ref()?.pause_reason.clone()?);
    let mut problem = Problem::outage(format!("{name} is paused on {}", workload.running_host()?));
    let alarms = alarms_about(status, &[AlarmCode::GuestPaused, AlarmCode::CheckFailed], name);
    (problem.reason, problem.duration_ms) = (Some(why), alarms.iter().find_map(|alarm| alarm.active_for_ms));
    Some(Outage { title_names: vec![name.clone()], problem, covered_alarms: alarms, lost_hosts: Vec::new() })
}

/// A workload that runs on this host and does not answer any more.
fn hung<'a>(status: &'a Status, workload: &WorkloadStatus) -> Option<Outage<'a>> {
    let check = workload.check.as_ref().filter(|check| check.state == CheckState::Hangs)?;
    let name = &workload.name;
    let mut problem = Problem::outage(format!("{name} runs on {} but does not answer", status.host));
    let alarms = alarms_about(status, &[AlarmCode::CheckFailed], name);
    problem.reason =
        alarms.first().map(|alarm| alarm.message.to_owned()).or_else(|| check.last_failure.clone());
    problem.duration_ms = alarms.iter().find_map(|alarm| alarm.active_for_ms);
    Some(Outage { title_names: vec![name.clone()], problem, covered_alarms: alarms, lost_hosts: Vec::new() })
}
