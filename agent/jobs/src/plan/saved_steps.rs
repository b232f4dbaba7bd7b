//! The steps with which a run has begun, whatever is pushed meanwhile.
//!
//! Each host keeps a copy of its own `cluster.toml` for that, by the job `keep-plans`. The note only tells which steps are meant. It carries no
//! program, because the key of the cluster must not be enough to run one as root.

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

const FOLDER: &str = "/var/lib/palisade/plans";

/// Tells apart steps that have the same [`PlanStep::storage_key`]. It never changes, and is empty if the key says all.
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

/// The steps of the run, if this configuration has them.
fn steps_in(cluster: &Cluster, run: &PlanRun) -> Option<Vec<PlanStep>> {
    let steps = find_plan(cluster, &run.plan).ok()?.steps;
    let mut pairs = run.steps.iter().zip(&steps);
    let is_same = steps.len() == run.steps.len()
        && pairs.all(|(noted, step)| {
            noted.matches_step(step) && (noted.digest.is_empty() || noted.digest == step_digest(step))
        });
    is_same.then_some(steps)
}

/// `None`: the name has come from another host, and is not valid.
fn file(run: &PlanRun) -> Option<PathBuf> {
    palisade_client::order::is_valid_name(&run.plan)
        .then(|| Path::new(FOLDER).join(format!("{}.toml", run.plan)))
}

fn kept(run: &PlanRun) -> Option<Vec<PlanStep>> {
    steps_in(&config_file::load(&file(run)?).ok()?, run)
}

/// `None`: this host has never had them.
pub(super) fn load_steps(cluster: &Cluster, run: &PlanRun) -> Option<Vec<PlanStep>> {
    steps_in(cluster, run).or_else(|| kept(run)).or_else(|| earlier_power_down(cluster, run))
}

/// A host of an earlier release may have begun the run. Its steps name no program, so the note alone tells them.
fn earlier_power_down(cluster: &Cluster, run: &PlanRun) -> Option<Vec<PlanStep>> {
    let names = || cluster.workloads.iter().map(|workload| workload.name.clone());
    let step = |noted: &StepRun| {
        let is_off =
            noted.matches_step(&PlanStep::PowerOff) || noted.description.starts_with("shut down every host");
        let mut others = names().map(PlanStep::Stop).chain(names().map(PlanStep::WaitUnlessStopped));
        is_off.then_some(PlanStep::PowerOff).or_else(|| others.find(|step| noted.matches_step(step)))
    };
    run.steps.iter().map(step).collect::<Option<_>>().filter(|_| run.plan == POWER_DOWN_PLAN)
}

pub(super) struct SavePlanStepsJob {
    pub(super) cluster: Cluster,
    /// The notes of the runs that are not over.
    pub(super) unfinished_run_notes: Vec<String>,
}

impl SavePlanStepsJob {
    fn not_kept(&self) -> impl Iterator<Item = PlanRun> {
        let runs =
            self.unfinished_run_notes.iter().filter_map(|note| notes::read::<PlanRun>(note).ok().flatten());
        runs.filter(|run| steps_in(&self.cluster, run).is_some() && kept(run).is_none())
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
        self.not_kept().next().is_some()
    }

    fn run(&self, _: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let written = config_file::accepted::load_usable(Path::new(CONFIG_PATH))?.config;
        fs::create_dir_all(FOLDER).map_err(with_path(Path::new(FOLDER)))?;
        for path in self.not_kept().filter_map(|run| file(&run)) {
            replace(&path, written.text().as_bytes(), FileAccess::Private, Durability::PowerFailure)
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
