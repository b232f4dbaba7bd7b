//! The kinds of steps of a plan: how each is written, what it says, and the command that does the same by hand.

use std::fmt;

use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::{PlanContext, UpdateStep, UpgradeStep};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// How long a program may take, unless its step says otherwise.
const TIMEOUT: Duration = Duration::secs(3600);
/// The longest question or message, in characters.
const LINE_MAX: usize = 300;

/// One step. It names a workload, a host or a backup by its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanStep {
    /// Stop a workload.
    Stop(String),
    /// Start a workload.
    Start(String),
    /// Wait until a workload answers, unless an operator has stopped it. Only shipped plans have it.
    WaitUnlessStopped(String),
    /// Move a workload to a host.
    Move(String, String),
    /// Drain a host.
    Drain(String),
    /// End the drain of a host.
    Undrain(String),
    /// Make a backup.
    Backup(String),
    /// Prove a backup by restoring it into a scratch folder.
    RestoreTest(String),
    /// Replace the live data by the newest backup.
    Restore(String),
    /// Wait until an operator has chosen which data of a backup the next step restores. Only shipped plans have it.
    AskRestoreTime(String),
    /// Replace the live data by the chosen data. Only shipped plans have it.
    RestoreChosen(String),
    /// Run a program.
    RunProgram(ProgramStep),
    /// Wait for the answer to a question.
    AskOperator(String),
    /// Send a message.
    Notify(String),
    /// Stop the workloads and shut down hosts. The plan goes on when a host has a quorum without their present lives. Only shipped plans have it.
    PowerOff,
    /// Change the keys of the cluster and the witness. Only shipped plans have it.
    RotateKeys,
    /// Protect all running guests. Only shipped plans have it.
    ProtectGuests,
    /// Take a repaired host back. Only shipped plans have it.
    ReplaceHost(String),
    /// A step of the major upgrade of a workload's PostgreSQL. Only shipped plans have it.
    UpgradePostgres(String, UpgradeStep),
    /// A step of the update of a host. Only shipped plans have it.
    UpdateHost(String, UpdateStep),
}

/// A program of the administrator's own.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProgramStep {
    /// It does the work.
    pub run: Vec<String>,
    /// It succeeds if the work is done.
    pub done_check: Option<Vec<String>>,
    /// It takes the work back.
    pub undo: Option<Vec<String>>,
    /// How long each of them may take.
    pub timeout: Duration,
    /// The host that runs them.
    pub host: Option<String>,
    /// They run on the host of this workload.
    pub on_host_of_workload: Option<String>,
}

impl PlanStep {
    /// Tells the step from other steps in a stored run. Unlike its words, this never changes.
    #[must_use]
    pub fn storage_key(&self) -> String {
        let parts: &[&str] = match self {
            Self::Stop(name) => &["stop", name],
            Self::Start(name) => &["start", name],
            Self::WaitUnlessStopped(name) => &["resume", name],
            Self::Move(name, to) => &["move", name, to],
            Self::Drain(name) => &["drain", name],
            Self::Undrain(name) => &["undrain", name],
            Self::Backup(name) => &["backup", name],
            Self::RestoreTest(name) => &["prove", name],
            Self::Restore(name) => &["restore", name],
            Self::AskRestoreTime(name) => &["ask-time", name],
            Self::RestoreChosen(name) => &["restore-chosen", name],
            Self::RunProgram(ProgramStep { run, host: on, on_host_of_workload: beside, .. }) => &[
                "run",
                run.first().map_or("", String::as_str),
                on.as_deref().unwrap_or_default(),
                beside.as_deref().unwrap_or_default(),
            ],
            Self::AskOperator(_) => &["ask"],
            Self::Notify(_) => &["notify"],
            Self::PowerOff => &["power-off"],
            Self::RotateKeys => &["rotate-keys"],
            Self::ProtectGuests => &["protect-guests"],
            Self::ReplaceHost(name) => &["replace-host", name],
            Self::UpgradePostgres(name, step) => &["upgrade", name, step.command()],
            Self::UpdateHost(name, step) => &["update", name, step.storage_key()],
        };
        parts.join(":")
    }

    /// The program that does the step, with its arguments. `reason` is for the journal. `None`: no program is needed.
    #[must_use]
    pub fn command(&self, reason: &str) -> Option<Vec<String>> {
        let words: &[&str] = match self {
            Self::Stop(name) => &["workload", "stop", name, "--reason", reason, "--yes"],
            Self::Start(name) | Self::WaitUnlessStopped(name) => {
                &["workload", "start", name, "--reason", reason]
            }
            Self::Move(name, to) => &["workload", "move", name, "--to", to, "--reason", reason],
            Self::Drain(name) | Self::UpdateHost(name, UpdateStep::Drain) => {
                &["host", "drain", name, "--reason", reason, "--yes"]
            }
            Self::Undrain(name) | Self::UpdateHost(name, UpdateStep::Undrain) => {
                &["host", "undrain", name, "--reason", reason]
            }
            Self::UpdateHost(name, UpdateStep::MoveWorkloadsHome) => {
                &["workload", "home", "--host", name, "--reason", reason, "--yes"]
            }
            Self::UpdateHost(name, UpdateStep::Check | UpdateStep::Recheck) => {
                &["status", "--before-reboot", name]
            }
            Self::UpdateHost(_, UpdateStep::Reboot) => {
                return Some(["systemctl", "reboot"].map(str::to_owned).to_vec());
            }
            Self::UpdateHost(_, UpdateStep::Install | UpdateStep::AwaitRejoin | UpdateStep::Verify) => {
                return None;
            }
            Self::Backup(name) => &["backup", "run", name],
            Self::RestoreTest(name) => &["backup", "prove", name],
            Self::Restore(name) => &["restore", name, "--replace", "--yes", "--reason", reason],
            Self::RestoreChosen(name) => &["restore", name, "--replace", "--reason", reason, "--at", "TIME"],
            Self::RotateKeys => &["rotate-keys", "--reason", reason],
            Self::ProtectGuests => &["guest", "add", "--all", "--yes"],
            Self::ReplaceHost(name) => &["host", "replace", name, "--yes"],
            Self::UpgradePostgres(name, step) => &["copy", "upgrade", step.command(), name],
            Self::PowerOff => return Some(["systemctl", "poweroff"].map(str::to_owned).to_vec()),
            Self::RunProgram(program) => return Some(program.run.clone()),
            Self::AskOperator(_) | Self::AskRestoreTime(_) | Self::Notify(_) => return None,
        };
        Some(["palisade"].iter().chain(words).map(|word| (*word).to_owned()).collect())
    }
}

impl fmt::Display for PlanStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stop(name) => write!(f, "stop {name}"),
            Self::Start(name) => write!(f, "start {name}"),
            Self::WaitUnlessStopped(name) => write!(f, "start {name}, unless it was stopped before"),
            Self::Move(name, to) => write!(f, "move {name} to {to}"),
            Self::Drain(name) => write!(f, "drain {name}"),
            Self::Undrain(name) => write!(f, "undrain {name}"),
            Self::Backup(name) => write!(f, "make the backup {name}"),
            Self::RestoreTest(name) => write!(f, "prove the backup {name} in a scratch folder"),
            Self::Restore(name) => write!(f, "restore the backup {name} in place of the live data"),
            Self::AskRestoreTime(name) => write!(f, "ask to which time the backup {name} is restored"),
            Self::RestoreChosen(name) => {
                write!(f, "restore the chosen data of the backup {name} in place of the live data")
            }
            Self::RunProgram(ProgramStep { run, host: on, on_host_of_workload: beside, .. }) => {
                write!(f, "run {}", run.first().map_or("", String::as_str))?;
                on.iter().try_for_each(|host| write!(f, " on {host}"))?;
                beside.iter().try_for_each(|workload| write!(f, " on the host of {workload}"))
            }
            Self::AskOperator(question) => write!(f, "ask: {question}"),
            Self::Notify(message) => write!(f, "notify: {message}"),
            Self::PowerOff => f.write_str("stop the workloads side by side, and shut down the hosts"),
            Self::RotateKeys => f.write_str("change the keys of the cluster and the witness"),
            Self::ProtectGuests => {
                f.write_str("protect each running guest that is not ignored, and switch its autostart off")
            }
            Self::ReplaceHost(name) => write!(f, "take {name} back into the cluster"),
            Self::UpgradePostgres(name, step) => f.write_str(&step.describe(name)),
            Self::UpdateHost(name, step) => f.write_str(&step.describe(name)),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a step, such as { stop = \"shop\" }")]
pub(super) struct RawStep {
    stop: Option<SpannedText>,
    start: Option<SpannedText>,
    #[serde(rename = "move")]
    moved: Option<SpannedText>,
    to: Option<SpannedText>,
    drain: Option<SpannedText>,
    undrain: Option<SpannedText>,
    backup: Option<SpannedText>,
    prove: Option<SpannedText>,
    restore: Option<SpannedText>,
    run: Option<Spanned<Vec<SpannedText>>>,
    done: Option<Spanned<Vec<SpannedText>>>,
    undo: Option<Spanned<Vec<SpannedText>>>,
    timeout: Option<SpannedText>,
    on: Option<SpannedText>,
    beside: Option<SpannedText>,
    ask: Option<SpannedText>,
    notify: Option<SpannedText>,
}

impl ConfigReader<'_> {
    pub(super) fn read_step(
        &self,
        spanned: &Spanned<RawStep>,
        named: &PlanContext<'_>,
    ) -> Result<PlanStep, ConfigError> {
        let raw = spanned.get_ref();
        let wrong = |what: &str, help: &str| self.error(spanned.span(), what, help);
        let workload =
            |text| Ok(self.resolve_name(text, "workload", named.workloads, |one| &one.name)?.name.clone());
        let host = |text| Ok(self.resolve_name(text, "host", named.hosts, |one| &one.name)?.name.clone());
        let backup = |text| self.resolve_name(text, "backup", named.backups, |one| &one.name);
        let words = |words: &Option<_>| words.as_ref().map(|words| self.read_command(words)).transpose();
        let kinds = [
            raw.stop.as_ref().map(|text| workload(text).map(PlanStep::Stop)),
            raw.start.as_ref().map(|text| workload(text).map(PlanStep::Start)),
            raw.moved.as_ref().map(|text| {
                let to = raw
                    .to
                    .as_ref()
                    .ok_or_else(|| wrong("`move` needs `to`", "add the host, such as to = \"b\""))?;
                Ok(PlanStep::Move(workload(text)?, host(to)?))
            }),
            raw.drain.as_ref().map(|text| host(text).map(PlanStep::Drain)),
            raw.undrain.as_ref().map(|text| host(text).map(PlanStep::Undrain)),
            raw.backup.as_ref().map(|text| Ok(PlanStep::Backup(backup(text)?.name.clone()))),
            raw.prove.as_ref().map(|text| match backup(text)? {
                backup if backup.restore_test.is_some() => Ok(PlanStep::RestoreTest(backup.name.clone())),
                _ => Err(wrong(
                    "this backup has no restore test",
                    "remove `every = \"never\"` from its `prove`",
                )),
            }),
            raw.restore.as_ref().map(|text| match backup(text)? {
                backup if backup.workload.is_some() => Ok(PlanStep::Restore(backup.name.clone())),
                _ => Err(wrong(
                    "a plan can restore only the backup of a workload",
                    "write a backup that has `workload`",
                )),
            }),
            raw.run.as_ref().map(|run| {
                if raw.on.is_some() && raw.beside.is_some() {
                    return Err(wrong("a step cannot have both `on` and `beside`", "remove one of them"));
                }
                Ok(PlanStep::RunProgram(ProgramStep {
                    run: self.read_command(run)?,
                    done_check: words(&raw.done)?,
                    undo: words(&raw.undo)?,
                    timeout: self.read_duration_or(raw.timeout.as_ref(), TIMEOUT)?,
                    host: raw.on.as_ref().map(host).transpose()?,
                    on_host_of_workload: raw.beside.as_ref().map(workload).transpose()?,
                }))
            }),
            raw.ask.as_ref().map(|text| self.read_single_line(text).map(PlanStep::AskOperator)),
            raw.notify.as_ref().map(|text| match named.has_channel {
                true => self.read_single_line(text).map(PlanStep::Notify),
                false => Err(wrong(
                    "this message would reach no channel",
                    "add a [[notify]] that gets the event `plan`",
                )),
            }),
        ];
        let mut kinds = kinds.into_iter().flatten();
        let (Some(step), None) = (kinds.next(), kinds.next()) else {
            let what = "a step needs exactly one of `stop`, `start`, `move`, `drain`, `undrain`, `backup`, `prove`, `restore`, `run`, `ask` and `notify`";
            return Err(wrong(what, "write one table for each step"));
        };
        let of_program = raw.done.is_some()
            || raw.undo.is_some()
            || raw.timeout.is_some()
            || raw.on.is_some()
            || raw.beside.is_some();
        if (of_program && raw.run.is_none()) || (raw.to.is_some() && raw.moved.is_none()) {
            let what = "only `run` can have `done`, `undo`, `timeout`, `on` and `beside`, and only `move` can have `to`";
            return Err(wrong(what, "remove the setting from this step"));
        }
        step
    }

    /// A sentence for people.
    pub(super) fn read_single_line(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let line = text.get_ref().trim();
        if (1..=LINE_MAX).contains(&line.chars().count()) && !line.chars().any(char::is_control) {
            return Ok(line.to_owned());
        }
        Err(self.error(
            text.span(),
            "this text is not valid here",
            format!("write one line of 1 to {LINE_MAX} characters"),
        ))
    }
}
