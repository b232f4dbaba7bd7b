//! What a restore is going to do, and what is checked before the workload stops.

use palisade_client::guests::guests_of;
use palisade_client::restore::{RestorePlan, WalReplay};
use palisade_config::BackupTool;
use palisade_guests::backup::preflight::{check_backup_authenticity, check_start_requirements};

use super::PlannedRestore;
use crate::job::JobError;
use crate::run::JobRun;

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
            paths: self.paths.iter().map(|place| place.backup_path.clone()).collect(),
            is_restore_tested: self.snapshot.restore_tested,
        }
    }

    /// For a restore in the place of the live data.
    pub(super) fn check_replacement(&mut self, run: &JobRun<'_>) -> Result<(), JobError> {
        if !self.snapshot.excludes.is_empty() && self.paths.iter().any(|place| place.set_aside_path.is_some())
        {
            let patterns = self.snapshot.excludes.join(", ");
            self.remarks.push(format!("What the backup excludes stays as it is now: {patterns}"));
        }
        let tool = &self.backup.settings.tool;
        let (BackupTool::ResticGuest { domain } | BackupTool::VirtNbdBackup { domain, .. }) = tool else {
            return Ok(());
        };
        let cluster = crate::load_config()?;
        let guest = cluster
            .hosts
            .iter()
            .flat_map(|host| guests_of(&cluster, host.id))
            .find(|guest| guest.domain == *domain);
        let guest = guest.ok_or_else(|| format!("cluster.toml no longer has the guest {domain}"))?;
        // A single disk is restored without the state, which is the last path.
        if self
            .request
            .only_path
            .is_none_or(|only| self.snapshot.paths.last().is_some_and(|state| state == only))
        {
            self.guest_state = self.tool.guest_state(&self.snapshot, run)?;
        }
        // Only a program with the password can write a snapshot of restic.
        if matches!(tool, BackupTool::VirtNbdBackup { .. }) && !self.request.trusts_backup {
            let paths = self.paths.iter().map(|place| place.backup_path.as_path());
            let unnamed: Vec<_> = paths.filter(|path| Some(*path) != self.request.only_path).collect();
            check_backup_authenticity(&guest, self.guest_state.as_deref(), &unnamed).map_err(|why| {
                format!("{why}. Restore it with --as DIR, and check its paths and its definition.xml. If they are right, add --trust-backup")
            })?;
        }
        match self.guest_state.as_ref().map(|state| check_start_requirements(&guest, state)) {
            Some(Ok(remarks)) => self.remarks.extend(remarks),
            Some(Err(why)) => self.start_obstacle = Some(why),
            None => {}
        }
        Ok(())
    }
}
