//! Restores the SCSI reservation of a shared disk that has lost it.
//!
//! A reserved disk accepts writes only from hosts whose keys are registered on it, so a host can be isolated
//! by removing its key. A disk without a reservation, for example after a restart of the storage, accepts
//! writes from every host. This module decides when this host registers its key again, and whose keys have to
//! be present before the disk is reserved. Only the next test of the device shows whether that has worked.

use palisade_config::FencingMode;
use palisade_ladder::{DeviceCommand, DeviceId, FenceEffect, LadderOrder};
use palisade_proto::Incarnation;
use palisade_proto::message::MemberPresence;

use super::OrderPurpose;
use super::restore::order_lifetime;
use crate::engine::Engine;
use crate::persisted::OutsideControlReason;

impl Engine {
    /// Registers this host's key again, after the periodic test of `device` has found a disk without a
    /// reservation.
    pub(super) fn renew_reservation(&mut self, device: DeviceId) {
        let host = self.me.host;
        let own_device =
            self.reachable_fence_devices(host, FenceEffect::Storage).find(|(id, _)| *id == device);
        let Some(timeout) = own_device.map(|(_, config)| config.answer_timeout) else { return };

        let is_previous_attempt_pending =
            self.now < self.unanswered_orders_settle_at(host, FenceEffect::Storage);
        if is_previous_attempt_pending || !self.may_renew_reservation() {
            return;
        }

        self.note_unanswered_order(host, FenceEffect::Storage, self.now.after(order_lifetime(timeout)));
        let order =
            LadderOrder { device, command: DeviceCommand::On, deadline: self.now.after(timeout), attempt: 1 };
        self.submit_device_order(OrderPurpose::Restore(host, FenceEffect::Storage), order);
    }

    /// Whether this host may register its key again.
    ///
    /// SAFE-1: registering needs quorum. A host without quorum may have been isolated without knowing it, and
    /// an unreserved disk would not reject its key.
    pub(super) fn may_renew_reservation(&self) -> bool {
        // A host that left the cluster with a workload still running has no agent that could register its key
        // again. A new reservation would cut that workload off from its disk.
        let has_workload_outside_cluster = self
            .workloads
            .outside_control()
            .iter()
            .any(|(_, reason)| matches!(reason, OutsideControlReason::RanWhenHostLeft(_)));
        self.is_admitted()
            && self.is_quorate(self.now)
            && !self.exit_state.has_begun()
            && self.cluster.fencing.mode == FencingMode::Enforce
            && !has_workload_outside_cluster
    }

    /// Returns the hosts that a reservation must not lock out: the members that are not isolated, and the
    /// hosts that are joining. The list is empty while this host is joining itself.
    #[must_use]
    pub fn allowed_writers(&self) -> Vec<Incarnation> {
        if self.membership.presence() == MemberPresence::Joining {
            return Vec::new();
        }
        let members = self.electorate.living_voters().filter(|member| !self.electorate.is_isolated(*member));
        let joining = self
            .peers
            .all()
            .filter_map(|peer| Some(peer.last_accepted.as_ref()?.heartbeat.from))
            .filter(|peer| self.is_heard_joining(*peer));
        let mut writers: Vec<Incarnation> = members.chain(joining).chain([self.me]).collect();
        writers.sort_unstable();
        writers.dedup();
        writers
    }
}
