//! Since when things are as a status tells them: alarms, the states of hosts, drains, maintenances, and workloads that run or are down.
//!
//! The engine does not know this, because it begins anew with each process. The agent keeps this memory for as long as the host is up.

use std::collections::BTreeMap;

use palisade_proto::{Duration, Time};
use serde::{Deserialize, Serialize};

use super::{AlarmStatus, Status};
use crate::record::AlarmCode;

/// After a restart, an agent may take so long to find out again what was wrong: it tests each fence device at least every five minutes.
const FOUND_AGAIN: Duration = Duration::secs(360);

/// The memory. It is told each status that is made, and completes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateAges {
    /// By a name of its own. `None`: it began before this host was a member.
    began: BTreeMap<String, Option<Time>>,
    /// Whether this host has had a quorum in this boot. Before, it does not know what the others know.
    was_quorate: bool,
    /// Until when an alarm of the previous process counts as one that still stands.
    #[serde(skip)]
    kept_until: Option<Time>,
}

impl StateAges {
    /// The memory of the previous process.
    #[must_use]
    pub fn resumed(self, now: Time) -> Self {
        Self { kept_until: Some(now.after(FOUND_AGAIN)), ..self }
    }

    /// Notes what began and what ended, and writes the times into `status`. True if the memory has changed.
    pub fn update_status(&mut self, status: &mut Status, now: Time) -> bool {
        let before = self.clone();
        let mut stand = Vec::new();
        for (at, alarm) in status.alarm_codes.iter_mut().enumerate() {
            let name = name_of(alarm, status.alarms.get(at));
            if status.quorate || !is_shared(alarm.code) {
                alarm.active_for_ms = self.note(&name, now, status.quorate);
            }
            stand.push(name);
        }
        // A host without a quorum may have missed the beginning and the end.
        if status.quorate {
            for host in &mut status.hosts {
                let (drained, maintained) =
                    (format!("drained {}", host.name), format!("maintenance {}", host.name));
                let state = format!("state {} {}", host.name, host.state);
                host.state_for_ms = self.note(&state, now, true);
                stand.push(state);
                if host.drained && host.maintenance_remaining_ms.is_none() {
                    host.drained_for_ms = self.note(&drained, now, true);
                    stand.push(drained);
                }
                if host.maintenance_remaining_ms.is_some() {
                    host.maintenance_for_ms = self.note(&maintained, now, true);
                    stand.push(maintained);
                }
            }
            let hosts = &status.hosts;
            for workload in status.workloads.iter_mut().filter(|workload| workload.is_down()) {
                // It went down with the host on which it ran.
                let lost = hosts.iter().filter(|host| workload.awaits_fencing_of.contains(&host.name));
                let ran = lost.filter(|host| host.last_workloads.contains(&workload.name));
                let ago = ran.filter_map(|host| host.heard_ago_ms).min().unwrap_or(0);
                let name = format!("down {}", workload.name);
                workload.down_for_ms = self.note_at(&name, now, Time(now.0.saturating_sub(ago)), ago == 0);
                stand.push(name);
            }
            for workload in &mut status.workloads {
                if let Some(name) =
                    workload.running_host().map(|host| format!("runs {} {host}", workload.name))
                {
                    workload.running_for_ms = self.note(&name, now, true);
                    stand.push(name);
                }
                let Some(copies) = &mut workload.replication else { continue };
                if !copies.has_two_in_sync() {
                    let name = format!("single copy {}", workload.name);
                    copies.no_redundancy_for_ms = self.note(&name, now, true);
                    stand.push(name);
                }
                for copy in copies.replicas.iter_mut().filter(|copy| !copy.is_in_sync) {
                    let name = incomplete_copy(&workload.name, &copy.host);
                    copy.out_of_sync_for_ms = self.note(&name, now, true);
                    stand.push(name);
                }
            }
            self.was_quorate = true;
        }
        stand.sort_unstable();
        let kept = self.kept_until.is_some_and(|until| now < until);
        self.began.retain(|name, _| {
            let is_alarm = name.starts_with(ALARM);
            stand.binary_search(name).is_ok() || if is_alarm { kept } else { !status.quorate }
        });
        *self != before
    }

    /// For how long a copy that is incomplete now has been so. `None`: since before this host was a member.
    #[must_use]
    pub fn out_of_sync_for_ms(&self, workload: &str, host: &str, now: Time) -> Option<u64> {
        let began = self.began.get(&incomplete_copy(workload, host)).copied().unwrap_or(Some(now));
        began.map(|began| now.since(began).0)
    }

    fn note(&mut self, name: &str, now: Time, quorate: bool) -> Option<u64> {
        self.note_at(name, now, now, quorate)
    }

    /// What a new member finds has an unknown beginning.
    fn note_at(&mut self, name: &str, now: Time, began: Time, found: bool) -> Option<u64> {
        let unknown = found && !self.was_quorate;
        let known = self.began.entry(name.to_owned()).or_insert((!unknown).then_some(began));
        known.map(|began| now.since(began).0)
    }
}

fn incomplete_copy(workload: &str, host: &str) -> String {
    format!("incomplete copy {workload} {host}")
}

/// How the names of alarms begin.
const ALARM: &str = "alarm ";

/// Two alarms with one code and one subject differ in their words.
fn name_of(alarm: &AlarmStatus, what: Option<&String>) -> String {
    let AlarmStatus { code, subject: about, .. } = alarm;
    let is_one_of_several = matches!(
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
    let words = what.filter(|_| is_one_of_several).map_or("", String::as_str);
    let about = [&about.host, &about.workload, &about.device, &about.probe, &about.storage];
    let about: Vec<&str> = about.into_iter().map(|name| name.as_deref().unwrap_or("-")).collect();
    format!("{ALARM}{} {} {words}", code.stored_key(), about.join(" "))
}

/// Alarms about orders of operators. A host hears of these orders when it joins.
fn is_shared(code: AlarmCode) -> bool {
    matches!(
        code,
        AlarmCode::FencingDisarmed
            | AlarmCode::HostDrained
            | AlarmCode::HostInMaintenance
            | AlarmCode::WorkloadUnmanaged
            | AlarmCode::UnmanagedOverdue
    )
}
