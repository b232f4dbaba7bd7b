//! A test cluster of three guests. Each guest runs an agent and has a BMC, and all share one disk of a
//! storage array.
//!
//! A [`Rack`] is the isolated environment of one test's virtual machines (*guests*), with its own network
//! namespace.

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use super::{GuestBmc, GuestHardware, LioArray, Lun, QemuGuest, Rack, bmc};
use crate::lab::Binaries;
use crate::lab::cluster::{LabKeys, NAME};
use crate::lab::error::{Context, LabError, Result};

/// The disk that the hosts share.
const LUN: Lun = Lun { serial: "f0000000000000000000000000000006" };
/// The hosts, in the order of their ids.
const HOSTS: [&str; 3] = ["a", "b", "c"];
/// The UDP port for heartbeats between the hosts.
const PEER_PORT: u16 = 7703;
/// The address at which a guest reaches the rack's loopback interface.
const RACK_ADDRESS: &str = "10.0.2.2";
/// Long enough for three emulated machines to start their agents on two cores.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// Succeeds on a host that is ready. See [`GuestCluster::await_ready`].
const IS_READY_COMMAND: &str = "palisade status >/tmp/status && grep -q 'connected hosts: a, b, c ' /tmp/status && ! grep -v 'have never run\\|has never run' /tmp/status | grep -q 'NOT \\| never'";

/// The optional features of a [`GuestCluster`].
#[derive(Clone, Copy, Debug, Default)]
pub struct GuestClusterOptions {
    /// Storage fencing starts at once, without waiting for power fencing to fail.
    pub races_storage_and_power: bool,
    /// Each host reboots itself once it has a file `/run/bad`.
    pub has_self_fencing: bool,
    /// Each host has a watchdog for self-fencing. QEMU exits when the watchdog expires.
    pub has_watchdog: bool,
}

/// A running cluster with three hosts, no witness and two workloads. `db` repeatedly writes its host's name
/// to the shared disk. `log` does not use the disk.
#[derive(Debug)]
pub struct GuestCluster<'a> {
    rack: &'a Rack,
    array: LioArray,
    options: GuestClusterOptions,
    keys: LabKeys,
    bmcs: Vec<GuestBmc>,
    guests: Vec<Option<QemuGuest>>,
    /// The number of boots so far, which gives each guest a unique name in the rack.
    boot_count: usize,
}

impl<'a> GuestCluster<'a> {
    /// Starts the array, the BMCs and the hosts, and waits until the cluster is ready.
    ///
    /// # Errors The array, a BMC or a host fails to start.
    pub fn start(rack: &'a Rack, options: GuestClusterOptions) -> Result<Self> {
        let array = LioArray::start(rack, "array", &[LUN])?;
        let bmcs = HOSTS.iter().enumerate();
        let bmcs = bmcs.map(|(id, name)| GuestBmc::start_unwired(rack, &format!("bmc-{name}"), &guid(id)));
        let bmcs = bmcs.collect::<Result<Vec<_>>>()?;
        let guests = HOSTS.iter().map(|_| None).collect();
        let mut cluster =
            Self { rack, array, options, keys: LabKeys::generate()?, bmcs, guests, boot_count: 0 };
        for name in HOSTS {
            cluster.switch_on(name)?;
            // The first host forms the cluster alone, so the workloads start there.
            cluster.wait_for("a", READY_TIMEOUT, "workload db status && workload log status")?;
        }
        cluster.await_ready()?;
        Ok(cluster)
    }

    /// Waits until all three hosts are connected and have verified their fence devices.
    ///
    /// # Errors
    /// A host does not join, or a device does not answer.
    pub fn await_ready(&mut self) -> Result<()> {
        HOSTS.iter().try_for_each(|name| self.wait_for(name, READY_TIMEOUT, IS_READY_COMMAND))
    }

    /// Cuts the power of a host without warning.
    ///
    /// # Errors
    /// No host has this name.
    pub fn switch_off(&mut self, name: &str) -> Result<()> {
        let id = host_index(name)?;
        self.guests.get_mut(id).map(Option::take).map(drop).context(format!("the machine of {name}"))?;
        self.bmc(name)?.set_powered(false)
    }

    /// Boots a host. No state remains from its previous boot.
    ///
    /// # Errors
    /// The host does not boot.
    pub fn switch_on(&mut self, name: &str) -> Result<()> {
        let id = host_index(name)?;
        let mut hardware = GuestHardware::default();
        hardware.add_device(["-uuid", &machine_uuid(id)]).add_lan(id).add_rack_network();
        if self.options.has_watchdog {
            hardware.add_device(["-device", "i6300esb", "-action", "watchdog=poweroff"]);
        }
        // The first host has two paths, to check that fencing cuts both.
        let paths = if id == 0 { 2 } else { 1 };
        for _ in 0..paths {
            hardware.add_scsi_path(&self.array, 0, &format!("iqn.2026-11.lab:{name}"));
        }
        let programs = Binaries::find()?;
        hardware
            .files
            .add_program(&programs.palisade, "/opt/palisade")?
            .add_program(&programs.agent(), "/opt/palisade-agent")?
            .add_program(Path::new("/bin/dd"), "/opt/dd")?;
        for (file_name, text) in [
            ("cluster.toml", self.cluster_config()?),
            ("cluster.key", format!("{}\n", self.keys.cluster_key)),
            ("bmc.pass", format!("{}\n", bmc::PASSWORD)),
        ] {
            hardware.files.add_content(&format!("/etc/palisade/{file_name}"), text.as_bytes(), 0o600)?;
        }
        hardware.files.add_file(&super::scripts_dir().join("workload"), "/opt/workload")?;
        self.boot_count += 1;
        self.bmc(name)?.set_powered(true)?;
        let mut guest = QemuGuest::start(self.rack, &format!("{name}-{}", self.boot_count), hardware)?;
        guest.load_disks(paths)?;
        guest.configure_network(name, &address(id))?;
        guest.run(
            "mkdir -p /var/lib/palisade /srv && mount -t cgroup2 cgroup /sys/fs/cgroup && \
             ip addr add 10.0.2.15/24 dev eth1 && ip link set eth1 up",
        )?;
        if self.options.has_watchdog {
            guest.run("modprobe i6300esb && test -c /dev/watchdog0")?;
        }
        guest.run("setsid palisade agent >/tmp/agent.log 2>&1 &")?;
        self.guests.insert(id, Some(guest));
        self.guests.remove(id + 1);
        Ok(())
    }

    /// Returns the virtual machine of a host.
    ///
    /// # Errors
    /// The host is off, or no host has this name.
    pub fn guest(&mut self, name: &str) -> Result<&mut QemuGuest> {
        let id = host_index(name)?;
        self.guests.get_mut(id).and_then(Option::as_mut).context(format!("the machine of {name}"))
    }

    /// Returns the BMC of a host.
    ///
    /// # Errors
    /// No host has this name.
    pub fn bmc(&self, name: &str) -> Result<&GuestBmc> {
        let id = host_index(name)?;
        self.bmcs.get(id).context(format!("the BMC of {name}"))
    }

    /// Returns the storage array.
    pub fn array(&mut self) -> &mut LioArray {
        &mut self.array
    }

    /// Waits until a shell condition holds on a host.
    ///
    /// # Errors
    /// The condition does not hold within `limit`. The error includes the agent's status and recent log.
    pub fn wait_for(&mut self, name: &str, limit: Duration, condition: &str) -> Result<()> {
        let guest = self.guest(name)?;
        guest.wait_for(limit, condition).map_err(|error| {
            let diagnostics = guest.try_run(
                "palisade status; tail -n 5 /tmp/agent.log; tail -n 12 /var/lib/palisade/journal/*.jsonl",
            );
            LabError::new(format!(
                "{error}\n{}",
                diagnostics.map(|diagnostics| diagnostics.text).unwrap_or_default()
            ))
        })
    }

    fn cluster_config(&self) -> Result<String> {
        let mut file = format!(
            "[cluster]\nname = \"{NAME}\"\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n\n\
             [[storage]]\nname = \"images\"\npath = \"/srv\"\nluns = [\"{}\"]\n\n",
            LUN.wwid()
        );
        for (id, name) in HOSTS.iter().enumerate() {
            let port = self.bmc(name)?.port();
            let _ = write!(
                file,
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"{}\"\nlinks = [\"{}:{PEER_PORT}\"]\n\n\
                 [[device]]\nname = \"bmc-{name}\"\nkind = \"ipmi\"\nfences = \"{name}\"\naddress = \"{RACK_ADDRESS}:{port}\"\n\
                 user = \"{}\"\npassword = {{ file = \"/etc/palisade/bmc.pass\" }}\ncipher_suite = 3\nguid = \"{}\"\n\n\
                 [[device]]\nname = \"keys-{name}\"\nkind = \"scsi\"\nfences = \"{name}\"\nlevel = 2\nstorage = [\"images\"]\n\
                 race = {}\n\n",
                machine_uuid(id),
                address(id),
                bmc::USER,
                guid(id),
                self.options.races_storage_and_power
            );
        }
        if self.options.has_watchdog {
            file.push_str(
                "[watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\nnever_paused = true\n\n",
            );
        }
        if self.options.has_self_fencing {
            file.push_str(
                "[[probe]]\nname = \"memory\"\nkind = \"command\"\ncommand = [\"/bin/sh\", \"-c\", \"test ! -e /run/bad || exit 2\"]\n\
                 every = \"1s\"\non_failure = \"fence\"\n\n",
            );
        }
        for (id, name, settings) in [(1, "db", "storage = [\"images\"]\n"), (2, "log", "")] {
            let _ = write!(
                file,
                "[[workload]]\nid = {id}\nname = \"{name}\"\nhosts = [\"a\", \"b\", \"c\"]\n{settings}[workload.command]\n"
            );
            for action in ["start", "stop", "status"] {
                let _ = writeln!(file, "{action} = [\"/opt/workload\", \"{name}\", \"{action}\"]");
            }
            file.push('\n');
        }
        Ok(file)
    }
}

fn host_index(name: &str) -> Result<usize> {
    HOSTS.iter().position(|known| *known == name).context(format!("a host {name}"))
}

/// Returns the address of a host on the cluster's LAN.
pub(crate) fn address(id: usize) -> String {
    format!("10.77.1.{}", id + 1)
}

fn machine_uuid(id: usize) -> String {
    format!("a1b2c3d4-0000-4000-8000-00000000000{}", id + 1)
}

fn guid(id: usize) -> String {
    format!("b123456789abcdefa123456789abcde{}", id + 1)
}
