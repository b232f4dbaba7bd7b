//! Whether a storage is mounted, and takes a write: a small file, written and synced.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::libc;
use nix::sys::statvfs::fstatvfs;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};

use super::mount::{MountState, MountingWorkloadState, StorageMount};
use super::sampler::{Duration, Instant, ProbeContext, ProbeDriver, ProbeSample, micros, probe};
use crate::identity::boottime_ms;

/// The size of a test write. Fewer bytes may fit into space that the file system has already allocated.
const BLOCK: usize = 4096;
/// The time between two questions to the run loop, while the agent reads the state of a new workload.
const STATUS_INTERVAL: Duration = Duration::from_millis(100);

impl ProbeDriver for probe::Storage {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        if let Some(mount) = context.mount.clone()
            && let Err(failure) = check_mount(mount, context, timeout).await
        {
            return failure;
        }
        let file = file(&self.path, &context.host);
        context.guard.sample(timeout, move || look(&file)).await
    }
}

/// Fails if a required mount is missing, so that nothing is written to the empty mount point. Remembers a new mount.
async fn check_mount(
    mount: StorageMount,
    context: &ProbeContext,
    timeout: Duration,
) -> Result<(), ProbeSample> {
    let reader = mount.clone();
    match context.guard.run(timeout, move || reader.read()).await?.map_err(ProbeSample::NotMeasurable)? {
        MountState::Present => Ok(()),
        MountState::Missing(why) => Err(ProbeSample::Refused(why)),
        MountState::NewMount(point) => {
            let mounter = tokio::time::timeout(timeout, mounter_state(&mount, context)).await;
            let mounter = mounter.unwrap_or(MountingWorkloadState::Unread);
            // A full or slow system disk is not a fault of the storage. The next probe tries again.
            if let Ok(Err(why)) = context.guard.run(timeout, move || mount.store_mount(&point, mounter)).await
            {
                tracing::warn!("cannot remember the mount of a storage: {why}");
            }
            Ok(())
        }
    }
}

/// Waits until the agent has read the workloads' states. No workload starts on a new storage before its first probe has ended, so this
/// wait finds the state from before the start.
async fn mounter_state(mount: &StorageMount, context: &ProbeContext) -> MountingWorkloadState {
    while let Some(status) = context.read_status().await {
        let state = mount.mounting_workload_state(&status);
        if state != MountingWorkloadState::Unread {
            return state;
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
    MountingWorkloadState::Unread
}

/// The file by which `host` looks at the directory `path`: hosts share storages, and so each has its own.
fn file(path: &Path, host: &str) -> PathBuf {
    path.join(format!(".palisade-probe-{host}"))
}

/// Writes and syncs. May never return.
fn look(file: &Path) -> ProbeSample {
    let begin = Instant::now();
    match write_and_sync(file) {
        Ok(()) => ProbeSample::FileWritten { took_us: micros(begin.elapsed()) },
        Err(error) => ProbeSample::Refused(format!("{}: {error}", file.display())),
    }
}

/// A new file each time, which takes the place of the one before: a full storage has room for what is written over, and for nothing else.
fn write_and_sync(path: &Path) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let new = PathBuf::from(name);
    // Left behind by a look that was cut off.
    PrivateFiles.remove(&new)?;
    let written = write_new(&new).and_then(|()| PrivateFiles.claim(path)?.replace_with(&new));
    if written.is_err() {
        // It may not even have come to be.
        drop(PrivateFiles.remove(&new));
    }
    written
}

fn write_new(path: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    // No symbolic link is followed: others may write to that directory.
    let flags = libc::O_NOFOLLOW | libc::O_CLOEXEC;
    let mut file = options.write(true).create_new(true).mode(0o600).custom_flags(flags).open(path)?;
    file.write_all(format!("{:0width$}\n", boottime_ms(), width = BLOCK - 1).as_bytes())?;
    file.sync_all()?;
    // Blocks that are reserved for root do not help a database.
    if fstatvfs(&file)?.blocks_available() == 0 {
        return Err(io::Error::from(io::ErrorKind::StorageFull));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn a_storage_that_takes_a_write_says_how_long_it_took() {
        let dir = TempDir::new();
        let file = file(dir.path(), "a");
        assert!(matches!(look(&file), ProbeSample::FileWritten { .. }));
        assert!(matches!(look(&file), ProbeSample::FileWritten { .. }), "a second time");
        assert_eq!(std::fs::read(dir.path().join(".palisade-probe-a")).unwrap().len(), BLOCK);
        let left = palisade_testing::read_dir(dir.path()).unwrap().count();
        assert_eq!(left, 1, "one file, however often it looks");
    }

    #[test]
    fn a_missing_path_and_a_planted_link_fail_by_name() {
        let dir = TempDir::new();
        let sample = look(&file(&dir.path().join("gone"), "a"));
        assert!(
            matches!(&sample, ProbeSample::Refused(why) if why.contains("gone/.palisade-probe-a: No such")),
            "{sample:?}"
        );
        std::fs::write(dir.path().join("precious"), "content").unwrap();
        for planted in [".palisade-probe-a", ".palisade-probe-a.new"] {
            std::os::unix::fs::symlink("precious", dir.path().join(planted)).unwrap();
            look(&file(dir.path(), "a"));
            assert_eq!(std::fs::read(dir.path().join("precious")).unwrap(), b"content");
        }
    }
}
