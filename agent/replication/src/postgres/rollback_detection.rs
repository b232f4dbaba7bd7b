//! Detects before a promotion that this replica has lost WAL, for example because its disk was rolled back to
//! a snapshot.
//!
//! SAFE-13: a replica that lacks acknowledged writes must not become the primary. Each replica records the
//! WAL positions that it has seen on the others (see `wal_positions.rs`). A replica that is behind such a
//! position is not promoted, even if Palisade's agent lists it as in sync.
//!
//! A new *generation* of the data begins whenever an operator deliberately gives up writes, for example by
//! restoring a backup.

use std::time::Duration;

use palisade_core::status::{ReplicaRole, ReplicaStatus, WalPosition};
use palisade_os::wait;
use palisade_proto::HostId;

use crate::agent_link::AgentLink;
use crate::keeper::{FAST_POLL_INTERVAL, POLL_INTERVAL};

/// After this time, the promotion continues without the missing answers. A replica that then turns out to be
/// ahead keeps its data (see `lineage.rs`).
const PEERS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the agent's answer before asking again.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The alarm on a host whose promotion was refused because of a rollback.
pub(super) const ROLLED_BACK_MESSAGE: &str = "it has lost writes that it once had, for example after a restore from a snapshot, so it follows the replica that has \
    them. If that replica does not start by itself, run `palisade workload start` with --accept-loss on its host";

/// The names of other hosts, each with the position that it expects this replica to have reached.
pub(super) type ExpectedPositions = Vec<(String, WalPosition)>;

/// Whether a peer's data is older than `generation`. An operator has given up its WAL, so it is no evidence
/// of a rollback.
pub(super) fn is_older_generation(peer: &ReplicaStatus, generation: Option<u64>) -> bool {
    // Palisade 0.5 reports no generation, but a replica that is in sync always has the newest one.
    !peer.is_in_sync && peer.data_generation < generation
}

/// Returns the status of the other replicas, after waiting for those of this generation to finish reading
/// their WAL.
pub(super) fn query_peer_statuses(agent: &AgentLink, generation: Option<u64>) -> Vec<ReplicaStatus> {
    let is_awaited =
        |peer: &ReplicaStatus| may_report_later_position(peer) && !is_older_generation(peer, generation);
    let mut statuses = None;
    wait::until_true(PEERS_TIMEOUT, POLL_INTERVAL, || {
        agent.request_peer_statuses();
        wait::until_true(ANSWER_TIMEOUT, FAST_POLL_INTERVAL, || {
            let Some(answer) = agent.take_peer_statuses() else { return false };
            statuses = Some(answer);
            true
        });
        statuses.as_ref().is_some_and(|statuses| !statuses.iter().any(is_awaited))
    });
    statuses.unwrap_or_default()
}

/// Returns the position that a peer has seen on this host.
///
/// A standby records a position only for its primary, so it may have none for this host. If that standby was
/// in sync, the position that it saw on its primary is used instead, because the primary may have been rolled
/// back together with this host.
pub(super) fn position_expected_by(peer: ReplicaStatus, local_host: HostId) -> Option<(String, WalPosition)> {
    let mut seen_on = peer.server?.wal_seen_by_host;
    let position = match seen_on.remove(&local_host) {
        Some(position) => position,
        None if peer.is_in_sync => seen_on.into_values().max_by_key(|seen| (seen.timeline, seen.lsn))?,
        None => return None,
    };
    Some((peer.host, position))
}

/// Returns a host that expects a later position than `own`.
pub(super) fn host_ahead<'a>(expected: &'a ExpectedPositions, own: &WalPosition) -> Option<&'a str> {
    expected.iter().find(|(_, seen)| own.is_before(seen)).map(|(host, _)| host.as_str())
}

/// Whether the positions that a peer reports may still increase.
fn may_report_later_position(peer: &ReplicaStatus) -> bool {
    match &peer.server {
        Some(server) => server.is_reading_wal,
        // With Palisade 0.5, a host that has just booted reports an absent replica until it has polled its
        // server.
        None => peer.state != ReplicaRole::Partial,
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::status::DatabaseServerStatus;

    use super::*;

    #[test]
    fn safe_13_expected_position_falls_back_to_that_of_an_in_sync_peer() {
        let [other_host, local_host] = [0, 1].map(|number| HostId::new(number).unwrap());
        for (seen, is_in_sync, expected) in [
            (vec![(other_host, 90), (local_host, 50)], true, Some(50)),
            (vec![(local_host, 50)], false, Some(50)),
            (vec![(other_host, 90)], true, Some(90)),
            (vec![(other_host, 90)], false, None),
        ] {
            let entry =
                |(host, lsn)| (host, WalPosition { system_identifier: String::new(), timeline: 1, lsn });
            let server = DatabaseServerStatus {
                wal_seen_by_host: seen.into_iter().map(entry).collect(),
                ..DatabaseServerStatus::default()
            };
            let peer = ReplicaStatus { is_in_sync, server: Some(server), ..ReplicaStatus::default() };
            assert_eq!(position_expected_by(peer, local_host).map(|(_, position)| position.lsn), expected);
        }
    }
}
