//! How long incidents took, read off the records as they pass: nothing is measured anew, and nothing is decided by it.
//!
//! **Detection** is the time for which a host had not been heard when it fell out of the view. **Recovery** is the time from
//! when a host was last heard until a workload runs here, and answers its `check` if it has one, that was started after that host was proven dead or cut off, within
//! [`RECOVERY_US`] of the proof: what is started later was started for another reason.

use std::collections::BTreeMap;

use palisade_client::seconds;
use palisade_core::config::Workload;
use palisade_core::record::{self, Event, WorkloadReason, WorkloadState};
use palisade_proto::WorkloadId;

use crate::counters::Counters;

/// Longer than any start takes that a proof has set off.
const RECOVERY_US: u64 = 600_000_000;
/// The alarm about a missed target stands for so long.
const MISSED_US: u64 = 3_600_000_000;

/// The incidents that are not over. Their number is bounded by the configured hosts and workloads.
#[derive(Debug, Default)]
pub(super) struct Incidents {
    /// When each silent host was last heard.
    silent: BTreeMap<String, u64>,
    /// When the host was last heard, and when the last proof came.
    proven: Option<(u64, u64)>,
    /// Workloads that are being started for it, with when their host was last heard.
    starting: BTreeMap<WorkloadId, u64>,
    /// The alarm about the last recovery of a workload, and when it ends.
    missed: BTreeMap<WorkloadId, (String, u64)>,
}

impl Incidents {
    /// Raises an alarm if the recovery took longer than the workload's target.
    pub(super) fn hold_against_target(&mut self, workload: &Workload, took_us: u64, now_us: u64) {
        let (name, took_ms) = (&workload.name, took_us / 1000);
        let Some(target) = workload.target.recovery.filter(|target| took_ms > target.0) else { return };
        let what = format!(
            "workload {name} has missed its target: it was back {} after the loss of its host, and the target is {target}. `palisade why {name}` shows what took the time",
            seconds(took_ms)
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

    /// Takes in one record. Returns the workload whose recovery it ends, and how long that took.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "most kinds of events neither begin nor end a time that the agent measures"
    )]
    pub(super) fn see(
        &mut self,
        event: &Event,
        now_us: u64,
        counters: &Counters,
    ) -> Option<(WorkloadId, u64)> {
        match event {
            Event::View(record::View { view, lost }) => {
                self.silent.retain(|host, _| view.iter().all(|who| who.host != *host));
                for lost in lost {
                    counters.detection.see(lost.silent_ms.saturating_mul(1000));
                    let heard_us = now_us.saturating_sub(lost.silent_ms.saturating_mul(1000));
                    self.silent.insert(lost.who.host.clone(), heard_us);
                }
            }
            Event::Dead(record::Dead { victim, .. }) | Event::Isolated(record::Isolated { victim, .. }) => {
                if let Some(heard_us) = self.silent.remove(&victim.host) {
                    self.proven = Some((heard_us, now_us));
                }
            }
            Event::StartIntended(record::StartIntended { workload, .. }) => {
                let recent =
                    self.proven.filter(|(_, proven_us)| now_us.saturating_sub(*proven_us) < RECOVERY_US);
                if let Some((heard_us, _)) = recent {
                    self.starting.insert(workload.id, heard_us);
                }
            }
            // It recovers with its first answer.
            Event::Workload(record::Workload { reason: Some(WorkloadReason::NotAnswered), .. }) => {}
            Event::Workload(record::Workload { workload, state, .. }) if *state == WorkloadState::Running => {
                let took_us = now_us.saturating_sub(self.starting.remove(&workload.id)?);
                counters.recovery.see(took_us);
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
    use palisade_core::record::{self, HostLife, Lost, NamedWorkload};

    use super::*;

    fn who(host: &str) -> HostLife {
        HostLife { host: host.to_owned(), life: "00".to_owned() }
    }

    fn what() -> NamedWorkload {
        NamedWorkload { id: WorkloadId(1), name: "db".to_owned() }
    }

    fn lost() -> Event {
        Event::View(record::View {
            view: vec![who("a")],
            lost: vec![Lost { who: who("b"), silent_ms: 1020 }],
        })
    }

    fn dead() -> Event {
        Event::Dead(record::Dead {
            victim: who("b"),
            proof: "power_off".to_owned(),
            evidence: String::new(),
            basis: None,
        })
    }

    fn intended() -> Event {
        Event::StartIntended(record::StartIntended { workload: what(), cleared_by: String::new() })
    }

    fn state(state: WorkloadState) -> Event {
        Event::Workload(record::Workload {
            workload: what(),
            state,
            detail: String::new(),
            reason: None,
            migrates: false,
        })
    }

    /// Each record at its time in ms; how many detections and recoveries, and their sums in us.
    fn seen(records: &[(u64, Event)]) -> [(u64, u64); 2] {
        let (mut incidents, counters) = (Incidents::default(), Counters::default());
        for (ms, event) in records {
            incidents.see(event, ms * 1000, &counters);
        }
        [counters.detection.count_and_sum_us(), counters.recovery.count_and_sum_us()]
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
                migrates: false,
            })
        };
        let last = [(5500, running(WorkloadReason::NotAnswered)), (5900, running(WorkloadReason::Answers))];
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
}
