//! A standby connects to its primary. If DRBD refuses that, the standby is made anew.

use std::time::{Duration, Instant};

use palisade_core::action::CopyReport;
use palisade_drbd::{Connection, Disk, State};
use palisade_proto::copies::{CopyState, SyncSet};

use super::{Drbd, TRY_AGAIN};
use crate::copy_file::CopyFile;
use crate::link::Agent;

/// DRBD does not tell why it refuses a connection, and the cause may pass.
const AFTER_REFUSAL: Duration = Duration::from_secs(30);

/// What a standby does without a connection.
#[derive(Debug, PartialEq, Eq)]
enum Unconnected {
    Connect,
    /// DRBD has refused, so it has found writes on this disk that the primary lacks.
    AskToDiscard,
    /// SAFE-14: some of these writes were acknowledged, so only an operator may discard them.
    WaitForOperator,
}

impl Unconnected {
    /// `is_rebuilt`: an operator has ordered a new copy.
    fn decide(
        has_tried: bool,
        is_rebuilt: bool,
        has_acknowledged: impl FnOnce() -> Result<bool, String>,
    ) -> Result<Self, String> {
        Ok(match has_tried {
            false => Self::Connect,
            true if !is_rebuilt && has_acknowledged()? => Self::WaitForOperator,
            true => Self::AskToDiscard,
        })
    }
}

impl Drbd {
    pub(super) fn look_at_standby(
        &mut self,
        state: State,
        now: Instant,
        agent: &Agent,
    ) -> Result<(), String> {
        self.details.behind.clear();
        if state.is_complete() && state.peer_is_primary {
            self.is_remade = false;
            self.asks_to_reinitialise = false;
            self.details.problem = None;
            self.note_following()?;
        }
        if self.following.is_none() {
            "waits for a primary".clone_into(&mut self.details.does);
            return Ok(());
        }
        let (_, name) = self.other_host()?;
        self.details.does = match state.connection {
            Connection::Connected if state.disk <= Disk::Inconsistent => {
                format!("is synchronised with {name}")
            }
            Connection::Connected => format!("follows {name}"),
            Connection::StandAlone | Connection::Connecting => format!("waits for {name}"),
        };
        if state.connection == Connection::Connected {
            (self.has_tried, self.address_problem) = (false, None);
        }
        if state.connection != Connection::StandAlone || now < self.next_try {
            return Ok(());
        }
        self.next_try = now + TRY_AGAIN;
        self.check_address().inspect_err(|_| self.has_tried &= self.is_rebuilt)?;
        let next = Unconnected::decide(self.has_tried, self.is_rebuilt, || self.has_written_for_primary())?;
        if next == Unconnected::WaitForOperator {
            self.details.problem = Some(format!(
                "this disk has acknowledged writes that {name} lacks, because the disk of {name} failed just before both hosts went down. Save them if you need them, and then make this copy anew with `palisade copy rebuild`"
            ));
            return Ok(());
        }
        if next == Unconnected::AskToDiscard {
            self.asks_to_reinitialise = true;
            agent.report(CopyReport::CannotFollow);
            return Ok(());
        }
        self.has_tried = true;
        // The primary has left this copy out. From now on DRBD may change the disk, so its old sync set is removed.
        let file = self.file()?;
        self.write(&CopyFile { sync_set: SyncSet::default(), ..file })?;
        self.resource.adm(&["connect"]).map(drop)
    }

    /// The primary goes on without this copy, so the writes that only this copy has may be lost.
    pub(super) fn reinitialise(&mut self, keeps_old: bool) -> Result<(), String> {
        if !std::mem::take(&mut self.asks_to_reinitialise) {
            return Ok(());
        }
        let name = &self.resource.name;
        let connect = format!("`drbdadm connect --discard-my-data {name}`");
        if keeps_old {
            self.details.problem = Some(format!(
                "this disk has writes that no other host has, because their loss was accepted. Save them if you need them, and then run {connect}"
            ));
            return Ok(());
        }
        if self.is_remade && !self.is_rebuilt {
            self.details.problem = Some(format!(
                "DRBD does not synchronise this disk, and `dmesg` says why. If its data has nothing to do with that of the primary, replace all of it with \
                 `drbdadm down {name}`, `drbdadm create-md {name}` and `drbdadm up {name}`"
            ));
            self.next_try = Instant::now() + AFTER_REFUSAL;
        }
        self.is_remade = true;
        let me = self.settings()?.me;
        self.write(&CopyFile::new(me, CopyState::Partial, SyncSet::default()))?;
        // It may not be connected.
        drop(self.resource.adm(&["disconnect"]));
        if std::mem::take(&mut self.is_rebuilt) {
            self.resource.adm(&["invalidate"])?;
        }
        self.resource.adm(&["connect", "--discard-my-data"]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_acknowledged_writes_are_discarded_only_for_an_operator() {
        for (has_tried, is_rebuilt, has_acknowledged, expected) in [
            (false, false, Ok(true), Some(Unconnected::Connect)),
            (true, false, Ok(false), Some(Unconnected::AskToDiscard)),
            (true, false, Ok(true), Some(Unconnected::WaitForOperator)),
            (true, true, Ok(true), Some(Unconnected::AskToDiscard)),
            (true, false, Err("drbdadm has failed".to_owned()), None),
        ] {
            assert_eq!(Unconnected::decide(has_tried, is_rebuilt, || has_acknowledged).ok(), expected);
        }
    }
}
