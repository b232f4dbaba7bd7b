//! The job `power-off`: shuts this host down when a plan says so.

use std::process::Command;
use std::time::Duration;

use palisade_client::Status;
use palisade_client::plans::{PlanRun, RunState};

use crate::job::{Job, ON_DEMAND, RunsHere, Stopped, Succeeded};
use crate::run::Run;
use crate::{agent, notes};

/// The host of the plan needs a moment to tell all other hosts.
const ALL_KNOW: Duration = Duration::from_secs(3);

pub(super) struct PowerOff {
    /// The notes of the plans that are running.
    pub(super) notes: Vec<String>,
}

impl PowerOff {
    /// The plan names the life that it means, so a host that has booted since is never shut down again.
    fn is_wanted(&self) -> bool {
        let Ok(status) = agent::status() else { return false };
        let mut plans = self.notes.iter().filter_map(|note| notes::read::<PlanRun>(note).ok().flatten());
        plans.any(|plan| {
            plan.state == RunState::Running
                && !plan.undoes
                && plan.lives.get(&status.host) == Some(&status.incarnation)
        })
    }
}

impl Job for PowerOff {
    fn name(&self) -> &str {
        "power-off"
    }

    fn every(&self) -> Duration {
        ON_DEMAND
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(120)
    }

    fn runs_here(&self, _: &Status) -> RunsHere {
        RunsHere::Yes
    }

    fn begins(&self, _: bool) -> bool {
        self.is_wanted()
    }

    fn run(&self, run: &Run<'_>) -> Result<Succeeded, Stopped> {
        run.pause(ALL_KNOW)?;
        if !self.is_wanted() {
            return Ok("no plan wants this host off".to_owned().into());
        }
        run.does(Command::new("systemctl").args(["poweroff", "--no-block"]))?;
        Ok("this host shuts down".to_owned().into())
    }
}
