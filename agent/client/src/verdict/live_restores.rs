//! Reports unfinished live restores in the cluster's verdict.
//!
//! In a live restore, a virtual machine runs from its backup while its disks are being copied. Until the copy
//! ends, the machine cannot fail over or migrate.

use palisade_core::record::{AlarmCode, AlarmSubject};

use super::{Problem, ProblemTopic};
use crate::running_restores::{self, LiveRestoreTrouble, RunningRestore};
use crate::status::{CoverageGapCause, Status};

/// Returns one problem for each live restore. A restore counts as planned work for as long as it makes
/// progress.
pub(super) fn problems(status: &Status) -> Vec<Problem> {
    let restores = running_restores::in_cluster(status);
    restores.iter().filter(|restore| restore.is_live).map(|restore| problem(restore, status)).collect()
}

/// Removes the problems which say that other hosts cannot start a virtual machine during its live restore.
/// The restore's own problem reports that already, and gives the reason.
pub(super) fn remove_explained(problems: &mut Vec<Problem>, status: &Status) {
    let restores = running_restores::in_cluster(status);
    let restoring_host = |workload: &String| {
        let restores_workload =
            |restore: &&RunningRestore| restore.is_live && restore.workload.as_ref() == Some(workload);
        restores.iter().find(restores_workload).map(|restore| &restore.host)
    };
    problems.retain(|problem| {
        if let ProblemTopic::CoverageGap(CoverageGapCause::WorkloadPrerequisite, workloads) = &problem.topic {
            return workloads.is_empty() || workloads.iter().any(|name| restoring_host(name).is_none());
        }
        if let ProblemTopic::Alarm(AlarmCode::GuestCannotStart, subject) = &problem.topic
            && let Some(host) = subject.workload.as_ref().and_then(restoring_host)
        {
            return subject.host.as_ref() == Some(host);
        }
        true
    });
}

fn problem(restore: &RunningRestore, status: &Status) -> Problem {
    let host = &restore.host;
    let guest = restore.workload.as_ref().unwrap_or(&restore.backup);
    let subject = AlarmSubject {
        host: Some(host.clone()),
        workload: restore.workload.clone(),
        ..AlarmSubject::default()
    };
    let topic = ProblemTopic::Alarm(AlarmCode::Other, subject);
    let restrictions = format!(
        "Until the copy ends, {guest} needs the backup's repository, runs only on {host} (no failover, no migration), and gets no backup"
    );
    let Some(trouble) = &restore.trouble else {
        let description = format!("{host} is copying the disks of {guest} from backup {}", restore.backup);
        return Problem {
            planned: true,
            cluster_response: Some(restrictions),
            ..Problem::with_topic(topic, description)
        };
    };

    let is_stopped = status.workload_named(guest).is_some_and(|workload| !workload.should_run());
    let (reason, remedy) = match trouble {
        LiveRestoreTrouble::Failed { reason } => (
            format!("Its last attempt has ended with: {reason}"),
            format!("Fix the cause on {host}. The copy is retried automatically"),
        ),
        LiveRestoreTrouble::NotRunning => (
            "Its job has not been started".to_owned(),
            format!("To see why, run `journalctl -u 'palisade-job*' -u 'palisade-live-restore*'` on {host}"),
        ),
        LiveRestoreTrouble::Stalled { minutes } => (
            format!("It has copied nothing for {minutes} min, and its step is: {}", restore.progress.step),
            if is_stopped {
                format!("The copy resumes when {guest} runs. Run `palisade workload start {guest}`")
            } else {
                format!("Check that {host} reaches the repository, and that the storage of the disks works")
            },
        ),
        LiveRestoreTrouble::HostMissing => {
            (format!("Host {host} is not connected"), format!("Bring {host} back. The copy then resumes"))
        }
    };
    Problem {
        reason: Some(reason),
        cluster_response: Some(restrictions),
        remedy: Some(remedy),
        ..Problem::with_topic(topic, format!("the {} {}", restore.title(), trouble.predicate()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{add_alarm, healthy_status};
    use super::super::{ClusterCondition, ClusterVerdict};
    use super::*;
    use crate::notes::NoteHead;
    use crate::status::{CoverageGap, FailoverCoverage};

    /// Returns the status of host a while host b is restoring db.
    fn with_restore(is_live: bool, trouble: Option<LiveRestoreTrouble>) -> Status {
        let restore = RunningRestore {
            backup: "nightly".to_owned(),
            workload: Some("db".to_owned()),
            host: "b".to_owned(),
            is_live,
            trouble,
            ..RunningRestore::default()
        };
        let mut status = healthy_status();
        let head = running_restores::to_note_head(&[restore]);
        status.add_notes(&[NoteHead { name: running_restores::note_name(1), ..head }]);
        status
    }

    #[test]
    fn a_live_restore_is_planned_work_while_it_makes_progress() {
        let failed = LiveRestoreTrouble::Failed { reason: "no room".to_owned() };
        let stalled = LiveRestoreTrouble::Stalled { minutes: 4 };
        for (trouble, title) in [
            (None, "Planned work"),
            (Some(failed), "Alarm: the live restore of backup nightly on b has failed"),
            (Some(stalled), "Alarm: the live restore of backup nightly on b makes no progress"),
            (
                Some(LiveRestoreTrouble::NotRunning),
                "Alarm: the live restore of backup nightly on b does not run",
            ),
        ] {
            let needs_remedy = trouble.is_some();
            let verdict = ClusterVerdict::from_status(&with_restore(true, trouble));
            assert_eq!((verdict.title.as_str(), verdict.condition), (title, ClusterCondition::Alarm));
            let [problem] = verdict.problems.as_slice() else { panic!("{verdict:?}") };
            assert_eq!(problem.remedy.is_some(), needs_remedy, "{title}");
            assert!(problem.cluster_response.as_ref().unwrap().contains("runs only on b"), "{title}");
        }
        assert_eq!(ClusterVerdict::from_status(&with_restore(false, None)).title, "All is well");
    }

    #[test]
    fn a_live_restore_replaces_only_the_problems_that_it_causes() {
        for (is_live, workload, is_replaced) in
            [(true, "db", true), (true, "log", false), (false, "db", false)]
        {
            let mut status = with_restore(is_live, None);
            let subject = AlarmSubject {
                host: Some("a".to_owned()),
                workload: Some(workload.to_owned()),
                ..AlarmSubject::default()
            };
            add_alarm(&mut status, AlarmCode::GuestCannotStart, subject, "it cannot start on a");
            let gap = CoverageGap {
                cause: CoverageGapCause::WorkloadPrerequisite,
                hosts: vec!["b".to_owned()],
                workloads: vec![workload.to_owned()],
                reasons: vec!["it cannot start on a".to_owned()],
            };
            status.coverage =
                Some(FailoverCoverage { age_ms: Some(0), gaps: vec![gap], ..FailoverCoverage::default() });

            let verdict = ClusterVerdict::from_status(&status);
            let has_only_the_restore =
                matches!(verdict.problems.as_slice(), [only] if only.planned && only.consequences.is_empty());
            assert_eq!(has_only_the_restore, is_replaced, "{verdict:?}");
            assert_eq!(ClusterVerdict::for_host(&status).problems.is_empty(), is_replaced);
        }
    }

    #[test]
    fn a_restore_on_a_lost_host_is_listed_only_if_it_can_resume() {
        for (is_live, runs_on, is_configured, is_shown) in [
            (true, None, true, true),
            (true, Some("b"), true, true),
            (true, Some("c"), true, false),
            (true, None, false, false),
            (false, None, true, false),
        ] {
            let mut status = with_restore(is_live, None);
            status.view.retain(|host| host != "b");
            status.hosts.retain(|host| is_configured || host.name != "b");
            status.workloads[0].busy_hosts = runs_on.into_iter().map(str::to_owned).collect();
            let troubles: Vec<_> =
                running_restores::in_cluster(&status).into_iter().map(|restore| restore.trouble).collect();
            let expected = if is_shown { vec![Some(LiveRestoreTrouble::HostMissing)] } else { Vec::new() };
            assert_eq!(troubles, expected, "{is_live} {runs_on:?} {is_configured}");
        }
    }
}
