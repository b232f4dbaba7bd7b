//! The bytes of a heartbeat's notices about copies of workloads' data.

use heapless::Vec;
use serde::{Deserialize, Serialize};

use super::{DecodeError, Field, WireName, names_from_wire, wire_name};
use crate::copies::{CopyNotice, CopyState, MAX_COPIED, MAX_COPIES, MAX_LOSSES, Successors, SyncSet};
use crate::{Duration, Heartbeat, WorkloadId};

/// What version 8 says beyond version 7. The lives are written in full: most of those that a disk remembers ended long ago, so the
/// heartbeat's table does not have them.
pub(super) type Copies = Vec<Notice, MAX_COPIED>;

/// What version 9 says beyond version 8: the successors of each notice's register. It is written only if a register has any.
pub(super) type AllSuccessors = Vec<Successors, MAX_COPIED>;

const IN_FORCE: u8 = 1;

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
        let SyncSet { losses, term, version, by, complete, successors: _ } = &notice.register;
        Notice {
            workload: notice.workload.0,
            state: match notice.state {
                CopyState::Absent => 0,
                CopyState::Partial => 1,
                CopyState::Usable => 2,
            },
            flags: if notice.in_force { IN_FORCE } else { 0 },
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

/// The successors of the first `count` notices, if there are any.
pub(super) fn successors(heartbeat: &Heartbeat, count: usize) -> Option<AllSuccessors> {
    let all = heartbeat.copies.iter().take(count).map(|notice| notice.register.successors);
    Some(all.collect()).filter(has_successors)
}

fn has_successors(all: &AllSuccessors) -> bool {
    all.iter().any(|successors| *successors != Successors::default())
}

pub(super) fn read_copies(
    notices: &Copies,
    successors: Option<&AllSuccessors>,
) -> Result<Vec<CopyNotice, MAX_COPIED>, DecodeError> {
    // One message has one encoding.
    if successors.is_some_and(|all| all.len() != notices.len() || !has_successors(all)) {
        return Err(DecodeError::SuccessorsCount);
    }
    let mut copies: Vec<CopyNotice, MAX_COPIED> = Vec::new();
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
        if notice.flags & !IN_FORCE != 0 {
            return Err(DecodeError::UnknownCode { field: Field::Copies, code: notice.flags });
        }
        let by = names_from_wire(notice.by.as_slice())?.iter().next();
        let complete = names_from_wire(&notice.complete)?.iter().collect();
        let register = SyncSet {
            losses: notice.losses.clone(),
            term: notice.term,
            version: notice.version,
            by,
            complete,
            successors: successors.and_then(|all| all.get(at)).copied().unwrap_or_default(),
        };
        let in_force = notice.flags & IN_FORCE != 0;
        // No longer than what it is taken from.
        let _ = copies.push(CopyNotice {
            workload,
            register,
            state,
            behind: notice.behind_ms.map(Duration),
            in_force,
        });
    }
    Ok(copies)
}
