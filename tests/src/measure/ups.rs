//! Checks that the cluster recovers by itself when mains power returns or fails again at any second of a UPS
//! shutdown or of the following boot. Each host runs the real `upsmon` of Network UPS Tools, with default
//! settings.
//!
//! The test acts as the UPS, and writes its status to a file that the driver `dummy-ups` on host `a` reads.
//! Like a real UPS, it switches its outlets off and on some time after it receives the power-off command from
//! Debian's shutdown hook, even if mains power has returned.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::start_ready_lab;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, clock_ms, shell, wait};
use crate::scenario::check;

const TIMEOUT: Duration = Duration::from_secs(180);
/// The delay between the power-off command and the UPS switching its outlets off (`offdelay` in
/// usbhid-ups(8)).
const OFF_DELAY: Duration = Duration::from_secs(20);
/// The cluster must stay healthy for this long, so that a shutdown that is still in progress would be
/// noticed.
const STABLE_PERIOD: Duration = Duration::from_secs(8);
/// Makes each workload take 2 s to start, and 3 s to stop.
const SLOW_WORKLOADS_COMMAND: &str = "for unit in db app mail; do mkdir /etc/systemd/system/$unit.service.d && \
    printf '[Service]\\nExecStartPre=/bin/sleep 2\\nExecStop=/bin/sleep 3\\n' >/etc/systemd/system/$unit.service.d/slow.conf; done; \
    systemctl daemon-reload";

/// The event that interrupts the shutdown or the boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PowerEvent {
    /// During the power-down, the mains return.
    MainsReturn,
    /// During the power-down, the battery dies.
    BatteryDies,
    /// During the return, the mains fail, and the battery is low at once.
    LowAgain,
    /// During the return, the mains fail, and the battery is empty.
    DarkAgain,
}

/// Plays each event once for each delay in `seconds`.
///
/// # Errors
/// A workload did not run again by itself, or the UPS has cut the power of a running host.
pub fn run_at_each_second(events: &[PowerEvent], seconds: std::ops::Range<u64>) -> Result<()> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let lab = start_ready_lab(&LabHardware::read(&tests.join("ups/hardware.toml"))?)?;
    fs::copy(tests.join("machines/ups/nut"), lab.dir.join("shared/nut")).context("copying the script")?;
    for (host, role) in [("a", "primary"), ("b", "secondary"), ("c", "secondary")] {
        lab.run_shell(host, &format!("{SLOW_WORKLOADS_COMMAND} && sh /srv/nut ups 10.77.1.1 {role}"))?;
    }
    let mut passed = 0;
    for (event, second) in events.iter().flat_map(|event| seconds.clone().map(move |second| (*event, second)))
    {
        let summary = play(&lab, event, Duration::from_secs(second))
            .and_then(|summary| check::check_invariants(&lab).map(|()| summary));
        let round = format!("{event:?} after {second} s");
        println!(
            "{round}: {}",
            summary.map_err(|error| LabError::new(format!("{round}: {error}\n{}", lab.dump())))?
        );
        passed += 1;
    }
    println!("{passed} passed, 0 failed");
    Ok(())
}

fn play(lab: &Lab, event: PowerEvent, delay: Duration) -> Result<String> {
    let (ups, initial_boot_ids) = (SimulatedUps(lab), boot_ids(lab)?);
    ups.set_status("OB LB")?;
    if matches!(event, PowerEvent::LowAgain | PowerEvent::DarkAgain) {
        ups.execute_shutdown_order()?;
    }
    wait::pause(delay);
    match event {
        PowerEvent::MainsReturn => ups.set_status("OL")?,
        PowerEvent::LowAgain => ups.set_status("OB LB").and_then(|()| ups.execute_shutdown_order())?,
        PowerEvent::BatteryDies | PowerEvent::DarkAgain => ups.cycle_outlets()?,
    }
    let (started_at_ms, mut healthy_since, mut shutdown_result) = (clock_ms(), None, Ok(()));
    lab.wait_until(TIMEOUT, "a cluster that runs everything", |lab| {
        if ups.order_file().exists() {
            shutdown_result = ups.execute_shutdown_order();
            if shutdown_result.is_err() {
                return Ok(());
            }
        }
        let current_boots =
            check_healthy(lab).and_then(|()| boot_ids(lab)).inspect_err(|_| healthy_since = None)?;
        healthy_since.take_if(|(earlier_boots, _)| *earlier_boots != current_boots);
        let (_, since_ms) = healthy_since.get_or_insert((current_boots, clock_ms()));
        (Duration::from_millis(clock_ms() - *since_ms) >= STABLE_PERIOD).then_some(()).context("a quiet time")
    })?;
    shutdown_result?;
    let rebooted_count = initial_boot_ids.iter().zip(boot_ids(lab)?).filter(|(old, new)| *old != new).count();
    let took_ms = healthy_since.map_or(0, |(_, since_ms)| since_ms - started_at_ms);
    Ok(format!("{rebooted_count} hosts have booted, and all runs {took_ms} ms after the mains returned"))
}

fn boot_ids(lab: &Lab) -> Result<Vec<String>> {
    lab.hardware
        .hosts
        .iter()
        .map(|host| Ok(lab.shell_output(host, "cat /proc/sys/kernel/random/boot_id")?.text))
        .collect()
}

/// Checks that all workloads run, and that all hosts are connected, monitor the UPS and are not about to shut
/// down.
fn check_healthy(lab: &Lab) -> Result<()> {
    for workload in &lab.hardware.workload {
        (lab.hosts_running(&workload.name).len() == 1)
            .then_some(())
            .context(format!("a run of {}", workload.name))?;
    }
    let is_healthy_command = "systemctl is-active nut-monitor && upsc ups@10.77.1.1 ups.status | grep -x OL && palisade status >/run/status; \
        grep 'connected hosts: a, b, c' /run/status && rm /run/status && ! palisade status | grep 'shut down'";
    lab.hardware.hosts.iter().try_for_each(|host| lab.run_shell(host, is_healthy_command))
}

struct SimulatedUps<'a>(&'a Lab);

impl SimulatedUps<'_> {
    fn set_status(&self, status: &str) -> Result<()> {
        // Replace the file atomically. If the driver saw it empty, it would miss a further change within the
        // same second.
        let new = self.0.dir.join("shared/new");
        shell::write(&new, &format!("ups.status: {status}\n"), 0o644)?;
        fs::rename(&new, new.with_file_name("ups.dev")).context(new.display())
    }

    /// The file that the primary `upsmon` creates when it orders the UPS to switch off.
    fn order_file(&self) -> std::path::PathBuf {
        self.0.dir.join("shared/cut-ups")
    }

    /// Waits for the order to switch off, checks that all hosts shut down in time, and cycles the outlets.
    fn execute_shutdown_order(&self) -> Result<()> {
        self.0.wait_until(TIMEOUT, "the order to the UPS", |_| {
            self.order_file().exists().then_some(()).context("its file")
        })?;
        wait::pause(OFF_DELAY);
        for host in &self.0.hardware.hosts {
            (!self.0.machine(host)?.is_on())
                .then_some(())
                .context(format!("{host} is off when the UPS cuts its outlets"))?;
        }
        self.cycle_outlets()
    }

    /// Cuts the power of all hosts, and restores it with mains power present.
    fn cycle_outlets(&self) -> Result<()> {
        let machines = || self.0.hardware.hosts.iter().map(|host| self.0.machine(host));
        machines().try_for_each(|machine| machine?.switch_off())?;
        drop(fs::remove_file(self.order_file()));
        self.set_status("OL")?;
        machines().try_for_each(|machine| machine?.switch_on())
    }
}
