//! Running other programs, bounded in time, with their words in the error.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use super::error::{Context, LabError, Result};
use super::wait;

/// No program that the lab calls for itself takes longer; `timeout` ends it.
const CALL_LIMIT_S: u64 = 30;

/// Where this program lies. Asked when it begins: once cargo has built it anew, the kernel calls the old file deleted.
static OWN: OnceLock<PathBuf> = OnceLock::new();

/// The lab's own program, which hosts and workloads are made of.
///
/// # Errors
/// The kernel does not tell.
pub fn own_program() -> Result<PathBuf> {
    if let Some(known) = OWN.get() {
        return Ok(known.clone());
    }
    let own = std::env::current_exe().context("the lab's own program")?;
    Ok(OWN.get_or_init(|| own).clone())
}

/// A finished program.
#[derive(Debug)]
pub struct CommandOutput {
    /// Its exit code; `None` when a signal ended it.
    pub exit_code: Option<i32>,
    /// Standard output, then standard error.
    pub text: String,
}

/// Runs a program and gives its exit code and words, whatever the code.
///
/// # Errors
/// The program could not be started.
pub fn try_run(program: &str, arguments: &[&str]) -> Result<CommandOutput> {
    try_run_within(Duration::from_secs(CALL_LIMIT_S), program, arguments)
}

/// As [`try_run`], for a program that needs at most `limit`. One that hangs is ended (exit code 124).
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
    Ok(finished(&output))
}

/// Runs a program that has to succeed and gives its words.
///
/// # Errors
/// It could not be started, or its exit code was not 0.
pub fn run(program: &str, arguments: &[&str]) -> Result<String> {
    let done = try_run(program, arguments)?;
    if done.exit_code == Some(0) {
        return Ok(done.text);
    }
    Err(LabError::new(format!(
        "{program} {}: exit {:?}: {}",
        arguments.join(" "),
        done.exit_code,
        done.text.trim()
    )))
}

/// Runs a program that has to succeed, with `input` on its standard input.
///
/// # Errors
/// It could not be started, or its exit code was not 0.
pub fn run_with_input(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    let mut child = Command::new("timeout")
        .args([&wait::timeout(Duration::from_secs(CALL_LIMIT_S)).as_secs().to_string(), program])
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context(program)?;
    if let Some(mut pipe) = child.stdin.take() {
        pipe.write_all(input.as_bytes()).context(program)?;
    }
    let done = finished(&child.wait_with_output().context(program)?);
    if done.exit_code == Some(0) {
        return Ok(done.text);
    }
    Err(LabError::new(format!(
        "{program} {}: exit {:?}: {}\n{input}",
        arguments.join(" "),
        done.exit_code,
        done.text.trim()
    )))
}

fn finished(output: &Output) -> CommandOutput {
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    CommandOutput { exit_code: output.status.code(), text }
}

/// Writes a file whole, with `mode`, and says which file when it cannot.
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

/// Reads a file; a missing one is an error that names it.
///
/// # Errors
/// The file cannot be read.
pub fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).context(path.display())
}

/// Makes a directory and its parents.
///
/// # Errors
/// It cannot be made.
pub fn make_dir(path: &Path) -> Result<()> {
    std::fs::create_dir_all(path).context(path.display())
}

/// A command that stands for a computer beside the hosts, such as a BMC or the broker.
///
/// Linux divides the processors between sessions first. Like each host, the command therefore gets a session of its own. In the session of
/// the tests, it would answer late whenever another test is busy.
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
