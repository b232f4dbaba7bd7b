//! What the commands about plans have in common.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::plans::{PlanRun, RunState, StepRun, StepState};
use palisade_core::config::{Cluster, Plan, Verb};
use palisade_jobs::plan;

use crate::command::{Ended, Failure, print};
use crate::files::{CONFIG, configuration};
use crate::{drills, orders, terminal};

// Flattened into the options of orders, whose help a comment with three slashes would replace.
#[derive(Debug, Args)]
pub(crate) struct Following {
    /// Return as soon as the order is accepted. The plan does not depend on this command.
    #[arg(long)]
    no_wait: bool,
}

/// The plan of this name in this host's configuration.
pub(crate) fn named(name: &str) -> Result<(Cluster, Plan), Failure> {
    let cluster = configuration(Path::new(CONFIG))?;
    let plan = plan::named(&cluster, name).map_err(Failure::usage)?;
    Ok((cluster, plan))
}

/// One line about a step of a run.
pub(crate) fn step(at: usize, StepRun { words, state, result }: &StepRun) -> String {
    format!("{:>3}. {words}: {state}{}{result}\n", at + 1, if result.is_empty() { "" } else { ", " })
}

impl Following {
    /// Shows the steps until the plan ends or waits. On a terminal, the operator can answer a question at once.
    pub(crate) fn follow(&self, name: &str) -> Ended {
        if self.no_wait {
            return Ok(ExitCode::SUCCESS);
        }
        let mut shown: Vec<StepRun> = Vec::new();
        loop {
            let run = drills::follow(&plan::note(name), |run: &PlanRun| {
                let news = run
                    .steps
                    .iter()
                    .enumerate()
                    .filter(|(at, one)| one.state != StepState::Open && shown.get(*at) != Some(one));
                news.for_each(|(at, one)| print(&step(at, one)));
                shown.clone_from(&run.steps);
                run.state != RunState::Running
            })?;
            match &run.state {
                RunState::Asks(question)
                    if terminal::is_interactive()
                        && terminal::agrees(&format!("{question} Type yes to continue: "))? =>
                {
                    orders::give(Verb::PlanNext, name, "yes", true)?;
                }
                RunState::Done | RunState::Undone => {
                    print(&format!("{}\n", run.summary()));
                    return Ok(ExitCode::SUCCESS);
                }
                RunState::Running | RunState::Asks(_) | RunState::Halted(_) | RunState::Stopped(_) => {
                    return Err(Failure::failed(run.summary()));
                }
            }
        }
    }
}
