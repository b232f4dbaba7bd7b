//! Carries out a rolling restart of a replicated PostgreSQL database.
//!
//! Each step sends an order to the agents, and then polls the servers' status until the order has taken
//! effect. The next step only begins after that.
//!
//! Replication is synchronous, so commits on the primary wait for a standby that is in sync. To *release* a
//! standby is to tell the primary to stop waiting for it. With the setting `synchronous_strict`, that is not
//! allowed.

use std::time::{Duration, Instant};

use palisade_client::status::TakeoverReadiness;
use palisade_config::OrderKind;
use palisade_os::wait::PollResult;

use super::super::servers::{DatabaseServers, DatabaseWorkloadStatus, STEP_TIMEOUT};
use super::{RestartMethod, RestartPlan, restart_obstacle};
use crate::command::{CommandError, print};

/// How long a server must keep reporting an exit error before its start counts as failed. At first, the error
/// may be left over from the server's previous run.
const START_FAILURE_DELAY: Duration = Duration::from_secs(10);
/// How long to wait for the release of a standby, which normally takes a few heartbeats.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Restarts the standbys and then the primary. Fails if a restart is still pending on any host afterwards.
pub(super) fn restart_all(servers: &DatabaseServers<'_>, plan: &RestartPlan) -> Result<(), CommandError> {
    let RestartPlan { primary, standbys, method } = plan;
    for host in standbys {
        restart_standby(servers, host, primary)?;
    }
    servers.checkpoint(primary)?;
    if let RestartMethod::Switchover { successor } = method {
        await_standby(servers, &Baseline::without_restart(&servers.read()?, successor))?;
    }

    // Minutes may have passed since the plan was made, so check its assumptions again.
    let database = servers.read()?;
    check_is_primary(&database, primary)?;
    if let Some(obstacle) = database.replicas().into_iter().find_map(restart_obstacle) {
        return Err(CommandError::failed(obstacle));
    }

    let old_primary = Baseline::before_restart(&database, primary);
    match method {
        RestartMethod::Switchover { successor } => {
            servers.send_order(OrderKind::Move, successor)?;
            if !database.is_synchronous_strict() && servers.await_takeover(successor) {
                // Without the release, commits on the new primary wait until the old one is back as a
                // standby. Such a wait only delays the clients, so a failed release is ignored.
                drop(servers.send_order(OrderKind::ReleaseReplica, primary));
            }
            await_primary(servers, successor, &old_primary)?;
            print(&await_standby(servers, &old_primary)?);
        }
        RestartMethod::InPlace(_) => {
            servers.send_order(OrderKind::RestartReplica, primary)?;
            await_primary(servers, primary, &old_primary)?;
            servers.read_fresh()?;
            for host in standbys {
                await_standby(servers, &Baseline::without_restart(&database, host))?;
                // Some settings, such as `max_connections`, must not be lower on a standby than on its
                // primary. A standby can therefore lower them only after the primary has restarted, so it
                // needs a second restart.
                let has_settings_to_lower = servers
                    .read_fresh()?
                    .server(host)
                    .is_some_and(|server| !server.lowered_settings.is_empty());
                if has_settings_to_lower {
                    servers.checkpoint(primary)?;
                    restart_standby(servers, host, primary)?;
                }
            }
        }
    }

    // The primary's new settings may have made a standby pause or restart, so wait for the standbys once
    // more.
    servers.read_fresh()?;
    for host in standbys {
        let is_promoted = matches!(method, RestartMethod::Switchover { successor } if successor == host);
        if !is_promoted {
            await_standby(servers, &Baseline::without_restart(&database, host))?;
        }
    }
    check_no_restart_pending(&servers.read()?)
}

/// Restarts only the standby on `host`, and only if a restart is pending there. This implements `--standby`.
pub(super) fn restart_standby_only(
    servers: &DatabaseServers<'_>,
    database: &DatabaseWorkloadStatus,
    host: &str,
) -> Result<(), CommandError> {
    let name = servers.workload;
    let (Some(replica), Some(primary)) =
        (database.replica(host).filter(|replica| !replica.is_primary()), database.primary())
    else {
        return Err(CommandError::failed(format!(
            "{host} has no standby that follows a primary of {name}. See `palisade replica list`"
        )));
    };
    match restart_obstacle(replica) {
        Some(obstacle) => Err(CommandError::failed(format!("nothing was restarted, because {obstacle}"))),
        None if replica.restart_pending.is_empty() => {
            print(&format!("no restart is pending on {host}\n"));
            Ok(())
        }
        None => restart_standby(servers, host, &primary.host),
    }
}

/// The state of a server before a step, against which the step's effect is checked.
struct Baseline<'a> {
    host: &'a str,
    /// The start time of the server process that the step has to replace. If `None`, any running process is
    /// accepted.
    started_at_ms: Option<u64>,
    /// Whether the replica was in sync before the step, and so has to be in sync again afterwards. With
    /// `replication = "async"`, a replica at another site is never in sync.
    was_in_sync: bool,
}

impl<'a> Baseline<'a> {
    /// The baseline for a server that is about to be restarted.
    fn before_restart(database: &DatabaseWorkloadStatus, host: &'a str) -> Self {
        Self {
            host,
            started_at_ms: database.server(host).and_then(|server| server.started_at_ms),
            was_in_sync: database.replica(host).is_some_and(|replica| replica.is_in_sync),
        }
    }

    /// The baseline for a server that only has to catch up with its primary.
    fn without_restart(database: &DatabaseWorkloadStatus, host: &'a str) -> Self {
        Self { started_at_ms: None, ..Self::before_restart(database, host) }
    }
}

fn check_is_primary(database: &DatabaseWorkloadStatus, host: &str) -> Result<(), CommandError> {
    if database.primary().is_some_and(|primary| primary.host == host) {
        return Ok(());
    }
    Err(CommandError::failed(format!("{host} is no longer the primary")))
}

fn check_no_restart_pending(database: &DatabaseWorkloadStatus) -> Result<(), CommandError> {
    match database.replicas().into_iter().find(|replica| !replica.restart_pending.is_empty()) {
        Some(replica) => Err(CommandError::failed(format!(
            "a restart is still pending on {}: {}",
            replica.host,
            replica.restart_pending.join(", ")
        ))),
        None => Ok(()),
    }
}

fn restart_standby(servers: &DatabaseServers<'_>, host: &str, primary: &str) -> Result<(), CommandError> {
    // A checkpoint shortens the downtime. A failure is ignored, because the restart may be what repairs the
    // standby.
    drop(servers.checkpoint(host));
    let database = servers.read()?;
    check_is_primary(&database, primary)?;

    let baseline = Baseline::before_restart(&database, host);
    if baseline.was_in_sync && !database.is_synchronous_strict() {
        // Without the release, commits would wait until the primary notices that the standby is gone.
        servers.send_order(OrderKind::ReleaseReplica, host)?;
        let released = servers.poll_until(RELEASE_TIMEOUT, |database| {
            if database.replica(host).is_some_and(|replica| replica.is_in_sync) {
                PollResult::Pending(format!("{primary} is still waiting for the replica on {host}"))
            } else {
                PollResult::Done(())
            }
        });
        // The release only avoids a delay, so the restart continues after a timeout too.
        drop(released);
    }

    servers.send_order(OrderKind::RestartReplica, host)?;
    print(&await_standby(servers, &baseline)?);
    Ok(())
}

/// Waits until the server of `baseline` runs as a standby and follows the primary. If the replica was in sync
/// before, it must also be ready to take over. Returns a line that reports this to the operator.
fn await_standby(servers: &DatabaseServers<'_>, baseline: &Baseline<'_>) -> Result<String, CommandError> {
    let host = baseline.host;
    let mut down_since = None;
    servers.poll_until(STEP_TIMEOUT, |database| {
        let (Some(replica), Some(server)) = (database.replica(host), database.server(host)) else {
            return PollResult::Pending(format!("{host} is not reporting its replica"));
        };
        if let Some(error) = &server.exit_error {
            if down_since.get_or_insert_with(Instant::now).elapsed() > START_FAILURE_DELAY {
                return PollResult::Failed(format!("PostgreSQL does not start on {host}: {error}"));
            }
        } else {
            down_since = None;
        }
        if server.started_at_ms.is_none() || server.started_at_ms == baseline.started_at_ms {
            let reason = server.no_answer_reason.as_deref().unwrap_or("it has not stopped yet");
            return PollResult::Pending(format!("PostgreSQL on {host} has not started again: {reason}"));
        }
        if replica.is_primary() {
            return PollResult::Failed(format!("{host} has become the primary"));
        }

        // As long as the number of unapplied bytes falls, the wait does not time out.
        let pending_because = |state: &str| {
            PollResult::PendingBytes(
                format!("the replica on {host} {state}"),
                replica.unapplied_bytes().unwrap_or(u64::MAX),
            )
        };
        if replica.behind_bytes.is_none() {
            return pending_because("is not following the primary");
        }
        let summary = format!("{host} runs PostgreSQL {} as a standby", server.version);
        match replica.takeover_readiness() {
            TakeoverReadiness::Ready => PollResult::Done(format!("{summary}, and can take over\n")),
            TakeoverReadiness::OutOfSync if !baseline.was_in_sync => PollResult::Done(format!("{summary}\n")),
            TakeoverReadiness::OutOfSync | TakeoverReadiness::Unknown => pending_because("is not in sync"),
            TakeoverReadiness::Slow(_) => {
                pending_because("has not replayed all of the WAL that it has received")
            }
            TakeoverReadiness::WouldFail(reason) => pending_because(&format!("cannot take over: {reason}")),
        }
    })
}

/// Waits until a new server process has replaced `old_primary` and accepts writes. Fails if the new primary
/// is not on `host`.
fn await_primary(
    servers: &DatabaseServers<'_>,
    host: &str,
    old_primary: &Baseline<'_>,
) -> Result<(), CommandError> {
    let name = servers.workload;
    let version = servers.poll_until(STEP_TIMEOUT, |database| {
        let Some((primary, server)) =
            database.primary().and_then(|primary| Some((primary, primary.server.as_ref()?)))
        else {
            return PollResult::Pending(format!("workload {name} is not running"));
        };
        // A server that still reports a replay delay has not finished its promotion.
        let accepts_writes = server.started_at_ms.is_some() && server.replay_delay_ms.is_none();
        let is_old_process =
            primary.host == old_primary.host && server.started_at_ms == old_primary.started_at_ms;
        if !accepts_writes || is_old_process {
            PollResult::Pending(format!("workload {name} has not started again"))
        } else if primary.host == host {
            PollResult::Done(server.version.clone())
        } else {
            PollResult::Failed(format!(
                "{host} has not started {name}. To see the cause, run `palisade why {name}`"
            ))
        }
    })?;
    print(&format!("{host} runs PostgreSQL {version} as the primary\n"));
    Ok(())
}
