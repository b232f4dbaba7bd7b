//! Checks that a host reboots itself when a probe with `on_failure = "fence"` fails. The reboot needs a real
//! kernel, so this check runs in guests.

use super::ensure;
use super::storage::{DB_RUNS_COMMAND, STEP_TIMEOUT};
use crate::guests::Rack;
use crate::guests::cluster::{GuestCluster, GuestClusterOptions};
use crate::lab::error::{LabError, Result};

/// Makes the probe fail on host `a`. The host must reboot at once, which terminates QEMU, and its workload
/// must move to host `b`.
pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut cluster = GuestCluster::start(
        rack,
        GuestClusterOptions { has_self_fencing: true, ..GuestClusterOptions::default() },
    )?;
    cluster.wait_for("a", STEP_TIMEOUT, DB_RUNS_COMMAND)?;
    let host_a = cluster.guest("a")?;
    host_a.run("touch /run/bad")?;
    if !host_a.await_exit(STEP_TIMEOUT) {
        let diagnostics = host_a.try_run("palisade status; tail -n 8 /var/lib/palisade/journal/*.jsonl")?;
        return Err(LabError::new(format!("a has not rebooted itself: {}", diagnostics.text)));
    }
    let console = host_a.console_output();
    for expected in ["reboots this host: memory has failed", "sysrq: Resetting"] {
        ensure(console.contains(expected), || format!("the last words of a lack {expected:?}: {console}"))?;
    }
    cluster.switch_off("a")?;
    cluster.wait_for("b", STEP_TIMEOUT, DB_RUNS_COMMAND)
}
