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
mod returning_hosts;
mod sites;
mod storage_loss;
mod unproven_hosts;

use std::collections::{BTreeMap, BTreeSet};

use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, Fence, FenceEffect, FenceStartMode,
    LadderOrder,
};
use palisade_proto::{Duration, HostId, Incarnation, MAX_HOSTS, Seq, Time, VoteHistory};
use serde::{Deserialize, Serialize};

use crate::action::{DeviceOrderId, JournalTicket};
use crate::persisted::{LocalPowerOff, PersistedState};
use power::PowerStates;

/// The rest after a try that failed to give something back; it doubles up to [`MAX_RESTORE_RETRY_DELAY`].
const RESTORE_REST: Duration = Duration::secs(5);
const MAX_RESTORE_RETRY_DELAY: Duration = Duration::secs(60);

/// After this time, a reading of a firewall is too old to count.
const FIREWALL_STALE: Duration = Duration::secs(3);
/// The pause before a failed change of a firewall is tried again; it doubles up to [`FIREWALL_REST_MAX`].
const FIREWALL_RETRY_DELAY: Duration = Duration::secs(1);
const FIREWALL_REST_MAX: Duration = Duration::secs(60);

/// Everything under way with fence devices.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct FencingState {
    running: BTreeMap<Incarnation, RunningFence>,
    restores: BTreeMap<(HostId, FenceEffect), PendingRestore>,
    /// Lives that are not counted yet whose paths read open, by an order that nothing of ours can undo any more.
    unfenced_incarnations: BTreeSet<Incarnation>,
    /// Until when an order that was never answered may execute, of those that open or close the paths of a host.
    unanswered_orders_until: BTreeMap<(HostId, FenceEffect), Time>,
    /// Whose paths this host closed in a life that is dead, and has not opened since.
    hosts_with_closed_paths: BTreeSet<HostId>,
    /// The state of this host's own firewall towards each other host.
    peer_firewalls: BTreeMap<HostId, PeerFirewall>,
    /// The seq that whoever answers the last order about everybody's firewalls has heard.
    firewall_order_seqs: BTreeMap<HostId, Seq>,
    orders_awaiting_journal: BTreeMap<JournalTicket, OrderAwaitingJournal>,
    in_flight: BTreeMap<DeviceOrderId, InFlightOrder>,
    next_order_id: u64,
    /// The last proof of each path, and what is wrong with it.
    path_tests: BTreeMap<DeviceId, Path>,
    /// The last reading of each device since its last order. The journal gets no repetitions.
    #[serde(default)]
    recorded_readings: BTreeMap<DeviceId, DeviceReading>,
    /// The votes of this process for other hosts.
    #[serde(default)]
    vote_history: VoteHistory<MAX_HOSTS>,
    /// The last question for the votes of the witness that was answered, when, and for how long they had named this host.
    #[serde(default)]
    witness_vote_report: Option<(Seq, Time, Duration)>,
    #[serde(default)]
    power: PowerStates,
    /// Only for people, so recordings leave it out.
    #[serde(skip)]
    manual_orders: BTreeMap<HostId, manual::ManualFenceOrder>,
}

impl FencingState {
    pub(crate) fn restore(saved: &PersistedState, now: Time) -> Self {
        Self { power: PowerStates::restore(saved), vote_history: VoteHistory::new(now), ..Self::default() }
    }

    pub(super) fn restore_power_states(&mut self, saved: &PersistedState) {
        self.power = PowerStates::restore(saved);
    }

    pub(crate) fn note_vote(&mut self, view: &[Incarnation], now: Time) {
        self.vote_history.record(view, now);
    }

    pub(crate) fn note_witness_votes(&mut self, ask: Seq, now: Time, voted: Duration) {
        self.witness_vote_report = Some((ask, now, voted));
    }

    pub(super) fn power(&self) -> &PowerStates {
        &self.power
    }

    pub(crate) fn path_test(&self, device: DeviceId) -> Option<&Path> {
        self.path_tests.get(&device)
    }
}

/// When a fence path was last proven, and how the last try ended.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Path {
    pub(crate) last_success_at: Option<Time>,
    pub(crate) error: Option<String>,
    /// Whether the host read on when the device was last asked.
    #[serde(default)]
    pub(crate) has_read_on: bool,
    /// When the last try ended. Only for people: nothing is decided by it, and recordings leave it out.
    #[serde(skip)]
    pub(crate) tested_at: Option<Time>,
}

/// Who ordered a fence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FenceAuthority {
    /// SAFE-2: the coordinator of a quorate view, or the member that switches the power for it.
    Coordinator,
    /// An operator at this quorate host.
    Operator,
    /// An operator, for a host that is not a member, and may hang in its shutdown or boot. No workload waits for this fence.
    OperatorForNonMember,
}

#[derive(Debug, Serialize, Deserialize)]
struct RunningFence {
    power_fence: Fence,
    /// Its storage or its network; absent while power alone is tried, and where there is no such device.
    isolation_fence: Option<Fence>,
    authority: FenceAuthority,
    start_mode: FenceStartMode,
    /// The highest level of power that failed: what comes after it in the ladder may begin.
    failed_power_level: Option<u8>,
    /// The answers of the devices of the level that failed last.
    last_failures: String,
}

impl RunningFence {
    fn fence_mut(&mut self, effect: FenceEffect) -> Option<&mut Fence> {
        match effect {
            FenceEffect::Power => Some(&mut self.power_fence),
            FenceEffect::Storage | FenceEffect::Network => self.isolation_fence.as_mut(),
        }
    }
}

/// The purpose of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum OrderPurpose {
    Fence(Incarnation),
    Restore(HostId, FenceEffect),
    ColdStart(HostId),
    /// To keep this life out by this host's own firewall, or to let its host through again.
    PeerFirewall(Incarnation),
}

impl OrderPurpose {
    fn host(self) -> HostId {
        match self {
            Self::Fence(victim) | Self::PeerFirewall(victim) => victim.host,
            Self::Restore(host, _) | Self::ColdStart(host) => host,
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct OrderAwaitingJournal {
    purpose: OrderPurpose,
    order: LadderOrder,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct InFlightOrder {
    purpose: OrderPurpose,
    device: DeviceId,
    command: DeviceCommand,
    attempt: u32,
    sent_at: Time,
    /// The order to power off that still stands if the device rejects this one.
    #[serde(default)]
    earlier_power_off: Option<LocalPowerOff>,
    /// The quorum under which it was given has ended. Its answer still counts.
    #[serde(default)]
    has_outlived_quorum: bool,
}

/// Something that a host is to get back.
#[derive(Debug, Serialize, Deserialize)]
struct PendingRestore {
    /// For which life; for power, whichever comes.
    incarnation: Incarnation,
    /// Absent while it rests after a try that failed.
    running_attempt: Option<Fence>,
    retry_at: Time,
    retry_delay: Duration,
    /// The answer of the last device that failed to restore the host.
    last_error: Option<String>,
}

impl PendingRestore {
    /// To begin at `retry_at`.
    fn new(whom: Incarnation, again_at: Time) -> Self {
        Self {
            incarnation: whom,
            running_attempt: None,
            retry_at: again_at,
            retry_delay: RESTORE_REST,
            last_error: None,
        }
    }
}

/// The state of this host's own firewall towards one other host.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct PeerFirewall {
    /// The life that is kept out, or was; without a name while a new process looks what an earlier one has left.
    incarnation: Incarnation,
    /// Whether it is to be kept out. Else the wall goes, and then this.
    should_block: bool,
    /// Read from the firewall after the last change.
    last_reading: Option<DeviceReading>,
    read_at: Time,
    /// When to do the next thing, or to look again.
    due_at: Time,
    /// Before the next try, if this one does not help.
    retry_delay: Duration,
    /// A switch was sent since it last read as it should.
    has_switched: bool,
    /// Until when an answer is awaited.
    answer_deadline: Option<Time>,
}

impl PeerFirewall {
    fn restored(against: Incarnation, now: Time) -> Self {
        let (reads, asked) = (None, None);
        Self {
            incarnation: against,
            should_block: true,
            last_reading: reads,
            read_at: now,
            due_at: now,
            retry_delay: FIREWALL_RETRY_DELAY,
            has_switched: false,
            answer_deadline: asked,
        }
    }

    /// Of a host that nothing is known about.
    fn unknown(host: HostId, now: Time) -> Self {
        Self { should_block: false, ..Self::restored(Incarnation::new(host, [0; 8]), now) }
    }

    /// Whether it has a life to name.
    fn has_incarnation(&self) -> bool {
        self.incarnation.id.0 != [0; 8]
    }

    fn is_blocking(&self, now: Time) -> bool {
        self.should_block
            && self.last_reading == Some(DeviceReading::Off)
            && now < self.read_at.after(FIREWALL_STALE)
    }

    /// Begins anew.
    fn set_should_block(&mut self, wanted: bool, now: Time) {
        (self.should_block, self.last_reading, self.due_at, self.retry_delay, self.has_switched) =
            (wanted, None, now, FIREWALL_RETRY_DELAY, false);
    }

    /// The change has failed. The next attempts follow at growing intervals.
    fn back_off(&mut self, now: Time) {
        self.due_at = now.after(self.retry_delay);
        self.retry_delay = Duration(self.retry_delay.0.saturating_mul(2).min(FIREWALL_REST_MAX.0));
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
    allowed_to_return: BTreeSet<HostId>,
    /// Since when only the fences of a host count towards a quarantine: since an operator let it return.
    fences_counted_from: BTreeMap<HostId, Time>,
    /// Lives outside the view that were lost without a word, and when each, or the witness after a silence, was first heard since. A life
    /// that is heard, and lacks the links of new processes alone, counts from when it was lost.
    heard_again_at: BTreeMap<Incarnation, Option<Time>>,
    /// The lives that a fence in shadow mode would have been for.
    shadow_fenced: BTreeSet<Incarnation>,
    /// Since when this host has been the coordinator.
    coordinator_since: Option<Time>,
    /// Hosts that were fenced, have their power back as far as this host knows, and are not counted: since when.
    #[serde(default)]
    expected_back_since: BTreeMap<HostId, Time>,
    #[serde(default)]
    fence_delays: delay::FenceDelays,
    /// The boot clock has no time for a fence before the boot. It has the time zero in `fence_times`, and was so much earlier.
    #[serde(default)]
    fences_before_boot: BTreeMap<Incarnation, Duration>,
    #[serde(default)]
    storage_fence: storage_loss::StorageFence,
}

impl LostHosts {
    pub(crate) fn restore(saved: &PersistedState) -> Self {
        Self {
            fence_times: saved.fence_times.clone(),
            quarantined: saved.quarantined.iter().copied().collect(),
            allowed_to_return: BTreeSet::new(),
            fences_counted_from: BTreeMap::new(),
            heard_again_at: BTreeMap::new(),
            shadow_fenced: BTreeSet::new(),
            coordinator_since: None,
            expected_back_since: BTreeMap::new(),
            fence_delays: delay::FenceDelays::default(),
            storage_fence: storage_loss::StorageFence::default(),
            fences_before_boot: saved.fences_before_boot.iter().copied().collect(),
        }
    }

    pub(crate) fn fence_times(&self) -> &[(Incarnation, Time)] {
        &self.fence_times
    }

    pub(crate) fn fences_before_boot(&self) -> Vec<(Incarnation, Duration)> {
        self.fences_before_boot.iter().map(|(who, before)| (*who, *before)).collect()
    }

    /// Each fenced life, and how long ago its fence was.
    pub(crate) fn fence_ages(&self, now: Time) -> impl Iterator<Item = (Incarnation, Duration)> {
        self.fence_times.iter().map(move |(who, time)| {
            let before = self.fences_before_boot.get(who).map_or(0, |before| before.0);
            (*who, Duration(now.since(*time).0.saturating_add(before)))
        })
    }

    pub(crate) fn quarantined(&self) -> &BTreeSet<HostId> {
        &self.quarantined
    }

    /// Notes whether this host is the coordinator.
    pub(crate) fn set_coordinator(&mut self, coordinates: bool, now: Time) {
        let since = self.coordinator_since.unwrap_or(now);
        self.coordinator_since = coordinates.then_some(since);
    }
}

/// What the answer to a reading says about the power. A failure says nothing.
pub(super) fn reading_from_answer(answer: &Result<DeviceResponse, DeviceError>) -> DeviceReading {
    match answer {
        Ok(DeviceResponse::Reading(reading)) => *reading,
        Ok(
            DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState | DeviceResponse::PathVerified(_),
        )
        | Err(_) => DeviceReading::Unknown,
    }
}
