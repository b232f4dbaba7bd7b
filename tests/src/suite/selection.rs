//! Selects and orders the tests for a run, based on the command line and the stored results. This module does
//! no I/O.

use std::cmp::Reverse;

use super::SuiteTest;
use super::label::{ProductArea, TestTier, TestWeight};
use super::results::{self, TestOutcome, TestResults};
use crate::lab::error::{LabError, Result};

/// The options of `lab list`, which `tests/all.sh` passes on.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct TestSelection {
    /// Only tests of these tiers.
    #[arg(long, value_delimiter = ',')]
    pub tier: Vec<TestTier>,
    /// Only tests of one of these areas.
    #[arg(long, value_delimiter = ',')]
    pub area: Vec<ProductArea>,
    /// Only tests that have not passed on this commit, by the record: the red ones, those that have never run, and then the oldest.
    #[arg(long)]
    pub due: bool,
    /// Only so many of them as have needed this time before, and at least one.
    #[arg(long, requires = "due")]
    pub minutes: Option<u32>,
    /// Only these tests.
    pub names: Vec<String>,
}

impl TestSelection {
    /// Returns the selected tests. With `--due`, the most urgent come first. `commits` is the result of
    /// [`results::commits`].
    ///
    /// # Errors
    /// `names` contains an unknown test.
    pub fn select(
        &self,
        mut tests: Vec<SuiteTest>,
        results: &TestResults,
        commits: &[String],
        processors: u32,
    ) -> Result<Vec<SuiteTest>> {
        if let Some(unknown) = self.names.iter().find(|name| tests.iter().all(|test| test.name != **name)) {
            return Err(LabError::new(format!(
                "there is no test `{unknown}`. `cargo lab list` names all tests"
            )));
        }
        tests.retain(|test| self.includes(test));
        if !self.due {
            return Ok(tests);
        }
        tests.retain(|test| {
            test.label.tier.is_recorded() && !has_passed_on_current_commit(test, results, commits)
        });
        tests.sort_by_cached_key(|test| Reverse(urgency(test, results, commits)));
        if let Some(minutes) = self.minutes {
            let mut seconds_left = f64::from(minutes) * 60.0;
            let tests_within_time = tests.iter().take_while(|test| {
                seconds_left -=
                    f64::from(expected_seconds(test, results)) * test.label.weight.machine_share(processors);
                seconds_left >= 0.0
            });
            tests.truncate(tests_within_time.count().max(1));
        }
        Ok(tests)
    }

    fn includes(&self, test: &SuiteTest) -> bool {
        (self.tier.is_empty() || self.tier.contains(&test.label.tier))
            && (self.area.is_empty() || self.area.iter().any(|area| test.label.areas.contains(area)))
            && (self.names.is_empty() || self.names.contains(&test.name))
    }
}

/// Whether the test has passed on the current commit. A pass with uncommitted changes does not count, because
/// the files may have changed again since.
fn has_passed_on_current_commit(test: &SuiteTest, results: &TestResults, commits: &[String]) -> bool {
    results.0.get(&test.name).is_some_and(|entry| {
        entry.outcome == TestOutcome::Passed
            && commits.first() == Some(&entry.commit)
            && results::is_exact_commit(&entry.commit)
    })
}

/// How urgently a test should run, in ascending order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    Passed { commits_ago: usize },
    NeverRun,
    NotPassed,
}

fn urgency(test: &SuiteTest, results: &TestResults, commits: &[String]) -> Urgency {
    let Some(entry) = results.0.get(&test.name) else { return Urgency::NeverRun };
    match entry.outcome {
        TestOutcome::Failed | TestOutcome::Unfinished => Urgency::NotPassed,
        // A commit that a rebase has removed counts as the oldest.
        TestOutcome::Passed => Urgency::Passed {
            commits_ago: commits.iter().position(|commit| *commit == entry.commit).unwrap_or(usize::MAX),
        },
    }
}

/// Estimates a test's duration from its last run. A test that has never finished gets a pessimistic default
/// for its weight.
fn expected_seconds(test: &SuiteTest, results: &TestResults) -> u32 {
    let last_duration = results.0.get(&test.name).map(|entry| entry.seconds).filter(|seconds| *seconds > 0);
    last_duration.unwrap_or(match test.label.weight {
        TestWeight::Light | TestWeight::Medium => 120,
        TestWeight::Heavy => 240,
        TestWeight::Alone => 600,
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::suite::label::TestLabel;
    use crate::suite::results::TestResult;

    pub(crate) fn test(name: &str, tier: TestTier, weight: TestWeight) -> SuiteTest {
        let areas = vec![if name.starts_with('o') { ProductArea::Web } else { ProductArea::Fencing }];
        let label = TestLabel { tier, areas, weight, prepare_commands: Vec::new() };
        SuiteTest { name: name.into(), label, command: String::new() }
    }

    /// Applies `selection` to a fixed set of tests, and returns the selected names or the error. The
    /// durations are chosen so that each test with a result uses one minute of the time budget on two
    /// processors.
    fn selected_names(selection: &TestSelection, commits: &[&str]) -> String {
        let mut tests = vec![
            test("gate", TestTier::Gate, TestWeight::Light),
            test("new", TestTier::Release, TestWeight::Heavy),
        ];
        let mut results = TestResults::default();
        for (name, commit, outcome, weight, seconds) in [
            ("now", "c3", TestOutcome::Passed, TestWeight::Alone, 60),
            ("old", "c2", TestOutcome::Passed, TestWeight::Light, 480),
            ("older", "c1+", TestOutcome::Passed, TestWeight::Medium, 240),
            ("rebased", "gone", TestOutcome::Passed, TestWeight::Heavy, 120),
            ("red", "c3", TestOutcome::Failed, TestWeight::Alone, 60),
            ("stopped", "c3", TestOutcome::Unfinished, TestWeight::Alone, 60),
            ("uncommitted", "c3+", TestOutcome::Passed, TestWeight::Alone, 60),
        ] {
            tests.push(test(name, TestTier::System, weight));
            results.0.insert(
                name.into(),
                TestResult { commit: commit.into(), outcome, seconds, measurements: String::new() },
            );
        }
        let commits: Vec<String> = commits.iter().map(|&commit| commit.into()).collect();
        match selection.select(tests, &results, &commits, 2) {
            Ok(tests) => tests.into_iter().map(|test| test.name).collect::<Vec<_>>().join(" "),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn due_tests_are_ordered_failed_then_never_run_then_oldest() {
        let commits = ["c3+", "c3", "c2+", "c2", "c1+", "c1"];
        let due = TestSelection { due: true, ..TestSelection::default() };
        assert_eq!(selected_names(&due, &commits), "red stopped new rebased older old now uncommitted");
        assert_eq!(selected_names(&due, &commits[1..]), "red stopped new rebased uncommitted older old");
        for (minutes, expected) in
            [(0, "red"), (3, "red stopped"), (4, "red stopped new"), (7, "red stopped new rebased older old")]
        {
            assert_eq!(
                selected_names(&TestSelection { minutes: Some(minutes), ..due.clone() }, &commits),
                expected
            );
        }
    }

    #[test]
    fn tests_are_filtered_by_tier_area_and_name() {
        let all = TestSelection::default;
        for (selection, expected) in [
            (TestSelection { tier: vec![TestTier::Gate, TestTier::Release], ..all() }, "gate new"),
            (TestSelection { area: vec![ProductArea::Web], ..all() }, "old older"),
            (TestSelection { area: vec![ProductArea::Web], due: true, ..all() }, "older old"),
            (TestSelection { names: vec!["now".into(), "gate".into()], ..all() }, "gate now"),
            (
                TestSelection { names: vec!["nwo".into()], ..all() },
                "there is no test `nwo`. `cargo lab list` names all tests",
            ),
        ] {
            assert_eq!(selected_names(&selection, &["c3", "c2", "c1+"]), expected);
        }
    }
}
