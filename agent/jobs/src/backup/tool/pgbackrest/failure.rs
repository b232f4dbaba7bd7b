//! Runs pgBackRest, and says why it has failed. Its exit status is the number of its error (`src/build/error/error.yaml` in its sources), and
//! an error of the system follows a path as `: [28] No space left on device`.

use std::process::Command;

use nix::errno::Errno;
use palisade_client::jobs::JobFailureCause;

use super::PgBackRest;
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::program::JobProgramExit;
use crate::run::JobRun;

/// The errors that Palisade tells apart, with their numbers and their names in `pgbackrest info`.
const ERRORS: [(i32, &str, PgBackRestFailure); 9] = [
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
    TooOld,
    Unreachable,
    Locked,
    NotArchived,
    /// The password or the login is wrong.
    Rejected,
    Full,
    Other,
}

impl PgBackRestFailure {
    fn of(status: Option<i32>, errors: &[String]) -> Self {
        let by_status =
            ERRORS.iter().find(|(number, ..)| Some(*number) == status).map(|(.., failure)| *failure);
        by_status.or_else(|| errors.iter().find_map(|line| of_reason(line))).unwrap_or(Self::Other)
    }

    /// `pgbackrest info` ends with status 0, and begins the message of a repository with the name of the error, such as `[CryptoError]`.
    pub(super) fn from_info_message(message: &str) -> Self {
        let name = message.strip_prefix('[').and_then(|rest| rest.split_once(']')).map(|(name, _)| name);
        let by_name = ERRORS.iter().find(|(_, known, _)| Some(*known) == name).map(|(.., failure)| *failure);
        by_name.or_else(|| message.lines().find_map(of_reason)).unwrap_or(Self::Other)
    }
}

/// For the errors of files and connections, whose number does not tell the reason. No path stands in the parts that are read.
fn of_reason(line: &str) -> Option<PgBackRestFailure> {
    let error = line.split_once("]: ").map_or(line, |(_, error)| error);
    if error.starts_with("timeout after ") || error.starts_with("[FileReadError] timeout after ") {
        return Some(PgBackRestFailure::Unreachable);
    }
    if error.starts_with("HTTP request failed with 401") {
        return Some(PgBackRestFailure::Rejected);
    }
    let (number, _) =
        line.rsplit_once(": [")?.1.split_once("] ").filter(|(_, words)| !words.contains('\''))?;
    let errno = Errno::from_raw(number.parse().ok()?);
    let is_silent =
        [Errno::ETIMEDOUT, Errno::ECONNREFUSED, Errno::EHOSTUNREACH, Errno::ENETUNREACH].contains(&errno);
    let is_full = [Errno::ENOSPC, Errno::EDQUOT].contains(&errno);
    is_full.then_some(PgBackRestFailure::Full).or(is_silent.then_some(PgBackRestFailure::Unreachable))
}

impl PgBackRest<'_> {
    /// The answer of a command that only asks the repository, or changes little in it.
    pub(super) fn query(&self, command: &mut Command, run: &JobRun<'_>) -> Result<String, JobError> {
        let (ended, answer) = run.query_repository(command)?;
        self.check_exit(&ended)?;
        Ok(answer)
    }

    /// Runs a command for as long as the run may last.
    pub(super) fn run_command(&self, command: &mut Command, run: &JobRun<'_>) -> Result<(), JobError> {
        Ok(self.check_exit(&run.run_program(command, &mut |_| {})?)?)
    }

    /// Why pgBackRest has failed, with the way out if one is known.
    pub(super) fn check_exit(&self, ended: &JobProgramExit) -> Result<(), JobFailure> {
        ended.check_success().map_err(|why| {
            self.job_failure(PgBackRestFailure::of(ended.status.code(), &ended.stderr_lines), why)
        })
    }

    pub(super) fn job_failure(&self, failure: PgBackRestFailure, why: String) -> JobFailure {
        match failure {
            PgBackRestFailure::TooOld => format!("{why}. {}", self.too_old_message()).into(),
            PgBackRestFailure::NotArchived => {
                format!("{why}. PostgreSQL does not archive its WAL. Its log in /var/log/postgresql says why")
                    .into()
            }
            PgBackRestFailure::Checksum => JobFailure::new(JobFailureCause::Corrupt, why),
            PgBackRestFailure::Unreachable => JobFailure::new(JobFailureCause::Unreachable, why),
            PgBackRestFailure::Locked => JobFailure::new(JobFailureCause::Locked, why),
            PgBackRestFailure::Rejected => JobFailure::new(JobFailureCause::WrongPassword, why),
            PgBackRestFailure::Format if self.repository.password.is_some() => {
                JobFailure::new(JobFailureCause::WrongPassword, why)
            }
            PgBackRestFailure::Full => JobFailure::new(JobFailureCause::Full, why),
            PgBackRestFailure::Format | PgBackRestFailure::Other => why.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_count_and_a_path_does_not() {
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
            assert_eq!(PgBackRestFailure::of(Some(status), &[error.to_owned()]), expected, "{error}");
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
