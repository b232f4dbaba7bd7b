//! A host and its BMC are silent, as when both have lost their power: what the watchdog proves, without a shared disk and without a person.

use std::time::{Duration, Instant};

use super::ensure;
use super::storage::STEP_TIMEOUT;
use crate::guests::Rack;
use crate::guests::cluster::{GuestCluster, GuestClusterOptions};
use crate::lab::error::{Context, Result};

/// As `[watchdog]` has it by default.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Three time-outs and the margin.
const BOUND: Duration = Duration::from_secs(32);
const RUNS: &str = "workload log status";
const FIND_AGENT: &str =
    "grep -lx palisade-agent /proc/[0-9]*/comm | cut -d/ -f3 >/tmp/agent; test -s /tmp/agent";

pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut cluster = GuestCluster::start(
        rack,
        GuestClusterOptions { has_watchdog: true, ..GuestClusterOptions::default() },
    )?;
    cluster.wait_for("a", STEP_TIMEOUT, RUNS)?;

    // Cut off, it still has its power: its watchdog bites before anybody takes over. Its agent hangs, because it would
    // otherwise kill the workloads, leave, and stop the watchdog.
    cluster.bmc("a")?.set_silent(true)?;
    let guest = cluster.guest("a")?;
    guest.run(FIND_AGENT)?;
    let cut = Instant::now();
    guest.send_without_waiting("ip link set eth0 down; kill -STOP $(cat /tmp/agent)")?;
    guest.qmp().await_event("WATCHDOG", BOUND)?.context("a lives on, cut off: the event WATCHDOG")?;
    let bitten = cut.elapsed();
    // It counts from the last feed, and there are four in a time-out.
    ensure(bitten + TIMEOUT / 4 >= TIMEOUT, || format!("the watchdog bit after {bitten:?}"))?;
    let early = cluster.guest("b")?.try_run(RUNS)?;
    ensure(early.exit_code == Some(3), || "log ran on b before a was proven off".into())?;
    cluster.switch_off("a")?;
    cluster.wait_for("b", STEP_TIMEOUT, RUNS)?;
    let moved = cut.elapsed();
    ensure(moved >= BOUND, || format!("log ran on b after {moved:?}: too early for a proof"))?;
    println!(
        "     the watchdog bit after {:.1} s, log ran on b after {:.1} s",
        bitten.as_secs_f64(),
        moved.as_secs_f64()
    );
    Ok(())
}
