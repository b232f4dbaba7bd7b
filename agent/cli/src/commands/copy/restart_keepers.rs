//! `palisade copy restart-keepers`.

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
use crate::command::{CommandError, CommandResult, print};

/// An agent that has just restarted needs a few seconds for its quorum, and a keeper starts again within a second.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Restart the keepers on this host that still run another version of Palisade. The package does this after an upgrade.
///
/// A keeper is the process that looks after this host's replica of a workload's data. Databases and disks stay in use. A keeper is left alone
/// while its replica is being built, or while its workload starts, stops or moves. Exit status 1: such a keeper remains.
#[derive(Debug, Args)]
pub(crate) struct Options {}

pub(crate) fn run(_: &Options) -> CommandResult {
    let deadline = Instant::now() + TIMEOUT;
    let mut ended = Vec::new();
    let mut restarted: Vec<String> = Vec::new();
    loop {
        let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
        if status.version.as_deref() != Some(VERSION) {
            return Err(CommandError::failed(format!(
                "the agent runs {}, and version {VERSION} is installed. Run `systemctl restart palisade` first",
                describe_version(status.version.as_deref())
            )));
        }
        let mut remaining = unreported(&status);
        for outdated in outdated_keepers(&status) {
            let pid = outdated.keeper.pid;
            if outdated.restart_obstacle.is_none() && !ended.contains(&pid) {
                end(pid)?;
                ended.push(pid);
                restarted.extend(outdated.workloads.iter().map(|&name| name.to_owned()));
            }
            let why = outdated.restart_obstacle.as_deref().unwrap_or("no new keeper has reported");
            remaining.push(format!(
                "the keeper of {} has not restarted: {why}",
                join_with_and(&outdated.workloads)
            ));
        }
        if remaining.is_empty() {
            restarted
                .iter()
                .for_each(|name| print(&format!("The keeper of {name} runs version {VERSION} now\n")));
            return Ok(ExitCode::SUCCESS);
        }
        if Instant::now() > deadline {
            let remaining = remaining.join(". ");
            return Err(CommandError::failed(format!(
                "{remaining}. Run `palisade replica restart-keepers` later"
            )));
        }
        wait::pause(POLL_INTERVAL);
    }
}

/// A sentence for each copy on this host whose keeper has not told the agent about itself yet.
fn unreported(status: &Status) -> Vec<String> {
    let silent = status.workloads.iter().filter(|workload| {
        let own = workload.replication.as_ref().and_then(|copies| copies.replica_on(&status.host));
        own.is_some_and(|copy| copy.keeper.is_none())
    });
    silent.map(|workload| format!("the keeper of {} has not reported", workload.name)).collect()
}

/// Its supervisor or the agent then starts the installed program.
fn end(pid: i32) -> Result<(), CommandError> {
    let signal = |signal| {
        kill(Pid::from_raw(pid), signal).map_err(|error| {
            CommandError::failed(format!(
                "cannot end the keeper with the process id {pid}: {error}. Run this command as root"
            ))
        })
    };
    let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    match arguments.split(|byte| *byte == 0).collect::<Vec<_>>().as_slice() {
        // SAFE-13: the administrator's `follow` could overwrite the data after a promotion, and a keeper before 0.4.0 has not recorded it.
        [_, b"keep-copy", b"keep", b"copy", ..] => {
            signal(Signal::SIGSTOP)?;
            let list = format!("/proc/{pid}/task/{pid}/children");
            let children = std::fs::read_to_string(&list).or_else(|error| {
                signal(Signal::SIGCONT)?;
                Err(CommandError::failed(format!(
                    "cannot read {list}: {error}. A program of this keeper could outlive it, so the keeper goes on until this host reboots"
                )))
            })?;
            for child in children.split_whitespace().filter_map(|child| child.parse().ok()) {
                // It may have ended in this moment.
                let _ = killpg(Pid::from_raw(child), Signal::SIGKILL);
            }
            signal(Signal::SIGKILL)
        }
        [_, b"keep-copy" | b"keep-drbd", ..] => signal(Signal::SIGKILL),
        // The keeper has ended since it reported, and another process may have its number.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn safe_13_a_keeper_ends_with_its_follow_and_another_process_goes_on() {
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
            end(process.id().try_into().unwrap()).unwrap();
            assert_eq!((output.next().is_none(), !process.wait().unwrap().success()), (is_keeper, is_keeper));
        }
    }
}
