//! A plan as people read it, and its last run, as the note `plan-NAME` has it.

mod question;

use std::collections::BTreeMap;
use std::fmt;

use palisade_config::{Plan, PlanStep, UpdateStep};
use serde::{Deserialize, Serialize};

use crate::RestorePoint;
use crate::status::NoteState;
use crate::wording::format_command;
pub use question::QuestionId;

/// The route of the agent that lists each plan as a [`PrintablePlan`].
pub const PLANS_PATH: &str = "/v1/plans";

/// A plan for the day without a screen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrintablePlan {
    /// Its name.
    pub name: String,
    /// What it is for.
    #[serde(rename = "about")]
    pub purpose: String,
    /// Its steps.
    pub steps: Vec<StepText>,
    /// Whether it asks to which time it restores.
    #[serde(default)]
    #[serde(rename = "asks_time")]
    pub asks_restore_time: bool,
}

/// One step, with the commands that do it by hand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepText {
    /// What it does.
    #[serde(rename = "words")]
    pub description: String,
    /// The command that does it.
    pub command: Option<String>,
    /// The command that succeeds if it is done.
    #[serde(rename = "done")]
    pub done_check_command: Option<String>,
    /// The command that takes it back.
    #[serde(rename = "undo")]
    pub undo_command: Option<String>,
    /// What it stops or destroys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl From<&Plan> for PrintablePlan {
    fn from(plan: &Plan) -> Self {
        let step = |step: &PlanStep| {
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
            steps: plan.steps.iter().map(step).collect(),
            asks_restore_time: plan.asks_restore_time(),
        }
    }
}

fn warning(step: &PlanStep) -> Option<String> {
    let kept = "The present data is renamed, and stays on the disk.";
    Some(match step {
        PlanStep::PowerOff => {
            "This stops all workloads, and shuts down all hosts. The web UI goes down with them.".to_owned()
        }
        PlanStep::Restore(name) => {
            format!(
                "This stops the workload, and replaces its live data by the newest data of backup {name}. {kept}"
            )
        }
        PlanStep::RestoreChosen(name) => {
            format!(
                "This stops the workload, and replaces its live data by the chosen data of backup {name}. {kept}"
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
    /// A host works on it.
    Running,
    /// It waits for the answer to this question.
    #[serde(rename = "asks")]
    AwaitsAnswer(String),
    /// Its step has failed, or may have begun before an interruption. It waits for an operator.
    Halted(String),
    /// All steps are done.
    Done,
    /// All steps were taken back, as far as they can be.
    Undone,
    /// This operator has ended it.
    #[serde(rename = "stopped")]
    StoppedBy(String),
}

/// The state of one step in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepState {
    /// Its turn has not come.
    #[serde(rename = "open")]
    Pending,
    /// It may have begun.
    Begun,
    /// It has failed.
    Failed,
    /// This run has done it.
    Done,
    /// It needed not to be done, or an operator has skipped it.
    Skipped,
    /// Taking it back may have begun.
    Undoing,
    /// It was taken back.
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
    /// [`PlanStep::storage_key`]. A host of release 0.3 drops it when it changes the run.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// Of its programs or its text, which the key leaves out. A host of an earlier release drops it when it changes the run.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub digest: String,
    /// What it does.
    #[serde(rename = "words")]
    pub description: String,
    /// Its state.
    pub state: StepState,
    /// What came of it, and on which host.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub result: String,
}

impl StepRun {
    /// The host, if the step has this verb: `drain` or `undrain`.
    #[must_use]
    pub fn host_for_action(&self, verb: &str) -> Option<&str> {
        match self.key.split(':').collect::<Vec<_>>()[..] {
            [its, host] | ["update", host, its] => (its == verb).then_some(host),
            _ => None,
        }
    }

    /// Whether it stands for this step. Without a key, only its words can tell.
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
    /// Its first run has the number 1.
    pub number: u32,
    /// The operator.
    #[serde(rename = "by")]
    pub ordered_by: String,
    /// The operator's words.
    pub reason: String,
    /// When it was ordered, in ms since 1970.
    pub began_ms: u64,
    /// Its state.
    pub state: PlanRunState,
    /// The host that works on it, or did last.
    pub host: String,
    /// The place of the present step.
    #[serde(rename = "at")]
    pub step_index: usize,
    /// Whether the steps are being taken back.
    #[serde(rename = "undoes")]
    pub is_undoing: bool,
    /// Its steps.
    pub steps: Vec<StepRun>,
    /// The host that each workload ran on last. A workload that was stopped when the run began is missing.
    #[serde(rename = "ran_on")]
    pub last_host_by_workload: BTreeMap<String, String>,
    /// The life of each host that is to shut down.
    #[serde(rename = "lives")]
    pub shutdown_incarnations: BTreeMap<String, String>,
    /// The life of each member when a host last worked on the run. A host of release 0.3 drops it when it changes the run.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "members")]
    pub member_incarnations: BTreeMap<String, String>,
    /// The data that an operator has chosen for the restore. A host of release 0.3 drops it when it changes the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "restores")]
    pub restore_point: Option<RestorePoint>,
    /// Whether the answer that it waits for can choose that data: at the question for the time, and after the restore has halted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "takes_time")]
    pub accepts_restore_point: bool,
    /// How many answers it has got, and an absent host may have got. A host of an earlier release drops it when it changes the run.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "answers")]
    pub answer_count: u32,
    /// After an operator has stopped it: the host on which the program of its step may still run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "ends_on")]
    pub step_may_run_on: Option<String>,
    /// The deadline for the workloads, if a UPS has run out. A host of `shutdown_incarnations` then stays on if its own UPS has not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "within_ms")]
    pub ups_stop_timeout_ms: Option<u64>,
    /// Whether that UPS has mains again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "has_mains")]
    pub ups_has_mains: bool,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl PlanRun {
    /// Whether it has come to an end.
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.state, PlanRunState::Done | PlanRunState::Undone | PlanRunState::StoppedBy(_))
    }

    /// Whether it waits for an operator.
    #[must_use]
    pub fn awaits_operator(&self) -> bool {
        matches!(self.state, PlanRunState::AwaitsAnswer(_) | PlanRunState::Halted(_))
    }

    /// The name of its wait, if it waits.
    #[must_use]
    pub fn question(&self) -> Option<QuestionId> {
        self.awaits_operator().then(|| QuestionId {
            run: self.number,
            step: self.step_index + 1,
            earlier_answer_count: self.answer_count,
        })
    }

    /// Whether it waits at the question for the time, which a yes does not answer.
    #[must_use]
    pub fn asks_restore_time(&self) -> bool {
        self.accepts_restore_point && matches!(self.state, PlanRunState::AwaitsAnswer(_))
    }

    /// The hosts that it has drained, and not undrained.
    #[must_use]
    pub fn drained_hosts(&self) -> Vec<String> {
        let mut hosts = Vec::new();
        for step in &self.steps {
            let is_begun = [StepState::Begun, StepState::Failed, StepState::Done].contains(&step.state);
            hosts.extend(step.host_for_action("drain").filter(|_| is_begun).map(str::to_owned));
            hosts.retain(|host| {
                step.state != StepState::Done || step.host_for_action("undrain") != Some(host)
            });
        }
        hosts
    }

    /// The state in one word.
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

    /// `step 3 of 10 (stop shop)`.
    #[must_use]
    pub fn describe_step(&self) -> String {
        let words = self.steps.get(self.step_index).map_or("", |step| &step.description);
        format!("step {} of {} ({words})", self.step_index + 1, self.steps.len())
    }

    /// The state in a sentence, with the commands that help.
    #[must_use]
    pub fn summary(&self) -> String {
        let plan = &self.plan;
        let named = self.question().map(|question| format!(" --question {question}")).unwrap_or_default();
        let help = match &self.state {
            PlanRunState::AwaitsAnswer(_) if self.accepts_restore_point => {
                format!(
                    " Run `palisade plan answer {plan}{named} --at TIME` (or `--snapshot ID`, or `--at newest`), or answer no"
                )
            }
            PlanRunState::Halted(_) if self.accepts_restore_point => {
                format!(
                    ". Run `palisade plan answer {plan}{named} again`, add `--at TIME` for another time, or answer no"
                )
            }
            PlanRunState::AwaitsAnswer(_) => {
                format!(" Run `palisade plan answer {plan}{named} yes`, or answer no or undo")
            }
            PlanRunState::Halted(_) => {
                format!(". Run `palisade plan answer {plan}{named} again`, or answer skip or undo")
            }
            PlanRunState::Running
            | PlanRunState::Done
            | PlanRunState::Undone
            | PlanRunState::StoppedBy(_) => String::new(),
        };
        self.describe_state() + &help
    }

    /// The state in a sentence, for a page that has buttons for the answers.
    #[must_use]
    pub fn describe_state(&self) -> String {
        let (plan, step) = (&self.plan, self.describe_step());
        match &self.state {
            PlanRunState::Running if self.is_undoing => format!("plan {plan} undoes {step} on {}", self.host),
            PlanRunState::Running => format!("plan {plan} is at {step} on {}", self.host),
            PlanRunState::AwaitsAnswer(question) => format!("plan {plan} waits for an answer: {question}"),
            PlanRunState::Halted(why) => format!("plan {plan} waits at {step}: {why}"),
            PlanRunState::Done => format!("plan {plan} is done"),
            PlanRunState::Undone => format!("plan {plan} is undone"),
            PlanRunState::StoppedBy(by) => match &self.step_may_run_on {
                Some(host) => {
                    format!("{by} ends plan {plan}, but the program of {step} may still run on {host}")
                }
                None => format!("plan {plan} was ended at {step} by {by}"),
            },
        }
    }
}
