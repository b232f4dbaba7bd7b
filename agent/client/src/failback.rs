//! When a workload with `failback` has to move home. Pure.

use std::collections::BTreeMap;

use palisade_config::Cluster;

use crate::home_host::{AwayWorkload, away_workloads};
use crate::status::{HostHealth, Status};

/// The workloads with `failback` that are away from a home that is a member.
#[must_use]
pub fn candidates<'a>(cluster: &'a Cluster, status: &'a Status) -> Vec<AwayWorkload<'a>> {
    let waits = |away: &AwayWorkload<'_>| {
        away.workload.failback.is_some() && status.view.iter().any(|host| host == away.home)
    };
    away_workloads(cluster, status).into_iter().filter(waits).collect()
}

/// What a run has seen of each workload that is away.
#[derive(Default)]
pub struct FailbackTracker(BTreeMap<String, WatchedHome>);

struct WatchedHome {
    /// The life of its home.
    life: Option<String>,
    /// Since when it could move home.
    fit_since_ms: Option<u64>,
    /// Each attempt interrupts the workload, so one that has failed is not repeated.
    has_failed: bool,
}

impl FailbackTracker {
    /// The workload that has to move home now. `local` is the day of the week and the minute of the day.
    pub fn next_due(
        &mut self,
        cluster: &Cluster,
        status: &Status,
        now_ms: u64,
        local: Option<(u8, u16)>,
    ) -> Option<String> {
        let all = candidates(cluster, status);
        let is_down = |name: &str| status.workload_named(name).is_some_and(|one| one.is_down());
        self.0.retain(|name, seen| {
            all.iter().any(|away| away.workload.name == *name) || (seen.has_failed && is_down(name))
        });
        let is_busy = status.notes.iter().any(|head| {
            head.runs_on.is_some() && (head.plan_name().is_some() || head.drill_number().is_some())
        }) || status.hosts.iter().any(|host| host.state.is_lost());
        let mut due = None;
        for away in all {
            let (name, home) = (&away.workload.name, status.host_named(away.home)?);
            let new =
                || WatchedHome { life: home.incarnation.clone(), fit_since_ms: None, has_failed: false };
            let seen = self.0.entry(name.clone()).or_insert_with(new);
            if seen.life != home.incarnation {
                *seen = new();
            }
            let is_fit = away.obstacle(status).is_none()
                && home.health != Some(HostHealth::Failed)
                && !seen.has_failed;
            seen.fit_since_ms = is_fit.then(|| seen.fit_since_ms.unwrap_or(now_ms));
            let failback = away.workload.failback.as_ref()?;
            let has_waited =
                seen.fit_since_ms.is_some_and(|since| now_ms.saturating_sub(since) >= failback.delay.0);
            if has_waited
                && !is_busy
                && local.is_some_and(|(day, minute)| failback.time_window.contains(day, minute))
            {
                due = due.or_else(|| Some(name.clone()));
            }
        }
        due
    }

    /// Takes the result of a move.
    pub fn record_move(&mut self, name: &str, has_succeeded: bool) {
        if let Some(seen) = self.0.get_mut(name) {
            (seen.fit_since_ms, seen.has_failed) = (None, !has_succeeded);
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

    /// Both workloads run on b.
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
    fn the_time_begins_anew_after_each_trouble_of_the_home() {
        let troubles: [fn(&mut Status); 6] = [
            |status| status.workloads[1].unmanaged_remaining_ms = Some(0),
            |status| status.hosts[0].drained = true,
            |status| status.hosts[0].health = Some(HostHealth::Failed),
            |status| status.hosts[0].incarnation = Some("another".to_owned()),
            |status| status.workloads[1].takeover_candidates = Some(Vec::new()),
            |status| drop(status.view.remove(0)),
        ];
        for (number, trouble) in troubles.into_iter().enumerate() {
            let (cluster, mut watch, mut troubled) = (cluster(), FailbackTracker::default(), status());
            trouble(&mut troubled);
            let looks = [(0, status()), (9, troubled), (10, status()), (19, status()), (20, status())];
            let due = looks.map(|(minute, status)| watch.next_due(&cluster, &status, minute * MINUTE, NIGHT));
            assert_eq!(due, [None, None, None, None, Some("db".to_owned())], "{number}");
        }
    }

    #[test]
    fn a_failback_waits_for_its_hours_and_for_a_plan_and_is_tried_once() {
        let (cluster, mut watch, mut busy) = (cluster(), FailbackTracker::default(), status());
        busy.notes.push(NoteHead {
            name: "plan-x".to_owned(),
            runs_on: Some("a".to_owned()),
            ..NoteHead::default()
        });
        assert_eq!(watch.next_due(&cluster, &status(), 0, NIGHT), None);
        assert_eq!(watch.next_due(&cluster, &status(), 60 * MINUTE, Some((0, 12 * 60))), None);
        assert_eq!(watch.next_due(&cluster, &busy, 61 * MINUTE, NIGHT), None);
        assert_eq!(watch.next_due(&cluster, &status(), 62 * MINUTE, NIGHT).as_deref(), Some("db"));
        watch.record_move("db", false);
        assert_eq!(
            [63, 999].map(|minute| watch.next_due(&cluster, &status(), minute * MINUTE, NIGHT)),
            [None, None]
        );
    }
}
