//! The `storage` probe, which checks that a storage is mounted and writable by writing and syncing a small
//! file.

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

/// The size of a test write. A smaller write could succeed on a full file system, because it may fit into
/// space that is already allocated.
const TEST_WRITE_BYTES: usize = 4096;
/// The interval at which the agent's status is polled while the state of a workload is still unknown.
const STATUS_INTERVAL: Duration = Duration::from_millis(100);

impl ProbeDriver for probe::Storage {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        if let Some(mount) = context.mount.clone()
            && let Err(failure) = check_mount(mount, context, timeout).await
        {
            return failure;
        }
        let file = test_file_path(&self.path, &context.host);
        context.guard.sample(timeout, move || sample_write(&file)).await
    }
}

/// Checks that the storage is mounted, so that nothing is written to an empty mount point. A mount that has
/// not been seen before is recorded, so that it is required from then on.
async fn check_mount(
    mount: StorageMount,
    context: &ProbeContext,
    timeout: Duration,
) -> Result<(), ProbeSample> {
    let reader = mount.clone();
    match context.guard.run(timeout, move || reader.read()).await?.map_err(ProbeSample::NotMeasurable)? {
        MountState::Present => Ok(()),
        MountState::Missing(reason) => Err(ProbeSample::Refused(reason)),
        MountState::NewMount(point) => {
            let mounter = tokio::time::timeout(timeout, mounter_state(&mount, context)).await;
            let mounter = mounter.unwrap_or(MountingWorkloadState::Unread);
            // The mount is recorded on the system disk, so a failure here is not a fault of the storage. The
            // next run of the probe tries again.
            if let Ok(Err(reason)) =
                context.guard.run(timeout, move || mount.store_mount(&point, mounter)).await
            {
                tracing::warn!("cannot record where a storage is mounted: {reason}");
            }
            Ok(())
        }
    }
}

/// Returns whether a workload that might have mounted the storage is active, and waits until the agent knows
/// that.
///
/// The wait does not race with a start, because no workload starts on a new storage before the storage's
/// first probe has finished.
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

/// Returns the path of the test file in `directory`. Each host has its own file, because hosts share
/// storages.
fn test_file_path(directory: &Path, host: &str) -> PathBuf {
    directory.join(format!(".palisade-probe-{host}"))
}

/// Performs the test write and measures its duration. This blocks if the storage hangs.
fn sample_write(file: &Path) -> ProbeSample {
    let started_at = Instant::now();
    match write_and_sync(file) {
        Ok(()) => ProbeSample::FileWritten { took_us: micros(started_at.elapsed()) },
        Err(error) => ProbeSample::Refused(format!("{}: {error}", file.display())),
    }
}

/// Writes a new file and renames it over the previous one. Overwriting a file in place would succeed even on
/// a full storage.
fn write_and_sync(path: &Path) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let new_path = PathBuf::from(name);
    // An interrupted probe may have left this file behind.
    PrivateFiles.remove(&new_path)?;
    let written = write_new(&new_path).and_then(|()| PrivateFiles.claim(path)?.replace_with(&new_path));
    if written.is_err() {
        // This cleanup is best effort, because the write error is the one to report.
        drop(PrivateFiles.remove(&new_path));
    }
    written
}

fn write_new(path: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    // Symbolic links are not followed, because other users may be able to write to the directory.
    let flags = libc::O_NOFOLLOW | libc::O_CLOEXEC;
    let mut file = options.write(true).create_new(true).mode(0o600).custom_flags(flags).open(path)?;
    file.write_all(format!("{:0width$}\n", boottime_ms(), width = TEST_WRITE_BYTES - 1).as_bytes())?;
    file.sync_all()?;
    // The agent can still use the blocks that are reserved for root, but a service such as a database cannot.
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
    fn repeated_test_writes_succeed_and_leave_only_one_file() {
        let dir = TempDir::new();
        let file = test_file_path(dir.path(), "a");
        assert!(matches!(sample_write(&file), ProbeSample::FileWritten { .. }));
        assert!(
            matches!(sample_write(&file), ProbeSample::FileWritten { .. }),
            "the second write must succeed too"
        );
        assert_eq!(std::fs::read(dir.path().join(".palisade-probe-a")).unwrap().len(), TEST_WRITE_BYTES);
        let file_count = palisade_testing::read_dir(dir.path()).unwrap().count();
        assert_eq!(file_count, 1, "repeated samples must leave only one file");
    }

    #[test]
    fn a_missing_path_is_reported_and_symbolic_links_are_not_followed() {
        let dir = TempDir::new();
        let sample = sample_write(&test_file_path(&dir.path().join("gone"), "a"));
        assert!(
            matches!(&sample, ProbeSample::Refused(reason) if reason.contains("gone/.palisade-probe-a: No such")),
            "{sample:?}"
        );
        std::fs::write(dir.path().join("precious"), "content").unwrap();
        for link_name in [".palisade-probe-a", ".palisade-probe-a.new"] {
            std::os::unix::fs::symlink("precious", dir.path().join(link_name)).unwrap();
            sample_write(&test_file_path(dir.path(), "a"));
            assert_eq!(std::fs::read(dir.path().join("precious")).unwrap(), b"content");
        }
    }
}
