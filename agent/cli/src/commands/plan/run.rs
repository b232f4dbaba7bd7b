//! `palisade plan run`.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::order::check_reason;
use palisade_core::config::{OrderKind, PlanStep};
use palisade_jobs::plan::check_accepts_restore_point;
use palisade_jobs::plan::power_off::shut_down_for_ups;

use crate::command::{Ended, Failure, NO_REASON, print};
use crate::plans::{self, Choice, Following};
use crate::{socket, terminal};

/// Run a plan, and show its steps until it ends or waits for an operator. Exit status 1: it has not come to its end.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name.
    name: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    #[command(flatten)]
    choice: Choice,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// If the plan is running already, follow that run instead of failing. For `power-down`, this is the command of upsmon: it concerns only
    /// the hosts on this host's UPS, has a deadline, and returns when this host shuts down.
    #[arg(long, conflicts_with_all = ["at", "snapshot"])]
    join: bool,
    #[command(flatten)]
    following: Following,
}

pub(crate) fn run(Options { name, reason, choice, yes, join, following }: &Options) -> Ended {
    let (socket, (cluster, plan)) = (Path::new(AGENT_SOCKET), plans::named(name)?);
    let point = choice.point()?;
    crate::orders::check_reason(reason)?;
    if point.is_some() {
        check_accepts_restore_point(&plan).map_err(Failure::usage)?;
    }
    if !yes {
        (1..).zip(&plan.steps).for_each(|(number, step)| print(&format!("{number:>3}. {step}\n")));
        point.iter().for_each(|point| print(&format!("The plan restores {}\n", point.describe())));
        if !terminal::agrees("Type yes to run the plan: ")? {
            return Err(Failure::failed("nothing was done, because you did not answer yes"));
        }
    }
    if *join && plan.steps.first() == Some(&PlanStep::PowerOff) {
        let reason = check_reason(reason).map_err(Failure::usage)?;
        print(&format!("{}\n", shut_down_for_ups(&cluster, &reason)?));
        return Ok(ExitCode::SUCCESS);
    }
    let is_running = || {
        socket::status(socket).is_ok_and(|status| {
            status.notes.iter().any(|head| head.plan_name() == Some(name) && head.runs_on.is_some())
        })
    };
    match plans::give(OrderKind::PlanRun, name, point, None, reason) {
        Err(failure) if !join || !is_running() => Err(failure),
        Ok(_) | Err(_) => following.follow(name),
    }
}
