//! The primary's periodic work: watching the peer's replica, and restoring the connection to it.
//!
//! Writes block while the peer is unreachable or hung. The primary therefore reports quickly whether the peer
//! is following or lagging, so that the agent can decide to continue without it.

use std::time::{Duration, Instant};

use palisade_core::action::ReplicaReport;
use palisade_drbd::{ConnectionState, ResourceState};
use palisade_proto::HostId;

use super::{DrbdReplica, PeerReport, REPORT_INTERVAL, RETRY_INTERVAL};
use crate::agent_link::AgentLink;

/// A peer that has been out of sync for this long is reported as lagging.
const LAG_TIMEOUT: Duration = Duration::from_millis(700);
/// If a write is waiting for the peer and no I/O completes for this long, the peer counts as hung.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

impl DrbdReplica {
    /// Polls a resource that is the primary, or is being promoted.
    pub(super) fn poll_primary(
        &mut self,
        state: ResourceState,
        now: Instant,
        agent: &AgentLink,
    ) -> Result<(), String> {
        let (peer, peer_name) = self.peer_host()?;
        if state.connection == ConnectionState::Connected {
            self.fence_handlers.record_connected(now);
        }
        self.watch_peer(peer, state, now, agent);

        self.details.bytes_behind_by_host.clear();
        if state.connection == ConnectionState::Connected {
            // Round down to whole MiB, so that the status does not change with every block.
            let out_of_sync_mib = state.out_of_sync_kib / 1024;
            self.details.bytes_behind_by_host.insert(peer, out_of_sync_mib << 20);
        }
        self.details.activity = describe_activity(state, &peer_name);

        self.reconnect_or_resume_io(state, now)
    }

    /// Reports whether the peer is following, and confirms the orders that were waiting for it to be in sync.
    fn watch_peer(&mut self, peer: HostId, state: ResourceState, now: Instant, agent: &AgentLink) {
        let progress = &mut self.peer_progress;
        if !self.resource.has_write_awaiting_peer(state) || state.progress_kib != progress.progress_kib {
            progress.progress_kib = state.progress_kib;
            progress.last_progress_at = now;
        }

        let is_hung = state.connection == ConnectionState::Connected
            && !state.depends_on_peer()
            && now > progress.last_progress_at + STALL_TIMEOUT;
        let is_following = state.is_peer_in_sync() && !is_hung;
        if is_following {
            progress.last_in_sync_at = now;
            if let Some(order_number) = self.pending_wait_order.take() {
                agent.report(ReplicaReport::WaitOrderConfirmed(order_number));
            }
            if let Some((host, order_number)) = self.pending_catch_up_order.take() {
                agent.report(ReplicaReport::CaughtUp { host, order_number });
            }
        }

        let is_lagging = is_hung
            || (!is_following
                && (self.fence_handlers.is_waiting() || now > progress.last_in_sync_at + LAG_TIMEOUT));
        let was_reported_recently = progress.last_report.is_some_and(|report| {
            report.is_following == is_following && now < report.sent_at + REPORT_INTERVAL
        });
        if (is_following || is_lagging) && !was_reported_recently {
            progress.last_report = Some(PeerReport { is_following, sent_at: now });
            agent.report(if is_following {
                ReplicaReport::StandbyConnected(peer)
            } else {
                ReplicaReport::StandbyLagging(peer)
            });
        }
    }

    /// Reconnects a standalone primary, or resumes I/O that is frozen although the peer is no longer needed.
    fn reconnect_or_resume_io(&mut self, state: ResourceState, now: Instant) -> Result<(), String> {
        if state.connection != ConnectionState::StandAlone {
            self.has_tried_connecting = false;
            self.address_problem = None;
        }
        if now < self.next_attempt_at || !state.is_primary {
            return Ok(());
        }

        let may_continue_alone = self.writes_wait_for.as_ref().is_some_and(Vec::is_empty);
        if state.connection == ConnectionState::StandAlone {
            self.next_attempt_at = now + RETRY_INTERVAL;
            // The first attempt skips the address check. It comes right after the loss of the peer, when
            // every resource on this host is busy.
            let is_retry = std::mem::replace(&mut self.has_tried_connecting, true);
            if is_retry {
                self.check_address()?;
            }
            self.resource.run_drbdadm(&["connect"])?;
        } else if state.is_io_frozen && may_continue_alone && !self.fence_handlers.is_waiting() {
            // The `fence-peer` handler exited before it got permission, so nothing else will unfreeze I/O.
            self.next_attempt_at = now + RETRY_INTERVAL;
            self.resource.run_drbdadm(&["resume-io"])?;
        }
        Ok(())
    }
}

/// Describes what the primary is doing, for the status display.
fn describe_activity(state: ResourceState, peer_name: &str) -> String {
    if !state.is_primary {
        format!("will become the primary once the cluster knows the state of the replica on {peer_name}")
    } else if state.is_io_frozen {
        format!("is the primary. Writes are blocked until {peer_name} is connected or confirmed off")
    } else if state.depends_on_peer() {
        format!("is the primary, and reads and writes the disk of {peer_name}")
    } else {
        "is the primary".to_owned()
    }
}
