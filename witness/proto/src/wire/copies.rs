//! The bytes of a heartbeat's notices about copies of workloads' data.

use heapless::Vec;
use serde::{Deserialize, Serialize};

use super::{DecodeError, Field, WireName, names_from_wire, wire_name};
use crate::copies::{
    CopyMigration, CopyNotice, CopyState, MAX_COPIED, MAX_COPIES, MAX_LOSSES, MAX_NOTICES, NoticeAge,
    Successors, SyncSet,
};
use crate::{Duration, Heartbeat, WorkloadId, WorkloadSet};

/// What version 8 says beyond version 7. The lives are written in full: most of those that a disk remembers ended long ago, so the
/// heartbeat's table does not have them.
pub(super) type Copies = Vec<Notice, MAX_NOTICES>;

/// What version 9 says beyond version 8: the successors of each notice's sync set. It is written only if a sync set has any.
pub(super) type AllSuccessors = Vec<Successors, MAX_NOTICES>;

/// What version 10 says beyond version 9: the workloads of which the sender has copies, and the age of each notice. Its notices also have the
/// flags of a migration, and its successors may all be empty.
pub(super) type Ages<'a> = (&'a [u8], Vec<u8, MAX_COPIED>);

/// What version 14 adds to each notice: whether the copy is unread, and the standby's timeout in milliseconds.
pub(super) type Standbys = Vec<(bool, Option<u64>), MAX_NOTICES>;

const IN_FORCE: u8 = 1;
const INVITES: u8 = 2;
const OPEN: u8 = 4;

#[derive(Serialize, Deserialize)]
pub(super) struct Notice {
    workload: u8,
    state: u8,
    flags: u8,
    losses: Vec<u64, MAX_LOSSES>,
    term: u64,
    version: u64,
    by: Option<WireName>,
    complete: Vec<WireName, MAX_COPIES>,
    behind_ms: Option<u64>,
}

/// The first `count` notices.
pub(super) fn copies(heartbeat: &Heartbeat, count: usize) -> Copies {
    let notice = |notice: &CopyNotice| {
        let SyncSet { losses, term, version, by, complete, successors: _ } = &notice.sync_set;
        Notice {
            workload: notice.workload.0,
            state: match notice.state {
                CopyState::Absent => 0,
                CopyState::Partial => 1,
                CopyState::Usable => 2,
            },
            flags: if notice.in_force { IN_FORCE } else { 0 }
                | match notice.migration {
                    CopyMigration::None => 0,
                    CopyMigration::Invites => INVITES,
                    CopyMigration::Open => OPEN,
                },
            losses: losses.clone(),
            term: *term,
            version: *version,
            by: by.map(wire_name),
            complete: complete.iter().copied().map(wire_name).collect(),
            behind_ms: notice.behind.map(|behind| behind.0),
        }
    };
    heartbeat.copies.iter().take(count).map(notice).collect()
}

/// The successors of the first `count` notices.
pub(super) fn successors(heartbeat: &Heartbeat, count: usize) -> AllSuccessors {
    heartbeat.copies.iter().take(count).map(|notice| notice.sync_set.successors).collect()
}

pub(super) fn has_successors(all: &AllSuccessors) -> bool {
    all.iter().any(|successors| *successors != Successors::default())
}

/// The fields of version 14 for the first `count` notices. Empty if no notice needs them.
pub(super) fn standbys(heartbeat: &Heartbeat, count: usize) -> Standbys {
    let fields = |notice: &CopyNotice| (notice.is_unread, notice.standby_timeout.map(|timeout| timeout.0));
    let all: Standbys = heartbeat.copies.iter().take(count).map(fields).collect();
    if needs_version_14(&all) { all } else { Standbys::new() }
}

fn needs_version_14(standbys: &Standbys) -> bool {
    standbys.iter().any(|(is_unread, timeout)| *is_unread || timeout.is_some())
}

pub(super) fn has_migration(notices: &Copies) -> bool {
    notices.iter().any(|notice| notice.flags & (INVITES | OPEN) != 0)
}

/// One set of ages has one encoding.
pub(super) fn ages(all: &[NoticeAge]) -> (WorkloadSet, Vec<u8, MAX_COPIED>) {
    let copied: WorkloadSet = all.iter().map(|one| one.workload).collect();
    let age_of = |id| Some(all.iter().find(|one| one.workload == id)?.age);
    (copied, copied.iter().filter_map(age_of).collect())
}

pub(super) fn read_ages(
    copied: &WorkloadSet,
    ages: &[u8],
) -> Result<Vec<NoticeAge, MAX_COPIED>, DecodeError> {
    if copied.iter().count() != ages.len() {
        return Err(DecodeError::AgesCount);
    }
    Ok(copied.iter().zip(ages).map(|(workload, &age)| NoticeAge { workload, age }).collect())
}

/// `may_migrate`: the version has the flags of a migration.
pub(super) fn read_copies(
    notices: &Copies,
    successors: Option<&AllSuccessors>,
    standbys: Option<&Standbys>,
    may_migrate: bool,
) -> Result<Vec<CopyNotice, MAX_NOTICES>, DecodeError> {
    if standbys.is_some_and(|all| all.len() != notices.len() || !needs_version_14(all)) {
        return Err(DecodeError::StandbysCount);
    }
    if successors.is_some_and(|all| all.len() != notices.len()) {
        return Err(DecodeError::SuccessorsCount);
    }
    let mut copies: Vec<CopyNotice, MAX_NOTICES> = Vec::new();
    for (at, notice) in notices.iter().enumerate() {
        let workload = WorkloadId(notice.workload);
        let rises = copies.last().is_none_or(|last| last.workload < workload);
        if !rises || !notice.losses.is_sorted_by(|loss, next| loss < next) {
            return Err(DecodeError::CopiesNotRising);
        }
        let state = match notice.state {
            0 => CopyState::Absent,
            1 => CopyState::Partial,
            2 => CopyState::Usable,
            code => return Err(DecodeError::UnknownCode { field: Field::Copies, code }),
        };
        let migration = match notice.flags & !IN_FORCE {
            0 => CopyMigration::None,
            INVITES if may_migrate => CopyMigration::Invites,
            OPEN if may_migrate => CopyMigration::Open,
            _ => return Err(DecodeError::UnknownCode { field: Field::Copies, code: notice.flags }),
        };
        let by = names_from_wire(notice.by.as_slice())?.iter().next();
        let complete = names_from_wire(&notice.complete)?.iter().collect();
        let sync_set = SyncSet {
            losses: notice.losses.clone(),
            term: notice.term,
            version: notice.version,
            by,
            complete,
            successors: successors.and_then(|all| all.get(at)).copied().unwrap_or_default(),
        };
        let in_force = notice.flags & IN_FORCE != 0;
        let (is_unread, timeout_ms) = standbys.and_then(|all| all.get(at)).copied().unwrap_or_default();
        // No longer than what it is taken from.
        let _ = copies.push(CopyNotice {
            workload,
            sync_set,
            state,
            behind: notice.behind_ms.map(Duration),
            in_force,
            migration,
            is_unread,
            standby_timeout: timeout_ms.map(Duration),
        });
    }
    Ok(copies)
}
