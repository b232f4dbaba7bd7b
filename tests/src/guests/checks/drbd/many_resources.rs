//! Many DRBD resources on one pair of hosts. Nothing writes to any but the first.

use std::time::{Duration, Instant};

use crate::guests::Rack;
use crate::guests::checks::ensure;
use crate::guests::checks::host_pair::{HOSTS, HostPair, PairWorkload};
use crate::guests::checks::hypervisor::run;
use crate::lab::error::{Context, Result};
use crate::lab::{Binaries, shell};

/// An emulated host takes so many over without missing its heartbeats.
const CARRIED: usize = 16;
const MOST: usize = 64;
/// So many are added at a time.
const STEP: usize = 8;
/// In KiB, with each page counted once that two processes share.
const MEMORY: &str = "for pid in $(pidof palisade-agent) $(ps -o pid,args | awk '/[k]eep-drbd/ { print $1 }'); do \
    awk '/^Pss:/ { print $2 }' /proc/$pid/smaps_rollup; done";
/// Prints the command for [`Work::read`], which then starts only one program.
const WORK: &str = "echo cat /proc/$(cat /tmp/agent.pid)/stat /proc/$(ps -o pid,args | awk '/[k]eep-drbd/ { print $1; exit }')/stat /proc/stat";
/// The mean of so many starts of a program is steady.
const STARTS: u32 = 30;

pub(in crate::guests::checks) fn measure(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    compare_starts(&mut pair)?;
    let alone = lose_each(&mut pair, 1).context("one resource")?;
    add(&mut pair, 1, CARRIED).context("resources are added")?;
    let among_many = lose_each(&mut pair, CARRIED).context("many resources")?;
    let ratios: Vec<f64> =
        among_many.iter().zip(alone).map(|(many, one)| many.div_duration_f64(one)).collect();
    println!(
        "with {CARRIED} resources, writes wait {ratios:.1?} times as long as with one: without the standby, and without the primary"
    );
    add(&mut pair, CARRIED, MOST).context("more resources are added")?;
    for id in 0..HOSTS.len() {
        let memory = pair.guest(id)?.run(MEMORY)?;
        let each: Vec<u64> = memory.lines().filter_map(|line| line.parse().ok()).collect();
        ensure(each.len() == 2, || format!("not one agent and one keeper: {memory}"))?;
        println!("with {MOST} resources, agent and keeper take {each:?} KiB");
    }
    pair.check_all_records().map(drop)
}

/// Returns the times until writes go on after the death of the standby, and after that of the primary.
fn lose_each(pair: &mut HostPair<'_>, resources: usize) -> Result<Vec<Duration>> {
    let lose = |is_standby: bool| {
        let primary = pair.repair()?;
        let lost = if is_standby { 1 - primary } else { primary };
        let read_work = pair.guest(1 - lost)?.run(WORK)?;
        let before = Work::read(pair, 1 - lost, &read_work)?;
        pair.switch_off(lost)?;
        let begun = Instant::now();
        pair.await_new_writes()?;
        let took = begun.elapsed();
        let work = Work::read(pair, 1 - lost, &read_work)?.since(&before);
        let role = if is_standby { "standby" } else { "primary" };
        println!("with {resources} resources, writes wait {took:.1?} without the {role}. {work}");
        pair.wait_for(1 - lost, &has_lines("ro:Primary/Unknown.* r-", resources))?;
        pair.bring_back(lost)?;
        await_complete(pair, resources).map(|()| took)
    };
    [true, false].into_iter().map(lose).collect()
}

/// What the processor of a host has done, in hundredths of a second.
struct Work {
    busy: u64,
    idle: u64,
    /// In the agent and the keeper, without the programs that they start.
    own: u64,
    /// In the programs of DRBD that the keeper has run to their end.
    tools: u64,
}

impl Work {
    fn read(pair: &mut HostPair<'_>, host: usize, command: &str) -> Result<Self> {
        let text = pair.guest(host)?.run(command.trim())?;
        // The fields are counted from 1, as in proc(5).
        let sum = |line: usize, fields: &[usize]| {
            let field = |number: &usize| {
                text.lines().nth(line)?.split_whitespace().nth(number - 1)?.parse::<u64>().ok()
            };
            fields.iter().map(field).sum::<Option<u64>>().context(format!("the processor times in {text}"))
        };
        let own = sum(0, &[14, 15])? + sum(1, &[14, 15])?;
        Ok(Self { busy: sum(2, &[2, 3, 4, 7, 8])?, idle: sum(2, &[5, 6])?, own, tools: sum(1, &[16, 17])? })
    }

    fn since(&self, before: &Self) -> String {
        let [busy, idle, own, tools] = [
            self.busy - before.busy,
            self.idle.saturating_sub(before.idle),
            self.own - before.own,
            self.tools - before.tools,
        ]
        .map(|ticks| ticks * 10);
        format!(
            "The processor is idle for {idle} ms and busy for {busy} ms: {own} ms in agent and keeper, and {tools} ms in the keeper's drbdadm"
        )
    }
}

/// How much the emulation slows the start of a program down.
fn compare_starts(pair: &mut HostPair<'_>) -> Result<()> {
    let starts = |program: &str| format!("for n in $(seq {STARTS}); do {program} --version; done");
    let (standby, program) = (1 - pair.repair()?, Binaries::find()?.palisade.display().to_string());
    let begun = Instant::now();
    run(pair, standby, &starts("palisade"))?;
    let (emulated, begun) = (begun.elapsed() / STARTS, Instant::now());
    shell::run("sh", &["-c", &starts(&program)])?;
    println!(
        "a start of palisade takes {emulated:.1?} on an emulated host, and {:.1?} on this machine",
        begun.elapsed() / STARTS
    );
    Ok(())
}

fn has_lines(pattern: &str, count: usize) -> String {
    format!("[ $(grep -c '{pattern}' /proc/drbd) = {count} ]")
}

fn await_complete(pair: &mut HostPair<'_>, resources: usize) -> Result<()> {
    let complete =
        format!("[ $(palisade copy list --json | grep -o '\"complete\":true' | wc -l) = {} ]", 2 * resources);
    (0..HOSTS.len()).try_for_each(|id| {
        pair.wait_for(id, &format!("{} && {complete}", has_lines("Primary.*UpToDate/UpToDate", resources)))
    })
}

/// Adds the resources with the numbers from `first` to before `end`.
fn add(pair: &mut HostPair<'_>, first: usize, end: usize) -> Result<()> {
    for from in (first..end).step_by(STEP) {
        let until = end.min(from + STEP);
        let names =
            |suffix: &str| (from..until).map(|number| format!("r{number}{suffix} ")).collect::<String>();
        pair.resource_count = until;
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
        pair.wait_for(0, &has_lines("cs:Connected", until))?;
        run(pair, 0, &format!("PATH=/sbin:$PATH drbdadm new-current-uuid --clear-bitmap {}", names("/0")))?;
        (0..HOSTS.len()).try_for_each(|id| run(pair, id, "palisade reload").map(drop))?;
        for number in from..until {
            pair.wait_for(number % 2, &format!("PATH=/sbin:$PATH palisade copy origin r{number}"))?;
        }
        await_complete(pair, until)?;
    }
    Ok(())
}
