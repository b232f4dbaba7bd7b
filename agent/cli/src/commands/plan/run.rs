//! `palisade plan run`.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::order::check_reason;
use palisade_config::{OrderKind, PlanStep};
use palisade_jobs::plan::check_accepts_restore_point;
use palisade_jobs::plan::power_off::shut_down_for_ups;

use crate::command::{CommandError, CommandResult, NO_REASON, print};
use crate::plans::{self, FollowOptions, RestorePointOption};
use crate::{agent_socket, terminal};

/// Run a plan, and show its steps until it ends or waits for an operator. Exit status 1: it has not come to its end.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name.
    name: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    #[command(flatten)]
    choice: RestorePointOption,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// If the plan is running already, follow that run instead of failing. For `power-down`, this is the command of upsmon: it concerns only
    /// the hosts on this host's UPS, has a deadline, and returns when this host shuts down.
    #[arg(long, conflicts_with_all = ["at", "snapshot"])]
    join: bool,
    #[command(flatten)]
    following: FollowOptions,
}

pub(crate) fn run(Options { name, reason, choice, yes, join, following }: &Options) -> CommandResult {
    let (socket, (cluster, plan)) = (Path::new(AGENT_SOCKET), plans::find_plan(name)?);
    let point = choice.restore_point()?;
    crate::orders::check_reason(reason)?;
    if point.is_some() {
        check_accepts_restore_point(&plan).map_err(CommandError::usage)?;
    }
    if !yes {
        (1..).zip(&plan.steps).for_each(|(number, step)| print(&format!("{number:>3}. {step}\n")));
        point.iter().for_each(|point| print(&format!("The plan restores {}\n", point.describe())));
        if !terminal::ask_for_yes("Type yes to run the plan: ")? {
            return Err(CommandError::failed("nothing was done, because you did not answer yes"));
        }
    }
    if *join && plan.steps.first() == Some(&PlanStep::PowerOff) {
        let reason = check_reason(reason).map_err(CommandError::usage)?;
        print(&format!("{}\n", shut_down_for_ups(&cluster, &reason)?));
        return Ok(ExitCode::SUCCESS);
    }
    let is_running = || {
        agent_socket::status(socket).is_ok_and(|status| {
            status.notes.iter().any(|head| head.plan_name() == Some(name) && head.runs_on.is_some())
        })
    };
    match plans::give_order(OrderKind::PlanRun, name, point, None, reason) {
        Err(failure) if !join || !is_running() => Err(failure),
        Ok(_) | Err(_) => following.follow(name),
    }
}
