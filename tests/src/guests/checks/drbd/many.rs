//! Many DRBD resources on one pair of hosts. Nothing writes to any but the first.

use std::time::{Duration, Instant};

use super::guest::run;
use super::pair::{HOSTS, Load, Pair};
use crate::guests::Rack;
use crate::guests::checks::expect;
use crate::lab::trouble::{Context, Result};

/// An emulated host takes so many over without missing its heartbeats.
const CARRIED: usize = 16;
const MOST: usize = 64;
/// So many are added at a time.
const STEP: usize = 8;
/// In KiB, with each page counted once that two processes share.
const MEMORY: &str = "for pid in $(pidof palisade-agent) $(ps -o pid,args | awk '/[k]eep-drbd/ { print $1 }'); do \
    awk '/^Pss:/ { print $2 }' /proc/$pid/smaps_rollup; done";

pub(in crate::guests::checks) fn measure(rack: &Rack) -> Result<()> {
    let mut pair = Pair::start(rack, Load::Records)?;
    let alone = lose_each(&mut pair, 1).during("one resource")?;
    add(&mut pair, 1, CARRIED).during("resources are added")?;
    let among_many = lose_each(&mut pair, CARRIED).during("many resources")?;
    let ratios: Vec<f64> =
        among_many.iter().zip(alone).map(|(many, one)| many.div_duration_f64(one)).collect();
    println!(
        "with {CARRIED} resources, writes wait {ratios:.1?} times as long as with one: without the standby, and without the primary"
    );
    add(&mut pair, CARRIED, MOST).during("more resources are added")?;
    for id in 0..HOSTS.len() {
        let memory = pair.guest(id)?.run(MEMORY)?;
        let each: Vec<u64> = memory.lines().filter_map(|line| line.parse().ok()).collect();
        expect(each.len() == 2, || format!("not one agent and one keeper: {memory}"))?;
        println!("with {MOST} resources, agent and keeper take {each:?} KiB");
    }
    pair.has_all().map(drop)
}

/// Returns the times until writes go on after the death of the standby, and after that of the primary.
fn lose_each(pair: &mut Pair<'_>, resources: usize) -> Result<Vec<Duration>> {
    let lose = |is_standby: bool| {
        let primary = pair.repair()?;
        let lost = if is_standby { 1 - primary } else { primary };
        pair.switch_off(lost)?;
        let begun = Instant::now();
        pair.goes_on()?;
        let took = begun.elapsed();
        pair.wait(1 - lost, &has_lines("ro:Primary/Unknown.* r-", resources))?;
        pair.bring_back(lost)?;
        await_complete(pair, resources).map(|()| took)
    };
    [true, false].into_iter().map(lose).collect()
}

fn has_lines(pattern: &str, count: usize) -> String {
    format!("[ $(grep -c '{pattern}' /proc/drbd) = {count} ]")
}

fn await_complete(pair: &mut Pair<'_>, resources: usize) -> Result<()> {
    let complete =
        format!("[ $(palisade copy list --json | grep -o '\"complete\":true' | wc -l) = {} ]", 2 * resources);
    (0..HOSTS.len()).try_for_each(|id| {
        pair.wait(id, &format!("{} && {complete}", has_lines("Primary.*UpToDate/UpToDate", resources)))
    })
}

/// Adds the resources with the numbers from `first` to before `end`.
fn add(pair: &mut Pair<'_>, first: usize, end: usize) -> Result<()> {
    for from in (first..end).step_by(STEP) {
        let until = end.min(from + STEP);
        let names =
            |suffix: &str| (from..until).map(|number| format!("r{number}{suffix} ")).collect::<String>();
        pair.resources = until;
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
        pair.wait(0, &has_lines("cs:Connected", until))?;
        run(pair, 0, &format!("PATH=/sbin:$PATH drbdadm new-current-uuid --clear-bitmap {}", names("/0")))?;
        (0..HOSTS.len()).try_for_each(|id| run(pair, id, "palisade reload").map(drop))?;
        for number in from..until {
            pair.wait(number % 2, &format!("PATH=/sbin:$PATH palisade copy origin r{number}"))?;
        }
        await_complete(pair, until)?;
    }
    Ok(())
}
