//! Decides whether another host may start a workload once its current host has been isolated, that is, cut
//! off from its storage or network (`witness/proto/PROTOCOL.md`, "Isolation").
//!
//! The engine and the warnings of `palisade check config` both use this rule, so they cannot disagree.

use palisade_ladder::FenceEffect;
use palisade_proto::HostId;
use palisade_proto::mutant::{self, Mutant};

use crate::cluster::Cluster;
use crate::device::Device;
use crate::workload::Workload;

/// Why a workload may not start elsewhere after its host was isolated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IsolationObstacle<'a> {
    /// No device isolates the host.
    NoDevice,
    /// The isolated host still has its replica, and may go on writing to it.
    ReplicatedData,
    /// The workload does not accept this kind of isolation in its setting `proofs`.
    ProofNotAccepted(FenceEffect),
    /// The host is blocked only by firewalls or routes on other machines, so clients can still reach it at
    /// the workload's address.
    ClientsReachHost,
    /// At least one level of isolating devices does not block this storage.
    StorageNotBlocked(&'a str),
}

impl Cluster {
    /// Whether another host may start the workload once `host` is isolated, regardless of which level of its
    /// fence devices has isolated it.
    #[must_use]
    pub fn isolation_allows_failover(&self, host: HostId, workload: &Workload) -> bool {
        self.isolation_obstacle(host, workload).is_none()
    }

    fn isolation_obstacle<'a>(&self, host: HostId, workload: &'a Workload) -> Option<IsolationObstacle<'a>> {
        let Some(device) = self.isolating_devices(host).next() else {
            return Some(IsolationObstacle::NoDevice);
        };
        if workload.is_replicated() {
            return Some(IsolationObstacle::ReplicatedData);
        }
        if device.effect == FenceEffect::Storage
            && let Some(storage) =
                workload.required_storages.iter().find(|storage| !self.every_level_blocks(host, storage))
        {
            return Some(IsolationObstacle::StorageNotBlocked(storage));
        }
        // SAFE-1: firewalls or routes on other machines do not stop the host from answering clients.
        if device.effect == FenceEffect::Network
            && workload.has_address()
            && !self.isolation_blocks_clients(host)
            && !mutant::is_active(Mutant::IgnoreAddressInFirewallIsolation)
        {
            return Some(IsolationObstacle::ClientsReachHost);
        }
        if !workload.accepted_isolation.contains(&device.effect) {
            return Some(IsolationObstacle::ProofNotAccepted(device.effect));
        }
        None
    }

    /// Returns the devices that isolate `host`. All have the same effect, because a host is isolated in only
    /// one way.
    fn isolating_devices(&self, host: HostId) -> impl Iterator<Item = &Device> {
        self.devices_of(host).filter(|device| device.effect != FenceEffect::Power)
    }

    fn every_level_blocks(&self, host: HostId, storage: &String) -> bool {
        let level_blocks = |level| {
            self.isolating_devices(host)
                .any(|device| device.level == level && device.blocked_storages.contains(storage))
        };
        self.isolating_devices(host).all(|device| level_blocks(device.level))
    }

    /// Warns if the workload stays stopped although its host can be isolated.
    ///
    /// A host with only a BMC gets no warning, and neither does a cluster in which a watchdog reset allows
    /// every workload to fail over.
    pub(crate) fn isolation_warning(&self, workload: &Workload) -> Option<String> {
        let has_watchdog_proof = self.watchdog.as_ref().is_some_and(|watchdog| watchdog.runs_while_frozen);
        if has_watchdog_proof || workload.hosts.len() < 2 {
            return None;
        }
        let name = &workload.name;
        for host in workload.hosts.iter().filter_map(|id| self.host(*id)) {
            let Some(obstacle) = self.isolation_obstacle(host.id, workload) else { continue };
            let Some(advice) = obstacle.advice(workload) else { continue };
            let has_power_device = self.devices_of(host.id).any(|device| device.effect == FenceEffect::Power);
            if !has_power_device {
                return Some(format!(
                    "no fence device lets workload `{name}` fail over if host `{}` fails, so it stays stopped until an operator runs `palisade confirm`. {advice}",
                    host.name
                ));
            }
            if self.expects_storage_fencing(host.id, workload) {
                return Some(format!(
                    "workload `{name}` stays stopped if host `{}` is isolated from its storage but cannot be confirmed off. {advice}",
                    host.name
                ));
            }
        }
        None
    }

    /// Whether a device blocks some of the workload's storage, and the workload's `proofs` setting does not
    /// rule out storage fencing.
    fn expects_storage_fencing(&self, host: HostId, workload: &Workload) -> bool {
        let is_declined =
            workload.has_explicit_isolation && !workload.accepted_isolation.contains(&FenceEffect::Storage);
        let mut blocked = self.isolating_devices(host).flat_map(|device| &device.blocked_storages);
        !is_declined
            && !workload.is_replicated()
            && blocked.any(|storage| workload.required_storages.contains(storage))
    }
}

impl IsolationObstacle<'_> {
    /// Returns a message that explains the obstacle and how to remove it. Returns `None` for a host without
    /// an isolating device, which has a warning of its own if it needs one.
    fn advice(self, workload: &Workload) -> Option<String> {
        let advice = match self {
            Self::NoDevice | Self::ProofNotAccepted(FenceEffect::Power) => return None,
            Self::ReplicatedData => {
                "An isolated host can still write to its replica. Add a device that switches the host's power, or a [watchdog]"
            }
            Self::ClientsReachHost => {
                "The isolated host could still answer at the workload's virtual IP. Add a device of kind \"switch\", or a [watchdog]"
            }
            Self::ProofNotAccepted(FenceEffect::Network) => {
                "If the workload reaches all shared data over the network, set proofs = [\"network_cut\"]. Otherwise add a [watchdog]"
            }
            Self::ProofNotAccepted(FenceEffect::Storage) if workload.required_storages.is_empty() => {
                "The workload has no `storage`. Name the storage that holds its data, or add a [watchdog]"
            }
            Self::ProofNotAccepted(FenceEffect::Storage) if workload.has_address() => {
                "The isolated host could still answer at the workload's virtual IP. To fail over at that risk, set proofs = [\"storage_revoked\"] once all hosts run 0.6.0 or later. Otherwise add a [watchdog]"
            }
            Self::ProofNotAccepted(FenceEffect::Storage) => {
                "Add storage_revoked to the workload's `proofs`, or add a [watchdog]"
            }
            Self::StorageNotBlocked(storage) => {
                return Some(format!(
                    "The isolated host could still write to storage `{storage}`. Block that storage on each `level` that isolates the host, or add a [watchdog]"
                ));
            }
        };
        Some(advice.to_owned())
    }
}
