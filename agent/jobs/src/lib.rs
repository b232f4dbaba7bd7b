//! The program `palisade-jobs`: everything on a host that may be late, such as backups. It never fences a host or starts a workload, and no
//! other program waits for it. The agent learns of a job only by the files that each run leaves (`palisade_client::jobs`).

pub mod backup;
mod cause;
mod clean_up;
mod disks;
mod job;
mod leftovers;
mod program;
mod recorded;
mod run;
mod scheduler;
pub mod start;
pub mod time;

use std::path::Path;
use std::process::ExitCode;

use palisade_client::{CONFIG, SOCKET, Status};
use palisade_core::config::Cluster;

pub use job::{Job, RunsHere, Stopped, Succeeded};
pub use run::Run;

/// The jobs of one kind that a cluster has on the named host.
type JobsOfKind = fn(&Cluster, &str) -> Vec<Box<dyn Job>>;

/// Every kind of job.
const KINDS: &[JobsOfKind] = &[backup::jobs, clean_up::jobs];

/// Every job of this cluster on the named host.
fn jobs(cluster: &Cluster, host: &str) -> Vec<Box<dyn Job>> {
    KINDS.iter().flat_map(|of_kind| of_kind(cluster, host)).collect()
}

/// Without arguments, the program starts each job at its time. `run NAME` runs one job now.
#[must_use]
pub fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let ended = match arguments.as_slice() {
        [] => scheduler::run(),
        ["run", name] => recorded::run(name),
        _ => {
            eprintln!("usage: palisade-jobs [run JOB]");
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

fn configuration() -> Result<Cluster, String> {
    let text = std::fs::read_to_string(CONFIG).map_err(|error| format!("{CONFIG}: {error}"))?;
    // Some editors begin a file with a byte order mark.
    Cluster::parse(text.trim_start_matches('\u{feff}'), CONFIG).map_err(|error| error.to_string())
}

/// The state of the cluster, as this host's agent sees it.
fn status() -> Result<Status, String> {
    status_by("/v1/status")
}

fn status_by(route: &str) -> Result<Status, String> {
    let answer = palisade_client::ask(Path::new(SOCKET), route, None).map_err(|error| error.to_string())?;
    serde_json::from_slice(&answer.body).map_err(|error| {
        format!("the agent's answer cannot be read: {error}. If Palisade was upgraded, run `systemctl restart palisade`")
    })
}

/// An error about a file, with its name.
fn at(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}
