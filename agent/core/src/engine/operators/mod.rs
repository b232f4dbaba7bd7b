//! Operators: their orders, and what they want of hosts.

mod admin_orders;
mod drills;
mod executing_host;
mod orders;
mod power_down;
mod protection_losses;
mod unmanaged;

use std::collections::BTreeMap;

use palisade_proto::{HostId, Incarnation, Time};
use serde::{Deserialize, Serialize};

use crate::admin::AdminState;
use crate::persisted::{PersistedState, PowerDownTimes};

/// The lasting orders of operators for hosts, and the alarms about them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OperatorState {
    admin_state: AdminState,
    /// The hosts with an alarm: the drained hosts, and the hosts in maintenance, with whether the maintenance lasts too long.
    alarmed_hosts: (u32, BTreeMap<HostId, bool>),
    /// The life whose fence belongs to a drill, and until when.
    #[serde(default)]
    budget_exemption: Option<(Incarnation, Time)>,
    /// Present while this host is about to shut down.
    #[serde(default)]
    power_down: Option<PowerDownTimes>,
}

impl OperatorState {
    pub(crate) fn new(saved: &PersistedState) -> Self {
        Self {
            admin_state: saved.admin_state.clone(),
            alarmed_hosts: (0, BTreeMap::new()),
            budget_exemption: saved.budget_exemption,
            power_down: saved.power_down,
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

    /// Another configuration may give names to others.
    pub(crate) fn reset_alarmed_hosts(&mut self) {
        self.alarmed_hosts = Default::default();
    }
}
