//! Reads and writes `tests/results.tsv`, which has one line with the latest result of each test that does not
//! run on every commit.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::fs;
use std::path::{Path, PathBuf};

use super::SuiteTest;
use super::label::TestTier;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell;

const HEADING: &str = "name\tcommit\tresult\tseconds\tfigures";
/// Appended to the commit of a result if the checkout had uncommitted changes.
pub(super) const DIRTY_SUFFIX: &str = "+";
/// The summary lists at most this many tests per tier that have never run.
const MAX_LISTED_TESTS: usize = 12;

/// How a test run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestOutcome {
    /// The test passed.
    Passed,
    /// The test failed.
    Failed,
    /// The test was interrupted, timed out, or is still running.
    Unfinished,
}

impl TestOutcome {
    fn as_str(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Failed => "failed",
            Self::Unfinished => "unfinished",
        }
    }
}

/// The last run of one test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestResult {
    /// The commit that was tested, in the format of [`commits`].
    pub commit: String,
    /// How the run ended.
    pub outcome: TestOutcome,
    /// The duration of the last run that finished, or zero if none has.
    pub seconds: u32,
    /// The values that the test measured, and its CPU time.
    pub measurements: String,
}

/// The latest results, by test name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestResults(pub BTreeMap<String, TestResult>);

impl TestResults {
    /// Returns the path of this checkout's results file.
    #[must_use]
    pub fn path() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("results.tsv")
    }

    /// Reads a results file.
    ///
    /// # Errors
    /// The file cannot be read, or a line is invalid.
    pub fn read(path: &Path) -> Result<Self> {
        Self::parse(&shell::read(path)?).context(path.display())
    }

    /// Applies `change` to a results file. A lock serializes concurrent updates, and the file is replaced
    /// atomically.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn update(path: &Path, change: impl FnOnce(&mut Self)) -> Result<()> {
        let folder =
            fs::File::open(path.parent().context("the folder of the record")?).context(path.display())?;
        folder.lock().context(path.display())?;
        let mut results = Self::read(path)?;
        change(&mut results);
        let temporary = path.with_extension("new");
        shell::write(&temporary, &results.to_string(), 0o644)?;
        fs::rename(&temporary, path).context(path.display())
    }

    /// Returns one line per tier, which lists the tests that have not passed or have never run.
    #[must_use]
    pub fn summary(&self, tests: &[SuiteTest]) -> String {
        let mut lines = String::new();
        for tier in [TestTier::System, TestTier::Release] {
            let (mut passed, mut not_passed, mut never_run) = (0, Vec::new(), Vec::new());
            for test in tests.iter().filter(|test| test.label.tier == tier) {
                match self.0.get(&test.name).map(|entry| entry.outcome) {
                    Some(TestOutcome::Passed) => passed += 1,
                    Some(TestOutcome::Failed | TestOutcome::Unfinished) => {
                        not_passed.push(test.name.as_str())
                    }
                    None => never_run.push(test.name.as_str()),
                }
            }
            lines += &format!("the record of the {tier} tier: {passed} green");
            if !not_passed.is_empty() {
                lines += &format!("; red: {}", not_passed.join(" "));
            }
            let omitted_count = never_run.split_off(never_run.len().min(MAX_LISTED_TESTS)).len();
            if !never_run.is_empty() {
                lines += &format!("; never run: {}", never_run.join(" "));
            }
            if omitted_count > 0 {
                lines += &format!(" and {omitted_count} more (`cargo lab list --tier {tier}`)");
            }
            lines += "\n";
        }
        lines
    }

    fn parse(text: &str) -> Result<Self> {
        let mut entries = BTreeMap::new();
        for (index, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
            if line.trim().is_empty() || line == HEADING {
                continue;
            }
            let Some((name, entry)) = parse_line(line) else {
                return Err(LabError::new(format!(
                    "line {} is not a valid result: {line}\nDelete the line. Its test is then due again",
                    index + 1
                )));
            };
            entries.insert(name.to_owned(), entry);
        }
        Ok(Self(entries))
    }
}

fn parse_line(line: &str) -> Option<(&str, TestResult)> {
    let mut columns = line.splitn(5, '\t');
    let name = columns.next()?;
    let commit = columns.next()?.to_owned();
    let outcome_name = columns.next()?;
    let outcomes = [TestOutcome::Passed, TestOutcome::Failed, TestOutcome::Unfinished];
    let outcome = outcomes.into_iter().find(|outcome| outcome.as_str() == outcome_name)?;
    let seconds = columns.next()?.parse().ok()?;
    // An editor may have removed the last tab.
    let measurements = columns.next().unwrap_or_default().to_owned();
    Some((name, TestResult { commit, outcome, seconds, measurements }))
}

impl Display for TestResult {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{}\t{}\t{}\t{}",
            self.commit,
            self.outcome.as_str(),
            self.seconds,
            self.measurements
        )
    }
}

impl Display for TestResults {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{HEADING}")?;
        self.0.iter().try_for_each(|(name, entry)| writeln!(formatter, "{name}\t{entry}"))
    }
}

/// Lists the current and earlier states of this checkout, newest first. Each commit appears as its short
/// hash, preceded by the hash with a `+` for uncommitted changes on top of it. A clean checkout has no `+`
/// entry for its current commit.
///
/// Changes to `results.tsv` are ignored, so that committing the results does not make them out of date.
///
/// # Errors
/// This is not a git checkout.
pub fn commits() -> Result<Vec<String>> {
    let git = |arguments: &[&str]| {
        let files = ["--", ":/", ":!results.tsv"];
        shell::run("git", &[&["-C", env!("CARGO_MANIFEST_DIR")], arguments, &files].concat())
    };
    let log = git(&["log", "--format=%H"])?;
    let mut commits = Vec::new();
    for commit in log.lines().filter_map(|commit| commit.get(..8)) {
        commits.extend([format!("{commit}{DIRTY_SUFFIX}"), commit.to_owned()]);
    }
    let is_clean = git(&["status", "--porcelain"])?.trim().is_empty();
    Ok(commits.into_iter().skip(usize::from(is_clean)).collect())
}

/// Whether an entry of [`commits`] is a plain commit, without uncommitted changes.
#[must_use]
pub fn is_exact_commit(commit: &str) -> bool {
    !commit.ends_with(DIRTY_SUFFIX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::label::TestWeight;
    use crate::suite::selection::tests::test;

    const SAMPLE_FILE: &str = "name\tcommit\tresult\tseconds\tfigures\n\
        a\t0123abcd\tpassed\t12\tcord pulled 16800 ms; 3 s CPU\n\
        b\t0123abcd+\tfailed\t7\t1 s CPU\n\
        c\t0123abcd\tunfinished\t0\t\n";

    #[test]
    fn parsing_tolerates_a_bom_crlf_and_trimmed_tabs() {
        let results = TestResults::parse(SAMPLE_FILE).unwrap();
        assert_eq!(results.to_string(), SAMPLE_FILE);
        let saved = format!("\u{feff}{}\r\n", SAMPLE_FILE.replace("\t\n", "\n").replace('\n', "\r\n"));
        assert_eq!(TestResults::parse(&saved).unwrap(), results);
    }

    #[test]
    fn an_error_quotes_the_invalid_line() {
        let error = TestResults::parse(&format!("{SAMPLE_FILE}<<<<<<< HEAD\n")).unwrap_err().to_string();
        assert!(error.starts_with("line 5 is not a valid result: <<<<<<< HEAD"), "{error}");
    }

    #[test]
    fn the_summary_lists_failed_and_never_run_tests() {
        let tests = ["a", "b", "c", "d"].map(|name| test(name, TestTier::System, TestWeight::Light));
        assert_eq!(
            TestResults::parse(SAMPLE_FILE).unwrap().summary(&tests),
            "the record of the system tier: 1 green; red: b c; never run: d\nthe record of the release tier: 0 green\n"
        );
    }

    #[test]
    fn concurrent_updates_are_all_kept() {
        let dir = std::env::temp_dir().join(format!("palisade-record-{}", std::process::id()));
        let path = dir.join("results.tsv");
        shell::make_dir(&dir).unwrap();
        shell::write(&path, "", 0o644).unwrap();
        let entry = TestResults::parse(SAMPLE_FILE).unwrap().0.remove("a").unwrap();
        std::thread::scope(|scope| {
            for number in 0..32 {
                let (path, entry) = (&path, entry.clone());
                let add = move |results: &mut TestResults| drop(results.0.insert(number.to_string(), entry));
                scope.spawn(move || TestResults::update(path, add).unwrap());
            }
        });
        assert_eq!(TestResults::read(&path).unwrap().0.len(), 32);
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn the_committed_results_file_is_valid() {
        TestResults::read(&TestResults::path()).unwrap();
    }
}
