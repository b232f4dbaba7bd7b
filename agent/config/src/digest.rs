//! The digest of the part of the configuration on which safety rests. Heartbeats carry it.
//!
//! It covers hosts, timings, watchdog, devices, workloads' storage and addresses, and the proofs that suffice for workloads, from the
//! checked values: comments, order and ways of writing do not change it. It never covers a secret or where one lies: hosts may keep theirs
//! in different places.

use std::net::IpAddr;

use palisade_ladder::FenceEffect;
use sha2::{Digest, Sha256};

use crate::canonical::Canonical;
use crate::cluster::{Cluster, OnQuorumLoss};
use crate::device::Device;
use crate::health::{Health, Policy};
use crate::probe::{Probe, digest};
use crate::workload::Workload;

/// The version of the encoding below; a change of it makes every digest differ.
const VERSION: u8 = 1;

impl Cluster {
    /// Eight bytes that differ when the safety part differs.
    #[must_use]
    pub fn digest(&self) -> [u8; 8] {
        let mut canonical = Canonical(Sha256::new());
        canonical.number(u64::from(VERSION));
        canonical.text(&self.name);
        canonical.number(match self.on_quorum_loss {
            OnQuorumLoss::Stop => 0,
            OnQuorumLoss::Keep => 1,
        });
        canonical.list(self.hosts.iter(), |canonical, host| host.digest(canonical));
        self.timing.digest(&mut canonical);
        canonical.number(u64::from(self.witness.is_some()));
        canonical.number(u64::from(self.watchdog.is_some()));
        self.watchdog.iter().for_each(|watchdog| watchdog.digest(&mut canonical));
        let mut devices: Vec<&Device> = self.devices.iter().collect();
        devices.sort_by(|a, b| a.name.cmp(&b.name));
        canonical.list(devices.iter().copied(), Canonical::device);
        canonical
            .list(self.workloads.iter(), |canonical, workload| workload.digest(&self.storages, canonical));
        canonical.isolation(self, &devices);
        canonical.health(self);
        canonical.clients(self);
        canonical.copies(self);
        canonical.sites(self);
        if self.revision > 0 {
            canonical.text("revision");
            canonical.number(u64::from(self.revision));
        }
        let mut digest = [0; 8];
        digest.iter_mut().zip(canonical.0.finalize()).for_each(|(byte, hashed)| *byte = hashed);
        digest
    }
}

impl Canonical {
    /// Adds storage and network fencing. Without them it adds nothing, so that hosts of a version without them agree.
    fn isolation(&mut self, cluster: &Cluster, devices: &[&Device]) {
        let isolating: Vec<&&Device> =
            devices.iter().filter(|device| device.effect != FenceEffect::Power).collect();
        if isolating.is_empty() {
            return;
        }
        self.text("isolation");
        self.list(isolating.into_iter(), |canonical, device| {
            canonical.text(&device.name);
            canonical.text(device.effect.proof_kind().name());
            canonical.number(u64::from(device.race));
            canonical.names(&device.storage);
        });
        self.list(cluster.workloads.iter(), |canonical, workload| {
            let mut proofs: Vec<&str> =
                workload.proofs.iter().map(|effect| effect.proof_kind().name()).collect();
            proofs.sort_unstable();
            canonical.list(proofs.into_iter(), |canonical, proof| canonical.text(proof));
        });
    }

    /// The probes that lead to something, where the file says anything of them: whoever counts the others' failures has to know that
    /// they look at the same. Nothing without them, as above.
    fn health(&mut self, cluster: &Cluster) {
        let policy = |probe: &Probe| probe.digest_as.unwrap_or(probe.on_failure);
        let mut probes: Vec<&Probe> = cluster
            .probes
            .iter()
            .filter(|probe| policy(probe) > Policy::Report || probe.cause.is_some())
            .collect();
        if cluster.health == Health::default() && !probes.iter().any(|probe| probe.written) {
            return;
        }
        probes.sort_by(|a, b| a.name.cmp(&b.name));
        self.text("health");
        self.list(probes.iter().copied(), |canonical, probe| {
            canonical.text(&probe.name);
            // The kind of probe, with every setting: its own words are unambiguous.
            let slow = digest::optional(probe.slow.map(digest::duration));
            canonical.text(&format!("{} {slow}", probe.kind.digest()));
            canonical.number(u64::from(policy(probe) == Policy::Fence));
            for number in [probe.every.0, probe.timeout.0, u64::from(probe.after), u64::from(probe.back)] {
                canonical.number(number);
            }
            let mut on: Vec<u8> = probe.on.iter().map(|host| host.number()).collect();
            on.sort_unstable();
            canonical.list(on.into_iter(), |canonical, host| canonical.number(u64::from(host)));
        });
        let caused = probes.iter().filter_map(|probe| Some((*probe, probe.cause.as_ref()?)));
        let caused: Vec<(&Probe, &String)> = caused.collect();
        if !caused.is_empty() {
            self.text("causes");
            self.list(caused.into_iter(), |canonical, (probe, cause)| {
                canonical.text(&probe.name);
                canonical.text(cause);
                canonical.number(u64::from(policy(probe) == Policy::Report));
            });
        }
    }

    /// By which addresses clients reach workloads: two hosts that disagree about it could take one for two workloads. Nothing without them, as
    /// above.
    fn clients(&mut self, cluster: &Cluster) {
        let with_some: Vec<&Workload> = cluster.workloads.iter().filter(|one| one.has_address()).collect();
        if with_some.is_empty() {
            return;
        }
        self.text("clients");
        self.list(with_some.into_iter(), |canonical, workload| {
            canonical.number(u64::from(workload.id.0));
            let mut addresses: Vec<IpAddr> = workload.addresses_at_all_sites().map(|(ip, _)| ip).collect();
            addresses.sort_unstable();
            canonical.addresses(&addresses);
        });
    }

    /// The workloads whose data is copied: hosts that disagree about it could lose writes. Nothing without them, as above.
    fn copies(&mut self, cluster: &Cluster) {
        let copied: Vec<&Workload> = cluster.workloads.iter().filter(|one| one.copies_data()).collect();
        if !copied.is_empty() {
            self.text("copies");
            self.list(copied.into_iter(), |canonical, workload| {
                canonical.number(u64::from(workload.id.0));
                canonical.number(workload.max_loss.0);
            });
        }
    }

    fn device(&mut self, device: &Device) {
        // The effects other than the loss of power follow in a section of their own.
        let Device {
            name,
            fences,
            level,
            deadline,
            power_timeout,
            min_off_time,
            retries,
            effect: _,
            race: _,
            storage: _,
            kind,
        } = device;
        self.text(name);
        self.number(u64::from(fences.number()));
        self.number(u64::from(*level));
        self.number(deadline.0);
        self.number(u64::from(*retries));
        kind.digest(self);
        if *power_timeout != Device::usual_power_timeout(kind, *deadline) {
            self.text("power_timeout");
            self.number(power_timeout.0);
        }
        if *min_off_time != Device::default_min_off_time(kind) {
            self.text("min_off_time");
            self.number(min_off_time.0);
        }
    }
}
