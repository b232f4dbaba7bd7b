//! Lets the job scheduler react to changes that concern backups.
//!
//! Other hosts update the *ledger*, the cluster's shared record of a backup. The watcher imports their job
//! results from it, and reruns the *readiness check*, which tests that this host could make and restore its
//! backups, when the configuration, the repositories or the file owners change. It also publishes the
//! restores that are running on this host.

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

/// The parts of a ledger on which the result of the readiness check depends.
#[derive(PartialEq, Eq)]
struct HostRequirements {
    /// The accepted repository ids, by location.
    repository_ids: BTreeMap<String, BTreeSet<String>>,
    owner_uids: BTreeMap<String, u32>,
}

/// The last version of a ledger that the watcher has processed.
struct SeenLedger {
    head: NoteHead,
    requirements: HostRequirements,
}

#[derive(Default)]
pub(crate) struct BackupWatcher {
    settings: Option<Vec<Backup>>,
    /// Keyed by the name of the note that holds the ledger.
    seen: BTreeMap<String, SeenLedger>,
    restores: RestorePublisher,
}

impl BackupWatcher {
    pub(crate) fn poll(&mut self, cluster: &Cluster, status: &Status) {
        super::first_start::clear_for_running(status);
        self.restores.poll(cluster, status);

        let mut has_changed = self.settings.as_ref() != Some(&cluster.backups);
        for settings in &cluster.backups {
            let name = ledger::note_name(settings);
            let Some(head) = status.notes.iter().find(|head| head.name == name) else { continue };
            let seen = self.seen.get(&name);
            if seen.is_some_and(|seen| seen.head == *head) {
                continue;
            }
            let Ok(Some(ledger)) = notes::read::<BackupLedger>(&name) else { continue };
            let backup = LocalBackup::new(cluster, settings, &status.host);
            ledger.import_job_records(&backup);

            let series = ledger.series(&backup);
            let requirements = HostRequirements {
                repository_ids: series
                    .repositories
                    .into_iter()
                    .map(|(location, state)| (location, state.repository_ids))
                    .collect(),
                owner_uids: series.owner_uids,
            };
            has_changed |= seen.is_none_or(|seen| seen.requirements != requirements);
            self.seen.insert(name, SeenLedger { head: head.clone(), requirements });
        }

        if has_changed && !cluster.backups.is_empty() {
            self.settings = Some(cluster.backups.clone());
            // If the request fails, the job still runs within a day.
            drop(JobFiles(BACKUP_READINESS_JOB).request_run());
        }
    }
}
