//! Shows the list of tests to nextest, one test for each entry. `tests/all.sh` chooses among them, and prepares what they need.
//!
//! nextest calls it with `--list`, and then with `--exact NAME --ignored` for each test. `libtest-mimic` would parse that, but it switches on
//! features of clap that the programs under test would then have too.

use std::path::Path;
use std::process::ExitCode;

use palisade_tests::lab::error::{LabError, Result};
use palisade_tests::suite;

fn main() -> ExitCode {
    match answer(&std::env::args().skip(1).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(trouble) => {
            println!("{trouble}");
            ExitCode::FAILURE
        }
    }
}

fn answer(arguments: &[String]) -> Result<()> {
    let has = |word: &str| arguments.iter().any(|argument| argument == word);
    let tests = suite::list()?;
    if has("--list") {
        tests.iter().for_each(|test| println!("{}: test", test.name_with_weight()));
    } else if let Some(test) = tests.iter().find(|test| has("--exact") && has(&test.name_with_weight())) {
        suite::run::run(test, Path::new(env!("CARGO_BIN_EXE_lab")))?;
    } else if std::env::var_os("NEXTEST").is_some() {
        // nextest would count any other end as a test that has passed.
        return Err(LabError::new(format!("the list has no such test: {}", arguments.join(" "))));
    } else {
        println!(
            "{} tests ignored: they need root and the lab. `sh tests/all.sh --help` says how to run them",
            tests.len()
        );
    }
    Ok(())
}
