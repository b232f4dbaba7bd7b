//! Two hosts and a witness: a disk that DRBD keeps on both hosts, and a workload that writes to it.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::File;
use std::time::{Duration, Instant};

use super::expect;
use crate::guests::process::Process;
use crate::guests::{Bmc, Guest, Hardware, Kernel, Rack, bmc, scripts};
use crate::lab::Binaries;
use crate::lab::cluster::{Keys, NAME};
use crate::lab::network::BROKER_ADDRESS;
use crate::lab::services::WitnessCluster;
use crate::lab::shell;
use crate::lab::trouble::{Context, Result, Trouble};

const HOSTS: [&str; 2] = ["a", "b"];
/// Two emulated machines that start an agent each, on two processors.
const LIMIT: Duration = Duration::from_secs(120);
/// Of the disk that DRBD keeps, with DRBD's own data.
const BYTES: u64 = 4 << 20;
const RESOURCE: &str = "resource shop {
    disk { fencing resource-and-stonith; }
    handlers { fence-peer \"/opt/palisade drbd-fence-peer\"; }
    net { verify-alg crc32c; }
    device /dev/drbd0 minor 0;
    disk /dev/vda;
    meta-disk internal;
    on a { address 10.77.1.1:7789; }
    on b { address 10.77.1.2:7789; }
}
";
/// The register beside this host's copy names both hosts: one life wrote it, and two are complete.
const BOTH_COMPLETE: &str =
    "[ $(cat /var/lib/palisade/copies/drbd-shop-*/palisade-copy.json | grep -o '\"life\"' | wc -l) -eq 3 ]";
/// Only its `scrub` is used.
const BACKUP: &str = r#"
[[backup]]
name = "shop"
workload = "shop"
command = { repository = "/mnt", paths = ["/srv"], save = ["/bin/false"], list = ["/bin/false"], restore = ["/bin/false"] }
scrub = { every = "7d" }
"#;
const SCRUB: &str = "PATH=/opt:/sbin:/bin palisade backup verify shop --live";
const WRITES: &str = "records status && test -s /tmp/record";

struct Pair<'a> {
    rack: &'a Rack,
    keys: Keys,
    bmcs: Vec<Bmc>,
    guests: [Option<Guest>; 2],
    started: usize,
    /// What the writers were told, on all hosts and in all of their lives.
    acknowledged: BTreeSet<String>,
    _services: [Process; 2],
}

pub(super) fn once(rack: &Rack) -> Result<()> {
    check(rack, 1)
}

/// A difference between the disks is found, and is gone after the remedy that the alarm names.
pub(super) fn scrub(rack: &Rack) -> Result<()> {
    let mut pair = Pair::start(rack)?;
    pair.wait(0, BOTH_COMPLETE)?;
    pair.wait(0, WRITES)?;
    pair.guest(0)?.run(SCRUB)?;
    pair.guest(1)?.run("dd if=/dev/urandom of=/dev/vda bs=4k seek=512 count=1 conv=notrunc,fsync")?;
    let found = pair.guest(0)?.call(&format!("{SCRUB} 2>&1"))?.text;
    expect(found.contains("they differ in 4"), || format!("the scrub has not found the block: {found}"))?;
    pair.guest(0)?.run("palisade copy rebuild shop b --reason corrupt --yes")?;
    pair.wait(0, SCRUB)
}

pub(super) fn often(rack: &Rack) -> Result<()> {
    check(rack, 20)
}

fn check(rack: &Rack, rounds: usize) -> Result<()> {
    let mut pair = Pair::start(rack)?;
    for round in 0..rounds {
        let (primary, standby) = (round % 2, (round + 1) % 2);
        if round > 0 {
            pair.switch_on(standby)?;
            pair.start_agent(standby)?;
        }
        pair.wait(primary, WRITES)?;
        pair.wait(primary, BOTH_COMPLETE)?;
        pair.kill(primary)?;
        let died = Instant::now();
        pair.wait(standby, WRITES)?;
        if rounds > 1 {
            println!("round {}: writes went on after {:.1} s", round + 1, died.elapsed().as_secs_f64());
        }
        pair.has_all(standby)?;
    }
    Ok(())
}

impl<'a> Pair<'a> {
    fn start(rack: &'a Rack) -> Result<Self> {
        let keys = Keys::fresh()?;
        // The tools of DRBD come with the image.
        Rack::image(Kernel::Stable)?;
        let bmcs = HOSTS.iter().enumerate();
        let bmcs = bmcs.map(|(id, name)| Bmc::start(rack, &format!("bmc-{name}"), &guid(id)));
        let bmcs = bmcs.collect::<Result<Vec<_>>>()?;
        let services = [broker(rack)?, witness(rack, &keys)?];
        let (guests, acknowledged) = ([None, None], BTreeSet::new());
        let mut pair = Self { rack, keys, bmcs, guests, started: 0, acknowledged, _services: services };
        for (id, name) in HOSTS.iter().enumerate() {
            let [data, own] = ["data", "own"].map(|disk| rack.dir().join(format!("{disk}-{name}")));
            File::create(&data).and_then(|file| file.set_len(BYTES)).during(data.display())?;
            shell::run("mkfs.ext4", &["-q", &own.display().to_string(), "64M"])?;
            pair.switch_on(id)?;
        }
        // As the manual says.
        for id in 0..HOSTS.len() {
            pair.guest(id)?
                .run("export PATH=/sbin:$PATH; drbdadm create-md --force shop && drbdadm up shop")?;
        }
        pair.wait(0, "grep -q cs:Connected /proc/drbd")?;
        (0..HOSTS.len()).try_for_each(|id| pair.start_agent(id))?;
        // Refused until both hosts tell that they have no copy.
        pair.wait(0, "PATH=/sbin:$PATH palisade copy origin shop")?;
        Ok(pair)
    }

    fn start_agent(&mut self, id: usize) -> Result<()> {
        let start = "PATH=/opt:/sbin:/bin setsid palisade agent >/tmp/agent.log 2>&1 &";
        self.guest(id)?.run(start).map(drop)
    }

    fn guest(&mut self, id: usize) -> Result<&mut Guest> {
        self.guests.get_mut(id).and_then(Option::as_mut).during(format!("host {id}"))
    }

    fn wait(&mut self, id: usize, condition: &str) -> Result<()> {
        let guest = self.guest(id)?;
        guest.wait_for(LIMIT, condition).map_err(|trouble| {
            let words = guest.call(
                "palisade status; cat /proc/drbd; cat /var/lib/palisade/copies/*/*; tail -n 20 /tmp/agent.log; for file in /run/palisade/*; do test -f $file && tail -n 5 $file; done; dmesg | grep -i drbd | tail -n 20",
            );
            Trouble::new(format!("{trouble}\n{}", words.map(|words| words.text).unwrap_or_default()))
        })
    }

    /// Ends a host in the midst of its writes.
    fn kill(&mut self, id: usize) -> Result<()> {
        let guest = self.guests.get_mut(id).and_then(Option::take).during(format!("host {id}"))?;
        guest.freeze()?;
        let console = guest.console();
        // The last line may be cut off.
        let lines = console
            .split_inclusive('\n')
            .filter_map(|line| line.trim_end_matches(['\r', '\n']).strip_prefix("acknowledged "));
        let before = self.acknowledged.len();
        self.acknowledged.extend(lines.filter(|record| record.len() == 15).map(str::to_owned));
        expect(self.acknowledged.len() > before, || format!("no write was acknowledged: {console}"))
    }

    fn has_all(&mut self, id: usize) -> Result<()> {
        let records = self.guest(id)?.run("records read")?;
        let records: BTreeSet<&str> = records.lines().collect();
        let lost: Vec<&String> =
            self.acknowledged.iter().filter(|record| !records.contains(record.as_str())).collect();
        expect(lost.is_empty(), || format!("acknowledged, and lost: {lost:?}"))
    }

    fn switch_on(&mut self, id: usize) -> Result<()> {
        let name = HOSTS.get(id).during("a name")?;
        let bmc = self.bmcs.get(id).during("a BMC")?;
        let mut hardware = Hardware::default();
        hardware.memory_mib = 512;
        hardware.device(["-uuid", &machine(id)]).lan(id).reaches_rack().bmc(bmc)?;
        for disk in ["data", "own"] {
            let disk = self.rack.dir().join(format!("{disk}-{name}"));
            // It outlives the host.
            hardware.device(["-drive", &format!("file={},format=raw,if=virtio", disk.display())]);
        }
        let programs = Binaries::beside()?;
        let files = &mut hardware.files;
        files
            .program(&programs.palisade, "/opt/palisade")?
            .program(&programs.agent(), "/opt/palisade-agent")?
            .program(&programs.palisade.with_file_name("palisade-jobs"), "/opt/palisade-jobs")?;
        let tools = crate::kept().join("guests/drbd-utils");
        for tool in [
            "sbin/drbdadm",
            "sbin/drbdsetup",
            "sbin/drbdmeta",
            "lib/drbd/drbdadm-84",
            "lib/drbd/drbdsetup-84",
        ] {
            files.program(&tools.join(tool), &format!("/{tool}"))?;
        }
        files.copy(&scripts().join("records"), "/opt/records")?;
        files.write(
            "/etc/drbd.conf",
            format!("global {{ usage-count no; }}\n{RESOURCE}").as_bytes(),
            0o644,
        )?;
        for (file, text) in [
            ("cluster.toml", self.file()?),
            ("cluster.key", format!("{}\n", self.keys.cluster)),
            ("witness.key", format!("{}\n", self.keys.witness)),
            ("bmc.pass", format!("{}\n", bmc::PASSWORD)),
        ] {
            files.write(&format!("/etc/palisade/{file}"), text.as_bytes(), 0o600)?;
        }
        self.started += 1;
        let mut guest = Guest::start(self.rack, &format!("{name}-{}", self.started), hardware)?;
        guest.connect(name, &address(id))?;
        guest.run(
            "for driver in virtio_blk crc32c_generic ext4 drbd; do modprobe $driver || exit 1; done; \
             mkdir -p /var/lib/palisade /var/lib/drbd /var/run/drbd /var/lock && mount /dev/vdb /var/lib/palisade && \
             mount -t cgroup2 cgroup /sys/fs/cgroup && ip addr add 10.0.2.15/24 dev eth1 && ip link set eth1 up",
        )?;
        if let Some(place) = self.guests.get_mut(id) {
            *place = Some(guest);
        }
        Ok(())
    }

    fn file(&self) -> Result<String> {
        let mut file = format!(
            "[cluster]\nname = \"{NAME}\"\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n\n\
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
        file.push_str(
            "[[workload]]\nid = 1\nname = \"shop\"\nhosts = [\"a\", \"b\"]\nparts = [\n  { drbd = \"shop\" },\n  \
             { command = { start = [\"/opt/records\", \"start\"], stop = [\"/opt/records\", \"stop\"], status = [\"/opt/records\", \"status\"] } },\n]\n",
        );
        Ok(file + BACKUP)
    }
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

fn address(id: usize) -> String {
    format!("10.77.1.{}", id + 1)
}

fn machine(id: usize) -> String {
    format!("a1b2c3d4-0000-4000-8000-00000000000{}", id + 1)
}

fn guid(id: usize) -> String {
    format!("b123456789abcdefa123456789abcde{}", id + 1)
}
