//! The messages with which `palisade push` runs its steps on other hosts through their agents
//! (`push_by = "agents"`).
//!
//! Requests between hosts must be small, and must be answered within seconds. The sender therefore uploads a
//! step's input in chunks, then starts the step, and then polls for the result.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The path of [`crate::routes::push`].
pub const PUSH_PATH: &str = "/v1/push";
/// The maximum amount of input in one request.
pub const INPUT_CHUNK_BYTES_MAX: usize = 48 << 10;
/// The maximum size of a request, which must be large enough for one chunk in base64, or for the paths of all
/// pushed files. Everything held in memory must be bounded (SAFE-12).
pub const REQUEST_BYTES_MAX: usize = 96 << 10;

/// One request about one step.
#[derive(Serialize, Deserialize)]
pub struct PushRequest {
    /// A random number, which is the same in all requests about the step.
    pub id: u64,
    /// The requested task.
    pub task: PushTask,
}

/// The requests that make up a step, in the order in which they are sent.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PushTask {
    /// A chunk of the step's standard input: its offset, and its content in base64.
    #[serde(rename = "input")]
    StdinChunk(u64, String),
    /// Run `palisade` with these arguments.
    Begin(Vec<String>),
    /// Return the result if the step has ended. The result is returned only once.
    #[serde(rename = "end")]
    PollResult,
}

/// Omits the task, because the input contains secrets, which must not appear in logs (SAFE-6).
impl fmt::Debug for PushRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "step {} of a push", self.id)
    }
}

/// The answer to a [`PushRequest`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PushAnswer {
    /// The request was accepted, and the step has not ended yet.
    Pending,
    /// The step has succeeded, with this output.
    Succeeded(String),
    /// The request was rejected or the step has failed, for this reason.
    Failed(String),
}
