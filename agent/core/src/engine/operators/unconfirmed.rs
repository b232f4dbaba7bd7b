//! Keeps an order in effect if another host accepts a different order at the same time.
//!
//! Heartbeats carry whole sets of orders, and the set with the higher version wins. If a tool runs `palisade
//! host undrain` on all hosts in parallel, each host's set would therefore undo the orders of the others. So
//! the host that has accepted an order applies it again to every set that it adopts, until all hosts agree.

use palisade_proto::Heartbeat;

use crate::admin::{OrderSubject, UnconfirmedOrders};
use crate::engine::Engine;

/// How often a host repeats its orders, which is enough for one order on each host of the largest cluster.
/// If two orders contradict each other, this limit lets one of them win.
const MAX_REPEATS: u8 = 32;

impl Engine {
    /// Notes that an operator on this host has just changed the order about `subject`.
    pub(in crate::engine) fn await_order_confirmation(&mut self, subject: OrderSubject) {
        let unconfirmed = &mut self.operator_state.unconfirmed_orders;
        unconfirmed.subjects.insert(subject);
        unconfirmed.repeat_count = 0;
    }

    /// Counts a repetition of this host's orders, and returns the version that supersedes `version`. Each host
    /// adds a different amount, so that two hosts that repeat their orders do not collide again.
    pub(in crate::engine) fn version_for_repeated_orders(&mut self, version: u64) -> u64 {
        let unconfirmed = &mut self.operator_state.unconfirmed_orders;
        unconfirmed.repeat_count += 1;
        if unconfirmed.repeat_count >= MAX_REPEATS {
            *unconfirmed = UnconfirmedOrders::default();
        }
        version.saturating_add(1 + u64::from(self.me.host.number()))
    }

    /// Forgets the orders that the cluster has adopted.
    ///
    /// A host without a quorum forgets its orders too, because they could undo much later ones when it
    /// returns. The exception is the end of its own maintenance, which it may accept while it is cut off.
    pub(super) fn forget_confirmed_orders(&mut self) {
        if self.operator_state.unconfirmed_orders.subjects.is_empty() {
            return;
        }
        let is_quorate = self.is_quorate(self.now);
        let heartbeats = || self.heard_peers().map(|peer| &peer.heartbeat);
        let reaches_cluster = is_quorate || heartbeats().any(|heartbeat| heartbeat.quorate);
        let must_wait = |subject: &OrderSubject| {
            let is_confirmed =
                reaches_cluster && heartbeats().all(|heartbeat| self.confirms_order(heartbeat, *subject));
            let ends_own_maintenance =
                *subject == OrderSubject::Maintenance(self.me.host) && !self.is_in_maintenance(self.me.host);
            !is_confirmed && (is_quorate || ends_own_maintenance)
        };
        let subjects = self.operator_state.unconfirmed_orders.subjects.iter().copied();
        self.operator_state.unconfirmed_orders.subjects = subjects.filter(must_wait).collect();
    }

    fn confirms_order(&self, heartbeat: &Heartbeat, subject: OrderSubject) -> bool {
        match subject {
            OrderSubject::Stop(_) => heartbeat.desired_workloads == *self.workloads.desired_state(),
            // A peer that sends no admin orders cannot undo any.
            OrderSubject::Drain(_) | OrderSubject::Maintenance(_) | OrderSubject::Unmanage(_) => {
                [0, self.admin_state().version].contains(&heartbeat.admin_orders.version)
            }
        }
    }
}
