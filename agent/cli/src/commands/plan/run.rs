//! `palisade plan run`: asks the cluster to execute a plan (a runbook), and follows its progress.
//!
//! With `--join`, the command also serves as the shutdown hook of a UPS monitor such as `upsmon`, and may
//! then be called on several hosts at once.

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

/// Run a plan, and follow it until it ends or needs an operator.
///
/// Exits with 1 if the plan did not complete.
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
    /// If the plan is already running, follow that run instead of failing.
    ///
    /// With `power-down`, this is the command for upsmon to run: it affects only the hosts on this host's
    /// UPS, has a deadline, and returns when this host shuts down.
    #[arg(long, conflicts_with_all = ["at", "snapshot"])]
    join: bool,
    #[command(flatten)]
    following: FollowOptions,
}

pub(crate) fn run(Options { name, reason, choice, yes, join, following }: &Options) -> CommandResult {
    let socket = Path::new(AGENT_SOCKET);
    let (cluster, plan) = plans::find_plan(name)?;
    let restore_point = choice.restore_point()?;
    crate::orders::check_reason(reason)?;
    if restore_point.is_some() {
        check_accepts_restore_point(&plan).map_err(CommandError::usage)?;
    }

    if !yes {
        for (number, step) in (1..).zip(&plan.steps) {
            print(&format!("{number:>3}. {step}\n"));
        }
        if let Some(restore_point) = &restore_point {
            print(&format!("The plan restores {}\n", restore_point.describe()));
        }
        if !terminal::ask_for_yes("Type yes to run the plan: ")? {
            return Err(CommandError::failed("nothing was done, because you did not answer yes"));
        }
    }

    if *join && plan.steps.first() == Some(&PlanStep::PowerOff) {
        let reason = check_reason(reason).map_err(CommandError::usage)?;
        print(&format!("{}\n", shut_down_for_ups(&cluster, &reason)?));
        return Ok(ExitCode::SUCCESS);
    }

    let is_already_running = || {
        agent_socket::status(socket).is_ok_and(|status| {
            status.notes.iter().any(|note| note.plan_name() == Some(name) && note.runs_on.is_some())
        })
    };
    match plans::give_order(OrderKind::PlanRun, name, restore_point, None, reason) {
        Err(error) if !join || !is_already_running() => Err(error),
        Ok(_) | Err(_) => following.follow(name),
    }
}
