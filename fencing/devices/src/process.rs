//! One run of a program: what it needs on its standard input, a clean environment, an end by the deadline.

use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use palisade_os::program::{ProcessGroupGuard, reset_environment};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use zeroize::Zeroizing;

/// Of what a program says, so much is kept; the rest is read and dropped. Metadata of the longest fence agents have some 40 KB.
pub(crate) const OUTPUT_MAX: usize = 256 * 1024;

/// How a run ended.
pub(crate) struct ProcessOutput {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// A program under way. Dropped, it is killed, with everything that it started.
pub(crate) struct ChildProcess {
    child: Child,
    group: ProcessGroupGuard,
    pub(crate) stdin: Option<ChildStdin>,
    pub(crate) stdout: Option<ChildStdout>,
    pub(crate) stderr: Option<ChildStderr>,
}

/// Starts the program with an environment that holds nothing of ours. SAFE-6: everybody can read `arguments`.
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
    make_ordinary(&child);
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    Ok(ChildProcess { child, group, stdin, stdout, stderr })
}

impl ChildProcess {
    /// Once it has ended by itself, how.
    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await;
        self.group.disarm();
        status
    }
}

/// Runs the program to its end. Dropping the future kills it, with everything that it started. SAFE-6: everybody can read
/// `arguments`; a secret goes into `input`.
pub(crate) async fn run(
    program: &Path,
    arguments: &[&str],
    input: &Zeroizing<Vec<u8>>,
) -> io::Result<ProcessOutput> {
    let mut running = start(program, arguments)?;
    let (stdin, stdout, stderr) = (running.stdin.take(), running.stdout.take(), running.stderr.take());
    let feed = async {
        if let Some(mut stdin) = stdin {
            // One that does not read to the end says so by its exit status.
            drop(stdin.write_all(input).await);
        }
    };
    let ((), output, errors, status) =
        tokio::join!(feed, read_text(stdout), read_text(stderr), running.wait());
    Ok(ProcessOutput { status: status?, stdout: output, stderr: errors })
}

/// This process is spared by the out-of-memory killer; what it starts is not.
fn make_ordinary(child: &Child) {
    let Some(id) = child.id() else { return };
    if let Err(error) = std::fs::write(format!("/proc/{id}/oom_score_adj"), "0") {
        tracing::debug!(%error, "cannot reset the out-of-memory priority of a program");
    }
}

/// All that it says.
pub(crate) async fn read_text(stream: Option<impl AsyncRead + Unpin>) -> String {
    let Some(mut stream) = stream else { return String::new() };
    let mut kept = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(read @ 1..) = stream.read(&mut buffer).await {
        let room = OUTPUT_MAX.saturating_sub(kept.len());
        kept.extend(buffer.iter().take(read.min(room)));
    }
    String::from_utf8_lossy(&kept).into_owned()
}

/// How a program ended, in words.
pub(crate) fn describe_exit(status: ExitStatus) -> String {
    match status.code() {
        Some(code) => format!("exit status {code}"),
        None => "killed by a signal".to_owned(),
    }
}
