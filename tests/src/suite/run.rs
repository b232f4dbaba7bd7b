//! Runs one test of the suite, saves its output, and stores its result in `tests/results.tsv`. nextest
//! schedules the tests and kills any that hang.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::SuiteTest;
use super::label::TestTier;
use super::results::{self, TestOutcome, TestResult, TestResults};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::{cleanup, shell};

/// Marks a line of a test's output as a measurement to store with the result.
pub const FIGURE: &str = "figure: ";
/// The environment variable for the directory with `lab` and the binaries under test, if that is not Cargo's
/// default.
const PROGRAMS_VAR: &str = "PALISADE_PROGRAMS";
/// The environment variable with the commit from which the binaries were built, in the format of
/// [`results::commits`]. Without it, no result is stored.
const COMMIT_VAR: &str = "PALISADE_COMMIT";
/// How many lines of the error, and of the end of the output, to print for a failed test.
const LAST_LINES: usize = 25;

/// Runs a test. `lab` is the path of the lab executable that `cargo build` produced.
///
/// # Errors
/// The test has failed, or its result cannot be written.
pub fn run(test: &SuiteTest, lab: &Path) -> Result<()> {
    // A result in the release tier counts only if the test ran with release binaries.
    let is_release = std::env::var("PALISADE_PROFILE").is_ok_and(|profile| profile == "dist");
    let is_recorded = test.label.tier.is_recorded() && (is_release || test.label.tier != TestTier::Release);
    let commit = std::env::var(COMMIT_VAR).ok().filter(|_| is_recorded);
    let store_outcome = |outcome, seconds, measurements| match &commit {
        Some(commit) => {
            store_result(test, TestResult { commit: commit.clone(), outcome, seconds, measurements })
        }
        None => Ok(()),
    };
    // Store a provisional result, which remains if this process is killed.
    store_outcome(TestOutcome::Unfinished, 0, String::new())?;

    let log = log_path(&test.name);
    println!("output: {}", log.display());
    let started_at = Instant::now();
    let (has_passed, cpu_time) = execute(test, lab, commit.as_deref().map_or(1, seed_for_commit), &log)?;
    let seconds = u32::try_from(started_at.elapsed().as_secs().max(1)).unwrap_or(u32::MAX);
    let output = String::from_utf8_lossy(&fs::read(&log).context(log.display())?).into_owned();

    let measurements = summarize_measurements(&output, cpu_time);
    fs::write(log.with_extension("figures"), format!("{seconds} s; {measurements}\n"))
        .context(log.display())?;
    store_outcome(if has_passed { TestOutcome::Passed } else { TestOutcome::Failed }, seconds, measurements)?;
    if has_passed { Ok(()) } else { Err(LabError::new(failure_excerpt(&output))) }
}

/// Runs each distinct preparation command of `tests` once.
///
/// # Errors
/// Some commands failed. The message lists them, and the remaining commands have still been run.
pub fn prepare(tests: &[SuiteTest]) -> Result<()> {
    let lab = shell::own_program()?;
    let commands: BTreeSet<&String> = tests.iter().flat_map(|test| &test.label.prepare_commands).collect();
    let mut failed = Vec::new();
    for command in commands {
        if !shell_command(command, &lab)?.status().context(command)?.success() {
            failed.push(command.as_str());
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(LabError::new(format!("failed: {}", failed.join("; ")))) }
}

/// Stores a test's result, and removes the results of tests that no longer exist.
fn store_result(test: &SuiteTest, mut entry: TestResult) -> Result<()> {
    let names: BTreeSet<String> = super::list()?.into_iter().map(|test| test.name).collect();
    // If the checkout has changed since the build, the test may have read files that do not belong to the
    // commit.
    if results::is_exact_commit(&entry.commit) && results::commits()?.first() != Some(&entry.commit) {
        entry.commit.push_str(results::DIRTY_SUFFIX);
    }
    TestResults::update(&TestResults::path(), |TestResults(entries)| {
        if entry.outcome == TestOutcome::Unfinished {
            entry.seconds = entries.get(&test.name).map_or(0, |earlier| earlier.seconds);
        }
        entries.insert(test.name.clone(), entry);
        entries.retain(|name, _| names.contains(name));
    })
}

fn log_path(name: &str) -> PathBuf {
    crate::persistent_dir().join("logs").join(format!("{name}.log"))
}

/// Derives the random seed from the commit, so that each commit gets different faults, but reproducibly.
fn seed_for_commit(commit: &str) -> u32 {
    commit.get(..7).and_then(|digits| u32::from_str_radix(digits, 16).ok()).unwrap_or(1)
}

/// Runs the test's command. Returns whether it passed, and its CPU time excluding that of lab hosts. The time
/// is measured with a cgroup, so that background processes count too.
fn execute(test: &SuiteTest, lab: &Path, seed: u32, log: &Path) -> Result<(bool, Duration)> {
    shell::make_dir(log.parent().context("the folder of the logs")?)?;
    let output = fs::File::create(log).context(log.display())?;
    // Name the cgroup like that of a lab (a simulated cluster). If this process is killed, the next lab then
    // removes it as abandoned.
    let cgroup = cleanup::cgroup(&format!("lab-{}-test", std::process::id()))?;
    shell::make_dir(&cgroup)?;
    let mut command =
        shell_command(&format!("echo 0 >{}/cgroup.procs || exit\n{}", cgroup.display(), test.command), lab)?;
    command.env("SEED", seed.to_string()).env(cleanup::REPORT_CPU_TIME_VAR, "1");
    let status = command.stdout(output.try_clone().context(log.display())?).stderr(output).status();
    let cpu_time = cleanup::processor_time(&cgroup);
    // This fails if a process has outlived the test. The next lab then kills that process and removes the
    // cgroup.
    let _ = fs::remove_dir(&cgroup);
    Ok((status.context(&test.command)?.success(), cpu_time?))
}

/// Builds a shell command that runs in the repository root, with the variables that `suite.toml` documents.
fn shell_command(command: &str, lab: &Path) -> Result<Command> {
    let build_dir = lab.parent().context("the folder of the lab")?;
    let programs = std::env::var_os(PROGRAMS_VAR).map_or_else(|| build_dir.to_owned(), PathBuf::from);
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdin(Stdio::null());
    shell.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("the top folder")?);
    // Remove the variables that nextest sets, because they would make a nested Cargo rebuild libraries.
    let nextest_prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_", "NEXTEST", "LD_LIBRARY_PATH"];
    for (name, _) in std::env::vars_os() {
        if nextest_prefixes.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            shell.env_remove(name);
        }
    }
    shell.env("LAB", programs.join("lab")).env("PROGRAMS", programs);
    shell.env("TARGET", build_dir.parent().context("the target directory")?);
    Ok(shell)
}

/// Joins the measurements in a test's output, followed by the total CPU time of the test and its lab hosts.
fn summarize_measurements(output: &str, mut cpu_time: Duration) -> String {
    let mut measurements = Vec::new();
    for line in output.lines() {
        measurements
            .extend(line.trim_start().strip_prefix(FIGURE).map(|measurement| measurement.replace('\t', " ")));
        let hosts_cpu_ms = line.strip_prefix(cleanup::CPU_TIME_PREFIX).and_then(|time| time.parse().ok());
        cpu_time += hosts_cpu_ms.map_or(Duration::ZERO, Duration::from_millis);
    }
    measurements.push(format!("{:.0} s CPU", cpu_time.as_secs_f64()));
    measurements.join("; ")
}

/// Extracts the lab's error message and the last lines from a test's output. In CI, this excerpt may be all
/// that a reader can see.
fn failure_excerpt(output: &str) -> String {
    let lines: Vec<&str> = output.lines().collect();
    let (earlier, last) = lines.split_at(lines.len().saturating_sub(LAST_LINES));
    let Some(error) = lines.iter().position(|line| line.starts_with("lab: ")) else { return last.join("\n") };
    if error >= earlier.len() {
        return lines.split_at(error).1.join("\n");
    }
    // The error is followed by the journals, each under a heading that starts with `--- `.
    let error = earlier.iter().skip(error).take_while(|line| !line.starts_with("--- ")).take(LAST_LINES);
    error.chain(&["..."]).chain(last).copied().collect::<Vec<_>>().join("\n")
}

/// Prints a benchmark result in the format that is stored in `tests/results.tsv`.
pub fn print_measurement(name: &str, value: impl std::fmt::Display) {
    println!("{FIGURE}{name} {value}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_has_the_measurements_and_total_cpu_time() {
        let hosts = cleanup::CPU_TIME_PREFIX;
        let output = format!("a table\nfigure: cord\tpulled 16800 ms\n{hosts}1500\n{hosts}2500\n");
        assert_eq!(summarize_measurements(&output, Duration::from_secs(3)), "cord pulled 16800 ms; 7 s CPU");
    }

    #[test]
    fn the_failure_excerpt_starts_at_the_lab_error() {
        assert_eq!(failure_excerpt("a step\nlab: line 3\nnot so"), "lab: line 3\nnot so");
        assert_eq!(failure_excerpt("no lab\nat all"), "no lab\nat all");
        let long = format!("a step\nlab: line 3\nnot so\n--- a\n{}", "record\n".repeat(100));
        assert_eq!(
            failure_excerpt(&long),
            format!("lab: line 3\nnot so\n...{}", "\nrecord".repeat(LAST_LINES))
        );
    }
}
