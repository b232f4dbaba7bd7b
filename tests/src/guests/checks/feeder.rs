//! Checks watchdogs with a short timeout, using QEMU's `i6300esb` and its Intel chipset.
//!
//! The *feeder* is a small process that feeds the device until a deadline, which the agent keeps extending.
//! Each host announces a *bound*: the longest time from a failure to its reset. The host must reset within
//! that bound, whichever process is killed or hangs.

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

const MACHINE_UUID: &str = "a1b2c3d4-0000-4000-8000-000000000001";
const CONFIG_PATH: &str = "/etc/palisade/cluster.toml";
const STATE_DIR: &str = "/var/lib/palisade";
/// The earliest acceptable reset. A host must survive for 7.5 s after its agent fails. This value leaves 0.1
/// s for measurement error.
const MIN_TIME_TO_RESET: Duration = Duration::from_millis(7400);
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Each of these faults stops the agent from extending the deadline.
const FIRST_FAULTS: [&str; 3] = ["kill -KILL $agent", "kill -STOP $agent", HANG_KERNEL];
const HANG_KERNEL: &str = "echo 0 >/proc/sys/kernel/panic; echo c >/proc/sysrq-trigger";
const LATER_FAULTS: [&str; 5] = [
    "kill -KILL $feeder",
    "kill -STOP $feeder",
    "kill -CONT $feeder",
    "kill -KILL $agent $feeder",
    HANG_KERNEL,
];

/// A watchdog that QEMU emulates.
struct WatchdogChip {
    qemu_arguments: [&'static str; 2],
    drivers: &'static str,
    margin_s: u64,
    /// The bound that the host announces with this margin.
    bound: Duration,
    /// Longer than the device takes to expire when nothing feeds it.
    observation_time: Duration,
}

/// The `i6300esb`, with Palisade's default margin.
const I6300ESB: WatchdogChip = WatchdogChip {
    qemu_arguments: ["-device", "i6300esb"],
    drivers: "i6300esb",
    margin_s: 2,
    bound: Duration::from_millis(15_837),
    observation_time: Duration::from_secs(4),
};
/// The Intel chipset's watchdog, which resets the host only when its timeout has expired twice.
const ITCO: WatchdogChip = WatchdogChip {
    qemu_arguments: ["-global", "ICH9-LPC.noreboot=off"],
    drivers: "lpc_ich iTCO_wdt",
    margin_s: 10,
    bound: Duration::from_millis(23_837),
    observation_time: Duration::from_secs(7),
};

pub(super) fn check_once(rack: &Rack) -> Result<()> {
    let mut guest = start_host_with_verified_watchdog(rack, &I6300ESB, None)?;
    arm(&mut guest, I6300ESB.bound)?;
    run_rounds(&mut guest, &I6300ESB, 1)
}

pub(super) fn check_repeatedly(rack: &Rack) -> Result<()> {
    run_rounds(&mut start_upgraded_host(rack, &I6300ESB)?, &I6300ESB, 30)
}

pub(super) fn check_repeatedly_with_itco(rack: &Rack) -> Result<()> {
    run_rounds(&mut start_upgraded_host(rack, &ITCO)?, &ITCO, 30)
}

/// Starts a host, and lets its watchdog pass `palisade check watchdog`. If `previous_release_dir` is given,
/// the programs in that folder then replace the current ones until the next boot.
fn start_host_with_verified_watchdog(
    rack: &Rack,
    chip: &WatchdogChip,
    previous_release_dir: Option<&Path>,
) -> Result<QemuGuest> {
    let mut guest = start(rack, chip, previous_release_dir)?;
    guest.send_without_waiting("palisade check watchdog --yes")?;
    let measured = await_reset(&mut guest, chip)?;
    let report = guest.run("palisade check watchdog")?;
    println!("     {}", report.lines().next().unwrap_or_default());
    let reported =
        report.split("it reset this host ").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok());
    let reported = Duration::from_secs_f64(reported.context("how long the reset took")?);
    ensure(reported < measured, || {
        format!("the watchdog bit after {measured:?}, and the command says: {report}")
    })?;
    if previous_release_dir.is_some() {
        guest.run(&format!(
            "mkdir /new && mv /opt/* /new && cp {STATE_DIR}/palisade {STATE_DIR}/palisade-agent /opt"
        ))?;
    }
    Ok(guest)
}

/// Starts a host with the previous release, and upgrades it as the package does while the watchdog is armed.
fn start_upgraded_host(rack: &Rack, chip: &WatchdogChip) -> Result<QemuGuest> {
    let mut guest =
        start_host_with_verified_watchdog(rack, chip, earlier_release_binary("previous")?.parent())?;
    // An emulated processor may need more than 7.5 s to start an agent, so allow more time. The device's own
    // timeout stays short.
    guest.run(&format!("echo 'timeout = \"60s\"' >>{CONFIG_PATH}"))?;
    let long_bound = chip.bound + Duration::from_millis(37_875);
    arm(&mut guest, long_bound)?;
    guest.run(&with_pid_variables("echo $feeder >/tmp/feeder; mv /new/* /opt && kill -USR2 $agent"))?;
    guest.wait_for(START_TIMEOUT, "! test -e /proc/$(cat /tmp/agent)/exe")?;
    arm(&mut guest, long_bound)?;
    let expiry = guest.qmp().await_event("WATCHDOG", chip.observation_time)?;
    ensure(expiry.is_none(), || "the host was reset after the upgrade".to_owned())?;
    let version = env!("CARGO_PKG_VERSION");
    guest.run(&format!("palisade status --json | grep '\"version\": *\"{version}'"))?;
    guest.run(&with_pid_variables("test $feeder = $(cat /tmp/feeder)"))?;
    println!("     upgraded to {version} without a reset");
    guest.run(&with_pid_variables(&format!("sed -i '$d' {CONFIG_PATH} && kill -HUP $agent")))?;
    await_announced_bound(&mut guest, chip.bound).map(|()| guest)
}

fn run_rounds(guest: &mut QemuGuest, chip: &WatchdogChip, count: usize) -> Result<()> {
    // Losing only the feeder is harmless: the agent feeds the device too, and replaces a feeder that has
    // exited.
    for harmless in ["kill -STOP $feeder", "kill -KILL $feeder"] {
        guest.run(&with_pid_variables(harmless))?;
        let expiry = guest.qmp().await_event("WATCHDOG", chip.observation_time)?;
        ensure(expiry.is_none(), || format!("the host was reset after `{harmless}`"))?;
    }
    let mut random = Random::new(76);
    for round in 0..count {
        let mut faults = FIRST_FAULTS.iter().cycle().nth(round).copied().unwrap_or_default().to_owned();
        let later_count = if round < FIRST_FAULTS.len() { 0 } else { random.below(4) };
        for _ in 0..later_count {
            let (ms, fault) =
                (random.below(4000), LATER_FAULTS.get(random.below(5) as usize).context("a fault")?);
            faults += &format!("; usleep {ms}000; {fault}");
        }
        // The command returns just before the first fault, so the time to the reset is measured from there.
        let phase = random.below(1000);
        guest.run(&format!("usleep {phase}000; ({}) >/dev/null 2>&1 &", with_pid_variables(&faults)))?;
        let time_to_reset = await_reset(guest, chip)?;
        println!("     reset after {:.1} s: {faults}", time_to_reset.as_secs_f64());
        let is_late_enough = later_count > 0 || faults == HANG_KERNEL || time_to_reset >= MIN_TIME_TO_RESET;
        ensure(is_late_enough && time_to_reset < chip.bound, || {
            format!("reset after {time_to_reset:?}: {faults}")
        })?;
        arm(guest, chip.bound)?;
    }
    guest.run(&with_pid_variables("kill -STOP $feeder; kill $agent"))?;
    guest.wait_for(START_TIMEOUT, "grep -x inactive /sys/class/watchdog/watchdog0/state")
}

fn with_pid_variables(command: &str) -> String {
    format!(
        "agent=$(cat /tmp/agent) feeder=$(grep -lx palisade-feeder /proc/[0-9]*/comm | cut -d/ -f3); {command}"
    )
}

/// Waits until the watchdog expires and the host has rebooted. Returns the time until the expiry.
fn await_reset(guest: &mut QemuGuest, chip: &WatchdogChip) -> Result<Duration> {
    let started_at = Instant::now();
    guest.qmp().await_event("WATCHDOG", chip.bound * 2)?.context("the event WATCHDOG")?;
    let time_to_reset = started_at.elapsed();
    guest.await_boot()?;
    prepare(guest, chip).map(|()| time_to_reset)
}

fn arm(guest: &mut QemuGuest, bound: Duration) -> Result<()> {
    guest.run("palisade agent >/dev/console 2>&1 & echo $! >/tmp/agent")?;
    await_announced_bound(guest, bound)
}

fn await_announced_bound(guest: &mut QemuGuest, bound: Duration) -> Result<()> {
    let bound_ms = bound.as_millis();
    guest.wait_for(
        START_TIMEOUT,
        &format!("palisade status --json | grep -q 'watchdog_bound_ms\": *{bound_ms}'"),
    )?;
    guest.run("grep -x 3 /sys/class/watchdog/watchdog0/timeout").map(drop)
}

fn prepare(guest: &mut QemuGuest, chip: &WatchdogChip) -> Result<()> {
    guest.mount_disk(STATE_DIR)?;
    let drivers = chip.drivers;
    guest
        .run(&format!("mount -t cgroup2 cgroup /sys/fs/cgroup && ip link set lo up && modprobe -a {drivers}"))
        .map(drop)
}

/// Starts the only host of a cluster. Such a host has quorum whenever its agent runs.
fn start(rack: &Rack, chip: &WatchdogChip, previous_release_dir: Option<&Path>) -> Result<QemuGuest> {
    let (mut hardware, programs, disk) =
        (GuestHardware::default(), Binaries::find()?, rack.dir().join("disk"));
    let (image, content) =
        (disk.display().to_string(), previous_release_dir.map(|folder| folder.display().to_string()));
    let content = content.iter().flat_map(|folder| ["-d", folder.as_str()]);
    shell::run("mkfs.ext4", &content.chain(["-q", &image, "1G"]).collect::<Vec<_>>())?;
    // The guest's files are held in memory, and may include the programs of two releases.
    hardware.memory_mib = 1536;
    hardware.add_device(["-uuid", MACHINE_UUID]).add_device(chip.qemu_arguments).add_disk(&disk);
    hardware
        .files
        .add_program(&programs.palisade, "/opt/palisade")?
        .add_program(&programs.agent(), "/opt/palisade-agent")?;
    // The previous release is linked dynamically, even if the programs under test are static.
    if let Some(folder) = previous_release_dir {
        hardware.files.add_libraries_of(&folder.join("palisade"))?;
    }
    let cluster = format!(
        "[cluster]\nname = \"one\"\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n\
         [[host]]\nid = 0\nname = \"a\"\nmachine = \"{MACHINE_UUID}\"\nlinks = [\"127.0.0.1:7703\"]\n\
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
