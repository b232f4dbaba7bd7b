//! The description of a plan, and the state of its latest run.
//!
//! A *plan* is a runbook that the cluster executes step by step. A run can pause for an operator, either to
//! ask a question or because a step has failed. The hosts share the state of the run in the note `plan-NAME`
//! (see [`crate::notes`]).

mod question;

use std::collections::BTreeMap;
use std::fmt;

use palisade_config::{Plan, PlanStep, UpdateStep};
use serde::{Deserialize, Serialize};

use crate::RestorePoint;
use crate::status::NoteState;
use crate::wording::format_command;
pub use question::QuestionId;

/// The API path that lists each plan as a [`PrintablePlan`].
pub const PLANS_PATH: &str = "/v1/plans";

/// A plan in a form that can be printed, so that an operator can follow it by hand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrintablePlan {
    /// The name of the plan.
    pub name: String,
    /// What the plan is for.
    #[serde(rename = "about")]
    pub purpose: String,
    /// The steps, in order.
    pub steps: Vec<StepText>,
    /// Whether the plan asks the operator for the time to restore to.
    #[serde(default)]
    #[serde(rename = "asks_time")]
    pub asks_restore_time: bool,
}

/// One step, with the commands for doing it by hand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepText {
    /// What the step does.
    #[serde(rename = "words")]
    pub description: String,
    /// The command that performs the step.
    pub command: Option<String>,
    /// A command that succeeds if the step has already been done.
    #[serde(rename = "done")]
    pub done_check_command: Option<String>,
    /// The command that undoes the step.
    #[serde(rename = "undo")]
    pub undo_command: Option<String>,
    /// A warning about what the step stops or destroys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl From<&Plan> for PrintablePlan {
    fn from(plan: &Plan) -> Self {
        let step_text = |step: &PlanStep| {
            let program = if let PlanStep::RunProgram(program) = step { Some(program) } else { None };
            StepText {
                description: step.to_string(),
                command: step.command(&plan.name).as_deref().map(format_command),
                done_check_command: program
                    .and_then(|program| program.done_check.as_deref())
                    .map(format_command),
                undo_command: program.and_then(|program| program.undo.as_deref()).map(format_command),
                warning: warning(step),
            }
        };
        Self {
            name: plan.name.clone(),
            purpose: plan.description.clone(),
            steps: plan.steps.iter().map(step_text).collect(),
            asks_restore_time: plan.asks_restore_time(),
        }
    }
}

fn warning(step: &PlanStep) -> Option<String> {
    let old_data_note = "The current data is renamed, and stays on the disk.";
    Some(match step {
        PlanStep::PowerOff => {
            "This stops all workloads, and shuts down all hosts. The web UI goes down with them.".to_owned()
        }
        PlanStep::Restore(name) => {
            format!(
                "This stops the workload, and replaces its live data with the newest data of backup {name}. {old_data_note}"
            )
        }
        PlanStep::RestoreChosen(name) => {
            format!(
                "This stops the workload, and replaces its live data with the chosen data of backup {name}. {old_data_note}"
            )
        }
        PlanStep::Stop(name) => format!("This stops workload {name}."),
        PlanStep::ReplaceHost(name) => {
            format!("This replaces the keys and the configuration on host {name}.")
        }
        PlanStep::UpdateHost(name, UpdateStep::Install) => {
            format!("This moves the workloads off {name}, installs its updates, and may reboot it.")
        }
        PlanStep::Start(_)
        | PlanStep::UpdateHost(..)
        | PlanStep::ProtectGuests
        | PlanStep::WaitUnlessStopped(_)
        | PlanStep::Move(..)
        | PlanStep::Drain(_)
        | PlanStep::Undrain(_)
        | PlanStep::Backup(_)
        | PlanStep::RestoreTest(_)
        | PlanStep::AskRestoreTime(_)
        | PlanStep::RunProgram(_)
        | PlanStep::AskOperator(_)
        | PlanStep::Notify(_)
        | PlanStep::RotateKeys
        | PlanStep::UpgradePostgres(..) => return None,
    })
}

/// The state of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "is", content = "why")]
pub enum PlanRunState {
    /// A host is executing the run.
    Running,
    /// The run is waiting for the answer to this question.
    #[serde(rename = "asks")]
    AwaitsAnswer(String),
    /// The run is waiting for an operator, because the current step has failed or was interrupted.
    Halted(String),
    /// All steps are done.
    Done,
    /// All steps have been undone, as far as possible.
    Undone,
    /// This operator has stopped the run.
    #[serde(rename = "stopped")]
    StoppedBy(String),
}

/// The state of one step in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepState {
    /// The run has not reached the step yet.
    #[serde(rename = "open")]
    Pending,
    /// The step may have begun.
    Begun,
    /// The step has failed.
    Failed,
    /// This run has completed the step.
    Done,
    /// The step was unnecessary, or an operator has skipped it.
    Skipped,
    /// Undoing the step may have begun.
    Undoing,
    /// The step has been undone.
    Undone,
}

impl fmt::Display for StepState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// One step in a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRun {
    /// The step's [`PlanStep::storage_key`]. Release 0.3 drops this field when it updates the run.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// A digest of the step's programs or text, which `key` does not cover. Earlier releases drop this field
    /// when they update the run.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub digest: String,
    /// What the step does.
    #[serde(rename = "words")]
    pub description: String,
    /// The state of the step.
    pub state: StepState,
    /// A description of the result, including the host on which the step ran.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub result: String,
}

impl StepRun {
    /// Returns the host that the step acts on, if the step's action is `action`, such as `drain` or
    /// `undrain`.
    #[must_use]
    pub fn host_for_action(&self, action: &str) -> Option<&str> {
        match self.key.split(':').collect::<Vec<_>>()[..] {
            [step_action, host] | ["update", host, step_action] if step_action == action => Some(host),
            _ => None,
        }
    }

    /// Whether this is the record of `step`. A record without a key is compared by its description.
    #[must_use]
    pub fn matches_step(&self, step: &PlanStep) -> bool {
        if self.key.is_empty() {
            self.description == step.to_string()
        } else {
            self.key == step.storage_key()
        }
    }
}

/// One run of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRun {
    /// The name of the plan.
    pub plan: String,
    /// The run's sequence number, starting at 1 for each plan.
    pub number: u32,
    /// The operator who started the run.
    #[serde(rename = "by")]
    pub ordered_by: String,
    /// The operator's reason.
    pub reason: String,
    /// When the run was requested, in milliseconds since the Unix epoch.
    pub began_ms: u64,
    /// The state of the run.
    pub state: PlanRunState,
    /// The host that is executing the run, or was the last to do so.
    pub host: String,
    /// The index of the current step.
    #[serde(rename = "at")]
    pub step_index: usize,
    /// Whether the steps are being undone.
    #[serde(rename = "undoes")]
    pub is_undoing: bool,
    /// The state of each step.
    pub steps: Vec<StepRun>,
    /// The last host of each workload. Workloads that were already stopped when the run began have no entry.
    #[serde(rename = "ran_on")]
    pub last_host_by_workload: BTreeMap<String, String>,
    /// The hosts that the plan is to shut down, each with its incarnation (an id that changes when the host
    /// reboots).
    #[serde(rename = "lives")]
    pub shutdown_incarnations: BTreeMap<String, String>,
    /// The incarnation of each member when a host last worked on the run. Release 0.3 drops this field when
    /// it updates the run.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "members")]
    pub member_incarnations: BTreeMap<String, String>,
    /// The backup or time that an operator has chosen for the restore. Release 0.3 drops this field when it
    /// updates the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "restores")]
    pub restore_point: Option<RestorePoint>,
    /// Whether the operator's next answer may set `restore_point`. That is the case when the plan asks for
    /// the time, and after the restore step has halted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "takes_time")]
    pub accepts_restore_point: bool,
    /// The number of operator answers so far. This includes any answer that a host may have received before
    /// it became unreachable. Earlier releases drop this field when they update the run.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "answers")]
    pub answer_count: u32,
    /// After an operator has stopped the run: the host on which the current step's program may still be
    /// running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "ends_on")]
    pub step_may_run_on: Option<String>,
    /// How long the workloads may take to stop, if the run was started because the battery of a UPS is low. A
    /// host in `shutdown_incarnations` then stays on if its own UPS still has power.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "within_ms")]
    pub ups_stop_timeout_ms: Option<u64>,
    /// Whether the UPS whose low battery started the run has mains power again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "has_mains")]
    pub ups_has_mains: bool,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl PlanRun {
    /// Whether the run has ended.
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.state, PlanRunState::Done | PlanRunState::Undone | PlanRunState::StoppedBy(_))
    }

    /// Whether the run is waiting for an operator.
    #[must_use]
    pub fn awaits_operator(&self) -> bool {
        matches!(self.state, PlanRunState::AwaitsAnswer(_) | PlanRunState::Halted(_))
    }

    /// Returns the id of the question that an operator has to answer, if the run is waiting for one.
    #[must_use]
    pub fn question(&self) -> Option<QuestionId> {
        if !self.awaits_operator() {
            return None;
        }
        Some(QuestionId {
            run: self.number,
            step: self.step_index + 1,
            earlier_answer_count: self.answer_count,
        })
    }

    /// Whether the run is asking for the time to restore to. A plain `yes` does not answer that question.
    #[must_use]
    pub fn asks_restore_time(&self) -> bool {
        self.accepts_restore_point && matches!(self.state, PlanRunState::AwaitsAnswer(_))
    }

    /// Returns the hosts that the run may have drained, and has not undrained since.
    #[must_use]
    pub fn drained_hosts(&self) -> Vec<String> {
        let mut hosts = Vec::new();
        for step in &self.steps {
            let may_have_begun = matches!(step.state, StepState::Begun | StepState::Failed | StepState::Done);
            if may_have_begun && let Some(host) = step.host_for_action("drain") {
                hosts.push(host.to_owned());
            }
            if step.state == StepState::Done
                && let Some(undrained_host) = step.host_for_action("undrain")
            {
                hosts.retain(|host| host != undrained_host);
            }
        }
        hosts
    }

    /// Returns the state to put in the head of the run's note.
    #[must_use]
    pub fn note_state(&self) -> NoteState {
        match self.state {
            PlanRunState::Running => NoteState::Running,
            PlanRunState::AwaitsAnswer(_) | PlanRunState::Halted(_) => NoteState::Waiting,
            PlanRunState::Done => NoteState::Done,
            PlanRunState::Undone => NoteState::Undone,
            PlanRunState::StoppedBy(_) => NoteState::Stopped,
        }
    }

    /// Describes the current step, such as `step 3 of 10 (stop shop)`.
    #[must_use]
    pub fn describe_step(&self) -> String {
        let description = self.steps.get(self.step_index).map_or("", |step| &step.description);
        format!("step {} of {} ({description})", self.step_index + 1, self.steps.len())
    }

    /// Describes the state in a sentence, followed by the commands with which an operator can answer.
    #[must_use]
    pub fn summary(&self) -> String {
        let plan = &self.plan;
        let question_option =
            self.question().map(|question| format!(" --question {question}")).unwrap_or_default();
        let hint = match &self.state {
            PlanRunState::AwaitsAnswer(_) if self.accepts_restore_point => {
                format!(
                    " Run `palisade plan answer {plan}{question_option} --at TIME` (or `--snapshot ID`, or `--at newest`), or answer no"
                )
            }
            PlanRunState::Halted(_) if self.accepts_restore_point => {
                format!(
                    ". Run `palisade plan answer {plan}{question_option} again`, add `--at TIME` for another time, or answer no"
                )
            }
            PlanRunState::AwaitsAnswer(_) => {
                format!(" Run `palisade plan answer {plan}{question_option} yes`, or answer no or undo")
            }
            PlanRunState::Halted(_) => {
                format!(". Run `palisade plan answer {plan}{question_option} again`, or answer skip or undo")
            }
            PlanRunState::Running
            | PlanRunState::Done
            | PlanRunState::Undone
            | PlanRunState::StoppedBy(_) => String::new(),
        };
        self.describe_state() + &hint
    }

    /// Describes the state in a sentence, without any commands.
    #[must_use]
    pub fn describe_state(&self) -> String {
        let plan = &self.plan;
        let step = self.describe_step();
        match &self.state {
            PlanRunState::Running if self.is_undoing => format!("plan {plan} undoes {step} on {}", self.host),
            PlanRunState::Running => format!("plan {plan} is at {step} on {}", self.host),
            PlanRunState::AwaitsAnswer(question) => format!("plan {plan} waits for an answer: {question}"),
            PlanRunState::Halted(reason) => format!("plan {plan} waits at {step}: {reason}"),
            PlanRunState::Done => format!("plan {plan} is done"),
            PlanRunState::Undone => format!("plan {plan} is undone"),
            PlanRunState::StoppedBy(operator) => match &self.step_may_run_on {
                Some(host) => {
                    format!("{operator} ends plan {plan}, but the program of {step} may still run on {host}")
                }
                None => format!("plan {plan} was ended at {step} by {operator}"),
            },
        }
    }
}
