//! [`JobRun`], the context of a job while it is running.
//!
//! A job runs programs and waits through this context, which cancels it when its time is up, its disk is
//! full, or it has been assigned to another host. The context also reports progress, and keeps the list of
//! temporary things to remove at the end.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use nix::sys::memfd::{MFdFlags, memfd_create};
use palisade_client::jobs::{JobFailureCause, JobFiles, JobHistory, JobProgress};
use palisade_client::{format_duration, job_processes};
use palisade_os::program::OutputStream;
use palisade_os::time::duration_ms;
use palisade_os::wait;

use crate::disks::SpaceBudget;
use crate::job::{Job, JobAssignment, JobError};
use crate::leftovers::{self, Leftover};
use crate::program::{self, JobProgramExit, ProgramTimeLimit};

/// How often a running job asks the agent whether it is still assigned here. This is short, because a
/// stopping workload has to wait for the job's open files.
const ASSIGNMENT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A repository that takes longer than this to answer counts as unreachable. Some tools would retry forever.
const QUERY_TIMEOUT: Duration = Duration::from_secs(90);
/// The timeout for a query whose answer is optional.
const QUICK_QUERY_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a run checks whether its second thread has finished.
const THREAD_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How much of the end of a program's output is kept for a record.
const MAX_KEPT_LINES: usize = 4;
const MAX_KEPT_LINE_BYTES: usize = 200;

/// A run of a job, or of a command such as `palisade restore`. A lock ensures that only one run with a given
/// name exists at a time.
pub struct JobRun<'a> {
    pub(crate) files: JobFiles<'a>,
    /// Whether an operator asked for this run, in which case it does its work even if that is not due.
    pub(crate) is_requested_by_operator: bool,
    /// Data that is carried from one run of the job to the next.
    pub(crate) history: RefCell<JobHistory>,
    /// The limit for the folder that the run is currently filling.
    pub(crate) space_budget: RefCell<Option<SpaceBudget>>,
    /// Leftovers (temporary things) of an earlier run that this run could not remove. The job `clean-up`
    /// deals with them.
    inherited_leftovers: RefCell<Vec<Leftover>>,
    job: Option<&'a dyn Job>,
    /// Whether the run is cancelled when its job is assigned to another host.
    ends_on_reassignment: Cell<bool>,
    /// Only present on the second thread of [`Self::in_parallel`]. The first thread sets the flag to cancel
    /// the second.
    cancel_flag: Option<&'a AtomicBool>,
    query_timeout: Duration,
    started_at: Instant,
    assignment_checked_at: Cell<Instant>,
    reported_progress: RefCell<JobProgress>,
    /// Whether the current step reports its own byte count. Otherwise the count is estimated from the free
    /// space.
    step_counts_bytes: Cell<bool>,
    _lock: Option<File>,
}

impl<'a> JobRun<'a> {
    /// Begins a run without a time limit. Returns `None` if another run with this name is in progress.
    ///
    /// # Errors
    /// /run/palisade cannot be written to.
    pub fn begin(name: &'a str) -> Result<Option<Self>, String> {
        let Some(lock) = JobFiles(name).try_begin_run().map_err(|error| error.to_string())? else {
            return Ok(None);
        };
        let run = Self { _lock: Some(lock), ..Self::unlocked(name) };
        // Overwrite the progress of the previous run.
        run.report_step("beginning");
        Ok(Some(run))
    }

    /// Returns a context for read-only queries. No lock is taken, so several may exist at once.
    #[must_use]
    pub fn for_queries() -> Self {
        Self::unlocked("question")
    }

    /// Like [`Self::for_queries`], with a short timeout so that an unreachable repository causes little
    /// delay.
    pub(crate) fn for_quick_queries() -> Self {
        Self { query_timeout: QUICK_QUERY_TIMEOUT, ..Self::for_queries() }
    }

    fn unlocked(name: &'a str) -> Self {
        let now = Instant::now();
        Self {
            files: JobFiles(name),
            is_requested_by_operator: false,
            history: RefCell::default(),
            space_budget: RefCell::default(),
            inherited_leftovers: RefCell::default(),
            job: None,
            ends_on_reassignment: Cell::new(true),
            cancel_flag: None,
            query_timeout: QUERY_TIMEOUT,
            started_at: now,
            assignment_checked_at: Cell::new(now),
            reported_progress: RefCell::default(),
            step_counts_bytes: Cell::new(false),
            _lock: None,
        }
    }

    /// Ties the run to `job`, so that it is cancelled at the job's time limit or when the job is no longer
    /// assigned to this host.
    pub(crate) fn for_job(self, job: &'a dyn Job, history: JobHistory) -> Self {
        Self {
            job: Some(job),
            is_requested_by_operator: self.files.take_run_request(),
            history: history.into(),
            ..self
        }
    }

    /// Lets the run continue even if its job is assigned to another host. The time limit still applies.
    pub(crate) fn keep_on_this_host(&self) {
        self.ends_on_reassignment.set(false);
    }

    /// Runs `first` on this thread and `second`, which must only make queries, on another. If `first` fails,
    /// `second` is cancelled and the error of `first` is returned.
    pub(crate) fn in_parallel<A, B: Send>(
        &self,
        first: impl FnOnce() -> Result<A, JobError>,
        second: impl FnOnce(&JobRun<'_>) -> Result<B, JobError> + Send,
    ) -> Result<(A, B), JobError> {
        let name = self.files.0;
        let query_timeout = self.query_timeout;
        let is_cancelled = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            let thread = scope.spawn(move || {
                second(&JobRun { query_timeout, cancel_flag: Some(is_cancelled), ..JobRun::unlocked(name) })
            });
            let first = first().and_then(|first| {
                while !thread.is_finished() {
                    self.pause(THREAD_POLL_INTERVAL)?;
                }
                Ok(first)
            });
            is_cancelled.store(true, Relaxed);
            let second = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Ok((first?, second?))
        })
    }

    /// Runs a program until it exits or the run is cancelled. `on_line` receives each line of its standard
    /// output.
    pub(crate) fn run_program(
        &self,
        command: &mut Command,
        on_line: &mut dyn FnMut(&str),
    ) -> Result<JobProgramExit, JobError> {
        self.run_polling(command, on_line, &mut || Ok(()))
    }

    /// Like [`Self::run_program`], and calls `on_poll` twice a second.
    pub(crate) fn run_polling(
        &self,
        command: &mut Command,
        on_line: &mut dyn FnMut(&str),
        on_poll: &mut dyn FnMut() -> Result<(), JobError>,
    ) -> Result<JobProgramExit, JobError> {
        self.run_with_input(command, Stdio::null(), on_line, on_poll)
    }

    /// Like [`Self::run_polling`], with `input` as the program's standard input.
    pub(crate) fn run_with_input(
        &self,
        command: &mut Command,
        input: Stdio,
        on_line: &mut dyn FnMut(&str),
        on_poll: &mut dyn FnMut() -> Result<(), JobError>,
    ) -> Result<JobProgramExit, JobError> {
        let mut check_cancelled = || self.check_cancelled().and_then(|()| on_poll());
        program::run(
            self.tag_with_run_marker(command),
            input,
            ProgramTimeLimit::SameAsRun,
            &mut check_cancelled,
            &mut |stream, text| {
                if stream == OutputStream::Stdout {
                    on_line(text);
                }
            },
        )
    }

    /// Like [`Self::run_program`], but `on_line` also receives the lines of standard error.
    pub(crate) fn run_with_stderr(
        &self,
        command: &mut Command,
        on_line: &mut dyn FnMut(&str),
    ) -> Result<JobProgramExit, JobError> {
        let mut check_cancelled = || self.check_cancelled();
        program::run(
            self.tag_with_run_marker(command),
            Stdio::null(),
            ProgramTimeLimit::SameAsRun,
            &mut check_cancelled,
            &mut |_, text| on_line(text),
        )
    }

    /// Runs a program with the given standard input for at most `limit`. Returns its exit and the last lines
    /// of its standard output.
    pub(crate) fn run_within(
        &self,
        limit: Duration,
        command: &mut Command,
        input: &[u8],
    ) -> Result<(JobProgramExit, Vec<String>), JobError> {
        let name = palisade_os::program::name(command);
        // The input is a file in memory, so the program may read it as late as it likes, and a secret in it
        // never reaches a disk (SAFE-6).
        let file = memfd_create("input", MFdFlags::MFD_CLOEXEC).map(File::from).map_err(std::io::Error::from);
        let file = file
            .and_then(|file| file.write_all_at(input, 0).map(|()| file))
            .map_err(|error| format!("the input of {name}: {error}"))?;

        let mut lines = Vec::new();
        let mut keep_last_lines = |stream: OutputStream, line: &str| {
            let line = crate::truncate_line(line, MAX_KEPT_LINE_BYTES);
            if stream == OutputStream::Stdout && !line.is_empty() {
                lines.push(line);
            }
            lines.drain(..lines.len().saturating_sub(MAX_KEPT_LINES));
        };
        let exit = program::run(
            self.tag_with_run_marker(command),
            file.into(),
            ProgramTimeLimit::ForWork(limit),
            &mut || self.check_cancelled(),
            &mut keep_last_lines,
        )?;
        Ok((exit, lines))
    }

    /// Runs a program, and fails unless it exits successfully.
    pub(crate) fn run_checked(&self, command: &mut Command) -> Result<(), JobError> {
        Ok(self.run_program(command, &mut |_| {})?.check_success()?)
    }

    /// Runs a program within the query timeout, and returns its standard output if it exits successfully.
    pub(crate) fn query(&self, command: &mut Command) -> Result<String, JobError> {
        let (exit, stdout) = self.capture_output(
            ProgramTimeLimit::ForAnswer(self.query_timeout, JobFailureCause::Other),
            command,
        )?;
        exit.check_success()?;
        Ok(stdout)
    }

    /// Queries a repository, which counts as unreachable if it does not answer in time. The exit status is
    /// left to the caller, because only the module for that tool can interpret it.
    pub(crate) fn query_repository(
        &self,
        command: &mut Command,
    ) -> Result<(JobProgramExit, String), JobError> {
        self.capture_output(
            ProgramTimeLimit::ForAnswer(self.query_timeout, JobFailureCause::Unreachable),
            command,
        )
    }

    /// Runs a program, and returns its exit and its whole standard output.
    pub(crate) fn capture_output(
        &self,
        limit: ProgramTimeLimit,
        command: &mut Command,
    ) -> Result<(JobProgramExit, String), JobError> {
        program::capture_output(self.tag_with_run_marker(command), limit, &mut || self.check_cancelled())
    }

    /// Sets the environment variable by which the processes of an interrupted run can be found.
    pub(crate) fn tag_with_run_marker<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        command.env(job_processes::MARKER_VARIABLE, job_processes::marker_value(self.files.0))
    }

    /// Sleeps, and then fails if the run has been cancelled. Meant for polling loops.
    pub(crate) fn pause(&self, time: Duration) -> Result<(), JobError> {
        wait::pause(time);
        self.check_cancelled()
    }

    /// Shows operators what the run is doing now.
    pub fn report_step(&self, step: &str) {
        self.publish_progress(JobProgress { step: step.to_owned(), ..JobProgress::default() }, false);
    }

    /// Shows operators how far a step has got. The step counts as stalled if `done_bytes` stays the same for
    /// long.
    pub(crate) fn report_progress(&self, step: &str, done_bytes: u64, total_bytes: u64) {
        self.publish_progress(
            JobProgress { step: step.to_owned(), done_bytes, total_bytes, unchanged_ms: None },
            true,
        );
    }

    fn publish_progress(&self, progress: JobProgress, counts_bytes: bool) {
        self.step_counts_bytes.set(counts_bytes);
        if *self.reported_progress.borrow() != progress {
            // Progress is only informative, so a failure to write it does not stop the run.
            drop(self.files.report_progress(&progress, counts_bytes));
            self.reported_progress.replace(progress);
        }
    }

    /// Records on disk something that must be removed when the run ends or is killed. Call this before
    /// creating it.
    pub(crate) fn register_leftover(&self, leftover: Leftover) -> Result<(), String> {
        self.change_leftovers(|leftovers| leftovers.push(leftover))
    }

    /// Forgets a leftover that is now meant to stay, or that has already been removed.
    pub(crate) fn unregister_leftover(&self, leftover: &Leftover) -> Result<(), String> {
        self.change_leftovers(|leftovers| leftovers.retain(|registered| registered != leftover))
    }

    fn change_leftovers(&self, change: impl FnOnce(&mut Vec<Leftover>)) -> Result<(), String> {
        let mut leftovers = self.files.read_leftovers().map_err(|error| error.to_string())?;
        change(&mut leftovers);
        self.files.write_leftovers(&leftovers).map_err(|error| error.to_string())
    }

    /// Removes the leftovers of this run, and of an interrupted run with the same name. Returns warnings for
    /// the operator.
    ///
    /// # Errors
    /// Something could not be removed. The job `clean-up` tries again.
    pub fn clean_up(&self) -> Result<Vec<String>, String> {
        self.space_budget.take();
        let CleanUpReport { warnings, failures } = self.remove_leftovers()?;
        if failures.is_empty() { Ok(warnings) } else { Err([failures, warnings].concat().join(". ")) }
    }

    /// Removes the leftovers of an interrupted run, for a new run that continues even if some of them remain.
    /// The returned warnings include those failures.
    ///
    /// # Errors
    /// The list of the leftovers cannot be read or written.
    pub fn clean_up_interrupted(&self) -> Result<Vec<String>, String> {
        let CleanUpReport { warnings, failures } = self.remove_leftovers()?;
        self.inherited_leftovers.replace(self.files.read_leftovers().map_err(|error| error.to_string())?);
        Ok([failures, warnings].concat())
    }

    fn remove_leftovers(&self) -> Result<CleanUpReport, String> {
        let mut pending: Vec<Leftover> = self.files.read_leftovers().map_err(|error| error.to_string())?;
        pending.retain(|leftover| !self.inherited_leftovers.borrow().contains(leftover));
        if !pending.is_empty() {
            self.report_step("cleaning up");
            leftovers::kill_marked_processes(self.files.0);
        }

        let mut warnings = Vec::new();
        let mut failures = Vec::new();
        // Newest first, so that a folder is removed only after the guest that uses it.
        for leftover in pending.iter().rev() {
            match leftover.remove() {
                Ok(warning) => {
                    warnings.extend(warning);
                    self.unregister_leftover(leftover)?;
                }
                Err(error) => {
                    failures.push(error);
                    if matches!(leftover, Leftover::RestoreTestGuest(_)) {
                        break;
                    }
                }
            }
        }
        Ok(CleanUpReport { warnings, failures })
    }

    /// Fails if the run has to stop. Also updates the progress that is estimated from the free space.
    fn check_cancelled(&self) -> Result<(), JobError> {
        if self.cancel_flag.is_some_and(|flag| flag.load(Relaxed)) {
            return Err("the answer is no longer needed".to_owned().into());
        }
        if let Some(budget) = &*self.space_budget.borrow() {
            let done_bytes = budget.check_during_restore()?;
            let step = self.reported_progress.borrow().step.clone();
            if !self.step_counts_bytes.get() {
                let total_bytes = budget.needed_bytes;
                self.publish_progress(
                    JobProgress { step, done_bytes, total_bytes, unchanged_ms: None },
                    false,
                );
            }
        }

        let Some(job) = self.job else { return Ok(()) };
        if self.started_at.elapsed() >= job.time_limit() {
            let limit = format_duration(duration_ms(job.time_limit()));
            return Err(format!(
                "the run was terminated after {limit}. To allow more time, raise `timeout` in cluster.toml"
            )
            .into());
        }
        if !self.ends_on_reassignment.get()
            || self.assignment_checked_at.get().elapsed() < ASSIGNMENT_CHECK_INTERVAL
        {
            return Ok(());
        }
        self.assignment_checked_at.set(Instant::now());
        // A restarting agent does not answer, which is no reason to cancel the run.
        match crate::agent::status().map(|status| job.assignment(&status)) {
            Ok(JobAssignment::NotAssigned(reason)) => Err(JobError::NoLongerAssigned(reason)),
            Ok(JobAssignment::Assigned | JobAssignment::Unknown) | Err(_) => Ok(()),
        }
    }
}

struct CleanUpReport {
    /// What an operator should know about the leftovers that were removed.
    warnings: Vec<String>,
    /// Why the other leftovers still exist.
    failures: Vec<String>,
}

#[cfg(test)]
mod tests {
    use palisade_client::Status;

    use super::*;
    use crate::job::JobOutput;

    struct ZeroTimeLimitJob;

    impl Job for ZeroTimeLimitJob {
        fn name(&self) -> &str {
            "late-job"
        }

        fn interval(&self) -> Duration {
            Duration::from_secs(60)
        }

        fn time_limit(&self) -> Duration {
            Duration::ZERO
        }

        fn assignment(&self, _: &Status) -> JobAssignment {
            JobAssignment::Assigned
        }

        fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
            run.run_program(Command::new("/bin/sleep").arg("1000"), &mut |_| {})?;
            Ok(JobOutput::default())
        }
    }

    #[test]
    fn parallel_task_is_cancelled_on_failure_or_timeout() {
        let sleep_forever = |run: &JobRun<'_>| run.run_checked(Command::new("/bin/sleep").arg("1000"));
        let failed =
            JobRun::for_queries().in_parallel(|| Err::<(), _>("the first".to_owned().into()), sleep_forever);
        assert_eq!(failed.unwrap_err().to_string(), "the first");
        let timed_out = JobRun::unlocked("late-job")
            .for_job(&ZeroTimeLimitJob, JobHistory::default())
            .in_parallel(|| Ok(()), sleep_forever);
        assert!(timed_out.unwrap_err().to_string().starts_with("the run was terminated after 0 ms"));
    }

    #[test]
    fn a_run_ends_at_its_time_limit() {
        let result = ZeroTimeLimitJob
            .run(&JobRun::unlocked("late-job").for_job(&ZeroTimeLimitJob, JobHistory::default()));
        assert!(
            matches!(result, Err(JobError::Failed(failure)) if failure.message.starts_with("the run was terminated after 0 ms"))
        );
    }
}
