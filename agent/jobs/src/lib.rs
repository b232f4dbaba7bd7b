//! The program `palisade-jobs`: everything on a host that may be late, such as backups, notifications, drills and plans. It changes the
//! cluster only by the orders that an operator can give, and no fence waits for it. The agent learns of a job by the files that each run
//! leaves (`palisade_client::jobs`), and by the heads of the notes.

mod agent;
mod any_path;
pub mod backup;
mod clean_up;
mod disks;
pub mod drill;
mod due;
mod evacuate;
mod failback;
mod failure;
mod job;
mod leftovers;
mod mounts;
pub mod notes;
pub mod notify;
mod old_secrets;
mod orders;
mod outdated_hosts;
pub mod plan;
mod program;
mod push;
mod recorded_run;
mod run;
mod sandbox;
mod scheduler;
pub mod secrets;
pub mod start;

use std::path::Path;
use std::process::ExitCode;

pub use failure::JobFailure;
pub use job::{Job, JobAssignment, JobError, JobLane, JobOutput};
pub use palisade_client::truncate_line;
use palisade_client::{CONFIG_PATH, Status, time};
use palisade_config::Cluster;
use palisade_os::file::with_path;
pub use run::JobRun;

/// The jobs of one kind that a cluster has on the host whose status this is.
type JobsOfKind = fn(&Cluster, &Status) -> Vec<Box<dyn Job>>;

/// Every kind of job.
const KINDS: &[JobsOfKind] = &[
    backup::jobs,
    backup::live_restore::jobs,
    notify::jobs,
    drill::jobs,
    plan::jobs,
    failback::jobs,
    evacuate::jobs,
    old_secrets::jobs,
    clean_up::jobs,
    outdated_hosts::jobs,
];

/// Every job of this cluster on the host whose status this is.
fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    KINDS.iter().flat_map(|of_kind| of_kind(cluster, status)).collect()
}

/// Without arguments, the program starts each job at its time. `run NAME` runs one job now, and `push ID` a step of a push.
/// `clients` is for a drill of another machine.
#[must_use]
pub fn main() -> ExitCode {
    if let Some(ended) = sandbox::run_if_sandbox_process() {
        return ended;
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let ended = match arguments.as_slice() {
        [] => scheduler::run(),
        ["run", name] => recorded_run::run(name),
        ["push", id] => push::run(id),
        ["clients"] => drill::remote::serve(),
        _ => {
            eprintln!("usage: palisade-jobs [run JOB | push ID | clients]");
            return ExitCode::from(2);
        }
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("palisade-jobs: {why}");
            ExitCode::FAILURE
        }
    }
}

/// This host's configuration. Jobs go on with the last accepted one while the file is invalid, as the agent does.
fn load_config() -> Result<Cluster, String> {
    let usable = palisade_os::config_file::accepted::load_usable(Path::new(CONFIG_PATH))?;
    Ok(Cluster::clone(usable.config.cluster()))
}

/// The command line, which lies beside this program.
fn palisade_command() -> Result<std::process::Command, String> {
    Ok(std::process::Command::new(
        std::env::current_exe().map_err(|error| error.to_string())?.with_file_name("palisade"),
    ))
}
