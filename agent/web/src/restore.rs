//! Works out what a restore would do, from the cluster's latest list of snapshots.
//!
//! Each backup has a plan (a runbook) named `restore-BACKUP`. The parameter `plan` is the name of such a
//! plan.

use palisade_client::RestorePoint;
use palisade_client::backups::BackupListing;
use palisade_client::restore::RestorePlan;

use crate::view::ClusterView;

/// Returns the name of the backup that `plan` restores, or `None` if it is not a restore plan.
pub(crate) fn backup_name(plan: &str) -> Option<&str> {
    plan.strip_prefix("restore-")
}

/// Returns the snapshots of the backup that `plan` restores.
pub(crate) fn backup_listing<'a>(view: &ClusterView<'a>, plan: &str) -> Option<&'a BackupListing> {
    view.cluster.notes.backup_listings.get(backup_name(plan)?)
}

/// Returns the snapshot and the paths that running `plan` would restore for the given point in time.
pub(crate) fn restore_plan(view: &ClusterView<'_>, plan: &str, point: &RestorePoint) -> Option<RestorePlan> {
    let backup = view
        .backups()
        .into_iter()
        .find(|backup| Some(backup.name) == backup_name(plan) && backup.is_assigned);
    let host = backup.map_or("the host that runs the plan", |backup| &backup.report.host);
    backup_listing(view, plan)?.restore_plan(point, host)
}
