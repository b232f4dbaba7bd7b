//! A host that fences itself, where its kernel obeys.

use super::ensure;
use super::storage::{DB_RUNS_COMMAND, STEP_TIMEOUT};
use crate::guests::Rack;
use crate::guests::cluster::{GuestCluster, GuestClusterOptions};
use crate::lab::error::{LabError, Result};

/// What it finds must not go on: the whole machine reboots at once, which ends QEMU here, and its workload runs elsewhere.
pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut cluster = GuestCluster::start(
        rack,
        GuestClusterOptions { has_self_fencing: true, ..GuestClusterOptions::default() },
    )?;
    cluster.wait_for("a", STEP_TIMEOUT, DB_RUNS_COMMAND)?;
    let a = cluster.guest("a")?;
    a.run("touch /run/bad")?;
    if !a.await_exit(STEP_TIMEOUT) {
        let words = a.try_run("palisade status; tail -n 8 /var/lib/palisade/journal/*.jsonl")?;
        return Err(LabError::new(format!("a has not rebooted itself: {}", words.text)));
    }
    let console = a.console_output();
    for words in ["reboots this host: memory has failed", "sysrq: Resetting"] {
        ensure(console.contains(words), || format!("the last words of a lack {words:?}: {console}"))?;
    }
    cluster.switch_off("a")?;
    cluster.wait_for("b", STEP_TIMEOUT, DB_RUNS_COMMAND)
}
