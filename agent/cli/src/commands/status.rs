//! `palisade status`: what the agent of this host sees, for people.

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

/// Of `--before-reboot`: the host should stay for now.
const NOT_SAFE: u8 = 3;
/// Of `--check`: something is down.
const DOWN: u8 = 2;

/// Show the state of the cluster, as this host's agent sees it.
///
/// The first line is the verdict: `All is well`, `Planned work`, `Alarm` and its cause, or `DOWN` and what is down. `All is well` means that
/// every workload answers, and that the loss of any one host is covered. Look up an alarm by the code in brackets at its end, in
/// /usr/share/doc/palisade/manual/reference/alarms.md. Exit status 0: the agent has answered.
#[derive(Debug, Args)]
#[command(after_help = examples!("status", "status --watch", "status --before-reboot b"))]
pub(crate) struct Options {
    /// Print JSON.
    #[arg(long, conflicts_with = "watch")]
    json: bool,
    /// Tell the verdict by the exit status too. 0: all is well. 1: an alarm, or a host is drained or away. 2: something is down, or the agent does not answer.
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    /// Say whether a host (by default this one) can be taken away now, such as for a reboot. Exit status 0: it is safe. 3: it is not.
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
    run_on(Path::new(AGENT_SOCKET), options)
}

fn run_on(socket: &Path, options: &Options) -> CommandResult {
    match &options.before_reboot {
        Some(host) => reboot(socket, host, options.json),
        None if options.watch => watch::run(socket, options.interval),
        None if options.check => check(socket, options.json),
        None => show(socket, options.json),
    }
}

fn check(socket: &Path, json: bool) -> CommandResult {
    let verdict = show_and_return_verdict(socket, json)
        .map_err(|failure| CommandError { exit_status: DOWN, ..failure })?;
    Ok(ExitCode::from(verdict.condition.exit_status()))
}

fn reboot(socket: &Path, host: &str, json: bool) -> CommandResult {
    let status = agent_socket::status(socket)?;
    let host = if host.is_empty() { &status.host } else { host };
    crate::orders::require_known_host(&status, host)?;
    let answer = RebootVerdict::from_forecast(
        host,
        request_forecast(socket, HostsToLose::Host(host), DepartureKind::Leave),
    );
    let text = match json {
        true => serde_json::to_string(&answer).map_err(CommandError::invalid_response)? + "\n",
        false => reboot_in_words(&answer),
    };
    print(&text);
    Ok(if answer.objections.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(NOT_SAFE) })
}

fn reboot_in_words(answer: &RebootVerdict) -> String {
    let RebootVerdict { host, objections: against, notes } = answer;
    let first = match against.is_empty() {
        true => format!("It is safe to reboot host {host} now\n"),
        false => format!("Do NOT reboot host {host} now:\n"),
    };
    let against = against.iter().map(|reason| format!("- {reason}\n"));
    let notes = notes.iter().map(|note| format!("Note: {note}\n"));
    first + &against.chain(notes).collect::<String>()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scripts read the exit status. Without an option it says only whether the agent has answered.
    #[test]
    fn the_exit_status_tells_the_verdict_if_it_is_asked_for() {
        use clap::Parser;
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            options: Options,
        }
        let dir = palisade_agent::testing::TempDir::new();
        let socket = palisade_agent::testing::agent::spawn_fake_agent(&dir);
        // Host b is dead there, and db runs on a.
        for (line, expected) in [
            ("status", Ok(0)),
            ("status --json", Ok(0)),
            ("status --check", Ok(1)),
            ("status --check --json", Ok(1)),
            ("status --before-reboot", Ok(3)),
            ("status --before-reboot b --json", Ok(0)),
            ("status --before-reboot q", Err(2)),
        ] {
            let Line { options } = Line::try_parse_from(line.split(' ')).unwrap();
            let ended = run_on(&socket, &options).map_err(|failure| failure.exit_status);
            assert_eq!(ended, expected.map(ExitCode::from), "{line}");
            let nobody = run_on(&dir.path().join("none"), &options).map_err(|failure| failure.exit_status);
            assert_eq!(nobody, Err(if options.check { DOWN } else { 1 }), "{line}");
        }
    }
}
