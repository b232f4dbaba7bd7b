//! A PostgreSQL database of which two hosts keep a copy, with real servers and clients, while hosts die, hang, part and return. No
//! acknowledged row may be missing afterwards.

pub mod admin_tasks;
mod administrator;
pub mod patroni;
pub mod rounds;
mod takeover_promise;

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::bench;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::{DiskKind, LabHardware};
use crate::lab::writers::DatabaseWriters;
use crate::lab::{Lab, clock_ms, disk, shell, wait};

const WORKLOAD: &str = "db";
const ADDRESS: &str = "10.77.1.50";
/// For everything to be well again. Replacing a whole copy on a busy machine takes the longest.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) const MAX_FENCE_BUDGET: u8 = 31;

/// A hanging database is noticed in this time.
const NOTICED: Duration = Duration::from_secs(15);

/// In the folder of the database's hosts.
pub(super) const SETUP_SCRIPT: &str = "set-up";
const CREATE_TABLE_COMMAND: &str = "runuser -u postgres -- psql -q -c 'create role client superuser login' -c 'create table written (number int primary key)'";

const FILL: &str =
    "fallocate -l $(df --output=avail -B1 /var/lib/postgresql | tail -1) /var/lib/postgresql/ballast";
/// The standby has to log in again afterwards.
const OTHER_PASSWORD: &str = "timeout 5 runuser -u postgres -- psql -c \"alter role palisade password 'other'\" \
    -c 'select pg_terminate_backend(pid) from pg_stat_replication'";

/// What happens to the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum DatabaseFault {
    PrimaryDies,
    StandbyDies,
    BothDie,
    PrimaryHangs,
    StandbyHangs,
    HostsPartitioned,
    PostmasterFreezes,
    PrimaryServerFreezes,
    StandbyServerFreezes,
    PostmasterIsKilled,
    AgentRestarts,
    AgentIsKilled,
    KeeperIsKilled,
    WorkloadMoves,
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
pub fn measure_crashes(times: usize) -> Result<()> {
    let (mut lab, writers) = start_lab(Some(MAX_FENCE_BUDGET))?;
    println!("{:<28} {:>8} {:>8} {:>8}", "ms without a write", "median", "best", "worst");
    for (name, fault) in [
        ("the primary's host dies", DatabaseFault::PrimaryDies),
        ("the standby's host dies", DatabaseFault::StandbyDies),
        ("the standby's host hangs", DatabaseFault::StandbyHangs),
    ] {
        let mut took = Vec::new();
        for _ in 0..times {
            let (primary, other) = primary_and_standby(&lab)?;
            let begun = clock_ms();
            inject(&mut lab, fault, &primary, &other)?;
            // A write that was under way may still be acknowledged.
            let struck = clock_ms() + 100;
            lab.wait_until(RECOVERY_TIMEOUT, "a write after the fault", |_| {
                writers.first_acknowledged_after(struck).map(drop).context("an acknowledged row")
            })?;
            took.push(writers.longest_gap_ms(begun));
            repair_all(&mut lab, &writers)?;
            writers.check_no_rows_lost()?;
        }
        bench::report_case(name, took, None);
    }
    Ok(())
}

/// What the databases say, for the person who reads about a failure.
pub(super) fn diagnostics(lab: &Lab) -> String {
    let ask = "palisade status; tail -n 40 /run/palisade/workload-1.out; cat /var/lib/postgresql/${PG}/main/palisade-copy.json; echo; \
        tail -n 2 /etc/postgresql/${PG}/main/conf.d/palisade.conf; tail -n 15 /var/log/postgresql/*.log; ps ax -o pid,args | grep '[p]ostgres'";
    let mut story = lab.dump();
    for host in &lab.hardware.hosts {
        let words = lab.shell_output(host, ask).map_or_else(|trouble| trouble.to_string(), |told| told.text);
        story.push_str(&format!("--- {host}: the database\n{words}\n"));
    }
    story
}

/// Faults that nobody repairs: the cluster alone brings the database back, on whichever host. A dead standby stops nothing.
///
/// # Errors
/// Clients could not write any more, or an acknowledged row is missing.
pub fn run_unrepaired_faults() -> Result<()> {
    let (mut lab, writers) = start_lab(None)?;
    for fault in [
        DatabaseFault::PromotedInTakeover,
        DatabaseFault::StandbyDies,
        DatabaseFault::PostmasterIsKilled,
        DatabaseFault::PostmasterFreezes,
        DatabaseFault::PrimaryServerFreezes,
        DatabaseFault::DiskFills,
        DatabaseFault::DiskHangs,
    ] {
        let (primary, other) = primary_and_standby(&lab)?;
        let begun = clock_ms();
        inject(&mut lab, fault, &primary, &other)?;
        // A hang is noticed only after some seconds.
        wait::pause(NOTICED);
        let held = lab.wait_until(RECOVERY_TIMEOUT, "a write after the fault", |_| {
            let fresh = writers.first_acknowledged_after(clock_ms().saturating_sub(500));
            fresh.map(drop).context("an acknowledged row")
        });
        held.map_err(|trouble| LabError::new(format!("{fault:?}: {trouble}\n{}", diagnostics(&lab))))?;
        let (now, _) = primary_and_standby(&lab)?;
        println!(
            "{fault:?}: no write for {} ms, then on {}",
            writers.longest_gap_ms(begun),
            if now == primary { "the same host" } else { "the other host" }
        );
        repair_all(&mut lab, &writers)?;
        writers.check_no_rows_lost()?;
    }
    Ok(())
}

pub(super) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("databases")
}

/// With a `budget` for fences, no host is quarantined either.
pub(super) fn start_lab(budget: Option<u8>) -> Result<(Lab, DatabaseWriters)> {
    start_lab_on(LabHardware::read(&folder().join("hardware.toml"))?, budget)
}

/// With its default settings, PostgreSQL keeps more WAL than the usual disks of the lab hold.
fn start_lab_with_large_disks(budget: Option<u8>) -> Result<(Lab, DatabaseWriters)> {
    let mut hardware = LabHardware::read(&folder().join("hardware.toml"))?;
    hardware.disk.values_mut().for_each(|disk| *disk = DiskKind::LargeExt4File);
    start_lab_on(hardware, budget)
}

pub(super) fn start_lab_on(mut hardware: LabHardware, budget: Option<u8>) -> Result<(Lab, DatabaseWriters)> {
    if let Some(budget) = budget {
        hardware.fencing.insert("budget".to_owned(), budget.into());
        hardware.fencing.insert("quarantine_after".to_owned(), 0.into());
    }
    let mut lab = Lab::build(&hardware)?;
    let begun = set_up(&mut lab);
    let writers = begun.map_err(|trouble| LabError::new(format!("{trouble}\n{}", diagnostics(&lab))))?;
    Ok((lab, writers))
}

fn set_up(lab: &mut Lab) -> Result<DatabaseWriters> {
    let script = shell::read(&folder().join(SETUP_SCRIPT))?;
    let hosts = lab.hardware.workload.first().map(|database| database.hosts.clone()).unwrap_or_default();
    hosts.iter().rev().try_for_each(|host| lab.run_shell(host, &script))?;
    lab.wait_until(RECOVERY_TIMEOUT, "the first start", |lab| primary_and_standby(lab).map(drop))?;
    lab.run_shell("a", CREATE_TABLE_COMMAND)?;
    let writers = DatabaseWriters::start(lab, ADDRESS)?;
    if lab.hardware.sites.is_none() {
        repair_all(lab, &writers)?;
    }
    Ok(writers)
}

/// The host with the primary, and the other one.
pub(super) fn primary_and_standby(lab: &Lab) -> Result<(String, String)> {
    let primary = lab.hosts_running(WORKLOAD).first().cloned().context("a host that runs the database")?;
    let other = lab.hardware.hosts.iter().find(|host| **host != primary).cloned().context("another host")?;
    Ok((primary, other))
}

pub(super) fn inject(lab: &mut Lab, fault: DatabaseFault, primary: &str, other: &str) -> Result<()> {
    match fault {
        DatabaseFault::PrimaryDies => lab.machine(primary)?.switch_off(),
        DatabaseFault::StandbyDies => lab.machine(other)?.switch_off(),
        DatabaseFault::BothDie => {
            lab.machine(other)?.switch_off()?;
            lab.machine(primary)?.switch_off()?;
            // The one that comes back alone may lack writes.
            lab.machine(other)?.switch_on()
        }
        DatabaseFault::PrimaryHangs => lab.machine(primary)?.set_frozen(true),
        DatabaseFault::StandbyHangs => lab.machine(other)?.set_frozen(true),
        DatabaseFault::HostsPartitioned => lab.network.partition(&[primary.to_owned()], &[other.to_owned()]),
        DatabaseFault::PostmasterFreezes => {
            lab.run_shell(primary, "kill -STOP $(head -1 /var/lib/postgresql/${PG}/main/postmaster.pid)")
        }
        DatabaseFault::PostmasterIsKilled => {
            lab.run_shell(primary, "kill -KILL $(head -1 /var/lib/postgresql/${PG}/main/postmaster.pid)")
        }
        DatabaseFault::PrimaryServerFreezes => lab.run_shell(primary, "pkill -STOP -x postgres"),
        DatabaseFault::StandbyServerFreezes => lab.run_shell(other, "pkill -STOP -x postgres"),
        DatabaseFault::DiskFills => lab.run_shell(primary, FILL),
        DatabaseFault::StandbyIsPromoted => lab.run_shell(other, "pg_ctlcluster ${PG} main promote"),
        DatabaseFault::PromotedInTakeover => {
            let begun = clock_ms();
            // The other host then claims the database well before the proof.
            lab.bmc(primary)?.set_knob("delay", Some("1"))?;
            lab.machine(primary)?.switch_off()?;
            lab.wait_until(RECOVERY_TIMEOUT, "the claim", |lab| {
                let is_claimed =
                    lab.journal(other)?.iter().any(|line| line.kind == "claimed" && line.boot_ms > begun);
                is_claimed.then_some(()).context("its record")
            })?;
            inject(lab, DatabaseFault::StandbyIsPromoted, primary, other)?;
            lab.bmc(primary)?.set_knob("delay", None)
        }
        DatabaseFault::PasswordChanges => lab.run_shell(primary, OTHER_PASSWORD),
        DatabaseFault::RebuildOnFullDisk => {
            lab.run_shell(other, FILL)?;
            lab.run_cli(other, &["copy", "rebuild", WORKLOAD, other, "--reason", "a test", "--yes"]).map(drop)
        }
        DatabaseFault::DiskHangs => disk::hang(&lab.machine(primary)?.dir),
        DatabaseFault::AgentRestarts => lab.signal_agent(primary, "USR2"),
        DatabaseFault::AgentIsKilled => lab.signal_agent(primary, "KILL"),
        DatabaseFault::KeeperIsKilled => lab.run_shell(primary, "pkill -KILL -f 'keep-copy keep'"),
        DatabaseFault::WorkloadMoves => {
            let order = ["workload", "move", WORKLOAD, "--to", other, "--reason", "a test"];
            lab.run_cli(primary, &order).map(drop)
        }
    }
}

/// Everything is repaired, and both copies have every write again. Returns the host with the primary, and the other one.
pub(super) fn repair_all(lab: &mut Lab, writers: &DatabaseWriters) -> Result<(String, String)> {
    lab.network.heal(None)?;
    for host in &lab.hardware.hosts {
        let machine = lab.machine(host)?;
        disk::resume(&machine.dir);
        // A host that was switched off does not thaw.
        drop(machine.set_frozen(false));
        if machine.is_on() {
            drop(lab.run_shell(host, "rm -f /var/lib/postgresql/ballast; pkill -CONT -x postgres"));
        }
    }
    administrator::clean_up(lab);
    let (repaired, mut hosts) = (clock_ms(), <_>::default());
    lab.wait_until(RECOVERY_TIMEOUT, "two complete copies", |lab| {
        for host in &lab.hardware.hosts {
            let machine = lab.machine(host)?;
            if !machine.is_on() {
                // A host that lost its power with a full disk is freed once it is on.
                machine.switch_on()?;
            }
            lab.run_shell(host, "rm -f /var/lib/postgresql/ballast")?;
        }
        hosts = primary_and_standby(lab)?;
        writers
            .first_acknowledged_after(clock_ms().saturating_sub(500).max(repaired))
            .context("an acknowledged row")?;
        // The standby itself has to know it, or it could not take over.
        let listed = lab.run_cli(&hosts.1, &["copy", "list", "--json"])?;
        match listed.text.matches("\"complete\":true").count() {
            2.. => Ok(()),
            _ => Err(LabError::new(listed.text)),
        }
    })?;
    Ok(hosts)
}
