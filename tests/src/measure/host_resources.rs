//! What all of Palisade's processes use together on an idle host with a database, a guest, jobs and the web UI.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::test_watchdog;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, wait};
use crate::scenario::budget::{TICKS_PER_S, read_cpu_ticks};
use crate::scenario::play_text;
use crate::suite::run::print_measurement;

/// The proportional set size of all processes.
const MEMORY_KIB: u64 = 32 * 1024;
/// Of one core, with the programs that they run.
const CPU_PERCENT: f64 = 2.0;
/// The agent, the feeder, the keeper of the database with its supervisor, that of the guests, the jobs and the web UI.
const PROCESSES: usize = 7;
/// The slowest regular work comes so often.
const TURN: Duration = Duration::from_secs(30);

/// Measures so many turns. Whether the host is within its budgets.
///
/// # Errors
/// The cluster did not come up, or a process has ended.
pub fn run(turns: usize) -> Result<bool> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("guests/idle");
    let mut lab = Lab::build(&LabHardware::read(&folder.join("hardware.toml"))?)?;
    play_text(
        &mut lab,
        "wait quorate a b within 60s\nwait view a b on b within 10s\nwait armed a b within 60s",
    )?;
    test_watchdog(&mut lab, "a")?;
    play_text(&mut lab, &fs::read_to_string(folder.join("steps")).context("the steps")?)?;
    wait::pause(TURN);
    let processes = resident(lab.machine("a")?.init_pid()?)?;
    if processes.len() != PROCESSES {
        return Err(LabError::new(format!("expected {PROCESSES} processes, and found {processes:?}")));
    }
    println!("\nan idle host, {turns} times {} s", TURN.as_secs());
    let read = || processes.iter().map(|(_, pid)| read_cpu_ticks(*pid)).collect::<Result<Vec<_>>>();
    let percent =
        |ticks: u64, turns: usize| 100.0 * ticks as f64 / TICKS_PER_S / TURN.as_secs_f64() / turns as f64;
    let total =
        || read().map(|all| all.iter().map(|one| one.process_ticks + one.children_ticks).sum::<u64>());
    let (first, mut shares) = (read()?, Vec::new());
    for _ in 0..turns {
        let before = total()?;
        wait::pause(TURN);
        shares.push(percent(total()? - before, 1));
    }
    let last = read()?;
    // The hosts of a lab share the pages of their programs, and real hosts do not.
    let others = resident(lab.machine("b")?.init_pid()?)?;
    lab.machine("b")?.switch_off()?;
    lab.wait_until(TURN, "the end of the other host", |_| {
        others
            .iter()
            .all(|(_, pid)| !Path::new(&format!("/proc/{pid}")).exists())
            .then_some(())
            .context("its processes")
    })?;
    println!("{:<32} {:>8} {:>8} {:>10} {:>14}", "", "KiB", "of files", "% of core", "its programs");
    let mut memory_kib = 0;
    for (((name, pid), first), last) in processes.iter().zip(first).zip(last) {
        let (own, children) = (
            percent(last.process_ticks - first.process_ticks, turns),
            percent(last.children_ticks - first.children_ticks, turns),
        );
        let (kib, of_files) = (kib_of(*pid, "Pss:")?, kib_of(*pid, "Pss_File:")?);
        memory_kib += kib;
        println!("{name:<32} {kib:>8} {of_files:>8} {own:>10.2} {children:>14.2}");
    }
    shares.sort_by(f64::total_cmp);
    let median = super::bench::median(&shares).context("a turn")?;
    println!(
        "together {memory_kib} KiB, at most {MEMORY_KIB}; {median:.2} % of a core, at most {CPU_PERCENT}; each turn: {shares:.2?}"
    );
    print_measurement("an idle host", format_args!("{memory_kib} KiB, {median:.2} %"));
    Ok(memory_kib <= MEMORY_KIB && median <= CPU_PERCENT)
}

/// The first words and the number of each process of Palisade that stays, on the host of this process.
fn resident(init: i32) -> Result<Vec<(String, i32)>> {
    let host_of = |pid: i32| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let named = |pid: i32| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        let mut words = line.split('\0');
        let (program, verb) = (words.next()?.rsplit('/').next()?, words.next().unwrap_or_default());
        let passes = ["run", "read-health"].contains(&verb) || words.next() == Some("status");
        (program.starts_with("palisade") && !passes).then(|| (format!("{program} {verb}"), pid))
    };
    let all = fs::read_dir("/proc").context("/proc")?.flatten();
    let all = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(all.filter(|pid| host_of(*pid) == host_of(init)).filter_map(named).collect())
}

fn kib_of(pid: i32, field: &str) -> Result<u64> {
    let sums = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).context(format!("process {pid}"))?;
    let line = sums.lines().find_map(|line| line.strip_prefix(field)).context(field)?;
    line.trim().trim_end_matches(" kB").parse().context(field)
}
