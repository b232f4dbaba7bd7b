//! Two hosts and a witness: a disk that DRBD keeps on both hosts, and a workload that writes to it.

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

const SCRUB: &str = "PATH=/opt:/sbin:/bin palisade backup verify shop --live";
const KEEPER_PID: &str = "$(ps -o pid,args | awk '/[k]eep-drbd/ { print $1 }')";

/// What happens to the cluster.
#[derive(Clone, Copy, Debug)]
enum Fault {
    PrimaryDies,
    StandbyDies,
    PrimaryHangs,
    StandbyHangs,
    HostsPart,
    BothDieAndStandbyReturns,
    BothDieAndPrimaryReturns,
    AgentIsKilled,
    KeeperIsKilled,
    Moves,
    PrimaryDiskFails,
}

const FAULTS: [Fault; 11] = [
    Fault::PrimaryDies,
    Fault::StandbyDies,
    Fault::PrimaryHangs,
    Fault::StandbyHangs,
    Fault::HostsPart,
    Fault::BothDieAndStandbyReturns,
    Fault::BothDieAndPrimaryReturns,
    Fault::AgentIsKilled,
    Fault::KeeperIsKilled,
    Fault::Moves,
    Fault::PrimaryDiskFails,
];

pub(super) fn check_once(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    [Fault::PrimaryDies, Fault::PrimaryDiskFails]
        .into_iter()
        .try_for_each(|fault| round(&mut pair, fault).map(drop))
}

/// Each fault twice, in two orders.
pub(super) fn check_repeatedly(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    for (number, fault) in (1..).zip(FAULTS.iter().rev().chain(&FAULTS)) {
        let result = round(&mut pair, *fault).context(format!("round {number}, {fault:?}"))?;
        println!("round {number}: {fault:?}, {result}");
    }
    pair.repair()?;
    pair.check_all_records().map(drop)
}

/// A difference between the disks is found, and is gone after the remedy that the alarm names.
pub(super) fn check_scrub(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    pair.repair()?;
    pair.guest(0)?.run(SCRUB)?;
    // For seconds, the requests of this scrub wait for the standby, and nothing is written.
    pair.limit_disk(1, 1 << 20, 0)?;
    pair.guest(0)?.run(&format!(
        "kill -STOP $(cat /run/records.pid) && {SCRUB} && kill -CONT $(cat /run/records.pid)"
    ))?;
    pair.guest(1)?.run("dd if=/dev/urandom of=/dev/vda bs=4k seek=512 count=1 conv=notrunc,fsync")?;
    let found = pair.guest(0)?.try_run(&format!("{SCRUB} 2>&1"))?.text;
    ensure(found.contains("they differ in 4"), || format!("the scrub has not found the block: {found}"))?;
    pair.guest(0)?.run("palisade copy rebuild shop b --reason corrupt --yes")?;
    pair.wait_for(0, SCRUB)
}

/// Returns the result in words.
fn round(pair: &mut HostPair<'_>, fault: Fault) -> Result<String> {
    let primary = pair.repair()?;
    let begun = Instant::now();
    inject(pair, fault, primary, 1 - primary)?;
    pair.await_new_writes()?;
    let took = begun.elapsed().as_secs_f64();
    let records = pair.check_all_records()?;
    let status = pair.run_on_primary("palisade status | grep 'last failure' || true")?;
    ensure(!status.contains("State change failed"), || format!("the first start has failed: {status}"))?;
    Ok(format!("{records} records, writes went on after {took:.1} s"))
}

fn inject(pair: &mut HostPair<'_>, fault: Fault, primary: usize, standby: usize) -> Result<()> {
    match fault {
        Fault::PrimaryDies => pair.switch_off(primary),
        Fault::StandbyDies => pair.switch_off(standby),
        Fault::PrimaryHangs => hang(pair, primary),
        Fault::StandbyHangs => hang(pair, standby),
        Fault::HostsPart => pair.guest(primary)?.run("ip link set eth0 down").map(drop),
        Fault::BothDieAndStandbyReturns => return_in_turn(pair, standby, primary),
        Fault::BothDieAndPrimaryReturns => return_in_turn(pair, primary, standby),
        Fault::AgentIsKilled => pair.restart_agent(primary),
        Fault::KeeperIsKilled => pair.guest(primary)?.run(&format!("kill -KILL {KEEPER_PID}")).map(drop),
        Fault::PrimaryDiskFails => disks::fail_under_primary(pair, primary),
        Fault::Moves => {
            let name = HOSTS.get(standby).context("a name")?;
            pair.guest(primary)?
                .run(&format!("palisade workload move shop --to {name} --reason test"))
                .map(drop)
        }
    }
}

/// The processor stands still, and the BMC works.
fn hang(pair: &mut HostPair<'_>, host: usize) -> Result<()> {
    pair.guest(host)?.qmp().execute("stop", &json!({})).map(drop)
}

/// Both hosts lose their power. The first to return cannot know whether the other one has gone on alone, and says so.
fn return_in_turn(pair: &mut HostPair<'_>, first: usize, second: usize) -> Result<()> {
    // Neither has the time to go on without the other one.
    pair.guest(first)?.freeze()?;
    pair.switch_off(second)?;
    pair.switch_off(first)?;
    pair.bring_back(first)?;
    // Until then it could start nothing anyway, and its cold start may still order the other host off.
    pair.wait_for(first, "palisade status | grep -q '^quorate, member'")?;
    let name = HOSTS.get(second).context("a name")?;
    pair.wait_for(first, &format!("palisade status | grep -q 'shop waits for {name},'"))?;
    ensure(pair.primaries().is_empty(), || "a host has become the primary alone".to_owned())?;
    pair.bring_back(second)
}
