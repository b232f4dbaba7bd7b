//! The steps of `palisade push` on their way through the agents (`push_by = "agents"`).
//!
//! A request between hosts is short and is answered within seconds. So a step sends its input in pieces, begins, and is asked for its end.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The path of [`crate::routes::push`].
pub const PUSH_PATH: &str = "/v1/push";
/// The most bytes of input in one request.
pub const INPUT_CHUNK_BYTES_MAX: usize = 48 << 10;
/// The longest request: a piece in base64, or the paths of all files (SAFE-12).
pub const REQUEST_BYTES_MAX: usize = 96 << 10;

/// One request about one step.
#[derive(Serialize, Deserialize)]
pub struct PushRequest {
    /// A random number, which is the same in all requests about the step.
    pub id: u64,
    /// What is to be done.
    pub task: PushTask,
}

/// The requests about a step, in their order.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PushTask {
    /// The bytes of its standard input from this place on, in base64.
    #[serde(rename = "input")]
    StdinChunk(u64, String),
    /// Run `palisade` with these arguments.
    Begin(Vec<String>),
    /// Report its end. That is reported only once.
    #[serde(rename = "end")]
    PollResult,
}

/// SAFE-6: the input has secrets.
impl fmt::Debug for PushRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "step {} of a push", self.id)
    }
}

/// The answer to a [`PushRequest`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PushAnswer {
    /// The request was taken, and the step has not ended.
    Pending,
    /// The step has succeeded, with this output.
    Succeeded(String),
    /// The request was rejected or the step has failed, for this reason.
    Failed(String),
}
