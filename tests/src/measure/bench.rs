//! Benchmarks failover time and resource use against the budgets in `tests/BUDGETS.md`. Also provides
//! the statistics and the table output that the other measurements share.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::{kill_and_wait, start_ready_lab};
use crate::lab::error::{Context, Result};
use crate::lab::hardware::{LabHardware, LabWorkload};
use crate::lab::wait;
use crate::scenario::budget::{self, AGENT_CPU_PERCENT, AGENT_RSS_KIB, ProcessUsage};
use crate::suite::run::print_measurement;

/// A cluster configuration, with the budget for its median failover time.
pub(super) struct BenchmarkCase {
    pub(super) host_count: usize,
    pub(super) has_witness: bool,
    pub(super) profile: &'static str,
    pub(super) budget_ms: u64,
}

/// The length of an idle measurement, which covers many periods of every timer.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// An agent polls its workloads more often in the first 20 s after it has started one.
const SETTLING_TIME: Duration = Duration::from_secs(22);
/// The delay before a crash grows by this step in each run. The step divides no heartbeat interval, so the
/// crashes hit different points of the interval.
const PHASE_STEP: Duration = Duration::from_millis(37);

const FAILOVER_CASES: [BenchmarkCase; 4] = [
    BenchmarkCase { host_count: 3, has_witness: false, profile: "default", budget_ms: 1500 },
    BenchmarkCase { host_count: 2, has_witness: true, profile: "default", budget_ms: 1800 },
    BenchmarkCase { host_count: 3, has_witness: false, profile: "fast", budget_ms: 500 },
    BenchmarkCase { host_count: 2, has_witness: true, profile: "fast", budget_ms: 700 },
];

/// Measures `crash_count` failovers for each cluster configuration, and prints a table. Returns whether every
/// median is within its budget.
///
/// # Errors
/// A cluster did not come up or did not recover.
pub fn run(crash_count: usize) -> Result<bool> {
    println!("silent death -> workload running on a survivor, off read back; {crash_count} deaths each, ms");
    measure_cases(&FAILOVER_CASES, crash_count, |hardware, phase| {
        let lab = start_ready_lab(hardware)?;
        wait::pause(phase);
        Ok(kill_and_wait(&lab, "a")?.total_ms())
    })
}

/// Calls `measure` `crash_count` times for each case, and prints the results. Returns whether all medians are
/// within their budgets.
pub(super) fn measure_cases(
    cases: &[BenchmarkCase],
    crash_count: usize,
    mut measure: impl FnMut(&LabHardware, Duration) -> Result<u64>,
) -> Result<bool> {
    let mut is_within_budget = true;
    println!("{:<28} {:>8} {:>8} {:>8} {:>8}", "", "median", "best", "worst", "budget");
    for case in cases {
        let mut totals = Vec::new();
        for crash_index in 0..crash_count {
            // Each crash happens at a different point in the heartbeat interval.
            let phase = PHASE_STEP * u32::try_from(crash_index).unwrap_or(0);
            totals.push(measure(
                &LabHardware::with_defaults(case.host_count, case.has_witness, case.profile),
                phase,
            )?);
        }
        let hosts = format!(
            "{} hosts{}, {}",
            case.host_count,
            if case.has_witness { " + witness" } else { "" },
            case.profile
        );
        is_within_budget &= self::report_case(&hosts, totals, Some(case.budget_ms));
    }
    Ok(is_within_budget)
}

/// Prints one row of a table. Returns `false` if the median exceeds the budget.
pub(super) fn report_case(name: &str, mut totals: Vec<u64>, budget_ms: Option<u64>) -> bool {
    totals.sort_unstable();
    let median = median(&totals).unwrap_or(0);
    let (best, worst) = (totals.first().copied().unwrap_or(0), totals.last().copied().unwrap_or(0));
    let budget = budget_ms.map_or_else(String::new, |budget_ms| budget_ms.to_string());
    println!("{name:<28} {median:>8} {best:>8} {worst:>8} {budget:>8}");
    print_measurement(name, format_args!("{median} ms"));
    budget_ms.is_none_or(|budget_ms| median <= budget_ms)
}

/// Measures the CPU use of the agents in a cluster of eight hosts, and returns whether the median is within
/// the budget. Run this on an idle machine.
///
/// # Errors
/// The cluster did not come up.
pub fn measure_eight_hosts() -> Result<bool> {
    let lab = start_ready_lab(&LabHardware::with_defaults(8, true, "default"))?;
    println!("\neight hosts and the witness, left alone for {} s", IDLE_PERIOD.as_secs());
    println!("{:<12} {:>12} {:>10}", "", "resident KiB", "% of core");
    let mut cpu_percentages = Vec::new();
    for usage in budget::measure(&lab, IDLE_PERIOD)? {
        println!("{:<12} {:>12} {:>10.2}", usage.name, usage.rss_kib, usage.cpu_percent);
        cpu_percentages.extend(usage.loop_turns_per_second.map(|_| usage.cpu_percent));
    }
    cpu_percentages.sort_by(f64::total_cmp);
    let median = median(&cpu_percentages).unwrap_or(f64::INFINITY);
    println!("median of the agents: {median:.2} % of a core, at most {AGENT_CPU_PERCENT}");
    print_measurement("an agent of eight", format_args!("{median:.2} %"));
    Ok(median <= AGENT_CPU_PERCENT)
}

/// Measures an agent that runs ten workloads of five parts each, and returns whether it is within the
/// budgets. The CPU use of its child processes is printed separately.
///
/// # Errors
/// The cluster did not come up.
pub fn measure_many_parts() -> Result<bool> {
    let mut hardware = LabHardware::with_defaults(3, false, "default");
    let first = hardware.workload.clone();
    hardware.workload =
        (0..10).zip(first.iter().cycle()).map(|(number, db)| with_five_parts(db, number)).collect();
    let lab = start_ready_lab(&hardware)?;
    wait::pause(SETTLING_TIME);
    println!("\nten workloads of five parts on the host a, left alone for {} s", IDLE_PERIOD.as_secs());
    println!("{:<12} {:>12} {:>10} {:>14}", "", "resident KiB", "% of core", "its programs");
    let mut is_within_budget = true;
    for usage in budget::measure(&lab, IDLE_PERIOD)? {
        let ProcessUsage { name, rss_kib, cpu_percent, children_cpu_percent: children_percent, .. } = usage;
        println!("{name:<12} {rss_kib:>12} {cpu_percent:>10.2} {children_percent:>14.2}");
        is_within_budget &= cpu_percent <= AGENT_CPU_PERCENT && rss_kib <= AGENT_RSS_KIB;
    }
    Ok(is_within_budget)
}

/// Returns a copy of the workload with three resource agents, a program and an address.
fn with_five_parts(db: &LabWorkload, number: usize) -> LabWorkload {
    let mut workload = db.clone();
    if number > 0 {
        workload.name = format!("db-{number}");
    }
    let agent = |part: usize| {
        let state = toml::Value::String(format!("/run/dummy-{number}-{part}"));
        let options = toml::Table::from_iter([("state".to_owned(), state)]);
        let ocf = toml::Value::String("heartbeat:Dummy".to_owned());
        toml::Table::from_iter([("ocf".to_owned(), ocf), ("options".to_owned(), options.into())])
    };
    workload.parts_before = (0..3).map(agent).collect();
    workload.address = Some(format!("10.77.1.{}/24", 50 + number));
    workload
}

/// Runs the benchmarks of the fence drivers, which compare them with tools such as `ipmitool` and
/// `fence_ipmilan`. Returns whether all succeeded.
///
/// # Errors
/// cargo cannot be run.
pub fn measure_devices() -> Result<bool> {
    let repository_root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let setup = Command::new("sh").args(["tests/setup.sh", "tests"]).current_dir(&repository_root).status();
    if !setup.context("tests/setup.sh")?.success() {
        return Ok(false);
    }
    let mut all_succeeded = true;
    for example in ["ipmi_bench", "redfish_bench", "enforce_bench", "network_bench"] {
        let mut compare = Command::new("cargo");
        compare.current_dir(&repository_root).args([
            "run",
            "--quiet",
            "--release",
            "-p",
            "palisade-devices",
            "--example",
            example,
        ]);
        all_succeeded &= compare.status().context("cargo")?.success();
    }
    Ok(all_succeeded)
}

/// Benchmarks the static release build of the witness with 1,000 clusters. Returns whether the benchmark
/// succeeded.
///
/// # Errors
/// sh or cargo cannot be run.
pub fn measure_witness() -> Result<bool> {
    let repository_root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let architecture = std::env::consts::ARCH;
    let mut build = Command::new("sh");
    build.current_dir(&repository_root).args(["cross/build.sh", "--only", "witness", architecture]);
    if !build.status().context("cross/build.sh")?.success() {
        return Ok(false);
    }
    let target_dir =
        std::env::var_os("CARGO_TARGET_DIR").map_or(repository_root.join("target"), PathBuf::from);
    let program = target_dir.join(format!("{architecture}-unknown-linux-musl/board/palisade-witness"));
    let mut measure = Command::new("cargo");
    measure
        .current_dir(&repository_root)
        .args([
            "run",
            "--quiet",
            "--locked",
            "--release",
            "-p",
            "palisade-witness",
            "--example",
            "ask_bench",
            "--",
        ])
        .arg(program);
    Ok(measure.status().context("cargo")?.success())
}

/// Runs two measurements, and swaps their order on odd turns. This cancels out the effect that the first
/// measurement has on the second.
pub(super) fn in_alternating_order<T>(
    turn: usize,
    one: impl FnOnce() -> Result<T>,
    other: impl FnOnce() -> Result<T>,
) -> Result<(T, T)> {
    if turn.is_multiple_of(2) {
        return Ok((one()?, other()?));
    }
    let other = other()?;
    Ok((one()?, other))
}

/// Returns the median of sorted values. With an even count this is the larger middle value, so that rounding
/// never helps to meet a budget.
pub(super) fn median<T: Copy>(sorted: &[T]) -> Option<T> {
    sorted.get(sorted.len() / 2).copied()
}

pub(super) fn mean(values: impl ExactSizeIterator<Item = f64>) -> f64 {
    let count = values.len() as f64;
    values.sum::<f64>() / count
}

/// Formats the geometric mean of `ratios` with its 95 % confidence interval.
pub(crate) fn format_geometric_mean(ratios: &[f64]) -> String {
    let log_mean = mean(ratios.iter().map(|ratio| ratio.ln()));
    let variance = mean(ratios.iter().map(|ratio| (ratio.ln() - log_mean).powi(2)));
    let margin = 1.96 * (variance / ratios.len() as f64).sqrt();
    let [ratio, lower, upper] = [log_mean, log_mean - margin, log_mean + margin].map(f64::exp);
    format!("{ratio:.3}, with 95 % confidence {lower:.3} to {upper:.3}")
}

#[cfg(test)]
mod tests {
    use super::median;

    #[test]
    fn the_later_of_two_middle_values_is_the_median() {
        assert_eq!(median(&[1, 2, 3, 4]), Some(3));
        assert_eq!(median(&[1, 2, 3]), Some(2));
    }
}
