//! Explains to an operator why this host has no quorum, and what to do about it.
//!
//! The advice depends on whether the missing hosts are sending heartbeats. A host that does is evidently
//! running, so the operator must not be told to start it or to confirm that it is off.

use std::collections::BTreeMap;

use palisade_core::record::AlarmCode;

use super::{Outage, Problem, QUORUM_NAME, advice, join_sentences};
use crate::status::{HostState, LocalWorkloadState, Status};
use crate::wording::{join_with_and, join_with_or};

/// A host without quorum cannot tell whether the others have failed or it is cut off from them.
const CONFIRM_WARNING: &str = "Confirming a host that is still running can corrupt data";

/// Returns the outage of a host without a quorum. A host in maintenance has given up its quorum on purpose,
/// and has no outage.
pub(super) fn outage(status: &Status) -> Option<Outage<'_>> {
    let host = &status.host;
    if status.host_named(host).is_some_and(|local| local.maintenance_remaining_ms.is_some()) {
        return None;
    }

    let admission_alarm = status.alarm(AlarmCode::NotAdmitted);
    let site_alarm = status.lost_site().map(|(alarm, _)| alarm);
    // A host that receives heartbeats from a running cluster is only waiting to be admitted, so no other host
    // is missing.
    let members = members_to_join(status);
    let missing = if members.is_empty() { MissingHosts::find(status) } else { MissingHosts::default() };

    let mut problem =
        Problem::outage(format!("{host} has no quorum, so it starts no workloads and fences no host"));
    problem.duration_ms = status.no_quorum_for_ms;
    let mut reasons = Vec::new();
    let mut remedies = Vec::new();
    if admission_alarm.is_none() {
        reasons.extend(missing.describe(host));
    }
    for alarm in admission_alarm.iter().chain(&site_alarm) {
        let (cause, remedy) = advice::split(alarm.message);
        reasons.push(cause.to_owned());
        remedies.extend(remedy);
    }
    problem.has_generic_remedy = remedies.is_empty();
    if site_alarm.is_none() {
        remedies.extend(missing.remedy());
    }
    problem.reason = join_sentences(&reasons);
    problem.remedy = join_sentences(&remedies).or_else(|| {
        Some("No action is needed yet. If this lasts, run `palisade status` on the other hosts".to_owned())
    });

    let mut response = Vec::new();
    if admission_alarm.is_none() && !members.is_empty() {
        response.push(format!(
            "{host} can reach {}, and joins the cluster in a few seconds",
            join_with_and(&members)
        ));
    }
    response.extend(describe_running_workloads(status));
    problem.cluster_response = join_sentences(&response);

    Some(Outage {
        title_names: vec![QUORUM_NAME.to_owned()],
        problem,
        covered_alarms: admission_alarm.into_iter().chain(site_alarm).collect(),
        lost_hosts: [missing.silent, missing.joining, missing.unconnected].concat(),
    })
}

/// Returns the members of the cluster that this host is waiting to join, or none if it is already a member.
fn members_to_join(status: &Status) -> Vec<&str> {
    if status.admitted {
        return Vec::new();
    }
    status
        .hosts
        .iter()
        .filter(|host| host.state == HostState::Member)
        .map(|host| host.name.as_str())
        .collect()
}

/// The hosts whose votes this host lacks.
#[derive(Default)]
struct MissingHosts {
    /// The hosts from which no heartbeats arrive.
    silent: Vec<String>,
    /// The hosts that are running and waiting to join.
    joining: Vec<String>,
    /// The hosts whose heartbeats arrive, but that have no working connection in both directions.
    unconnected: Vec<String>,
}

impl MissingHosts {
    fn find(status: &Status) -> Self {
        let mut missing = Self::default();
        for host in &status.hosts {
            if host.name == status.host || status.view.contains(&host.name) || host.is_out_of_cluster() {
                continue;
            }
            if !host.is_heard() {
                missing.silent.push(host.name.clone());
            } else if matches!(host.state, HostState::Joining | HostState::Away) {
                missing.joining.push(host.name.clone());
            } else {
                missing.unconnected.push(host.name.clone());
            }
        }
        missing
    }

    fn describe(&self, local_host: &str) -> Option<String> {
        let mut sentences = Vec::new();
        if !self.silent.is_empty() {
            sentences.push(format!("{local_host} cannot reach {}", join_with_and(&self.silent)));
        }
        if !self.joining.is_empty() {
            let waits =
                if self.joining.len() == 1 { "is running and waiting" } else { "are running and waiting" };
            sentences.push(format!("{} {waits} to join the cluster", join_with_and(&self.joining)));
        }
        if !self.unconnected.is_empty() {
            sentences.push(format!(
                "{local_host} receives heartbeats from {}, but the connection does not work in both directions",
                join_with_and(&self.unconnected)
            ));
        }
        join_sentences(&sentences)
    }

    fn remedy(&self) -> Option<String> {
        match self.silent.as_slice() {
            [] if self.unconnected.is_empty() => None,
            [] => Some(format!(
                "Run `palisade status` on {}, and check the firewalls and the network between the hosts",
                join_with_and(&self.unconnected)
            )),
            [host] => Some(format!(
                "Check {host} first. If it is running, repair the network. If it is off, start it. If it cannot start, cut its power, then run `palisade confirm {host} --checked TEXT`. {CONFIRM_WARNING}"
            )),
            hosts => Some(format!(
                "Check {0} first. If they are running, repair the network. If they are off, start them. If one cannot start, cut its power, then run `palisade confirm HOST --checked TEXT`. {CONFIRM_WARNING}",
                join_with_and(hosts)
            )),
        }
    }
}

/// Describes which workloads this host still runs, and which may be running on the hosts that it cannot
/// reach.
fn describe_running_workloads(status: &Status) -> Vec<String> {
    let mut local_workloads = Vec::new();
    let mut remote_workloads = BTreeMap::<&[String], Vec<&str>>::new();
    for workload in &status.workloads {
        if workload.local_state == LocalWorkloadState::Running {
            local_workloads.push(workload.name.as_str());
        } else if !workload.possibly_running_on.is_empty() {
            remote_workloads.entry(&workload.possibly_running_on).or_default().push(&workload.name);
        }
    }

    let mut sentences = Vec::new();
    if !local_workloads.is_empty() {
        let is = if local_workloads.len() == 1 { "is" } else { "are" };
        sentences.push(format!("{} {is} still running on {}", join_with_and(&local_workloads), status.host));
    }
    for (hosts, workloads) in remote_workloads {
        sentences.push(format!(
            "{} may still be running on {}",
            join_with_and(&workloads),
            join_with_or(hosts)
        ));
    }
    sentences
}
