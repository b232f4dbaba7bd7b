//! Restores files from a restic snapshot into a staging folder.
//!
//! The snapshot's file list is read first. It tells us how much space the restore needs, and afterwards the
//! restored files are compared with it. If the repository is damaged and the operator has passed `--salvage`,
//! a second attempt restores whatever can still be read.

mod listing;
mod sparse;
mod zeros;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, BufReader, PipeReader};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::Command;

use nix::errno::Errno;
use palisade_client::jobs::JobFailureCause;

use super::{FetchRequest, FetchResult, Restic};
use crate::backup::attributes;
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::program::JobProgramExit;
use crate::run::JobRun;
use sparse::SparsePlan;

impl Restic<'_> {
    pub(super) fn restore(
        &self,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<FetchResult, JobError> {
        match self.restore_all(fetch, run) {
            Err(JobError::Failed(failure))
                if fetch.skips_damaged_data && failure.cause == JobFailureCause::Corrupt =>
            {
                self.salvage(fetch, run)
            }
            result => result,
        }
    }

    /// Restores everything that is readable. restic reports each file or directory that it has to skip, and
    /// prints the number of errors when it has finished.
    fn salvage(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        crate::leftovers::remove(&fetch.staged_path())?;
        let mut restore = self.command(&["restore", "--no-lock", &fetch.snapshot.id])?;
        restore.arg("--target").arg(fetch.staging_folder).arg("--include").arg(include_pattern(fetch.path));
        for folder in fetch.excluded_folders {
            restore.arg("--include").arg(exclude_content_pattern(folder));
        }

        let mut last_damaged_file = None;
        let mut has_finished_with_errors = false;
        let exit = run.run_with_stderr(&mut restore, &mut |line| {
            has_finished_with_errors |= line.starts_with("Fatal: There were ");
            if let Some(file) = line.strip_prefix("ignoring error for ")
                && last_damaged_file.as_deref() != Some(file)
            {
                eprintln!("missing or incomplete: {file}");
                last_damaged_file = Some(file.to_owned());
            }
        })?;
        if !has_finished_with_errors {
            self.check_read_exit(&exit, run)?;
        } else if super::classify_failure(&exit) == super::ResticFailure::Damaged {
            self.record_damage(&self.job_failure(&exit, super::ResticFailure::Damaged));
        }

        let mut result = fetch.default_result();
        if last_damaged_file.is_some() {
            let message = format!(
                "the files of {} that are listed above are missing or incomplete",
                fetch.path.display()
            );
            result.gap_reason = Some(JobFailure::new(JobFailureCause::Corrupt, message));
        }
        Ok(result)
    }

    fn restore_all(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        let (listing, sparse) = SparsePlan::plan(self, fetch, run)?;
        if let Some(budget) = run.space_budget.borrow_mut().as_mut() {
            budget.require_room_for(sparse.needed_bytes)?;
        }

        let mut restore = self.command(&["restore", "--no-lock", "--verify", &fetch.snapshot.id])?;
        restore.arg("--target").arg(fetch.staging_folder);
        if sparse.uses_restic_sparse {
            restore.arg("--sparse");
        }
        for pattern in restore_patterns(fetch, &sparse) {
            restore.arg("--include").arg(pattern);
        }
        self.check_read_exit(&run.run_program(&mut restore, &mut |_| {})?, run)?;
        sparse.dump(self, fetch, run)?;

        let attribute_mismatch =
            listing.compare_restored(self, fetch, run, &mut |file, bytes| sparse.make_holes(file, bytes))?;
        let mut result =
            FetchResult { gap_reason: attribute_mismatch.map(Into::into), ..fetch.default_result() };
        // restic 0.14 and 0.18 both exit with status 0 if they cannot restore extended attributes.
        if !attributes::supports_xattrs(fetch.staging_folder) {
            result.hint = Some(format!(
                "The file system of {} does not store extended attributes. If the saved files have any, they were not restored",
                fetch.destination.display()
            ));
        }
        Ok(result)
    }

    /// Runs restic, and passes its standard output to `read`, which is expected to consume all of it.
    fn with_output<T: Send>(
        &self,
        command: Command,
        run: &JobRun<'_>,
        read: impl FnOnce(BufReader<PipeReader>) -> Result<T, String> + Send,
    ) -> Result<T, JobError> {
        let (exit, result) = Self::read_output(command, run, read)?;
        // If `read` fails, restic dies of SIGPIPE. The reader's error is then the one to report.
        if result.is_ok() || exit.status.signal() != Some(nix::libc::SIGPIPE) {
            self.check_read_exit(&exit, run)?;
        }
        Ok(result?)
    }

    /// Like [`Self::with_output`], for a reader that needs only the start of the output. If `read` succeeds,
    /// the exit status is ignored. That is safe because restic verifies each blob before it writes it.
    pub(super) fn with_output_prefix<T: Send>(
        &self,
        command: Command,
        run: &JobRun<'_>,
        read: impl FnOnce(BufReader<PipeReader>) -> Result<T, String> + Send,
    ) -> Result<T, JobError> {
        let (exit, result) = Self::read_output(command, run, read)?;
        if result.is_err() && exit.status.signal() != Some(nix::libc::SIGPIPE) {
            self.check_read_exit(&exit, run)?;
        }
        Ok(result?)
    }

    fn read_output<T: Send>(
        mut command: Command,
        run: &JobRun<'_>,
        read: impl FnOnce(BufReader<PipeReader>) -> Result<T, String> + Send,
    ) -> Result<(JobProgramExit, Result<T, String>), JobError> {
        let (reader, writer) =
            io::pipe().map_err(|error| format!("cannot create a pipe for restic: {error}"))?;
        let writer_fd = writer.as_raw_fd();
        let redirect_stdout = move || {
            // SAFETY: `writer` stays open until the program has ended.
            Errno::result(unsafe { nix::libc::dup2(writer_fd, nix::libc::STDOUT_FILENO) })?;
            Ok(())
        };
        // SAFETY: `dup2` is a single system call, which may be made between `fork` and `exec`.
        unsafe { command.pre_exec(redirect_stdout) };

        let (exit, result) = std::thread::scope(|scope| {
            let reader_thread = scope.spawn(|| read(BufReader::new(reader)));
            let exit = run.run_program(&mut command, &mut |_| {});
            drop(writer);
            (exit, reader_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        Ok((exit?, result))
    }
}

/// Returns the `--include` patterns for a restore. The last pattern that matches wins, so outer paths come
/// first.
fn restore_patterns(fetch: &FetchRequest<'_>, sparse: &SparsePlan) -> Vec<OsString> {
    let mut patterns = Vec::new();
    // If a requested path is a sparse file that will be restored with `restic dump`, `restic restore` still
    // has to create its parent directories.
    let dumped_paths = fetch.paths().filter(|path| sparse.dumped_files().any(|file| file == path));
    let parents: BTreeSet<&Path> = dumped_paths.filter_map(Path::parent).collect();
    for parent in parents {
        patterns.extend([include_pattern(parent), exclude_content_pattern(parent)]);
    }
    patterns.extend(fetch.paths().map(include_pattern));
    patterns.extend(fetch.excluded_folders.iter().map(|folder| exclude_content_pattern(folder)));
    patterns.extend(sparse.dumped_files().map(|file| exclude_pattern(file)));
    patterns
}

/// Returns a pattern that matches exactly `path`, by escaping the special characters of Go's
/// `filepath.Match`.
fn include_pattern(path: &Path) -> OsString {
    let mut pattern = Vec::new();
    for &byte in path.as_os_str().as_bytes() {
        if b"*?[\\".contains(&byte) {
            pattern.push(b'\\');
        }
        pattern.push(byte);
    }
    OsString::from_vec(pattern)
}

fn exclude_pattern(path: &Path) -> OsString {
    let mut pattern = OsString::from("!");
    pattern.push(include_pattern(path));
    pattern
}

/// Returns a pattern that excludes everything inside `folder`, but not the folder itself.
fn exclude_content_pattern(folder: &Path) -> OsString {
    let mut pattern = exclude_pattern(folder);
    pattern.push("/*");
    pattern
}

/// Converts Go's `fs.FileMode`, which has its own bits for setuid, setgid and sticky, to Unix permissions.
fn go_mode_to_permissions(go_mode: u32) -> u32 {
    const GO_SETUID: u32 = 1 << 23;
    const GO_SETGID: u32 = 1 << 22;
    const GO_STICKY: u32 = 1 << 20;

    let mut permissions = go_mode & 0o777;
    for (go_bit, unix_bit) in [(GO_SETUID, 0o4000), (GO_SETGID, 0o2000), (GO_STICKY, 0o1000)] {
        if go_mode & go_bit != 0 {
            permissions |= unix_bit;
        }
    }
    permissions
}

/// Parses a restic timestamp into nanoseconds since the Unix epoch. Only the years 1678 to 2262 fit.
fn parse_time_ns(time: &str) -> Option<i64> {
    time.parse::<jiff::Timestamp>().ok()?.as_nanosecond().try_into().ok()
}
