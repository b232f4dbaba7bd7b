//! Finds the standbys that have not received all WAL of a primary that has stopped.
//!
//! A stopping server sends the rest of its WAL only to the standbys that are connected and make progress. Any
//! other standby still has every commit that waited for it, but may lack asynchronous commits. A planned move
//! must not lose those.

use std::time::Duration;

use palisade_core::status::WalPosition;
use palisade_os::wait;
use palisade_proto::HostId;

use super::PostgresKeeper;
use super::remote::RemoteServer;
use super::role::StoppedData;
use crate::agent_link::AgentLink;
use crate::keeper::POLL_INTERVAL;

/// How long the standbys get to show that they have all WAL. A standby's keeper reads its position once a
/// second.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);

impl PostgresKeeper {
    /// Returns the synchronous standbys that are not known to have all WAL of the stopped server.
    ///
    /// Returns none if the server has not shut down cleanly. It may then be unable to start again, for example
    /// on a full disk, so a standby must remain free to take over as in a failover.
    pub(super) fn standbys_lacking_wal(&self, agent: &AgentLink) -> Vec<HostId> {
        let StoppedData::StoppedPrimary(wal_end) = self.server.stopped_data() else { return Vec::new() };
        let is_complete = |position: &WalPosition| {
            position.system_identifier == wal_end.system_identifier && !position.is_before(&wal_end)
        };

        let mut hosts = self.state_machine.sync_standbys().to_vec();
        let settings = &self.state_machine.settings;
        wait::until_true(CONFIRMATION_TIMEOUT, POLL_INTERVAL, || {
            hosts.retain(|host| {
                let standby = RemoteServer::new(&self.server, settings, *host);
                !standby.and_then(|standby| standby.wal_position()).is_ok_and(|end| is_complete(&end))
            });
            // The standby's keeper answers more slowly, but also if a firewall keeps this host from its server.
            for peer in agent.take_peer_statuses().unwrap_or_default() {
                let positions = peer.server.unwrap_or_default().wal_seen_by_host;
                if positions.get(&settings.local_host).is_some_and(is_complete) {
                    hosts.retain(|host| self.host_name(*host) != peer.host);
                }
            }
            if !hosts.is_empty() && settings.supports_ask_others {
                agent.request_peer_statuses();
            }
            hosts.is_empty()
        });
        hosts
    }
}
