//! The built-in plan `upgrade-WORKLOAD`, which upgrades a replicated PostgreSQL database to a new major
//! version. As in PostgreSQL's own documentation, "cluster" here means a database instance.

use super::{Plan, PlanStep};
use crate::cluster::Cluster;
use crate::part::PartKind;
use crate::workload::Workload;

/// A subcommand of `palisade replica upgrade`. Every step is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpgradeStep {
    /// Check all hosts, and create an empty cluster of the new version on each.
    Prepare,
    /// Change `cluster.toml` to use the new version.
    Switch,
    /// Run `pg_upgrade`.
    Convert,
    /// Upgrade the stanzas (per-database configurations) of the backup tool pgBackRest.
    Stanza,
    /// Gather planner statistics, and wait for the other replicas.
    Finish,
    /// Undo [`Self::Switch`].
    Back,
    /// Undo [`Self::Prepare`].
    Discard,
}

impl UpgradeStep {
    /// Returns the step that undoes this one, if there is one.
    #[must_use]
    pub fn inverse(self) -> Option<Self> {
        match self {
            Self::Prepare => Some(Self::Discard),
            Self::Switch => Some(Self::Back),
            Self::Convert | Self::Stanza | Self::Finish | Self::Back | Self::Discard => None,
        }
    }

    pub(super) fn command(self) -> &'static str {
        match self {
            Self::Prepare => "prepare",
            Self::Switch => "switch",
            Self::Convert => "convert",
            Self::Stanza => "stanza",
            Self::Finish => "finish",
            Self::Back => "back",
            Self::Discard => "discard",
        }
    }

    pub(super) fn describe(self, workload: &str) -> String {
        match self {
            Self::Prepare => {
                format!("check the upgrade of {workload}, and create empty clusters of the new version")
            }
            Self::Switch => format!("name the new version of {workload} in cluster.toml"),
            Self::Convert => format!("copy the data of {workload} to the new version with pg_upgrade"),
            Self::Stanza => format!("upgrade the stanza of {workload} in pgBackRest"),
            Self::Finish => format!("gather the statistics of {workload}, and wait for its other copies"),
            Self::Back => format!("name the previous version of {workload} in cluster.toml"),
            Self::Discard => format!("remove the unused clusters of the new version of {workload}"),
        }
    }
}

/// Builds the upgrade plan, or returns `None` if the workload has no `postgres` part. The steps do not
/// include a version, because the configured version changes while the plan runs.
pub(super) fn upgrade_plan(cluster: &Cluster, workload: &Workload) -> Option<Plan> {
    if !workload.parts.iter().any(|part| matches!(part.kind, PartKind::Postgres(_))) {
        return None;
    }
    let name = &workload.name;
    let step = |step| PlanStep::UpgradePostgres(name.clone(), step);
    let backup =
        cluster.backups.iter().find(|backup| backup.workload == Some(workload.id) && backup.archives_wal());

    // SAFE-13: `Switch` comes before `Convert`, so that the old version cannot start again and accept writes
    // that the converted data would lack.
    let mut steps = vec![
        step(UpgradeStep::Prepare),
        PlanStep::Stop(name.clone()),
        step(UpgradeStep::Switch),
        step(UpgradeStep::Convert),
        PlanStep::Start(name.clone()),
    ];
    if backup.is_some() {
        steps.push(step(UpgradeStep::Stanza));
    }
    steps.push(step(UpgradeStep::Finish));
    if let Some(backup) = backup {
        steps.push(PlanStep::Backup(backup.name.clone()));
    }

    let description = format!(
        "Upgrades PostgreSQL in {name} to the newest installed major version, and keeps the previous data"
    );
    Some(Plan { name: format!("upgrade-{name}"), description, steps })
}
