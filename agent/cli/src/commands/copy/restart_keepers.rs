//! `palisade replica restart-keepers`: replaces the keepers on this host that still run an old version of
//! Palisade.
//!
//! A *keeper* is the process that manages one replica. Keepers outlive a restart of the agent, so a package
//! upgrade does not replace them. This command kills each outdated keeper when that is safe, and waits until
//! a new keeper has been started and has reported to the agent.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use palisade_client::status::Status;
use palisade_client::versions::{VERSION, describe_version, outdated_keepers};
use palisade_client::{AGENT_SOCKET, join_with_and};
use palisade_os::wait;

use crate::agent_socket;
use crate::command::{CommandError, CommandResult, WaitNotice, print};

/// How long to wait for all keepers to be replaced. An agent that has just restarted needs a few seconds to
/// regain its quorum, and a keeper needs about one second to restart.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Restart this host's keepers that still run another version of Palisade.
///
/// A keeper is the process that manages a replica on a host. The package runs this command after an upgrade.
/// Databases and disks stay in use. A keeper is skipped while its replica is being built, or while its
/// workload is starting, stopping or moving. The command then exits with 1.
#[derive(Debug, Args)]
pub(crate) struct Options {}

pub(crate) fn run(_: &Options) -> CommandResult {
    let deadline = Instant::now() + TIMEOUT;
    let mut notice = WaitNotice::start();
    let mut killed_pids = Vec::new();
    let mut restarted_workloads: Vec<String> = Vec::new();
    loop {
        let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
        if status.version.as_deref() != Some(VERSION) {
            return Err(CommandError::failed(format!(
                "the agent runs {}, and version {VERSION} is installed. Run `systemctl restart palisade` first",
                describe_version(status.version.as_deref())
            )));
        }

        let mut pending = describe_unreported_keepers(&status);
        for outdated in outdated_keepers(&status) {
            let pid = outdated.keeper.pid;
            if outdated.restart_obstacle.is_none() && !killed_pids.contains(&pid) {
                kill_keeper(pid)?;
                killed_pids.push(pid);
                restarted_workloads.extend(outdated.workloads.iter().map(|&name| name.to_owned()));
            }
            let reason = outdated.restart_obstacle.as_deref().unwrap_or("no new keeper has reported");
            pending.push(format!(
                "the keeper of {} has not restarted: {reason}",
                join_with_and(&outdated.workloads)
            ));
        }

        if pending.is_empty() {
            for name in &restarted_workloads {
                print(&format!("The keeper of {name} now runs version {VERSION}\n"));
            }
            return Ok(ExitCode::SUCCESS);
        }
        let pending = pending.join(". ");
        if Instant::now() > deadline {
            return Err(CommandError::failed(format!(
                "{pending}. Run `palisade replica restart-keepers` later"
            )));
        }
        notice.update(&pending);
        wait::pause(POLL_INTERVAL);
    }
}

/// Returns a sentence for each replica on this host whose keeper has not reported to the agent yet.
fn describe_unreported_keepers(status: &Status) -> Vec<String> {
    let unreported = status.workloads.iter().filter(|workload| {
        let local_replica =
            workload.replication.as_ref().and_then(|replication| replication.replica_on(&status.host));
        local_replica.is_some_and(|replica| replica.keeper.is_none())
    });
    unreported.map(|workload| format!("the keeper of {} has not reported", workload.name)).collect()
}

/// Kills the keeper with the process id `pid`. The keeper's supervisor or the agent then starts the installed
/// version.
fn kill_keeper(pid: i32) -> Result<(), CommandError> {
    let send_signal = |signal| {
        kill(Pid::from_raw(pid), signal).map_err(|error| {
            CommandError::failed(format!(
                "cannot kill the keeper with PID {pid}: {error}. Run this command as root"
            ))
        })
    };
    let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    match arguments.split(|byte| *byte == 0).collect::<Vec<_>>().as_slice() {
        // SAFE-13: this kind of keeper runs the administrator's `follow` program, which copies data from the
        // primary. If `follow` outlived its keeper, it could overwrite the data after a promotion. Keepers
        // before version 0.4.0 do not record their children, so nothing could find the children later.
        // Suspend the keeper, so that it starts no new child, and kill the existing children first.
        [_, b"keep-copy", b"keep", b"copy", ..] => {
            send_signal(Signal::SIGSTOP)?;
            let children_path = format!("/proc/{pid}/task/{pid}/children");
            let children = std::fs::read_to_string(&children_path).or_else(|error| {
                send_signal(Signal::SIGCONT)?;
                Err(CommandError::failed(format!(
                    "cannot read {children_path}: {error}. Its child processes could outlive it, so the keeper will keep running until this host reboots"
                )))
            })?;
            for child in children.split_whitespace().filter_map(|child| child.parse().ok()) {
                // The child may have just exited, so an error is ignored.
                let _ = killpg(Pid::from_raw(child), Signal::SIGKILL);
            }
            send_signal(Signal::SIGKILL)
        }
        [_, b"keep-copy" | b"keep-drbd", ..] => send_signal(Signal::SIGKILL),
        // The keeper has exited since it reported, and another process may have reused its id.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    /// SAFE-13: a keeper's children must not outlive it. A process that is not a keeper must be left alone.
    #[test]
    fn safe_13_only_a_keeper_is_killed_together_with_its_children() {
        let dir = tempfile::tempdir().unwrap();
        for (name, is_keeper) in [("keep-copy", true), ("other", false)] {
            let script = format!(
                "setsid sh -c 'echo runs; sleep {}; echo survived' & wait",
                if is_keeper { 120 } else { 1 }
            );
            std::fs::write(dir.path().join(name), script).unwrap();
            let mut shell = Command::new("sh");
            let mut process =
                shell.args([name, "keep", "copy"]).current_dir(&dir).stdout(Stdio::piped()).spawn().unwrap();
            let mut output = BufReader::new(process.stdout.take().unwrap()).lines().map(Result::unwrap);
            assert_eq!(output.next().unwrap(), "runs");
            kill_keeper(process.id().try_into().unwrap()).unwrap();
            assert_eq!((output.next().is_none(), !process.wait().unwrap().success()), (is_keeper, is_keeper));
        }
    }
}
