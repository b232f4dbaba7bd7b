//! Measures the resource usage of the agents and the witness, and checks it against the budgets in
//! `tests/BUDGETS.md`.
//!
//! Scenarios check only values that do not depend on the machine: memory, and the rate of event loop
//! iterations ("turns"). CPU time depends on the machine and its load, so only the benchmark checks it
//! ([`crate::measure::bench`]).

use std::fs;
use std::time::Duration;

use crate::lab::error::{Context, LabError, Result};
use crate::lab::{Lab, api, wait};

/// The budget for an agent's resident memory, in KiB.
pub const AGENT_RSS_KIB: u64 = 15 * 1024;
/// The budget for an agent's CPU time, in percent of one core.
pub const AGENT_CPU_PERCENT: f64 = 1.0;
/// The budget for an agent's event loop turns per second, for each host in the cluster. Each peer sends five
/// heartbeats a second, and five more turns are allowed for timers and replies.
const AGENT_TURNS_PER_HOST: f64 = 10.0;
/// The budget for the witness's resident memory, in KiB.
const WITNESS_RSS_KIB: u64 = 3 * 1024;
/// The metric that counts the turns of the event loop.
const LOOP_TURNS_METRIC: &str = "palisade_loop_turns_total";
/// Clock ticks per second in /proc/PID/stat (`getconf CLK_TCK`; 100 on every Linux that we run on).
pub(crate) const TICKS_PER_S: f64 = 100.0;

/// The resources that one process used during a measurement.
#[derive(Clone, Debug)]
pub struct ProcessUsage {
    /// A label such as `agent a` or `witness`.
    pub name: String,
    /// Resident memory at the end, in KiB.
    pub rss_kib: u64,
    /// Processor time, in percent of one core.
    pub cpu_percent: f64,
    /// Processor time of the process's children, in percent of one core.
    pub children_cpu_percent: f64,
    /// Event loop turns per second. `None` for the witness.
    pub loop_turns_per_second: Option<f64>,
}

/// The counters of one process at the start of a measurement.
struct StartSample {
    name: String,
    host: Option<String>,
    pid: i32,
    ticks: Ticks,
    turns: u64,
}

/// Measures all agents and the witness for `duration`.
///
/// # Errors
/// A process is not running, or exited during the measurement.
pub fn measure(lab: &Lab, duration: Duration) -> Result<Vec<ProcessUsage>> {
    let mut processes = Vec::new();
    for (host, machine) in &lab.machines {
        let pid = machine.agent_pid().context(format!("agent of {host}"))?;
        let (name, turns) = (format!("agent {host}"), api::metric(machine, LOOP_TURNS_METRIC)?);
        processes.push(StartSample {
            name,
            host: Some(host.clone()),
            pid,
            ticks: read_cpu_ticks(pid)?,
            turns,
        });
    }
    if let Some(witness) = &lab.witness {
        let pid = i32::try_from(witness.pid().context("witness")?).context("witness")?;
        processes.push(StartSample {
            name: "witness".into(),
            host: None,
            pid,
            ticks: read_cpu_ticks(pid)?,
            turns: 0,
        });
    }
    wait::pause(duration);
    #[expect(clippy::cast_precision_loss, reason = "what happens in a minute")]
    let per_second = |from: u64, to: u64| to.saturating_sub(from) as f64 / duration.as_secs_f64();
    let usage = |StartSample { name, host, pid, ticks: before, turns: turns_before }: StartSample| {
        let turns = host.map(|host| api::metric(lab.machine(&host)?, LOOP_TURNS_METRIC)).transpose()?;
        let now = read_cpu_ticks(pid)?;
        let percent = |before, now| 100.0 * per_second(before, now) / TICKS_PER_S;
        Ok(ProcessUsage {
            name,
            rss_kib: rss_kib(pid)?,
            cpu_percent: percent(before.process_ticks, now.process_ticks),
            children_cpu_percent: percent(before.children_ticks, now.children_ticks),
            loop_turns_per_second: turns.map(|turns| per_second(turns_before, turns)),
        })
    };
    processes.into_iter().map(usage).collect()
}

/// Measures for `duration`, prints the results, and checks memory and event loop turns against their budgets.
///
/// # Errors
/// A budget was exceeded. The message lists all violations.
pub fn check(lab: &Lab, duration: Duration) -> Result<()> {
    let mut violations = Vec::new();
    #[expect(clippy::cast_precision_loss, reason = "a lab's few hosts")]
    let max_turns = AGENT_TURNS_PER_HOST * lab.machines.len() as f64;
    for usage in measure(lab, duration)? {
        let turns = usage
            .loop_turns_per_second
            .map(|turns| format!(", {turns:.1} turns a second"))
            .unwrap_or_default();
        println!(
            "         {}: {} KiB resident, {:.2} % of a core{turns}",
            usage.name, usage.rss_kib, usage.cpu_percent
        );
        let max_rss_kib = if usage.loop_turns_per_second.is_some() { AGENT_RSS_KIB } else { WITNESS_RSS_KIB };
        // The agent locks its code in memory, so only the smaller release build can meet this budget.
        if usage.rss_kib > max_rss_kib && wait::is_benchmark() {
            violations.push(format!("{}: {} KiB resident, at most {max_rss_kib}", usage.name, usage.rss_kib));
        }
        if let Some(turns) = usage.loop_turns_per_second.filter(|turns| *turns > max_turns) {
            violations.push(format!("{}: {turns:.1} turns a second, at most {max_turns}", usage.name));
        }
    }
    if violations.is_empty() { Ok(()) } else { Err(LabError::new(violations.join("; "))) }
}

/// User and system time so far, in clock ticks.
pub(crate) struct Ticks {
    pub(crate) process_ticks: u64,
    /// The time of child processes that have exited.
    pub(crate) children_ticks: u64,
}

/// Reads fields 14 to 17 of `/proc/PID/stat`. See proc(5).
pub(crate) fn read_cpu_ticks(pid: i32) -> Result<Ticks> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).context(format!("process {pid}"))?;
    let (_, after_name) = stat.rsplit_once(") ").context("/proc/PID/stat")?;
    let mut fields = after_name.split(' ').skip(11).map_while(|field| field.parse::<u64>().ok());
    let mut user_plus_system = || fields.next().unwrap_or(0) + fields.next().unwrap_or(0);
    Ok(Ticks { process_ticks: user_plus_system(), children_ticks: user_plus_system() })
}

fn rss_kib(pid: i32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).context(format!("process {pid}"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("VmRSS")?;
    line.trim().trim_end_matches(" kB").parse().context("VmRSS")
}
