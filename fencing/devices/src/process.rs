//! Runs external programs, such as fence agents, `ssh` and `virsh`, without blocking the runtime.
//!
//! Each program starts with a clean environment and in its own process group. If the caller gives up, for
//! example at a deadline, the whole group is killed, so that no leftover process can switch a device later.

use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use palisade_os::program::{ProcessGroupGuard, reset_environment};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use zeroize::Zeroizing;

/// The number of bytes that are kept from each output stream. Anything beyond that is read and discarded. The
/// largest known output, the metadata of some fence agents, is about 40 KB.
pub(crate) const OUTPUT_MAX: usize = 256 * 1024;

/// The exit status and output of a finished program.
pub(crate) struct ProcessOutput {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// A running program. Dropping this value kills the program's whole process group.
pub(crate) struct ChildProcess {
    child: Child,
    group: ProcessGroupGuard,
    pub(crate) stdin: Option<ChildStdin>,
    pub(crate) stdout: Option<ChildStdout>,
    pub(crate) stderr: Option<ChildStderr>,
}

/// Starts `program` with a clean environment and piped standard streams.
///
/// SAFE-6: `arguments` must not contain secrets, because every local user can read them.
pub(crate) fn start(program: &Path, arguments: &[&str]) -> io::Result<ChildProcess> {
    let mut command = Command::new(program);
    reset_environment(command.as_std_mut());
    let mut child = command
        .args(arguments)
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let group = ProcessGroupGuard::new(child.id());
    reset_oom_score(&child);
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    Ok(ChildProcess { child, group, stdin, stdout, stderr })
}

impl ChildProcess {
    /// Waits for the program to exit. Once it has exited, dropping `self` no longer kills its process group.
    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await;
        self.group.disarm();
        status
    }
}

/// Runs `program` to completion, with `input` on its standard input. Dropping the future kills the program's
/// whole process group.
///
/// SAFE-6: pass secrets in `input`, because every local user can read `arguments`.
pub(crate) async fn run(
    program: &Path,
    arguments: &[&str],
    input: &Zeroizing<Vec<u8>>,
) -> io::Result<ProcessOutput> {
    let mut child = start(program, arguments)?;
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let write_input = async {
        if let Some(mut stdin) = stdin {
            // A write error means that the program has stopped reading. The exit status shows whether it has
            // failed.
            drop(stdin.write_all(input).await);
        }
    };
    let ((), stdout, stderr, status) =
        tokio::join!(write_input, read_text(stdout), read_text(stderr), child.wait());
    Ok(ProcessOutput { status: status?, stdout, stderr })
}

/// Resets the child's OOM score adjustment, so that it does not inherit this process's protection from the
/// out-of-memory killer.
fn reset_oom_score(child: &Child) {
    let Some(pid) = child.id() else { return };
    if let Err(error) = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "0") {
        tracing::debug!(%error, "cannot reset the out-of-memory priority of a program");
    }
}

/// Reads `stream` until it ends or fails, and returns the first [`OUTPUT_MAX`] bytes as text.
pub(crate) async fn read_text(stream: Option<impl AsyncRead + Unpin>) -> String {
    let Some(mut stream) = stream else { return String::new() };
    let mut output = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(len @ 1..) = stream.read(&mut buffer).await {
        let room = OUTPUT_MAX.saturating_sub(output.len());
        output.extend(buffer.iter().take(len.min(room)));
    }
    String::from_utf8_lossy(&output).into_owned()
}

/// Describes an exit status for an error message.
pub(crate) fn describe_exit(status: ExitStatus) -> String {
    match status.code() {
        Some(code) => format!("exit status {code}"),
        None => "killed by a signal".to_owned(),
    }
}
