//! The in-memory store of everything that this server knows about its clusters.
//!
//! The report source fills the store, and request handlers read it through a [`ClusterView`]. The source is
//! either the local agent, which provides every detail of one cluster, or the telemetry broker, which
//! provides only status reports and new journal records, but for many clusters.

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
    /// The latest report of each host, by host name.
    pub(crate) reports: BTreeMap<String, Box<HostReport>>,
    /// The most recent journal records of all hosts.
    pub(crate) records: RecordBuffer,

    // The remaining fields stay empty if the source is the broker.
    pub(crate) journal_history: JournalHistory,
    pub(crate) notes: ClusterNotes,
    /// For each host in the cluster, a prediction of what would happen if that host crashed now.
    pub(crate) forecasts: Vec<Forecast>,
    pub(crate) inventory: Inventory,
    /// The resource usage of each host, by host name.
    pub(crate) loads: BTreeMap<String, HostLoad>,
}

/// A cluster's drills, plans, notifications and backup listings. Apart from the plans, the cluster keeps
/// these in small replicated documents called *notes*.
#[derive(Default)]
pub(crate) struct ClusterNotes {
    pub(crate) drills: BTreeMap<u32, Drill>,
    pub(crate) plans: Vec<PrintablePlan>,
    /// The last run of each plan, by plan name.
    pub(crate) plan_runs: BTreeMap<String, PlanRun>,
    pub(crate) notices: Notices,
    /// The snapshots of each backup, by backup name.
    pub(crate) backup_listings: BTreeMap<String, BackupListing>,
}

#[derive(Default)]
pub(crate) struct ClusterStore {
    pub(crate) by_name: BTreeMap<String, Box<ClusterData>>,
    /// The host on which this server runs, if the source is the local agent.
    pub(crate) local_host: Option<String>,
    /// Why the source cannot be reached at the moment.
    pub(crate) source_error: Option<String>,
    /// Why some clusters had to be left out of the store.
    pub(crate) omission_reason: Option<String>,
}

impl ClusterStore {
    /// Returns a view of the named cluster. The name may be omitted if there is only one cluster.
    pub(crate) fn view(&self, name: Option<&str>, now: Instant) -> Result<ClusterView<'_>, RequestError> {
        let entry = match name {
            Some(name) => self.by_name.get_key_value(name).ok_or_else(|| {
                RequestErrorKind::NotFound
                    .with_detail(format!("no host has reported a cluster named `{name}`"))
            }),
            None if self.by_name.len() > 1 => Err(RequestErrorKind::NotValid
                .with_detail("this server monitors several clusters. Add ?cluster=NAME to the URL")),
            None => self.by_name.first_key_value().ok_or_else(|| {
                RequestErrorKind::Unavailable
                    .with_detail(self.source_error.as_deref().unwrap_or("no host has reported yet"))
            }),
        };
        entry.map(|(name, cluster)| ClusterView::new(name, cluster, now))
    }

    /// Returns views of the clusters whose name contains `search_text`, ignoring case. The worst state comes
    /// first.
    pub(crate) fn matching_views(&self, search_text: &str, now: Instant) -> Vec<ClusterView<'_>> {
        let search_text = search_text.trim().to_lowercase();
        let matching = self.by_name.iter().filter(|(name, _)| name.to_lowercase().contains(&search_text));
        let mut views: Vec<ClusterView<'_>> =
            matching.map(|(name, cluster)| ClusterView::new(name, cluster, now)).collect();
        views.sort_by_key(|view| std::cmp::Reverse(view.state));
        views
    }
}
