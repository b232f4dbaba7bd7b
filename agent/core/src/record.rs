//! The events that the agent records.
//!
//! A single [`Event`] type is used for the log, the journal (the audit log), `palisade why`, telemetry,
//! metrics and replay. Each kind of event is a struct that implements [`Record`], and is defined in the
//! submodule for its topic. To add a kind, define such a struct and append its name to the `records!` call
//! below.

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

/// The behaviour that all kinds of record share.
pub trait Record: Any + fmt::Debug {
    /// Describes the record in one sentence, for the log, the journal and telemetry.
    fn sentence(&self) -> String;

    /// Describes the record for a reader on another host. `writer` is the name of the host that wrote the
    /// record, and is used instead of "this host" as the subject of the sentence.
    fn sentence_with_writer(&self, _writer: &str) -> String {
        self.sentence()
    }

    /// Returns the affected hosts, most affected first. Empty if the record only concerns the host that wrote
    /// it.
    fn hosts(&self) -> Vec<&str> {
        Vec::new()
    }

    /// Returns the workload that the record is about.
    fn workload(&self) -> Option<&NamedWorkload> {
        None
    }

    /// Clears the messages and codes that may differ between releases, and keeps only what was decided.
    fn strip_wording(&mut self) {}
}

/// The name by which a record refers to the host that writes it.
const THIS_HOST: &str = "this host";

/// Declares the enum [`Event`], with one variant for each listed struct, and the macro `with_record!`.
///
/// The first argument must be a literal `$`, which is needed to declare the parameters of the nested macro.
macro_rules! records {
    ($dollar:tt $($(#[$attribute:meta])* $kind:ident,)+) => {
        /// A record of any kind.
        ///
        /// The messages in a record are meant for people, and may change. Programs should use the
        /// accompanying codes, which are missing only in records from the first release.
        #[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(tag = "kind", rename_all = "snake_case")]
        pub enum Event {
            $(#[doc = concat!("See [`struct@", stringify!($kind), "`].")] $(#[$attribute])* $kind($kind),)+
        }

        $(impl From<$kind> for Event {
            fn from(record: $kind) -> Self {
                Self::$kind(record)
            }
        })+

        /// Evaluates an expression for the struct inside an [`Event`], whatever its type. For example:
        /// `with_record!(event, record => record.sentence())`.
        #[macro_export]
        macro_rules! with_record {
            ($dollar event:expr, $dollar record:ident => $dollar body:expr) => {
                match $dollar event { $( $crate::record::Event::$kind($dollar record) => $dollar body, )+ }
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
    /// Returns the inner record if it has the type `R`.
    #[must_use]
    pub fn as_kind<R: Record>(&self) -> Option<&R> {
        let record: &dyn Any = &**self;
        record.downcast_ref()
    }

    /// Returns a copy without messages, so that a replay can compare decisions across releases.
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

/// An incarnation in human-readable form. An incarnation is one membership of a host, which lasts until the
/// host reboots or leaves the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedIncarnation {
    /// The host's name in the configuration.
    pub host: String,
    /// The incarnation's id, as 16 hexadecimal digits.
    pub life: String,
}

impl NamedIncarnation {
    /// Combines `incarnation` with the configured name of its host.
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

/// A workload's id together with its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedWorkload {
    /// The id, which stays the same if the workload is renamed.
    pub id: WorkloadId,
    /// The name in the configuration.
    pub name: String,
}

impl fmt::Display for NamedWorkload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Joins `items` with commas, or returns "none" if there are no items.
fn join_with_commas<T: fmt::Display>(items: &[T]) -> String {
    join_with_commas_or(items, "none")
}

fn join_with_commas_or<T: fmt::Display>(items: &[T], if_empty: &str) -> String {
    if items.is_empty() {
        return if_empty.to_owned();
    }
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
