//! Plans the restore of a guest (virtual machine), and describes a planned restore to the operator.
//!
//! The checks in this module run before the workload is stopped, so that a restore that cannot succeed causes
//! no outage.

use std::path::{Path, PathBuf};

use palisade_client::guests::guests_of;
use palisade_client::restore::{RestorePlan, WalReplay};
use palisade_config::BackupTool;
use palisade_guests::backup::GuestPlacement;
use palisade_guests::backup::preflight::{check_backup_authenticity, check_start_requirements};

use super::{PlannedRestore, RestoreRequest, RestoredPath};
use crate::backup::LocalBackup;
use crate::backup::tool::{BackupSnapshot, RepositoryTool};
use crate::job::JobError;
use crate::run::JobRun;

/// The part of a plan that concerns a guest.
pub(super) struct GuestPlan {
    /// The argument of `--only`, translated to a path inside the backup.
    pub(super) only_path: Option<PathBuf>,
    /// `None` if the backup has no guest, or is restored as a separate copy.
    pub(super) placement: Option<GuestPlacement>,
    /// The guest's saved definition and related files, if they replace the live ones.
    pub(super) state: Option<Vec<u8>>,
}

/// Matches the guest in a backup with the currently configured one, to decide where its parts go.
pub(super) fn plan_guest(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    snapshot: &BackupSnapshot,
    request: &RestoreRequest<'_>,
    run: &JobRun<'_>,
) -> Result<GuestPlan, JobError> {
    let mut plan =
        GuestPlan { only_path: request.only_path.map(Path::to_owned), placement: None, state: None };
    if request.target_folder.is_some() {
        if let Some(target) = request.only_path.filter(|only| only.is_relative())
            && let Some(saved) = tool.saved_guest(snapshot, run)?
            && let Some(disk) = saved.disks.into_iter().find(|disk| target == Path::new(&disk.target))
        {
            plan.only_path = Some(disk.file);
        }
        return Ok(plan);
    }

    let (Some(domain), Some(saved)) = (guest_domain(backup), tool.saved_guest(snapshot, run)?) else {
        if request.new_guest_folder.is_some() {
            return Err("--to needs a VM backup. To restore files to another place, use --as DIR"
                .to_owned()
                .into());
        }
        return Ok(plan);
    };

    let cluster = crate::load_config()?;
    let mut guests = cluster.hosts.iter().flat_map(|host| guests_of(&cluster, host.id));
    let guest = guests.find(|guest| guest.domain == domain);
    let guest = guest.ok_or_else(|| format!("the VM {domain} is no longer in cluster.toml"))?;
    let placement = GuestPlacement::plan(guest, &saved, request.only_path, request.new_guest_folder)?;
    if placement.state_folder().is_some() {
        plan.state = saved.state.map(|(_, bytes)| bytes);
    }
    Ok(GuestPlan { only_path: placement.only_path.clone(), placement: Some(placement), ..plan })
}

/// Returns the `domain` setting if the backup saves a guest.
pub(in crate::backup) fn guest_domain(backup: &LocalBackup) -> Option<&str> {
    match &backup.settings.tool {
        BackupTool::ResticGuest { domain } | BackupTool::VirtNbdBackup { domain, .. } => Some(domain),
        BackupTool::Restic { .. } | BackupTool::PgBackRest { .. } | BackupTool::Command(_) => None,
    }
}

impl PlannedRestore<'_> {
    /// Returns the summary that the operator is asked to confirm.
    #[must_use]
    pub fn plan(&self) -> RestorePlan {
        let has_snapshot_id = self.request.filter.snapshot_id.is_some();
        let point_in_time = self
            .request
            .point_in_time
            .filter(|point_in_time| !has_snapshot_id || *point_in_time != self.snapshot.time);
        let wal_replay = if self.backup.settings.archives_wal() {
            Some(WalReplay::from_choice(point_in_time, has_snapshot_id))
        } else {
            None
        };
        RestorePlan {
            backup_time: self.snapshot.time,
            backup_id: self.snapshot.short_id().to_owned(),
            repository: self.snapshot.repository.clone(),
            wal_replay,
            host: self.backup.host.clone(),
            paths: self.paths.iter().map(|path| path.live_path.clone()).collect(),
            is_restore_tested: self.snapshot.restore_tested,
        }
    }

    /// Runs the checks for a restore that replaces live data, and collects their remarks.
    pub(super) fn check_replacement(&mut self) -> Result<(), JobError> {
        if !self.snapshot.excludes.is_empty() && self.paths.iter().any(|path| path.set_aside_path.is_some()) {
            let patterns = self.snapshot.excludes.join(", ");
            self.remarks.push(format!("Files excluded from the backup are left unchanged: {patterns}"));
        }
        let Some(placement) = &self.guest_placement else { return Ok(()) };
        for disk in self.paths.iter().filter_map(|path| placement.disk(&path.backup_path)) {
            if disk.path != disk.saved_path {
                self.remarks.push(format!(
                    "Disk {} was saved as {}, and is restored to {} in the format {}.",
                    disk.target,
                    disk.saved_path.display(),
                    disk.path.display(),
                    disk.format
                ));
            }
        }

        // Anyone who can write to a virtnbdbackup repository can forge a backup. restic needs no such check,
        // because writing a snapshot requires the password.
        if matches!(self.backup.settings.tool, BackupTool::VirtNbdBackup { .. })
            && !self.request.trusts_backup
        {
            // A single disk needs no authentication if the operator has typed its path, or if the path comes
            // from the current guest.
            let is_confirmed = |path: &RestoredPath| {
                let is_current_disk =
                    placement.disk(&path.backup_path).is_some_and(|disk| disk.source.is_some());
                self.request.only_path.is_some_and(|only| only == path.live_path || is_current_disk)
            };
            let unconfirmed = self.paths.iter().filter(|path| !is_confirmed(path));
            let unconfirmed: Vec<_> = unconfirmed.map(|path| path.backup_path.as_path()).collect();
            check_backup_authenticity(&placement.guest, self.guest_state.as_deref(), &unconfirmed).map_err(|error| {
                format!("{error}. Restore it with --as DIR, and check its paths and its definition.xml. If they are right, add --trust-backup")
            })?;
        }
        match self.guest_state.as_ref().map(|state| check_start_requirements(placement, state)) {
            Some(Ok(remarks)) => self.remarks.extend(remarks),
            Some(Err(error)) => self.start_obstacle = Some(error),
            None => {}
        }
        Ok(())
    }
}
