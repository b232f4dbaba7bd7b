//! Builds a lab from its hardware description: the directory, network, hosts, BMCs and auxiliary services.

use std::collections::BTreeMap;
use std::path::Path;

use super::addresses::AddressWatcher;
use super::bmc::LabBmc;
use super::cluster::{self, LabKeys};
use super::error::{LabError, Result};
use super::hardware::{self, LabHardware};
use super::network::LabNetwork;
use super::power::LabMachine;
use super::services::{LabService, WitnessCluster};
use super::{
    Binaries, Lab, cleanup, disk, earlier_release_binary, install, shell, snmp, switch_ports, third_site,
};
use crate::machines;

impl Lab {
    /// Builds the lab and powers on every host, except those that start off or are added later.
    ///
    /// # Errors
    /// The caller is not root, a required program is missing, or something failed to start. The partly built
    /// lab is removed.
    pub fn build(hardware: &LabHardware) -> Result<Self> {
        if !nix::unistd::geteuid().is_root() {
            return Err(LabError::new("the lab makes namespaces and cgroups: it has to run as root"));
        }
        let lab = Self::create_powered_off(hardware)?;
        for host in &hardware.hosts {
            if !hardware.initially_off.contains(host) && !hardware.added_later.contains(host) {
                lab.machine(host)?.switch_on()?;
            }
        }
        if let Some(systemd) = &hardware.systemd {
            machines::install_packages(&lab, systemd)?;
        }
        Ok(lab)
    }

    fn create_powered_off(hardware: &LabHardware) -> Result<Self> {
        let binaries = Binaries::find()?;
        let id = cleanup::allocate_id()?;
        let dir = cleanup::directory(&id);
        let cgroup = cleanup::cgroup(&id)?;
        for path in [dir.join("hosts"), dir.join("shared"), cgroup.join("infra")] {
            shell::make_dir(&path)?;
        }
        if hardware.backup_share {
            disk::mount_backup_share(&dir)?;
        }
        let network = LabNetwork::build(&id, hardware)?;
        let machine_swaps = vec![0; hardware.hosts.len()];
        let mut keys = LabKeys::generate()?.with_operators(&hardware.operators, &dir)?;
        if hardware.sites.is_some() {
            keys.third_site_files = third_site::create_secrets(&dir.join("broker"))?;
        }
        let mut lab = Self {
            id,
            dir,
            hardware: hardware.clone(),
            network,
            machines: BTreeMap::new(),
            bmcs: BTreeMap::new(),
            broker: None,
            witness: None,
            monitoring: None,
            dns: None,
            snmpd: None,
            secret_scanner: None,
            address_watcher: None,
            captured_packets: Vec::new(),
            workload_logs: Default::default(),
            keys,
            binaries,
            machine_swaps,
        };
        if hardware.has_addresses() {
            lab.address_watcher = Some(AddressWatcher::start(&lab.network, hardware)?);
        }
        let configured_hosts = lab.initial_hosts();
        for host in &hardware.hosts {
            lab.install_host(host, &configured_hosts, &cgroup)?;
        }
        if hardware.witness || hardware.telemetry {
            lab.install_broker(&cgroup)?;
        }
        if hardware.witness {
            lab.install_witness(&cgroup)?;
        }
        if hardware.sites.is_some() {
            let mut dns =
                LabService::dns(lab.network.netns("broker"), &cgroup.join("infra"), &lab.dir.join("dns"))?;
            dns.start()?;
            dns.await_listening()?;
            lab.dns = Some(dns);
        }
        if hardware.snmp.is_some() {
            lab.install_snmpd(&cgroup)?;
        }
        Ok(lab)
    }

    /// Lists the hosts in the initial cluster configuration.
    pub(super) fn initial_hosts(&self) -> Vec<String> {
        self.hardware.hosts.iter().filter(|host| !self.hardware.added_later.contains(host)).cloned().collect()
    }

    /// Creates the files of `host` and starts its BMC. `configured_hosts` are the hosts in its cluster
    /// configuration.
    fn install_host(&mut self, host: &str, configured_hosts: &[String], cgroup: &Path) -> Result<()> {
        let host_id = self.hardware.host_id(host)?;
        let dir = self.dir.join("hosts").join(host);
        let image = self.hardware.systemd.as_ref().map(|systemd| {
            machines::lay_out_host_disk(&dir, host, &self.hardware, systemd)?;
            machines::ensure_image(systemd, host)
        });
        for path in [dir.join("etc"), dir.join("var"), cgroup.join(host)] {
            shell::make_dir(&path)?;
        }
        if let Some(kind) = self.hardware.disk.get(host) {
            disk::mount(&dir, *kind)?;
        }
        shell::make_dir(&dir.join("var/journal"))?;
        shell::write(&dir.join("want"), "run", 0o644)?;
        shell::write(&dir.join("sysrq"), "", 0o644)?;
        shell::write(&dir.join("kmsg"), "", 0o644)?;
        shell::write(&dir.join("product_uuid"), &format!("{}\n", hardware::machine_uuid(host_id, 0)), 0o400)?;
        let agent = match self.hardware.agent_release_by_host.get(host) {
            Some(release) => earlier_release_binary(release)?,
            None => self.binaries.palisade.clone(),
        };
        install(&agent, &dir)?;
        let config = cluster::render(&self.hardware, configured_hosts, &self.machine_swaps, &self.keys)?;
        cluster::install(&dir.join("etc"), &config, &self.hardware, &self.keys)?;
        if self.hardware.switch.is_some() {
            let script = switch_ports::fence_agent_script(self.hardware.links)?;
            shell::write(&dir.join("etc/fence_port"), &script, 0o700)?;
        }
        let machine = LabMachine {
            name: host.into(),
            dir,
            cgroup: cgroup.join(host),
            netns: self.network.netns(host),
            switch_netns: self.network.netns("switch"),
            links: self.hardware.links,
            ipv6: self.hardware.has_ipv6().then(|| hardware::host_ipv6(host_id)),
            shared_dir: self.dir.join("shared"),
            clock_offset: self.hardware.clock_offsets.get(host).cloned(),
            folders: self.hardware.folders.clone(),
            jobs: self.hardware.jobs,
            boot_scripts: self.hardware.boot_scripts.clone(),
            watchdog: self.hardware.watchdog.is_some(),
            image: image.transpose()?,
        };
        machine.save()?;
        let settings = self.hardware.bmc.get(host).cloned().unwrap_or_default();
        let guid_host_id = self.hardware.host_id(settings.guid_of.as_deref().unwrap_or(host))?;
        let mut bmc = LabBmc::install(
            &machine,
            host_id,
            guid_host_id,
            settings.sensors,
            &self.network.netns("bmc"),
            &cgroup.join("infra"),
        )?;
        if settings.delay_s > 0 {
            bmc.set_knob("delay", Some(&settings.delay_s.to_string()))?;
        }
        if settings.lies {
            bmc.set_knob("lie", Some(""))?;
        }
        bmc.start()?;
        self.machines.insert(host.into(), machine);
        self.bmcs.insert(host.into(), bmc);
        Ok(())
    }

    fn install_broker(&mut self, cgroup: &Path) -> Result<()> {
        let infra = cgroup.join("infra");
        let (dir, mut extra_config) = (self.dir.join("broker"), String::new());
        if self.hardware.telemetry {
            // Persistence lets the broker keep subscriptions when it is killed. Limit saving to once a
            // second, because the broker serves no clients while it writes to disk.
            extra_config +=
                &format!("persistence true\npersistence_location {}/\nautosave_interval 1\n", dir.display());
        }
        if self.hardware.sites.is_some() {
            extra_config += third_site::LISTENER_CONFIG;
        }
        let mut broker = LabService::broker(self.network.netns("broker"), &infra, &dir, &extra_config)?;
        broker.start()?;
        broker.await_listening()?;
        self.broker = Some(broker);
        if self.hardware.telemetry {
            let netns = self.network.netns("witness");
            let mut monitoring = LabService::monitoring(netns, &infra, &self.dir.join("central"))?;
            monitoring.start()?;
            monitoring.await_subscribed()?;
            self.monitoring = Some(monitoring);
        }
        Ok(())
    }

    fn install_witness(&mut self, cgroup: &Path) -> Result<()> {
        let infra = cgroup.join("infra");
        let timing = |key: &str, default: &str| {
            let configured = self.hardware.timing.get(key).and_then(|value| value.as_str());
            configured.unwrap_or(default).to_owned()
        };
        let lease = match self.hardware.profile.as_str() {
            "fast" => timing("lease", "250ms"),
            "wan" => timing("lease", "2s"),
            _ => timing("lease", "1s"),
        };
        let drift = timing("drift", "1%");
        let witness_cluster =
            WitnessCluster { name: cluster::NAME, key: &self.keys.witness_key, lease: &lease, drift: &drift };
        let netns = self.network.netns("witness");
        if let Some(systemd) = &self.hardware.systemd {
            let machine = LabMachine {
                name: machines::WITNESS_MACHINE.into(),
                dir: self.dir.join("hosts").join(machines::WITNESS_MACHINE),
                cgroup: cgroup.join(machines::WITNESS_MACHINE),
                netns,
                switch_netns: self.network.netns("switch"),
                links: 1,
                ipv6: None,
                shared_dir: self.dir.join("shared"),
                clock_offset: None,
                folders: Vec::new(),
                jobs: false,
                boot_scripts: Vec::new(),
                watchdog: false,
                image: Some(machines::ensure_image(systemd, machines::WITNESS_MACHINE)?),
            };
            machines::lay_out_witness_disk(&machine.dir, &witness_cluster)?;
            shell::make_dir(&machine.cgroup)?;
            machine.switch_on()?;
            self.machines.insert(machines::WITNESS_MACHINE.into(), machine);
            return Ok(());
        }
        let mut witness = LabService::witness(
            netns,
            &infra,
            &self.dir.join("witness"),
            &self.binaries.witness,
            &witness_cluster,
        )?;
        witness.start()?;
        self.witness = Some(witness);
        Ok(())
    }

    fn install_snmpd(&mut self, cgroup: &Path) -> Result<()> {
        let netns = self.network.netns("switch");
        // `snmp::name_ports` runs in this namespace, and needs the loopback interface to reach the switch's
        // own address.
        let batch = format!("link set lo up\naddress add {}/24 dev br1\n", snmp::SWITCH_ADDRESS);
        shell::run_with_input("ip", &["-n", &netns, "-batch", "-"], &batch)?;
        let mut snmpd = LabService::snmpd(netns, &cgroup.join("infra"), &self.dir.join("snmpd"))?;
        snmpd.start()?;
        snmpd.await_listening()?;
        self.snmpd = Some(snmpd);
        snmp::name_ports(&self.network, &self.hardware)
    }
}
