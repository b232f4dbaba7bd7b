//! The job `failback`: moves a workload home once its home has been able to run it for the workload's `failback`.
//!
//! A run lasts while such a workload is away. Only the run knows for how long a host has been fit, so a new run waits the whole time again.

use std::time::{Duration, Instant};

use palisade_client::failback::{FailbackTracker, candidates};
use palisade_client::{Status, routes};
use palisade_config::Cluster;
use palisade_os::time::duration_ms;

use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::run::JobRun;
use crate::{agent, load_config, time};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

struct Failback;

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    if candidates(cluster, status).is_empty() { Vec::new() } else { vec![Box::new(Failback)] }
}

impl Job for Failback {
    fn name(&self) -> &str {
        "failback"
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn time_limit(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn assignment(&self, status: &Status) -> JobAssignment {
        match status.quorate && status.coordinator.as_ref() == Some(&status.host) {
            true => JobAssignment::Assigned,
            false => JobAssignment::NotAssigned("this host is not the coordinator".to_owned()),
        }
    }

    fn should_start(&self, _: bool) -> bool {
        true
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let (mut watch, begun) = (FailbackTracker::default(), Instant::now());
        loop {
            let (cluster, status) = (load_config()?, agent::status()?);
            if candidates(&cluster, &status).is_empty() && status.workloads.iter().all(|one| !one.is_down()) {
                return Ok("no workload waits for its failback".to_owned().into());
            }
            let due = watch.next_due(
                &cluster,
                &status,
                duration_ms(begun.elapsed()),
                time::local_weekday_and_minute(time::now_ms()),
            );
            let home = due.map(|name| (read_home_state(&cluster, &name), name));
            if let Some((HomeState::Failing, name)) = &home {
                // It waits its whole time again.
                watch.record_move(name, true);
            } else if let Some((HomeState::Fit, name)) = home {
                run.report_step(&format!("{name} fails back"));
                let mut command = crate::palisade_command()?;
                command.args(["workload", "home", &name, "--yes", "--reason", "failback"]);
                let moved = run.run_within(ON_DEMAND_INTERVAL, &mut command, b"")?.0.check_success();
                if let Err(why) = &moved {
                    eprintln!(
                        "palisade-jobs: the failback of {name} is not repeated until its home has rejoined the cluster: {why}"
                    );
                }
                watch.record_move(&name, moved.is_ok());
            }
            run.pause(POLL_INTERVAL)?;
        }
    }
}

/// What the parts of a workload's home mean for its failback.
enum HomeState {
    Fit,
    /// The BMC's event log has not been read since the agent started. The home itself limits this wait.
    AwaitsEventLog,
    /// The home is about to fail, was so lately, has logged a fault, has lost a network, or does not answer.
    Failing,
}

fn read_home_state(cluster: &Cluster, name: &str) -> HomeState {
    let Some(home) = cluster.workload_named(name).and_then(|workload| cluster.home_host(workload)) else {
        return HomeState::Fit;
    };
    let Ok(usage) = agent::send(&routes::host_usage().for_host(&home.name)) else {
        return HomeState::Failing;
    };
    if usage
        .parts
        .iter()
        .any(|row| row.blocks_placement() || row.is_logged_fault() || row.may_break_network())
    {
        HomeState::Failing
    } else if usage.awaits_event_log {
        HomeState::AwaitsEventLog
    } else {
        HomeState::Fit
    }
}
