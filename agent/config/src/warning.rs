//! Finds valid settings that are probably a mistake. `palisade check config` prints a warning for each, but
//! accepts the file.

use core::net::IpAddr;

use palisade_ladder::FenceEffect;
use palisade_proto::HostId;

use crate::cluster::{Cluster, OnQuorumLoss};
use crate::device::Device;
use crate::host::Host;
use crate::part::PartKind;
use crate::schedule::format_interval;
use crate::workload::Workload;

impl Cluster {
    /// Returns the warnings about this configuration, as messages for the operator.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.ineffective_settings();
        self.add_quorum_warnings(&mut warnings);
        self.add_broker_warnings(&mut warnings);
        self.add_site_warnings(&mut warnings);
        for host in &self.hosts {
            self.add_reservation_warnings(host, &mut warnings);
            self.add_fence_device_warnings(host, &mut warnings);
        }
        self.add_watchdog_warnings(&mut warnings);
        for device in &self.devices {
            if let Some(warning) = device.kind.warning() {
                warnings.push(format!("device `{}`: {warning}", device.name));
            }
        }
        self.add_probe_warnings(&mut warnings);
        for workload in &self.workloads {
            self.add_workload_warnings(workload, &mut warnings);
        }
        warnings
    }

    fn add_quorum_warnings(&self, warnings: &mut Vec<String>) {
        let count = self.hosts.len();
        let consequence = match self.on_quorum_loss {
            OnQuorumLoss::Stop => "stops its workloads",
            OnQuorumLoss::Keep => "takes over no workloads",
        };
        if count == 1 {
            warnings.push(
                "the cluster has only one host: if it fails, its workloads stop. Add a [[host]] for each other host".to_owned(),
            );
        } else if self.witness.is_none() && count == 2 {
            warnings.push(format!(
                "the cluster has two hosts and no witness: if one host fails, the other host {consequence} until an operator runs `palisade confirm`. Add a [witness]"
            ));
        } else if self.witness.is_none() && count.is_multiple_of(2) {
            warnings.push(format!(
                "the cluster has {count} hosts and no witness: if half of them fail at once, the other half {consequence} until an operator runs `palisade confirm`. Add a [witness]"
            ));
        }
    }

    fn add_broker_warnings(&self, warnings: &mut Vec<String>) {
        let witness = self.witness.as_ref().map(|witness| ("witness", &witness.broker, &witness.login));
        let telemetry =
            self.telemetry.as_ref().map(|telemetry| ("telemetry", &telemetry.broker, &telemetry.login));
        for (table, broker, login) in [witness, telemetry].into_iter().flatten() {
            if broker.host.to_ascii_lowercase().trim_end_matches('.').ends_with(".local") {
                warnings.push(format!(
                    "the {table} broker {} cannot be found, because the agent uses only DNS, which does not resolve .local names: use the broker's IP address",
                    broker.host
                ));
            }
            if login.is_some() && broker.tls.is_none() {
                warnings.push(format!(
                    "the password for the {table} broker is sent unencrypted, so anyone who can read the traffic can log in to the broker: write \
                     broker = \"mqtts://...\" and `ca`"
                ));
            }
        }
        let mut names = [&self.name].into_iter().chain(self.hosts.iter().map(|host| &host.name));
        if self.telemetry.is_some()
            && let Some(name) = names.find(|name| name.contains('.'))
        {
            warnings.push(format!(
                "the name `{name}` has a dot, which RabbitMQ treats as a slash in a topic: if the telemetry broker is RabbitMQ, monitoring and the web UI miss these reports. Choose a name without a dot"
            ));
        }
        if let Some(witness) = &self.witness
            && let Some(host) = self.hosts.iter().find(|host| is_host_address(host, &witness.broker.host))
        {
            let name = &host.name;
            warnings.push(format!(
                "the witness's broker runs on host `{name}`: if `{name}` fails, the witness is unreachable too. Run the broker on another machine"
            ));
        }
    }

    fn add_site_warnings(&self, warnings: &mut Vec<String>) {
        for workload in &self.workloads {
            if let Some(reason) = self.max_loss_warning(workload) {
                warnings.push(format!(
                    "workload `{}` does not start by itself if its site is lost: {reason}",
                    workload.name
                ));
            }
        }
        if !self.sites.is_empty() && self.watchdog.is_none() {
            warnings.push(
                "the cluster has two sites and no [watchdog]: if a site loses power together with its BMCs, its workloads stay stopped until an operator runs `palisade confirm`. Add a [watchdog]"
                    .to_owned(),
            );
        }
    }

    fn add_watchdog_warnings(&self, warnings: &mut Vec<String>) {
        let Some(watchdog) = &self.watchdog else { return };
        if !watchdog.runs_while_frozen {
            warnings.push(
                "the watchdog does not run while its host is frozen (runs_while_frozen = false): it can reset a hung host, but it does not prove that an unreachable host is off".to_owned(),
            );
        } else if watchdog.hosts_never_paused {
            warnings.push(
                "never_paused = true is set: never pause or migrate the virtual machines that are the cluster's hosts, or their workloads may run twice"
                    .to_owned(),
            );
        }
    }

    fn add_probe_warnings(&self, warnings: &mut Vec<String>) {
        for probe in &self.probes {
            let Some(cause) = probe.common_cause.as_deref() else { continue };
            if self.probes.iter().filter(|other| other.common_cause.as_deref() == Some(cause)).count() == 1 {
                warnings.push(format!(
                    "probe `{}` is the only probe with the cause `{cause}`, but a cause has an effect only if several probes share it: check the spelling of `cause` in the other probes",
                    probe.name
                ));
            }
        }
    }

    fn add_workload_warnings(&self, workload: &Workload, warnings: &mut Vec<String>) {
        let name = &workload.name;
        if workload.hosts.len() == 1 {
            warnings.push(format!(
                    "workload `{name}` has only one host in `hosts`, so no other host can run the workload if that host fails: add another host to `hosts`"
                ));
        }
        warnings.extend(self.isolation_warning(workload));
        warnings.extend(replication_interval_warning(workload));
        if workload.guests().any(|guest| guest.migrates_live) && !workload.can_migrate() {
            warnings.push(format!(
                    "`migrate = true` has no effect in workload `{name}`, because a VM can migrate live only if the workload has no other part, or only a `drbd` part before it. Each move shuts the VM down and starts it on the other host. Remove `migrate`"
                ));
        }
        let stays_reachable = |host: &&HostId| !self.isolation_blocks_clients(**host);
        if workload.has_address()
            && workload.accepted_isolation.contains(&FenceEffect::Network)
            && let Some(host) = workload.hosts.iter().find(stays_reachable).and_then(|host| self.host(*host))
        {
            let host = &host.name;
            warnings.push(format!(
                    "clients can reach the virtual IP of workload `{name}` on host `{host}` even while `{host}` is isolated. So other hosts start `{name}` only after `{host}` is confirmed off. To isolate `{host}` from clients too, use a device of kind \"switch\""
                ));
        }
    }

    /// Warns about each storage with SCSI reservations for which `host` has no `scsi` device. Without such a
    /// device, the host does not register with the storage, and cannot write to it.
    fn add_reservation_warnings(&self, host: &Host, warnings: &mut Vec<String>) {
        let uses_reservation = |device: &&Device| device.kind.is_unfenced_by_own_host();
        let is_registered = |name: &String| {
            self.devices_of(host.id)
                .filter(uses_reservation)
                .any(|device| device.blocked_storages.contains(name))
        };
        let mut missing: Vec<&String> = self
            .devices
            .iter()
            .filter(uses_reservation)
            .flat_map(|device| &device.blocked_storages)
            .filter(|name| !is_registered(name))
            .collect();
        missing.sort_unstable();
        missing.dedup();
        for storage in missing {
            warnings.push(format!(
                "host `{}` cannot write to storage `{storage}`, which is reserved for hosts with a device of kind \"scsi\": add such a device for this host",
                host.name
            ));
        }
    }

    fn add_fence_device_warnings(&self, host: &Host, warnings: &mut Vec<String>) {
        for storage in &self.storages {
            let blocking_devices =
                self.devices_of(host.id).filter(|device| device.blocked_storages.contains(&storage.name));
            let mut levels: Vec<u8> = blocking_devices.map(|device| device.level).collect();
            levels.sort_unstable();
            levels.dedup();
            if levels.len() > 1 {
                warnings.push(format!(
                    "fence devices of several levels isolate host `{1}` from storage `{0}`, and each level alone counts as proof: check that each level blocks all paths to the storage",
                    storage.name,
                    host.name
                ));
            }
        }
        let is_bmc = |device: &&Device| device.kind.address().is_some();
        let bmcs: Vec<&str> =
            self.devices_of(host.id).filter(is_bmc).map(|device| device.name.as_str()).collect();
        if bmcs.len() > 1 {
            warnings.push(format!(
                "host `{}` has {} BMCs, {}, and a fence powers off every machine behind them: check that none of these BMCs belongs to another host",
                host.name,
                bmcs.len(),
                bmcs.join(" and ")
            ));
        }
        if self.devices_of(host.id).all(|device| device.effect != FenceEffect::Power) {
            warnings.push(format!(
                "host `{}` has no fence device that switches its power: if the host fails, its workloads stay stopped until the host returns, its watchdog has expired, or an operator runs `palisade confirm`",
                host.name
            ));
        }
    }
}

/// Warns if `max_loss` is no longer than the replication interval, which is the age that a replica reaches
/// before each transfer.
fn replication_interval_warning(workload: &Workload) -> Option<String> {
    let Workload { name, max_data_loss: max_loss, .. } = workload;
    let intervals = workload.parts.iter().filter_map(|part| {
        if let PartKind::CustomReplica(replica) = &part.kind { replica.follow_interval } else { None }
    });
    let interval = intervals.max().filter(|interval| (1..=interval.0).contains(&max_loss.0))?;
    Some(format!(
        "the data of workload `{name}` is replicated only every {}, but `max_loss` is {max_loss}. No host takes over with a replica that is older than `max_loss`. Make `max_loss` longer than `every` plus the time of one transfer",
        format_interval(interval)
    ))
}

/// Whether `name_or_address` refers to `host`.
pub(crate) fn is_host_address(host: &Host, name_or_address: &str) -> bool {
    let has_host_name = name_or_address.split('.').next() == Some(&host.name);
    has_host_name
        || name_or_address
            .parse()
            .is_ok_and(|address: IpAddr| host.link_addresses.iter().any(|link| link.ip() == address))
}
