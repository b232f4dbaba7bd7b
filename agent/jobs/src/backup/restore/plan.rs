//! What a restore is going to do, and what is checked before the workload stops.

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
    /// The argument of `--only`, as a path of the backup.
    pub(super) only_path: Option<PathBuf>,
    /// `None`: the backup has no guest, or is restored as a copy.
    pub(super) placement: Option<GuestPlacement>,
    /// The saved state, if it replaces the live one.
    pub(super) state: Option<Vec<u8>>,
}

/// Matches the guest in a backup with the present one.
pub(super) fn plan_guest(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    snapshot: &BackupSnapshot,
    wanted: &RestoreRequest<'_>,
    run: &JobRun<'_>,
) -> Result<GuestPlan, JobError> {
    let mut plan =
        GuestPlan { only_path: wanted.only_path.map(Path::to_owned), placement: None, state: None };
    if wanted.target_folder.is_some() {
        if let Some(target) = wanted.only_path.filter(|only| only.is_relative())
            && let Some(saved) = tool.saved_guest(snapshot, run)?
            && let Some(disk) = saved.disks.into_iter().find(|disk| target == Path::new(&disk.target))
        {
            plan.only_path = Some(disk.file);
        }
        return Ok(plan);
    }
    let (Some(domain), Some(saved)) = (guest_domain(backup), tool.saved_guest(snapshot, run)?) else {
        if wanted.new_guest_folder.is_some() {
            return Err(
                "--to needs the backup of a virtual machine. To restore files to another place, use --as DIR"
                    .to_owned()
                    .into(),
            );
        }
        return Ok(plan);
    };
    let cluster = crate::load_config()?;
    let mut guests = cluster.hosts.iter().flat_map(|host| guests_of(&cluster, host.id));
    let guest = guests.find(|guest| guest.domain == domain);
    let guest = guest.ok_or_else(|| format!("cluster.toml no longer has the guest {domain}"))?;
    let placement = GuestPlacement::plan(guest, &saved, wanted.only_path, wanted.new_guest_folder)?;
    if placement.state_folder().is_some() {
        plan.state = saved.state.map(|(_, bytes)| bytes);
    }
    Ok(GuestPlan { only_path: placement.only_path.clone(), placement: Some(placement), ..plan })
}

/// The setting `domain` of the guest that a backup saves.
pub(in crate::backup) fn guest_domain(backup: &LocalBackup) -> Option<&str> {
    match &backup.settings.tool {
        BackupTool::ResticGuest { domain } | BackupTool::VirtNbdBackup { domain, .. } => Some(domain),
        BackupTool::Restic { .. } | BackupTool::PgBackRest { .. } | BackupTool::Command(_) => None,
    }
}

impl PlannedRestore<'_> {
    /// For the operator.
    #[must_use]
    pub fn plan(&self) -> RestorePlan {
        let names_backup = self.request.filter.snapshot_id.is_some();
        let at = self.request.point_in_time.filter(|at| !names_backup || *at != self.snapshot.time);
        RestorePlan {
            backup_time: self.snapshot.time,
            backup_id: self.snapshot.short_id().to_owned(),
            repository: self.snapshot.repository.clone(),
            wal_replay: self.backup.settings.archives_wal().then(|| WalReplay::from_choice(at, names_backup)),
            host: self.backup.host.clone(),
            paths: self.paths.iter().map(|place| place.live_path.clone()).collect(),
            is_restore_tested: self.snapshot.restore_tested,
        }
    }

    /// For a restore in the place of the live data.
    pub(super) fn check_replacement(&mut self) -> Result<(), JobError> {
        if !self.snapshot.excludes.is_empty() && self.paths.iter().any(|place| place.set_aside_path.is_some())
        {
            let patterns = self.snapshot.excludes.join(", ");
            self.remarks.push(format!("What the backup excludes stays as it is now: {patterns}"));
        }
        let Some(placement) = &self.guest_placement else { return Ok(()) };
        for disk in self.paths.iter().filter_map(|place| placement.disk(&place.backup_path)) {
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
        // Only a program with the password can write a snapshot of restic.
        if matches!(self.backup.settings.tool, BackupTool::VirtNbdBackup { .. })
            && !self.request.trusts_backup
        {
            // A single disk needs no proof if the operator has typed its path, or if the present guest has
            // supplied it.
            let is_vouched_for = |place: &RestoredPath| {
                let is_present_disk =
                    placement.disk(&place.backup_path).is_some_and(|disk| disk.source.is_some());
                self.request.only_path.is_some_and(|only| only == place.live_path || is_present_disk)
            };
            let unnamed = self.paths.iter().filter(|place| !is_vouched_for(place));
            let unnamed: Vec<_> = unnamed.map(|place| place.backup_path.as_path()).collect();
            check_backup_authenticity(&placement.guest, self.guest_state.as_deref(), &unnamed).map_err(|why| {
                format!("{why}. Restore it with --as DIR, and check its paths and its definition.xml. If they are right, add --trust-backup")
            })?;
        }
        match self.guest_state.as_ref().map(|state| check_start_requirements(placement, state)) {
            Some(Ok(remarks)) => self.remarks.extend(remarks),
            Some(Err(why)) => self.start_obstacle = Some(why),
            None => {}
        }
        Ok(())
    }
}
