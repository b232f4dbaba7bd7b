//! Determines why restic failed.
//!
//! Since version 0.17, restic has distinct exit statuses for three causes ("Scripting" in its manual). All
//! other causes, and all causes in version 0.14, have to be recognised from its error output.
//!
//! Go programs print errors as `action PATH: step: reason`. Only the start of a line and its last parts are
//! matched, so that a path or address which happens to look like an error message has no effect.

use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use nix::libc::{SIGINT, SIGKILL, SIGPIPE, SIGTERM};
use palisade_client::jobs::JobFailureCause;

const EXIT_NO_REPOSITORY: i32 = 10;
const EXIT_LOCKED: i32 = 11;
const EXIT_WRONG_PASSWORD: i32 = 12;
/// restic, and a shell that wraps it, report a signal as this exit status plus the signal's number.
const EXIT_SIGNAL_BASE: i32 = 128;
/// restic prints this line whenever it cannot open the repository, followed by the repository's address.
const OPEN_FAILED_PROMPT: &str = "is there a repository at the following location?";

/// Known starts of a line, in lower case.
const LINE_PREFIXES: [(&str, ResticFailure); 8] = [
    ("loadindex returned errors", ResticFailure::Damaged),
    ("wrong password", ResticFailure::WrongPassword),
    ("repository is already locked", ResticFailure::Locked),
    ("unable to create lock in backend: repository is already locked", ResticFailure::Locked),
    ("the `unlock` command can be used", ResticFailure::Locked),
    ("repository contains errors", ResticFailure::Damaged),
    ("repository does not exist", ResticFailure::CannotOpen),
    (OPEN_FAILED_PROMPT, ResticFailure::CannotOpen),
];

/// Known starts of the `reason` part of a line, in lower case. These errors come from Linux, Go, ssh and S3.
const REASON_PREFIXES: [(&str, ResticFailure); 21] = [
    ("invalid data returned", ResticFailure::Damaged),
    ("no space left on device", ResticFailure::Full),
    ("disk quota exceeded", ResticFailure::Full),
    ("the request signature we calculated does not match", ResticFailure::LoginRejected),
    ("the access key id you provided does not exist", ResticFailure::LoginRejected),
    ("the aws access key id you provided does not exist", ResticFailure::LoginRejected),
    ("ciphertext verification failed", ResticFailure::Damaged),
    ("connection lost", ResticFailure::Unreachable),
    ("connection refused", ResticFailure::Unreachable),
    ("connection timed out", ResticFailure::Unreachable),
    ("i/o timeout", ResticFailure::Unreachable),
    ("tls handshake timeout", ResticFailure::Unreachable),
    ("no route to host", ResticFailure::Unreachable),
    ("network is unreachable", ResticFailure::Unreachable),
    ("no such host", ResticFailure::Unreachable),
    ("name or service not known", ResticFailure::Unreachable),
    ("temporary failure in name resolution", ResticFailure::Unreachable),
    ("access denied", ResticFailure::Refused),
    ("permission denied", ResticFailure::Refused),
    ("connection reset by peer", ResticFailure::Refused),
    ("server gave http response to https client", ResticFailure::Refused),
];

/// The cause of a failure. If the output shows several causes, the one that is declared first wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ResticFailure {
    /// An external signal ended restic, which says nothing about the repository.
    Killed,
    Full,
    WrongPassword,
    /// The server does not accept the login.
    LoginRejected,
    Locked,
    Unreachable,
    NoSftpSession,
    /// The server or the file system refused access for another reason. The repository may well exist.
    Refused,
    /// This ranks below `Unreachable`, because `restic check` also reports files that it could not fetch as
    /// errors.
    Damaged,
    /// The repository cannot be opened, and no other reason is known.
    CannotOpen,
    Other,
}

impl ResticFailure {
    /// Classifies a failure by restic's exit status and the last lines of its standard error.
    pub(super) fn classify(status: Option<i32>, errors: &[String]) -> Self {
        match status {
            Some(EXIT_NO_REPOSITORY) => Self::CannotOpen,
            Some(EXIT_LOCKED) => Self::Locked,
            Some(EXIT_WRONG_PASSWORD) => Self::WrongPassword,
            Some(_) | None => repository_error_lines(errors)
                .iter()
                .map(|line| classify_line(line))
                .min()
                .unwrap_or(Self::Other),
        }
    }

    pub(super) fn cause(self) -> JobFailureCause {
        match self {
            Self::Full => JobFailureCause::Full,
            Self::WrongPassword | Self::LoginRejected => JobFailureCause::WrongPassword,
            Self::Locked => JobFailureCause::Locked,
            Self::Damaged => JobFailureCause::Corrupt,
            Self::Unreachable => JobFailureCause::Unreachable,
            Self::Killed | Self::NoSftpSession | Self::Refused | Self::CannotOpen | Self::Other => {
                JobFailureCause::Other
            }
        }
    }
}

/// Whether a signal has ended restic. SIGPIPE does not count: restic gets it when Palisade stops reading its
/// output.
pub(super) fn was_killed(status: ExitStatus, errors: &[String]) -> bool {
    let Some(code) = status.code() else { return status.signal() != Some(SIGPIPE) };
    // After a signal that restic handles, the work that it cancels may fail with any status.
    let has_handled_signal = errors.iter().any(|line| line.ends_with(" received, cleaning up"));
    [SIGINT, SIGKILL, SIGTERM].contains(&(code - EXIT_SIGNAL_BASE)) || (code != 0 && has_handled_signal)
}

/// Returns the error lines that concern the repository, as lower-case plain text.
fn repository_error_lines(errors: &[String]) -> Vec<String> {
    let mut lines = Vec::new();
    for error in errors.iter().filter(|error| !is_about_source_file(error)) {
        for line in super::plain_error_text(error).to_lowercase().lines() {
            lines.push(line.trim_start_matches("fatal: ").to_owned());
            // Only the address of the repository follows.
            if line == OPEN_FAILED_PROMPT {
                return lines;
            }
        }
    }
    lines
}

/// Whether the error is about a file that was being backed up.
fn is_about_source_file(error: &str) -> bool {
    match serde_json::from_str::<serde_json::Value>(error) {
        Ok(json) => json.get("item").is_some(),
        Err(_) => error.starts_with('/'),
    }
}

fn classify_line(line: &str) -> ResticFailure {
    let mut parts = line.rsplit(": ");
    let reason = parts.next().unwrap_or_default();
    let step = parts.next().unwrap_or_default();

    let line_matches = LINE_PREFIXES.iter().filter(|(prefix, _)| line.starts_with(prefix));
    let reason_matches = REASON_PREFIXES.iter().filter(|(prefix, _)| reason.starts_with(prefix));
    let transport_failure = classify_transport_error(line, step, reason);
    line_matches
        .chain(reason_matches)
        .map(|(_, failure)| *failure)
        .fold(transport_failure, ResticFailure::min)
}

/// Recognises errors of HTTP, TLS, ssh and SFTP. `step` and `reason` are the last two parts of `line`.
fn classify_transport_error(line: &str, step: &str, reason: &str) -> ResticFailure {
    let is_http = step.starts_with("unexpected http response") || step == "server response unexpected";
    if is_http && let Some(status) = reason.split(' ').next().and_then(|code| code.parse::<u16>().ok()) {
        return match status {
            401 => ResticFailure::LoginRejected,
            404 => ResticFailure::Other,
            502..=504 => ResticFailure::Unreachable,
            507 => ResticFailure::Full,
            _ => ResticFailure::Refused,
        };
    }

    if step == "ssh command exited" {
        ResticFailure::Unreachable
    } else if line.split(": ").skip(1).any(|part| part == "x509") {
        ResticFailure::Refused
    } else if line.split(": ").any(|part| part.starts_with("unable to start the sftp session")) {
        ResticFailure::NoSftpSession
    } else {
        ResticFailure::Other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(status: i32, errors: &str) -> ResticFailure {
        ResticFailure::classify(Some(status), &errors.lines().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn only_external_signals_count_as_a_kill() {
        let exit = |code: i32| ExitStatus::from_raw(code << 8);
        for (status, error, expected) in [
            (ExitStatus::from_raw(SIGKILL), "", true),
            (ExitStatus::from_raw(SIGTERM), "Fatal: repository contains errors", true),
            (ExitStatus::from_raw(SIGPIPE), "", false),
            (exit(130), "", true),
            (exit(137), "Killed", true),
            (exit(1), "signal terminated received, cleaning up", true),
            (exit(1), "Fatal: repository contains errors", false),
            (exit(0), "", false),
        ] {
            assert_eq!(was_killed(status, &[error.to_owned()]), expected, "{status} {error}");
        }
    }

    #[test]
    fn a_specific_cause_takes_precedence_over_cannot_open() {
        for (reason, expected) in [
            ("<config/> does not exist", ResticFailure::CannotOpen),
            ("Stat: The specified key does not exist.", ResticFailure::CannotOpen),
            ("stat /srv/timeout/no space left/config: no such file or directory", ResticFailure::CannotOpen),
            ("unexpected HTTP response (401): 401 Unauthorized", ResticFailure::LoginRejected),
            ("unexpected HTTP response (403): 403 Forbidden", ResticFailure::Refused),
            ("unexpected HTTP response (503): 503 Service Unavailable", ResticFailure::Unreachable),
            ("Stat: Access Denied.", ResticFailure::Refused),
            (
                "client.Head: Head \"https://b/config\": x509: certificate has expired or is not yet valid: now",
                ResticFailure::Refused,
            ),
            (
                "client.Head: Head \"http://b/config\": dial tcp 10.0.0.2:80: connect: connection refused",
                ResticFailure::Unreachable,
            ),
        ] {
            let errors = format!(
                "Fatal: unable to open config file: {reason}\nIs there a repository at the following location?\n/srv/a: i/o timeout"
            );
            assert_eq!(classify(1, &errors), expected, "{reason}");
        }
    }

    #[test]
    fn the_exit_status_takes_precedence_and_errors_about_source_files_are_ignored() {
        for (status, errors, expected) in [
            (
                12,
                "Load(<key/1>) returned error, retrying after 1s: read tcp: i/o timeout",
                ResticFailure::WrongPassword,
            ),
            (11, "", ResticFailure::Locked),
            (1, "Fatal: wrong password or no key found", ResticFailure::WrongPassword),
            (
                1,
                "unable to create lock in backend: repository is already locked by PID 7 on b",
                ResticFailure::Locked,
            ),
            (
                1,
                "Fatal: unable to save snapshot: write /r/data/1: no space left on device",
                ResticFailure::Full,
            ),
            (
                1,
                "Fatal: unable to save snapshot: server response unexpected: 507 Insufficient Storage (507)",
                ResticFailure::Full,
            ),
            (
                1,
                r#"{"message_type":"exit_error","code":1,"message":"Fatal: sync /r/1: disk quota exceeded"}"#,
                ResticFailure::Full,
            ),
            (1, "Fatal: repository contains errors", ResticFailure::Damaged),
            (
                1,
                "pack 1f failed to download: StreamPack: connection lost\nFatal: repository contains errors",
                ResticFailure::Unreachable,
            ),
            (
                1,
                "Load(<data/1f>) failed: ssh command exited: exit status 255\nFatal: repository contains errors",
                ResticFailure::Unreachable,
            ),
            (
                1,
                "Fatal: unable to open repository at sftp:b:/r: unable to start the sftp session, error: EOF",
                ResticFailure::NoSftpSession,
            ),
            (
                1,
                "/srv/wrong password/already locked: connection refused does not exist, skipping",
                ResticFailure::Other,
            ),
            (
                3,
                r#"{"message_type":"error","error":{"message":"read: connection timed out"},"item":"/srv/a"}"#,
                ResticFailure::Other,
            ),
        ] {
            assert_eq!(classify(status, errors), expected, "{errors}");
        }
    }
}
