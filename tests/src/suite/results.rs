//! `tests/results.tsv`: the last result of each test outside the gate. It has one line for each test, and no history.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::fs;
use std::path::{Path, PathBuf};

use super::SuiteTest;
use super::label::TestTier;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell;

const HEADING: &str = "name\tcommit\tresult\tseconds\tfigures";
/// Ends the commit of a result if the checkout had changes that were not committed.
pub(super) const DIRTY_SUFFIX: &str = "+";
/// The end of a run names so many missing tests of a tier.
const NAMED_MAX: usize = 12;

/// How a test has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestOutcome {
    /// It has passed.
    Passed,
    /// It has failed.
    Failed,
    /// It was interrupted, or ended at its time limit, or it still runs.
    Unfinished,
}

impl TestOutcome {
    fn word(self) -> &'static str {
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
    /// What was tested: see [`commits`].
    pub commit: String,
    /// How it has ended.
    pub outcome: TestOutcome,
    /// How long it took when it last ended. Zero if it never has.
    pub seconds: u32,
    /// What it has measured, and its processor time.
    pub measurements: String,
}

/// The entries by the names of their tests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestResults(pub BTreeMap<String, TestResult>);

impl TestResults {
    /// The file of this checkout.
    #[must_use]
    pub fn path() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("results.tsv")
    }

    /// Reads the file.
    ///
    /// # Errors
    /// It cannot be read, or a line is damaged.
    pub fn read(path: &Path) -> Result<Self> {
        Self::parse(&shell::read(path)?).context(path.display())
    }

    /// Changes the file, while other tests do the same. An interruption leaves the old file or the new one.
    ///
    /// # Errors
    /// It cannot be read or written.
    pub fn update(path: &Path, change: impl FnOnce(&mut Self)) -> Result<()> {
        let folder =
            fs::File::open(path.parent().context("the folder of the record")?).context(path.display())?;
        folder.lock().context(path.display())?;
        let mut record = Self::read(path)?;
        change(&mut record);
        let new = path.with_extension("new");
        shell::write(&new, &record.to_string(), 0o644)?;
        fs::rename(&new, path).context(path.display())
    }

    /// A line for each tier, which names its tests that have not passed or have never run.
    #[must_use]
    pub fn summary(&self, tests: &[SuiteTest]) -> String {
        let mut lines = String::new();
        for tier in [TestTier::System, TestTier::Release] {
            let (mut passed, mut red, mut missing) = (0, Vec::new(), Vec::new());
            for test in tests.iter().filter(|test| test.label.tier == tier) {
                match self.0.get(&test.name).map(|entry| entry.outcome) {
                    Some(TestOutcome::Passed) => passed += 1,
                    Some(TestOutcome::Failed | TestOutcome::Unfinished) => red.push(test.name.as_str()),
                    None => missing.push(test.name.as_str()),
                }
            }
            lines += &format!("the record of the {tier} tier: {passed} green");
            if !red.is_empty() {
                lines += &format!("; red: {}", red.join(" "));
            }
            let unnamed = missing.split_off(missing.len().min(NAMED_MAX)).len();
            if !missing.is_empty() {
                lines += &format!("; never run: {}", missing.join(" "));
            }
            if unnamed > 0 {
                lines += &format!(" and {unnamed} more (`cargo lab list --tier {tier}`)");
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
    let word = columns.next()?;
    let outcomes = [TestOutcome::Passed, TestOutcome::Failed, TestOutcome::Unfinished];
    let outcome = outcomes.into_iter().find(|outcome| outcome.word() == word)?;
    let seconds = columns.next()?.parse().ok()?;
    // An editor may have removed the last tab.
    let figures = columns.next().unwrap_or_default().to_owned();
    Some((name, TestResult { commit, outcome, seconds, measurements: figures }))
}

impl Display for TestResult {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}\t{}\t{}\t{}", self.commit, self.outcome.word(), self.seconds, self.measurements)
    }
}

impl Display for TestResults {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{HEADING}")?;
        self.0.iter().try_for_each(|(name, entry)| writeln!(out, "{name}\t{entry}"))
    }
}

/// The names of what this checkout is and has been, the newest first. A commit that changes only the record does not count, so committing
/// the record makes no test due.
///
/// # Errors
/// This is not a checkout of git.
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

/// Whether a name of [`commits`] stands for one state of the files.
#[must_use]
pub fn is_exact_commit(commit: &str) -> bool {
    !commit.ends_with(DIRTY_SUFFIX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::label::TestWeight;
    use crate::suite::selection::tests::test;

    const TEXT: &str = "name\tcommit\tresult\tseconds\tfigures\n\
        a\t0123abcd\tpassed\t12\tcord pulled 16800 ms; 3 s CPU\n\
        b\t0123abcd+\tfailed\t7\t1 s CPU\n\
        c\t0123abcd\tunfinished\t0\t\n";

    #[test]
    fn a_record_reads_back_also_as_an_editor_saves_it() {
        let record = TestResults::parse(TEXT).unwrap();
        assert_eq!(record.to_string(), TEXT);
        let saved = format!("\u{feff}{}\r\n", TEXT.replace("\t\n", "\n").replace('\n', "\r\n"));
        assert_eq!(TestResults::parse(&saved).unwrap(), record);
    }

    #[test]
    fn a_damaged_line_is_named() {
        let trouble = TestResults::parse(&format!("{TEXT}<<<<<<< HEAD\n")).unwrap_err().to_string();
        assert!(trouble.starts_with("line 5 is not a valid result: <<<<<<< HEAD"), "{trouble}");
    }

    #[test]
    fn the_summary_names_what_is_red_or_missing() {
        let tests = ["a", "b", "c", "d"].map(|name| test(name, TestTier::System, TestWeight::Light));
        assert_eq!(
            TestResults::parse(TEXT).unwrap().summary(&tests),
            "the record of the system tier: 1 green; red: b c; never run: d\nthe record of the release tier: 0 green\n"
        );
    }

    #[test]
    fn tests_that_end_together_all_get_their_line() {
        let dir = std::env::temp_dir().join(format!("palisade-record-{}", std::process::id()));
        let path = dir.join("results.tsv");
        shell::make_dir(&dir).unwrap();
        shell::write(&path, "", 0o644).unwrap();
        let entry = TestResults::parse(TEXT).unwrap().0.remove("a").unwrap();
        std::thread::scope(|scope| {
            for number in 0..32 {
                let (path, entry) = (&path, entry.clone());
                let add = move |record: &mut TestResults| drop(record.0.insert(number.to_string(), entry));
                scope.spawn(move || TestResults::update(path, add).unwrap());
            }
        });
        assert_eq!(TestResults::read(&path).unwrap().0.len(), 32);
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn the_record_of_this_checkout_is_valid() {
        TestResults::read(&TestResults::path()).unwrap();
    }
}
