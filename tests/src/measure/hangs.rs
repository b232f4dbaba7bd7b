//! How soon a service answers again that hangs, beside Pacemaker with the same intervals.

use std::time::Duration;

use super::bench;
use super::clients::{self, SERVICE_NAME, TIMEOUT};
use super::start_ready_lab;
use crate::lab::error::Result;
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, client, clock_ms, wait, workload};

/// How often both ask the service, and how long they wait for its answer.
const EVERY: Duration = Duration::from_secs(2);
const WITHIN: Duration = Duration::from_secs(1);
/// One interval, three time-outs, the stop and the start.
const BUDGET_MS: u64 = 6_000;

/// Stops the service's process `times` times with SIGSTOP, in ever another phase of its check, and measures until a client gets an answer.
/// Whether each was within the budget.
///
/// # Errors
/// A cluster did not come up, or the service never answered again.
pub fn run(times: usize) -> Result<bool> {
    println!(
        "\nhung service -> first answer to a client, ms; asked every {} ms, within {} ms",
        EVERY.as_millis(),
        WITHIN.as_millis()
    );
    let mut within = true;
    for after in [3, 1] {
        let all = palisade(after, times)?;
        within &= all.iter().all(|took| *took <= BUDGET_MS);
        bench::report_case(&format!("Palisade, after = {after}"), all, Some(BUDGET_MS));
    }
    bench::report_case("Pacemaker (after 1 failure)", pacemaker(times)?, None);
    Ok(within)
}

fn palisade(after: u32, times: usize) -> Result<Vec<u64>> {
    let mut hardware = clients::with_parts(&LabHardware::with_defaults(3, false, "default"));
    let check = format!(
        "check = {{ http = \"http://127.0.0.1:{}/\", every = \"{}ms\", timeout = \"{}ms\", after = {after} }}",
        workload::HTTP_PORT,
        EVERY.as_millis(),
        WITHIN.as_millis()
    );
    for workload in &mut hardware.workload {
        workload.settings = toml::from_str(&check).unwrap_or_default();
    }
    let lab = start_ready_lab(&hardware)?;
    measure(&lab, times, &format!("kill -STOP $(cat /run/{SERVICE_NAME}.pid)"), || {
        // A third failure within ten minutes would move it.
        let order = ["workload", "start", SERVICE_NAME, "--reason", "a measurement"];
        lab.run_cli("a", &order).map(drop)
    })
}

/// Its resource agent asks the same page.
fn pacemaker(times: usize) -> Result<Vec<u64>> {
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
        WITHIN.as_secs(),
        workload::HTTP_PORT
    );
    for host in &lab.hardware.hosts {
        lab.run_shell(host, &agent)?;
    }
    let program = format!("ocf:lab:web op monitor interval={}s timeout=5s", EVERY.as_secs());
    lab.run_shell("a", &clients::pacemaker_config(&program))?;
    measure(&lab, times, &format!("systemctl kill --signal=STOP {SERVICE_NAME}"), || Ok(()))
}

fn measure(lab: &Lab, times: usize, hang: &str, forgive: impl Fn() -> Result<()>) -> Result<Vec<u64>> {
    let mut all = Vec::new();
    for hung in 0..times {
        let host = client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?.host;
        forgive()?;
        // The check knows that it answers, and each time meets it in another phase.
        let phase = EVERY * u32::try_from(hung % 10).unwrap_or(0) / 10;
        wait::pause(EVERY * 2 + phase);
        let since = clock_ms();
        lab.run_shell(&host, hang)?;
        all.push(client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?.at_ms.saturating_sub(since));
    }
    Ok(all)
}
