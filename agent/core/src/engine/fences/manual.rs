//! Tracks the progress of `palisade fence` and `palisade unfence`, so that these commands can report it.
//!
//! This state is only shown to operators. No fencing decision depends on it.

use palisade_ladder::{Fence, FenceEffect};
use palisade_proto::{HostId, Incarnation, Time};

use super::{FenceAuthority, RunningFence};
use crate::engine::Engine;
use crate::record::AlarmCode;
use crate::status::{ManualFenceState, ManualFenceStatus};

/// An operator's most recent request to fence or unfence a host.
#[derive(Debug)]
pub(super) struct ManualFenceOrder {
    requested_at: Time,
    state: ManualFenceState,
    /// The errors of the devices that failed. Empty until the fence has ended.
    device_failures: String,
}

impl ManualFenceOrder {
    fn new(state: ManualFenceState, requested_at: Time) -> Self {
        Self { requested_at, state, device_failures: String::new() }
    }
}

impl Engine {
    pub(in crate::engine) fn manual_fence_status(
        &self,
        host: HostId,
        now: Time,
    ) -> Option<ManualFenceStatus> {
        let order = self.fences.manual_orders.get(&host)?;
        let manual_fence =
            self.fences.running.iter().find(|(victim, fence)| {
                victim.host == host && fence.authority != FenceAuthority::Coordinator
            });
        let state = match manual_fence {
            Some((victim, fence)) if order.state == ManualFenceState::Fencing => {
                self.manual_fence_progress(*victim, fence)
            }
            Some(_) | None => order.state.clone(),
        };
        Some(ManualFenceStatus {
            state,
            age_ms: now.since(order.requested_at).0,
            device_failures: order.device_failures.clone(),
        })
    }

    fn manual_fence_progress(&self, victim: Incarnation, fence: &RunningFence) -> ManualFenceState {
        let is_still_isolating = fence.isolation_fence.is_some()
            && !self.alarms.is_active((victim.host, AlarmCode::IsolationFailed));
        if fence.power_fence.has_proven() {
            ManualFenceState::Off
        } else if !fence.has_power_fence_failed() {
            ManualFenceState::Fencing
        } else if self.electorate.is_isolated(victim) {
            ManualFenceState::Isolated
        } else if is_still_isolating {
            ManualFenceState::Fencing
        } else {
            ManualFenceState::Failed
        }
    }

    pub(super) fn note_manual_fence(&mut self, victim: Incarnation) {
        let order = ManualFenceOrder::new(ManualFenceState::Fencing, self.now);
        self.fences.manual_orders.insert(victim.host, order);
    }

    /// Stores the result of the fence of `victim`, if an operator ordered it. Call this before the fence is
    /// removed.
    pub(super) fn note_manual_fence_end(&mut self, victim: Incarnation) {
        let Some(fence) = self.fences.running.get(&victim) else { return };
        let Some(order) = self.fences.manual_orders.get_mut(&victim.host) else { return };
        if fence.authority == FenceAuthority::Coordinator || order.state != ManualFenceState::Fencing {
            return;
        }

        order.device_failures.clone_from(&fence.last_failures);
        order.state = if fence.power_fence.has_proven() {
            ManualFenceState::Off
        } else if fence.isolation_fence.as_ref().is_some_and(Fence::has_proven) {
            ManualFenceState::Isolated
        } else if fence.authority == FenceAuthority::Operator && !self.electorate.is_living_voter(victim) {
            ManualFenceState::Superseded
        } else {
            ManualFenceState::GivenUp
        };
    }

    /// Notes that an operator has run `palisade unfence` for `host`.
    pub(in crate::engine) fn note_unfence(&mut self, host: HostId) {
        let can_power_on = self.reachable_fence_devices(host, FenceEffect::Power).next().is_some();
        let state = if can_power_on { ManualFenceState::PoweringOn } else { ManualFenceState::MayReturn };
        self.fences.manual_orders.insert(host, ManualFenceOrder::new(state, self.now));
    }

    /// Stores the result of an attempt to power `host` on, if an operator's `unfence` is waiting for one.
    pub(super) fn note_unfence_result(&mut self, host: HostId, result: ManualFenceState) {
        if let Some(order) = self.fences.manual_orders.get_mut(&host)
            && matches!(order.state, ManualFenceState::PoweringOn | ManualFenceState::PowerOnFailed)
        {
            order.state = result;
        }
    }
}
