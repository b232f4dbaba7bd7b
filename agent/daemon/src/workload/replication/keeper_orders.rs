//! Tracks what the agent has sent to a *keeper*, which is the process that manages a replica. This module
//! does no I/O.
//!
//! A keeper can crash at any time and forget its instructions. [`KeeperOrders`] remembers the engine's *open
//! orders*, which are those still in force, so that they can be sent again on reconnection. It also tracks
//! whether the keeper may still promote the replica to primary, in which case the workload must not start on
//! another host.

use std::collections::BTreeSet;

use palisade_client::replication::{ReplicaKeeperCommand, ReplicaKeeperMessage};
use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_proto::replication::ReplicaState;

/// The state of the orders and commands for one keeper.
#[derive(Debug)]
pub(super) struct KeeperOrders {
    next_number: u64,
    /// The numbers of the commands whose result a start or stop is still waiting for.
    awaited: BTreeSet<u64>,
    /// The command number that rules out a pending promotion. The keeper may still make the replica writable
    /// until a command with this number or a higher one has succeeded. `None` means that no promotion is
    /// pending.
    promotion_possible_until: Option<u64>,
    /// The latest order of each kind that is still in force, as far as the agent knows.
    open_orders: Vec<ReplicaOrder>,
}

impl KeeperOrders {
    /// Creates the initial state. If `keeper_existed` before this agent process started, an earlier agent may
    /// have sent it anything, including a promotion.
    pub(super) fn new(keeper_existed: bool) -> Self {
        Self {
            next_number: 0,
            awaited: BTreeSet::new(),
            promotion_possible_until: if keeper_existed { Some(0) } else { None },
            open_orders: Vec::new(),
        }
    }

    /// Records an order from the engine. Call this before the order is queued.
    pub(super) fn record_order(&mut self, order: &ReplicaOrder) {
        match order {
            // A task, such as a restart of the database, must run only once.
            ReplicaOrder::RunTask(_) => return,
            ReplicaOrder::OpenForMigration => self.promotion_possible_until = Some(self.next_number),
            ReplicaOrder::StoreSyncSet(_)
            | ReplicaOrder::WaitForStandbys { .. }
            | ReplicaOrder::FollowPrimary(_)
            | ReplicaOrder::Reinitialise { .. }
            | ReplicaOrder::AwaitCatchUp { .. }
            | ReplicaOrder::Rebuild
            | ReplicaOrder::StopReplicating => {}
        }
        let kind = std::mem::discriminant(order);
        // An order for the primary role cancels an open order for the standby role, and vice versa. SAFE-13:
        // a replica that has become a standby must never receive an old `WaitForStandbys` with an empty host
        // list, which would let it acknowledge writes alone.
        let is_cancelled = |open: &ReplicaOrder| {
            matches!(
                (open, order),
                (ReplicaOrder::FollowPrimary(_), ReplicaOrder::WaitForStandbys { .. })
                    | (
                        ReplicaOrder::WaitForStandbys { .. },
                        ReplicaOrder::FollowPrimary(_) | ReplicaOrder::OpenForMigration
                    )
            )
        };
        self.open_orders.retain(|open| std::mem::discriminant(open) != kind && !is_cancelled(open));
        // `OpenForMigration` makes a standby writable, and is never repeated. A kill may have made the
        // replica read-only again before the keeper restarts, and repeating the order would undo that.
        if *order != ReplicaOrder::OpenForMigration {
            self.open_orders.push(order.clone());
        }
    }

    /// Assigns a number to a promotion or demotion. Call this before the command is queued.
    pub(super) fn register_command(&mut self, command: fn(u64) -> ReplicaKeeperCommand) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.awaited.insert(number);
        if matches!(command(number), ReplicaKeeperCommand::Promote(_)) {
            self.promotion_possible_until = Some(number);
        }
        number
    }

    /// Records that nothing waits for the result of this command any more.
    pub(super) fn abandon_command(&mut self, number: u64) {
        self.awaited.remove(&number);
    }

    /// Returns what to send first on a new connection: the open orders, followed by the commands that were
    /// `queued` while the keeper was disconnected.
    pub(super) fn initial_commands(
        &self,
        queued: impl IntoIterator<Item = ReplicaKeeperCommand>,
    ) -> Vec<ReplicaKeeperCommand> {
        // SAFE-13: a queued order is dropped if a newer order has replaced it. If it were sent after the open
        // orders, it would revert the keeper to an outdated state.
        let is_replaced = |command: &ReplicaKeeperCommand| {
            matches!(command, ReplicaKeeperCommand::Order(order @ (ReplicaOrder::StoreSyncSet(_) | ReplicaOrder::WaitForStandbys { .. } | ReplicaOrder::FollowPrimary(_)))
                if !self.open_orders.contains(order))
        };
        let repeated = self.open_orders.iter().cloned().map(ReplicaKeeperCommand::Order);
        repeated.chain(queued.into_iter().filter(|command| !is_replaced(command))).collect()
    }

    /// Whether a queued command should still be sent. SAFE-1: a promotion is dropped once its start has been
    /// abandoned, because a kill may have ended the start while the keeper was disconnected.
    pub(super) fn should_send(&self, command: &ReplicaKeeperCommand) -> bool {
        !matches!(command, ReplicaKeeperCommand::Promote(number) if !self.awaited.contains(number))
    }

    pub(super) fn handle_message(&mut self, message: &ReplicaKeeperMessage) {
        match message {
            ReplicaKeeperMessage::Report(report) => {
                self.open_orders.retain(|order| stays_open(order, report))
            }
            ReplicaKeeperMessage::CommandDone(number, result) => {
                // Only a successful command rules out a promotion. A demotion may have failed precisely
                // because an earlier promotion is still running.
                if result.is_ok() && self.promotion_possible_until.is_some_and(|until| until <= *number) {
                    self.promotion_possible_until = None;
                }
                self.abandon_command(*number);
            }
            ReplicaKeeperMessage::CommandStarted(_)
            | ReplicaKeeperMessage::StoppedUnexpectedly
            | ReplicaKeeperMessage::Details(_)
            | ReplicaKeeperMessage::AskOthers => {}
        }
    }

    /// Records that the connection has closed, so that no pending command will get a result.
    pub(super) fn disconnect(&mut self) {
        self.awaited.clear();
    }

    /// Forgets all open orders, because the replica now belongs to another workload, or to none.
    pub(super) fn clear_open_orders(&mut self) {
        self.open_orders.clear();
    }

    /// Records that the keeper and all its children have been killed.
    pub(super) fn note_killed(&mut self) {
        self.promotion_possible_until = None;
    }

    /// Whether the keeper may have an order that could still make the replica writable.
    pub(super) fn has_pending_promotion(&self) -> bool {
        self.promotion_possible_until.is_some()
    }
}

/// Whether `order` is still in force after the keeper has sent `report`.
fn stays_open(order: &ReplicaOrder, report: &ReplicaReport) -> bool {
    match (order, report) {
        (ReplicaOrder::StoreSyncSet(sync_set), ReplicaReport::SyncSetStored(stored)) => sync_set != stored,
        (
            ReplicaOrder::AwaitCatchUp { order_number: ordered, .. },
            ReplicaReport::CaughtUp { order_number: completed, .. },
        ) => ordered != completed,
        // A rebuild that was already running has satisfied the order. If the order were repeated to the next
        // keeper, it would remove a healthy replica.
        (ReplicaOrder::Rebuild, ReplicaReport::FoundOnDisk { state: ReplicaState::Partial, .. }) => false,
        (ReplicaOrder::Rebuild, report) => *report != ReplicaReport::CannotFollow,
        // These are never repeated. If a replica still needs to be reinitialised, the keeper reports that,
        // and the engine orders it again.
        (
            ReplicaOrder::Reinitialise { .. }
            | ReplicaOrder::StopReplicating
            | ReplicaOrder::RunTask(_)
            | ReplicaOrder::OpenForMigration,
            _,
        ) => false,
        // These orders set the replica's role, which holds until another order replaces it.
        (ReplicaOrder::WaitForStandbys { .. } | ReplicaOrder::FollowPrimary(_), _) => true,
        (ReplicaOrder::StoreSyncSet(_) | ReplicaOrder::AwaitCatchUp { .. }, _) => true,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use palisade_proto::HostId;
    use palisade_proto::replication::SyncSet;
    use proptest::prelude::*;

    use super::*;

    // The steps that proptest draws from. Sending, running the keeper and receiving have two numbers each, so
    // that they occur more often.
    const ORDER_PRIMARY: u8 = 0;
    const ORDER_STANDBY: u8 = 1;
    const ORDER_SYNC_SET: u8 = 2;
    const PROMOTE: u8 = 3;
    const DEMOTE: u8 = 4;
    const CRASH: u8 = 5;
    const CONNECT_OR_SEND: u8 = 6;
    const SEND: u8 = 7;
    const RUN_KEEPER: u8 = 8;
    const RUN_KEEPER_ALIAS: u8 = 9;
    const RECEIVE: u8 = 10;
    const STEP_COUNT: u8 = 12;

    /// Simulates an agent, its queue, both directions of the socket, and a keeper. A crash makes the keeper
    /// forget its role, but not what it has stored on disk.
    #[derive(Default)]
    struct Simulation {
        queue: VecDeque<ReplicaKeeperCommand>,
        to_keeper: VecDeque<ReplicaKeeperCommand>,
        to_agent: VecDeque<ReplicaKeeperMessage>,
        is_connected: bool,
        /// The command that a start or stop is waiting for, if any.
        waiting: Vec<u64>,
        /// The role that the engine has ordered last.
        wanted_role: Option<ReplicaOrder>,
        wanted_version: u64,
        role: Option<ReplicaOrder>,
        stored_version: u64,
    }

    impl Simulation {
        fn give_order(&mut self, orders: &mut KeeperOrders, order: ReplicaOrder) {
            orders.record_order(&order);
            self.queue.push_back(ReplicaKeeperCommand::Order(order));
        }

        fn order_role(&mut self, orders: &mut KeeperOrders, role: ReplicaOrder) {
            self.wanted_role = Some(role.clone());
            self.give_order(orders, role);
        }

        /// Begins a start or stop, which abandons the previous one.
        fn give_command(&mut self, orders: &mut KeeperOrders, command: fn(u64) -> ReplicaKeeperCommand) {
            for number in self.waiting.drain(..) {
                orders.abandon_command(number);
            }
            self.waiting.push(orders.register_command(command));
            self.queue.push_back(command(self.waiting[0]));
        }

        fn connect(&mut self, orders: &KeeperOrders) {
            self.is_connected = true;
            self.queue = orders.initial_commands(std::mem::take(&mut self.queue)).into();
            let is_other_role = |command: &ReplicaKeeperCommand| {
                matches!(command, ReplicaKeeperCommand::Order(role @ (ReplicaOrder::WaitForStandbys { .. } | ReplicaOrder::FollowPrimary(_)))
                    if Some(role) != self.wanted_role.as_ref())
            };
            assert!(!self.queue.iter().any(is_other_role), "{:?}", self.queue);
        }

        fn send_next(&mut self, orders: &KeeperOrders) {
            let next = self.queue.pop_front().filter(|command| orders.should_send(command));
            if let Some(ReplicaKeeperCommand::Promote(number)) = &next {
                assert!(
                    self.waiting.contains(number),
                    "a promotion was sent for a start that is no longer waiting"
                );
            }
            self.to_keeper.extend(next);
        }

        fn step(&mut self, orders: &mut KeeperOrders, step: u8) {
            match step {
                ORDER_PRIMARY => self
                    .order_role(orders, ReplicaOrder::WaitForStandbys { hosts: Vec::new(), order_number: 0 }),
                ORDER_STANDBY => {
                    self.order_role(orders, ReplicaOrder::FollowPrimary(HostId::new(1).unwrap()))
                }
                ORDER_SYNC_SET => {
                    self.wanted_version += 1;
                    let sync_set = SyncSet { version: self.wanted_version, ..SyncSet::default() };
                    self.give_order(orders, ReplicaOrder::StoreSyncSet(sync_set));
                }
                PROMOTE => self.give_command(orders, ReplicaKeeperCommand::Promote),
                DEMOTE => self.give_command(orders, ReplicaKeeperCommand::Demote),
                CRASH => {
                    self.is_connected = false;
                    self.role = None;
                    self.to_keeper.clear();
                    self.to_agent.clear();
                    self.waiting.clear();
                    orders.disconnect();
                }
                CONNECT_OR_SEND if !self.is_connected => self.connect(orders),
                CONNECT_OR_SEND | SEND if self.is_connected => self.send_next(orders),
                RUN_KEEPER | RUN_KEEPER_ALIAS => self.run_keeper_step(),
                _ => {
                    if let Some(message) = self.to_agent.pop_front() {
                        orders.handle_message(&message);
                    }
                }
            }
            let queued = self.queue.iter().filter(|command| orders.should_send(command));
            let is_promotion_in_flight = self
                .to_keeper
                .iter()
                .chain(queued)
                .any(|command| matches!(command, ReplicaKeeperCommand::Promote(_)));
            assert!(
                orders.has_pending_promotion() || !is_promotion_in_flight,
                "the agent does not know about a promotion in progress"
            );
        }

        fn run_keeper_step(&mut self) {
            match self.to_keeper.pop_front() {
                Some(ReplicaKeeperCommand::Promote(number) | ReplicaKeeperCommand::Demote(number)) => {
                    self.to_agent.push_back(ReplicaKeeperMessage::CommandDone(number, Ok(())));
                }
                Some(ReplicaKeeperCommand::Order(ReplicaOrder::StoreSyncSet(sync_set))) => {
                    self.stored_version = sync_set.version;
                    self.to_agent
                        .push_back(ReplicaKeeperMessage::Report(ReplicaReport::SyncSetStored(sync_set)));
                }
                Some(ReplicaKeeperCommand::Order(role)) => self.role = Some(role),
                Some(ReplicaKeeperCommand::Configure(_) | ReplicaKeeperCommand::OtherReplicas(_)) | None => {}
            }
        }
    }

    #[test]
    fn a_rebuild_order_is_not_repeated_once_a_running_rebuild_has_ended() {
        for (state, is_repeated) in [(ReplicaState::Usable, true), (ReplicaState::Partial, false)] {
            let mut orders = KeeperOrders::new(false);
            orders.record_order(&ReplicaOrder::Rebuild);
            let report = ReplicaReport::FoundOnDisk { state, sync_set: SyncSet::default() };
            orders.handle_message(&ReplicaKeeperMessage::Report(report));
            assert_eq!(orders.initial_commands([]).len(), usize::from(is_repeated), "{state:?}");
        }
    }

    proptest! {
        #[test]
        fn safe_1_safe_13_a_keeper_may_crash_between_any_two_messages(steps in prop::collection::vec(0..STEP_COUNT, 0..60)) {
            // Replay the steps with a crash inserted at each position, and then deliver all remaining
            // messages.
            for crash in 0..=steps.len() {
                let mut simulation = Simulation::default();
                let mut orders = KeeperOrders::new(false);
                let (before, after) = steps.split_at(crash);
                let delivery = [CONNECT_OR_SEND, RUN_KEEPER, RECEIVE].into_iter().cycle().take(3 * (3 * steps.len() + 5));
                for step in before.iter().chain(&[CRASH]).chain(after).copied().chain(delivery) {
                    simulation.step(&mut orders, step);
                }
                prop_assert_eq!((simulation.role, simulation.stored_version), (simulation.wanted_role, simulation.wanted_version));
            }
        }
    }
}
