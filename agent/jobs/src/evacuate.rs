//! The job `evacuate`: moves the workloads away from this host, one at a time, for as long as it is about to fail.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::health::evacuation::{self, EvacuationMove};
use palisade_client::{AGENT_SOCKET, Status};
use palisade_config::Cluster;
use palisade_core::record::AlarmCode;
use palisade_os::time::duration_ms;

use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::run::JobRun;
use crate::{agent, load_config};

/// Each look asks every member.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A move that fails within this time was rejected before anything happened.
const REJECTED_WITHIN: Duration = Duration::from_secs(3);
const AFTER_REJECTION: Duration = Duration::from_secs(30);
/// Each attempt at a live migration slows the guest down.
const AFTER_FAILED_MIGRATION: Duration = Duration::from_secs(600);

struct Evacuate;

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    if is_needed(cluster, status) { vec![Box::new(Evacuate)] } else { Vec::new() }
}

fn is_needed(cluster: &Cluster, status: &Status) -> bool {
    cluster.host_checks.drains_failing_host && status.alarm(AlarmCode::HostFailing).is_some()
}

impl Job for Evacuate {
    fn name(&self) -> &str {
        "evacuate"
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn time_limit(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        JobAssignment::Assigned
    }

    fn should_start(&self, _: bool) -> bool {
        true
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        // For a workload and a host: when the move failed, and for how long it is not repeated.
        let mut failures: BTreeMap<(String, String), (Instant, Duration)> = BTreeMap::new();
        loop {
            // An agent that restarts, or a file that is being edited, must not end the run and with it the memory of its failures.
            if let (Ok(cluster), Ok(status)) = (load_config(), agent::status()) {
                if !is_needed(&cluster, &status) {
                    return Ok("this host is no longer about to fail".to_owned().into());
                }
                failures.retain(|_, (at, pause)| at.elapsed() < *pause);
                let plan = evacuation::plan_moves(
                    &cluster,
                    &status,
                    &evacuation::fetch_member_parts(Path::new(AGENT_SOCKET), &status),
                );
                let mut ways = plan.into_iter().flat_map(|EvacuationMove { workload, targets: to }| {
                    to.unwrap_or_default().into_iter().map(move |host| (workload.clone(), host))
                });
                if let Some(way) = ways.find(|way| !failures.contains_key(way)) {
                    if let Some(pause) = try_move(run, &status, &way.0, &way.1)? {
                        failures.insert(way, (Instant::now(), pause));
                    }
                    continue;
                }
            }
            run.pause(POLL_INTERVAL)?;
        }
    }
}

/// Returns for how long a move that has failed must not be repeated.
fn try_move(
    run: &JobRun<'_>,
    status: &Status,
    workload: &str,
    to: &str,
) -> Result<Option<Duration>, JobError> {
    run.report_step(&format!("{workload} moves to {to}"));
    let part = status
        .alarm(AlarmCode::HostFailing)
        .and_then(|alarm| alarm.subject.host_part.clone())
        .unwrap_or_default();
    let reason = format!("{} is about to fail, by its part {part}", status.host);
    let mut command = crate::palisade_command()?;
    command.args(["workload", "move", workload, "--to", to, "--reason", &reason]);
    let begun = Instant::now();
    let Err(why) = run.run_within(ON_DEMAND_INTERVAL, &mut command, b"")?.0.check_success() else {
        return Ok(None);
    };
    eprintln!("palisade-jobs: {workload} has not moved to {to}: {why}");
    let took = begun.elapsed();
    let running_ms = agent::status().ok().and_then(|status| status.workload_named(workload)?.running_for_ms);
    let migrates = load_config()
        .is_ok_and(|cluster| cluster.workload_named(workload).is_some_and(|one| one.can_migrate()));
    Ok(Some(match running_ms.is_some_and(|running| running > duration_ms(took)) {
        true if took < REJECTED_WITHIN => AFTER_REJECTION,
        _ if migrates => AFTER_FAILED_MIGRATION,
        // Each further attempt would interrupt the workload again.
        _ => Duration::MAX,
    }))
}
