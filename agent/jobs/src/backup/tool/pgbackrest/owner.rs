//! Decides which cluster may write to a *stanza*, which is pgBackRest's term for the backups and archived WAL
//! of one database.
//!
//! pgBackRest accepts WAL from any copy of a database, so a second copy could corrupt the archive of the
//! first. To prevent that, an *owner file* in the stanza names the cluster that may write to it. The file is
//! checked before each backup, and before each WAL segment is archived.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use palisade_client::format_versions::STANZA_OWNER;
use palisade_client::jobs::JobFailureCause;
use serde::{Deserialize, Serialize};

use super::PgBackRest;
use super::archived_wal::ArchivedWal;
use super::settings::StanzaAccess;
use super::timelines::WalPoint;
use crate::backup::BackupSnapshot;
use crate::backup::database::shell_quote;
use crate::job::JobError;
use crate::program::{JobProgramExit, ProgramTimeLimit};
use crate::run::JobRun;
use crate::with_path;

/// The time limit for reading or writing the owner file. It is short, because the backup to the other
/// repository waits in the meantime.
const OWNER_FILE_TIMEOUT: Duration = Duration::from_secs(20);

/// The content of the owner file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StanzaOwner {
    #[serde(rename = "id")]
    pub(super) repository_id: String,
    cluster: String,
    /// The machine ids of all the cluster's hosts.
    machines: BTreeSet<String>,
}

impl PgBackRest<'_> {
    /// Returns the path of the owner file, which is inside the stanza so that `stanza-delete` removes it.
    pub(super) fn owner_file(&self) -> String {
        format!("backup/{}/palisade.json", self.backup.settings.name)
    }

    /// Reads the owner file, and regenerates the script through which PostgreSQL archives its WAL. Returns
    /// `None` if Palisade 0.3 created the stanza, or if the repository is missing.
    pub(super) fn read_stanza_owner(&self, run: &JobRun<'_>) -> Result<Option<StanzaOwner>, JobError> {
        const EXIT_FILE_MISSING: i32 = 1;
        let file = self.owner_file();
        let mut get = self.command(&["repo-get", "--raw", "--ignore-missing", &file])?;
        let (exit, text) = run.capture_output(
            ProgramTimeLimit::ForAnswer(OWNER_FILE_TIMEOUT, JobFailureCause::Unreachable),
            &mut get,
        )?;
        if exit.status.code() == Some(EXIT_FILE_MISSING) {
            return Ok(None);
        }
        self.check_exit_and_permissions(&exit, run)?;

        STANZA_OWNER.check_version(text.as_bytes()).map_err(|error| {
            format!("the file {file} in the repository {}: {error}", self.repository.location)
        })?;
        let owner: StanzaOwner = serde_json::from_str(&text).map_err(|error| {
            let message = format!(
                "the file {file} in the repository {} is damaged: {error}. Delete it, and run `palisade backup adopt {}`",
                self.repository.location, self.backup.settings.name
            );
            JobError::failed(JobFailureCause::Corrupt, message)
        })?;

        // Standby hosts run this code too, so their archive script is ready before a failover.
        let access =
            if self.check_may_write(&owner).is_ok() { StanzaAccess::Allowed } else { StanzaAccess::Denied };
        self.write_archive_script(access)?;
        Ok(Some(owner))
    }

    /// Fails unless the owner has this cluster's name, and shares at least one machine with it.
    pub(super) fn check_may_write(&self, owner: &StanzaOwner) -> Result<(), String> {
        let has_same_name = owner.cluster == self.backup.origin.cluster;
        if has_same_name && owner.machines.iter().any(|machine| self.backup.machine_ids.contains(machine)) {
            return Ok(());
        }
        let cluster = crate::truncate_line(&owner.cluster, 100);
        if has_same_name {
            return Err(
                self.foreign_stanza_message(&format!("belongs to cluster {cluster} on other machines"), "")
            );
        }
        let adopt_options = format!(" --cluster {}", shell_quote(&cluster));
        Err(self.foreign_stanza_message(&format!("belongs to cluster {cluster}"), &adopt_options))
    }

    fn foreign_stanza_message(&self, reason: &str, adopt_options: &str) -> String {
        let name = &self.backup.settings.name;
        let location = &self.repository.location;
        format!(
            "the stanza {name} in the repository {location} {reason}, so this cluster writes neither backups nor its WAL there. Give this backup another repository or name. If the other cluster no longer exists, run `palisade backup adopt {name}{adopt_options}`"
        )
    }

    /// Fails unless this cluster may write to the stanza. A stanza without an owner becomes ours if its WAL
    /// comes from the live database. This also keeps the owner's list of machines up to date.
    pub(in crate::backup) fn claim_stanza(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        let Some(owner) = self.read_stanza_owner(run)? else {
            if !self.is_archive_of_live_database(run)? {
                self.write_archive_script(StanzaAccess::Denied)?;
                return Err(self
                    .foreign_stanza_message(
                        "has the WAL of another database, or of another copy of this one",
                        "",
                    )
                    .into());
            }
            return self.write_owner(None, run);
        };
        self.check_may_write(&owner)?;
        if owner.machines == self.backup.machine_ids {
            return Ok(());
        }
        self.write_owner(Some(owner.repository_id), run)
    }

    /// Takes over the stanza on behalf of an operator who adopts these backups.
    pub(super) fn adopt_stanza(&self, adopted: &[BackupSnapshot], run: &JobRun<'_>) -> Result<(), JobError> {
        let info = self.info(run)?;
        let owner = self.read_stanza_owner(run)?;
        if let Some(owner) = &owner {
            let mut backups_of_owner = info.backup.iter().filter(|backup| {
                backup.origin().is_some_and(|origin| {
                    origin.cluster == owner.cluster && owner.machines.contains(&origin.machine_id)
                })
            });
            // If the operator does not adopt all of the owner's backups, the owning cluster may still exist,
            // and must not lose the stanza.
            if backups_of_owner.any(|backup| !adopted.iter().any(|snapshot| snapshot.id == backup.label)) {
                self.check_may_write(owner)?;
            }
        }
        self.write_owner(owner.map(|owner| owner.repository_id), run)
    }

    /// Whether the live database's WAL continues from the end of the archive.
    fn is_archive_of_live_database(&self, run: &JobRun<'_>) -> Result<bool, JobError> {
        let info = self.info(run)?;
        let archive = ArchivedWal::list(self, &info, info.current_database_id(), run)?.with_timelines(run)?;
        let live = self.read_live_wal(run)?;
        if info.db.last().is_some_and(|database| database.identifier != live.system_identifier) {
            return Ok(false);
        }

        let history = archive.timelines.history_at(None, archive.segment_size);
        let Some(last_segment_start) = archive.last_segment_start(&history) else { return Ok(true) };
        let timeline = history.segment(last_segment_start, archive.segment_size).timeline;
        let fork = archive.timelines.fork_point(timeline);
        // A point in the last archived segment that lies after the start of its timeline.
        let archived_point =
            WalPoint { timeline, position: last_segment_start.max(fork.map_or(0, |from| from.position)) + 1 };
        // Two copies of a database can use the same number for different timelines.
        let has_same_fork =
            fork.zip(live.timelines.fork_point(timeline)).is_none_or(|(archived, local)| archived == local);
        Ok(last_segment_start <= live.wal_end && live.history.contains_point(archived_point) && has_same_fork)
    }

    /// Makes this cluster the owner. Without an `id`, the repository gets a random one.
    fn write_owner(&self, id: Option<String>, run: &JobRun<'_>) -> Result<(), JobError> {
        let uuid_file = Path::new("/proc/sys/kernel/random/uuid");
        let id = match id {
            Some(id) => id,
            None => fs::read_to_string(uuid_file).map_err(with_path(uuid_file))?,
        };
        let owner = StanzaOwner {
            repository_id: id.trim().to_owned(),
            cluster: self.backup.origin.cluster.clone(),
            machines: self.backup.machine_ids.clone(),
        };
        let text =
            serde_json::to_string(&STANZA_OWNER.versioned(&owner)).map_err(|error| error.to_string())? + "\n";

        let mut put = self.command(&["repo-put", "--raw", &self.owner_file()])?;
        let (exit, _) = run.run_within(OWNER_FILE_TIMEOUT, &mut put, text.as_bytes())?;
        self.check_exit_and_permissions(&exit, run)?;

        // Read the file back, because another cluster may have written it at the same time.
        let stored_owner = self.read_stanza_owner(run)?.ok_or_else(|| self.missing_message())?;
        Ok(self.check_may_write(&stored_owner)?)
    }

    /// Like [`Self::check_exit`], but after a failure first checks for missing permissions, which are the
    /// likely cause.
    fn check_exit_and_permissions(&self, exit: &JobProgramExit, run: &JobRun<'_>) -> Result<(), JobError> {
        let Err(failure) = self.check_exit(exit) else { return Ok(()) };
        self.check_permissions(run)?;
        Err(failure.into())
    }
}
