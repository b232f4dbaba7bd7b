//! Lists all tests that need a lab or take many minutes: the scenarios, the checks in virtual machines, and
//! the commands in `suite.toml`.
//!
//! Each test has a [`TestLabel`]. [`selection`] chooses the tests for a run, [`run`] executes one of them for
//! nextest, and [`results`] stores the latest result of each test that does not run on every commit.

pub mod label;
pub mod results;
pub mod run;
pub mod selection;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;

use self::label::{TestLabel, TestTier, TestWeight};
use self::results::TestResults;
use self::selection::TestSelection;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::shell;
use crate::{guests, machines, scenario};

/// One test of the suite.
#[derive(Clone, Debug)]
pub struct SuiteTest {
    /// A name that is unique within the suite.
    pub name: String,
    /// The test's tier, areas and weight.
    pub label: TestLabel,
    /// The shell command that runs the test. `suite.toml` lists the variables that it can use.
    pub command: String,
}

impl SuiteTest {
    /// Returns the name under which nextest sees the test. The filters in `tests/nextest.toml` match on the
    /// weight prefix.
    #[must_use]
    pub fn name_with_weight(&self) -> String {
        format!("{}::{}", self.label.weight, self.name)
    }

    /// Derives a test for the release tier, which runs the same command with `variable` (`NAME=VALUE`) set.
    fn variant(&self, suffix: &str, variable: &str, weight: TestWeight) -> Self {
        Self {
            name: format!("{}.{suffix}", self.name),
            label: TestLabel { tier: TestTier::Release, weight, ..self.label.clone() },
            command: format!("{variable} {}", self.command),
        }
    }

    /// Derives the variant that enforces the time limit of each step. Tests in the release tier have no such
    /// variant.
    fn timed_variant(&self, weight: TestWeight) -> Option<Self> {
        (self.label.tier != TestTier::Release).then(|| self.variant("timed", "PALISADE_TIMED=1", weight))
    }
}

/// Lists all tests, sorted by name.
///
/// # Errors
/// A test has a missing or invalid label, or two tests have the same name.
pub fn list() -> Result<Vec<SuiteTest>> {
    let mut tests = read_command_tests(&Path::new(env!("CARGO_MANIFEST_DIR")).join("suite.toml"))?;
    for folder in [scenario::folder(), machines::folder()] {
        for name in scenario::list_names(&folder)? {
            tests.extend(scenario_and_variants(&folder, name)?);
        }
    }
    for (name, label) in guests::checks::labels() {
        let test =
            SuiteTest { name: format!("guests.{name}"), label, command: format!("$LAB guests {name}") };
        tests.extend(test.timed_variant(TestWeight::Alone));
        tests.push(test);
    }
    tests.sort_by(|left, right| left.name.cmp(&right.name));
    let mut names = BTreeSet::new();
    if let Some(duplicate) = tests.iter().find(|test| !names.insert(&test.name)) {
        return Err(LabError::new(format!("two tests have the name {}. Rename one", duplicate.name)));
    }
    Ok(tests)
}

/// Lists the tests that `selection` chooses, given this checkout's results and this machine's processors.
///
/// # Errors
/// The tests or their results cannot be read, or `selection` contains an unknown name.
pub fn selected_tests(selection: &TestSelection) -> Result<Vec<SuiteTest>> {
    // Call git only when necessary, because CI also runs in directories that are not git checkouts.
    let commits = if selection.due { results::commits()? } else { Vec::new() };
    let processors = std::thread::available_parallelism().context("the number of processors")?;
    let processors = u32::try_from(processors.get()).unwrap_or(u32::MAX);
    selection.select(list()?, &TestResults::read(&TestResults::path())?, &commits, processors)
}

fn scenario_and_variants(folder: &Path, name: String) -> Result<Vec<SuiteTest>> {
    let path = folder.join(&name).join("hardware.toml");
    let hardware = LabHardware::read(&path)?;
    let Some(mut label) = hardware.test.clone() else {
        return Err(LabError::new(format!(
            "{}: the scenario has no label. Begin the file with a line such as: test = {{ areas = [\"fencing\"] }}",
            path.display()
        )));
    };
    if hardware.systemd.is_some() {
        label.prepare_commands.push(format!("$LAB images {name}"));
    }
    for release in hardware.agent_release_by_host.values() {
        let script = if hardware.systemd.is_some() { "previous-packages" } else { "previous" };
        label.prepare_commands.push(format!("sh tests/{script}.sh {release}"));
    }
    // Clock offsets rely on preloading libfaketime, which does not work with the statically linked release
    // agent.
    let lab = if hardware.clock_offsets.is_empty() { "$LAB" } else { "$TARGET/debug/lab" };
    let test = SuiteTest { command: format!("{lab} play {name}"), name, label };
    let mut tests = Vec::new();
    if hardware.clock_offsets.is_empty() {
        tests.extend(test.timed_variant(TestWeight::Heavy));
    }
    if test.name.starts_with("copy-") {
        let mut variant = test.variant("postgres-17", "PG=17", test.label.weight);
        variant.label.prepare_commands.push("sh tests/postgres.sh".to_owned());
        tests.push(variant);
    }
    tests.push(test);
    Ok(tests)
}

/// A table of `suite.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CommandEntry {
    test: TestLabel,
    run: String,
    /// If not empty, the entry defines one test for each value, which the command receives as `$PIECE`.
    #[serde(default)]
    pieces: Vec<toml::Value>,
}

fn read_command_tests(path: &Path) -> Result<Vec<SuiteTest>> {
    let entries: BTreeMap<String, CommandEntry> =
        toml::from_str(&shell::read(path)?).context(path.display())?;
    let mut tests = Vec::new();
    for (name, CommandEntry { test: label, run, pieces }) in entries {
        for piece in &pieces {
            let piece = piece.as_str().map_or_else(|| piece.to_string(), str::to_owned);
            let command = format!("PIECE={piece}; {run}");
            tests.push(SuiteTest { name: format!("{name}.{piece}"), label: label.clone(), command });
        }
        if pieces.is_empty() {
            tests.push(SuiteTest { name, label, command: run });
        }
    }
    Ok(tests)
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::label::ProductArea;
    use super::*;

    #[test]
    fn every_scenario_is_listed_and_every_area_has_a_test() {
        let tests = list().unwrap();
        for folder in [scenario::folder(), machines::folder()] {
            for name in scenario::list_names(&folder).unwrap() {
                assert!(tests.iter().any(|test| test.name == name), "{name}");
            }
        }
        for area in ProductArea::value_variants() {
            assert!(tests.iter().any(|test| test.label.areas.contains(area)), "{area:?}");
        }
        let without_area: Vec<_> = tests.iter().filter(|test| test.label.areas.is_empty()).collect();
        assert!(without_area.is_empty(), "{without_area:?}");
    }

    /// Most scenarios do not run on every commit, so a syntax error would otherwise go unnoticed.
    #[test]
    fn the_steps_of_every_scenario_parse() {
        for folder in [scenario::folder(), machines::folder(), guests::scripts_dir()] {
            for name in scenario::list_names(&folder).unwrap() {
                let steps = shell::read(&folder.join(&name).join("steps")).unwrap();
                scenario::parse::parse(&steps).context(name).unwrap();
            }
        }
    }

    #[test]
    fn every_fuzz_target_has_a_test() {
        let tests = list().unwrap();
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
        for target in std::fs::read_dir(corpus).unwrap() {
            let name = format!("fuzzing.{}", target.unwrap().file_name().display());
            assert!(tests.iter().any(|test| test.name == name), "add {name} to suite.toml");
        }
    }
}
