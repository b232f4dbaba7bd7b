//! Produces a Markdown table of disasters with their detection time, recovery time and data loss. Except for
//! the restores, each disaster hits a PostgreSQL database with two replicas while a client writes.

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

/// How long the client is observed after each fault, because some outages begin late.
const OBSERVATION_TIME: Duration = Duration::from_secs(8);
const DATA_DIR: &str = "/var/lib/postgresql/${PG}/main";
/// The second workload, for the "active-active" disaster.
const SECOND_WORKLOAD: &str = "web";

/// Injects a fault. The arguments are the hosts of the primary and the standby.
type InjectFault = fn(&mut Lab, &str, &str) -> Result<()>;

/// A disaster's name, its description, the kinds of journal records that count as detection, and its faults
/// in order.
type Disaster = (&'static str, &'static str, &'static [&'static str], &'static [InjectFault]);

const VIEW_CHANGE: &[&str] = &["view"];
const CRASH_PRIMARY: InjectFault =
    |lab, primary, standby| inject(lab, DatabaseFault::PrimaryDies, primary, standby);
const PARTITION_HOSTS: InjectFault =
    |lab, primary, standby| inject(lab, DatabaseFault::HostsPartitioned, primary, standby);
const KILL_POSTMASTER: InjectFault =
    |lab, primary, standby| inject(lab, DatabaseFault::PostmasterIsKilled, primary, standby);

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
    ("database: killed while writing", "SIGKILL for the postmaster", &["workload"], &[KILL_POSTMASTER]),
    (
        "database: corrupted",
        "the primary's `pg_control` is overwritten, and it crashes",
        &["workload"],
        &[|lab, primary, _| {
            lab.run_shell(primary, &format!("pkill -STOP -x postgres; head -c 8192 /dev/urandom >{DATA_DIR}/global/pg_control; pkill -KILL -x postgres"))
        }],
    ),
    ("database: primary lost", "its host loses power", VIEW_CHANGE, &[CRASH_PRIMARY]),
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
        VIEW_CHANGE,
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
        VIEW_CHANGE,
        &[|lab, primary, standby| {
            // Fill most of a WAL segment first. This is the hardest case for Palisade: near the end of a
            // segment, a replica that has diverged can look like one that is merely behind.
            let fill = "-c 'select pg_switch_wal()' -c \"select pg_logical_emit_message(true, '', repeat('x', 15000000))\"";
            lab.run_shell(primary, &format!("runuser -u postgres -- psql {fill}"))?;
            lab.network.partition(
                &[primary.to_owned()],
                &[standby.to_owned(), "broker".to_owned(), format!("bmc-{standby}")],
            )
        }],
    ),
    (
        "network: split brain",
        "the hosts lose each other, and both reach the witness",
        VIEW_CHANGE,
        &[PARTITION_HOSTS],
    ),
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
        VIEW_CHANGE,
        &[|lab, primary, standby| inject(lab, DatabaseFault::PrimaryHangs, primary, standby)],
    ),
    (
        "takeover: active-active",
        "each host runs a workload, and the standby's host loses power",
        VIEW_CHANGE,
        &[|lab, _, standby| lab.machine(standby)?.switch_off()],
    ),
    (
        "takeover: several, one after another",
        "the primary's host loses power, then a split, then SIGKILL for the postmaster. The worst of each column",
        &["view", "workload"],
        &[CRASH_PRIMARY, PARTITION_HOSTS, KILL_POSTMASTER],
    ),
];

/// Prints the table. Unless `only` is empty, a row is included only if its name contains one of those
/// strings.
///
/// # Errors
/// Something that was acknowledged is lost, or the cluster did not recover.
pub fn run(only: &[String]) -> Result<()> {
    let is_selected = |name: &str| only.is_empty() || only.iter().any(|part| name.contains(part));
    println!("| disaster | what is done | detection | recovery | loss |\n|---|---|---|---|---|");
    let selected: Vec<&Disaster> = DISASTERS.iter().filter(|(name, ..)| is_selected(name)).collect();
    if !selected.is_empty() {
        let mut hardware = LabHardware::read(&databases::folder().join("hardware.toml"))?;
        let db = hardware.workload.first().cloned().context("the database")?;
        hardware.workload.push(LabWorkload {
            name: SECOND_WORKLOAD.to_owned(),
            parts_before: Vec::new(),
            address: None,
            ..db
        });
        let (mut lab, writers) = databases::start_lab_on(hardware, Some(MAX_FENCE_BUDGET))?;
        for (name, description, record_kinds, faults) in selected {
            let measured: Result<Vec<_>> =
                faults.iter().map(|fault| measure(&mut lab, &writers, *fault, record_kinds)).collect();
            let measured = measured.map_err(|error| {
                LabError::new(format!("{name}: {error}\n{}", databases::diagnostics(&lab)))
            })?;
            let detection = measured
                .iter()
                .filter_map(|(ms, _)| *ms)
                .max()
                .map_or_else(|| "by PostgreSQL".to_owned(), format_seconds);
            let recovery_ms = measured.iter().map(|(_, ms)| *ms).max().unwrap_or(0);
            println!(
                "| {name} | {description} | {detection} | {} | 0 of {} rows |",
                format_seconds(recovery_ms),
                writers.check_no_rows_lost()?
            );
        }
    }
    measure_restores(is_selected)?;
    measure_site_disasters(is_selected)
}

fn measure_site_disasters(is_selected: impl Fn(&str) -> bool) -> Result<()> {
    let selected: Vec<_> = sites::DISASTERS.iter().filter(|disaster| is_selected(disaster.name)).collect();
    if selected.is_empty() {
        return Ok(());
    }
    let mut sites = TwoSiteLab::start(false)?;
    for disaster in selected {
        let (detection_ms, gaps) = sites.inject(disaster)?;
        let (detection, recovery) =
            (format_seconds(detection_ms), format_seconds(gaps.database_ms.max(gaps.dns_client_ms)));
        sites.fail_back()?;
        println!(
            "| {} | {} | {detection} | {recovery} | 0 of {} rows |",
            disaster.name,
            disaster.description,
            sites.writers.check_no_rows_lost()?
        );
    }
    Ok(())
}

/// Injects one fault, and repairs the cluster afterwards. Returns the milliseconds until the first journal
/// record of one of `record_kinds` (`None` if there are no kinds), and the longest outage of either workload.
fn measure(
    lab: &mut Lab,
    writers: &DatabaseWriters,
    inject_fault: InjectFault,
    record_kinds: &[&str],
) -> Result<(Option<u64>, u64)> {
    let (primary, standby) = primary_and_standby(lab)?;
    lab.wait_until(RECOVERY_TIMEOUT, "a workload on each host", |lab| {
        drop(lab.run_cli(
            &primary,
            &["workload", "move", SECOND_WORKLOAD, "--to", &standby, "--reason", "a test"],
        ));
        (lab.hosts_running(SECOND_WORKLOAD) == [standby.clone()]).then_some(()).context(SECOND_WORKLOAD)
    })?;
    let started_at_ms = clock_ms();
    inject_fault(lab, &primary, &standby)?;
    wait::pause(OBSERVATION_TIME);
    lab.wait_until(RECOVERY_TIMEOUT, "both workloads", |lab| {
        writers
            .first_acknowledged_after(clock_ms().saturating_sub(500))
            .and(lab.hosts_running(SECOND_WORKLOAD).pop())
            .map(drop)
            .context("work")
    })?;
    let runs = lab.workload_runs(SECOND_WORKLOAD);
    let gaps =
        runs.iter().zip(runs.iter().skip(1)).filter(|(_, later)| later.first_line_at_ms > started_at_ms);
    let recovery_ms = gaps
        .map(|(earlier, later)| later.first_line_at_ms - earlier.last_line_at_ms)
        .fold(writers.longest_gap_ms(started_at_ms), u64::max);
    let detection_record = lab
        .journals()?
        .into_iter()
        .find(|line| line.boot_ms >= started_at_ms && record_kinds.contains(&line.kind.as_str()));
    let detection_ms = (!record_kinds.is_empty())
        .then(|| detection_record.map(|line| line.boot_ms - started_at_ms).context("a record of the fault"))
        .transpose()?;

    lab.load_full_config()?;
    // Rebuild a damaged replica, as an operator would.
    let is_damaged_command = format!(
        "/usr/lib/postgresql/${{PG}}/bin/pg_controldata {DATA_DIR} 2>&1 | grep -q 'CRC checksum does not match'"
    );
    if lab.run_shell(&primary, &is_damaged_command).is_ok() {
        lab.run_shell(&primary, &format!("palisade copy rebuild db {primary} --reason damaged --yes"))?;
    }
    shell::write(&lab.machine(&primary)?.dir.join("want"), "run", 0o644)?;
    // A host that is off starts its agent when it boots.
    drop(lab.set_agent_running(&primary, true));
    repair_all(lab, writers)?;
    check::check_invariants(lab)?;
    writers.check_no_rows_lost().map(|_| (detection_ms, recovery_ms))
}

/// Limits PostgreSQL to 100 MB, and runs a query that needs more. The lab's hosts already occupy the cgroup
/// v2 hierarchy, so this machine must have the memory controller mounted as cgroup v1.
fn exhaust_memory(lab: &mut Lab, primary: &str, _: &str) -> Result<()> {
    let own_cgroup = shell::read(Path::new("/proc/self/cgroup"))?;
    let own_cgroup = own_cgroup
        .lines()
        .find_map(|line| line.split_once(":memory:"))
        .context("a memory controller of cgroup version 1")?
        .1;
    let parent_cgroup = Path::new("/sys/fs/cgroup/memory").join(own_cgroup.trim_start_matches('/'));
    let limited_cgroup = parent_cgroup.join(&lab.id);
    let write = |file: &Path, value: &str| fs::write(file, value).context(file.display());
    let move_to = |cgroup: &Path, pids: Vec<i32>| {
        pids.iter().for_each(|pid| drop(write(&cgroup.join("cgroup.procs"), &pid.to_string())))
    };
    let is_postgres =
        |pid: &i32| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "postgres\n");
    let mut postgres_pids: Vec<i32> = power::child_cgroups(&lab.machine(primary)?.cgroup)
        .iter()
        .flat_map(|leaf| power::pids(leaf))
        .collect();
    postgres_pids.retain(is_postgres);
    shell::make_dir(&limited_cgroup)?;
    let oom_report = write(&limited_cgroup.join("memory.limit_in_bytes"), "100M").and_then(|()| {
        write(&limited_cgroup.join("memory.swappiness"), "0")?;
        move_to(&limited_cgroup, postgres_pids);
        lab.shell_output(
            primary,
            "runuser -u postgres -- psql -c \"select length(repeat('x', 500000000))\"",
        )?;
        shell::read(&limited_cgroup.join("memory.oom_control"))
    });
    lab.wait_until(RECOVERY_TIMEOUT, "the removal of the cgroup", |_| {
        move_to(&parent_cgroup, power::pids(&limited_cgroup));
        fs::remove_dir(&limited_cgroup).context(limited_cgroup.display())
    })?;
    if oom_report?.contains("oom_kill 0") {
        Err(LabError::new("the kernel has killed no process"))
    } else {
        Ok(())
    }
}

/// Deletes all files of a workload and restores them, once from a full backup and once from an incremental
/// one.
fn measure_restores(is_selected: impl Fn(&str) -> bool) -> Result<()> {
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
    let selected: Vec<_> = rows.into_iter().filter(|(name, ..)| is_selected(name)).collect();
    if selected.is_empty() {
        return Ok(());
    }
    let lab = backups::start_lab("8 1")?;
    for (name, description, prepare) in selected {
        lab.run_shell(
            "a",
            &format!("{prepare} && cd /opt && sha256sum one/* two/* >/srv/sums && rm one/* two/*"),
        )?;
        let took_ms =
            u64::try_from(backups::time_operation(&lab, "replace-files")?.as_millis()).unwrap_or(u64::MAX);
        lab.run_shell("a", "cd /opt && sha256sum --check --quiet /srv/sums")?;
        let files = shell::read(&lab.dir.join("shared/sums"))?.lines().count();
        println!(
            "| {name} | {description} | by an operator | {} | 0 of {files} files |",
            format_seconds(took_ms)
        );
    }
    Ok(())
}

fn format_seconds(ms: u64) -> String {
    format!("{}.{:02} s", ms / 1000, ms % 1000 / 10)
}
