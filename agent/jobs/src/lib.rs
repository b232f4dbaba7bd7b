//! `palisade-jobs` does the work on a host that is not time-critical, such as backups, notifications, drills
//! and plans.
//!
//! Fencing never waits for this program, and it changes the cluster only through the orders that an operator
//! can give. The agent learns about a job from the files that each run writes (`palisade_client::jobs`), and
//! from the summaries of the [`notes`], which are small documents that all hosts replicate.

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

/// Lists the jobs of one kind for the host that reported the status.
type JobFactory = fn(&Cluster, &Status) -> Vec<Box<dyn Job>>;

const JOB_FACTORIES: &[JobFactory] = &[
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

/// Lists all jobs for the host that reported `status`.
fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    JOB_FACTORIES.iter().flat_map(|factory| factory(cluster, status)).collect()
}

/// The entry point of `palisade-jobs`. Without arguments, the program runs the scheduler. `run NAME` runs one
/// job now, and `push ID` runs one step of `palisade push`. `clients` runs a drill's clients on a machine
/// outside the cluster.
pub fn main() -> ExitCode {
    if let Some(exit_code) = sandbox::run_if_sandbox_process() {
        return exit_code;
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let result = match arguments.as_slice() {
        [] => scheduler::run(),
        ["run", name] => recorded_run::run(name),
        ["push", id] => push::run(id),
        ["clients"] => drill::remote::serve(),
        _ => {
            eprintln!("usage: palisade-jobs [run JOB | push ID | clients]");
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("palisade-jobs: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Loads this host's configuration. Like the agent, jobs fall back to the last accepted configuration while
/// the file is invalid.
fn load_config() -> Result<Cluster, String> {
    let usable = palisade_os::config_file::accepted::load_usable(Path::new(CONFIG_PATH))?;
    Ok(Cluster::clone(usable.config.cluster()))
}

/// Returns a command that runs the `palisade` CLI, which is installed next to this program.
fn palisade_command() -> Result<std::process::Command, String> {
    let this_program = std::env::current_exe().map_err(|error| error.to_string())?;
    Ok(std::process::Command::new(this_program.with_file_name("palisade")))
}
