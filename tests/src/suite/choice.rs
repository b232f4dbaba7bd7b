//! Which tests a run takes. This module only decides: it reads no file and starts nothing.

use std::cmp::Reverse;

use super::Test;
use super::label::{Area, Tier, Weight};
use super::record::{self, Outcome, Record};
use crate::lab::trouble::{Result, Trouble};

/// The options of `lab list`, which `tests/all.sh` passes on.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Choice {
    /// Only tests of these tiers.
    #[arg(long, value_delimiter = ',')]
    pub tier: Vec<Tier>,
    /// Only tests of one of these areas.
    #[arg(long, value_delimiter = ',')]
    pub area: Vec<Area>,
    /// Only tests that have not passed on this commit, by the record: the red ones, those that have never run, and then the oldest.
    #[arg(long)]
    pub due: bool,
    /// Only so many of them as have needed this time before, and at least one.
    #[arg(long, requires = "due")]
    pub minutes: Option<u32>,
    /// Only these tests.
    pub names: Vec<String>,
}

impl Choice {
    /// The chosen tests, the most urgent first. `commits` is what [`record::commits`] gives.
    ///
    /// # Errors
    /// A name is not that of a test.
    pub fn take(
        &self,
        mut tests: Vec<Test>,
        record: &Record,
        commits: &[String],
        processors: u32,
    ) -> Result<Vec<Test>> {
        if let Some(unknown) = self.names.iter().find(|name| tests.iter().all(|test| test.name != **name)) {
            return Err(Trouble::new(format!(
                "there is no test `{unknown}`. `cargo lab list` names all tests"
            )));
        }
        tests.retain(|test| self.includes(test));
        if !self.due {
            return Ok(tests);
        }
        tests.retain(|test| test.label.tier.is_recorded() && !has_passed_now(test, record, commits));
        tests.sort_by_cached_key(|test| Reverse(urgency(test, record, commits)));
        if let Some(minutes) = self.minutes {
            let mut left = f64::from(minutes) * 60.0;
            let fitting = tests.iter().take_while(|test| {
                left -= f64::from(expected_seconds(test, record)) * test.label.weight.share(processors);
                left >= 0.0
            });
            tests.truncate(fitting.count().max(1));
        }
        Ok(tests)
    }

    fn includes(&self, test: &Test) -> bool {
        (self.tier.is_empty() || self.tier.contains(&test.label.tier))
            && (self.area.is_empty() || self.area.iter().any(|area| test.label.areas.contains(area)))
            && (self.names.is_empty() || self.names.contains(&test.name))
    }
}

/// Files that are not committed may have changed since the result.
fn has_passed_now(test: &Test, record: &Record, commits: &[String]) -> bool {
    record.0.get(&test.name).is_some_and(|entry| {
        entry.outcome == Outcome::Passed
            && commits.first() == Some(&entry.commit)
            && record::is_exact(&entry.commit)
    })
}

/// From the least urgent to the most.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    Passed { commits_ago: usize },
    NeverRun,
    Red,
}

fn urgency(test: &Test, record: &Record, commits: &[String]) -> Urgency {
    let Some(entry) = record.0.get(&test.name) else { return Urgency::NeverRun };
    match entry.outcome {
        Outcome::Failed | Outcome::Unfinished => Urgency::Red,
        // A commit that a rebase has removed counts as the oldest.
        Outcome::Passed => Urgency::Passed {
            commits_ago: commits.iter().position(|commit| *commit == entry.commit).unwrap_or(usize::MAX),
        },
    }
}

/// A test that has never ended is expected to be as long as the long ones of its weight.
fn expected_seconds(test: &Test, record: &Record) -> u32 {
    let known = record.0.get(&test.name).map(|entry| entry.seconds).filter(|seconds| *seconds > 0);
    known.unwrap_or(match test.label.weight {
        Weight::Light | Weight::Medium => 120,
        Weight::Heavy => 240,
        Weight::Alone => 600,
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::suite::label::Label;
    use crate::suite::record::Entry;

    pub(crate) fn test(name: &str, tier: Tier, weight: Weight) -> Test {
        let areas = vec![if name.starts_with('o') { Area::Web } else { Area::Fencing }];
        let label = Label { tier, areas, weight, prepare: Vec::new() };
        Test { name: name.into(), label, command: String::new() }
    }

    /// On two processors, each test but `new` takes a minute of the machine.
    fn taken(choice: &Choice, commits: &[&str]) -> String {
        let mut tests =
            vec![test("gate", Tier::Gate, Weight::Light), test("new", Tier::Release, Weight::Heavy)];
        let mut record = Record::default();
        for (name, commit, outcome, weight, seconds) in [
            ("now", "c3", Outcome::Passed, Weight::Alone, 60),
            ("old", "c2", Outcome::Passed, Weight::Light, 480),
            ("older", "c1+", Outcome::Passed, Weight::Medium, 240),
            ("rebased", "gone", Outcome::Passed, Weight::Heavy, 120),
            ("red", "c3", Outcome::Failed, Weight::Alone, 60),
            ("stopped", "c3", Outcome::Unfinished, Weight::Alone, 60),
            ("uncommitted", "c3+", Outcome::Passed, Weight::Alone, 60),
        ] {
            tests.push(test(name, Tier::System, weight));
            record.0.insert(
                name.into(),
                Entry { commit: commit.into(), outcome, seconds, figures: String::new() },
            );
        }
        let commits: Vec<String> = commits.iter().map(|&commit| commit.into()).collect();
        match choice.take(tests, &record, &commits, 2) {
            Ok(tests) => tests.into_iter().map(|test| test.name).collect::<Vec<_>>().join(" "),
            Err(trouble) => trouble.to_string(),
        }
    }

    #[test]
    fn a_run_takes_the_red_tests_then_the_missing_then_the_oldest() {
        let commits = ["c3+", "c3", "c2+", "c2", "c1+", "c1"];
        let due = Choice { due: true, ..Choice::default() };
        assert_eq!(taken(&due, &commits), "red stopped new rebased older old now uncommitted");
        assert_eq!(taken(&due, &commits[1..]), "red stopped new rebased uncommitted older old");
        for (minutes, expected) in
            [(0, "red"), (3, "red stopped"), (4, "red stopped new"), (7, "red stopped new rebased older old")]
        {
            assert_eq!(taken(&Choice { minutes: Some(minutes), ..due.clone() }, &commits), expected);
        }
    }

    #[test]
    fn tiers_areas_and_names_narrow_a_run() {
        let all = Choice::default;
        for (choice, expected) in [
            (Choice { tier: vec![Tier::Gate, Tier::Release], ..all() }, "gate new"),
            (Choice { area: vec![Area::Web], ..all() }, "old older"),
            (Choice { area: vec![Area::Web], due: true, ..all() }, "older old"),
            (Choice { names: vec!["now".into(), "gate".into()], ..all() }, "gate now"),
            (
                Choice { names: vec!["nwo".into()], ..all() },
                "there is no test `nwo`. `cargo lab list` names all tests",
            ),
        ] {
            assert_eq!(taken(&choice, &["c3", "c2", "c1+"]), expected);
        }
    }
}
