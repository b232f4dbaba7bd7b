//! Checks failover when neither a host nor its BMC answers, as after a power loss. The other hosts must wait
//! until the host's watchdog has certainly reset it, and then take over without a shared disk or an operator.

use std::time::{Duration, Instant};

use super::ensure;
use super::storage::STEP_TIMEOUT;
use crate::guests::Rack;
use crate::guests::cluster::{GuestCluster, GuestClusterOptions};
use crate::lab::error::{Context, Result};

/// The default timeout of the `[watchdog]` section.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time until the reset: three timeouts plus the margin.
const RESET_BOUND: Duration = Duration::from_secs(32);
const WORKLOAD_STATUS_COMMAND: &str = "workload log status";
const FIND_AGENT_COMMAND: &str =
    "grep -lx palisade-agent /proc/[0-9]*/comm | cut -d/ -f3 >/tmp/agent; test -s /tmp/agent";

pub(super) fn check(rack: &Rack) -> Result<()> {
    let mut cluster = GuestCluster::start(
        rack,
        GuestClusterOptions { has_watchdog: true, ..GuestClusterOptions::default() },
    )?;
    cluster.wait_for("a", STEP_TIMEOUT, WORKLOAD_STATUS_COMMAND)?;

    // The disconnected host still has power, so its watchdog must expire before another host takes over. Stop
    // its agent too, which would otherwise kill the workloads, leave the cluster and disarm the watchdog.
    cluster.bmc("a")?.set_silent(true)?;
    let guest = cluster.guest("a")?;
    guest.run(FIND_AGENT_COMMAND)?;
    let disconnected_at = Instant::now();
    guest.send_without_waiting("ip link set eth0 down; kill -STOP $(cat /tmp/agent)")?;
    guest.qmp().await_event("WATCHDOG", RESET_BOUND)?.context("a lives on, cut off: the event WATCHDOG")?;
    let time_to_reset = disconnected_at.elapsed();
    // The timeout is measured from the last feed, which may have been up to a quarter of a timeout before the
    // disconnection.
    ensure(time_to_reset + WATCHDOG_TIMEOUT / 4 >= WATCHDOG_TIMEOUT, || {
        format!("the watchdog bit after {time_to_reset:?}")
    })?;
    let early_status = cluster.guest("b")?.try_run(WORKLOAD_STATUS_COMMAND)?;
    ensure(early_status.exit_code == Some(3), || "log ran on b before a was proven off".into())?;
    cluster.switch_off("a")?;
    cluster.wait_for("b", STEP_TIMEOUT, WORKLOAD_STATUS_COMMAND)?;
    let time_to_failover = disconnected_at.elapsed();
    ensure(time_to_failover >= RESET_BOUND, || {
        format!("log ran on b after {time_to_failover:?}: too early for a proof")
    })?;
    println!(
        "     the watchdog bit after {:.1} s, log ran on b after {:.1} s",
        time_to_reset.as_secs_f64(),
        time_to_failover.as_secs_f64()
    );
    Ok(())
}
