//! Encodes and decodes the sections of a heartbeat that report on the sender's replicas of workload data.
//!
//! A *notice* describes one replica, and contains the newest *sync set*, which is the list of replicas that
//! have every acknowledged write. See [`crate::replication`] for these types.
//!
//! Version 8 of the heartbeat format introduced the notices. Later versions could not change that layout, so
//! they add lists with one entry for each notice, which the decoder merges back into [`ReplicaNotice`]s.

use heapless::Vec;
use serde::{Deserialize, Serialize};

use super::{
    DecodeError, LIVE_MIGRATION_VERSION, MessageField, STANDBY_VERSION, SUCCESSORS_VERSION, WireIncarnation,
    incarnation_from_wire, incarnation_to_wire, incarnations_from_wire,
};
use crate::replication::{
    MAX_GENERATIONS, MAX_NOTICES, MAX_REPLICAS, MAX_REPLICATED_WORKLOADS, NoticeAge, ReplicaMigration,
    ReplicaNotice, ReplicaState, SuccessorSet, SyncSet,
};
use crate::{Duration, WorkloadId, WorkloadSet};

/// The section that version 8 adds.
pub(super) type WireNotices = Vec<WireNotice, MAX_NOTICES>;

/// The section that version 9 adds: for each notice, the hosts that may take over even though their replicas
/// lack recent writes.
pub(super) type WireSuccessors = Vec<SuccessorSet, MAX_NOTICES>;

/// The section that version 10 adds: a bitmap of the workloads that have a replica on the sender, and for
/// each of them the number of heartbeats for which its notice has been unchanged. Version 10 also allows the
/// migration flags in a notice.
pub(super) type WireNoticeAges<'a> = (&'a [u8], AgeList);
pub(super) type AgeList = Vec<u8, MAX_REPLICATED_WORKLOADS>;

/// The section that version 14 adds: one pair for each notice. The first value is true if the sender has not
/// read the replica's state from its disk yet. The second is the time without a quorum, in milliseconds,
/// after which the sender stops counting its replica as up to date.
pub(super) type WireStandbys = Vec<(bool, Option<u64>), MAX_NOTICES>;

// The bits of `WireNotice::flags`.

/// The sender runs the workload with this sync set, has stored it on disk, and all other hosts with a replica
/// have confirmed it.
const FLAG_SYNC_SET_IN_EFFECT: u8 = 1;
/// The sender is the source of a live migration of a VM, and asks the target to open its replica for writing.
const FLAG_MIGRATION_SOURCE: u8 = 2;
/// The sender is the target of a live migration of a VM, and has opened its replica for writing.
const FLAG_MIGRATION_TARGET: u8 = 4;

/// The wire form of a [`ReplicaNotice`]. Elsewhere in a heartbeat, an incarnation (one membership of a host)
/// is sent as an index into a table. A notice contains the full ids instead, because most incarnations in a
/// sync set ended long ago and are not in that table.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Notice")]
pub(super) struct WireNotice {
    workload: u8,
    state: u8,
    flags: u8,
    #[serde(rename = "losses")]
    generations: Vec<u64, MAX_GENERATIONS>,
    term: u64,
    version: u64,
    #[serde(rename = "by")]
    written_by: Option<WireIncarnation>,
    #[serde(rename = "complete")]
    complete_replicas: Vec<WireIncarnation, MAX_REPLICAS>,
    #[serde(rename = "behind_ms")]
    max_lag_ms: Option<u64>,
}

pub(super) fn encode_notices(notices: &[ReplicaNotice]) -> WireNotices {
    notices.iter().map(encode_notice).collect()
}

fn encode_notice(notice: &ReplicaNotice) -> WireNotice {
    let SyncSet { generations, term, version, written_by, complete_replicas, successors: _ } =
        &notice.sync_set;
    let in_effect_flag = if notice.is_in_force { FLAG_SYNC_SET_IN_EFFECT } else { 0 };
    let migration_flag = match notice.migration {
        ReplicaMigration::None => 0,
        ReplicaMigration::InvitesTarget => FLAG_MIGRATION_SOURCE,
        ReplicaMigration::OpenOnTarget => FLAG_MIGRATION_TARGET,
    };
    WireNotice {
        workload: notice.workload.0,
        state: match notice.state {
            ReplicaState::Absent => 0,
            ReplicaState::Partial => 1,
            ReplicaState::Usable => 2,
        },
        flags: in_effect_flag | migration_flag,
        generations: generations.clone(),
        term: *term,
        version: *version,
        written_by: written_by.map(incarnation_to_wire),
        complete_replicas: complete_replicas.iter().copied().map(incarnation_to_wire).collect(),
        max_lag_ms: notice.max_lag.map(|lag| lag.0),
    }
}

pub(super) fn encode_successors(notices: &[ReplicaNotice]) -> WireSuccessors {
    notices.iter().map(|notice| notice.sync_set.successors).collect()
}

pub(super) fn has_successors(successor_sets: &WireSuccessors) -> bool {
    successor_sets.iter().any(|successors| *successors != SuccessorSet::default())
}

pub(super) fn encode_standbys(notices: &[ReplicaNotice]) -> WireStandbys {
    notices
        .iter()
        .map(|notice| (notice.is_disk_unread, notice.standby_timeout.map(|timeout| timeout.0)))
        .collect()
}

/// Whether any entry differs from the default, so that the heartbeat needs version 14.
pub(super) fn has_standby_info(standbys: &WireStandbys) -> bool {
    standbys.iter().any(|(is_disk_unread, timeout)| *is_disk_unread || timeout.is_some())
}

/// Whether any notice has a migration flag, so that the heartbeat needs at least version 10.
pub(super) fn has_migration(notices: &WireNotices) -> bool {
    notices.iter().any(|notice| notice.flags & (FLAG_MIGRATION_SOURCE | FLAG_MIGRATION_TARGET) != 0)
}

/// Returns the workloads in `ages`, and their ages in ascending order of workload. The first entry for a
/// workload wins.
pub(super) fn encode_ages(ages: &[NoticeAge]) -> (WorkloadSet, AgeList) {
    if ages.is_empty() {
        return (WorkloadSet::EMPTY, AgeList::new());
    }
    let workloads: WorkloadSet = ages.iter().map(|age| age.workload).collect();
    let age_of = |workload| Some(ages.iter().find(|age| age.workload == workload)?.unchanged_heartbeats);
    (workloads, workloads.iter().filter_map(age_of).collect())
}

pub(super) fn decode_ages(
    workloads: &WorkloadSet,
    ages: &[u8],
) -> Result<Vec<NoticeAge, MAX_REPLICATED_WORKLOADS>, DecodeError> {
    if workloads.iter().count() != ages.len() {
        return Err(DecodeError::NoticeAgeCountMismatch);
    }
    Ok(workloads
        .iter()
        .zip(ages)
        .map(|(workload, &age)| NoticeAge { workload, unchanged_heartbeats: age })
        .collect())
}

/// Merges the sections of a heartbeat of the given `version` into notices. The sections that this version
/// lacks must be empty.
pub(super) fn decode_notices(
    version: u8,
    notices: &WireNotices,
    successors: &WireSuccessors,
    standbys: &WireStandbys,
) -> Result<Vec<ReplicaNotice, MAX_NOTICES>, DecodeError> {
    if version >= STANDBY_VERSION && (standbys.len() != notices.len() || !has_standby_info(standbys)) {
        return Err(DecodeError::StandbyCountMismatch);
    }
    if version >= SUCCESSORS_VERSION && successors.len() != notices.len() {
        return Err(DecodeError::SuccessorCountMismatch);
    }
    let mut decoded: Vec<ReplicaNotice, MAX_NOTICES> = Vec::new();
    for (index, notice) in notices.iter().enumerate() {
        let workload = WorkloadId(notice.workload);
        let follows_previous = decoded.last().is_none_or(|previous| previous.workload < workload);
        if !follows_previous || !notice.generations.is_sorted_by(|a, b| a < b) {
            return Err(DecodeError::ReplicaNoticesNotSorted);
        }
        let state = decode_state(notice.state)?;
        let migration = decode_migration(version, notice.flags)?;
        let sync_set = decode_sync_set(notice, successors.get(index).copied().unwrap_or_default())?;
        let (is_disk_unread, standby_timeout_ms) = standbys.get(index).copied().unwrap_or_default();
        // This cannot fail, because both lists have the same capacity.
        let _ = decoded.push(ReplicaNotice {
            workload,
            sync_set,
            state,
            max_lag: notice.max_lag_ms.map(Duration),
            is_in_force: notice.flags & FLAG_SYNC_SET_IN_EFFECT != 0,
            migration,
            is_disk_unread,
            standby_timeout: standby_timeout_ms.map(Duration),
        });
    }
    Ok(decoded)
}

fn decode_state(code: u8) -> Result<ReplicaState, DecodeError> {
    match code {
        0 => Ok(ReplicaState::Absent),
        1 => Ok(ReplicaState::Partial),
        2 => Ok(ReplicaState::Usable),
        code => Err(DecodeError::UnknownCode { field: MessageField::ReplicaNotices, code }),
    }
}

fn decode_migration(version: u8, flags: u8) -> Result<ReplicaMigration, DecodeError> {
    let has_migration_flags = version >= LIVE_MIGRATION_VERSION;
    match flags & !FLAG_SYNC_SET_IN_EFFECT {
        0 => Ok(ReplicaMigration::None),
        FLAG_MIGRATION_SOURCE if has_migration_flags => Ok(ReplicaMigration::InvitesTarget),
        FLAG_MIGRATION_TARGET if has_migration_flags => Ok(ReplicaMigration::OpenOnTarget),
        _ => Err(DecodeError::UnknownCode { field: MessageField::ReplicaNotices, code: flags }),
    }
}

fn decode_sync_set(notice: &WireNotice, successors: SuccessorSet) -> Result<SyncSet, DecodeError> {
    Ok(SyncSet {
        generations: notice.generations.clone(),
        term: notice.term,
        version: notice.version,
        written_by: notice.written_by.map(incarnation_from_wire).transpose()?,
        complete_replicas: incarnations_from_wire(&notice.complete_replicas)?.iter().collect(),
        successors,
    })
}
