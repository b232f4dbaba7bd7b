//! The main loop of a *keeper*, the process or thread that manages this host's replica of a workload's data.
//!
//! The loop carries out the agent's commands, retries orders that have failed, and polls the replica whenever
//! no command is waiting. Everything that depends on the kind of data is behind the [`ReplicaStore`] trait.

use std::collections::VecDeque;
use std::mem::discriminant;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use palisade_client::replication::{
    KEEPALIVE_COMMAND_NUMBER, KEEPALIVE_INTERVAL, ReplicaDetails, ReplicaKeeperCommand, ReplicaKeeperMessage,
    ReplicaSettings,
};
use palisade_client::versions::VERSION;
use palisade_core::action::ReplicaOrder;
use palisade_proto::HostId;

use crate::agent_link::{AgentEvent, AgentLink};
use crate::hung_disk::HungDisk;
use crate::pause;

/// How often the replica is polled. A primary's clients may be blocked until a change is noticed.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the replica is polled while clients are waiting for a step to finish, such as a promotion.
pub(crate) const FAST_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The delay before a failed order is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// This host's replica of one kind of data, such as a PostgreSQL cluster or a DRBD resource.
pub(crate) trait ReplicaStore {
    /// The user that the keeper must run as, or `None` for root.
    fn user(&self) -> Option<&'static str>;

    /// Stops any harmful work that a previous keeper at this socket has left running.
    fn clean_up_previous_keeper(&mut self, _socket: &Path) -> Result<(), String> {
        Ok(())
    }

    /// Whether the replica accepts writes on this host, or is about to. SAFE-1: if that cannot be determined,
    /// the result must be an error and never `false`, or the workload could be started on a second host.
    fn accepts_writes(&self) -> Result<bool, String>;

    /// Declares the data on this host to be the source from which all other replicas are made.
    fn declare_origin(&self, host: HostId) -> Result<(), String>;

    /// Drops all pending confirmations when a new agent connects. The new agent restarts the numbering of
    /// orders, so it would misread a report about an earlier order.
    fn forget_order_numbers(&mut self);

    /// Applies the settings, which the agent sends as its first command and after each configuration change.
    fn configure(&mut self, settings: ReplicaSettings, agent: &AgentLink) -> Result<(), String>;

    /// Carries out one order. Reports about it may be sent later.
    ///
    /// On [`ReplicaOrder::Rebuild`], the store stops its server, and the next [`ReplicaOrder::Reinitialise`]
    /// removes the old replica before copying anything. Once it has sent `Reinitialise`, the agent considers
    /// the replica partial, so the store must report its state again even if the order fails or has no
    /// effect.
    fn handle_order(&mut self, order: ReplicaOrder, agent: &AgentLink) -> Result<(), String>;

    /// Makes the replica accept writes. The promotion may continue after this returns, and
    /// [`ReplicaStore::promotion_result`] tells when it has finished.
    fn promote(&mut self, agent: &AgentLink) -> Result<(), String>;

    /// Returns the result of the last promotion, or `None` while it is still running. A store overrides this
    /// if its promotions depend on later orders.
    fn promotion_result(&mut self) -> Option<Result<(), String>> {
        Some(Ok(()))
    }

    /// Stops all writes, and returns only when no further write is possible.
    fn demote(&mut self) -> Result<(), String>;

    /// Like [`ReplicaStore::demote`], and also reports each synchronous standby that may lack the last writes.
    /// A store overrides this if its clients can write without waiting for those standbys.
    fn hand_over(&mut self, _agent: &AgentLink) -> Result<(), String> {
        self.demote()
    }

    /// Stops the replica's server permanently.
    fn shut_down(&mut self) -> Result<(), String> {
        self.demote()
    }

    /// How long the keeper waits for a command before it polls the replica.
    fn time_to_next_poll(&self) -> Duration {
        POLL_INTERVAL
    }

    /// Checks the replica, and reports any changes to the agent.
    fn poll(&mut self, agent: &AgentLink) -> Result<(), String>;

    /// Returns the hung disk if the store has found one and has killed its server. The next poll must report
    /// the replica's state again.
    fn take_hung_disk(&mut self) -> Option<HungDisk> {
        None
    }

    /// Describes the replica for the status display.
    fn details(&self) -> ReplicaDetails;
}

/// Carries out `order`, and queues it for a retry if it fails.
fn execute_order(
    store: &mut dyn ReplicaStore,
    order: ReplicaOrder,
    failed_orders: &mut Vec<ReplicaOrder>,
    agent: &AgentLink,
) -> Result<(), String> {
    let result = store.handle_order(order.clone(), agent);
    if result.is_err() {
        failed_orders.push(order);
    }
    result
}

/// Shuts the replica down. A primary keeps running, because only the agent may stop a workload.
fn shut_down_unless_primary(store: &mut dyn ReplicaStore) -> Result<(), String> {
    if store.accepts_writes()? {
        return Err(
            "the configuration no longer has this replica, but its data still accepts writes".to_owned()
        );
    }
    store.shut_down()
}

/// Manages the replica until the agent orders replication to stop. Each log line begins with `log_prefix`.
pub(crate) fn keep_replica(
    mut store: Box<dyn ReplicaStore>,
    log_prefix: &str,
    agent: &AgentLink,
    events: &Receiver<AgentEvent>,
) {
    let mut is_configured = false;
    let mut last_logged_error = String::new();
    let mut last_sent_details = ReplicaDetails::default();
    // The command number of the promotion in progress.
    let mut pending_promotion = None;
    // An order can fail temporarily, for example because the disk is full.
    let mut failed_orders: Vec<ReplicaOrder> = Vec::new();
    let mut next_retry_at = Instant::now();
    let mut is_shutdown_ordered = false;
    let mut next_keepalive_at = Instant::now();
    // Events that arrived while the disk was hung.
    let mut deferred_events = VecDeque::new();

    loop {
        if let Some(disk) = store.take_hung_disk() {
            deferred_events = disk.wait(agent, events, || {
                store.forget_order_numbers();
                failed_orders.clear();
            });
            last_sent_details = ReplicaDetails::default();
        }

        if Instant::now() >= next_keepalive_at {
            next_keepalive_at = Instant::now() + KEEPALIVE_INTERVAL;
            agent.send(&ReplicaKeeperMessage::CommandStarted(KEEPALIVE_COMMAND_NUMBER));
        }

        let timeout =
            if pending_promotion.is_some() { FAST_POLL_INTERVAL } else { store.time_to_next_poll() };
        let event = match deferred_events.pop_front() {
            Some(event) => Ok(event),
            None => events.recv_timeout(timeout),
        };

        let result = match event {
            Ok(AgentEvent::Connected(stream)) => {
                agent.connect(stream);
                agent.send(&ReplicaKeeperMessage::CommandStarted(KEEPALIVE_COMMAND_NUMBER));
                store.forget_order_numbers();
                failed_orders.clear();
                Ok(())
            }
            Ok(AgentEvent::Command(ReplicaKeeperCommand::Configure(settings))) => {
                is_configured = true;
                is_shutdown_ordered = false;
                last_sent_details = ReplicaDetails::default();
                store.configure(settings, agent)
            }
            Ok(AgentEvent::Command(ReplicaKeeperCommand::Order(ReplicaOrder::StopReplicating))) => {
                is_shutdown_ordered = true;
                Ok(())
            }
            Err(RecvTimeoutError::Timeout) if is_shutdown_ordered => {
                match shut_down_unless_primary(&mut *store) {
                    Ok(()) => return,
                    Err(error) => {
                        pause(RETRY_INTERVAL);
                        Err(error)
                    }
                }
            }
            Ok(AgentEvent::Command(ReplicaKeeperCommand::Order(order))) => {
                failed_orders.retain(|old| discriminant(old) != discriminant(&order));
                execute_order(&mut *store, order, &mut failed_orders, agent)
            }
            Ok(AgentEvent::Command(ReplicaKeeperCommand::Promote(number))) => {
                agent.send(&ReplicaKeeperMessage::CommandStarted(number));
                match store.promote(agent) {
                    Ok(()) => pending_promotion = Some(number),
                    Err(error) => agent.send(&ReplicaKeeperMessage::CommandDone(number, Err(error))),
                }
                Ok(())
            }
            Ok(AgentEvent::Command(ReplicaKeeperCommand::Demote(number))) => {
                pending_promotion = None;
                agent.send(&ReplicaKeeperMessage::CommandStarted(number));
                agent.send(&ReplicaKeeperMessage::CommandDone(number, store.hand_over(agent)));
                Ok(())
            }
            Err(RecvTimeoutError::Timeout)
                if is_configured && !failed_orders.is_empty() && Instant::now() > next_retry_at =>
            {
                next_retry_at = Instant::now() + RETRY_INTERVAL;
                // Every order is retried, and the first error is the one that gets logged.
                let mut first_error = Ok(());
                for order in std::mem::take(&mut failed_orders) {
                    let result = execute_order(&mut *store, order, &mut failed_orders, agent);
                    first_error = first_error.and(result);
                }
                first_error
            }
            Err(RecvTimeoutError::Timeout) if is_configured => store.poll(agent),
            Ok(AgentEvent::Command(ReplicaKeeperCommand::OtherReplicas(_)))
            | Err(RecvTimeoutError::Timeout) => Ok(()),
            Err(RecvTimeoutError::Disconnected) => return,
        };

        if let Some(number) = pending_promotion
            && let Some(promotion_result) = store.promotion_result()
        {
            pending_promotion = None;
            agent.send(&ReplicaKeeperMessage::CommandDone(number, promotion_result));
        }

        // A lasting failure recurs at every poll, so it is logged only when it changes.
        let error = result.err().unwrap_or_default();
        if error != last_logged_error && !error.is_empty() {
            eprintln!("{log_prefix}{error}");
        }
        last_logged_error = error;

        let details = store.details();
        if details != last_sent_details {
            let version = Some(VERSION.to_owned());
            agent.send(&ReplicaKeeperMessage::Details(Box::new(ReplicaDetails {
                version,
                ..details.clone()
            })));
            last_sent_details = details;
        }
    }
}
