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
use super::stored::Stored;
use super::timelines::Point;
use crate::backup::Snapshot;
use crate::backup::database::quoted;
use crate::job::Stopped;
use crate::program::Limit;
use crate::run::Run;
use crate::with_path;

/// A repository that needs longer for this small file is away. The other repository waits meanwhile.
const ANSWER: Duration = Duration::from_secs(20);

/// The content of the file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    /// Of the repository.
    pub(super) id: String,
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
    pub(super) fn owner(&self, run: &Run<'_>) -> Result<Option<Owner>, Stopped> {
        const MISSING: i32 = 1;
        let file = self.owner_file();
        let mut get = self.command(&["repo-get", "--raw", "--ignore-missing", &file])?;
        let (ended, text) = run.answer(Limit::Answer(ANSWER, JobFailureCause::Unreachable), &mut get)?;
        if ended.status.code() == Some(MISSING) {
            return Ok(None);
        }
        self.succeeded(&ended).or_else(|why| self.check_permissions(run).and(Err(why.into())))?;
        STANZA_OWNER.check_version(text.as_bytes()).map_err(|newer| {
            format!("the file {file} in the repository {}: {newer}", self.repository.location)
        })?;
        let owner: Owner = serde_json::from_str(&text).map_err(|error| {
            let why = format!(
                "the file {file} in the repository {} is damaged: {error}. Delete it, and run `palisade backup adopt {}`",
                self.repository.location, self.backup.settings.name
            );
            Stopped::failed(JobFailureCause::Corrupt, why)
        })?;
        // So a standby is ready before it takes over.
        self.write_archiving(self.may_write(&owner).is_ok())?;
        Ok(Some(owner))
    }

    pub(super) fn may_write(&self, owner: &Owner) -> Result<(), String> {
        let is_named_alike = owner.cluster == self.backup.maker.cluster;
        if is_named_alike && owner.machines.iter().any(|machine| self.backup.machines.contains(machine)) {
            return Ok(());
        }
        let cluster = crate::truncate_line(&owner.cluster, 100);
        Err(match is_named_alike {
            true => self.not_ours(&format!("belongs to cluster {cluster} on other machines"), ""),
            false => self.not_ours(
                &format!("belongs to cluster {cluster}"),
                &format!(" --cluster {}", quoted(&cluster)),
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
    pub(in crate::backup) fn claim(&self, run: &Run<'_>) -> Result<(), Stopped> {
        let Some(owner) = self.owner(run)? else {
            if !self.has_written_log(run)? {
                self.write_archiving(false)?;
                return Err(self
                    .not_ours("has the WAL of another database, or of another copy of this one", "")
                    .into());
            }
            return self.write_owner(None, run);
        };
        self.may_write(&owner)?;
        match owner.machines == self.backup.machines {
            true => Ok(()),
            false => self.write_owner(Some(owner.id), run),
        }
    }

    /// Makes the stanza ours, because an operator adopts these backups.
    pub(super) fn take_stanza(&self, adopted: &[Snapshot], run: &Run<'_>) -> Result<(), Stopped> {
        let (info, owner) = (self.info(run)?, self.owner(run)?);
        if let Some(owner) = &owner {
            let mut theirs = info.backup.iter().filter(|one| {
                one.maker().is_some_and(|maker| {
                    maker.cluster == owner.cluster && owner.machines.contains(&maker.machine)
                })
            });
            // An operator who leaves a backup to its cluster has not given up that cluster.
            if theirs.any(|one| !adopted.iter().any(|adopted| adopted.id == one.label)) {
                self.may_write(owner)?;
            }
        }
        self.write_owner(owner.map(|owner| owner.id), run)
    }

    /// Whether the log of the live database goes on from the end of the archive.
    fn has_written_log(&self, run: &Run<'_>) -> Result<bool, Stopped> {
        let info = self.info(run)?;
        let stored = Stored::list(self, &info, info.present(), run)?.with_timelines(run)?;
        let live = self.live(run)?;
        if info.db.last().is_some_and(|system| system.identifier != live.identifier) {
            return Ok(false);
        }
        let history = stored.timelines.at(None, stored.size);
        let Some(last) = stored.last(&history) else { return Ok(true) };
        let timeline = history.segment(last, stored.size).timeline;
        let fork = stored.timelines.fork(timeline);
        let within = Point { timeline, position: last.max(fork.map_or(0, |from| from.position)) + 1 };
        Ok(last <= live.position
            && live.history.passes(within)
            && fork.zip(live.timelines.fork(timeline)).is_none_or(|(there, here)| there == here))
    }

    fn write_owner(&self, id: Option<String>, run: &Run<'_>) -> Result<(), Stopped> {
        let random = Path::new("/proc/sys/kernel/random/uuid");
        let id =
            id.map_or_else(|| fs::read_to_string(random).map_err(with_path(random)), Ok)?.trim().to_owned();
        let owner =
            Owner { id, cluster: self.backup.maker.cluster.clone(), machines: self.backup.machines.clone() };
        let text =
            serde_json::to_string(&STANZA_OWNER.versioned(&owner)).map_err(|error| error.to_string())? + "\n";
        let mut put = self.command(&["repo-put", "--raw", &self.owner_file()])?;
        let (ended, _) = run.within(ANSWER, &mut put, text.as_bytes())?;
        self.succeeded(&ended).or_else(|why| self.check_permissions(run).and(Err(why.into())))?;
        // Another cluster may have written at the same time.
        Ok(self.may_write(&self.owner(run)?.ok_or_else(|| self.missing())?)?)
    }
}
