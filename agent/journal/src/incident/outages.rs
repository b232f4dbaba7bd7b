//! When each workload was down, by the records of all hosts.
//!
//! An outage begins and ends only with a record that says so. Where a journal is missing, the outages on its host are missing too.

use std::collections::{BTreeMap, BTreeSet};

use palisade_core::record::{
    Alarm, AlarmCleared, AlarmCode, Dead, Event, Isolated, Workload, WorkloadChangeReason, WorkloadState,
};
use serde::Serialize;

use super::TimedRecord;

/// A time in which a workload did not serve. Times are in ms since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct WorkloadOutage {
    /// Its beginning.
    pub from_ms: i64,
    /// Its end. `None`: no record tells of one.
    pub until_ms: Option<i64>,
    /// Whether an operator has wanted it.
    pub planned: bool,
    /// Its cause, in a few words.
    #[serde(rename = "why")]
    pub reason: String,
}

/// The past of one workload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutageHistory {
    /// When it is first known to have run. `None`: it never has.
    pub first_run_ms: Option<i64>,
    /// Oldest first.
    pub outages: Vec<WorkloadOutage>,
}

/// The past of each workload that a record is about, by its name.
#[must_use]
pub fn by_workload(moments: &[TimedRecord]) -> BTreeMap<String, OutageHistory> {
    let mut cluster = Cluster::default();
    for moment in moments {
        cluster.first_ms.entry(moment.writer()).or_insert(moment.time_ms);
    }
    for (moment, event) in moments.iter().filter_map(|moment| Some((moment, moment.event.as_ref()?))) {
        cluster.take_host(moment, event);
        cluster.take_workload(moment, event);
    }
    cluster.workloads.into_iter().map(|(name, one)| (name.to_owned(), one.past)).collect()
}

#[derive(Default)]
struct Cluster<'a> {
    workloads: BTreeMap<&'a str, Followed<'a>>,
    /// When the journal of each host begins.
    first_ms: BTreeMap<&'a str, i64>,
    /// The last contact with each life that is lost.
    lost_ms: BTreeMap<&'a str, i64>,
    /// The hosts on which a drill causes a fault.
    drilled: BTreeSet<&'a str>,
    /// The newest version of what operators want.
    desired: u64,
}

#[derive(Default)]
struct Followed<'a> {
    past: OutageHistory,
    /// The host that runs it, and the life of that host.
    on: Option<(&'a str, &'a str)>,
    migrates: bool,
    /// Since when it has run without an outage.
    up_ms: i64,
    is_stopped: bool,
}

impl Followed<'_> {
    fn open(&mut self) -> Option<&mut WorkloadOutage> {
        self.past.outages.last_mut().filter(|outage| outage.until_ms.is_none())
    }

    fn up(&mut self, ms: i64) {
        self.past.first_run_ms.get_or_insert(ms);
        if let Some(outage) = self.open() {
            outage.until_ms = Some(ms.max(outage.from_ms));
            self.up_ms = ms;
        }
    }

    /// An outage that goes on keeps its cause.
    fn down(&mut self, ms: i64, planned: bool, why: String) {
        if let Some(since_ms) = self.past.first_run_ms.filter(|_| self.open().is_none()) {
            let from_ms = ms.max(self.up_ms).max(since_ms);
            self.past.outages.push(WorkloadOutage { from_ms, until_ms: None, planned, reason: why });
        }
    }

    /// A planned outage that goes wrong counts from then on. One that an operator prolongs by a stop no longer does.
    fn turn(&mut self, ms: i64, planned: bool, why: String) {
        if self.open().is_some_and(|outage| outage.planned != planned) {
            self.up(ms);
        }
        self.down(ms, planned, why);
    }
}

impl<'a> Cluster<'a> {
    fn take_host(&mut self, moment: &'a TimedRecord, event: &'a Event) {
        if let Event::View(view) = event {
            for lost in &view.lost {
                self.lost_ms
                    .entry(&lost.incarnation.life)
                    .or_insert(moment.time_ms.saturating_sub_unsigned(lost.silent_ms));
            }
            // Each member records the loss, and some of them after another view.
            for who in view.view.iter().filter(|who| who.host != moment.writer()) {
                self.lost_ms.remove(who.life.as_str());
            }
        } else if let Event::Job(job) = event
            && let Some(host) = &job.fault_host
        {
            _ = if job.report.is_some() {
                self.drilled.remove(host.as_str())
            } else {
                self.drilled.insert(host)
            };
        } else if let Event::Dead(Dead { victim, .. }) | Event::Isolated(Isolated { victim, .. }) = event {
            let (host, is_drill) = (&victim.host, self.drilled.contains(victim.host.as_str()));
            let ms = self.lost_ms.get(victim.life.as_str()).copied().unwrap_or(moment.time_ms);
            for one in
                self.workloads.values_mut().filter(|one| one.on.is_some_and(|(_, life)| life == victim.life))
            {
                one.down(
                    ms,
                    is_drill,
                    if is_drill {
                        format!("a drill of host {host}")
                    } else {
                        format!("host {host} was lost")
                    },
                );
                one.on = None;
            }
        } else if matches!(event, Event::Started(started) if !started.resumed) {
            // No host was left to record the loss. The outage began before this boot, at a time that nothing tells.
            let (host, boot_ms) =
                (moment.writer(), moment.time_ms.saturating_sub_unsigned(moment.line.boot_ms));
            for one in self.workloads.values_mut() {
                let Some((_, life)) = one.on.take_if(|(on, _)| *on == host) else { continue };
                match self.lost_ms.get(life) {
                    Some(ms) => one.down(*ms, false, format!("host {host} was lost")),
                    None => one.down(
                        boot_ms,
                        false,
                        format!("host {host} went down at an unknown time before this"),
                    ),
                }
            }
        }
    }

    fn take_workload(&mut self, moment: &'a TimedRecord, event: &'a Event) {
        let ms = moment.time_ms;
        if let Event::Workload(record) = event {
            self.workloads.entry(&record.workload.name).or_default().take(moment, record);
        } else if let Event::Placed(placed) = event
            && self.first_ms.get(placed.host.host.as_str()).is_none_or(|first_ms| *first_ms > ms)
        {
            // Only the missing journal has the start.
            let one = self.workloads.entry(&placed.workload.name).or_default();
            one.on = Some((&placed.host.host, &placed.host.life));
            one.up(ms);
        } else if let Event::Desired(desired) = event
            && desired.version > self.desired
        {
            self.desired = desired.version;
            let stopped: BTreeSet<&str> = desired.stopped.iter().map(|one| one.name.as_str()).collect();
            for (name, one) in &mut self.workloads {
                one.is_stopped = stopped.contains(name);
                if one.is_stopped && one.open().is_some() {
                    one.turn(ms, true, WorkloadChangeReason::Stopped.to_string());
                }
            }
        } else if let Event::Alarm(Alarm { code: Some(code), subject: about, message: what }) = event
            && let Some(one) = about.workload.as_deref().and_then(|name| self.workloads.get_mut(name))
            && matches!(code, AlarmCode::CheckFailed | AlarmCode::GuestPaused | AlarmCode::RunsNowhere)
            && !one.is_stopped
        {
            match one.on.and_then(|(host, life)| Some((host, self.lost_ms.get(life)?))) {
                Some((host, lost_ms)) => one.turn(*lost_ms, false, format!("host {host} was lost")),
                None => one.turn(ms, false, what.clone()),
            }
        } else if let Event::AlarmCleared(AlarmCleared {
            code: Some(AlarmCode::CheckFailed | AlarmCode::GuestPaused),
            subject: about,
            ..
        }) = event
            && let Some(one) = about.workload.as_deref().and_then(|name| self.workloads.get_mut(name))
            && one.on.is_some_and(|(host, _)| host == moment.writer())
        {
            one.up(ms);
        }
    }
}

impl<'a> Followed<'a> {
    fn take(
        &mut self,
        moment: &'a TimedRecord,
        Workload { state, reason, is_live_migration: migrates, last_healthy_ago_ms: well_before_ms, .. }: &Workload,
    ) {
        use WorkloadChangeReason::{
            ChecksPending, Evacuated, GuestShutDown, HostLeaves, KilledByDrill, MigrationFailedStopping,
            Moved, Stopped,
        };
        let (ms, host) = (moment.time_ms, moment.writer());
        let is_here = self.on.is_some_and(|(on, _)| on == host);
        let why = || {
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
                (self.on, self.migrates) = (Some((host, moment.line.incarnation.as_str())), false);
                if *reason != Some(ChecksPending) {
                    self.up(ms);
                }
            }
            WorkloadState::Stopping if is_here && *migrates => self.migrates = true,
            // The guest has arrived on the other host.
            WorkloadState::Stopped if self.migrates => {}
            WorkloadState::Stopping | WorkloadState::Stopped if is_here => {
                self.down(ms, planned, why());
                (self.on, self.migrates) = (None, false);
            }
            WorkloadState::Failed if is_here || self.on.is_none() => {
                let ms = ms.saturating_sub_unsigned(well_before_ms.unwrap_or(0));
                self.turn(ms, planned, if planned { why() } else { format!("it failed on {host}") });
                self.on = None;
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

    /// Each record is its second, its host, and its event. Each outage is its seconds, and whether it is planned.
    fn outages(records: &[(i64, &str, Value)]) -> Vec<(i64, Option<i64>, bool)> {
        let moment = |(second, host, event): &(i64, &str, Value)| {
            let (host, event) = ((*host).to_owned(), event.clone());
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
        let past = by_workload(&records.iter().map(moment).collect::<Vec<_>>()).remove("db").unwrap();
        past.outages
            .iter()
            .map(|one| (one.from_ms / 1000, one.until_ms.map(|ms| ms / 1000), one.planned))
            .collect()
    }

    #[test]
    fn an_outage_lasts_from_the_last_contact_to_the_first_answer() {
        let (db, b) = (json!({ "name": "db", "id": 1 }), json!({ "host": "b", "life": "b" }));
        let is = |state: &str, reason: Value| json!({ "kind": "workload", "workload": db, "state": state, "detail": "", "reason": reason });
        let (runs, code) = (is("running", Value::Null), |code: &str| json!({ "code": code }));
        let moved = is("stopping", json!({ "code": "moved", "by": "anna" }));
        let mut migrates = moved.clone();
        migrates["migrates"] = true.into();
        let lost = json!({ "kind": "view", "view": [], "lost": [{ "who": b, "silent_ms": 1000 }] });
        let dead = json!({ "kind": "dead", "victim": b, "proof": "power_off", "evidence": "" });
        let boots = json!({ "kind": "started", "me": b, "resumed": false });
        let stopped = json!({ "kind": "desired", "version": 1, "stopped": [db], "by": "a" });
        let placed =
            json!({ "kind": "placed", "workload": db, "on": { "host": "c", "life": "c" }, "because": "" });
        let failed = is("failed", json!({ "code": "failed", "count": 1 }));
        let mut found_late = failed.clone();
        found_late["well_before_ms"] = 4000.into();
        let (silent, answers) = (is("running", code("not_answered")), is("running", code("answers")));
        for (records, expected) in [
            (
                vec![(11, "a", &lost), (13, "a", &dead), (14, "a", &silent), (19, "a", &answers)],
                vec![(10, Some(19), false)],
            ),
            (vec![(11, "a", &lost)], vec![]),
            (vec![(10, "b", &found_late), (11, "b", &runs)], vec![(6, Some(11), false)]),
            (vec![(10, "b", &moved), (12, "a", &runs), (20, "a", &dead)], vec![(10, Some(12), true)]),
            (vec![(10, "b", &migrates), (11, "b", &is("stopped", Value::Null)), (12, "a", &runs)], vec![]),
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
