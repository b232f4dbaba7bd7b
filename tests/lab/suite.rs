//! A custom test harness that exposes each entry of [`suite::list`] to nextest as one test. `tests/all.sh`
//! selects the tests and prepares what they need.
//!
//! nextest calls this program with `--list`, and then with `--exact NAME --ignored` for each test. We do not
//! parse these with `libtest-mimic`, because it enables clap features that Cargo would then also enable for
//! the programs under test.

use std::path::Path;
use std::process::ExitCode;

use palisade_tests::lab::error::{LabError, Result};
use palisade_tests::suite;

fn main() -> ExitCode {
    match list_or_run(&std::env::args().skip(1).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn list_or_run(arguments: &[String]) -> Result<()> {
    let has_argument = |expected: &str| arguments.iter().any(|argument| argument == expected);
    let tests = suite::list()?;
    if has_argument("--list") {
        tests.iter().for_each(|test| println!("{}: test", test.name_with_weight()));
    } else if let Some(test) =
        tests.iter().find(|test| has_argument("--exact") && has_argument(&test.name_with_weight()))
    {
        suite::run::run(test, Path::new(env!("CARGO_BIN_EXE_lab")))?;
    } else if std::env::var_os("NEXTEST").is_some() {
        // Without an error, nextest would report the unknown test as passed.
        return Err(LabError::new(format!("the list has no such test: {}", arguments.join(" "))));
    } else {
        println!(
            "{} tests ignored: they need root and the lab. `sh tests/all.sh --help` says how to run them",
            tests.len()
        );
    }
    Ok(())
}
