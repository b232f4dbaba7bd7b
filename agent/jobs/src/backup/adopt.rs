//! What only an operator can know: that earlier backups or another repository are this cluster's, and that a smaller size is right.

use std::time::SystemTime;

use super::ledger::Ledger;
use super::tool::{self, Identity, Tool};
use super::{BackupHere, Owner, Snapshot, format_size, keep, repository};
use crate::job::Stopped;
use crate::run::Run;
use crate::time;

/// What would be adopted in one repository.
pub struct Adoption<'a> {
    backup: &'a BackupHere,
    tool: Box<dyn Tool + 'a>,
    identity: Identity,
    /// The repository is another one than those that were at its place before.
    pub is_new_repository: bool,
    /// The backups that become this cluster's, the oldest first.
    pub snapshots: Vec<Snapshot>,
    /// So many of them are deleted after the next backup.
    pub outdated: usize,
}

impl<'a> Adoption<'a> {
    /// One for each repository. It takes the backups with these `ids`, or else those of that `cluster`, or else the unclaimed ones.
    pub fn of_each(
        backup: &'a BackupHere,
        ids: &'a [String],
        cluster: Option<&'a str>,
    ) -> impl Iterator<Item = Result<Self, Stopped>> {
        let ledger = Ledger::read(backup);
        let is_wanted = move |one: &Snapshot| match (ids, cluster) {
            ([], None) => one.owner == Owner::Unclaimed,
            ([], Some(cluster)) => one.maker.as_ref().is_some_and(|maker| maker.cluster == cluster),
            (ids, _) => ids.iter().any(|id| one.is_called(id)),
        };
        tool::all(backup).into_iter().map(move |tool| {
            let run = Run::for_questions();
            let identity = tool.identity(&run)?;
            if identity == Identity::Missing {
                return Err(repository::missing(backup, tool.repository(), &ledger).into());
            }
            let (mut all, mut snapshots) =
                (repository::list(backup, tool.as_ref(), &ledger, &run)?, Vec::new());
            for one in all.iter_mut().filter(|one| one.owner != Owner::Own && is_wanted(one)) {
                snapshots.push(one.clone());
                one.owner = Owner::Own;
            }
            let series = ledger.series(backup);
            let outdated = backup
                .settings
                .retention
                .map_or(0, |keep| keep::outdated(&all, &keep, &series, SystemTime::now()).len());
            let is_new_repository = !repository::is_known(&identity, backup, tool.repository(), &ledger);
            Ok(Self { backup, tool, identity, is_new_repository, snapshots, outdated })
        })
    }

    /// The place of the repository.
    #[must_use]
    pub fn place(&self) -> &str {
        &self.tool.repository().location
    }

    /// Adopts them, and reads the repository again. `by` names the operator and the reason for the journal.
    ///
    /// # Errors
    /// Some of them still do not name this cluster.
    pub fn carry_out(&self, by: &str) -> Result<(), Stopped> {
        let (Self { backup, tool, snapshots, .. }, run, place) = (self, Run::for_questions(), self.place());
        let before = tool.snapshots(&run)?;
        tool.adopt(snapshots, &run)?;
        let identity =
            if self.identity == Identity::Unnamed { tool.identity(&run)? } else { self.identity.clone() };
        let record = format!(
            "backup {} has adopted {place} with {} earlier backups, {by}",
            backup.settings.name,
            snapshots.len()
        );
        let ledger = Ledger::change(backup, Some(&record), |ledger| {
            let ids = &mut ledger.stored_mut(backup, place).ids;
            match &identity {
                Identity::Id(id) => drop(ids.insert(id.clone())),
                Identity::Unnamed | Identity::Missing => ids.clear(),
            }
            // Their proofs are older than this cluster's last one.
            let last_passed_ms = ledger.stored_mut(backup, place).last_passed_ms;
            snapshots.iter().filter(|one| one.proven).for_each(|one| ledger.note_proof(backup, one, true));
            let stored = ledger.stored_mut(backup, place);
            stored.last_passed_ms = last_passed_ms.or(stored.last_passed_ms);
            if !tool.names_maker() {
                ledger.claim(backup, place, snapshots, &before);
            }
        })?;
        let after = repository::list(backup, tool.as_ref(), &ledger, &run)?;
        let own: std::collections::BTreeSet<SystemTime> =
            after.iter().filter(|one| one.owner == Owner::Own).map(|one| one.time).collect();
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

impl BackupHere {
    /// Why no old backups are deleted, and the size that [`Self::accept_size`] would accept. `None`: no backup has shrunk.
    #[must_use]
    pub fn shrink(&self) -> Option<(String, String)> {
        let sizes = Ledger::read(self).series(self).sizes;
        let last = sizes.last.as_ref()?;
        Some((
            sizes.hold()?.to_owned(),
            format!("{} in the backup of {}", format_size(last.bytes), time::format_utc_ms(last.time_ms)),
        ))
    }

    /// Lets old backups be deleted again. `by` names the operator and the reason for the journal.
    ///
    /// # Errors
    /// The agent does not answer.
    pub fn accept_size(&self, size: &str, by: &str) -> Result<(), String> {
        let record = format!("the size of backup {} was accepted ({size}), {by}", self.settings.name);
        Ledger::change(self, Some(&record), |ledger| {
            let series = ledger.series_mut(self);
            series.sizes.accept();
            series.repositories.values_mut().for_each(|stored| stored.has_new_marks = true);
        })
        .map(drop)
    }

    /// Writes a sentence about this backup into the journals of all members.
    ///
    /// # Errors
    /// The agent does not answer.
    pub fn record(&self, text: &str) -> Result<(), String> {
        Ledger::change(self, Some(text), |_| {}).map(drop)
    }
}
