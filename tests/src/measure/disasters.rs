//! The table of disasters. Each one hits a PostgreSQL database with two copies while a client writes, except for the restores.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::backups;
use super::databases::{
    self, DatabaseFault, MAX_FENCE_BUDGET, RECOVERY_TIMEOUT, inject, primary_and_standby, repair_all,
};
use super::sites::{self, TwoSiteLab};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::{LabHardware, LabWorkload};
use crate::lab::writers::DatabaseWriters;
use crate::lab::{Lab, clock_ms, power, shell, wait};
use crate::scenario::check;

/// The client is watched for so long after each fault, because the outage of some begins late.
const WATCHED: Duration = Duration::from_secs(8);
const DATA: &str = "/var/lib/postgresql/${PG}/main";
/// The second workload, for "active-active".
const OTHER: &str = "web";

/// Does the harm. It gets the host of the primary, and the other one.
type Harm = fn(&mut Lab, &str, &str) -> Result<()>;

/// The disaster, what is done, the kinds of records that count as its detection, and the faults one after another.
type Disaster = (&'static str, &'static str, &'static [&'static str], &'static [Harm]);

const LOST: &[&str] = &["view"];
const DIES: Harm = |lab, primary, other| inject(lab, DatabaseFault::PrimaryDies, primary, other);
const PARTS: Harm = |lab, primary, other| inject(lab, DatabaseFault::HostsPartitioned, primary, other);
const KILLED: Harm = |lab, primary, other| inject(lab, DatabaseFault::PostmasterIsKilled, primary, other);

const DISASTERS: [Disaster; 17] = [
    (
        "database: connection lost",
        "all sessions are ended, also that of the standby",
        &[],
        &[|lab, primary, _| {
            let all = "select pg_terminate_backend(pid) from pg_stat_activity where backend_type in ('client backend', 'walsender') and pid <> pg_backend_pid()";
            lab.run_shell(primary, &format!("runuser -u postgres -- psql -c \"{all}\""))
        }],
    ),
    ("database: killed while writing", "SIGKILL for the postmaster", &["workload"], &[KILLED]),
    (
        "database: corrupted",
        "the primary's `pg_control` is overwritten, and it crashes",
        &["workload"],
        &[|lab, primary, _| {
            lab.run_shell(primary, &format!("pkill -STOP -x postgres; head -c 8192 /dev/urandom >{DATA}/global/pg_control; pkill -KILL -x postgres"))
        }],
    ),
    ("database: primary lost", "its host loses power", LOST, &[DIES]),
    (
        "program: killed",
        "SIGKILL for the primary's agent",
        &["started"],
        &[|lab, primary, _| lab.signal_agent(primary, "KILL")],
    ),
    (
        "program: killed before a checkpoint",
        "SIGKILL for all processes of the database, after 100,000 new rows",
        &["workload"],
        &[|lab, primary, _| {
            let rows = "create table bulk as select generate_series(1, 100000)";
            lab.run_shell(
                primary,
                &format!("runuser -u postgres -- psql -c '{rows}' && pkill -KILL -x postgres"),
            )
        }],
    ),
    (
        "program: stopped gracefully",
        "the primary's agent is stopped",
        &["workload", "left"],
        &[|lab, primary, _| lab.set_agent_running(primary, false)],
    ),
    (
        "program: stopped uncleanly",
        "the primary's agent is killed, and not started again",
        LOST,
        &[|lab, primary, _| {
            shell::write(&lab.machine(primary)?.dir.join("want"), "stop", 0o644)?;
            lab.signal_agent(primary, "KILL")
        }],
    ),
    (
        "program: panic",
        "the primary's agent aborts, as it does in a panic",
        &["started"],
        &[|lab, primary, _| lab.signal_agent(primary, "ABRT")],
    ),
    (
        "program: out of memory",
        "the kernel kills a process of the database that exceeds its memory",
        &[],
        &[exhaust_memory],
    ),
    (
        "network: partition",
        "after a write of 15 MB, the primary's host reaches neither the other host nor the witness",
        LOST,
        &[|lab, primary, other| {
            // Late in a segment of the log, the returning copy looks most like one that follows.
            let fill = "-c 'select pg_switch_wal()' -c \"select pg_logical_emit_message(true, '', repeat('x', 15000000))\"";
            lab.run_shell(primary, &format!("runuser -u postgres -- psql {fill}"))?;
            lab.network.partition(
                &[primary.to_owned()],
                &[other.to_owned(), "broker".to_owned(), format!("bmc-{other}")],
            )
        }],
    ),
    ("network: split brain", "the hosts lose each other, and both reach the witness", LOST, &[PARTS]),
    (
        "data: corrupted state",
        "the saved state of the primary's agent is overwritten, and the agent is killed",
        &["started", "view"],
        &[|lab, primary, _| {
            lab.signal_agent(primary, "STOP")?;
            lab.run_shell(primary, "head -c 100 /dev/urandom >/run/palisade/standing")?;
            lab.signal_agent(primary, "KILL")
        }],
    ),
    (
        "data: corrupted file",
        "`cluster.toml` on the primary's host is overwritten, and the agent reloads",
        &["configuration"],
        &[|lab, primary, _| {
            lab.run_shell(primary, "head -c 100 /dev/urandom >/etc/palisade/cluster.toml")?;
            lab.signal_agent(primary, "HUP")
        }],
    ),
    (
        "takeover: active-passive",
        "the primary's host hangs",
        LOST,
        &[|lab, primary, other| inject(lab, DatabaseFault::PrimaryHangs, primary, other)],
    ),
    (
        "takeover: active-active",
        "each host runs a workload, and the standby's host loses power",
        LOST,
        &[|lab, _, other| lab.machine(other)?.switch_off()],
    ),
    (
        "takeover: several, one after another",
        "the primary's host loses power, then a split, then SIGKILL for the postmaster. The worst of each column",
        &["view", "workload"],
        &[DIES, PARTS, KILLED],
    ),
];

/// Prints the table in Markdown, or those of its rows whose name contains a text of `only`.
///
/// # Errors
/// Something that was acknowledged is lost, or the cluster did not recover.
pub fn run(only: &[String]) -> Result<()> {
    let is_wanted = |name: &str| only.is_empty() || only.iter().any(|part| name.contains(part));
    println!("| disaster | what is done | detection | recovery | loss |\n|---|---|---|---|---|");
    let wanted: Vec<&Disaster> = DISASTERS.iter().filter(|(name, ..)| is_wanted(name)).collect();
    if !wanted.is_empty() {
        let mut hardware = LabHardware::read(&databases::folder().join("hardware.toml"))?;
        let db = hardware.workload.first().cloned().context("the database")?;
        hardware.workload.push(LabWorkload {
            name: OTHER.to_owned(),
            parts_before: Vec::new(),
            address: None,
            ..db
        });
        let (mut lab, writers) = databases::start_lab_on(hardware, Some(MAX_FENCE_BUDGET))?;
        for (name, done, kinds, harms) in wanted {
            let measured: Result<Vec<_>> =
                harms.iter().map(|harm| measure(&mut lab, &writers, *harm, kinds)).collect();
            let measured = measured.map_err(|trouble| {
                LabError::new(format!("{name}: {trouble}\n{}", databases::diagnostics(&lab)))
            })?;
            let detection = measured
                .iter()
                .filter_map(|(ms, _)| *ms)
                .max()
                .map_or_else(|| "by PostgreSQL".to_owned(), seconds);
            let recovery_ms = measured.iter().map(|(_, ms)| *ms).max().unwrap_or(0);
            println!(
                "| {name} | {done} | {detection} | {} | 0 of {} rows |",
                seconds(recovery_ms),
                writers.check_no_rows_lost()?
            );
        }
    }
    restores(is_wanted)?;
    at_sites(is_wanted)
}

fn at_sites(is_wanted: impl Fn(&str) -> bool) -> Result<()> {
    let wanted: Vec<_> = sites::DISASTERS.iter().filter(|disaster| is_wanted(disaster.name)).collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let mut sites = TwoSiteLab::start(false)?;
    for disaster in wanted {
        let (detection_ms, gaps) = sites.inject(disaster)?;
        let (detection, recovery) =
            (seconds(detection_ms), seconds(gaps.database_ms.max(gaps.dns_client_ms)));
        sites.bring_back()?;
        println!(
            "| {} | {} | {detection} | {recovery} | 0 of {} rows |",
            disaster.name,
            disaster.description,
            sites.writers.check_no_rows_lost()?
        );
    }
    Ok(())
}

/// The time until the first record of one of these kinds, and the longest time for which a workload did no work.
fn measure(
    lab: &mut Lab,
    writers: &DatabaseWriters,
    harm: Harm,
    kinds: &[&str],
) -> Result<(Option<u64>, u64)> {
    let (primary, other) = primary_and_standby(lab)?;
    lab.wait_until(RECOVERY_TIMEOUT, "a workload on each host", |lab| {
        drop(lab.run_cli(&primary, &["workload", "move", OTHER, "--to", &other, "--reason", "a test"]));
        (lab.hosts_running(OTHER) == [other.clone()]).then_some(()).context(OTHER)
    })?;
    let begun_ms = clock_ms();
    harm(lab, &primary, &other)?;
    wait::pause(WATCHED);
    lab.wait_until(RECOVERY_TIMEOUT, "both workloads", |lab| {
        writers
            .first_acknowledged_after(clock_ms().saturating_sub(500))
            .and(lab.hosts_running(OTHER).pop())
            .map(drop)
            .context("work")
    })?;
    let runs = lab.workload_runs(OTHER);
    let gaps = runs.iter().zip(runs.iter().skip(1)).filter(|(_, later)| later.first_line_at_ms > begun_ms);
    let recovery_ms = gaps
        .map(|(earlier, later)| later.first_line_at_ms - earlier.last_line_at_ms)
        .fold(writers.longest_gap_ms(begun_ms), u64::max);
    let noticed = lab
        .journals()?
        .into_iter()
        .find(|line| line.boot_ms >= begun_ms && kinds.contains(&line.kind.as_str()));
    let detection_ms = (!kinds.is_empty())
        .then(|| noticed.map(|line| line.boot_ms - begun_ms).context("a record of the fault"))
        .transpose()?;

    lab.load_full_config()?;
    // An operator replaces a damaged copy.
    let damaged = format!(
        "/usr/lib/postgresql/${{PG}}/bin/pg_controldata {DATA} 2>&1 | grep -q 'CRC checksum does not match'"
    );
    if lab.run_shell(&primary, &damaged).is_ok() {
        lab.run_shell(&primary, &format!("palisade copy rebuild db {primary} --reason damaged --yes"))?;
    }
    shell::write(&lab.machine(&primary)?.dir.join("want"), "run", 0o644)?;
    // A host that is off starts its agent when it boots.
    drop(lab.set_agent_running(&primary, true));
    repair_all(lab, writers)?;
    check::check_invariants(lab)?;
    writers.check_no_rows_lost().map(|_| (detection_ms, recovery_ms))
}

/// New sessions get 100 MB, and one of them asks for more. The hosts of the lab are cgroups of version 2, whose memory controller this
/// machine must therefore have mounted as version 1.
fn exhaust_memory(lab: &mut Lab, primary: &str, _: &str) -> Result<()> {
    let own = shell::read(Path::new("/proc/self/cgroup"))?;
    let own = own
        .lines()
        .find_map(|line| line.split_once(":memory:"))
        .context("a memory controller of cgroup version 1")?
        .1;
    let outer = Path::new("/sys/fs/cgroup/memory").join(own.trim_start_matches('/'));
    let inner = outer.join(&lab.id);
    let write = |file: &Path, value: &str| fs::write(file, value).context(file.display());
    let move_to = |cgroup: &Path, pids: Vec<i32>| {
        pids.iter().for_each(|pid| drop(write(&cgroup.join("cgroup.procs"), &pid.to_string())))
    };
    let is_postgres =
        |pid: &i32| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "postgres\n");
    let mut all: Vec<i32> = power::child_cgroups(&lab.machine(primary)?.cgroup)
        .iter()
        .flat_map(|leaf| power::pids(leaf))
        .collect();
    all.retain(is_postgres);
    shell::make_dir(&inner)?;
    let kills = write(&inner.join("memory.limit_in_bytes"), "100M").and_then(|()| {
        write(&inner.join("memory.swappiness"), "0")?;
        move_to(&inner, all);
        lab.shell_output(
            primary,
            "runuser -u postgres -- psql -c \"select length(repeat('x', 500000000))\"",
        )?;
        shell::read(&inner.join("memory.oom_control"))
    });
    lab.wait_until(RECOVERY_TIMEOUT, "the removal of the cgroup", |_| {
        move_to(&outer, power::pids(&inner));
        fs::remove_dir(&inner).context(inner.display())
    })?;
    if kills?.contains("oom_kill 0") {
        Err(LabError::new("the kernel has killed no process"))
    } else {
        Ok(())
    }
}

/// All files of a workload are deleted, and restored: from the first backup, and from a later one that has added to it.
fn restores(is_wanted: impl Fn(&str) -> bool) -> Result<()> {
    let rows = [
        (
            "data: restore in full",
            "16 MiB of files are deleted, and restored from their first backup",
            "true",
        ),
        (
            "data: restore of an increment",
            "the same from a second backup, which has added two files",
            "/etc/palisade/host note && palisade backup run files",
        ),
    ];
    let wanted: Vec<_> = rows.into_iter().filter(|(name, ..)| is_wanted(name)).collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let lab = backups::start_lab("8 1")?;
    for (name, done, prepare) in wanted {
        lab.run_shell(
            "a",
            &format!("{prepare} && cd /opt && sha256sum one/* two/* >/srv/sums && rm one/* two/*"),
        )?;
        let took_ms =
            u64::try_from(backups::time_operation(&lab, "replace-files")?.as_millis()).unwrap_or(u64::MAX);
        lab.run_shell("a", "cd /opt && sha256sum --check --quiet /srv/sums")?;
        let files = shell::read(&lab.dir.join("shared/sums"))?.lines().count();
        println!("| {name} | {done} | by an operator | {} | 0 of {files} files |", seconds(took_ms));
    }
    Ok(())
}

fn seconds(ms: u64) -> String {
    format!("{}.{:02} s", ms / 1000, ms % 1000 / 10)
}
