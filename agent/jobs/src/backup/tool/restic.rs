//! restic, as Palisade calls it. Described by "Scripting" in restic's manual; seen with versions 0.14 and 0.18.

mod locks;
mod restore;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use palisade_core::config::{Keep, Repository};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{Fetch, Fetched, Identity, PARTS, Saved, Snapshot, Tool};
use crate::backup::restore::STAGE;
use crate::backup::{BackupHere, save};
use crate::job::Stopped;
use crate::program::Ended;
use crate::run::Run;
use crate::secrets;
use crate::time;

/// The tag of a backup in which files are missing.
const INCOMPLETE: &str = "incomplete";
/// Where restic keeps what it knows of each repository. Without it, every command would read the whole index.
const CACHE: &str = "/var/cache/palisade/restic";
/// The inputs of the agent's decisions, a part of the journal: large, and replaced while they are read.
const RECORDING: &str = "/var/lib/palisade/journal/recording";
/// By this exit status, restic says that it has saved only a part.
const SOME_UNREAD: i32 = 3;
const DAY: Duration = Duration::from_secs(24 * 3600);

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
    paths: Vec<PathBuf>,
    #[serde(default)]
    tags: Option<Vec<String>>,
    /// The snapshot that this one was made from by `restic tag`.
    #[serde(default)]
    original: Option<String>,
}

/// A line of `restic backup --json`.
#[derive(Deserialize)]
#[serde(tag = "message_type", rename_all = "snake_case")]
enum Line {
    Status {
        #[serde(default)]
        bytes_done: u64,
        #[serde(default)]
        total_bytes: u64,
    },
    Summary(Summary),
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct Summary {
    snapshot_id: String,
    total_bytes_processed: u64,
    data_added: u64,
}

impl Restic<'_> {
    fn command(&self, arguments: &[&str]) -> Result<Command, String> {
        let mut command = Command::new("restic");
        command.args(arguments);
        if std::env::var_os("RESTIC_CACHE_DIR").is_none() {
            command.env("RESTIC_CACHE_DIR", CACHE);
        }
        if let Some(password) = &self.repository.password {
            command.env("RESTIC_PASSWORD_FILE", secrets::file(password)?);
        }
        // restic counts the days for `keep` in the time zone of each backup, and UTC has no daylight saving.
        command
            .env("TZ", "UTC")
            .env("RESTIC_REPOSITORY", &self.repository.place)
            .env("RESTIC_PROGRESS_FPS", "1");
        command.envs(secrets::variables(self.repository)?);
        Ok(command)
    }

    /// Asks without a lock, which also works on a repository that is locked or cannot be written to.
    fn ask(&self, arguments: &[&str], run: &Run<'_>) -> Result<String, Stopped> {
        run.ask(self.command(arguments)?.arg("--no-lock")).map_err(|stopped| match stopped {
            Stopped::Failed(why) => self.with_way_out(&why).into(),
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
    fn succeeded(&self, ended: &Ended) -> Result<(), String> {
        let said: Vec<String> = ended.errors.iter().map(|line| plain(line)).collect();
        ended.succeeded().map_err(|why| {
            self.with_way_out(&if said.is_empty() { why } else { format!("restic: {}", said.join(" ")) })
        })
    }

    fn with_way_out(&self, said: &str) -> String {
        let is_missing = said.contains("Is there a repository") || said.contains("repository does not exist");
        let way_out = match (crate::cause::of(said), &self.repository.password) {
            (palisade_client::jobs::Cause::Other, _) if is_missing => {
                format!(
                    "To create the repository, run `palisade backup run {} --init`",
                    self.backup.settings.name
                )
            }
            (_, Some(password)) if said.contains("wrong password") => {
                format!("Check the password in {password}")
            }
            _ => format!("Check the repository {}", self.repository.place),
        };
        format!("{}. {way_out}", said.replace("Fatal: ", "").trim_end_matches('.'))
    }

    /// Marks a backup in which files are missing, so that a restore prefers a complete one.
    fn mark(&self, snapshot: &str, why: &str, run: &Run<'_>) -> Stopped {
        // That the backup has failed is told even if this fails, too.
        drop(self.command(&["tag", "--add", INCOMPLETE, snapshot]).map(|mut tag| run.ask(&mut tag)));
        Stopped::Failed(format!("the backup is incomplete: {why}"))
    }

    /// How many backups are no longer to be kept.
    fn outdated(&self, keep: &Keep, run: &Run<'_>) -> Result<usize, Stopped> {
        #[derive(Deserialize)]
        struct Group {
            remove: Option<Vec<Listed>>,
        }
        let arguments = forget_arguments(&self.backup.owner, keep);
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).chain(["--dry-run"]).collect();
        let groups: Option<Vec<Group>> = self.ask_json(&arguments, run)?;
        Ok(groups.into_iter().flatten().flat_map(|group| group.remove).flatten().count())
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
        Ok(if self.snapshots(run).is_ok() { Identity::Unnamed } else { Identity::Missing })
    }

    fn adopt(&self, _: &[Snapshot], _: &Run<'_>) -> Result<(), Stopped> {
        Err("this tool cannot note the cluster in a backup".to_owned().into())
    }

    fn create(&self, run: &Run<'_>) -> Result<(), Stopped> {
        run.ask(&mut self.command(&["init"])?).map(drop)
    }

    fn snapshots(&self, run: &Run<'_>) -> Result<Vec<Snapshot>, Stopped> {
        let listed: Option<Vec<Listed>> = self.ask_json(&["snapshots", "--host", &self.backup.owner], run)?;
        let listed = listed.unwrap_or_default();
        // An append-only server keeps a snapshot beside its tagged copy.
        let replaced: std::collections::BTreeSet<String> =
            listed.iter().filter_map(|one| one.original.clone()).collect();
        let snapshot = |Listed { id, time, paths, tags, .. }| {
            let complete = !tags.iter().flatten().any(|tag| tag == INCOMPLETE);
            Some(Snapshot {
                tags,
                complete,
                ..Snapshot::new(id, time::parse(&time)?, paths, self.repository)
            })
        };
        Ok(listed.into_iter().filter(|one| !replaced.contains(&one.id)).filter_map(snapshot).collect())
    }

    fn bytes(&self, snapshot: &Snapshot, run: &Run<'_>) -> Option<u64> {
        #[derive(Deserialize)]
        struct Stats {
            total_size: u64,
        }
        let stats: Stats = self.ask_json(&["stats", "--mode", "restore-size", &snapshot.id], run).ok()?;
        Some(stats.total_size)
    }

    fn save(&self, _: &[Snapshot], run: &Run<'_>) -> Result<Saved, Stopped> {
        let stages = format!("{STAGE}*");
        let mut command = self.command(&["backup", "--json", "--host", &self.backup.owner])?;
        command.args(["--exclude", RECORDING, "--exclude", &stages, "--"]).args(&self.backup.paths);
        let mut saved = None;
        let ended = self.when_unlocked(run, &mut command, &mut |line| match serde_json::from_str(line) {
            Ok(Line::Status { bytes_done, total_bytes }) => run.count(save::SAVING, bytes_done, total_bytes),
            Ok(Line::Summary(summary)) => saved = Some(summary),
            Ok(Line::Other) | Err(_) => {}
        })?;
        if let (Some(saved), Some(SOME_UNREAD)) = (&saved, ended.status.code()) {
            let errors: Vec<String> = ended.errors.iter().map(|line| plain(line)).collect();
            return Err(self.mark(&saved.snapshot_id, &errors.join(" "), run));
        }
        self.succeeded(&ended)?;
        let saved = saved.ok_or_else(|| "restic has not said which snapshot it has made".to_owned())?;
        // restic ends with status 0 if a source has vanished meanwhile.
        if let Err(why) = save::are_there(&self.backup.paths) {
            return Err(self.mark(&saved.snapshot_id, &why, run));
        }
        Ok(Saved {
            id: saved.snapshot_id,
            bytes: saved.total_bytes_processed,
            new_bytes: Some(saved.data_added),
        })
    }

    fn delete(&self, _: &[Snapshot], run: &Run<'_>) -> Result<(), Stopped> {
        let settings = &self.backup.settings;
        let Some(keep) = &settings.keep else { return Ok(()) };
        let for_server = command_for_server(&self.backup.owner, keep);
        if self.repository.append_only {
            // The server's own job runs once a day, and may be a day late.
            let late = 2 * DAY.as_secs() * 1000 / settings.schedule.longest().0 + 2;
            return match self.outdated(keep, run)? {
                count if count as u64 <= late => Ok(()),
                count => Err(format!(
                    "the server still has {count} of them. Let it run this command every day: {for_server}"
                )
                .into()),
            };
        }
        let mut forget = self.command(&[])?;
        forget.args(forget_arguments(&self.backup.owner, keep));
        // Unused data is removed once a day, since that reads the whole index.
        let last = run.files.record().ok().and_then(|record| record.succeeded);
        let today = time::seconds(std::time::SystemTime::now()) / DAY.as_secs();
        if last.is_none_or(|last| last.unix_ms / 1000 / DAY.as_secs() != today) {
            forget.arg("--prune");
        }
        let ended = self.when_unlocked(run, &mut forget, &mut |_| {})?;
        // restic 0.18 ends with status 0 if the server has refused.
        if ended.errors.iter().any(|line| line.contains("403") || line.contains("unable to remove")) {
            return Err(format!(
                "the server lets no host delete a backup. Add `append_only = true` to the repository, and let the server run this command every day: {for_server}"
            ).into());
        }
        Ok(self.succeeded(&ended)?)
    }

    fn fetch(&self, fetch: &Fetch<'_>, run: &Run<'_>) -> Result<Fetched, Stopped> {
        self.restore(fetch, run)
    }

    fn verify(&self, part: Option<u64>, run: &Run<'_>) -> Result<bool, Stopped> {
        let data = part
            .map_or_else(|| "--read-data".to_owned(), |part| format!("--read-data-subset={part}/{PARTS}"));
        // With a lock, no backup could be made meanwhile.
        let ended = run.program(&mut self.command(&["check", "--no-lock", &data])?, &mut |_| {})?;
        self.succeeded(&ended).map_err(|why| match why.contains("repository contains errors") {
            true => format!(
                "the repository is damaged: {why}, as \"Troubleshooting\" in restic's manual describes"
            ),
            false => why,
        })?;
        Ok(true)
    }
}

fn forget_arguments(owner: &str, keep: &Keep) -> Vec<String> {
    // Else, each list of paths would be a group of its own, and the last one of an old list would never expire.
    let group = ["forget", "--host", owner, "--group-by", "host"].map(str::to_owned);
    let counts = keep.counts.iter().filter(|(_, count)| *count > 0);
    group
        .into_iter()
        .chain(counts.flat_map(|(name, count)| [format!("--keep-{name}"), count.to_string()]))
        .collect()
}

/// How an append-only server applies `keep` to its own directory.
pub(crate) fn command_for_server(owner: &str, keep: &Keep) -> String {
    format!(
        "restic --repo DIRECTORY --password-file FILE {} --prune",
        forget_arguments(owner, keep).join(" ")
    )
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
