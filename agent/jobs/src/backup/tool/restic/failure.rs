//! Why restic has failed. From version 0.17 on, its exit status tells three reasons ("Scripting" in its manual). All others, and all reasons
//! of version 0.14, are only in its words.
//!
//! A line of Go has the form `action PATH: step: reason`. So only its fixed beginning and its last parts are read, never a path or an address.

use palisade_client::jobs::JobFailureCause;

const EXIT_NO_REPOSITORY: i32 = 10;
const EXIT_LOCKED: i32 = 11;
const EXIT_WRONG_PASSWORD: i32 = 12;
/// restic asks this whenever it cannot open the repository, and then prints the address.
const QUESTION: &str = "is there a repository at the following location?";

/// The beginnings of lines, in lower case.
const BEGINNINGS: [(&str, Failure); 8] = [
    ("loadindex returned errors", Failure::Damaged),
    ("wrong password", Failure::WrongPassword),
    ("repository is already locked", Failure::Locked),
    ("unable to create lock in backend: repository is already locked", Failure::Locked),
    ("the `unlock` command can be used", Failure::Locked),
    ("repository contains errors", Failure::Damaged),
    ("repository does not exist", Failure::NotOpened),
    (QUESTION, Failure::NotOpened),
];

/// The beginnings of the last part of a line, in lower case: errors of Linux, Go, ssh and S3.
const REASONS: [(&str, Failure); 21] = [
    ("invalid data returned", Failure::Damaged),
    ("no space left on device", Failure::Full),
    ("disk quota exceeded", Failure::Full),
    ("the request signature we calculated does not match", Failure::LoginRejected),
    ("the access key id you provided does not exist", Failure::LoginRejected),
    ("the aws access key id you provided does not exist", Failure::LoginRejected),
    ("ciphertext verification failed", Failure::Damaged),
    ("connection lost", Failure::Unreachable),
    ("connection refused", Failure::Unreachable),
    ("connection timed out", Failure::Unreachable),
    ("i/o timeout", Failure::Unreachable),
    ("tls handshake timeout", Failure::Unreachable),
    ("no route to host", Failure::Unreachable),
    ("network is unreachable", Failure::Unreachable),
    ("no such host", Failure::Unreachable),
    ("name or service not known", Failure::Unreachable),
    ("temporary failure in name resolution", Failure::Unreachable),
    ("access denied", Failure::Refused),
    ("permission denied", Failure::Refused),
    ("connection reset by peer", Failure::Refused),
    ("server gave http response to https client", Failure::Refused),
];

/// Of several reasons, the first one in this order counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Failure {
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
    NotOpened,
    Other,
}

impl Failure {
    /// By restic's exit status, and the last lines of its standard error.
    pub(super) fn of(status: Option<i32>, errors: &[String]) -> Self {
        match status {
            Some(EXIT_NO_REPOSITORY) => Self::NotOpened,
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
            Self::NoSftpSession | Self::Refused | Self::NotOpened | Self::Other => JobFailureCause::Other,
        }
    }
}

/// The lines in lower case and without JSON. Those about a saved file, and the address after restic's question, are left out.
fn errors_of_repository(errors: &[String]) -> Vec<String> {
    let text = |line: &String| match serde_json::from_str::<serde_json::Value>(line) {
        Ok(json) if json.get("item").is_some() => None,
        Err(_) if line.starts_with('/') => None,
        Ok(_) | Err(_) => Some(super::plain(line).to_lowercase()),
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

fn of_line(line: &str) -> Failure {
    let mut parts = line.rsplit(": ");
    let (reason, step) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let by_beginning = BEGINNINGS.iter().filter(|(words, _)| line.starts_with(words));
    let by_reason = REASONS.iter().filter(|(words, _)| reason.starts_with(words));
    let is_http = step.starts_with("unexpected http response") || step == "server response unexpected";
    let by_step = match reason.split(' ').next().and_then(|code| code.parse::<u16>().ok()).filter(|_| is_http)
    {
        Some(401) => Failure::LoginRejected,
        Some(404) => Failure::Other,
        Some(502..=504) => Failure::Unreachable,
        Some(507) => Failure::Full,
        Some(_) => Failure::Refused,
        None if step == "ssh command exited" => Failure::Unreachable,
        None if line.split(": ").skip(1).any(|part| part == "x509") => Failure::Refused,
        None if line.split(": ").any(|part| part.starts_with("unable to start the sftp session")) => {
            Failure::NoSftpSession
        }
        None => Failure::Other,
    };
    by_beginning.chain(by_reason).map(|(_, failure)| *failure).fold(by_step, Failure::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(status: i32, errors: &str) -> Failure {
        Failure::of(Some(status), &errors.lines().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn a_repository_counts_as_not_opened_only_without_another_reason() {
        for (reason, expected) in [
            ("<config/> does not exist", Failure::NotOpened),
            ("Stat: The specified key does not exist.", Failure::NotOpened),
            ("stat /srv/timeout/no space left/config: no such file or directory", Failure::NotOpened),
            ("unexpected HTTP response (401): 401 Unauthorized", Failure::LoginRejected),
            ("unexpected HTTP response (403): 403 Forbidden", Failure::Refused),
            ("unexpected HTTP response (503): 503 Service Unavailable", Failure::Unreachable),
            ("Stat: Access Denied.", Failure::Refused),
            (
                "client.Head: Head \"https://b/config\": x509: certificate has expired or is not yet valid: now",
                Failure::Refused,
            ),
            (
                "client.Head: Head \"http://b/config\": dial tcp 10.0.0.2:80: connect: connection refused",
                Failure::Unreachable,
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
                Failure::WrongPassword,
            ),
            (11, "", Failure::Locked),
            (1, "Fatal: wrong password or no key found", Failure::WrongPassword),
            (
                1,
                "unable to create lock in backend: repository is already locked by PID 7 on b",
                Failure::Locked,
            ),
            (1, "Fatal: unable to save snapshot: write /r/data/1: no space left on device", Failure::Full),
            (
                1,
                "Fatal: unable to save snapshot: server response unexpected: 507 Insufficient Storage (507)",
                Failure::Full,
            ),
            (
                1,
                r#"{"message_type":"exit_error","code":1,"message":"Fatal: sync /r/1: disk quota exceeded"}"#,
                Failure::Full,
            ),
            (1, "Fatal: repository contains errors", Failure::Damaged),
            (
                1,
                "pack 1f failed to download: StreamPack: connection lost\nFatal: repository contains errors",
                Failure::Unreachable,
            ),
            (
                1,
                "Load(<data/1f>) failed: ssh command exited: exit status 255\nFatal: repository contains errors",
                Failure::Unreachable,
            ),
            (
                1,
                "Fatal: unable to open repository at sftp:b:/r: unable to start the sftp session, error: EOF",
                Failure::NoSftpSession,
            ),
            (
                1,
                "/srv/wrong password/already locked: connection refused does not exist, skipping",
                Failure::Other,
            ),
            (
                3,
                r#"{"message_type":"error","error":{"message":"read: connection timed out"},"item":"/srv/a"}"#,
                Failure::Other,
            ),
        ] {
            assert_eq!(of(status, errors), expected, "{errors}");
        }
    }
}
