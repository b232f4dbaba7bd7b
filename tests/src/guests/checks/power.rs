//! A host and its BMC are silent, as when both have lost their power: what the watchdog proves, without a shared disk and without a person.

use std::time::Duration;

use super::expect;
use super::storage::SOON;
use crate::guests::Rack;
use crate::guests::cluster::{Cluster, Plan};
use crate::lab::trouble::Result;

/// As `[watchdog]` has it by default.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Three time-outs and the margin.
const BOUND: Duration = Duration::from_secs(32);
const RUNS: &str = "workload log status";

pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut cluster = Cluster::start(rack, Plan { watchdog: true, ..Plan::default() })?;
    cluster.wait("a", SOON, RUNS)?;

    // Cut off, it still has its power: its watchdog bites before anybody takes over.
    cluster.bmc("a")?.set_silent(true)?;
    let (cut, bitten) = cluster.guest("a")?.cut_off(BOUND)?;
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
