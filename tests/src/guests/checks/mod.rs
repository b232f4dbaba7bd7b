//! What is shown with guests: `cargo lab guests`.

mod array;
mod bmc;
mod clock;
mod drbd;
mod feeder;
mod files;
mod initiators;
mod itself;
mod lun;
mod nvme;
mod power;
mod scsi;
mod storage;
mod watchdog;

use std::time::Instant;

use super::{Kernel, Rack};
use crate::lab::trouble::{Result, Trouble};
use crate::side_by_side;

/// A check: its name, what it shows, and how.
type Check = (&'static str, &'static str, fn(&Rack) -> Result<()>);

/// Several run at a time, but only one cluster: the longest ones first, and others between the clusters.
const CHECKS: &[Check] = &[
    (
        "storage-race",
        "the disk's cut releases before a silent BMC answers; hosts that come back open their paths and clear their old keys",
        storage::race,
    ),
    (
        "lun",
        "an initiator that writes is cut off at its target over ssh, and nothing less than its end there is taken for one",
        lun::check,
    ),
    (
        "drbd",
        "the primary of a DRBD resource loses its power, or its disk, and the other host goes on with every acknowledged write",
        drbd::once,
    ),
    (
        "nvme",
        "the driver cuts a host from a namespace of an NVMe target, on every path of it, and takes two hosts with one identifier for no cut",
        nvme::check,
    ),
    (
        "watchdog-bites",
        "an armed watchdog ends its host when the agent is killed or hangs, and when the kernel hangs",
        watchdog::bites,
    ),
    (
        "power",
        "a host and its BMC are silent: its watchdog resets it, and its workload runs elsewhere once that is sure",
        power::check,
    ),
    (
        "watchdog",
        "the agent opens, feeds, hands over and stops the kernel's watchdogs, and refuses those that it could not stop",
        watchdog::obeys,
    ),
    (
        "feeder",
        "a watchdog with a short time-out bears the loss of its feeder, and that of its agent for 7.5 s, and bites before the bound",
        feeder::once,
    ),
    (
        "initiators",
        "a host that is preempted while it is frozen writes nothing any more once it goes on",
        initiators::check,
    ),
    (
        "files",
        "resource agents serve files by NFS from a volume group, which need a kernel of their own",
        files::check,
    ),
    (
        "bmc",
        "a BMC is one and the same from its host, its agent's probe too, and from the network, and its off ends the whole machine",
        bmc::check,
    ),
    (
        "scsi",
        "the driver cuts a host on every path of every disk, and takes nothing less for a proof",
        scsi::check,
    ),
    (
        "clock",
        "the agent tells a clock that something disciplines from one that nothing does, or that may be far off",
        clock::check,
    ),
    (
        "array",
        "the array keeps persistent reservations as the standard says, and has the names that we expect",
        array::check,
    ),
];

/// Run only by their names, because they take too long for every change, or repeat a decision that a cheaper test covers.
const LONG: &[Check] = &[
    (
        "feeder-rounds",
        "the agent, the feeder and the kernel are killed or hang at random moments, and the host is reset before the bound, 30 times",
        feeder::often,
    ),
    (
        "storage-frozen",
        "no BMC answers: a hung host is cut from its disk, only what lives there moves, and it writes nothing any more",
        storage::frozen,
    ),
    (
        "fences-itself",
        "a host whose probe says that it must not go on reboots at once, says why on its console, and its workload runs elsewhere",
        itself::check,
    ),
    (
        "drbd-rounds",
        "the hosts of a DRBD resource die, hang, part and return, 22 times, and no acknowledged write is lost",
        drbd::often,
    ),
    (
        "drbd-disks",
        "the disks of a DRBD resource fail or are replaced, also just before a power failure, and no acknowledged write is lost silently",
        drbd::disks::check,
    ),
    (
        "drbd-keeper",
        "a host that has allowed two primaries is lost and connects again, a refused standby tries again, and a keeper that hangs is killed",
        drbd::keeper::check,
    ),
    (
        "drbd-scrub",
        "a scrub finds a block in which the disks of a DRBD resource differ, and a rebuild of the standby corrects it",
        drbd::scrub,
    ),
    (
        "drbd-guest",
        "a guest on local disks is protected by one command, migrates live, loses its host, is backed up and restored, and no acknowledged write is lost",
        drbd::guest::check,
    ),
    (
        "drbd-guest-disks",
        "a copied guest's disk grows, it gets another one, and it is handed back with every acknowledged write",
        drbd::guest::with_other_disks,
    ),
    (
        "drbd-second-day",
        "on hosts as Debian installs them, a copied guest is backed up, gets a new second host, loses the first one, and is restored in place",
        drbd::second_day::check,
    ),
    (
        "drbd-rebuilt",
        "both hosts of a copied guest are lost, and one command restores the guest on two new ones",
        drbd::second_day::on_rebuilt_cluster,
    ),
    (
        "drbd-migrations",
        "a host, an agent or the link fails at a random moment of a migration on DRBD, 40 times: the guest runs at the end, and no acknowledged write is lost",
        drbd::guest::with_faults,
    ),
    (
        "drbd-adding",
        "`guest add --copy` names what stands against it and goes on after a kill at each step, and a host without the module says so",
        drbd::adding::check,
    ),
    ("drbd-many", "benchmark: memory and takeovers with 64 DRBD resources, against one", drbd::many::measure),
    (
        "drbd-speed",
        "benchmark: writes and the pause of a live migration, against DRBD and `virsh migrate` by hand",
        drbd::speed::measure,
    ),
];

/// Runs the checks of these names (all of `CHECKS` when there is none), `jobs` at a time, each in a rack of its own. Prints one line
/// each and a closing line; says whether all passed.
///
/// # Errors
/// There is no check of one of these names.
pub fn run(names: &[String], jobs: usize) -> Result<bool> {
    let known = || CHECKS.iter().chain(LONG).map(|(name, ..)| *name);
    if let Some(unknown) = names.iter().find(|name| known().all(|known| known != *name)) {
        let known: Vec<&str> = known().collect();
        return Err(Trouble::new(format!("no check {unknown}; there are: {}", known.join(", "))));
    }
    let named = CHECKS.iter().chain(LONG).filter(|(name, ..)| names.iter().any(|wanted| wanted == name));
    let wanted: Vec<&Check> = if names.is_empty() { CHECKS.iter().collect() } else { named.collect() };
    Ok(side_by_side::run(&wanted, jobs, |check| run_one(check)))
}

/// Builds the images that the checks boot.
///
/// # Errors
/// An image cannot be built.
pub fn prepare() -> Result<()> {
    [Kernel::Stable, Kernel::Backport].into_iter().try_for_each(|kernel| Rack::image(kernel).map(drop))?;
    crate::machines::disk(&files::PACKAGES).map(drop)
}

fn run_one((name, shows, check): &Check) -> bool {
    let start = Instant::now();
    let outcome = Rack::new().and_then(|rack| check(&rack));
    let took = start.elapsed().as_secs_f64();
    match outcome {
        Ok(()) => println!("PASS {name} ({took:.1} s): {shows}"),
        Err(ref trouble) => println!("FAIL {name} ({took:.1} s): {trouble}"),
    }
    outcome.is_ok()
}

/// What a check says when it does not hold.
fn expect(holds: bool, otherwise: impl FnOnce() -> String) -> Result<()> {
    if holds { Ok(()) } else { Err(Trouble::new(otherwise())) }
}
