//! Notes: small documents of `palisade-jobs` that every member keeps on its disk. The agents store them and pass them on, and know only
//! their heads. `drills`, `plans` and `notices` have their contents.

use palisade_config::OrderKind;
use palisade_core::record;
use serde::{Deserialize, Serialize};

use crate::RestorePoint;
pub use crate::status::NoteHead;

/// A GET lists the heads of all notes. With a slash and a name, a GET reads a [`Note`], and a POST of a [`NoteWrite`] stores one.
pub const NOTES_PATH: &str = "/v1/notes";
/// The most bytes of a [`NoteWrite`] (SAFE-12).
pub const NOTE_BYTES_MAX: usize = 120 << 10;
/// Where `palisade-jobs` takes a [`JobsRequest`] of the agent.
pub const JOBS_SOCKET: &str = "/run/palisade/jobs/socket";

/// A note.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note<T> {
    /// The part that the agent reads.
    pub head: NoteHead,
    /// The rest.
    pub content: T,
}

/// The request to store a note. An agent takes it only if it is newer than its own.
#[derive(Debug, Serialize, Deserialize)]
pub struct NoteWrite<T> {
    /// The note.
    pub note: Note<T>,
    /// The agent takes it only if its own has a lower version. So of two writers that have read the same version, one is refused.
    #[serde(default)]
    #[serde(rename = "is_exclusive")]
    pub requires_higher_version: bool,
    /// What the agent records in its journal if it takes the note.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "record")]
    pub journal_record: Option<record::Job>,
}

/// What an agent does with a version of a note.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoteWriteOutcome {
    /// It replaces the agent's version.
    Stored,
    /// The agent has the same version already.
    AlreadyStored,
    /// Another version stays.
    Outdated,
}

impl NoteWriteOutcome {
    /// The decision of an agent that has `old`. `is_exclusive` is that of the [`NoteWrite`].
    #[must_use]
    pub fn decide(new: &NoteHead, old: Option<&NoteHead>, is_exclusive: bool) -> Self {
        match old {
            Some(old) if old == new && !is_exclusive => Self::AlreadyStored,
            Some(old) if !new.is_newer_than(old) || (is_exclusive && old.version == new.version) => {
                Self::Outdated
            }
            Some(_) | None => Self::Stored,
        }
    }
}

/// A request of the agent to `palisade-jobs` on the same host: one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobsRequest {
    /// A note has changed. There is no answer.
    #[serde(rename = "news")]
    NoteChanged,
    /// An operator's order, which the agent has authorised. The answer is an [`OrderResponse`](crate::OrderResponse).
    Order(JobsOrder),
    /// An order with the data that a plan restores. It is a request of its own, because release 0.3 would ignore another field of an order,
    /// and restore the newest data.
    #[serde(rename = "order_at")]
    OrderWithRestorePoint(JobsOrder, RestorePoint),
    /// An operator's answer that names its question. An earlier release would ignore that field of an order too.
    Answer(JobsOrder, Option<RestorePoint>, crate::plans::QuestionId),
    /// An operator asks what the order would do. The answer is [`ProtectionLossesResponse`](crate::ProtectionLossesResponse).
    Preview(JobsOrder),
    /// What this host lacks for the plan of this name, or without a name for a drill. The answer is [`ProtectionLossesResponse`](crate::ProtectionLossesResponse).
    #[serde(rename = "lacks")]
    MissingRequirements(String),
    /// A step of `palisade push`. The answer is a [`PushAnswer`](crate::push::PushAnswer).
    Push(crate::push::PushRequest),
}

/// An order that `palisade-jobs` carries out.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JobsOrder {
    /// Which.
    #[serde(rename = "verb")]
    pub kind: OrderKind,
    /// Its host, workload or plan.
    #[serde(rename = "name")]
    pub subject: String,
    /// The operator's words.
    pub reason: String,
    /// The operator.
    #[serde(rename = "by")]
    pub ordered_by: String,
    /// For how long, if it lasts.
    #[serde(default)]
    #[serde(rename = "length_ms")]
    pub duration_ms: u64,
}
