//! Two virtual machines with their BMCs and a witness, and the writes that were acknowledged on them.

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
/// Two emulated machines that start an agent each, on two processors.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
/// The setting `storage_timeout`. It is shorter than the default, and longer than a change of paths.
pub(super) const STORAGE_TIMEOUT: Duration = Duration::from_secs(40);
/// So many writes show that the workload goes on. One or two may have been under way at a fault.
const GOES_ON: usize = 5;

/// What writes the records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PairWorkload {
    /// A script, on a DRBD resource that is set up by hand.
    RecordScript,
    /// A guest of libvirt. The pair begins without a resource and without a workload.
    SingleGuest,
    /// As `QemuGuest`, with room for more on the emulated processor: guests write slowly, and no profile of AppArmor is compiled.
    ManyGuests,
    /// A guest of libvirt on shared storage, which this script of `tests/guests/shared` attaches. The pair begins without a workload.
    SharedGuest(&'static str),
}

pub(super) struct HostPair<'a> {
    pub(super) rack: &'a Rack,
    pub(super) workload: PairWorkload,
    keys: LabKeys,
    bmcs: Vec<GuestBmc>,
    guests: [Option<QemuGuest>; 2],
    started: usize,
    /// The next host that is switched on has no configuration.
    is_bare: bool,
    /// How many resources there are with [`PairWorkload::RecordScript`].
    pub(super) resource_count: usize,
    /// What the writers were told, on all hosts and in all of their lives, each with its host.
    acknowledged: BTreeMap<String, usize>,
    /// A guest that runs on both hosts after a migration writes the same records there.
    acknowledged_twice: Option<String>,
    _services: [RackProcess; 2],
}

impl<'a> HostPair<'a> {
    pub(super) fn start(rack: &'a Rack, load: PairWorkload) -> Result<Self> {
        let keys = LabKeys::generate()?;
        // The tools of DRBD come with the image.
        Rack::ensure_image(GuestKernel::Stable)?;
        let bmcs = HOSTS.iter().enumerate();
        let bmcs = bmcs.map(|(id, name)| GuestBmc::start(rack, &format!("bmc-{name}"), &guid(id)));
        let bmcs = bmcs.collect::<Result<Vec<_>>>()?;
        let services = [broker(rack)?, witness(rack, &keys)?];
        let (guests, acknowledged, acknowledged_twice) = ([None, None], BTreeMap::new(), None);
        let mut pair = Self {
            rack,
            workload: load,
            keys,
            bmcs,
            guests,
            started: 0,
            is_bare: false,
            resource_count: 1,
            acknowledged,
            acknowledged_twice,
            _services: services,
        };
        if load == PairWorkload::RecordScript {
            return pair.create_resource().map(|()| pair);
        }
        hypervisor::prepare(rack, &HOSTS, load)?;
        pair.bring_both_back().map(|()| pair)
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
        self.guest(id)?.wait_for(TIMEOUT, condition).map_err(|trouble| self.with_diagnostics(&trouble))
    }

    /// Adds what the hosts say, for the person who reads about a failure.
    pub(super) fn with_diagnostics(&mut self, trouble: &LabError) -> LabError {
        let ask = "palisade status; cat /proc/drbd; cat /var/lib/palisade/copies/*/*; tail -n 30 /tmp/agent.log; \
            journalctl -q -n 60 -u 'palisade*'; \
            for file in /run/palisade/*; do test -f $file && tail -n 5 $file; done; dmesg | grep -i drbd | tail -n 30";
        let mut story = trouble.to_string();
        for (id, name) in HOSTS.iter().enumerate() {
            let told = self.guest(id).and_then(|guest| guest.try_run(ask));
            let _ =
                write!(story, "\n--- {name}\n{}", told.map_or_else(|why| why.to_string(), |told| told.text));
        }
        LabError::new(story)
    }

    /// Ends a host in the midst of its writes.
    pub(super) fn switch_off(&mut self, id: usize) -> Result<()> {
        let frozen = self.guest(id)?.freeze();
        self.read_consoles();
        let mut guest = self.guests.get_mut(id).and_then(Option::take).context(format!("host {id}"))?;
        // A host that was fenced does not freeze.
        if guest.await_exit(Duration::ZERO) { Ok(()) } else { frozen }
    }

    /// Hosts that are off come back with empty disks, as Debian and the package have just been installed.
    pub(super) fn reinstall(&mut self, hosts: &[usize]) -> Result<()> {
        self.is_bare = true;
        for id in hosts {
            hypervisor::make_disks(self.rack, HOSTS.get(*id).context("a name")?, self.workload)?;
            self.switch_on(*id)?;
        }
        self.is_bare = false;
        hosts.iter().try_for_each(|id| hypervisor::await_systemd(self.guest(*id)?))
    }

    /// Connects a host again, or switches it on with its agent if it has no power.
    pub(super) fn bring_back(&mut self, id: usize) -> Result<()> {
        if let Ok(guest) = self.guest(id) {
            if !guest.await_exit(Duration::ZERO) {
                return guest.run("ip link set eth0 up").map(drop);
            }
            self.switch_off(id)?;
        }
        self.switch_on(id)?;
        self.start_agent(id)
    }

    /// Both are off, and boot side by side.
    pub(super) fn bring_both_back(&mut self) -> Result<()> {
        (0..HOSTS.len()).try_for_each(|id| self.switch_on(id))?;
        if self.workload != PairWorkload::RecordScript {
            (0..HOSTS.len()).try_for_each(|id| hypervisor::await_systemd(self.guest(id)?))?;
        }
        (0..HOSTS.len()).try_for_each(|id| self.start_agent(id))
    }

    /// Waits until new writes are acknowledged, on whichever host.
    pub(super) fn await_new_writes(&mut self) -> Result<()> {
        self.await_writes(GOES_ON, |_| true)
    }

    /// Waits until so many more writes are acknowledged on this host.
    pub(super) fn await_writes_on(&mut self, id: usize, count: usize) -> Result<()> {
        self.await_writes(count, |host| host == id)
    }

    fn await_writes(&mut self, count: usize, is_counted: impl Fn(usize) -> bool) -> Result<()> {
        let mut so_far = || {
            self.read_consoles();
            self.acknowledged.values().filter(|host| is_counted(**host)).count()
        };
        let enough = so_far() + count;
        match wait::poll_slowly(wait::deadline(TIMEOUT), || so_far() >= enough) {
            true => Ok(()),
            false => Err(self.with_diagnostics(&LabError::new("no write is acknowledged"))),
        }
    }

    fn read_consoles(&mut self) {
        for id in 0..HOSTS.len() {
            let console = self.guest(id).map(|guest| guest.console_output()).unwrap_or_default();
            let records = console.lines().filter_map(|line| line.trim_end().strip_prefix("acknowledged "));
            // The last line may be cut off.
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

    /// Fails if a guest has run on both hosts with the same memory.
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
        hardware.add_device(["-uuid", &machine(id)]).add_lan(id).add_rack_network().attach_bmc(bmc)?;
        add_disks(self.rack, &mut hardware, name);
        match self.workload {
            PairWorkload::RecordScript => resource::add_to_hardware(&mut hardware)?,
            PairWorkload::SingleGuest | PairWorkload::ManyGuests | PairWorkload::SharedGuest(_) => {
                hypervisor::add_to_hardware(self.rack, &mut hardware, id, self.workload)?
            }
        }
        for (file, text) in [
            ("cluster.toml", self.file()?),
            ("cluster.key", format!("{}\n", self.keys.cluster_key)),
            ("witness.key", format!("{}\n", self.keys.witness_key)),
            ("bmc.pass", format!("{}\n", bmc::PASSWORD)),
        ] {
            hardware.files.add_content(&format!("/etc/palisade/{file}"), text.as_bytes(), 0o600)?;
        }
        if self.is_bare {
            hardware.files.add_content("/opt/bare", b"", 0o644)?;
        }
        self.started += 1;
        let mut guest = QemuGuest::start(self.rack, &format!("{name}-{}", self.started), hardware)?;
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
        if let Some(place) = self.guests.get_mut(id) {
            *place = Some(guest);
        }
        if self.resource_count > 1 { self.configure(id) } else { Ok(()) }
    }

    fn file(&self) -> Result<String> {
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
                machine(id),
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

/// The machine's disks `data` and `own`, which outlive it.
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

fn broker(rack: &Rack) -> Result<RackProcess> {
    let dir = rack.dir().join("broker");
    shell::make_dir(&dir)?;
    shell::write(
        &dir.join("mosquitto.conf"),
        "listener 1883 127.0.0.1\nallow_anonymous true\nuser root\n",
        0o644,
    )?;
    RackProcess::start(rack, "broker", &dir, "mosquitto", &["-c", "mosquitto.conf"].map(str::to_owned))
}

fn witness(rack: &Rack, keys: &LabKeys) -> Result<RackProcess> {
    let dir = rack.dir().join("witness");
    shell::make_dir(&dir)?;
    let key = dir.join("witness.key");
    shell::write(&key, &format!("{}\n", keys.witness_key), 0o600)?;
    let cluster = WitnessCluster { name: NAME, key: &keys.witness_key, lease: "1s", drift: "1%" };
    let config = cluster.config(&key).replace(BROKER_ADDRESS, "127.0.0.1");
    shell::write(&dir.join("witness.toml"), &config, 0o644)?;
    let program = Binaries::find()?.witness.display().to_string();
    let words = [&program, "--config", "witness.toml"].map(str::to_owned);
    RackProcess::start(rack, "witness", &dir, "env", &words)
}

pub(super) fn address(id: usize) -> String {
    format!("10.77.1.{}", id + 1)
}

fn machine(id: usize) -> String {
    format!("a1b2c3d4-0000-4000-8000-00000000000{}", id + 1)
}

fn guid(id: usize) -> String {
    format!("b123456789abcdefa123456789abcde{}", id + 1)
}
