//! Gives a lost host time to return before it is fenced, because a loose cable is more common than a dead
//! host.
//!
//! A member that drops out of the *view*, the set of fully connected members, gets `fence_delay` to come
//! back. Its power is read in the meantime, so a host that is really off is not waited for. The delay is
//! longer after a network outage, and shrinks for a host that keeps dropping out. Nothing here proves a host
//! dead. Every member tracks the delays, because any of them may become the coordinator that does the
//! fencing.
//!
//! A *quorum gap* is a time in which this host has lacked quorum for so long that other hosts may have had
//! one without it. The full rules are in `witness/proto/PROTOCOL.md`, "Brief disturbances".

use std::collections::{BTreeMap, BTreeSet};

use palisade_ladder::{DeviceId, DeviceReading, Fence};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, Time};
use serde::{Deserialize, Serialize};

use super::FenceAuthority;
use crate::engine::Engine;
use crate::engine::cold_start::PRELIMINARY_READINGS;
use crate::record::{AlarmCode, WithheldReason, WithheldStep};

/// The total delay that a member gets for repeated absences, as a multiple of `fence_delay`.
const TOTAL_DELAY_FACTOR: u64 = 3;
/// A member earns back one second of used delay each time it has stayed connected for this many seconds.
const DELAY_REFILL_DIVISOR: u64 = 10;
/// A link is reported as flapping when its host has returned this many times within [`FLAP_WINDOW`].
const FLAP_THRESHOLD: usize = 3;
const FLAP_WINDOW: Duration = Duration::secs(3600);
/// The time that health checks get to recover from a network disturbance, as a multiple of `fence_delay`.
const RECOVERY_DELAY_FACTOR: u64 = 3;
/// A quorum gap of this multiple of `suspect_after` counts as a network outage, such as the restart of a
/// switch. A shorter gap may be just a late answer.
const OUTAGE_SUSPECT_FACTOR: u64 = 3;

/// The current and past absences of members.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct FenceDelays {
    absent: BTreeMap<Incarnation, Absence>,
    /// How much delay each member has used in earlier absences, and when it last returned.
    used: BTreeMap<Incarnation, (Duration, Time)>,
    /// The times of each host's most recent returns.
    returns: BTreeMap<HostId, Vec<Time>>,
    /// The start of this host's quorum gap, while it is in one.
    gap_since: Option<Time>,
    /// The time until which a failed health check may be due to a network disturbance.
    disturbed_until: Option<Time>,
}

/// The state of one member while it is outside the view.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Absence {
    /// When the delay began. Time in a quorum gap does not count, so this moves forward after each gap.
    from: Time,
    /// How much delay the member had already used when this absence began.
    used: Duration,
    /// Whether this host has been in a quorum gap during the absence.
    #[serde(rename = "follows_gap")]
    overlaps_quorum_gap: bool,
    /// Whether the member dropped out unexpectedly: it is not joining or restarting, and fencing is not
    /// disarmed.
    #[serde(rename = "is_loss")]
    is_unexpected: bool,
    /// Whether this host has had quorum without the member.
    #[serde(rename = "was_outvoted")]
    had_quorum_without_member: bool,
    /// Whether all quorum gaps during the absence were too short to count as an outage.
    #[serde(default)]
    was_gap_brief: bool,
    /// The member's power devices that have failed to give a reading during the absence, and have not
    /// recovered.
    #[serde(default)]
    silent_devices: BTreeSet<DeviceId>,
    /// The end of the second delay, which the member gets once if a silent device recovers and reads `on`.
    #[serde(default)]
    renewed_until: Option<Time>,
}

impl Engine {
    /// Returns the time until which `member` is neither powered off nor isolated, or `None` if it has no
    /// delay left.
    pub(super) fn fence_delay_end(&self, member: Incarnation) -> Option<Time> {
        let absence = self.lost_hosts.fence_delays.absent.get(&member)?;
        if mutant::is_active(Mutant::IgnoreFenceDelay) {
            return None;
        }

        let timing = self.timing();
        let follows_outage = absence.overlaps_quorum_gap && !absence.was_gap_brief;
        let delay = if follows_outage && !mutant::is_active(Mutant::UseNormalFenceDelayAfterOutage) {
            // The ports of a restarted switch come back one by one.
            timing.fence_delay_after_outage()
        } else if mutant::is_active(Mutant::GrantFullFenceDelayRepeatedly) {
            timing.fence_delay
        } else {
            let total_delay = timing.fence_delay.times(TOTAL_DELAY_FACTOR);
            timing.fence_delay.min(Duration(total_delay.0.saturating_sub(absence.used.0)))
        };
        Some(absence.from.after(delay)).max(absence.renewed_until).filter(|end| self.now < *end)
    }

    pub(super) fn has_silent_fence_device(&self, member: Incarnation) -> bool {
        let absence = self.lost_hosts.fence_delays.absent.get(&member);
        absence.is_some_and(|absence| !absence.silent_devices.is_empty())
    }

    /// Tracks which power devices of an absent host are silent, and restarts the delay if one recovers and
    /// reads `on`. Such a device is probably on the same network switch as its host, so the host may be about
    /// to reconnect too.
    pub(super) fn note_reading_of_absent_host(
        &mut self,
        host: HostId,
        device: DeviceId,
        reading: DeviceReading,
        requested_at: Time,
    ) {
        let Some((&member, absence)) =
            self.lost_hosts.fence_delays.absent.iter_mut().find(|(member, _)| member.host == host)
        else {
            return;
        };
        if reading == DeviceReading::Unknown {
            if requested_at >= absence.from {
                absence.silent_devices.insert(device);
            }
            return;
        }

        let was_silent = absence.silent_devices.remove(&device);
        if was_silent
            && reading == DeviceReading::On
            && absence.renewed_until.is_none()
            && !mutant::is_active(Mutant::FenceImmediatelyWhenBmcReturns)
        {
            self.renew_fence_delay(member);
        }
    }

    fn renew_fence_delay(&mut self, member: Incarnation) {
        let fence = self.fences.running.get(&member);
        let is_manual_fence = fence.is_some_and(|fence| fence.authority != FenceAuthority::Coordinator);
        let is_being_isolated =
            fence.and_then(|fence| fence.isolation_fence.as_ref()).is_some_and(Fence::may_have_cut);
        let is_too_late_to_return =
            is_being_isolated || self.electorate.is_isolated(member) || self.has_pending_power_off(member);
        if is_manual_fence || is_too_late_to_return {
            return;
        }

        let renewed_until = self.now.after(self.timing().fence_delay);
        if let Some(absence) = self.lost_hosts.fence_delays.absent.get_mut(&member) {
            absence.renewed_until = Some(renewed_until);
        }
        if self.is_fencing(member) {
            self.abandon_fence(member);
            let action = format!("powering {} off", self.host_name(member.host));
            let explanation = "its fence device answers again, so the host may be about to return too";
            self.record_withheld_step(
                member.host,
                (action, WithheldStep::PowerOff),
                (explanation.to_owned(), WithheldReason::WithinFenceDelay),
            );
        }
    }

    /// Returns the time until which this host waits for `member`, or `None` once a fence is running.
    pub(in crate::engine) fn return_awaited_until(&self, member: Incarnation) -> Option<Time> {
        if self.fences.running.contains_key(&member) {
            return None;
        }
        self.fence_delay_end(member)
    }

    /// Whether the fence of `member` has to wait for its delay. This also polls the member's power devices.
    /// One reading of `off` ends the wait, and the fence that follows then confirms the reading.
    pub(super) fn should_wait_for_return(&mut self, member: Incarnation) -> bool {
        if self.return_awaited_until(member).is_none() {
            return false;
        }
        if !self.cluster.can_reach_power_devices(self.me.host, member.host)
            || mutant::is_active(Mutant::DelayFenceOfPoweredOffHost)
        {
            return true;
        }
        let last_heard_at = self.last_accepted(member.host).map_or(self.started_at, |last| last.received_at);
        let appears_off = self.has_read_off(member.host, last_heard_at, PRELIMINARY_READINGS)
            || self.poll_power_off(member.host, last_heard_at, PRELIMINARY_READINGS);
        !appears_off
    }

    /// Whether a loss of quorum is treated as temporary, because the other hosts will not fence this one at
    /// once.
    pub(in crate::engine) fn expects_quorum_to_return(&self) -> bool {
        self.timing().fence_delay.0 > 0 || self.is_disarmed()
    }

    /// Whether the network may be the cause of a failed health check. Restarting or moving the workload would
    /// then only do harm.
    pub(in crate::engine) fn is_network_disturbed(&self) -> bool {
        let is_recovering =
            self.lost_hosts.fence_delays.disturbed_until.is_some_and(|until| self.now < until);
        (is_recovering || self.is_disarmed()) && !mutant::is_active(Mutant::RecoverWorkloadsRightAfterOutage)
    }

    pub(super) fn run_fence_delays(&mut self) {
        if self.timing().fence_delay.0 == 0 || !self.is_admitted() || self.is_announcing_exit() {
            self.lost_hosts.fence_delays.absent.clear();
        } else {
            self.track_absences();
            self.apply_quorum_gap_to_absences();
            self.watch_running_delays();
        }
        self.update_flapping_alarms();
    }

    /// Notes which members have left the view or returned to it since the last call.
    fn track_absences(&mut self) {
        let delays = &mut self.lost_hosts.fence_delays;
        delays.absent.retain(|member, _| self.electorate.is_living_voter(*member));
        delays.used.retain(|member, _| self.electorate.is_living_voter(*member));

        let has_changed = |member: &Incarnation| {
            let is_absent = *member != self.me && !self.quorum.view().contains(member);
            is_absent != self.lost_hosts.fence_delays.absent.contains_key(member)
        };
        let changed_members: Vec<Incarnation> = self.electorate.living_voters().filter(has_changed).collect();
        for member in changed_members {
            match self.lost_hosts.fence_delays.absent.remove(&member) {
                Some(absence) => self.end_absence(member, absence),
                None => self.begin_absence(member),
            }
        }
    }

    fn apply_quorum_gap_to_absences(&mut self) {
        let now = self.now;
        let is_quorate = self.is_quorate(now);
        let gap_since = if self.is_in_quorum_gap() { self.quorum.lost_since() } else { None };
        let min_outage = self.timing().suspect_after.times(OUTAGE_SUSPECT_FACTOR);
        let is_outage = gap_since.is_some_and(|since| now >= since.after(min_outage));

        let delays = &mut self.lost_hosts.fence_delays;
        let previous_gap_since = std::mem::replace(&mut delays.gap_since, gap_since);
        for absence in delays.absent.values_mut() {
            absence.overlaps_quorum_gap |= gap_since.is_some();
            absence.was_gap_brief &= !is_outage;
            absence.had_quorum_without_member |= is_quorate;
            // When a gap ends, extend the delay by the part of the absence that fell into the gap.
            if gap_since.is_none()
                && let Some(gap_start) = previous_gap_since
            {
                let time_in_gap = now.since(gap_start.max(absence.from));
                absence.from = absence.from.after(time_in_gap);
            }
        }
    }

    /// Schedules a wakeup for the end of each delay, and marks the network as disturbed while this host is
    /// waiting for a lost member.
    fn watch_running_delays(&mut self) {
        let is_in_gap = self.lost_hosts.fence_delays.gap_since.is_some();
        let recovery_time = self.timing().fence_delay.times(RECOVERY_DELAY_FACTOR);
        for (member, absence) in self.lost_hosts.fence_delays.absent.clone() {
            let delay_end = self.fence_delay_end(member);
            if let Some(delay_end) = delay_end {
                self.wake_at(delay_end);
            }
            if absence.is_unexpected && (delay_end.is_some() || is_in_gap) {
                self.lost_hosts.fence_delays.disturbed_until = Some(self.now.after(recovery_time));
            }
        }
    }

    fn begin_absence(&mut self, member: Incarnation) {
        let was_in_view = self.quorum.outside_since(member).is_some();
        let is_restarting =
            self.peers.get(member.host).is_some_and(|peer| peer.restart_announced_at.is_some());
        let used_delay = match self.lost_hosts.fence_delays.used.get(&member) {
            Some((used, returned_at)) => {
                let refilled_ms = self.now.since(*returned_at).0 / DELAY_REFILL_DIVISOR;
                Duration(used.0.saturating_sub(refilled_ms))
            }
            None => Duration(0),
        };
        let absence = Absence {
            from: self.member_lost_at(member),
            used: used_delay,
            overlaps_quorum_gap: false,
            is_unexpected: was_in_view && !is_restarting && !self.is_disarmed(),
            had_quorum_without_member: false,
            was_gap_brief: true,
            silent_devices: BTreeSet::new(),
            renewed_until: None,
        };
        self.lost_hosts.fence_delays.absent.insert(member, absence);
    }

    fn end_absence(&mut self, member: Incarnation, absence: Absence) {
        if !absence.is_unexpected {
            return;
        }
        let returns = self.lost_hosts.fence_delays.returns.entry(member.host).or_default();
        returns.push(self.now);
        returns.drain(..returns.len().saturating_sub(FLAP_THRESHOLD));

        // The absence does not use up the member's delay if this host may have been the one that was cut off.
        if !absence.had_quorum_without_member || absence.overlaps_quorum_gap {
            return;
        }
        // The member had been silent for `suspect_after` before it left the view.
        let silence = Duration(self.now.since(absence.from).0.saturating_add(self.timing().suspect_after.0));
        let used_delay = Duration(absence.used.0.saturating_add(silence.0));
        self.lost_hosts.fence_delays.used.insert(member, (used_delay, self.now));

        if !self.fences.running.contains_key(&member) && !self.expects_power_off(member.host) {
            let action = format!("fencing {}", self.host_name(member.host));
            let explanation = format!("the host is reachable again after {silence}");
            self.record_withheld_step(
                member.host,
                (action, WithheldStep::Fence),
                (explanation, WithheldReason::HostReturned),
            );
        }
    }

    fn update_flapping_alarms(&mut self) {
        for (host, mut returns) in std::mem::take(&mut self.lost_hosts.fence_delays.returns) {
            returns.retain(|returned_at| self.now < returned_at.after(FLAP_WINDOW));
            let alarm = (host, AlarmCode::LinkFlaps);
            if returns.len() >= FLAP_THRESHOLD && self.cluster.host(host).is_some() {
                let message = format!(
                    "the link between {} and {} was lost {FLAP_THRESHOLD} times within an hour. If this continues, one of the hosts will be fenced. Check their cables and switch ports",
                    self.host_name_with_addresses(self.me.host),
                    self.host_name_with_addresses(host)
                );
                self.alarms.raise(&mut self.actions, alarm, message);
            } else {
                self.alarms.clear(&mut self.actions, alarm);
            }
            if !returns.is_empty() {
                self.lost_hosts.fence_delays.returns.insert(host, returns);
            }
        }
    }

    fn host_name_with_addresses(&self, host: HostId) -> String {
        let links = self.cluster.host(host).into_iter().flat_map(|config| &config.link_addresses);
        let addresses: Vec<String> = links.map(|link| link.ip().to_string()).collect();
        format!("{} ({})", self.host_name(host), addresses.join(", "))
    }
}
