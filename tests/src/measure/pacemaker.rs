//! Pacemaker with sbd in the incident of the check `power`: a host is cut off, and only its watchdog can prove that it is off.
//! Corosync, sbd and Pacemaker are Debian's, with the settings of their packages and documentation.

use std::path::Path;
use std::time::Duration;

use crate::guests::cluster::address;
use crate::guests::{GuestHardware, QemuGuest, Rack, scripts_dir};
use crate::lab::error::{LabError, Result};
use crate::machines;

const PACKAGES: [&str; 4] = ["corosync", "pacemaker", "pacemaker-cli-utils", "sbd"];
/// The daemons start slowly on an emulated processor.
const START_LIMIT: Duration = Duration::from_secs(240);
/// Far beyond all time-outs.
const RECOVERY_LIMIT: Duration = Duration::from_secs(90);

const TOGETHER: &str = "grep -q 'Online: . a b c .' /os/run/status";
/// What a watchdog proves without a shared disk is off by default; -1 is twice the time-out of sbd. The workload prefers its hosts
/// in an order, as those of Palisade do.
const CONFIGURATION: [&str; 4] = [
    "crm_attribute --name stonith-watchdog-timeout --update=-1",
    "cibadmin --create --scope resources --xml-text '<primitive id=\"log\" class=\"ocf\" provider=\"pacemaker\" type=\"Dummy\"/>'",
    "cibadmin --create --scope constraints --xml-text '<rsc_location id=\"first\" rsc=\"log\" node=\"a\" score=\"200\"/>'",
    "cibadmin --create --scope constraints --xml-text '<rsc_location id=\"second\" rsc=\"log\" node=\"b\" score=\"100\"/>'",
];
const RUNS: &str = "test -e /os/run/Dummy-log.state";

/// Measures it so many times.
///
/// # Errors
/// Pacemaker does not come up, or the workload does not run elsewhere.
pub fn run(times: usize) -> Result<()> {
    let disk = machines::ensure_guest_disk(&PACKAGES)?;
    let rack = Rack::new()?;
    let start = |id, name, turn| host(&rack, &disk, id, name, turn);
    let (mut a, mut b, _c) = (start(0, "a", 0)?, start(1, "b", 0)?, start(2, "c", 0)?);
    wait(&mut a, START_LIMIT, TOGETHER)?;
    for command in CONFIGURATION {
        a.run(&format!("in-debian {command}"))?;
    }
    let mut all = Vec::new();
    for turn in 0..times {
        if turn > 0 {
            drop(a);
            a = start(0, "a", turn)?;
        }
        wait(&mut a, START_LIMIT, RUNS)?;
        let (cut, bitten) = a.cut_off_until_reset(RECOVERY_LIMIT)?;
        wait(&mut b, RECOVERY_LIMIT, RUNS)?;
        let took = cut.elapsed();
        println!(
            "the watchdog bit after {:.1} s, log ran on b after {:.1} s",
            bitten.as_secs_f64(),
            took.as_secs_f64()
        );
        all.push(took.as_millis().try_into().unwrap_or(u64::MAX));
    }
    super::bench::report_case("cord pulled, Pacemaker", all, None);
    Ok(())
}

/// A host that takes part, in a Debian of its own.
fn host(rack: &Rack, disk: &Path, id: usize, name: &str, turn: usize) -> Result<QemuGuest> {
    let mut hardware = GuestHardware::default();
    hardware.memory_mib = 768;
    hardware.add_device(["-device", "i6300esb", "-action", "watchdog=poweroff"]).add_lan(id).add_disk(disk);
    for script in ["debian", "pacemaker"] {
        hardware.files.add_file(&scripts_dir().join(script), &format!("/opt/{script}"))?;
    }
    let mut guest = QemuGuest::start(rack, &format!("{name}-{turn}"), hardware)?;
    guest.configure_network(name, &address(id))?;
    guest.mount_disk("/os")?;
    let start = format!("pacemaker {} {} {}", address(0), address(1), address(2));
    let started = guest.try_run_within(START_LIMIT, &start)?;
    if started.exit_code != Some(0) {
        return Err(LabError::new(format!("guest {name}: {start}: {}", started.text)));
    }
    Ok(guest)
}

/// Waits until a shell condition holds; what does not come is told with what Pacemaker said last.
fn wait(guest: &mut QemuGuest, limit: Duration, condition: &str) -> Result<()> {
    guest.wait_for(limit, condition).map_err(|trouble| {
        let words = guest.try_run("cat /os/run/status; tail -n 30 /os/var/log/pacemaker/pacemaker.log");
        LabError::new(format!("{trouble}\n{}", words.map(|words| words.text).unwrap_or_default()))
    })
}
