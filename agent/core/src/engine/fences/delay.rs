//! How long a lost host may take to return (PROTOCOL, "Brief disturbances").
//!
//! Decides: when a fence may begin, and when a failed check may be the doing of the network. Never: that a host is dead. Every member keeps
//! this account, because each may become the coordinator.

use std::collections::{BTreeMap, BTreeSet};

use palisade_ladder::{DeviceId, DeviceReading};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, Time};
use serde::{Deserialize, Serialize};

use super::FenceAuthority;
use crate::engine::Engine;
use crate::record::{AlarmCode, WithheldReason, WithheldStep};

/// The losses of a host may add up to so many times `fence_delay`.
const DELAYS_IN_ALL: u64 = 3;
/// One part in so many of the time since its return is taken off that sum.
const FORGIVEN_ONE_IN: u64 = 10;
/// So many returns within this time raise an alarm.
const FLAPS: (usize, Duration) = (3, Duration::secs(3600));
/// Checks and probes have so many times `fence_delay` to recover from a disturbance.
const DELAYS_TO_RECOVER: u64 = 3;
/// A gap of so many times `suspect` may be the restart of a switch. A shorter one is a late answer.
const SUSPECTS_IN_AN_OUTAGE: u64 = 3;

/// The members that are absent, or have been.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct FenceDelays {
    absent: BTreeMap<Incarnation, Absence>,
    /// The sum of the earlier losses of each life, and when it last returned.
    used: BTreeMap<Incarnation, (Duration, Time)>,
    /// The last returns of each host.
    returns: BTreeMap<HostId, Vec<Time>>,
    /// Since when this host has been in a gap.
    gap_since: Option<Time>,
    /// Until when a failed check or probe may stem from a disturbance.
    disturbed_until: Option<Time>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Absence {
    /// When the delay began. It stands still while this host is in a gap.
    from: Time,
    /// The sum of the earlier losses at that time.
    used: Duration,
    follows_gap: bool,
    /// The host has left the view without a word. It neither joins, nor restarts its agent, nor is fencing disarmed.
    is_loss: bool,
    /// This host has had a quorum without it.
    was_outvoted: bool,
    /// The gap was over too soon for the restart of a switch.
    #[serde(default)]
    was_gap_brief: bool,
    /// The host's power devices that have failed to give a reading during this absence, and have not given one since.
    #[serde(default)]
    silent_devices: BTreeSet<DeviceId>,
    /// The end of the second delay, which the host gets once if such a device answers `on`.
    #[serde(default)]
    renewed_until: Option<Time>,
}

impl Engine {
    /// Until when a lost host is not powered off or isolated. `None`: that time is over.
    pub(super) fn fence_delay_end(&self, who: Incarnation) -> Option<Time> {
        let (absence, timing) = (self.lost_hosts.fence_delays.absent.get(&who)?, self.timing());
        let left = Duration(timing.fence_delay.times(DELAYS_IN_ALL).0.saturating_sub(absence.used.0));
        let delay = match () {
            () if mutant::is_active(Mutant::DelayIgnored) => return None,
            () if absence.follows_gap
                && !absence.was_gap_brief
                && !mutant::is_active(Mutant::DelayShortAfterGap) =>
            {
                timing.fence_delay_after_outage()
            }
            () if mutant::is_active(Mutant::DelayForEver) => timing.fence_delay,
            () => timing.fence_delay.min(left),
        };
        Some(absence.from.after(delay)).max(absence.renewed_until).filter(|end| self.now < *end)
    }

    pub(super) fn has_silent_fence_device(&self, who: Incarnation) -> bool {
        self.lost_hosts
            .fence_delays
            .absent
            .get(&who)
            .is_some_and(|absence| !absence.silent_devices.is_empty())
    }

    /// A device that answers `on` after a silence has probably shared a switch with its host, whose port may be the next one to return.
    pub(super) fn note_reading_in_delay(
        &mut self,
        host: HostId,
        device: DeviceId,
        reading: DeviceReading,
        asked: Time,
    ) {
        let Some((who, absence)) =
            self.lost_hosts.fence_delays.absent.iter_mut().find(|(who, _)| who.host == host)
        else {
            return;
        };
        if reading == DeviceReading::Unknown {
            if asked >= absence.from {
                absence.silent_devices.insert(device);
            }
            return;
        }
        let has_returned = absence.silent_devices.remove(&device) && reading == DeviceReading::On;
        if has_returned
            && absence.renewed_until.is_none()
            && !mutant::is_active(Mutant::ReturnedDeviceFencesAtOnce)
        {
            let who = *who;
            self.renew_delay(who);
        }
    }

    fn renew_delay(&mut self, who: Incarnation) {
        let fence = self.fences.running.get(&who);
        let is_by_operator = fence.is_some_and(|fence| fence.authority != FenceAuthority::Coordinator);
        let is_being_isolated =
            fence.and_then(|fence| fence.isolation_fence.as_ref()).is_some_and(|it| it.may_have_cut());
        // In the last three cases, the host cannot return unharmed any more.
        if is_by_operator
            || is_being_isolated
            || self.electorate.is_isolated(who)
            || self.has_pending_power_off(who)
        {
            return;
        }
        let until = self.now.after(self.timing().fence_delay);
        if let Some(absence) = self.lost_hosts.fence_delays.absent.get_mut(&who) {
            absence.renewed_until = Some(until);
        }
        if self.is_fencing(who) {
            self.abandon_fence(who);
            let what = format!("powering {} off", self.host_name(who.host));
            let why = "its fence device answers again, so the host may be about to return too".to_owned();
            self.record_withheld_step(
                who.host,
                (what, WithheldStep::PowerOff),
                (why, WithheldReason::WithinFenceDelay),
            );
        }
    }

    /// Until when a lost host is waited for, because nothing suggests that it is off.
    pub(in crate::engine) fn return_awaited_until(&self, who: Incarnation) -> Option<Time> {
        self.fence_delay_end(who).filter(|_| !self.fences.running.contains_key(&who))
    }

    /// Whether the fence of a lost host waits. Its power is read meanwhile, and one `off` begins a fence that only confirms it.
    pub(super) fn may_still_return(&mut self, who: Incarnation) -> bool {
        if self.return_awaited_until(who).is_none() {
            return false;
        }
        if !self.cluster.can_reach_power_devices(self.me.host, who.host)
            || mutant::is_active(Mutant::DelayForOff)
        {
            return true;
        }
        let spoke = self.last_accepted(who.host).map_or(self.started_at, |last| last.received_at);
        !(self.has_read_off(who.host, spoke, 1) || self.poll_power_off(who.host, spoke, 1))
    }

    /// Whether this host expects a lost quorum to return in time.
    pub(in crate::engine) fn expects_quorum_to_return(&self) -> bool {
        self.timing().fence_delay.0 > 0 || self.is_disarmed()
    }

    /// Whether the network may be the cause of a failed check or probe, so that a restart or a move would only do harm.
    pub(in crate::engine) fn is_network_disturbed(&self) -> bool {
        let recovers = self.lost_hosts.fence_delays.disturbed_until.is_some_and(|until| self.now < until);
        (recovers || self.is_disarmed()) && !mutant::is_active(Mutant::RemediesAtOnce)
    }

    pub(super) fn run_fence_delays(&mut self) {
        let delay = self.timing().fence_delay;
        if delay.0 == 0 || !self.is_admitted() || self.is_announcing_exit() {
            self.lost_hosts.fence_delays.absent.clear();
            return self.tell_flapping();
        }
        let (now, electorate) = (self.now, &self.electorate);
        self.lost_hosts.fence_delays.absent.retain(|who, _| electorate.is_living_voter(*who));
        self.lost_hosts.fence_delays.used.retain(|who, _| electorate.is_living_voter(*who));
        let is_absent = |who: &Incarnation| *who != self.me && !self.quorum.view().contains(who);
        let has_changed =
            |who: &Incarnation| is_absent(who) != self.lost_hosts.fence_delays.absent.contains_key(who);
        for who in self.electorate.living_voters().filter(has_changed).collect::<Vec<_>>() {
            match self.lost_hosts.fence_delays.absent.remove(&who) {
                Some(absence) => self.note_return(who, absence),
                None => self.note_absence(who),
            }
        }
        let (gap_since, is_quorate) =
            (self.quorum.lost_since().filter(|_| self.is_in_quorum_gap()), self.is_quorate(now));
        let is_outage = gap_since.is_some_and(|since| {
            now >= since.after(self.timing().suspect_after.times(SUSPECTS_IN_AN_OUTAGE))
        });
        let delays = &mut self.lost_hosts.fence_delays;
        let ended_gap = std::mem::replace(&mut delays.gap_since, gap_since).filter(|_| gap_since.is_none());
        for absence in delays.absent.values_mut() {
            absence.follows_gap |= gap_since.is_some();
            absence.was_gap_brief &= !is_outage;
            absence.was_outvoted |= is_quorate;
            if let Some(since) = ended_gap {
                absence.from = absence.from.after(now.since(since.max(absence.from)));
            }
        }
        for (who, absence) in self.lost_hosts.fence_delays.absent.clone() {
            let end = self.fence_delay_end(who);
            self.wake_at(end.unwrap_or(now));
            if absence.is_loss && (end.is_some() || gap_since.is_some()) {
                self.lost_hosts.fence_delays.disturbed_until =
                    Some(now.after(delay.times(DELAYS_TO_RECOVER)));
            }
        }
        self.tell_flapping();
    }

    fn note_absence(&mut self, who: Incarnation) {
        let lost = self.quorum.outside_since(who);
        let is_away = self.peers.get(who.host).is_some_and(|peer| peer.away_since.is_some());
        let used = self.lost_hosts.fence_delays.used.get(&who);
        let used =
            used.map_or(0, |(used, at)| used.0.saturating_sub(self.now.since(*at).0 / FORGIVEN_ONE_IN));
        let absence = Absence {
            from: lost.unwrap_or_else(|| self.counted_since(who)),
            used: Duration(used),
            follows_gap: false,
            is_loss: lost.is_some() && !is_away && !self.is_disarmed(),
            was_outvoted: false,
            was_gap_brief: true,
            silent_devices: BTreeSet::new(),
            renewed_until: None,
        };
        self.lost_hosts.fence_delays.absent.insert(who, absence);
    }

    fn note_return(&mut self, who: Incarnation, absence: Absence) {
        if !absence.is_loss {
            return;
        }
        let returns = self.lost_hosts.fence_delays.returns.entry(who.host).or_default();
        returns.push(self.now);
        returns.drain(..returns.len().saturating_sub(FLAPS.0));
        // In a gap, this host may have been the one that was cut off.
        if !absence.was_outvoted || absence.follows_gap {
            return;
        }
        let silent = Duration(self.now.since(absence.from).0.saturating_add(self.timing().suspect_after.0));
        self.lost_hosts
            .fence_delays
            .used
            .insert(who, (Duration(absence.used.0.saturating_add(silent.0)), self.now));
        if !self.fences.running.contains_key(&who) && !self.expects_power_off(who.host) {
            let what = format!("fencing {}", self.host_name(who.host));
            let why = format!("the host is reachable again after {silent}");
            self.record_withheld_step(
                who.host,
                (what, WithheldStep::Fence),
                (why, WithheldReason::HostReturned),
            );
        }
    }

    fn tell_flapping(&mut self) {
        let (now, (times, within)) = (self.now, FLAPS);
        for (host, mut returns) in std::mem::take(&mut self.lost_hosts.fence_delays.returns) {
            returns.retain(|at| now < at.after(within));
            let what = (returns.len() >= times && self.cluster.host(host).is_some()).then(|| {
                format!(
                    "the link between {} and {} was lost {times} times within an hour. If this goes on, one of the hosts is fenced. Check their cables and switch ports",
                    self.with_links(self.me.host),
                    self.with_links(host)
                )
            });
            self.alarms.set(&mut self.actions, (host, AlarmCode::LinkFlaps), what);
            self.lost_hosts.fence_delays.returns.extend((!returns.is_empty()).then_some((host, returns)));
        }
    }

    fn with_links(&self, host: HostId) -> String {
        let links = self.cluster.host(host).into_iter().flat_map(|host| &host.link_addresses);
        format!(
            "{} ({})",
            self.host_name(host),
            links.map(|link| link.ip().to_string()).collect::<Vec<_>>().join(", ")
        )
    }
}
