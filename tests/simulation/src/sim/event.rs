//! The events of the discrete-event simulation, and the queue that orders them by time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use palisade_core::action::{DeviceOrder, DeviceOrderId, JournalTicket};
use palisade_ladder::{DeviceError, DeviceResponse};
use palisade_proto::{Heartbeat, Incarnation, WitnessAnswer, WitnessRequest, WorkloadId};

use super::Micros;

/// The circumstances in which an order was sent to a fence device. The checks need these when the device
/// executes the order, which may be much later.
#[derive(Clone, Copy, Debug)]
pub(super) struct OrderContext {
    pub(super) issued_at: Micros,
    /// The sender's boot count.
    pub(super) sender_boot: u64,
    /// The victim's boot count, or `None` if the victim was off or had only just been powered on.
    pub(super) victim_boot: Option<u64>,
    /// The incarnation (one run of the target host) that the order was aimed at. This is the incarnation that
    /// the sender had as a voter, or else the one that was running.
    pub(super) victim: Option<Incarnation>,
    /// Whether the sender had lost contact with all hosts at the victim's site.
    pub(super) is_site_lost: bool,
    /// Whether the sender was a member.
    pub(super) is_from_member: bool,
    /// Whether the order is the second reading after an order to power off.
    pub(super) is_second_reading: bool,
}

/// A simulated event. An event with a `process` or `boot` field is ignored if that agent process or boot has
/// ended.
#[derive(Clone, Debug)]
pub(super) enum SimEvent {
    Packet {
        to: usize,
        heartbeat: Arc<Heartbeat>,
    },
    WitnessRequest(Arc<WitnessRequest>),
    WitnessAnswer {
        to: usize,
        answer: WitnessAnswer,
    },
    /// The broker relays the news that an incarnation has left the cluster.
    LeaveNotice {
        to: usize,
        incarnation: Incarnation,
    },
    Tick {
        host: usize,
        process: u64,
    },
    JournalDurable {
        host: usize,
        process: u64,
        ticket: JournalTicket,
    },
    /// A fence device executes an order. An `answer_at` of `Micros::MAX` means that no answer is sent.
    BmcExecutes {
        sender: usize,
        process: u64,
        order: DeviceOrder,
        context: OrderContext,
        answer_at: Micros,
    },
    /// A slow BMC has finished switching the power.
    PowerSwitched {
        host: usize,
        sender: usize,
        on: bool,
        context: OrderContext,
    },
    BmcAnswer {
        to: usize,
        process: u64,
        order: DeviceOrderId,
        answer: Result<DeviceResponse, DeviceError>,
    },
    WorkloadDone {
        host: usize,
        boot: u64,
        id: WorkloadId,
        step: u64,
        fails: bool,
    },
    /// A poll of a VM's state has finished.
    GuestPolled {
        host: usize,
        process: u64,
        id: WorkloadId,
    },
    MigrationEnds {
        step: u64,
    },
    /// The task that feeds a watchdog with a short timeout wakes up.
    FeederWakes {
        host: usize,
        boot: u64,
    },
    /// The watchdog is fed although the feeder's deadline has passed, and `extra_feeds` more feeds will
    /// follow.
    LateWatchdogFeed {
        host: usize,
        boot: u64,
        extra_feeds: u64,
    },
    WatchdogExpires {
        host: usize,
        boot: u64,
        feed_id: u64,
    },
    /// An order for the host's replica, or a report from that replica, is due.
    ReplicaMessage {
        host: usize,
    },
    Reload {
        host: usize,
    },
    ReplicationStep,
    /// A host loses power while orders to the replicas are in progress.
    PowerLossAmidOrders {
        host: usize,
        back_after: Micros,
    },
    Boot {
        host: usize,
    },
    StartAgent {
        host: usize,
        boot: u64,
    },
    PollWorkloads {
        host: usize,
        process: u64,
    },
    PollDisk {
        host: usize,
    },
    ReadGuestStorage {
        host: usize,
        process: u64,
    },
    SampleProbes {
        host: usize,
        process: u64,
    },
    Thaw {
        host: usize,
        boot: u64,
    },
    WitnessStarts,
    BrokerRestored,
    Fault(usize),
    CheckLiveness,
    /// The cluster's prediction that it survives a host loss is due to be compared with the actual state.
    CompareForecast,
}

impl SimEvent {
    /// Returns the host that handles this event. The event is deferred while that host is frozen.
    pub(super) fn required_host(&self) -> Option<usize> {
        match self {
            Self::Packet { to, .. }
            | Self::WitnessAnswer { to, .. }
            | Self::LeaveNotice { to, .. }
            | Self::BmcAnswer { to, .. } => Some(*to),
            Self::Tick { host, .. }
            | Self::JournalDurable { host, .. }
            | Self::WorkloadDone { host, .. }
            | Self::GuestPolled { host, .. }
            | Self::ReplicaMessage { host }
            | Self::Reload { host }
            | Self::StartAgent { host, .. }
            | Self::PollWorkloads { host, .. }
            | Self::PollDisk { host }
            | Self::ReadGuestStorage { host, .. }
            | Self::SampleProbes { host, .. } => Some(*host),
            Self::WitnessRequest(_)
            | Self::BmcExecutes { .. }
            | Self::PowerSwitched { .. }
            | Self::FeederWakes { .. }
            | Self::LateWatchdogFeed { .. }
            | Self::WatchdogExpires { .. }
            | Self::Boot { .. }
            | Self::Thaw { .. }
            | Self::WitnessStarts
            | Self::BrokerRestored
            | Self::Fault(_)
            | Self::ReplicationStep
            | Self::PowerLossAmidOrders { .. }
            | Self::MigrationEnds { .. }
            | Self::CompareForecast
            | Self::CheckLiveness => None,
        }
    }
}

struct Entry {
    at: Micros,
    serial: u64,
    event: SimEvent,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.serial) == (other.at, other.serial)
    }
}
impl Eq for Entry {}
impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Entry {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.serial).cmp(&(other.at, other.serial))
    }
}

/// A priority queue of events. Simultaneous events are returned in insertion order.
#[derive(Default)]
pub(super) struct EventQueue {
    heap: BinaryHeap<Reverse<Entry>>,
    serial: u64,
}

impl EventQueue {
    pub(super) fn push(&mut self, at: Micros, event: SimEvent) {
        self.serial += 1;
        self.heap.push(Reverse(Entry { at, serial: self.serial, event }));
    }

    /// Removes and returns the next event, unless it is later than `until`.
    pub(super) fn pop(&mut self, until: Micros) -> Option<(Micros, SimEvent)> {
        self.heap.peek().filter(|Reverse(next)| next.at <= until)?;
        self.heap.pop().map(|Reverse(entry)| (entry.at, entry.event))
    }
}
