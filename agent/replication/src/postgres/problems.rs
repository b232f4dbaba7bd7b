//! The problems of a replica that need an operator's attention.
//!
//! Each check sets and clears its own kind of problem. All current problems are reported to Palisade's agent
//! as a single alarm.

use std::collections::BTreeMap;

/// The kinds of problems, in the order in which they appear in the alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReplicaProblemKind {
    UnreadableReplicaFile,
    StartFailure,
    RebuildFailure,
    RolledBack,
    AheadOfPrimary,
    AwaitsRecovery,
    ArchiveGap,
    StandbyNameCollision,
    PromotedByHand,
    StrictWithoutStandby,
    LoginRefused,
    Settings,
    WeakSubscription,
    CollationMismatch,
    DiskSpace,
    Replay,
}

#[derive(Default)]
pub(super) struct ReplicaProblems(BTreeMap<ReplicaProblemKind, String>);

impl ReplicaProblems {
    pub(super) fn set(&mut self, kind: ReplicaProblemKind, message: Option<String>) {
        match message {
            Some(message) => self.0.insert(kind, message),
            None => self.0.remove(&kind),
        };
    }

    pub(super) fn describe(&self) -> Option<String> {
        if self.0.is_empty() {
            return None;
        }
        Some(self.0.values().map(String::as_str).collect::<Vec<_>>().join(". Also, "))
    }
}
