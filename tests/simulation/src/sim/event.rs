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
pub(super) struct Given {
    pub(super) at: Micros,
    /// The boot of who gave it.
    pub(super) by_boot: u64,
    /// The boot of its victim, if that had power.
    pub(super) victim_boot: Option<u64>,
    /// The life that was to lose its power: the one that the orderer counts, otherwise the one that was there.
    pub(super) victim: Option<Incarnation>,
    /// Whether the orderer had lost all hosts of the victim's site.
    pub(super) with_its_site: bool,
    /// Whether the orderer was a member.
    pub(super) by_member: bool,
    /// Whether it is the second reading after an order to power off.
    pub(super) is_second_reading: bool,
}

/// One event. Those for a process name it, and die with it.
#[derive(Clone, Debug)]
pub(super) enum Event {
    Packet {
        to: usize,
        heartbeat: Arc<Heartbeat>,
    },
    Ask(Arc<WitnessRequest>),
    Answer {
        to: usize,
        answer: WitnessAnswer,
    },
    /// Through the broker: this life has left.
    Left {
        to: usize,
        who: Incarnation,
    },
    Tick {
        host: usize,
        process: u64,
    },
    Durable {
        host: usize,
        process: u64,
        ticket: JournalTicket,
    },
    /// A BMC carries a command out: the moment of truth.
    BmcActs {
        by: usize,
        process: u64,
        order: DeviceOrder,
        given: Given,
        say_at: Micros,
    },
    /// A slow BMC has finished.
    Switched {
        host: usize,
        by: usize,
        on: bool,
        given: Given,
    },
    BmcSays {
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
    GuestSeen {
        host: usize,
        process: u64,
        id: WorkloadId,
    },
    MigrationEnds {
        step: u64,
    },
    /// The feeder of a watchdog wakes up.
    Feeder {
        host: usize,
        boot: u64,
    },
    /// A feed comes after the deadline, and so many more follow.
    LateFeed {
        host: usize,
        boot: u64,
        more: u64,
    },
    DogBites {
        host: usize,
        boot: u64,
        fed: u64,
    },
    /// An order about a copy arrives, or a report.
    Copy {
        host: usize,
    },
    Reload {
        host: usize,
    },
    Replication,
    PowerLossAmidOrders {
        host: usize,
        back: Micros,
    },
    Boot {
        host: usize,
    },
    StartAgent {
        host: usize,
        boot: u64,
    },
    Look {
        host: usize,
        process: u64,
    },
    LookAtDisk {
        host: usize,
    },
    Sample {
        host: usize,
        process: u64,
    },
    Thaw {
        host: usize,
        boot: u64,
    },
    WitnessStarts,
    BrokerBack,
    Fault(usize),
    Judge,
    /// An open forecast is compared with the world.
    Compare,
}

impl Event {
    /// The machine that must not be frozen for this to happen.
    pub(super) fn needs(&self) -> Option<usize> {
        match self {
            Self::Packet { to, .. }
            | Self::Answer { to, .. }
            | Self::Left { to, .. }
            | Self::BmcSays { to, .. } => Some(*to),
            Self::Tick { host, .. }
            | Self::Durable { host, .. }
            | Self::WorkloadDone { host, .. }
            | Self::GuestSeen { host, .. }
            | Self::Copy { host }
            | Self::Reload { host }
            | Self::StartAgent { host, .. }
            | Self::Look { host, .. }
            | Self::LookAtDisk { host }
            | Self::Sample { host, .. } => Some(*host),
            Self::Ask(_)
            | Self::BmcActs { .. }
            | Self::Switched { .. }
            | Self::Feeder { .. }
            | Self::LateFeed { .. }
            | Self::DogBites { .. }
            | Self::Boot { .. }
            | Self::Thaw { .. }
            | Self::WitnessStarts
            | Self::BrokerBack
            | Self::Fault(_)
            | Self::Replication
            | Self::PowerLossAmidOrders { .. }
            | Self::MigrationEnds { .. }
            | Self::Compare
            | Self::Judge => None,
        }
    }
}

struct Entry {
    at: Micros,
    serial: u64,
    event: Event,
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
pub(super) struct Queue {
    heap: BinaryHeap<Reverse<Entry>>,
    serial: u64,
}

impl Queue {
    pub(super) fn push(&mut self, at: Micros, event: Event) {
        self.serial += 1;
        self.heap.push(Reverse(Entry { at, serial: self.serial, event }));
    }

    /// The next event, unless it is later than `until`.
    pub(super) fn pop(&mut self, until: Micros) -> Option<(Micros, Event)> {
        self.heap.peek().filter(|Reverse(next)| next.at <= until)?;
        self.heap.pop().map(|Reverse(entry)| (entry.at, entry.event))
    }
}
