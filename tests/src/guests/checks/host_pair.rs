//! A test cluster of two virtual machines, each with a BMC, and a witness.
//!
//! The workload writes numbered records, and acknowledges each on its host's console. [`HostPair`] collects
//! these acknowledgements, so that a check can detect lost writes and split brain after a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use super::drbd::resource;
use super::{ensure, hypervisor};
use crate::guests::process::RackProcess;
use crate::guests::{GuestBmc, GuestHardware, GuestKernel, QemuGuest, Rack, bmc};
use crate::lab::Binaries;
use crate::lab::cluster::{LabKeys, NAME};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::network::BROKER_ADDRESS;
use crate::lab::services::WitnessCluster;
use crate::lab::{shell, wait};

pub(super) const HOSTS: [&str; 2] = ["a", "b"];
/// Long enough for two emulated machines to start their agents on two cores.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
/// The setting `storage_timeout`. The value is below the default, but longer than a switch between storage
/// paths takes.
pub(super) const STORAGE_TIMEOUT: Duration = Duration::from_secs(40);
/// The number of new writes that shows progress. One or two writes may already have been in flight at the
/// time of a fault.
const PROGRESS_WRITES: usize = 5;

/// The kind of workload that writes the records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PairWorkload {
    /// A script, on a DRBD resource that is set up by hand.
    RecordScript,
    /// A libvirt guest. The cluster starts without a DRBD resource or a workload.
    SingleGuest,
    /// Like `SingleGuest`, but tuned so that several guests fit on the emulated processor: they write slowly,
    /// and AppArmor is disabled.
    ManyGuests,
    /// A libvirt guest on shared storage. The value names the script in `tests/guests/shared` that attaches
    /// the storage. The cluster starts without a workload.
    SharedGuest(&'static str),
}

pub(super) struct HostPair<'a> {
    pub(super) rack: &'a Rack,
    pub(super) workload: PairWorkload,
    keys: LabKeys,
    bmcs: Vec<GuestBmc>,
    guests: [Option<QemuGuest>; 2],
    boot_count: usize,
    /// Whether hosts that are switched on now start without a configuration.
    boots_unconfigured: bool,
    /// How many resources there are with [`PairWorkload::RecordScript`].
    pub(super) resource_count: usize,
    /// Every record that was ever acknowledged, with the host that acknowledged it.
    acknowledged: BTreeMap<String, usize>,
    /// A record that both hosts have acknowledged. This happens if a guest continues on both hosts after a
    /// migration.
    acknowledged_twice: Option<String>,
    _services: [RackProcess; 2],
}

impl<'a> HostPair<'a> {
    pub(super) fn start(rack: &'a Rack, workload: PairWorkload) -> Result<Self> {
        let keys = LabKeys::generate()?;
        // Building the kernel image also provides the DRBD tools.
        Rack::ensure_image(GuestKernel::Stable)?;
        let bmcs = HOSTS.iter().enumerate();
        let bmcs = bmcs.map(|(id, name)| GuestBmc::start(rack, &format!("bmc-{name}"), &guid(id)));
        let bmcs = bmcs.collect::<Result<Vec<_>>>()?;
        let services = [start_broker(rack)?, start_witness(rack, &keys)?];
        let (guests, acknowledged, acknowledged_twice) = ([None, None], BTreeMap::new(), None);
        let mut pair = Self {
            rack,
            workload,
            keys,
            bmcs,
            guests,
            boot_count: 0,
            boots_unconfigured: false,
            resource_count: 1,
            acknowledged,
            acknowledged_twice,
            _services: services,
        };
        if workload == PairWorkload::RecordScript {
            return pair.create_resource().map(|()| pair);
        }
        hypervisor::prepare(rack, &HOSTS, workload)?;
        pair.boot_both().map(|()| pair)
    }

    pub(super) fn start_agent(&mut self, id: usize) -> Result<()> {
        if self.workload != PairWorkload::RecordScript {
            return hypervisor::await_boot(self.guest(id)?);
        }
        let start =
            "PATH=/opt:/sbin:/bin setsid palisade agent >>/tmp/agent.log 2>&1 & echo $! >/tmp/agent.pid";
        self.guest(id)?.run(start).map(drop)
    }

    pub(super) fn restart_agent(&mut self, id: usize) -> Result<()> {
        self.guest(id)?.run("kill -KILL $(cat /tmp/agent.pid)")?;
        self.start_agent(id)
    }

    pub(super) fn guest(&mut self, id: usize) -> Result<&mut QemuGuest> {
        self.guests.get_mut(id).and_then(Option::as_mut).context(format!("host {id}"))
    }

    pub(super) fn wait_for(&mut self, id: usize, condition: &str) -> Result<()> {
        self.guest(id)?.wait_for(TIMEOUT, condition).map_err(|error| self.with_diagnostics(&error))
    }

    /// Appends the status and the logs of both hosts to an error.
    pub(super) fn with_diagnostics(&mut self, error: &LabError) -> LabError {
        let command = "palisade status; cat /proc/drbd; cat /var/lib/palisade/copies/*/*; tail -n 30 /tmp/agent.log; \
            journalctl -q -n 60 -u 'palisade*'; \
            for file in /run/palisade/*; do test -f $file && tail -n 5 $file; done; dmesg | grep -i drbd | tail -n 30";
        let mut report = error.to_string();
        for (id, name) in HOSTS.iter().enumerate() {
            let output = self.guest(id).and_then(|guest| guest.try_run(command));
            let _ = write!(
                report,
                "\n--- {name}\n{}",
                output.map_or_else(|error| error.to_string(), |output| output.text)
            );
        }
        LabError::new(report)
    }

    /// Cuts the power of a host without letting it finish its writes.
    pub(super) fn switch_off(&mut self, id: usize) -> Result<()> {
        let frozen = self.guest(id)?.freeze();
        self.read_consoles();
        let mut guest = self.guests.get_mut(id).and_then(Option::take).context(format!("host {id}"))?;
        // Freezing fails if the host has already been fenced, which is not an error.
        if guest.await_exit(Duration::ZERO) { Ok(()) } else { frozen }
    }

    /// Boots hosts that are off with fresh disks, as if Debian and the package had just been installed.
    pub(super) fn reinstall(&mut self, hosts: &[usize]) -> Result<()> {
        self.boots_unconfigured = true;
        for id in hosts {
            hypervisor::make_disks(self.rack, HOSTS.get(*id).context("a name")?, self.workload)?;
            self.switch_on(*id)?;
        }
        self.boots_unconfigured = false;
        hosts.iter().try_for_each(|id| hypervisor::await_systemd(self.guest(*id)?))
    }

    /// Reconnects a host to the network, or boots it and starts its agent if it is off.
    pub(super) fn bring_online(&mut self, id: usize) -> Result<()> {
        if let Ok(guest) = self.guest(id) {
            if !guest.await_exit(Duration::ZERO) {
                return guest.run("ip link set eth0 up").map(drop);
            }
            self.switch_off(id)?;
        }
        self.switch_on(id)?;
        self.start_agent(id)
    }

    /// Boots both hosts in parallel. Both must be off.
    pub(super) fn boot_both(&mut self) -> Result<()> {
        (0..HOSTS.len()).try_for_each(|id| self.switch_on(id))?;
        if self.workload != PairWorkload::RecordScript {
            (0..HOSTS.len()).try_for_each(|id| hypervisor::await_systemd(self.guest(id)?))?;
        }
        (0..HOSTS.len()).try_for_each(|id| self.start_agent(id))
    }

    /// Waits until new writes are acknowledged, on whichever host.
    pub(super) fn await_new_writes(&mut self) -> Result<()> {
        self.await_writes(PROGRESS_WRITES, |_| true)
    }

    /// Waits until host `id` has acknowledged `count` more writes.
    pub(super) fn await_writes_on(&mut self, id: usize, count: usize) -> Result<()> {
        self.await_writes(count, |host| host == id)
    }

    fn await_writes(&mut self, count: usize, is_counted: impl Fn(usize) -> bool) -> Result<()> {
        let mut count_acknowledged = || {
            self.read_consoles();
            self.acknowledged.values().filter(|host| is_counted(**host)).count()
        };
        let target_count = count_acknowledged() + count;
        match wait::poll_slowly(wait::deadline(TIMEOUT), || count_acknowledged() >= target_count) {
            true => Ok(()),
            false => Err(self.with_diagnostics(&LabError::new("no write is acknowledged"))),
        }
    }

    fn read_consoles(&mut self) {
        for id in 0..HOSTS.len() {
            let console = self.guest(id).map(|guest| guest.console_output()).unwrap_or_default();
            let records = console.lines().filter_map(|line| line.trim_end().strip_prefix("acknowledged "));
            // A complete record has 15 characters. The last line may be cut off.
            for record in records.filter(|record| record.len() == 15) {
                if self.acknowledged.insert(record.to_owned(), id).is_some_and(|before| before != id) {
                    self.acknowledged_twice = Some(record.to_owned());
                }
            }
        }
    }

    pub(super) fn acknowledged_writes(&self) -> Vec<String> {
        self.acknowledged.keys().cloned().collect()
    }

    /// Fails if a guest has run on both hosts at once, as shown by a record that both have acknowledged.
    pub(super) fn check_no_split_brain(&mut self) -> Result<()> {
        match self.acknowledged_twice.take() {
            Some(record) => {
                Err(self.with_diagnostics(&LabError::new(format!("both hosts have acknowledged {record}"))))
            }
            None => Ok(()),
        }
    }

    pub(super) fn switch_on(&mut self, id: usize) -> Result<()> {
        let name = HOSTS.get(id).context("a name")?;
        let bmc = self.bmcs.get(id).context("a BMC")?;
        let mut hardware = GuestHardware::default();
        hardware.add_device(["-uuid", &machine_uuid(id)]).add_lan(id).add_rack_network().attach_bmc(bmc)?;
        add_disks(self.rack, &mut hardware, name);
        match self.workload {
            PairWorkload::RecordScript => resource::add_to_hardware(&mut hardware)?,
            PairWorkload::SingleGuest | PairWorkload::ManyGuests | PairWorkload::SharedGuest(_) => {
                hypervisor::add_to_hardware(self.rack, &mut hardware, id, self.workload)?
            }
        }
        for (file_name, text) in [
            ("cluster.toml", self.cluster_config()?),
            ("cluster.key", format!("{}\n", self.keys.cluster_key)),
            ("witness.key", format!("{}\n", self.keys.witness_key)),
            ("bmc.pass", format!("{}\n", bmc::PASSWORD)),
        ] {
            hardware.files.add_content(&format!("/etc/palisade/{file_name}"), text.as_bytes(), 0o600)?;
        }
        if self.boots_unconfigured {
            hardware.files.add_content("/opt/bare", b"", 0o644)?;
        }
        self.boot_count += 1;
        let mut guest = QemuGuest::start(self.rack, &format!("{name}-{}", self.boot_count), hardware)?;
        guest.configure_network(name, &address(id))?;
        guest.run(
            "for driver in virtio_blk crc32c_generic ext4; do modprobe $driver || exit 1; done; \
             ip addr add 10.0.2.15/24 dev eth1 && ip link set eth1 up",
        )?;
        match self.workload {
            PairWorkload::RecordScript => drop(guest.run(
                "modprobe drbd && mkdir -p /var/lib/palisade /var/lib/drbd /var/run/drbd /var/lock && mount /dev/vdb /var/lib/palisade && \
                 mount -t cgroup2 cgroup /sys/fs/cgroup",
            )?),
            PairWorkload::SingleGuest | PairWorkload::ManyGuests | PairWorkload::SharedGuest(_) => hypervisor::boot(&mut guest)?,
        }
        if let Some(slot) = self.guests.get_mut(id) {
            *slot = Some(guest);
        }
        if self.resource_count > 1 { self.configure(id) } else { Ok(()) }
    }

    fn cluster_config(&self) -> Result<String> {
        let storage_timeout = match self.workload {
            PairWorkload::SharedGuest(_) => format!("storage_timeout = \"{}s\"\n", STORAGE_TIMEOUT.as_secs()),
            PairWorkload::RecordScript | PairWorkload::SingleGuest | PairWorkload::ManyGuests => {
                String::new()
            }
        };
        let mut file = format!(
            "[cluster]\nname = \"{NAME}\"\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n\n\
             [fencing]\nbudget = 31\nquarantine_after = 0\n{storage_timeout}\n\
             [witness]\nbroker = \"mqtt://10.0.2.2:1883\"\nkeys = [ {{ id = 1, file = \"/etc/palisade/witness.key\" }} ]\n\n"
        );
        for (id, (name, bmc)) in HOSTS.iter().zip(&self.bmcs).enumerate() {
            let _ = write!(
                file,
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"{}\"\nlinks = [\"{}:7703\"]\n\n\
                 [[device]]\nname = \"bmc-{name}\"\nkind = \"ipmi\"\nfences = \"{name}\"\naddress = \"10.0.2.2:{}\"\n\
                 user = \"{}\"\npassword = {{ file = \"/etc/palisade/bmc.pass\" }}\ncipher_suite = 3\nguid = \"{}\"\n\n",
                machine_uuid(id),
                address(id),
                bmc.port(),
                bmc::USER,
                guid(id),
            );
        }
        Ok(file
            + if self.workload == PairWorkload::RecordScript {
                resource::WORKLOAD_CONFIG
            } else {
                hypervisor::TIMING_CONFIG
            })
    }
}

/// Attaches the machine's data disk and system disk (`own`). Both persist across power cycles.
pub(super) fn add_disks(rack: &Rack, hardware: &mut GuestHardware, machine: &str) {
    for id in ["data", "own"] {
        let disk = rack.dir().join(format!("{id}-{machine}"));
        hardware.add_device(["-drive", &format!("id={id},file={},format=raw,if=virtio", disk.display())]);
    }
}

pub(super) fn check_all_present(acknowledged: &[String], records: &str) -> Result<()> {
    let records: BTreeSet<&str> = records.lines().collect();
    let lost: Vec<&String> =
        acknowledged.iter().filter(|record| !records.contains(record.as_str())).collect();
    ensure(lost.is_empty(), || format!("acknowledged, and lost: {lost:?}"))
}

fn start_broker(rack: &Rack) -> Result<RackProcess> {
    let dir = rack.dir().join("broker");
    shell::make_dir(&dir)?;
    shell::write(
        &dir.join("mosquitto.conf"),
        "listener 1883 127.0.0.1\nallow_anonymous true\nuser root\n",
        0o644,
    )?;
    RackProcess::start(rack, "broker", &dir, "mosquitto", &["-c", "mosquitto.conf"].map(str::to_owned))
}

fn start_witness(rack: &Rack, keys: &LabKeys) -> Result<RackProcess> {
    let dir = rack.dir().join("witness");
    shell::make_dir(&dir)?;
    let key = dir.join("witness.key");
    shell::write(&key, &format!("{}\n", keys.witness_key), 0o600)?;
    let cluster = WitnessCluster { name: NAME, key: &keys.witness_key, lease: "1s", drift: "1%" };
    let config = cluster.config(&key).replace(BROKER_ADDRESS, "127.0.0.1");
    shell::write(&dir.join("witness.toml"), &config, 0o644)?;
    let program = Binaries::find()?.witness.display().to_string();
    let arguments = [&program, "--config", "witness.toml"].map(str::to_owned);
    RackProcess::start(rack, "witness", &dir, "env", &arguments)
}

pub(super) fn address(id: usize) -> String {
    format!("10.77.1.{}", id + 1)
}

fn machine_uuid(id: usize) -> String {
    format!("a1b2c3d4-0000-4000-8000-00000000000{}", id + 1)
}

fn guid(id: usize) -> String {
    format!("b123456789abcdefa123456789abcde{}", id + 1)
}
