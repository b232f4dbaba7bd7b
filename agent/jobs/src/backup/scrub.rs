//! The job `scrub-NAME`: looks for corruption in the live data. A corrupt standby of PostgreSQL is kept aside
//! and made anew, if the primary has passed the same check. A primary is never touched: an operator moves the
//! workload first.

use std::process::Command;
use std::time::Duration;

use palisade_client::jobs::JobFailureCause;
use palisade_client::{OrderBody, Status};
use palisade_config::{OrderKind, ScrubTool};
use palisade_drbd::VolumeStates;
use palisade_postgres::files::CORRUPT_DATA_MARKER;

use super::database::{LiveDatabase, write_as_postgres};
use super::{LocalBackup, format_size};
use crate::job::{JobAssignment, JobError, JobOutput};
use crate::program;
use crate::run::JobRun;

/// By this exit status, `pg_amcheck` says that it has found corruption.
const CORRUPT: i32 = 2;
/// How often DRBD is asked how far it is.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn run(backup: &LocalBackup, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
    let scrub = backup.settings.scrub.as_ref().ok_or_else(|| "this backup has no `scrub`".to_owned())?;
    let workload = backup.workload.as_deref().unwrap_or_default();
    run.report_step("checking the live data");
    match &scrub.tool {
        ScrubTool::Postgres(part) => postgres(&LiveDatabase::from_part(part), workload, &backup.host, run)?,
        ScrubTool::Drbd(resource) => drbd(resource, workload, run)?,
        ScrubTool::Program(words) => run.run_checked(&mut program::command_from_argv(words))?,
    }
    Ok("found no corruption in the live data".to_owned().into())
}

/// For a job that runs on each host with a usable copy of this workload's data.
pub(super) fn assign_to_replica_hosts(name: &str, status: &Status) -> JobAssignment {
    let workload = status.workloads.iter().find(|workload| workload.name == name);
    match workload
        .and_then(|workload| workload.replication.as_ref())
        .map(|copies| copies.replica_on(&status.host))
    {
        None => JobAssignment::Unknown,
        Some(Some(own)) if own.is_in_sync && own.state.is_usable() => JobAssignment::Assigned,
        Some(_) => {
            JobAssignment::NotAssigned(format!("this host has no complete replica of the data of {name}"))
        }
    }
}

fn postgres(database: &LiveDatabase, workload: &str, host: &str, run: &JobRun<'_>) -> Result<(), JobError> {
    let is_standby = database.query("select pg_is_in_recovery()", run)? == "t";
    let mut check = database.program("pg_amcheck")?;
    let (sockets, port) = database.socket_folder_and_port()?;
    check
        .args(["--all", "--port", &port, "--host"])
        .arg(sockets)
        .args((!is_standby).then_some("--install-missing"));
    let mut found = Vec::new();
    let ended = run.run_program(&mut check, &mut |line| {
        found.extend((found.len() < 2).then(|| line.trim().to_owned()))
    })?;
    let was_ended = found.iter().any(|line| is_interruption(line));
    let found = found.join(" ");
    if is_standby && ended.stderr_lines.iter().any(|line| line.ends_with(": no relations to check")) {
        return Err(JobError::NoLongerAssigned(
            "the primary has not installed the extension amcheck yet".to_owned(),
        ));
    }
    if ended.status.code() != Some(CORRUPT) || was_ended {
        return Ok(ended.check_success()?);
    }
    let corrupt = format!("the replica of {workload} on {host} is corrupt: {found}");
    let failed = |why| JobError::failed(JobFailureCause::Corrupt, why);
    if !is_standby {
        return Err(failed(format!(
            "{corrupt}. If `palisade backup list` shows that the other replica has passed its scrub, run `palisade workload move {workload} --reason corrupt`: this replica is then rebuilt. Otherwise restore a backup"
        )));
    }
    let primary = proven_primary(workload, run.files.0)
        .map_err(|why| failed(format!("{corrupt}. It is not rebuilt, because {why}")))?;
    write_as_postgres(&database.config_path(CORRUPT_DATA_MARKER), &found).map_err(failed)?;
    rebuild(workload, host, &corrupt).map_err(failed)?;
    // It fails until the new copy has passed.
    Err(failed(format!("{corrupt}. It is kept aside, and rebuilt from {primary}")))
}

/// Whether a line of `pg_amcheck` says that the server has ended the check, for which it has the same exit
/// status as for corruption. A standby ends a query that is in the way of the primary's writes, and so does a
/// server that stops. Other lines have the names of tables.
fn is_interruption(line: &str) -> bool {
    let error = line.split_once(":  ").map_or(line, |(_, error)| error);
    [
        "canceling statement due to conflict with recovery",
        "terminating connection",
        "server closed the connection",
    ]
    .iter()
    .any(|words| error.starts_with(words))
}

/// The host of the primary, if its last scrub has passed.
fn proven_primary(workload: &str, job: &str) -> Result<String, String> {
    let status = crate::agent::status()?;
    let primary = status
        .workloads
        .into_iter()
        .find(|one| one.name == workload)
        .and_then(|one| one.busy_hosts.into_iter().next());
    let primary = primary.ok_or("no host runs the workload")?;
    let there = crate::agent::status_at(&primary)?;
    match there
        .jobs
        .iter()
        .any(|one| one.name == job && one.last_success_ago_ms.is_some() && one.failure.is_none())
    {
        true => Ok(primary),
        false => Err(format!("the primary on {primary} has not passed its own scrub")),
    }
}

/// Gives the order of `palisade copy rebuild`.
fn rebuild(workload: &str, host: &str, reason: &str) -> Result<(), String> {
    let reason: String = reason.chars().take(200).collect();
    let body = OrderBody { target_host: host.to_owned(), ..OrderBody::new(workload, &reason) };
    crate::agent::send_order(OrderKind::RebuildReplica, &body, None)
        .map(drop)
        .map_err(|why| format!("{reason}. It cannot be rebuilt: {why}"))
}

fn drbd(resource: &str, workload: &str, run: &JobRun<'_>) -> Result<(), JobError> {
    let drbdadm = |verb: &str| run.query(Command::new("drbdadm").args([verb, resource]));
    drbdadm("verify").map_err(|why| format!("{why}. Both hosts must be connected, and the resource needs a setting such as `net {{ verify-alg crc32c; }}`"))?;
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
