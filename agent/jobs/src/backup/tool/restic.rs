//! restic, as Palisade calls it. Described by "Scripting" in restic's manual; seen with versions 0.14 and 0.18.

mod cache;
mod failure;
mod forget;
mod guest;
mod leftover_lock;
mod locks;
mod read_lock;
mod restore;
mod save;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use palisade_client::jobs::JobFailureCause;
use palisade_config::Repository;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{
    BackupSnapshot, FetchRequest, FetchResult, RepositoryIdentity, RepositoryTool, SavedBackup, VERIFY_PARTS,
};
use crate::backup::ledger::{BackupLedger, RepositoryVerdict};
use crate::backup::restore::STAGE_PREFIX;
use crate::backup::retention::OutdatedSnapshots;
use crate::backup::snapshot_marks::{INCOMPLETE_MARK, SnapshotMarks};
use crate::backup::{BackupOrigin, LocalBackup, SnapshotOwner, repository};
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::program::JobProgramExit;
use crate::run::JobRun;
use crate::secrets;
use crate::time;
use failure::ResticFailure;
pub(crate) use forget::{server_pin_hint, server_prune_command, server_retention};
pub(super) use guest::ResticGuest;
pub(crate) use guest::{BackupView, PARALLEL_READS, PIECE_BYTES, PieceId, ViewedDisk, piece_range};
pub(crate) use leftover_lock::{LeftoverLock, NOTE_PREFIX as LOCK_NOTE};
pub(in crate::backup) use read_lock::ReadLock;

/// `restic repair snapshots` leaves out what is damaged. It sets this tag only without `--forget`.
const REPAIRED: &str = "repaired";
/// Begins the tag that names the content which a proof has restored. A repair or a rewrite keeps the tags, and changes the content.
const TREE: &str = "palisade-tree=";
/// Begin the tags that name the origin of a backup.
const CLUSTER_TAG_PREFIX: &str = "palisade-cluster=";
const MACHINE_TAG_PREFIX: &str = "palisade-machine=";

pub(super) struct Restic<'a> {
    pub(super) backup: &'a LocalBackup,
    pub(super) repository: &'a Repository,
}

/// An entry of `restic snapshots --json`.
#[derive(Deserialize)]
struct Listed {
    id: String,
    time: String,
    #[serde(default)]
    tree: String,
    #[serde(default)]
    paths: Vec<PathBuf>,
    #[serde(default)]
    tags: Option<Vec<String>>,
    /// The snapshot that this one was made from by `restic tag`.
    #[serde(default)]
    original: Option<String>,
    /// Every version of Palisade leaves out its own stages.
    #[serde(default)]
    excludes: Vec<String>,
    /// Since version 0.17.
    #[serde(default)]
    summary: Option<Size>,
}

#[derive(Deserialize)]
struct Size {
    total_bytes_processed: u64,
}

impl Restic<'_> {
    fn command(&self, arguments: &[&str]) -> Result<Command, String> {
        let mut command = Command::new("restic");
        command.args(arguments);
        if !arguments.contains(&"--no-lock") {
            locks::record_process(&mut command);
        }
        command.env("RESTIC_CACHE_DIR", cache::folder());
        if let Some(password) = &self.repository.password {
            command.env("RESTIC_PASSWORD_FILE", secrets::checked_path(password)?);
        }
        // A server counts the days for `keep` in the time zone of each backup, and UTC has no daylight saving.
        command
            .env("TZ", "UTC")
            .env("RESTIC_REPOSITORY", &self.repository.location)
            .env("RESTIC_PROGRESS_FPS", "1");
        let LocalBackup { settings, fresh_cache_folder: new_cache, is_in_job, .. } = self.backup;
        command.envs(settings.process_count.map(|count| ("GOMAXPROCS", count.to_string())));
        command.envs(secrets::read_variables(self.repository)?);
        command.envs(new_cache.iter().map(|folder| ("RESTIC_CACHE_DIR", folder)));
        if let Some(kib) = settings.bandwidth_limit.filter(|_| *is_in_job).map(|bytes| bytes >> 10) {
            command.args([format!("--limit-upload={kib}"), format!("--limit-download={kib}")]);
        }
        Ok(command)
    }

    /// Asks without a lock, which also works on a repository that is locked or cannot be written to.
    fn query(&self, arguments: &[&str], run: &JobRun<'_>) -> Result<String, JobError> {
        self.answer(&mut self.command(&[arguments, &["--no-lock"]].concat())?, run)
    }

    fn answer(&self, command: &mut Command, run: &JobRun<'_>) -> Result<String, JobError> {
        let (ended, answer) = self.try_to_ask(command, run)?;
        self.check_exit(&ended)?;
        // restic leaves out a snapshot that it cannot read, and ends with status 0. A proof would then pass with an older one.
        if classify_failure(&ended) == ResticFailure::Damaged {
            let why = self.job_failure(&ended, ResticFailure::Damaged);
            if self.backup.fresh_cache_folder.is_some() {
                return Err(why.into());
            }
            eprintln!("warning: the newest backup may be missing here, because {}", why.message);
        }
        Ok(answer)
    }

    /// An exit status other than 0 is no error yet.
    fn try_to_ask(
        &self,
        command: &mut Command,
        run: &JobRun<'_>,
    ) -> Result<(JobProgramExit, String), JobError> {
        run.query_repository(command).map_err(|stopped| match stopped {
            JobError::Failed(why) => why.combine(self.way_out(ResticFailure::Other).into()).into(),
            elsewhere @ JobError::NoLongerAssigned(_) => elsewhere,
        })
    }

    fn query_json<T: DeserializeOwned>(&self, arguments: &[&str], run: &JobRun<'_>) -> Result<T, JobError> {
        let answer = self.query(&[arguments, &["--json"]].concat(), run)?;
        // A repository without backups is `null`, or nothing at all.
        let answer = if answer.trim().is_empty() { "null" } else { &answer };
        let unreadable =
            |error| format!("the answer of `restic {}` cannot be read: {error}", arguments.join(" ")).into();
        serde_json::from_str(answer).map_err(unreadable)
    }

    /// Why restic failed, and the way out.
    fn check_exit(&self, ended: &JobProgramExit) -> Result<(), JobFailure> {
        if ended.status.success() {
            return Ok(());
        }
        if self.is_missing(ended) {
            return Err(repository::missing_message(
                self.backup,
                self.repository,
                &BackupLedger::read(self.backup),
            )
            .into());
        }
        Err(self.job_failure(ended, classify_failure(ended)))
    }

    /// As [`Self::check_exit`], for a command that reads a backup. If its words name no reason, restic's own check looks for damage.
    fn check_read_exit(&self, ended: &JobProgramExit, run: &JobRun<'_>) -> Result<(), JobError> {
        match self.check_exit(ended) {
            Err(why) if classify_failure(ended) == ResticFailure::Killed => Err(why.into()),
            Err(why) if why.cause == JobFailureCause::Other => match self.check(&[], run) {
                Err(JobError::Failed(found)) if found.cause == JobFailureCause::Corrupt => {
                    Err(self.job_failure(ended, ResticFailure::Damaged).into())
                }
                Ok(()) | Err(_) => Err(why.into()),
            },
            ended => Ok(ended?),
        }
    }

    /// Its own lock would be exclusive, so that no backup could be made meanwhile. The caller has a [`ReadLock`].
    fn check(&self, options: &[&str], run: &JobRun<'_>) -> Result<(), JobError> {
        let ended = run.run_program(self.command(&["check", "--no-lock"])?.args(options), &mut |_| {})?;
        Ok(self.check_exit(&ended)?)
    }

    fn job_failure(&self, ended: &JobProgramExit, failure: ResticFailure) -> JobFailure {
        // restic's last words are only about the work that was cut off.
        if failure == ResticFailure::Killed {
            return format!(
                "restic was killed before it had finished ({}). Check with `journalctl -k` whether this host ran out of memory, and try again",
                ended.status
            )
            .into();
        }
        if failure == ResticFailure::Damaged
            && self.backup.fresh_cache_folder.is_none()
            && cache::remove_damaged_files(ended.started_at)
        {
            return "restic's cache on this host was damaged, and is repaired now. Try again"
                .to_owned()
                .into();
        }
        // After a lost connection, restic 0.18 goes on to advise a repair.
        let is_about_cause = |line: &&String| {
            failure != ResticFailure::Unreachable
                || ResticFailure::classify(None, std::slice::from_ref(line)) == failure
        };
        let errors: Vec<String> =
            ended.stderr_lines.iter().filter(is_about_cause).map(|line| plain_error_text(line)).collect();
        let why = if errors.is_empty() {
            ended.status.to_string()
        } else {
            errors.join(" ").replace("Fatal: ", "")
        };
        let state = if failure == ResticFailure::Damaged { "the repository is damaged: " } else { "" };
        JobFailure::new(
            failure.cause(),
            format!("{state}restic: {}. {}", why.trim_end_matches('.'), self.way_out(failure)),
        )
    }

    /// For a restore that goes on past damage. It must also work without an agent.
    fn record_damage(&self, why: &JobFailure) {
        if why.cause == JobFailureCause::Corrupt {
            drop(BackupLedger::record_verdict(self.backup, self, RepositoryVerdict::Damaged(&why.message)));
        }
    }

    fn way_out(&self, failure: ResticFailure) -> String {
        match &self.repository.password {
            Some(password) if failure == ResticFailure::WrongPassword => format!("Check the password in {password}"),
            _ if failure == ResticFailure::NoSftpSession => {
                "Check that root on this host can log in there with `ssh` without a question, and that /root/.ssh/known_hosts has the server"
                    .to_owned()
            }
            _ if failure == ResticFailure::Damaged => format!(
                "First restore what you need, with `palisade restore {} --salvage`. Then repair {} as \"Troubleshooting\" in restic's manual describes: move the damaged files out and keep them, run `restic repair index` (before version 0.16: `restic rebuild-index`), make a backup, and `restic forget` the snapshots that still lack data",
 self.backup.settings.name, self.repository.location
            ),
            _ => format!("Check the repository {}", self.repository.location),
        }
    }

    /// Whether restic has failed because there is no repository.
    fn is_missing(&self, ended: &JobProgramExit) -> bool {
        let lacks_config =
            |directory: &Path| directory.join("config").try_exists().is_ok_and(|exists| !exists);
        !ended.status.success()
            && classify_failure(ended) == ResticFailure::CannotOpen
            && self.repository.local_directory().is_none_or(lacks_config)
    }

    /// The tags by which a backup names this cluster and host.
    fn origin_tags(&self) -> String {
        format!(
            "{CLUSTER_TAG_PREFIX}{},{MACHINE_TAG_PREFIX}{}",
            self.backup.origin.cluster, self.backup.origin.machine_id
        )
    }

    fn snapshot(
        &self,
        Listed { id, time, tree, paths, tags, excludes, summary, original }: Listed,
    ) -> Option<BackupSnapshot> {
        let tag =
            |begin: &str| tags.iter().flatten().find_map(|tag| tag.strip_prefix(begin)).map(str::to_owned);
        Some(BackupSnapshot {
            origin: tag(CLUSTER_TAG_PREFIX).map(|cluster| BackupOrigin {
                cluster,
                machine_id: tag(MACHINE_TAG_PREFIX).unwrap_or_default(),
            }),
            owner: if excludes.iter().any(|pattern| pattern.starts_with(STAGE_PREFIX)) {
                SnapshotOwner::Unclaimed
            } else {
                SnapshotOwner::Manual
            },
            complete: !tags.iter().flatten().any(|tag| tag == INCOMPLETE_MARK || tag == REPAIRED)
                && tag(TREE).is_none_or(|proven| proven == tree),
            bytes: summary.map(|summary| summary.total_bytes_processed),
            stored_marks: Some(SnapshotMarks::from_lookup(|name| {
                tags.iter().flatten().any(|tag| tag == name)
            })),
            original_id: original,
            excludes: excludes.into_iter().filter(|pattern| !save::is_builtin_exclude(pattern)).collect(),
            tags,
            ..BackupSnapshot::new(id, time::parse(&time)?, paths, self.repository)
        })
    }
}

impl RepositoryTool for Restic<'_> {
    fn repository(&self) -> &Repository {
        self.repository
    }

    fn source_paths(&self, _: &JobRun<'_>) -> Result<Vec<PathBuf>, JobError> {
        Ok(self.backup.paths.clone())
    }

    fn identity(&self, run: &JobRun<'_>) -> Result<RepositoryIdentity, JobError> {
        #[derive(Deserialize)]
        struct Config {
            id: String,
        }
        let (ended, answer) = self.try_to_ask(&mut self.command(&["cat", "config", "--no-lock"])?, run)?;
        if self.is_missing(&ended) {
            return Ok(RepositoryIdentity::Missing);
        }
        self.check_exit(&ended)?;
        match serde_json::from_str(&answer) {
            Ok(Config { id }) => Ok(RepositoryIdentity::Id(id)),
            Err(error) => Err(format!("the answer of `restic cat config` cannot be read: {error}").into()),
        }
    }

    /// restic takes half a second for its key, on one processor.
    fn as_sync(&self) -> Option<&(dyn RepositoryTool + Sync)> {
        Some(self)
    }

    fn check_host(&self, _: &JobRun<'_>) -> Result<(), JobError> {
        let Some(directory) = self.repository.local_directory() else { return Ok(()) };
        nix::unistd::access(&directory.join("data"), nix::unistd::AccessFlags::W_OK).map_err(|error| {
            format!("the repository {} cannot be written to: {error}. Mount it read-write, and let root write there", directory.display()).into()
        })
    }

    fn adopt(&self, snapshots: &[BackupSnapshot], run: &JobRun<'_>) -> Result<(), JobError> {
        self.retag_with_own_origin(snapshots, run)
    }

    fn set_marks(
        &self,
        snapshots: &[BackupSnapshot],
        marks: SnapshotMarks,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let option = |(name, has_it)| format!("--{}={name}", if has_it { "add" } else { "remove" });
        let options = marks.named_flags().map(option);
        if !marks.restore_tested {
            return self.tag(&options, snapshots, run);
        }
        snapshots.iter().try_for_each(|one| {
            let listed: Vec<Listed> = self.query_json(&["snapshots", &one.id], run)?;
            let tree = listed.iter().map(|listed| format!("--add={TREE}{}", listed.tree));
            self.tag(&tree.chain(options.clone()).collect::<Vec<_>>(), std::slice::from_ref(one), run)
        })
    }

    fn lock_for_reading(&self) -> Option<ReadLock> {
        let command = self.command(&["cat", "config", "--quiet", "--no-cache"]).ok()?;
        Some(ReadLock::acquire(command, self.leftover_lock()))
    }

    fn has_file(&self, snapshot: &BackupSnapshot, file: &Path, run: &JobRun<'_>) -> Result<bool, JobError> {
        let file = file.to_string_lossy();
        Ok(self.query(&["ls", &snapshot.id, &file], run)?.lines().any(|line| line == file))
    }

    fn has_content(&self, snapshot: &BackupSnapshot, folder: &Path, run: &JobRun<'_>) -> bool {
        let is_inside =
            |line: &str| Path::new(line).parent() == Some(folder) && !line.ends_with("/lost+found");
        self.query(&["ls", &snapshot.id, &folder.to_string_lossy()], run)
            .is_ok_and(|all| all.lines().any(is_inside))
    }

    fn create_repository(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        self.answer(&mut self.command(&["init"])?, run).map(drop)
    }

    fn snapshots(&self, run: &JobRun<'_>) -> Result<Vec<BackupSnapshot>, JobError> {
        let listed: Option<Vec<Listed>> =
            self.query_json(&["snapshots", "--host", &self.backup.name_in_repository], run)?;
        let mut listed = listed.unwrap_or_default();
        // An append-only server keeps a snapshot beside its tagged copy.
        let replaced = replaced_ids(&listed, self.repository.append_only);
        listed.retain(|one| !replaced.contains(&one.id));
        if self.repository.append_only {
            // The id of a listed snapshot must not also name a copy that a host has changed.
            let ids: BTreeSet<String> = listed.iter().map(|one| one.id.clone()).collect();
            for one in &mut listed {
                one.original.take_if(|original| ids.contains(original));
            }
        }
        Ok(listed.into_iter().filter_map(|one| self.snapshot(one)).collect())
    }

    fn data_bytes(&self, snapshot: &BackupSnapshot, run: &JobRun<'_>) -> Option<u64> {
        #[derive(Deserialize)]
        struct Stats {
            total_size: u64,
        }
        if snapshot.bytes.is_some() {
            return snapshot.bytes;
        }
        let stats: Stats = self.query_json(&["stats", "--mode", "restore-size", &snapshot.id], run).ok()?;
        Some(stats.total_size)
    }

    /// A restore finds it out by itself, without holes and with each hard link once.
    fn restore_bytes(&self, _: &BackupSnapshot, _: &JobRun<'_>) -> Option<u64> {
        None
    }

    fn save(&self, earlier: &[BackupSnapshot], run: &JobRun<'_>) -> Result<SavedBackup, JobError> {
        self.back_up(earlier, run)
    }

    fn delete(&self, outdated: &OutdatedSnapshots, run: &JobRun<'_>) -> Result<(), JobError> {
        self.forget(outdated, run)
    }

    fn fetch(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        self.restore(fetch, run)
    }

    fn verify(&self, part: Option<u64>, run: &JobRun<'_>) -> Result<bool, JobError> {
        let data = part.map_or_else(
            || "--read-data".to_owned(),
            |part| format!("--read-data-subset={part}/{VERIFY_PARTS}"),
        );
        self.check(&[&data], run).map(|()| true)
    }
}

/// The snapshots for which a copy stands. On an append-only server, any host can add a copy, so only one that differs just in its marks counts.
fn replaced_ids(listed: &[Listed], is_append_only: bool) -> BTreeSet<String> {
    fn content(one: &Listed) -> (&str, &str, &[PathBuf], BTreeSet<&String>) {
        let is_mark = |tag: &str| {
            let marks = SnapshotMarks::default().named_flags();
            marks.iter().any(|(name, _)| *name == tag) || tag == forget::EXPIRES_TAG || tag.starts_with(TREE)
        };
        (&one.tree, &one.time, &one.paths, one.tags.iter().flatten().filter(|tag| !is_mark(tag)).collect())
    }
    let by_id: BTreeMap<&String, &Listed> = listed.iter().map(|one| (&one.id, one)).collect();
    let mut replaced = BTreeSet::new();
    for copy in listed {
        if let Some(original) = copy.original.as_ref().and_then(|id| by_id.get(id))
            && (!is_append_only || content(copy) == content(original))
        {
            replaced.insert(original.id.clone());
        }
    }
    replaced
}

fn classify_failure(ended: &JobProgramExit) -> ResticFailure {
    if failure::was_killed(ended.status, &ended.stderr_lines) {
        return ResticFailure::Killed;
    }
    ResticFailure::classify(ended.status.code(), &ended.stderr_lines)
}

/// A line of restic's standard error without JSON, in which newer versions write some of them.
fn plain_error_text(line: &str) -> String {
    let value: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    let message =
        value.get("message").or_else(|| value.get("error")?.get("message")).and_then(|text| text.as_str());
    match (message, value.get("item").and_then(|item| item.as_str())) {
        (Some(message), Some(item)) if !message.contains(item) => format!("{item}: {message}"),
        (Some(message), _) => message.to_owned(),
        (None, _) => line.to_owned(),
    }
}
