//! Notes are small, versioned documents that every member stores on its disk. `palisade-jobs` uses them to
//! share state between hosts.
//!
//! The agents store and distribute notes, but only interpret their *head*, which holds metadata such as the
//! name and the version. The modules [`crate::drills`], [`crate::plans`] and [`crate::notices`] define the
//! content. This module also defines the agent's requests to `palisade-jobs`.

use palisade_config::OrderKind;
use palisade_core::record;
use serde::{Deserialize, Serialize};

pub use crate::status::NoteHead;
use crate::{RestorePoint, Status};

/// The API path that lists the heads of all notes. Followed by `/NAME`, a GET returns that [`Note`], and a
/// POST of a [`NoteWrite`] stores it.
pub const NOTES_PATH: &str = "/v1/notes";
/// The maximum size of a [`NoteWrite`]. Everything held in memory must be bounded (SAFE-12).
pub const NOTE_BYTES_MAX: usize = 120 << 10;
/// The socket on which `palisade-jobs` receives each [`JobsRequest`] from the agent.
pub const JOBS_SOCKET: &str = "/run/palisade/jobs/socket";

/// Whether some host is currently executing a plan or a drill.
pub(crate) fn is_plan_or_drill_running(status: &Status) -> bool {
    status
        .notes
        .iter()
        .any(|head| head.runs_on.is_some() && (head.plan_name().is_some() || head.drill_number().is_some()))
}

/// A document that is shared between the hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note<T> {
    /// The part that the agent interprets.
    pub head: NoteHead,
    /// The part that is opaque to the agent.
    pub content: T,
}

/// A request to store a note. The agent accepts the note only if it is newer than the stored one.
#[derive(Debug, Serialize, Deserialize)]
pub struct NoteWrite<T> {
    /// The note.
    pub note: Note<T>,
    /// Whether the version number must be strictly higher than the stored one. If two writers have read the
    /// same version, only one of them then succeeds.
    #[serde(default)]
    #[serde(rename = "is_exclusive")]
    pub requires_higher_version: bool,
    /// The record that the agent adds to its journal if it accepts the note.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "record")]
    pub journal_record: Option<record::Job>,
}

/// What an agent does with a note that it receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoteWriteOutcome {
    /// The note replaces the stored version.
    Stored,
    /// The agent has the same version already.
    AlreadyStored,
    /// The agent keeps its stored version, which takes precedence.
    Outdated,
}

impl NoteWriteOutcome {
    /// Decides whether the note `new` replaces `old`. See [`NoteWrite::requires_higher_version`] for the last
    /// argument.
    #[must_use]
    pub fn decide(new: &NoteHead, old: Option<&NoteHead>, requires_higher_version: bool) -> Self {
        match old {
            Some(old) if old == new && !requires_higher_version => Self::AlreadyStored,
            Some(old)
                if !new.is_newer_than(old) || (requires_higher_version && old.version == new.version) =>
            {
                Self::Outdated
            }
            Some(_) | None => Self::Stored,
        }
    }
}

/// A request from the agent to `palisade-jobs` on the same host, sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobsRequest {
    /// A note has changed. There is no answer.
    #[serde(rename = "news")]
    NoteChanged,
    /// An operator's order, which the agent has authorised. The answer is an
    /// [`OrderResponse`](crate::OrderResponse).
    Order(JobsOrder),
    /// An order with the backup or time that a plan should restore. This is a separate variant because
    /// release 0.3 would ignore an extra field in an order, and would restore the newest data.
    #[serde(rename = "order_at")]
    OrderWithRestorePoint(JobsOrder, RestorePoint),
    /// An operator's answer to a specific question of a plan. This is a separate variant because an earlier
    /// release would ignore an extra field for the question.
    Answer(JobsOrder, Option<RestorePoint>, crate::plans::QuestionId),
    /// An operator asks what the order would do. The answer is
    /// [`ProtectionLossesResponse`](crate::ProtectionLossesResponse).
    Preview(JobsOrder),
    /// Asks what this host lacks for the named plan, or for a drill if the name is empty. The answer is
    /// [`MissingRequirements`](crate::MissingRequirements).
    #[serde(rename = "lacks")]
    MissingRequirements(String),
    /// A step of `palisade push`. The answer is a [`PushAnswer`](crate::push::PushAnswer).
    Push(crate::push::PushRequest),
}

/// An order that `palisade-jobs` carries out.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JobsOrder {
    /// The kind of order.
    #[serde(rename = "verb")]
    pub kind: OrderKind,
    /// The name of the host, workload or plan.
    #[serde(rename = "name")]
    pub subject: String,
    /// The operator's reason.
    pub reason: String,
    /// The operator who gave the order.
    #[serde(rename = "by")]
    pub ordered_by: String,
    /// How long the order lasts, or zero if it has no duration.
    #[serde(default)]
    #[serde(rename = "length_ms")]
    pub duration_ms: u64,
}
