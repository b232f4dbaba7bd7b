//! Measures how long failovers take, for the metrics and for the alarm about a missed recovery target.
//!
//! The times are derived from the events that the agent records anyway, and no decision depends on them. Two
//! durations are measured, both starting at the last heartbeat of the failed host. *Detection* ends when that
//! host is no longer counted as reachable. *Recovery* ends when one of its workloads runs on this host, and
//! passes its health check if it has one.
//!
//! A start does not count as a recovery if the workload has run elsewhere in the meantime, if an operator has
//! stopped it, or if the host was proven dead more than [`MAX_RECOVERY_DELAY_US`] earlier.

use std::collections::BTreeMap;

use palisade_client::format_seconds;
use palisade_config::Workload;
use palisade_core::record::{self, Event, WorkloadChangeReason, WorkloadState};
use palisade_core::status::{Status, WorkloadStatus};
use palisade_proto::WorkloadId;

use crate::counters::Counters;

/// The longest delay between the proof that a host is dead and a workload start that still counts as a
/// recovery.
const MAX_RECOVERY_DELAY_US: u64 = 600_000_000;
/// How long the alarm about a missed recovery target stays active.
const MISSED_TARGET_ALARM_US: u64 = 3_600_000_000;

/// Tracks the failovers in progress. The size of each map is bounded by the number of configured hosts or
/// workloads.
#[derive(Debug, Default)]
pub(super) struct IncidentTimingTracker {
    /// The hosts that have become unreachable, but are not yet proven dead, by name.
    silent_hosts: BTreeMap<String, SilentHost>,
    /// The workloads whose host is proven dead, or has been cut off from its network and storage, by name.
    lost_workloads: BTreeMap<String, HostLoss>,
    /// The lost workloads that are starting on this host, each with the time of its former host's last
    /// heartbeat.
    starting_workloads: BTreeMap<WorkloadId, u64>,
    missed_target_alarms: BTreeMap<WorkloadId, MissedTargetAlarm>,
}

#[derive(Debug)]
struct SilentHost {
    last_heard_us: u64,
    /// The workloads that the host was running.
    workloads: Vec<String>,
}

/// The loss of the host that was running a workload.
#[derive(Debug)]
struct HostLoss {
    host: String,
    last_heard_us: u64,
    proven_dead_us: u64,
}

#[derive(Debug)]
struct MissedTargetAlarm {
    message: String,
    expires_us: u64,
}

/// A completed failover of a workload to this host.
#[derive(Debug)]
pub(super) struct Recovery {
    pub(super) workload: WorkloadId,
    pub(super) duration_us: u64,
}

impl IncidentTimingTracker {
    /// Forgets the lost workloads that have recovered on another host, or that should no longer run.
    pub(super) fn forget_resolved(&mut self, status: &Status) {
        self.lost_workloads.retain(|name, loss| {
            let awaits_recovery = |workload: &WorkloadStatus| {
                workload.should_run() && workload.running_host().is_none_or(|host| host == loss.host)
            };
            status.workload_named(name).is_some_and(awaits_recovery)
        });
    }

    /// Raises an alarm if the recovery took longer than the workload's target.
    pub(super) fn check_recovery_target(&mut self, workload: &Workload, duration_us: u64, now_us: u64) {
        let name = &workload.name;
        let duration_ms = duration_us / 1000;
        let Some(target) = workload.recovery_target.max_downtime else { return };
        if duration_ms <= target.0 {
            return;
        }
        let message = format!(
            "workload {name} missed its recovery target: it was back {} after its host failed, but the target is {target}. Run `palisade why {name}` to see what took so long",
            format_seconds(duration_ms)
        );
        tracing::warn!("{message}");
        self.missed_target_alarms.insert(
            workload.id,
            MissedTargetAlarm { message, expires_us: now_us.saturating_add(MISSED_TARGET_ALARM_US) },
        );
    }

    /// Returns the messages of the active alarms about missed recovery targets.
    pub(super) fn missed_targets(&self, now_us: u64) -> Vec<String> {
        self.missed_target_alarms
            .values()
            .filter(|alarm| now_us < alarm.expires_us)
            .map(|alarm| alarm.message.clone())
            .collect()
    }

    /// Processes one event, and returns the recovery that it completes, if any. `last_workloads_of` returns
    /// the workloads that a host was last known to run.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "most kinds of events neither begin nor end a time that the agent measures"
    )]
    pub(super) fn observe(
        &mut self,
        event: &Event,
        now_us: u64,
        counters: &Counters,
        last_workloads_of: impl Fn(&str) -> Vec<String>,
    ) -> Option<Recovery> {
        match event {
            Event::View(record::View { view, lost }) => {
                self.silent_hosts.retain(|host, _| view.iter().all(|member| member.host != *host));
                for lost_host in lost {
                    let silent_us = lost_host.silent_ms.saturating_mul(1000);
                    counters.detection_time.observe(silent_us);
                    let name = &lost_host.incarnation.host;
                    let silent_host = SilentHost {
                        last_heard_us: now_us.saturating_sub(silent_us),
                        workloads: last_workloads_of(name),
                    };
                    self.silent_hosts.insert(name.clone(), silent_host);
                }
            }
            Event::Dead(record::Dead { victim, .. }) | Event::Isolated(record::Isolated { victim, .. }) => {
                let SilentHost { last_heard_us, workloads } = self.silent_hosts.remove(&victim.host)?;
                let loss = || HostLoss { host: victim.host.clone(), last_heard_us, proven_dead_us: now_us };
                self.lost_workloads.extend(workloads.into_iter().map(|name| (name, loss())));
            }
            Event::Desired(record::Desired { stopped, .. }) => {
                self.lost_workloads.retain(|name, _| stopped.iter().all(|workload| workload.name != *name));
            }
            Event::StartIntended(record::StartIntended { workload, .. }) => {
                let loss = self.lost_workloads.get(&workload.name)?;
                if now_us.saturating_sub(loss.proven_dead_us) < MAX_RECOVERY_DELAY_US {
                    self.starting_workloads.insert(workload.id, loss.last_heard_us);
                }
            }
            // The workload is running, but has not recovered until its health check passes.
            Event::Workload(record::Workload {
                reason: Some(WorkloadChangeReason::ChecksPending), ..
            }) => {}
            Event::Workload(record::Workload { workload, state, .. }) if *state == WorkloadState::Running => {
                self.lost_workloads.remove(&workload.name);
                let duration_us = now_us.saturating_sub(self.starting_workloads.remove(&workload.id)?);
                counters.recovery_time.observe(duration_us);
                return Some(Recovery { workload: workload.id, duration_us });
            }
            Event::Workload(record::Workload { workload, state, .. })
                if *state != WorkloadState::Starting =>
            {
                self.starting_workloads.remove(&workload.id);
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

    fn incarnation(host: &str) -> NamedIncarnation {
        NamedIncarnation { host: host.to_owned(), life: "00".to_owned() }
    }

    fn db() -> NamedWorkload {
        NamedWorkload { id: WorkloadId(1), name: "db".to_owned() }
    }

    fn b_unreachable() -> Event {
        Event::View(record::View {
            view: vec![incarnation("a")],
            lost: vec![LostHost { incarnation: incarnation("b"), silent_ms: 1020 }],
        })
    }

    fn b_dead() -> Event {
        Event::Dead(record::Dead {
            victim: incarnation("b"),
            proof_kind: "power_off".to_owned(),
            evidence: String::new(),
            basis: None,
        })
    }

    fn db_start_intended() -> Event {
        Event::StartIntended(record::StartIntended { workload: db(), safety_evidence: String::new() })
    }

    fn db_in_state(state: WorkloadState) -> Event {
        Event::Workload(record::Workload {
            workload: db(),
            state,
            detail: String::new(),
            reason: None,
            is_live_migration: false,
            last_healthy_ago_ms: None,
        })
    }

    /// The number of samples and their sum in microseconds, for each of the two histograms.
    #[derive(Debug, PartialEq)]
    struct Measured {
        detections: (u64, u64),
        recoveries: (u64, u64),
    }

    /// Feeds the events to a new tracker, each at its time in milliseconds.
    fn measure(records: &[(u64, Event)]) -> Measured {
        let mut tracker = IncidentTimingTracker::default();
        let counters = Counters::default();
        for (ms, event) in records {
            tracker.observe(event, ms * 1000, &counters, |_| vec![db().name]);
        }
        Measured {
            detections: counters.detection_time.count_and_sum_us(),
            recoveries: counters.recovery_time.count_and_sum_us(),
        }
    }

    #[test]
    fn recovery_lasts_from_the_last_heartbeat_until_the_workload_is_healthy() {
        let records = [
            (5000, b_unreachable()),
            (5400, b_dead()),
            (5410, db_start_intended()),
            (5420, db_in_state(WorkloadState::Starting)),
            (5500, db_in_state(WorkloadState::Running)),
        ];
        assert_eq!(measure(&records), Measured { detections: (1, 1_020_000), recoveries: (1, 1_520_000) });
        // With a health check, the recovery ends when the check first passes.
        let running = |reason| {
            Event::Workload(record::Workload {
                workload: db(),
                state: WorkloadState::Running,
                detail: String::new(),
                reason: Some(reason),
                is_live_migration: false,
                last_healthy_ago_ms: None,
            })
        };
        let check_records = [
            (5500, running(WorkloadChangeReason::ChecksPending)),
            (5900, running(WorkloadChangeReason::ChecksPass)),
        ];
        let records = [&records[..4], &check_records].concat();
        assert_eq!(measure(&records).recoveries, (1, 1_920_000));
    }

    #[test]
    fn a_start_for_another_reason_does_not_count_as_a_recovery() {
        // The cases are: no host was lost, the host was not proven dead, the start came too late, and the
        // start failed.
        assert_eq!(
            measure(&[(1, db_start_intended()), (2, db_in_state(WorkloadState::Running))]).recoveries,
            (0, 0)
        );
        assert_eq!(
            measure(&[
                (5000, b_unreachable()),
                (5001, db_start_intended()),
                (5002, db_in_state(WorkloadState::Running))
            ])
            .recoveries,
            (0, 0)
        );
        let late = 5400 + MAX_RECOVERY_DELAY_US / 1000;
        assert_eq!(
            measure(&[
                (5000, b_unreachable()),
                (5400, b_dead()),
                (late, db_start_intended()),
                (late + 1, db_in_state(WorkloadState::Running))
            ])
            .recoveries,
            (0, 0)
        );
        let failed = [
            (5000, b_unreachable()),
            (5400, b_dead()),
            (5401, db_start_intended()),
            (5402, db_in_state(WorkloadState::Failed)),
        ];
        assert_eq!(
            measure(&[&failed[..], &[(9000, db_in_state(WorkloadState::Running))]].concat()).recoveries,
            (0, 0)
        );
        // The workload has already recovered, or an operator has stopped it.
        let stopped =
            Event::Desired(record::Desired { version: 1, stopped: vec![db()], ordered_by: String::new() });
        let later_start = [(20_000, db_start_intended()), (20_001, db_in_state(WorkloadState::Running))];
        assert_eq!(
            measure(&[&failed[..3], &[(5500, db_in_state(WorkloadState::Running))], &later_start].concat())
                .recoveries,
            (1, 1_520_000)
        );
        assert_eq!(measure(&[&failed[..2], &[(5401, stopped)], &later_start].concat()).recoveries, (0, 0));
        // The host came back before it was proven dead.
        let b_reachable_again =
            Event::View(record::View { view: vec![incarnation("a"), incarnation("b")], lost: Vec::new() });
        assert_eq!(
            measure(&[
                (5000, b_unreachable()),
                (5100, b_reachable_again),
                (9000, b_dead()),
                (9001, db_start_intended()),
                (9002, db_in_state(WorkloadState::Running))
            ])
            .recoveries,
            (0, 0)
        );
    }

    #[test]
    fn a_start_is_a_recovery_only_if_the_workload_last_ran_on_the_lost_host() {
        for (last_ran, runs_on, recovers) in
            [("db", None, true), ("db", Some("b"), true), ("db", Some("c"), false), ("web", None, false)]
        {
            let mut tracker = IncidentTimingTracker::default();
            let counters = Counters::default();
            let observe = |tracker: &mut IncidentTimingTracker, event| {
                tracker.observe(&event, 9_000_000, &counters, |_| vec![last_ran.to_owned()])
            };
            observe(&mut tracker, b_unreachable());
            observe(&mut tracker, b_dead());
            let busy_hosts = runs_on.into_iter().map(str::to_owned).collect();
            let db_status = WorkloadStatus {
                name: db().name,
                desired: "running".into(),
                busy_hosts,
                ..WorkloadStatus::default()
            };
            tracker.forget_resolved(&Status { workloads: vec![db_status], ..Status::default() });
            observe(&mut tracker, db_start_intended());
            assert_eq!(
                observe(&mut tracker, db_in_state(WorkloadState::Running)).is_some(),
                recovers,
                "{last_ran} {runs_on:?}"
            );
        }
    }
}
