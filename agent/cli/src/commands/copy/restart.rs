//! `palisade copy restart`. A standby restarts first, so a program or a setting with which PostgreSQL does not start never stops the primary.

mod steps;

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::status::{ReplicaRole, ReplicaStatus};
use palisade_client::{AGENT_SOCKET, join_with_and};

use super::servers::{DatabaseServers, DatabaseWorkloadStatus};
use crate::command::{CommandError, CommandResult, print};
use crate::{agent_socket, terminal};

/// Restart PostgreSQL on every host with a replica, for a new program or a setting that needs a restart.
///
/// The standbys restart first. Then one of them is promoted, and the previous primary restarts as a standby. Clients lose their connections
/// once. The command says what it will do, and ends at the first step that fails.
#[derive(Debug, Args)]
#[command(after_help = examples!("replica restart shop"))]
pub(crate) struct Options {
    /// The workload's name in the configuration.
    workload: String,
    /// Restart the primary on its host instead of a switchover. This keeps the rows of unlogged tables.
    #[arg(long)]
    in_place: bool,
    /// Restart only the standby on this host, and only if a restart is pending there.
    #[arg(long, value_name = "HOST", conflicts_with = "in_place")]
    standby: Option<String>,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = "palisade replica restart")]
    reason: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// What the command is going to do.
struct RestartPlan {
    primary: String,
    standbys: Vec<String>,
    method: RestartMethod,
}

/// How the primary restarts.
enum RestartMethod {
    /// The standby on this host takes over.
    Switchover(String),
    /// With the reason.
    InPlace(String),
}

pub(crate) fn run(options: &Options) -> CommandResult {
    crate::orders::check_reason(&options.reason)?;
    let name = &options.workload;
    let servers = DatabaseServers { workload: name, reason: &options.reason };
    let before = servers.read_fresh()?;
    if let Some(host) = &options.standby {
        return steps::restart_standby_only(&servers, &before, host).map(|()| ExitCode::SUCCESS);
    }
    let plan = plan(&before, options.in_place)
        .map_err(|why| CommandError::failed(format!("nothing was restarted, because {why}")))?;
    print(&plan.words());
    terminal::confirm_losses(&plan.warnings(&before), options.yes)?;
    crate::backups::wait_for_backups(name);
    steps::restart_all(&servers, &plan).map_err(|failure| {
        let runs = servers.read().ok().and_then(|now| Some(now.primary()?.host.clone()));
        let runs = runs.map_or_else(
            || format!("`palisade status` shows whether {name} runs"),
            |host| format!("{name} runs on {host}"),
        );
        CommandError::failed(format!(
            "{}. The restart ends here, and {runs}. Repair the cause, and repeat the command",
            failure.message
        ))
    })?;
    Ok(ExitCode::SUCCESS)
}

fn plan(now: &DatabaseWorkloadStatus, in_place: bool) -> Result<RestartPlan, String> {
    let name = &now.0.name;
    let primary =
        now.primary().ok_or_else(|| format!("workload {name} is not running. See `palisade status`"))?;
    if let Some(why) = now.replicas().into_iter().find_map(restart_obstacle) {
        return Err(why);
    }
    let standbys: Vec<&ReplicaStatus> =
        now.replicas().into_iter().filter(|copy| !copy.is_primary()).collect();
    let status = agent_socket::status(Path::new(AGENT_SOCKET)).map_err(|failure| failure.message)?;
    let can_run = |copy: &&&ReplicaStatus| {
        copy.is_in_sync && now.0.takeover_candidates.iter().flatten().any(|host| *host == copy.host)
    };
    let is_near = |copy: &&&ReplicaStatus| status.site_of(&copy.host) == status.site_of(&primary.host);
    let lowered =
        primary.server.as_ref().map(|server| server.lowered_settings.as_slice()).unwrap_or_default();
    let way = match standbys.iter().filter(can_run).find(is_near) {
        _ if in_place => RestartMethod::InPlace("of --in-place".to_owned()),
        _ if !lowered.is_empty() => {
            RestartMethod::InPlace(format!("a switchover cannot lower {}", join_with_and(lowered)))
        }
        Some(successor) => RestartMethod::Switchover(successor.host.clone()),
        None if status.sites.is_empty() => {
            RestartMethod::InPlace("no other host can take over now".to_owned())
        }
        None => RestartMethod::InPlace("no other host at its site can take over now".to_owned()),
    };
    Ok(RestartPlan {
        primary: primary.host.clone(),
        standbys: standbys.iter().map(|copy| copy.host.clone()).collect(),
        method: way,
    })
}

/// Why this copy must not be restarted, or could not confirm it.
fn restart_obstacle(copy: &ReplicaStatus) -> Option<String> {
    let host = &copy.host;
    let Some(server) = &copy.server else { return DatabaseServers::unreachable_reason(copy) };
    if !copy.is_primary() && copy.state != ReplicaRole::Standby {
        return Some(format!(
            "the replica on {host} is not usable yet. `palisade replica list` shows what it does"
        ));
    }
    if !server.config_file_errors.is_empty() {
        return Some(format!(
            "the configuration on {host} has errors: {}",
            server.config_file_errors.join(". ")
        ));
    }
    let silent = server.no_answer_reason.as_ref().filter(|_| copy.is_primary());
    silent.map(|why| format!("the primary on {host} does not answer: {why}"))
}

impl RestartPlan {
    fn words(&self) -> String {
        let primary = &self.primary;
        let standbys = self.standbys.iter().map(|host| format!("the standby on {host} restarts"));
        let last = match &self.method {
            RestartMethod::Switchover(host) => {
                format!("{host} takes over, and {primary} restarts as a standby")
            }
            RestartMethod::InPlace(why) => format!("the primary restarts on {primary}, because {why}"),
        };
        standbys.chain([last]).zip(1..).map(|(step, number)| format!("{number}. {step}\n")).collect()
    }

    fn warnings(&self, now: &DatabaseWorkloadStatus) -> Vec<String> {
        let name = &now.0.name;
        let mut warnings =
            vec![format!("the clients of {name} lose their connections and their open transactions once")];
        if self.standbys.len() == 1 {
            warnings.push(match is_synchronous_strict(now) {
                true => "while a standby restarts, writes wait, because of `synchronous_strict`".to_owned(),
                false => "while a standby restarts, no other host can take over".to_owned(),
            });
        }
        if let RestartMethod::Switchover(_) = self.method {
            warnings.push(
                "unlogged tables are empty after the switchover. To keep their rows, add --in-place"
                    .to_owned(),
            );
        }
        warnings
    }
}

fn is_synchronous_strict(now: &DatabaseWorkloadStatus) -> bool {
    now.0.replication.as_ref().is_some_and(|copies| copies.synchronous_strict)
}
