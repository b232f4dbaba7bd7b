//! A watchdog with a short time-out at QEMU's `i6300esb`. Whatever is killed or hangs, the host is reset before the bound that it announces.

use std::time::{Duration, Instant};

use serde_json::json;

use super::expect;
use crate::guests::{Guest, Hardware, Rack};
use crate::lab::Binaries;
use crate::lab::cluster::Keys;
use crate::lab::random::Random;
use crate::lab::shell;
use crate::lab::trouble::{Context, Result};

const MACHINE: &str = "a1b2c3d4-0000-4000-8000-000000000001";
const KEPT: &str = "/var/lib/palisade";
/// With the default settings.
const BOUND: Duration = Duration::from_millis(15_837);
/// A host bears a fault of its agent for 7.5 s.
const BORNE: Duration = Duration::from_millis(7400);
/// Longer than the time-out of the device.
const OUTLASTS: Duration = Duration::from_secs(4);
const START: Duration = Duration::from_secs(60);

/// Each of these ends the renewals of the deadline. Without an agent, the feeder's end closes the device.
const FIRST: [&str; 3] = ["kill -KILL $agent", "kill -STOP $agent", HANG];
const HANG: &str = "echo 0 >/proc/sys/kernel/panic; echo c >/proc/sysrq-trigger";
const LATER: [&str; 5] =
    ["kill -KILL $feeder", "kill -STOP $feeder", "kill -CONT $feeder", "kill -KILL $agent $feeder", HANG];

pub(super) fn once(rack: &Rack) -> Result<()> {
    rounds(rack, 1)
}

pub(super) fn often(rack: &Rack) -> Result<()> {
    rounds(rack, 30)
}

fn rounds(rack: &Rack, count: usize) -> Result<()> {
    let mut guest = start(rack)?;
    guest.order("palisade check watchdog --yes")?;
    let bitten = reset(&mut guest)?;
    let told = guest.run("palisade check watchdog")?;
    println!("     {}", told.lines().next().unwrap_or_default());
    let after =
        told.split("it reset this host ").nth(1).and_then(|words| words.split(' ').next()?.parse().ok());
    let after = Duration::from_secs_f64(after.during("how long the reset took")?);
    expect(after < bitten, || format!("the watchdog bit after {bitten:?}, and the command says: {told}"))?;
    arm(&mut guest)?;
    // The agent goes on feeding, and replaces a feeder that has ended.
    for harmless in ["kill -STOP $feeder", "kill -KILL $feeder"] {
        guest.run(&with_processes(harmless))?;
        let bite = guest.qmp().event("WATCHDOG", OUTLASTS)?;
        expect(bite.is_none(), || format!("the host was reset after `{harmless}`"))?;
    }
    let mut random = Random::new(76);
    for round in 0..count {
        let mut faults = FIRST.iter().cycle().nth(round).copied().unwrap_or_default().to_owned();
        let later = if round < FIRST.len() { 0 } else { random.below(4) };
        for _ in 0..later {
            let (ms, fault) = (random.below(4000), LATER.get(random.below(5) as usize).during("a fault")?);
            faults += &format!("; usleep {ms}000; {fault}");
        }
        // The guest answers just before the first fault.
        let phase = random.below(1000);
        guest.run(&format!("usleep {phase}000; ({}) >/dev/null 2>&1 &", with_processes(&faults)))?;
        let after = reset(&mut guest)?;
        println!("     reset after {:.1} s: {faults}", after.as_secs_f64());
        let is_borne = later > 0 || faults == HANG || after >= BORNE;
        expect(is_borne && after < BOUND, || format!("reset after {after:?}: {faults}"))?;
        arm(&mut guest)?;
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
fn reset(guest: &mut Guest) -> Result<Duration> {
    let begun = Instant::now();
    guest.qmp().event("WATCHDOG", BOUND * 2)?.during("the event WATCHDOG")?;
    let after = begun.elapsed();
    guest.boots()?;
    prepare(guest).map(|()| after)
}

fn arm(guest: &mut Guest) -> Result<()> {
    guest.run("palisade agent >/tmp/agent.log 2>&1 & echo $! >/tmp/agent")?;
    let announces = format!("palisade status --json | grep -q 'watchdog_bound_ms\": *{}'", BOUND.as_millis());
    guest.wait_for(START, &announces)?;
    guest.run("grep -x 3 /sys/class/watchdog/watchdog0/timeout").map(drop)
}

fn prepare(guest: &mut Guest) -> Result<()> {
    guest.mount_disk(KEPT)?;
    guest.run("mount -t cgroup2 cgroup /sys/fs/cgroup && ip link set lo up && modprobe i6300esb").map(drop)
}

/// The only host of a cluster, which has a quorum for as long as its agent runs.
fn start(rack: &Rack) -> Result<Guest> {
    let (mut hardware, programs, disk) = (Hardware::default(), Binaries::beside()?, rack.dir().join("disk"));
    shell::run("mkfs.ext4", &["-q", &disk.display().to_string(), "256M"])?;
    hardware.device(["-uuid", MACHINE, "-device", "i6300esb"]).disk(&disk);
    hardware
        .files
        .program(&programs.palisade, "/opt/palisade")?
        .program(&programs.agent(), "/opt/palisade-agent")?;
    let cluster = format!(
        "[cluster]\nname = \"one\"\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n\
         [[host]]\nid = 0\nname = \"a\"\nmachine = \"{MACHINE}\"\nlinks = [\"127.0.0.1:7703\"]\n\
         [watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\nnever_paused = true\n"
    );
    for (file, text) in [("cluster.toml", cluster), ("cluster.key", Keys::fresh()?.cluster.to_string())] {
        hardware.files.write(&format!("/etc/palisade/{file}"), text.as_bytes(), 0o600)?;
    }
    let mut guest = Guest::start(rack, "a", hardware)?;
    guest.qmp().order("set-action", &json!({ "watchdog": "reset", "reboot": "reset" }))?;
    prepare(&mut guest).map(|()| guest)
}
