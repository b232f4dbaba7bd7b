//! Which backup is restored.

use std::time::SystemTime;

use super::Snapshot;
use crate::time;

/// The newest backup that is not newer than `at`. An incomplete backup, or one dated in the future, is the last choice.
pub(super) fn newest(snapshots: Vec<Snapshot>, at: Option<SystemTime>) -> Result<Snapshot, String> {
    let oldest = snapshots.first().map(|oldest| time::shown(oldest.time));
    // People type the whole seconds that `palisade backup list` shows.
    let in_time =
        snapshots.into_iter().filter(|one| at.is_none_or(|at| time::seconds(one.time) <= time::seconds(at)));
    in_time.max_by_key(|one| (one.complete, one.age().is_some(), one.time)).ok_or_else(|| match oldest {
        Some(oldest) => format!("the oldest backup is from {oldest}. Write this or a later time"),
        None => "the repository has no such backup yet".to_owned(),
    })
}
