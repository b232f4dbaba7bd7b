//! The configuration digest: a hash of the settings on which all hosts must agree for the cluster to be safe.
//! Heartbeats carry it, so that hosts with different settings do not form a cluster.
//!
//! The digest covers hosts, timing, the watchdog, fence devices, and the storage, addresses and accepted
//! isolation of workloads. Because it is computed from validated values, comments, order and spelling do not
//! affect it. Secrets and their locations are left out, since hosts may store them in different places.
//!
//! Features that were added after the first release each have a section that is omitted if the feature is
//! unused. Hosts that run different versions therefore compute the same digest for the same file.

use std::net::IpAddr;

use palisade_ladder::FenceEffect;
use sha2::{Digest, Sha256};

use crate::canonical::CanonicalHasher;
use crate::cluster::{Cluster, OnQuorumLoss};
use crate::device::Device;
use crate::health::{FailurePolicy, HealthSettings};
use crate::probe::{Probe, digest};
use crate::workload::Workload;

/// The version of the encoding. Changing it changes every digest.
const VERSION: u8 = 1;

impl Cluster {
    /// Returns the digest of the settings that matter for safety.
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
        if let Some(watchdog) = &self.watchdog {
            watchdog.write_digest(&mut canonical);
        }
        let mut devices: Vec<&Device> = self.devices.iter().collect();
        devices.sort_by(|a, b| a.name.cmp(&b.name));
        canonical.write_list(devices.iter().copied(), CanonicalHasher::write_device);
        canonical.write_list(self.workloads.iter(), |canonical, workload| {
            workload.write_digest(&self.storages, canonical)
        });

        canonical.write_isolation(self, &devices);
        canonical.write_probes(self);
        canonical.write_client_addresses(self);
        canonical.write_replication(self);
        canonical.write_sites(self);
        if self.revision > 0 {
            canonical.write_text("revision");
            canonical.write_number(u64::from(self.revision));
        }

        let mut digest = [0; 8];
        for (byte, hash_byte) in digest.iter_mut().zip(canonical.0.finalize()) {
            *byte = hash_byte;
        }
        digest
    }
}

impl CanonicalHasher {
    /// Writes the section about storage and network fencing.
    fn write_isolation(&mut self, cluster: &Cluster, devices: &[&Device]) {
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

    /// Writes the probes whose failure has consequences, unless the file leaves all such probes at their
    /// defaults. A host can only compare its own failures with those of its peers if all run the same probes.
    fn write_probes(&mut self, cluster: &Cluster) {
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
            // `digest_text` includes every setting of the kind, and is unambiguous.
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
            let mut host_ids: Vec<u8> = probe.hosts.iter().map(|host| host.number()).collect();
            host_ids.sort_unstable();
            canonical
                .write_list(host_ids.into_iter(), |canonical, host| canonical.write_number(u64::from(host)));
        });

        let with_cause: Vec<(&Probe, &String)> =
            probes.iter().filter_map(|probe| Some((*probe, probe.common_cause.as_ref()?))).collect();
        if !with_cause.is_empty() {
            self.write_text("causes");
            self.write_list(with_cause.into_iter(), |canonical, (probe, cause)| {
                canonical.write_text(&probe.name);
                canonical.write_text(cause);
                canonical.write_number(u64::from(policy(probe) == FailurePolicy::Report));
            });
        }
    }

    /// Writes the virtual IPs of workloads. Hosts that disagreed about them could give one address to two
    /// workloads.
    fn write_client_addresses(&mut self, cluster: &Cluster) {
        let with_address: Vec<&Workload> =
            cluster.workloads.iter().filter(|workload| workload.has_address()).collect();
        if with_address.is_empty() {
            return;
        }
        self.write_text("clients");
        self.write_list(with_address.into_iter(), |canonical, workload| {
            canonical.write_number(u64::from(workload.id.0));
            let mut addresses: Vec<IpAddr> = workload.addresses_at_all_sites().map(|(ip, _)| ip).collect();
            addresses.sort_unstable();
            canonical.write_addresses(&addresses);
        });
    }

    /// Writes the workloads with replicated data. Hosts that disagreed about them could lose writes.
    fn write_replication(&mut self, cluster: &Cluster) {
        let replicated: Vec<&Workload> =
            cluster.workloads.iter().filter(|workload| workload.is_replicated()).collect();
        if !replicated.is_empty() {
            self.write_text("copies");
            self.write_list(replicated.into_iter(), |canonical, workload| {
                canonical.write_number(u64::from(workload.id.0));
                canonical.write_number(workload.max_data_loss.0);
            });
        }
    }

    fn write_device(&mut self, device: &Device) {
        // The ignored fields are either derived from other fields, or written by `write_isolation`.
        let Device {
            name,
            target_host,
            level,
            answer_timeout,
            slow_reading_timeout: _,
            power_timeout,
            min_off_time,
            max_tries,
            effect: _,
            races_with_power: _,
            blocked_storages: _,
            kind,
        } = device;
        self.write_text(name);
        self.write_number(u64::from(target_host.number()));
        self.write_number(u64::from(*level));
        self.write_number(answer_timeout.0);
        self.write_number(u64::from(*max_tries));
        kind.digest(self);
        if *power_timeout != Device::default_power_timeout(kind, *answer_timeout) {
            self.write_text("power_timeout");
            self.write_number(power_timeout.0);
        }
        if *min_off_time != Device::default_min_off_time(kind) {
            self.write_text("min_off_time");
            self.write_number(min_off_time.0);
        }
    }
}
