//! Injects faults into two hosts and a witness while a workload writes numbered records to a DRBD resource.
//! After each fault, writes must resume and every acknowledged record must still exist.
//!
//! The *keeper* is the Palisade process that manages the DRBD resources of a host. Hosts have the indexes 0
//! and 1, so `1 - host` is the other host.

pub(super) mod administration;
pub(super) mod disks;
pub(super) mod guest;
pub(super) mod guest_add;
pub(super) mod host_replacement;
pub(super) mod how_to;
pub(super) mod keeper_cleanup;
pub(super) mod many_resources;
pub(super) mod resource;
pub(super) mod speed;
pub(super) mod three_guests;

use std::time::Instant;

use serde_json::json;

use super::ensure;
use super::host_pair::{HOSTS, HostPair, PairWorkload};
use crate::guests::Rack;
use crate::lab::error::{Context, Result};

const SCRUB_COMMAND: &str = "PATH=/opt:/sbin:/bin palisade backup verify shop --live";
const KEEPER_PID: &str = "$(ps -o pid,args | awk '/[k]eep-drbd/ { print $1 }')";

/// A fault that is injected into the cluster.
#[derive(Clone, Copy, Debug)]
enum Fault {
    PrimaryDies,
    StandbyDies,
    PrimaryHangs,
    StandbyHangs,
    HostsPartitioned,
    BothDieAndStandbyReturns,
    BothDieAndPrimaryReturns,
    AgentIsKilled,
    KeeperIsKilled,
    WorkloadMoves,
    PrimaryDiskFails,
}

const FAULTS: [Fault; 11] = [
    Fault::PrimaryDies,
    Fault::StandbyDies,
    Fault::PrimaryHangs,
    Fault::StandbyHangs,
    Fault::HostsPartitioned,
    Fault::BothDieAndStandbyReturns,
    Fault::BothDieAndPrimaryReturns,
    Fault::AgentIsKilled,
    Fault::KeeperIsKilled,
    Fault::WorkloadMoves,
    Fault::PrimaryDiskFails,
];

pub(super) fn check_once(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    [Fault::PrimaryDies, Fault::PrimaryDiskFails]
        .into_iter()
        .try_for_each(|fault| run_round(&mut pair, fault).map(drop))
}

/// Injects each fault twice: first in reverse order, then in the listed order.
pub(super) fn check_repeatedly(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    for (number, fault) in (1..).zip(FAULTS.iter().rev().chain(&FAULTS)) {
        let result = run_round(&mut pair, *fault).context(format!("round {number}, {fault:?}"))?;
        println!("round {number}: {fault:?}, {result}");
    }
    pair.repair()?;
    pair.check_all_records().map(drop)
}

/// Checks that a scrub (an online comparison of the two replicas) finds a block that differs between the
/// disks, and that rebuilding the standby repairs it.
pub(super) fn check_scrub(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    pair.repair()?;
    pair.guest(0)?.run(SCRUB_COMMAND)?;
    // Throttle the standby and pause the writer. The next scrub then has to wait several seconds for the
    // standby while nothing is written, and must still succeed.
    pair.limit_disk(1, 1 << 20, 0)?;
    pair.guest(0)?.run(&format!(
        "kill -STOP $(cat /run/records.pid) && {SCRUB_COMMAND} && kill -CONT $(cat /run/records.pid)"
    ))?;
    pair.guest(1)?.run("dd if=/dev/urandom of=/dev/vda bs=4k seek=512 count=1 conv=notrunc,fsync")?;
    let scrub_output = pair.guest(0)?.try_run(&format!("{SCRUB_COMMAND} 2>&1"))?.text;
    ensure(scrub_output.contains("they differ in 4"), || {
        format!("the scrub has not found the block: {scrub_output}")
    })?;
    pair.guest(0)?.run("palisade copy rebuild shop b --reason corrupt --yes")?;
    pair.wait_for(0, SCRUB_COMMAND)
}

/// Injects one fault, checks the recovery, and returns a summary for the log.
fn run_round(pair: &mut HostPair<'_>, fault: Fault) -> Result<String> {
    let primary = pair.repair()?;
    let started_at = Instant::now();
    inject(pair, fault, primary, 1 - primary)?;
    pair.await_new_writes()?;
    let recovery_s = started_at.elapsed().as_secs_f64();
    let records = pair.check_all_records()?;
    let status = pair.run_on_primary("palisade status | grep 'last failure' || true")?;
    ensure(!status.contains("State change failed"), || format!("the first start has failed: {status}"))?;
    Ok(format!("{records} records, writes went on after {recovery_s:.1} s"))
}

fn inject(pair: &mut HostPair<'_>, fault: Fault, primary: usize, standby: usize) -> Result<()> {
    match fault {
        Fault::PrimaryDies => pair.switch_off(primary),
        Fault::StandbyDies => pair.switch_off(standby),
        Fault::PrimaryHangs => hang(pair, primary),
        Fault::StandbyHangs => hang(pair, standby),
        Fault::HostsPartitioned => pair.guest(primary)?.run("ip link set eth0 down").map(drop),
        Fault::BothDieAndStandbyReturns => power_cycle_both_in_order(pair, standby, primary),
        Fault::BothDieAndPrimaryReturns => power_cycle_both_in_order(pair, primary, standby),
        Fault::AgentIsKilled => pair.restart_agent(primary),
        Fault::KeeperIsKilled => pair.guest(primary)?.run(&format!("kill -KILL {KEEPER_PID}")).map(drop),
        Fault::PrimaryDiskFails => disks::fail_primary_disk(pair, primary),
        Fault::WorkloadMoves => {
            let name = HOSTS.get(standby).context("a name")?;
            pair.guest(primary)?
                .run(&format!("palisade workload move shop --to {name} --reason test"))
                .map(drop)
        }
    }
}

/// Pauses the host's processor. The BMC keeps working.
fn hang(pair: &mut HostPair<'_>, host: usize) -> Result<()> {
    pair.guest(host)?.qmp().execute("stop", &json!({})).map(drop)
}

/// Powers both hosts off, then on one after the other. The first host cannot know whether the second has
/// newer data, so it must wait and report the reason.
fn power_cycle_both_in_order(pair: &mut HostPair<'_>, first: usize, second: usize) -> Result<()> {
    // Freeze the first host, so that it cannot continue alone between the two power-offs.
    pair.guest(first)?.freeze()?;
    pair.switch_off(second)?;
    pair.switch_off(first)?;
    pair.bring_online(first)?;
    // Wait for the first host to become a member. Until then it cannot start any workload, and it may still
    // fence the other host while it forms the cluster.
    pair.wait_for(first, "palisade status | grep -q '^quorate, member'")?;
    let name = HOSTS.get(second).context("a name")?;
    pair.wait_for(first, &format!("palisade status | grep -q 'shop waits for {name},'"))?;
    ensure(pair.primaries().is_empty(), || "a host has become the primary alone".to_owned())?;
    pair.bring_online(second)
}
