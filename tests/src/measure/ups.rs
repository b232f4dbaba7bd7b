//! The power returns, or fails again, at each second of a power-down and of the return. Each host runs the real `upsmon`.
//!
//! The lab is the UPS, whose status the driver `dummy-ups` on host `a` reads. As a real one, it switches its outlets off some time after
//! Debian's hook has ordered that, also with mains, and then on again. NUT has its default settings.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::start_ready_lab;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, clock_ms, shell, wait};
use crate::scenario::check;

const LIMIT: Duration = Duration::from_secs(180);
/// The time from the order to the UPS until its outlets are off (`offdelay` in usbhid-ups(8)).
const OFF_DELAY: Duration = Duration::from_secs(20);
/// An order that is still under way shows within this time.
const QUIET: Duration = Duration::from_secs(8);
/// Each workload needs 2 s to start, and 3 s to stop.
const SLOW: &str = "for unit in db app mail; do mkdir /etc/systemd/system/$unit.service.d && \
    printf '[Service]\\nExecStartPre=/bin/sleep 2\\nExecStop=/bin/sleep 3\\n' >/etc/systemd/system/$unit.service.d/slow.conf; done; \
    systemctl daemon-reload";

/// What happens at the second that a round has.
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

/// Plays each turn at each of these seconds.
///
/// # Errors
/// A workload did not run again by itself, or the UPS has cut the power of a running host.
pub fn run_at_each_second(turns: &[PowerEvent], seconds: std::ops::Range<u64>) -> Result<()> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let lab = start_ready_lab(&LabHardware::read(&tests.join("ups/hardware.toml"))?)?;
    fs::copy(tests.join("machines/ups/nut"), lab.dir.join("shared/nut")).context("copying the script")?;
    for (host, role) in [("a", "primary"), ("b", "secondary"), ("c", "secondary")] {
        lab.run_shell(host, &format!("{SLOW} && sh /srv/nut ups 10.77.1.1 {role}"))?;
    }
    let mut passed = 0;
    for (turn, second) in turns.iter().flat_map(|turn| seconds.clone().map(move |second| (*turn, second))) {
        let told = play(&lab, turn, Duration::from_secs(second))
            .and_then(|told| check::check_invariants(&lab).map(|()| told));
        let round = format!("{turn:?} after {second} s");
        println!(
            "{round}: {}",
            told.map_err(|trouble| LabError::new(format!("{round}: {trouble}\n{}", lab.dump())))?
        );
        passed += 1;
    }
    println!("{passed} passed, 0 failed");
    Ok(())
}

fn play(lab: &Lab, turn: PowerEvent, after: Duration) -> Result<String> {
    let (ups, boots) = (Ups(lab), boot_ids(lab)?);
    ups.report("OB LB")?;
    if matches!(turn, PowerEvent::LowAgain | PowerEvent::DarkAgain) {
        ups.obey()?;
    }
    wait::pause(after);
    match turn {
        PowerEvent::MainsReturn => ups.report("OL")?,
        PowerEvent::LowAgain => ups.report("OB LB").and_then(|()| ups.obey())?,
        PowerEvent::BatteryDies | PowerEvent::DarkAgain => ups.cycle()?,
    }
    let (begun_ms, mut well_since, mut harm) = (clock_ms(), None, Ok(()));
    lab.wait_until(LIMIT, "a cluster that runs everything", |lab| {
        if ups.order().exists() {
            harm = ups.obey();
            if harm.is_err() {
                return Ok(());
            }
        }
        let now = is_well(lab).and_then(|()| boot_ids(lab)).inspect_err(|_| well_since = None)?;
        well_since.take_if(|(then, _)| *then != now);
        let (_, since_ms) = well_since.get_or_insert((now, clock_ms()));
        (Duration::from_millis(clock_ms() - *since_ms) >= QUIET).then_some(()).context("a quiet time")
    })?;
    harm?;
    let booted = boots.iter().zip(boot_ids(lab)?).filter(|(old, new)| *old != new).count();
    let took_ms = well_since.map_or(0, |(_, since_ms)| since_ms - begun_ms);
    Ok(format!("{booted} hosts have booted, and all runs {took_ms} ms after the mains returned"))
}

fn boot_ids(lab: &Lab) -> Result<Vec<String>> {
    lab.hardware
        .hosts
        .iter()
        .map(|host| Ok(lab.shell_output(host, "cat /proc/sys/kernel/random/boot_id")?.text))
        .collect()
}

/// All hosts are members and watch the UPS, none is about to shut down, and all workloads run.
fn is_well(lab: &Lab) -> Result<()> {
    for workload in &lab.hardware.workload {
        (lab.hosts_running(&workload.name).len() == 1)
            .then_some(())
            .context(format!("a run of {}", workload.name))?;
    }
    let well = "systemctl is-active nut-monitor && upsc ups@10.77.1.1 ups.status | grep -x OL && palisade status >/run/status; \
        grep 'connected hosts: a, b, c' /run/status && rm /run/status && ! palisade status | grep 'shut down'";
    lab.hardware.hosts.iter().try_for_each(|host| lab.run_shell(host, well))
}

struct Ups<'a>(&'a Lab);

impl Ups<'_> {
    fn report(&self, status: &str) -> Result<()> {
        // The driver would not read a file again that it has seen empty in the same second.
        let new = self.0.dir.join("shared/new");
        shell::write(&new, &format!("ups.status: {status}\n"), 0o644)?;
        fs::rename(&new, new.with_file_name("ups.dev")).context(new.display())
    }

    /// The file that the primary's order to the UPS leaves.
    fn order(&self) -> std::path::PathBuf {
        self.0.dir.join("shared/cut-ups")
    }

    /// Waits for that order, and carries it out.
    fn obey(&self) -> Result<()> {
        self.0.wait_until(LIMIT, "the order to the UPS", |_| {
            self.order().exists().then_some(()).context("its file")
        })?;
        wait::pause(OFF_DELAY);
        for host in &self.0.hardware.hosts {
            (!self.0.machine(host)?.is_on())
                .then_some(())
                .context(format!("{host} is off when the UPS cuts its outlets"))?;
        }
        self.cycle()
    }

    /// The outlets lose power, and the mains return.
    fn cycle(&self) -> Result<()> {
        let machines = || self.0.hardware.hosts.iter().map(|host| self.0.machine(host));
        machines().try_for_each(|machine| machine?.switch_off())?;
        drop(fs::remove_file(self.order()));
        self.report("OL")?;
        machines().try_for_each(|machine| machine?.switch_on())
    }
}
