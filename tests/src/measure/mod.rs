//! What a person looks at rather than passes or fails: the demonstration, the benchmarks, the quiet run.

pub mod backups;
pub mod bench;
pub mod clients;
pub mod databases;
pub mod demo;
pub mod disasters;
pub mod drill_verdicts;
pub mod drills;
pub mod failures;
pub mod hangs;
pub mod host_resources;
pub mod pacemaker;
pub mod plans;
pub mod quiet_run;
pub mod scsi;
pub mod sites;
pub mod throughput;
pub mod ups;
pub mod year_of_events;

use std::time::Duration;

use crate::lab::error::Result;
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, clock_ms};
use crate::scenario::check::{self, LabMark};
use crate::scenario::step::Condition;

/// A cluster of hosts that were switched on together is ready sooner, also on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Far beyond every budget: what takes longer has failed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A lab whose hosts are all quorate, with every fence path proven and `db` running on the first host.
///
/// # Errors
/// It did not come that far in time; the error carries the journals.
pub fn start_ready_lab(hardware: &LabHardware) -> Result<Lab> {
    let lab = Lab::build(hardware)?;
    let mark = LabMark::default();
    let hosts = hardware.hosts.clone();
    let first = hosts.first().cloned().into_iter().collect();
    for wanted in
        [Condition::Quorate(hosts.clone()), Condition::Armed(hosts), Condition::RunsOn("db".into(), first)]
    {
        wait_for(&lab, &mark, READY_TIMEOUT, &wanted)?;
    }
    Ok(lab)
}

/// Lets `palisade check watchdog` reset a host, and waits until the host is back with its feeder.
///
/// # Errors
/// It was not reset, or has not returned.
pub fn test_watchdog(lab: &mut Lab, host: &str) -> Result<()> {
    let steps = format!(
        "agent {host} stop
        wait {host} dead by left within 10s
        on {host} run \"(until palisade check watchdog --yes; do sleep 0.1; done) >/dev/null 2>&1 &\"
        wait off {host} within 20s
        boot {host}
        agent {host} start
        wait view {0} on {host} within 40s
        wait armed {0} within 40s",
        lab.hardware.hosts.join(" ")
    );
    crate::scenario::play_text(lab, &steps)
        .map_err(|trouble| crate::lab::error::LabError::new(format!("{trouble}\n{}", lab.dump())))?;
    let is_short = format!(
        "palisade status --json | jq -e '.hosts[] | select(.name == \"{host}\") | (.watchdog_bound_ms // 1e9) < 16000'"
    );
    lab.wait_until(READY_TIMEOUT, "the short bound", |lab| lab.run_shell(host, &is_short))
}

/// Waits for a condition; a failure carries the journals.
///
/// # Errors
/// It did not become so in time.
pub fn wait_for(lab: &Lab, mark: &LabMark, limit: Duration, wanted: &Condition) -> Result<()> {
    let what = format!("{wanted:?}");
    lab.wait_until(limit, &what, |lab| check::check(lab, mark, wanted))
        .map_err(|trouble| crate::lab::error::LabError::new(format!("{trouble}\n{}", lab.dump())))
}

/// One silent death, measured.
#[derive(Clone, Debug)]
pub struct Death {
    /// When the wires were cut, [`clock_ms`].
    pub killed_ms: u64,
    /// When the workload's first line on a survivor was written.
    pub running_ms: u64,
    /// That survivor.
    pub survivor: String,
}

impl Death {
    /// From the death to the workload's first line elsewhere.
    #[must_use]
    pub fn total_ms(&self) -> u64 {
        self.running_ms.saturating_sub(self.killed_ms)
    }
}

/// Kills the host that runs `db` and waits until a survivor runs it, off having been read.
///
/// # Errors
/// Nobody runs it in time, or somebody does without a proof.
pub fn kill_and_wait(lab: &Lab, victim: &str) -> Result<Death> {
    let mark = LabMark::now(lab)?;
    let killed_ms = clock_ms();
    lab.machine(victim)?.switch_off()?;
    let survivors: Vec<String> = lab.hardware.hosts.iter().filter(|host| *host != victim).cloned().collect();
    wait_for(lab, &mark, RECOVERY_TIMEOUT, &Condition::RunsOn("db".into(), survivors))?;
    check::check(lab, &mark, &Condition::Fenced(victim.into()))?;
    check::check_invariants(lab)?;
    let first = lab
        .workload_runs("db")
        .into_iter()
        .find(|run| run.first_line_at_ms >= killed_ms && run.host != victim);
    let run = crate::lab::error::Context::context(first, "the survivor's first line")?;
    Ok(Death { killed_ms, running_ms: run.first_line_at_ms, survivor: run.host })
}
