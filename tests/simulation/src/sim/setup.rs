//! One cluster to simulate: how many hosts, which timings, which clocks. Everything is drawn from the seed, and becomes a
//! configuration as an operator would write it.

use std::fmt::Write as _;
use std::sync::Arc;

use palisade_config::Cluster;

use super::sites::SimSites;
use super::{BmcBehavior, Rng};

/// One in so many drawn clusters has all 32 hosts: such a history costs as much as hundreds of others.
const LARGE_IN: u64 = 4000;
const ISOLATIONS: [Isolation; 3] = [Isolation::After, Isolation::Race, Isolation::Before];
/// How fast or slow a clock is that keeps no bound.
const WILD_PPM: i64 = 300_000;

/// Names of hosts, by id.
pub const HOST_NAMES: [&str; 32] = [
    "a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p", "q", "r", "s", "t", "u",
    "v", "w", "x", "y", "z", "aa", "ab", "ac", "ad", "ae", "af",
];

/// When a host's network is cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// Once its BMC has failed.
    After,
    /// Together with its power.
    Race,
    /// Before its power, which is one level further.
    Before,
}

/// What a host is isolated from where its power cannot be taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IsolatedFrom {
    /// Everybody, by a device that cuts its network.
    Network,
    /// The other hosts, by the firewall of each of them.
    Hosts,
    /// The shared storage, by a device.
    Storage,
}

/// The rules for the placement of one workload.
#[derive(Clone, Debug)]
pub struct PlacementConstraints {
    /// On how many hosts it may run.
    pub host_count: usize,
    /// Its further settings, as the configuration has them.
    pub settings: String,
}

/// The parameters of one cluster.
#[derive(Clone, Debug)]
pub struct ClusterSetup {
    /// How many hosts.
    pub host_count: usize,
    /// Whether there is a witness.
    pub has_witness: bool,
    /// In ms: heartbeat, lease, suspect.
    pub heartbeat_ms: u64,
    /// Ls.
    pub lease_ms: u64,
    /// After how much silence a host is suspected.
    pub suspect_ms: u64,
    /// The drift bound, in parts per million.
    pub drift_ppm: u64,
    /// In ms.
    pub rejoin_hold_ms: u64,
    /// In ms.
    pub join_timeout_ms: u64,
    /// In ms.
    pub boot_wait_ms: u64,
    /// In ms.
    pub restart_hold_ms: u64,
    /// In ms.
    pub cold_off_wait: u64,
    /// In ms.
    pub grace_ms: u64,
    /// In ms.
    pub fence_delay_ms: u64,
    /// The hardware watchdog's time-out in seconds, where there is one.
    pub watchdog_timeout_s: Option<u64>,
    /// The short time-out in seconds that the watchdogs get on all hosts but the third one.
    pub short_watchdog_timeout_s: Option<u64>,
    /// Fences within `budget_window`.
    pub fence_budget: u64,
    /// In ms.
    pub budget_window_ms: u64,
    /// After so many fences a host waits for an operator; 0: never.
    pub quarantine_after_fences: u64,
    /// Whether power comes back after a fence.
    pub powers_on_after_fence: bool,
    /// Of each BMC, in ms.
    pub bmc_deadline_ms: u64,
    /// Of each BMC, in ms.
    pub power_timeout_ms: u64,
    /// How the BMCs switch and read.
    pub bmc_behavior: BmcBehavior,
    /// How many workloads.
    pub workload_count: usize,
    /// Beside its BMC each host has something that cuts it off; every other workload has no other way to shared state.
    pub isolation: Option<Isolation>,
    /// What it is cut off from.
    pub isolated_from: IsolatedFrom,
    /// Some workloads are made of a program and an address: see [`ClusterSetup::address_octet`].
    pub has_addresses: bool,
    /// They all have the same one: no host may start any of them.
    pub has_shared_address: bool,
    /// The owner lets storage fencing free workloads with an address, by writing `proofs`.
    pub accepts_storage_proof: bool,
    /// All workloads are virtual machines that migrate.
    pub has_guests: bool,
    /// The hosts read the disks of these guests, and may lose them.
    pub has_storage_losses: bool,
    /// Each host looks at two things, of which one drains it and one has it fence itself.
    pub has_probes: bool,
    /// Rate of each host's clock and of the witness's (last), in parts per million.
    pub clock_drifts_ppm: Vec<i64>,
    /// The clocks differ by more than the drift bound until everything is mended: then quorum promises nothing, but nobody is
    /// taken for dead who lives and nothing runs twice (PROTOCOL, "Acting": proofs and claims give I2 by themselves).
    pub exceeds_drift_bound: bool,
    /// So many hosts copy the data of the first workload. 0: its data is not copied.
    pub replica_count: usize,
    /// In ms: so much of the last writes may be lost.
    pub max_loss_ms: u64,
    /// In ms: the data is copied now and then, and no write waits for that.
    pub replication_interval_ms: Option<u64>,
    /// In ms: the primary goes on without a silent standby after this time. 0: it waits for a proof.
    pub standby_timeout_ms: u64,
    /// The first report of the program that keeps a copy may take seconds.
    pub has_late_keepers: bool,
    /// The configuration no longer names this host for the workload whose data is copied.
    pub removed_replica_host: Option<usize>,
    /// The hosts stand at two sites.
    pub sites: Option<SimSites>,
    /// One for each workload in the plot `forecast`, whose hosts have 8 GiB of memory. Empty in the other plots.
    pub constraints: Vec<PlacementConstraints>,
}

impl ClusterSetup {
    /// The default profile, undisturbed: what an operator gets who sets nothing.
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
            cold_off_wait: 600_000,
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

    /// A cluster drawn from the seed. The long waits are drawn shorter than an operator's, so that more happens in less time;
    /// every relation that the configuration checks still holds.
    #[must_use]
    pub fn draw(rng: &mut Rng) -> Self {
        let large = rng.below(LARGE_IN) == 0;
        let few = rng.pick(&[2, 2, 2, 2, 2, 3, 3, 3, 3, 3, 3, 3, 4, 4, 4, 4, 5, 5, 6, 7]);
        let hosts: usize = if large { palisade_proto::MAX_HOSTS } else { few };
        let witness = if hosts.is_multiple_of(2) { rng.chance(850) } else { rng.chance(400) };
        let drift_ppm = rng.pick(&[10_000, 10_000, 50_000]);
        let (heartbeat, lease): (u64, u64) =
            rng.pick(&[(200, 1000), (200, 1000), (200, 800), (50, 250), (250, 1000)]);
        let voter = (lease * (1_000_000 + drift_ppm)).div_ceil(1_000_000) + 1;
        let suspect = voter + rng.pick(&[0, 9, 9, 50, lease / 2]);
        let deadline = rng.pick(&[1000, 2000, 4000]);
        let rejoin_hold = (suspect + rng.pick(&[1, 200, 1000])).max(deadline);
        let wild = rng.chance(40);
        // A watchdog's bound is a matter of clocks: beyond the drift bound it proves nothing.
        let watchdog =
            (rng.chance(400) && !wild).then(|| (lease * 5).div_ceil(1000).max(rng.pick(&[6, 7, 10])));
        // Grace and the kill end before the watchdog does.
        let most_grace = |timeout: u64| timeout * 1000 - palisade_config::KILL_TIMEOUT.0 - 1;
        let grace = watchdog.map_or(3000, |timeout| most_grace(timeout).min(3000));
        // The ratio of two rates stays within the bound: (1+r)/(1-r) <= 1+drift.
        let most = (drift_ppm * 1_000_000 / (2_000_000 + drift_ppm)) as i64 - 1;
        let most = if wild { WILD_PPM } else { most };
        let extreme = rng.chance(300);
        let mut clock = |_| match extreme {
            true => rng.pick(&[-most, most]),
            false => rng.range(0, 2 * most as u64) as i64 - most,
        };
        let clock_ppm = (0..=hosts).map(&mut clock).collect();
        let chassis = BmcBehavior::draw(rng.fork(20));
        Self {
            bmc_behavior: chassis,
            power_timeout_ms: deadline
                .max(chassis.power_off_ms * 3 / 2)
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
            cold_off_wait: rng.pick(&[5000, 20_000, 600_000]),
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
            // Of a stream of its own: what a seed drew before there was isolation it draws now, too.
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
            exceeds_drift_bound: wild,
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

    /// This cluster with copies of the first workload's data.
    #[must_use]
    pub fn with_replicas(self, rng: &Rng) -> Self {
        let copies = rng.fork(76).pick(&[2, 2, 3, 4]).min(self.host_count);
        let mut rng = rng.fork(78);
        let max_loss = rng.pick(&[0, 0, 0, 1000, 5000, 20_000]);
        let copied_every = (max_loss > 0 && rng.chance(500)).then(|| rng.pick(&[200, 2000]));
        Self {
            replica_count: copies,
            max_loss_ms: max_loss,
            replication_interval_ms: copied_every,
            workload_count: self.workload_count.min(2),
            ..self
        }
    }

    /// Whether what can be cut is the only way of a workload to its shared state.
    #[must_use]
    pub fn is_isolatable(&self, workload: usize) -> bool {
        self.isolation.is_some() && workload.is_multiple_of(2)
    }

    /// The address of a workload, by its last number, if it has one.
    #[must_use]
    pub fn address_octet(&self, workload: usize) -> Option<usize> {
        let has_one = self.has_addresses && workload.is_multiple_of(3);
        has_one.then_some(if self.has_shared_address { 1 } else { workload + 1 })
    }

    /// Whether there is a shared storage that can be taken from a host.
    #[must_use]
    pub fn has_shared_disk(&self) -> bool {
        self.isolation.is_some() && self.isolated_from == IsolatedFrom::Storage
    }

    /// The configuration.
    ///
    /// # Panics
    /// If the configuration refuses it: then this module draws what it must not.
    #[must_use]
    pub fn to_config(&self) -> Arc<Cluster> {
        let text = self.text();
        Arc::new(Cluster::parse(&text, "drawn").unwrap_or_else(|error| panic!("{error}\n{text}")))
    }

    fn text(&self) -> String {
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
            ("cold_off_wait", self.cold_off_wait),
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
            let how = match isolation {
                Isolation::After => "level = 2",
                Isolation::Race => "level = 2\nrace = true",
                Isolation::Before => "level = 1",
            };
            if isolation == Isolation::Before {
                // The BMC's level, above.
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
                     addresses = [\"10.0.0.{}\"]\ndeadline = {}\nretries = 3\n{how}",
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
                 {proof}\ndeadline = {}\nretries = 3\n{how}",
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
            // Each prefers another host, so that load is spread and every host has something to lose.
            let copies_data = id == 0 && self.replica_count > 0;
            let hosts = if copies_data { self.replica_count } else { self.host_count };
            let constraints = self.constraints.get(id);
            let listed =
                constraints.filter(|_| !copies_data).map_or(hosts, |constraints| constraints.host_count);
            let order = (0..listed).map(|n| (id + n) % hosts);
            let order = order.filter(|host| !copies_data || self.removed_replica_host != Some(*host));
            let order: Vec<String> = order.map(|host| format!("\"{}\"", HOST_NAMES[host])).collect();
            let proofs = match (self.is_isolatable(id), self.has_shared_disk()) {
                (false, _) => "proofs = []",
                (true, false) => "proofs = [\"network_cut\"]",
                (true, true) if self.accepts_storage_proof => {
                    "storage = [\"disk\"]\nproofs = [\"storage_revoked\"]"
                }
                // What suffices then is the configuration's own to say.
                (true, true) => "storage = [\"disk\"]",
            };
            let program = match copies_data {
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
                Some(last) => format!("parts = [ {{ {program} }}, {{ address = \"10.0.3.{last}/24\" }} ]"),
            };
            let _ = writeln!(
                text,
                "[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [{}]\n{proofs}\n{parts}",
                order.join(", ")
            );
            if copies_data {
                let _ = writeln!(text, "max_loss = {}", ms(self.max_loss_ms));
            }
            text.extend(self.sites.map(|sites| sites.workload_config(id, copies_data)));
            text.extend(constraints.map(|constraints| constraints.settings.as_str()));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_drawn_cluster_is_one_that_the_configuration_accepts() {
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
