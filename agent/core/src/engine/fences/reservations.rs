//! A shared disk that has lost its reservation (PROTOCOL, "Isolation").
//!
//! Decides: when this member registers again, and whose keys the reservation waits for. Never: that the reservation stands. Only the next
//! test of the device says that.

use palisade_ladder::attempt::SETTLE_DEADLINE_FACTOR;
use palisade_ladder::{DeviceCommand, DeviceId, FenceEffect, LadderOrder};
use palisade_proto::Incarnation;
use palisade_proto::message::MemberPresence;

use super::OrderPurpose;
use crate::engine::Engine;
use crate::persisted::OutsideControlReason;
use palisade_config::FencingMode;

impl Engine {
    /// The test of a device has found a disk without a reservation.
    pub(super) fn renew_reservation(&mut self, device: DeviceId) {
        let (host, effect) = (self.me.host, FenceEffect::Storage);
        let own = self.reachable_fence_devices(host, effect).find(|(id, _)| *id == device);
        let Some(takes) = own.map(|(_, device)| device.answer_timeout) else { return };
        // A command of the previous attempt may still arrive at the disk.
        let is_unsettled =
            self.fences.unanswered_orders_until.get(&(host, effect)).is_some_and(|until| self.now < *until);
        if is_unsettled || !self.may_renew_reservation() {
            return;
        }
        self.note_unanswered_order(host, effect, self.now.after(takes.times(SETTLE_DEADLINE_FACTOR + 1)));
        let order =
            LadderOrder { device, command: DeviceCommand::On, deadline: self.now.after(takes), attempt: 1 };
        self.record_order_intent(OrderPurpose::Restore(host, effect), order);
    }

    /// SAFE-1: a host without a quorum may be isolated, and not know it. Its disks show that only while they are reserved.
    pub(super) fn may_renew_reservation(&self) -> bool {
        self.is_admitted()
            && self.is_quorate(self.now)
            && !self.exit_state.has_begun()
            && self.cluster.fencing.mode == FencingMode::Enforce
            // A host that has left with a running workload has no agent to register it again.
            && !self.workloads.outside_control().iter().any(|(_, why)| matches!(why, OutsideControlReason::RanWhenHostLeft(_)))
    }

    /// The lives that a reservation must not shut out: the members that are not isolated, and the hosts that are joining. Empty until this
    /// host is a member.
    #[must_use]
    pub fn allowed_writers(&self) -> Vec<Incarnation> {
        if self.membership.presence() == MemberPresence::Joining {
            return Vec::new();
        }
        let members = self.electorate.living_voters().filter(|who| !self.electorate.is_isolated(*who));
        let known = self.peers.all().filter_map(|peer| Some(peer.last_accepted.as_ref()?.heartbeat.from));
        let joining = known.filter(|who| {
            self.recent_heartbeat_of(*who).is_some_and(|said| said.presence == MemberPresence::Joining)
        });
        let mut writers: Vec<Incarnation> = members.chain(joining).chain([self.me]).collect();
        writers.sort_unstable();
        writers.dedup();
        writers
    }
}
