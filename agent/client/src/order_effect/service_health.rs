//! An order that starts or moves workloads is done when they answer. Only the host that runs a workload knows that.

use std::collections::BTreeMap;

use palisade_core::record::AlarmCode;

use super::{EffectProgress, OrderEffect};
use crate::status::{CheckState, LocalWorkloadState, PeerCheckState, PinnedTo, Status, WorkloadStatus};

/// A result names so many workloads. More are counted by their hosts.
const NAMED_MAX: usize = 10;

impl OrderEffect<'_> {
    /// How far the order is. `status_at` reads the status of another host. The words of a result have a line for each fact.
    pub fn overall_progress(
        &mut self,
        status: &Status,
        status_at: impl Fn(&str) -> Option<Status>,
    ) -> EffectProgress {
        let mut lines = match self.progress(status) {
            EffectProgress::Done(words) => vec![words],
            other @ (EffectProgress::Failed(_) | EffectProgress::Pending(_) | EffectProgress::Stuck(_)) => {
                return other;
            }
        };
        // A host in maintenance knows nothing of the workloads that it has given away.
        let needs_member = matches!(self, Self::OutOfCluster(_)) && !status.quorate;
        let others = status.hosts.iter().filter(|host| needs_member && host.name != status.host);
        let member = others.filter_map(|host| status_at(&host.name)).find(|there| there.quorate);
        if needs_member && member.is_none() {
            return EffectProgress::Pending("no other host reports where the workloads run".to_owned());
        }
        let status = member.as_ref().unwrap_or(status);
        let mut reports: BTreeMap<&str, Option<Status>> = BTreeMap::new();
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for workload in status.workloads.iter().filter(|workload| self.has_started(workload, status)) {
            let name = &workload.name;
            let Some(host) = workload.running_host() else { return not_running(name, status) };
            *counts.entry(host).or_default() += 1;
            let there = match host == status.host {
                true => Some(status),
                false => reports.entry(host).or_insert_with(|| status_at(host)).as_ref(),
            };
            let runs = format!("workload {name} runs on {host}");
            lines.extend((!lines.contains(&runs)).then_some(runs));
            let there = there.and_then(|there| there.workload_named(name));
            let Some(there) = there.filter(|there| there.running_host() == Some(host)) else {
                return EffectProgress::Pending(format!(
                    "{host} has not reported whether workload {name} answers"
                ));
            };
            match answer(there, host) {
                Ok(has_check) => lines.extend(has_check.then(|| format!("workload {name} answers"))),
                Err(progress) => return progress,
            }
            lines.extend(there.never_reached_note().map(|note| format!("note: {note}")));
        }
        if counts.values().sum::<usize>() > NAMED_MAX {
            lines.truncate(1);
            lines.extend(
                counts.iter().map(|(host, count)| format!("workloads that have moved to {host}: {count}")),
            );
        }
        EffectProgress::Done(lines.join("\n"))
    }

    /// Whether the order starts this workload. For a drain, that is each one that has stopped or started since it began.
    fn has_started(&self, workload: &WorkloadStatus, status: &Status) -> bool {
        let since_ms = match self {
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
        // A maintenance stops a workload that has no other host, and has warned of that.
        let stays_down = matches!(self, Self::OutOfCluster(_)) && workload.pinned_to == Some(PinnedTo::Host);
        let changed_ms = workload.running_for_ms.or(workload.down_for_ms);
        workload.should_run()
            && workload.unmanaged_remaining_ms.is_none()
            && !stays_down
            && changed_ms.zip(since_ms).is_some_and(|(changed, since)| changed <= since)
    }
}

fn not_running(name: &str, status: &Status) -> EffectProgress {
    let is_nowhere = status.workload_named(name).is_some_and(|workload| workload.busy_hosts.is_empty());
    let mut alarms = status.active_alarms().filter(|_| is_nowhere);
    match alarms.find(|alarm| alarm.code == AlarmCode::RunsNowhere && alarm.is_about_workload(name)) {
        Some(alarm) => EffectProgress::Stuck(alarm.message.to_owned()),
        None => EffectProgress::Pending(format!("workload {name} does not run yet")),
    }
}

/// Whether a workload that answers has a `check`, by the status of its host.
fn answer(workload: &WorkloadStatus, host: &str) -> Result<bool, EffectProgress> {
    let name = &workload.name;
    if workload.local_state == LocalWorkloadState::Paused {
        return Err(EffectProgress::Stuck(format!(
            "workload {name} is paused on {host}. See `palisade status`"
        )));
    }
    let Some(check) = &workload.check else { return Ok(false) };
    let why = check.last_failure.as_deref().unwrap_or("no answer");
    match check.state {
        CheckState::Answers => answer_to_peers(workload, host).map(|()| true),
        CheckState::Waiting | CheckState::Failing => {
            Err(EffectProgress::Pending(format!("workload {name} does not answer on {host} yet")))
        }
        CheckState::Hangs => {
            Err(EffectProgress::Stuck(format!("workload {name} runs on {host}, but does not answer: {why}")))
        }
        CheckState::Unknown | CheckState::Other(_) => Err(EffectProgress::Stuck(format!(
            "workload {name} runs on {host}, but cannot be checked: {why}"
        ))),
    }
}

/// A workload that answers on its own host is not done before the other hosts have tried to connect to it.
fn answer_to_peers(workload: &WorkloadStatus, host: &str) -> Result<(), EffectProgress> {
    let Some(check) = &workload.peer_check else { return Ok(()) };
    let name = &workload.name;
    match check.state {
        PeerCheckState::Reached | PeerCheckState::NeverReached | PeerCheckState::Other(_) => Ok(()),
        PeerCheckState::Waiting | PeerCheckState::Failing => {
            Err(EffectProgress::Pending(format!("other hosts do not reach workload {name} on {host} yet")))
        }
        PeerCheckState::Lost => Err(EffectProgress::Stuck(format!(
            "workload {name} runs on {host}, but {}. Check the firewall and the network of {host}",
            check.failure.as_deref().unwrap_or("other hosts cannot connect to it")
        ))),
    }
}
