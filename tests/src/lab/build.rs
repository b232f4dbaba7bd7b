//! Builds a lab: its directory, wires, hosts, BMCs, broker and witness.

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
    /// Builds everything and gives power to every host that is not to stay dark.
    ///
    /// # Errors
    /// Not root, a part is not installed, or something did not come up; what was built is removed.
    pub fn build(hardware: &LabHardware) -> Result<Self> {
        if !nix::unistd::geteuid().is_root() {
            return Err(LabError::new("the lab makes namespaces and cgroups: it has to run as root"));
        }
        let lab = Self::lay_out(hardware)?;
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

    fn lay_out(hardware: &LabHardware) -> Result<Self> {
        let binaries = Binaries::find()?;
        let id = cleanup::allocate_id()?;
        let dir = cleanup::directory(&id);
        let cgroup = cleanup::cgroup(&id)?;
        for part in [dir.join("hosts"), dir.join("shared"), cgroup.join("infra")] {
            shell::make_dir(&part)?;
        }
        if hardware.backup_share {
            disk::mount_backup_share(&dir)?;
        }
        let network = LabNetwork::build(&id, hardware)?;
        let generations = vec![0; hardware.hosts.len()];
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
            machine_swaps: generations,
        };
        if hardware.has_addresses() {
            lab.address_watcher = Some(AddressWatcher::start(&lab.network, hardware)?);
        }
        let known = lab.initial_hosts();
        for host in &hardware.hosts {
            lab.install(host, &known, &cgroup)?;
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

    /// The hosts that the first cluster file names.
    pub(super) fn initial_hosts(&self) -> Vec<String> {
        self.hardware.hosts.iter().filter(|host| !self.hardware.added_later.contains(host)).cloned().collect()
    }

    fn install(&mut self, host: &str, known: &[String], cgroup: &Path) -> Result<()> {
        let host_id = self.hardware.host_id(host)?;
        let dir = self.dir.join("hosts").join(host);
        let image = self.hardware.systemd.as_ref().map(|systemd| {
            machines::lay_out_host_disk(&dir, host, &self.hardware, systemd)?;
            machines::ensure_image(systemd, host)
        });
        for part in [dir.join("etc"), dir.join("var"), cgroup.join(host)] {
            shell::make_dir(&part)?;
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
        let file = cluster::render(&self.hardware, known, &self.machine_swaps, &self.keys)?;
        cluster::install(&dir.join("etc"), &file, &self.hardware, &self.keys)?;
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
        let guid_of = self.hardware.host_id(settings.guid_of.as_deref().unwrap_or(host))?;
        let mut bmc = LabBmc::install(
            &machine,
            host_id,
            guid_of,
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
        let (dir, mut more) = (self.dir.join("broker"), String::new());
        if self.hardware.telemetry {
            // Killed, it knows afterwards who had subscribed a second before. It answers no client while it waits for the disk.
            more +=
                &format!("persistence true\npersistence_location {}/\nautosave_interval 1\n", dir.display());
        }
        if self.hardware.sites.is_some() {
            more += third_site::LISTENER_CONFIG;
        }
        let mut broker = LabService::broker(self.network.netns("broker"), &infra, &dir, &more)?;
        broker.start()?;
        broker.await_listening()?;
        self.broker = Some(broker);
        if self.hardware.telemetry {
            let netns = self.network.netns("witness");
            let mut central = LabService::monitoring(netns, &infra, &self.dir.join("central"))?;
            central.start()?;
            central.await_subscribed()?;
            self.monitoring = Some(central);
        }
        Ok(())
    }

    fn install_witness(&mut self, cgroup: &Path) -> Result<()> {
        let infra = cgroup.join("infra");
        let timing = |key: &str, otherwise: &str| {
            let set = self.hardware.timing.get(key).and_then(|value| value.as_str());
            set.unwrap_or(otherwise).to_owned()
        };
        let lease = match self.hardware.profile.as_str() {
            "fast" => timing("lease", "250ms"),
            "wan" => timing("lease", "2s"),
            _ => timing("lease", "1s"),
        };
        let drift = timing("drift", "1%");
        let served =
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
            machines::lay_out_witness_disk(&machine.dir, &served)?;
            shell::make_dir(&machine.cgroup)?;
            machine.switch_on()?;
            self.machines.insert(machines::WITNESS_MACHINE.into(), machine);
            return Ok(());
        }
        let mut witness =
            LabService::witness(netns, &infra, &self.dir.join("witness"), &self.binaries.witness, &served)?;
        witness.start()?;
        self.witness = Some(witness);
        Ok(())
    }

    fn install_snmpd(&mut self, cgroup: &Path) -> Result<()> {
        let netns = self.network.netns("switch");
        // Who stands beside it, to name its ports, reaches its own address by the loopback.
        let batch = format!("link set lo up\naddress add {}/24 dev br1\n", snmp::SWITCH_ADDRESS);
        shell::run_with_input("ip", &["-n", &netns, "-batch", "-"], &batch)?;
        let mut snmpd = LabService::snmpd(netns, &cgroup.join("infra"), &self.dir.join("snmpd"))?;
        snmpd.start()?;
        snmpd.await_listening()?;
        self.snmpd = Some(snmpd);
        snmp::name_ports(&self.network, &self.hardware)
    }
}
