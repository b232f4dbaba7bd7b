//! Judges how one workload came through a round of a drill.
//!
//! A workload passes only on evidence from a client outside its host. Without such evidence, the verdict is
//! "no data".

use std::fmt;
use std::net::IpAddr;

use palisade_client::drills::{DrillVerdict, TestWrites, TestWritesStage, WorkloadMeasurement};
use palisade_client::status::WorkloadStatus;
use palisade_client::{Status, format_seconds};
use palisade_config::Workload;

use super::attempts::ClientAttempts;
use super::client_check::{self, ClientCheck};
use super::ingress::SOURCE_ADDRESSES;
use super::network;

/// A workload that ran before the fault.
pub(super) struct WatchedWorkload<'a> {
    pub(super) workload: &'a Workload,
    pub(super) status_before: &'a WorkloadStatus,
    pub(super) impact: DrillImpact,
    /// The index and the check of each client of the workload, or why there are none.
    pub(super) clients: Result<Vec<(usize, ClientCheck)>, String>,
}

/// What a drill does to a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DrillImpact {
    Unaffected,
    Killed,
    /// The workload is stopped and started elsewhere, or is migrated.
    Moved,
    /// The workload loses a replica, for which its writes may have to wait.
    LosesReplica,
}

/// What the clients have seen by the end of a round.
pub(super) struct RoundObservation<'a> {
    pub(super) attempts: &'a [ClientAttempts],
    pub(super) writes: Option<&'a TestWrites>,
    /// The status of the host that leads the drill.
    pub(super) status_after: &'a Status,
    /// The hosts that the fault has taken out of the cluster.
    pub(super) lost_hosts: &'a [&'a str],
    /// The machine outside the cluster on which the clients run, if the `clients_on` setting names one.
    pub(super) client_machine: Option<&'a str>,
    /// Why clients on this host could not send their requests through a network interface, as outside clients
    /// do (see [`super::ingress`]).
    pub(super) no_ingress_reason: Option<&'a str>,
}

impl WatchedWorkload<'_> {
    /// Judges the workload. Returns `None` if the fault did not affect the workload and its clients noticed
    /// nothing.
    pub(super) fn measure(&self, observation: &RoundObservation<'_>) -> Option<WorkloadMeasurement> {
        let name = &self.workload.name;
        let target = &self.workload.recovery_target;
        let write_counts = observation.writes.and_then(TestWrites::counts);
        let outages = self.attempts(observation).map(|(_, attempts)| attempts.outage_ms());
        let recovery_ms = outages.chain(write_counts.map(|write_counts| write_counts.outage_ms)).max();

        let (verdict, reason) =
            match (self.find_failure(observation, recovery_ms), self.missing_evidence(observation)) {
                (Some(failure), _) => (DrillVerdict::Failed, Some(format!("{name} {failure}"))),
                (None, Some(reason)) => {
                    (DrillVerdict::NoData, Some(format!("{name} was not measured: {reason}")))
                }
                (None, None) => (DrillVerdict::Passed, None),
            };
        let is_affected = self.impact != DrillImpact::Unaffected
            || verdict == DrillVerdict::Failed
            || recovery_ms > Some(0);
        if !is_affected {
            return None;
        }

        let is_back = self.attempts(observation).all(|(_, attempts)| attempts.is_steady())
            && write_counts.is_none_or(|write_counts| write_counts.has_recovered);
        let loss_ms = match write_counts {
            Some(write_counts) => Some(write_counts.loss_window_ms),
            None if observation.writes.is_none() && self.was_replica_in_sync(observation) == Some(true) => {
                Some(0)
            }
            None => None,
        };
        Some(WorkloadMeasurement {
            name: name.clone(),
            verdict,
            recovery_ms: if verdict != DrillVerdict::NoData && is_back { recovery_ms } else { None },
            recovery_target_ms: target.max_downtime.map(|target| target.0),
            loss_ms,
            loss_target_ms: target.max_loss.map(|target| target.0),
            reason,
            request_description: self.describe_requests(observation),
            lost_writes: write_counts.map(|write_counts| write_counts.lost),
            is_failback: false,
        })
    }

    /// Explains why this host cannot reach the workload at the site where it runs now. The workload itself
    /// may be healthy.
    pub(super) fn unreachable_reason(&self, now: &Status) -> Option<String> {
        let site = now.site_of(now.workload_named(&self.workload.name)?.running_host()?)?;
        let is_at_site = |ip: &IpAddr| {
            self.workload.addresses_at_all_sites().any(|(virtual_ip, ip_site)| {
                virtual_ip == *ip && ip_site.is_some_and(|ip_site| ip_site == site)
            })
        };
        let mut client_ips = self.clients.iter().flatten().flat_map(|(_, check)| check.addresses());
        let ip = client_ips.find(is_at_site).filter(|ip| !network::has_route(*ip))?;
        Some(format!(
            "{} has no route to {ip}. Set `clients_on` in [drills] to a machine that can reach both sites",
            now.host
        ))
    }

    fn attempts<'s>(
        &'s self,
        observation: &'s RoundObservation<'_>,
    ) -> impl Iterator<Item = (&'s ClientCheck, &'s ClientAttempts)> {
        self.clients
            .iter()
            .flatten()
            .filter_map(|(client_index, check)| Some((check, observation.attempts.get(*client_index)?)))
    }

    fn running_host<'s>(&self, observation: &'s RoundObservation<'_>) -> Option<&'s str> {
        observation.status_after.workload_named(&self.workload.name)?.running_host()
    }

    /// Whether the replica that the workload runs on now had every acknowledged write, or `None` if there is
    /// no such replica.
    ///
    /// SAFE-13: a replica that was in sync has lost nothing. A planned move waits until the replica is in
    /// sync.
    fn was_replica_in_sync(&self, observation: &RoundObservation<'_>) -> Option<bool> {
        let replica = self.status_before.replication.as_ref()?.replica_on(self.running_host(observation)?)?;
        Some(replica.is_in_sync || self.impact == DrillImpact::Moved)
    }

    fn find_failure(
        &self,
        observation: &RoundObservation<'_>,
        recovery_ms: Option<u64>,
    ) -> Option<RecoveryFailure> {
        let Some(running_host) = self.running_host(observation) else {
            return Some(RecoveryFailure::NotRunning);
        };
        if self.impact == DrillImpact::Killed && observation.lost_hosts.contains(&running_host) {
            return Some(RecoveryFailure::RunsOnLostHost);
        }
        if self.attempts(observation).any(|(_, attempts)| !attempts.is_steady()) {
            return Some(RecoveryFailure::NotAnswering);
        }

        let target = &self.workload.recovery_target;
        let max_loss_ms = target.max_loss.unwrap_or(self.workload.max_data_loss).0;
        if let Some(counts) = observation.writes.and_then(TestWrites::counts) {
            if !counts.has_recovered {
                return Some(RecoveryFailure::NotAcknowledgingWrites);
            }
            if counts.loss_window_ms > max_loss_ms {
                return Some(RecoveryFailure::LostWrites(counts.lost));
            }
        } else if self.was_replica_in_sync(observation) == Some(false) {
            return Some(RecoveryFailure::ReplicaWasBehind);
        }

        let target_ms = target.max_downtime?.0;
        let took_ms = recovery_ms?;
        if took_ms > target_ms { Some(RecoveryFailure::TooSlow { took_ms, target_ms }) } else { None }
    }

    /// Explains why the observations are not enough to let the workload pass.
    fn missing_evidence(&self, observation: &RoundObservation<'_>) -> Option<String> {
        if let Err(reason) = &self.clients {
            return Some(reason.clone());
        }

        if let Some(writes) = observation.writes {
            if let TestWritesStage::Failed(reason) = &writes.stage {
                return Some(format!("its numbered writes failed: {reason}"));
            }
            if !matches!(writes.stage, TestWritesStage::Counted(_)) {
                return Some("its numbered writes were not counted".to_owned());
            }
        } else if self.impact == DrillImpact::LosesReplica
            && self.workload.recovery_target.client_program.is_none()
        {
            return Some("its writes may have waited for the lost replica, but no client tested writes. Add a `program` that writes to its `target`".to_owned());
        }

        let leader = &observation.status_after.host;
        let shares_host_with_clients =
            observation.client_machine.is_none() && self.running_host(observation) == Some(leader);
        let has_bypassed_ingress = self.attempts(observation).any(|(check, attempts)| {
            !matches!(check, ClientCheck::WorkloadChecks(_)) && attempts.entry_interface.is_none()
        });
        if shares_host_with_clients && has_bypassed_ingress {
            return Some(format!(
                "{leader} runs it, so the clients only tested local access{}. Set `clients_on` in [drills] to a machine outside the cluster",
                observation.no_ingress_reason.map(|reason| format!(" ({reason})")).unwrap_or_default()
            ));
        }
        None
    }

    /// Describes which requests were sent to the workload, and from where.
    fn describe_requests(&self, observation: &RoundObservation<'_>) -> Option<String> {
        match (self.describe_clients(observation), self.describe_writes(observation)) {
            (Some(clients), Some(writes)) => Some(format!("{clients}. {writes}")),
            (clients, writes) => clients.or(writes),
        }
    }

    fn describe_clients(&self, observation: &RoundObservation<'_>) -> Option<String> {
        let clients = self.clients.as_ref().ok()?;
        let ingress_clause = self.attempts(observation).find_map(|(check, attempts)| {
            let ClientCheck::Network(service) = check else { return None };
            let [ipv4, ipv6] = SOURCE_ADDRESSES;
            let source = if service.addresses.first()?.is_ipv4() { ipv4 } else { ipv6 };
            let interface = attempts.entry_interface.as_ref()?;
            Some(format!(", finally from {source} through its own interface {interface}"))
        });
        let machine = observation.client_machine.unwrap_or(&observation.status_after.host);
        let checks = client_check::describe(clients.iter().map(|(_, check)| check));
        Some(format!(
            "{machine} checked {} using {checks}{}",
            self.workload.name,
            ingress_clause.unwrap_or_default()
        ))
    }

    fn describe_writes(&self, observation: &RoundObservation<'_>) -> Option<String> {
        let writes = observation.writes?;
        let counts = writes.counts()?;
        Some(format!(
            "{} wrote {} numbered rows to {}, of which {} were lost",
            writes.writer_host, counts.acknowledged, self.workload.name, counts.lost
        ))
    }
}

/// Why a workload has failed a drill. The displayed text follows the workload's name.
enum RecoveryFailure {
    NotRunning,
    /// The workload was restarted on the drilled host. After a real failure, that host would not have come
    /// back.
    RunsOnLostHost,
    NotAnswering,
    NotAcknowledgingWrites,
    LostWrites(usize),
    ReplicaWasBehind,
    TooSlow {
        took_ms: u64,
        target_ms: u64,
    },
}

impl fmt::Display for RecoveryFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::NotRunning => f.write_str("did not restart"),
            Self::RunsOnLostHost => f.write_str("is running only on the host where the fault was injected"),
            Self::NotAnswering => f.write_str("is not responding to its clients"),
            Self::NotAcknowledgingWrites => f.write_str("is not acknowledging writes"),
            Self::LostWrites(count) => write!(f, "has lost {count} acknowledged writes"),
            Self::ReplicaWasBehind => {
                f.write_str("is running on a replica that was missing acknowledged writes")
            }
            Self::TooSlow { took_ms, target_ms } => {
                write!(
                    f,
                    "was back after {}, but its target is {}",
                    format_seconds(took_ms),
                    format_seconds(target_ms)
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::drills::WriteCounts;

    use super::*;

    #[test]
    fn workload_passes_only_on_evidence_from_an_outside_client() {
        use DrillImpact::{Killed, LosesReplica, Unaffected};
        use DrillVerdict::{Failed, NoData, Passed};
        let workload =
            client_check::tests::workload(r#"target = { recovery = "1s", client = "10.0.0.5:80" }"#);
        let outage = |ms| vec![(0, Some(1)), (10, None), (ms, Some(ms)), (ms + 2000, Some(ms + 2001))];
        let no_outage = || vec![(0, Some(1))];
        let counted_writes = |lost, outage_ms| {
            Some(TestWritesStage::Counted(WriteCounts {
                acknowledged: 9,
                lost,
                loss_window_ms: lost as u64,
                outage_ms,
                has_recovered: true,
            }))
        };
        // Host a leads the drill of host c.
        for (impact, running_host, attempt_times, entry_interface, machine, writes, expected) in [
            (Killed, "b", outage(500), None, None, None, Some(Passed)),
            (Killed, "b", outage(1500), None, None, None, Some(Failed)),
            (Killed, "c", outage(500), None, None, None, Some(Failed)),
            (Killed, "a", outage(500), None, None, None, Some(NoData)),
            (Killed, "a", outage(500), Some("eth0"), None, None, Some(Passed)),
            (Killed, "a", outage(500), None, Some("monitor"), None, Some(Passed)),
            (Killed, "a", outage(1500), None, None, None, Some(Failed)),
            (Killed, "b", outage(500), None, None, counted_writes(1, 500), Some(Failed)),
            (Killed, "b", outage(500), None, None, Some(TestWritesStage::Stopping), Some(NoData)),
            (Unaffected, "a", no_outage(), None, None, None, None),
            (LosesReplica, "b", no_outage(), None, None, None, Some(NoData)),
            (LosesReplica, "b", no_outage(), None, None, counted_writes(0, 900), Some(Passed)),
            (LosesReplica, "b", no_outage(), None, None, counted_writes(0, 1500), Some(Failed)),
        ] {
            let state = WorkloadStatus {
                name: "web".to_owned(),
                busy_hosts: vec![running_host.to_owned()],
                ..WorkloadStatus::default()
            };
            let after = Status { host: "a".to_owned(), workloads: vec![state.clone()], ..Status::default() };
            let clients = Ok((0..).zip(ClientCheck::for_workload(&workload)).collect());
            let attempts = &[ClientAttempts {
                start_and_answer_ms: attempt_times,
                entry_interface: entry_interface.map(str::to_owned),
            }];
            let writes = writes.map(|stage| TestWrites { writer_host: "a".to_owned(), stage });
            let observation = RoundObservation {
                attempts,
                writes: writes.as_ref(),
                status_after: &after,
                lost_hosts: &["c"],
                client_machine: machine,
                no_ingress_reason: None,
            };
            let measured = WatchedWorkload { workload: &workload, status_before: &state, impact, clients }
                .measure(&observation);
            assert_eq!(measured.as_ref().map(|measurement| measurement.verdict), expected, "{measured:?}");
        }
    }
}
