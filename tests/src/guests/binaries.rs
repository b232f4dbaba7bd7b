//! Builds test executables and examples of other crates, so that they can run in a test virtual machine (a
//! *guest*) or alongside one. The executables are stripped, because a guest holds its files in memory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use super::Rack;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell;

/// Long enough for a clean build on a busy machine.
const BUILD_TIMEOUT: Duration = Duration::from_secs(1200);

/// The cargo arguments that build all tests. `tests/all.sh` runs this build first, so cargo usually has
/// nothing left to compile.
const BUILD_TESTS_ARGUMENTS: &[&str] = &["test", "--no-run", "--tests"];

/// This environment variable names a file with cargo's JSON output from an earlier build. Reading the file
/// avoids running cargo again, which would wait for the lock of any other build.
const BUILD_LOG_VARIABLE: &str = "PALISADE_TESTS_BUILT";

/// Builds a package's unit tests or an integration test, and returns the path of the executable.
///
/// # Errors
/// The workspace's tests do not build, or no target has this name.
pub fn build_tests(rack: &Rack, target: &str) -> Result<PathBuf> {
    let program = rack.dir().join("program");
    build_tests_at(&program, target)?;
    Ok(program)
}

/// Builds the test executable of `target`, and writes it to `program`.
///
/// # Errors
/// As [`build_tests`].
pub fn build_tests_at(program: &Path, target: &str) -> Result<()> {
    build_and_strip(program, BUILD_TESTS_ARGUMENTS, target)
}

/// Builds an example without optimisation, and returns its path. This uses `cargo build`, because `cargo test
/// --example` would build the example's tests instead.
///
/// # Errors
/// The example does not build.
pub fn build_example(rack: &Rack, name: &str) -> Result<PathBuf> {
    let program = rack.dir().join("program");
    build_and_strip(&program, &["build", "--example", name], name)?;
    Ok(program)
}

/// Builds an example in release mode, and returns its path.
///
/// # Errors
/// The example does not build.
pub fn build_release_example(rack: &Rack, package: &str, name: &str) -> Result<PathBuf> {
    let program = rack.dir().join("program");
    let arguments = ["build", "--release", &format!("--package={package}"), &format!("--example={name}")];
    build_and_strip(&program, &arguments, name)?;
    Ok(program)
}

fn build_and_strip(program: &Path, arguments: &[&str], target: &str) -> Result<()> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../Cargo.toml").display().to_string();
    let common_arguments = ["--locked", "--message-format=json", "--manifest-path", &manifest];
    let build_log = match std::env::var(BUILD_LOG_VARIABLE).ok().filter(|_| !arguments.contains(&"--release"))
    {
        Some(file) => shell::read(Path::new(&file))?,
        None => {
            let build_output =
                shell::try_run_within(BUILD_TIMEOUT, &cargo, &[arguments, &common_arguments].concat())?;
            if build_output.exit_code != Some(0) {
                return Err(LabError::new(format!(
                    "cargo {}: {}",
                    arguments.join(" "),
                    build_output.text.trim()
                )));
            }
            build_output.text
        }
    };
    let messages = build_log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let executable = messages
        .filter(|message| describes_target(message, target))
        .find_map(|message| message.get("executable").and_then(Value::as_str).map(str::to_owned));
    let executable = executable.context(format!("a program {target} of `cargo {}`", arguments.join(" ")))?;
    shell::run("strip", &["-o", &program.display().to_string(), &executable])
        .context("strip (package binutils)")
        .map(drop)
}

/// Whether a message from cargo is about `target`. Binaries are skipped, so a library is chosen over a binary
/// with the same name.
fn describes_target(message: &Value, target: &str) -> bool {
    let field = |key: &str| message.pointer(key);
    let is_binary = field("/target/kind/0").and_then(Value::as_str) == Some("bin");
    field("/target/name").and_then(Value::as_str) == Some(target) && !is_binary
}
