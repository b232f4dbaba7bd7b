//! Injects faults into a PostgreSQL database with replicas on two hosts, while real clients write to it. No
//! acknowledged row may be missing afterwards. This module has the lab setup, the faults and the repair,
//! which its submodules share.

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
/// The time allowed for a full recovery. The slowest case is rebuilding a replica on a busy machine.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) const MAX_FENCE_BUDGET: u8 = 31;

/// Palisade detects a hung database within this time.
const HANG_DETECTION_TIME: Duration = Duration::from_secs(15);

/// The name of the script in [`folder`] that prepares a database host.
pub(super) const SETUP_SCRIPT: &str = "set-up";
const CREATE_TABLE_COMMAND: &str = "runuser -u postgres -- psql -q -c 'create role client superuser login' -c 'create table written (number int primary key)'";

const FILL_DISK_COMMAND: &str =
    "fallocate -l $(df --output=avail -B1 /var/lib/postgresql | tail -1) /var/lib/postgresql/ballast";
/// Changes the replication password, and forces the standby to log in again.
const CHANGE_PASSWORD_COMMAND: &str = "timeout 5 runuser -u postgres -- psql -c \"alter role palisade password 'other'\" \
    -c 'select pg_terminate_backend(pid) from pg_stat_replication'";

/// A fault that is injected into the cluster.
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
    /// The Palisade process that manages the replica is killed.
    KeeperIsKilled,
    WorkloadMoves,
    DiskFills,
    DiskHangs,
    StandbyIsPromoted,
    PasswordChanges,
    RebuildOnFullDisk,
    /// The standby is promoted by hand while a takeover is waiting for the fence. Random rounds hit this case
    /// only by chance.
    StandbyPromotedDuringTakeover,
}

/// Measures how long clients cannot write when the primary's host crashes, and when the standby's host
/// crashes or hangs. Each fault is injected `times` times.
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
        let mut gaps = Vec::new();
        for _ in 0..times {
            let (primary, standby) = primary_and_standby(&lab)?;
            let started_at = clock_ms();
            inject(&mut lab, fault, &primary, &standby)?;
            // A write that was in flight during the fault may still be acknowledged, and must not count as
            // recovery.
            let after_fault_ms = clock_ms() + 100;
            lab.wait_until(RECOVERY_TIMEOUT, "a write after the fault", |_| {
                writers.first_acknowledged_after(after_fault_ms).map(drop).context("an acknowledged row")
            })?;
            gaps.push(writers.longest_gap_ms(started_at));
            repair_all(&mut lab, &writers)?;
            writers.check_no_rows_lost()?;
        }
        bench::report_case(name, gaps, None);
    }
    Ok(())
}

/// Collects the status and the logs of Palisade and PostgreSQL for an error message.
pub(super) fn diagnostics(lab: &Lab) -> String {
    let command = "palisade status; tail -n 40 /run/palisade/workload-1.out; cat /var/lib/postgresql/${PG}/main/palisade-copy.json; echo; \
        tail -n 2 /etc/postgresql/${PG}/main/conf.d/palisade.conf; tail -n 15 /var/log/postgresql/*.log; ps ax -o pid,args | grep '[p]ostgres'";
    let mut report = lab.dump();
    for host in &lab.hardware.hosts {
        let text =
            lab.shell_output(host, command).map_or_else(|error| error.to_string(), |output| output.text);
        report.push_str(&format!("--- {host}: the database\n{text}\n"));
    }
    report
}

/// Injects faults, and checks that clients can write again without any repair by an operator.
///
/// # Errors
/// Clients could not write any more, or an acknowledged row is missing.
pub fn run_unrepaired_faults() -> Result<()> {
    let (mut lab, writers) = start_lab(None)?;
    for fault in [
        DatabaseFault::StandbyPromotedDuringTakeover,
        DatabaseFault::StandbyDies,
        DatabaseFault::PostmasterIsKilled,
        DatabaseFault::PostmasterFreezes,
        DatabaseFault::PrimaryServerFreezes,
        DatabaseFault::DiskFills,
        DatabaseFault::DiskHangs,
    ] {
        let (primary, standby) = primary_and_standby(&lab)?;
        let started_at = clock_ms();
        inject(&mut lab, fault, &primary, &standby)?;
        // A hang is noticed only after some seconds.
        wait::pause(HANG_DETECTION_TIME);
        let recovered = lab.wait_until(RECOVERY_TIMEOUT, "a write after the fault", |_| {
            let recent_write = writers.first_acknowledged_after(clock_ms().saturating_sub(500));
            recent_write.map(drop).context("an acknowledged row")
        });
        recovered.map_err(|error| LabError::new(format!("{fault:?}: {error}\n{}", diagnostics(&lab))))?;
        let (new_primary, _) = primary_and_standby(&lab)?;
        println!(
            "{fault:?}: no write for {} ms, then on {}",
            writers.longest_gap_ms(started_at),
            if new_primary == primary { "the same host" } else { "the other host" }
        );
        repair_all(&mut lab, &writers)?;
        writers.check_no_rows_lost()?;
    }
    Ok(())
}

pub(super) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("databases")
}

/// Starts the database and its clients. A `budget` sets the limit on automatic fences, and also disables the
/// quarantine of hosts that are fenced repeatedly.
pub(super) fn start_lab(budget: Option<u8>) -> Result<(Lab, DatabaseWriters)> {
    start_lab_on(LabHardware::read(&folder().join("hardware.toml"))?, budget)
}

/// Like [`start_lab`], with disks large enough for the WAL that PostgreSQL keeps by default.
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
    let setup_result = set_up(&mut lab);
    let writers = setup_result.map_err(|error| LabError::new(format!("{error}\n{}", diagnostics(&lab))))?;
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

/// Returns the host of the primary, and the other host.
pub(super) fn primary_and_standby(lab: &Lab) -> Result<(String, String)> {
    let primary = lab.hosts_running(WORKLOAD).first().cloned().context("a host that runs the database")?;
    let standby =
        lab.hardware.hosts.iter().find(|host| **host != primary).cloned().context("another host")?;
    Ok((primary, standby))
}

pub(super) fn inject(lab: &mut Lab, fault: DatabaseFault, primary: &str, standby: &str) -> Result<()> {
    match fault {
        DatabaseFault::PrimaryDies => lab.machine(primary)?.switch_off(),
        DatabaseFault::StandbyDies => lab.machine(standby)?.switch_off(),
        DatabaseFault::BothDie => {
            lab.machine(standby)?.switch_off()?;
            lab.machine(primary)?.switch_off()?;
            // Boot only the standby, which may lack the latest writes.
            lab.machine(standby)?.switch_on()
        }
        DatabaseFault::PrimaryHangs => lab.machine(primary)?.set_frozen(true),
        DatabaseFault::StandbyHangs => lab.machine(standby)?.set_frozen(true),
        DatabaseFault::HostsPartitioned => {
            lab.network.partition(&[primary.to_owned()], &[standby.to_owned()])
        }
        DatabaseFault::PostmasterFreezes => {
            lab.run_shell(primary, "kill -STOP $(head -1 /var/lib/postgresql/${PG}/main/postmaster.pid)")
        }
        DatabaseFault::PostmasterIsKilled => {
            lab.run_shell(primary, "kill -KILL $(head -1 /var/lib/postgresql/${PG}/main/postmaster.pid)")
        }
        DatabaseFault::PrimaryServerFreezes => lab.run_shell(primary, "pkill -STOP -x postgres"),
        DatabaseFault::StandbyServerFreezes => lab.run_shell(standby, "pkill -STOP -x postgres"),
        DatabaseFault::DiskFills => lab.run_shell(primary, FILL_DISK_COMMAND),
        DatabaseFault::StandbyIsPromoted => lab.run_shell(standby, "pg_ctlcluster ${PG} main promote"),
        DatabaseFault::StandbyPromotedDuringTakeover => {
            let started_at = clock_ms();
            // Slow the BMC down, so that the standby claims the database well before the fence is confirmed.
            lab.bmc(primary)?.set_knob("delay", Some("1"))?;
            lab.machine(primary)?.switch_off()?;
            lab.wait_until(RECOVERY_TIMEOUT, "the claim", |lab| {
                let is_claimed = lab
                    .journal(standby)?
                    .iter()
                    .any(|line| line.kind == "claimed" && line.boot_ms > started_at);
                is_claimed.then_some(()).context("its record")
            })?;
            inject(lab, DatabaseFault::StandbyIsPromoted, primary, standby)?;
            lab.bmc(primary)?.set_knob("delay", None)
        }
        DatabaseFault::PasswordChanges => lab.run_shell(primary, CHANGE_PASSWORD_COMMAND),
        DatabaseFault::RebuildOnFullDisk => {
            lab.run_shell(standby, FILL_DISK_COMMAND)?;
            lab.run_cli(standby, &["copy", "rebuild", WORKLOAD, standby, "--reason", "a test", "--yes"])
                .map(drop)
        }
        DatabaseFault::DiskHangs => disk::hang(&lab.machine(primary)?.dir),
        DatabaseFault::AgentRestarts => lab.signal_agent(primary, "USR2"),
        DatabaseFault::AgentIsKilled => lab.signal_agent(primary, "KILL"),
        DatabaseFault::KeeperIsKilled => lab.run_shell(primary, "pkill -KILL -f 'keep-copy keep'"),
        DatabaseFault::WorkloadMoves => {
            let arguments = ["workload", "move", WORKLOAD, "--to", standby, "--reason", "a test"];
            lab.run_cli(primary, &arguments).map(drop)
        }
    }
}

/// Undoes all faults, and waits until both replicas are complete. Returns the hosts of the primary and the
/// standby.
pub(super) fn repair_all(lab: &mut Lab, writers: &DatabaseWriters) -> Result<(String, String)> {
    lab.network.heal(None)?;
    for host in &lab.hardware.hosts {
        let machine = lab.machine(host)?;
        disk::resume(&machine.dir);
        // Thawing fails on a host that is off, which does not matter.
        drop(machine.set_frozen(false));
        if machine.is_on() {
            drop(lab.run_shell(host, "rm -f /var/lib/postgresql/ballast; pkill -CONT -x postgres"));
        }
    }
    administrator::clean_up(lab);
    let (repaired_ms, mut hosts) = (clock_ms(), <_>::default());
    lab.wait_until(RECOVERY_TIMEOUT, "two complete copies", |lab| {
        for host in &lab.hardware.hosts {
            let machine = lab.machine(host)?;
            if !machine.is_on() {
                // The disk may have been filled before the host lost power, so free it again below.
                machine.switch_on()?;
            }
            lab.run_shell(host, "rm -f /var/lib/postgresql/ballast")?;
        }
        hosts = primary_and_standby(lab)?;
        writers
            .first_acknowledged_after(clock_ms().saturating_sub(500).max(repaired_ms))
            .context("an acknowledged row")?;
        // Ask the standby, because it cannot take over until it knows that its replica is complete.
        let replica_list = lab.run_cli(&hosts.1, &["copy", "list", "--json"])?;
        match replica_list.text.matches("\"complete\":true").count() {
            2.. => Ok(()),
            _ => Err(LabError::new(replica_list.text)),
        }
    })?;
    Ok(hosts)
}
