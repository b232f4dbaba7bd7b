//! What the plan `restore-BACKUP` would restore, by the backups that the cluster has listed last.

use palisade_client::RestorePoint;
use palisade_client::backups::BackupListing;
use palisade_client::restore::RestorePlan;

use crate::view::ClusterView;

/// The name of the backup that a plan restores.
pub(crate) fn backup_name(plan: &str) -> Option<&str> {
    plan.strip_prefix("restore-")
}

pub(crate) fn backup_listing<'a>(view: &ClusterView<'a>, plan: &str) -> Option<&'a BackupListing> {
    view.cluster.notes.backup_listings.get(backup_name(plan)?)
}

pub(crate) fn restore_plan(view: &ClusterView<'_>, plan: &str, point: &RestorePoint) -> Option<RestorePlan> {
    let running = view
        .backups()
        .into_iter()
        .find(|backup| Some(backup.name) == backup_name(plan) && backup.is_assigned);
    backup_listing(view, plan)?
        .restore_plan(point, running.map_or("the host that runs the plan", |backup| &backup.report.host))
}
