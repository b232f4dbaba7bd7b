//! Measures failover time and memory use with many DRBD resources on one pair of hosts. Only the first
//! resource receives writes. The *keeper* is the Palisade process that manages the DRBD resources of a host.

use std::time::{Duration, Instant};

use crate::guests::Rack;
use crate::guests::checks::ensure;
use crate::guests::checks::host_pair::{HOSTS, HostPair, PairWorkload};
use crate::guests::checks::hypervisor::run;
use crate::lab::error::{Context, Result};
use crate::lab::{Binaries, shell};

/// The number of resources that an emulated host can take over without missing heartbeats.
const FAILOVER_RESOURCES: usize = 16;
const MAX_RESOURCES: usize = 64;
/// The number of resources that are added at a time.
const BATCH_SIZE: usize = 8;
/// Prints the proportional set sizes of the agent and the keeper, in KiB.
const MEMORY_COMMAND: &str = "for pid in $(pidof palisade-agent) $(ps -o pid,args | awk '/[k]eep-drbd/ { print $1 }'); do \
    awk '/^Pss:/ { print $2 }' /proc/$pid/smaps_rollup; done";
/// Prints the command for [`CpuTimes::read`]. Looking the process ids up in advance keeps that work out of
/// the measurement.
const PRINT_STAT_COMMAND_SCRIPT: &str = "echo cat /proc/$(cat /tmp/agent.pid)/stat /proc/$(ps -o pid,args | awk '/[k]eep-drbd/ { print $1; exit }')/stat /proc/stat";
/// How often a program is started to measure its mean start time.
const START_SAMPLES: u32 = 30;

pub(in crate::guests::checks) fn measure(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    compare_start_times(&mut pair)?;
    let single_resource_outages = measure_host_losses(&mut pair, 1).context("one resource")?;
    add_resources(&mut pair, 1, FAILOVER_RESOURCES).context("resources are added")?;
    let many_resource_outages =
        measure_host_losses(&mut pair, FAILOVER_RESOURCES).context("many resources")?;
    let ratios: Vec<f64> = many_resource_outages
        .iter()
        .zip(single_resource_outages)
        .map(|(many, one)| many.div_duration_f64(one))
        .collect();
    println!(
        "with {FAILOVER_RESOURCES} resources, writes wait {ratios:.1?} times as long as with one: without the standby, and without the primary"
    );
    add_resources(&mut pair, FAILOVER_RESOURCES, MAX_RESOURCES).context("more resources are added")?;
    for id in 0..HOSTS.len() {
        let memory = pair.guest(id)?.run(MEMORY_COMMAND)?;
        let sizes_kib: Vec<u64> = memory.lines().filter_map(|line| line.parse().ok()).collect();
        ensure(sizes_kib.len() == 2, || format!("not one agent and one keeper: {memory}"))?;
        println!("with {MAX_RESOURCES} resources, agent and keeper take {sizes_kib:?} KiB");
    }
    pair.check_all_records().map(drop)
}

/// Powers off the standby, and later the primary. Returns how long writes were interrupted in each case.
fn measure_host_losses(pair: &mut HostPair<'_>, resources: usize) -> Result<Vec<Duration>> {
    let measure_loss = |is_standby: bool| {
        let primary = pair.repair()?;
        let lost_host = if is_standby { 1 - primary } else { primary };
        let stat_command = pair.guest(1 - lost_host)?.run(PRINT_STAT_COMMAND_SCRIPT)?;
        let before = CpuTimes::read(pair, 1 - lost_host, &stat_command)?;
        pair.switch_off(lost_host)?;
        let begun = Instant::now();
        pair.await_new_writes()?;
        let took = begun.elapsed();
        let cpu_usage = CpuTimes::read(pair, 1 - lost_host, &stat_command)?.describe_since(&before);
        let role = if is_standby { "standby" } else { "primary" };
        println!("with {resources} resources, writes wait {took:.1?} without the {role}. {cpu_usage}");
        pair.wait_for(1 - lost_host, &drbd_line_count_command("ro:Primary/Unknown.* r-", resources))?;
        pair.bring_online(lost_host)?;
        await_replicas_complete(pair, resources).map(|()| took)
    };
    [true, false].into_iter().map(measure_loss).collect()
}

/// The CPU time counters of a host, in hundredths of a second.
struct CpuTimes {
    busy: u64,
    idle: u64,
    /// Time spent in the agent and the keeper, excluding their children.
    palisade_time: u64,
    /// Time spent in the DRBD tools that the keeper has run to completion.
    tool_time: u64,
}

impl CpuTimes {
    fn read(pair: &mut HostPair<'_>, host: usize, command: &str) -> Result<Self> {
        let text = pair.guest(host)?.run(command.trim())?;
        // The fields are counted from 1, as in proc(5).
        let sum = |line: usize, fields: &[usize]| {
            let field = |number: &usize| {
                text.lines().nth(line)?.split_whitespace().nth(number - 1)?.parse::<u64>().ok()
            };
            fields.iter().map(field).sum::<Option<u64>>().context(format!("the processor times in {text}"))
        };
        let palisade_time = sum(0, &[14, 15])? + sum(1, &[14, 15])?;
        Ok(Self {
            busy: sum(2, &[2, 3, 4, 7, 8])?,
            idle: sum(2, &[5, 6])?,
            palisade_time,
            tool_time: sum(1, &[16, 17])?,
        })
    }

    fn describe_since(&self, before: &Self) -> String {
        let [busy, idle, palisade_time, tool_time] = [
            self.busy - before.busy,
            self.idle.saturating_sub(before.idle),
            self.palisade_time - before.palisade_time,
            self.tool_time - before.tool_time,
        ]
        .map(|ticks| ticks * 10);
        format!(
            "The processor is idle for {idle} ms and busy for {busy} ms: {palisade_time} ms in agent and keeper, and {tool_time} ms in the keeper's drbdadm"
        )
    }
}

/// Prints how much the emulation slows down the start of a program.
fn compare_start_times(pair: &mut HostPair<'_>) -> Result<()> {
    let starts = |program: &str| format!("for n in $(seq {START_SAMPLES}); do {program} --version; done");
    let (standby, program) = (1 - pair.repair()?, Binaries::find()?.palisade.display().to_string());
    let begun = Instant::now();
    run(pair, standby, &starts("palisade"))?;
    let (emulated, begun) = (begun.elapsed() / START_SAMPLES, Instant::now());
    shell::run("sh", &["-c", &starts(&program)])?;
    println!(
        "a start of palisade takes {emulated:.1?} on an emulated host, and {:.1?} on this machine",
        begun.elapsed() / START_SAMPLES
    );
    Ok(())
}

fn drbd_line_count_command(pattern: &str, count: usize) -> String {
    format!("[ $(grep -c '{pattern}' /proc/drbd) = {count} ]")
}

fn await_replicas_complete(pair: &mut HostPair<'_>, resources: usize) -> Result<()> {
    let complete =
        format!("[ $(palisade copy list --json | grep -o '\"complete\":true' | wc -l) = {} ]", 2 * resources);
    (0..HOSTS.len()).try_for_each(|id| {
        pair.wait_for(
            id,
            &format!("{} && {complete}", drbd_line_count_command("Primary.*UpToDate/UpToDate", resources)),
        )
    })
}

/// Adds the resources with the numbers `first..end`.
fn add_resources(pair: &mut HostPair<'_>, first: usize, end: usize) -> Result<()> {
    for batch_start in (first..end).step_by(BATCH_SIZE) {
        let batch_end = end.min(batch_start + BATCH_SIZE);
        let names = |suffix: &str| {
            (batch_start..batch_end).map(|number| format!("r{number}{suffix} ")).collect::<String>()
        };
        pair.resource_count = batch_end;
        for id in 0..HOSTS.len() {
            pair.configure(id)?;
            run(
                pair,
                id,
                &format!(
                    "export PATH=/sbin:$PATH; drbdadm create-md --force {0} && drbdadm up {0}",
                    names("")
                ),
            )?;
        }
        pair.wait_for(0, &drbd_line_count_command("cs:Connected", batch_end))?;
        run(pair, 0, &format!("PATH=/sbin:$PATH drbdadm new-current-uuid --clear-bitmap {}", names("/0")))?;
        (0..HOSTS.len()).try_for_each(|id| run(pair, id, "palisade reload").map(drop))?;
        for number in batch_start..batch_end {
            pair.wait_for(number % 2, &format!("PATH=/sbin:$PATH palisade copy origin r{number}"))?;
        }
        await_replicas_complete(pair, batch_end)?;
    }
    Ok(())
}
