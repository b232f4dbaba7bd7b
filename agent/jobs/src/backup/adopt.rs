//! Applies the decisions about backups that only an operator can make.
//!
//! Palisade deletes only snapshots that provably belong to this cluster. By *adopting* other snapshots, or an
//! unknown repository, an operator declares that they belong to this cluster too. An operator can also accept
//! that a backup has become much smaller, which lets retention resume. Both decisions are recorded in the
//! ledger (the cluster's shared record of a backup) and in the audit log.

use std::collections::BTreeSet;
use std::time::SystemTime;

use super::ledger::BackupLedger;
use super::tool::{self, RepositoryIdentity, RepositoryTool};
use super::{BackupSnapshot, LocalBackup, SnapshotOwner, format_size, repository, retention};
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// A planned adoption in one repository.
pub struct BackupAdoption<'a> {
    backup: &'a LocalBackup,
    tool: Box<dyn RepositoryTool + 'a>,
    identity: RepositoryIdentity,
    /// Whether the repository differs from all those that were previously found at its location.
    pub is_new_repository: bool,
    /// The snapshots to adopt, oldest first.
    pub snapshots: Vec<BackupSnapshot>,
    /// The number of snapshots that retention would delete after the adoption.
    pub outdated_count: usize,
}

impl<'a> BackupAdoption<'a> {
    /// Plans an adoption in each repository. The adoption covers the snapshots with the given `ids`. If `ids`
    /// is empty, it covers all snapshots made by `cluster`. If `cluster` is `None` too, it covers the
    /// unclaimed snapshots, whose owner is unknown.
    pub fn for_each_repository(
        backup: &'a LocalBackup,
        ids: &'a [String],
        cluster: Option<&'a str>,
    ) -> impl Iterator<Item = Result<Self, JobError>> {
        let ledger = BackupLedger::read(backup);
        let should_adopt = move |snapshot: &BackupSnapshot| match (ids, cluster) {
            ([], None) => snapshot.owner == SnapshotOwner::Unclaimed,
            ([], Some(cluster)) => snapshot.origin.as_ref().is_some_and(|origin| origin.cluster == cluster),
            (ids, _) => ids.iter().any(|id| snapshot.matches_id(id)),
        };
        tool::tools_for(backup).into_iter().map(move |tool| {
            let run = JobRun::for_queries();
            let identity = tool.identity(&run)?;
            if identity == RepositoryIdentity::Missing {
                return Err(repository::missing_message(backup, tool.repository(), &ledger).into());
            }

            let mut all_snapshots = repository::list_snapshots(backup, tool.as_ref(), &ledger, &run)?;
            let mut snapshots = Vec::new();
            for snapshot in &mut all_snapshots {
                if snapshot.owner != SnapshotOwner::Own && should_adopt(snapshot) {
                    snapshots.push(snapshot.clone());
                    snapshot.owner = SnapshotOwner::Own;
                }
            }

            let series = ledger.series(backup);
            let outdated_count = match &backup.settings.retention {
                Some(policy) => {
                    retention::find_outdated(&all_snapshots, policy, &series, SystemTime::now()).len()
                }
                None => 0,
            };
            let is_new_repository = !repository::is_known(&identity, backup, tool.repository(), &ledger);
            Ok(Self { backup, tool, identity, is_new_repository, snapshots, outdated_count })
        })
    }

    /// Returns the path or URL of the repository.
    #[must_use]
    pub fn repository_location(&self) -> &str {
        &self.tool.repository().location
    }

    /// Adopts the snapshots, and lists the repository again to confirm the result. `attribution` names the
    /// operator and the reason for the audit log.
    ///
    /// # Errors
    /// Fails if a snapshot still does not belong to this cluster afterwards.
    pub fn apply(&self, attribution: &str) -> Result<(), JobError> {
        let Self { backup, tool, snapshots, .. } = self;
        let run = JobRun::for_queries();
        let location = self.repository_location();

        let snapshots_before = tool.snapshots(&run)?;
        tool.adopt(snapshots, &run)?;
        let identity = if self.identity == RepositoryIdentity::WithoutId {
            tool.identity(&run)?
        } else {
            self.identity.clone()
        };

        let audit_message = format!(
            "backup {} has adopted {location} with {} earlier backups, {attribution}",
            backup.settings.name,
            snapshots.len()
        );
        let ledger = BackupLedger::update(backup, Some(&audit_message), |ledger| {
            let ids = &mut ledger.repository_entry_mut(backup, location).repository_ids;
            match &identity {
                RepositoryIdentity::Id(id) => {
                    ids.insert(id.clone());
                }
                RepositoryIdentity::WithoutId | RepositoryIdentity::Missing => ids.clear(),
            }

            // Recording a restore test overwrites `last_restore_tested_ms`. The tests of adopted snapshots
            // are older than this cluster's own, so the previous value is put back afterwards.
            let previous_tested_ms = ledger.repository_entry_mut(backup, location).last_restore_tested_ms;
            for snapshot in snapshots.iter().filter(|snapshot| snapshot.restore_tested) {
                ledger.record_restore_test(backup, snapshot, true);
            }
            let state = ledger.repository_entry_mut(backup, location);
            state.last_restore_tested_ms = previous_tested_ms.or(state.last_restore_tested_ms);

            if !tool.records_origin() {
                ledger.claim_snapshots(backup, location, snapshots, &snapshots_before);
            }
        })?;

        let snapshots_after = repository::list_snapshots(backup, tool.as_ref(), &ledger, &run)?;
        let own_times: BTreeSet<SystemTime> = snapshots_after
            .iter()
            .filter(|snapshot| snapshot.owner == SnapshotOwner::Own)
            .map(|snapshot| snapshot.time)
            .collect();
        match snapshots.iter().find(|snapshot| !own_times.contains(&snapshot.time)) {
            None => Ok(()),
            Some(snapshot) => Err(format!(
                "backup {} is still not marked as belonging to this cluster. Check that this host can write to {location}",
                snapshot.short_id()
            )
            .into()),
        }
    }
}

impl LocalBackup {
    /// If retention is on hold because a backup has shrunk, returns the reason and the size that
    /// [`Self::accept_size`] would accept.
    #[must_use]
    pub fn pending_shrink(&self) -> Option<(String, String)> {
        let sizes = BackupLedger::read(self).series(self).sizes;
        let last = sizes.last.as_ref()?;
        Some((
            sizes.deletion_hold_reason()?.to_owned(),
            format!("{} in the backup of {}", format_size(last.bytes), time::format_utc_ms(last.time_ms)),
        ))
    }

    /// Accepts the size of the newest snapshot, so that retention resumes. `attribution` names the operator
    /// and the reason for the audit log.
    ///
    /// # Errors
    /// Fails if the agent does not answer.
    pub fn accept_size(&self, size: &str, attribution: &str) -> Result<(), String> {
        let audit_message =
            format!("the size of backup {} was accepted ({size}), {attribution}", self.settings.name);
        BackupLedger::update(self, Some(&audit_message), |ledger| {
            let series = ledger.series_mut(self);
            series.sizes.accept_last_size();
            for state in series.repositories.values_mut() {
                state.has_unstored_marks = true;
            }
        })
        .map(drop)
    }

    /// Writes a message about this backup to the audit log of every cluster member.
    ///
    /// # Errors
    /// Fails if the agent does not answer.
    pub fn write_to_journal(&self, text: &str) -> Result<(), String> {
        BackupLedger::update(self, Some(text), |_| {}).map(drop)
    }
}
