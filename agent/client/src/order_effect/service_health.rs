//! Extends the progress of an order to the health of the workloads that the order starts or moves.
//!
//! Such an order is complete only when the workloads pass their health checks. Only the host that runs a
//! workload knows the result of its check, so that host's status is fetched too.

use std::collections::BTreeMap;

use palisade_core::record::AlarmCode;

use super::{EffectProgress, OrderEffect};
use crate::status::{CheckState, LocalWorkloadState, PeerCheckState, PinnedTo, Status, WorkloadStatus};

/// The maximum number of workloads that a result lists by name. Above that, the result has one count per
/// host.
const LISTED_WORKLOADS_MAX: usize = 10;

impl OrderEffect<'_> {
    /// Returns the progress of the order, including the health checks. On success, the message also says
    /// where each workload runs and whether it answers, on separate lines.
    ///
    /// `fetch_status` reads the status of another host.
    pub fn overall_progress(
        &mut self,
        status: &Status,
        fetch_status: impl Fn(&str) -> Option<Status>,
    ) -> EffectProgress {
        let message = match self.progress(status) {
            EffectProgress::Done(message) => message,
            EffectProgress::Failed(reason) => {
                return EffectProgress::Failed(match self.reason_to_stay(status, fetch_status) {
                    Some(cause) => format!("{reason}\n{cause}"),
                    None => reason,
                });
            }
            pending @ EffectProgress::Pending(_) => {
                return self.reason_to_stay(status, fetch_status).map_or(pending, EffectProgress::Stuck);
            }
            stuck @ EffectProgress::Stuck(_) => return stuck,
        };
        if matches!(self, Self::OutOfCluster(_)) && !status.quorate {
            // A host in maintenance knows nothing about the workloads that it has handed over, so ask a
            // member.
            let other_hosts = status.hosts.iter().filter(|host| host.name != status.host);
            let Some(member_status) =
                other_hosts.filter_map(|host| fetch_status(&host.name)).find(|other| other.quorate)
            else {
                return EffectProgress::Pending("no other host reports where the workloads run".to_owned());
            };
            return self.health_progress(message, &member_status, fetch_status);
        }
        self.health_progress(message, status, fetch_status)
    }

    /// Returns the alarms of the source host, if it runs and keeps all workloads that the order should have
    /// moved away. Only that host knows of some obstacles, such as a file system that is in use.
    fn reason_to_stay(
        &self,
        status: &Status,
        fetch_status: impl Fn(&str) -> Option<Status>,
    ) -> Option<String> {
        let (host, only_workload) = if let Self::Moved { workload, from_host, .. } = self {
            (from_host.as_deref()?, Some(*workload))
        } else if let Self::Drained(host) | Self::OutOfCluster(host) = self {
            (*host, None)
        } else {
            return None;
        };
        let source = if host == status.host { status.clone() } else { fetch_status(host)? };
        let mut reasons = Vec::new();
        for workload in &source.workloads {
            let is_affected = only_workload.is_none_or(|name| name == workload.name);
            if !is_affected || !workload.busy_hosts.contains(&source.host) {
                continue;
            }
            if workload.running_host() != Some(host) {
                return None;
            }
            let alarm = source.active_alarms().find(|alarm| {
                alarm.code == AlarmCode::WorkloadCannotLeave && alarm.is_about_workload(&workload.name)
            })?;
            reasons.push(alarm.message);
        }
        if reasons.is_empty() { None } else { Some(reasons.join("\n")) }
    }

    /// Checks each workload that the order starts. A successful result begins with `first_line`.
    fn health_progress(
        &self,
        first_line: String,
        status: &Status,
        fetch_status: impl Fn(&str) -> Option<Status>,
    ) -> EffectProgress {
        let mut lines = vec![first_line];
        let mut remote_statuses: BTreeMap<&str, Option<Status>> = BTreeMap::new();
        let mut counts_by_host: BTreeMap<&str, usize> = BTreeMap::new();
        for workload in status.workloads.iter().filter(|workload| self.starts_workload(workload, status)) {
            let name = &workload.name;
            let Some(host) = workload.running_host() else { return not_running_progress(name, status) };
            *counts_by_host.entry(host).or_default() += 1;
            let location_line = format!("workload {name} runs on {host}");
            if !lines.contains(&location_line) {
                lines.push(location_line);
            }

            let host_status = if host == status.host {
                Some(status)
            } else {
                remote_statuses.entry(host).or_insert_with(|| fetch_status(host)).as_ref()
            };
            let workload_on_host = host_status.and_then(|host_status| host_status.workload_named(name));
            let Some(workload_on_host) =
                workload_on_host.filter(|workload_on_host| workload_on_host.running_host() == Some(host))
            else {
                return EffectProgress::Pending(format!(
                    "{host} has not reported whether workload {name} answers"
                ));
            };
            if let Err(progress) = check_health(workload_on_host, host) {
                return progress;
            }
            if workload_on_host.check.is_some() {
                lines.push(format!("workload {name} answers"));
            }
            if let Some(note) = workload_on_host.never_reached_note() {
                lines.push(format!("note: {note}"));
            }
        }

        if counts_by_host.values().sum::<usize>() > LISTED_WORKLOADS_MAX {
            lines.truncate(1);
            lines.extend(
                counts_by_host
                    .iter()
                    .map(|(host, count)| format!("workloads that have moved to {host}: {count}")),
            );
        }
        EffectProgress::Done(lines.join("\n"))
    }

    /// Whether the order starts `workload`. For a drain, that is every workload that has stopped or started
    /// since the drain began.
    fn starts_workload(&self, workload: &WorkloadStatus, status: &Status) -> bool {
        let order_age_ms = match self {
            Self::Runs(name) | Self::RunsOn { workload: name, .. } | Self::Moved { workload: name, .. } => {
                return workload.name == *name;
            }
            Self::Drained(name) => status.host_named(name).and_then(|host| host.drained_for_ms),
            Self::OutOfCluster(name) => status.host_named(name).and_then(|host| host.maintenance_for_ms),
            Self::SiteDrained(site) => status.hosts_at(site).filter_map(|host| host.drained_for_ms).min(),
            Self::Stopped(_)
            | Self::Undrained(_)
            | Self::Member(_)
            | Self::Fenced(_)
            | Self::PoweredOn(_)
            | Self::Returned(_)
            | Self::ConfirmedOff { .. }
            | Self::FencingArmed(_)
            | Self::Unmanaged(_)
            | Self::Managed(_)
            | Self::SiteUndrained(_)
            | Self::SiteCanTakeOver { .. } => None,
        };
        // Maintenance stops a workload that can run on no other host. The operator has been warned about
        // that.
        let stays_down = matches!(self, Self::OutOfCluster(_)) && workload.pinned_to == Some(PinnedTo::Host);
        let changed_ago_ms = workload.running_for_ms.or(workload.down_for_ms);
        workload.should_run()
            && workload.unmanaged_remaining_ms.is_none()
            && !stays_down
            && changed_ago_ms
                .zip(order_age_ms)
                .is_some_and(|(changed_ago, order_age)| changed_ago <= order_age)
    }
}

fn not_running_progress(name: &str, status: &Status) -> EffectProgress {
    let is_inactive = status.workload_named(name).is_some_and(|workload| workload.busy_hosts.is_empty());
    let alarm = status
        .active_alarms()
        .find(|alarm| alarm.code == AlarmCode::RunsNowhere && alarm.is_about_workload(name));
    if is_inactive && let Some(alarm) = alarm {
        return EffectProgress::Stuck(alarm.message.to_owned());
    }
    EffectProgress::Pending(format!("workload {name} does not run yet"))
}

/// Succeeds if the workload passes its health check or has none. `workload` must come from the status of
/// `host`.
fn check_health(workload: &WorkloadStatus, host: &str) -> Result<(), EffectProgress> {
    let name = &workload.name;
    if workload.local_state == LocalWorkloadState::Paused {
        return Err(EffectProgress::Stuck(format!(
            "workload {name} is paused on {host}. See `palisade status`"
        )));
    }
    let Some(check) = &workload.check else { return Ok(()) };
    let reason = check.last_failure.as_deref().unwrap_or("no answer");
    match check.state {
        CheckState::Answers => check_reachable_by_peers(workload, host),
        CheckState::Waiting | CheckState::Failing => {
            let failure = check.last_failure.as_ref().map(|failure| format!(": {failure}"));
            Err(EffectProgress::Pending(format!(
                "workload {name} does not answer on {host} yet{}",
                failure.unwrap_or_default()
            )))
        }
        CheckState::Hangs => Err(EffectProgress::Stuck(format!(
            "workload {name} runs on {host}, but does not answer: {reason}"
        ))),
        CheckState::Unknown | CheckState::Other(_) => Err(EffectProgress::Stuck(format!(
            "workload {name} runs on {host}, but cannot be checked: {reason}"
        ))),
    }
}

/// Checks that the other hosts can connect to the workload. A firewall can block a workload that works on its
/// own host.
fn check_reachable_by_peers(workload: &WorkloadStatus, host: &str) -> Result<(), EffectProgress> {
    let Some(check) = &workload.peer_check else { return Ok(()) };
    let name = &workload.name;
    match check.state {
        PeerCheckState::Reached | PeerCheckState::NeverReached | PeerCheckState::Other(_) => Ok(()),
        PeerCheckState::Waiting | PeerCheckState::Failing => {
            let failure = check.failure.as_ref().map(|failure| format!(": {failure}"));
            Err(EffectProgress::Pending(format!(
                "other hosts cannot reach workload {name} on {host} yet{}",
                failure.unwrap_or_default()
            )))
        }
        PeerCheckState::Lost => Err(EffectProgress::Stuck(format!(
            "workload {name} runs on {host}, but {}. Check the firewall and the network of {host}",
            check.failure.as_deref().unwrap_or("other hosts cannot connect to it")
        ))),
    }
}
