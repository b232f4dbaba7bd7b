//! Programs of the other crates, built here to be run beside or in a guest, without what only a debugger reads.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use super::Rack;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell;

/// Building them from nothing, beside others.
const LIMIT: Duration = Duration::from_secs(1200);

/// What tests/all.sh builds first, so that nothing is left to be built; beside it the example `reservations`.
const TESTS: &[&str] = &["test", "--no-run", "--tests"];

/// Names a file with what cargo said when it built them: asked again, it would wait for another build to end.
const BUILT: &str = "PALISADE_TESTS_BUILT";

/// The unit tests of a package, or an integration test, by its name as a target.
///
/// # Errors
/// The workspace's tests do not build, or there is none of this name.
pub fn build_tests(rack: &Rack, target: &str) -> Result<PathBuf> {
    let program = rack.dir().join("program");
    build_tests_at(&program, target)?;
    Ok(program)
}

/// Lays the test program of this target at `program`.
///
/// # Errors
/// As [`build_tests`].
pub fn build_tests_at(program: &Path, target: &str) -> Result<()> {
    cargo(program, TESTS, target)
}

/// An example, with the settings of the tests. (`cargo test` makes a program of tests of an example that it is given by name.)
///
/// # Errors
/// It does not build.
pub fn build_example(rack: &Rack, name: &str) -> Result<PathBuf> {
    let program = rack.dir().join("program");
    cargo(&program, &["build", "--example", name], name)?;
    Ok(program)
}

/// An example of a package, optimised.
///
/// # Errors
/// It does not build.
pub fn build_release_example(rack: &Rack, package: &str, name: &str) -> Result<PathBuf> {
    let program = rack.dir().join("program");
    let what = ["build", "--release", &format!("--package={package}"), &format!("--example={name}")];
    cargo(&program, &what, name)?;
    Ok(program)
}

fn cargo(program: &Path, what: &[&str], target: &str) -> Result<()> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../Cargo.toml").display().to_string();
    let always = ["--locked", "--message-format=json", "--manifest-path", &manifest];
    let said = match std::env::var(BUILT).ok().filter(|_| !what.contains(&"--release")) {
        Some(file) => shell::read(Path::new(&file))?,
        None => {
            let built = shell::try_run_within(LIMIT, &cargo, &[what, &always].concat())?;
            if built.exit_code != Some(0) {
                return Err(LabError::new(format!("cargo {}: {}", what.join(" "), built.text.trim())));
            }
            built.text
        }
    };
    let words = said.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let executable = words
        .filter(|word| is_wanted(word, target))
        .find_map(|word| word.get("executable").and_then(Value::as_str).map(str::to_owned));
    let executable = executable.context(format!("a program {target} of `cargo {}`", what.join(" ")))?;
    shell::run("strip", &["-o", &program.display().to_string(), &executable])
        .context("strip (package binutils)")
        .map(drop)
}

/// Whether cargo speaks of this target; of a program and its library of one name, the library's tests are meant.
fn is_wanted(word: &Value, target: &str) -> bool {
    let of = |key: &str| word.pointer(key);
    let is_program = of("/target/kind/0").and_then(Value::as_str) == Some("bin");
    of("/target/name").and_then(Value::as_str) == Some(target) && !is_program
}
