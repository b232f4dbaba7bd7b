//! A PostgreSQL database of which two hosts keep a copy, with real servers and clients, while hosts die, hang, part and return. No
//! acknowledged row may be missing afterwards.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::bench;
use crate::lab::hardware::Hardware;
use crate::lab::random::Random;
use crate::lab::trouble::{Context, Result, Trouble};
use crate::lab::writers::Writers;
use crate::lab::{Lab, clock_ms, disk, shell, wait};
use crate::scenario::check;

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
/// PostgreSQL writes changed settings to its log, which more people can read than its configuration.
const LOGS_NO_PASSWORD: &str = "cut -d : -f 5 /etc/postgresql/15/main/palisade.pass >/run/password && test -s /run/password && ! grep -qFf /run/password /var/log/postgresql/*";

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

const FAULTS: [Fault; 17] = [
    Fault::PrimaryDies,
    Fault::StandbyDies,
    Fault::BothDie,
    Fault::PrimaryHangs,
    Fault::StandbyHangs,
    Fault::HostsPart,
    Fault::PostmasterStops,
    Fault::PostmasterIsKilled,
    Fault::AgentRestarts,
    Fault::AgentIsKilled,
    Fault::KeeperIsKilled,
    Fault::Moves,
    Fault::DiskFills,
    Fault::DiskHangs,
    Fault::StandbyIsPromoted,
    Fault::PasswordChanges,
    Fault::RebuildOnFullDisk,
];

/// Plays so many rounds, each with one to three faults.
///
/// # Errors
/// An acknowledged row is missing, the database ran twice, or it did not come back.
pub fn rounds(count: usize, seed: u64, budget: Option<u8>) -> Result<()> {
    let (mut lab, writers) = begin(budget)?;
    let mut random = Random::new(seed);
    for round in 1..=count {
        let begun = clock_ms();
        let played = play(&mut lab, &writers, &mut random);
        let checked = played.and_then(|faults| Ok((faults, writers.check()?)));
        let held = check::invariants(&lab);
        let (faults, rows) = held
            .and(checked)
            .map_err(|trouble| Trouble::new(format!("round {round}: {trouble}\n{}", story(&lab))))?;
        let (took, gap) = (clock_ms() - begun, writers.longest_gap_ms(begun));
        println!("round {round}: {faults:?}, {rows} rows, no write for {gap} ms, {took} ms in all");
    }
    for host in &lab.hardware.hosts {
        lab.shell(host, LOGS_NO_PASSWORD)?;
    }
    println!("{count} passed, 0 failed");
    Ok(())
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
    let ask = "palisade status; tail -n 40 /run/palisade/workload-1.out; cat /var/lib/postgresql/15/main/palisade-copy.json; echo; \
        tail -n 2 /etc/postgresql/15/main/conf.d/palisade.conf; tail -n 15 /var/log/postgresql/*.log; ps ax -o pid,args | grep '[p]ostgres'";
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

fn play(lab: &mut Lab, writers: &Writers, random: &mut Random) -> Result<Vec<Fault>> {
    let mut faults = Vec::new();
    for _ in 0..=random.below(3) {
        let fault = *random.one_of(&FAULTS)?;
        // The lab would wait for ever for its own command.
        let writes = matches!(fault, Fault::DiskFills | Fault::RebuildOnFullDisk | Fault::StandbyIsPromoted);
        if writes && faults.iter().any(|fault| matches!(fault, Fault::DiskHangs)) {
            continue;
        }
        faults.push(fault);
        // In the midst of a takeover nobody is the primary.
        let (primary, other) = roles(lab).unwrap_or_else(|_| ("a".to_owned(), "b".to_owned()));
        // A fault of a host that is off already is none.
        drop(inject(lab, fault, &primary, &other));
        if let [Fault::BothDie] = faults.as_slice() {
            says_whom_it_waits_for(lab, &other, &primary)?;
        }
        wait::pause(Duration::from_millis(random.below(6000)));
    }
    return_all(lab, writers)?;
    Ok(faults)
}

/// Both copies were complete, so the host that is back alone cannot know whether the other one has gone on.
fn says_whom_it_waits_for(lab: &Lab, host: &str, other: &str) -> Result<()> {
    let says = format!("palisade status | grep -q '{WORKLOAD} waits for {other},'");
    lab.wait_until(WELL, "the reason why nobody starts", |lab| lab.shell(host, &says))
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
            lab.shell(primary, "kill -STOP $(head -1 /var/lib/postgresql/15/main/postmaster.pid)")
        }
        Fault::PostmasterIsKilled => {
            lab.shell(primary, "kill -KILL $(head -1 /var/lib/postgresql/15/main/postmaster.pid)")
        }
        Fault::DiskFills => lab.shell(primary, FILL),
        Fault::StandbyIsPromoted => lab.shell(other, "pg_ctlcluster 15 main promote"),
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

/// Everything is repaired, and both copies have every write again.
pub(super) fn return_all(lab: &mut Lab, writers: &Writers) -> Result<()> {
    lab.network.heal(None)?;
    for host in &lab.hardware.hosts {
        let machine = lab.machine(host)?;
        disk::release(&machine.dir);
        // A host that was switched off does not thaw.
        drop(machine.freeze(false));
        if machine.is_on() {
            drop(lab.shell(host, "rm -f /var/lib/postgresql/ballast; kill -CONT $(head -1 /var/lib/postgresql/15/main/postmaster.pid)"));
        }
    }
    let repaired = clock_ms();
    lab.wait_until(WELL, "two complete copies", |lab| {
        for host in &lab.hardware.hosts {
            let machine = lab.machine(host)?;
            if !machine.is_on() {
                // A host that lost its power with a full disk is freed once it is on.
                machine.switch_on()?;
            }
            lab.shell(host, "rm -f /var/lib/postgresql/ballast")?;
        }
        let (_, other) = roles(lab)?;
        writers.first_after(clock_ms().saturating_sub(500).max(repaired)).during("an acknowledged row")?;
        // The standby itself has to know it, or it could not take over.
        let listed = lab.cli(&other, &["copy", "list", "--json"])?;
        match listed.text.matches("\"complete\":true").count() {
            2.. => Ok(()),
            _ => Err(Trouble::new(listed.text)),
        }
    })
}
