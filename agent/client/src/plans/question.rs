//! Identifies one occasion on which a running plan waits for an operator.
//!
//! An answer can include this id. A delayed or repeated answer then cannot be applied to a later question by
//! mistake.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Identifies a plan's question or halted step. The text form is `RUN.STEP.ANSWERS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct QuestionId {
    pub(super) run: u32,
    /// The number of the step, starting at 1.
    pub(super) step: usize,
    /// The number of answers that the run has already received. This is needed because the same step can halt
    /// many times.
    #[serde(rename = "answers")]
    pub(super) earlier_answer_count: u32,
}

impl fmt::Display for QuestionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.run, self.step, self.earlier_answer_count)
    }
}

impl FromStr for QuestionId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (run, rest) = text.trim().split_once('.')?;
            let (step, answers) = rest.split_once('.')?;
            Some(Self {
                run: run.parse().ok()?,
                step: step.parse().ok()?,
                earlier_answer_count: answers.parse().ok()?,
            })
        };
        parse().ok_or_else(|| {
            "the question is not valid. It has three numbers, such as 4.2.0, which `palisade plan show` prints"
                .to_owned()
        })
    }
}

impl TryFrom<String> for QuestionId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<QuestionId> for String {
    fn from(question: QuestionId) -> Self {
        question.to_string()
    }
}
