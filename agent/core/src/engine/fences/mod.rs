//! Fencing: the orders under way, and the hosts that were lost.

mod budget;
mod delay;
mod fence;
mod isolation;
mod manual;
mod orders;
mod outcomes;
mod peer_firewall;
mod power;
mod reservations;
mod restore;
mod returning;
mod sites;
mod unproven;

use std::collections::{BTreeMap, BTreeSet};

use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, Fence, FenceEffect, FenceStartMode,
    LadderOrder,
};
use palisade_proto::{Duration, HostId, Incarnation, MAX_HOSTS, Seq, Time, VoteHistory};
use serde::{Deserialize, Serialize};

use crate::action::{OrderId, Ticket};
use crate::persisted::{OwnOff, Saved};
use power::PowerStates;

/// The rest after a try that failed to give something back; it doubles up to [`RESTORE_REST_MAX`].
const RESTORE_REST: Duration = Duration::secs(5);
const RESTORE_REST_MAX: Duration = Duration::secs(60);

/// After this time, a reading of a firewall is too old to count.
const FIREWALL_STALE: Duration = Duration::secs(3);
/// The pause before a failed change of a firewall is tried again; it doubles up to [`FIREWALL_REST_MAX`].
const FIREWALL_REST: Duration = Duration::secs(1);
const FIREWALL_REST_MAX: Duration = Duration::secs(60);

/// Everything under way with fence devices.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Fences {
    running: BTreeMap<Incarnation, Running>,
    restores: BTreeMap<(HostId, FenceEffect), Restore>,
    /// Lives that are not counted yet whose paths read open, by an order that nothing of ours can undo any more.
    opened: BTreeSet<Incarnation>,
    /// Until when an order that was never answered may execute, of those that open or close the paths of a host.
    unsettled: BTreeMap<(HostId, FenceEffect), Time>,
    /// Whose paths this host closed in a life that is dead, and has not opened since.
    closed: BTreeSet<HostId>,
    /// The state of this host's own firewall towards each other host.
    walls: BTreeMap<HostId, PeerFirewall>,
    /// The seq that whoever answers the last order about everybody's firewalls has heard.
    wall_orders: BTreeMap<HostId, Seq>,
    intended: BTreeMap<Ticket, Intended>,
    flights: BTreeMap<OrderId, Flight>,
    next_order: u64,
    /// The last proof of each path, and what is wrong with it.
    paths: BTreeMap<DeviceId, Path>,
    /// The last reading of each device since its last order. The journal gets no repetitions.
    #[serde(default)]
    recorded: BTreeMap<DeviceId, DeviceReading>,
    /// The votes of this process for other hosts.
    #[serde(default)]
    votes: VoteHistory<MAX_HOSTS>,
    /// The last question for the votes of the witness that was answered, when, and for how long they had named this host.
    #[serde(default)]
    witness_voted: Option<(Seq, Time, Duration)>,
    #[serde(default)]
    power: PowerStates,
    /// Only for people, so recordings leave it out.
    #[serde(skip)]
    manual: BTreeMap<HostId, manual::ManualOrder>,
}

impl Fences {
    pub(crate) fn restore(saved: &Saved, now: Time) -> Self {
        Self { power: PowerStates::restore(saved), votes: VoteHistory::new(now), ..Self::default() }
    }

    pub(super) fn restore_power_states(&mut self, saved: &Saved) {
        self.power = PowerStates::restore(saved);
    }

    pub(crate) fn note_vote(&mut self, view: &[Incarnation], now: Time) {
        self.votes.record(view, now);
    }

    pub(crate) fn note_witness_voted(&mut self, ask: Seq, now: Time, voted: Duration) {
        self.witness_voted = Some((ask, now, voted));
    }

    pub(super) fn power(&self) -> &PowerStates {
        &self.power
    }

    pub(crate) fn path(&self, device: DeviceId) -> Option<&Path> {
        self.paths.get(&device)
    }
}

/// When a fence path was last proven, and how the last try ended.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Path {
    pub(crate) proven: Option<Time>,
    pub(crate) error: Option<String>,
    /// Whether the host read on when the device was last asked.
    #[serde(default)]
    pub(crate) read_on: bool,
    /// When the last try ended. Only for people: nothing is decided by it, and recordings leave it out.
    #[serde(skip)]
    pub(crate) tested: Option<Time>,
}

/// Who ordered a fence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Authority {
    /// SAFE-2: the coordinator of a quorate view, or the member that switches the power for it.
    Coordinator,
    /// An operator at this quorate host.
    Operator,
    /// An operator, for a host that is not a member, and may hang in its shutdown or boot. No workload waits for this fence.
    OperatorOfOutsider,
}

#[derive(Debug, Serialize, Deserialize)]
struct Running {
    power: Fence,
    /// Its storage or its network; absent while power alone is tried, and where there is no such device.
    isolation: Option<Fence>,
    authority: Authority,
    opening: FenceStartMode,
    /// The highest level of power that failed: what comes after it in the ladder may begin.
    power_failed: Option<u8>,
    /// The answers of the devices of the level that failed last.
    setbacks: String,
}

impl Running {
    fn chain(&mut self, effect: FenceEffect) -> Option<&mut Fence> {
        match effect {
            FenceEffect::Power => Some(&mut self.power),
            FenceEffect::Storage | FenceEffect::Network => self.isolation.as_mut(),
        }
    }
}

/// The purpose of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Purpose {
    Fence(Incarnation),
    Restore(HostId, FenceEffect),
    Cold(HostId),
    /// To keep this life out by this host's own firewall, or to let its host through again.
    PeerFirewall(Incarnation),
}

impl Purpose {
    fn host(self) -> HostId {
        match self {
            Self::Fence(victim) | Self::PeerFirewall(victim) => victim.host,
            Self::Restore(host, _) | Self::Cold(host) => host,
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Intended {
    purpose: Purpose,
    order: LadderOrder,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Flight {
    purpose: Purpose,
    device: DeviceId,
    command: DeviceCommand,
    attempt: u32,
    sent: Time,
    /// The order to power off that still stands if the device rejects this one.
    #[serde(default)]
    earlier_off: Option<OwnOff>,
    /// The quorum under which it was given has ended. Its answer still counts.
    #[serde(default)]
    is_void: bool,
}

/// Something that a host is to get back.
#[derive(Debug, Serialize, Deserialize)]
struct Restore {
    /// For which life; for power, whichever comes.
    whom: Incarnation,
    /// Absent while it rests after a try that failed.
    fence: Option<Fence>,
    again_at: Time,
    rest: Duration,
    /// The answer of the last device that failed to restore the host.
    failed: Option<String>,
}

impl Restore {
    /// To begin at `again_at`.
    fn new(whom: Incarnation, again_at: Time) -> Self {
        Self { whom, fence: None, again_at, rest: RESTORE_REST, failed: None }
    }
}

/// The state of this host's own firewall towards one other host.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct PeerFirewall {
    /// The life that is kept out, or was; without a name while a new process looks what an earlier one has left.
    against: Incarnation,
    /// Whether it is to be kept out. Else the wall goes, and then this.
    wanted: bool,
    /// Read from the firewall after the last change.
    reads: Option<DeviceReading>,
    read_at: Time,
    /// When to do the next thing, or to look again.
    due: Time,
    /// Before the next try, if this one does not help.
    rest: Duration,
    /// A switch was sent since it last read as it should.
    switched: bool,
    /// Until when an answer is awaited.
    asked: Option<Time>,
}

impl PeerFirewall {
    fn restored(against: Incarnation, now: Time) -> Self {
        let (reads, asked) = (None, None);
        Self {
            against,
            wanted: true,
            reads,
            read_at: now,
            due: now,
            rest: FIREWALL_REST,
            switched: false,
            asked,
        }
    }

    /// Of a host that nothing is known about.
    fn unknown(host: HostId, now: Time) -> Self {
        Self { wanted: false, ..Self::restored(Incarnation::new(host, [0; 8]), now) }
    }

    /// Whether it has a life to name.
    fn is_named(&self) -> bool {
        self.against.id.0 != [0; 8]
    }

    fn stands(&self, now: Time) -> bool {
        self.wanted && self.reads == Some(DeviceReading::Off) && now < self.read_at.after(FIREWALL_STALE)
    }

    /// Begins anew.
    fn turn(&mut self, wanted: bool, now: Time) {
        (self.wanted, self.reads, self.due, self.rest, self.switched) =
            (wanted, None, now, FIREWALL_REST, false);
    }

    /// The change has failed. The next attempts follow at growing intervals.
    fn tire(&mut self, now: Time) {
        self.due = now.after(self.rest);
        self.rest = Duration(self.rest.0.saturating_mul(2).min(FIREWALL_REST_MAX.0));
    }
}

/// The hosts that were lost, and what becomes of them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LostHosts {
    /// Which lives lost their power by a fence, and when (SAFE-8).
    fence_times: Vec<(Incarnation, Time)>,
    /// Hosts that were fenced too often: until one of their lives is counted again, or an operator lets them return.
    quarantined: BTreeSet<HostId>,
    /// Hosts that an operator lets return, until they are counted.
    pardoned: BTreeSet<HostId>,
    /// Since when only the fences of a host count towards a quarantine: since an operator let it return.
    counts_from: BTreeMap<HostId, Time>,
    /// Lives outside the view that were lost without a word, and when each, or the witness after a silence, was first heard since. A life
    /// that is heard, and lacks the links of new processes alone, counts from when it was lost.
    heard_again: BTreeMap<Incarnation, Option<Time>>,
    /// The lives that a fence in shadow mode would have been for.
    shadowed: BTreeSet<Incarnation>,
    /// Since when this host has been the coordinator.
    coordinates_since: Option<Time>,
    /// Hosts that were fenced, have their power back as far as this host knows, and are not counted: since when.
    #[serde(default)]
    expected_back: BTreeMap<HostId, Time>,
    #[serde(default)]
    delays: delay::Delays,
    /// The boot clock has no time for a fence before the boot. It has the time zero in `fence_times`, and was so much earlier.
    #[serde(default)]
    before_boot: BTreeMap<Incarnation, Duration>,
}

impl LostHosts {
    pub(crate) fn restore(saved: &Saved) -> Self {
        Self {
            fence_times: saved.fences.clone(),
            quarantined: saved.quarantined.iter().copied().collect(),
            pardoned: BTreeSet::new(),
            counts_from: BTreeMap::new(),
            heard_again: BTreeMap::new(),
            shadowed: BTreeSet::new(),
            coordinates_since: None,
            expected_back: BTreeMap::new(),
            delays: delay::Delays::default(),
            before_boot: saved.fences_before_boot.iter().copied().collect(),
        }
    }

    pub(crate) fn fence_times(&self) -> &[(Incarnation, Time)] {
        &self.fence_times
    }

    pub(crate) fn fences_before_boot(&self) -> Vec<(Incarnation, Duration)> {
        self.before_boot.iter().map(|(who, before)| (*who, *before)).collect()
    }

    /// Each fenced life, and how long ago its fence was.
    pub(crate) fn fences_ago(&self, now: Time) -> impl Iterator<Item = (Incarnation, Duration)> {
        self.fence_times.iter().map(move |(who, time)| {
            let before = self.before_boot.get(who).map_or(0, |before| before.0);
            (*who, Duration(now.since(*time).0.saturating_add(before)))
        })
    }

    pub(crate) fn quarantined(&self) -> &BTreeSet<HostId> {
        &self.quarantined
    }

    /// Notes whether this host is the coordinator.
    pub(crate) fn coordinate(&mut self, coordinates: bool, now: Time) {
        let since = self.coordinates_since.unwrap_or(now);
        self.coordinates_since = coordinates.then_some(since);
    }
}

/// What the answer to a reading says about the power. A failure says nothing.
pub(super) fn reading_of(answer: &Result<DeviceResponse, DeviceError>) -> DeviceReading {
    match answer {
        Ok(DeviceResponse::Reading(reading)) => *reading,
        Ok(
            DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState | DeviceResponse::PathVerified(_),
        )
        | Err(_) => DeviceReading::Unknown,
    }
}
