//! Backups with real restic and pgBackRest: restores and proofs that are broken off at random moments, and their speed beside the tools alone.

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

/// The words for the script `host` that begin a run.
const RUNS: [&str; 4] = ["prove-files", "replace-files", "prove-db", "restore-db"];
/// The signals that end a run. Without one, the host loses its power.
const ENDS: [Option<&str>; 5] = [Some("TERM"), Some("INT"), Some("KILL"), Some("KILL"), None];
/// The words for the script `host` whose speed is measured.
pub const MEASURED_OPERATIONS: [&str; 4] = ["save-db", "fetch-db", "fetch-files", "save-files"];
const SCHEDULER: &str = "palisade-jobs >>/run/jobs.log 2>&1 &";

/// Breaks off so many restores and proofs.
///
/// # Errors
/// The live data or a repository has changed, or something was left behind.
pub fn run_interrupted(count: usize, seed: u64) -> Result<()> {
    let lab = start_lab("8 1")?;
    let mut lengths = Vec::new();
    // The first proof marks its backup. After these runs, the scheduler has no proof to make, and no run has a reason to write a mark.
    for run in RUNS {
        does(&lab, &format!("note {run}"))?;
        lengths.push(Cell::new(time_operation(&lab, run)?));
        does(&lab, &format!("is-unchanged {run}"))?;
    }
    lab.run_shell("a", SCHEDULER)?;
    let (mut random, mut done) = (Random::new(seed), 0);
    // A run that has ended before its moment does not count.
    for (run, length) in RUNS.iter().zip(&lengths).cycle().take((count + RUNS.len()) * 4) {
        does(&lab, "note")?;
        let moment = length.get().mul_f64(random.below(1000) as f64 / 1000.0);
        let end = ENDS.get(random.below(ENDS.len() as u64) as usize).copied().flatten();
        lab.run_shell(
            "a",
            &format!(
                "env --default-signal /etc/palisade/host {run} >/run/broken.log 2>&1 & echo $! >/run/broken"
            ),
        )?;
        wait::pause(moment);
        let was_running =
            lab.run_shell("a", &format!("kill -{} $(cat /run/broken)", end.unwrap_or("0"))).is_ok();
        if !was_running {
            // The measured run has written a mark, or the machine was busier.
            length.set(moment);
        } else if end.is_none() {
            lab.machine("a")?.switch_off()?;
            lab.machine("a")?.switch_on()?;
            lab.wait_until(RECOVERY_TIMEOUT, "the boot", |lab| lab.run_shell("a", "palisade status"))?;
            lab.run_shell("a", SCHEDULER)?;
        }
        let held = lab
            .wait_until(RECOVERY_TIMEOUT, "the clean-up", |lab| does(lab, "is-clean"))
            .and_then(|()| run_workloads(&lab));
        let what = format!("{run}, {} after {} ms", end.unwrap_or("power off"), moment.as_millis());
        held.and_then(|()| does(&lab, "is-unchanged"))
            .map_err(|trouble| LabError::new(format!("{what}: {trouble}\n{}", lab.dump())))?;
        done += usize::from(was_running);
        println!("{done}: {what}{}", if was_running { "" } else { ", when it had ended" });
        if done == count {
            check::check_invariants(&lab)?;
            println!("{count} passed, 0 failed");
            return Ok(());
        }
    }
    Err(LabError::new(format!("only {done} runs were broken off, because the others had ended before")))
}

/// Measures backups and restores, and the same work of the tool alone, in so many turns. The files have `mib` MiB, and the database about half
/// as much. `only` names the one work that is measured.
///
/// # Errors
/// One of them has failed, or a host was missed by the other one meanwhile.
pub fn measure_speed(turns: usize, mib: u64, only: Option<&str>) -> Result<()> {
    let wanted = |work: &str| only.is_none_or(|only| only == work);
    let scale = if wanted("save-db") || wanted("fetch-db") { mib.div_ceil(30) } else { 1 };
    let new_files = format!("new-files {}", mib.div_ceil(2));
    let in_first_backup = if wanted("fetch-files") { mib.div_ceil(2) } else { 1 };
    let lab = start_lab(&format!("{in_first_backup} {scale}"))?;
    let views = || Ok::<_, LabError>(lab.journals()?.iter().filter(|line| line.kind == "view").count());
    let before = views()?;
    println!("{:<12} {:>12} {:>14} {:>8}", "", "Palisade, s", "tool alone, s", "speed");
    let row = |name: &str, (ours, alone): (f64, f64)| {
        println!("{name:<12} {ours:>12.2} {alone:>14.2} {:>6.0} %", alone / ours * 100.0);
    };
    let prepared = ["no-backup", "no-copy", "no-copy", &new_files];
    for (work, prepare) in MEASURED_OPERATIONS.into_iter().zip(prepared).filter(|(work, _)| wanted(work)) {
        let took = |words: &str| {
            does(&lab, prepare).and_then(|()| time_operation(&lab, words)).map(|time| time.as_secs_f64())
        };
        let mut pairs = Vec::new();
        for turn in 0..turns {
            let pair = in_alternating_order(turn, || took(work), || took(&format!("{work}-alone")))?;
            row(&format!("  turn {}", turn + 1), pair);
            pairs.push(pair);
        }
        // The slowest turn last, so that of two middle ones the worse counts.
        pairs.sort_by(|one, other| (one.0 / one.1).total_cmp(&(other.0 / other.1)));
        row(work, median(&pairs).context("a turn")?);
    }
    if views()? != before {
        return Err(LabError::new(format!("a host was unreachable meanwhile\n{}", lab.dump())));
    }
    lab.run_shell("b", &format!("{SCHEDULER} echo $! >/run/scheduler"))?;
    lab.wait_until(RECOVERY_TIMEOUT, "the scheduler", |lab| {
        lab.run_shell("b", "test -e /var/lib/palisade/jobs/clean-up.json")
    })?;
    print!(
        "palisade-jobs at rest: {}",
        lab.shell_output("b", "grep VmRSS /proc/$(cat /run/scheduler)/status")?.text
    );
    Ok(())
}

/// Two hosts with the first backups. `sizes` is for the script `host`.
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
    run_workloads(&lab)?;
    does(&lab, &format!("begin {sizes}"))?;
    Ok(lab)
}

fn run_workloads(lab: &Lab) -> Result<()> {
    lab.wait_until(RECOVERY_TIMEOUT, "both workloads", |lab| {
        lab.run_shell("a", "palisade workload start files --reason test && runuser -u postgres -- psql -c 'create temporary table writes ()'")
    })
}

fn does(lab: &Lab, words: &str) -> Result<()> {
    lab.run_shell("a", &format!("/etc/palisade/host {words}"))
}

pub(super) fn time_operation(lab: &Lab, words: &str) -> Result<Duration> {
    let begun = Instant::now();
    does(lab, words).map(|()| begun.elapsed())
}
