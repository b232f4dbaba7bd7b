//! Operators: their orders, and what they want of hosts.

mod admin_orders;
mod drills;
mod executing_host;
mod losses;
mod orders;
mod power_down;
mod unmanaged;

use std::collections::BTreeMap;

use palisade_proto::{HostId, Incarnation, Time};
use serde::{Deserialize, Serialize};

use crate::admin::AdminState;
use crate::persisted::{PowerDown, Saved};

/// The lasting orders of operators for hosts, and the alarms about them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Admin {
    admin_state: AdminState,
    /// The hosts with an alarm: the drained hosts, and the hosts in maintenance, with whether the maintenance lasts too long.
    told: (u32, BTreeMap<HostId, bool>),
    /// The life whose fence belongs to a drill, and until when.
    #[serde(default)]
    exempt: Option<(Incarnation, Time)>,
    /// Present while this host is about to shut down.
    #[serde(default)]
    power_down: Option<PowerDown>,
}

impl Admin {
    pub(crate) fn new(saved: &Saved) -> Self {
        Self {
            admin_state: saved.admin_state.clone(),
            told: (0, BTreeMap::new()),
            exempt: saved.exempt,
            power_down: saved.power_down,
        }
    }

    pub(crate) fn power_down(&self) -> Option<PowerDown> {
        self.power_down
    }

    pub(crate) fn exempt(&self) -> Option<(Incarnation, Time)> {
        self.exempt
    }

    pub(crate) fn admin_state(&self) -> &AdminState {
        &self.admin_state
    }

    /// Another configuration may give names to others.
    pub(crate) fn tell_again(&mut self) {
        self.told = Default::default();
    }
}
