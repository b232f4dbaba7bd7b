//! Fences lost hosts, so that their workloads can safely start elsewhere.
//!
//! A host that stops answering may still be running its workloads. Before another host takes them over, the
//! cluster *fences* the lost host: it powers the host off through a *fence device* such as a BMC, or isolates
//! it from shared storage or the network. A fence succeeds only when the device is read back in the new
//! state. Such a result is called a *proof*.
//!
//! These terms are used in all submodules. `witness/proto/PROTOCOL.md` has the full rules.
//!
//! - An *incarnation* is one membership of a host, which lasts until the host reboots or leaves. A fence is
//!   aimed at one incarnation, its *victim*.
//! - The *electorate* is the list of voting members. The *view* is the part of the electorate that is fully
//!   connected with this host. A member is *lost* while it is outside the view and not proven dead.
//! - The *coordinator* is the host with the lowest id in a view that has quorum.
//! - An *order* is a command to a fence device.
//! - A host's *paths* are its connections to shared storage or the network. Isolation closes them.
//!
//! This file holds the shared state. To follow a fence from start to end, read `fence` (who is fenced, and
//! when), `orders` (how a command reaches a device), `outcomes` (what follows from the result) and `power`
//! (how the host is powered on again).

mod budget;
mod delay;
mod device_checks;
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
use peer_firewall::PeerFirewall;
use power::PowerStates;
use restore::PendingRestore;

/// The value of [`RunningFence::failed_power_level`] once all levels of power devices have failed.
const ALL_POWER_LEVELS: u8 = u8::MAX;

/// The expiry time of an order whose authorization does not depend on a quorum.
const NEVER_EXPIRES: Time = Time(u64::MAX);

/// The state of all fences and device orders in progress.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct FencingState {
    running: BTreeMap<Incarnation, RunningFence>,
    /// The pending *restores*, which undo a fence by powering a host on or by opening its paths.
    restores: BTreeMap<(HostId, FenceEffect), PendingRestore>,
    /// The joining incarnations whose paths are open, with no earlier order pending that could close them
    /// again.
    unfenced_incarnations: BTreeSet<Incarnation>,
    /// The time until which a device may still execute an order that it never answered.
    unanswered_orders_until: BTreeMap<(HostId, FenceEffect), Time>,
    /// The hosts whose paths may be closed, and that this host has not opened since.
    hosts_with_closed_paths: BTreeSet<HostId>,
    /// The state of the local firewall's rules against each other host.
    peer_firewalls: BTreeMap<HostId, PeerFirewall>,
    /// For each host, the sequence number of the first heartbeat that carried our latest order to block or
    /// unblock it. A peer's report about its firewall counts only if the peer has received that heartbeat or
    /// a later one.
    firewall_order_seqs: BTreeMap<HostId, Seq>,
    orders_awaiting_journal: BTreeMap<JournalTicket, OrderAwaitingJournal>,
    in_flight: BTreeMap<DeviceOrderId, InFlightOrder>,
    next_order_id: u64,
    path_tests: BTreeMap<DeviceId, FencePathTest>,
    /// The last reading of each device in the journal, so that identical readings are not recorded again.
    #[serde(default)]
    recorded_readings: BTreeMap<DeviceId, DeviceReading>,
    /// The votes that this agent process has given to other hosts.
    #[serde(default)]
    vote_history: VoteHistory<MAX_HOSTS>,
    /// The last report from the witness (the external tie-breaker) about its votes: the sequence number of
    /// our request, the time of the answer, and for how long the witness had voted only for views that
    /// include this host.
    #[serde(default)]
    witness_vote_report: Option<(Seq, Time, Duration)>,
    #[serde(default)]
    power: PowerStates,
    /// Whether this host was admitted in a cold start, and has not seen its paths open since. No coordinator
    /// has then opened them.
    #[serde(default)]
    pub(in crate::engine) may_have_closed_paths: bool,
    /// The last manual fence or unfence of each host. Used only for status output, so snapshots omit it.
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

    pub(crate) fn note_witness_vote_history(&mut self, request_seq: Seq, now: Time, included_for: Duration) {
        self.witness_vote_report = Some((request_seq, now, included_for));
    }

    pub(super) fn power(&self) -> &PowerStates {
        &self.power
    }

    pub(crate) fn path_test(&self, device: DeviceId) -> Option<&FencePathTest> {
        self.path_tests.get(&device)
    }
}

/// The results of the periodic test that checks whether this host can use a fence device.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename = "Path")]
pub(crate) struct FencePathTest {
    pub(crate) last_success_at: Option<Time>,
    /// The error of the last test, if it failed.
    pub(crate) error: Option<String>,
    /// Whether the device read `on` in the last successful test.
    #[serde(default)]
    pub(crate) has_read_on: bool,
    /// Whether the device read `off` in the last successful test.
    #[serde(default)]
    pub(crate) has_read_off: bool,
    /// When the last test ended. Used only for status output, so snapshots omit it.
    #[serde(skip)]
    pub(crate) tested_at: Option<Time>,
}

/// Who ordered a fence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FenceAuthority {
    /// The fence is automatic, and needs quorum (SAFE-2). The coordinator runs it, unless only another member
    /// can reach the victim's power devices.
    Coordinator,
    /// An operator ordered the fence through this host, which must have quorum.
    Operator,
    /// An operator ordered the fence of a host that is not a member, for example because it hangs while it
    /// boots. No workload waits for such a fence.
    OperatorForNonMember,
}

/// A fence in progress. Powering the victim off and isolating it are tracked separately, and can overlap.
#[derive(Debug, Serialize, Deserialize)]
struct RunningFence {
    power_fence: Fence,
    /// `None` until isolation begins, and for a host that has no device for isolation.
    isolation_fence: Option<Fence>,
    authority: FenceAuthority,
    start_mode: FenceStartMode,
    /// The highest level of power devices that has failed, or [`ALL_POWER_LEVELS`]. Levels are tried in
    /// ascending order, so this decides when isolation begins.
    failed_power_level: Option<u8>,
    /// The device errors of the level that failed last.
    last_failures: String,
}

impl RunningFence {
    fn fence_mut(&mut self, effect: FenceEffect) -> Option<&mut Fence> {
        match effect {
            FenceEffect::Power => Some(&mut self.power_fence),
            FenceEffect::Storage | FenceEffect::Network => self.isolation_fence.as_mut(),
        }
    }

    fn has_power_fence_failed(&self) -> bool {
        self.failed_power_level == Some(ALL_POWER_LEVELS)
    }
}

/// Why an order is sent. This decides what authorizes the order, and who receives the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum OrderPurpose {
    Fence(Incarnation),
    /// Power a host on again, or open its paths.
    Restore(HostId, FenceEffect),
    /// Make sure that a silent host is off, so that a cluster can form or continue without it.
    ColdStart(HostId),
    /// Block or unblock an incarnation in the local firewall.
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

/// An order that is held back until its journal record is on disk.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct OrderAwaitingJournal {
    purpose: OrderPurpose,
    order: LadderOrder,
}

/// An order that has been handed to the device driver, and has not been answered yet.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct InFlightOrder {
    purpose: OrderPurpose,
    device: DeviceId,
    command: DeviceCommand,
    attempt: u32,
    sent_at: Time,
    /// The previous power-off order to this device. If the device rejects the new order, the previous one can
    /// still take effect.
    #[serde(default)]
    earlier_power_off: Option<LocalPowerOff>,
    /// Whether the quorum that authorized the order has been lost. If so, the driver may no longer transmit
    /// the order, but an answer is still processed.
    #[serde(default)]
    has_outlived_quorum: bool,
}

/// What this host remembers about the hosts that were lost or fenced.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LostHosts {
    /// The recent fences, oldest first. They count towards the limit on automatic fences (SAFE-8), and decide
    /// whether a host is quarantined.
    fence_times: Vec<(Incarnation, Time)>,
    /// The hosts that are kept out of the cluster because they were fenced too often. A quarantine ends when
    /// an operator lets the host return, or when the host becomes a voter again.
    quarantined: BTreeSet<HostId>,
    /// The hosts that an operator has allowed to return, and that are not voters yet.
    allowed_to_return: BTreeSet<HostId>,
    /// When each host was last allowed to return. Earlier fences do not count towards its next quarantine.
    fences_counted_from: BTreeMap<HostId, Time>,
    /// For each lost member, when that member or the witness was first heard again, or `None` until then. The
    /// member then gets some time to reconnect before it is fenced. See `track_reconnecting_members`.
    heard_again_at: BTreeMap<Incarnation, Option<Time>>,
    /// The incarnations that would have been fenced, had fencing not been in shadow mode or disarmed.
    #[serde(rename = "shadow_fenced")]
    withheld_fence_victims: BTreeSet<Incarnation>,
    coordinator_since: Option<Time>,
    /// Since when each fenced host has been expected to boot and rejoin.
    #[serde(default)]
    expected_back_since: BTreeMap<HostId, Time>,
    #[serde(default)]
    fence_delays: delay::FenceDelays,
    /// For each fence that happened before this host booted, its age at boot. The clock starts at boot, so
    /// `fence_times` lists these fences at time zero.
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
            withheld_fence_victims: BTreeSet::new(),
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
        self.fences_before_boot.iter().map(|(victim, before_boot)| (*victim, *before_boot)).collect()
    }

    /// Returns each fenced incarnation with the age of its fence.
    pub(crate) fn fence_ages(&self, now: Time) -> impl Iterator<Item = (Incarnation, Duration)> {
        self.fence_times.iter().map(move |(victim, fenced_at)| {
            let before_boot = self.fences_before_boot.get(victim).copied().unwrap_or_default();
            (*victim, Duration(now.since(*fenced_at).0.saturating_add(before_boot.0)))
        })
    }

    pub(crate) fn quarantined(&self) -> &BTreeSet<HostId> {
        &self.quarantined
    }

    /// Tracks since when this host has been the coordinator.
    pub(crate) fn set_coordinator(&mut self, is_coordinator: bool, now: Time) {
        if is_coordinator {
            self.coordinator_since.get_or_insert(now);
        } else {
            self.coordinator_since = None;
        }
    }
}

/// Returns a placeholder for use in orders and records that concern a host rather than one of its
/// incarnations.
fn placeholder_incarnation(host: HostId) -> Incarnation {
    Incarnation::new(host, [0; 8])
}

fn is_placeholder(incarnation: Incarnation) -> bool {
    incarnation == placeholder_incarnation(incarnation.host)
}

/// Extracts the reading from a device's answer. An error or any other answer counts as `Unknown`.
pub(super) fn reading_from_answer(answer: &Result<DeviceResponse, DeviceError>) -> DeviceReading {
    match answer {
        Ok(DeviceResponse::Reading(reading)) => *reading,
        Ok(
            DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState | DeviceResponse::PathVerified(_),
        )
        | Err(_) => DeviceReading::Unknown,
    }
}
