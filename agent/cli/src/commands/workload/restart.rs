//! `palisade workload restart`: stops a workload and starts it again.
//!
//! The agent has no restart order, so this command sends a stop and then a start. A stopped workload stays
//! stopped until it is started explicitly. The start is therefore sent even if the stop times out or the
//! operator interrupts the command.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use palisade_client::order_effect::EFFECT_TIMEOUT;
use palisade_client::{AGENT_SOCKET, OrderBody, home_host};
use palisade_config::OrderKind;
use palisade_core::record::AlarmCode;
use palisade_os::wait;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::order_effect::{OrderEffect, WaitOptions, warn_of_kills};
use crate::orders::{self, WorkloadOrderOptions};
use crate::{agent_socket, terminal};

/// The poll interval is short, because it adds to the downtime of the workload.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Restart a workload, and wait until it passes its health check.
///
/// A service starts again on the same host, if that host can take it. If you interrupt the command,
/// the workload is still started again. For a replicated PostgreSQL database, use `palisade replica restart`,
/// which also restarts the standbys.
#[derive(Debug, Args)]
#[command(after_help = examples!("workload restart web"))]
pub(crate) struct Options {
    #[command(flatten)]
    on: WorkloadOrderOptions,
    /// Do not ask for confirmation, even if other workloads depend on this one, or it may move to another
    /// host.
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(
    Options { on: WorkloadOrderOptions { workload: name, reason }, yes }: &Options,
) -> CommandResult {
    orders::check_reason(reason)?;
    let socket = Path::new(AGENT_SOCKET);
    let cluster = load_config(Path::new(CONFIG_PATH))?;
    let status = agent_socket::status(socket)?;
    let Some(workload) = status.workload_named(name) else {
        let names: Vec<String> = status.workloads.iter().map(|workload| workload.name.clone()).collect();
        return Err(orders::unknown_name_error("workload", name, &names));
    };
    let start_hint = format!("run `palisade workload start {name}`");
    if !workload.should_run() {
        return Err(CommandError::failed(format!("workload {name} is stopped. To start it, {start_hint}")));
    }
    let host = workload.running_host().ok_or_else(|| {
        CommandError::failed(format!(
            "workload {name} is not known to be running. To see why, run `palisade status`"
        ))
    })?;

    let body = OrderBody::new(name, reason);
    let mut warnings = orders::protection_losses(socket, OrderKind::Stop, &body);
    // If a virtual machine is not on its preferred (home) host, the cluster may start it there after the stop.
    // This does not apply to a replicated workload, which stays on the host of its primary.
    let away_from_home = home_host::away_workloads(&cluster, &status).into_iter().find(|away| {
        away.workload.name == *name && away.workload.has_guest() && workload.replication.is_none()
    });
    if let Some(away) = away_from_home {
        warnings.push(format!(
            "workload {name} runs on {host}, and may start on {}, its preferred host",
            away.home
        ));
    }
    terminal::confirm_losses(&warnings, *yes)?;
    let give_order = |kind| {
        agent_socket::give_order(socket, kind, &body, |_, known| {
            orders::unknown_name_error("workload", name, known)
        })
    };

    print(&format!(
        "stopping {name} on {host}. If this command is killed and {name} stays stopped, {start_hint}\n"
    ));
    // Block Ctrl-C and similar signals until the start has been sent. A signal only ends the wait for the
    // stop.
    let interrupt_signals = terminal::interrupt_signals();
    let signals = interrupt_signals
        .thread_block()
        .and_then(|()| SignalFd::with_flags(&interrupt_signals, SfdFlags::SFD_NONBLOCK))
        .map_err(|error| CommandError::failed(format!("cannot block signals: {error}")))?;

    let stop_sent_at = Instant::now();
    give_order(OrderKind::Stop)?;
    // Nothing is printed until the start has been sent, because a write to a closed or blocked terminal could
    // prevent the start.
    let mut has_stopped = false;
    let mut stop_failure = None;
    wait::until_true(EFFECT_TIMEOUT, POLL_INTERVAL, || {
        has_stopped = agent_socket::status(socket)
            .is_ok_and(|status| OrderEffect::Stopped(name).progress(&status).is_done());
        if !has_stopped {
            stop_failure = read_stop_failure(socket, host, name);
        }
        has_stopped || stop_failure.is_some() || matches!(signals.read_signal(), Ok(Some(_)))
    });
    give_order(OrderKind::Start).map_err(|error| {
        error.with_hint_if(true, &format!("Workload {name} stays stopped until you {start_hint}"))
    })?;
    let _ = interrupt_signals.thread_unblock();
    warn_of_kills(&OrderEffect::Stopped(name), stop_sent_at);
    if let Some(failure) = stop_failure {
        return Err(CommandError::failed(format!(
            "{failure}\npalisade: workload {name} is set to run again. See `palisade status`"
        )));
    }
    if !has_stopped {
        return Err(CommandError::failed(format!(
            "workload {name} had not stopped yet, so it may not be restarted. It is set to run again. See `palisade status`"
        )));
    }

    WaitOptions::default().wait_for(OrderEffect::Runs(name)).map(|()| ExitCode::SUCCESS)
}

/// Returns the alarm of `host` if it has failed to stop the workload. Waiting any longer would only extend
/// the downtime. A host that does not answer has no alarm to report.
fn read_stop_failure(socket: &Path, host: &str, workload: &str) -> Option<String> {
    let status = agent_socket::status_of_host(socket, host).ok()?;
    let alarm = status
        .active_alarms()
        .find(|alarm| alarm.code == AlarmCode::WorkloadNotKilled && alarm.is_about_workload(workload))?;
    Some(alarm.message.to_owned())
}
