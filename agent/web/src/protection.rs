//! Rates hosts, fence devices, replicas and workloads. A [`Rating`] is a health state with a short
//! description.
//!
//! All pages take their ratings from here, so that they cannot contradict each other. Something is rated as
//! healthy only on evidence that is newer than the last sign of trouble.

use palisade_client::status::{
    CheckState, ClusterConcern, FencePathStatus, Forecast, HostState, HostStatus, ReplicaRole, ReplicaStatus,
    Status, TakeoverReadiness, WorkloadFate, WorkloadStatus, join_with_or,
};
use palisade_client::{format_duration, join_with_and};
use palisade_core::record::AlarmCode;

use crate::offered_orders::MIN_SILENCE_TO_CONFIRM_MS;
use crate::view::{ClusterView, HealthState};

/// Ratings are ordered by state first, so the worst rating is the greatest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rating {
    pub(crate) state: HealthState,
    pub(crate) text: String,
}

pub(crate) fn rating(state: HealthState, text: impl Into<String>) -> Rating {
    Rating { state, text: text.into() }
}

/// Whether the cluster has lost contact with the host, and has not confirmed that the host is off.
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
        HostState::Away => rating(HealthState::Alarm, "restarting its agent"),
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

pub(crate) fn rate_replica(replica: &ReplicaStatus) -> Rating {
    match replica.takeover_readiness() {
        _ if replica.state == ReplicaRole::Unknown => rating(HealthState::Unknown, "unknown"),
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
    /// Returns the message of the alarm with this code about `host`, if any fresh report contains one.
    pub(crate) fn alarm_message(&self, code: AlarmCode, host: &str) -> Option<&str> {
        let mut alarms = self.fresh_statuses().flat_map(Status::active_alarms);
        alarms
            .find(|alarm| alarm.code == code && alarm.subject.host.as_deref() == Some(host))
            .map(|alarm| alarm.message)
    }

    /// Whether an operator has to confirm that the host `name` is off. This is the case if fencing has
    /// failed, no watchdog is about to reset the host, and the host is silent.
    pub(crate) fn needs_confirmation(&self, name: &str) -> bool {
        self.fresh_statuses().any(|status| {
            let has_fencing_failed = status.active_alarms().any(|alarm| {
                alarm.code == AlarmCode::FenceFailed && alarm.subject.host.as_deref() == Some(name)
            });
            has_fencing_failed
                && status.host_named(name).is_some_and(|host| {
                    host.watchdog_proof_in_ms.is_none()
                        && host.heard_ago_ms.is_none_or(|ms| ms > MIN_SILENCE_TO_CONFIRM_MS)
                })
        })
    }

    fn fresh_statuses(&self) -> impl Iterator<Item = &Status> {
        self.fresh_reports().map(|report| report.status())
    }

    /// Returns each fence device of `host` with its rating. Several hosts test each device. A failed test
    /// takes precedence, and otherwise the most recent successful test counts.
    pub(crate) fn fence_devices(&self, host: &HostStatus) -> Vec<(Rating, &FencePathStatus)> {
        let mut paths: Vec<&FencePathStatus> = Vec::new();
        for status in self.fresh_statuses() {
            // A host's successful test of its own device does not show that other hosts can fence it.
            let is_own_report = status.host == host.name;
            paths.extend(
                status
                    .fence_paths
                    .iter()
                    .filter(|path| path.fenced_host == host.name && (!is_own_report || path.error.is_some())),
            );
        }
        paths.sort_by_key(|path| {
            (&path.device, path.error.is_none(), path.verified_ago_ms.unwrap_or(u64::MAX))
        });
        paths.dedup_by_key(|path| &path.device);
        paths.into_iter().map(|path| (self.rate_fence_path(host, path), path)).collect()
    }

    fn rate_fence_path(&self, host: &HostStatus, path: &FencePathStatus) -> Rating {
        if path.error.is_some() {
            let state =
                if host.state == HostState::Maintenance { HealthState::Planned } else { HealthState::Alarm };
            return rating(state, "failing");
        }
        if is_unreachable(host) && self.alarm_message(AlarmCode::FenceFailed, &host.name).is_some() {
            return rating(HealthState::Alarm, "could not fence");
        }
        let Some(verified_ago_ms) = path.verified_ago_ms else {
            return rating(HealthState::Unknown, "not tested");
        };
        // The device may have failed together with its host, so a test from before the host went silent says
        // nothing about its current state.
        let test_predates_silence = host.is_out_of_cluster()
            && host.heard_ago_ms.is_none_or(|heard_ago_ms| verified_ago_ms >= heard_ago_ms);
        if is_unreachable(host) || test_predates_silence {
            rating(HealthState::Unknown, "unknown")
        } else {
            rating(HealthState::Healthy, "OK")
        }
    }

    /// Returns the responses of a host's fence devices, or `None` unless fencing the host has failed. Until
    /// the journal record with the responses has arrived, the devices' current states are returned instead.
    pub(crate) fn fence_answers(&self, host: &HostStatus) -> Option<String> {
        self.alarm_message(AlarmCode::FenceFailed, &host.name)?;
        let incident = self.incidents().into_iter().find(|incident| {
            incident.report.host == host.name && incident.report.incarnation == host.incarnation
        });
        if let Some(answers) = incident.and_then(|incident| incident.fence_answers.clone()) {
            return Some(answers);
        }
        let states: Vec<String> = self
            .fence_devices(host)
            .into_iter()
            .map(|(rating, path)| format!("{}: {}", path.device, path.error.as_ref().unwrap_or(&rating.text)))
            .collect();
        Some(if states.is_empty() { "no fence device has responded".to_owned() } else { states.join("; ") })
    }

    /// Returns a noun for the type of a workload, such as `VM` or `container`.
    pub(crate) fn workload_kind(&self, workload: &WorkloadStatus) -> &'static str {
        if workload.guest.is_some() {
            return "VM";
        }
        let Some(inventory) = self.cluster.inventory.workloads.get(&workload.name) else { return "workload" };
        let has_part = |kind: &str| inventory.parts.iter().any(|(part_kind, _)| part_kind == kind);
        if has_part("postgres") {
            "PostgreSQL"
        } else if has_part("podman") || has_part("docker") || has_part("compose") {
            "container"
        } else {
            "service"
        }
    }

    /// Rates a workload that is not serving its clients. Returns `None` if it is serving them.
    pub(crate) fn outage_rating(&self, workload: &WorkloadStatus) -> Option<Rating> {
        let is_down = self.down_names.contains(&workload.name.as_str());
        let hangs_on = |host| {
            let own_status =
                self.fresh_report(host).and_then(|report| report.status().workload_named(&workload.name));
            own_status
                .and_then(|status| status.check.as_ref())
                .is_some_and(|check| check.state == CheckState::Hangs)
        };
        Some(match workload.running_host() {
            Some(_) if !is_down => return None,
            Some(host) => rating(HealthState::Down, if hangs_on(host) { "not responding" } else { "paused" }),
            None if !workload.possibly_running_on.is_empty() => rating(
                HealthState::Unknown,
                format!("may still be running on {}", join_with_or(&workload.possibly_running_on)),
            ),
            None if !workload.should_run() => rating(HealthState::Planned, "stopped"),
            None if workload.unmanaged_remaining_ms.is_some() => rating(HealthState::Planned, "unmanaged"),
            None if is_down => rating(HealthState::Down, "down"),
            // This happens, for example, if the reporting host has no quorum. The workload may then be
            // running on a host that is unreachable from there.
            None => rating(HealthState::Unknown, "unknown"),
        })
    }

    /// Rates what would happen to a running workload if its host crashed now, according to the agent's
    /// forecast.
    pub(crate) fn failover_rating(&self, workload: &WorkloadStatus) -> Rating {
        let forecast =
            self.cluster.forecasts.iter().find(|forecast| {
                forecast.departing_hosts.first().map(String::as_str) == workload.running_host()
            });
        let outcome = forecast
            .and_then(|forecast| forecast.workloads.iter().find(|outcome| outcome.name == workload.name));
        let Some((forecast, outcome)) = forecast.zip(outcome) else {
            return match workload.takeover_candidates.as_deref() {
                Some([]) => rating(HealthState::Alarm, "no other host can run it"),
                Some(_) | None => rating(HealthState::Unknown, "not known yet"),
            };
        };
        let Some(target) = &outcome.starts_on else {
            return rating(HealthState::Alarm, "no other host can run it");
        };
        // An automatic failover needs both a quorum and proof that the crashed host is off.
        if !forecast.quorum.is_quorate() || !forecast.would_get_proof() {
            return rating(HealthState::Alarm, "needs an operator");
        }

        match &outcome.fate {
            WorkloadFate::Starts | WorkloadFate::StartsWithLoss(_)
                if has_blocking_concern(forecast, &workload.name) =>
            {
                rating(HealthState::Alarm, "failover may not succeed")
            }
            WorkloadFate::Starts if self.host(target).is_ok_and(|(_, host)| host.drained) => rating(
                HealthState::Planned,
                format!("fails over to {target} after a delay, because {target} is drained"),
            ),
            WorkloadFate::Starts => rating(HealthState::Healthy, format!("fails over to {target}")),
            WorkloadFate::StartsWithLoss(ms) => rating(
                HealthState::Planned,
                format!("fails over to {target}, may lose {} of writes", format_duration(*ms)),
            ),
            WorkloadFate::LacksMemory => rating(HealthState::Alarm, format!("not enough memory on {target}")),
            WorkloadFate::StartMayFail(_) => rating(HealthState::Alarm, format!("may not start on {target}")),
            WorkloadFate::WaitsForDependency(dependency) => {
                rating(HealthState::Alarm, format!("waits for {dependency}"))
            }
            WorkloadFate::AntiAffinityConflict(_) | WorkloadFate::Stranded(_) => {
                rating(HealthState::Alarm, "no other host is allowed to run it")
            }
        }
    }

    /// Rates the storage or the replicas of a workload. Returns `None` if the workload has no data that we
    /// know of.
    pub(crate) fn data_rating(&self, workload: &WorkloadStatus) -> Option<Rating> {
        if let Some(replication) = &workload.replication {
            return Some(rate_standbys(&replication.replicas));
        }
        if let Some(inventory) = self.cluster.inventory.workloads.get(&workload.name)
            && !inventory.storage.is_empty()
        {
            return Some(rating(
                HealthState::Healthy,
                format!("shared storage {}", join_with_and(&inventory.storage)),
            ));
        }
        if workload.guest.is_some() {
            return Some(rating(HealthState::Healthy, "VM disks"));
        }
        None
    }
}

/// Whether the forecast has a concern that could prevent the failover of `workload`.
fn has_blocking_concern(forecast: &Forecast, workload: &str) -> bool {
    forecast.concerns.iter().any(|concern| {
        let is_about_other_workload = matches!(
            concern,
            ClusterConcern::WorkloadDown(name) | ClusterConcern::WritesWouldBlock(name) if name != workload
        );
        concern.is_blocking(forecast.departure) && !is_about_other_workload
    })
}

/// Describes the standby replica in the worst state, or lists all standbys if they are healthy.
fn rate_standbys(replicas: &[ReplicaStatus]) -> Rating {
    let standbys = || replicas.iter().filter(|replica| replica.state != ReplicaRole::Primary);
    let Some((worst, host)) = standbys().map(|replica| (rate_replica(replica), &replica.host)).max() else {
        return rating(HealthState::Alarm, "no replica");
    };
    if worst.state != HealthState::Healthy {
        return rating(worst.state, format!("replica on {host}: {}", worst.text));
    }
    let hosts: Vec<_> = standbys().map(|replica| &replica.host).collect();
    rating(HealthState::Healthy, format!("replica on {}", join_with_and(&hosts)))
}
