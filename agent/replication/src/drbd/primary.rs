//! The primary watches the other copy, and tells the engine whether that copy follows.

use std::time::{Duration, Instant};

use palisade_core::action::ReplicaReport;
use palisade_drbd::{ConnectionState, ResourceState};

use super::{DrbdReplica, REPORT_INTERVAL, RETRY_INTERVAL};
use crate::agent_link::AgentLink;

/// A copy that is not complete for so long lags.
const GONE: Duration = Duration::from_millis(700);
/// If no write ends for so long while one waits for the other host, that host hangs.
const STALLED: Duration = Duration::from_secs(1);

impl DrbdReplica {
    pub(super) fn poll_primary(
        &mut self,
        state: ResourceState,
        now: Instant,
        agent: &AgentLink,
    ) -> Result<(), String> {
        let (host, name) = self.peer_host()?;
        let waits = self.writes_wait_for.as_ref().is_none_or(|hosts| !hosts.is_empty());
        if state.connection == ConnectionState::Connected {
            self.fence_handlers.record_connected(now);
        }
        if !self.resource.has_write_awaiting_peer(state)
            || state.progress_kib != self.peer_progress.last_progress.0
        {
            self.peer_progress.last_progress = (state.progress_kib, now);
        }
        let hangs = state.connection == ConnectionState::Connected
            && !state.depends_on_peer()
            && now > self.peer_progress.last_progress.1 + STALLED;
        let follows = state.is_peer_in_sync() && !hangs;
        if follows {
            self.peer_progress.last_followed_at = now;
            if let Some(order) = self.pending_wait_order.take() {
                agent.report(ReplicaReport::WaitOrderConfirmed(order));
            }
            if let Some((host, order)) = self.pending_catch_up_order.take() {
                agent.report(ReplicaReport::CaughtUp { host, order_number: order });
            }
        }
        let lags = hangs
            || !follows
                && (self.fence_handlers.is_waiting() || now > self.peer_progress.last_followed_at + GONE);
        let is_told = self
            .peer_progress
            .last_report
            .is_some_and(|(told, at)| told == follows && now < at + REPORT_INTERVAL);
        if (follows || lags) && !is_told {
            self.peer_progress.last_report = Some((follows, now));
            agent.report(if follows {
                ReplicaReport::StandbyConnected(host)
            } else {
                ReplicaReport::StandbyLagging(host)
            });
        }
        self.details.bytes_behind_by_host.clear();
        if state.connection == ConnectionState::Connected {
            // Rounded, so that people are not told of each block.
            self.details.bytes_behind_by_host.insert(host, state.out_of_sync_kib >> 10 << 20);
        }
        self.details.activity = match (state.is_primary, state.is_io_frozen) {
            (false, _) => {
                format!("becomes the primary when the cluster knows what the replica on {name} is worth")
            }
            (true, true) => {
                format!("is the primary. Its writes wait until {name} is connected or confirmed off")
            }
            (true, false) if state.depends_on_peer() => {
                format!("is the primary, and reads and writes the disk of {name}")
            }
            (true, false) => "is the primary".to_owned(),
        };
        if state.connection != ConnectionState::StandAlone {
            (self.has_tried_connecting, self.address_problem) = (false, None);
        }
        if now < self.next_attempt_at || !state.is_primary {
            return Ok(());
        }
        if state.connection == ConnectionState::StandAlone {
            self.next_attempt_at = now + RETRY_INTERVAL;
            // The first attempt follows the loss of the other host, when all resources are busy.
            if std::mem::replace(&mut self.has_tried_connecting, true) {
                self.check_address()?;
            }
            self.resource.run_drbdadm(&["connect"])?;
        } else if state.is_io_frozen && !waits && !self.fence_handlers.is_waiting() {
            // The handler has ended before its time.
            self.next_attempt_at = now + RETRY_INTERVAL;
            self.resource.run_drbdadm(&["resume-io"])?;
        }
        Ok(())
    }
}
