//! The digest of the part of the configuration on which safety rests. Heartbeats carry it.
//!
//! It covers hosts, timings, watchdog, devices, workloads' storage and addresses, and the proofs that suffice for workloads, from the
//! checked values: comments, order and ways of writing do not change it. It never covers a secret or where one lies: hosts may keep theirs
//! in different places.

use std::net::IpAddr;

use palisade_ladder::FenceEffect;
use sha2::{Digest, Sha256};

use crate::canonical::CanonicalHasher;
use crate::cluster::{Cluster, OnQuorumLoss};
use crate::device::Device;
use crate::health::{FailurePolicy, HealthSettings};
use crate::probe::{Probe, digest};
use crate::workload::Workload;

/// The version of the encoding below; a change of it makes every digest differ.
const VERSION: u8 = 1;

impl Cluster {
    /// Eight bytes that differ when the safety part differs.
    #[must_use]
    pub fn digest(&self) -> [u8; 8] {
        let mut canonical = CanonicalHasher(Sha256::new());
        canonical.write_number(u64::from(VERSION));
        canonical.write_text(&self.name);
        canonical.write_number(match self.on_quorum_loss {
            OnQuorumLoss::Stop => 0,
            OnQuorumLoss::Keep => 1,
        });
        canonical.write_list(self.hosts.iter(), |canonical, host| host.write_digest(canonical));
        self.timing.write_digest(&mut canonical);
        canonical.write_number(u64::from(self.witness.is_some()));
        canonical.write_number(u64::from(self.watchdog.is_some()));
        self.watchdog.iter().for_each(|watchdog| watchdog.write_digest(&mut canonical));
        let mut devices: Vec<&Device> = self.devices.iter().collect();
        devices.sort_by(|a, b| a.name.cmp(&b.name));
        canonical.write_list(devices.iter().copied(), CanonicalHasher::device);
        canonical.write_list(self.workloads.iter(), |canonical, workload| {
            workload.write_digest(&self.storages, canonical)
        });
        canonical.isolation(self, &devices);
        canonical.health(self);
        canonical.clients(self);
        canonical.copies(self);
        canonical.write_sites(self);
        if self.revision > 0 {
            canonical.write_text("revision");
            canonical.write_number(u64::from(self.revision));
        }
        let mut digest = [0; 8];
        digest.iter_mut().zip(canonical.0.finalize()).for_each(|(byte, hashed)| *byte = hashed);
        digest
    }
}

impl CanonicalHasher {
    /// Adds storage and network fencing. Without them it adds nothing, so that hosts of a version without them agree.
    fn isolation(&mut self, cluster: &Cluster, devices: &[&Device]) {
        let isolating: Vec<&&Device> =
            devices.iter().filter(|device| device.effect != FenceEffect::Power).collect();
        if isolating.is_empty() {
            return;
        }
        self.write_text("isolation");
        self.write_list(isolating.into_iter(), |canonical, device| {
            canonical.write_text(&device.name);
            canonical.write_text(device.effect.proof_kind().name());
            canonical.write_number(u64::from(device.races_with_power));
            canonical.write_names(&device.blocked_storages);
        });
        self.write_list(cluster.workloads.iter(), |canonical, workload| {
            let mut proofs: Vec<&str> =
                workload.accepted_isolation.iter().map(|effect| effect.proof_kind().name()).collect();
            proofs.sort_unstable();
            canonical.write_list(proofs.into_iter(), |canonical, proof| canonical.write_text(proof));
        });
    }

    /// The probes that lead to something, where the file says anything of them: whoever counts the others' failures has to know that
    /// they look at the same. Nothing without them, as above.
    fn health(&mut self, cluster: &Cluster) {
        let policy = |probe: &Probe| probe.digest_policy.unwrap_or(probe.on_failure);
        let mut probes: Vec<&Probe> = cluster
            .probes
            .iter()
            .filter(|probe| policy(probe) > FailurePolicy::Report || probe.common_cause.is_some())
            .collect();
        if cluster.health == HealthSettings::default() && !probes.iter().any(|probe| probe.is_explicit) {
            return;
        }
        probes.sort_by(|a, b| a.name.cmp(&b.name));
        self.write_text("health");
        self.write_list(probes.iter().copied(), |canonical, probe| {
            canonical.write_text(&probe.name);
            // The kind of probe, with every setting: its own words are unambiguous.
            let slow = digest::format_option(probe.slow_threshold.map(digest::format_duration));
            canonical.write_text(&format!("{} {slow}", probe.kind.digest_text()));
            canonical.write_number(u64::from(policy(probe) == FailurePolicy::SelfFence));
            for number in [
                probe.interval.0,
                probe.timeout.0,
                u64::from(probe.failure_threshold),
                u64::from(probe.recovery_threshold),
            ] {
                canonical.write_number(number);
            }
            let mut on: Vec<u8> = probe.hosts.iter().map(|host| host.number()).collect();
            on.sort_unstable();
            canonical.write_list(on.into_iter(), |canonical, host| canonical.write_number(u64::from(host)));
        });
        let caused = probes.iter().filter_map(|probe| Some((*probe, probe.common_cause.as_ref()?)));
        let caused: Vec<(&Probe, &String)> = caused.collect();
        if !caused.is_empty() {
            self.write_text("causes");
            self.write_list(caused.into_iter(), |canonical, (probe, cause)| {
                canonical.write_text(&probe.name);
                canonical.write_text(cause);
                canonical.write_number(u64::from(policy(probe) == FailurePolicy::Report));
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
        self.write_text("clients");
        self.write_list(with_some.into_iter(), |canonical, workload| {
            canonical.write_number(u64::from(workload.id.0));
            let mut addresses: Vec<IpAddr> = workload.addresses_at_all_sites().map(|(ip, _)| ip).collect();
            addresses.sort_unstable();
            canonical.write_addresses(&addresses);
        });
    }

    /// The workloads whose data is copied: hosts that disagree about it could lose writes. Nothing without them, as above.
    fn copies(&mut self, cluster: &Cluster) {
        let copied: Vec<&Workload> = cluster.workloads.iter().filter(|one| one.is_replicated()).collect();
        if !copied.is_empty() {
            self.write_text("copies");
            self.write_list(copied.into_iter(), |canonical, workload| {
                canonical.write_number(u64::from(workload.id.0));
                canonical.write_number(workload.max_data_loss.0);
            });
        }
    }

    fn device(&mut self, device: &Device) {
        // The effects other than the loss of power follow in a section of their own.
        let Device {
            name,
            target_host: fences,
            level,
            answer_timeout: deadline,
            slow_reading_timeout: _,
            power_timeout,
            min_off_time,
            max_tries: retries,
            effect: _,
            races_with_power: _,
            blocked_storages: _,
            kind,
        } = device;
        self.write_text(name);
        self.write_number(u64::from(fences.number()));
        self.write_number(u64::from(*level));
        self.write_number(deadline.0);
        self.write_number(u64::from(*retries));
        kind.digest(self);
        if *power_timeout != Device::default_power_timeout(kind, *deadline) {
            self.write_text("power_timeout");
            self.write_number(power_timeout.0);
        }
        if *min_off_time != Device::default_min_off_time(kind) {
            self.write_text("min_off_time");
            self.write_number(min_off_time.0);
        }
    }
}
