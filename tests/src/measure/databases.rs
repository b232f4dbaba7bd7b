//! A PostgreSQL database of which two hosts keep a copy, with real servers and clients, while hosts die, hang, part and return. No
//! acknowledged row may be missing afterwards.

mod administrator;
pub mod daily;
pub mod patroni;
mod promise;
pub mod rounds;

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::bench;
use crate::lab::hardware::{Disk, Hardware};
use crate::lab::trouble::{Context, Result, Trouble};
use crate::lab::writers::Writers;
use crate::lab::{Lab, clock_ms, disk, shell, wait};

const WORKLOAD: &str = "db";
const ADDRESS: &str = "10.77.1.50";
/// For everything to be well again. Replacing a whole copy on a busy machine takes the longest.
pub(super) const WELL: Duration = Duration::from_secs(90);

pub(super) const LARGEST_BUDGET: u8 = 31;

/// A hanging database is noticed in this time.
const NOTICED: Duration = Duration::from_secs(15);

/// In the folder of the database's hosts.
pub(super) const SET_UP: &str = "set-up";
const TABLE: &str = "runuser -u postgres -- psql -q -c 'create role client superuser login' -c 'create table written (number int primary key)'";

const FILL: &str =
    "fallocate -l $(df --output=avail -B1 /var/lib/postgresql | tail -1) /var/lib/postgresql/ballast";
/// The standby has to log in again afterwards.
const OTHER_PASSWORD: &str = "timeout 5 runuser -u postgres -- psql -c \"alter role palisade password 'other'\" \
    -c 'select pg_terminate_backend(pid) from pg_stat_replication'";

/// What happens to the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    PrimaryDies,
    StandbyDies,
    BothDie,
    PrimaryHangs,
    StandbyHangs,
    HostsPart,
    PostmasterStops,
    PrimaryServerFreezes,
    StandbyServerFreezes,
    PostmasterIsKilled,
    AgentRestarts,
    AgentIsKilled,
    KeeperIsKilled,
    Moves,
    DiskFills,
    DiskHangs,
    StandbyIsPromoted,
    PasswordChanges,
    RebuildOnFullDisk,
    /// The rounds meet this by chance.
    PromotedInTakeover,
}

/// Measures `times` deaths of the primary's host, and as many deaths and hangs of the standby's host, until clients have the next acknowledged
/// write.
///
/// # Errors
/// The database did not come back.
pub fn deaths(times: usize) -> Result<()> {
    let (mut lab, writers) = begin(Some(LARGEST_BUDGET))?;
    println!("{:<28} {:>8} {:>8} {:>8}", "ms without a write", "median", "best", "worst");
    for (name, fault) in [
        ("the primary's host dies", Fault::PrimaryDies),
        ("the standby's host dies", Fault::StandbyDies),
        ("the standby's host hangs", Fault::StandbyHangs),
    ] {
        let mut took = Vec::new();
        for _ in 0..times {
            let (primary, other) = roles(&lab)?;
            let begun = clock_ms();
            inject(&mut lab, fault, &primary, &other)?;
            // A write that was under way may still be acknowledged.
            let struck = clock_ms() + 100;
            lab.wait_until(WELL, "a write after the fault", |_| {
                writers.first_after(struck).map(drop).during("an acknowledged row")
            })?;
            took.push(writers.longest_gap_ms(begun));
            return_all(&mut lab, &writers)?;
            writers.check()?;
        }
        bench::row(name, took, None);
    }
    Ok(())
}

/// What the databases say, for the person who reads about a failure.
pub(super) fn story(lab: &Lab) -> String {
    let ask = "palisade status; tail -n 40 /run/palisade/workload-1.out; cat /var/lib/postgresql/${PG}/main/palisade-copy.json; echo; \
        tail -n 2 /etc/postgresql/${PG}/main/conf.d/palisade.conf; tail -n 15 /var/log/postgresql/*.log; ps ax -o pid,args | grep '[p]ostgres'";
    let mut story = lab.dump();
    for host in &lab.hardware.hosts {
        let words = lab.told(host, ask).map_or_else(|trouble| trouble.to_string(), |told| told.text);
        story.push_str(&format!("--- {host}: the database\n{words}\n"));
    }
    story
}

/// Faults that nobody repairs: the cluster alone brings the database back, on whichever host. A dead standby stops nothing.
///
/// # Errors
/// Clients could not write any more, or an acknowledged row is missing.
pub fn hangs() -> Result<()> {
    let (mut lab, writers) = begin(None)?;
    for fault in [
        Fault::PromotedInTakeover,
        Fault::StandbyDies,
        Fault::PostmasterIsKilled,
        Fault::PostmasterStops,
        Fault::PrimaryServerFreezes,
        Fault::DiskFills,
        Fault::DiskHangs,
    ] {
        let (primary, other) = roles(&lab)?;
        let begun = clock_ms();
        inject(&mut lab, fault, &primary, &other)?;
        // A hang is noticed only after some seconds.
        wait::pause(NOTICED);
        let held = lab.wait_until(WELL, "a write after the fault", |_| {
            let fresh = writers.first_after(clock_ms().saturating_sub(500));
            fresh.map(drop).during("an acknowledged row")
        });
        held.map_err(|trouble| Trouble::new(format!("{fault:?}: {trouble}\n{}", story(&lab))))?;
        let (now, _) = roles(&lab)?;
        println!(
            "{fault:?}: no write for {} ms, then on {}",
            writers.longest_gap_ms(begun),
            if now == primary { "the same host" } else { "the other host" }
        );
        return_all(&mut lab, &writers)?;
        writers.check()?;
    }
    Ok(())
}

pub(super) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("databases")
}

/// With a `budget` for fences, no host is quarantined either.
pub(super) fn begin(budget: Option<u8>) -> Result<(Lab, Writers)> {
    begin_on(Hardware::read(&folder().join("hardware.toml"))?, budget)
}

/// With its default settings, PostgreSQL keeps more WAL than the usual disks of the lab hold.
fn begin_with_large_disks(budget: Option<u8>) -> Result<(Lab, Writers)> {
    let mut hardware = Hardware::read(&folder().join("hardware.toml"))?;
    hardware.disk.values_mut().for_each(|disk| *disk = Disk::Large);
    begin_on(hardware, budget)
}

pub(super) fn begin_on(mut hardware: Hardware, budget: Option<u8>) -> Result<(Lab, Writers)> {
    if let Some(budget) = budget {
        hardware.fencing.insert("budget".to_owned(), budget.into());
        hardware.fencing.insert("quarantine_after".to_owned(), 0.into());
    }
    let mut lab = Lab::build(&hardware)?;
    let begun = set_up(&mut lab);
    let writers = begun.map_err(|trouble| Trouble::new(format!("{trouble}\n{}", story(&lab))))?;
    Ok((lab, writers))
}

fn set_up(lab: &mut Lab) -> Result<Writers> {
    let script = shell::read(&folder().join(SET_UP))?;
    let hosts = lab.hardware.workload.first().map(|database| database.hosts.clone()).unwrap_or_default();
    hosts.iter().rev().try_for_each(|host| lab.shell(host, &script))?;
    lab.wait_until(WELL, "the first start", |lab| roles(lab).map(drop))?;
    lab.shell("a", TABLE)?;
    let writers = Writers::start(lab, ADDRESS)?;
    if lab.hardware.sites.is_none() {
        return_all(lab, &writers)?;
    }
    Ok(writers)
}

/// The host with the primary, and the other one.
pub(super) fn roles(lab: &Lab) -> Result<(String, String)> {
    let primary = lab.runs_on(WORKLOAD).first().cloned().during("a host that runs the database")?;
    let other = lab.hardware.hosts.iter().find(|host| **host != primary).cloned().during("another host")?;
    Ok((primary, other))
}

pub(super) fn inject(lab: &mut Lab, fault: Fault, primary: &str, other: &str) -> Result<()> {
    match fault {
        Fault::PrimaryDies => lab.machine(primary)?.switch_off(),
        Fault::StandbyDies => lab.machine(other)?.switch_off(),
        Fault::BothDie => {
            lab.machine(other)?.switch_off()?;
            lab.machine(primary)?.switch_off()?;
            // The one that comes back alone may lack writes.
            lab.machine(other)?.switch_on()
        }
        Fault::PrimaryHangs => lab.machine(primary)?.freeze(true),
        Fault::StandbyHangs => lab.machine(other)?.freeze(true),
        Fault::HostsPart => lab.network.part(&[primary.to_owned()], &[other.to_owned()]),
        Fault::PostmasterStops => {
            lab.shell(primary, "kill -STOP $(head -1 /var/lib/postgresql/${PG}/main/postmaster.pid)")
        }
        Fault::PostmasterIsKilled => {
            lab.shell(primary, "kill -KILL $(head -1 /var/lib/postgresql/${PG}/main/postmaster.pid)")
        }
        Fault::PrimaryServerFreezes => lab.shell(primary, "pkill -STOP -x postgres"),
        Fault::StandbyServerFreezes => lab.shell(other, "pkill -STOP -x postgres"),
        Fault::DiskFills => lab.shell(primary, FILL),
        Fault::StandbyIsPromoted => lab.shell(other, "pg_ctlcluster ${PG} main promote"),
        Fault::PromotedInTakeover => {
            let begun = clock_ms();
            // The other host then claims the database well before the proof.
            lab.bmc(primary)?.knob("delay", Some("1"))?;
            lab.machine(primary)?.switch_off()?;
            lab.wait_until(WELL, "the claim", |lab| {
                let is_claimed =
                    lab.journal(other)?.iter().any(|line| line.kind == "claimed" && line.boot_ms > begun);
                is_claimed.then_some(()).during("its record")
            })?;
            inject(lab, Fault::StandbyIsPromoted, primary, other)?;
            lab.bmc(primary)?.knob("delay", None)
        }
        Fault::PasswordChanges => lab.shell(primary, OTHER_PASSWORD),
        Fault::RebuildOnFullDisk => {
            lab.shell(other, FILL)?;
            lab.cli(other, &["copy", "rebuild", WORKLOAD, other, "--reason", "a test", "--yes"]).map(drop)
        }
        Fault::DiskHangs => disk::hang(&lab.machine(primary)?.dir),
        Fault::AgentRestarts => lab.signal(primary, "USR2"),
        Fault::AgentIsKilled => lab.signal(primary, "KILL"),
        Fault::KeeperIsKilled => lab.shell(primary, "pkill -KILL -f 'keep-copy keep'"),
        Fault::Moves => {
            let order = ["workload", "move", WORKLOAD, "--to", other, "--reason", "a test"];
            lab.cli(primary, &order).map(drop)
        }
    }
}

/// Everything is repaired, and both copies have every write again. Returns the host with the primary, and the other one.
pub(super) fn return_all(lab: &mut Lab, writers: &Writers) -> Result<(String, String)> {
    lab.network.heal(None)?;
    for host in &lab.hardware.hosts {
        let machine = lab.machine(host)?;
        disk::release(&machine.dir);
        // A host that was switched off does not thaw.
        drop(machine.freeze(false));
        if machine.is_on() {
            drop(lab.shell(host, "rm -f /var/lib/postgresql/ballast; pkill -CONT -x postgres"));
        }
    }
    administrator::tidy_up(lab);
    let (repaired, mut hosts) = (clock_ms(), <_>::default());
    lab.wait_until(WELL, "two complete copies", |lab| {
        for host in &lab.hardware.hosts {
            let machine = lab.machine(host)?;
            if !machine.is_on() {
                // A host that lost its power with a full disk is freed once it is on.
                machine.switch_on()?;
            }
            lab.shell(host, "rm -f /var/lib/postgresql/ballast")?;
        }
        hosts = roles(lab)?;
        writers.first_after(clock_ms().saturating_sub(500).max(repaired)).during("an acknowledged row")?;
        // The standby itself has to know it, or it could not take over.
        let listed = lab.cli(&hosts.1, &["copy", "list", "--json"])?;
        match listed.text.matches("\"complete\":true").count() {
            2.. => Ok(()),
            _ => Err(Trouble::new(listed.text)),
        }
    })?;
    Ok(hosts)
}
