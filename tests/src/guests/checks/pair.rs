//! Two virtual machines with their BMCs and a witness, and the writes that were acknowledged on them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use super::drbd::resource;
use super::{expect, hypervisor};
use crate::guests::process::Process;
use crate::guests::{Bmc, Guest, Hardware, Kernel, Rack, bmc};
use crate::lab::Binaries;
use crate::lab::cluster::{Keys, NAME};
use crate::lab::network::BROKER_ADDRESS;
use crate::lab::services::WitnessCluster;
use crate::lab::trouble::{Context, Result, Trouble};
use crate::lab::{shell, wait};

pub(super) const HOSTS: [&str; 2] = ["a", "b"];
/// Two emulated machines that start an agent each, on two processors.
pub(super) const LIMIT: Duration = Duration::from_secs(120);
/// So many writes show that the workload goes on. One or two may have been under way at a fault.
const GOES_ON: usize = 5;

/// What writes the records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    /// A script, on a DRBD resource that is set up by hand.
    Records,
    /// A guest of libvirt. The pair begins without a resource and without a workload.
    Guest,
    /// As `Guest`, with room for more on the emulated processor: guests write slowly, and no profile of AppArmor is compiled.
    Guests,
    /// A guest of libvirt on shared storage, which this script of `tests/guests/shared` attaches. The pair begins without a workload.
    SharedGuest(&'static str),
}

pub(super) struct Pair<'a> {
    pub(super) rack: &'a Rack,
    pub(super) load: Load,
    keys: Keys,
    bmcs: Vec<Bmc>,
    guests: [Option<Guest>; 2],
    started: usize,
    /// The next host that is switched on has no configuration.
    is_bare: bool,
    /// How many resources there are with [`Load::Records`].
    pub(super) resources: usize,
    /// What the writers were told, on all hosts and in all of their lives, each with its host.
    acknowledged: BTreeMap<String, usize>,
    /// A guest that runs on both hosts after a migration writes the same records there.
    acknowledged_twice: Option<String>,
    _services: [Process; 2],
}

impl<'a> Pair<'a> {
    pub(super) fn start(rack: &'a Rack, load: Load) -> Result<Self> {
        let keys = Keys::fresh()?;
        // The tools of DRBD come with the image.
        Rack::image(Kernel::Stable)?;
        let bmcs = HOSTS.iter().enumerate();
        let bmcs = bmcs.map(|(id, name)| Bmc::start(rack, &format!("bmc-{name}"), &guid(id)));
        let bmcs = bmcs.collect::<Result<Vec<_>>>()?;
        let services = [broker(rack)?, witness(rack, &keys)?];
        let (guests, acknowledged, acknowledged_twice) = ([None, None], BTreeMap::new(), None);
        let mut pair = Self {
            rack,
            load,
            keys,
            bmcs,
            guests,
            started: 0,
            is_bare: false,
            resources: 1,
            acknowledged,
            acknowledged_twice,
            _services: services,
        };
        if load == Load::Records {
            return pair.create_resource().map(|()| pair);
        }
        hypervisor::prepare(rack, &HOSTS, load)?;
        pair.bring_both_back().map(|()| pair)
    }

    pub(super) fn start_agent(&mut self, id: usize) -> Result<()> {
        if self.load != Load::Records {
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

    pub(super) fn guest(&mut self, id: usize) -> Result<&mut Guest> {
        self.guests.get_mut(id).and_then(Option::as_mut).during(format!("host {id}"))
    }

    pub(super) fn wait(&mut self, id: usize, condition: &str) -> Result<()> {
        self.guest(id)?.wait_for(LIMIT, condition).map_err(|trouble| self.with_story(&trouble))
    }

    /// Adds what the hosts say, for the person who reads about a failure.
    pub(super) fn with_story(&mut self, trouble: &Trouble) -> Trouble {
        let ask = "palisade status; cat /proc/drbd; cat /var/lib/palisade/copies/*/*; tail -n 30 /tmp/agent.log; \
            journalctl -q -n 60 -u 'palisade*'; \
            for file in /run/palisade/*; do test -f $file && tail -n 5 $file; done; dmesg | grep -i drbd | tail -n 30";
        let mut story = trouble.to_string();
        for (id, name) in HOSTS.iter().enumerate() {
            let told = self.guest(id).and_then(|guest| guest.call(ask));
            let _ =
                write!(story, "\n--- {name}\n{}", told.map_or_else(|why| why.to_string(), |told| told.text));
        }
        Trouble::new(story)
    }

    /// Ends a host in the midst of its writes.
    pub(super) fn switch_off(&mut self, id: usize) -> Result<()> {
        let frozen = self.guest(id)?.freeze();
        self.read_consoles();
        let mut guest = self.guests.get_mut(id).and_then(Option::take).during(format!("host {id}"))?;
        // A host that was fenced does not freeze.
        if guest.ends_within(Duration::ZERO) { Ok(()) } else { frozen }
    }

    /// Hosts that are off come back with empty disks, as Debian and the package have just been installed.
    pub(super) fn install_anew(&mut self, hosts: &[usize]) -> Result<()> {
        self.is_bare = true;
        for id in hosts {
            hypervisor::make_disks(self.rack, HOSTS.get(*id).during("a name")?, self.load)?;
            self.switch_on(*id)?;
        }
        self.is_bare = false;
        hosts.iter().try_for_each(|id| hypervisor::await_systemd(self.guest(*id)?))
    }

    /// Connects a host again, or switches it on with its agent if it has no power.
    pub(super) fn bring_back(&mut self, id: usize) -> Result<()> {
        if let Ok(guest) = self.guest(id) {
            if !guest.ends_within(Duration::ZERO) {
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
        if self.load != Load::Records {
            (0..HOSTS.len()).try_for_each(|id| hypervisor::await_systemd(self.guest(id)?))?;
        }
        (0..HOSTS.len()).try_for_each(|id| self.start_agent(id))
    }

    /// Waits until new writes are acknowledged, on whichever host.
    pub(super) fn goes_on(&mut self) -> Result<()> {
        self.await_writes(GOES_ON, |_| true)
    }

    /// Waits until so many more writes are acknowledged on this host.
    pub(super) fn writes_on(&mut self, id: usize, count: usize) -> Result<()> {
        self.await_writes(count, |host| host == id)
    }

    fn await_writes(&mut self, count: usize, is_counted: impl Fn(usize) -> bool) -> Result<()> {
        let mut so_far = || {
            self.read_consoles();
            self.acknowledged.values().filter(|host| is_counted(**host)).count()
        };
        let enough = so_far() + count;
        match wait::until_slow(wait::deadline(LIMIT), || so_far() >= enough) {
            true => Ok(()),
            false => Err(self.with_story(&Trouble::new("no write is acknowledged"))),
        }
    }

    fn read_consoles(&mut self) {
        for id in 0..HOSTS.len() {
            let console = self.guest(id).map(|guest| guest.console()).unwrap_or_default();
            let records = console.lines().filter_map(|line| line.trim_end().strip_prefix("acknowledged "));
            // The last line may be cut off.
            for record in records.filter(|record| record.len() == 15) {
                if self.acknowledged.insert(record.to_owned(), id).is_some_and(|before| before != id) {
                    self.acknowledged_twice = Some(record.to_owned());
                }
            }
        }
    }

    pub(super) fn acknowledged(&self) -> Vec<String> {
        self.acknowledged.keys().cloned().collect()
    }

    /// Fails if a guest has run on both hosts with the same memory.
    pub(super) fn has_no_twin(&mut self) -> Result<()> {
        match self.acknowledged_twice.take() {
            Some(record) => {
                Err(self.with_story(&Trouble::new(format!("both hosts have acknowledged {record}"))))
            }
            None => Ok(()),
        }
    }

    pub(super) fn switch_on(&mut self, id: usize) -> Result<()> {
        let name = HOSTS.get(id).during("a name")?;
        let bmc = self.bmcs.get(id).during("a BMC")?;
        let mut hardware = Hardware::default();
        hardware.device(["-uuid", &machine(id)]).lan(id).reaches_rack().bmc(bmc)?;
        add_disks(self.rack, &mut hardware, name);
        match self.load {
            Load::Records => resource::equip(&mut hardware)?,
            Load::Guest | Load::Guests | Load::SharedGuest(_) => {
                hypervisor::equip(self.rack, &mut hardware, id, self.load)?
            }
        }
        for (file, text) in [
            ("cluster.toml", self.file()?),
            ("cluster.key", format!("{}\n", self.keys.cluster)),
            ("witness.key", format!("{}\n", self.keys.witness)),
            ("bmc.pass", format!("{}\n", bmc::PASSWORD)),
        ] {
            hardware.files.write(&format!("/etc/palisade/{file}"), text.as_bytes(), 0o600)?;
        }
        if self.is_bare {
            hardware.files.write("/opt/bare", b"", 0o644)?;
        }
        self.started += 1;
        let mut guest = Guest::start(self.rack, &format!("{name}-{}", self.started), hardware)?;
        guest.connect(name, &address(id))?;
        guest.run(
            "for driver in virtio_blk crc32c_generic ext4; do modprobe $driver || exit 1; done; \
             ip addr add 10.0.2.15/24 dev eth1 && ip link set eth1 up",
        )?;
        match self.load {
            Load::Records => drop(guest.run(
                "modprobe drbd && mkdir -p /var/lib/palisade /var/lib/drbd /var/run/drbd /var/lock && mount /dev/vdb /var/lib/palisade && \
                 mount -t cgroup2 cgroup /sys/fs/cgroup",
            )?),
            Load::Guest | Load::Guests | Load::SharedGuest(_) => hypervisor::boot(&mut guest)?,
        }
        if let Some(place) = self.guests.get_mut(id) {
            *place = Some(guest);
        }
        if self.resources > 1 { self.configure(id) } else { Ok(()) }
    }

    fn file(&self) -> Result<String> {
        let mut file = format!(
            "[cluster]\nname = \"{NAME}\"\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n\n\
             [fencing]\nbudget = 31\nquarantine_after = 0\n\n\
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
        Ok(file + if self.load == Load::Records { resource::WORKLOAD } else { hypervisor::TIMING })
    }
}

/// The machine's disks `data` and `own`, which outlive it.
pub(super) fn add_disks(rack: &Rack, hardware: &mut Hardware, machine: &str) {
    for id in ["data", "own"] {
        let disk = rack.dir().join(format!("{id}-{machine}"));
        hardware.device(["-drive", &format!("id={id},file={},format=raw,if=virtio", disk.display())]);
    }
}

pub(super) fn are_all_in(acknowledged: &[String], records: &str) -> Result<()> {
    let records: BTreeSet<&str> = records.lines().collect();
    let lost: Vec<&String> =
        acknowledged.iter().filter(|record| !records.contains(record.as_str())).collect();
    expect(lost.is_empty(), || format!("acknowledged, and lost: {lost:?}"))
}

fn broker(rack: &Rack) -> Result<Process> {
    let dir = rack.dir().join("broker");
    shell::make_dir(&dir)?;
    shell::write(
        &dir.join("mosquitto.conf"),
        "listener 1883 127.0.0.1\nallow_anonymous true\nuser root\n",
        0o644,
    )?;
    Process::start(rack, "broker", &dir, "mosquitto", &["-c", "mosquitto.conf"].map(str::to_owned))
}

fn witness(rack: &Rack, keys: &Keys) -> Result<Process> {
    let dir = rack.dir().join("witness");
    shell::make_dir(&dir)?;
    let key = dir.join("witness.key");
    shell::write(&key, &format!("{}\n", keys.witness), 0o600)?;
    let cluster = WitnessCluster { name: NAME, key: &keys.witness, lease: "1s", drift: "1%" };
    let config = cluster.config(&key).replace(BROKER_ADDRESS, "127.0.0.1");
    shell::write(&dir.join("witness.toml"), &config, 0o644)?;
    let program = Binaries::beside()?.witness.display().to_string();
    let words = [&program, "--config", "witness.toml"].map(str::to_owned);
    Process::start(rack, "witness", &dir, "env", &words)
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
