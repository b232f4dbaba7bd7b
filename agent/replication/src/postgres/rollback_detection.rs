//! SAFE-13: before a promotion, this copy is compared with what the reachable copies have seen of it (`wal_positions.rs`). A copy that has lost WAL
//! gives way, whatever the sync sets say.

use std::time::Duration;

use palisade_core::status::{ReplicaRole, ReplicaStatus, WalPosition};
use palisade_os::wait;
use palisade_proto::HostId;

use crate::agent_link::AgentLink;
use crate::keeper::{FAST_POLL_INTERVAL, POLL_INTERVAL};

/// After so long, the start goes on without the word of a copy. If that copy is ahead, it keeps its data (`lineage.rs`).
const OTHERS_TIMEOUT: Duration = Duration::from_secs(10);
/// The agent is asked again after so long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The alarm on a host that has given way.
pub(super) const ROLLED_BACK_MESSAGE: &str = "it lacks writes that it once had, as after a restore from a snapshot, so it follows the replica that has \
    them. If that replica does not start by itself, run `palisade workload start` with --accept-loss on its host";

/// The name of each other host, with the position that this copy must have.
pub(super) type ExpectedPositions = Vec<(String, WalPosition)>;

/// Whether a copy has older data than this `generation`. An operator has given up its WAL, so it cannot show a rollback.
pub(super) fn is_older_generation(copy: &ReplicaStatus, generation: Option<u64>) -> bool {
    // Release 0.5 reports no generation, but a complete copy always has the newest one.
    !copy.is_in_sync && copy.data_generation < generation
}

/// Waits until the reachable hosts with data of this generation have read their WAL.
pub(super) fn query_peer_statuses(agent: &AgentLink, generation: Option<u64>) -> Vec<ReplicaStatus> {
    let is_awaited = |copy: &ReplicaStatus| may_know_more(copy) && !is_older_generation(copy, generation);
    let mut others = None;
    wait::until_true(OTHERS_TIMEOUT, POLL_INTERVAL, || {
        agent.request_peer_statuses();
        wait::until_true(ANSWER_TIMEOUT, FAST_POLL_INTERVAL, || {
            agent.take_peer_statuses().map(|now| others = Some(now)).is_some()
        });
        others.as_ref().is_some_and(|others| !others.iter().any(is_awaited))
    });
    others.unwrap_or_default()
}

/// The position that another copy has seen on this host. A standby that counted has seen only its primary, which may have been rolled back
/// together with this host. So it expects all that it has itself, and starts in the place of a copy that has less.
pub(super) fn position_expected_by(copy: ReplicaStatus, me: HostId) -> Option<(String, WalPosition)> {
    let mut seen_on = copy.server?.wal_seen_by_host;
    let position = seen_on.remove(&me);
    let own = seen_on.into_values().filter(|_| copy.is_in_sync).max_by_key(|seen| (seen.timeline, seen.lsn));
    Some((copy.host, position.or(own)?))
}

pub(super) fn host_ahead<'a>(expected: &'a ExpectedPositions, own: &WalPosition) -> Option<&'a str> {
    expected.iter().find(|(_, seen)| own.is_before(seen)).map(|(host, _)| host.as_str())
}

fn may_know_more(copy: &ReplicaStatus) -> bool {
    match &copy.server {
        Some(server) => server.is_reading_wal,
        // With release 0.5, a host that has just booted reports an absent copy until its keeper has looked.
        None => copy.state != ReplicaRole::Partial,
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::status::DatabaseServerStatus;

    use super::*;

    #[test]
    fn safe_13_a_copy_needs_what_was_seen_on_it_or_what_a_complete_one_has() {
        let [a, me] = [0, 1].map(|number| HostId::new(number).unwrap());
        for (seen, complete, expected) in [
            (vec![(a, 90), (me, 50)], true, Some(50)),
            (vec![(me, 50)], false, Some(50)),
            (vec![(a, 90)], true, Some(90)),
            (vec![(a, 90)], false, None),
        ] {
            let at = |(host, lsn)| (host, WalPosition { system_identifier: String::new(), timeline: 1, lsn });
            let server = DatabaseServerStatus {
                wal_seen_by_host: seen.into_iter().map(at).collect(),
                ..DatabaseServerStatus::default()
            };
            let copy =
                ReplicaStatus { is_in_sync: complete, server: Some(server), ..ReplicaStatus::default() };
            assert_eq!(position_expected_by(copy, me).map(|(_, position)| position.lsn), expected);
        }
    }
}
