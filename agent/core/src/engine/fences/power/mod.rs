//! Tracks the power of every host, so that the cluster powers on what it has switched off, and nothing else.
//!
//! - `state` is the state machine for one host.
//! - `inputs` feeds it with power-off orders, device readings and heartbeats.
//! - `power_on` powers a host on again after a power-off order. Until then, the power-on is *owed*.
//! - `mains` powers hosts on after a mains failure.
//! - `quorum_gap` decides whether other hosts may have sent an order to power this one off.
//!
//! Nothing here proves that a host is dead. The full rules are in `witness/proto/PROTOCOL.md`, "Power".

mod inputs;
mod mains;
mod power_on;
mod quorum_gap;
mod state;

use std::collections::{BTreeMap, BTreeSet};

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, Incarnation, Time};
use serde::{Deserialize, Serialize};

use crate::persisted::{LatePowerOff, PeerPowerOffs, PersistedState, SavedPowerOffs};
pub(super) use power_on::stays_off_alarm_key;
use quorum_gap::QuorumGap;
use state::{HostPower, HostPowerState};

/// The due time that represents [`HostPowerState::AwaitsMains`] in the state file's list of owed power-ons.
const STORED_AWAITS_MAINS: Time = Time(u64::MAX);
/// The due time in the state file for a power-on that has to wait for a pending power-off order. Zero is
/// safe, because the order is saved too, and holds the power-on back until it has ended.
const STORED_DUE_AFTER_ORDER: Time = Time(0);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::engine) struct PowerStates {
    hosts: BTreeMap<HostId, HostPower>,
    /// The pending power-off orders and owed power-ons that each peer has last reported. A report is kept
    /// after its sender has died.
    peer_reports: Vec<PeerPowerOffs>,
    /// Set while other hosts may have sent an order to power this one off.
    quorum_gap: Option<QuorumGap>,
    /// When this host lost quorum, and the voters at that time. A loss becomes a [`QuorumGap`] only after
    /// some time, during which the voters can change.
    voters_at_quorum_loss: Option<(Time, BTreeSet<Incarnation>)>,
    /// The members that the previous agent process had lost, and that no other host can have powered off.
    lost_before_restart: BTreeSet<Incarnation>,
}

impl PowerStates {
    /// Reads the state that the previous agent process has saved.
    pub(super) fn restore(saved: &PersistedState) -> Self {
        let mut power =
            Self { lost_before_restart: saved.lost_members_not_fenced_by_peers.clone(), ..Self::default() };
        if !mutant::is_active(Mutant::ForgetPowerOffOrdersOnRestart) {
            power.restore_orders(&saved.power_offs);
        }
        for (host, due_at) in &saved.owed_power_ons {
            if mutant::is_active(Mutant::ForgetPendingPowerOnsOnRestart) {
                power.host_mut(*host).cancel_owed_power_on();
            } else if *due_at == STORED_AWAITS_MAINS {
                power.host_mut(*host).await_mains();
            } else {
                power.host_mut(*host).schedule_power_on(*due_at);
            }
        }
        power
    }

    fn restore_orders(&mut self, saved: &SavedPowerOffs) {
        self.peer_reports.clone_from(&saved.peer_reports);
        self.quorum_gap = QuorumGap::restore(saved);
        for order in &saved.local_orders {
            self.host_mut(order.victim.host).pending_power_offs.push(*order);
        }
        for (host, late_order) in &saved.late_orders {
            let power = self.host_mut(*host);
            power.late_power_off_until = Some(late_order.may_act_until);
            power.state =
                late_order.powered_on_at.map_or(HostPowerState::Untouched, HostPowerState::PoweredOn);
        }
        for host in &saved.confirmed_off {
            self.host_mut(*host).state = HostPowerState::ConfirmedOff;
        }
    }

    /// Returns the power-off orders and the owed power-ons in the format of the state file, which other
    /// releases also read.
    pub(in crate::engine) fn to_saved(&self) -> (SavedPowerOffs, Vec<(HostId, Time)>) {
        let mut saved = self.quorum_gap.as_ref().map(QuorumGap::to_saved).unwrap_or_default();
        saved.peer_reports.clone_from(&self.peer_reports);
        let mut owed_power_ons = Vec::new();
        for (host, power) in &self.hosts {
            saved.local_orders.extend(&power.pending_power_offs);
            let mut powered_on_at = None;
            match power.state {
                HostPowerState::PowerOnDue(due_at) => owed_power_ons.push((*host, due_at)),
                _ if power.is_power_on_owed() => owed_power_ons.push((*host, STORED_DUE_AFTER_ORDER)),
                HostPowerState::AwaitsMains => owed_power_ons.push((*host, STORED_AWAITS_MAINS)),
                HostPowerState::PoweredOn(since) => powered_on_at = Some(since),
                HostPowerState::ConfirmedOff => {
                    saved.confirmed_off.insert(*host);
                }
                HostPowerState::Untouched => {}
            }
            if let Some(may_act_until) = power.late_power_off_until {
                saved.late_orders.insert(*host, LatePowerOff { may_act_until, powered_on_at });
            }
        }
        (saved, owed_power_ons)
    }

    fn state(&self, host: HostId) -> HostPowerState {
        self.hosts.get(&host).map_or(HostPowerState::Untouched, |power| power.state)
    }

    fn host_mut(&mut self, host: HostId) -> &mut HostPower {
        self.hosts.entry(host).or_default()
    }

    pub(super) fn is_power_on_owed(&self, host: HostId) -> bool {
        self.hosts.get(&host).is_some_and(HostPower::is_power_on_owed)
    }

    /// Schedules `host` to be powered on at `due_at` or later.
    pub(super) fn schedule_power_on(&mut self, host: HostId, due_at: Time) {
        self.host_mut(host).schedule_power_on(due_at);
    }

    pub(super) fn clear_confirmed_off(&mut self, host: HostId) {
        self.host_mut(host).clear_confirmed_off();
    }
}
