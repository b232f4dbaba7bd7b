//! Runs pgBackRest, and says why it has failed. Its exit status is the number of its error (`src/build/error/error.yaml` in its sources), and
//! an error of the system follows a path as `: [28] No space left on device`.

use std::process::Command;

use nix::errno::Errno;
use palisade_client::jobs::JobFailureCause;

use super::PgBackRest;
use crate::job::Stopped;
use crate::program::Ended;
use crate::run::Run;
use crate::trouble::Trouble;

/// The errors that Palisade tells apart, with their numbers and their names in `pgbackrest info`.
const ERRORS: [(i32, &str, Failure); 9] = [
    (26, "ChecksumError", Failure::Checksum),
    (29, "FormatError", Failure::Format),
    (46, "VersionNotSupportedError", Failure::TooOld),
    (49, "HostConnectError", Failure::Unreachable),
    (50, "LockAcquireError", Failure::Locked),
    (82, "ArchiveTimeoutError", Failure::NotArchived),
    (95, "CryptoError", Failure::Rejected),
    (101, "ServiceError", Failure::Unreachable),
    (105, "AccessError", Failure::Rejected),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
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

impl Failure {
    fn of(status: Option<i32>, errors: &[String]) -> Self {
        let by_status =
            ERRORS.iter().find(|(number, ..)| Some(*number) == status).map(|(.., failure)| *failure);
        by_status.or_else(|| errors.iter().find_map(|line| of_reason(line))).unwrap_or(Self::Other)
    }

    /// `pgbackrest info` ends with status 0, and begins the message of a repository with the name of the error, such as `[CryptoError]`.
    pub(super) fn of_info(message: &str) -> Self {
        let name = message.strip_prefix('[').and_then(|rest| rest.split_once(']')).map(|(name, _)| name);
        let by_name = ERRORS.iter().find(|(_, known, _)| Some(*known) == name).map(|(.., failure)| *failure);
        by_name.or_else(|| message.lines().find_map(of_reason)).unwrap_or(Self::Other)
    }
}

/// For the errors of files and connections, whose number does not tell the reason. No path stands in the parts that are read.
fn of_reason(line: &str) -> Option<Failure> {
    let error = line.split_once("]: ").map_or(line, |(_, error)| error);
    if error.starts_with("timeout after ") || error.starts_with("[FileReadError] timeout after ") {
        return Some(Failure::Unreachable);
    }
    if error.starts_with("HTTP request failed with 401") {
        return Some(Failure::Rejected);
    }
    let (number, _) =
        line.rsplit_once(": [")?.1.split_once("] ").filter(|(_, words)| !words.contains('\''))?;
    let errno = Errno::from_raw(number.parse().ok()?);
    let is_silent =
        [Errno::ETIMEDOUT, Errno::ECONNREFUSED, Errno::EHOSTUNREACH, Errno::ENETUNREACH].contains(&errno);
    let is_full = [Errno::ENOSPC, Errno::EDQUOT].contains(&errno);
    is_full.then_some(Failure::Full).or(is_silent.then_some(Failure::Unreachable))
}

impl PgBackRest<'_> {
    /// The answer of a command that only asks the repository, or changes little in it.
    pub(super) fn ask(&self, command: &mut Command, run: &Run<'_>) -> Result<String, Stopped> {
        let (ended, answer) = run.ask_repository(command)?;
        self.succeeded(&ended)?;
        Ok(answer)
    }

    /// Runs a command for as long as the run may last.
    pub(super) fn does(&self, command: &mut Command, run: &Run<'_>) -> Result<(), Stopped> {
        Ok(self.succeeded(&run.program(command, &mut |_| {})?)?)
    }

    /// Why pgBackRest has failed, with the way out if one is known.
    pub(super) fn succeeded(&self, ended: &Ended) -> Result<(), Trouble> {
        ended.succeeded().map_err(|why| self.trouble(Failure::of(ended.status.code(), &ended.errors), why))
    }

    pub(super) fn trouble(&self, failure: Failure, why: String) -> Trouble {
        match failure {
            Failure::TooOld => format!("{why}. {}", self.too_old()).into(),
            Failure::NotArchived => {
                format!("{why}. PostgreSQL does not archive its WAL. Its log in /var/log/postgresql says why")
                    .into()
            }
            Failure::Checksum => Trouble::new(JobFailureCause::Corrupt, why),
            Failure::Unreachable => Trouble::new(JobFailureCause::Unreachable, why),
            Failure::Locked => Trouble::new(JobFailureCause::Locked, why),
            Failure::Rejected => Trouble::new(JobFailureCause::WrongPassword, why),
            Failure::Format if self.repository.password.is_some() => {
                Trouble::new(JobFailureCause::WrongPassword, why)
            }
            Failure::Full => Trouble::new(JobFailureCause::Full, why),
            Failure::Format | Failure::Other => why.into(),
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
                Failure::Unreachable,
            ),
            (64, "ERROR: [064]: unable to write '/r/1.gz': [28] No space left on device", Failure::Full),
            (42, "ERROR: [042]: timeout after 60000ms waiting for read from 'b:443'", Failure::Unreachable),
            (
                41,
                "ERROR: [041]: unable to open file '/r/[046] timeout' for read: [13] Permission denied",
                Failure::Other,
            ),
            (55, "ERROR: [055]: unable to open missing file '/r/a: [28] b' for read", Failure::Other),
        ] {
            assert_eq!(Failure::of(Some(status), &[error.to_owned()]), expected, "{error}");
        }
        assert_eq!(
            Failure::of_info("[CryptoError] unable to load info file '/r/backup.info'"),
            Failure::Rejected
        );
        assert_eq!(
            Failure::of_info("[FileOpenError] unable to load info file '/r/[CryptoError]'"),
            Failure::Other
        );
    }
}
