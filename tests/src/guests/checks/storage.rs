//! Checks storage fencing in a three-host cluster whose victim has an unresponsive BMC.
//!
//! Removing a host's reservation keys makes it safe to move the workload `db`, which only writes to the
//! shared disk. The workload `log` does not use that disk, so it may move only once the host is confirmed to
//! be off.

use std::time::Duration;

use super::ensure;
use crate::guests::Rack;
use crate::guests::cluster::{GuestCluster, GuestClusterOptions};
use crate::lab::error::Result;

/// Fencing a host and starting workloads takes seconds on emulated processors.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough for the BMC's retries to run out, after which fencing escalates to the disk.
const ESCALATION_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const DB_RUNS_COMMAND: &str = "workload db status && test -s /tmp/written";

/// Freezes a host and its BMC during writes. The host must be cut off from the disk, and only `db` may move.
pub(super) fn check_frozen_host(rack: &Rack) -> Result<()> {
    let mut cluster = GuestCluster::start(rack, GuestClusterOptions::default())?;
    cluster.wait_for("a", STEP_TIMEOUT, DB_RUNS_COMMAND)?;
    cluster.wait_for("a", STEP_TIMEOUT, "workload log status")?;
    cluster.bmc("a")?.set_silent(true)?;
    cluster.guest("a")?.freeze()?;

    cluster.wait_for("b", ESCALATION_TIMEOUT, &journal_contains_command("\"kind\":\"isolated\""))?;
    cluster.wait_for("b", STEP_TIMEOUT, DB_RUNS_COMMAND)?;
    cluster.wait_for("b", STEP_TIMEOUT, "palisade status | grep -q 'isolated'")?;
    cluster.wait_for("b", STEP_TIMEOUT, "palisade status | grep -q 'a cannot be fenced'")?;
    let keys = cluster.array().reservations(0)?;
    ensure(!keys.contains("iqn.2026-11.lab:a"), || format!("a is registered still: {keys}"))?;
    // Host `a` is not confirmed to be off, so it may still be running `log`.
    for host in ["b", "c"] {
        let log_status = cluster.guest(host)?.try_run("workload log status")?;
        ensure(log_status.exit_code == Some(3), || {
            format!("log runs on {host}, and a's power is not confirmed off")
        })?;
    }

    // Pause the writer on `b`, so that a late write from `a` would remain visible on the disk.
    cluster.guest("b")?.run("kill -STOP $(cat /run/db.pid)")?;
    cluster.wait_for("b", STEP_TIMEOUT, NO_WRITE_IN_FLIGHT_COMMAND)?;
    cluster.guest("b")?.run(DISK_UNCHANGED_COMMAND)?;
    cluster.guest("a")?.thaw()?;
    // The disk rejects the pending and later writes of `a`, and the agent on `a` stops its workloads.
    cluster.wait_for("a", STEP_TIMEOUT, "! workload db status && ! workload log status")?;
    let late_write = "dd if=/bin/busybox of=/dev/sda bs=4096 seek=1 count=1 oflag=direct";
    let late_write = cluster.guest("a")?.try_run(late_write)?;
    ensure(late_write.exit_code != Some(0), || "a wrote after it was cut".into())?;
    cluster.guest("b")?.run(DISK_UNCHANGED_COMMAND)?;
    cluster.guest("b")?.run("rm /tmp/written && kill -CONT $(cat /run/db.pid)")?;
    cluster.wait_for("b", STEP_TIMEOUT, DB_RUNS_COMMAND)
}

/// Succeeds once every `dd` has finished. A zombie counts as finished, because its stopped parent cannot reap
/// it.
const NO_WRITE_IN_FLIGHT_COMMAND: &str =
    "( for pid in $(pidof dd); do grep -q '^State:.*Z' /proc/$pid/status || exit 1; done )";
/// Succeeds if the first block holds the name of `b` and the second is empty. The read bypasses the page
/// cache.
const DISK_UNCHANGED_COMMAND: &str = "dd if=/dev/sda of=/tmp/blocks bs=4096 count=2 iflag=direct 2>/dev/null && \
                         test \"$(head -n 1 /tmp/blocks)\" = b && test \"$(tail -c 4096 /tmp/blocks | tr -d '\\000' | wc -c)\" -eq 0";

/// Fences a host through its BMC and through the disk at the same time. `db` must move as soon as the disk is
/// fenced, and `log` once the BMC answers again. Then checks that rebooted hosts register each path and
/// remove their old keys.
pub(super) fn check_fence_race(rack: &Rack) -> Result<()> {
    let mut cluster = GuestCluster::start(
        rack,
        GuestClusterOptions { races_storage_and_power: true, ..GuestClusterOptions::default() },
    )?;
    cluster.wait_for("a", STEP_TIMEOUT, DB_RUNS_COMMAND)?;
    cluster.wait_for("a", STEP_TIMEOUT, "workload log status")?;
    cluster.bmc("a")?.set_silent(true)?;
    cluster.switch_off("a")?;

    cluster.wait_for("b", STEP_TIMEOUT, DB_RUNS_COMMAND)?;
    cluster.wait_for("b", STEP_TIMEOUT, &journal_contains_command("\"kind\":\"isolated\""))?;
    let death_record_search = cluster.guest("b")?.try_run(&journal_contains_command(DEAD_RECORD))?;
    ensure(death_record_search.exit_code != Some(0), || {
        "a is proven dead, and its BMC has not answered".into()
    })?;

    cluster.bmc("a")?.set_silent(false)?;
    cluster.wait_for("b", ESCALATION_TIMEOUT, &journal_contains_command(DEAD_RECORD))?;
    cluster.wait_for("b", STEP_TIMEOUT, "workload log status")?;
    cluster.switch_on("a")?;
    cluster.await_ready()?;
    ensure(count_registrations(&mut cluster, "a")? == 2, || {
        "a is not registered once on each of its two paths".into()
    })?;

    let await_write_command = "rm /tmp/written && until test -s /tmp/written; do usleep 20000; done";
    cluster.guest("b")?.run(await_write_command)?;
    cluster.switch_off("c")?;
    cluster.switch_on("c")?;
    cluster.await_ready()?;
    ensure(count_registrations(&mut cluster, "c")? == 1, || {
        "c has not cleared the key of its last life".into()
    })?;
    cluster.guest("b")?.run(await_write_command)?;
    Ok(())
}

/// Returns the number of registrations that the array holds for a host.
fn count_registrations(cluster: &mut GuestCluster<'_>, host: &str) -> Result<usize> {
    Ok(cluster.array().reservations(0)?.matches(&format!("iqn.2026-11.lab:{host},")).count())
}

/// Matches the journal record that a host is confirmed to be off.
const DEAD_RECORD: &str = "\"kind\":\"dead\"";

/// Returns a command that succeeds if the journal contains `text`.
fn journal_contains_command(text: &str) -> String {
    format!("grep -q '{text}' /var/lib/palisade/journal/*.jsonl")
}
