//! What people see of this host's copies of workloads' data, as the programs that keep them tell it. Of this, the engine learns only
//! their problems, and whether a standby can serve readers.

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

/// A program that sends a reading of its database each second hangs if it is silent for so long.
const SILENT_MS: u64 = 5000;
/// A standby measures its age once a second, and an idle primary writes about as often. An age grows by so much in between.
const AGE_PRECISION_MS: u64 = 2000;

impl Agent {
    pub(super) fn handle_replica_details(&mut self, id: WorkloadId, details: ReplicaDetails, now: Time) {
        if self.cluster.workloads.iter().any(|reader| reader.reads_from_database == Some(id)) {
            let server = details.server.as_ref().filter(|_| details.takeover_obstacle.is_none());
            let delay_ms = server.and_then(|server| server.replay_delay_ms);
            self.feed_engine(EngineInput::ReplicaReport(id, ReplicaReport::ReadableWithDelay(delay_ms)), now);
        }
        let problem = details.problem.clone();
        let before = self.replica_details.insert(id, (details, now)).and_then(|(before, _)| before.problem);
        if problem != before {
            // STYLE 3: the actions of the first input are taken before the engine gets this one.
            self.queued_inputs
                .push_back(EngineInput::ReplicaReport(id, ReplicaReport::Problem(problem)).into());
        }
    }

    pub(super) fn add_replica_details(&self, status: &mut Status, now: Time) {
        for workload in &mut status.workloads {
            let Some(copies) = &mut workload.replication else { continue };
            let Some((details, at)) = self.replica_details.get(&WorkloadId(workload.id)) else { continue };
            let name = |host| self.cluster.host(host).map(|host| host.name.as_str());
            for copy in &mut copies.replicas {
                let behind =
                    details.bytes_behind_by_host.iter().find(|(host, _)| name(**host) == Some(&*copy.host));
                copy.behind_bytes = behind.map(|(_, bytes)| *bytes);
                if copy.host == status.host {
                    describe(copy, details, now.since(*at).0);
                }
            }
        }
    }

    /// The primary's host raises an alarm about each copy that lacks more writes than `target.loss` allows.
    pub(super) fn add_replica_lag_alarms(&mut self, status: &mut Status, now: Time) {
        let mut alarms = Vec::new();
        for workload in &status.workloads {
            let target =
                self.cluster.workload(WorkloadId(workload.id)).and_then(|one| one.recovery_target.max_loss);
            let Some((copies, target)) = workload.replication.as_ref().zip(target) else { continue };
            if !copies.replica_on(&status.host).is_some_and(ReplicaStatus::is_primary) {
                continue;
            }
            let name = &workload.name;
            for copy in &copies.replicas {
                let host = &copy.host;
                if lacks_more_than(copy, self.state_ages.incomplete_for_ms(name, host, now), target.0) {
                    let about = AlarmSubject {
                        host: Some(host.clone()),
                        workload: Some(name.clone()),
                        ..AlarmSubject::default()
                    };
                    let what = format!(
                        "the replica of {name} on {host} is further behind than `target.loss` allows ({target}). `palisade replica list {name}` shows what it does"
                    );
                    alarms.push((about, what));
                }
            }
        }
        self.is_replica_behind = !alarms.is_empty();
        for (about, what) in alarms {
            status.add_alarm_about(AlarmCode::ReplicaBehind, about, what);
        }
    }
}

/// Adds what the program that keeps this host's copy has said `ago_ms` ago.
fn describe(copy: &mut ReplicaStatus, details: &ReplicaDetails, ago_ms: u64) {
    let is_silent = details.server.is_some() && ago_ms > SILENT_MS;
    let silent = is_silent
        .then(|| format!("the keeper of the replica has not reported for {}", format_duration(ago_ms)));
    copy.has_host_answered = true;
    copy.activity = Some(details.activity.clone()).filter(|does| !does.is_empty());
    copy.newest_write_ms = details.newest_write_ms;
    copy.set_aside_folders.clone_from(&details.set_aside_folders);
    copy.restart_pending.clone_from(&details.restart_pending);
    copy.notes.clone_from(&details.notes);
    copy.server.clone_from(&details.server);
    copy.keeper = details.pid.map(|pid| KeeperStatus { pid, version: details.version.clone() });
    if !copy.is_primary() {
        copy.replay_behind_bytes = details.replay_behind_bytes;
        // The engine has said what keeps the host itself from a start, and for how long.
        copy.takeover_obstacle =
            silent.or_else(|| details.takeover_obstacle.clone()).or(copy.takeover_obstacle.take());
        let delays = copy.max_takeover_ms.into_iter().chain(details.max_takeover_ms);
        copy.max_takeover_ms =
            delays.reduce(u64::saturating_add).filter(|_| copy.takeover_obstacle.is_none());
    }
}

/// Whether a copy may lack the writes of a longer time than `target_ms`. `incomplete_for_ms` is `None` if the beginning is not known.
fn lacks_more_than(copy: &ReplicaStatus, incomplete_for_ms: Option<u64>, target_ms: u64) -> bool {
    let age_ms = copy.data_age_ms.map(|ms| ms.saturating_sub(AGE_PRECISION_MS));
    // Each of the two is an upper bound.
    let lacks_ms = age_ms.into_iter().chain(incomplete_for_ms).min();
    !copy.is_in_sync
        && !copy.is_primary()
        && copy.behind_bytes != Some(0)
        && lacks_ms.is_none_or(|ms| ms > target_ms)
}

/// The number that names an accepted loss.
pub(super) fn new_data_loss_id() -> Result<u64, String> {
    let mut number = [0; 8];
    match SystemRandom::new().fill(&mut number) {
        Ok(()) => Ok(u64::from_le_bytes(number)),
        Err(_) => Err("the system has no random numbers".to_owned()),
    }
}

/// The writes that are lost if the workload starts with this host's copy now, as exactly as this host knows.
pub(super) fn describe_lost_writes(status: &Status, id: WorkloadId, now: SystemTime) -> Vec<String> {
    let workload = status.workloads.iter().find(|workload| workload.id == id.0);
    let Some((workload, copies)) = workload.and_then(|one| Some((one, one.replication.as_ref()?))) else {
        return Vec::new();
    };
    let (name, here) = (&workload.name, &status.host);
    let Some(own) = copies.replica_on(here) else { return Vec::new() };
    let others = || copies.replicas.iter().filter(|copy| copy.host != *here);
    let newer: Vec<&str> = others().filter(|copy| copy.is_in_sync).map(|copy| &*copy.host).collect();
    // After a reboot, this host may not know which of the others is the newest.
    let newer = if newer.is_empty() { others().map(|copy| &*copy.host).collect() } else { newer };
    let whose = newer.join(" and ");
    vec![
        format!(
            "{name} starts with the replica on {here}. All writes that are only on {whose} are lost, although clients were told that they are safe. {}",
            how_old(own, now)
        ),
        format!(
            "never start {whose} without a network connection to {here}. There, the accepted loss would not be known, and {name} could start with the other data"
        ),
    ]
}

/// Until when the copy has every write.
fn how_old(own: &ReplicaStatus, now: SystemTime) -> String {
    let here = &own.host;
    let utc = |time: SystemTime| humantime::format_rfc3339_seconds(time).to_string();
    let newest = own.newest_write_ms.map(from_unix_ms);
    let newest = newest.map(|time| format!("this replica has the writes until {}", utc(time)));
    let began = own.out_of_sync_for_ms.and_then(|ms| Some((ms, now.checked_sub(Duration::from_millis(ms))?)));
    let began = began.map(|(ms, time)| {
        format!("this replica has not followed for {}, since {}", format_duration(ms), utc(time))
    });
    match (newest, began) {
        (Some(newest), Some(began)) => format!("As far as {here} knows, {began}, and {newest}"),
        (Some(one), None) | (None, Some(one)) => format!("As far as {here} knows, {one}"),
        (None, None) => format!("{here} does not know how old its replica is: `palisade why` may tell"),
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::status::{ReplicationStatus, WorkloadStatus};

    use super::*;

    #[test]
    fn a_copy_misses_the_target_only_if_it_lacks_older_writes() {
        let left_out = ReplicaStatus::default();
        let aged = |ms| ReplicaStatus { data_age_ms: Some(ms), ..ReplicaStatus::default() };
        for (copy, incomplete_for_ms, misses) in [
            (ReplicaStatus { is_in_sync: true, ..aged(60_000) }, None, false),
            (ReplicaStatus { behind_bytes: Some(0), ..aged(60_000) }, None, false),
            (left_out.clone(), Some(5000), false),
            (left_out.clone(), Some(5001), true),
            (left_out, None, true),
            (aged(1000), Some(3_600_000), false),
            (aged(8000), Some(3_600_000), true),
        ] {
            assert_eq!(
                lacks_more_than(&copy, incomplete_for_ms, 5000),
                misses,
                "{copy:?} {incomplete_for_ms:?}"
            );
        }
    }

    #[test]
    fn safe_13_an_operator_reads_what_is_lost_before_it_is() {
        let copy = |host: &str, complete| ReplicaStatus {
            host: host.to_owned(),
            is_in_sync: complete,
            ..ReplicaStatus::default()
        };
        let told = |own: ReplicaStatus, other: ReplicaStatus| {
            let copies =
                Some(ReplicationStatus { replicas: vec![other, own], ..ReplicationStatus::default() });
            let workload = WorkloadStatus {
                name: "shop".to_owned(),
                id: 1,
                replication: copies,
                ..WorkloadStatus::default()
            };
            let status = Status { host: "b".to_owned(), workloads: vec![workload], ..Status::default() };
            describe_lost_writes(&status, WorkloadId(1), from_unix_ms(1_796_000_000_000))
        };
        let own = ReplicaStatus {
            newest_write_ms: Some(1_795_999_276_000),
            out_of_sync_for_ms: Some(720_000),
            ..copy("b", false)
        };
        assert_eq!(
            told(own, copy("a", true)),
            [
                "shop starts with the replica on b. All writes that are only on a are lost, although clients were told that they are safe. As far as b knows, this replica has not followed for 12 min, since 2026-11-30T00:41:20Z, and this replica has the writes until 2026-11-30T00:41:16Z",
                "never start a without a network connection to b. There, the accepted loss would not be known, and shop could start with the other data",
            ]
        );
        let [first, _] = told(copy("b", false), copy("a", false)).try_into().unwrap();
        assert!(
            first.ends_with("b does not know how old its replica is: `palisade why` may tell"),
            "{first}"
        );
    }
}
