//! Which orders a keeper gets again after it has restarted, and whether it may still make its data accept writes. Nothing here waits or sends.

use std::collections::BTreeSet;

use palisade_client::replication::{ReplicaKeeperCommand, ReplicaKeeperMessage};
use palisade_core::action::{ReplicaOrder, ReplicaReport};

/// What the agent has told one keeper.
#[derive(Debug)]
pub(super) struct KeeperOrders {
    next_number: u64,
    /// The commands for whose result a start or a stop still waits.
    awaited: BTreeSet<u64>,
    /// The keeper may still make the data accept writes, until a command with this number or a later one has succeeded.
    may_promote_until: Option<u64>,
    /// The last order of each kind that the keeper has not carried out yet, as far as the agent knows.
    open: Vec<ReplicaOrder>,
}

impl KeeperOrders {
    /// If a keeper has run before this agent, an earlier agent may have given it any order.
    pub(super) fn new(has_run: bool) -> Self {
        Self {
            next_number: 0,
            awaited: BTreeSet::new(),
            may_promote_until: has_run.then_some(0),
            open: Vec::new(),
        }
    }

    /// Notes an order of the engine, before it is queued.
    pub(super) fn record_order(&mut self, order: &ReplicaOrder) {
        match order {
            // A restart of the server must not be repeated.
            ReplicaOrder::RunTask(_) => return,
            ReplicaOrder::OpenForMigration => self.may_promote_until = Some(self.next_number),
            ReplicaOrder::StoreSyncSet(_)
            | ReplicaOrder::WaitForStandbys { .. }
            | ReplicaOrder::FollowPrimary(_)
            | ReplicaOrder::Reinitialise { .. }
            | ReplicaOrder::AwaitCatchUp { .. }
            | ReplicaOrder::Rebuild
            | ReplicaOrder::StopReplicating => {}
        }
        let kind = std::mem::discriminant(order);
        // A host that waits for other copies follows none any more. SAFE-13: a standby must never get an earlier `WaitForStandbys` without hosts again.
        let is_over = |open: &ReplicaOrder| {
            matches!(
                (open, order),
                (ReplicaOrder::FollowPrimary(_), ReplicaOrder::WaitForStandbys { .. })
                    | (
                        ReplicaOrder::WaitForStandbys { .. },
                        ReplicaOrder::FollowPrimary(_) | ReplicaOrder::OpenForMigration
                    )
            )
        };
        self.open.retain(|open| std::mem::discriminant(open) != kind && !is_over(open));
        // A kill may have closed the copy before the keeper starts again.
        self.open.extend((*order != ReplicaOrder::OpenForMigration).then(|| order.clone()));
    }

    /// Gives a promotion or a demotion its number, before it is queued.
    pub(super) fn register_command(&mut self, command: fn(u64) -> ReplicaKeeperCommand) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.awaited.insert(number);
        if matches!(command(number), ReplicaKeeperCommand::Promote(_)) {
            self.may_promote_until = Some(number);
        }
        number
    }

    /// The start or stop that has given this command has ended.
    pub(super) fn abandon_command(&mut self, number: u64) {
        self.awaited.remove(&number);
    }

    /// What a new connection begins with: the open orders, and then the commands that were `queued` meanwhile.
    pub(super) fn initial_commands(
        &self,
        queued: impl IntoIterator<Item = ReplicaKeeperCommand>,
    ) -> Vec<ReplicaKeeperCommand> {
        // SAFE-13: after the open orders, one that they have replaced would set the keeper back.
        let is_replaced = |command: &ReplicaKeeperCommand| {
            matches!(command, ReplicaKeeperCommand::Order(order @ (ReplicaOrder::StoreSyncSet(_) | ReplicaOrder::WaitForStandbys { .. } | ReplicaOrder::FollowPrimary(_)))
                if !self.open.contains(order))
        };
        let repeated = self.open.iter().cloned().map(ReplicaKeeperCommand::Order);
        repeated.chain(queued.into_iter().filter(|command| !is_replaced(command))).collect()
    }

    /// Whether a queued command is still to be sent. SAFE-1: a kill may have ended a start while the keeper was away.
    pub(super) fn should_send(&self, command: &ReplicaKeeperCommand) -> bool {
        !matches!(command, ReplicaKeeperCommand::Promote(number) if !self.awaited.contains(number))
    }

    pub(super) fn handle_message(&mut self, message: &ReplicaKeeperMessage) {
        match message {
            ReplicaKeeperMessage::Report(report) => self.open.retain(|open| stays_open(open, report)),
            ReplicaKeeperMessage::CommandDone(number, result) => {
                // A demotion also fails if a promotion does not end.
                self.may_promote_until.take_if(|until| *until <= *number && result.is_ok());
                self.abandon_command(*number);
            }
            ReplicaKeeperMessage::CommandStarted(_)
            | ReplicaKeeperMessage::StoppedUnexpectedly
            | ReplicaKeeperMessage::Details(_)
            | ReplicaKeeperMessage::AskOthers => {}
        }
    }

    /// The connection has ended, so no command gets its result.
    pub(super) fn disconnect(&mut self) {
        self.awaited.clear();
    }

    /// The copy has another workload, or none.
    pub(super) fn clear_open_orders(&mut self) {
        self.open.clear();
    }

    /// The keeper has been killed with all its children.
    pub(super) fn note_killed(&mut self) {
        self.may_promote_until = None;
    }

    /// Whether the keeper has an order that could still make the data accept writes.
    pub(super) fn has_pending_promotion(&self) -> bool {
        self.may_promote_until.is_some()
    }
}

fn stays_open(open: &ReplicaOrder, report: &ReplicaReport) -> bool {
    match (open, report) {
        (ReplicaOrder::StoreSyncSet(sync_set), ReplicaReport::SyncSetStored(stored)) => sync_set != stored,
        (
            ReplicaOrder::AwaitCatchUp { order_number: order, .. },
            ReplicaReport::CaughtUp { order_number: done, .. },
        ) => order != done,
        (ReplicaOrder::Rebuild, report) => *report != ReplicaReport::CannotFollow,
        // The keeper reports that the copy has to be made anew, and the engine orders it again.
        (
            ReplicaOrder::Reinitialise { .. }
            | ReplicaOrder::StopReplicating
            | ReplicaOrder::RunTask(_)
            | ReplicaOrder::OpenForMigration,
            _,
        ) => false,
        // These orders say how things are to be from now on.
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

    /// An agent, its queue, the socket in both directions, and a fake keeper. The fake forgets its role at a crash, but not its disk.
    #[derive(Default)]
    struct History {
        queue: VecDeque<ReplicaKeeperCommand>,
        to_keeper: VecDeque<ReplicaKeeperCommand>,
        to_agent: VecDeque<ReplicaKeeperMessage>,
        is_connected: bool,
        /// The commands that are waited for, and the engine's last orders.
        waiting: Vec<u64>,
        wanted_role: Option<ReplicaOrder>,
        wanted_version: u64,
        role: Option<ReplicaOrder>,
        stored_version: u64,
    }

    impl History {
        fn give(&mut self, orders: &mut KeeperOrders, order: ReplicaOrder) {
            orders.record_order(&order);
            self.queue.push_back(ReplicaKeeperCommand::Order(order));
        }

        fn step(&mut self, orders: &mut KeeperOrders, step: u8) {
            match step {
                0 | 1 => {
                    let order = [
                        ReplicaOrder::WaitForStandbys { hosts: Vec::new(), order_number: 0 },
                        ReplicaOrder::FollowPrimary(HostId::new(1).unwrap()),
                    ];
                    let order = order[usize::from(step)].clone();
                    self.wanted_role = Some(order.clone());
                    self.give(orders, order);
                }
                2 => {
                    self.wanted_version += 1;
                    self.give(
                        orders,
                        ReplicaOrder::StoreSyncSet(SyncSet {
                            version: self.wanted_version,
                            ..SyncSet::default()
                        }),
                    );
                }
                // A start or a stop ends the one before.
                3 | 4 => {
                    self.waiting.drain(..).for_each(|number| orders.abandon_command(number));
                    let command =
                        [ReplicaKeeperCommand::Promote, ReplicaKeeperCommand::Demote][usize::from(step) - 3];
                    self.waiting.push(orders.register_command(command));
                    self.queue.push_back(command(self.waiting[0]));
                }
                5 => {
                    (self.is_connected, self.role) = (false, None);
                    (self.to_keeper, self.to_agent, self.waiting) = Default::default();
                    orders.disconnect();
                }
                6 if !self.is_connected => {
                    self.is_connected = true;
                    self.queue = orders.initial_commands(std::mem::take(&mut self.queue)).into();
                    let is_other_role = |command: &ReplicaKeeperCommand| {
                        matches!(command, ReplicaKeeperCommand::Order(role @ (ReplicaOrder::WaitForStandbys { .. } | ReplicaOrder::FollowPrimary(_)))
                            if Some(role) != self.wanted_role.as_ref())
                    };
                    assert!(!self.queue.iter().any(is_other_role), "{:?}", self.queue);
                }
                6 | 7 if self.is_connected => {
                    let next = self.queue.pop_front().filter(|command| orders.should_send(command));
                    if let Some(ReplicaKeeperCommand::Promote(number)) = &next {
                        assert!(
                            self.waiting.contains(number),
                            "the promotion of a start that has ended was sent"
                        );
                    }
                    self.to_keeper.extend(next);
                }
                8 | 9 => self.keep(),
                _ => self.to_agent.pop_front().iter().for_each(|message| orders.handle_message(message)),
            }
            let queued = self.queue.iter().filter(|command| orders.should_send(command));
            let is_under_way = self
                .to_keeper
                .iter()
                .chain(queued)
                .any(|command| matches!(command, ReplicaKeeperCommand::Promote(_)));
            assert!(
                orders.has_pending_promotion() || !is_under_way,
                "a promotion is under way, and the agent does not know"
            );
        }

        fn keep(&mut self) {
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

    proptest! {
        #[test]
        fn safe_1_safe_13_a_keeper_may_crash_between_any_two_messages(steps in prop::collection::vec(0..12u8, 0..60)) {
            // The history again, with a crash at each place.
            for crash in 0..=steps.len() {
                let (mut history, mut orders) = (History::default(), KeeperOrders::new(false));
                let (before, after) = steps.split_at(crash);
                let quiet = [6, 8, 10].into_iter().cycle().take(3 * (3 * steps.len() + 5));
                for step in before.iter().chain(&[5]).chain(after).copied().chain(quiet) {
                    history.step(&mut orders, step);
                }
                prop_assert_eq!((history.role, history.stored_version), (history.wanted_role, history.wanted_version));
            }
        }
    }
}
