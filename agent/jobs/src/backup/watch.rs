//! The scheduler's look at the records of the backups, which other hosts change, and at the restores of this
//! host.

mod restores;

use std::collections::{BTreeMap, BTreeSet};

use palisade_client::Status;
use palisade_client::jobs::JobFiles;
use palisade_client::notes::NoteHead;
use palisade_config::{BACKUP_READINESS_JOB, Backup, Cluster};
use restores::RestorePublisher;

use super::LocalBackup;
use super::ledger::{self, BackupLedger};
use crate::notes;

/// What a host has to be ready for, beside the settings: the ids of the repositories by their places, and the
/// users.
type Needs = (BTreeMap<String, BTreeSet<String>>, BTreeMap<String, u32>);

#[derive(Default)]
pub(crate) struct BackupWatcher {
    settings: Option<Vec<Backup>>,
    /// By the name of the note.
    seen: BTreeMap<String, (NoteHead, Needs)>,
    restores: RestorePublisher,
}

impl BackupWatcher {
    /// Shows the runs of the other hosts to this host's programs. If a backup needs something new, the host
    /// checks again that it is ready.
    pub(crate) fn poll(&mut self, cluster: &Cluster, status: &Status) {
        super::first_start::clear_for_running(status);
        self.restores.poll(cluster, status);
        let mut has_changed = self.settings.as_ref() != Some(&cluster.backups);
        for backup in &cluster.backups {
            let name = ledger::note_name(backup);
            let head = status.notes.iter().find(|head| head.name == name);
            let Some(head) = head.filter(|head| self.seen.get(&name).is_none_or(|(seen, _)| seen != *head))
            else {
                continue;
            };
            let Ok(Some(ledger)) = notes::read::<BackupLedger>(&name) else { continue };
            let backup = LocalBackup::new(cluster, backup, &status.host);
            ledger.import_job_records(&backup);
            let series = ledger.series(&backup);
            let needs = (
                series
                    .repositories
                    .into_iter()
                    .map(|(place, stored)| (place, stored.repository_ids))
                    .collect(),
                series.owner_uids,
            );
            has_changed |= self.seen.get(&name).is_none_or(|(_, seen)| *seen != needs);
            self.seen.insert(name, (head.clone(), needs));
        }
        if has_changed && !cluster.backups.is_empty() {
            self.settings = Some(cluster.backups.clone());
            // Otherwise, the job runs within a day.
            drop(JobFiles(BACKUP_READINESS_JOB).request_run());
        }
    }
}
