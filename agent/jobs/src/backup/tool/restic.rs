//! restic, as Palisade calls it. Described by "Scripting" in restic's manual; seen with versions 0.14 and 0.18.

mod cache;
mod failure;
mod forget;
mod guest;
mod left_lock;
mod locks;
mod read_lock;
mod restore;
mod save;

use std::path::{Path, PathBuf};
use std::process::Command;

use palisade_client::jobs::JobFailureCause;
use palisade_core::config::Repository;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{Fetch, Fetched, Identity, PARTS, Saved, Snapshot, Tool};
use crate::backup::keep::Outdated;
use crate::backup::ledger::{Ledger, Verdict};
use crate::backup::marks::{INCOMPLETE, Marks};
use crate::backup::restore::STAGE;
use crate::backup::{BackupHere, Maker, Owner, repository};
use crate::job::Stopped;
use crate::program::Ended;
use crate::run::Run;
use crate::secrets;
use crate::time;
use crate::trouble::Trouble;
use failure::Failure;
pub(crate) use forget::{command_for_server, pin_on_server};
pub(super) use guest::ResticGuest;
pub(crate) use left_lock::{LeftLock, NOTE as LOCK_NOTE};
pub(in crate::backup) use read_lock::ReadLock;

/// `restic repair snapshots` leaves out what is damaged. It sets this tag only without `--forget`.
const REPAIRED: &str = "repaired";
/// Begins the tag that names the content which a proof has restored. A repair or a rewrite keeps the tags, and changes the content.
const TREE: &str = "palisade-tree=";
/// Begin the tags that name the origin of a backup.
const CLUSTER: &str = "palisade-cluster=";
const MACHINE: &str = "palisade-machine=";

pub(super) struct Restic<'a> {
    pub(super) backup: &'a BackupHere,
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
            locks::note_process(&mut command);
        }
        command.env("RESTIC_CACHE_DIR", cache::folder());
        if let Some(password) = &self.repository.password {
            command.env("RESTIC_PASSWORD_FILE", secrets::file(password)?);
        }
        // A server counts the days for `keep` in the time zone of each backup, and UTC has no daylight saving.
        command
            .env("TZ", "UTC")
            .env("RESTIC_REPOSITORY", &self.repository.location)
            .env("RESTIC_PROGRESS_FPS", "1");
        let BackupHere { settings, new_cache, is_in_job, .. } = self.backup;
        command.envs(settings.process_count.map(|count| ("GOMAXPROCS", count.to_string())));
        command.envs(secrets::variables(self.repository)?);
        command.envs(new_cache.iter().map(|folder| ("RESTIC_CACHE_DIR", folder)));
        if let Some(kib) = settings.bandwidth_limit.filter(|_| *is_in_job).map(|bytes| bytes >> 10) {
            command.args([format!("--limit-upload={kib}"), format!("--limit-download={kib}")]);
        }
        Ok(command)
    }

    /// Asks without a lock, which also works on a repository that is locked or cannot be written to.
    fn ask(&self, arguments: &[&str], run: &Run<'_>) -> Result<String, Stopped> {
        self.answer(&mut self.command(&[arguments, &["--no-lock"]].concat())?, run)
    }

    fn answer(&self, command: &mut Command, run: &Run<'_>) -> Result<String, Stopped> {
        let (ended, answer) = self.try_to_ask(command, run)?;
        self.succeeded(&ended)?;
        // restic leaves out a snapshot that it cannot read, and ends with status 0. A proof would then pass with an older one.
        if failure_of(&ended) == Failure::Damaged {
            let why = self.trouble(&ended, Failure::Damaged);
            if self.backup.new_cache.is_some() {
                return Err(why.into());
            }
            eprintln!("warning: the newest backup may be missing here, because {}", why.text);
        }
        Ok(answer)
    }

    /// An exit status other than 0 is no error yet.
    fn try_to_ask(&self, command: &mut Command, run: &Run<'_>) -> Result<(Ended, String), Stopped> {
        run.ask_repository(command).map_err(|stopped| match stopped {
            Stopped::Failed(why) => why.and(self.way_out(Failure::Other).into()).into(),
            elsewhere @ Stopped::NotHere(_) => elsewhere,
        })
    }

    fn ask_json<T: DeserializeOwned>(&self, arguments: &[&str], run: &Run<'_>) -> Result<T, Stopped> {
        let answer = self.ask(&[arguments, &["--json"]].concat(), run)?;
        // A repository without backups is `null`, or nothing at all.
        let answer = if answer.trim().is_empty() { "null" } else { &answer };
        let unreadable =
            |error| format!("the answer of `restic {}` cannot be read: {error}", arguments.join(" ")).into();
        serde_json::from_str(answer).map_err(unreadable)
    }

    /// Why restic failed, and the way out.
    fn succeeded(&self, ended: &Ended) -> Result<(), Trouble> {
        if ended.status.success() {
            return Ok(());
        }
        if self.is_missing(ended) {
            return Err(repository::missing(self.backup, self.repository, &Ledger::read(self.backup)).into());
        }
        Err(self.trouble(ended, failure_of(ended)))
    }

    /// As [`Self::succeeded`], for a command that reads a backup. If its words name no reason, restic's own check looks for damage.
    fn has_read(&self, ended: &Ended, run: &Run<'_>) -> Result<(), Stopped> {
        match self.succeeded(ended) {
            Err(why) if why.cause == JobFailureCause::Other => match self.check(&[], run) {
                Err(Stopped::Failed(found)) if found.cause == JobFailureCause::Corrupt => {
                    Err(self.trouble(ended, Failure::Damaged).into())
                }
                Ok(()) | Err(_) => Err(why.into()),
            },
            ended => Ok(ended?),
        }
    }

    /// Its own lock would be exclusive, so that no backup could be made meanwhile. The caller has a [`ReadLock`].
    fn check(&self, options: &[&str], run: &Run<'_>) -> Result<(), Stopped> {
        let ended = run.program(self.command(&["check", "--no-lock"])?.args(options), &mut |_| {})?;
        Ok(self.succeeded(&ended)?)
    }

    fn trouble(&self, ended: &Ended, failure: Failure) -> Trouble {
        if failure == Failure::Damaged
            && self.backup.new_cache.is_none()
            && cache::remove_damaged_files(ended.begun)
        {
            return "restic's cache on this host was damaged, and is repaired now. Try again"
                .to_owned()
                .into();
        }
        // After a lost connection, restic 0.18 goes on to advise a repair.
        let is_about_cause = |line: &&String| {
            failure != Failure::Unreachable || Failure::of(None, std::slice::from_ref(line)) == failure
        };
        let errors: Vec<String> =
            ended.errors.iter().filter(is_about_cause).map(|line| plain(line)).collect();
        let why = if errors.is_empty() {
            ended.status.to_string()
        } else {
            errors.join(" ").replace("Fatal: ", "")
        };
        let state = if failure == Failure::Damaged { "the repository is damaged: " } else { "" };
        Trouble::new(
            failure.cause(),
            format!("{state}restic: {}. {}", why.trim_end_matches('.'), self.way_out(failure)),
        )
    }

    /// For a restore that goes on past damage. It must also work without an agent.
    fn note_damage(&self, why: &Trouble) {
        if why.cause == JobFailureCause::Corrupt {
            drop(Ledger::note_verdict(self.backup, self, Verdict::Damaged(&why.text)));
        }
    }

    fn way_out(&self, failure: Failure) -> String {
        match &self.repository.password {
            Some(password) if failure == Failure::WrongPassword => format!("Check the password in {password}"),
            _ if failure == Failure::NoSftpSession => {
                "Check that root on this host can log in there with `ssh` without a question, and that /root/.ssh/known_hosts has the server"
                    .to_owned()
            }
            _ if failure == Failure::Damaged => format!(
                "First restore what you need, with `palisade restore {} --salvage`. Then repair {} as \"Troubleshooting\" in restic's manual describes: move the damaged files out and keep them, run `restic repair index` (before version 0.16: `restic rebuild-index`), make a backup, and `restic forget` the snapshots that still lack data",
 self.backup.settings.name, self.repository.location
            ),
            _ => format!("Check the repository {}", self.repository.location),
        }
    }

    /// Whether restic has failed because there is no repository.
    fn is_missing(&self, ended: &Ended) -> bool {
        let lacks_config =
            |directory: &Path| directory.join("config").try_exists().is_ok_and(|exists| !exists);
        !ended.status.success()
            && failure_of(ended) == Failure::NotOpened
            && self.repository.local_directory().is_none_or(lacks_config)
    }

    /// The tags by which a backup names this cluster and host.
    fn tags(&self) -> String {
        format!("{CLUSTER}{},{MACHINE}{}", self.backup.maker.cluster, self.backup.maker.machine)
    }

    fn snapshot(
        &self,
        Listed { id, time, tree, paths, tags, excludes, summary, original }: Listed,
    ) -> Option<Snapshot> {
        let tag =
            |begin: &str| tags.iter().flatten().find_map(|tag| tag.strip_prefix(begin)).map(str::to_owned);
        Some(Snapshot {
            maker: tag(CLUSTER).map(|cluster| Maker { cluster, machine: tag(MACHINE).unwrap_or_default() }),
            owner: if excludes.iter().any(|pattern| pattern.starts_with(STAGE)) {
                Owner::Unclaimed
            } else {
                Owner::Manual
            },
            complete: !tags.iter().flatten().any(|tag| tag == INCOMPLETE || tag == REPAIRED)
                && tag(TREE).is_none_or(|proven| proven == tree),
            bytes: summary.map(|summary| summary.total_bytes_processed),
            stored_marks: Some(Marks::read(|name| tags.iter().flatten().any(|tag| tag == name))),
            first_id: original,
            excludes: excludes.into_iter().filter(|pattern| !save::is_own_pattern(pattern)).collect(),
            tags,
            ..Snapshot::new(id, time::parse(&time)?, paths, self.repository)
        })
    }
}

impl Tool for Restic<'_> {
    fn repository(&self) -> &Repository {
        self.repository
    }

    fn sources(&self, _: &Run<'_>) -> Result<Vec<PathBuf>, Stopped> {
        Ok(self.backup.paths.clone())
    }

    fn identity(&self, run: &Run<'_>) -> Result<Identity, Stopped> {
        #[derive(Deserialize)]
        struct Config {
            id: String,
        }
        let (ended, answer) = self.try_to_ask(&mut self.command(&["cat", "config", "--no-lock"])?, run)?;
        if self.is_missing(&ended) {
            return Ok(Identity::Missing);
        }
        self.succeeded(&ended)?;
        match serde_json::from_str(&answer) {
            Ok(Config { id }) => Ok(Identity::Id(id)),
            Err(error) => Err(format!("the answer of `restic cat config` cannot be read: {error}").into()),
        }
    }

    /// restic takes half a second for its key, on one processor.
    fn for_threads(&self) -> Option<&(dyn Tool + Sync)> {
        Some(self)
    }

    fn check_host(&self, _: &Run<'_>) -> Result<(), Stopped> {
        let Some(directory) = self.repository.local_directory() else { return Ok(()) };
        nix::unistd::access(&directory.join("data"), nix::unistd::AccessFlags::W_OK).map_err(|error| {
            format!("the repository {} cannot be written to: {error}. Mount it read-write, and let root write there", directory.display()).into()
        })
    }

    fn adopt(&self, snapshots: &[Snapshot], run: &Run<'_>) -> Result<(), Stopped> {
        self.retag(snapshots, run)
    }

    fn mark(&self, snapshots: &[Snapshot], marks: Marks, run: &Run<'_>) -> Result<(), Stopped> {
        let option = |(name, has_it)| format!("--{}={name}", if has_it { "add" } else { "remove" });
        let options = marks.by_name().map(option);
        if !marks.proven {
            return self.tag(&options, snapshots, run);
        }
        snapshots.iter().try_for_each(|one| {
            let listed: Vec<Listed> = self.ask_json(&["snapshots", &one.id], run)?;
            let tree = listed.iter().map(|listed| format!("--add={TREE}{}", listed.tree));
            self.tag(&tree.chain(options.clone()).collect::<Vec<_>>(), std::slice::from_ref(one), run)
        })
    }

    fn lock_for_reading(&self) -> Option<ReadLock> {
        let command = self.command(&["cat", "config", "--quiet", "--no-cache"]).ok()?;
        Some(ReadLock::take(command, self.left_lock()))
    }

    fn has_file(&self, snapshot: &Snapshot, file: &Path, run: &Run<'_>) -> Result<bool, Stopped> {
        let file = file.to_string_lossy();
        Ok(self.ask(&["ls", &snapshot.id, &file], run)?.lines().any(|line| line == file))
    }

    fn has_content(&self, snapshot: &Snapshot, folder: &Path, run: &Run<'_>) -> bool {
        let is_inside =
            |line: &str| Path::new(line).parent() == Some(folder) && !line.ends_with("/lost+found");
        self.ask(&["ls", &snapshot.id, &folder.to_string_lossy()], run)
            .is_ok_and(|all| all.lines().any(is_inside))
    }

    fn create(&self, run: &Run<'_>) -> Result<(), Stopped> {
        self.answer(&mut self.command(&["init"])?, run).map(drop)
    }

    fn snapshots(&self, run: &Run<'_>) -> Result<Vec<Snapshot>, Stopped> {
        let listed: Option<Vec<Listed>> = self.ask_json(&["snapshots", "--host", &self.backup.owner], run)?;
        let listed = listed.unwrap_or_default();
        // An append-only server keeps a snapshot beside its tagged copy.
        let replaced: std::collections::BTreeSet<String> =
            listed.iter().filter_map(|one| one.original.clone()).collect();
        Ok(listed
            .into_iter()
            .filter(|one| !replaced.contains(&one.id))
            .filter_map(|one| self.snapshot(one))
            .collect())
    }

    fn bytes(&self, snapshot: &Snapshot, run: &Run<'_>) -> Option<u64> {
        #[derive(Deserialize)]
        struct Stats {
            total_size: u64,
        }
        if snapshot.bytes.is_some() {
            return snapshot.bytes;
        }
        let stats: Stats = self.ask_json(&["stats", "--mode", "restore-size", &snapshot.id], run).ok()?;
        Some(stats.total_size)
    }

    /// A restore finds it out by itself, without holes and with each hard link once.
    fn room(&self, _: &Snapshot, _: &Run<'_>) -> Option<u64> {
        None
    }

    fn save(&self, earlier: &[Snapshot], run: &Run<'_>) -> Result<Saved, Stopped> {
        self.back_up(earlier, run)
    }

    fn delete(&self, outdated: &Outdated, run: &Run<'_>) -> Result<(), Stopped> {
        self.forget(outdated, run)
    }

    fn fetch(&self, fetch: &Fetch<'_>, run: &Run<'_>) -> Result<Fetched, Stopped> {
        self.restore(fetch, run)
    }

    fn verify(&self, part: Option<u64>, run: &Run<'_>) -> Result<bool, Stopped> {
        let data = part
            .map_or_else(|| "--read-data".to_owned(), |part| format!("--read-data-subset={part}/{PARTS}"));
        self.check(&[&data], run).map(|()| true)
    }
}

fn failure_of(ended: &Ended) -> Failure {
    Failure::of(ended.status.code(), &ended.errors)
}

/// A line of restic's standard error without JSON, in which newer versions write some of them.
fn plain(line: &str) -> String {
    let value: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    let message =
        value.get("message").or_else(|| value.get("error")?.get("message")).and_then(|text| text.as_str());
    match (message, value.get("item").and_then(|item| item.as_str())) {
        (Some(message), Some(item)) if !message.contains(item) => format!("{item}: {message}"),
        (Some(message), _) => message.to_owned(),
        (None, _) => line.to_owned(),
    }
}
