//! A host and its BMC are silent, as when both have lost their power: what the watchdog proves, without a shared disk and without a person.

use std::time::{Duration, Instant};

use super::expect;
use super::storage::SOON;
use crate::guests::Rack;
use crate::guests::cluster::{Cluster, Plan};
use crate::lab::trouble::{Context, Result};

/// As `[watchdog]` has it by default.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Three time-outs and the margin.
const BOUND: Duration = Duration::from_secs(32);
const RUNS: &str = "workload log status";
const FIND_AGENT: &str =
    "grep -lx palisade-agent /proc/[0-9]*/comm | cut -d/ -f3 >/tmp/agent; test -s /tmp/agent";

pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut cluster = Cluster::start(rack, Plan { watchdog: true, ..Plan::default() })?;
    cluster.wait("a", SOON, RUNS)?;

    // Cut off, it still has its power: its watchdog bites before anybody takes over. Its agent hangs, because it would
    // otherwise kill the workloads, leave, and stop the watchdog.
    cluster.bmc("a")?.set_silent(true)?;
    let guest = cluster.guest("a")?;
    guest.run(FIND_AGENT)?;
    let cut = Instant::now();
    guest.order("ip link set eth0 down; kill -STOP $(cat /tmp/agent)")?;
    guest.qmp().event("WATCHDOG", BOUND)?.during("a lives on, cut off: the event WATCHDOG")?;
    let bitten = cut.elapsed();
    // It counts from the last feed, and there are four in a time-out.
    expect(bitten + TIMEOUT / 4 >= TIMEOUT, || format!("the watchdog bit after {bitten:?}"))?;
    let early = cluster.guest("b")?.call(RUNS)?;
    expect(early.code == Some(3), || "log ran on b before a was proven off".into())?;
    cluster.switch_off("a")?;
    cluster.wait("b", SOON, RUNS)?;
    let moved = cut.elapsed();
    expect(moved >= BOUND, || format!("log ran on b after {moved:?}: too early for a proof"))?;
    println!(
        "     the watchdog bit after {:.1} s, log ran on b after {:.1} s",
        bitten.as_secs_f64(),
        moved.as_secs_f64()
    );
    Ok(())
}
