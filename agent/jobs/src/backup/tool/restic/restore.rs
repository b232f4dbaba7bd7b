//! How restic restores a path. The list of its files is read first: it tells the room that they need, and the restored files are compared with it.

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
            Err(JobError::Failed(why))
                if fetch.skips_damaged_data && why.cause == JobFailureCause::Corrupt =>
            {
                self.salvage(fetch, run)
            }
            ended => ended,
        }
    }

    /// restic goes on past a file or a directory that it cannot read, names it, and counts the errors at its end.
    fn salvage(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        crate::leftovers::remove(&fetch.staged_path())?;
        let mut restore = self.command(&["restore", "--no-lock", &fetch.snapshot.id])?;
        restore.arg("--target").arg(fetch.staging_folder).arg("--include").arg(pattern("", fetch.path, ""));
        restore.args(
            fetch.excluded_folders.iter().flat_map(|folder| ["--include".into(), pattern("!", folder, "/*")]),
        );
        let (mut last, mut is_at_end) = (None, false);
        let ended = run.run_with_stderr(&mut restore, &mut |line| {
            is_at_end |= line.starts_with("Fatal: There were ");
            if let Some(file) =
                line.strip_prefix("ignoring error for ").filter(|file| last.as_deref() != Some(*file))
            {
                eprintln!("missing or incomplete: {file}");
                last = Some(file.to_owned());
            }
        })?;
        if !is_at_end {
            self.check_read_exit(&ended, run)?;
        }
        if is_at_end && super::classify_failure(&ended) == super::ResticFailure::Damaged {
            self.record_damage(&self.job_failure(&ended, super::ResticFailure::Damaged));
        }
        let gap = last.map(|_| {
            format!("the files of {} that are listed above are missing or incomplete", fetch.path.display())
        });
        Ok(FetchResult {
            gap_reason: gap.map(|gap| JobFailure::new(JobFailureCause::Corrupt, gap)),
            ..fetch.default_result()
        })
    }

    fn restore_all(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        let (listing, sparse) = SparsePlan::plan(self, fetch, run)?;
        run.space_budget
            .borrow_mut()
            .iter_mut()
            .try_for_each(|room| room.require_room_for(sparse.needed_bytes))?;

        let mut restore = self.command(&["restore", "--no-lock", "--verify", &fetch.snapshot.id])?;
        restore
            .arg("--target")
            .arg(fetch.staging_folder)
            .args(sparse.uses_restic_sparse.then_some("--sparse"));
        // Of a path that is a dumped file, only the directories on the way. The last pattern that matches counts, so outer ones come first.
        let dumped = fetch.paths().filter(|path| sparse.dumped_files().any(|file| file == path));
        let folders: BTreeSet<&Path> = dumped.filter_map(Path::parent).collect();
        let mut patterns: Vec<_> =
            folders.iter().flat_map(|folder| [pattern("", folder, ""), pattern("!", folder, "/*")]).collect();
        patterns.extend(fetch.paths().map(|path| pattern("", path, "")));
        patterns.extend(fetch.excluded_folders.iter().map(|folder| pattern("!", folder, "/*")));
        patterns.extend(sparse.dumped_files().map(|file| pattern("!", file, "")));
        restore.args(patterns.iter().flat_map(|pattern| ["--include".as_ref(), pattern.as_os_str()]));
        self.check_read_exit(&run.run_program(&mut restore, &mut |_| {})?, run)?;
        sparse.dump(self, fetch, run)?;

        let gap =
            listing.compare_restored(self, fetch, run, &mut |file, bytes| sparse.make_holes(file, bytes))?;
        // Both versions end with status 0 in this case.
        let advice = (!attributes::supports_xattrs(fetch.staging_folder)).then(|| {
            format!(
                "The file system of {} does not store extended attributes. If the saved files have any, they were not restored",
                fetch.destination.display()
            )
        });
        Ok(FetchResult { gap_reason: gap.map(Into::into), hint: advice, ..fetch.default_result() })
    }

    /// Runs restic, and lets `read` take its standard output as bytes.
    fn with_output<T: Send>(
        &self,
        command: Command,
        run: &JobRun<'_>,
        read: impl FnOnce(BufReader<PipeReader>) -> Result<T, String> + Send,
    ) -> Result<T, JobError> {
        let (ended, read) = Self::read_output(command, run, read)?;
        // A reader that gives up ends restic by SIGPIPE.
        if read.is_ok() || ended.status.signal() != Some(nix::libc::SIGPIPE) {
            self.check_read_exit(&ended, run)?;
        }
        Ok(read?)
    }

    /// Runs restic for a reader that knows where its data ends, and does not need the rest. restic checks each blob before it writes it.
    pub(super) fn with_output_prefix<T: Send>(
        &self,
        command: Command,
        run: &JobRun<'_>,
        read: impl FnOnce(BufReader<PipeReader>) -> Result<T, String> + Send,
    ) -> Result<T, JobError> {
        let (ended, read) = Self::read_output(command, run, read)?;
        if read.is_err() && ended.status.signal() != Some(nix::libc::SIGPIPE) {
            self.check_read_exit(&ended, run)?;
        }
        Ok(read?)
    }

    fn read_output<T: Send>(
        mut command: Command,
        run: &JobRun<'_>,
        read: impl FnOnce(BufReader<PipeReader>) -> Result<T, String> + Send,
    ) -> Result<(JobProgramExit, Result<T, String>), JobError> {
        let (reader, writer) =
            io::pipe().map_err(|error| format!("cannot make a pipe for restic: {error}"))?;
        let output = writer.as_raw_fd();
        // SAFETY: `dup2` is a single system call, which may be made between `fork` and `exec`. `writer` is open until the program has ended.
        unsafe { command.pre_exec(move || Ok(Errno::result(nix::libc::dup2(output, 1)).map(drop)?)) };
        let (ended, read) = std::thread::scope(|scope| {
            let reading = scope.spawn(|| read(BufReader::new(reader)));
            let ended = run.run_program(&mut command, &mut |_| {});
            drop(writer);
            (ended, reading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        Ok((ended?, read))
    }
}

/// A pattern of restic (`filepath.Match` of Go) in which the path matches only itself.
fn pattern(before: &str, path: &Path, after: &str) -> OsString {
    let bytes = path.as_os_str().as_bytes().iter();
    let literal = bytes.flat_map(|byte| b"*?[\\".contains(byte).then_some(b'\\').into_iter().chain([*byte]));
    OsString::from_vec(before.bytes().chain(literal).chain(after.bytes()).collect())
}

/// The permissions of a file mode of Go (`fs.FileMode`), which has its own bits for setuid, setgid and sticky.
fn go_mode_to_permissions(mode: u32) -> u32 {
    let bit = |of_go: u32, of_unix: u32| if mode & (1 << of_go) == 0 { 0 } else { of_unix };
    (mode & 0o777) | bit(23, 0o4000) | bit(22, 0o2000) | bit(20, 0o1000)
}

/// A time of restic, in ns since 1970. `None`: it is not between the years 1678 and 2262.
fn parse_time_ns(time: &str) -> Option<i64> {
    time.parse::<jiff::Timestamp>().ok()?.as_nanosecond().try_into().ok()
}
