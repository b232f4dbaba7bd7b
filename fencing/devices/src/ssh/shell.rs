//! Runs scripts in a root shell, either on a remote machine over SSH or on the local host.
//!
//! The scripts are written one at a time to the shell's standard input. The network can delay a script for so
//! long that this host has lost the right to fence by the time the script arrives. A script that modifies
//! anything therefore starts by checking its deadline. The deadline is expressed as an uptime of the remote
//! machine, so the two clocks need not be synchronised.

use std::path::Path;

use palisade_config::{SecretRef, SshSettings};
use palisade_ladder::DeviceError;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;

use super::codec::{ScriptOutput, end_marker_line, frame_script, login_failure, parse_output};
use super::describe_machine;
use crate::Warrant;
use crate::process::{self, ChildProcess, OUTPUT_MAX, describe_exit, read_text};
use crate::text::sanitize;

const SSH: &str = "/usr/bin/ssh";
const SH: &str = "/bin/sh";
/// The SSH option that sets the connection timeout, in seconds. The deadline of the command usually expires
/// first.
const CONNECT_TIMEOUT: &str = "ConnectTimeout=10";
/// The exit status of the SSH client for its own errors, as opposed to those of the remote command.
const EXIT_SSH_ERROR: i32 = 255;
/// The error output of a script that arrived after its deadline, and so has done nothing.
const LATE_MESSAGE: &str = "palisade: the command arrived after its deadline";
/// The exit status that accompanies [`LATE_MESSAGE`].
const EXIT_LATE: u8 = 75;
/// Prints the shell's user id and the machine's uptime in seconds.
const UID_AND_UPTIME_SCRIPT: &str = "read -r up rest </proc/uptime; echo; echo \"$(id -u) $up\"";

/// A shell that runs as root. Dropping this value kills the child process, which closes any SSH connection.
pub(super) struct RootShell {
    process: ShellProcess,
    /// The uptime that the shell's machine reported at login, in centiseconds.
    uptime_cs: u64,
    /// The local time at which that report was received.
    uptime_received_at: Instant,
}

impl RootShell {
    /// Starts the shell and checks that it runs as root. Without SSH settings, the shell runs on the local
    /// host.
    pub(super) async fn open(ssh: Option<&SshSettings>) -> Result<Self, DeviceError> {
        let mut process = ShellProcess::start(ssh)?;
        let Ok(marker) = process.send_script(UID_AND_UPTIME_SCRIPT).await else {
            return Err(process.diagnose_failed_start(ssh).await);
        };
        let Ok(output) = process.read_output(&marker).await else {
            return Err(process.diagnose_failed_start(ssh).await);
        };
        let Some((uid, uptime_cs)) = parse_uid_and_uptime(&output.stdout) else {
            let detail = format!(
                "ssh: the remote shell did not answer as expected: {} {}",
                output.stdout.trim(),
                output.stderr
            );
            return Err(DeviceError::MalformedResponse { detail: sanitize(&detail) });
        };
        if uid != "0" {
            let detail = format!(
                "the shell at {} does not run as root (uid {}). \
                 Log in as root, or write command=\"sudo -n sh\" before the key in authorized_keys",
                describe_machine(ssh),
                sanitize(uid)
            );
            return Err(DeviceError::PrivilegeTooLow { detail });
        }
        Ok(Self { process, uptime_cs, uptime_received_at: Instant::now() })
    }

    /// Runs a read-only script, and returns its standard output.
    pub(super) async fn run_query(&mut self, script: &str) -> Result<String, DeviceError> {
        let marker =
            self.process.send_script(script).await.map_err(|_| DeviceError::Unreachable {
                error: "ssh: the connection was closed".to_owned(),
            })?;
        let output = self.process.read_output(&marker).await?;
        if output.status == 0 {
            return Ok(output.stdout);
        }
        Err(DeviceError::Refused {
            code: sanitize(&format!("exit status {}: {}", output.status, output.stderr)),
        })
    }

    /// Runs a script that blocks or unblocks a host. The script does nothing if it reaches the shell after
    /// `warrant.deadline`.
    pub(super) async fn run_modifying_script(
        &mut self,
        script: &str,
        warrant: &Warrant,
    ) -> Result<(), DeviceError> {
        let allowed_cs = warrant.deadline.saturating_duration_since(self.uptime_received_at).as_millis() / 10;
        let deadline_uptime_cs =
            self.uptime_cs.saturating_add(u64::try_from(allowed_cs).unwrap_or(u64::MAX / 2));
        let script = with_deadline_check(deadline_uptime_cs, script);
        // SAFE-2: this host may have lost the right to fence while the queries were running.
        warrant.check_before_send()?;

        // Once sending has begun, the script may take effect whatever error follows.
        let marker = self.process.send_script(&script).await.map_err(|error| DeviceError::Unreachable {
            error: describe_unknown_outcome(&format!("ssh: {error}")),
        })?;
        let output = self.process.read_output(&marker).await.map_err(mark_outcome_unknown)?;
        check_script_result(&output)
    }
}

/// A local shell, or an SSH client that is connected to a remote shell.
struct ShellProcess {
    child: ChildProcess,
    marker_prefix: String,
    scripts_sent: u32,
}

impl ShellProcess {
    fn start(ssh: Option<&SshSettings>) -> Result<Self, DeviceError> {
        let (program, arguments, package) = match ssh {
            Some(ssh) => (SSH, ssh_arguments(ssh), "openssh-client"),
            None => (SH, Vec::new(), "dash"),
        };
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let child =
            process::start(Path::new(program), &arguments).map_err(|error| DeviceError::Unreachable {
                error: format!("cannot run {program}: {error}. Install the package {package}"),
            })?;
        Ok(Self { child, marker_prefix: random_marker_prefix()?, scripts_sent: 0 })
    }

    /// Sends `script`, and returns the marker with which its output will end.
    async fn send_script(&mut self, script: &str) -> std::io::Result<String> {
        self.scripts_sent += 1;
        let marker = format!("{}-{}", self.marker_prefix, self.scripts_sent);
        if let Some(stdin) = &mut self.child.stdin {
            stdin.write_all(frame_script(script, &marker).as_bytes()).await?;
            stdin.flush().await?;
        }
        Ok(marker)
    }

    async fn read_output(&mut self, marker: &str) -> Result<ScriptOutput, DeviceError> {
        let end_line = end_marker_line(marker);
        let mut received = Vec::new();
        let mut buffer = [0; 4096];
        let Some(stdout) = &mut self.child.stdout else { return Err(connection_closed()) };
        while !received.ends_with(end_line.as_bytes()) {
            match stdout.read(&mut buffer).await {
                Ok(len @ 1..) => received.extend(buffer.iter().take(len)),
                Ok(0) | Err(_) => return Err(connection_closed()),
            }
            if received.len() > OUTPUT_MAX {
                return Err(DeviceError::MalformedResponse {
                    detail: format!("ssh: the answer is larger than {OUTPUT_MAX} bytes"),
                });
            }
        }
        let text = String::from_utf8_lossy(&received);
        parse_output(&text, marker).ok_or_else(|| DeviceError::MalformedResponse {
            detail: sanitize(&format!("ssh: unexpected output of the remote shell: {text}")),
        })
    }

    /// Waits for the process to exit, and determines from its exit status and error output why the shell did
    /// not start.
    async fn diagnose_failed_start(mut self, ssh: Option<&SshSettings>) -> DeviceError {
        // Close the standard input, because a process that is waiting for input would never exit.
        self.child.stdin = None;
        let stdout = self.child.stdout.take();
        let stderr = self.child.stderr.take();
        let (_, stderr, status) = tokio::join!(read_text(stdout), read_text(stderr), self.child.wait());
        match (status, ssh) {
            (Ok(status), Some(ssh)) if status.code() == Some(EXIT_SSH_ERROR) => {
                login_failure(&stderr, &ssh.known_hosts_name(), &ssh.known_hosts.display().to_string())
            }
            (Ok(status), _) => {
                let machine = describe_machine(ssh);
                let exit = describe_exit(status);
                let reason = stderr.lines().map(str::trim).collect::<Vec<_>>().join("; ");
                DeviceError::Refused {
                    code: sanitize(&format!("ssh: cannot start a shell for {machine}: {exit}: {reason}")),
                }
            }
            (Err(error), _) => DeviceError::Unreachable { error: format!("ssh: {error}") },
        }
    }
}

/// Prefixes `script` with a check that aborts it once the machine's uptime has reached `deadline_uptime_cs`.
/// The comparison is strict, because the kernel rounds the uptime down to centiseconds.
///
/// SAFE-2: a script that the network has delayed must not block a host that has since rejoined the cluster.
fn with_deadline_check(deadline_uptime_cs: u64, script: &str) -> String {
    format!(
        "read -r up rest </proc/uptime; up=${{up%.*}}${{up#*.}}\n\
         [ \"$up\" -lt {deadline_uptime_cs} ] || {{ echo \"{LATE_MESSAGE}\" >&2; return {EXIT_LATE}; }}\n{script}"
    )
}

/// Interprets the result of a modifying script. Only a failed deadline check guarantees that nothing has
/// changed, so only that case is reported as `Refused`.
fn check_script_result(output: &ScriptOutput) -> Result<(), DeviceError> {
    match output.status {
        0 => Ok(()),
        EXIT_LATE if output.stderr == LATE_MESSAGE => Err(DeviceError::Refused {
            code: format!("{LATE_MESSAGE}, so nothing was done. Set a longer `deadline` for the device"),
        }),
        status => Err(DeviceError::MalformedResponse {
            detail: describe_unknown_outcome(&format!("exit status {status}: {}", output.stderr)),
        }),
    }
}

/// Rewrites an error that occurred after a modifying script was sent, to say that the script may have run.
fn mark_outcome_unknown(error: DeviceError) -> DeviceError {
    match error {
        DeviceError::Unreachable { error } => {
            DeviceError::Unreachable { error: describe_unknown_outcome(&error) }
        }
        DeviceError::MalformedResponse { detail } => {
            DeviceError::MalformedResponse { detail: describe_unknown_outcome(&detail) }
        }
        other @ (DeviceError::NoAnswer { .. }
        | DeviceError::LoginRefused { .. }
        | DeviceError::PrivilegeTooLow { .. }
        | DeviceError::WrongIdentity { .. }
        | DeviceError::NoCommonCipher { .. }
        | DeviceError::NotSent { .. }
        | DeviceError::NotReserved { .. }
        | DeviceError::Refused { .. }
        | DeviceError::Cancelled) => {
            DeviceError::MalformedResponse { detail: describe_unknown_outcome(&other.to_string()) }
        }
    }
}

fn describe_unknown_outcome(reason: &str) -> String {
    sanitize(&format!("an error was reported, but the command to the device may have taken effect: {reason}"))
}

fn connection_closed() -> DeviceError {
    DeviceError::Unreachable {
        error: "ssh: the connection was closed before the end of the answer".to_owned(),
    }
}

/// Generates a string that will not occur by accident in the output of a script or in a login banner.
fn random_marker_prefix() -> Result<String, DeviceError> {
    let random = ring::rand::generate::<[u8; 8]>(&ring::rand::SystemRandom::new())
        .map_err(|_| DeviceError::Unreachable { error: "the kernel provides no random bytes".to_owned() })?;
    Ok(format!("palisade-{:016x}", u64::from_ne_bytes(random.expose())))
}

/// Parses the output of [`UID_AND_UPTIME_SCRIPT`]. Earlier lines, such as a login banner, are ignored.
fn parse_uid_and_uptime(stdout: &str) -> Option<(&str, u64)> {
    let (uid, uptime) = stdout.lines().last()?.split_once(' ')?;
    Some((uid, parse_centiseconds(uptime)?))
}

/// Parses an uptime in the format of `/proc/uptime`. For example, `12.34` becomes 1234.
fn parse_centiseconds(uptime: &str) -> Option<u64> {
    let (seconds, fraction) = uptime.trim().split_once('.')?;
    if fraction.len() != 2 {
        return None;
    }
    seconds.parse::<u64>().ok()?.checked_mul(100)?.checked_add(fraction.parse().ok()?)
}

/// Builds the command line of the SSH client. All options are explicit, and `-F none` keeps the user's and
/// the system's configuration files from changing them.
fn ssh_arguments(ssh: &SshSettings) -> Vec<String> {
    let known_hosts = format!("UserKnownHostsFile={}", ssh.known_hosts.display());
    let options = [
        "BatchMode=yes",
        "StrictHostKeyChecking=yes",
        &known_hosts,
        "GlobalKnownHostsFile=/dev/null",
        "UpdateHostKeys=no",
        "IdentitiesOnly=yes",
        "IdentityAgent=none",
        "PreferredAuthentications=publickey",
        CONNECT_TIMEOUT,
        "ConnectionAttempts=1",
        "LogLevel=ERROR",
    ];
    let mut arguments =
        vec!["-F".to_owned(), "none".to_owned(), "-T".to_owned(), "-a".to_owned(), "-x".to_owned()];
    for option in options {
        arguments.extend(["-o".to_owned(), option.to_owned()]);
    }
    if let SecretRef::File(identity) = &ssh.identity_file {
        arguments.extend(["-i".to_owned(), identity.display().to_string()]);
    }
    let destination = format!("{}@{}", ssh.user, ssh.address.ip());
    arguments.extend(["-p".to_owned(), ssh.address.port().to_string(), destination]);
    arguments.extend(["--".to_owned(), "exec sh".to_owned()]);
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SAFE-2: the shell checks the deadline on its own machine's clock, and runs no part of a late script.
    #[test]
    fn only_a_script_that_misses_its_deadline_is_reported_as_refused() {
        let run = |script: &str| {
            let mut shell = std::process::Command::new("sh");
            let output = shell.args(["-c", &frame_script(script, "M")]).output().unwrap();
            parse_output(&String::from_utf8(output.stdout).unwrap(), "M").unwrap()
        };
        let late = run(&with_deadline_check(0, "echo done"));
        assert!(!late.stdout.contains("done"));
        assert!(
            matches!(check_script_result(&late), Err(DeviceError::Refused { code }) if code.contains("nothing was done")),
            "{late:?}"
        );
        let uptime = || {
            let uptime = std::fs::read_to_string("/proc/uptime").unwrap();
            parse_centiseconds(uptime.split_once(' ').unwrap().0).unwrap()
        };
        // A script must count as late if the uptime equals its deadline. Repeat the test, so that at least
        // some runs happen within the same centisecond as the deadline.
        for _ in 0..20 {
            assert_eq!(run(&with_deadline_check(uptime(), "echo done")).status, EXIT_LATE);
        }
        let now = uptime();
        let in_time = run(&with_deadline_check(now + 60_000, "echo done"));
        assert_eq!((check_script_result(&in_time), in_time.stdout.trim()), (Ok(()), "done"));
        // A script that returns `EXIT_LATE` itself has passed the deadline check and may have changed
        // something, so its outcome is unknown.
        let failed = run(&with_deadline_check(now + 60_000, "echo half; return 75"));
        assert!(
            matches!(check_script_result(&failed), Err(DeviceError::MalformedResponse { detail }) if detail.contains("may have taken effect"))
        );
    }

    #[test]
    fn parses_an_uptime_only_with_two_decimal_places() {
        assert_eq!((parse_centiseconds("12.34"), parse_centiseconds("0.05")), (Some(1234), Some(5)));
        for other in ["", "12", "12.3", "a.bc", "12.345"] {
            assert_eq!(parse_centiseconds(other), None, "{other}");
        }
    }
}
