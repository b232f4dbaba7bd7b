//! How long incidents took, read off the records as they pass: nothing is measured anew, and nothing is decided by it.
//!
//! **Detection** is the time for which a host had not been heard when it fell out of the view. **Recovery** is the time from when a host was
//! last heard until one of its workloads runs here, and answers its `check` if it has one. A workload that has run elsewhere in between, or
//! that an operator has stopped, is started for another reason. So is one that is started more than [`RECOVERY_US`] after the proof.

use std::collections::BTreeMap;

use palisade_client::format_seconds;
use palisade_config::Workload;
use palisade_core::record::{self, Event, WorkloadChangeReason, WorkloadState};
use palisade_core::status::{Status, WorkloadStatus};
use palisade_proto::WorkloadId;

use crate::counters::Counters;

/// Longer than any start takes that a proof has set off.
const RECOVERY_US: u64 = 600_000_000;
/// The alarm about a missed target stands for so long.
const MISSED_US: u64 = 3_600_000_000;

/// The incidents that are not over. Their number is bounded by the configured hosts and workloads.
#[derive(Debug, Default)]
pub(super) struct IncidentTimingTracker {
    /// When each silent host was last heard, and its workloads then.
    silent: BTreeMap<String, (u64, Vec<String>)>,
    /// The workloads of hosts that are proven dead or cut off, by their names.
    lost: BTreeMap<String, Loss>,
    /// Workloads that are being started for it, with when their host was last heard.
    starting: BTreeMap<WorkloadId, u64>,
    /// The alarm about the last recovery of a workload, and when it ends.
    missed: BTreeMap<WorkloadId, (String, u64)>,
}

#[derive(Debug)]
struct Loss {
    host: String,
    heard_us: u64,
    proven_us: u64,
}

impl IncidentTimingTracker {
    /// Forgets the lost workloads that have recovered on another host, or that are no longer wanted.
    pub(super) fn forget_resolved(&mut self, status: &Status) {
        self.lost.retain(|name, loss| {
            let waits = |one: &WorkloadStatus| {
                one.should_run() && one.running_host().is_none_or(|host| host == loss.host)
            };
            status.workload_named(name).is_some_and(waits)
        });
    }

    /// Raises an alarm if the recovery took longer than the workload's target.
    pub(super) fn check_recovery_target(&mut self, workload: &Workload, took_us: u64, now_us: u64) {
        let (name, took_ms) = (&workload.name, took_us / 1000);
        let Some(target) = workload.recovery_target.max_downtime.filter(|target| took_ms > target.0) else {
            return;
        };
        let what = format!(
            "workload {name} has missed its target: it was back {} after the loss of its host, and the target is {target}. `palisade why {name}` shows what took the time",
            format_seconds(took_ms)
        );
        tracing::warn!("{what}");
        self.missed.insert(workload.id, (what, now_us.saturating_add(MISSED_US)));
    }

    /// The alarms about targets that stand.
    pub(super) fn missed_targets(&self, now_us: u64) -> Vec<String> {
        self.missed
            .values()
            .filter(|(_, until_us)| now_us < *until_us)
            .map(|(what, _)| what.clone())
            .collect()
    }

    /// Takes in one record. Returns the workload whose recovery it ends, and how long that took. `last_ran` names the workloads of a host.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "most kinds of events neither begin nor end a time that the agent measures"
    )]
    pub(super) fn observe(
        &mut self,
        event: &Event,
        now_us: u64,
        counters: &Counters,
        last_ran: impl Fn(&str) -> Vec<String>,
    ) -> Option<(WorkloadId, u64)> {
        match event {
            Event::View(record::View { view, lost }) => {
                self.silent.retain(|host, _| view.iter().all(|who| who.host != *host));
                for lost in lost {
                    counters.detection_time.observe(lost.silent_ms.saturating_mul(1000));
                    let heard_us = now_us.saturating_sub(lost.silent_ms.saturating_mul(1000));
                    self.silent
                        .insert(lost.incarnation.host.clone(), (heard_us, last_ran(&lost.incarnation.host)));
                }
            }
            Event::Dead(record::Dead { victim, .. }) | Event::Isolated(record::Isolated { victim, .. }) => {
                let (heard_us, workloads) = self.silent.remove(&victim.host)?;
                let loss = || Loss { host: victim.host.clone(), heard_us, proven_us: now_us };
                self.lost.extend(workloads.into_iter().map(|name| (name, loss())));
            }
            Event::Desired(record::Desired { stopped, .. }) => {
                self.lost.retain(|name, _| stopped.iter().all(|workload| workload.name != *name));
            }
            Event::StartIntended(record::StartIntended { workload, .. }) => {
                let loss = self.lost.get(&workload.name)?;
                if now_us.saturating_sub(loss.proven_us) < RECOVERY_US {
                    self.starting.insert(workload.id, loss.heard_us);
                }
            }
            // It recovers with its first answer.
            Event::Workload(record::Workload {
                reason: Some(WorkloadChangeReason::ChecksPending), ..
            }) => {}
            Event::Workload(record::Workload { workload, state, .. }) if *state == WorkloadState::Running => {
                self.lost.remove(&workload.name);
                let took_us = now_us.saturating_sub(self.starting.remove(&workload.id)?);
                counters.recovery_time.observe(took_us);
                return Some((workload.id, took_us));
            }
            Event::Workload(record::Workload { workload, state, .. })
                if *state != WorkloadState::Starting =>
            {
                self.starting.remove(&workload.id);
            }
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::record::{self, LostHost, NamedIncarnation, NamedWorkload};

    use super::*;

    fn who(host: &str) -> NamedIncarnation {
        NamedIncarnation { host: host.to_owned(), life: "00".to_owned() }
    }

    fn what() -> NamedWorkload {
        NamedWorkload { id: WorkloadId(1), name: "db".to_owned() }
    }

    fn lost() -> Event {
        Event::View(record::View {
            view: vec![who("a")],
            lost: vec![LostHost { incarnation: who("b"), silent_ms: 1020 }],
        })
    }

    fn dead() -> Event {
        Event::Dead(record::Dead {
            victim: who("b"),
            proof_kind: "power_off".to_owned(),
            evidence: String::new(),
            basis: None,
        })
    }

    fn intended() -> Event {
        Event::StartIntended(record::StartIntended { workload: what(), safety_evidence: String::new() })
    }

    fn state(state: WorkloadState) -> Event {
        Event::Workload(record::Workload {
            workload: what(),
            state,
            detail: String::new(),
            reason: None,
            is_live_migration: false,
            last_healthy_ago_ms: None,
        })
    }

    /// Each record at its time in ms; how many detections and recoveries, and their sums in us.
    fn seen(records: &[(u64, Event)]) -> [(u64, u64); 2] {
        let (mut incidents, counters) = (IncidentTimingTracker::default(), Counters::default());
        for (ms, event) in records {
            incidents.observe(event, ms * 1000, &counters, |_| vec![what().name]);
        }
        [counters.detection_time.count_and_sum_us(), counters.recovery_time.count_and_sum_us()]
    }

    #[test]
    fn from_the_last_sign_of_life_to_the_workload_that_runs() {
        let records = [
            (5000, lost()),
            (5400, dead()),
            (5410, intended()),
            (5420, state(WorkloadState::Starting)),
            (5500, state(WorkloadState::Running)),
        ];
        assert_eq!(seen(&records), [(1, 1_020_000), (1, 1_520_000)]);
        // With a check, its first answer counts.
        let running = |reason| {
            Event::Workload(record::Workload {
                workload: what(),
                state: WorkloadState::Running,
                detail: String::new(),
                reason: Some(reason),
                is_live_migration: false,
                last_healthy_ago_ms: None,
            })
        };
        let last = [
            (5500, running(WorkloadChangeReason::ChecksPending)),
            (5900, running(WorkloadChangeReason::ChecksPass)),
        ];
        let records = [&records[..4], &last].concat();
        assert_eq!(seen(&records)[1], (1, 1_920_000));
    }

    #[test]
    fn a_start_for_another_reason_is_no_recovery() {
        // Nobody was lost, nobody was proven dead, long after the proof, or it did not come to run.
        assert_eq!(seen(&[(1, intended()), (2, state(WorkloadState::Running))])[1], (0, 0));
        assert_eq!(
            seen(&[(5000, lost()), (5001, intended()), (5002, state(WorkloadState::Running))])[1],
            (0, 0)
        );
        let late = 5400 + RECOVERY_US / 1000;
        assert_eq!(
            seen(&[
                (5000, lost()),
                (5400, dead()),
                (late, intended()),
                (late + 1, state(WorkloadState::Running))
            ])[1],
            (0, 0)
        );
        let failed =
            [(5000, lost()), (5400, dead()), (5401, intended()), (5402, state(WorkloadState::Failed))];
        assert_eq!(seen(&[&failed[..], &[(9000, state(WorkloadState::Running))]].concat())[1], (0, 0));
        // It has recovered before, or an operator has stopped it.
        let stopped =
            Event::Desired(record::Desired { version: 1, stopped: vec![what()], ordered_by: String::new() });
        let planned = [(20_000, intended()), (20_001, state(WorkloadState::Running))];
        assert_eq!(
            seen(&[&failed[..3], &[(5500, state(WorkloadState::Running))], &planned].concat())[1],
            (1, 1_520_000)
        );
        assert_eq!(seen(&[&failed[..2], &[(5401, stopped)], &planned].concat())[1], (0, 0));
        // A host that came back before it was proven dead.
        let back = Event::View(record::View { view: vec![who("a"), who("b")], lost: Vec::new() });
        assert_eq!(
            seen(&[
                (5000, lost()),
                (5100, back),
                (9000, dead()),
                (9001, intended()),
                (9002, state(WorkloadState::Running))
            ])[1],
            (0, 0)
        );
    }

    #[test]
    fn only_a_workload_of_the_lost_host_that_has_not_run_since_recovers() {
        for (last_ran, runs_on, recovers) in
            [("db", None, true), ("db", Some("b"), true), ("db", Some("c"), false), ("web", None, false)]
        {
            let (mut incidents, counters) = (IncidentTimingTracker::default(), Counters::default());
            let see = |incidents: &mut IncidentTimingTracker, event| {
                incidents.observe(&event, 9_000_000, &counters, |_| vec![last_ran.to_owned()])
            };
            see(&mut incidents, lost());
            see(&mut incidents, dead());
            let on = runs_on.into_iter().map(str::to_owned).collect();
            let db = WorkloadStatus {
                name: what().name,
                desired: "running".into(),
                busy_hosts: on,
                ..WorkloadStatus::default()
            };
            incidents.forget_resolved(&Status { workloads: vec![db], ..Status::default() });
            see(&mut incidents, intended());
            assert_eq!(
                see(&mut incidents, state(WorkloadState::Running)).is_some(),
                recovers,
                "{last_ran} {runs_on:?}"
            );
        }
    }
}
