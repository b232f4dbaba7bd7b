//! Which cluster may write to a stanza. pgBackRest takes the log of every copy of a database, and a second copy that archives spoils the log of
//! the first one. So a file in the stanza names its cluster, and it is read before each backup and each segment.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use palisade_client::format_versions::STANZA_OWNER;
use palisade_client::jobs::JobFailureCause;
use serde::{Deserialize, Serialize};

use super::PgBackRest;
use super::archived_wal::ArchivedWal;
use super::timelines::WalPoint;
use crate::backup::BackupSnapshot;
use crate::backup::database::shell_quote;
use crate::job::JobError;
use crate::program::ProgramTimeLimit;
use crate::run::JobRun;
use crate::with_path;

/// A repository that needs longer for this small file is away. The other repository waits meanwhile.
const ANSWER: Duration = Duration::from_secs(20);

/// The content of the file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    /// Of the repository.
    #[serde(rename = "id")]
    pub(super) repository_id: String,
    cluster: String,
    /// Of all its hosts.
    machines: BTreeSet<String>,
}

impl PgBackRest<'_> {
    /// It lies in the stanza, so that `stanza-delete` removes it.
    pub(super) fn owner_file(&self) -> String {
        format!("backup/{}/palisade.json", self.backup.settings.name)
    }

    /// `None`: version 0.3 has created the stanza, or the repository is missing.
    pub(super) fn read_stanza_owner(&self, run: &JobRun<'_>) -> Result<Option<Owner>, JobError> {
        const MISSING: i32 = 1;
        let file = self.owner_file();
        let mut get = self.command(&["repo-get", "--raw", "--ignore-missing", &file])?;
        let (ended, text) =
            run.capture_output(ProgramTimeLimit::ForAnswer(ANSWER, JobFailureCause::Unreachable), &mut get)?;
        if ended.status.code() == Some(MISSING) {
            return Ok(None);
        }
        self.check_exit(&ended).or_else(|why| self.check_permissions(run).and(Err(why.into())))?;
        STANZA_OWNER.check_version(text.as_bytes()).map_err(|newer| {
            format!("the file {file} in the repository {}: {newer}", self.repository.location)
        })?;
        let owner: Owner = serde_json::from_str(&text).map_err(|error| {
            let why = format!(
                "the file {file} in the repository {} is damaged: {error}. Delete it, and run `palisade backup adopt {}`",
                self.repository.location, self.backup.settings.name
            );
            JobError::failed(JobFailureCause::Corrupt, why)
        })?;
        // So a standby is ready before it takes over.
        self.write_archive_script(self.check_may_write(&owner).is_ok())?;
        Ok(Some(owner))
    }

    pub(super) fn check_may_write(&self, owner: &Owner) -> Result<(), String> {
        let is_named_alike = owner.cluster == self.backup.origin.cluster;
        if is_named_alike && owner.machines.iter().any(|machine| self.backup.machine_ids.contains(machine)) {
            return Ok(());
        }
        let cluster = crate::truncate_line(&owner.cluster, 100);
        Err(match is_named_alike {
            true => self.not_ours(&format!("belongs to cluster {cluster} on other machines"), ""),
            false => self.not_ours(
                &format!("belongs to cluster {cluster}"),
                &format!(" --cluster {}", shell_quote(&cluster)),
            ),
        })
    }

    fn not_ours(&self, why: &str, options: &str) -> String {
        let (name, place) = (&self.backup.settings.name, &self.repository.location);
        format!(
            "the stanza {name} in the repository {place} {why}, so this cluster writes neither backups nor its WAL there. Give this backup another repository or name. If the other cluster no longer exists, run `palisade backup adopt {name}{options}`"
        )
    }

    /// Fails unless this cluster may write to the stanza. One without an owner becomes ours, if the live database has written its log.
    pub(in crate::backup) fn claim_stanza(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        let Some(owner) = self.read_stanza_owner(run)? else {
            if !self.has_written_log(run)? {
                self.write_archive_script(false)?;
                return Err(self
                    .not_ours("has the WAL of another database, or of another copy of this one", "")
                    .into());
            }
            return self.write_owner(None, run);
        };
        self.check_may_write(&owner)?;
        match owner.machines == self.backup.machine_ids {
            true => Ok(()),
            false => self.write_owner(Some(owner.repository_id), run),
        }
    }

    /// Makes the stanza ours, because an operator adopts these backups.
    pub(super) fn adopt_stanza(&self, adopted: &[BackupSnapshot], run: &JobRun<'_>) -> Result<(), JobError> {
        let (info, owner) = (self.info(run)?, self.read_stanza_owner(run)?);
        if let Some(owner) = &owner {
            let mut theirs = info.backup.iter().filter(|one| {
                one.origin().is_some_and(|maker| {
                    maker.cluster == owner.cluster && owner.machines.contains(&maker.machine_id)
                })
            });
            // An operator who leaves a backup to its cluster has not given up that cluster.
            if theirs.any(|one| !adopted.iter().any(|adopted| adopted.id == one.label)) {
                self.check_may_write(owner)?;
            }
        }
        self.write_owner(owner.map(|owner| owner.repository_id), run)
    }

    /// Whether the log of the live database goes on from the end of the archive.
    fn has_written_log(&self, run: &JobRun<'_>) -> Result<bool, JobError> {
        let info = self.info(run)?;
        let stored = ArchivedWal::list(self, &info, info.current_database_id(), run)?.with_timelines(run)?;
        let live = self.read_live_wal(run)?;
        if info.db.last().is_some_and(|system| system.identifier != live.system_identifier) {
            return Ok(false);
        }
        let history = stored.timelines.history_at(None, stored.segment_size);
        let Some(last) = stored.last_segment_start(&history) else { return Ok(true) };
        let timeline = history.segment(last, stored.segment_size).timeline;
        let fork = stored.timelines.fork_point(timeline);
        let within = WalPoint { timeline, position: last.max(fork.map_or(0, |from| from.position)) + 1 };
        Ok(last <= live.wal_end
            && live.history.contains_point(within)
            && fork.zip(live.timelines.fork_point(timeline)).is_none_or(|(there, here)| there == here))
    }

    fn write_owner(&self, id: Option<String>, run: &JobRun<'_>) -> Result<(), JobError> {
        let random = Path::new("/proc/sys/kernel/random/uuid");
        let id =
            id.map_or_else(|| fs::read_to_string(random).map_err(with_path(random)), Ok)?.trim().to_owned();
        let owner = Owner {
            repository_id: id,
            cluster: self.backup.origin.cluster.clone(),
            machines: self.backup.machine_ids.clone(),
        };
        let text =
            serde_json::to_string(&STANZA_OWNER.versioned(&owner)).map_err(|error| error.to_string())? + "\n";
        let mut put = self.command(&["repo-put", "--raw", &self.owner_file()])?;
        let (ended, _) = run.run_within(ANSWER, &mut put, text.as_bytes())?;
        self.check_exit(&ended).or_else(|why| self.check_permissions(run).and(Err(why.into())))?;
        // Another cluster may have written at the same time.
        Ok(self.check_may_write(&self.read_stanza_owner(run)?.ok_or_else(|| self.missing_message())?)?)
    }
}
