//! `palisade copy restart`. A standby restarts first, so a program or a setting with which PostgreSQL does not start never stops the primary.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use palisade_client::status::{CopyStatus, Takeover};
use palisade_client::{SOCKET, all_of};
use palisade_core::config::Verb;

use super::servers::{Reading, STEP_TIMEOUT, Seen, Servers};
use crate::command::{Ended, Failure, print};
use crate::{socket, terminal};

/// A server that stays down for so long with an error does not start. The error of an earlier run is in its log for a shorter time.
const FAILED_START: Duration = Duration::from_secs(10);
/// A primary goes on without a standby within a few heartbeats.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Restart PostgreSQL on every host with a copy, for a new program or a setting that needs a restart.
///
/// The standbys restart first. Then one of them takes over, and the previous primary restarts as a standby. Clients lose their connections
/// once. The command says what it will do, and ends at the first step that fails.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The workload's name in the configuration.
    workload: String,
    /// Restart the primary on its host instead of a switchover. This keeps the rows of unlogged tables.
    #[arg(long)]
    in_place: bool,
    /// The reason for this command, which is written to Palisade's journal.
    #[arg(long, value_name = "TEXT", default_value = "palisade copy restart")]
    reason: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// What the command is going to do.
struct Plan {
    primary: String,
    standbys: Vec<String>,
    way: Way,
}

/// How the primary restarts.
enum Way {
    /// The standby on this host takes over.
    Switchover(String),
    /// With the reason.
    InPlace(String),
}

pub(crate) fn run(options: &Options) -> Ended {
    let name = &options.workload;
    let servers = Servers { name, reason: &options.reason };
    let before = servers.read_anew()?;
    let plan = plan(&before, options.in_place)
        .map_err(|why| Failure::failed(format!("nothing was restarted, because {why}")))?;
    print(&plan.words());
    terminal::accept(&plan.warnings(&before), options.yes)?;
    crate::backups::wait_for_backups(name);
    carry_out(&servers, &plan).map_err(|failure| {
        let runs = servers.read().ok().and_then(|now| Some(now.primary()?.host.clone()));
        let runs = runs.map_or_else(
            || format!("`palisade status` shows whether {name} runs"),
            |host| format!("{name} runs on {host}"),
        );
        Failure::failed(format!(
            "{}. The restart ends here, and {runs}. Repair the cause, and repeat the command",
            failure.message
        ))
    })?;
    Ok(ExitCode::SUCCESS)
}

fn plan(now: &Reading, in_place: bool) -> Result<Plan, String> {
    let name = &now.0.name;
    let primary =
        now.primary().ok_or_else(|| format!("workload {name} is not running. See `palisade status`"))?;
    if let Some(why) = now.copies().into_iter().find_map(obstacle) {
        return Err(why);
    }
    let standbys: Vec<&CopyStatus> = now.copies().into_iter().filter(|copy| !copy.is_primary()).collect();
    let status = socket::status(Path::new(SOCKET)).map_err(|failure| failure.message)?;
    let can_run = |copy: &&&CopyStatus| {
        copy.complete && now.0.can_run_on.iter().flatten().any(|host| *host == copy.host)
    };
    let is_near = |copy: &&&CopyStatus| status.site_of(&copy.host) == status.site_of(&primary.host);
    let lowered = primary.server.as_ref().map(|server| server.lowered.as_slice()).unwrap_or_default();
    let way = match standbys.iter().filter(can_run).find(is_near) {
        _ if in_place => Way::InPlace("of --in-place".to_owned()),
        _ if !lowered.is_empty() => Way::InPlace(format!("a switchover cannot lower {}", all_of(lowered))),
        Some(successor) => Way::Switchover(successor.host.clone()),
        None if status.sites.is_empty() => Way::InPlace("no other host can take over now".to_owned()),
        None => Way::InPlace("no other host at its site can take over now".to_owned()),
    };
    Ok(Plan {
        primary: primary.host.clone(),
        standbys: standbys.iter().map(|copy| copy.host.clone()).collect(),
        way,
    })
}

/// Why this copy must not be restarted, or could not confirm it.
fn obstacle(copy: &CopyStatus) -> Option<String> {
    let host = &copy.host;
    let Some(server) = &copy.server else { return Servers::out_of_reach(copy) };
    if !copy.is_primary() && copy.state != "standby" {
        return Some(format!(
            "the copy on {host} is not usable yet. `palisade copy list` shows what it does"
        ));
    }
    if !server.file_errors.is_empty() {
        return Some(format!("the configuration on {host} has errors: {}", server.file_errors.join(". ")));
    }
    let silent = server.silent_because.as_ref().filter(|_| copy.is_primary());
    silent.map(|why| format!("the primary on {host} does not answer: {why}"))
}

impl Plan {
    fn words(&self) -> String {
        let primary = &self.primary;
        let standbys = self.standbys.iter().map(|host| format!("the standby on {host} restarts"));
        let last = match &self.way {
            Way::Switchover(host) => format!("{host} takes over, and {primary} restarts as a standby"),
            Way::InPlace(why) => format!("the primary restarts on {primary}, because {why}"),
        };
        standbys.chain([last]).zip(1..).map(|(step, number)| format!("{number}. {step}\n")).collect()
    }

    fn warnings(&self, now: &Reading) -> Vec<String> {
        let name = &now.0.name;
        let mut warnings =
            vec![format!("the clients of {name} lose their connections and their open transactions once")];
        if let [only] = self.standbys.as_slice() {
            warnings.push(match is_strict(now) {
                true => format!("while {only} restarts, writes wait, because of `synchronous_strict`"),
                false => format!("while {only} restarts, no other host can take over"),
            });
        }
        if let Way::Switchover(_) = self.way {
            warnings.push(
                "unlogged tables are empty after the switchover. To keep their rows, add --in-place"
                    .to_owned(),
            );
        }
        warnings
    }
}

fn is_strict(now: &Reading) -> bool {
    now.0.copies.as_ref().is_some_and(|copies| copies.synchronous_strict)
}

fn carry_out(servers: &Servers<'_>, Plan { primary, standbys, way }: &Plan) -> Result<(), Failure> {
    for host in standbys {
        restart_standby(servers, host, primary)?;
    }
    servers.checkpoint(primary)?;
    if let Way::Switchover(host) = way {
        await_standby(servers, &Before { started_ms: None, ..Before::of(&servers.read()?, host) })?;
    }
    // Minutes may have passed since the plan.
    let now = servers.read()?;
    still_runs_on(&now, primary)?;
    if let Some(why) = now.copies().into_iter().find_map(obstacle) {
        return Err(Failure::failed(why));
    }
    let before = Before::of(&now, primary);
    match way {
        Way::Switchover(host) => {
            servers.order(Verb::Move, host)?;
            await_primary(servers, host, &before)?;
            print(&await_standby(servers, &before)?);
        }
        Way::InPlace(_) => {
            servers.order(Verb::RestartCopy, primary)?;
            await_primary(servers, primary, &before)?;
            for host in standbys {
                await_standby(servers, &Before { started_ms: None, ..Before::of(&now, host) })?;
                // Only now may the standby have the lower values.
                if servers.read_anew()?.server(host).is_some_and(|server| !server.lowered.is_empty()) {
                    servers.checkpoint(primary)?;
                    restart_standby(servers, host, primary)?;
                }
            }
        }
    }
    match servers.read()?.copies().into_iter().find(|copy| !copy.restart_pending.is_empty()) {
        Some(copy) => Err(Failure::failed(format!(
            "a restart is still pending on {}: {}",
            copy.host,
            copy.restart_pending.join(", ")
        ))),
        None => Ok(()),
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
    fn of(now: &Reading, host: &'a str) -> Self {
        let started_ms = now.server(host).and_then(|server| server.started_ms);
        Self { host, started_ms, counted: now.copy(host).is_some_and(|copy| copy.complete) }
    }
}

fn still_runs_on(now: &Reading, primary: &str) -> Result<(), Failure> {
    match now.primary().is_some_and(|copy| copy.host == primary) {
        true => Ok(()),
        false => Err(Failure::failed(format!("{primary} is not the primary any more"))),
    }
}

fn restart_standby(servers: &Servers<'_>, host: &str, primary: &str) -> Result<(), Failure> {
    // The standby is away for a shorter time then. One that cannot do it may need the restart all the more.
    drop(servers.checkpoint(host));
    let now = servers.read()?;
    still_runs_on(&now, primary)?;
    let before = Before::of(&now, host);
    if before.counted && !is_strict(&now) {
        // Otherwise the clients would wait until the primary has noticed that the standby is gone.
        servers.order(Verb::ReleaseCopy, host)?;
        servers.until(RELEASE_TIMEOUT, |now| match now.copy(host).is_some_and(|copy| copy.complete) {
            true => Seen::NotYet(format!("{primary} still waits for the copy on {host}")),
            false => Seen::Done(()),
        })?;
    }
    servers.order(Verb::RestartCopy, host)?;
    print(&await_standby(servers, &before)?);
    Ok(())
}

/// Waits until a server has started again, follows the primary, and can take over if it has counted before. Returns that as a line.
fn await_standby(servers: &Servers<'_>, before: &Before<'_>) -> Result<String, Failure> {
    let (host, mut down_since) = (before.host, None);
    servers.until(STEP_TIMEOUT, |now| {
        let Some((copy, server)) = now.copy(host).zip(now.server(host)) else {
            return Seen::NotYet(format!("{host} does not report its copy"));
        };
        down_since = server.ended_with.as_ref().map(|_| down_since.unwrap_or_else(Instant::now));
        if let Some(error) =
            server.ended_with.as_ref().filter(|_| down_since.is_some_and(|at| at.elapsed() > FAILED_START))
        {
            return Seen::Failed(format!("PostgreSQL does not start on {host}: {error}"));
        }
        if server.started_ms.is_none() || server.started_ms == before.started_ms {
            let why = server.silent_because.as_deref().unwrap_or("it has not stopped yet");
            return Seen::NotYet(format!("PostgreSQL on {host} has not started again: {why}"));
        }
        let runs = format!("{host} runs PostgreSQL {} as a standby", server.version);
        let behind = |state: &str| {
            Seen::Behind(format!("the copy on {host} {state}"), copy.unapplied_bytes().unwrap_or(u64::MAX))
        };
        match copy.takeover() {
            _ if copy.is_primary() => Seen::Failed(format!("{host} has become the primary")),
            _ if copy.behind_bytes.is_none() => behind("does not follow the primary"),
            Takeover::Prompt => Seen::Done(format!("{runs}, and can take over\n")),
            Takeover::Incomplete if !before.counted => Seen::Done(format!("{runs}\n")),
            Takeover::Incomplete | Takeover::Unknown => behind("does not have all data"),
            Takeover::Slow(_) => behind("has not applied all that it has received"),
            Takeover::Fails(why) => behind(&format!("cannot take over: {why}")),
        }
    })
}

/// Waits until `host` accepts the writes, and the server that was the primary `before` does not.
fn await_primary(servers: &Servers<'_>, host: &str, before: &Before<'_>) -> Result<(), Failure> {
    let name = servers.name;
    let version = servers.until(STEP_TIMEOUT, |now| {
        let Some((copy, server)) = now.primary().and_then(|copy| Some((copy, copy.server.as_ref()?))) else {
            return Seen::NotYet(format!("workload {name} does not run"));
        };
        // Only a standby reports a delay.
        let is_new = server.started_ms.is_some() && server.replay_delay_ms.is_none();
        match () {
            () if !is_new || (copy.host == before.host && server.started_ms == before.started_ms) => {
                Seen::NotYet(format!("workload {name} has not started again"))
            }
            () if copy.host == host => Seen::Done(server.version.clone()),
            () => Seen::Failed(format!(
                "{host} has not started {name}. To see the cause, run `palisade why {name}`"
            )),
        }
    })?;
    print(&format!("{host} runs PostgreSQL {version} as the primary\n"));
    Ok(())
}
