//! Lets a run of a plan keep the steps with which it began, even if a new configuration is pushed in the
//! meantime.
//!
//! The job `keep-plans` saves a copy of each host's own `cluster.toml` for this. The run's note, which the
//! hosts replicate, only identifies the steps and never contains a command line. Otherwise anyone with the
//! cluster's key could write a note that runs a program as root.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_client::plans::{PlanRun, StepRun};
use palisade_client::{CONFIG_PATH, Status};
use palisade_config::{Cluster, POWER_DOWN_PLAN, PlanStep};
use palisade_os::config_file;
use palisade_os::file::{Durability, FileAccess, replace};
use sha2::{Digest as _, Sha256};

use super::find_plan;
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::run::JobRun;
use crate::{notes, with_path};

const SAVED_CONFIG_FOLDER: &str = "/var/lib/palisade/plans";

/// Returns a digest that distinguishes steps with the same [`PlanStep::storage_key`], or an empty string if
/// the key is enough. The digest is stored in notes, so its calculation must never change.
pub(super) fn step_digest(step: &PlanStep) -> String {
    let details = if let PlanStep::RunProgram(program) = step {
        serde_json::json!([program.run, program.done_check, program.undo, program.timeout.0])
    } else if let PlanStep::AskOperator(text) | PlanStep::Notify(text) = step {
        serde_json::json!(text)
    } else {
        return String::new();
    };
    let mut digits = hex::encode(Sha256::digest(details.to_string()));
    digits.truncate(16);
    digits
}

/// Returns the steps of the run's plan in `cluster`, if they are those with which the run began.
fn steps_in(cluster: &Cluster, run: &PlanRun) -> Option<Vec<PlanStep>> {
    let steps = find_plan(cluster, &run.plan).ok()?.steps;
    let mut pairs = run.steps.iter().zip(&steps);
    let is_same = steps.len() == run.steps.len()
        && pairs.all(|(step_run, step)| {
            step_run.matches_step(step)
                && (step_run.digest.is_empty() || step_run.digest == step_digest(step))
        });
    if is_same { Some(steps) } else { None }
}

/// Returns the path of the configuration that is saved for `run`, or `None` if the plan's name is invalid.
/// The name comes from another host, so it has to be checked before it is used in a path.
fn saved_config_path(run: &PlanRun) -> Option<PathBuf> {
    if !palisade_client::order::is_valid_name(&run.plan) {
        return None;
    }
    Some(Path::new(SAVED_CONFIG_FOLDER).join(format!("{}.toml", run.plan)))
}

fn saved_steps(run: &PlanRun) -> Option<Vec<PlanStep>> {
    steps_in(&config_file::load(&saved_config_path(run)?).ok()?, run)
}

/// Returns the steps with which `run` began, or `None` if this host has never had them.
pub(super) fn load_steps(cluster: &Cluster, run: &PlanRun) -> Option<Vec<PlanStep>> {
    steps_in(cluster, run).or_else(|| saved_steps(run)).or_else(|| legacy_power_down_steps(cluster, run))
}

/// Reconstructs the steps of a power-down that a host of an earlier release began. These steps run no
/// configurable program, so it is safe to derive them from the note alone.
///
/// The last step is also recognised by the description that the earlier release has stored (an exception to
/// STYLE 12).
fn legacy_power_down_steps(cluster: &Cluster, run: &PlanRun) -> Option<Vec<PlanStep>> {
    if run.plan != POWER_DOWN_PLAN {
        return None;
    }
    let workloads = || cluster.workloads.iter().map(|workload| workload.name.clone());
    let reconstruct = |step_run: &StepRun| {
        if step_run.matches_step(&PlanStep::PowerOff)
            || step_run.description.starts_with("shut down every host")
        {
            return Some(PlanStep::PowerOff);
        }
        let mut candidates =
            workloads().map(PlanStep::Stop).chain(workloads().map(PlanStep::WaitUnlessStopped));
        candidates.find(|step| step_run.matches_step(step))
    };
    run.steps.iter().map(reconstruct).collect()
}

pub(super) struct SavePlanStepsJob {
    pub(super) cluster: Cluster,
    /// The notes of the runs that are not over.
    pub(super) unfinished_run_notes: Vec<String>,
}

impl SavePlanStepsJob {
    fn runs_without_saved_steps(&self) -> impl Iterator<Item = PlanRun> {
        let runs =
            self.unfinished_run_notes.iter().filter_map(|note| notes::read::<PlanRun>(note).ok().flatten());
        runs.filter(|run| steps_in(&self.cluster, run).is_some() && saved_steps(run).is_none())
    }
}

impl Job for SavePlanStepsJob {
    fn name(&self) -> &str {
        "keep-plans"
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(60)
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        JobAssignment::Assigned
    }

    fn should_start(&self, _: bool) -> bool {
        self.runs_without_saved_steps().next().is_some()
    }

    fn run(&self, _: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let config = config_file::accepted::load_usable(Path::new(CONFIG_PATH))?.config;
        fs::create_dir_all(SAVED_CONFIG_FOLDER).map_err(with_path(Path::new(SAVED_CONFIG_FOLDER)))?;
        for path in self.runs_without_saved_steps().filter_map(|run| saved_config_path(&run)) {
            replace(&path, config.text().as_bytes(), FileAccess::Private, Durability::PowerFailure)
                .map_err(with_path(&path))?;
        }
        Ok("this host has the steps of the plans that have begun".to_owned().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digests_of_stored_runs_stay_the_same() {
        let plan = r#"[[plan]]
            name = "test"
            steps = [ { run = ["/bin/rm", "/a"], done = ["/done"] }, { run = ["/bin/rm", "/b"], done = ["/done"] }, { ask = "Now?" } ]"#;
        let steps = crate::backup::testing::cluster(plan).plans.remove(0).steps;
        assert_eq!(
            steps.iter().map(step_digest).collect::<Vec<_>>(),
            ["f693b92f69c42c4f", "5f6d463a1ee65794", "36a59d80dc5f8ddd"]
        );
    }
}
