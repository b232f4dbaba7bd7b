//! Measures Pacemaker with sbd in the same situation as the guest check `power`: a host is disconnected, and
//! only its watchdog guarantees that it stops. Corosync, sbd and Pacemaker come from Debian, with their
//! default or documented settings.

use std::path::Path;
use std::time::Duration;

use crate::guests::cluster::address;
use crate::guests::{GuestHardware, QemuGuest, Rack, scripts_dir};
use crate::lab::error::{LabError, Result};
use crate::machines;

const PACKAGES: [&str; 4] = ["corosync", "pacemaker", "pacemaker-cli-utils", "sbd"];
/// The daemons start slowly on an emulated processor.
const START_TIMEOUT: Duration = Duration::from_secs(240);
/// Much longer than all of Pacemaker's timeouts.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

const ALL_ONLINE_COMMAND: &str = "grep -q 'Online: . a b c .' /os/run/status";
/// Enables watchdog fencing without a shared disk, which is off by default. The value -1 means twice the
/// timeout of sbd. The workload prefers its hosts in a fixed order, as in Palisade.
const SETUP_COMMANDS: [&str; 4] = [
    "crm_attribute --name stonith-watchdog-timeout --update=-1",
    "cibadmin --create --scope resources --xml-text '<primitive id=\"log\" class=\"ocf\" provider=\"pacemaker\" type=\"Dummy\"/>'",
    "cibadmin --create --scope constraints --xml-text '<rsc_location id=\"first\" rsc=\"log\" node=\"a\" score=\"200\"/>'",
    "cibadmin --create --scope constraints --xml-text '<rsc_location id=\"second\" rsc=\"log\" node=\"b\" score=\"100\"/>'",
];
const WORKLOAD_RUNS_COMMAND: &str = "test -e /os/run/Dummy-log.state";

/// Measures the failover `times` times.
///
/// # Errors
/// Pacemaker does not come up, or the workload does not run elsewhere.
pub fn run(times: usize) -> Result<()> {
    let disk = machines::ensure_guest_disk(&PACKAGES)?;
    let rack = Rack::new()?;
    let start = |id, name, turn| start_host(&rack, &disk, id, name, turn);
    let (mut a, mut b, _c) = (start(0, "a", 0)?, start(1, "b", 0)?, start(2, "c", 0)?);
    await_condition(&mut a, START_TIMEOUT, ALL_ONLINE_COMMAND)?;
    for command in SETUP_COMMANDS {
        a.run(&format!("in-debian {command}"))?;
    }
    let mut samples = Vec::new();
    for turn in 0..times {
        if turn > 0 {
            drop(a);
            a = start(0, "a", turn)?;
        }
        await_condition(&mut a, START_TIMEOUT, WORKLOAD_RUNS_COMMAND)?;
        let (disconnected_at, time_to_reset) = a.cut_off_until_reset(RECOVERY_TIMEOUT)?;
        await_condition(&mut b, RECOVERY_TIMEOUT, WORKLOAD_RUNS_COMMAND)?;
        let took = disconnected_at.elapsed();
        println!(
            "the watchdog bit after {:.1} s, log ran on b after {:.1} s",
            time_to_reset.as_secs_f64(),
            took.as_secs_f64()
        );
        samples.push(took.as_millis().try_into().unwrap_or(u64::MAX));
    }
    super::bench::report_case("cord pulled, Pacemaker", samples, None);
    Ok(())
}

/// Boots a guest with Debian, and starts Pacemaker in it.
fn start_host(rack: &Rack, disk: &Path, id: usize, name: &str, turn: usize) -> Result<QemuGuest> {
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
    let started = guest.try_run_within(START_TIMEOUT, &start)?;
    if started.exit_code != Some(0) {
        return Err(LabError::new(format!("guest {name}: {start}: {}", started.text)));
    }
    Ok(guest)
}

/// Waits until a shell condition holds. On a timeout, the error includes Pacemaker's status and recent log.
fn await_condition(guest: &mut QemuGuest, limit: Duration, condition: &str) -> Result<()> {
    guest.wait_for(limit, condition).map_err(|error| {
        let diagnostics = guest.try_run("cat /os/run/status; tail -n 30 /os/var/log/pacemaker/pacemaker.log");
        LabError::new(format!(
            "{error}\n{}",
            diagnostics.map(|diagnostics| diagnostics.text).unwrap_or_default()
        ))
    })
}
