//! Measures how soon a hung service answers again. Compares Palisade with Pacemaker, using the same health
//! check intervals.

use std::time::Duration;

use super::bench;
use super::clients::{self, SERVICE_NAME, TIMEOUT};
use super::start_ready_lab;
use crate::lab::error::Result;
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, client, clock_ms, wait, workload};

/// The interval and the timeout of the health check in both systems.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Allows for one interval, three timeouts, and the stop and start of the service.
const BUDGET_MS: u64 = 6_000;

/// Stops the service's process with SIGSTOP `times` times, and measures the time until a client gets an
/// answer. Returns whether all of Palisade's times were within the budget.
///
/// # Errors
/// A cluster did not come up, or the service never answered again.
pub fn run(times: usize) -> Result<bool> {
    println!(
        "\nhung service -> first answer to a client, ms; asked every {} ms, within {} ms",
        CHECK_INTERVAL.as_millis(),
        CHECK_TIMEOUT.as_millis()
    );
    let mut is_within_budget = true;
    for failure_threshold in [3, 1] {
        let samples = measure_palisade(failure_threshold, times)?;
        is_within_budget &= samples.iter().all(|took| *took <= BUDGET_MS);
        bench::report_case(&format!("Palisade, after = {failure_threshold}"), samples, Some(BUDGET_MS));
    }
    bench::report_case("Pacemaker (after 1 failure)", measure_pacemaker(times)?, None);
    Ok(is_within_budget)
}

fn measure_palisade(failure_threshold: u32, times: usize) -> Result<Vec<u64>> {
    let mut hardware = clients::with_parts(&LabHardware::with_defaults(3, false, "default"));
    let check = format!(
        "check = {{ http = \"http://127.0.0.1:{}/\", every = \"{}ms\", timeout = \"{}ms\", after = {failure_threshold} }}",
        workload::HTTP_PORT,
        CHECK_INTERVAL.as_millis(),
        CHECK_TIMEOUT.as_millis()
    );
    for workload in &mut hardware.workload {
        workload.settings = toml::from_str(&check).unwrap_or_default();
    }
    let lab = start_ready_lab(&hardware)?;
    measure(&lab, times, &format!("kill -STOP $(cat /run/{SERVICE_NAME}.pid)"), || {
        // Starting the workload resets its failure count. A third failure within ten minutes would move it.
        let arguments = ["workload", "start", SERVICE_NAME, "--reason", "a measurement"];
        lab.run_cli("a", &arguments).map(drop)
    })
}

/// Measures Pacemaker with a resource agent that requests the same page as Palisade's health check.
fn measure_pacemaker(times: usize) -> Result<Vec<u64>> {
    let lab = clients::start_pacemaker_cluster(&["curl"])?;
    let agent = format!(
        "mkdir -p /usr/lib/ocf/resource.d/lab
cat >/usr/lib/ocf/resource.d/lab/web <<'END'
#!/bin/sh
case $1 in
start) systemctl start {SERVICE_NAME}; until $0 monitor; do sleep 0.1; done;;
stop) systemctl stop {SERVICE_NAME};;
monitor) systemctl -q is-active {SERVICE_NAME} || exit 7
 curl -s -o /dev/null -m {} http://127.0.0.1:{}/ || exit 1;;
meta-data) cat <<XML
<?xml version=\"1.0\"?><resource-agent name=\"web\"><version>1</version><longdesc>x</longdesc><shortdesc>x</shortdesc><parameters/>
<actions><action name=\"start\" timeout=\"20s\"/><action name=\"stop\" timeout=\"20s\"/><action name=\"monitor\" timeout=\"20s\"/>
<action name=\"meta-data\" timeout=\"5s\"/></actions></resource-agent>
XML
esac
END
chmod 755 /usr/lib/ocf/resource.d/lab/web",
        CHECK_TIMEOUT.as_secs(),
        workload::HTTP_PORT
    );
    for host in &lab.hardware.hosts {
        lab.run_shell(host, &agent)?;
    }
    let program = format!("ocf:lab:web op monitor interval={}s timeout=5s", CHECK_INTERVAL.as_secs());
    lab.run_shell("a", &clients::pacemaker_config(&program))?;
    measure(&lab, times, &format!("systemctl kill --signal=STOP {SERVICE_NAME}"), || Ok(()))
}

fn measure(
    lab: &Lab,
    times: usize,
    hang_command: &str,
    reset_failures: impl Fn() -> Result<()>,
) -> Result<Vec<u64>> {
    let mut samples = Vec::new();
    for round in 0..times {
        let host = client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?.host;
        reset_failures()?;
        // Let the health check succeed first, and hang the service at a different point of the interval each
        // time.
        let phase = CHECK_INTERVAL * u32::try_from(round % 10).unwrap_or(0) / 10;
        wait::pause(CHECK_INTERVAL * 2 + phase);
        let since = clock_ms();
        lab.run_shell(&host, hang_command)?;
        samples.push(client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?.at_ms.saturating_sub(since));
    }
    Ok(samples)
}
