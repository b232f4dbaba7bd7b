//! What needs a person. Each part of the keeper sets and clears its own kind, and the agent gets all of them as one alarm.

use std::collections::BTreeMap;

/// The kinds, in the order in which people read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Problem {
    Format,
    Start,
    NewCopy,
    RolledBack,
    Ahead,
    Recovery,
    Archive,
    Namesake,
    PromotedByHand,
    Strict,
    Login,
    Settings,
    Subscription,
    Collation,
    Room,
    Replay,
}

#[derive(Default)]
pub(super) struct Problems(BTreeMap<Problem, String>);

impl Problems {
    pub(super) fn set(&mut self, kind: Problem, what: Option<String>) {
        match what {
            Some(what) => self.0.insert(kind, what),
            None => self.0.remove(&kind),
        };
    }

    pub(super) fn in_words(&self) -> Option<String> {
        (!self.0.is_empty()).then(|| self.0.values().map(String::as_str).collect::<Vec<_>>().join(". Also, "))
    }
}
