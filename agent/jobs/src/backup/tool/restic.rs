//! Stores backups of files with restic.
//!
//! This file builds restic's command lines, turns its failures into messages, and lists its snapshots. The
//! submodules save, restore, delete and lock. The interface is documented under "Scripting" in restic's
//! manual, and was tested with versions 0.14 and 0.18.
//!
//! Palisade keeps its own metadata in restic's tags: the *origin* (the cluster and machine that made a
//! snapshot), and *marks* such as "pinned". Changing the tags creates a copy of the snapshot under a new id.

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

/// The tag of a snapshot that has lost data. `restic repair snapshots` drops damaged data from a snapshot,
/// and sets this tag unless it is run with `--forget`.
const REPAIRED_TAG: &str = "repaired";
/// The prefix of the tag that records which tree (root directory) passed the restore test. Repairing or
/// rewriting a snapshot keeps its tags but changes its tree, so a mismatch reveals that data was removed.
const TESTED_TREE_TAG_PREFIX: &str = "palisade-tree=";
/// The prefixes of the tags that record the origin of a backup.
const CLUSTER_TAG_PREFIX: &str = "palisade-cluster=";
const MACHINE_TAG_PREFIX: &str = "palisade-machine=";

pub(super) struct Restic<'a> {
    pub(super) backup: &'a LocalBackup,
    pub(super) repository: &'a Repository,
}

/// An entry of `restic snapshots --json`.
#[derive(Deserialize)]
struct ListedSnapshot {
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
    /// The exclude patterns. Every version of Palisade excludes its staging folders, so that pattern
    /// identifies snapshots made by Palisade.
    #[serde(default)]
    excludes: Vec<String>,
    /// Reported since restic 0.17.
    #[serde(default)]
    summary: Option<SnapshotSummary>,
}

impl ListedSnapshot {
    fn has_tag(&self, name: &str) -> bool {
        self.tags.iter().flatten().any(|tag| tag == name)
    }

    /// Returns the rest of the first tag that starts with `prefix`.
    fn tag_value(&self, prefix: &str) -> Option<&str> {
        self.tags.iter().flatten().find_map(|tag| tag.strip_prefix(prefix))
    }

    /// Whether the two snapshots are identical apart from their marks.
    fn has_same_content(&self, other: &Self) -> bool {
        self.tree == other.tree
            && self.time == other.time
            && self.paths == other.paths
            && self.tags_without_marks() == other.tags_without_marks()
    }

    fn tags_without_marks(&self) -> BTreeSet<&String> {
        self.tags.iter().flatten().filter(|tag| !is_mark(tag)).collect()
    }

    /// Converts the entry to a [`BackupSnapshot`]. Returns `None` if its time cannot be parsed.
    fn into_snapshot(self, repository: &Repository) -> Option<BackupSnapshot> {
        let time = time::parse(&self.time)?;
        let origin = self.tag_value(CLUSTER_TAG_PREFIX).map(|cluster| BackupOrigin {
            cluster: cluster.to_owned(),
            machine_id: self.tag_value(MACHINE_TAG_PREFIX).unwrap_or_default().to_owned(),
        });
        let is_made_by_palisade = self.excludes.iter().any(|pattern| pattern.starts_with(STAGE_PREFIX));
        let has_tested_tree = self.tag_value(TESTED_TREE_TAG_PREFIX).is_none_or(|tested| tested == self.tree);
        let complete = !self.has_tag(INCOMPLETE_MARK) && !self.has_tag(REPAIRED_TAG) && has_tested_tree;
        let marks = SnapshotMarks::from_lookup(|name| self.has_tag(name));

        Some(BackupSnapshot {
            origin,
            owner: if is_made_by_palisade { SnapshotOwner::Unclaimed } else { SnapshotOwner::Manual },
            complete,
            bytes: self.summary.map(|summary| summary.total_bytes_processed),
            stored_marks: Some(marks),
            original_id: self.original,
            excludes: self
                .excludes
                .into_iter()
                .filter(|pattern| !save::is_builtin_exclude(pattern))
                .collect(),
            tags: self.tags,
            ..BackupSnapshot::new(self.id, time, self.paths, repository)
        })
    }
}

#[derive(Deserialize)]
struct SnapshotSummary {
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
        // An append-only server counts retention days in each snapshot's time zone. UTC has no daylight
        // saving time.
        command
            .env("TZ", "UTC")
            .env("RESTIC_REPOSITORY", &self.repository.location)
            .env("RESTIC_PROGRESS_FPS", "1");
        if let Some(count) = self.backup.settings.process_count {
            command.env("GOMAXPROCS", count.to_string());
        }
        command.envs(secrets::read_variables(self.repository)?);
        if let Some(folder) = &self.backup.fresh_cache_folder {
            command.env("RESTIC_CACHE_DIR", folder);
        }

        // The limit applies only to background jobs, not to a restore that an operator is waiting for.
        if self.backup.is_in_job
            && let Some(bytes_per_second) = self.backup.settings.bandwidth_limit
        {
            let kib = bytes_per_second / 1024;
            command.args([format!("--limit-upload={kib}"), format!("--limit-download={kib}")]);
        }
        Ok(command)
    }

    /// Runs a command without taking a lock, so that it also works on a locked or read-only repository.
    fn query(&self, arguments: &[&str], run: &JobRun<'_>) -> Result<String, JobError> {
        self.checked_output(&mut self.command(&[arguments, &["--no-lock"]].concat())?, run)
    }

    /// Runs a short command that has to succeed, and returns its standard output.
    fn checked_output(&self, command: &mut Command, run: &JobRun<'_>) -> Result<String, JobError> {
        let (exit, output) = self.unchecked_output(command, run)?;
        self.check_exit(&exit)?;

        // restic skips a snapshot that it cannot read, and still exits with status 0. A restore test, which
        // runs with a fresh cache, must fail here. Otherwise it would pass with an older snapshot.
        if classify_failure(&exit) == ResticFailure::Damaged {
            let damage = self.job_failure(&exit, ResticFailure::Damaged);
            if self.backup.fresh_cache_folder.is_some() {
                return Err(damage.into());
            }
            eprintln!("warning: the newest backup may be missing here, because {}", damage.message);
        }
        Ok(output)
    }

    /// Runs a short command, and leaves it to the caller to check the exit status.
    fn unchecked_output(
        &self,
        command: &mut Command,
        run: &JobRun<'_>,
    ) -> Result<(JobProgramExit, String), JobError> {
        run.query_repository(command).map_err(|error| match error {
            JobError::Failed(failure) => {
                failure.combine(self.failure_hint(ResticFailure::Other).into()).into()
            }
            JobError::NoLongerAssigned(_) => error,
        })
    }

    fn query_json<T: DeserializeOwned>(&self, arguments: &[&str], run: &JobRun<'_>) -> Result<T, JobError> {
        let output = self.query(&[arguments, &["--json"]].concat(), run)?;
        // For a repository without snapshots, restic prints either `null` or nothing.
        let json = if output.trim().is_empty() { "null" } else { &output };
        serde_json::from_str(json).map_err(|error| {
            format!("the output of `restic {}` cannot be read: {error}", arguments.join(" ")).into()
        })
    }

    /// Turns an unsuccessful exit into a failure with a cause and a hint.
    fn check_exit(&self, exit: &JobProgramExit) -> Result<(), JobFailure> {
        if exit.status.success() {
            return Ok(());
        }
        if self.is_missing(exit) {
            let ledger = BackupLedger::read(self.backup);
            return Err(repository::missing_message(self.backup, self.repository, &ledger).into());
        }
        Err(self.job_failure(exit, classify_failure(exit)))
    }

    /// Like [`Self::check_exit`], for a command that reads backup data. If the error output does not reveal
    /// the cause, this runs `restic check` to find out whether the repository is damaged.
    fn check_read_exit(&self, exit: &JobProgramExit, run: &JobRun<'_>) -> Result<(), JobError> {
        let Err(failure) = self.check_exit(exit) else { return Ok(()) };
        let is_unexplained =
            failure.cause == JobFailureCause::Other && classify_failure(exit) != ResticFailure::Killed;
        if is_unexplained
            && let Err(JobError::Failed(check_failure)) = self.check_repository(&[], run)
            && check_failure.cause == JobFailureCause::Corrupt
        {
            return Err(self.job_failure(exit, ResticFailure::Damaged).into());
        }
        Err(failure.into())
    }

    /// Runs `restic check` without its exclusive lock, which would block backups. The caller holds a
    /// [`ReadLock`].
    fn check_repository(&self, options: &[&str], run: &JobRun<'_>) -> Result<(), JobError> {
        let exit = run.run_program(self.command(&["check", "--no-lock"])?.args(options), &mut |_| {})?;
        Ok(self.check_exit(&exit)?)
    }

    /// Describes a failure for the operator. If the damage turns out to be in the local cache, this also
    /// repairs it.
    fn job_failure(&self, exit: &JobProgramExit, failure: ResticFailure) -> JobFailure {
        // After a kill, restic's error output only describes the interrupted work, so it is not shown.
        if failure == ResticFailure::Killed {
            return format!(
                "restic was killed before it finished ({}). Check with `journalctl -k` whether this host ran out of memory, and try again",
                exit.status
            )
            .into();
        }
        if failure == ResticFailure::Damaged
            && self.backup.fresh_cache_folder.is_none()
            && cache::remove_damaged_files(exit.started_at)
        {
            return "restic's cache on this host was damaged, and has been repaired. Try again"
                .to_owned()
                .into();
        }

        // After a lost connection, restic 0.18 also advises a repair. Those lines would mislead the operator.
        let is_relevant = |line: &&String| {
            failure != ResticFailure::Unreachable
                || ResticFailure::classify(None, std::slice::from_ref(line)) == failure
        };
        let errors: Vec<String> =
            exit.stderr_lines.iter().filter(is_relevant).map(|line| plain_error_text(line)).collect();
        let reason =
            if errors.is_empty() { exit.status.to_string() } else { errors.join(" ").replace("Fatal: ", "") };
        let prefix = if failure == ResticFailure::Damaged { "the repository is damaged: " } else { "" };
        JobFailure::new(
            failure.cause(),
            format!("{prefix}restic: {}. {}", reason.trim_end_matches('.'), self.failure_hint(failure)),
        )
    }

    /// Records damage that `palisade restore --salvage` has skipped in the ledger, the cluster's shared
    /// record of a backup. Errors are ignored, because a restore must also work while the agent, which stores
    /// the ledger, is down.
    fn record_damage(&self, failure: &JobFailure) {
        if failure.cause == JobFailureCause::Corrupt {
            drop(BackupLedger::record_verdict(
                self.backup,
                self,
                RepositoryVerdict::Damaged(&failure.message),
            ));
        }
    }

    /// Tells the operator what to do about a failure.
    fn failure_hint(&self, failure: ResticFailure) -> String {
        if failure == ResticFailure::WrongPassword
            && let Some(password) = &self.repository.password
        {
            format!("Check the password in {password}")
        } else if failure == ResticFailure::NoSftpSession {
            "Check that root on this host can log in there with `ssh` without a prompt, and that /root/.ssh/known_hosts has the server"
                .to_owned()
        } else if failure == ResticFailure::Damaged {
            format!(
                "First restore what you need, with `palisade restore {} --salvage`. Then repair {} as \"Troubleshooting\" in restic's manual describes: move the damaged files out and keep them, run `restic repair index` (before version 0.16: `restic rebuild-index`), make a backup, and `restic forget` the snapshots that are still missing data",
                self.backup.settings.name, self.repository.location
            )
        } else {
            format!("Check the repository {}", self.repository.location)
        }
    }

    /// Whether restic failed because the repository does not exist.
    fn is_missing(&self, exit: &JobProgramExit) -> bool {
        let lacks_config =
            |directory: &Path| directory.join("config").try_exists().is_ok_and(|exists| !exists);
        !exit.status.success()
            && classify_failure(exit) == ResticFailure::CannotOpen
            && self.repository.local_directory().is_none_or(lacks_config)
    }

    /// Returns the comma-separated tags that record this cluster and host as the origin of a backup.
    fn origin_tags(&self) -> String {
        format!(
            "{CLUSTER_TAG_PREFIX}{},{MACHINE_TAG_PREFIX}{}",
            self.backup.origin.cluster, self.backup.origin.machine_id
        )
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
        struct RepositoryConfig {
            id: String,
        }

        let (exit, output) =
            self.unchecked_output(&mut self.command(&["cat", "config", "--no-lock"])?, run)?;
        if self.is_missing(&exit) {
            return Ok(RepositoryIdentity::Missing);
        }
        self.check_exit(&exit)?;
        match serde_json::from_str(&output) {
            Ok(RepositoryConfig { id }) => Ok(RepositoryIdentity::Id(id)),
            Err(error) => Err(format!("the output of `restic cat config` cannot be read: {error}").into()),
        }
    }

    /// Returns `self`. Each restic command spends half a second on one core to derive its key, so parallel
    /// queries save time.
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
        let options = marks
            .named_flags()
            .map(|(name, is_set)| format!("--{}={name}", if is_set { "add" } else { "remove" }));
        if !marks.restore_tested {
            return self.tag(&options, snapshots, run);
        }

        // Each tested snapshot also gets a tag with its own tree.
        for snapshot in snapshots {
            let entries: Vec<ListedSnapshot> = self.query_json(&["snapshots", &snapshot.id], run)?;
            let tree_options =
                entries.iter().map(|entry| format!("--add={TESTED_TREE_TAG_PREFIX}{}", entry.tree));
            let all_options: Vec<String> = tree_options.chain(options.clone()).collect();
            self.tag(&all_options, std::slice::from_ref(snapshot), run)?;
        }
        Ok(())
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
            .is_ok_and(|listing| listing.lines().any(is_inside))
    }

    fn create_repository(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        self.checked_output(&mut self.command(&["init"])?, run).map(drop)
    }

    fn snapshots(&self, run: &JobRun<'_>) -> Result<Vec<BackupSnapshot>, JobError> {
        let listed: Option<Vec<ListedSnapshot>> =
            self.query_json(&["snapshots", "--host", &self.backup.name_in_repository], run)?;
        let mut listed = listed.unwrap_or_default();

        // An append-only server cannot delete the original when a snapshot is tagged, so both are listed.
        let replaced = replaced_ids(&listed, self.repository.append_only);
        listed.retain(|snapshot| !replaced.contains(&snapshot.id));
        if self.repository.append_only {
            // An original that is still listed at this point has different content from its copy. The copy's
            // link to it is removed, so that the original's id selects only one snapshot.
            let ids: BTreeSet<String> = listed.iter().map(|snapshot| snapshot.id.clone()).collect();
            for snapshot in &mut listed {
                snapshot.original.take_if(|original| ids.contains(original));
            }
        }
        Ok(listed.into_iter().filter_map(|snapshot| snapshot.into_snapshot(self.repository)).collect())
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

    /// Returns `None`. The restore computes the required space itself, because the size that restic reports
    /// ignores holes and hard links.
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
        let option = match part {
            Some(part) => format!("--read-data-subset={part}/{VERIFY_PARTS}"),
            None => "--read-data".to_owned(),
        };
        self.check_repository(&[&option], run)?;
        Ok(true)
    }
}

/// Whether Palisade may add or remove this tag after a backup was made.
fn is_mark(tag: &str) -> bool {
    let marks = SnapshotMarks::default().named_flags();
    marks.iter().any(|(name, _)| *name == tag)
        || tag == forget::EXPIRES_TAG
        || tag.starts_with(TESTED_TREE_TAG_PREFIX)
}

/// Returns the ids of the snapshots that a retagged copy has replaced.
///
/// On an append-only server, a compromised host could hide a snapshot by adding a forged copy. So there, a
/// copy only replaces its original if they differ in nothing but their marks.
fn replaced_ids(listed: &[ListedSnapshot], is_append_only: bool) -> BTreeSet<String> {
    let by_id: BTreeMap<&String, &ListedSnapshot> =
        listed.iter().map(|snapshot| (&snapshot.id, snapshot)).collect();
    let mut replaced = BTreeSet::new();
    for copy in listed {
        if let Some(original) = copy.original.as_ref().and_then(|id| by_id.get(id))
            && (!is_append_only || copy.has_same_content(original))
        {
            replaced.insert(original.id.clone());
        }
    }
    replaced
}

fn classify_failure(exit: &JobProgramExit) -> ResticFailure {
    if failure::was_killed(exit.status, &exit.stderr_lines) {
        return ResticFailure::Killed;
    }
    ResticFailure::classify(exit.status.code(), &exit.stderr_lines)
}

/// Returns a line of restic's standard error as plain text. Newer versions write some of these lines as JSON.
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
