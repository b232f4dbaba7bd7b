//! Decides when a workload with the setting `failback` moves back to its *home*, the first of its `hosts`.
//!
//! The home must have been able to run the workload for the whole configured delay, and the current time must
//! be within the configured window. This module does no I/O.

use std::collections::BTreeMap;

use palisade_config::Cluster;

use crate::home_host::{AwayWorkload, away_workloads};
use crate::notes::is_plan_or_drill_running;
use crate::status::{HostHealth, Status};

/// Returns the workloads with `failback` that run away from home, although their home is a reachable member.
#[must_use]
pub fn candidates<'a>(cluster: &'a Cluster, status: &'a Status) -> Vec<AwayWorkload<'a>> {
    let is_candidate = |away: &AwayWorkload<'_>| {
        away.workload.failback.is_some() && status.view.iter().any(|host| host == away.home)
    };
    away_workloads(cluster, status).into_iter().filter(is_candidate).collect()
}

/// Tracks how long each workload that is away from home has been ready to move back. The key is the
/// workload's name.
#[derive(Default)]
pub struct FailbackTracker(BTreeMap<String, FailbackState>);

struct FailbackState {
    /// Identifies the home's current run. When the home reboots, the state is reset.
    home_incarnation: Option<String>,
    /// The time since which nothing has prevented the workload from moving home.
    ready_since_ms: Option<u64>,
    /// Whether an attempt to move home has failed. Each attempt interrupts the workload, so there is no
    /// retry.
    has_failed: bool,
}

impl FailbackState {
    fn new(home_incarnation: Option<String>) -> Self {
        Self { home_incarnation, ready_since_ms: None, has_failed: false }
    }
}

impl FailbackTracker {
    /// Updates the tracker from `status`, and returns the workload that should move home now, if any.
    ///
    /// `local_time` is the day of the week and the minute of the day.
    pub fn next_due(
        &mut self,
        cluster: &Cluster,
        status: &Status,
        now_ms: u64,
        local_time: Option<(u8, u16)>,
    ) -> Option<String> {
        let candidates = candidates(cluster, status);
        // A failed move can leave the workload down, which removes it from the candidates. Keep its state
        // anyway, so that the move is not retried once the workload runs again.
        self.0.retain(|name, state| {
            let is_candidate = candidates.iter().any(|away| away.workload.name == *name);
            let is_down = status.workload_named(name).is_some_and(|workload| workload.is_down());
            is_candidate || (state.has_failed && is_down)
        });

        let is_cluster_busy =
            is_plan_or_drill_running(status) || status.hosts.iter().any(|host| host.state.is_lost());
        let mut due_workload = None;
        for away in candidates {
            let name = &away.workload.name;
            let home = status.host_named(away.home)?;
            let state =
                self.0.entry(name.clone()).or_insert_with(|| FailbackState::new(home.incarnation.clone()));
            if state.home_incarnation != home.incarnation {
                *state = FailbackState::new(home.incarnation.clone());
            }

            let is_ready = away.obstacle(status).is_none()
                && home.health != Some(HostHealth::Failed)
                && !state.has_failed;
            state.ready_since_ms = if is_ready { state.ready_since_ms.or(Some(now_ms)) } else { None };

            let failback = away.workload.failback.as_ref()?;
            let has_delay_passed =
                state.ready_since_ms.is_some_and(|since| now_ms.saturating_sub(since) >= failback.delay.0);
            let is_in_window =
                local_time.is_some_and(|(day, minute)| failback.time_window.contains(day, minute));
            if due_workload.is_none() && has_delay_passed && is_in_window && !is_cluster_busy {
                due_workload = Some(name.clone());
            }
        }
        due_workload
    }

    /// Records the result of an attempt to move the workload `name` home.
    pub fn record_move(&mut self, name: &str, has_succeeded: bool) {
        if let Some(state) = self.0.get_mut(name) {
            state.ready_since_ms = None;
            state.has_failed = !has_succeeded;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{HostStatus, NoteHead, WorkloadStatus};

    const NIGHT: Option<(u8, u16)> = Some((0, 23 * 60));
    const MINUTE: u64 = 60_000;

    fn cluster() -> Cluster {
        let text = "[cluster]\nname = \"t\"\nkeys = [{ id = 1, file = \"/k\" }]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.1:1\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.2:1\"]\n\
             [[workload]]\nid = 1\nname = \"web\"\nhosts = [\"a\", \"b\"]\nsystemd = \"web.service\"\n\
             [[workload]]\nid = 2\nname = \"db\"\nhosts = [\"a\", \"b\"]\nsystemd = \"db.service\"\n\
             failback = \"10min\"\nfailback_hours = \"22:00-06:00\"";
        Cluster::parse(text, "t").unwrap()
    }

    /// Returns a status in which both workloads run on b, although their home is a.
    fn status() -> Status {
        let host = |name: &str| HostStatus {
            name: name.to_owned(),
            state: "member".into(),
            ..HostStatus::default()
        };
        let workload = |name: &str| WorkloadStatus {
            name: name.to_owned(),
            desired: "running".into(),
            busy_hosts: vec!["b".to_owned()],
            takeover_candidates: Some(vec!["a".to_owned()]),
            ..WorkloadStatus::default()
        };
        Status {
            quorate: true,
            view: vec!["a".to_owned(), "b".to_owned()],
            hosts: ["a", "b"].map(host).to_vec(),
            workloads: ["web", "db"].map(workload).to_vec(),
            ..Status::default()
        }
    }

    #[test]
    fn the_delay_restarts_after_each_disruption() {
        let disruptions: [fn(&mut Status); 6] = [
            |status| status.workloads[1].unmanaged_remaining_ms = Some(0),
            |status| status.hosts[0].drained = true,
            |status| status.hosts[0].health = Some(HostHealth::Failed),
            |status| status.hosts[0].incarnation = Some("another".to_owned()),
            |status| status.workloads[1].takeover_candidates = Some(Vec::new()),
            |status| drop(status.view.remove(0)),
        ];
        for (index, disrupt) in disruptions.into_iter().enumerate() {
            let cluster = cluster();
            let mut tracker = FailbackTracker::default();
            let mut disrupted = status();
            disrupt(&mut disrupted);
            let observations =
                [(0, status()), (9, disrupted), (10, status()), (19, status()), (20, status())];
            let due = observations
                .map(|(minute, status)| tracker.next_due(&cluster, &status, minute * MINUTE, NIGHT));
            assert_eq!(due, [None, None, None, None, Some("db".to_owned())], "{index}");
        }
    }

    /// A failback also waits for a running plan, and is not repeated after a failure.
    #[test]
    fn a_failback_waits_for_its_time_window() {
        let cluster = cluster();
        let mut tracker = FailbackTracker::default();
        let mut status_with_running_plan = status();
        status_with_running_plan.notes.push(NoteHead {
            name: "plan-x".to_owned(),
            runs_on: Some("a".to_owned()),
            ..NoteHead::default()
        });
        assert_eq!(tracker.next_due(&cluster, &status(), 0, NIGHT), None);
        assert_eq!(tracker.next_due(&cluster, &status(), 60 * MINUTE, Some((0, 12 * 60))), None);
        assert_eq!(tracker.next_due(&cluster, &status_with_running_plan, 61 * MINUTE, NIGHT), None);
        assert_eq!(tracker.next_due(&cluster, &status(), 62 * MINUTE, NIGHT).as_deref(), Some("db"));
        tracker.record_move("db", false);
        assert_eq!(
            [63, 999].map(|minute| tracker.next_due(&cluster, &status(), minute * MINUTE, NIGHT)),
            [None, None]
        );
    }
}
