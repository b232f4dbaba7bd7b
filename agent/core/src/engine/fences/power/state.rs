//! The state machine that decides whether the cluster has to power a host on.
//!
//! The cluster powers on a host that it has switched off, but never one that a person has switched off. The
//! state is driven by the orders that we send to the host's fence devices, and by the readings of those
//! devices.
//!
//! ```text
//!            an order cuts                 the host has               it joins
//! Untouched ─── the power ───► PowerOnDue ──── power ────► PoweredOn ──────────► Untouched
//!     │                         ▲      ▲                       │
//!     │ the mains fail          │      └─ a late order cuts it ┘
//!     └───────► AwaitsMains ────┘
//!
//! any state ── `palisade confirm` ──► ConfirmedOff
//! ```
//!
//! A power-off order cannot be recalled, and a BMC needs up to 20 s to execute it. So the order is *pending*
//! until the host reads `off` or the device's `power_timeout` has passed. The order changes the state only
//! when it ends, and not at all if the device never received it.

use palisade_ladder::attempt::may_have_acted;
use palisade_ladder::{DeviceError, DeviceId, DeviceReading, DeviceResponse};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Incarnation, Time};
use serde::{Deserialize, Serialize};

use crate::persisted::LocalPowerOff;

/// What the cluster has done about a host's power, and what it still has to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum HostPowerState {
    /// No order has changed the host's power. If the host is off, a technician may be working on it, so it
    /// stays off.
    #[default]
    Untouched,
    /// An order may have switched the host off, or an operator wants it back. The power-on is due at this
    /// time.
    PowerOnDue(Time),
    /// The host went down in a mains failure, and is powered on when the mains have returned.
    AwaitsMains,
    /// The host has had power again since this time, and may still be booting.
    PoweredOn(Time),
    /// An operator has confirmed that the host is off, and may be working on it. No earlier order leads to a
    /// power-on.
    ConfirmedOff,
}

/// This host's knowledge of the power of one other host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct HostPower {
    pub(super) state: HostPowerState,
    /// Our pending power-off orders, at most one for each device.
    pub(super) pending_power_offs: Vec<LocalPowerOff>,
    /// The time until which an order may take effect even after the host has read `off`. A BMC can execute an
    /// order late or twice.
    pub(super) late_power_off_until: Option<Time>,
    /// The last reading of the power devices that a fence tries first. A device error counts as `Unknown`.
    pub(super) last_reading: Option<DeviceReading>,
}

impl HostPower {
    /// Whether the host has to be powered on again, either now or when the pending orders have ended.
    pub(super) fn is_power_on_owed(&self) -> bool {
        match self.state {
            HostPowerState::PowerOnDue(_) => true,
            HostPowerState::ConfirmedOff => false,
            HostPowerState::Untouched | HostPowerState::AwaitsMains | HostPowerState::PoweredOn(_) => {
                self.pending_power_offs.iter().any(|order| order.cuts_power)
            }
        }
    }

    /// Whether the host has been powered on while the last power-off order could still take effect.
    pub(super) fn may_lose_power_again(&self) -> bool {
        matches!(self.state, HostPowerState::PoweredOn(_)) && self.late_power_off_until.is_some()
    }

    pub(super) fn unexpired_orders(&self, now: Time) -> impl Iterator<Item = &LocalPowerOff> {
        self.pending_power_offs.iter().filter(move |order| now < order.may_act_until)
    }

    /// Records an order that is about to be sent. Returns the earlier order to the same device, which it
    /// replaces.
    pub(super) fn note_order_sent(&mut self, mut order: LocalPowerOff) -> Option<LocalPowerOff> {
        let earlier = self.take_order(order.device);
        if let Some(earlier) = earlier {
            order.victim_must_leave |= earlier.victim_must_leave;
            order.is_repeated |= earlier.is_repeated || order.may_find_power;
            order.cuts_power |= earlier.cuts_power;
        }
        if self.state == HostPowerState::ConfirmedOff && order.cuts_power {
            self.state = HostPowerState::Untouched;
        }
        self.pending_power_offs.push(order);
        earlier
    }

    /// Records a device's answer to an order. If the device may act on the order, it stays pending until
    /// `may_act_until`. Otherwise the `earlier` order that it had replaced is put back.
    pub(super) fn note_order_answered(
        &mut self,
        device: DeviceId,
        answer: &Result<DeviceResponse, DeviceError>,
        earlier: Option<LocalPowerOff>,
        may_act_until: Time,
    ) {
        let Some(mut order) = self.take_order(device) else { return };
        let may_take_effect = match answer {
            Ok(response) => *response != DeviceResponse::AlreadyInState,
            Err(error) => may_have_acted(error),
        };
        if !may_take_effect {
            self.pending_power_offs.extend(earlier);
            return;
        }
        order.may_act_until = may_act_until;
        order.victim_must_leave |= answer.is_ok() && order.must_leave_if_accepted;
        self.pending_power_offs.push(order);
    }

    /// Ends the order to `device`, because the host has read `off` or the order has expired.
    pub(super) fn end_order(&mut self, device: DeviceId, now: Time) {
        let Some(order) = self.take_order(device) else { return };
        self.extend_late_power_off_window(&order);
        if (order.cuts_power && !mutant::is_active(Mutant::SkipPowerOnAfterUnprovenFence))
            || self.is_power_on_owed()
        {
            self.schedule_power_on(now);
        }
    }

    /// Notes that the host has been proven to be off. If the host was sent several orders, they stay pending,
    /// because one of them may not have been executed yet. A single order ends by `settles_at`, when the
    /// device can no longer have it queued.
    pub(super) fn note_proven_off(&mut self, settles_at: Time, now: Time) {
        if self.is_power_on_owed() {
            self.schedule_power_on(settles_at.max(now));
        }
        for mut order in std::mem::take(&mut self.pending_power_offs) {
            self.extend_late_power_off_window(&order);
            order.victim_must_leave = false;
            order.cuts_power = false;
            if !order.is_repeated {
                order.may_act_until = order.may_act_until.min(settles_at);
            }
            self.pending_power_offs.push(order);
        }
    }

    /// Notes that `device` has read `on`. A pending order to that device will then cut the power, even if an
    /// earlier reading was `off`.
    pub(super) fn note_device_reads_on(&mut self, device: DeviceId, requested_at: Time, now: Time) {
        for order in &mut self.pending_power_offs {
            order.cuts_power |=
                order.device == device && order.sent_at <= requested_at && now < order.may_act_until;
        }
    }

    /// Notes a heartbeat from `victim`. The victim evidently has power, so a pending order will cut it.
    pub(super) fn note_victim_heard(&mut self, victim: Incarnation, heard_at: Time) {
        for order in &mut self.pending_power_offs {
            order.cuts_power |=
                order.victim == victim && order.sent_at <= heard_at && heard_at < order.may_act_until;
        }
    }

    /// Applies a reading of one of the power devices that a fence tries first. `is_expected_to_join` is true
    /// if the host is not a member, and has not left voluntarily.
    pub(super) fn note_reading(
        &mut self,
        reading: DeviceReading,
        requested_at: Time,
        is_expected_to_join: bool,
    ) {
        let previous = self.last_reading.replace(reading);
        match (self.state, reading) {
            // A switched outlet keeps reading `on` after an operator has unplugged the host. So the
            // operator's confirmation that the host is off is overridden only when the reading changes to
            // `on`.
            (HostPowerState::ConfirmedOff, DeviceReading::On) if previous == Some(DeviceReading::On) => {}
            (
                HostPowerState::Untouched | HostPowerState::AwaitsMains | HostPowerState::ConfirmedOff,
                DeviceReading::On,
            ) => {
                if is_expected_to_join {
                    self.state = HostPowerState::PoweredOn(requested_at);
                }
            }
            (HostPowerState::PoweredOn(_), DeviceReading::On) => {
                self.late_power_off_until.take_if(|until| requested_at >= *until);
            }
            (HostPowerState::PoweredOn(_), DeviceReading::Off) if self.late_power_off_until.is_none() => {
                self.state = HostPowerState::Untouched;
            }
            (HostPowerState::PowerOnDue(_), DeviceReading::On)
            | (_, DeviceReading::Off | DeviceReading::Unknown) => {}
        }
    }

    /// Schedules a power-on for `due_at` or later, unless an operator has confirmed that the host is off.
    pub(super) fn schedule_power_on(&mut self, due_at: Time) {
        self.state = match self.state {
            HostPowerState::ConfirmedOff => HostPowerState::ConfirmedOff,
            HostPowerState::PowerOnDue(earlier) => HostPowerState::PowerOnDue(earlier.max(due_at)),
            HostPowerState::Untouched | HostPowerState::AwaitsMains | HostPowerState::PoweredOn(_) => {
                HostPowerState::PowerOnDue(due_at)
            }
        };
    }

    /// Notes that the host went down in a mains failure.
    pub(super) fn await_mains(&mut self) {
        if matches!(self.state, HostPowerState::Untouched | HostPowerState::PoweredOn(_)) {
            self.state = HostPowerState::AwaitsMains;
        }
    }

    /// Cancels the power-on that is due, and the one that the pending orders would lead to.
    pub(super) fn cancel_owed_power_on(&mut self) {
        if matches!(self.state, HostPowerState::PowerOnDue(_)) {
            self.state = HostPowerState::Untouched;
        }
        for order in &mut self.pending_power_offs {
            order.cuts_power = false;
        }
    }

    /// Cancels every scheduled power-on, and keeps the pending orders from causing a new one, because a
    /// person may be working on the host.
    pub(super) fn prevent_power_on(&mut self) {
        if self.state != HostPowerState::ConfirmedOff {
            self.state = HostPowerState::Untouched;
        }
        self.late_power_off_until = None;
        for order in &mut self.pending_power_offs {
            order.cuts_power = false;
            order.victim_must_leave = false;
        }
    }

    /// Discards an operator's confirmation that has become outdated, because the host is being switched or
    /// has returned.
    pub(super) fn clear_confirmed_off(&mut self) {
        if self.state == HostPowerState::ConfirmedOff {
            self.state = HostPowerState::Untouched;
        }
    }

    fn take_order(&mut self, device: DeviceId) -> Option<LocalPowerOff> {
        let index = self.pending_power_offs.iter().position(|order| order.device == device)?;
        Some(self.pending_power_offs.remove(index))
    }

    fn extend_late_power_off_window(&mut self, order: &LocalPowerOff) {
        self.late_power_off_until = self.late_power_off_until.max(Some(order.may_act_until));
    }
}

#[cfg(test)]
mod tests;
