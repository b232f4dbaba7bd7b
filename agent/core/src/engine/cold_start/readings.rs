//! Reads the power state of other hosts while no fence is running.
//!
//! A cold start polls silent hosts to find out whether they are off. Fencing also polls a host while it waits
//! for the host to return, or for an order to take effect. A device can briefly report `off` by mistake, so a
//! host counts as off only after several readings in a row, with pauses between them.
//!
//! This module also *reads ahead*: it reads a member once as soon as it falls silent, which speeds up a later
//! fence.
//!
//! Only a host's *first-level* power devices are read, which are those that a fence tries first. Each reading
//! is dated by the time at which it was requested.

use palisade_ladder::attempt::MAX_FALSE_OFF_DURATION;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, FenceEffect};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, Time};

use crate::action::DeviceOrderId;
use crate::engine::Engine;
use crate::engine::fences::reading_from_answer;

/// The time between two readings. This exceeds [`MAX_FALSE_OFF_DURATION`], so one glitch cannot affect both.
const POLL_INTERVAL: Duration = Duration::secs(1);
/// The number of `off` readings after which a host is probably off. This is too few to prove that it is off.
pub(crate) const PRELIMINARY_READINGS: usize = 1;
/// The number of consecutive `off` readings that shows that a host is off.
pub(crate) const CONFIRMING_READINGS: usize = 2;
/// The number of consecutive `off` readings that a proof needs if no power-off order may be sent.
pub(super) const READINGS_WITHOUT_ORDER: usize = 5;
/// How long we use one host at another site to read power devices for us. We then switch to the next host, in
/// case the first one cannot reach the devices.
const REMOTE_READER_TURN: Duration = Duration::secs(10);

/// One of a host's first-level power devices.
#[derive(Clone, Copy, Debug)]
pub(super) struct PolledDevice {
    pub(super) id: DeviceId,
    answer_timeout: Duration,
    /// The device is driven by an external fence agent, which is slow to answer.
    is_fence_agent: bool,
}

// Polling.
impl Engine {
    /// Whether each device of `host` has read `off` at least `required_readings` times in a row since
    /// `since`, and the last of these readings is recent.
    pub(in crate::engine) fn has_read_off(
        &self,
        host: HostId,
        since: Time,
        required_readings: usize,
    ) -> bool {
        let Some(readings) = self.cold_start.power_readings.get(&host) else { return false };
        let required_readings = if mutant::is_active(Mutant::AcceptSingleReadingInColdStart) {
            PRELIMINARY_READINGS
        } else {
            required_readings
        };
        let max_age = self.timing().rejoin_hold.max(POLL_INTERVAL);

        let is_device_off = |device: &PolledDevice| {
            let Some(off_times) = readings.consecutive_off_readings.get(&device.id) else { return false };
            let is_recent = off_times.last().is_some_and(|latest| self.now < latest.after(max_age));
            let count = off_times.iter().filter(|time| **time >= since).count();
            let has_enough = (is_recent && count >= required_readings)
                || mutant::is_active(Mutant::AcceptOutdatedReadingInColdStart);
            has_enough && (required_readings == PRELIMINARY_READINGS || self.has_stayed_off(host, device.id))
        };
        let devices = self.first_level_devices(host);
        !devices.is_empty() && devices.iter().all(is_device_off)
    }

    /// Whether `device` has read `off` for its `min_off_time`. A power supply can bridge a shorter
    /// interruption.
    fn has_stayed_off(&self, host: HostId, device: DeviceId) -> bool {
        let Some(config) = self.fence_device_config(device) else { return false };
        if config.min_off_time == Duration(0) || mutant::is_active(Mutant::IgnoreOutletMinOffTime) {
            return true;
        }
        let Some(readings) = self.cold_start.power_readings.get(&host) else { return false };
        let Some(off_since) = readings.off_since.get(&device) else { return false };
        let latest_reading = readings.consecutive_off_readings.get(&device).and_then(|times| times.last());
        latest_reading.is_some_and(|latest| *latest >= off_since.after(config.min_off_time))
    }

    /// Returns the result of [`Self::has_read_off`], and requests the next readings if they are due.
    pub(in crate::engine) fn poll_power_off(
        &mut self,
        host: HostId,
        since: Time,
        required_readings: usize,
    ) -> bool {
        let is_off = self.has_read_off(host, since, required_readings);
        if is_off && mutant::is_active(Mutant::AcceptOutdatedReadingInColdStart) {
            return true;
        }

        let readings = self.cold_start.power_readings.entry(host).or_default();
        if let Some(due_at) = readings.next_read_at
            && self.now < due_at
        {
            self.wake_at(due_at);
        } else if readings.in_flight.is_empty() {
            readings.next_read_at = Some(self.now.after(POLL_INTERVAL));
            self.request_power_readings(host);
        }
        is_off
    }

    fn request_power_readings(&mut self, host: HostId) {
        let Some(reader) = self.choose_power_reader(host) else {
            let readings = self.cold_start.power_readings.entry(host).or_default();
            readings.last_answer = Some("can be read only at its own site".to_owned());
            readings.is_on = false;
            return;
        };
        for device in self.first_level_devices(host) {
            let deadline = self.now.after(device.answer_timeout);
            let order = if reader == self.me.host {
                self.send_to_device(host, device.id, DeviceCommand::Read, deadline, None)
            } else {
                self.read_device_via(reader, host, device.id, deadline)
            };
            let readings = self.cold_start.power_readings.entry(host).or_default();
            readings.in_flight.insert(order, (device.id, self.now));
        }
    }

    /// Returns the host that reads the power devices of `host`. This is our own host if it can reach them.
    /// Otherwise, the connected hosts that can reach them and have our configuration take turns.
    fn choose_power_reader(&self, host: HostId) -> Option<HostId> {
        if self.cluster.can_reach_power_devices(self.me.host, host) {
            return Some(self.me.host);
        }
        let has_our_config = |member: &Incarnation| {
            self.recent_heartbeat_of(*member)
                .is_some_and(|heartbeat| heartbeat.config_digest == self.config_digest)
        };
        let mut candidates = self.linked_joining_hosts();
        candidates.extend(self.quorum.view().iter().copied().filter(has_our_config));
        candidates.retain(|candidate| {
            self.cluster.can_reach_power_devices(candidate.host, host)
                && !mutant::is_active(Mutant::SkipAskingNeighbourInColdStart)
        });
        let turn = usize::try_from(self.now.0 / REMOTE_READER_TURN.0).unwrap_or(0);
        candidates.get(turn.checked_rem(candidates.len())?).map(|candidate| candidate.host)
    }

    pub(super) fn first_level_devices(&self, host: HostId) -> Vec<PolledDevice> {
        let power_devices = || {
            self.fence_devices_with_ids()
                .filter(|(_, device)| device.target_host == host && device.effect == FenceEffect::Power)
        };
        let first_level = power_devices().map(|(_, device)| device.level).min();
        power_devices()
            .filter(|(_, device)| Some(device.level) == first_level)
            .map(|(id, device)| PolledDevice {
                id,
                answer_timeout: device.answer_timeout,
                is_fence_agent: device.kind.verifies_own_commands(),
            })
            .collect()
    }

    pub(in crate::engine) fn is_first_level_device(&self, host: HostId, id: DeviceId) -> bool {
        self.first_level_devices(host).iter().any(|device| device.id == id)
    }

    /// Applies `answer` if `order` is a reading that this module has requested. Returns whether it was.
    pub(in crate::engine) fn apply_polled_reading(
        &mut self,
        order: DeviceOrderId,
        answer: &Result<DeviceResponse, DeviceError>,
    ) -> bool {
        let max_pause = self.timing().rejoin_hold.max(POLL_INTERVAL.times(2));
        let mut all_readings = self.cold_start.power_readings.values_mut();
        let Some(readings) = all_readings.find(|readings| readings.in_flight.contains_key(&order)) else {
            return false;
        };
        let Some((device, requested_at)) = readings.in_flight.remove(&order) else { return false };

        let reading = reading_from_answer(answer);
        // A slow device may have taken this reading only just now, so the pause before the next reading
        // counts from now.
        readings.next_read_at = readings.next_read_at.max(Some(self.now.after(MAX_FALSE_OFF_DURATION)));
        readings.is_on = reading == DeviceReading::On;
        readings.last_answer = Some(describe_power(answer));

        if reading == DeviceReading::Off {
            readings.read_off_at.insert(device, requested_at);
            let off_times = readings.consecutive_off_readings.entry(device).or_default();
            // After a long pause in the polling, the device may have been on without our noticing.
            if off_times.last().is_none_or(|previous| requested_at > previous.after(max_pause)) {
                readings.off_since.insert(device, self.now);
            }
            // SAFE-4: two overlapping readings could both stem from one glitch, so only the later one counts.
            let overlaps_another = readings.in_flight.values().any(|(other, _)| *other == device);
            if !overlaps_another {
                off_times.push(requested_at);
            }
            off_times.drain(..off_times.len().saturating_sub(READINGS_WITHOUT_ORDER));
        } else {
            readings.read_off_at.remove(&device);
            readings.consecutive_off_readings.remove(&device);
            readings.ordered_off_at.remove(&device);
        }
        self.note_reading(device, reading, requested_at);
        true
    }
}

// Reading ahead: reading a silent member's power before its fence begins.
impl Engine {
    /// Reads the power of each member that has been silent for half of `suspect_after`, if this host would be
    /// the one to fence it. A fence needs two `off` readings some time apart. If the member has lost its
    /// power, this provides the first of them before the fence begins.
    pub(in crate::engine) fn read_power_ahead(&mut self) {
        let view = self.quorum.view();
        let would_be_coordinator_without =
            |member: Incarnation| view.iter().find(|other| **other != member) == Some(&self.me);
        let last_heard: Vec<(HostId, Time)> = view
            .iter()
            .filter(|member| **member != self.me && would_be_coordinator_without(**member))
            .filter_map(|member| Some((member.host, self.last_accepted(member.host)?.received_at)))
            .collect();
        for (host, last_heard_at) in last_heard {
            self.read_ahead_if_due(host, last_heard_at);
        }
    }

    fn read_ahead_if_due(&mut self, host: HostId, last_heard_at: Time) {
        let suspect_after = self.timing().suspect_after;
        let due_at = last_heard_at.after(Duration(suspect_after.0 / 2));
        if self.now < due_at {
            self.wake_at(due_at);
            return;
        }
        // SAFE-4: a running fence has to see every reading, or it could miss an `on` between two false `off`
        // readings.
        if !self.cluster.can_reach_power_devices(self.me.host, host) || self.has_running_fence(host) {
            return;
        }
        let readings = self.cold_start.power_readings.entry(host).or_default();
        if readings.read_ahead_heartbeat_at == Some(last_heard_at) {
            return;
        }
        readings.read_ahead_heartbeat_at = Some(last_heard_at);

        let deadline = last_heard_at.after(suspect_after);
        for device in self.first_level_devices(host) {
            // A fence agent would not answer in time, and the fence's order would have to queue behind the
            // reading.
            if device.is_fence_agent {
                continue;
            }
            let order = self.send_to_device(host, device.id, DeviceCommand::Read, deadline, None);
            let readings = self.cold_start.power_readings.entry(host).or_default();
            readings.in_flight.insert(order, (device.id, self.now));
            // SAFE-4: this reading may follow the previous one without a pause, so it has to start a new
            // series.
            readings.consecutive_off_readings.remove(&device.id);
        }
    }

    /// Returns the minimum time between the read-ahead and the start of a fence. This is somewhat less than
    /// half of `suspect_after`, to leave a margin.
    pub(in crate::engine) fn read_ahead_lead_time(&self) -> Duration {
        Duration(self.timing().suspect_after.0 * 2 / 5)
    }

    /// Whether `device` has read `off` after the last heartbeat of `host`, and long enough ago that a new
    /// reading would be independent of it.
    pub(in crate::engine) fn has_read_off_ahead(&self, host: HostId, device: DeviceId) -> bool {
        let Some(readings) = self.cold_start.power_readings.get(&host) else { return false };
        let Some(latest) = readings.read_off_at.get(&device) else { return false };
        let Some(last_heartbeat) = self.last_accepted(host) else { return false };
        let min_age = MAX_FALSE_OFF_DURATION.min(self.read_ahead_lead_time());
        let mut off_times =
            readings.consecutive_off_readings.get(&device).into_iter().flatten().chain([latest]);
        !readings.is_rechecking_off(device)
            && off_times.any(|time| *time > last_heartbeat.received_at && self.now >= time.after(min_age))
    }

    /// Whether a device of `host` has read `off`, and its next reading is about to arrive. Waiting for that
    /// reading is faster than a fence that starts without the earlier one.
    pub(in crate::engine) fn is_rechecking_power_off(&self, host: HostId) -> bool {
        self.cold_start.power_readings.get(&host).is_some_and(|readings| {
            readings.read_off_at.keys().any(|device| readings.is_rechecking_off(*device))
        })
    }

    /// Discards the result of the read-ahead once a fence has used it. The fence's own readings supersede it.
    pub(in crate::engine) fn forget_read_ahead_result(&mut self, host: HostId) {
        if let Some(readings) = self.cold_start.power_readings.get_mut(&host) {
            readings.read_off_at.clear();
        }
    }
}

/// Completes the phrase "its power ..." for an alarm message.
fn describe_power(answer: &Result<DeviceResponse, DeviceError>) -> String {
    match answer {
        Ok(DeviceResponse::Reading(DeviceReading::On)) => "is on".to_owned(),
        Ok(DeviceResponse::Reading(DeviceReading::Off)) => "is off".to_owned(),
        Ok(_) => "is unknown".to_owned(),
        Err(error) => format!("cannot be read ({error})"),
    }
}
