//! Reads the `[[plan]]` tables. A plan is a runbook: a list of steps that the cluster executes, for work that
//! needs more than one operator command.
//!
//! [`step`] has the kinds of steps, and [`shipped`] the built-in plans of every cluster.

mod shipped;
mod step;
mod update;
mod upgrade;

use serde::Deserialize;
use toml::Spanned;

use crate::backup::Backup;
use crate::cluster::Cluster;
use crate::config_reader::{ConfigReader, SeenValues, SpannedText};
use crate::error::ConfigError;
use crate::host::Host;
use crate::setting::{Setting, SettingsTable};
use crate::workload::Workload;
use step::RawStep;
pub use step::{PlanStep, ProgramStep};
pub use update::{UpdateStep, update_plan_name};
pub use upgrade::UpgradeStep;

/// SAFE-12: the number of plans is limited, because each host stores the last run of each plan.
pub(crate) const PLANS_MAX: usize = 64;
/// The maximum number of steps in a plan.
pub(crate) const STEPS_MAX: usize = 100;

/// The name of the built-in plan that shuts the hosts down.
pub const POWER_DOWN_PLAN: &str = "power-down";
/// The job that checks whether the plans could run.
pub const CHECK_PLANS_JOB: &str = "check-plans";

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[[plan]]",
    "Steps that `palisade plan run` executes, even if a host fails meanwhile.",
    &[
        Setting::required("name", "name", "\"new-index\"").with_description("the plan's name. Replaces a built-in plan of that name"),
        Setting::new("about", "text", "none", "\"Rebuilds the search index of the shop\"").with_description("what the plan is for"),
        Setting::required("steps", "list of tables", "[ { stop = \"shop\" }, { run = [\"/usr/local/bin/reindex\"] }, { start = \"shop\" } ]").with_description(
            "each step has one of `stop`, `start`, `move`, `drain`, `undrain`, `backup`, `prove`, `restore`, `run`, `ask` and `notify`. See /usr/share/doc/palisade/manual/reference/plans.md",
        ),
    ],
);

/// A list of steps.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// The plan's name in messages and commands.
    pub name: String,
    /// What the plan is for. May be empty.
    pub description: String,
    /// The steps, at least one.
    pub steps: Vec<PlanStep>,
}

impl Plan {
    /// Whether the plan asks the operator for the point in time to restore.
    #[must_use]
    pub fn asks_restore_time(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, PlanStep::AskRestoreTime(_)))
    }
}

impl Cluster {
    /// Returns the plans in the file, followed by the built-in plans. A plan in the file replaces the
    /// built-in plan with the same name.
    #[must_use]
    pub fn all_plans(&self) -> Vec<Plan> {
        let is_kept = |shipped: &Plan| self.plans.iter().all(|own| own.name != shipped.name);
        self.plans.iter().cloned().chain(shipped::shipped_plans(self).into_iter().filter(is_kept)).collect()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawPlan {
    name: SpannedText,
    about: Option<SpannedText>,
    steps: Spanned<Vec<Spanned<RawStep>>>,
}

/// The parts of the configuration that steps can refer to.
pub(crate) struct PlanContext<'a> {
    pub(crate) hosts: &'a [Host],
    pub(crate) workloads: &'a [Workload],
    pub(crate) backups: &'a [Backup],
    pub(crate) has_plan_channel: bool,
}

impl ConfigReader<'_> {
    pub(crate) fn read_plans(
        &self,
        raw: &[Spanned<RawPlan>],
        context: &PlanContext<'_>,
    ) -> Result<Vec<Plan>, ConfigError> {
        if let Some(excess) = raw.get(PLANS_MAX) {
            return Err(self.error(
                excess.span(),
                format!("the file has more than {PLANS_MAX} plans"),
                "remove a plan",
            ));
        }
        let mut names = SeenValues::new();
        let mut plans = Vec::new();
        for raw in raw.iter().map(Spanned::get_ref) {
            let name = self.read_safe_name(&raw.name, "plan")?;
            let subject = format!("plan `{name}`");
            self.check_unique(&mut names, name.clone(), raw.name.span(), &subject, "choose another name")?;

            let steps = raw.steps.get_ref();
            if !(1..=STEPS_MAX).contains(&steps.len()) {
                let message = format!("plan `{name}` has {} steps", steps.len());
                return Err(self.error(raw.steps.span(), message, format!("write 1 to {STEPS_MAX} steps")));
            }
            let description = match &raw.about {
                Some(text) => self.read_single_line(text)?,
                None => String::new(),
            };
            let steps = steps.iter().map(|step| self.read_step(step, context)).collect::<Result<_, _>>()?;
            plans.push(Plan { name, description, steps });
        }
        Ok(plans)
    }
}
