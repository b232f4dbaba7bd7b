//! Lets a program wait until the agent's status has news (`Status::has_changed_since`), instead of asking each second.

use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use palisade_os::wait;

/// The agent writes this empty file within a second of any news.
pub const TRIGGER_FILE: &str = "/run/palisade/news";
/// The pause if the file cannot be watched, as beside the agent of an earlier release.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A watch on that file.
#[derive(Debug)]
pub struct StatusWatcher {
    file: PathBuf,
    inotify: Option<Inotify>,
}

impl StatusWatcher {
    /// Watches from the first wait on.
    pub fn new(file: impl Into<PathBuf>) -> Self {
        Self { file: file.into(), inotify: None }
    }

    /// Waits for at most `limit`. Returns whether there may have been news since the last call.
    pub fn wait(&mut self, limit: Duration) -> bool {
        let Some(inotify) = &self.inotify else {
            let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok();
            self.inotify =
                inotify.filter(|new| new.add_watch(&self.file, AddWatchFlags::IN_CLOSE_WRITE).is_ok());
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
    fn only_a_watched_file_that_nobody_has_written_means_no_news() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("news");
        let mut news = StatusWatcher::new(&file);
        let mut twice = || [(); 2].map(|()| news.wait(Duration::ZERO));
        for _ in 0..2 {
            assert_eq!(twice(), [true, true], "no file");
            fs::write(&file, "").unwrap();
            assert_eq!(twice(), [true, false], "a new file");
            fs::write(&file, "").unwrap();
            assert_eq!(twice(), [true, false], "news");
            DatalessFile.remove(&file).unwrap();
        }
    }
}
