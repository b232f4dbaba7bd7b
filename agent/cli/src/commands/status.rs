//! `palisade status`: shows the state of the cluster as the agent of this host sees it.
//!
//! This module selects the mode and the exit status. The report itself is formatted by
//! [`crate::status_report`].

mod watch;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::forecast::{HostsToLose, request_forecast};
use palisade_client::status::DepartureKind;
use palisade_client::verdict::RebootVerdict;

use crate::agent_socket;
use crate::command::{CommandError, CommandResult, print};
use crate::status_report::{show, show_and_return_verdict};
use crate::time::parse_interval;

/// The exit status of `--before-reboot` if the host must not be rebooted now.
const EXIT_REBOOT_NOT_SAFE: u8 = 3;
/// The exit status of `--check` if something is down or the agent does not answer.
const EXIT_DOWN: u8 = 2;

/// Show the state of the cluster, as this host's agent sees it.
///
/// The first line is the verdict: `All is well`, `Planned work`, `Alarm` and its cause, or `DOWN` and what is down. `All is well` means that
/// every workload answers, and would fail over if its host failed, where the configuration allows that. Look up an alarm by the code in brackets at its end, in
/// /usr/share/doc/palisade/manual/reference/alarms.md. The exit status is 0 if the agent answers.
#[derive(Debug, Args)]
#[command(after_help = examples!("status", "status --watch", "status --before-reboot b"))]
pub(crate) struct Options {
    /// Print JSON.
    #[arg(long, conflicts_with = "watch")]
    json: bool,
    /// Also report the verdict in the exit status. 0: all is well. 1: an alarm, or a host is drained or missing. 2: something is down, or the agent does not answer.
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    /// Check whether a host (by default this one) can be shut down or rebooted now. Exit status 0: it is safe. 3: it is not.
    /// 1: the agent does not answer.
    #[arg(long, value_name = "HOST", num_args = 0..=1, default_missing_value = "", conflicts_with_all = ["watch", "check"])]
    before_reboot: Option<String>,
    /// Show a live view. To quit, press q.
    #[arg(long)]
    watch: bool,
    /// How often --watch refreshes, such as 500ms or 5s.
    #[arg(long, value_name = "TIME", default_value = "1s", requires = "watch", value_parser = parse_interval)]
    interval: Duration,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    run_with_socket(Path::new(AGENT_SOCKET), options)
}

fn run_with_socket(socket: &Path, options: &Options) -> CommandResult {
    match &options.before_reboot {
        Some(host) => check_before_reboot(socket, host, options.json),
        None if options.watch => watch::run(socket, options.interval),
        None if options.check => show_with_exit_status(socket, options.json),
        None => show(socket, options.json).map(|()| ExitCode::SUCCESS),
    }
}

fn show_with_exit_status(socket: &Path, json: bool) -> CommandResult {
    let verdict = show_and_return_verdict(socket, json)
        .map_err(|error| CommandError { exit_status: EXIT_DOWN, ..error })?;
    Ok(ExitCode::from(verdict.condition.exit_status()))
}

/// Reports whether `host` can be rebooted safely. An empty name, which is what clap passes for the bare
/// option, means this host.
fn check_before_reboot(socket: &Path, host: &str, json: bool) -> CommandResult {
    let status = agent_socket::status(socket)?;
    let host = if host.is_empty() { &status.host } else { host };
    crate::orders::require_known_host(&status, host)?;
    let verdict = RebootVerdict::from_forecast(
        host,
        request_forecast(socket, HostsToLose::Host(host), DepartureKind::Leave),
    );
    let text = if json {
        serde_json::to_string(&verdict).map_err(CommandError::invalid_response)? + "\n"
    } else {
        format_reboot_verdict(&verdict)
    };
    print(&text);
    Ok(if verdict.objections.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_REBOOT_NOT_SAFE) })
}

fn format_reboot_verdict(verdict: &RebootVerdict) -> String {
    let RebootVerdict { host, objections, notes } = verdict;
    let mut text = if objections.is_empty() {
        format!("It is safe to reboot host {host} now\n")
    } else {
        format!("Do NOT reboot host {host} now:\n")
    };
    text.extend(objections.iter().map(|objection| format!("- {objection}\n")));
    text.extend(notes.iter().map(|note| format!("Note: {note}\n")));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without `--check` or `--before-reboot`, the exit status says only whether the agent answered.
    #[test]
    fn exit_status_shows_cluster_problems_only_on_request() {
        use clap::Parser;
        #[derive(Parser)]
        struct TestCommandLine {
            #[command(flatten)]
            options: Options,
        }
        let dir = palisade_agent::testing::TempDir::new();
        let socket = palisade_agent::testing::agent::spawn_fake_agent(&dir);
        // In the fake agent's status, host b is dead and the workload db runs on host a.
        for (line, expected) in [
            ("status", Ok(0)),
            ("status --json", Ok(0)),
            ("status --check", Ok(1)),
            ("status --check --json", Ok(1)),
            ("status --before-reboot", Ok(3)),
            ("status --before-reboot b --json", Ok(0)),
            ("status --before-reboot q", Err(2)),
        ] {
            let TestCommandLine { options } = TestCommandLine::try_parse_from(line.split(' ')).unwrap();
            let result = run_with_socket(&socket, &options).map_err(|error| error.exit_status);
            assert_eq!(result, expected.map(ExitCode::from), "{line}");
            let without_agent =
                run_with_socket(&dir.path().join("none"), &options).map_err(|error| error.exit_status);
            assert_eq!(without_agent, Err(if options.check { EXIT_DOWN } else { 1 }), "{line}");
        }
    }
}
