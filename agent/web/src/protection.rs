//! What protects each workload and each host, in a few words.
//!
//! Decides: how heavy each of these looks. Never: calls something well without a reading that is newer than the trouble.

use palisade_client::status::{
    CheckState, ClusterConcern, FencePathStatus, HostState, HostStatus, ReplicaRole, ReplicaStatus, Status,
    TakeoverReadiness, WorkloadFate, WorkloadStatus, join_with_or,
};
use palisade_client::{format_duration, join_with_and};
use palisade_core::record::AlarmCode;

use crate::offered_orders::MIN_SILENCE_TO_CONFIRM_MS;
use crate::view::{ClusterView, HealthState};

/// A few words, and how heavy they look.
pub(crate) type Rating = (HealthState, String);

pub(crate) fn rating(state: HealthState, words: impl Into<String>) -> Rating {
    (state, words.into())
}

/// Whether the host is silent, and may still be running.
pub(crate) fn is_unreachable(host: &HostStatus) -> bool {
    matches!(host.state, HostState::Suspect | HostState::Fencing | HostState::Isolated | HostState::Unheard)
}

pub(crate) fn rate_host(host: &HostStatus) -> Rating {
    match &host.state {
        HostState::Member if host.drained => rating(HealthState::Planned, "drained"),
        HostState::Member => rating(HealthState::Healthy, "online"),
        HostState::Maintenance => rating(HealthState::Planned, "in maintenance"),
        HostState::Joining => rating(HealthState::Alarm, "rejoining"),
        HostState::Left => rating(HealthState::Planned, "stopped"),
        HostState::Dead if host.has_left => rating(HealthState::Planned, "stopped"),
        HostState::Dead if host.is_rebooting => rating(HealthState::Alarm, "rebooting"),
        HostState::Dead => rating(HealthState::Alarm, "confirmed off"),
        HostState::Away => rating(HealthState::Alarm, "away"),
        HostState::Isolated => rating(HealthState::Down, "isolated"),
        HostState::Suspect if host.is_heard() => rating(HealthState::Down, "running, but not connected"),
        HostState::Suspect | HostState::Fencing if host.fence_delay_remaining_ms.is_some() => {
            rating(HealthState::Alarm, "unreachable")
        }
        HostState::Suspect | HostState::Fencing | HostState::Unheard => {
            rating(HealthState::Down, "unreachable")
        }
        HostState::Other(_) => rating(HealthState::Unknown, host.describe_state()),
    }
}

pub(crate) fn rate_replica(copy: &ReplicaStatus) -> Rating {
    match copy.takeover_readiness() {
        _ if copy.state == ReplicaRole::Unknown => rating(HealthState::Unknown, "unknown"),
        TakeoverReadiness::Ready => rating(HealthState::Healthy, "in sync"),
        TakeoverReadiness::Slow(ms) => {
            rating(HealthState::Healthy, format!("in sync, {} to fail over", format_duration(ms)))
        }
        TakeoverReadiness::Unknown => rating(HealthState::Unknown, "unknown"),
        TakeoverReadiness::WouldFail(_) => rating(HealthState::Alarm, "cannot fail over"),
        TakeoverReadiness::OutOfSync => rating(HealthState::Alarm, "not in sync"),
    }
}

impl ClusterView<'_> {
    /// The words of this alarm about `host`, if a host that reports has it.
    pub(crate) fn alarm_message(&self, code: AlarmCode, host: &str) -> Option<&str> {
        let mut alarms = self.fresh_statuses().flat_map(Status::active_alarms);
        alarms
            .find(|alarm| alarm.code == code && alarm.subject.host.as_deref() == Some(host))
            .map(|alarm| alarm.message)
    }

    /// Whether only an operator can say that `name` is off: its fence has failed, no watchdog is about to reset it, and it is silent.
    pub(crate) fn needs_confirmation(&self, name: &str) -> bool {
        self.fresh_statuses().any(|status| {
            let has_failed = status.active_alarms().any(|alarm| {
                alarm.code == AlarmCode::FenceFailed && alarm.subject.host.as_deref() == Some(name)
            });
            has_failed
                && status.host_named(name).is_some_and(|host| {
                    host.watchdog_proof_in_ms.is_none()
                        && host.heard_ago_ms.is_none_or(|ms| ms > MIN_SILENCE_TO_CONFIRM_MS)
                })
        })
    }

    fn fresh_statuses(&self) -> impl Iterator<Item = &Status> {
        self.cluster.reports.values().filter(|report| report.is_fresh(self.now)).map(|report| report.status())
    }

    /// Each fence device of a host, by the worst test of the other hosts. A test from before the loss of the host says nothing about now.
    pub(crate) fn fence_devices(&self, host: &HostStatus) -> Vec<(Rating, &FencePathStatus)> {
        let has_failed =
            is_unreachable(host) && self.alarm_message(AlarmCode::FenceFailed, &host.name).is_some();
        let rate = |path: &FencePathStatus| match (&path.error, path.verified_ago_ms) {
            (Some(_), _) if host.state == HostState::Maintenance => rating(HealthState::Planned, "fails"),
            (Some(_), _) => rating(HealthState::Alarm, "fails"),
            (None, _) if has_failed => rating(HealthState::Alarm, "has not confirmed"),
            (None, Some(ms))
                if is_unreachable(host) || (host.is_out_of_cluster() && Some(ms) >= host.heard_ago_ms) =>
            {
                rating(HealthState::Unknown, "unknown")
            }
            (None, Some(_)) => rating(HealthState::Healthy, "answers"),
            (None, None) => rating(HealthState::Unknown, "not tested"),
        };
        let paths = self
            .fresh_statuses()
            .flat_map(|status| {
                status
                    .fence_paths
                    .iter()
                    .filter(|path| path.fenced_host != status.host || path.error.is_some())
            })
            .filter(|path| path.fenced_host == host.name);
        let mut paths: Vec<&FencePathStatus> = paths.collect();
        paths.sort_by_key(|path| {
            (&path.device, path.error.is_none(), path.verified_ago_ms.unwrap_or(u64::MAX))
        });
        paths.dedup_by_key(|path| &path.device);
        paths.into_iter().map(|path| (rate(path), path)).collect()
    }

    /// What the fence devices of a host have answered, if its fence has failed. Their states stand in until the records have arrived.
    pub(crate) fn fence_answers(&self, host: &HostStatus) -> Option<String> {
        self.alarm_message(AlarmCode::FenceFailed, &host.name)?;
        let incident = self
            .incidents()
            .into_iter()
            .find(|one| one.report.host == host.name && one.report.incarnation == host.incarnation);
        if let Some(answers) = incident.and_then(|one| one.fence_answers.clone()) {
            return Some(answers);
        }
        let states = self.fence_devices(host).into_iter();
        let states: Vec<String> = states
            .map(|((_, state), path)| format!("{}: {}", path.device, path.error.as_ref().unwrap_or(&state)))
            .collect();
        Some(if states.is_empty() { "no fence device has answered".to_owned() } else { states.join("; ") })
    }

    /// What a workload is, such as `VM`.
    pub(crate) fn workload_kind(&self, workload: &WorkloadStatus) -> &'static str {
        let parts = self.cluster.inventory.workloads.get(&workload.name).map(|one| &one.parts);
        let has = |kind: &str| parts.into_iter().flatten().any(|(own, _)| own == kind);
        match () {
            () if workload.guest.is_some() => "VM",
            () if has("postgres") => "PostgreSQL",
            () if has("podman") || has("docker") || has("compose") => "container",
            () if parts.is_some() => "service",
            () => "workload",
        }
    }

    /// The state of a workload that does not serve. `None`: it does.
    pub(crate) fn outage_rating(&self, workload: &WorkloadStatus) -> Option<Rating> {
        let is_down = self.down_names.contains(&workload.name.as_str());
        let hangs = |host| {
            let there =
                self.fresh_report(host).and_then(|report| report.status().workload_named(&workload.name));
            there.and_then(|there| there.check.as_ref()).is_some_and(|check| check.state == CheckState::Hangs)
        };
        Some(match workload.running_host() {
            Some(_) if !is_down => return None,
            Some(host) => rating(HealthState::Down, if hangs(host) { "does not answer" } else { "paused" }),
            None if !workload.possibly_running_on.is_empty() => rating(
                HealthState::Unknown,
                format!("may still be running on {}", join_with_or(&workload.possibly_running_on)),
            ),
            None if !workload.should_run() => rating(HealthState::Planned, "stopped"),
            None if workload.unmanaged_remaining_ms.is_some() => rating(HealthState::Planned, "unmanaged"),
            None if is_down => rating(HealthState::Down, "down"),
            // A host without a quorum may be the one that is cut off.
            None => rating(HealthState::Unknown, "unknown"),
        })
    }

    /// What happens to a running workload if its host crashes now, by the forecast.
    pub(crate) fn failover_rating(&self, workload: &WorkloadStatus) -> Rating {
        let of_host = self
            .cluster
            .forecasts
            .iter()
            .find(|one| one.departing_hosts.first().map(String::as_str) == workload.running_host());
        let found =
            of_host.and_then(|all| Some((all, all.workloads.iter().find(|one| one.name == workload.name)?)));
        let Some((prediction, own)) = found else {
            return match workload.takeover_candidates.as_deref() {
                Some([]) => rating(HealthState::Alarm, "no other host can run it"),
                Some(_) | None => rating(HealthState::Unknown, "not known yet"),
            };
        };
        let is_doubt = |concern: &ClusterConcern| {
            let is_of_other = matches!(concern, ClusterConcern::WorkloadDown(name) | ClusterConcern::WritesWouldBlock(name) if *name != workload.name);
            concern.is_blocking(prediction.departure) && !is_of_other
        };
        let Some(to) = &own.starts_on else { return rating(HealthState::Alarm, "no other host can run it") };
        match &own.fate {
            _ if !prediction.quorum.is_quorate() || !prediction.would_get_proof() => {
                rating(HealthState::Alarm, "waits for an operator")
            }
            WorkloadFate::Starts | WorkloadFate::StartsWithLoss(_)
                if prediction.concerns.iter().any(is_doubt) =>
            {
                rating(HealthState::Alarm, "failover is not certain")
            }
            WorkloadFate::Starts if self.host(to).is_ok_and(|(_, to)| to.drained) => {
                rating(HealthState::Planned, format!("fails over late, to the drained {to}"))
            }
            WorkloadFate::Starts => rating(HealthState::Healthy, format!("fails over to {to}")),
            WorkloadFate::StartsWithLoss(ms) => {
                rating(HealthState::Planned, format!("fails over to {to}, may lose {}", format_duration(*ms)))
            }
            WorkloadFate::LacksMemory => rating(HealthState::Alarm, format!("{to} lacks the memory")),
            WorkloadFate::StartMayFail(_) => rating(HealthState::Alarm, format!("may not start on {to}")),
            WorkloadFate::WaitsForDependency(other) => {
                rating(HealthState::Alarm, format!("waits for {other}"))
            }
            WorkloadFate::AntiAffinityConflict(_) | WorkloadFate::Stranded(_) => {
                rating(HealthState::Alarm, "no other host may run it")
            }
        }
    }

    /// Where the data of a workload is. `None`: the configuration names none.
    pub(crate) fn data_rating(&self, workload: &WorkloadStatus) -> Option<Rating> {
        let Some(copies) = &workload.replication else {
            let storage = self.cluster.inventory.workloads.get(&workload.name).map(|one| &one.storage);
            return match storage.filter(|storage| !storage.is_empty()) {
                Some(storage) => {
                    Some(rating(HealthState::Healthy, format!("shared storage {}", join_with_and(storage))))
                }
                None => workload.guest.as_ref().map(|_| rating(HealthState::Healthy, "its disks")),
            };
        };
        let replicas = || copies.replicas.iter().filter(|copy| copy.state != ReplicaRole::Primary);
        Some(match replicas().map(|copy| (rate_replica(copy), &copy.host)).max() {
            None => rating(HealthState::Alarm, "no replica"),
            Some(((HealthState::Healthy, _), _)) => rating(
                HealthState::Healthy,
                format!(
                    "replica on {}",
                    join_with_and(&replicas().map(|copy| &copy.host).collect::<Vec<_>>())
                ),
            ),
            Some(((state, words), host)) => rating(state, format!("replica on {host}: {words}")),
        })
    }
}
