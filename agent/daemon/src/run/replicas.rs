//! Adds details about the replicas of workloads' data to the status, and warns an operator which writes would
//! be lost by starting a workload from an outdated replica.
//!
//! Each local replica is managed by a separate process, its *keeper*, which reports to the agent regularly.
//! Most of a report is only for display. The *engine*, which makes the agent's decisions, learns only about
//! the replica's problems, and whether a standby can serve read-only clients.
//!
//! Test prefixes such as `safe_13` refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::time::{Duration, SystemTime};

use palisade_client::format_duration;
use palisade_client::replication::ReplicaDetails;
use palisade_core::EngineInput;
use palisade_core::action::ReplicaReport;
use palisade_core::record::{AlarmCode, AlarmSubject};
use palisade_core::status::{KeeperStatus, ReplicaStatus, Status};
use palisade_os::time::from_unix_ms;
use palisade_proto::{Time, WorkloadId};
use ring::rand::{SecureRandom as _, SystemRandom};

use super::Agent;

/// A keeper with a running database server reports every second, so it counts as hung after this much
/// silence.
const KEEPER_SILENCE_LIMIT_MS: u64 = 5000;
/// The measurement error in the age of a replica's data. A standby measures that age once a second, and an
/// idle primary writes about once a second, so even an up-to-date replica can report an age of two seconds.
const AGE_PRECISION_MS: u64 = 2000;

impl Agent {
    pub(super) fn handle_replica_details(&mut self, id: WorkloadId, details: ReplicaDetails, now: Time) {
        if self.cluster.workloads.iter().any(|reader| reader.reads_from_database == Some(id)) {
            let delay_ms = match &details.server {
                Some(server) if details.takeover_obstacle.is_none() => server.replay_delay_ms,
                Some(_) | None => None,
            };
            self.pass_to_engine(
                EngineInput::ReplicaReport(id, ReplicaReport::ReadableWithDelay(delay_ms)),
                now,
            );
        }
        let problem = details.problem.clone();
        let previous = self.replica_details.insert(id, (details, now));
        let previous_problem = previous.and_then(|(details, _)| details.problem);
        if problem != previous_problem {
            // Queue this input instead of passing it directly. The engine may have received an input above,
            // and the resulting actions must be executed before it gets another.
            self.queue_engine_input(EngineInput::ReplicaReport(id, ReplicaReport::Problem(problem)));
        }
    }

    pub(super) fn add_replica_details(&self, status: &mut Status, now: Time) {
        for workload in &mut status.workloads {
            let Some(replication) = &mut workload.replication else { continue };
            let Some((details, received_at)) = self.replica_details.get(&WorkloadId(workload.id)) else {
                continue;
            };
            let host_name = |host| self.cluster.host(host).map(|host| host.name.as_str());
            for replica in &mut replication.replicas {
                let host_lag = details
                    .bytes_behind_by_host
                    .iter()
                    .find(|(host, _)| host_name(**host) == Some(&*replica.host));
                replica.behind_bytes = host_lag.map(|(_, bytes)| *bytes);
                if replica.host == status.host {
                    apply_keeper_report(replica, details, now.since(*received_at).0);
                }
            }
        }
    }

    /// Adds an alarm for each replica that is further behind than the workload's `target.loss` allows. Only
    /// the host of the primary does this.
    pub(super) fn add_replica_lag_alarms(&mut self, status: &mut Status, now: Time) {
        let mut alarms = Vec::new();
        for workload in &status.workloads {
            let settings = self.cluster.workload(WorkloadId(workload.id));
            let Some(target) = settings.and_then(|settings| settings.recovery_target.max_loss) else {
                continue;
            };
            let Some(replication) = &workload.replication else { continue };
            if !replication.replica_on(&status.host).is_some_and(ReplicaStatus::is_primary) {
                continue;
            }
            let name = &workload.name;
            for replica in &replication.replicas {
                let host = &replica.host;
                if is_further_behind_than(
                    replica,
                    self.state_ages.out_of_sync_for_ms(name, host, now),
                    target.0,
                ) {
                    let subject = AlarmSubject {
                        host: Some(host.clone()),
                        workload: Some(name.clone()),
                        ..AlarmSubject::default()
                    };
                    let message = format!(
                        "the replica of {name} on {host} is further behind than the data loss target of {target}. Run `palisade replica list {name}` to see its state"
                    );
                    alarms.push((subject, message));
                }
            }
        }
        self.has_replica_lag_alarm = !alarms.is_empty();
        for (subject, message) in alarms {
            status.add_alarm_about(AlarmCode::ReplicaBehind, subject, message);
        }
    }
}

/// Copies the keeper's report, which is `report_age_ms` old, into the status of the local replica.
fn apply_keeper_report(replica: &mut ReplicaStatus, details: &ReplicaDetails, report_age_ms: u64) {
    replica.has_host_answered = true;
    replica.activity = if details.activity.is_empty() { None } else { Some(details.activity.clone()) };
    replica.newest_write_ms = details.newest_write_ms;
    replica.set_aside_folders.clone_from(&details.set_aside_folders);
    replica.restart_pending.clone_from(&details.restart_pending);
    replica.notes.clone_from(&details.notes);
    replica.server.clone_from(&details.server);
    replica.keeper = details.pid.map(|pid| KeeperStatus { pid, version: details.version.clone() });
    if !replica.is_primary() {
        replica.replay_behind_bytes = details.replay_behind_bytes;
        // The engine may already have set a reason why this host cannot take over, or a time that the
        // takeover would need. The keeper's reason replaces the engine's, and the two times are added.
        if details.server.is_some() && report_age_ms > KEEPER_SILENCE_LIMIT_MS {
            replica.takeover_obstacle = Some(format!(
                "the replica's keeper process has not reported for {}",
                format_duration(report_age_ms)
            ));
        } else if details.takeover_obstacle.is_some() {
            replica.takeover_obstacle.clone_from(&details.takeover_obstacle);
        }
        replica.max_takeover_ms = if replica.takeover_obstacle.is_some() {
            None
        } else {
            replica.max_takeover_ms.into_iter().chain(details.max_takeover_ms).reduce(u64::saturating_add)
        };
    }
}

/// Whether a replica may lag the primary by more than `target_ms`. `out_of_sync_for_ms` is `None` if it is
/// unknown when the replica fell behind.
fn is_further_behind_than(replica: &ReplicaStatus, out_of_sync_for_ms: Option<u64>, target_ms: u64) -> bool {
    let age_ms = replica.data_age_ms.map(|ms| ms.saturating_sub(AGE_PRECISION_MS));
    // Both values are upper bounds, so the smaller one is the better estimate.
    let lag_ms = age_ms.into_iter().chain(out_of_sync_for_ms).min();
    !replica.is_in_sync
        && !replica.is_primary()
        && replica.behind_bytes != Some(0)
        && lag_ms.is_none_or(|ms| ms > target_ms)
}

/// Returns a random id for a new *generation* of a workload's data. A new generation begins when an operator
/// accepts the loss of writes. The id distinguishes the data that stays in use from replicas that still
/// contain the discarded writes.
pub(super) fn new_generation_nonce() -> Result<u64, String> {
    let mut bytes = [0; 8];
    match SystemRandom::new().fill(&mut bytes) {
        Ok(()) => Ok(u64::from_le_bytes(bytes)),
        Err(_) => Err("cannot get random numbers from the kernel".to_owned()),
    }
}

/// Returns warnings about the writes that would be lost if the workload started now with the local replica.
pub(super) fn describe_lost_writes(status: &Status, id: WorkloadId, now: SystemTime) -> Vec<String> {
    let Some(workload) = status.workloads.iter().find(|workload| workload.id == id.0) else {
        return Vec::new();
    };
    let Some(replication) = &workload.replication else { return Vec::new() };
    let name = &workload.name;
    let local_host = &status.host;
    let Some(local_replica) = replication.replica_on(local_host) else { return Vec::new() };
    let other_replicas = || replication.replicas.iter().filter(|replica| replica.host != *local_host);
    let newer_hosts: Vec<&str> =
        other_replicas().filter(|replica| replica.is_in_sync).map(|replica| &*replica.host).collect();
    // After a reboot, this host may not know which replica is the newest, so it lists all the others.
    let newer_hosts = if newer_hosts.is_empty() {
        other_replicas().map(|replica| &*replica.host).collect()
    } else {
        newer_hosts
    };
    let newer_host_names = newer_hosts.join(" and ");
    vec![
        format!(
            "{name} starts with the replica on {local_host}. All writes that exist only on {newer_host_names} are lost, even though they were acknowledged to clients. {}",
            describe_data_age(local_replica, now)
        ),
        format!(
            "never start {newer_host_names} without a network connection to {local_host}. The accepted data loss is not recorded there, so {name} could start with conflicting data"
        ),
    ]
}

/// Describes how recent the data of the local replica is.
fn describe_data_age(local_replica: &ReplicaStatus, now: SystemTime) -> String {
    let local_host = &local_replica.host;
    let format_utc = |time: SystemTime| humantime::format_rfc3339_seconds(time).to_string();
    let newest_write = local_replica.newest_write_ms.map(from_unix_ms);
    let newest_write =
        newest_write.map(|time| format!("this replica has all writes up to {}", format_utc(time)));
    let out_of_sync_since = local_replica
        .out_of_sync_for_ms
        .and_then(|ms| Some((ms, now.checked_sub(Duration::from_millis(ms))?)));
    let out_of_sync_since = out_of_sync_since.map(|(ms, time)| {
        format!("this replica has been out of sync for {}, since {}", format_duration(ms), format_utc(time))
    });
    match (newest_write, out_of_sync_since) {
        (Some(newest_write), Some(out_of_sync_since)) => {
            format!("As far as {local_host} knows, {out_of_sync_since}, and {newest_write}")
        }
        (Some(fact), None) | (None, Some(fact)) => format!("As far as {local_host} knows, {fact}"),
        (None, None) => {
            format!("{local_host} does not know how old its replica is. Run `palisade why` to look for clues")
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::status::{ReplicationStatus, WorkloadStatus};

    use super::*;

    #[test]
    fn a_replica_is_behind_only_if_its_lag_may_exceed_the_target() {
        let unknown_age = ReplicaStatus::default();
        let with_age = |ms| ReplicaStatus { data_age_ms: Some(ms), ..ReplicaStatus::default() };
        for (replica, out_of_sync_for_ms, is_behind) in [
            (ReplicaStatus { is_in_sync: true, ..with_age(60_000) }, None, false),
            (ReplicaStatus { behind_bytes: Some(0), ..with_age(60_000) }, None, false),
            (unknown_age.clone(), Some(5000), false),
            (unknown_age.clone(), Some(5001), true),
            (unknown_age, None, true),
            (with_age(1000), Some(3_600_000), false),
            (with_age(8000), Some(3_600_000), true),
        ] {
            assert_eq!(
                is_further_behind_than(&replica, out_of_sync_for_ms, 5000),
                is_behind,
                "{replica:?} {out_of_sync_for_ms:?}"
            );
        }
    }

    #[test]
    fn safe_13_the_operator_is_warned_which_writes_would_be_lost() {
        let replica = |host: &str, is_in_sync| ReplicaStatus {
            host: host.to_owned(),
            is_in_sync,
            ..ReplicaStatus::default()
        };
        let warnings = |local_replica: ReplicaStatus, other: ReplicaStatus| {
            let replication = Some(ReplicationStatus {
                replicas: vec![other, local_replica],
                ..ReplicationStatus::default()
            });
            let workload =
                WorkloadStatus { name: "shop".to_owned(), id: 1, replication, ..WorkloadStatus::default() };
            let status = Status { host: "b".to_owned(), workloads: vec![workload], ..Status::default() };
            describe_lost_writes(&status, WorkloadId(1), from_unix_ms(1_796_000_000_000))
        };
        let local_replica = ReplicaStatus {
            newest_write_ms: Some(1_795_999_276_000),
            out_of_sync_for_ms: Some(720_000),
            ..replica("b", false)
        };
        assert_eq!(
            warnings(local_replica, replica("a", true)),
            [
                "shop starts with the replica on b. All writes that exist only on a are lost, even though they were acknowledged to clients. As far as b knows, this replica has been out of sync for 12 min, since 2026-11-30T00:41:20Z, and this replica has all writes up to 2026-11-30T00:41:16Z",
                "never start a without a network connection to b. The accepted data loss is not recorded there, so shop could start with conflicting data",
            ]
        );
        let [first, _] = warnings(replica("b", false), replica("a", false)).try_into().unwrap();
        assert!(
            first.ends_with("b does not know how old its replica is. Run `palisade why` to look for clues"),
            "{first}"
        );
    }
}
