//! Computes when each workload was down, from the records of all hosts.
//!
//! An outage begins and ends only with a record that shows it. If a host's journal is missing, the outages on
//! that host are missing too.

use std::collections::{BTreeMap, BTreeSet};

use palisade_core::record::{
    Alarm, AlarmCode, Dead, Desired, Event, Isolated, NamedIncarnation, Placed, Workload,
    WorkloadChangeReason, WorkloadState,
};
use serde::Serialize;

use super::TimedRecord;

/// A period in which a workload did not serve its clients. Times are in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct WorkloadOutage {
    /// When the outage began.
    pub from_ms: i64,
    /// When the outage ended, or `None` if no record shows an end.
    pub until_ms: Option<i64>,
    /// Whether an operator caused the outage on purpose.
    pub planned: bool,
    /// The cause, in a few words.
    #[serde(rename = "why")]
    pub reason: String,
}

/// The outages of one workload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutageHistory {
    /// When the workload is first known to have run, or `None` if it never has.
    pub first_run_ms: Option<i64>,
    /// The outages, oldest first.
    pub outages: Vec<WorkloadOutage>,
}

/// Returns the outage history of each workload that occurs in `records`, by name.
#[must_use]
pub fn by_workload(records: &[TimedRecord]) -> BTreeMap<String, OutageHistory> {
    let mut cluster = ClusterTracker::default();
    for record in records {
        cluster.journal_start_ms.entry(record.writer()).or_insert(record.time_ms);
    }
    for record in records {
        if let Some(event) = &record.event {
            cluster.apply_host_event(record, event);
            cluster.apply_workload_event(record, event);
        }
    }
    cluster.workloads.into_iter().map(|(name, workload)| (name.to_owned(), workload.history)).collect()
}

#[derive(Default)]
struct ClusterTracker<'a> {
    workloads: BTreeMap<&'a str, WorkloadTracker<'a>>,
    /// The time of the first record of each host.
    journal_start_ms: BTreeMap<&'a str, i64>,
    /// The time of the last contact with each unreachable incarnation (one cluster membership of a host).
    last_contact_ms: BTreeMap<&'a str, i64>,
    /// The hosts on which a failover drill is injecting a fault.
    drill_targets: BTreeSet<&'a str>,
    /// The newest version of the operators' list of stopped workloads.
    desired_version: u64,
}

#[derive(Default)]
struct WorkloadTracker<'a> {
    history: OutageHistory,
    location: Option<Location<'a>>,
    is_migrating: bool,
    /// When the last outage ended.
    up_since_ms: i64,
    is_stopped_by_operator: bool,
}

/// The host that runs a workload.
#[derive(Clone, Copy)]
struct Location<'a> {
    host: &'a str,
    incarnation: &'a str,
}

impl WorkloadTracker<'_> {
    fn open_outage(&mut self) -> Option<&mut WorkloadOutage> {
        self.history.outages.last_mut().filter(|outage| outage.until_ms.is_none())
    }

    fn mark_up(&mut self, time_ms: i64) {
        self.history.first_run_ms.get_or_insert(time_ms);
        if let Some(outage) = self.open_outage() {
            outage.until_ms = Some(time_ms.max(outage.from_ms));
            self.up_since_ms = time_ms;
        }
    }

    /// Begins an outage, unless the workload has never run. An outage that is already open keeps its reason.
    fn mark_down(&mut self, time_ms: i64, planned: bool, reason: String) {
        if self.open_outage().is_some() {
            return;
        }
        let Some(first_run_ms) = self.history.first_run_ms else { return };
        let from_ms = time_ms.max(self.up_since_ms).max(first_run_ms);
        self.history.outages.push(WorkloadOutage { from_ms, until_ms: None, planned, reason });
    }

    /// Like [`Self::mark_down`], but splits an open outage that changes between planned and unplanned. This
    /// happens when planned work goes wrong, or when an operator stops a failed workload.
    fn switch_outage(&mut self, time_ms: i64, planned: bool, reason: String) {
        if self.open_outage().is_some_and(|outage| outage.planned != planned) {
            self.mark_up(time_ms);
        }
        self.mark_down(time_ms, planned, reason);
    }
}

impl<'a> ClusterTracker<'a> {
    fn apply_host_event(&mut self, record: &'a TimedRecord, event: &'a Event) {
        if let Event::View(view) = event {
            for lost in &view.lost {
                self.last_contact_ms
                    .entry(&lost.incarnation.life)
                    .or_insert(record.time_ms.saturating_sub_unsigned(lost.silent_ms));
            }
            // A view lists the hosts that its writer can reach, and always includes the writer. Only the
            // other entries show that a host is reachable again.
            for member in view.view.iter().filter(|member| member.host != record.writer()) {
                self.last_contact_ms.remove(member.life.as_str());
            }
        } else if let Event::Job(job) = event
            && let Some(host) = &job.fault_host
        {
            if job.report.is_some() {
                self.drill_targets.remove(host.as_str());
            } else {
                self.drill_targets.insert(host);
            }
        } else if let Event::Dead(Dead { victim, .. }) | Event::Isolated(Isolated { victim, .. }) = event {
            self.apply_fence(record, victim);
        } else if matches!(event, Event::Started(started) if !started.resumed) {
            self.apply_boot(record);
        }
    }

    /// Begins an outage for each workload on a host that is proven dead or isolated.
    fn apply_fence(&mut self, record: &TimedRecord, victim: &NamedIncarnation) {
        let host = &victim.host;
        let is_drill = self.drill_targets.contains(host.as_str());
        let reason =
            if is_drill { format!("a drill of host {host}") } else { format!("host {host} was lost") };
        let from_ms = self.last_contact_ms.get(victim.life.as_str()).copied().unwrap_or(record.time_ms);
        for workload in self.workloads.values_mut() {
            if workload.location.is_some_and(|location| location.incarnation == victim.life) {
                workload.mark_down(from_ms, is_drill, reason.clone());
                workload.location = None;
            }
        }
    }

    /// Begins an outage for each workload that still appears to run on a host which has just booted. No other
    /// host has proven that host dead, so the start of the outage may be unknown.
    fn apply_boot(&mut self, record: &TimedRecord) {
        let host = record.writer();
        let boot_ms = record.time_ms.saturating_sub_unsigned(record.line.boot_ms);
        for workload in self.workloads.values_mut() {
            let Some(location) = workload.location.take_if(|location| location.host == host) else {
                continue;
            };
            match self.last_contact_ms.get(location.incarnation) {
                Some(contact_ms) => workload.mark_down(*contact_ms, false, format!("host {host} was lost")),
                None => workload.mark_down(
                    boot_ms,
                    false,
                    format!("host {host} went down at an unknown time before this"),
                ),
            }
        }
    }

    fn apply_workload_event(&mut self, record: &'a TimedRecord, event: &'a Event) {
        if let Event::Workload(change) = event {
            self.workloads.entry(&change.workload.name).or_default().apply_state_change(record, change);
        } else if let Event::Placed(placed) = event {
            self.apply_placement(record.time_ms, placed);
        } else if let Event::Desired(desired) = event {
            self.apply_desired_state(record.time_ms, desired);
        } else if let Event::Alarm(alarm) = event {
            self.apply_alarm(record.time_ms, alarm);
        } else if let Event::AlarmCleared(cleared) = event
            && matches!(cleared.code, Some(AlarmCode::CheckFailed | AlarmCode::GuestPaused))
            && let Some(workload) =
                cleared.subject.workload.as_deref().and_then(|name| self.workloads.get_mut(name))
            && workload.location.is_some_and(|location| location.host == record.writer())
        {
            workload.mark_up(record.time_ms);
        }
    }

    /// Treats a placement as the start of the workload, if the new host's journal does not cover that time.
    fn apply_placement(&mut self, time_ms: i64, placed: &'a Placed) {
        let has_journal =
            self.journal_start_ms.get(placed.host.host.as_str()).is_some_and(|start_ms| *start_ms <= time_ms);
        if has_journal {
            return;
        }
        let workload = self.workloads.entry(&placed.workload.name).or_default();
        workload.location = Some(Location { host: &placed.host.host, incarnation: &placed.host.life });
        workload.mark_up(time_ms);
    }

    fn apply_desired_state(&mut self, time_ms: i64, desired: &Desired) {
        if desired.version <= self.desired_version {
            return;
        }
        self.desired_version = desired.version;
        let stopped: BTreeSet<&str> = desired.stopped.iter().map(|workload| workload.name.as_str()).collect();
        for (name, workload) in &mut self.workloads {
            workload.is_stopped_by_operator = stopped.contains(name);
            if workload.is_stopped_by_operator && workload.open_outage().is_some() {
                workload.switch_outage(time_ms, true, WorkloadChangeReason::Stopped.to_string());
            }
        }
    }

    fn apply_alarm(&mut self, time_ms: i64, alarm: &Alarm) {
        let Some(workload) = alarm.subject.workload.as_deref().and_then(|name| self.workloads.get_mut(name))
        else {
            return;
        };
        let means_down = matches!(
            alarm.code,
            Some(AlarmCode::CheckFailed | AlarmCode::GuestPaused | AlarmCode::RunsNowhere)
        );
        if !means_down || workload.is_stopped_by_operator {
            return;
        }
        if let Some(Location { host, incarnation }) = workload.location
            && let Some(contact_ms) = self.last_contact_ms.get(incarnation)
        {
            workload.switch_outage(*contact_ms, false, format!("host {host} was lost"));
        } else {
            workload.switch_outage(time_ms, false, alarm.message.clone());
        }
    }
}

impl<'a> WorkloadTracker<'a> {
    fn apply_state_change(&mut self, record: &'a TimedRecord, change: &Workload) {
        use WorkloadChangeReason::{
            ChecksPending, Evacuated, GuestShutDown, HostLeaves, KilledByDrill, MigrationFailedStopping,
            Moved, Stopped,
        };
        let Workload { state, reason, is_live_migration, last_healthy_ago_ms, .. } = change;
        let time_ms = record.time_ms;
        let host = record.writer();
        let is_here = self.location.is_some_and(|location| location.host == host);
        let describe_reason = || {
            reason
                .as_ref()
                .map_or_else(|| format!("it was stopped on {host}"), |reason| reason.describe(host))
        };
        let planned = matches!(
            reason,
            Some(
                Stopped
                    | Moved { .. }
                    | HostLeaves
                    | Evacuated { drained: true, .. }
                    | MigrationFailedStopping
                    | KilledByDrill { .. }
                    | GuestShutDown
            )
        );
        match state {
            WorkloadState::Running => {
                self.location = Some(Location { host, incarnation: &record.line.incarnation });
                self.is_migrating = false;
                if *reason != Some(ChecksPending) {
                    self.mark_up(time_ms);
                }
            }
            WorkloadState::Stopping if is_here && *is_live_migration => self.is_migrating = true,
            // The guest has arrived on the other host.
            WorkloadState::Stopped if self.is_migrating => {}
            WorkloadState::Stopping | WorkloadState::Stopped if is_here => {
                self.mark_down(time_ms, planned, describe_reason());
                self.location = None;
                self.is_migrating = false;
            }
            WorkloadState::Failed if is_here || self.location.is_none() => {
                let time_ms = time_ms.saturating_sub_unsigned(last_healthy_ago_ms.unwrap_or(0));
                self.switch_outage(
                    time_ms,
                    planned,
                    if planned { describe_reason() } else { format!("it failed on {host}") },
                );
                self.location = None;
            }
            WorkloadState::Starting
            | WorkloadState::Stopping
            | WorkloadState::Stopped
            | WorkloadState::Failed => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::JournalLine;

    /// Takes records as (second, writer, event). Returns the outages of `db` as (start second, end second,
    /// planned).
    fn outages(records: &[(i64, &str, Value)]) -> Vec<(i64, Option<i64>, bool)> {
        let to_record = |(second, host, event): &(i64, &str, Value)| {
            let host = (*host).to_owned();
            let event = event.clone();
            let entry = JournalLine {
                number: 1,
                time: String::new(),
                boot_ms: 5000,
                incarnation: host.clone(),
                host,
                event,
            };
            TimedRecord {
                time_ms: second * 1000,
                event: Some(super::super::parse_event(&entry).expect("a known record")),
                line: entry,
            }
        };
        let history = by_workload(&records.iter().map(to_record).collect::<Vec<_>>()).remove("db").unwrap();
        history
            .outages
            .iter()
            .map(|outage| (outage.from_ms / 1000, outage.until_ms.map(|ms| ms / 1000), outage.planned))
            .collect()
    }

    #[test]
    fn outages_get_the_right_start_end_and_planned_flag() {
        let db = json!({ "name": "db", "id": 1 });
        let b = json!({ "host": "b", "life": "b" });
        let db_event = |state: &str, reason: Value| json!({ "kind": "workload", "workload": db, "state": state, "detail": "", "reason": reason });
        let runs = db_event("running", Value::Null);
        let code = |code: &str| json!({ "code": code });
        let moved = db_event("stopping", json!({ "code": "moved", "by": "anna" }));
        let mut migrates = moved.clone();
        migrates["migrates"] = true.into();
        let lost = json!({ "kind": "view", "view": [], "lost": [{ "who": b, "silent_ms": 1000 }] });
        let dead = json!({ "kind": "dead", "victim": b, "proof": "power_off", "evidence": "" });
        let boots = json!({ "kind": "started", "me": b, "resumed": false });
        let stopped = json!({ "kind": "desired", "version": 1, "stopped": [db], "by": "a" });
        let placed =
            json!({ "kind": "placed", "workload": db, "on": { "host": "c", "life": "c" }, "because": "" });
        let failed = db_event("failed", json!({ "code": "failed", "count": 1 }));
        let mut found_late = failed.clone();
        found_late["well_before_ms"] = 4000.into();
        let silent = db_event("running", code("not_answered"));
        let answers = db_event("running", code("answers"));
        for (records, expected) in [
            (
                vec![(11, "a", &lost), (13, "a", &dead), (14, "a", &silent), (19, "a", &answers)],
                vec![(10, Some(19), false)],
            ),
            (vec![(11, "a", &lost)], vec![]),
            (vec![(10, "b", &found_late), (11, "b", &runs)], vec![(6, Some(11), false)]),
            (vec![(10, "b", &moved), (12, "a", &runs), (20, "a", &dead)], vec![(10, Some(12), true)]),
            (
                vec![(10, "b", &migrates), (11, "b", &db_event("stopped", Value::Null)), (12, "a", &runs)],
                vec![],
            ),
            (
                vec![(10, "b", &moved), (12, "a", &failed), (15, "b", &runs)],
                vec![(10, Some(12), true), (12, Some(15), false)],
            ),
            (vec![(10, "b", &failed), (30, "a", &stopped)], vec![(10, Some(30), false), (30, None, true)]),
            (vec![(100, "b", &boots), (110, "b", &runs)], vec![(95, Some(110), false)]),
            (vec![(10, "b", &moved), (11, "b", &placed)], vec![(10, Some(11), true)]),
        ] {
            let all = [(1, "b", &runs)]
                .into_iter()
                .chain(records)
                .map(|(second, host, event)| (second, host, event.clone()));
            let all: Vec<_> = all.collect();
            assert_eq!(outages(&all), expected, "{all:?}");
        }
    }
}
