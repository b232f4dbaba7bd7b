//! What becomes of an operator's `fence` and `unfence`, so that the command can follow it. No decision depends on this.

use palisade_ladder::FenceEffect;
use palisade_proto::{HostId, Incarnation, Time};

use super::{FenceAuthority, RunningFence};
use crate::engine::Engine;
use crate::record::AlarmCode;
use crate::status::{ManualFenceState, ManualFenceStatus};

/// The last such order about one host.
#[derive(Debug)]
pub(super) struct ManualFenceOrder {
    given: Time,
    state: ManualFenceState,
    /// The answers of the devices that have failed, once the fence has ended.
    setbacks: String,
}

impl Engine {
    pub(in crate::engine) fn manual_fence_status(
        &self,
        host: HostId,
        now: Time,
    ) -> Option<ManualFenceStatus> {
        let order = self.fences.manual_orders.get(&host)?;
        let mut all = self.fences.running.iter();
        let state = match all
            .find(|(who, running)| who.host == host && running.authority != FenceAuthority::Coordinator)
        {
            Some((who, running)) if order.state == ManualFenceState::Fencing => {
                self.progress_of(*who, running)
            }
            Some(_) | None => order.state.clone(),
        };
        Some(ManualFenceStatus {
            state,
            age_ms: now.since(order.given).0,
            device_failures: order.setbacks.clone(),
        })
    }

    fn progress_of(&self, who: Incarnation, running: &RunningFence) -> ManualFenceState {
        let may_isolate = running.isolation_fence.is_some()
            && !self.alarms.is_active((who.host, AlarmCode::IsolationFailed));
        match () {
            () if running.power_fence.has_proven() => ManualFenceState::Off,
            () if running.failed_power_level != Some(u8::MAX) => ManualFenceState::Fencing,
            () if self.electorate.is_isolated(who) => ManualFenceState::Isolated,
            () if may_isolate => ManualFenceState::Fencing,
            () => ManualFenceState::Failed,
        }
    }

    pub(super) fn note_manual_fence(&mut self, who: Incarnation) {
        self.fences.manual_orders.insert(
            who.host,
            ManualFenceOrder { given: self.now, state: ManualFenceState::Fencing, setbacks: String::new() },
        );
    }

    /// The fence of this life is about to end. An operator or the coordinator has ordered it.
    pub(super) fn note_fence_end(&mut self, who: Incarnation) {
        let Some(running) = self.fences.running.get(&who) else { return };
        let Some(order) = self.fences.manual_orders.get_mut(&who.host) else { return };
        if running.authority == FenceAuthority::Coordinator || order.state != ManualFenceState::Fencing {
            return;
        }
        order.setbacks.clone_from(&running.last_failures);
        order.state = match () {
            () if running.power_fence.has_proven() => ManualFenceState::Off,
            () if running.isolation_fence.as_ref().is_some_and(|fence| fence.has_proven()) => {
                ManualFenceState::Isolated
            }
            () if running.authority == FenceAuthority::Operator && !self.electorate.is_living_voter(who) => {
                ManualFenceState::Superseded
            }
            () => ManualFenceState::GivenUp,
        };
    }

    pub(in crate::engine) fn note_unfence(&mut self, host: HostId) {
        let state = match self.reachable_fence_devices(host, FenceEffect::Power).next() {
            Some(_) => ManualFenceState::PoweringOn,
            None => ManualFenceState::MayReturn,
        };
        self.fences
            .manual_orders
            .insert(host, ManualFenceOrder { given: self.now, state, setbacks: String::new() });
    }

    /// An attempt to give something back to a host has ended, with each device read or with a failure.
    pub(super) fn note_restore_end(&mut self, host: HostId, effect: FenceEffect, reads_on: bool) {
        let Some(order) = self.fences.manual_orders.get_mut(&host) else { return };
        if effect == FenceEffect::Power
            && [ManualFenceState::PoweringOn, ManualFenceState::PowerOnFailed].contains(&order.state)
        {
            order.state = if reads_on { ManualFenceState::On } else { ManualFenceState::PowerOnFailed };
        }
    }
}
