//! Begins and ends the rebuild of a standby that cannot follow the primary, and decides what happens to its
//! old data. `reinitialise.rs` does the rebuild itself.

use std::time::{Duration, Instant};

use palisade_core::action::ReplicaReport;
use palisade_proto::HostId;
use palisade_proto::replication::ReplicaState;

use super::{MAX_RETRY_DELAY, PrimaryLink, StandbyRole, may_be_ahead};
use crate::postgres::reinitialise::OldDataPolicy;
use crate::postgres::role::{KeeperRole, KeeperStep, LocalReplicaState, ReplicaMachine};
use crate::postgres::wal_positions::SeenPositions;
use crate::replica_file::ReplicaFile;

pub(in crate::postgres) struct RebuildingRole {
    /// The host that the replica will follow afterwards.
    pub(in crate::postgres::role) primary: HostId,
    /// The delay before the next attempt, should this one fail.
    retry_delay: Duration,
    /// Whether an operator has requested a rebuild, before this one began or since.
    is_requested: bool,
}

/// How a rebuild has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::postgres) enum RebuildEnd {
    Failed,
    /// The replica was rewound, so most of its files are still the old ones.
    Rewound,
    Copied,
}

impl ReplicaMachine {
    /// Handles an operator's request to rebuild the replica. The request holds until all data has been copied.
    pub(in crate::postgres::role) fn handle_rebuild_order(&mut self, now: Instant) -> Vec<KeeperStep> {
        match &mut self.role {
            KeeperRole::Standby(standby) => {
                standby.link = PrimaryLink::RebuildOrdered(standby.link.primary());
                standby.next_start = now + MAX_RETRY_DELAY;
                vec![KeeperStep::Stop, KeeperStep::Report(ReplicaReport::CannotFollow)]
            }
            KeeperRole::Rebuilding(rebuilding) => {
                rebuilding.is_requested = true;
                Vec::new()
            }
            KeeperRole::Promoting(_) | KeeperRole::Primary(_) => Vec::new(),
        }
    }

    /// Handles the agent's order to rebuild from `source_host`. `keeps_old_replica` means that this host was
    /// the primary before an operator deliberately gave up writes, for example by restoring a backup.
    pub(in crate::postgres::role) fn rebuild(
        &mut self,
        source_host: HostId,
        keeps_old_replica: bool,
        local_state: &LocalReplicaState,
    ) -> Vec<KeeperStep> {
        // The agent assumes that the data is partial from this order on, so the file has to be reported
        // again.
        self.reported_file = None;
        let KeeperRole::Standby(standby) = &self.role else { return Vec::new() };

        // SAFE-13: a primary that waited for no standby has acknowledged writes that may exist nowhere else.
        let was_unreplicated = self.positions.was_unreplicated_primary;
        // A replica with a `wal_source` has since followed another primary, which therefore has all of its
        // writes.
        let has_own_writes =
            keeps_old_replica && local_state.file.has_complete_files && self.positions.wal_source.is_none();
        let is_discarded = local_state.file.set_aside_name.is_some();
        let old_data = match standby.link {
            // A late order must not destroy a replica that was just rebuilt.
            PrimaryLink::NoPrimary | PrimaryLink::AwaitingComparison(_) | PrimaryLink::Connected(_) => {
                return Vec::new();
            }
            _ if has_own_writes || is_discarded || local_state.is_corrupt => OldDataPolicy::Keep,
            PrimaryLink::RebuildOrdered(_) => OldDataPolicy::Remove,
            PrimaryLink::NeedsRebuild(_) if was_unreplicated || self.positions.is_ahead_of_primary => {
                OldDataPolicy::Keep
            }
            PrimaryLink::NeedsRebuild(_) => OldDataPolicy::Rewind,
        };

        let was_primary =
            local_state.file.state == ReplicaState::Usable && self.positions.wal_source.is_none();
        // No alarm about lost writes is needed in two cases. With asynchronous replication
        // (`reports_data_age`), the operator has accepted such a loss. And incomplete data, such as the
        // default database of a newly installed host, has never served the workload's clients.
        let has_lost_writes = was_unreplicated
            && local_state.file.has_complete_files
            && old_data == OldDataPolicy::Keep
            && !self.settings.reports_data_age;
        self.role = KeeperRole::Rebuilding(RebuildingRole {
            primary: source_host,
            retry_delay: standby.rebuild_retry_delay,
            is_requested: matches!(standby.link, PrimaryLink::RebuildOrdered(_)),
        });
        self.positions = SeenPositions::new(self.settings.local_host);
        let mut steps = if was_primary { vec![KeeperStep::RecordArchiveGap] } else { Vec::new() };
        steps.push(KeeperStep::Rebuild { source_host, old_data, has_lost_writes });
        steps
    }

    /// Called when a rebuild has ended. `file` is the resulting replica file, if it could be read.
    pub(in crate::postgres) fn end_rebuild(
        &mut self,
        end: RebuildEnd,
        file: Option<&ReplicaFile>,
        now: Instant,
    ) {
        let KeeperRole::Rebuilding(RebuildingRole { primary, retry_delay, is_requested }) = self.role else {
            return;
        };
        let link = if is_requested && end != RebuildEnd::Copied {
            PrimaryLink::RebuildOrdered(Some(primary))
        } else if file.is_none_or(may_be_ahead) {
            PrimaryLink::AwaitingComparison(primary)
        } else {
            PrimaryLink::Connected(primary)
        };
        let mut standby = StandbyRole::new(link, now);
        if end == RebuildEnd::Failed {
            standby.next_start = now + retry_delay;
            standby.rebuild_retry_delay = MAX_RETRY_DELAY.min(retry_delay * 2);
        }
        self.role = KeeperRole::Standby(standby);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::role::{ServerProcess, StandbyReading, StoppedData};

    #[test]
    fn a_request_during_a_rebuild_holds_until_all_data_is_copied() {
        let [local_host, primary] = [0, 1].map(|number| HostId::new(number).unwrap());
        let file = ReplicaFile::for_origin(local_host);
        let local_state = LocalReplicaState {
            file: file.clone(),
            server: ServerProcess::Stopped,
            is_corrupt: false,
            awaits_recovery: false,
        };
        let stopped = StandbyReading::Stopped { data: StoppedData::Standby, has_files_for_start: true };
        let removal = KeeperStep::Rebuild {
            source_host: primary,
            old_data: OldDataPolicy::Remove,
            has_lost_writes: false,
        };

        for (end, should_repeat) in
            [(RebuildEnd::Failed, true), (RebuildEnd::Rewound, true), (RebuildEnd::Copied, false)]
        {
            let now = Instant::now();
            let settings = serde_json::from_str(r#"{"me":0,"hosts":{},"password":""}"#).unwrap();
            let mut replica = ReplicaMachine::new(settings, SeenPositions::new(local_host), now);
            replica.role = KeeperRole::Standby(StandbyRole::new(PrimaryLink::NeedsRebuild(primary), now));
            replica.rebuild(primary, false, &local_state);
            replica.handle_rebuild_order(now);
            replica.end_rebuild(end, Some(&file), now);

            let steps = replica.handle_standby_reading(&file, &stopped, now + MAX_RETRY_DELAY);
            assert_eq!(
                steps.contains(&KeeperStep::Report(ReplicaReport::CannotFollow)),
                should_repeat,
                "{end:?}"
            );
            assert_eq!(
                replica.rebuild(primary, false, &local_state).contains(&removal),
                should_repeat,
                "{end:?}"
            );
        }
    }
}
