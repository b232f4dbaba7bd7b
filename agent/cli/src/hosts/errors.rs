//! Turns the failure of a command on another host into a message that tells the operator what to do.

use std::process::Output;

/// The exit status of `ssh` when `ssh` itself fails, rather than the remote command.
const SSH_FAILED: i32 = 255;
/// The exit status of a shell that cannot find a program.
const COMMAND_NOT_FOUND: i32 = 127;

/// Returns the standard output of a successful command, or an explanation of its failure.
pub(super) fn stdout_or_error(destination: &str, output: Output) -> Result<Vec<u8>, String> {
    if output.status.success() { Ok(output.stdout) } else { Err(explain_failure(destination, &output)) }
}

/// Explains the failure of a command that ran on the SSH destination `destination`.
pub(super) fn explain_failure(destination: &str, output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let lines = error_lines(&stderr);
    let message = lines.join("; ");
    let host = destination.rsplit('@').next().unwrap_or(destination);
    match output.status.code() {
        Some(SSH_FAILED) if has_host_key_changed(&stderr) => {
            format!(
                "the ssh host key of {host} has changed. If {host} is a new machine, or was reinstalled, run `ssh-keygen -R {host}`, then `ssh {destination}` once"
            )
        }
        Some(SSH_FAILED) => {
            let last = lines.last().copied().unwrap_or_default();
            format!(
                "ssh failed ({last}). Make sure that root on this host can run `ssh {destination}`, then run the same command again"
            )
        }
        _ if lacks_package(output) => {
            format!(
                "the package `palisade` is not installed on {host}. Install it with `apt install palisade` or `dnf install palisade`"
            )
        }
        _ if message.contains("sudo: ") => {
            format!(
                "{message}. Configure ssh to log in as root, or allow the ssh user to run sudo without a password"
            )
        }
        _ if message.is_empty() => output.status.to_string(),
        _ => message,
    }
}

fn has_host_key_changed(stderr: &str) -> bool {
    stderr.contains("HOST IDENTIFICATION HAS CHANGED")
}

/// Whether a command has failed for lack of permission, so that another way to log in may succeed.
pub(super) fn is_permission_denied(output: &Output) -> bool {
    const DENIED: &str = "Permission denied";
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.code() == Some(SSH_FAILED) {
        // ssh prints the reason for its own failure last.
        !has_host_key_changed(&stderr) && stderr.lines().last().is_some_and(|line| line.contains(DENIED))
    } else {
        !lacks_package(output) && stderr.contains(DENIED)
    }
}

/// Whether the command failed because the shell or sudo could not find `palisade`.
pub(super) fn lacks_package(output: &Output) -> bool {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let is_other_program = ["apt-get", "dnf"].iter().any(|other| stderr.contains(other));
    (output.status.code() == Some(COMMAND_NOT_FOUND) && !is_other_program)
        || stderr.contains("palisade: command not found")
}

/// Splits standard error into lines, without the prefix that `palisade` adds.
pub(super) fn error_lines(stderr: &str) -> Vec<&str> {
    stderr.lines().map(|line| line.trim_start_matches("palisade: ").trim()).collect()
}

/// Returns an error message if `version_output`, from `palisade --version` on another host, differs from the
/// local version.
pub(super) fn version_mismatch(version_output: &str) -> Option<String> {
    let remote = version_output.trim().trim_start_matches("palisade ");
    let local = env!("CARGO_PKG_VERSION");
    if remote == local {
        return None;
    }
    Some(format!(
        "the other host has version {remote} of palisade, and this host has version {local}. Install the same version on both"
    ))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn failures_are_explained_with_advice() {
        for (code, stderr, expected) in [
            (
                255,
                "banner\nb: Permission denied (publickey).\n",
                "(b: Permission denied (publickey).). Make sure that root on this host can run `ssh b`",
            ),
            (
                255,
                "@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\nHost key verification failed.\n",
                "`ssh-keygen -R b`",
            ),
            (127, "sh: palisade: not found", "apt install"),
            (1, "sudo: palisade: command not found", "apt install"),
            (1, "sudo: a password is required", "Configure ssh to log in as root"),
            (2, "palisade: one\npalisade: two\n", "one; two"),
            (3, "", "exit status: 3"),
        ] {
            let output = Output {
                status: ExitStatus::from_raw(code << 8),
                stdout: Vec::new(),
                stderr: stderr.as_bytes().to_vec(),
            };
            let message = stdout_or_error("b", output).unwrap_err();
            assert!(message.contains(expected), "{message}");
        }
        assert_eq!(version_mismatch(concat!("palisade ", env!("CARGO_PKG_VERSION"), "\n")), None);
        assert!(version_mismatch("palisade 0.1.0\n").unwrap().contains("has version 0.1.0 of palisade"));
    }

    #[test]
    fn denied_permission_is_distinguished_from_other_failures() {
        for (code, stderr, expected) in [
            (SSH_FAILED, "root@b: Permission denied (publickey).\n", true),
            (SSH_FAILED, "REMOTE HOST IDENTIFICATION HAS CHANGED!\nroot@b: Permission denied.\n", false),
            (SSH_FAILED, "Load key: Permission denied\nConnection closed\n", false),
            (COMMAND_NOT_FOUND, ".bashrc: Permission denied\npalisade: command not found\n", false),
            (1, "sh: Permission denied\n", true),
        ] {
            let output =
                Output { status: ExitStatus::from_raw(code << 8), stdout: Vec::new(), stderr: stderr.into() };
            assert_eq!(is_permission_denied(&output), expected, "{stderr}");
        }
    }
}
