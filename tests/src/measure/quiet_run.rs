//! The quiet run: an untouched cluster with both cores loaded. Nobody may suspect anybody.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::{start_ready_lab, test_watchdog};
use crate::lab::error::{Context, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::wait;
use crate::scenario::check;

/// What a healthy cluster never writes.
const SUSPICIONS: [&str; 5] = ["view", "standing", "fence_decided", "dead", "workload"];

/// Processes that do nothing but use a core each; they end with this value.
struct Load(Vec<Child>);

impl Load {
    fn on(cores: usize) -> Result<Self> {
        let mut load = Self(Vec::new());
        for _ in 0..cores {
            let mut busy = Command::new("sh");
            busy.args(["-c", "while :; do :; done"]).stdin(Stdio::null());
            load.0.push(busy.spawn().context("a busy loop")?);
        }
        Ok(load)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        for busy in &mut self.0 {
            let _ = busy.kill();
            let _ = busy.wait();
        }
    }
}

/// Leaves three hosts with short watchdogs alone for `time` with every core loaded; prints what they suspected and says whether it was nothing.
///
/// # Errors
/// The cluster did not come up.
pub fn run(profile: &str, time: Duration) -> Result<bool> {
    let hardware =
        LabHardware { watchdog: Some(toml::Table::new()), ..LabHardware::with_defaults(3, false, profile) };
    let mut lab = start_ready_lab(&hardware)?;
    hardware.hosts.iter().try_for_each(|host| test_watchdog(&mut lab, host))?;
    // The other hosts note the last arrival a moment later.
    wait::pause(Duration::from_secs(3));
    let cores = std::thread::available_parallelism().context("the number of cores")?.get();
    let mark = check::LabMark::now(&lab)?;
    let load = Load::on(cores)?;
    println!("three hosts, profile {profile}, {cores} cores loaded, {} s untouched", time.as_secs());
    wait::pause(time);
    drop(load);
    let lines = mark.records_since(&lab)?;
    let suspicions: Vec<_> = lines.iter().filter(|line| SUSPICIONS.contains(&line.kind.as_str())).collect();
    for line in &suspicions {
        println!("  {} {} {}", line.boot_ms, line.host, line.text());
    }
    println!("{} suspicions", suspicions.len());
    Ok(suspicions.is_empty())
}
