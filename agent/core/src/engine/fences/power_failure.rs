//! Hosts that are off because of a power failure, and what powers hosts on whose power no fence has cut.
//!
//! The UPS tells of a power failure: a host that goes while the UPS runs on battery was shut down for that, or has lost its power. A host that
//! goes at any other time was switched off by somebody, and stays off. A cluster that starts while some of its hosts are off starts after a
//! power failure.

use palisade_ladder::{DeviceId, Effect, ProofKind};
use palisade_proto::message::Presence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{HostId, Incarnation, Time, mutant};

use super::restore::{BACK_WITHIN, power_alarm};
use crate::config::Probe;
use crate::engine::Engine;

/// In [`super::LostHosts::power_owed`]: when the UPS says that the power is back.
pub(super) const WITH_THE_MAINS: Time = Time(u64::MAX);

impl Engine {
    /// A life is over: whether the power failure ended it.
    pub(in crate::engine) fn note_power_failure(&mut self, who: Incarnation, proof: ProofKind) {
        let went = match proof {
            ProofKind::Left | ProofKind::PowerOff => true,
            ProofKind::Gossiped => self.has_left(who.host),
            ProofKind::Reborn
            | ProofKind::WatchdogExpired
            | ProofKind::Operator
            | ProofKind::StorageRevoked
            | ProofKind::NetworkCut => false,
        };
        let said = self.heartbeat_of(who);
        let fails = |probe: &Probe| said.is_some_and(|said| said.failed_probes.contains(&probe.told_as.0));
        let on_battery = mutant::on(Mutant::ShutDownPoweredOn)
            || self.unhealthy_probes().any(|(probe, unhealthy)| probe.lacks_mains(&unhealthy.why))
            || self.cluster.probes.iter().any(|probe| probe.watches_mains() && fails(probe));
        if went && on_battery {
            self.note_without_power(who.host);
        }
    }

    /// A host that is off when the cluster starts, or that a power failure has taken.
    pub(in crate::engine) fn note_without_power(&mut self, host: HostId) {
        if self.cluster.fencing.ends_power_failure && !self.keeps_out(host) {
            self.lost.power_owed.entry(host).or_insert(WITH_THE_MAINS);
        }
    }

    /// Powers on what the power failure has taken, once the UPS has mains and a charged battery again.
    pub(super) fn end_power_failure(&mut self) {
        let heard = |engine: &Self, host| {
            engine.accepted(host).is_some_and(|last| engine.hears(last.heartbeat.from).is_some())
        };
        // Its agent has run since, and leaves once more: somebody shuts it down.
        let left_again: Vec<HostId> =
            self.lost.pardoned.iter().copied().filter(|host| self.is_leaving_now(*host)).collect();
        for host in left_again {
            self.lost.pardoned.remove(&host);
        }
        if !self.lost.power_owed.values().any(|at| *at == WITH_THE_MAINS)
            || !self.is_quorate(self.now)
            || !self.has_mains()
        {
            return;
        }
        let owed = self.lost.power_owed.iter().filter(|(_, at)| **at == WITH_THE_MAINS);
        let hosts: Vec<HostId> = owed.map(|(host, _)| *host).collect();
        for host in hosts {
            if self.switches(host)
                && !heard(self, host)
                && !self.is_quarantined(host)
                && !self.keeps_out(host)
            {
                self.lost.power_owed.remove(&host);
                self.power_on(host);
            }
        }
    }

    /// Whether each probe of a UPS is healthy here, and none fails on another member.
    fn has_mains(&self) -> bool {
        let mut ups = self.cluster.probes.iter().filter(|probe| probe.watches_mains());
        let fails = |probe: &Probe| {
            self.unhealthy_probes().any(|(unhealthy, _)| unhealthy.id == probe.id)
                || (probe.is_on(self.me.host) && !self.health.has_looked())
                || self.heard().any(|last| last.heartbeat.failed_probes.contains(&probe.told_as.0))
        };
        !ups.any(fails)
    }

    /// Powers on a host that no fence has cut, also one that has left. For [`BACK_WITHIN`], it is powered on again if it reads off: it may have
    /// been shutting down.
    pub(in crate::engine) fn power_on(&mut self, host: HostId) {
        self.lost.pardoned.insert(host);
        self.lost.counts_from.insert(host, self.now);
        self.begin_restore(host, Effect::Power, Incarnation::new(host, [0; 8]));
    }

    /// A fence device was read: what it switches is off.
    pub(super) fn note_reads_off(&mut self, device: DeviceId) {
        let Some(device) = self.cluster.devices.get(usize::from(device.0)) else { return };
        let (host, effect) = (device.fences, device.effect);
        if effect == Effect::Power {
            self.lost.powered.remove(&host);
        }
        let returns = self.is_wanted_back(host) && effect == Effect::Power;
        if returns && !self.fences.restores.contains_key(&(host, effect)) && self.may_restore(host, effect) {
            self.begin_restore(host, effect, Incarnation::new(host, [0; 8]));
        }
    }

    /// A fence device was read: what it switches is on. Somebody has powered the host on, which then has its time to return.
    pub(super) fn note_reads_on(&mut self, device: DeviceId) {
        let device = self.cluster.devices.get(usize::from(device.0));
        if let Some(device) = device.filter(|device| device.effect == Effect::Power)
            && !mutant::on(Mutant::StaysOffForEver)
        {
            let host = device.fences;
            self.alarms.clear(&mut self.actions, power_alarm(host));
            self.lost.powered.extend(Some(host).filter(|host| self.is_out(*host) && !self.has_left(*host)));
        }
    }

    /// Whether a host has left the cluster, and nobody wants it back.
    pub(super) fn stays_away(&self, host: HostId) -> bool {
        self.has_left(host) && !self.is_wanted_back(host) && self.lost.owed_from(host).is_none()
    }

    /// Whether a host was powered on, or let return, so recently that it may still boot.
    fn is_wanted_back(&self, host: HostId) -> bool {
        let since = self.lost.counts_from.get(&host).filter(|_| self.lost.pardoned.contains(&host));
        since.is_some_and(|since| self.now < since.after(BACK_WITHIN))
    }

    /// Whether the last word of a host, said just now, is that it leaves.
    pub(in crate::engine) fn is_leaving_now(&self, host: HostId) -> bool {
        let last = self.accepted(host).and_then(|last| self.hears(last.heartbeat.from));
        last.is_some_and(|said| said.presence == Presence::Left)
    }
}
