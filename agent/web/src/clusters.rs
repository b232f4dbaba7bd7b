//! The last report of each host, and the newest records of each cluster.

use std::collections::BTreeMap;
use std::time::Instant;

use palisade_client::backups::BackupListing;
use palisade_client::drills::Drill;
use palisade_client::inventory::Inventory;
use palisade_client::notices::Notices;
use palisade_client::plans::{PlanRun, PrintablePlan};
use palisade_client::status::Forecast;

use crate::history::JournalHistory;
use crate::host_load::HostLoad;
use crate::host_report::HostReport;
use crate::records::RecordBuffer;
use crate::request_error::{RequestError, RequestErrorKind};
use crate::view::ClusterView;

#[derive(Default)]
pub(crate) struct ClusterData {
    /// By the name of the host.
    pub(crate) reports: BTreeMap<String, Box<HostReport>>,
    pub(crate) records: RecordBuffer,
    /// Only the agent's socket tells it.
    pub(crate) journal_history: JournalHistory,
    pub(crate) notes: ClusterNotes,
    /// What the crash of each member would lead to. Only the agent's socket tells it.
    pub(crate) forecasts: Vec<Forecast>,
    /// Only the agent's socket tells these two.
    pub(crate) inventory: Inventory,
    pub(crate) loads: BTreeMap<String, HostLoad>,
}

/// The drills, plans, notifications and backups of a cluster. Only the agent's socket tells them. The broker has just the heads in the reports.
#[derive(Default)]
pub(crate) struct ClusterNotes {
    pub(crate) drills: BTreeMap<u32, Drill>,
    pub(crate) plans: Vec<PrintablePlan>,
    /// The last run of each plan.
    pub(crate) plan_runs: BTreeMap<String, PlanRun>,
    pub(crate) notices: Notices,
    /// By the name of the backup.
    pub(crate) backup_listings: BTreeMap<String, BackupListing>,
}

#[derive(Default)]
pub(crate) struct ClusterStore {
    /// By their names.
    pub(crate) by_name: BTreeMap<String, Box<ClusterData>>,
    /// The host whose agent is asked.
    pub(crate) local_host: Option<String>,
    /// Why no reports arrive, or not all.
    pub(crate) source_error: Option<String>,
    /// Why clusters are missing.
    pub(crate) omission_reason: Option<String>,
}

impl ClusterStore {
    /// The cluster of this name. Without a name, it is the only one.
    pub(crate) fn view(&self, name: Option<&str>, now: Instant) -> Result<ClusterView<'_>, RequestError> {
        let found = match name {
            Some(name) => self.by_name.get_key_value(name).ok_or_else(|| {
                RequestErrorKind::NotFound
                    .with_detail(format!("no host has reported a cluster with the name `{name}`"))
            }),
            None if self.by_name.len() > 1 => Err(RequestErrorKind::NotValid
                .with_detail("there are several clusters. Add ?cluster=NAME to the address")),
            None => self.by_name.first_key_value().ok_or_else(|| {
                RequestErrorKind::Unavailable
                    .with_detail(self.source_error.as_deref().unwrap_or("no host has reported yet"))
            }),
        };
        found.map(|(name, cluster)| ClusterView::new(name, cluster, now))
    }

    /// The clusters whose name contains `part`, the worst first.
    pub(crate) fn matching_views(&self, part: &str, now: Instant) -> Vec<ClusterView<'_>> {
        let part = part.trim().to_lowercase();
        let wanted = self.by_name.iter().filter(|(name, _)| name.to_lowercase().contains(&part));
        let mut views: Vec<ClusterView<'_>> =
            wanted.map(|(name, cluster)| ClusterView::new(name, cluster, now)).collect();
        views.sort_by_key(|view| std::cmp::Reverse(view.state));
        views
    }
}
