//! `palisade disarm`: suspends automatic fencing for a limited time, for example during work on the network.
//!
//! A host that has not received the order still stops its workloads when it loses its quorum. The command
//! therefore waits for every host to acknowledge the order, and only then reports that the work is safe.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use palisade_client::order_effect::{DISARM_PENDING_WARNING, EffectProgress, disarm_progress};
use palisade_client::{AGENT_SOCKET, Status};
use palisade_config::OrderKind;
use palisade_os::wait;

use crate::command::{CommandError, CommandResult, NO_REASON, format_duration, print};
use crate::{agent_socket, orders};

/// How long to wait for the acknowledgements. A reachable host needs only a few heartbeats.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Suspend automatic fencing, for example during network work.
///
/// Once all hosts have acknowledged the command, they keep their workloads running even without quorum, and
/// their watchdogs are stopped. Failed health checks and probes do not restart or move workloads. If a host
/// fails in the meantime, its workloads stay down until fencing resumes and the host is fenced.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// How long to suspend automatic fencing, such as 30min. At most 24h.
    #[arg(long = "for", value_name = "TIME", default_value = "1h")]
    length: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Do not ask for confirmation, even if workloads will be left unprotected.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    orders::give_with_duration(OrderKind::Disarm, "", &options.length, &options.reason, options.yes)?;
    let socket = Path::new(AGENT_SOCKET);
    wait::until_true(ACKNOWLEDGE_TIMEOUT, POLL_INTERVAL, || {
        agent_socket::status(socket).is_ok_and(|status| disarm_progress(&status).is_done())
    });

    // Older releases do not acknowledge the order. They also lack the status field `outage_tolerance`, so
    // that field shows whether a host's release is new enough. A cluster with only one host needs no
    // acknowledgement.
    let supports_acknowledgement = |host: &str| {
        agent_socket::status_of_host(socket, host)
            .is_ok_and(|host_status| host_status.outage_tolerance.is_some() || host_status.hosts.len() == 1)
    };
    print(&describe_outcome(&agent_socket::status(socket)?, supports_acknowledgement)?);
    Ok(ExitCode::SUCCESS)
}

/// Tells the operator whether work on the network is safe now.
///
/// If any host runs an older release, the status lists no missing acknowledgements at all. An empty list is
/// therefore only trusted if `supports_acknowledgement` is true for every host.
fn describe_outcome(
    status: &Status,
    supports_acknowledgement: impl Fn(&str) -> bool,
) -> Result<String, CommandError> {
    let Some(remaining_ms) = status.disarmed_remaining_ms else {
        return Ok(format!("warning: automatic fencing is armed again. {DISARM_PENDING_WARNING}\n"));
    };
    match disarm_progress(status) {
        EffectProgress::Done(_) if status.disarm_unacknowledged_by.is_empty() => {}
        EffectProgress::Done(message) => return Ok(format!("warning: {message}\n")),
        EffectProgress::Pending(reason) | EffectProgress::Stuck(reason) | EffectProgress::Failed(reason) => {
            return Err(CommandError::failed(format!(
                "the command was accepted, but {reason}. To see the cause, run `palisade status`"
            )));
        }
    }

    let mut warnings = String::new();
    for host in status.hosts.iter().filter(|host| !host.is_out_of_cluster()) {
        let name = &host.name;
        if !supports_acknowledgement(name) {
            warnings += &format!(
                "warning: {name} runs an older release or is unreachable, and may still stop its workloads. {DISARM_PENDING_WARNING}\n"
            );
        }
    }
    if !warnings.is_empty() {
        return Ok(warnings);
    }
    Ok(format!(
        "all hosts have acknowledged. You can safely work on the network for {}\n",
        format_duration(remaining_ms)
    ))
}

#[cfg(test)]
mod tests {
    use palisade_client::status::{HostState, HostStatus};

    use super::*;

    #[test]
    fn work_on_the_network_is_safe_only_if_each_host_has_acknowledged() {
        let b = || "b".to_owned();
        let hosts = vec![HostStatus { name: b(), state: HostState::Member, ..HostStatus::default() }];
        let mut status = Status { hosts, disarmed_remaining_ms: Some(60_000), ..Status::default() };
        assert!(
            describe_outcome(&status, |_| true).unwrap().contains("safely work on the network for 1 min")
        );
        assert!(
            describe_outcome(&status, |_| false).unwrap().starts_with("warning: b runs an older release")
        );
        status.disarm_unacknowledged_by.push(b());
        assert!(describe_outcome(&status, |_| true).unwrap().contains("b is unreachable"));
        status.view.push(b());
        assert_eq!(describe_outcome(&status, |_| true).unwrap_err().exit_status, 1);
    }
}
