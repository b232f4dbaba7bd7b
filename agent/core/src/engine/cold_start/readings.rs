//! Reads the power of a host once a second, for a cold start or for an order whose fence was given up. Also reads it once before a fence.

use palisade_ladder::attempt::MAX_FALSE_OFF_DURATION;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, FenceEffect};
use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, HostId, Incarnation, Time, mutant};

use crate::action::DeviceOrderId;
use crate::engine::Engine;
use crate::engine::fences::reading_from_answer;

/// The rest between two readings. It is longer than a device reports `off` wrongly.
const READ_REST: Duration = Duration::secs(1);
/// So many readings in a row show that a host is off.
pub(crate) const CONFIRMING_READINGS: usize = 2;
/// So many take the place of an order that may not be sent.
pub(super) const READINGS_WITHOUT_ORDER: usize = 5;
/// For so long, one host reads the devices of the other site. The next one may have a better way to them.
const READER_TURN: Duration = Duration::secs(10);

impl Engine {
    /// Whether every power device of the host's first level has read off so many `times` in a row since `from`, the last time at most
    /// `rejoin_hold` ago.
    pub(in crate::engine) fn has_read_off(&self, host: HostId, from: Time, times: usize) -> bool {
        let (devices, hold) = (self.first_level_devices(host), self.timing().rejoin_hold.max(READ_REST));
        let times = if mutant::is_active(Mutant::ColdReadsOnce) { 1 } else { times };
        let is_off = |row: &Vec<Time>| {
            let is_fresh = row.last().is_some_and(|sent| self.now < sent.after(hold));
            (is_fresh && row.iter().filter(|sent| **sent >= from).count() >= times)
                || mutant::is_active(Mutant::OldReadingCounts)
        };
        let row = |device| self.cold_start.power_readings.get(&host)?.consecutive_off_readings.get(device);
        // A single reading is only a hint, on which no proof rests.
        let has_lasted = |device| times == 1 || self.has_stayed_off(host, device);
        !devices.is_empty()
            && devices.iter().all(|(device, _)| row(device).is_some_and(is_off) && has_lasted(*device))
    }

    /// Whether the device has reported `off` for its `min_off_time`, so that the host's power supply has run down.
    fn has_stayed_off(&self, host: HostId, device: DeviceId) -> bool {
        let Some(configured) = self.cluster.devices.get(usize::from(device.0)) else { return false };
        if configured.min_off_time == Duration(0) || mutant::is_active(Mutant::OutletOffCountsAtOnce) {
            return true;
        }
        let Some(reads) = self.cold_start.power_readings.get(&host) else { return false };
        match (
            reads.off_since.get(&device),
            reads.consecutive_off_readings.get(&device).and_then(|row| row.last()),
        ) {
            (Some(first), Some(last)) => *last >= first.after(configured.min_off_time),
            (None, _) | (_, None) => false,
        }
    }

    /// Whether the host's power devices have read off so many `times`. It also asks for the next readings when they are due.
    pub(in crate::engine) fn poll_power_off(&mut self, host: HostId, from: Time, times: usize) -> bool {
        let is_off = self.has_read_off(host, from, times);
        if is_off && mutant::is_active(Mutant::OldReadingCounts) {
            return true;
        }
        let (now, reader, devices) = (self.now, self.reader_of(host), self.first_level_devices(host));
        let reads = self.cold_start.power_readings.entry(host).or_default();
        if let Some(next) = reads.next_read_at.filter(|next| now < *next) {
            self.wake_at(next);
        } else if reads.in_flight.is_empty() {
            reads.next_read_at = Some(now.after(READ_REST));
            if reader.is_none() {
                (reads.last_answer, reads.is_on) =
                    (Some("can be read only at its own site".to_owned()), false);
            }
            for (reader, (device, deadline)) in
                devices.into_iter().filter_map(|device| Some((reader?, device)))
            {
                let id = if reader == self.me.host {
                    self.send_to_device(host, device, DeviceCommand::Read, now.after(deadline), None)
                } else {
                    self.read_device_via(reader, host, device, now.after(deadline))
                };
                self.cold_start.power_readings.entry(host).or_default().in_flight.insert(id, (device, now));
            }
        }
        is_off
    }

    /// Reads the power of a member that has been silent for half of `suspect`, if this host would fence it. So the fence of a host that has
    /// lost its power need not wait for readings that last.
    pub(in crate::engine) fn read_power_ahead(&mut self) {
        let (view, suspect, me) = (self.quorum.view(), self.timing().suspect_after, self.me);
        let is_ours = |who: &&Incarnation| view.iter().find(|other| other != who) == Some(&me);
        let last = |who: &Incarnation| {
            Some((who.host, self.last_accepted(who.host).filter(|_| *who != me)?.received_at))
        };
        for (host, last) in view.iter().filter(is_ours).filter_map(last).collect::<Vec<_>>() {
            let due = last.after(Duration(suspect.0 / 2));
            if self.now < due {
                self.wake_at(due);
            } else if self.cluster.can_reach_power_devices(me.host, host)
                // SAFE-4: a fence must see each reading, or it could miss the `on` between two wrong ones.
                && !self.has_running_fence(host)
                && self.cold_start.power_readings.entry(host).or_default().read_ahead_heartbeat_at.replace(last) != Some(last)
            {
                // A fence agent takes longer than that, and the order must not wait behind a reading.
                let is_quick = |(device, _): &(DeviceId, Duration)| {
                    self.cluster
                        .devices
                        .get(usize::from(device.0))
                        .is_some_and(|device| !device.kind.verifies_own_commands())
                };
                for (device, _) in
                    self.first_level_devices(host).into_iter().filter(is_quick).collect::<Vec<_>>()
                {
                    let id =
                        self.send_to_device(host, device, DeviceCommand::Read, last.after(suspect), None);
                    let reads = self.cold_start.power_readings.entry(host).or_default();
                    reads.in_flight.insert(id, (device, self.now));
                    // SAFE-4: this reading follows the last one without a rest, so one wrong moment could give both.
                    reads.consecutive_off_readings.remove(&device);
                }
            }
        }
    }

    /// Whether this device has read `off` since the last heartbeat of its host, and long enough ago.
    pub(in crate::engine) fn has_read_off_ahead(&self, host: HostId, device: DeviceId) -> bool {
        let lasted = MAX_FALSE_OFF_DURATION.min(Duration(self.timing().suspect_after.0 * 2 / 5));
        let sent = self.cold_start.power_readings.get(&host).and_then(|reads| reads.read_off_at.get(&device));
        sent.zip(self.last_accepted(host))
            .is_some_and(|(sent, last)| *sent > last.received_at && self.now >= sent.after(lasted))
    }

    /// Such a reading serves one fence, whose own readings are newer.
    pub(in crate::engine) fn forget_reading_ahead(&mut self, host: HostId) {
        self.cold_start.power_readings.get_mut(&host).into_iter().for_each(|reads| reads.read_off_at.clear());
    }

    /// The host that asks the power devices of a silent one: this host, or each host at that site in turn that has the same configuration.
    fn reader_of(&self, host: HostId) -> Option<HostId> {
        if self.cluster.can_reach_power_devices(self.me.host, host) {
            return Some(self.me.host);
        }
        let mut near = self.linked_joining_hosts();
        let has_our_digest = |who: &&Incarnation| {
            self.recent_heartbeat_of(**who).is_some_and(|peer| peer.config_digest == self.config_digest)
        };
        near.extend(self.quorum.view().iter().filter(has_our_digest));
        near.retain(|who| {
            self.cluster.can_reach_power_devices(who.host, host)
                && !mutant::is_active(Mutant::SiteNeighbourUnasked)
        });
        let turn = usize::try_from(self.now.0 / READER_TURN.0).unwrap_or(0).checked_rem(near.len())?;
        near.get(turn).map(|who| who.host)
    }

    pub(in crate::engine) fn first_level_devices(&self, host: HostId) -> Vec<(DeviceId, Duration)> {
        let all = || {
            let devices = (0u16..).map(DeviceId).zip(&self.cluster.devices);
            devices.filter(|(_, device)| device.target_host == host && device.effect == FenceEffect::Power)
        };
        let lowest = all().map(|(_, device)| device.level).min();
        all()
            .filter(|(_, device)| Some(device.level) == lowest)
            .map(|(id, device)| (id, device.answer_timeout))
            .collect()
    }

    /// A device answered such a reading. True if the order was one of these.
    pub(in crate::engine) fn apply_cold_start_reading(
        &mut self,
        order: DeviceOrderId,
        answer: &Result<DeviceResponse, DeviceError>,
    ) -> bool {
        let longest_pause = self.timing().rejoin_hold.max(READ_REST.times(2));
        let Some(reads) =
            self.cold_start.power_readings.values_mut().find(|reads| reads.in_flight.contains_key(&order))
        else {
            return false;
        };
        let Some((device, sent)) = reads.in_flight.remove(&order) else { return false };
        let reading = reading_from_answer(answer);
        // A device that answers late has read late.
        reads.next_read_at = reads.next_read_at.max(Some(self.now.after(MAX_FALSE_OFF_DURATION)));
        reads.is_on = reading == DeviceReading::On;
        reads.last_answer = Some(match answer {
            Ok(DeviceResponse::Reading(DeviceReading::On)) => "is on".to_owned(),
            Ok(DeviceResponse::Reading(DeviceReading::Off)) => "is off".to_owned(),
            Ok(_) => "is unknown".to_owned(),
            Err(failure) => format!("cannot be read ({failure})"),
        });
        if reading == DeviceReading::Off {
            reads.read_off_at.insert(device, sent);
            // SAFE-4: two readings that were under way together can come from one wrong moment, so only the last one counts.
            let overlaps = reads.in_flight.values().any(|(other, _)| *other == device);
            let row = reads.consecutive_off_readings.entry(device).or_default();
            if row.last().is_none_or(|previous| sent > previous.after(longest_pause)) {
                reads.off_since.insert(device, self.now);
            }
            row.extend((!overlaps).then_some(sent));
            row.drain(..row.len().saturating_sub(READINGS_WITHOUT_ORDER));
        } else {
            reads.read_off_at.remove(&device);
            reads.consecutive_off_readings.remove(&device);
            reads.ordered_off_at.remove(&device);
        }
        self.note_reading(device, reading, sent);
        true
    }
}
