//! The steps of a restart. Each begins only after a reading has confirmed the one before.

use std::time::{Duration, Instant};

use palisade_client::status::TakeoverReadiness;
use palisade_config::OrderKind;
use palisade_os::wait::PollResult;

use super::super::servers::{DatabaseServers, DatabaseWorkloadStatus, STEP_TIMEOUT};
use super::{RestartMethod, RestartPlan, is_synchronous_strict, restart_obstacle};
use crate::command::{CommandError, print};

/// A server that stays down for so long with an error does not start. The error of an earlier run is in its log for a shorter time.
const FAILED_START: Duration = Duration::from_secs(10);
/// A primary goes on without a standby within a few heartbeats.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn restart_all(
    servers: &DatabaseServers<'_>,
    RestartPlan { primary, standbys, method: way }: &RestartPlan,
) -> Result<(), CommandError> {
    for host in standbys {
        restart_standby(servers, host, primary)?;
    }
    servers.checkpoint(primary)?;
    if let RestartMethod::Switchover(host) = way {
        await_standby(servers, &Before { started_ms: None, ..Before::of(&servers.read()?, host) })?;
    }
    // Minutes may have passed since the plan.
    let now = servers.read()?;
    still_runs_on(&now, primary)?;
    if let Some(why) = now.replicas().into_iter().find_map(restart_obstacle) {
        return Err(CommandError::failed(why));
    }
    let before = Before::of(&now, primary);
    match way {
        RestartMethod::Switchover(host) => {
            servers.send_order(OrderKind::Move, host)?;
            if !is_synchronous_strict(&now) && servers.await_takeover(host) {
                // Otherwise the clients would also wait for the start of the previous primary. If this fails, they do.
                drop(servers.send_order(OrderKind::ReleaseReplica, primary));
            }
            await_primary(servers, host, &before)?;
            print(&await_standby(servers, &before)?);
        }
        RestartMethod::InPlace(_) => {
            servers.send_order(OrderKind::RestartReplica, primary)?;
            await_primary(servers, primary, &before)?;
            servers.read_fresh()?;
            for host in standbys {
                await_standby(servers, &Before { started_ms: None, ..Before::of(&now, host) })?;
                // Only now may the standby have the lower values.
                if servers
                    .read_fresh()?
                    .server(host)
                    .is_some_and(|server| !server.lowered_settings.is_empty())
                {
                    servers.checkpoint(primary)?;
                    restart_standby(servers, host, primary)?;
                }
            }
        }
    }
    // A standby may have paused or restarted since its own step, because of the primary's new values.
    servers.read_fresh()?;
    for host in standbys
        .iter()
        .filter(|host| !matches!(way, RestartMethod::Switchover(successor) if successor == *host))
    {
        await_standby(servers, &Before { started_ms: None, ..Before::of(&now, host) })?;
    }
    match servers.read()?.replicas().into_iter().find(|copy| !copy.restart_pending.is_empty()) {
        Some(copy) => Err(CommandError::failed(format!(
            "a restart is still pending on {}: {}",
            copy.host,
            copy.restart_pending.join(", ")
        ))),
        None => Ok(()),
    }
}

/// For `--standby`.
pub(super) fn restart_standby_only(
    servers: &DatabaseServers<'_>,
    now: &DatabaseWorkloadStatus,
    host: &str,
) -> Result<(), CommandError> {
    let name = servers.workload;
    let (Some(copy), Some(primary)) = (now.replica(host).filter(|copy| !copy.is_primary()), now.primary())
    else {
        return Err(CommandError::failed(format!(
            "{host} has no standby that follows a primary of {name}. See `palisade replica list`"
        )));
    };
    match restart_obstacle(copy) {
        Some(why) => Err(CommandError::failed(format!("nothing was restarted, because {why}"))),
        None if copy.restart_pending.is_empty() => {
            print(&format!("no restart is pending on {host}\n"));
            Ok(())
        }
        None => restart_standby(servers, host, &primary.host),
    }
}

/// A server before a step.
struct Before<'a> {
    host: &'a str,
    /// `None`: any start will do.
    started_ms: Option<u64>,
    /// A copy at the other site does not count with `replication = "async"`.
    counted: bool,
}

impl<'a> Before<'a> {
    fn of(now: &DatabaseWorkloadStatus, host: &'a str) -> Self {
        let started_ms = now.server(host).and_then(|server| server.started_at_ms);
        Self { host, started_ms, counted: now.replica(host).is_some_and(|copy| copy.is_in_sync) }
    }
}

fn still_runs_on(now: &DatabaseWorkloadStatus, primary: &str) -> Result<(), CommandError> {
    match now.primary().is_some_and(|copy| copy.host == primary) {
        true => Ok(()),
        false => Err(CommandError::failed(format!("{primary} is not the primary any more"))),
    }
}

fn restart_standby(servers: &DatabaseServers<'_>, host: &str, primary: &str) -> Result<(), CommandError> {
    // The standby is away for a shorter time then. One that cannot do it may need the restart all the more.
    drop(servers.checkpoint(host));
    let now = servers.read()?;
    still_runs_on(&now, primary)?;
    let before = Before::of(&now, host);
    if before.counted && !is_synchronous_strict(&now) {
        // Otherwise the clients would wait until the primary has noticed that the standby is gone.
        servers.send_order(OrderKind::ReleaseReplica, host)?;
        let released = servers.poll_until(RELEASE_TIMEOUT, |now| {
            match now.replica(host).is_some_and(|copy| copy.is_in_sync) {
                true => PollResult::Pending(format!("{primary} still waits for the replica on {host}")),
                false => PollResult::Done(()),
            }
        });
        // The restart is as safe without it.
        drop(released);
    }
    servers.send_order(OrderKind::RestartReplica, host)?;
    print(&await_standby(servers, &before)?);
    Ok(())
}

/// Waits until a server has started again, follows the primary, and can take over if it has counted before. Returns that as a line.
fn await_standby(servers: &DatabaseServers<'_>, before: &Before<'_>) -> Result<String, CommandError> {
    let (host, mut down_since) = (before.host, None);
    servers.poll_until(STEP_TIMEOUT, |now| {
        let Some((copy, server)) = now.replica(host).zip(now.server(host)) else {
            return PollResult::Pending(format!("{host} does not report its replica"));
        };
        down_since = server.exit_error.as_ref().map(|_| down_since.unwrap_or_else(Instant::now));
        if let Some(error) =
            server.exit_error.as_ref().filter(|_| down_since.is_some_and(|at| at.elapsed() > FAILED_START))
        {
            return PollResult::Failed(format!("PostgreSQL does not start on {host}: {error}"));
        }
        if server.started_at_ms.is_none() || server.started_at_ms == before.started_ms {
            let why = server.no_answer_reason.as_deref().unwrap_or("it has not stopped yet");
            return PollResult::Pending(format!("PostgreSQL on {host} has not started again: {why}"));
        }
        let runs = format!("{host} runs PostgreSQL {} as a standby", server.version);
        let behind = |state: &str| {
            PollResult::PendingBytes(
                format!("the replica on {host} {state}"),
                copy.unapplied_bytes().unwrap_or(u64::MAX),
            )
        };
        match copy.takeover_readiness() {
            _ if copy.is_primary() => PollResult::Failed(format!("{host} has become the primary")),
            _ if copy.behind_bytes.is_none() => behind("does not follow the primary"),
            TakeoverReadiness::Ready => PollResult::Done(format!("{runs}, and can take over\n")),
            TakeoverReadiness::OutOfSync if !before.counted => PollResult::Done(format!("{runs}\n")),
            TakeoverReadiness::OutOfSync | TakeoverReadiness::Unknown => behind("is not in sync"),
            TakeoverReadiness::Slow(_) => behind("has not applied all that it has received"),
            TakeoverReadiness::WouldFail(why) => behind(&format!("cannot take over: {why}")),
        }
    })
}

/// Waits until `host` accepts the writes, and the server that was the primary `before` does not.
fn await_primary(servers: &DatabaseServers<'_>, host: &str, before: &Before<'_>) -> Result<(), CommandError> {
    let name = servers.workload;
    let version = servers.poll_until(STEP_TIMEOUT, |now| {
        let Some((copy, server)) = now.primary().and_then(|copy| Some((copy, copy.server.as_ref()?))) else {
            return PollResult::Pending(format!("workload {name} does not run"));
        };
        // Only a standby reports a delay.
        let is_new = server.started_at_ms.is_some() && server.replay_delay_ms.is_none();
        match () {
            () if !is_new || (copy.host == before.host && server.started_at_ms == before.started_ms) => {
                PollResult::Pending(format!("workload {name} has not started again"))
            }
            () if copy.host == host => PollResult::Done(server.version.clone()),
            () => PollResult::Failed(format!(
                "{host} has not started {name}. To see the cause, run `palisade why {name}`"
            )),
        }
    })?;
    print(&format!("{host} runs PostgreSQL {version} as the primary\n"));
    Ok(())
}
