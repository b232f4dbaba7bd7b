//! Simulates a power dip, in which several hosts lose power and some stay off.
//!
//! This tests invariant I9 of `witness/proto/PROTOCOL.md`: if every silent host reads `off` and the running
//! hosts can reach each other, the workloads run again without an operator. The simulated operator never
//! confirms a host as dead if a running host can read its BMC, so the cluster has to recover by itself.

use super::faults::{Fault, FaultTimeline};
use super::timeline::add_mixed_faults;
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, Rng, ms};

/// Adds a power dip, and in half of the cases random faults of all kinds too.
pub(super) fn power_dip(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    add_dip(rng, setup, begin, length, timeline);
    if rng.chance(500) {
        add_mixed_faults(rng, setup, begin, length, timeline);
    }
}

/// Hosts lose power at about the same time, except for at least one survivor. Some boot again by themselves,
/// and the others stay off.
pub(super) fn add_dip(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let dip_at = begin + rng.below(length / 2);
    let survivor = rng.index(setup.host_count);
    for host in (0..setup.host_count).filter(|host| *host != survivor) {
        let at = dip_at + rng.below(ms(setup.lease_ms * 2).min(length / 2));
        match rng.below(5) {
            0 => {}
            1 => timeline
                .push((at, Fault::PowerLoss { host, back_after: Some(ms(rng.log_range(100, 20_000))) })),
            _ => timeline.push((at, Fault::PermanentPowerLoss { host })),
        }
    }
}

impl SimWorld {
    /// Powers `host` off permanently, unless it is the last host that could run.
    pub(super) fn lose_power_permanently(&mut self, host: usize) {
        let is_last =
            self.machines.iter().enumerate().all(|(other, machine)| other == host || machine.is_broken);
        if !is_last {
            self.machines[host].is_broken = true;
            self.lose_power(host, None);
        }
    }

    /// Whether a working host can read the BMC of `victim`, so that no operator is needed to confirm it as
    /// off.
    pub(super) fn is_bmc_readable(&self, victim: usize) -> bool {
        if self.machines[victim].had_wrong_identity {
            return false;
        }
        let id = self.cluster.hosts[victim].id;
        let mut readers =
            self.cluster.hosts.iter().zip(&self.machines).filter(|(_, machine)| !machine.is_broken);
        readers.any(|(reader, machine)| {
            self.cluster.can_reach_power_devices(reader.id, id) && !machine.unreachable_bmcs.contains(&victim)
        })
    }

    /// Lists the permanently lost hosts that could be read as off, but are still voters on some host.
    pub(super) fn describe_off_voters(&self) -> Option<String> {
        let is_voter = |host: usize| {
            let mut engines =
                self.machines.iter().filter_map(|machine| Some(&machine.process.as_ref()?.engine));
            engines.any(|engine| engine.voters().iter().any(|incarnation| incarnation.host.index() == host))
        };
        let hosts = (0..self.machines.len())
            .filter(|host| self.machines[*host].is_broken && self.is_bmc_readable(*host));
        let names: Vec<&str> = hosts.filter(|host| is_voter(*host)).map(|host| HOST_NAMES[host]).collect();
        if names.is_empty() { None } else { Some(names.join(", ")) }
    }
}
