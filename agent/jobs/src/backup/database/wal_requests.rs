//! Supplies archived WAL files to a PostgreSQL server that runs in a sandbox and cannot reach the repository.
//!
//! The server's `restore_command` writes a file name to one pipe, and reads `yes` or `no` from another. After
//! `yes`, it copies the file from a fixed path. Both pipes are opened before the server starts, so this
//! process never follows a path that the server could have changed.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;

use super::scratch::SOCKET_FOLDER;
use crate::job::JobError;
use crate::run::JobRun;
use crate::{leftovers, with_path};

/// An upper bound on the length of a WAL file's name.
const NAME_MAX: usize = 64;

/// Writes the WAL file with the given name to the given path. Returns false if the archive has no such file.
pub(in crate::backup) type WalProvider<'a> = dyn FnMut(&str, &Path) -> Result<bool, JobError> + 'a;

pub(super) struct WalRequests {
    /// The pipe on which the server requests files by name.
    names: File,
    answers: File,
    wal_file: PathBuf,
}

impl WalRequests {
    /// The environment variable that tells the server where the requested file appears.
    pub(super) const WAL_FILE_VARIABLE: &str = "PALISADE_ARCHIVED";

    /// Creates the pipes in the server's socket folder. The server must not be running.
    pub(super) fn open(folder: &Path, wal_file: &Path) -> Result<Self, String> {
        let create_pipe = |name: &str| {
            let path = folder.join(name);
            leftovers::remove(&path)?;
            mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR)
                .map_err(|error| with_path(&path)(std::io::Error::from(error)))?;
            super::chown_to_postgres(&path)?;
            File::options()
                .read(true)
                .write(true)
                .custom_flags(O_NOFOLLOW | O_NONBLOCK)
                .open(&path)
                .map_err(with_path(&path))
        };
        Ok(Self {
            names: create_pipe("names")?,
            answers: create_pipe("answers")?,
            wal_file: wal_file.to_owned(),
        })
    }

    /// Returns the `restore_command` setting for the server. PostgreSQL treats exit status 1 as the end of
    /// the WAL, and a status above 125 as a fatal error.
    pub(super) fn restore_command_setting() -> String {
        format!(
            "restore_command=echo %f >{SOCKET_FOLDER}/names && read -r answer <{SOCKET_FOLDER}/answers || exit 126; \
             test \"$answer\" = yes || exit 1; cat \"${}\" >%p || exit 126",
            Self::WAL_FILE_VARIABLE
        )
    }

    /// Answers the next request, if one arrives within `timeout`.
    pub(super) fn answer_next(
        &mut self,
        timeout: Duration,
        provide_wal: &mut WalProvider<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        // If polling fails, the request stays in the pipe for the next call.
        let _ = poll(
            &mut [PollFd::new(self.names.as_fd(), PollFlags::POLLIN)],
            PollTimeout::try_from(timeout).unwrap_or(PollTimeout::ZERO),
        );
        let mut line = [0; NAME_MAX];
        if let Some(name) = self.names.read(&mut line).ok().and_then(|length| line.get(..length)) {
            let is_found = provide_wal(String::from_utf8_lossy(name).trim_end(), &self.wal_file)?;
            let answer: &[u8] = if is_found { b"yes\n" } else { b"no\n" };
            self.answers
                .write_all(answer)
                .map_err(|error| format!("cannot pass WAL to PostgreSQL: {error}"))?;
        }
        // This returns an error if the job has to stop.
        run.pause(Duration::ZERO)
    }
}
