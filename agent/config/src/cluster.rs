//! [`Cluster`], the validated configuration that all other crates work with, and the table `[cluster]`.

use std::net::SocketAddr;
use std::sync::Arc;

use palisade_ladder::{DeviceId, FenceEffect};
use palisade_proto::{Duration, HostId, WorkloadId};
use serde::Deserialize;
use toml::Spanned;

use crate::backup::{AllGuestsBackup, Backup};
use crate::config_reader::{ConfigReader, SpannedNumber, SpannedText, printable};
use crate::device::Device;
use crate::drills::DrillSettings;
use crate::error::ConfigError;
use crate::fencing::{FencingMode, FencingSettings, PowerAfterFence};
use crate::hazard::ConfigHazard;
use crate::health::{HealthSettings, HostCheckSettings};
use crate::host::Host;
use crate::machine::MachineId;
use crate::notify::NotifyChannel;
use crate::operator::Operator;
use crate::plan::Plan;
use crate::probe::{Probe, ProbeId};
use crate::reminders::SecretAgeReminders;
use crate::secret::{KeyRef, RawKey, keys_setting};
use crate::setting::{Setting, SettingsTable};
use crate::signed_orders::SignedOrderSettings;
use crate::site::Site;
use crate::storage::Storage;
use crate::telemetry::Telemetry;
use crate::timing::{Timing, TimingProfile};
use crate::update::UpdateSettings;
use crate::watchdog::WatchdogSettings;
use crate::witness::WitnessSettings;
use crate::workload::Workload;

/// The longest name of a cluster.
const CLUSTER_NAME_MAX: usize = 32;
/// The default of `power_down_within`. Many UPS devices warn two minutes before their battery is depleted.
pub(crate) const DEFAULT_POWER_DOWN_TIMEOUT: Duration = Duration::secs(120);

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
        "[cluster]",
        "Cluster-wide settings.",
        &[
            Setting::required("name", "1 to 32 of a-z, 0-9 and -", "\"edge-a\"")
                .with_description("the cluster's name, also in MQTT topics"),
            Setting::new("profile", "default, fast or wan", "default", "\"fast\"")
                .with_description("selects the [timing] defaults. `fast` needs a low-latency network and broker. `wan` suits two sites with a round trip up to 200 ms"),
            Setting::new("on_quorum_loss", "stop or keep", "stop or keep", "\"keep\"").with_description(
                "whether a host without quorum kills its workloads after `grace` (stop) or leaves them running (keep). keep is the default with `fence_delay`, no [watchdog] and no isolating device. [watchdog] requires stop",
            ),
            Setting::new("direct_cable", "true or false", "false", "true").with_description(
                "two hosts are cabled directly, without a switch. `palisade confirm` then works even while the link is down",
            ),
            Setting::new("preferred_site", "site", "none", "\"north\"")
                .with_description("the site that continues if only the inter-site link fails, unless only the other site has an in-sync replica of a workload"),
            Setting::new("power_down_within", "time", "2min", "\"5min\"").with_description(
                "how long workloads may take to stop when a UPS runs low. The rest are killed, and the host shuts down. Keep it below the battery time left at `upsmon`'s shutdown command",
            ),
            Setting::new("push_by", "ssh or agents", "ssh", "\"agents\"").with_description(
                "with `agents`, hosts accept `palisade push` files from other agents. Anyone with the cluster key can then run any program as root on every host",
            ),
            Setting::new("web_url", "URL", "none", "\"https://ha.example.org:9754\"")
                .with_description("the web UI's address, linked in each notification"),
            Setting::new("revision", "0 to 4294967295", "0", "3").with_description(
                "raised when `palisade push` skips a host that is off. That host needs the same revision to join",
            ),
            keys_setting("[ { id = 1, file = \"/etc/palisade/cluster.key\" } ]"),
        ],
    );

/// A complete, validated configuration. Every host of the cluster has the same one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cluster {
    /// The cluster's name: `[a-z0-9-]{1,32}`; part of every MQTT topic.
    pub name: String,
    /// The selected set of timing defaults.
    pub profile: TimingProfile,
    /// What happens to the workloads of a host that loses quorum (SAFE-3).
    pub on_quorum_loss: OnQuorumLoss,
    /// Whether `on_quorum_loss` defaults to `stop` only because a watchdog is configured.
    pub stop_implied_by_watchdog: bool,
    /// Whether the hosts are connected by a cable without a switch, so that the link goes down when the other
    /// host does.
    pub has_direct_cable: bool,
    /// Whether a host accepts a configuration from the agents of the other hosts.
    pub allows_agent_push: bool,
    /// How long the workloads may take to stop when the battery of a UPS runs low.
    pub power_down_timeout: Duration,
    /// The URL of the web UI, to which notifications link.
    pub web_url: Option<String>,
    /// A counter that is incremented when the configuration changes while a host is off. Hosts must agree on
    /// the revision, so that host cannot rejoin until it has received the new configuration.
    pub revision: u32,
    /// The cluster keys, at least one. The first key encrypts, and all of them decrypt.
    pub keys: Vec<KeyRef>,
    /// All timeouts of the protocol, checked against one another (SAFE-10).
    pub timing: Timing,
    /// Whether `timing.grace` has its short default, on the assumption that the two network links of a host
    /// cannot fail together. False if the file sets `independent_links` or `grace`.
    pub assumes_independent_links: bool,
    /// The hardware watchdog of each host, if one is configured. Never set together with
    /// [`OnQuorumLoss::Keep`].
    pub watchdog: Option<WatchdogSettings>,
    /// The witness, if one is configured.
    pub witness: Option<WitnessSettings>,
    /// Where telemetry goes, if anywhere.
    pub telemetry: Option<Telemetry>,
    /// The TCP address on which each agent serves metrics, if one is configured.
    pub metrics_address: Option<SocketAddr>,
    /// Limits on fencing (SAFE-8) and what follows a fence.
    pub fencing: FencingSettings,
    /// The 1 to 32 hosts, sorted by id.
    pub hosts: Vec<Host>,
    /// Either no sites or two, sorted by name.
    pub sites: Vec<Site>,
    /// Every fence device, in the order of the file.
    pub devices: Vec<Device>,
    /// The shared storage that workloads can refer to.
    pub storages: Vec<Storage>,
    /// The workloads, sorted by id.
    pub workloads: Vec<Workload>,
    /// The backups in the order of the file, followed by those generated from `guest_backup`.
    pub backups: Vec<Backup>,
    /// The `[[backup]]` table that covers all virtual machines.
    pub guest_backup: Option<AllGuestsBackup>,
    /// The channels for notifications.
    pub notify_channels: Vec<NotifyChannel>,
    /// When drills may begin.
    pub drills: DrillSettings,
    /// The plans (runbooks) in the file. [`Cluster::all_plans`] adds the built-in ones.
    pub plans: Vec<Plan>,
    /// How hosts are updated.
    pub update: UpdateSettings,
    /// The ages at which keys and passwords raise an alarm.
    pub reminders: SecretAgeReminders,
    /// The people who can sign commands. If there are any, a confirmation that a host is off must be signed
    /// by one of them.
    pub operators: Vec<Operator>,
    /// The settings for signed commands. With `None`, they are not accepted.
    pub signed_orders: Option<SignedOrderSettings>,
    pub(crate) health: HealthSettings,
    /// How each host checks its own hardware.
    pub host_checks: HostCheckSettings,
    /// The probes in the file, followed by the default probes of every host.
    pub probes: Vec<Probe>,
    /// The unsafe or misleading settings that are tolerated only because an earlier release accepted them.
    pub hazards: Vec<ConfigHazard>,
}

impl Cluster {
    /// Returns an empty placeholder. An engine that was restored from a snapshot uses the placeholder until
    /// it receives the real configuration.
    #[must_use]
    pub fn none() -> Arc<Self> {
        Arc::new(Self {
            name: String::new(),
            profile: TimingProfile::default(),
            on_quorum_loss: OnQuorumLoss::default(),
            stop_implied_by_watchdog: false,
            has_direct_cable: false,
            allows_agent_push: false,
            power_down_timeout: DEFAULT_POWER_DOWN_TIMEOUT,
            web_url: None,
            revision: 0,
            keys: Vec::new(),
            timing: Timing::for_profile(TimingProfile::default()),
            assumes_independent_links: false,
            watchdog: None,
            witness: None,
            telemetry: None,
            metrics_address: None,
            fencing: FencingSettings {
                budget: 0,
                budget_window: Duration(0),
                after_off: PowerAfterFence::Off,
                mode: FencingMode::Enforce,
                quarantine_after: 0,
                quarantine_window: Duration(0),
                powers_on_after_outage: false,
                power_devices_site_local: false,
                storage_timeout: None,
            },
            hosts: Vec::new(),
            sites: Vec::new(),
            devices: Vec::new(),
            storages: Vec::new(),
            workloads: Vec::new(),
            backups: Vec::new(),
            guest_backup: None,
            notify_channels: Vec::new(),
            drills: DrillSettings::default(),
            plans: Vec::new(),
            update: UpdateSettings::default(),
            reminders: SecretAgeReminders::default(),
            operators: Vec::new(),
            signed_orders: None,
            health: HealthSettings::default(),
            host_checks: HostCheckSettings::default(),
            probes: Vec::new(),
            hazards: Vec::new(),
        })
    }

    /// Checks that a running agent can switch from `old` to this configuration without leaving the cluster.
    ///
    /// # Errors
    /// The reason why a reload is not possible.
    pub fn check_reload_from(&self, old: &Self) -> Result<(), String> {
        if self.name != old.name {
            return Err(format!("the cluster's name changed from {} to {}", old.name, self.name));
        }
        if self.timing.lease != old.timing.lease || self.timing.clock_drift != old.timing.clock_drift {
            return Err("`lease` and `drift` can be changed only while all agents are stopped".to_owned());
        }
        Ok(())
    }

    /// Whether `other` differs in `[watchdog]`, and otherwise only in settings whose defaults depend on it.
    #[must_use]
    pub fn differs_only_in_watchdog(&self, other: &Self) -> bool {
        let mut aligned = other.clone();
        aligned.watchdog.clone_from(&self.watchdog);
        aligned.on_quorum_loss = self.on_quorum_loss;
        aligned.stop_implied_by_watchdog = self.stop_implied_by_watchdog;
        aligned.timing.quorum_loss_grace = self.timing.quorum_loss_grace;
        aligned.assumes_independent_links = self.assumes_independent_links;
        self.watchdog != other.watchdog && *self == aligned
    }

    /// The host with this id.
    #[must_use]
    pub fn host(&self, id: HostId) -> Option<&Host> {
        self.hosts.iter().find(|host| host.id == id)
    }

    /// The host with this name.
    #[must_use]
    pub fn host_named(&self, name: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| host.name == name)
    }

    /// The host with this machine UUID.
    #[must_use]
    pub fn host_of_machine(&self, machine: MachineId) -> Option<&Host> {
        self.hosts.iter().find(|host| host.machine_id == machine)
    }

    /// The devices that fence `host`, in the order of the file. A fence uses them in the order of
    /// [`Device::level`].
    pub fn devices_of(&self, host: HostId) -> impl Iterator<Item = &Device> {
        self.devices.iter().filter(move |device| device.target_host == host)
    }

    /// The probe with this id.
    #[must_use]
    pub fn probe(&self, id: ProbeId) -> Option<&Probe> {
        self.probes.iter().find(|probe| probe.id == id)
    }

    /// The workload with this id.
    #[must_use]
    pub fn workload(&self, id: WorkloadId) -> Option<&Workload> {
        // The engine calls this very often. Most files number their workloads from 1 without gaps, so try
        // that index first.
        let likely_index = usize::from(id.0).wrapping_sub(1);
        if let Some(workload) = self.workloads.get(likely_index)
            && workload.id == id
        {
            return Some(workload);
        }
        let index = self.workloads.binary_search_by_key(&id, |workload| workload.id).ok()?;
        self.workloads.get(index)
    }

    /// The workload with this name.
    #[must_use]
    pub fn workload_named(&self, name: &str) -> Option<&Workload> {
        self.workloads.iter().find(|workload| workload.name == name)
    }
}

/// What happens to the workloads of a host that has lost quorum (SAFE-3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnQuorumLoss {
    /// Kill the workloads within `grace`.
    #[default]
    Stop,
    /// Keep the workloads running. No watchdog is armed, so none can prove that the host is off.
    Keep,
}

impl Cluster {
    /// Whether network isolation also cuts `host` off from clients. Any one level of its network devices may
    /// carry out the isolation, so each level must have a device that blocks clients.
    #[must_use]
    pub fn isolation_blocks_clients(&self, host: HostId) -> bool {
        let network_devices = || self.devices_of(host).filter(|device| device.effect == FenceEffect::Network);
        let level_blocks_clients =
            |level| network_devices().any(|device| device.level == level && device.kind.blocks_clients());
        network_devices().all(|device| level_blocks_clients(device.level))
    }

    /// Returns the hazard that forbids using this fence device, if there is one.
    #[must_use]
    pub fn device_hazard(&self, id: DeviceId) -> Option<&ConfigHazard> {
        self.hazards.iter().find(|hazard| hazard.blocked_device == Some(id))
    }

    /// Returns the hazard that forbids starting this workload, if there is one.
    #[must_use]
    pub fn workload_hazard(&self, id: WorkloadId) -> Option<&ConfigHazard> {
        self.hazards.iter().find(|hazard| hazard.blocked_workloads.contains(&id))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawCluster {
    pub(crate) name: SpannedText,
    pub(crate) profile: Option<SpannedText>,
    pub(crate) on_quorum_loss: Option<SpannedText>,
    #[serde(default)]
    pub(crate) direct_cable: bool,
    pub(crate) preferred_site: Option<SpannedText>,
    pub(crate) power_down_within: Option<SpannedText>,
    pub(crate) push_by: Option<SpannedText>,
    pub(crate) web_url: Option<SpannedText>,
    pub(crate) revision: Option<SpannedNumber>,
    pub(crate) keys: Spanned<Vec<RawKey>>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_cluster_name(&self, raw: &RawCluster) -> Result<String, ConfigError> {
        let name = raw.name.get_ref();
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if (1..=CLUSTER_NAME_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
            return Ok(name.clone());
        }
        let message = format!("`{}` is not a valid cluster name", printable(name));
        Err(self.error(raw.name.span(), message, "use 1 to 32 lower-case letters, digits and hyphens"))
    }
}
