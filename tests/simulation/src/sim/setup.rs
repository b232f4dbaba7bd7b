//! The parameters of a simulated cluster, such as its size, timeouts and clock drifts.
//!
//! The parameters are drawn from the seed and then written out as a configuration file, so that the real
//! parser validates every simulated cluster.

use std::fmt::Write as _;
use std::sync::Arc;

use palisade_config::Cluster;

use super::sites::SimSites;
use super::{BmcBehavior, Rng};

/// One in this many clusters has the maximum of 32 hosts. Such a history costs as much as hundreds of others.
const LARGE_CLUSTER_ODDS: u64 = 4000;
const ISOLATIONS: [Isolation; 3] = [Isolation::After, Isolation::Race, Isolation::Before];
/// The maximum drift of a clock that violates the drift bound.
const EXCESSIVE_DRIFT_PPM: i64 = 300_000;

/// Names of hosts, by id.
pub const HOST_NAMES: [&str; 32] = [
    "a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p", "q", "r", "s", "t", "u",
    "v", "w", "x", "y", "z", "aa", "ab", "ac", "ad", "ae", "af",
];

/// When a fence isolates a host, relative to powering it off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// Only after the BMC has failed.
    After,
    /// At the same time as the power-off.
    Race,
    /// First. The power-off is the fallback.
    Before,
}

/// What an isolated host is cut off from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IsolatedFrom {
    /// The whole network, by a device.
    Network,
    /// The other hosts, by the firewall of each of them.
    Hosts,
    /// The shared storage, by a device.
    Storage,
}

/// The rules for the placement of one workload.
#[derive(Clone, Debug)]
pub struct PlacementConstraints {
    /// The number of hosts on which the workload may run.
    pub host_count: usize,
    /// Further settings of the workload, as lines of TOML.
    pub settings: String,
}

/// The parameters of one cluster.
#[derive(Clone, Debug)]
pub struct ClusterSetup {
    /// The number of hosts.
    pub host_count: usize,
    /// Whether there is a witness.
    pub has_witness: bool,
    /// The interval between heartbeats.
    pub heartbeat_ms: u64,
    /// How long a vote is valid.
    pub lease_ms: u64,
    /// How long a host may be silent before it is suspected of having failed.
    pub suspect_ms: u64,
    /// The drift bound: the largest assumed difference between two clock rates, in parts per million.
    pub drift_ppm: u64,
    /// The `rejoin_hold` setting.
    pub rejoin_hold_ms: u64,
    /// The `join_timeout` setting.
    pub join_timeout_ms: u64,
    /// The `boot_wait` setting.
    pub boot_wait_ms: u64,
    /// The `restart_hold` setting.
    pub restart_hold_ms: u64,
    /// The `cold_off_wait` setting.
    pub cold_off_wait_ms: u64,
    /// How long workloads may run without a quorum.
    pub grace_ms: u64,
    /// How long an unreachable host has to return before it is fenced.
    pub fence_delay_ms: u64,
    /// The timeout of the hardware watchdogs, if the hosts have any.
    pub watchdog_timeout_s: Option<u64>,
    /// A shorter timeout that the watchdogs switch to, on all hosts except the third.
    pub short_watchdog_timeout_s: Option<u64>,
    /// The maximum number of fences within `budget_window_ms`.
    pub fence_budget: u64,
    /// The period to which the fence budget applies.
    pub budget_window_ms: u64,
    /// The number of fences after which a host waits for an operator. Zero disables the quarantine.
    pub quarantine_after_fences: u64,
    /// Whether power comes back after a fence.
    pub powers_on_after_fence: bool,
    /// How long an agent waits for the answer of a fence device.
    pub bmc_deadline_ms: u64,
    /// How long an agent waits for the power to change.
    pub power_timeout_ms: u64,
    /// How quickly the BMCs switch power, and how often their readings are wrong.
    pub bmc_behavior: BmcBehavior,
    /// The number of workloads.
    pub workload_count: usize,
    /// Set if each host has an isolation device as well as a BMC. Isolation suffices only for workloads with
    /// an even id.
    pub isolation: Option<Isolation>,
    /// What an isolated host is cut off from.
    pub isolated_from: IsolatedFrom,
    /// Some workloads have a virtual IP. See [`ClusterSetup::address_octet`].
    pub has_addresses: bool,
    /// All virtual IPs are identical. This is a misconfiguration, and no host may start these workloads.
    pub has_shared_address: bool,
    /// The `proofs` setting lets a workload with a virtual IP fail over after storage isolation alone.
    pub accepts_storage_proof: bool,
    /// All workloads are virtual machines that migrate.
    pub has_guests: bool,
    /// Whether the hosts monitor the shared storage of the VMs, and may lose access to it.
    pub has_storage_losses: bool,
    /// Each host runs two probes. A failure of the first drains the host, and a failure of the second makes
    /// it fence itself.
    pub has_probes: bool,
    /// The drift of each host's clock, followed by that of the witness's clock.
    pub clock_drifts_ppm: Vec<i64>,
    /// The clocks violate the drift bound until all faults are repaired. A quorum then guarantees nothing,
    /// but no live host may be declared dead and no workload may run twice. See `witness/proto/PROTOCOL.md`,
    /// "Acting".
    pub exceeds_drift_bound: bool,
    /// The number of replicas of the first workload's data, or zero if it is not replicated.
    pub replica_count: usize,
    /// The `max_loss` setting: the time span of recent writes that a failover may lose.
    pub max_loss_ms: u64,
    /// If set, the data is replicated periodically at this interval, and writes do not wait for standbys.
    pub replication_interval_ms: Option<u64>,
    /// The time after which the primary stops waiting for a silent standby. With zero, it waits until the
    /// standby is fenced.
    pub standby_timeout_ms: u64,
    /// The first report of a keeper, the process that manages a replica, may take seconds.
    pub has_late_keepers: bool,
    /// A host that has been removed from the host list of the replicated workload.
    pub removed_replica_host: Option<usize>,
    /// Set if the hosts are spread over two sites.
    pub sites: Option<SimSites>,
    /// The placement rules of each workload. Only set for `Plot::Forecast`, where each host also gets 8 GiB
    /// of memory.
    pub constraints: Vec<PlacementConstraints>,
}

impl ClusterSetup {
    /// Creates a cluster with the default settings and perfect clocks. `fast` selects the fast timing
    /// profile.
    #[must_use]
    pub fn with_defaults(hosts: usize, witness: bool, fast: bool) -> Self {
        let (heartbeat, lease, suspect) = if fast { (50, 250, 260) } else { (200, 1000, 1020) };
        Self {
            host_count: hosts,
            has_witness: witness,
            heartbeat_ms: heartbeat,
            lease_ms: lease,
            suspect_ms: suspect,
            drift_ppm: 10_000,
            rejoin_hold_ms: 10_000,
            join_timeout_ms: 10_000,
            boot_wait_ms: 2000,
            restart_hold_ms: 5000,
            cold_off_wait_ms: 600_000,
            grace_ms: 3000,
            fence_delay_ms: 0,
            watchdog_timeout_s: None,
            short_watchdog_timeout_s: None,
            fence_budget: (hosts as u64 / 2).max(1),
            budget_window_ms: 600_000,
            quarantine_after_fences: 0,
            powers_on_after_fence: true,
            bmc_deadline_ms: 4000,
            power_timeout_ms: 30_000,
            bmc_behavior: BmcBehavior::default(),
            workload_count: 1,
            isolation: None,
            isolated_from: IsolatedFrom::Network,
            has_addresses: false,
            has_shared_address: false,
            accepts_storage_proof: false,
            has_guests: false,
            has_storage_losses: false,
            has_probes: false,
            clock_drifts_ppm: vec![0; hosts + 1],
            exceeds_drift_bound: false,
            replica_count: 0,
            max_loss_ms: 0,
            replication_interval_ms: None,
            standby_timeout_ms: 0,
            has_late_keepers: false,
            removed_replica_host: None,
            sites: None,
            constraints: Vec::new(),
        }
    }

    /// Draws a random cluster. Long waits are shorter than in production, so that more happens in a history,
    /// but the settings still pass validation.
    #[must_use]
    pub fn draw(rng: &mut Rng) -> Self {
        let is_large = rng.below(LARGE_CLUSTER_ODDS) == 0;
        let small_host_count = rng.pick(&[2, 2, 2, 2, 2, 3, 3, 3, 3, 3, 3, 3, 4, 4, 4, 4, 5, 5, 6, 7]);
        let hosts: usize = if is_large { palisade_proto::MAX_HOSTS } else { small_host_count };
        let witness = if hosts.is_multiple_of(2) { rng.chance(850) } else { rng.chance(400) };
        let drift_ppm = rng.pick(&[10_000, 10_000, 50_000]);
        let (heartbeat, lease): (u64, u64) =
            rng.pick(&[(200, 1000), (200, 1000), (200, 800), (50, 250), (250, 1000)]);
        let voter_lease = (lease * (1_000_000 + drift_ppm)).div_ceil(1_000_000) + 1;
        let suspect = voter_lease + rng.pick(&[0, 9, 9, 50, lease / 2]);
        let deadline = rng.pick(&[1000, 2000, 4000]);
        let rejoin_hold = (suspect + rng.pick(&[1, 200, 1000])).max(deadline);
        let exceeds_drift_bound = rng.chance(40);
        // Proof by watchdog relies on the drift bound, so clusters that violate the bound get no watchdog.
        let watchdog = (rng.chance(400) && !exceeds_drift_bound)
            .then(|| (lease * 5).div_ceil(1000).max(rng.pick(&[6, 7, 10])));
        // The grace period and the subsequent kill must end before the watchdog expires.
        let max_grace = |timeout: u64| timeout * 1000 - palisade_config::KILL_TIMEOUT.0 - 1;
        let grace = watchdog.map_or(3000, |timeout| max_grace(timeout).min(3000));
        // The ratio of two rates stays within the bound: (1+r)/(1-r) <= 1+drift.
        let max_drift_ppm = (drift_ppm * 1_000_000 / (2_000_000 + drift_ppm)) as i64 - 1;
        let max_drift_ppm = if exceeds_drift_bound { EXCESSIVE_DRIFT_PPM } else { max_drift_ppm };
        let has_extreme_drifts = rng.chance(300);
        let mut draw_drift = |_| match has_extreme_drifts {
            true => rng.pick(&[-max_drift_ppm, max_drift_ppm]),
            false => rng.range(0, 2 * max_drift_ppm as u64) as i64 - max_drift_ppm,
        };
        let clock_ppm = (0..=hosts).map(&mut draw_drift).collect();
        let bmc_behavior = BmcBehavior::draw(rng.fork(20));
        Self {
            bmc_behavior,
            power_timeout_ms: deadline
                .max(bmc_behavior.power_off_ms * 3 / 2)
                .max(rng.fork(21).pick(&[0, 0, 0, 30_000])),
            has_witness: witness,
            heartbeat_ms: heartbeat,
            lease_ms: lease,
            suspect_ms: suspect,
            drift_ppm,
            rejoin_hold_ms: rejoin_hold,
            join_timeout_ms: rng.pick(&[3000, 5000, 10_000]),
            boot_wait_ms: rng.pick(&[500, 1000, 2000]),
            restart_hold_ms: watchdog.map_or(3000, |timeout| (timeout * 1000 - 1).min(3000)),
            cold_off_wait_ms: rng.pick(&[5000, 20_000, 600_000]),
            grace_ms: grace,
            fence_delay_ms: 0,
            watchdog_timeout_s: watchdog,
            short_watchdog_timeout_s: None,
            fence_budget: if rng.chance(150) { (hosts as u64 / 2).max(1) } else { 31 },
            budget_window_ms: rng.pick(&[10_000, 30_000]),
            quarantine_after_fences: rng.fork(3).pick(&[0, 0, 0, 0, 0, 0, 0, 1, 2, 3]),
            powers_on_after_fence: rng.chance(800),
            bmc_deadline_ms: deadline,
            workload_count: rng.range(1, 4) as usize,
            // These settings use forked generators, so that adding them did not change the other draws of
            // existing seeds.
            isolation: rng.fork(1).chance(250).then(|| rng.fork(2).pick(&ISOLATIONS)),
            isolated_from: match rng.fork(4).chance(500) {
                true => IsolatedFrom::Hosts,
                false => rng.fork(10).pick(&[IsolatedFrom::Network, IsolatedFrom::Storage]),
            },
            has_addresses: rng.fork(11).chance(500),
            has_shared_address: rng.fork(12).chance(50),
            accepts_storage_proof: rng.fork(40).chance(400),
            has_guests: false,
            has_storage_losses: false,
            has_probes: rng.fork(5).chance(200),
            clock_drifts_ppm: clock_ppm,
            exceeds_drift_bound,
            replica_count: 0,
            max_loss_ms: 0,
            replication_interval_ms: None,
            standby_timeout_ms: 0,
            has_late_keepers: false,
            removed_replica_host: None,
            sites: None,
            constraints: Vec::new(),
            host_count: hosts,
        }
    }

    /// Adds replication to the first workload.
    #[must_use]
    pub fn with_replicas(self, rng: &Rng) -> Self {
        let replica_count = rng.fork(76).pick(&[2, 2, 3, 4]).min(self.host_count);
        let mut rng = rng.fork(78);
        let max_loss = rng.pick(&[0, 0, 0, 1000, 5000, 20_000]);
        let replication_interval_ms = (max_loss > 0 && rng.chance(500)).then(|| rng.pick(&[200, 2000]));
        Self {
            replica_count,
            max_loss_ms: max_loss,
            replication_interval_ms,
            workload_count: self.workload_count.min(2),
            ..self
        }
    }

    /// Whether isolating a host suffices to cut `workload` off from its shared state.
    #[must_use]
    pub fn is_isolatable(&self, workload: usize) -> bool {
        self.isolation.is_some() && workload.is_multiple_of(2)
    }

    /// Returns the last octet of the workload's virtual IP, if it has one.
    #[must_use]
    pub fn address_octet(&self, workload: usize) -> Option<usize> {
        let has_address = self.has_addresses && workload.is_multiple_of(3);
        has_address.then_some(if self.has_shared_address { 1 } else { workload + 1 })
    }

    /// Whether the cluster has shared storage from which a host can be cut off.
    #[must_use]
    pub fn has_shared_disk(&self) -> bool {
        self.isolation.is_some() && self.isolated_from == IsolatedFrom::Storage
    }

    /// Builds and parses the configuration.
    ///
    /// # Panics
    /// If the parser rejects the configuration, which means that this module has drawn invalid settings.
    #[must_use]
    pub fn to_config(&self) -> Arc<Cluster> {
        let text = self.config_text();
        Arc::new(Cluster::parse(&text, "drawn").unwrap_or_else(|error| panic!("{error}\n{text}")))
    }

    fn config_text(&self) -> String {
        let mut text = String::new();
        let ms = |n: u64| format!("\"{n}ms\"");
        text.push_str("[cluster]\nname = \"sim\"\nkeys = [ { id = 1, file = \"/k\" } ]\n");
        text.extend(self.sites.map(SimSites::cluster_config));
        text.push_str("[timing]\n");
        for (name, value) in [
            ("heartbeat", self.heartbeat_ms),
            ("lease", self.lease_ms),
            ("suspect", self.suspect_ms),
            ("grace", self.grace_ms),
            ("rejoin_hold", self.rejoin_hold_ms),
            ("join_timeout", self.join_timeout_ms),
            ("boot_wait", self.boot_wait_ms),
            ("restart_hold", self.restart_hold_ms),
            ("cold_off_wait", self.cold_off_wait_ms),
            ("order_deadline", self.bmc_deadline_ms * 3 + 1000),
            ("broker_round_trip", self.lease_ms / if self.sites.is_some() { 4 } else { 5 }),
        ] {
            let _ = writeln!(text, "{name} = {}", ms(value));
        }
        text.extend(
            (self.fence_delay_ms > 0).then(|| format!("fence_delay = {}\n", ms(self.fence_delay_ms))),
        );
        let _ = writeln!(text, "drift = \"{}%\"", self.drift_ppm / 10_000);
        if let Some(timeout) = self.watchdog_timeout_s {
            let _ = writeln!(
                text,
                "[watchdog]\ndevice = \"/dev/watchdog\"\ntimeout = \"{timeout}s\"\nmargin = \"1s\"\nruns_while_frozen = true"
            );
        }
        if self.has_witness {
            let _ = writeln!(
                text,
                "[witness]\nbroker = \"mqtt://10.0.0.9\"\nkeys = [ {{ id = 1, file = \"/w\" }} ]"
            );
        }
        let after_off = if self.powers_on_after_fence { "on" } else { "off" };
        let _ = writeln!(
            text,
            "[fencing]\nbudget = {}\nbudget_window = {}\nafter_off = \"{after_off}\"\nquarantine_after = {}",
            self.fence_budget,
            ms(self.budget_window_ms),
            self.quarantine_after_fences
        );
        if self.has_storage_losses {
            let _ = writeln!(text, "storage_timeout = {}", ms(super::lost_storage::STORAGE_TIMEOUT_MS));
        }
        text.extend(self.sites.map(SimSites::fencing_config));
        for (id, name) in HOST_NAMES.iter().enumerate().take(self.host_count) {
            let _ = writeln!(
                text,
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d31{id:02x}\"\nlinks = [\"10.0.0.{}:7411\"]",
                id + 1
            );
            text.extend(self.sites.map(|sites| sites.host_config(id)));
            text.extend(self.constraints.first().map(|_| "memory = \"8GiB\"\n"));
            let _ = writeln!(
                text,
                "[[device]]\nname = \"bmc-{name}\"\nkind = \"ipmi\"\nfences = \"{name}\"\naddress = \"10.0.1.{}:623\"\nuser = \"u\"\n\
                 password = {{ file = \"/p\" }}\nguid = \"a123456789abcdefa123456789abcd{id:02x}\"\ndeadline = {}\npower_timeout = {}\nretries = 3",
                id + 1,
                ms(self.bmc_deadline_ms),
                ms(self.power_timeout_ms)
            );
            let Some(isolation) = self.isolation else { continue };
            let level_settings = match isolation {
                Isolation::After => "level = 2",
                Isolation::Race => "level = 2\nrace = true",
                Isolation::Before => "level = 1",
            };
            if isolation == Isolation::Before {
                // Move the BMC, which was written above, to the second level.
                text = text.replacen(
                    &format!("name = \"bmc-{name}\"\n"),
                    &format!("name = \"bmc-{name}\"\nlevel = 2\n"),
                    1,
                );
            }
            if self.isolated_from == IsolatedFrom::Hosts {
                let _ = writeln!(
                    text,
                    "[[device]]\nname = \"net-{name}\"\nkind = \"nft\"\non = \"survivors\"\nfences = \"{name}\"\n\
                     addresses = [\"10.0.0.{}\"]\ndeadline = {}\nretries = 3\n{level_settings}",
                    id + 1,
                    ms(self.bmc_deadline_ms)
                );
                continue;
            }
            let proof = match self.isolated_from {
                IsolatedFrom::Storage => "proof = \"storage_revoked\"\nstorage = [\"disk\"]",
                IsolatedFrom::Network | IsolatedFrom::Hosts => "proof = \"network_cut\"",
            };
            let _ = writeln!(
                text,
                "[[device]]\nname = \"net-{name}\"\nkind = \"agent\"\nfences = \"{name}\"\nagent = \"/fence\"\noptions = {{ plug = {id} }}\n\
                 {proof}\ndeadline = {}\nretries = 3\n{level_settings}",
                ms(self.bmc_deadline_ms)
            );
        }
        if self.has_probes {
            text.push_str(&super::probe_failures::probe_config());
        }
        if self.has_shared_disk() {
            text.push_str("[[storage]]\nname = \"disk\"\npath = \"/disk\"\n");
        }
        for id in 0..self.workload_count {
            // Each workload prefers a different host, so that the loss of any host is likely to matter.
            let is_replicated = id == 0 && self.replica_count > 0;
            let hosts = if is_replicated { self.replica_count } else { self.host_count };
            let constraints = self.constraints.get(id);
            let listed_host_count =
                constraints.filter(|_| !is_replicated).map_or(hosts, |constraints| constraints.host_count);
            let order = (0..listed_host_count).map(|n| (id + n) % hosts);
            let order = order.filter(|host| !is_replicated || self.removed_replica_host != Some(*host));
            let order: Vec<String> = order.map(|host| format!("\"{}\"", HOST_NAMES[host])).collect();
            let proofs = match (self.is_isolatable(id), self.has_shared_disk()) {
                (false, _) => "proofs = []",
                (true, false) => "proofs = [\"network_cut\"]",
                (true, true) if self.accepts_storage_proof => {
                    "storage = [\"disk\"]\nproofs = [\"storage_revoked\"]"
                }
                // Without `proofs`, the configuration's default decides which proofs suffice.
                (true, true) => "storage = [\"disk\"]",
            };
            let program = match is_replicated {
                true if self.has_guests => {
                    format!(
                        "parts = [ {{ drbd = \"w{id}\" }}, {{ libvirt = {{ domain = \"w{id}\", migrate = true }} }} ]"
                    )
                }
                true if self.standby_timeout_ms > 0 => {
                    format!(
                        "postgres = {{ cluster = \"15/main\", standby_timeout = {} }}",
                        ms(self.standby_timeout_ms)
                    )
                }
                true => "postgres = \"15/main\"".to_owned(),
                false if self.has_guests => format!("libvirt = {{ domain = \"w{id}\", migrate = true }}"),
                false => {
                    format!("command = {{ start = [\"/s\", \"{id}\"], stop = [\"/s\"], status = [\"/s\"] }}")
                }
            };
            let parts = match self.address_octet(id) {
                None => program,
                Some(octet) => format!("parts = [ {{ {program} }}, {{ address = \"10.0.3.{octet}/24\" }} ]"),
            };
            let _ = writeln!(
                text,
                "[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [{}]\n{proofs}\n{parts}",
                order.join(", ")
            );
            if is_replicated {
                let _ = writeln!(text, "max_loss = {}", ms(self.max_loss_ms));
            }
            text.extend(self.sites.map(|sites| sites.workload_config(id, is_replicated)));
            text.extend(constraints.map(|constraints| constraints.settings.as_str()));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_configurations_are_valid() {
        for seed in 0..500 {
            let setup = ClusterSetup::draw(&mut Rng::new(seed));
            assert_eq!(setup.to_config().hosts.len(), setup.host_count);
        }
        for (hosts, witness, fast) in [(3, false, false), (2, true, true)] {
            assert_eq!(
                ClusterSetup::with_defaults(hosts, witness, fast).to_config().timing.lease.0,
                if fast { 250 } else { 1000 }
            );
        }
    }
}
