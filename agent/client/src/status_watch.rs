//! Lets a program sleep until the agent's status changes (see `Status::has_changed_since`), instead of
//! polling every second.
//!
//! The agent rewrites a trigger file after each change, and this module watches that file with inotify.

use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use palisade_os::wait;

/// The empty file that the agent rewrites within a second of each change to its status.
pub const TRIGGER_FILE: &str = "/run/palisade/news";
/// The polling interval if the file cannot be watched, for example because the agent is from an earlier
/// release.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Watches a trigger file such as [`TRIGGER_FILE`].
#[derive(Debug)]
pub struct StatusWatcher {
    file: PathBuf,
    inotify: Option<Inotify>,
}

impl StatusWatcher {
    /// Creates a watcher. The watch itself is set up by the first call to [`Self::wait`].
    pub fn new(file: impl Into<PathBuf>) -> Self {
        Self { file: file.into(), inotify: None }
    }

    /// Waits for a change, for at most `limit`. Returns whether the status may have changed since the last
    /// call.
    pub fn wait(&mut self, limit: Duration) -> bool {
        let Some(inotify) = &self.inotify else {
            let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok();
            self.inotify = inotify
                .filter(|inotify| inotify.add_watch(&self.file, AddWatchFlags::IN_CLOSE_WRITE).is_ok());
            if self.inotify.is_none() {
                wait::pause(limit.min(POLL_INTERVAL));
            }
            return true;
        };
        let limit = PollTimeout::try_from(limit.as_micros().div_ceil(1000)).unwrap_or(PollTimeout::MAX);
        if poll(&mut [PollFd::new(inotify.as_fd(), PollFlags::POLLIN)], limit) == Ok(0) {
            return false;
        }
        // The watch ends when the file is deleted.
        if inotify.read_events().iter().flatten().any(|event| event.mask.contains(AddWatchFlags::IN_IGNORED))
        {
            self.inotify = None;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};

    use super::*;

    #[test]
    fn wait_returns_false_only_if_the_watched_file_is_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("news");
        let mut watcher = StatusWatcher::new(&file);
        let mut wait_twice = || [(); 2].map(|()| watcher.wait(Duration::ZERO));
        for _ in 0..2 {
            assert_eq!(wait_twice(), [true, true], "no file");
            fs::write(&file, "").unwrap();
            assert_eq!(wait_twice(), [true, false], "a new file");
            fs::write(&file, "").unwrap();
            assert_eq!(wait_twice(), [true, false], "news");
            DatalessFile.remove(&file).unwrap();
        }
    }
}
