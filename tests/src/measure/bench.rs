//! The benchmark: silent death to running workload, medians, against the budgets of ARCHITECTURE.md.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::{kill_and_wait, start_ready_lab};
use crate::lab::error::{Context, Result};
use crate::lab::hardware::{LabHardware, LabWorkload};
use crate::lab::wait;
use crate::scenario::budget::{self, AGENT_CPU_PERCENT, AGENT_RSS_KIB, ProcessUsage};
use crate::suite::run::print_measurement;

/// One row: how many hosts, with the witness or not, which profile, and the budget for the median.
pub(super) struct BenchmarkCase {
    pub(super) host_count: usize,
    pub(super) has_witness: bool,
    pub(super) profile: &'static str,
    pub(super) budget_ms: u64,
}

/// Long enough for many rounds of every timer.
const QUIET: Duration = Duration::from_secs(60);
/// An agent looks at its workloads more often in the first 20 s after it has started one.
const SETTLES: Duration = Duration::from_secs(22);
/// Not a part of any heartbeat interval.
const PHASE: Duration = Duration::from_millis(37);

const ROWS: [BenchmarkCase; 4] = [
    BenchmarkCase { host_count: 3, has_witness: false, profile: "default", budget_ms: 1500 },
    BenchmarkCase { host_count: 2, has_witness: true, profile: "default", budget_ms: 1800 },
    BenchmarkCase { host_count: 3, has_witness: false, profile: "fast", budget_ms: 500 },
    BenchmarkCase { host_count: 2, has_witness: true, profile: "fast", budget_ms: 700 },
];

/// Measures `deaths` of each row, then the BMC orders; prints a table and says whether every median is within its budget.
///
/// # Errors
/// A cluster did not come up or did not recover.
pub fn run(deaths: usize) -> Result<bool> {
    println!("silent death -> workload running on a survivor, off read back; {deaths} deaths each, ms");
    measure_cases(&ROWS, deaths, |hardware, phase| {
        let lab = start_ready_lab(hardware)?;
        wait::pause(phase);
        Ok(kill_and_wait(&lab, "a")?.total_ms())
    })
}

/// Measures each row as often, and prints it. Whether all medians are within their budgets.
pub(super) fn measure_cases(
    rows: &[BenchmarkCase],
    deaths: usize,
    mut measure: impl FnMut(&LabHardware, Duration) -> Result<u64>,
) -> Result<bool> {
    let mut within = true;
    println!("{:<28} {:>8} {:>8} {:>8} {:>8}", "", "median", "best", "worst", "budget");
    for row in rows {
        let mut totals = Vec::new();
        for death in 0..deaths {
            // Each death meets the heartbeats in another phase.
            let phase = PHASE * u32::try_from(death).unwrap_or(0);
            totals.push(measure(
                &LabHardware::with_defaults(row.host_count, row.has_witness, row.profile),
                phase,
            )?);
        }
        let hosts = format!(
            "{} hosts{}, {}",
            row.host_count,
            if row.has_witness { " + witness" } else { "" },
            row.profile
        );
        within &= self::report_case(&hosts, totals, Some(row.budget_ms));
    }
    Ok(within)
}

/// Prints one row. Whether its median is within the budget, if it has one.
pub(super) fn report_case(name: &str, mut totals: Vec<u64>, budget_ms: Option<u64>) -> bool {
    totals.sort_unstable();
    let median = median(&totals).unwrap_or(0);
    let (best, worst) = (totals.first().copied().unwrap_or(0), totals.last().copied().unwrap_or(0));
    let budget = budget_ms.map_or_else(String::new, |budget_ms| budget_ms.to_string());
    println!("{name:<28} {median:>8} {best:>8} {worst:>8} {budget:>8}");
    print_measurement(name, format_args!("{median} ms"));
    budget_ms.is_none_or(|budget_ms| median <= budget_ms)
}

/// Measures what each agent of eight takes of a core and holds the median against the budget; the machine should be idle.
///
/// # Errors
/// The cluster did not come up.
pub fn measure_eight_hosts() -> Result<bool> {
    let lab = start_ready_lab(&LabHardware::with_defaults(8, true, "default"))?;
    println!("\neight hosts and the witness, left alone for {} s", QUIET.as_secs());
    println!("{:<12} {:>12} {:>10}", "", "resident KiB", "% of core");
    let mut shares = Vec::new();
    for usage in budget::measure(&lab, QUIET)? {
        println!("{:<12} {:>12} {:>10.2}", usage.name, usage.rss_kib, usage.cpu_percent);
        shares.extend(usage.loop_turns_per_second.map(|_| usage.cpu_percent));
    }
    shares.sort_by(f64::total_cmp);
    let median = median(&shares).unwrap_or(f64::INFINITY);
    println!("median of the agents: {median:.2} % of a core, at most {AGENT_CPU_PERCENT}");
    print_measurement("an agent of eight", format_args!("{median:.2} %"));
    Ok(median <= AGENT_CPU_PERCENT)
}

/// Measures an agent with ten workloads of five parts each, beside the programs that it runs for them.
///
/// # Errors
/// The cluster did not come up.
pub fn measure_many_parts() -> Result<bool> {
    let mut hardware = LabHardware::with_defaults(3, false, "default");
    let first = hardware.workload.clone();
    hardware.workload =
        (0..10).zip(first.iter().cycle()).map(|(number, db)| with_five_parts(db, number)).collect();
    let lab = start_ready_lab(&hardware)?;
    wait::pause(SETTLES);
    println!("\nten workloads of five parts on the host a, left alone for {} s", QUIET.as_secs());
    println!("{:<12} {:>12} {:>10} {:>14}", "", "resident KiB", "% of core", "its programs");
    let mut within = true;
    for usage in budget::measure(&lab, QUIET)? {
        let ProcessUsage { name, rss_kib, cpu_percent, children_cpu_percent: children_percent, .. } = usage;
        println!("{name:<12} {rss_kib:>12} {cpu_percent:>10.2} {children_percent:>14.2}");
        within &= cpu_percent <= AGENT_CPU_PERCENT && rss_kib <= AGENT_RSS_KIB;
    }
    Ok(within)
}

/// Three resource agents, a program and an address.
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

/// Runs the comparison of BMC orders (ours, ipmitool, fence_ipmilan on the same BMCs); it prints its own table.
///
/// # Errors
/// cargo cannot be run.
pub fn measure_devices() -> Result<bool> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let setup = Command::new("sh").args(["tests/setup.sh", "tests"]).current_dir(&top).status();
    if !setup.context("tests/setup.sh")?.success() {
        return Ok(false);
    }
    let mut all_well = true;
    for example in ["ipmi_bench", "redfish_bench", "enforce_bench", "network_bench"] {
        let mut compare = Command::new("cargo");
        compare.current_dir(&top).args([
            "run",
            "--quiet",
            "--release",
            "-p",
            "palisade-devices",
            "--example",
            example,
        ]);
        all_well &= compare.status().context("cargo")?.success();
    }
    Ok(all_well)
}

/// Measures the witness that ships, as one static file, with 1,000 clusters; it prints its own table.
///
/// # Errors
/// sh or cargo cannot be run.
pub fn measure_witness() -> Result<bool> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let machine = std::env::consts::ARCH;
    let mut build = Command::new("sh");
    build.current_dir(&top).args(["cross/build.sh", "--only", "witness", machine]);
    if !build.status().context("cross/build.sh")?.success() {
        return Ok(false);
    }
    let built = std::env::var_os("CARGO_TARGET_DIR").map_or(top.join("target"), PathBuf::from);
    let program = built.join(format!("{machine}-unknown-linux-musl/board/palisade-witness"));
    let mut measure = Command::new("cargo");
    measure
        .current_dir(&top)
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

/// Measures two things one after the other. They take turns in going first, because the second one finds the machine as the first has left it.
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

/// The middle of sorted values; of two middle ones the later, so that a budget is never met by rounding.
pub(super) fn median<T: Copy>(sorted: &[T]) -> Option<T> {
    sorted.get(sorted.len() / 2).copied()
}

pub(super) fn mean(values: impl ExactSizeIterator<Item = f64>) -> f64 {
    let count = values.len() as f64;
    values.sum::<f64>() / count
}

/// The geometric mean of the ratios of pairs, with its confidence interval.
pub(crate) fn format_geometric_mean(ratios: &[f64]) -> String {
    let middle = mean(ratios.iter().map(|ratio| ratio.ln()));
    let variance = mean(ratios.iter().map(|ratio| (ratio.ln() - middle).powi(2)));
    let doubt = 1.96 * (variance / ratios.len() as f64).sqrt();
    let [ratio, least, most] = [middle, middle - doubt, middle + doubt].map(f64::exp);
    format!("{ratio:.3}, with 95 % confidence {least:.3} to {most:.3}")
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
