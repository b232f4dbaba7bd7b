//! The loop that every kind of data has in common: it takes the agent's orders, and looks at the data in between.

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

/// How often the data is looked at. The clients of a primary may wait until a change is seen.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the data is looked at while clients wait for a step, such as a promotion.
pub(crate) const FAST_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The time between two attempts to carry out an order that fails.
const ATTEMPT: Duration = Duration::from_secs(1);

/// A program with data of which each host keeps a copy, such as PostgreSQL. Its reports go to the agent.
pub(crate) trait ReplicaStore {
    /// The user whose rights the keeper needs. `None`: those of root.
    fn user(&self) -> Option<&'static str>;

    /// Ends the work that an earlier keeper at this socket has left behind, and that would do harm.
    fn clean_up_previous_keeper(&mut self, _socket: &Path) -> Result<(), String> {
        Ok(())
    }

    /// Whether the data accepts writes on this host, or is about to. SAFE-1: a failed reading is an error, and never `false`.
    fn accepts_writes(&self) -> Result<bool, String>;

    /// Declares the data on this host as the origin of all copies.
    fn declare_origin(&self, host: HostId) -> Result<(), String>;

    /// A new agent numbers its orders anew, so no report about an earlier order may follow. It gives its own orders again.
    fn forget_order_numbers(&mut self);

    /// The first command of an agent, and each change of the configuration.
    fn configure(&mut self, settings: ReplicaSettings, agent: &AgentLink) -> Result<(), String>;

    /// Orders are carried out one after the other. Reports about them may follow later. At [`ReplicaOrder::Rebuild`], the data program stops, and
    /// the next [`ReplicaOrder::Reinitialise`] removes the old copy before it copies anything. From that order on, the engine takes the copy for partial,
    /// so its state has to be reported again, even if the order fails or has no effect.
    fn handle_order(&mut self, order: ReplicaOrder, agent: &AgentLink) -> Result<(), String>;

    /// Lets the data accept writes. It returns when the data does, or when [`ReplicaStore::promotion_result`] is to be asked.
    fn promote(&mut self, agent: &AgentLink) -> Result<(), String>;

    /// The result of a promotion that goes on after [`ReplicaStore::promote`] has returned, because it depends on later orders. `None`: it still goes
    /// on.
    fn promotion_result(&mut self) -> Option<Result<(), String>> {
        Some(Ok(()))
    }

    /// Ends all writes. It returns when no write is possible any more.
    fn demote(&mut self) -> Result<(), String>;

    /// Stops the data program for good.
    fn shut_down(&mut self) -> Result<(), String> {
        self.demote()
    }

    /// How long the keeper waits for an order before it looks at the data.
    fn time_to_next_poll(&self) -> Duration {
        POLL_INTERVAL
    }

    /// Looks at the data, and reports what has changed.
    fn poll(&mut self, agent: &AgentLink) -> Result<(), String>;

    /// The last look has killed the data program, and has found that its disk hangs. The next look reports the copy again.
    fn take_hung_disk(&mut self) -> Option<HungDisk> {
        None
    }

    /// For people.
    fn details(&self) -> ReplicaDetails;
}

fn obey(
    store: &mut dyn ReplicaStore,
    order: ReplicaOrder,
    failed: &mut Vec<ReplicaOrder>,
    agent: &AgentLink,
) -> Result<(), String> {
    let done = store.handle_order(order.clone(), agent);
    if done.is_err() {
        failed.push(order);
    }
    done
}

/// A primary goes on, because only the agent may stop a workload.
fn end(store: &mut dyn ReplicaStore) -> Result<(), String> {
    if store.accepts_writes()? {
        return Err(
            "the configuration no longer has this replica, but its data still accepts writes".to_owned()
        );
    }
    store.shut_down()
}

/// Keeps the copy until the agent ends it. Each line of the log begins with `prefix`.
pub(crate) fn keep_replica(
    mut store: Box<dyn ReplicaStore>,
    prefix: &str,
    agent: &AgentLink,
    events: &Receiver<AgentEvent>,
) {
    let mut is_configured = false;
    let mut said = String::new();
    let mut told = ReplicaDetails::default();
    let mut promotion = None;
    // Such as a sync set for which the disk had no room.
    let mut failed: Vec<ReplicaOrder> = Vec::new();
    let mut next_attempt = Instant::now();
    let mut is_to_end = false;
    let mut next_sign = Instant::now();
    let mut waiting = VecDeque::new();
    loop {
        if let Some(disk) = store.take_hung_disk() {
            waiting = disk.wait(agent, events, || {
                store.forget_order_numbers();
                failed.clear();
            });
            told = ReplicaDetails::default();
        }
        if Instant::now() >= next_sign {
            next_sign = Instant::now() + KEEPALIVE_INTERVAL;
            agent.send(&ReplicaKeeperMessage::CommandStarted(KEEPALIVE_COMMAND_NUMBER));
        }
        let wait = if promotion.is_some() { FAST_POLL_INTERVAL } else { store.time_to_next_poll() };
        let done = match waiting.pop_front().map_or_else(|| events.recv_timeout(wait), Ok) {
            Ok(AgentEvent::Connected(stream)) => {
                agent.connect(stream);
                agent.send(&ReplicaKeeperMessage::CommandStarted(KEEPALIVE_COMMAND_NUMBER));
                store.forget_order_numbers();
                failed.clear();
                Ok(())
            }
            Ok(AgentEvent::Command(ReplicaKeeperCommand::Configure(settings))) => {
                (is_configured, is_to_end) = (true, false);
                told = ReplicaDetails::default();
                store.configure(settings, agent)
            }
            Ok(AgentEvent::Command(ReplicaKeeperCommand::Order(ReplicaOrder::StopReplicating))) => {
                is_to_end = true;
                Ok(())
            }
            Err(RecvTimeoutError::Timeout) if is_to_end => match end(&mut *store) {
                Ok(()) => return,
                failed @ Err(_) => {
                    pause(ATTEMPT);
                    failed
                }
            },
            Ok(AgentEvent::Command(ReplicaKeeperCommand::Order(order))) => {
                failed.retain(|old| discriminant(old) != discriminant(&order));
                obey(&mut *store, order, &mut failed, agent)
            }
            Ok(AgentEvent::Command(ReplicaKeeperCommand::Promote(number))) => {
                agent.send(&ReplicaKeeperMessage::CommandStarted(number));
                match store.promote(agent) {
                    Ok(()) => promotion = Some(number),
                    failed @ Err(_) => agent.send(&ReplicaKeeperMessage::CommandDone(number, failed)),
                }
                Ok(())
            }
            Ok(AgentEvent::Command(ReplicaKeeperCommand::Demote(number))) => {
                promotion = None;
                agent.send(&ReplicaKeeperMessage::CommandStarted(number));
                agent.send(&ReplicaKeeperMessage::CommandDone(number, store.demote()));
                Ok(())
            }
            Err(RecvTimeoutError::Timeout)
                if is_configured && !failed.is_empty() && Instant::now() > next_attempt =>
            {
                next_attempt = Instant::now() + ATTEMPT;
                let again = std::mem::take(&mut failed);
                let done = again.into_iter().map(|order| obey(&mut *store, order, &mut failed, agent));
                done.fold(Ok(()), Result::and)
            }
            Err(RecvTimeoutError::Timeout) if is_configured => store.poll(agent),
            Ok(AgentEvent::Command(ReplicaKeeperCommand::OtherReplicas(_)))
            | Err(RecvTimeoutError::Timeout) => Ok(()),
            Err(RecvTimeoutError::Disconnected) => return,
        };
        if let Some(number) = promotion
            && let Some(promoted) = store.promotion_result()
        {
            promotion = None;
            agent.send(&ReplicaKeeperMessage::CommandDone(number, promoted));
        }
        // A failure comes back at each look.
        let why = done.err().unwrap_or_default();
        if why != said && !why.is_empty() {
            eprintln!("{prefix}{why}");
        }
        said = why;
        let details = store.details();
        if details != told {
            let version = Some(VERSION.to_owned());
            agent.send(&ReplicaKeeperMessage::Details(Box::new(ReplicaDetails {
                version,
                ..details.clone()
            })));
            told = details;
        }
    }
}
