//! A run that is under way: its programs, its progress, its limits, and what it has to remove at its end.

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

/// A running job asks the agent this often whether it is still to run here. A workload that stops has to wait for open files.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// A repository that needs longer for a question counts as unreachable. Some tools would try for ever.
const QUESTION: Duration = Duration::from_secs(90);
/// The time limit of a question whose answer is only nice to have.
const QUICK_QUESTION: Duration = Duration::from_secs(15);
/// How often a run looks whether its second thread has ended.
const THREAD_POLL: Duration = Duration::from_millis(10);
/// So many of the last lines of a program are kept for a record, with so many bytes each.
const LINES_MAX: usize = 4;
const LINE_MAX: usize = 200;

/// A run of a job, or of a command such as `palisade restore`. Only one run has the same name at a time.
pub struct JobRun<'a> {
    pub(crate) files: JobFiles<'a>,
    /// An operator wants this run, so it does its work even if that is not due.
    pub(crate) is_requested_by_operator: bool,
    /// What earlier runs have noted, and this one notes for later ones.
    pub(crate) history: RefCell<JobHistory>,
    /// The disk that the run fills at present.
    pub(crate) space_budget: RefCell<Option<SpaceBudget>>,
    /// What an earlier run has left and this one could not remove. It is left to the job `clean-up`.
    inherited: RefCell<Vec<Leftover>>,
    job: Option<&'a dyn Job>,
    /// The run ends if another host has to run its job.
    follows_job: Cell<bool>,
    /// On the second thread of [`Self::in_parallel`]: the first one has failed.
    is_given_up: Option<&'a AtomicBool>,
    /// How long the answer to a question may take.
    patience: Duration,
    begun: Instant,
    looked: Cell<Instant>,
    told: RefCell<JobProgress>,
    /// The present step reports its bytes by itself, so they are not estimated from the free space.
    counts_bytes: Cell<bool>,
    _lock: Option<File>,
}

impl<'a> JobRun<'a> {
    /// Begins a run without a time limit. `None`: another one with this name is under way.
    ///
    /// # Errors
    /// /run/palisade cannot be written to.
    pub fn begin(name: &'a str) -> Result<Option<Self>, String> {
        let lock = JobFiles(name).try_begin_run().map_err(|error| error.to_string())?;
        let run = lock.map(|lock| Self { _lock: Some(lock), ..Self::unlocked(name) });
        // Instead of the progress of the run before.
        run.iter().for_each(|run| run.report_step("beginning"));
        Ok(run)
    }

    /// For questions that change nothing, of which several may be under way.
    #[must_use]
    pub fn for_queries() -> Self {
        Self::unlocked("question")
    }

    /// For questions to a repository that must not hold the work up if it is away.
    pub(crate) fn for_quick_queries() -> Self {
        Self { patience: QUICK_QUESTION, ..Self::for_queries() }
    }

    fn unlocked(name: &'a str) -> Self {
        let now = Instant::now();
        Self {
            files: JobFiles(name),
            is_requested_by_operator: false,
            history: RefCell::default(),
            space_budget: RefCell::default(),
            inherited: RefCell::default(),
            job: None,
            follows_job: Cell::new(true),
            is_given_up: None,
            patience: QUESTION,
            begun: now,
            looked: Cell::new(now),
            told: RefCell::default(),
            counts_bytes: Cell::new(false),
            _lock: None,
        }
    }

    /// The run ends at the time limit of this job, or when this host no longer has to run it.
    pub(crate) fn for_job(self, job: &'a dyn Job, memory: JobHistory) -> Self {
        Self {
            job: Some(job),
            is_requested_by_operator: self.files.take_run_request(),
            history: memory.into(),
            ..self
        }
    }

    /// From now on, the run goes on even if another host has to run its job. Its time limit still holds.
    pub(crate) fn keep_on_this_host(&self) {
        self.follows_job.set(false);
    }

    /// Does two things at a time. If both fail, the failure of the first one counts. The second one may only ask questions.
    pub(crate) fn in_parallel<A, B: Send>(
        &self,
        first: impl FnOnce() -> Result<A, JobError>,
        second: impl FnOnce(&JobRun<'_>) -> Result<B, JobError> + Send,
    ) -> Result<(A, B), JobError> {
        let (name, patience, flag) = (self.files.0, self.patience, &AtomicBool::new(false));
        std::thread::scope(|scope| {
            let thread = scope.spawn(move || {
                second(&JobRun { patience, is_given_up: Some(flag), ..JobRun::unlocked(name) })
            });
            let first = first().and_then(|first| {
                while !thread.is_finished() {
                    self.pause(THREAD_POLL)?;
                }
                Ok(first)
            });
            flag.store(true, Relaxed);
            let second = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Ok((first?, second?))
        })
    }

    /// Runs a program to its end, and hands each line of its standard output to `line`. It ends early if the run must end.
    pub(crate) fn run_program(
        &self,
        command: &mut Command,
        line: &mut dyn FnMut(&str),
    ) -> Result<JobProgramExit, JobError> {
        self.run_polling(command, line, &mut || Ok(()))
    }

    /// Runs a program to its end, and calls `look` twice a second.
    pub(crate) fn run_polling(
        &self,
        command: &mut Command,
        line: &mut dyn FnMut(&str),
        look: &mut dyn FnMut() -> Result<(), JobError>,
    ) -> Result<JobProgramExit, JobError> {
        self.run_with_input(command, Stdio::null(), line, look)
    }

    /// Runs a program to its end, with a standard input.
    pub(crate) fn run_with_input(
        &self,
        command: &mut Command,
        input: Stdio,
        line: &mut dyn FnMut(&str),
        look: &mut dyn FnMut() -> Result<(), JobError>,
    ) -> Result<JobProgramExit, JobError> {
        let mut may_go_on = || self.may_go_on().and_then(|()| look());
        program::run(
            self.tag_with_run_marker(command),
            input,
            ProgramTimeLimit::SameAsRun,
            &mut may_go_on,
            &mut |stream, text| {
                if stream == OutputStream::Stdout {
                    line(text);
                }
            },
        )
    }

    /// Like [`Self::run_program`]. `line` also gets the lines of the standard error.
    pub(crate) fn run_with_stderr(
        &self,
        command: &mut Command,
        line: &mut dyn FnMut(&str),
    ) -> Result<JobProgramExit, JobError> {
        let mut may_go_on = || self.may_go_on();
        program::run(
            self.tag_with_run_marker(command),
            Stdio::null(),
            ProgramTimeLimit::SameAsRun,
            &mut may_go_on,
            &mut |_, text| line(text),
        )
    }

    /// Runs a program with this standard input, for at most `limit`. Returns how it ended, and the last lines of its standard output.
    pub(crate) fn run_within(
        &self,
        limit: Duration,
        command: &mut Command,
        input: &[u8],
    ) -> Result<(JobProgramExit, Vec<String>), JobError> {
        let name = palisade_os::program::name(command);
        // A file in memory: the program may read as late as it likes, and a secret in it reaches no disk (SAFE-6).
        let file = memfd_create("input", MFdFlags::MFD_CLOEXEC).map(File::from).map_err(std::io::Error::from);
        let file = file
            .and_then(|file| file.write_all_at(input, 0).map(|()| file))
            .map_err(|error| format!("the input of {name}: {error}"))?;
        let mut lines = Vec::new();
        let mut keep = |stream: OutputStream, line: &str| {
            let line = crate::truncate_line(line, LINE_MAX);
            lines.extend((stream == OutputStream::Stdout && !line.is_empty()).then_some(line));
            lines.drain(..lines.len().saturating_sub(LINES_MAX));
        };
        let ended = program::run(
            self.tag_with_run_marker(command),
            file.into(),
            ProgramTimeLimit::ForWork(limit),
            &mut || self.may_go_on(),
            &mut keep,
        )?;
        Ok((ended, lines))
    }

    /// Runs a program that has to succeed.
    pub(crate) fn run_checked(&self, command: &mut Command) -> Result<(), JobError> {
        Ok(self.run_program(command, &mut |_| {})?.check_success()?)
    }

    /// The standard output of a program that has to succeed, and that has only to answer a question.
    pub(crate) fn query(&self, command: &mut Command) -> Result<String, JobError> {
        let (ended, answer) =
            self.capture_output(ProgramTimeLimit::ForAnswer(self.patience, JobFailureCause::Other), command)?;
        ended.check_success()?;
        Ok(answer)
    }

    /// Asks a repository, which counts as unreachable if it is silent. Only the module of the tool knows what a failure means.
    pub(crate) fn query_repository(
        &self,
        command: &mut Command,
    ) -> Result<(JobProgramExit, String), JobError> {
        self.capture_output(ProgramTimeLimit::ForAnswer(self.patience, JobFailureCause::Unreachable), command)
    }

    /// How a program ended, and its standard output.
    pub(crate) fn capture_output(
        &self,
        limit: ProgramTimeLimit,
        command: &mut Command,
    ) -> Result<(JobProgramExit, String), JobError> {
        program::capture_output(self.tag_with_run_marker(command), limit, &mut || self.may_go_on())
    }

    /// By this mark, the processes of an interrupted run are found.
    pub(crate) fn tag_with_run_marker<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        command.env(job_processes::MARKER_VARIABLE, job_processes::marker_value(self.files.0))
    }

    /// Waits for something that tells nobody when it happens.
    pub(crate) fn pause(&self, time: Duration) -> Result<(), JobError> {
        wait::pause(time);
        self.may_go_on()
    }

    /// Tells operators what the run does now.
    pub fn report_step(&self, step: &str) {
        self.tell(JobProgress { step: step.to_owned(), ..JobProgress::default() }, false);
    }

    /// Tells operators how far a step is. The step hangs if its bytes stay the same for long.
    pub(crate) fn report_progress(&self, step: &str, done_bytes: u64, total_bytes: u64) {
        self.tell(JobProgress { step: step.to_owned(), done_bytes, total_bytes, unchanged_ms: None }, true);
    }

    fn tell(&self, progress: JobProgress, counts: bool) {
        self.counts_bytes.set(counts);
        if *self.told.borrow() != progress {
            // The run goes on without it.
            drop(self.files.report_progress(&progress, counts));
            self.told.replace(progress);
        }
    }

    /// Notes on the disk what has to be removed at the end of the run, also if the run is killed. Call this before the thing is made.
    pub(crate) fn register_leftover(&self, leftover: Leftover) -> Result<(), String> {
        self.change_leftovers(|all| all.push(leftover))
    }

    /// The thing is to stay, or is gone.
    pub(crate) fn unregister_leftover(&self, leftover: &Leftover) -> Result<(), String> {
        self.change_leftovers(|all| all.retain(|one| one != leftover))
    }

    fn change_leftovers(&self, change: impl FnOnce(&mut Vec<Leftover>)) -> Result<(), String> {
        let mut all = self.files.read_leftovers().map_err(|error| error.to_string())?;
        change(&mut all);
        self.files.write_leftovers(&all).map_err(|error| error.to_string())
    }

    /// Removes what this run, or an interrupted one with the same name, has left. Returns what an operator has to know about it.
    ///
    /// # Errors
    /// Something could not be removed. The job `clean-up` tries again.
    pub fn clean_up(&self) -> Result<Vec<String>, String> {
        self.space_budget.take();
        let (notes, failures) = self.remove_leftovers()?;
        if failures.is_empty() { Ok(notes) } else { Err([failures, notes].concat().join(". ")) }
    }

    /// Removes what an interrupted run has left, before a run that goes on in any case. What cannot be removed is among the returned sentences.
    ///
    /// # Errors
    /// The list of the leftovers cannot be read or written.
    pub fn clean_up_interrupted(&self) -> Result<Vec<String>, String> {
        let (notes, failures) = self.remove_leftovers()?;
        self.inherited.replace(self.files.read_leftovers().map_err(|error| error.to_string())?);
        Ok([failures, notes].concat())
    }

    /// Returns what an operator has to know of the removed things, and why the others are still there.
    fn remove_leftovers(&self) -> Result<(Vec<String>, Vec<String>), String> {
        let mut all: Vec<Leftover> = self.files.read_leftovers().map_err(|error| error.to_string())?;
        all.retain(|leftover| !self.inherited.borrow().contains(leftover));
        if !all.is_empty() {
            self.report_step("cleaning up");
            leftovers::kill_marked_processes(self.files.0);
        }
        let (mut notes, mut failures) = (Vec::new(), Vec::new());
        // The last one first: a folder is removed after the guest that uses it.
        for leftover in all.iter().rev() {
            match leftover.remove() {
                Ok(note) => {
                    notes.extend(note);
                    self.unregister_leftover(leftover)?;
                }
                Err(why) => {
                    failures.push(why);
                    if matches!(leftover, Leftover::RestoreTestGuest(_)) {
                        break;
                    }
                }
            }
        }
        Ok((notes, failures))
    }

    fn may_go_on(&self) -> Result<(), JobError> {
        if self.is_given_up.is_some_and(|flag| flag.load(Relaxed)) {
            return Err("the answer is no longer needed".to_owned().into());
        }
        if let Some(room) = &*self.space_budget.borrow() {
            let (done_bytes, step) = (room.check_during_restore()?, self.told.borrow().step.clone());
            if !self.counts_bytes.get() {
                let total_bytes = room.needed_bytes;
                self.tell(JobProgress { step, done_bytes, total_bytes, unchanged_ms: None }, false);
            }
        }
        let Some(job) = self.job else { return Ok(()) };
        if self.begun.elapsed() >= job.time_limit() {
            let limit = format_duration(duration_ms(job.time_limit()));
            return Err(format!(
                "the run was ended after {limit}. To allow more time, raise `timeout` in cluster.toml"
            )
            .into());
        }
        if !self.follows_job.get() || self.looked.get().elapsed() < LOOK_AGAIN {
            return Ok(());
        }
        self.looked.set(Instant::now());
        // An agent that restarts does not answer, and changes nothing.
        match crate::agent::status().map(|status| job.assignment(&status)) {
            Ok(JobAssignment::NotAssigned(why)) => Err(JobError::NoLongerAssigned(why)),
            Ok(JobAssignment::Assigned | JobAssignment::Unknown) | Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::Status;

    use super::*;
    use crate::job::JobOutput;

    /// A job without time.
    struct Late;

    impl Job for Late {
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
    fn the_second_of_two_programs_ends_with_a_failure_of_the_first_and_at_the_time_limit() {
        let hangs = |run: &JobRun<'_>| run.run_checked(Command::new("/bin/sleep").arg("1000"));
        let failed = JobRun::for_queries().in_parallel(|| Err::<(), _>("the first".to_owned().into()), hangs);
        assert_eq!(failed.unwrap_err().to_string(), "the first");
        let late =
            JobRun::unlocked("late-job").for_job(&Late, JobHistory::default()).in_parallel(|| Ok(()), hangs);
        assert!(late.unwrap_err().to_string().starts_with("the run was ended after 0 ms"));
    }

    #[test]
    fn a_run_ends_at_its_time_limit() {
        let ended = Late.run(&JobRun::unlocked("late-job").for_job(&Late, JobHistory::default()));
        assert!(
            matches!(ended, Err(JobError::Failed(why)) if why.message.starts_with("the run was ended after 0 ms"))
        );
    }
}
