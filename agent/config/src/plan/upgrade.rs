//! The shipped plan `upgrade-WORKLOAD`, which takes a copied PostgreSQL database to a new major version.

use super::{Plan, PlanStep};
use crate::cluster::Cluster;
use crate::part::PartKind;
use crate::workload::Workload;

/// What `palisade copy upgrade` does. Each of them can be repeated without harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpgradeStep {
    /// Check all hosts, and create an empty cluster of the new version on each.
    Prepare,
    /// Name the new cluster in `cluster.toml`.
    Switch,
    /// Run `pg_upgrade`.
    Convert,
    /// Upgrade the stanzas of pgBackRest.
    Stanza,
    /// Gather statistics, and wait for the other copies.
    Finish,
    /// Take [`Self::Switch`] back.
    Back,
    /// Take [`Self::Prepare`] back.
    Discard,
}

impl UpgradeStep {
    /// The step that takes this one back.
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

/// `None`: the workload has no part `postgres`. The steps name no version, because the configuration changes while the plan runs.
pub(super) fn upgrade_plan(cluster: &Cluster, workload: &Workload) -> Option<Plan> {
    workload.parts.iter().find(|part| matches!(part.kind, PartKind::Postgres(_)))?;
    let name = &workload.name;
    let step = |step| PlanStep::UpgradePostgres(name.clone(), step);
    let backup =
        cluster.backups.iter().find(|backup| backup.workload == Some(workload.id) && backup.archives_wal());
    // SAFE-13: the switch comes before pg_upgrade. From then on, the previous version cannot accept a write that the new one would lack.
    let mut steps = vec![
        step(UpgradeStep::Prepare),
        PlanStep::Stop(name.clone()),
        step(UpgradeStep::Switch),
        step(UpgradeStep::Convert),
        PlanStep::Start(name.clone()),
    ];
    steps.extend(backup.map(|_| step(UpgradeStep::Stanza)));
    steps.push(step(UpgradeStep::Finish));
    steps.extend(backup.map(|backup| PlanStep::Backup(backup.name.clone())));
    let about = format!(
        "Upgrades the PostgreSQL of {name} to the newest installed major version, and keeps the previous data"
    );
    Some(Plan { name: format!("upgrade-{name}"), description: about, steps })
}
