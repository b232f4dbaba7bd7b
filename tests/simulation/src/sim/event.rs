//! What can happen next, and the queue that says when.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use palisade_core::action::{DeviceOrder, DeviceOrderId, JournalTicket};
use palisade_ladder::{DeviceError, DeviceResponse};
use palisade_proto::{Heartbeat, Incarnation, WitnessAnswer, WitnessRequest, WorkloadId};

use super::Micros;

/// When an order was given, and what it was about then.
#[derive(Clone, Copy, Debug)]
pub(super) struct OrderContext {
    pub(super) issued_at: Micros,
    /// The boot of who gave it.
    pub(super) sender_boot: u64,
    /// The boot of its victim, if that had power.
    pub(super) victim_boot: Option<u64>,
    /// The life that was to lose its power: the one that the orderer counts, otherwise the one that was there.
    pub(super) victim: Option<Incarnation>,
    /// Whether the orderer had lost all hosts of the victim's site.
    pub(super) is_site_lost: bool,
    /// Whether the orderer was a member.
    pub(super) is_from_member: bool,
    /// Whether it is the second reading after an order to power off.
    pub(super) is_second_reading: bool,
}

/// One event. Those for a process name it, and die with it.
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
    /// Through the broker: this life has left.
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
    /// A BMC carries a command out: the moment of truth.
    BmcExecutes {
        sender: usize,
        process: u64,
        order: DeviceOrder,
        context: OrderContext,
        answer_at: Micros,
    },
    /// A slow BMC has finished.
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
    /// A look that the engine has ordered is over.
    GuestPolled {
        host: usize,
        process: u64,
        id: WorkloadId,
    },
    MigrationEnds {
        step: u64,
    },
    /// The feeder of a watchdog wakes up.
    FeederWakes {
        host: usize,
        boot: u64,
    },
    /// A feed comes after the deadline, and so many more follow.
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
    /// An order about a copy arrives, or a report.
    ReplicaMessage {
        host: usize,
    },
    Reload {
        host: usize,
    },
    ReplicationStep,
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
    /// An open forecast is compared with the world.
    CompareForecast,
}

impl SimEvent {
    /// The machine that must not be frozen for this to happen.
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

/// Events by time; those of one instant in the order in which they were put in.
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

    /// The next event, unless it is later than `until`.
    pub(super) fn pop(&mut self, until: Micros) -> Option<(Micros, SimEvent)> {
        self.heap.peek().filter(|Reverse(next)| next.at <= until)?;
        self.heap.pop().map(|Reverse(entry)| (entry.at, entry.event))
    }
}
