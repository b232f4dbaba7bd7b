//! The last report of each host, and the newest records of each cluster.

use std::collections::BTreeMap;
use std::time::Instant;

use palisade_client::backups::BackupListing;
use palisade_client::drills::Drill;
use palisade_client::inventory::Inventory;
use palisade_client::notices::Notices;
use palisade_client::plans::{PlanRun, PrintablePlan};
use palisade_client::status::Forecast;

use crate::history::History;
use crate::load::Load;
use crate::records::Records;
use crate::refusal::{Reason, Refusal};
use crate::report::Report;
use crate::view::View;

#[derive(Default)]
pub(crate) struct Cluster {
    /// By the name of the host.
    pub(crate) reports: BTreeMap<String, Box<Report>>,
    pub(crate) records: Records,
    /// Only the agent's socket tells it.
    pub(crate) history: History,
    pub(crate) notes: Notes,
    /// What the crash of each member would lead to. Only the agent's socket tells it.
    pub(crate) predictions: Vec<Forecast>,
    /// Only the agent's socket tells these two.
    pub(crate) inventory: Inventory,
    pub(crate) loads: BTreeMap<String, Load>,
}

/// The drills, plans, notifications and backups of a cluster. Only the agent's socket tells them. The broker has just the heads in the reports.
#[derive(Default)]
pub(crate) struct Notes {
    pub(crate) drills: BTreeMap<u32, Drill>,
    pub(crate) plans: Vec<PrintablePlan>,
    /// The last run of each plan.
    pub(crate) runs: BTreeMap<String, PlanRun>,
    pub(crate) notices: Notices,
    /// By the name of the backup.
    pub(crate) listings: BTreeMap<String, BackupListing>,
}

#[derive(Default)]
pub(crate) struct Clusters {
    /// By their names.
    pub(crate) all: BTreeMap<String, Box<Cluster>>,
    /// The host whose agent is asked.
    pub(crate) here: Option<String>,
    /// Why no reports arrive, or not all.
    pub(crate) trouble: Option<String>,
    /// Why clusters are missing.
    pub(crate) left_out: Option<String>,
}

impl Clusters {
    /// The cluster of this name. Without a name, it is the only one.
    pub(crate) fn view(&self, name: Option<&str>, now: Instant) -> Result<View<'_>, Refusal> {
        let found = match name {
            Some(name) => self.all.get_key_value(name).ok_or_else(|| {
                Reason::NotFound.because(format!("no host has reported a cluster with the name `{name}`"))
            }),
            None if self.all.len() > 1 => {
                Err(Reason::NotValid.because("there are several clusters. Add ?cluster=NAME to the address"))
            }
            None => self.all.first_key_value().ok_or_else(|| {
                Reason::Unavailable.because(self.trouble.as_deref().unwrap_or("no host has reported yet"))
            }),
        };
        found.map(|(name, cluster)| View::of(name, cluster, now))
    }

    /// The clusters whose name contains `part`, the worst first.
    pub(crate) fn views(&self, part: &str, now: Instant) -> Vec<View<'_>> {
        let part = part.trim().to_lowercase();
        let wanted = self.all.iter().filter(|(name, _)| name.to_lowercase().contains(&part));
        let mut views: Vec<View<'_>> = wanted.map(|(name, cluster)| View::of(name, cluster, now)).collect();
        views.sort_by_key(|view| std::cmp::Reverse(view.state));
        views
    }
}
