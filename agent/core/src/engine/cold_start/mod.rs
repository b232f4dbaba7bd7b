//! Cold start: how a first electorate forms when none may live. "No electorate may form while an older one may live. So every
//! host of H must be in the new one or proven off."

mod confirm_off;
mod lost_members;
mod readings;
mod silent_hosts;
mod start;
mod statement;

use std::collections::{BTreeMap, BTreeSet};

use palisade_ladder::{DeviceError, DeviceId, DeviceReading, DeviceResponse};
use palisade_proto::message::IncarnationSet;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{ColdStartId, HostId, Incarnation, Seq, Time};
use serde::{Deserialize, Serialize};

use crate::action::DeviceOrderId;
use lost_members::LostMembers;
pub(crate) use readings::CONFIRMING_READINGS;
use statement::DeathStatement;

/// The state of a cold start: this host's lock and, if it decides, how far it is.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ColdStart {
    lock: Option<ColdStartId>,
    commit: Option<ColdStartCommit>,
    power_readings: BTreeMap<HostId, Reads>,
    /// Hosts that an operator stated to be dead in this cold start.
    confirmed_dead_hosts: BTreeSet<HostId>,
    /// The decider that this host was locked on was heard as another incarnation, or is dead.
    decider_gone_reason: Option<String>,
    consent_requested_for: BTreeSet<Incarnation>,
    consent_requests: BTreeMap<Seq, Time>,
    consent_until: Option<Time>,
    /// The hosts that the next ask for consent names, while one is wanted.
    next_consent_request: Option<BTreeSet<Incarnation>>,
    /// The statements of operators about silent hosts while this host had no quorum. A member needs them, too.
    #[serde(default)]
    death_statements: BTreeMap<HostId, DeathStatement>,
    /// Since when the witness has consented without a gap.
    #[serde(default)]
    consent_since: Option<Time>,
    /// Since when the witness is asked whether the cluster may form without the hosts that read off.
    #[serde(default)]
    asking_witness_since: Option<Time>,
    #[serde(default)]
    lost_members: Option<LostMembers>,
}

/// The decider's way to a commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ColdStartCommit {
    /// "that point": every host of H is locked here, left or silent.
    start_seq: Seq,
    started_at: Time,
    host_states: BTreeMap<HostId, ColdStartHostState>,
    /// Set once the last answer is in: every locked host must echo this seq or a later one.
    confirm_seq: Option<Seq>,
}

/// How a host presents itself to the decider.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ColdStartHostState {
    Locked(Incarnation),
    Left(Incarnation),
    Silent,
}

/// The readings of one host's power devices.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Reads {
    in_flight: BTreeMap<DeviceOrderId, (DeviceId, Time)>,
    read_off_at: BTreeMap<DeviceId, Time>,
    next_read_at: Option<Time>,
    /// The last answer, in words.
    last_answer: Option<String>,
    /// Whether the last answer was `on`.
    #[serde(default)]
    is_on: bool,
    /// When the last readings of each device were asked for, as long as each of them said `off`.
    #[serde(default)]
    consecutive_off_readings: BTreeMap<DeviceId, Vec<Time>>,
    /// When each device accepted the order to power off, unless it has read otherwise since.
    #[serde(default)]
    ordered_off_at: BTreeMap<DeviceId, Time>,
    /// When the next order may be sent.
    #[serde(default)]
    next_order_at: Option<Time>,
    /// Why the last order has failed.
    #[serde(default)]
    order_error: Option<String>,
    /// The time of a member's last heartbeat, once its devices were read for the silence after it.
    #[serde(default)]
    read_ahead_heartbeat_at: Option<Time>,
    /// When each device first reported `off`, as long as it has been read regularly and has reported nothing else.
    #[serde(default)]
    off_since: BTreeMap<DeviceId, Time>,
}

impl ColdStart {
    pub(crate) fn restore(lock: Option<ColdStartId>) -> Self {
        Self { lock, ..Self::default() }
    }

    pub(crate) fn lock(&self) -> Option<ColdStartId> {
        self.lock
    }

    pub(crate) fn next_consent_request(&self) -> Option<&BTreeSet<Incarnation>> {
        self.next_consent_request.as_ref()
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// The configuration changed: device ids mean something else now.
    pub(crate) fn forget_devices(&mut self) {
        self.power_readings.clear();
        self.commit = None;
        self.lost_members = None;
    }

    /// A device has answered an order to power off. It is read at once.
    pub(crate) fn apply_off_answer(
        &mut self,
        host: HostId,
        device: DeviceId,
        answer: &Result<DeviceResponse, DeviceError>,
        now: Time,
    ) {
        let reads = self.power_readings.entry(host).or_default();
        (reads.next_read_at, reads.order_error) = (None, answer.as_ref().err().map(ToString::to_string));
        if matches!(answer, Ok(DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState)) {
            reads.ordered_off_at.insert(device, now);
        }
        if *answer != Ok(DeviceResponse::AlreadyInState) {
            // SAFE-4: an outlet may have been on since its last reading, so its `min_off_time` begins anew.
            reads.off_since.insert(device, now);
        }
    }

    /// The host has been powered on, so its earlier readings of `off` are outdated.
    pub(crate) fn forget_readings(&mut self, host: HostId) {
        if let Some(reads) = self.power_readings.get_mut(&host) {
            reads.read_off_at.clear();
            reads.consecutive_off_readings.clear();
            reads.ordered_off_at.clear();
        }
    }

    /// SAFE-4: the device has reported `on`, perhaps to a fence or a path test. Its earlier readings of `off` must not confirm a later one.
    pub(crate) fn forget_off_readings(&mut self, host: HostId, device: DeviceId) {
        if let Some(readings) = self.power_readings.get_mut(&host) {
            readings.read_off_at.remove(&device);
            readings.consecutive_off_readings.remove(&device);
        }
    }

    pub(crate) fn last_reading(&self, host: HostId) -> Option<DeviceReading> {
        let reads = self.power_readings.get(&host)?;
        if reads.is_on {
            Some(DeviceReading::On)
        } else {
            (!reads.read_off_at.is_empty()).then_some(DeviceReading::Off)
        }
    }

    /// Growing, while locked: only what stems from this lock may be joined.
    pub(crate) fn may_join(&mut self, me: Incarnation, found: Option<ColdStartId>) -> bool {
        match self.lock {
            Some(lock) if lock.decider == me => {
                self.lock = None;
                self.commit = None;
                true
            }
            Some(lock) => found == Some(lock) || mutant::is_active(Mutant::LockedJoinsAnyone),
            None => true,
        }
    }

    pub(crate) fn check_decider_restart(&mut self, from: Incarnation) {
        if self.lock.is_some_and(|lock| lock.decider.host == from.host && lock.decider != from) {
            self.decider_gone_reason = Some("the host that should form the cluster has restarted".to_owned());
        }
    }

    pub(crate) fn check_decider_death(&mut self, dead: &IncarnationSet) {
        if self.lock.is_some_and(|lock| dead.contains(lock.decider)) {
            self.decider_gone_reason =
                Some("the host that should form the cluster is confirmed off".to_owned());
        }
    }

    pub(crate) fn note_witness_consent(&mut self, ask: Seq, now: Time) {
        if let Some(until) = self.consent_requests.remove(&ask) {
            if self.consent_until.is_none_or(|until| now >= until) {
                self.consent_since = Some(now);
            }
            self.consent_until = self.consent_until.max(Some(until));
        }
    }

    /// How far the witness's consent to an off reaches.
    pub(crate) fn consent_until(&self) -> Option<Time> {
        self.consent_until
    }

    pub(crate) fn note_consent_request(&mut self, ask: Seq, until: Time) {
        // A lease's worth: older asks cannot be answered in time any more.
        while self.consent_requests.len() >= 64 {
            self.consent_requests.pop_first();
        }
        self.consent_requests.insert(ask, until);
    }

    /// An operator's word was about the silence before: a host that speaks takes it back.
    pub(crate) fn note_host_heard(&mut self, host: HostId) {
        self.confirmed_dead_hosts.remove(&host);
        self.death_statements.remove(&host);
    }

    pub(crate) fn confirm_dead(&mut self, host: HostId) {
        self.confirmed_dead_hosts.insert(host);
        if self.lock.is_some_and(|lock| lock.decider.host == host) {
            self.decider_gone_reason = Some(
                "an operator has confirmed the death of the host that should form the cluster".to_owned(),
            );
        }
    }
}
