//! Tests and benchmarks backups with real restic and pgBackRest. One run interrupts restores and restore
//! tests at random moments. The other compares Palisade's speed with that of the tools alone.
//!
//! The operations are subcommands of the script `tests/backups/host`, in which `prove` means a restore test.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use super::bench::{in_alternating_order, median};
use super::databases::RECOVERY_TIMEOUT;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::random::Random;
use crate::lab::{Lab, postgres, shell, wait};
use crate::scenario::check;

/// The operations that are interrupted.
const INTERRUPTED_OPERATIONS: [&str; 4] = ["prove-files", "replace-files", "prove-db", "restore-db"];
/// The signals that interrupt an operation. `None` cuts the host's power instead.
const INTERRUPTIONS: [Option<&str>; 5] = [Some("TERM"), Some("INT"), Some("KILL"), Some("KILL"), None];
/// The operations whose speed is measured.
pub const MEASURED_OPERATIONS: [&str; 4] = ["save-db", "fetch-db", "fetch-files", "save-files"];
const START_SCHEDULER_COMMAND: &str = "palisade-jobs >>/run/jobs.log 2>&1 &";

/// Interrupts `count` restores and restore tests.
///
/// # Errors
/// The live data or a repository has changed, or something was left behind.
pub fn run_interrupted(count: usize, seed: u64) -> Result<()> {
    let lab = start_lab("8 1")?;
    let mut durations = Vec::new();
    // Time each operation once. This also marks each backup as tested, so later runs and the job scheduler
    // leave the repositories unchanged.
    for operation_name in INTERRUPTED_OPERATIONS {
        run_host_script(&lab, &format!("note {operation_name}"))?;
        durations.push(Cell::new(time_operation(&lab, operation_name)?));
        run_host_script(&lab, &format!("is-unchanged {operation_name}"))?;
    }
    lab.run_shell("a", START_SCHEDULER_COMMAND)?;
    let (mut random, mut interrupted_count) = (Random::new(seed), 0);
    // An operation that finishes before it is interrupted does not count, so allow extra attempts.
    for (operation_name, duration) in
        INTERRUPTED_OPERATIONS.iter().zip(&durations).cycle().take((count + INTERRUPTED_OPERATIONS.len()) * 4)
    {
        run_host_script(&lab, "note")?;
        let delay = duration.get().mul_f64(random.below(1000) as f64 / 1000.0);
        let signal = INTERRUPTIONS.get(random.below(INTERRUPTIONS.len() as u64) as usize).copied().flatten();
        lab.run_shell(
            "a",
            &format!(
                "env --default-signal /etc/palisade/host {operation_name} >/run/broken.log 2>&1 & echo $! >/run/broken"
            ),
        )?;
        wait::pause(delay);
        let was_running =
            lab.run_shell("a", &format!("kill -{} $(cat /run/broken)", signal.unwrap_or("0"))).is_ok();
        if !was_running {
            // The operation is faster than when it was timed, so interrupt it earlier next time.
            duration.set(delay);
        } else if signal.is_none() {
            lab.machine("a")?.switch_off()?;
            lab.machine("a")?.switch_on()?;
            lab.wait_until(RECOVERY_TIMEOUT, "the boot", |lab| lab.run_shell("a", "palisade status"))?;
            lab.run_shell("a", START_SCHEDULER_COMMAND)?;
        }
        let recovered = lab
            .wait_until(RECOVERY_TIMEOUT, "the clean-up", |lab| run_host_script(lab, "is-clean"))
            .and_then(|()| await_workloads(&lab));
        let description =
            format!("{operation_name}, {} after {} ms", signal.unwrap_or("power off"), delay.as_millis());
        recovered
            .and_then(|()| run_host_script(&lab, "is-unchanged"))
            .map_err(|error| LabError::new(format!("{description}: {error}\n{}", lab.dump())))?;
        interrupted_count += usize::from(was_running);
        println!(
            "{interrupted_count}: {description}{}",
            if was_running { "" } else { ", when it had ended" }
        );
        if interrupted_count == count {
            check::check_invariants(&lab)?;
            println!("{count} passed, 0 failed");
            return Ok(());
        }
    }
    Err(LabError::new(format!(
        "only {interrupted_count} runs were broken off, because the others had ended before"
    )))
}

/// Compares the speed of backups and restores with that of the tool alone, `turns` times each. The files take
/// `mib` MiB, and the database about half as much. `only` selects a single operation.
///
/// # Errors
/// An operation failed, or the hosts lost contact during the measurement.
pub fn measure_speed(turns: usize, mib: u64, only: Option<&str>) -> Result<()> {
    let is_selected = |operation: &str| only.is_none_or(|only| only == operation);
    let scale = if is_selected("save-db") || is_selected("fetch-db") { mib.div_ceil(30) } else { 1 };
    let new_files = format!("new-files {}", mib.div_ceil(2));
    let first_backup_mib = if is_selected("fetch-files") { mib.div_ceil(2) } else { 1 };
    let lab = start_lab(&format!("{first_backup_mib} {scale}"))?;
    let count_view_changes =
        || Ok::<_, LabError>(lab.journals()?.iter().filter(|line| line.kind == "view").count());
    let view_changes_before = count_view_changes()?;
    println!("{:<12} {:>12} {:>14} {:>8}", "", "Palisade, s", "tool alone, s", "speed");
    let print_row = |name: &str, (palisade_s, tool_alone_s): (f64, f64)| {
        println!(
            "{name:<12} {palisade_s:>12.2} {tool_alone_s:>14.2} {:>6.0} %",
            tool_alone_s / palisade_s * 100.0
        );
    };
    let preparations = ["no-backup", "no-copy", "no-copy", &new_files];
    for (operation, prepare) in
        MEASURED_OPERATIONS.into_iter().zip(preparations).filter(|(operation, _)| is_selected(operation))
    {
        let measure_seconds = |arguments: &str| {
            run_host_script(&lab, prepare)
                .and_then(|()| time_operation(&lab, arguments))
                .map(|time| time.as_secs_f64())
        };
        let mut pairs = Vec::new();
        for turn in 0..turns {
            let pair = in_alternating_order(
                turn,
                || measure_seconds(operation),
                || measure_seconds(&format!("{operation}-alone")),
            )?;
            print_row(&format!("  turn {}", turn + 1), pair);
            pairs.push(pair);
        }
        // Sort by Palisade's time relative to the tool's. With an even number of turns, the median is then
        // the worse of the two middle values.
        pairs.sort_by(|one, other| (one.0 / one.1).total_cmp(&(other.0 / other.1)));
        print_row(operation, median(&pairs).context("a turn")?);
    }
    if count_view_changes()? != view_changes_before {
        return Err(LabError::new(format!("a host was unreachable meanwhile\n{}", lab.dump())));
    }
    lab.run_shell("b", &format!("{START_SCHEDULER_COMMAND} echo $! >/run/scheduler"))?;
    lab.wait_until(RECOVERY_TIMEOUT, "the scheduler", |lab| {
        lab.run_shell("b", "test -e /var/lib/palisade/jobs/clean-up.json")
    })?;
    print!(
        "palisade-jobs at rest: {}",
        lab.shell_output("b", "grep VmRSS /proc/$(cat /run/scheduler)/status")?.text
    );
    Ok(())
}

/// Starts two hosts, and makes the first backups. `sizes` holds the size of the files and the `pgbench`
/// scale.
pub(super) fn start_lab(sizes: &str) -> Result<Lab> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("backups");
    let lab = Lab::build(&LabHardware::read(&folder.join("hardware.toml"))?)?;
    for host in &lab.hardware.hosts {
        let etc = lab.config_path(host)?;
        shell::write(&etc.join("host"), &postgres::read_with_version(&folder.join("host"))?, 0o755)?;
        shell::write(
            &etc.join("backups.toml"),
            &postgres::read_with_version(&folder.join("cluster.toml"))?,
            0o644,
        )?;
        lab.run_shell(host, "/etc/palisade/host install")?;
    }
    for host in &lab.hardware.hosts {
        lab.wait_until(RECOVERY_TIMEOUT, "the reload", |lab| lab.run_shell(host, "palisade reload"))?;
    }
    lab.wait_until(RECOVERY_TIMEOUT, "the first copy", |lab| lab.run_shell("a", "palisade copy origin db"))?;
    await_workloads(&lab)?;
    run_host_script(&lab, &format!("begin {sizes}"))?;
    Ok(lab)
}

fn await_workloads(lab: &Lab) -> Result<()> {
    lab.wait_until(RECOVERY_TIMEOUT, "both workloads", |lab| {
        lab.run_shell("a", "palisade workload start files --reason test && runuser -u postgres -- psql -c 'create temporary table writes ()'")
    })
}

fn run_host_script(lab: &Lab, arguments: &str) -> Result<()> {
    lab.run_shell("a", &format!("/etc/palisade/host {arguments}"))
}

pub(super) fn time_operation(lab: &Lab, arguments: &str) -> Result<Duration> {
    let started_at = Instant::now();
    run_host_script(lab, arguments).map(|()| started_at.elapsed())
}
