//! The power state of one host: a state machine that is driven by the orders sent to its fence devices and by their readings.
//!
//! ```text
//! Untouched ── an order cuts the power ──► PowerOnDue ── the host has power ──► PoweredOn ── it joins ──► Untouched
//!     │                                     ▲      ▲                                │
//!     └─ the mains fail ─► AwaitsMains ─────┘      └──── the order strikes again ───┘
//!
//! any state ── `palisade confirm` ──► ConfirmedOff
//! ```
//!
//! An order to power off cannot be recalled, and a BMC needs up to 20 s for it. So the order is *under way* until the host has read `off`
//! or the device's `power_timeout` has passed. The order changes the state when it ends, and not at all if the device never received it.

use palisade_ladder::attempt::may_have_acted;
use palisade_ladder::{DeviceError, DeviceId, DeviceReading, DeviceResponse};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Incarnation, Time};
use serde::{Deserialize, Serialize};

use crate::persisted::LocalPowerOff;

/// What the cluster has done about a host's power, and what it still has to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum HostPowerState {
    /// No order has changed the host's power. If the host is off, a technician may be working on it, so it stays off.
    #[default]
    Untouched,
    /// An order may have switched the host off, or an operator wants it back. It is powered on from this time on.
    PowerOnDue(Time),
    /// The host went off in a power failure. It is powered on when the mains have returned.
    AwaitsMains,
    /// The host has had power again since this time, and may still be booting.
    PoweredOn(Time),
    /// An operator has confirmed that the host is off, and may be at the open machine. No earlier order powers it on.
    ConfirmedOff,
}

/// This host's knowledge of the power of one other host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct HostPower {
    pub(super) state: HostPowerState,
    /// This host's orders to power off that are under way, at most one for each device.
    pub(super) pending_power_offs: Vec<LocalPowerOff>,
    /// Until when an order may strike even though the host has read `off`, because a BMC can run an order late or twice.
    pub(super) late_power_off_until: Option<Time>,
    /// The last answer of the devices of the host's first level. A device that has failed counts as `Unknown`.
    pub(super) last_reading: Option<DeviceReading>,
}

impl HostPower {
    /// Whether the host is to be powered on again, now or when the orders under way have ended.
    pub(super) fn is_power_on_owed(&self) -> bool {
        match self.state {
            HostPowerState::PowerOnDue(_) => true,
            HostPowerState::ConfirmedOff => false,
            HostPowerState::Untouched | HostPowerState::AwaitsMains | HostPowerState::PoweredOn(_) => {
                self.pending_power_offs.iter().any(|order| order.cuts_power)
            }
        }
    }

    /// Whether the host has been powered on while the last order to power off could still strike.
    pub(super) fn may_lose_power_again(&self) -> bool {
        matches!(self.state, HostPowerState::PoweredOn(_)) && self.late_power_off_until.is_some()
    }

    pub(super) fn orders_under_way(&self, now: Time) -> impl Iterator<Item = &LocalPowerOff> {
        self.pending_power_offs.iter().filter(move |order| now < order.may_act_until)
    }

    /// Records an order that is about to be sent. Returns the earlier order at the same device, which it replaces.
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

    /// Records a device's answer to an order. If the device may have acted, the order is under way `until` then. Otherwise only the
    /// `earlier` order remains.
    pub(super) fn note_order_answered(
        &mut self,
        device: DeviceId,
        answer: &Result<DeviceResponse, DeviceError>,
        earlier: Option<LocalPowerOff>,
        until: Time,
    ) {
        let Some(mut order) = self.take_order(device) else { return };
        let may_take_effect = match answer {
            Ok(response) => *response != DeviceResponse::AlreadyInState,
            Err(failure) => may_have_acted(failure),
        };
        if !may_take_effect {
            self.pending_power_offs.extend(earlier);
            return;
        }
        order.may_act_until = until;
        order.victim_must_leave |= answer.is_ok() && order.must_leave_if_accepted;
        self.pending_power_offs.push(order);
    }

    /// Ends the order at this device, because the host has read `off` or the order's time is over.
    pub(super) fn end_order(&mut self, device: DeviceId, now: Time) {
        let Some(order) = self.take_order(device) else { return };
        self.note_strike_window(&order);
        if (order.cuts_power && !mutant::is_active(Mutant::OwedOnlyByProof)) || self.is_power_on_owed() {
            self.schedule_power_on(now);
        }
    }

    /// The host is proven off. Only a repeated order stays under way, or one that was never answered, which has settled at `settled_at`.
    pub(super) fn note_proven_off(&mut self, settled_at: Time, now: Time) {
        if self.is_power_on_owed() {
            self.schedule_power_on(settled_at.max(now));
        }
        for mut order in std::mem::take(&mut self.pending_power_offs) {
            self.note_strike_window(&order);
            order.victim_must_leave = false;
            order.cuts_power = false;
            if !order.is_repeated {
                order.may_act_until = order.may_act_until.min(settled_at);
            }
            self.pending_power_offs.push(order);
        }
    }

    /// A device that has an order under way reads `on`, so the order has something to cut, whatever the device read before.
    pub(super) fn note_device_reads_on(&mut self, device: DeviceId, asked: Time, now: Time) {
        for order in &mut self.pending_power_offs {
            order.cuts_power |= order.device == device && order.sent_at <= asked && now < order.may_act_until;
        }
    }

    /// The host has answered at `heard`, so the earlier orders for this incarnation have something to cut.
    pub(super) fn note_victim_heard(&mut self, victim: Incarnation, heard: Time) {
        for order in &mut self.pending_power_offs {
            order.cuts_power |=
                order.victim == victim && order.sent_at <= heard && heard < order.may_act_until;
        }
    }

    /// Takes a reading of a device of the first level. `is_expected_to_join`: the host is no member, and has not left by its own will.
    pub(super) fn note_reading(&mut self, reading: DeviceReading, asked: Time, is_expected_to_join: bool) {
        let previous = self.last_reading.replace(reading);
        match (self.state, reading) {
            // An outlet reads `on` although the cords are pulled, so only a change outweighs the operator's statement.
            (HostPowerState::ConfirmedOff, DeviceReading::On) if previous == Some(DeviceReading::On) => {}
            (
                HostPowerState::Untouched | HostPowerState::AwaitsMains | HostPowerState::ConfirmedOff,
                DeviceReading::On,
            ) => {
                if is_expected_to_join {
                    self.state = HostPowerState::PoweredOn(asked);
                }
            }
            (HostPowerState::PoweredOn(_), DeviceReading::On) => {
                self.late_power_off_until.take_if(|until| asked >= *until);
            }
            (HostPowerState::PoweredOn(_), DeviceReading::Off) if self.late_power_off_until.is_none() => {
                self.state = HostPowerState::Untouched;
            }
            (HostPowerState::PowerOnDue(_), DeviceReading::On)
            | (_, DeviceReading::Off | DeviceReading::Unknown) => {}
        }
    }

    /// The host is to be powered on, but not before `from`. An operator's confirmation prevents that.
    pub(super) fn schedule_power_on(&mut self, from: Time) {
        self.state = match self.state {
            HostPowerState::ConfirmedOff => HostPowerState::ConfirmedOff,
            HostPowerState::PowerOnDue(earlier) => HostPowerState::PowerOnDue(earlier.max(from)),
            HostPowerState::Untouched | HostPowerState::AwaitsMains | HostPowerState::PoweredOn(_) => {
                HostPowerState::PowerOnDue(from)
            }
        };
    }

    /// The host has gone off in a power failure.
    pub(super) fn await_mains(&mut self) {
        if matches!(self.state, HostPowerState::Untouched | HostPowerState::PoweredOn(_)) {
            self.state = HostPowerState::AwaitsMains;
        }
    }

    /// The orders so far no longer oblige the cluster to power the host on.
    pub(super) fn cancel_owed_power_on(&mut self) {
        if matches!(self.state, HostPowerState::PowerOnDue(_)) {
            self.state = HostPowerState::Untouched;
        }
        for order in &mut self.pending_power_offs {
            order.cuts_power = false;
        }
    }

    /// A person may be working on the host, so nothing that has happened so far powers it on.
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

    /// A confirmation no longer describes the host, because the host is being switched or has returned.
    pub(super) fn clear_confirmed_off(&mut self) {
        if self.state == HostPowerState::ConfirmedOff {
            self.state = HostPowerState::Untouched;
        }
    }

    fn take_order(&mut self, device: DeviceId) -> Option<LocalPowerOff> {
        let index = self.pending_power_offs.iter().position(|order| order.device == device)?;
        Some(self.pending_power_offs.remove(index))
    }

    fn note_strike_window(&mut self, order: &LocalPowerOff) {
        self.late_power_off_until = self.late_power_off_until.max(Some(order.may_act_until));
    }
}

#[cfg(test)]
mod tests;
