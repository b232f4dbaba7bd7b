//! Measures the total memory and CPU use of Palisade's processes on an idle host with a database, a guest,
//! jobs and the web UI.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::test_watchdog;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, wait};
use crate::scenario::budget::{TICKS_PER_S, read_cpu_ticks};
use crate::scenario::play_text;
use crate::suite::run::print_measurement;

/// The budget for the total proportional set size.
const MEMORY_BUDGET_KIB: u64 = 32 * 1024;
/// The budget as a percentage of one core, including child processes.
const CPU_BUDGET_PERCENT: f64 = 2.0;
/// The number of Palisade processes: the agent, the watchdog feeder, the database monitor and its supervisor,
/// the guest monitor, the job scheduler and the web UI.
const EXPECTED_PROCESSES: usize = 7;
/// The period of the least frequent background task.
const SAMPLE_PERIOD: Duration = Duration::from_secs(30);

/// Samples `period_count` periods, and returns whether the host is within its budgets.
///
/// # Errors
/// The cluster did not come up, or a process has ended.
pub fn run(period_count: usize) -> Result<bool> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("guests/idle");
    let mut lab = Lab::build(&LabHardware::read(&folder.join("hardware.toml"))?)?;
    play_text(
        &mut lab,
        "wait quorate a b within 60s\nwait view a b on b within 10s\nwait armed a b within 60s",
    )?;
    test_watchdog(&mut lab, "a")?;
    play_text(&mut lab, &fs::read_to_string(folder.join("steps")).context("the steps")?)?;
    wait::pause(SAMPLE_PERIOD);
    let processes = resident_processes(lab.machine("a")?.init_pid()?)?;
    if processes.len() != EXPECTED_PROCESSES {
        return Err(LabError::new(format!(
            "expected {EXPECTED_PROCESSES} processes, and found {processes:?}"
        )));
    }
    println!("\nan idle host, {period_count} times {} s", SAMPLE_PERIOD.as_secs());
    let read_ticks = || processes.iter().map(|(_, pid)| read_cpu_ticks(*pid)).collect::<Result<Vec<_>>>();
    let percent = |ticks: u64, period_count: usize| {
        100.0 * ticks as f64 / TICKS_PER_S / SAMPLE_PERIOD.as_secs_f64() / period_count as f64
    };
    let total_ticks = || {
        read_ticks()
            .map(|all| all.iter().map(|ticks| ticks.process_ticks + ticks.children_ticks).sum::<u64>())
    };
    let (first, mut cpu_percentages) = (read_ticks()?, Vec::new());
    for _ in 0..period_count {
        let before = total_ticks()?;
        wait::pause(SAMPLE_PERIOD);
        cpu_percentages.push(percent(total_ticks()? - before, 1));
    }
    let last = read_ticks()?;
    // Power the other host off before reading memory use. Lab hosts share the pages of their executables,
    // which real hosts do not.
    let other_host_processes = resident_processes(lab.machine("b")?.init_pid()?)?;
    lab.machine("b")?.switch_off()?;
    lab.wait_until(SAMPLE_PERIOD, "the end of the other host", |_| {
        other_host_processes
            .iter()
            .all(|(_, pid)| !Path::new(&format!("/proc/{pid}")).exists())
            .then_some(())
            .context("its processes")
    })?;
    check_programs_not_shared(&processes)?;
    println!("{:<32} {:>8} {:>8} {:>10} {:>14}", "", "KiB", "of files", "% of core", "its programs");
    let mut memory_kib = 0;
    for (((name, pid), first), last) in processes.iter().zip(first).zip(last) {
        let (own, children) = (
            percent(last.process_ticks - first.process_ticks, period_count),
            percent(last.children_ticks - first.children_ticks, period_count),
        );
        let (kib, file_kib) = (read_memory_kib(*pid, "Pss:")?, read_memory_kib(*pid, "Pss_File:")?);
        memory_kib += kib;
        println!("{name:<32} {kib:>8} {file_kib:>8} {own:>10.2} {children:>14.2}");
    }
    cpu_percentages.sort_by(f64::total_cmp);
    let median = super::bench::median(&cpu_percentages).context("a turn")?;
    println!(
        "together {memory_kib} KiB, at most {MEMORY_BUDGET_KIB}; {median:.2} % of a core, at most {CPU_BUDGET_PERCENT}; each turn: {cpu_percentages:.2?}"
    );
    print_measurement("an idle host", format_args!("{memory_kib} KiB, {median:.2} %"));
    Ok(memory_kib <= MEMORY_BUDGET_KIB && median <= CPU_BUDGET_PERCENT)
}

/// Returns the name and the process id of each long-running Palisade process on the host whose init process
/// is `init`.
fn resident_processes(init: i32) -> Result<Vec<(String, i32)>> {
    let describe = |pid: i32| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        let mut arguments = line.split('\0');
        let (program, verb) = (arguments.next()?.rsplit('/').next()?, arguments.next().unwrap_or_default());
        let is_short_lived = ["run", "read-health"].contains(&verb) || arguments.next() == Some("status");
        (program.starts_with("palisade") && !is_short_lived).then(|| (format!("{program} {verb}"), pid))
    };
    Ok(all_pids()?.filter(|pid| pid_namespace(*pid) == pid_namespace(init)).filter_map(describe).collect())
}

/// Fails if a process outside the measured host runs one of its executables. The kernel divides a shared page
/// among the processes that map it, so another lab would make the host look smaller than it is.
fn check_programs_not_shared(processes: &[(String, i32)]) -> Result<()> {
    let executable = |pid: i32| {
        let metadata = fs::metadata(format!("/proc/{pid}/exe")).ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    for (name, pid) in processes {
        let program = executable(*pid).context(format!("the executable of {name}"))?;
        let shares_program =
            |other: &i32| executable(*other) == Some(program) && pid_namespace(*other) != pid_namespace(*pid);
        if let Some(other) = all_pids()?.find(shares_program) {
            return Err(LabError::new(format!(
                "process {other} runs the same executable as {name}, so the memory figure would be too low. \
                 Stop the other labs, and measure again"
            )));
        }
    }
    Ok(())
}

fn all_pids() -> Result<impl Iterator<Item = i32>> {
    let entries = fs::read_dir("/proc").context("/proc")?.flatten();
    Ok(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()))
}

fn pid_namespace(pid: i32) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/ns/pid")).ok()
}

fn read_memory_kib(pid: i32, field: &str) -> Result<u64> {
    let rollup = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).context(format!("process {pid}"))?;
    let line = rollup.lines().find_map(|line| line.strip_prefix(field)).context(field)?;
    line.trim().trim_end_matches(" kB").parse().context(field)
}
