//! The bytes of a heartbeat's notices about copies of workloads' data.

use heapless::Vec;
use serde::{Deserialize, Serialize};

use super::{DecodeError, MessageField, WireIncarnation, incarnation_to_wire, incarnations_from_wire};
use crate::replication::{
    MAX_GENERATIONS, MAX_NOTICES, MAX_REPLICAS, MAX_REPLICATED_WORKLOADS, NoticeAge, ReplicaMigration,
    ReplicaNotice, ReplicaState, SuccessorSet, SyncSet,
};
use crate::{Duration, Heartbeat, WorkloadId, WorkloadSet};

/// What version 8 says beyond version 7. The lives are written in full: most of those that a disk remembers ended long ago, so the
/// heartbeat's table does not have them.
pub(super) type WireNotices = Vec<Notice, MAX_NOTICES>;

/// What version 9 says beyond version 8: the successors of each notice's sync set. It is written only if a sync set has any.
pub(super) type AllSuccessors = Vec<SuccessorSet, MAX_NOTICES>;

/// What version 10 says beyond version 9: the workloads of which the sender has copies, and the age of each notice. Its notices also have the
/// flags of a migration, and its successors may all be empty.
pub(super) type WireNoticeAges<'a> = (&'a [u8], Vec<u8, MAX_REPLICATED_WORKLOADS>);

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
    losses: Vec<u64, MAX_GENERATIONS>,
    term: u64,
    version: u64,
    by: Option<WireIncarnation>,
    complete: Vec<WireIncarnation, MAX_REPLICAS>,
    behind_ms: Option<u64>,
}

/// The first `count` notices.
pub(super) fn encode_notices(heartbeat: &Heartbeat, count: usize) -> WireNotices {
    let notice = |notice: &ReplicaNotice| {
        let SyncSet {
            generations: losses,
            term,
            version,
            written_by: by,
            complete_replicas: complete,
            successors: _,
        } = &notice.sync_set;
        Notice {
            workload: notice.workload.0,
            state: match notice.state {
                ReplicaState::Absent => 0,
                ReplicaState::Partial => 1,
                ReplicaState::Usable => 2,
            },
            flags: if notice.is_in_force { IN_FORCE } else { 0 }
                | match notice.migration {
                    ReplicaMigration::None => 0,
                    ReplicaMigration::InvitesTarget => INVITES,
                    ReplicaMigration::OpenOnTarget => OPEN,
                },
            losses: losses.clone(),
            term: *term,
            version: *version,
            by: by.map(incarnation_to_wire),
            complete: complete.iter().copied().map(incarnation_to_wire).collect(),
            behind_ms: notice.max_lag.map(|behind| behind.0),
        }
    };
    heartbeat.replica_notices.iter().take(count).map(notice).collect()
}

/// The successors of the first `count` notices.
pub(super) fn encode_successors(heartbeat: &Heartbeat, count: usize) -> AllSuccessors {
    heartbeat.replica_notices.iter().take(count).map(|notice| notice.sync_set.successors).collect()
}

pub(super) fn has_successors(all: &AllSuccessors) -> bool {
    all.iter().any(|successors| *successors != SuccessorSet::default())
}

/// The fields of version 14 for the first `count` notices. Empty if no notice needs them.
pub(super) fn encode_standbys(heartbeat: &Heartbeat, count: usize) -> Standbys {
    let fields =
        |notice: &ReplicaNotice| (notice.is_disk_unread, notice.standby_timeout.map(|timeout| timeout.0));
    let all: Standbys = heartbeat.replica_notices.iter().take(count).map(fields).collect();
    if needs_version_14(&all) { all } else { Standbys::new() }
}

fn needs_version_14(standbys: &Standbys) -> bool {
    standbys.iter().any(|(is_unread, timeout)| *is_unread || timeout.is_some())
}

pub(super) fn has_migration(notices: &WireNotices) -> bool {
    notices.iter().any(|notice| notice.flags & (INVITES | OPEN) != 0)
}

/// One set of ages has one encoding.
pub(super) fn encode_ages(all: &[NoticeAge]) -> (WorkloadSet, Vec<u8, MAX_REPLICATED_WORKLOADS>) {
    let copied: WorkloadSet = all.iter().map(|one| one.workload).collect();
    let age_of = |id| Some(all.iter().find(|one| one.workload == id)?.unchanged_heartbeats);
    (copied, copied.iter().filter_map(age_of).collect())
}

pub(super) fn decode_ages(
    copied: &WorkloadSet,
    ages: &[u8],
) -> Result<Vec<NoticeAge, MAX_REPLICATED_WORKLOADS>, DecodeError> {
    if copied.iter().count() != ages.len() {
        return Err(DecodeError::NoticeAgeCountMismatch);
    }
    Ok(copied
        .iter()
        .zip(ages)
        .map(|(workload, &age)| NoticeAge { workload, unchanged_heartbeats: age })
        .collect())
}

/// `may_migrate`: the version has the flags of a migration.
pub(super) fn decode_notices(
    notices: &WireNotices,
    successors: Option<&AllSuccessors>,
    standbys: Option<&Standbys>,
    may_migrate: bool,
) -> Result<Vec<ReplicaNotice, MAX_NOTICES>, DecodeError> {
    if standbys.is_some_and(|all| all.len() != notices.len() || !needs_version_14(all)) {
        return Err(DecodeError::StandbyCountMismatch);
    }
    if successors.is_some_and(|all| all.len() != notices.len()) {
        return Err(DecodeError::SuccessorCountMismatch);
    }
    let mut copies: Vec<ReplicaNotice, MAX_NOTICES> = Vec::new();
    for (at, notice) in notices.iter().enumerate() {
        let workload = WorkloadId(notice.workload);
        let rises = copies.last().is_none_or(|last| last.workload < workload);
        if !rises || !notice.losses.is_sorted_by(|loss, next| loss < next) {
            return Err(DecodeError::ReplicaNoticesNotSorted);
        }
        let state = match notice.state {
            0 => ReplicaState::Absent,
            1 => ReplicaState::Partial,
            2 => ReplicaState::Usable,
            code => return Err(DecodeError::UnknownCode { field: MessageField::ReplicaNotices, code }),
        };
        let migration = match notice.flags & !IN_FORCE {
            0 => ReplicaMigration::None,
            INVITES if may_migrate => ReplicaMigration::InvitesTarget,
            OPEN if may_migrate => ReplicaMigration::OpenOnTarget,
            _ => {
                return Err(DecodeError::UnknownCode {
                    field: MessageField::ReplicaNotices,
                    code: notice.flags,
                });
            }
        };
        let by = incarnations_from_wire(notice.by.as_slice())?.iter().next();
        let complete = incarnations_from_wire(&notice.complete)?.iter().collect();
        let sync_set = SyncSet {
            generations: notice.losses.clone(),
            term: notice.term,
            version: notice.version,
            written_by: by,
            complete_replicas: complete,
            successors: successors.and_then(|all| all.get(at)).copied().unwrap_or_default(),
        };
        let in_force = notice.flags & IN_FORCE != 0;
        let (is_unread, timeout_ms) = standbys.and_then(|all| all.get(at)).copied().unwrap_or_default();
        // No longer than what it is taken from.
        let _ = copies.push(ReplicaNotice {
            workload,
            sync_set,
            state,
            max_lag: notice.behind_ms.map(Duration),
            is_in_force: in_force,
            migration,
            is_disk_unread: is_unread,
            standby_timeout: timeout_ms.map(Duration),
        });
    }
    Ok(copies)
}
