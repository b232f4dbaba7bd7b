//! Carries out the orders that operators give to the cluster.
//!
//! Some orders take effect once, such as a manual fence. *Admin orders* stay in effect until they are ended,
//! and spread to all hosts through heartbeats: they drain a host, put it into maintenance, leave a workload
//! unmanaged, or disarm fencing.
//!
//! This module holds the state, and its submodules hold the rules:
//!
//! - `executing_host` decides which host must carry out an order, and `protection_losses` warns of its risks.
//! - `orders` dispatches an order, and records its outcome.
//! - `admin_orders` and `unmanaged` implement the admin orders.
//! - `unconfirmed` keeps simultaneous orders on different hosts from undoing each other.
//! - `drills` implements the orders of a failover test, and `power_down` the order to prepare for a shutdown.

mod admin_orders;
mod drills;
mod executing_host;
mod orders;
mod power_down;
mod protection_losses;
mod unconfirmed;
mod unmanaged;

use std::collections::BTreeMap;

use palisade_proto::{HostId, Incarnation, Time};
use serde::{Deserialize, Serialize};

use crate::admin::{AdminState, UnconfirmedOrders};
use crate::persisted::{PersistedState, PowerDownTimes};

/// The operators' orders that are in effect on this host.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OperatorState {
    admin_state: AdminState,
    /// The drained hosts and the hosts in maintenance, as of the last update of their alarms. The alarms are
    /// rebuilt only when this value changes.
    alarmed_hosts: AlarmedHosts,
    /// The target of a *drill* (a failover test), and the time at which its exemption ends. Until then,
    /// fencing this member does not count towards the *fence budget*, the limit on fences within a period.
    #[serde(default)]
    budget_exemption: Option<(Incarnation, Time)>,
    /// Present while this host is about to shut down.
    #[serde(default)]
    power_down: Option<PowerDownTimes>,
    #[serde(default)]
    unconfirmed_orders: UnconfirmedOrders,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct AlarmedHosts {
    /// The drained hosts, with one bit for each host id.
    drained_mask: u32,
    /// For each host in maintenance, whether the maintenance has lasted longer than planned.
    is_maintenance_overdue: BTreeMap<HostId, bool>,
}

impl OperatorState {
    pub(crate) fn new(saved: &PersistedState) -> Self {
        Self {
            admin_state: saved.admin_state.clone(),
            alarmed_hosts: AlarmedHosts::default(),
            budget_exemption: saved.budget_exemption,
            power_down: saved.power_down,
            unconfirmed_orders: saved.unconfirmed_orders.clone(),
        }
    }

    pub(crate) fn power_down(&self) -> Option<PowerDownTimes> {
        self.power_down
    }

    pub(crate) fn budget_exemption(&self) -> Option<(Incarnation, Time)> {
        self.budget_exemption
    }

    pub(crate) fn admin_state(&self) -> &AdminState {
        &self.admin_state
    }

    pub(crate) fn unconfirmed_orders(&self) -> &UnconfirmedOrders {
        &self.unconfirmed_orders
    }

    /// Forces the alarms about drains and maintenance to be rebuilt, because a reload may have changed the
    /// hosts or their names.
    pub(crate) fn reset_alarmed_hosts(&mut self) {
        self.alarmed_hosts = AlarmedHosts::default();
    }
}
