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

use crate::persisted::{HeardOffs, LateOff, OffsUnderWay, Saved};
pub(super) use power_on::power_alarm;
use quorum_gap::QuorumGap;
use state::{HostPower, PowerState};

/// The state file stores [`PowerState::AwaitsMains`] as a debt with this time.
const STORED_AWAITS_MAINS: Time = Time(u64::MAX);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::engine) struct PowerStates {
    hosts: BTreeMap<HostId, HostPower>,
    /// The orders and debts that other hosts have last reported. They outlast their sender.
    reports: Vec<HeardOffs>,
    /// The time in which other hosts may have ordered this one off, until that is ruled out.
    gap: Option<QuorumGap>,
    /// While this host has no quorum: when it lost it, and the voters then. A voter may leave before the loss is long enough for a gap.
    voters_at_quorum_loss: Option<(Time, BTreeSet<Incarnation>)>,
    /// The members that the previous agent process had lost, and that no other host can have ordered off.
    lost_before_restart: BTreeSet<Incarnation>,
}

impl PowerStates {
    /// Reads the state that the previous agent process has saved.
    pub(super) fn restore(saved: &Saved) -> Self {
        let mut power =
            Self { lost_before_restart: saved.lost_without_foreign_order.clone(), ..Self::default() };
        if !mutant::is_active(Mutant::OffUnwritten) {
            power.restore_orders(&saved.offs);
        }
        for (host, from) in &saved.power_owed {
            if mutant::is_active(Mutant::OwedUnwritten) {
                power.host_mut(*host).cancel_debt();
            } else if *from == STORED_AWAITS_MAINS {
                power.host_mut(*host).await_mains();
            } else {
                power.host_mut(*host).owe_power(*from);
            }
        }
        power
    }

    fn restore_orders(&mut self, saved: &OffsUnderWay) {
        self.reports.clone_from(&saved.heard);
        self.gap = QuorumGap::restore(saved);
        for order in &saved.own {
            self.host_mut(order.victim.host).orders.push(*order);
        }
        for (host, late) in &saved.late {
            let power = self.host_mut(*host);
            power.may_strike_until = Some(late.until);
            power.state = late.powered_on.map_or(PowerState::Untouched, PowerState::PoweredOn);
        }
        for host in &saved.confirmed {
            self.host_mut(*host).state = PowerState::ConfirmedOff;
        }
    }

    /// Returns the values of `offs` and `power_owed` in the state file, whose form every release reads.
    pub(in crate::engine) fn to_saved(&self) -> (OffsUnderWay, Vec<(HostId, Time)>) {
        let mut offs = self.gap.as_ref().map(QuorumGap::to_saved).unwrap_or_default();
        offs.heard.clone_from(&self.reports);
        let mut owed = Vec::new();
        for (host, power) in &self.hosts {
            offs.own.extend(&power.orders);
            let mut powered_on = None;
            match power.state {
                PowerState::PowerOnDue(from) => owed.push((*host, from)),
                // The order under way delays the power-on.
                _ if power.is_owed() => owed.push((*host, Time(0))),
                PowerState::AwaitsMains => owed.push((*host, STORED_AWAITS_MAINS)),
                PowerState::PoweredOn(since) => powered_on = Some(since),
                PowerState::ConfirmedOff => {
                    offs.confirmed.insert(*host);
                }
                PowerState::Untouched => {}
            }
            if let Some(until) = power.may_strike_until {
                offs.late.insert(*host, LateOff { until, powered_on });
            }
        }
        (offs, owed)
    }

    fn state(&self, host: HostId) -> PowerState {
        self.hosts.get(&host).map_or(PowerState::Untouched, |power| power.state)
    }

    fn host_mut(&mut self, host: HostId) -> &mut HostPower {
        self.hosts.entry(host).or_default()
    }

    pub(super) fn is_owed(&self, host: HostId) -> bool {
        self.hosts.get(&host).is_some_and(HostPower::is_owed)
    }

    /// The host is to be powered on, but not before `from`.
    pub(super) fn owe_power(&mut self, host: HostId, from: Time) {
        self.host_mut(host).owe_power(from);
    }

    pub(super) fn end_confirmation(&mut self, host: HostId) {
        self.host_mut(host).end_confirmation();
    }
}
