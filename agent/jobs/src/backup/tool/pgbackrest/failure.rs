//! Runs pgBackRest, and determines why it failed.
//!
//! pgBackRest exits with the number of its error (see `src/build/error/error.yaml` in its sources). For
//! errors of files and connections, that number does not reveal the cause, so the text is parsed too.
//! pgBackRest appends the errno to such a message, as in `unable to write 'PATH': [28] No space left on
//! device`.

use std::process::Command;

use nix::errno::Errno;
use palisade_client::jobs::JobFailureCause;

use super::PgBackRest;
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::program::JobProgramExit;
use crate::run::JobRun;

/// The errors that Palisade distinguishes, each with its exit status and its name in `pgbackrest info`.
const KNOWN_ERRORS: [(i32, &str, PgBackRestFailure); 9] = [
    (26, "ChecksumError", PgBackRestFailure::Checksum),
    (29, "FormatError", PgBackRestFailure::Format),
    (46, "VersionNotSupportedError", PgBackRestFailure::TooOld),
    (49, "HostConnectError", PgBackRestFailure::Unreachable),
    (50, "LockAcquireError", PgBackRestFailure::Locked),
    (82, "ArchiveTimeoutError", PgBackRestFailure::NotArchived),
    (95, "CryptoError", PgBackRestFailure::Rejected),
    (101, "ServiceError", PgBackRestFailure::Unreachable),
    (105, "AccessError", PgBackRestFailure::Rejected),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PgBackRestFailure {
    Checksum,
    /// A file cannot be parsed, for example because it was decrypted with a wrong password.
    Format,
    /// This release of pgBackRest does not support the version of PostgreSQL.
    TooOld,
    Unreachable,
    Locked,
    /// A WAL segment did not arrive in the archive in time.
    NotArchived,
    /// The password or the login is wrong.
    Rejected,
    Full,
    Other,
}

impl PgBackRestFailure {
    fn classify(status: Option<i32>, errors: &[String]) -> Self {
        let by_status =
            KNOWN_ERRORS.iter().find(|(number, ..)| Some(*number) == status).map(|(.., failure)| *failure);
        by_status.or_else(|| errors.iter().find_map(|line| classify_line(line))).unwrap_or(Self::Other)
    }

    /// Classifies a repository's status message from `pgbackrest info`, which exits with status 0 even after
    /// an error. The message starts with the name of the error, such as `[CryptoError]`.
    pub(super) fn from_info_message(message: &str) -> Self {
        let name = message.strip_prefix('[').and_then(|rest| rest.split_once(']')).map(|(name, _)| name);
        let by_name =
            KNOWN_ERRORS.iter().find(|(_, known, _)| Some(*known) == name).map(|(.., failure)| *failure);
        by_name.or_else(|| message.lines().find_map(classify_line)).unwrap_or(Self::Other)
    }
}

/// Classifies an error of a file or a connection by its text, without being misled by the paths in it.
fn classify_line(line: &str) -> Option<PgBackRestFailure> {
    let error = line.split_once("]: ").map_or(line, |(_, error)| error);
    if error.starts_with("timeout after ") || error.starts_with("[FileReadError] timeout after ") {
        return Some(PgBackRestFailure::Unreachable);
    }
    if error.starts_with("HTTP request failed with 401") {
        return Some(PgBackRestFailure::Rejected);
    }

    let (number, description) = line.rsplit_once(": [")?.1.split_once("] ")?;
    // Paths are quoted, so a quote after the number means that the number is part of a path.
    if description.contains('\'') {
        return None;
    }
    let errno = Errno::from_raw(number.parse().ok()?);
    if [Errno::ENOSPC, Errno::EDQUOT].contains(&errno) {
        Some(PgBackRestFailure::Full)
    } else if [Errno::ETIMEDOUT, Errno::ECONNREFUSED, Errno::EHOSTUNREACH, Errno::ENETUNREACH]
        .contains(&errno)
    {
        Some(PgBackRestFailure::Unreachable)
    } else {
        None
    }
}

impl PgBackRest<'_> {
    /// Runs a short command that has to succeed, and returns its standard output.
    pub(super) fn query(&self, command: &mut Command, run: &JobRun<'_>) -> Result<String, JobError> {
        let (exit, output) = run.query_repository(command)?;
        self.check_exit(&exit)?;
        Ok(output)
    }

    /// Runs a command that has to succeed, limited only by the time limit of the job.
    pub(super) fn run_command(&self, command: &mut Command, run: &JobRun<'_>) -> Result<(), JobError> {
        Ok(self.check_exit(&run.run_program(command, &mut |_| {})?)?)
    }

    /// Turns an unsuccessful exit into a failure with a cause, and with a hint if one is known.
    pub(super) fn check_exit(&self, exit: &JobProgramExit) -> Result<(), JobFailure> {
        exit.check_success().map_err(|message| {
            self.job_failure(PgBackRestFailure::classify(exit.status.code(), &exit.stderr_lines), message)
        })
    }

    pub(super) fn job_failure(&self, failure: PgBackRestFailure, message: String) -> JobFailure {
        match failure {
            PgBackRestFailure::TooOld => format!("{message}. {}", self.too_old_message()).into(),
            PgBackRestFailure::NotArchived => {
                format!("{message}. PostgreSQL is not archiving its WAL. See its log in /var/log/postgresql")
                    .into()
            }
            PgBackRestFailure::Checksum => JobFailure::new(JobFailureCause::Corrupt, message),
            PgBackRestFailure::Unreachable => JobFailure::new(JobFailureCause::Unreachable, message),
            PgBackRestFailure::Locked => JobFailure::new(JobFailureCause::Locked, message),
            PgBackRestFailure::Rejected => JobFailure::new(JobFailureCause::WrongPassword, message),
            PgBackRestFailure::Format if self.repository.password.is_some() => {
                JobFailure::new(JobFailureCause::WrongPassword, message)
            }
            PgBackRestFailure::Full => JobFailure::new(JobFailureCause::Full, message),
            PgBackRestFailure::Format | PgBackRestFailure::Other => message.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_classified_by_status_and_errno_but_not_by_paths() {
        for (status, error, expected) in [
            (
                49,
                "ERROR: [049]: unable to connect to 'b:443': [111] Connection refused",
                PgBackRestFailure::Unreachable,
            ),
            (
                64,
                "ERROR: [064]: unable to write '/r/1.gz': [28] No space left on device",
                PgBackRestFailure::Full,
            ),
            (
                42,
                "ERROR: [042]: timeout after 60000ms waiting for read from 'b:443'",
                PgBackRestFailure::Unreachable,
            ),
            (
                41,
                "ERROR: [041]: unable to open file '/r/[046] timeout' for read: [13] Permission denied",
                PgBackRestFailure::Other,
            ),
            (
                55,
                "ERROR: [055]: unable to open missing file '/r/a: [28] b' for read",
                PgBackRestFailure::Other,
            ),
        ] {
            assert_eq!(PgBackRestFailure::classify(Some(status), &[error.to_owned()]), expected, "{error}");
        }
        assert_eq!(
            PgBackRestFailure::from_info_message("[CryptoError] unable to load info file '/r/backup.info'"),
            PgBackRestFailure::Rejected
        );
        assert_eq!(
            PgBackRestFailure::from_info_message(
                "[FileOpenError] unable to load info file '/r/[CryptoError]'"
            ),
            PgBackRestFailure::Other
        );
    }
}
