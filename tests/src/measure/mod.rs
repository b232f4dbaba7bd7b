//! Benchmarks, long randomised runs and the demonstration, which mostly produce output for a person to read.
//! This module has the helpers that they share.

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

/// Long enough for a newly booted cluster to become ready, even on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Much longer than any budget. A recovery that takes longer has failed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a lab, and waits until all hosts have quorum, all fence devices are verified, and the workload `db`
/// runs on the first host.
///
/// # Errors
/// The cluster was not ready in time. The error includes the journals.
pub fn start_ready_lab(hardware: &LabHardware) -> Result<Lab> {
    let lab = Lab::build(hardware)?;
    let mark = LabMark::default();
    let hosts = hardware.hosts.clone();
    let first = hosts.first().cloned().into_iter().collect();
    for condition in
        [Condition::Quorate(hosts.clone()), Condition::Armed(hosts), Condition::RunsOn("db".into(), first)]
    {
        wait_for(&lab, &mark, READY_TIMEOUT, &condition)?;
    }
    Ok(lab)
}

/// Lets `palisade check watchdog` reset a host, and waits until the host has rejoined and uses the short
/// watchdog timeout that a passed test allows.
///
/// # Errors
/// The host was not reset, or did not return.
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
        .map_err(|error| crate::lab::error::LabError::new(format!("{error}\n{}", lab.dump())))?;
    let has_short_bound = format!(
        "palisade status --json | jq -e '.hosts[] | select(.name == \"{host}\") | (.watchdog_bound_ms // 1e9) < 16000'"
    );
    lab.wait_until(READY_TIMEOUT, "the short bound", |lab| lab.run_shell(host, &has_short_bound))
}

/// Waits until a condition holds.
///
/// # Errors
/// The condition did not hold within `limit`. The error includes the journals.
pub fn wait_for(lab: &Lab, mark: &LabMark, limit: Duration, condition: &Condition) -> Result<()> {
    let what = format!("{condition:?}");
    lab.wait_until(limit, &what, |lab| check::check(lab, mark, condition))
        .map_err(|error| crate::lab::error::LabError::new(format!("{error}\n{}", lab.dump())))
}

/// The timing of a failover after a host crash.
#[derive(Clone, Debug)]
pub struct FailoverTiming {
    /// When the host was powered off, according to [`clock_ms`].
    pub killed_ms: u64,
    /// When the workload wrote its first log line on a surviving host.
    pub running_ms: u64,
    /// The host that took over.
    pub survivor: String,
}

impl FailoverTiming {
    /// The failover time in milliseconds.
    #[must_use]
    pub fn total_ms(&self) -> u64 {
        self.running_ms.saturating_sub(self.killed_ms)
    }
}

/// Powers off `victim`, which must be running `db`, and waits until another host runs that workload.
///
/// # Errors
/// No host took over in time, or a host did so before the victim was confirmed to be off.
pub fn kill_and_wait(lab: &Lab, victim: &str) -> Result<FailoverTiming> {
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
    Ok(FailoverTiming { killed_ms, running_ms: run.first_line_at_ms, survivor: run.host })
}
