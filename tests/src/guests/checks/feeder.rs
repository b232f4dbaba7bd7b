//! A watchdog with a short time-out at QEMU's `i6300esb`, or at its Intel chipset. Whatever is killed or hangs, the host is reset before the
//! bound that it announces.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::json;

use super::ensure;
use crate::guests::{GuestHardware, QemuGuest, Rack};
use crate::lab::cluster::LabKeys;
use crate::lab::error::{Context, Result};
use crate::lab::random::Random;
use crate::lab::shell;
use crate::lab::{Binaries, earlier_release_binary};

const MACHINE: &str = "a1b2c3d4-0000-4000-8000-000000000001";
const CONFIG: &str = "/etc/palisade/cluster.toml";
const KEPT: &str = "/var/lib/palisade";
/// A host bears a fault of its agent for 7.5 s.
const BORNE: Duration = Duration::from_millis(7400);
const START: Duration = Duration::from_secs(60);

/// Each of these ends the renewals of the deadline. Without an agent, the feeder's end closes the device.
const FIRST: [&str; 3] = ["kill -KILL $agent", "kill -STOP $agent", HANG];
const HANG: &str = "echo 0 >/proc/sys/kernel/panic; echo c >/proc/sysrq-trigger";
const LATER: [&str; 5] =
    ["kill -KILL $feeder", "kill -STOP $feeder", "kill -CONT $feeder", "kill -KILL $agent $feeder", HANG];

/// A watchdog that QEMU emulates.
struct Chip {
    qemu: [&'static str; 2],
    drivers: &'static str,
    margin_s: u64,
    /// The short bound with that margin.
    bound: Duration,
    /// Longer than the device takes to bite.
    outlasts: Duration,
}

/// With the default settings.
const I6300ESB: Chip = Chip {
    qemu: ["-device", "i6300esb"],
    drivers: "i6300esb",
    margin_s: 2,
    bound: Duration::from_millis(15_837),
    outlasts: Duration::from_secs(4),
};
/// It bites when its time-out has run out twice.
const ITCO: Chip = Chip {
    qemu: ["-global", "ICH9-LPC.noreboot=off"],
    drivers: "lpc_ich iTCO_wdt",
    margin_s: 10,
    bound: Duration::from_millis(23_837),
    outlasts: Duration::from_secs(7),
};

pub(super) fn check_once(rack: &Rack) -> Result<()> {
    let mut guest = tested(rack, &I6300ESB, None)?;
    arm(&mut guest, I6300ESB.bound)?;
    rounds(&mut guest, &I6300ESB, 1)
}

pub(super) fn check_repeatedly(rack: &Rack) -> Result<()> {
    rounds(&mut upgraded(rack, &I6300ESB)?, &I6300ESB, 30)
}

pub(super) fn check_repeatedly_with_itco(rack: &Rack) -> Result<()> {
    rounds(&mut upgraded(rack, &ITCO)?, &ITCO, 30)
}

/// A host whose watchdog has passed its test. The programs in the folder `previous` take the place of ours until the next boot.
fn tested(rack: &Rack, chip: &Chip, previous: Option<&Path>) -> Result<QemuGuest> {
    let mut guest = start(rack, chip, previous)?;
    guest.send_without_waiting("palisade check watchdog --yes")?;
    let bitten = reset(&mut guest, chip)?;
    let told = guest.run("palisade check watchdog")?;
    println!("     {}", told.lines().next().unwrap_or_default());
    let after =
        told.split("it reset this host ").nth(1).and_then(|words| words.split(' ').next()?.parse().ok());
    let after = Duration::from_secs_f64(after.context("how long the reset took")?);
    ensure(after < bitten, || format!("the watchdog bit after {bitten:?}, and the command says: {told}"))?;
    if previous.is_some() {
        guest
            .run(&format!("mkdir /new && mv /opt/* /new && cp {KEPT}/palisade {KEPT}/palisade-agent /opt"))?;
    }
    Ok(guest)
}

/// A host whose programs were replaced under an armed watchdog, as the package does it.
fn upgraded(rack: &Rack, chip: &Chip) -> Result<QemuGuest> {
    let mut guest = tested(rack, chip, earlier_release_binary("previous")?.parent())?;
    // An emulated processor may need more than 7.5 s to start an agent. The device has its short time-out all the same.
    guest.run(&format!("echo 'timeout = \"60s\"' >>{CONFIG}"))?;
    let patient = chip.bound + Duration::from_millis(37_875);
    arm(&mut guest, patient)?;
    guest.run(&with_processes("echo $feeder >/tmp/feeder; mv /new/* /opt && kill -USR2 $agent"))?;
    guest.wait_for(START, "! test -e /proc/$(cat /tmp/agent)/exe")?;
    arm(&mut guest, patient)?;
    let bite = guest.qmp().await_event("WATCHDOG", chip.outlasts)?;
    ensure(bite.is_none(), || "the host was reset after the upgrade".to_owned())?;
    let version = env!("CARGO_PKG_VERSION");
    guest.run(&format!("palisade status --json | grep '\"version\": *\"{version}'"))?;
    guest.run(&with_processes("test $feeder = $(cat /tmp/feeder)"))?;
    println!("     upgraded to {version} without a reset");
    guest.run(&with_processes(&format!("sed -i '$d' {CONFIG} && kill -HUP $agent")))?;
    announces(&mut guest, chip.bound).map(|()| guest)
}

fn rounds(guest: &mut QemuGuest, chip: &Chip, count: usize) -> Result<()> {
    // The agent goes on feeding, and replaces a feeder that has ended.
    for harmless in ["kill -STOP $feeder", "kill -KILL $feeder"] {
        guest.run(&with_processes(harmless))?;
        let bite = guest.qmp().await_event("WATCHDOG", chip.outlasts)?;
        ensure(bite.is_none(), || format!("the host was reset after `{harmless}`"))?;
    }
    let mut random = Random::new(76);
    for round in 0..count {
        let mut faults = FIRST.iter().cycle().nth(round).copied().unwrap_or_default().to_owned();
        let later = if round < FIRST.len() { 0 } else { random.below(4) };
        for _ in 0..later {
            let (ms, fault) = (random.below(4000), LATER.get(random.below(5) as usize).context("a fault")?);
            faults += &format!("; usleep {ms}000; {fault}");
        }
        // The guest answers just before the first fault.
        let phase = random.below(1000);
        guest.run(&format!("usleep {phase}000; ({}) >/dev/null 2>&1 &", with_processes(&faults)))?;
        let after = reset(guest, chip)?;
        println!("     reset after {:.1} s: {faults}", after.as_secs_f64());
        let is_borne = later > 0 || faults == HANG || after >= BORNE;
        ensure(is_borne && after < chip.bound, || format!("reset after {after:?}: {faults}"))?;
        arm(guest, chip.bound)?;
    }
    guest.run(&with_processes("kill -STOP $feeder; kill $agent"))?;
    guest.wait_for(START, "grep -x inactive /sys/class/watchdog/watchdog0/state")
}

fn with_processes(command: &str) -> String {
    format!(
        "agent=$(cat /tmp/agent) feeder=$(grep -lx palisade-feeder /proc/[0-9]*/comm | cut -d/ -f3); {command}"
    )
}

/// Waits for the bite, and the boot. Returns how soon the bite came.
fn reset(guest: &mut QemuGuest, chip: &Chip) -> Result<Duration> {
    let begun = Instant::now();
    guest.qmp().await_event("WATCHDOG", chip.bound * 2)?.context("the event WATCHDOG")?;
    let after = begun.elapsed();
    guest.await_boot()?;
    prepare(guest, chip).map(|()| after)
}

fn arm(guest: &mut QemuGuest, bound: Duration) -> Result<()> {
    guest.run("palisade agent >/dev/console 2>&1 & echo $! >/tmp/agent")?;
    announces(guest, bound)
}

fn announces(guest: &mut QemuGuest, bound: Duration) -> Result<()> {
    let bound_ms = bound.as_millis();
    guest.wait_for(START, &format!("palisade status --json | grep -q 'watchdog_bound_ms\": *{bound_ms}'"))?;
    guest.run("grep -x 3 /sys/class/watchdog/watchdog0/timeout").map(drop)
}

fn prepare(guest: &mut QemuGuest, chip: &Chip) -> Result<()> {
    guest.mount_disk(KEPT)?;
    let drivers = chip.drivers;
    guest
        .run(&format!("mount -t cgroup2 cgroup /sys/fs/cgroup && ip link set lo up && modprobe -a {drivers}"))
        .map(drop)
}

/// The only host of a cluster, which has a quorum for as long as its agent runs.
fn start(rack: &Rack, chip: &Chip, previous: Option<&Path>) -> Result<QemuGuest> {
    let (mut hardware, programs, disk) =
        (GuestHardware::default(), Binaries::find()?, rack.dir().join("disk"));
    let (image, content) = (disk.display().to_string(), previous.map(|folder| folder.display().to_string()));
    let content = content.iter().flat_map(|folder| ["-d", folder.as_str()]);
    shell::run("mkfs.ext4", &content.chain(["-q", &image, "1G"]).collect::<Vec<_>>())?;
    // Its files are in memory, and may include the programs of two releases.
    hardware.memory_mib = 1536;
    hardware.add_device(["-uuid", MACHINE]).add_device(chip.qemu).add_disk(&disk);
    hardware
        .files
        .add_program(&programs.palisade, "/opt/palisade")?
        .add_program(&programs.agent(), "/opt/palisade-agent")?;
    // The previous release is linked dynamically, also when the programs under test are static.
    if let Some(folder) = previous {
        hardware.files.add_libraries_of(&folder.join("palisade"))?;
    }
    let cluster = format!(
        "[cluster]\nname = \"one\"\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n\
         [[host]]\nid = 0\nname = \"a\"\nmachine = \"{MACHINE}\"\nlinks = [\"127.0.0.1:7703\"]\n\
         [watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\nnever_paused = true\nmargin = \"{}s\"\n",
        chip.margin_s
    );
    for (file, text) in
        [("cluster.toml", cluster), ("cluster.key", LabKeys::generate()?.cluster_key.to_string())]
    {
        hardware.files.add_content(&format!("/etc/palisade/{file}"), text.as_bytes(), 0o600)?;
    }
    let mut guest = QemuGuest::start(rack, "a", hardware)?;
    guest.qmp().execute("set-action", &json!({ "watchdog": "reset", "reboot": "reset" }))?;
    prepare(&mut guest, chip).map(|()| guest)
}
