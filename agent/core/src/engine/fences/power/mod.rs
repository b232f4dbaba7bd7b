//! What this host knows about the power of every host (PROTOCOL, "Power").
//!
//! `state` is the state machine of one host. `inputs` feeds it with orders, readings and heartbeats, `power_on` gives the power back, and
//! `quorum_gap` decides whether another host may have ordered this one off. Nothing here proves that a host is dead.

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

/// The state file stores [`HostPowerState::AwaitsMains`] as a debt with this time.
const STORED_AWAITS_MAINS: Time = Time(u64::MAX);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::engine) struct PowerStates {
    hosts: BTreeMap<HostId, HostPower>,
    /// The orders and debts that other hosts have last reported. They outlast their sender.
    peer_reports: Vec<PeerPowerOffs>,
    /// The time in which other hosts may have ordered this one off, until that is ruled out.
    quorum_gap: Option<QuorumGap>,
    /// While this host has no quorum: when it lost it, and the voters then. A voter may leave before the loss is long enough for a gap.
    voters_at_quorum_loss: Option<(Time, BTreeSet<Incarnation>)>,
    /// The members that the previous agent process had lost, and that no other host can have ordered off.
    lost_before_restart: BTreeSet<Incarnation>,
}

impl PowerStates {
    /// Reads the state that the previous agent process has saved.
    pub(super) fn restore(saved: &PersistedState) -> Self {
        let mut power =
            Self { lost_before_restart: saved.lost_without_foreign_order.clone(), ..Self::default() };
        if !mutant::is_active(Mutant::OffUnwritten) {
            power.restore_orders(&saved.power_offs);
        }
        for (host, from) in &saved.owed_power_ons {
            if mutant::is_active(Mutant::OwedUnwritten) {
                power.host_mut(*host).cancel_owed_power_on();
            } else if *from == STORED_AWAITS_MAINS {
                power.host_mut(*host).await_mains();
            } else {
                power.host_mut(*host).schedule_power_on(*from);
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
        for (host, late) in &saved.late_orders {
            let power = self.host_mut(*host);
            power.late_power_off_until = Some(late.may_act_until);
            power.state = late.powered_on_at.map_or(HostPowerState::Untouched, HostPowerState::PoweredOn);
        }
        for host in &saved.confirmed_off {
            self.host_mut(*host).state = HostPowerState::ConfirmedOff;
        }
    }

    /// Returns the values of `offs` and `power_owed` in the state file, whose form every release reads.
    pub(in crate::engine) fn to_saved(&self) -> (SavedPowerOffs, Vec<(HostId, Time)>) {
        let mut offs = self.quorum_gap.as_ref().map(QuorumGap::to_saved).unwrap_or_default();
        offs.peer_reports.clone_from(&self.peer_reports);
        let mut owed = Vec::new();
        for (host, power) in &self.hosts {
            offs.local_orders.extend(&power.pending_power_offs);
            let mut powered_on = None;
            match power.state {
                HostPowerState::PowerOnDue(from) => owed.push((*host, from)),
                // The order under way delays the power-on.
                _ if power.is_power_on_owed() => owed.push((*host, Time(0))),
                HostPowerState::AwaitsMains => owed.push((*host, STORED_AWAITS_MAINS)),
                HostPowerState::PoweredOn(since) => powered_on = Some(since),
                HostPowerState::ConfirmedOff => {
                    offs.confirmed_off.insert(*host);
                }
                HostPowerState::Untouched => {}
            }
            if let Some(until) = power.late_power_off_until {
                offs.late_orders
                    .insert(*host, LatePowerOff { may_act_until: until, powered_on_at: powered_on });
            }
        }
        (offs, owed)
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

    /// The host is to be powered on, but not before `from`.
    pub(super) fn schedule_power_on(&mut self, host: HostId, from: Time) {
        self.host_mut(host).schedule_power_on(from);
    }

    pub(super) fn clear_confirmed_off(&mut self, host: HostId) {
        self.host_mut(host).clear_confirmed_off();
    }
}
