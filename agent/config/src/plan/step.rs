//! The steps of a plan (a runbook that the cluster executes): their syntax in the configuration, their
//! descriptions, and the commands that carry them out.

use std::fmt;

use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::{PlanContext, UpdateStep, UpgradeStep};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// How long a program may run if its step has no `timeout`.
const DEFAULT_PROGRAM_TIMEOUT: Duration = Duration::secs(3600);
/// The longest question or message, in characters.
const LINE_MAX: usize = 300;

/// One step of a plan. Workloads, hosts and backups are identified by name.
///
/// The variants marked "built-in" occur only in the plans that Palisade generates, and cannot be written in
/// the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanStep {
    /// Stop a workload.
    Stop(String),
    /// Start a workload.
    Start(String),
    /// Wait until a workload answers, unless an operator has stopped it (built-in).
    WaitUnlessStopped(String),
    /// Move a workload to a host.
    Move(String, String),
    /// Drain a host.
    Drain(String),
    /// End the drain of a host.
    Undrain(String),
    /// Make a backup.
    Backup(String),
    /// Test a backup by restoring it into a scratch directory.
    RestoreTest(String),
    /// Replace the live data with the newest backup.
    Restore(String),
    /// Wait until an operator has chosen the point in time that the next step restores (built-in).
    AskRestoreTime(String),
    /// Replace the live data with the backup from the chosen time (built-in).
    RestoreChosen(String),
    /// Run a program.
    RunProgram(ProgramStep),
    /// Wait for the answer to a question.
    AskOperator(String),
    /// Send a message.
    Notify(String),
    /// Stop the workloads and shut down the hosts. The plan continues once hosts have booted again and
    /// regained quorum (built-in).
    PowerOff,
    /// Change the keys of the cluster and the witness (built-in).
    RotateKeys,
    /// Add all running virtual machines as workloads (built-in).
    ProtectGuests,
    /// Add a repaired host back to the cluster (built-in).
    ReplaceHost(String),
    /// A step of a major upgrade of a workload's PostgreSQL (built-in).
    UpgradePostgres(String, UpgradeStep),
    /// A step of a host's software update (built-in).
    UpdateHost(String, UpdateStep),
}

/// A step that runs the administrator's own program.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProgramStep {
    /// The command that does the work.
    pub run: Vec<String>,
    /// A command that succeeds if the work has already been done.
    pub done_check: Option<Vec<String>>,
    /// A command that reverts the work.
    pub undo: Option<Vec<String>>,
    /// How long each of the commands may take.
    pub timeout: Duration,
    /// The host on which the commands run.
    pub host: Option<String>,
    /// The workload on whose current host the commands run. Never set together with `host`.
    pub on_host_of_workload: Option<String>,
}

impl PlanStep {
    /// Returns the key that identifies this step in the saved state of a running plan. Unlike the
    /// description, the key must never change between releases.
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
            Self::RunProgram(ProgramStep { run, host, on_host_of_workload, .. }) => &[
                "run",
                run.first().map_or("", String::as_str),
                host.as_deref().unwrap_or_default(),
                on_host_of_workload.as_deref().unwrap_or_default(),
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

    /// Returns the command that carries out the step, or `None` if there is no such command. `reason` is
    /// recorded in the audit log.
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
            Self::RunProgram(ProgramStep { run, host, on_host_of_workload, .. }) => {
                write!(f, "run {}", run.first().map_or("", String::as_str))?;
                if let Some(host) = host {
                    write!(f, " on {host}")?;
                }
                if let Some(workload) = on_host_of_workload {
                    write!(f, " on the host of {workload}")?;
                }
                Ok(())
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
    workload_to_move: Option<SpannedText>,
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
        context: &PlanContext<'_>,
    ) -> Result<PlanStep, ConfigError> {
        let raw = spanned.get_ref();
        let step_error = |message: &str, help: &str| self.error(spanned.span(), message, help);
        let resolve_workload = |text| {
            Ok(self
                .resolve_name(text, "workload", context.workloads, |workload| &workload.name)?
                .name
                .clone())
        };
        let resolve_host =
            |text| Ok(self.resolve_name(text, "host", context.hosts, |host| &host.name)?.name.clone());
        let resolve_backup = |text| self.resolve_name(text, "backup", context.backups, |backup| &backup.name);
        let read_optional_command =
            |words: &Option<_>| words.as_ref().map(|words| self.read_command(words)).transpose();

        // There is one entry for each key that selects a kind of step. Exactly one of the keys must be
        // present.
        let candidates = [
            raw.stop.as_ref().map(|text| resolve_workload(text).map(PlanStep::Stop)),
            raw.start.as_ref().map(|text| resolve_workload(text).map(PlanStep::Start)),
            raw.workload_to_move.as_ref().map(|text| {
                let to = raw
                    .to
                    .as_ref()
                    .ok_or_else(|| step_error("`move` needs `to`", "add the host, such as to = \"b\""))?;
                Ok(PlanStep::Move(resolve_workload(text)?, resolve_host(to)?))
            }),
            raw.drain.as_ref().map(|text| resolve_host(text).map(PlanStep::Drain)),
            raw.undrain.as_ref().map(|text| resolve_host(text).map(PlanStep::Undrain)),
            raw.backup.as_ref().map(|text| Ok(PlanStep::Backup(resolve_backup(text)?.name.clone()))),
            raw.prove.as_ref().map(|text| match resolve_backup(text)? {
                backup if backup.restore_test.is_some() => Ok(PlanStep::RestoreTest(backup.name.clone())),
                _ => Err(step_error(
                    "this backup has no restore test",
                    "remove `every = \"never\"` from its `prove`",
                )),
            }),
            raw.restore.as_ref().map(|text| match resolve_backup(text)? {
                backup if backup.workload.is_some() => Ok(PlanStep::Restore(backup.name.clone())),
                _ => Err(step_error(
                    "a plan can restore only the backup of a workload",
                    "write a backup that has `workload`",
                )),
            }),
            raw.run.as_ref().map(|run| {
                if raw.on.is_some() && raw.beside.is_some() {
                    return Err(step_error(
                        "a step cannot have both `on` and `beside`",
                        "remove one of them",
                    ));
                }
                Ok(PlanStep::RunProgram(ProgramStep {
                    run: self.read_command(run)?,
                    done_check: read_optional_command(&raw.done)?,
                    undo: read_optional_command(&raw.undo)?,
                    timeout: self.read_duration_or(raw.timeout.as_ref(), DEFAULT_PROGRAM_TIMEOUT)?,
                    host: raw.on.as_ref().map(resolve_host).transpose()?,
                    on_host_of_workload: raw.beside.as_ref().map(resolve_workload).transpose()?,
                }))
            }),
            raw.ask.as_ref().map(|text| self.read_single_line(text).map(PlanStep::AskOperator)),
            raw.notify.as_ref().map(|text| {
                if !context.has_plan_channel {
                    return Err(step_error(
                        "this message would reach no channel",
                        "add a [[notify]] that gets the event `plan`",
                    ));
                }
                self.read_single_line(text).map(PlanStep::Notify)
            }),
        ];
        let mut candidates = candidates.into_iter().flatten();
        let (Some(step), None) = (candidates.next(), candidates.next()) else {
            let message = "a step needs exactly one of `stop`, `start`, `move`, `drain`, `undrain`, `backup`, `prove`, `restore`, `run`, `ask` and `notify`";
            return Err(step_error(message, "write one table for each step"));
        };

        let has_program_setting = raw.done.is_some()
            || raw.undo.is_some()
            || raw.timeout.is_some()
            || raw.on.is_some()
            || raw.beside.is_some();
        if (has_program_setting && raw.run.is_none()) || (raw.to.is_some() && raw.workload_to_move.is_none())
        {
            let message = "only `run` can have `done`, `undo`, `timeout`, `on` and `beside`, and only `move` can have `to`";
            return Err(step_error(message, "remove the setting from this step"));
        }
        step
    }

    /// Reads a question, message or description, which must fit on one line.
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
