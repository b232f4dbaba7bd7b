//! The records of what happened. The log, the journal, `palisade why`, telemetry, metrics and replay all use the same records.
//!
//! Each kind of record is a struct, which stands with its sentence and its subjects in the file of its topic. A new kind needs that
//! struct with its [`Record`], and its name as the last entry of `records!`.

mod alarm;
mod fences;
mod health;
mod members;
mod operators;
mod quorum;
mod reason;
mod replication;
mod workloads;

use core::any::Any;
use core::fmt;
use core::ops::Deref;

use palisade_proto::{Incarnation, WorkloadId};
use serde::{Deserialize, Serialize};

pub use alarm::{AlarmCode, AlarmSubject};
pub use fences::{Dead, FenceDecided, FenceFailed, Isolated, OrderAnswered, OrderIntended, Withheld};
pub use health::{Alarm, AlarmCleared, Probe};
pub use members::{Admitted, Away, Electorate, Founded, Left, Lock, Reboots, Started};
pub use operators::{AdminChange, Configuration, Desired, Job, MaintenanceEntry, Operator, UnmanagedEntry};
pub use palisade_config::OrderKind;
pub use quorum::{LostHost, Quorum, SelfFenced, View, Witness};
pub use reason::{
    DeviceAnswerCode, FenceFailure, FenceReason, ProofBasis, RefusalCode, WithheldReason, WithheldStep,
};
pub use replication::{DataLoss, ReplicaChange, Replicas};
pub use workloads::{
    ClaimDropped, Claimed, Placed, StartIntended, Workload, WorkloadChangeReason, WorkloadState,
};

/// The description of a kind of record.
pub trait Record: Any + fmt::Debug {
    /// One sentence for the log, for readers of the journal, and for the `text` of telemetry.
    fn sentence(&self) -> String;

    /// The sentence for a reader on another host. A sentence whose subject is the host that wrote the record begins with `writer`.
    fn sentence_with_writer(&self, _writer: &str) -> String {
        self.sentence()
    }

    /// The hosts that something happens to, the most affected host first. Empty if it happens to the host that writes the record.
    fn hosts(&self) -> Vec<&str> {
        Vec::new()
    }

    /// The workload that the record is about.
    fn workload(&self) -> Option<&NamedWorkload> {
        None
    }

    /// Removes the sentences and the codes, which each release may word differently, and keeps what was decided.
    fn strip_wording(&mut self) {}
}

/// What a record calls the host that writes it.
const THIS_HOST: &str = "this host";

/// Declares [`Event`] and `with_record!`. A variant and its struct have the same name.
macro_rules! records {
    ($dollar:tt $($(#[$stored:meta])* $kind:ident,)+) => {
        /// A record of any kind. Its sentences are for people. Programs compare the codes beside them, which the records of the first
        /// release do not have.
        #[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(tag = "kind", rename_all = "snake_case")]
        pub enum Event {
            $(#[doc = concat!("See [`struct@", stringify!($kind), "`].")] $(#[$stored])* $kind($kind),)+
        }

        $(impl From<$kind> for Event {
            fn from(record: $kind) -> Self {
                Self::$kind(record)
            }
        })+

        /// Does the same with a record of any kind: `with_record!(event, record => record.sentence())`.
        #[macro_export]
        macro_rules! with_record {
            ($dollar of:expr, $dollar record:ident => $dollar then:expr) => {
                match $dollar of { $( $crate::record::Event::$kind($dollar record) => $dollar then, )+ }
            };
        }
    };
}

records! { $
    Started,
    Lock,
    Founded,
    Admitted,
    Electorate,
    View,
    #[serde(rename = "standing")]
    Quorum,
    Witness,
    FenceDecided,
    OrderIntended,
    OrderAnswered,
    Dead,
    Isolated,
    FenceFailed,
    Withheld,
    Placed,
    Claimed,
    ClaimDropped,
    StartIntended,
    Workload,
    SelfFenced,
    Reboots,
    Probe,
    Left,
    Away,
    Desired,
    #[serde(rename = "wished")]
    AdminChange,
    Alarm,
    AlarmCleared,
    Configuration,
    Operator,
    #[serde(rename = "copies")] Replicas,
    Job,
    DataLoss,
}

impl Deref for Event {
    type Target = dyn Record;

    fn deref(&self) -> &Self::Target {
        with_record!(self, record => record)
    }
}

impl Event {
    /// The record, if it is of this kind.
    #[must_use]
    pub fn as_kind<R: Record>(&self) -> Option<&R> {
        let record: &dyn Any = &**self;
        record.downcast_ref()
    }

    /// The record without its wording: a replay compares what an earlier release has decided, not its sentences.
    #[must_use]
    pub(crate) fn without_wording(&self) -> Self {
        let mut event = self.clone();
        with_record!(&mut event, record => record.strip_wording());
        event
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentence())
    }
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

/// A host in one of its lives, as a reader knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedIncarnation {
    /// The configured name.
    pub host: String,
    /// The life's name, 16 hexadecimal digits.
    pub life: String,
}

impl NamedIncarnation {
    /// `incarnation`, with the host's configured name.
    #[must_use]
    pub fn new(host: &str, incarnation: Incarnation) -> Self {
        Self { host: host.to_owned(), life: incarnation.id.to_string() }
    }
}

impl fmt::Display for NamedIncarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.host)
    }
}

/// A workload as a reader knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedWorkload {
    /// The permanent id.
    pub id: WorkloadId,
    /// The configured name.
    pub name: String,
}

impl fmt::Display for NamedWorkload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Names, separated by commas.
fn join_with_commas<T: fmt::Display>(items: &[T]) -> String {
    join_with_commas_or(items, "none")
}

fn join_with_commas_or<T: fmt::Display>(items: &[T], none: &str) -> String {
    if items.is_empty() {
        return none.to_owned();
    }
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
