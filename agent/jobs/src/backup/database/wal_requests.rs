//! How a server in a sandbox gets the files of its log: its `restore_command` writes a name to one pipe, and reads the answer from another one.
//! Both are open before the server starts, so the job follows no path that the server could have changed.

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

/// No file of the log has a longer name.
const NAME_MAX: usize = 64;

/// Puts the file with a name at a path. False: there is no such file.
pub(in crate::backup) type WalProvider<'a> = dyn FnMut(&str, &Path) -> Result<bool, JobError> + 'a;

pub(super) struct WalRequests {
    names: File,
    answers: File,
    file: PathBuf,
}

impl WalRequests {
    /// The variable that tells the server where it finds the file.
    pub(super) const WAL_FILE_VARIABLE: &str = "PALISADE_ARCHIVED";

    /// Makes the pipes in the folder of the server's socket. No server runs.
    pub(super) fn open(folder: &Path, file: &Path) -> Result<Self, String> {
        let pipe = |name: &str| {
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
        Ok(Self { names: pipe("names")?, answers: pipe("answers")?, file: file.to_owned() })
    }

    /// PostgreSQL takes the status 1 for the end of the log, and fails at a status above 125.
    pub(super) fn restore_command_setting() -> String {
        format!(
            "restore_command=echo %f >{SOCKET_FOLDER}/names && read -r answer <{SOCKET_FOLDER}/answers || exit 126; \
             test \"$answer\" = yes || exit 1; cat \"${}\" >%p || exit 126",
            Self::WAL_FILE_VARIABLE
        )
    }

    /// Answers the next request, if one comes in time.
    pub(super) fn answer_next(
        &mut self,
        time: Duration,
        give: &mut WalProvider<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        // The next call reads what this one has missed.
        let _ = poll(
            &mut [PollFd::new(self.names.as_fd(), PollFlags::POLLIN)],
            PollTimeout::try_from(time).unwrap_or(PollTimeout::ZERO),
        );
        let mut line = [0; NAME_MAX];
        if let Some(name) = self.names.read(&mut line).ok().and_then(|length| line.get(..length)) {
            let is_there = give(String::from_utf8_lossy(name).trim_end(), &self.file)?;
            let answer: &[u8] = if is_there { b"yes\n" } else { b"no\n" };
            self.answers
                .write_all(answer)
                .map_err(|error| format!("PostgreSQL does not take its WAL: {error}"))?;
        }
        run.pause(Duration::ZERO)
    }
}
