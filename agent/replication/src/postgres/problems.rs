//! What needs a person. Each part of the keeper sets and clears its own kind, and the agent gets all of them as one alarm.

use std::collections::BTreeMap;

/// The kinds, in the order in which people read them.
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
    pub(super) fn set(&mut self, kind: ReplicaProblemKind, what: Option<String>) {
        match what {
            Some(what) => self.0.insert(kind, what),
            None => self.0.remove(&kind),
        };
    }

    pub(super) fn describe(&self) -> Option<String> {
        (!self.0.is_empty()).then(|| self.0.values().map(String::as_str).collect::<Vec<_>>().join(". Also, "))
    }
}
