//! What the commands about plans have in common.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use palisade_client::plans::{PlanRun, PlanRunState, QuestionId, StepRun, StepState};
use palisade_client::{AGENT_SOCKET, OrderBody, RestorePoint};
use palisade_config::{Cluster, OrderKind, Plan};
use palisade_jobs::plan;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::{agent_socket, drills, orders, terminal};

/// How often a terminal is asked for the time. Then the plan keeps waiting for `palisade plan answer`.
const ATTEMPTS: usize = 5;
/// How long the program of a step may take to end.
const ENDS: Duration = Duration::from_secs(60);

// Flattened into the options of orders, whose help a comment with three slashes would replace.
#[derive(Debug, Args)]
pub(crate) struct FollowOptions {
    /// Return as soon as the command is accepted. The plan does not depend on this command.
    #[arg(long)]
    no_wait: bool,
}

// Flattened into the options of commands, whose help a comment with three slashes would replace.
#[derive(Debug, Default, Args)]
pub(crate) struct RestorePointOption {
    /// For a plan `restore-BACKUP`: restore the data of this time, such as "2026-12-24 15:30" or "10 min ago", or `newest`. A time without
    /// an offset is in this machine's time zone.
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// For a plan `restore-BACKUP`: restore the backup with this id.
    #[arg(long, value_name = "ID", conflicts_with = "at")]
    snapshot: Option<String>,
}

impl RestorePointOption {
    /// The chosen data, by the present time and the time zone of this command.
    pub(crate) fn restore_point(&self) -> Result<Option<RestorePoint>, CommandError> {
        let snapshot = self.snapshot.as_ref().map(|id| format!("{} {id}", RestorePoint::SNAPSHOT_PREFIX));
        let typed = snapshot.as_ref().or(self.at.as_ref());
        typed
            .map(|text| palisade_client::time::restore_point::parse_user_input(text, SystemTime::now()))
            .transpose()
            .map_err(CommandError::usage)
    }
}

/// Gives an order about a plan, with the data that the plan restores, and the question that the order answers.
pub(crate) fn give_order(
    verb: OrderKind,
    name: &str,
    at: Option<RestorePoint>,
    question: Option<QuestionId>,
    reason: &str,
) -> CommandResult {
    orders::send(
        Path::new(AGENT_SOCKET),
        verb,
        &OrderBody { restore_point: at, question, ..OrderBody::new(name, reason) },
    )
}

/// Ends a plan, and waits until no program of its step is left.
pub(crate) fn stop(name: &str, question: Option<QuestionId>, reason: &str) -> CommandResult {
    let body = OrderBody { question, ..OrderBody::new(name, reason) };
    agent_socket::give_order(Path::new(AGENT_SOCKET), OrderKind::PlanStop, &body, |_, known| {
        orders::unknown_host_error(name, known)
    })?;
    let begun = Instant::now();
    let run = drills::poll_note_until(&plan::note_name(name), |run: &PlanRun| {
        run.step_may_run_on.is_none() || begun.elapsed() > ENDS
    })?;
    if let Some(host) = &run.step_may_run_on {
        let unit = palisade_jobs::start::unit_name(&plan::note_name(name));
        return Err(CommandError::failed(format!(
            "{}. Run `systemctl status {unit}` on {host}",
            run.summary()
        )));
    }
    print(&format!("{}\n", run.summary()));
    Ok(ExitCode::SUCCESS)
}

/// Asks the terminal which data to restore. `None`: the operator has not decided.
fn ask_time(question: &str) -> Result<Option<RestorePoint>, CommandError> {
    print(&format!("{question} The newest data also has the last mistake, such as a DELETE.\n"));
    for _ in 0..ATTEMPTS {
        let typed = terminal::prompt("Type a time, `snapshot ID` or `newest`, or nothing to answer later: ")?;
        if typed.is_empty() {
            break;
        }
        match palisade_client::time::restore_point::parse_user_input(&typed, SystemTime::now()) {
            Ok(point) if terminal::ask_for_yes(&format!("Type yes to restore {}: ", point.describe()))? => {
                return Ok(Some(point));
            }
            Ok(_) => {}
            Err(why) => print(&format!("{why}\n")),
        }
    }
    Ok(None)
}

/// The plan of this name in this host's configuration.
pub(crate) fn find_plan(name: &str) -> Result<(Cluster, Plan), CommandError> {
    let cluster = load_config(Path::new(CONFIG_PATH))?;
    let plan = plan::find_plan(&cluster, name).map_err(CommandError::usage)?;
    Ok((cluster, plan))
}

/// One line about a step of a run.
pub(crate) fn format_step(at: usize, StepRun { description: words, state, result, .. }: &StepRun) -> String {
    format!("{:>3}. {words}: {state}{}{result}\n", at + 1, if result.is_empty() { "" } else { ", " })
}

impl FollowOptions {
    /// Shows the steps until the plan ends or waits. On a terminal, the operator can answer a question at once.
    pub(crate) fn follow(&self, name: &str) -> CommandResult {
        if self.no_wait {
            return Ok(ExitCode::SUCCESS);
        }
        let mut shown: Vec<StepRun> = Vec::new();
        loop {
            let run = drills::poll_note_until(&plan::note_name(name), |run: &PlanRun| {
                let news = run
                    .steps
                    .iter()
                    .enumerate()
                    .filter(|(at, one)| one.state != StepState::Pending && shown.get(*at) != Some(one));
                news.for_each(|(at, one)| print(&format_step(at, one)));
                shown.clone_from(&run.steps);
                run.state != PlanRunState::Running
            })?;
            match &run.state {
                PlanRunState::AwaitsAnswer(question)
                    if run.asks_restore_time() && terminal::is_interactive() =>
                {
                    let point = ask_time(question)?.ok_or_else(|| CommandError::failed(run.summary()))?;
                    give_order(OrderKind::PlanNext, name, Some(point), run.question(), &run.reason)?;
                }
                PlanRunState::AwaitsAnswer(question)
                    if terminal::is_interactive()
                        && terminal::ask_for_yes(&format!("{question} Type yes to continue: "))? =>
                {
                    give_order(OrderKind::PlanNext, name, None, run.question(), "yes")?;
                }
                PlanRunState::Done | PlanRunState::Undone => {
                    print(&format!("{}\n", run.summary()));
                    return Ok(ExitCode::SUCCESS);
                }
                PlanRunState::Running
                | PlanRunState::AwaitsAnswer(_)
                | PlanRunState::Halted(_)
                | PlanRunState::StoppedBy(_) => {
                    return Err(CommandError::failed(run.summary()));
                }
            }
        }
    }
}
