//! Checks for false alarms. A healthy cluster runs while every core is loaded, and no host may suspect
//! another.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::{start_ready_lab, test_watchdog};
use crate::lab::error::{Context, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::wait;
use crate::scenario::check;

/// The kinds of journal records that an undisturbed cluster never writes.
const SUSPICIOUS_RECORD_KINDS: [&str; 5] = ["view", "standing", "fence_decided", "dead", "workload"];

/// Busy loops that each occupy a core until this value is dropped.
struct CpuLoad(Vec<Child>);

impl CpuLoad {
    fn start(cores: usize) -> Result<Self> {
        let mut load = Self(Vec::new());
        for _ in 0..cores {
            let mut busy_loop = Command::new("sh");
            busy_loop.args(["-c", "while :; do :; done"]).stdin(Stdio::null());
            load.0.push(busy_loop.spawn().context("a busy loop")?);
        }
        Ok(load)
    }
}

impl Drop for CpuLoad {
    fn drop(&mut self) {
        for busy_loop in &mut self.0 {
            let _ = busy_loop.kill();
            let _ = busy_loop.wait();
        }
    }
}

/// Runs three hosts with short watchdog timeouts under full CPU load for `duration`. Prints any suspicious
/// journal records, and returns whether there were none.
///
/// # Errors
/// The cluster did not come up.
pub fn run(profile: &str, duration: Duration) -> Result<bool> {
    let hardware =
        LabHardware { watchdog: Some(toml::Table::new()), ..LabHardware::with_defaults(3, false, profile) };
    let mut lab = start_ready_lab(&hardware)?;
    hardware.hosts.iter().try_for_each(|host| test_watchdog(&mut lab, host))?;
    // Each watchdog test reboots a host. Wait until the others have recorded the return of the last one.
    wait::pause(Duration::from_secs(3));
    let cores = std::thread::available_parallelism().context("the number of cores")?.get();
    let mark = check::LabMark::now(&lab)?;
    let load = CpuLoad::start(cores)?;
    println!("three hosts, profile {profile}, {cores} cores loaded, {} s untouched", duration.as_secs());
    wait::pause(duration);
    drop(load);
    let lines = mark.records_since(&lab)?;
    let suspicions: Vec<_> =
        lines.iter().filter(|line| SUSPICIOUS_RECORD_KINDS.contains(&line.kind.as_str())).collect();
    for line in &suspicions {
        println!("  {} {} {}", line.boot_ms, line.host, line.text());
    }
    println!("{} suspicions", suspicions.len());
    Ok(suspicions.is_empty())
}
