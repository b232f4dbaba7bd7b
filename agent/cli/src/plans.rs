//! Helpers for the commands that start, follow and stop *plans*: runbooks that the cluster executes step by
//! step.
//!
//! A plan runs in the background, and records its progress in a *note*, a small document that the agents
//! replicate to all hosts. Commands follow a plan by polling that note.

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

/// How many times the operator is prompted for a restore point. After that, the plan keeps waiting for
/// `palisade plan answer`.
const PROMPT_ATTEMPTS: usize = 5;
/// How long to wait for the current step's program to exit after a plan was stopped.
const STEP_EXIT_TIMEOUT: Duration = Duration::from_secs(60);

// No doc comment, because clap would use it as the description of each command that flattens this struct.
#[derive(Debug, Args)]
pub(crate) struct FollowOptions {
    /// Return as soon as the command is accepted. The plan continues in the background.
    #[arg(long)]
    no_wait: bool,
}

// No doc comment, for the same reason as above.
#[derive(Debug, Default, Args)]
pub(crate) struct RestorePointOption {
    /// For a plan `restore-BACKUP`: restore to this point in time, such as "2026-12-24 15:30" or "10 min ago", or `newest`. A time without
    /// an offset is in this machine's time zone.
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// For a plan `restore-BACKUP`: restore the backup with this id.
    #[arg(long, value_name = "ID", conflicts_with = "at")]
    snapshot: Option<String>,
}

impl RestorePointOption {
    /// Parses the chosen restore point. Relative and local times are resolved here, by this machine's clock
    /// and time zone.
    pub(crate) fn restore_point(&self) -> Result<Option<RestorePoint>, CommandError> {
        let snapshot = self.snapshot.as_ref().map(|id| format!("{} {id}", RestorePoint::SNAPSHOT_PREFIX));
        let input = snapshot.as_ref().or(self.at.as_ref());
        input
            .map(|text| palisade_client::time::restore_point::parse_user_input(text, SystemTime::now()))
            .transpose()
            .map_err(CommandError::usage)
    }
}

/// Sends an order (a request to the agent) about a plan, optionally with a restore point and the id of the
/// question that the order answers.
pub(crate) fn give_order(
    kind: OrderKind,
    name: &str,
    at: Option<RestorePoint>,
    question: Option<QuestionId>,
    reason: &str,
) -> Result<(), CommandError> {
    orders::send(
        Path::new(AGENT_SOCKET),
        kind,
        &OrderBody { restore_point: at, question, ..OrderBody::new(name, reason) },
    )
}

/// Stops a plan, and waits until the program of its current step has exited.
pub(crate) fn stop(name: &str, question: Option<QuestionId>, reason: &str) -> CommandResult {
    let body = OrderBody { question, ..OrderBody::new(name, reason) };
    agent_socket::give_order(Path::new(AGENT_SOCKET), OrderKind::PlanStop, &body, |_, known| {
        orders::unknown_host_error(name, known)
    })?;
    let started_at = Instant::now();
    let run = drills::poll_note_until(&plan::note_name(name), |run: &PlanRun| {
        run.step_may_run_on.is_none() || started_at.elapsed() > STEP_EXIT_TIMEOUT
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

/// Prompts for the point in time to restore. Returns `None` if the operator does not choose one.
fn prompt_for_restore_point(question: &str) -> Result<Option<RestorePoint>, CommandError> {
    print(&format!(
        "{question} The newest data also includes any recent mistake, such as an accidental DELETE.\n"
    ));
    for _ in 0..PROMPT_ATTEMPTS {
        let input =
            terminal::prompt("Type a time, `snapshot ID` or `newest`, or press Enter to answer later: ")?;
        if input.is_empty() {
            break;
        }
        match palisade_client::time::restore_point::parse_user_input(&input, SystemTime::now()) {
            Ok(point) if terminal::ask_for_yes(&format!("Type yes to restore {}: ", point.describe()))? => {
                return Ok(Some(point));
            }
            Ok(_) => {}
            Err(error) => print(&format!("{error}\n")),
        }
    }
    Ok(None)
}

/// Loads the local configuration, and returns it together with the plan `name`.
pub(crate) fn find_plan(name: &str) -> Result<(Cluster, Plan), CommandError> {
    let cluster = load_config(Path::new(CONFIG_PATH))?;
    let plan = plan::find_plan(&cluster, name).map_err(CommandError::usage)?;
    Ok((cluster, plan))
}

/// Formats the step with the zero-based `index` as one line.
pub(crate) fn format_step(index: usize, step: &StepRun) -> String {
    let StepRun { description, state, result, .. } = step;
    format!("{:>3}. {description}: {state}{}{result}\n", index + 1, if result.is_empty() { "" } else { ", " })
}

impl FollowOptions {
    /// Prints the plan's steps until it ends or needs an operator. On a terminal, the operator is prompted
    /// for the answer if the plan asks a question.
    pub(crate) fn follow(&self, name: &str) -> CommandResult {
        if self.no_wait {
            return Ok(ExitCode::SUCCESS);
        }
        let mut printed_steps: Vec<StepRun> = Vec::new();
        loop {
            let run = drills::poll_note_until(&plan::note_name(name), |run: &PlanRun| {
                for (index, step) in run.steps.iter().enumerate() {
                    if step.state != StepState::Pending && printed_steps.get(index) != Some(step) {
                        print(&format_step(index, step));
                    }
                }
                printed_steps.clone_from(&run.steps);
                run.state != PlanRunState::Running
            })?;
            match &run.state {
                PlanRunState::AwaitsAnswer(question)
                    if run.asks_restore_time() && terminal::is_interactive() =>
                {
                    let point = prompt_for_restore_point(question)?
                        .ok_or_else(|| CommandError::failed(run.summary()))?;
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
