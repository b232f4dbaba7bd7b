//! Why restic has failed. From version 0.17 on, its exit status tells three reasons ("Scripting" in its manual). All others, and all reasons
//! of version 0.14, are only in its words.
//!
//! A line of Go has the form `action PATH: step: reason`. So only its fixed beginning and its last parts are read, never a path or an address.

use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use nix::libc::{SIGINT, SIGKILL, SIGPIPE, SIGTERM};
use palisade_client::jobs::JobFailureCause;

const EXIT_NO_REPOSITORY: i32 = 10;
const EXIT_LOCKED: i32 = 11;
const EXIT_WRONG_PASSWORD: i32 = 12;
/// restic, and a shell that wraps it, report a signal as this exit status plus the signal's number.
const EXIT_BY_SIGNAL: i32 = 128;
/// restic asks this whenever it cannot open the repository, and then prints the address.
const QUESTION: &str = "is there a repository at the following location?";

/// The beginnings of lines, in lower case.
const BEGINNINGS: [(&str, ResticFailure); 8] = [
    ("loadindex returned errors", ResticFailure::Damaged),
    ("wrong password", ResticFailure::WrongPassword),
    ("repository is already locked", ResticFailure::Locked),
    ("unable to create lock in backend: repository is already locked", ResticFailure::Locked),
    ("the `unlock` command can be used", ResticFailure::Locked),
    ("repository contains errors", ResticFailure::Damaged),
    ("repository does not exist", ResticFailure::CannotOpen),
    (QUESTION, ResticFailure::CannotOpen),
];

/// The beginnings of the last part of a line, in lower case: errors of Linux, Go, ssh and S3.
const REASONS: [(&str, ResticFailure); 21] = [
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

/// Of several reasons, the first one in this order counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ResticFailure {
    /// A signal from outside has ended restic, which says nothing about the repository.
    Killed,
    Full,
    WrongPassword,
    /// The server does not accept the login.
    LoginRejected,
    Locked,
    Unreachable,
    NoSftpSession,
    /// The server or the file system has refused for another reason. The repository may well exist.
    Refused,
    /// A check also reports errors for the files that it could not fetch.
    Damaged,
    /// The repository cannot be opened, and no other reason is known.
    CannotOpen,
    Other,
}

impl ResticFailure {
    /// By restic's exit status, and the last lines of its standard error.
    pub(super) fn classify(status: Option<i32>, errors: &[String]) -> Self {
        match status {
            Some(EXIT_NO_REPOSITORY) => Self::CannotOpen,
            Some(EXIT_LOCKED) => Self::Locked,
            Some(EXIT_WRONG_PASSWORD) => Self::WrongPassword,
            Some(_) | None => {
                errors_of_repository(errors).iter().map(|line| of_line(line)).min().unwrap_or(Self::Other)
            }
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

/// Whether a signal has ended restic. SIGPIPE does not count: restic gets it when Palisade stops reading its output.
pub(super) fn was_killed(status: ExitStatus, errors: &[String]) -> bool {
    let Some(code) = status.code() else { return status.signal() != Some(SIGPIPE) };
    // After a signal that restic handles, the work that it cancels may fail with any status.
    let has_handled_signal = errors.iter().any(|line| line.ends_with(" received, cleaning up"));
    [SIGINT, SIGKILL, SIGTERM].contains(&(code - EXIT_BY_SIGNAL)) || (code != 0 && has_handled_signal)
}

/// The lines in lower case and without JSON. Those about a saved file, and the address after restic's question, are left out.
fn errors_of_repository(errors: &[String]) -> Vec<String> {
    let text = |line: &String| match serde_json::from_str::<serde_json::Value>(line) {
        Ok(json) if json.get("item").is_some() => None,
        Err(_) if line.starts_with('/') => None,
        Ok(_) | Err(_) => Some(super::plain_error_text(line).to_lowercase()),
    };
    let mut lines = Vec::new();
    for line in errors.iter().filter_map(text).collect::<Vec<_>>().iter().flat_map(|text| text.lines()) {
        lines.push(line.trim_start_matches("fatal: ").to_owned());
        if line == QUESTION {
            break;
        }
    }
    lines
}

fn of_line(line: &str) -> ResticFailure {
    let mut parts = line.rsplit(": ");
    let (reason, step) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let by_beginning = BEGINNINGS.iter().filter(|(words, _)| line.starts_with(words));
    let by_reason = REASONS.iter().filter(|(words, _)| reason.starts_with(words));
    let is_http = step.starts_with("unexpected http response") || step == "server response unexpected";
    let by_step = match reason.split(' ').next().and_then(|code| code.parse::<u16>().ok()).filter(|_| is_http)
    {
        Some(401) => ResticFailure::LoginRejected,
        Some(404) => ResticFailure::Other,
        Some(502..=504) => ResticFailure::Unreachable,
        Some(507) => ResticFailure::Full,
        Some(_) => ResticFailure::Refused,
        None if step == "ssh command exited" => ResticFailure::Unreachable,
        None if line.split(": ").skip(1).any(|part| part == "x509") => ResticFailure::Refused,
        None if line.split(": ").any(|part| part.starts_with("unable to start the sftp session")) => {
            ResticFailure::NoSftpSession
        }
        None => ResticFailure::Other,
    };
    by_beginning.chain(by_reason).map(|(_, failure)| *failure).fold(by_step, ResticFailure::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(status: i32, errors: &str) -> ResticFailure {
        ResticFailure::classify(Some(status), &errors.lines().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn only_a_signal_from_outside_counts_as_a_kill() {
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
    fn a_repository_counts_as_not_opened_only_without_another_reason() {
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
            assert_eq!(of(1, &errors), expected, "{reason}");
        }
    }

    #[test]
    fn the_exit_status_counts_first_and_the_name_of_a_saved_file_never() {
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
            assert_eq!(of(status, errors), expected, "{errors}");
        }
    }
}
