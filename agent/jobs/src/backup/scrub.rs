//! The job `scrub-NAME` looks for corruption in a workload's live data.
//!
//! A corrupt PostgreSQL standby is set aside and rebuilt automatically, provided that the primary has passed
//! the same check. A corrupt primary is only reported, because an operator has to move the workload first.

use std::process::Command;
use std::time::Duration;

use palisade_client::jobs::JobFailureCause;
use palisade_client::{OrderBody, Status};
use palisade_config::{OrderKind, ScrubTool};
use palisade_drbd::VolumeStates;
use palisade_postgres::files::CORRUPT_DATA_MARKER;
use palisade_postgres::messages;

use super::database::{LiveDatabase, write_as_postgres};
use super::{LocalBackup, format_size};
use crate::job::{JobAssignment, JobError, JobOutput};
use crate::program;
use crate::run::JobRun;

/// The exit status with which `pg_amcheck` reports corruption.
const AMCHECK_CORRUPTION_STATUS: i32 = 2;
/// How often the progress of DRBD's verification is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of lines of `pg_amcheck`'s output that are examined and reported.
const FINDING_LINES_MAX: usize = 2;

pub(super) fn run(backup: &LocalBackup, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
    let scrub = backup.settings.scrub.as_ref().ok_or_else(|| "this backup has no `scrub`".to_owned())?;
    let workload = backup.workload.as_deref().unwrap_or_default();
    run.report_step("checking the live data");
    match &scrub.tool {
        ScrubTool::Postgres(part) => {
            scrub_postgres(&LiveDatabase::from_part(part), workload, &backup.host, run)?
        }
        ScrubTool::Drbd(resource) => scrub_drbd(resource, workload, run)?,
        ScrubTool::Program(argv) => run.run_checked(&mut program::command_from_argv(argv))?,
    }
    Ok("found no corruption in the live data".to_owned().into())
}

/// Assigns a job to every host that has a usable replica of the workload's data.
pub(super) fn assign_to_replica_hosts(name: &str, status: &Status) -> JobAssignment {
    let workload = status.workloads.iter().find(|workload| workload.name == name);
    let Some(replication) = workload.and_then(|workload| workload.replication.as_ref()) else {
        return JobAssignment::Unknown;
    };
    match replication.replica_on(&status.host) {
        Some(replica) if replica.is_in_sync && replica.state.is_usable() => JobAssignment::Assigned,
        Some(_) | None => {
            JobAssignment::NotAssigned(format!("this host has no in-sync replica of the data of {name}"))
        }
    }
}

fn scrub_postgres(
    database: &LiveDatabase,
    workload: &str,
    host: &str,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    let is_standby = database.query("select pg_is_in_recovery()", run)? == "t";
    let mut amcheck = database.program("pg_amcheck")?;
    let (socket_folder, port) = database.socket_folder_and_port()?;
    amcheck.args(["--all", "--port", &port, "--host"]).arg(socket_folder);
    if !is_standby {
        amcheck.arg("--install-missing");
    }
    let mut findings = Vec::new();
    let exit = run.run_program(&mut amcheck, &mut |line| {
        if findings.len() < FINDING_LINES_MAX {
            findings.push(line.trim().to_owned());
        }
    })?;

    let was_interrupted = findings.iter().any(|line| messages::is_amcheck_interruption(line));
    let findings = findings.join(" ");
    if is_standby && exit.stderr_lines.iter().any(|line| messages::is_nothing_to_check(line)) {
        return Err(JobError::NoLongerAssigned(
            "the primary has not installed the amcheck extension yet".to_owned(),
        ));
    }
    if exit.status.code() != Some(AMCHECK_CORRUPTION_STATUS) || was_interrupted {
        return Ok(exit.check_success()?);
    }

    let message = format!("the replica of {workload} on {host} is corrupt: {findings}");
    let corruption_error = |error| JobError::failed(JobFailureCause::Corrupt, error);
    if !is_standby {
        return Err(corruption_error(format!(
            "{message}. If `palisade backup list` shows that the other replica has passed its scrub, run `palisade workload move {workload} --reason corrupt`: this replica is then rebuilt. Otherwise restore a backup"
        )));
    }
    let primary = find_scrubbed_primary(workload, run.files.0)
        .map_err(|error| corruption_error(format!("{message}. It is not rebuilt, because {error}")))?;
    write_as_postgres(&database.config_path(CORRUPT_DATA_MARKER), &findings).map_err(corruption_error)?;
    order_rebuild(workload, host, &message).map_err(corruption_error)?;
    // The job keeps failing until the rebuilt replica has passed a scrub.
    Err(corruption_error(format!("{message}. It is set aside and rebuilt from {primary}")))
}

/// Returns the host of the primary. Fails unless the primary has passed its last scrub.
fn find_scrubbed_primary(workload_name: &str, job_name: &str) -> Result<String, String> {
    let status = crate::agent::status()?;
    let workload = status.workloads.into_iter().find(|workload| workload.name == workload_name);
    let primary = workload
        .and_then(|workload| workload.busy_hosts.into_iter().next())
        .ok_or("the workload is not running on any host")?;

    let has_passed = crate::agent::status_at(&primary)?
        .jobs
        .iter()
        .any(|job| job.name == job_name && job.last_success_ago_ms.is_some() && job.failure.is_none());
    if !has_passed {
        return Err(format!("the primary on {primary} has not passed its own scrub"));
    }
    Ok(primary)
}

/// Sends the agent the same order as `palisade replica rebuild`.
fn order_rebuild(workload: &str, host: &str, reason: &str) -> Result<(), String> {
    let reason: String = reason.chars().take(200).collect();
    let body = OrderBody { target_host: host.to_owned(), ..OrderBody::new(workload, &reason) };
    crate::agent::send_order(OrderKind::RebuildReplica, &body, None)
        .map(drop)
        .map_err(|error| format!("{reason}. It cannot be rebuilt: {error}"))
}

fn scrub_drbd(resource: &str, workload: &str, run: &JobRun<'_>) -> Result<(), JobError> {
    let drbdadm = |verb: &str| run.query(Command::new("drbdadm").args([verb, resource]));
    drbdadm("verify").map_err(|error| format!("{error}. Both hosts must be connected, and the resource needs a setting such as `net {{ verify-alg crc32c; }}`"))?;
    let minors: Vec<u32> =
        drbdadm("sh-minor")?.lines().filter_map(|minor| minor.trim().parse().ok()).collect();
    loop {
        let state = VolumeStates::read().map_err(String::from)?.combined_state(&minors);
        if state.is_some_and(|state| state.is_verifying) {
            run.pause(POLL_INTERVAL)?;
            continue;
        }
        let Some(state) = state.filter(|state| state.is_connected_and_idle) else {
            return Err("the hosts lost their connection before DRBD had compared their disks"
                .to_owned()
                .into());
        };
        return match state.out_of_sync_kib {
            0 => Ok(()),
            kib => Err(JobError::failed(
                JobFailureCause::Corrupt,
                format!(
                    "one of the disks of {workload} is corrupt: they differ in {}, and DRBD cannot tell which one is right. If the workload's data is sound, run `palisade replica rebuild {workload} HOST --reason corrupt` for the standby's host",
                    format_size(kib * 1024)
                ),
            )),
        };
    }
}
