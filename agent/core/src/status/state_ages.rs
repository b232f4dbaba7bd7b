//! Tracks how long each condition in a status has lasted, such as an alarm, a host's state or a workload's
//! outage.
//!
//! The engine reports only the current state. The daemon passes each status to [`StateAges`], which remembers
//! when each condition first appeared and fills in the durations. The daemon saves these times, so that they
//! survive a restart of the agent, but not a reboot.

use std::collections::BTreeMap;

use palisade_proto::{Duration, Time};
use serde::{Deserialize, Serialize};

use super::{AlarmStatus, HostStatus, Status, WorkloadStatus};
use crate::record::AlarmCode;

/// How long a restarted agent may need to raise an existing alarm again. The slowest case is the test of a
/// fence device, which runs at least every five minutes.
const ALARM_REDETECTION_TIME: Duration = Duration::secs(360);

/// The start time of each condition that currently holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateAges {
    /// The start times, by a key that describes the condition. `None` if the condition began before this host
    /// joined the cluster.
    began: BTreeMap<String, Option<Time>>,
    /// Whether this host has had a quorum since it booted. Until then, it knows little about the cluster.
    was_quorate: bool,
    /// Until this time, the start times of inactive alarms are kept. This gives a restarted agent time to
    /// raise the alarms again.
    #[serde(skip)]
    keep_alarms_until: Option<Time>,
}

/// The start time to record for a condition that has not been seen before.
#[derive(Clone, Copy)]
enum Onset {
    /// The condition is known to have begun at this time.
    At(Time),
    /// The condition is assumed to have begun when it is first observed. If this host has only just joined
    /// the cluster, the condition may be older, so its start is recorded as unknown.
    FirstObservation,
}

impl StateAges {
    /// Prepares the times that the previous agent process saved for use by this process.
    #[must_use]
    pub fn resumed(self, now: Time) -> Self {
        Self { keep_alarms_until: Some(now.after(ALARM_REDETECTION_TIME)), ..self }
    }

    /// Records which conditions have begun or ended, and writes their durations into `status`. Returns `true`
    /// if `self` has changed and needs to be saved.
    pub fn update_status(&mut self, status: &mut Status, now: Time) -> bool {
        let before = self.clone();
        let mut update = AgeUpdate { ages: self, now, active_keys: Vec::new() };
        update.track_alarms(status);
        // A host without a quorum has an outdated picture of the other hosts and their workloads.
        if status.quorate {
            for host in &mut status.hosts {
                update.track_host(host);
            }
            for workload in &mut status.workloads {
                update.track_outage(workload, &status.hosts);
            }
            for workload in &mut status.workloads {
                update.track_uptime(workload);
                update.track_replicas(workload);
            }
            update.ages.was_quorate = true;
        }
        update.forget_ended_conditions(status);
        *self != before
    }

    /// Returns how long the replica on `host`, which must currently be out of sync, has been out of sync.
    /// Returns `None` if that began before this host joined the cluster.
    #[must_use]
    pub fn out_of_sync_for_ms(&self, workload: &str, host: &str, now: Time) -> Option<u64> {
        let began = self.began.get(&out_of_sync_key(workload, host)).copied().unwrap_or(Some(now));
        began.map(|began| now.since(began).0)
    }
}

/// One pass over the conditions in a status.
struct AgeUpdate<'a> {
    ages: &'a mut StateAges,
    now: Time,
    /// The keys of the conditions that the status contains.
    active_keys: Vec<String>,
}

impl AgeUpdate<'_> {
    fn track_alarms(&mut self, status: &mut Status) {
        for (index, alarm) in status.alarm_codes.iter_mut().enumerate() {
            let key = alarm_key(alarm, status.alarms.get(index));
            if status.quorate {
                alarm.active_for_ms = self.track(key, Onset::FirstObservation);
            } else if is_about_operator_setting(alarm.code) {
                self.active_keys.push(key);
            } else {
                alarm.active_for_ms = self.track(key, Onset::At(self.now));
            }
        }
    }

    fn track_host(&mut self, host: &mut HostStatus) {
        host.state_for_ms =
            self.track(format!("state {} {}", host.name, host.state), Onset::FirstObservation);
        if host.maintenance_remaining_ms.is_some() {
            host.maintenance_for_ms =
                self.track(format!("maintenance {}", host.name), Onset::FirstObservation);
        } else if host.drained {
            host.drained_for_ms = self.track(format!("drained {}", host.name), Onset::FirstObservation);
        }
    }

    fn track_outage(&mut self, workload: &mut WorkloadStatus, hosts: &[HostStatus]) {
        if !workload.is_down() {
            return;
        }
        // If the workload went down together with its host, the outage began at that host's last heartbeat.
        let host_silent_ms = hosts
            .iter()
            .filter(|host| workload.awaits_fencing_of.contains(&host.name))
            .filter(|host| host.last_workloads.contains(&workload.name))
            .filter_map(|host| host.heard_ago_ms)
            .min();
        let onset = match host_silent_ms {
            None | Some(0) => Onset::FirstObservation,
            Some(silent_ms) => Onset::At(Time(self.now.0.saturating_sub(silent_ms))),
        };
        workload.down_for_ms = self.track(format!("down {}", workload.name), onset);
    }

    fn track_uptime(&mut self, workload: &mut WorkloadStatus) {
        if let Some(host) = workload.running_host() {
            let key = format!("runs {} {host}", workload.name);
            workload.running_for_ms = self.track(key, Onset::FirstObservation);
        }
    }

    fn track_replicas(&mut self, workload: &mut WorkloadStatus) {
        let Some(replication) = &mut workload.replication else { return };
        if !replication.has_two_in_sync() {
            let key = format!("single copy {}", workload.name);
            replication.no_redundancy_for_ms = self.track(key, Onset::FirstObservation);
        }
        for replica in replication.replicas.iter_mut().filter(|replica| !replica.is_in_sync) {
            let key = out_of_sync_key(&workload.name, &replica.host);
            replica.out_of_sync_for_ms = self.track(key, Onset::FirstObservation);
        }
    }

    /// Marks a condition as active, and returns its age in milliseconds if its start is known.
    fn track(&mut self, key: String, onset: Onset) -> Option<u64> {
        let start_if_new = match onset {
            Onset::At(time) => Some(time),
            Onset::FirstObservation if self.ages.was_quorate => Some(self.now),
            Onset::FirstObservation => None,
        };
        let began = *self.ages.began.entry(key.clone()).or_insert(start_if_new);
        self.active_keys.push(key);
        began.map(|began| self.now.since(began).0)
    }

    fn forget_ended_conditions(mut self, status: &Status) {
        self.active_keys.sort_unstable();
        let has_just_restarted = self.ages.keep_alarms_until.is_some_and(|until| self.now < until);
        self.ages.began.retain(|key, _| {
            let is_active = self.active_keys.binary_search(key).is_ok();
            let may_still_hold =
                if key.starts_with(ALARM_KEY_PREFIX) { has_just_restarted } else { !status.quorate };
            is_active || may_still_hold
        });
    }
}

fn out_of_sync_key(workload: &str, host: &str) -> String {
    format!("incomplete copy {workload} {host}")
}

const ALARM_KEY_PREFIX: &str = "alarm ";

/// Returns the key of an alarm. For codes that can be active several times with the same subject, the key
/// includes the message.
fn alarm_key(alarm: &AlarmStatus, message: Option<&String>) -> String {
    let AlarmStatus { code, subject, .. } = alarm;
    let can_have_several_instances = matches!(
        code,
        AlarmCode::LinkClosed
            | AlarmCode::PrivilegeMissing
            | AlarmCode::WorkloadNotInstalled
            | AlarmCode::AddressContested
            | AlarmCode::AddressUnreachable
            | AlarmCode::DrillFailed
            | AlarmCode::PlanWaits
            | AlarmCode::RecoveryTargetMissed
    );
    let suffix = match message {
        Some(message) if can_have_several_instances => message.as_str(),
        _ => "",
    };
    let subject_names = [&subject.host, &subject.workload, &subject.device, &subject.probe, &subject.storage]
        .map(|name| name.as_deref().unwrap_or("-"));
    format!("{ALARM_KEY_PREFIX}{} {} {suffix}", code.stored_key(), subject_names.join(" "))
}

/// Whether the alarm reflects an operator's cluster-wide setting. A host learns the current settings only
/// when it joins, so without a quorum it cannot tell when such an alarm began.
fn is_about_operator_setting(code: AlarmCode) -> bool {
    matches!(
        code,
        AlarmCode::FencingDisarmed
            | AlarmCode::HostDrained
            | AlarmCode::HostInMaintenance
            | AlarmCode::WorkloadUnmanaged
            | AlarmCode::UnmanagedOverdue
    )
}
