//! Helpers that run programs with a timeout and access files. Their errors include the program's output or
//! the file's path.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use super::error::{Context, LabError, Result};
use super::wait;

/// The default time allowed for a program, before [`wait::timeout`] extends it.
const DEFAULT_TIMEOUT_S: u64 = 30;

/// The path of this executable, cached at startup. After Cargo rebuilds the file, the kernel reports the path
/// as deleted.
static OWN_PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Returns the path of the `lab` executable, which also implements the hosts' init process and the workloads.
///
/// # Errors
/// The path cannot be determined.
pub fn own_program() -> Result<PathBuf> {
    if let Some(cached) = OWN_PROGRAM.get() {
        return Ok(cached.clone());
    }
    let path = std::env::current_exe().context("the lab's own program")?;
    Ok(OWN_PROGRAM.get_or_init(|| path).clone())
}

/// The result of a program that has exited.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code, or `None` if a signal killed the program.
    pub exit_code: Option<i32>,
    /// Standard output, then standard error.
    pub text: String,
}

/// Runs a program and returns its exit code and output. A non-zero exit code is not an error.
///
/// # Errors
/// The program could not be started.
pub fn try_run(program: &str, arguments: &[&str]) -> Result<CommandOutput> {
    try_run_within(Duration::from_secs(DEFAULT_TIMEOUT_S), program, arguments)
}

/// Like [`try_run`], for a program that is expected to finish within `limit`. A timeout gives exit code 124.
///
/// # Errors
/// The program could not be started.
pub fn try_run_within(limit: Duration, program: &str, arguments: &[&str]) -> Result<CommandOutput> {
    let output = Command::new("timeout")
        .args(["--kill-after=2", &wait::timeout(limit).as_secs().max(1).to_string(), program])
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .context(program)?;
    Ok(to_command_output(&output))
}

/// Runs a program that must succeed, and returns its output.
///
/// # Errors
/// The program could not be started, or its exit code was not 0.
pub fn run(program: &str, arguments: &[&str]) -> Result<String> {
    let result = try_run(program, arguments)?;
    if result.exit_code == Some(0) {
        return Ok(result.text);
    }
    Err(LabError::new(format!(
        "{program} {}: exit {:?}: {}",
        arguments.join(" "),
        result.exit_code,
        result.text.trim()
    )))
}

/// Like [`run`], with `input` on the program's standard input.
///
/// # Errors
/// The program could not be started, or its exit code was not 0.
pub fn run_with_input(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    let mut child = Command::new("timeout")
        .args([&wait::timeout(Duration::from_secs(DEFAULT_TIMEOUT_S)).as_secs().to_string(), program])
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context(program)?;
    if let Some(mut pipe) = child.stdin.take() {
        pipe.write_all(input.as_bytes()).context(program)?;
    }
    let result = to_command_output(&child.wait_with_output().context(program)?);
    if result.exit_code == Some(0) {
        return Ok(result.text);
    }
    Err(LabError::new(format!(
        "{program} {}: exit {:?}: {}\n{input}",
        arguments.join(" "),
        result.exit_code,
        result.text.trim()
    )))
}

fn to_command_output(output: &Output) -> CommandOutput {
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    CommandOutput { exit_code: output.status.code(), text }
}

/// Creates or overwrites a file, and sets its permissions to `mode`.
///
/// # Errors
/// The file cannot be written.
pub fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(path)
        .context(path.display())?;
    file.set_permissions(std::fs::Permissions::from_mode(mode)).context(path.display())?;
    file.write_all(text.as_bytes()).context(path.display())
}

/// Reads a text file.
///
/// # Errors
/// The file cannot be read.
pub fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).context(path.display())
}

/// Creates a directory and its parents.
///
/// # Errors
/// A directory cannot be created.
pub fn make_dir(path: &Path) -> Result<()> {
    std::fs::create_dir_all(path).context(path.display())
}

/// Builds a command that runs in `cgroup` and `netns`, for a service that stands in for a separate computer,
/// such as a BMC or the broker.
///
/// The command gets its own session, because Linux's autogroup scheduling divides CPU time between sessions.
/// If it shared the session of the tests, it would answer late whenever another test is busy.
#[must_use]
pub fn command_in_own_session(cgroup: &Path, netns: &str, command: &str) -> Command {
    let start = format!(
        "echo 0 > {}/cgroup.procs && exec setsid nsenter --net=/run/netns/{netns} {command}",
        cgroup.display()
    );
    let mut shell = Command::new("sh");
    shell.args(["-c", &start]).stdin(Stdio::null());
    shell
}
