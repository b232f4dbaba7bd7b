//! What the plan `restore-BACKUP` would restore, by the backups that the cluster has listed last.

use palisade_client::RestorePoint;
use palisade_client::backups::BackupListing;
use palisade_client::restore::RestorePlan;

use crate::view::View;

/// The name of the backup that a plan restores.
pub(crate) fn backup_of(plan: &str) -> Option<&str> {
    plan.strip_prefix("restore-")
}

pub(crate) fn listing<'a>(view: &View<'a>, plan: &str) -> Option<&'a BackupListing> {
    view.cluster.notes.listings.get(backup_of(plan)?)
}

pub(crate) fn plan(view: &View<'_>, plan: &str, point: &RestorePoint) -> Option<RestorePlan> {
    let running =
        view.backups().into_iter().find(|backup| Some(backup.name) == backup_of(plan) && backup.is_here);
    listing(view, plan)?
        .restore_plan(point, running.map_or("the host that runs the plan", |backup| &backup.report.host))
}
