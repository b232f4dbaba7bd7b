//! Runs one test of the list, keeps its output, and writes its result to the record. nextest decides when, and ends a test that hangs.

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

/// Begins a line of a test's output that belongs into the record.
pub const FIGURE: &str = "figure: ";
/// The folder with `lab` and the programs under test, if it is not that of `cargo build`.
const PROGRAMS: &str = "PALISADE_PROGRAMS";
/// The first of [`results::commits`] when the programs were built. Without it, nothing is recorded.
const COMMIT: &str = "PALISADE_COMMIT";
/// Of the reason and of the journals, printed with a failure.
const LAST_LINES: usize = 25;

/// Runs a test. `lab` is the lab of `cargo build`.
///
/// # Errors
/// The test has failed, or its result cannot be written.
pub fn run(test: &SuiteTest, lab: &Path) -> Result<()> {
    // Only the programs of a release can pass its tier.
    let is_release = std::env::var("PALISADE_PROFILE").is_ok_and(|profile| profile == "dist");
    let is_recorded = test.label.tier.is_recorded() && (is_release || test.label.tier != TestTier::Release);
    let commit = std::env::var(COMMIT).ok().filter(|_| is_recorded);
    let write = |outcome, seconds, figures| match &commit {
        Some(commit) => {
            write(test, TestResult { commit: commit.clone(), outcome, seconds, measurements: figures })
        }
        None => Ok(()),
    };
    // This stays if the process is killed.
    write(TestOutcome::Unfinished, 0, String::new())?;

    let log = log_of(&test.name);
    println!("output: {}", log.display());
    let begun = Instant::now();
    let (has_passed, used) = execute(test, lab, commit.as_deref().map_or(1, seed_of), &log)?;
    let seconds = u32::try_from(begun.elapsed().as_secs().max(1)).unwrap_or(u32::MAX);
    let output = String::from_utf8_lossy(&fs::read(&log).context(log.display())?).into_owned();

    let figures = figures(&output, used);
    fs::write(log.with_extension("figures"), format!("{seconds} s; {figures}\n")).context(log.display())?;
    write(if has_passed { TestOutcome::Passed } else { TestOutcome::Failed }, seconds, figures)?;
    if has_passed { Ok(()) } else { Err(LabError::new(reason(&output))) }
}

/// Downloads and builds what these tests need, each thing once.
///
/// # Errors
/// Names the commands that have failed. The others have run.
pub fn prepare(tests: &[SuiteTest]) -> Result<()> {
    let lab = shell::own_program()?;
    let commands: BTreeSet<&String> = tests.iter().flat_map(|test| &test.label.prepare_commands).collect();
    let mut failed = Vec::new();
    for command in commands {
        if !in_shell(command, &lab)?.status().context(command)?.success() {
            failed.push(command.as_str());
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(LabError::new(format!("failed: {}", failed.join("; ")))) }
}

/// Also drops the lines of tests that no longer exist.
fn write(test: &SuiteTest, mut entry: TestResult) -> Result<()> {
    let names: BTreeSet<String> = super::list()?.into_iter().map(|test| test.name).collect();
    // A test reads its files when it starts, which can be long after the build.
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

fn log_of(name: &str) -> PathBuf {
    crate::persistent_dir().join("logs").join(format!("{name}.log"))
}

/// Each commit draws other faults, and the same ones whenever it is tested.
fn seed_of(commit: &str) -> u32 {
    commit.get(..7).and_then(|digits| u32::from_str_radix(digits, 16).ok()).unwrap_or(1)
}

/// Whether the test has passed, and its processor time without the hosts of its labs. A cgroup counts that time, because it also has the
/// programs that a step leaves in the background.
fn execute(test: &SuiteTest, lab: &Path, seed: u32, log: &Path) -> Result<(bool, Duration)> {
    shell::make_dir(log.parent().context("the folder of the logs")?)?;
    let output = fs::File::create(log).context(log.display())?;
    // With such a name, the next lab removes it if this process is killed.
    let cgroup = cleanup::cgroup(&format!("lab-{}-test", std::process::id()))?;
    shell::make_dir(&cgroup)?;
    let mut command =
        in_shell(&format!("echo 0 >{}/cgroup.procs || exit\n{}", cgroup.display(), test.command), lab)?;
    command.env("SEED", seed.to_string()).env(cleanup::REPORT_CPU_TIME_VAR, "1");
    let status = command.stdout(output.try_clone().context(log.display())?).stderr(output).status();
    let used = cleanup::processor_time(&cgroup);
    // A process that has outlived the test keeps it, until the next lab ends that process.
    let _ = fs::remove_dir(&cgroup);
    Ok((status.context(&test.command)?.success(), used?))
}

/// A command of the list, in the top folder and with its variables.
fn in_shell(command: &str, lab: &Path) -> Result<Command> {
    let built = lab.parent().context("the folder of the lab")?;
    let programs = std::env::var_os(PROGRAMS).map_or_else(|| built.to_owned(), PathBuf::from);
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdin(Stdio::null());
    shell.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("the top folder")?);
    // With what nextest sets for a test, a cargo within the test would build libraries again.
    let of_nextest = ["CARGO_PKG_", "CARGO_MANIFEST_", "NEXTEST", "LD_LIBRARY_PATH"];
    for (name, _) in std::env::vars_os() {
        if of_nextest.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            shell.env_remove(name);
        }
    }
    shell.env("LAB", programs.join("lab")).env("PROGRAMS", programs);
    shell.env("TARGET", built.parent().context("the target directory")?);
    Ok(shell)
}

/// The figures in the output of a test, and its whole processor time.
fn figures(output: &str, mut used: Duration) -> String {
    let mut figures = Vec::new();
    for line in output.lines() {
        figures.extend(line.trim_start().strip_prefix(FIGURE).map(|figure| figure.replace('\t', " ")));
        let of_hosts = line.strip_prefix(cleanup::CPU_TIME_PREFIX).and_then(|time| time.parse().ok());
        used += of_hosts.map_or(Duration::ZERO, Duration::from_millis);
    }
    figures.push(format!("{:.0} s CPU", used.as_secs_f64()));
    figures.join("; ")
}

/// What a reader of the log of CI needs, who may have no other output: the lab's error, and the last lines.
fn reason(output: &str) -> String {
    let lines: Vec<&str> = output.lines().collect();
    let (earlier, last) = lines.split_at(lines.len().saturating_sub(LAST_LINES));
    let Some(error) = lines.iter().position(|line| line.starts_with("lab: ")) else { return last.join("\n") };
    if error >= earlier.len() {
        return lines.split_at(error).1.join("\n");
    }
    // The journals follow the error, each below such a line.
    let error = earlier.iter().skip(error).take_while(|line| !line.starts_with("--- ")).take(LAST_LINES);
    error.chain(&["..."]).chain(last).copied().collect::<Vec<_>>().join("\n")
}

/// Prints a result of a benchmark so that the record gets it.
pub fn print_measurement(name: &str, value: impl std::fmt::Display) {
    println!("{FIGURE}{name} {value}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_gets_the_figures_and_the_time_of_the_hosts() {
        let hosts = cleanup::CPU_TIME_PREFIX;
        let output = format!("a table\nfigure: cord\tpulled 16800 ms\n{hosts}1500\n{hosts}2500\n");
        assert_eq!(figures(&output, Duration::from_secs(3)), "cord pulled 16800 ms; 7 s CPU");
    }

    #[test]
    fn a_failure_begins_with_the_error_of_the_lab() {
        assert_eq!(reason("a step\nlab: line 3\nnot so"), "lab: line 3\nnot so");
        assert_eq!(reason("no lab\nat all"), "no lab\nat all");
        let long = format!("a step\nlab: line 3\nnot so\n--- a\n{}", "record\n".repeat(100));
        assert_eq!(reason(&long), format!("lab: line 3\nnot so\n...{}", "\nrecord".repeat(LAST_LINES)));
    }
}
