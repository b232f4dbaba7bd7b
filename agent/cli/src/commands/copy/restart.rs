//! `palisade replica restart`: restarts PostgreSQL on every host with a replica, one host at a time.
//!
//! The standbys restart first. If a new binary or setting prevents PostgreSQL from starting, the command
//! stops there, and the primary keeps running. This file plans the restart, and [`steps`] carries it out.

mod steps;

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::status::{ReplicaRole, ReplicaStatus};
use palisade_client::{AGENT_SOCKET, join_with_and};

use super::servers::{DatabaseServers, DatabaseWorkloadStatus};
use crate::command::{CommandError, CommandResult, print};
use crate::{agent_socket, terminal};

/// Do a rolling restart of PostgreSQL, to apply an update or a new setting.
///
/// The standbys restart first. One of them is then promoted, and the old primary restarts as a standby.
/// Clients are disconnected once. The command shows its plan first, and stops at the first step that fails.
#[derive(Debug, Args)]
#[command(after_help = examples!("replica restart shop"))]
pub(crate) struct Options {
    /// The workload's name in the configuration.
    workload: String,
    /// Restart the primary in place, without a switchover. This preserves the contents of unlogged tables.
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

/// The hosts to restart, and how.
struct RestartPlan {
    primary: String,
    standbys: Vec<String>,
    method: RestartMethod,
}

/// How the primary is restarted.
enum RestartMethod {
    /// The standby on `successor` is promoted, and the old primary restarts as a standby.
    Switchover { successor: String },
    /// The primary restarts on its own host, and stays the primary.
    InPlace(InPlaceReason),
}

/// Why the restart does not use a switchover.
enum InPlaceReason {
    /// The operator has given `--in-place`.
    Requested,
    /// The restart lowers these settings. PostgreSQL requires a standby's values to be at least its
    /// primary's, so the primary has to get the lower values first.
    LowersSettings(Vec<String>),
    /// No standby can take over.
    NoSuccessor,
    /// The cluster spans two sites (locations), and no standby at the primary's site can take over.
    NoSuccessorAtSite,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    crate::orders::check_reason(&options.reason)?;
    let name = &options.workload;
    let servers = DatabaseServers { workload: name, reason: &options.reason };
    let database = servers.read_fresh()?;
    if let Some(host) = &options.standby {
        steps::restart_standby_only(&servers, &database, host)?;
        return Ok(ExitCode::SUCCESS);
    }

    let plan = plan_restart(&database, options)
        .map_err(|reason| CommandError::failed(format!("nothing was restarted, because {reason}")))?;
    print(&plan.describe());
    terminal::confirm_losses(&plan.warnings(&database), options.yes)?;

    crate::backups::wait_for_backups(name);
    steps::restart_all(&servers, &plan).map_err(|error| add_current_primary(&servers, &error))?;
    Ok(ExitCode::SUCCESS)
}

/// Adds the host of the current primary to the error of a failed restart.
fn add_current_primary(servers: &DatabaseServers<'_>, error: &CommandError) -> CommandError {
    let name = servers.workload;
    let primary_host = servers.read().ok().and_then(|database| Some(database.primary()?.host.clone()));
    let location = match primary_host {
        Some(host) => format!("{name} runs on {host}"),
        None => format!("{name} may be down: run `palisade status` to check"),
    };
    CommandError::failed(format!(
        "{}. The restart was aborted, and {location}. Fix the cause, then run the command again",
        error.message
    ))
}

fn plan_restart(database: &DatabaseWorkloadStatus, options: &Options) -> Result<RestartPlan, String> {
    let name = &database.workload.name;
    let primary =
        database.primary().ok_or_else(|| format!("workload {name} is not running. See `palisade status`"))?;
    if let Some(obstacle) = database.replicas().into_iter().find_map(restart_obstacle) {
        return Err(obstacle);
    }

    let standbys: Vec<&ReplicaStatus> =
        database.replicas().into_iter().filter(|replica| !replica.is_primary()).collect();
    let status = agent_socket::status(Path::new(AGENT_SOCKET)).map_err(|error| error.message)?;
    let takeover_candidates = database.workload.takeover_candidates.as_deref().unwrap_or_default();
    let successor = standbys.iter().find(|standby| {
        let can_take_over = standby.is_in_sync && takeover_candidates.contains(&standby.host);
        can_take_over && status.site_of(&standby.host) == status.site_of(&primary.host)
    });
    let lowered_settings =
        primary.server.as_ref().map(|server| server.lowered_settings.clone()).unwrap_or_default();

    let method = if options.in_place {
        RestartMethod::InPlace(InPlaceReason::Requested)
    } else if !lowered_settings.is_empty() {
        RestartMethod::InPlace(InPlaceReason::LowersSettings(lowered_settings))
    } else if let Some(successor) = successor {
        RestartMethod::Switchover { successor: successor.host.clone() }
    } else if status.sites.is_empty() {
        RestartMethod::InPlace(InPlaceReason::NoSuccessor)
    } else {
        RestartMethod::InPlace(InPlaceReason::NoSuccessorAtSite)
    };
    Ok(RestartPlan {
        primary: primary.host.clone(),
        standbys: standbys.iter().map(|standby| standby.host.clone()).collect(),
        method,
    })
}

/// Returns the reason why `replica` must not be restarted now, or why its restart could not be verified.
fn restart_obstacle(replica: &ReplicaStatus) -> Option<String> {
    let host = &replica.host;
    let Some(server) = &replica.server else { return DatabaseServers::unreachable_reason(replica) };
    if !replica.is_primary() && replica.state != ReplicaRole::Standby {
        return Some(format!(
            "the replica on {host} is not usable yet. To see its progress, run `palisade replica list`"
        ));
    }
    if !server.config_file_errors.is_empty() {
        return Some(format!(
            "the configuration on {host} has errors: {}",
            server.config_file_errors.join(". ")
        ));
    }
    if replica.is_primary()
        && let Some(reason) = &server.no_answer_reason
    {
        return Some(format!("the primary on {host} does not answer: {reason}"));
    }
    None
}

impl RestartPlan {
    /// Returns the steps as a numbered list.
    fn describe(&self) -> String {
        let primary = &self.primary;
        let mut steps: Vec<String> =
            self.standbys.iter().map(|host| format!("the standby on {host} restarts")).collect();
        steps.push(match &self.method {
            RestartMethod::Switchover { successor } => {
                format!("{successor} takes over, and {primary} restarts as a standby")
            }
            RestartMethod::InPlace(reason) => {
                let reason = reason.describe();
                format!("the primary restarts on {primary}, because {reason}")
            }
        });
        (1..).zip(steps).map(|(number, step)| format!("{number}. {step}\n")).collect()
    }

    fn warnings(&self, database: &DatabaseWorkloadStatus) -> Vec<String> {
        let name = &database.workload.name;
        let mut warnings =
            vec![format!("the clients of {name} lose their connections and their open transactions once")];
        if self.standbys.len() == 1 {
            let warning = if database.is_synchronous_strict() {
                "while a standby restarts, writes are blocked, because replication is strictly synchronous"
            } else {
                "while a standby restarts, no other host can take over"
            };
            warnings.push(warning.to_owned());
        }
        if let RestartMethod::Switchover { .. } = self.method {
            warnings.push(
                "unlogged tables are empty after the switchover. To keep their rows, add --in-place"
                    .to_owned(),
            );
        }
        warnings
    }
}

impl InPlaceReason {
    /// Returns the text that follows "because" in the description of the plan.
    fn describe(&self) -> String {
        match self {
            Self::Requested => "--in-place was given".to_owned(),
            Self::LowersSettings(settings) => {
                format!("a switchover cannot lower {}", join_with_and(settings))
            }
            Self::NoSuccessor => "no other host can take over now".to_owned(),
            Self::NoSuccessorAtSite => "no other host at its site can take over now".to_owned(),
        }
    }
}
