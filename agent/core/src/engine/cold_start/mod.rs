//! Forms a cluster when none is running, for example after a power failure. This is called a *cold start*.
//!
//! A host that hears no cluster cannot tell whether there is none, or whether it is merely cut off from one
//! that is still running the workloads. So a new cluster forms only when every configured host is accounted
//! for: the host takes part, has announced that it left, or is confirmed to be off.
//!
//! One host, the *decider*, does this accounting. Every other host takes a *lock* on the decider, which is a
//! promise to join no cluster but the one that this decider forms. The *witness* is an optional tie-breaker
//! outside the cluster. Its *consent* says that it hears no other cluster.
//!
//! - `start` chooses the decider, and forms the cluster.
//! - `readings` polls the power devices of silent hosts, and `confirm_off` turns the readings into a proof.
//! - `silent_hosts` powers off a host that stays silent although it does not read `off`.
//! - `statement` handles an operator's confirmation that a host is dead.
//! - `lost_members` applies the same proof to a running cluster that cannot fence its lost members.
//!
//! The full rules are in `witness/proto/PROTOCOL.md`, "Cold start".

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
pub(crate) use readings::{CONFIRMING_READINGS, PRELIMINARY_READINGS};
use statement::DeathStatement;

/// The number of unanswered consent requests to remember. Older requests can be forgotten, because any
/// consent given to them would already have expired.
const MAX_CONSENT_REQUESTS: usize = 64;

/// This host's state in a cold start.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ColdStart {
    lock: Option<ColdStartId>,
    /// Set only on the decider.
    #[serde(rename = "commit")]
    attempt: Option<FormationAttempt>,
    power_readings: BTreeMap<HostId, PowerReadings>,
    /// The hosts that an operator has confirmed to be dead during this cold start.
    confirmed_dead_hosts: BTreeSet<HostId>,
    /// Set when the decider has restarted or died, so that our lock can be released. The text goes to the
    /// journal.
    decider_gone_reason: Option<String>,
    /// The group of hosts that our consent requests are about.
    consent_requested_for: BTreeSet<Incarnation>,
    /// The unanswered requests, each with the time at which its consent would expire.
    consent_requests: BTreeMap<Seq, Time>,
    consent_until: Option<Time>,
    /// The group of hosts to list in the next request, or `None` if no consent is needed.
    next_consent_request: Option<BTreeSet<Incarnation>>,
    /// The statements by operators that a host is dead, if they did not count at once. This field is also
    /// used outside a cold start.
    #[serde(default)]
    death_statements: BTreeMap<HostId, DeathStatement>,
    /// Since when the witness has consented without interruption.
    #[serde(default)]
    consent_since: Option<Time>,
    /// Since when we have been asking the witness whether we may go on without the hosts that read `off`.
    #[serde(default)]
    asking_witness_since: Option<Time>,
    #[serde(default)]
    lost_members: Option<LostMembers>,
}

/// The decider's attempt to form the cluster. The attempt begins when every other host is locked on the
/// decider, has left or is silent, and starts over if any of that changes. Only evidence from after its start
/// counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "ColdStartCommit")]
struct FormationAttempt {
    /// The sequence number of the decider's first message in this attempt.
    start_seq: Seq,
    started_at: Time,
    host_states: BTreeMap<HostId, ColdStartHostState>,
    /// Set once all evidence is in. Every locked host then has to acknowledge this message or a later one.
    confirm_seq: Option<Seq>,
}

/// The state of another host, as the decider sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ColdStartHostState {
    Locked(Incarnation),
    Left(Incarnation),
    Silent,
}

/// The polled readings of one host's power devices. A reading is dated by the time at which it was requested.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename = "Reads")]
struct PowerReadings {
    in_flight: BTreeMap<DeviceOrderId, (DeviceId, Time)>,
    /// The time of each device's last reading, if that was `off`.
    read_off_at: BTreeMap<DeviceId, Time>,
    next_read_at: Option<Time>,
    /// A description of the last answer, which completes the phrase "its power ...".
    last_answer: Option<String>,
    /// Whether the last answer was `on`.
    #[serde(default)]
    is_on: bool,
    /// The times of each device's latest unbroken series of `off` readings.
    #[serde(default)]
    consecutive_off_readings: BTreeMap<DeviceId, Vec<Time>>,
    /// When each device accepted a power-off order, if it has only read `off` since.
    #[serde(default)]
    ordered_off_at: BTreeMap<DeviceId, Time>,
    /// The earliest time for the next power-off order.
    #[serde(default)]
    next_order_at: Option<Time>,
    /// The error of the last power-off order, if it failed.
    #[serde(default)]
    order_error: Option<String>,
    /// A host's power is read once when it falls silent, to speed up a later fence. This is the arrival time
    /// of the heartbeat after which that was last done, and prevents a second reading in the same silence.
    #[serde(default)]
    read_ahead_heartbeat_at: Option<Time>,
    /// Since when each device is known to have been off without interruption.
    #[serde(default)]
    off_since: BTreeMap<DeviceId, Time>,
}

impl PowerReadings {
    fn has_off_reading(&self) -> bool {
        !self.read_off_at.is_empty()
    }

    /// Whether `device` has read `off`, and a later reading is in flight. SAFE-4: that reading may be `on`, and
    /// a fence that starts now would not see it.
    fn is_rechecking_off(&self, device: DeviceId) -> bool {
        self.read_off_at.contains_key(&device) && self.in_flight.values().any(|(other, _)| *other == device)
    }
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

    /// Drops all state that refers to devices, whose ids lose their meaning when the configuration is
    /// reloaded.
    pub(crate) fn forget_devices(&mut self) {
        self.power_readings.clear();
        self.attempt = None;
        self.lost_members = None;
    }

    /// Applies a device's answer to a power-off order, and makes the next reading due at once.
    pub(crate) fn apply_power_off_answer(
        &mut self,
        host: HostId,
        device: DeviceId,
        answer: &Result<DeviceResponse, DeviceError>,
        now: Time,
    ) {
        let readings = self.power_readings.entry(host).or_default();
        readings.next_read_at = None;
        readings.order_error = answer.as_ref().err().map(ToString::to_string);
        if matches!(answer, Ok(DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState)) {
            readings.ordered_off_at.insert(device, now);
        }
        if *answer != Ok(DeviceResponse::AlreadyInState) {
            // SAFE-4: the device may have been on until this order. A device must stay off for its
            // `min_off_time`, so that time starts over.
            readings.off_since.insert(device, now);
        }
    }

    /// Discards the `off` readings of a host that has been powered on.
    pub(crate) fn forget_readings(&mut self, host: HostId) {
        if let Some(readings) = self.power_readings.get_mut(&host) {
            readings.read_off_at.clear();
            readings.consecutive_off_readings.clear();
            readings.ordered_off_at.clear();
        }
    }

    /// Discards the `off` readings of `device`.
    ///
    /// SAFE-4: a proof needs consecutive `off` readings. So call this whenever the device reports `on`, even
    /// if a fence or a device test requested that reading.
    pub(crate) fn forget_off_readings(&mut self, host: HostId, device: DeviceId) {
        if let Some(readings) = self.power_readings.get_mut(&host) {
            readings.read_off_at.remove(&device);
            readings.consecutive_off_readings.remove(&device);
        }
    }

    pub(crate) fn last_reading(&self, host: HostId) -> Option<DeviceReading> {
        let readings = self.power_readings.get(&host)?;
        if readings.is_on {
            Some(DeviceReading::On)
        } else if readings.has_off_reading() {
            Some(DeviceReading::Off)
        } else {
            None
        }
    }

    /// Whether our lock allows joining the cluster that was formed in the cold start `cluster_origin`. If
    /// this host is the decider itself, it gives up its own attempt and may join any cluster.
    pub(crate) fn may_join(&mut self, me: Incarnation, cluster_origin: Option<ColdStartId>) -> bool {
        match self.lock {
            Some(lock) if lock.decider == me => {
                self.lock = None;
                self.attempt = None;
                true
            }
            Some(lock) => cluster_origin == Some(lock) || mutant::is_active(Mutant::JoinDespiteColdStartLock),
            None => true,
        }
    }

    /// Marks our decider as gone if `sender` is a new incarnation of the decider's host, which shows that the
    /// decider has restarted.
    pub(crate) fn check_decider_restart(&mut self, sender: Incarnation) {
        if self.lock.is_some_and(|lock| lock.decider.host == sender.host && lock.decider != sender) {
            self.decider_gone_reason = Some("the host that should form the cluster has restarted".to_owned());
        }
    }

    /// Marks our decider as gone if a peer's list of `dead` members includes it.
    pub(crate) fn check_decider_death(&mut self, dead: &IncarnationSet) {
        if self.lock.is_some_and(|lock| dead.contains(lock.decider)) {
            self.decider_gone_reason =
                Some("the host that should form the cluster is confirmed off".to_owned());
        }
    }

    pub(crate) fn note_witness_consent(&mut self, request_seq: Seq, now: Time) {
        let Some(expires_at) = self.consent_requests.remove(&request_seq) else { return };
        if !self.has_consent(now) {
            self.consent_since = Some(now);
        }
        self.consent_until = self.consent_until.max(Some(expires_at));
    }

    fn has_consent(&self, now: Time) -> bool {
        self.consent_until.is_some_and(|until| now < until)
    }

    /// Returns the time at which the witness's consent expires.
    pub(crate) fn consent_until(&self) -> Option<Time> {
        self.consent_until
    }

    pub(crate) fn note_consent_request(&mut self, request_seq: Seq, expires_at: Time) {
        while self.consent_requests.len() >= MAX_CONSENT_REQUESTS {
            self.consent_requests.pop_first();
        }
        self.consent_requests.insert(request_seq, expires_at);
    }

    /// Sets the group of hosts that consent is requested for. Consent that was given to another group is
    /// discarded.
    fn set_consent_group(&mut self, group: &BTreeSet<Incarnation>) {
        if self.consent_requested_for != *group {
            self.consent_until = None;
            self.consent_requests.clear();
            self.consent_requested_for.clone_from(group);
        }
    }

    /// Makes the next message to the witness ask whether `group` may act without the other hosts.
    fn request_consent(&mut self, group: BTreeSet<Incarnation>) {
        self.set_consent_group(&group);
        self.next_consent_request = Some(group);
    }

    /// Discards an operator's confirmation that `host` is dead, because the host has been heard since.
    pub(crate) fn note_host_heard(&mut self, host: HostId) {
        self.confirmed_dead_hosts.remove(&host);
        self.death_statements.remove(&host);
    }

    pub(crate) fn confirm_dead(&mut self, host: HostId) {
        self.confirmed_dead_hosts.insert(host);
        if self.lock.is_some_and(|lock| lock.decider.host == host) {
            self.decider_gone_reason = Some(
                "an operator has confirmed that the host that should form the cluster is off".to_owned(),
            );
        }
    }
}
