//! What only an operator can know: that earlier backups or another repository are this cluster's, and that a smaller size is right.

use std::time::SystemTime;

use super::ledger::BackupLedger;
use super::tool::{self, RepositoryIdentity, RepositoryTool};
use super::{BackupSnapshot, LocalBackup, SnapshotOwner, format_size, repository, retention};
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// What would be adopted in one repository.
pub struct BackupAdoption<'a> {
    backup: &'a LocalBackup,
    tool: Box<dyn RepositoryTool + 'a>,
    identity: RepositoryIdentity,
    /// The repository is another one than those that were at its place before.
    pub is_new_repository: bool,
    /// The backups that become this cluster's, the oldest first.
    pub snapshots: Vec<BackupSnapshot>,
    /// So many of them are deleted after the next backup.
    pub outdated_count: usize,
}

impl<'a> BackupAdoption<'a> {
    /// One for each repository. It takes the backups with these `ids`, or else those of that `cluster`, or else the unclaimed ones.
    pub fn for_each_repository(
        backup: &'a LocalBackup,
        ids: &'a [String],
        cluster: Option<&'a str>,
    ) -> impl Iterator<Item = Result<Self, JobError>> {
        let ledger = BackupLedger::read(backup);
        let is_wanted = move |one: &BackupSnapshot| match (ids, cluster) {
            ([], None) => one.owner == SnapshotOwner::Unclaimed,
            ([], Some(cluster)) => one.origin.as_ref().is_some_and(|maker| maker.cluster == cluster),
            (ids, _) => ids.iter().any(|id| one.matches_id(id)),
        };
        tool::tools_for(backup).into_iter().map(move |tool| {
            let run = JobRun::for_queries();
            let identity = tool.identity(&run)?;
            if identity == RepositoryIdentity::Missing {
                return Err(repository::missing_message(backup, tool.repository(), &ledger).into());
            }
            let (mut all, mut snapshots) =
                (repository::list_snapshots(backup, tool.as_ref(), &ledger, &run)?, Vec::new());
            for one in all.iter_mut().filter(|one| one.owner != SnapshotOwner::Own && is_wanted(one)) {
                snapshots.push(one.clone());
                one.owner = SnapshotOwner::Own;
            }
            let series = ledger.series(backup);
            let outdated = backup
                .settings
                .retention
                .map_or(0, |keep| retention::find_outdated(&all, &keep, &series, SystemTime::now()).len());
            let is_new_repository = !repository::is_known(&identity, backup, tool.repository(), &ledger);
            Ok(Self { backup, tool, identity, is_new_repository, snapshots, outdated_count: outdated })
        })
    }

    /// The place of the repository.
    #[must_use]
    pub fn repository_location(&self) -> &str {
        &self.tool.repository().location
    }

    /// Adopts them, and reads the repository again. `by` names the operator and the reason for the journal.
    ///
    /// # Errors
    /// Some of them still do not name this cluster.
    pub fn apply(&self, by: &str) -> Result<(), JobError> {
        let (Self { backup, tool, snapshots, .. }, run, place) =
            (self, JobRun::for_queries(), self.repository_location());
        let before = tool.snapshots(&run)?;
        tool.adopt(snapshots, &run)?;
        let identity = if self.identity == RepositoryIdentity::WithoutId {
            tool.identity(&run)?
        } else {
            self.identity.clone()
        };
        let record = format!(
            "backup {} has adopted {place} with {} earlier backups, {by}",
            backup.settings.name,
            snapshots.len()
        );
        let ledger = BackupLedger::update(backup, Some(&record), |ledger| {
            let ids = &mut ledger.repository_entry_mut(backup, place).repository_ids;
            match &identity {
                RepositoryIdentity::Id(id) => drop(ids.insert(id.clone())),
                RepositoryIdentity::WithoutId | RepositoryIdentity::Missing => ids.clear(),
            }
            // Their proofs are older than this cluster's last one.
            let last_passed_ms = ledger.repository_entry_mut(backup, place).last_restore_tested_ms;
            snapshots
                .iter()
                .filter(|one| one.restore_tested)
                .for_each(|one| ledger.record_restore_test(backup, one, true));
            let stored = ledger.repository_entry_mut(backup, place);
            stored.last_restore_tested_ms = last_passed_ms.or(stored.last_restore_tested_ms);
            if !tool.records_origin() {
                ledger.claim_snapshots(backup, place, snapshots, &before);
            }
        })?;
        let after = repository::list_snapshots(backup, tool.as_ref(), &ledger, &run)?;
        let own: std::collections::BTreeSet<SystemTime> =
            after.iter().filter(|one| one.owner == SnapshotOwner::Own).map(|one| one.time).collect();
        match snapshots.iter().find(|one| !own.contains(&one.time)) {
            None => Ok(()),
            Some(one) => Err(format!(
                "backup {} still does not name this cluster. Check that this host may write to {place}",
                one.short_id()
            )
            .into()),
        }
    }
}

impl LocalBackup {
    /// Why no old backups are deleted, and the size that [`Self::accept_size`] would accept. `None`: no backup has shrunk.
    #[must_use]
    pub fn pending_shrink(&self) -> Option<(String, String)> {
        let sizes = BackupLedger::read(self).series(self).sizes;
        let last = sizes.last.as_ref()?;
        Some((
            sizes.deletion_hold_reason()?.to_owned(),
            format!("{} in the backup of {}", format_size(last.bytes), time::format_utc_ms(last.time_ms)),
        ))
    }

    /// Lets old backups be deleted again. `by` names the operator and the reason for the journal.
    ///
    /// # Errors
    /// The agent does not answer.
    pub fn accept_size(&self, size: &str, by: &str) -> Result<(), String> {
        let record = format!("the size of backup {} was accepted ({size}), {by}", self.settings.name);
        BackupLedger::update(self, Some(&record), |ledger| {
            let series = ledger.series_mut(self);
            series.sizes.accept_last_size();
            series.repositories.values_mut().for_each(|stored| stored.has_unstored_marks = true);
        })
        .map(drop)
    }

    /// Writes a sentence about this backup into the journals of all members.
    ///
    /// # Errors
    /// The agent does not answer.
    pub fn write_to_journal(&self, text: &str) -> Result<(), String> {
        BackupLedger::update(self, Some(text), |_| {}).map(drop)
    }
}
