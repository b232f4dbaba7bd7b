//! `[[plan]]`: a list of steps for work that no single order does. `step` has the kinds of steps, and `shipped` the plans that every cluster has.

mod shipped;
mod step;
mod update;
mod upgrade;

use serde::Deserialize;
use toml::Spanned;

use crate::backup::Backup;
use crate::cluster::Cluster;
use crate::error::ConfigError;
use crate::host::Host;
use crate::setting::{Setting, Table};
use crate::source::{Occurrences, Source, Text};
use crate::workload::Workload;
use step::RawStep;
pub use step::{Program, Step};
pub use update::{UpdateStep, update_plan};
pub use upgrade::UpgradeStep;

/// The most plans in the file (SAFE-12): each host keeps the last run of each.
pub(crate) const PLANS_MAX: usize = 64;
/// The most steps of one of them.
pub(crate) const STEPS_MAX: usize = 100;

/// The shipped plan that shuts the hosts down.
pub const POWER_DOWN: &str = "power-down";
/// The job that looks whether the plans could run.
pub const CHECK_PLANS: &str = "check-plans";

pub(crate) const TABLE: Table = Table::new(
    "[[plan]]",
    "A list of steps that `palisade plan run` carries out, also if a host is lost meanwhile.",
    &[
        Setting::needed("name", "name", "\"new-index\"").means("the plan's name. A plan with the name of a shipped plan replaces that one"),
        Setting::new("about", "text", "none", "\"Rebuilds the search index of the shop\"").means("what the plan is for"),
        Setting::needed("steps", "list of tables", "[ { stop = \"shop\" }, { run = [\"/usr/local/bin/reindex\"] }, { start = \"shop\" } ]").means(
            "each step has one of `stop`, `start`, `move`, `drain`, `undrain`, `backup`, `prove`, `restore`, `run`, `ask` and `notify`. /usr/share/doc/palisade/manual/reference/plans.md describes them",
        ),
    ],
);

/// A list of steps.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// Its name in messages and commands.
    pub name: String,
    /// What it is for; may be empty.
    pub about: String,
    /// Never empty.
    pub steps: Vec<Step>,
}

impl Plan {
    /// Whether it asks to which time it restores.
    #[must_use]
    pub fn asks_time(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::AskTime(_)))
    }
}

impl Cluster {
    /// The plans of the file, then the shipped ones that they do not replace.
    #[must_use]
    pub fn all_plans(&self) -> Vec<Plan> {
        let is_kept = |shipped: &Plan| self.plans.iter().all(|own| own.name != shipped.name);
        self.plans.iter().cloned().chain(shipped::plans(self).into_iter().filter(is_kept)).collect()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawPlan {
    name: Text,
    about: Option<Text>,
    steps: Spanned<Vec<Spanned<RawStep>>>,
}

/// The things that steps can name.
pub(crate) struct Named<'a> {
    pub(crate) hosts: &'a [Host],
    pub(crate) workloads: &'a [Workload],
    pub(crate) backups: &'a [Backup],
    pub(crate) has_channel: bool,
}

impl Source<'_> {
    pub(crate) fn plans(
        &self,
        raw: &[Spanned<RawPlan>],
        named: &Named<'_>,
    ) -> Result<Vec<Plan>, ConfigError> {
        if let Some(one) = raw.get(PLANS_MAX) {
            return Err(self.error(
                one.span(),
                format!("the file has more than {PLANS_MAX} plans"),
                "remove a plan",
            ));
        }
        let mut names = Occurrences::new();
        let plan = |raw: &RawPlan| {
            let name = self.label(&raw.name, "plan")?;
            self.once(
                &mut names,
                name.clone(),
                raw.name.span(),
                &format!("plan `{name}`"),
                "write another name",
            )?;
            let steps = raw.steps.get_ref();
            if !(1..=STEPS_MAX).contains(&steps.len()) {
                let what = format!("plan `{name}` has {} steps", steps.len());
                return Err(self.error(raw.steps.span(), what, format!("write 1 to {STEPS_MAX} steps")));
            }
            let about = raw.about.as_ref().map(|text| self.line(text)).transpose()?.unwrap_or_default();
            let steps = steps.iter().map(|step| self.step(step, named)).collect::<Result<_, _>>()?;
            Ok(Plan { name, about, steps })
        };
        raw.iter().map(Spanned::get_ref).map(plan).collect()
    }
}
