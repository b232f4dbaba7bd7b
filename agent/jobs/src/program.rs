//! A program that a job runs: read line by line, and ended with everything that it has started.

use std::io::{BufRead, BufReader, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::job::Stopped;

/// How often is asked whether the program may go on.
const LOOK: Duration = Duration::from_millis(500);
/// The time for a program to remove its locks after SIGINT.
const CLEAN_UP: Duration = Duration::from_secs(5);
/// The most lines that wait for this program (SAFE-12).
const LINES_MAX: usize = 64;
/// The most lines of an error that are kept.
const ERRORS_MAX: usize = 8;

/// The most letters of such a line.
const ERROR_MAX: usize = 400;
/// A longer line is handed on in pieces (SAFE-12). Some tools write a whole list in one line.
const LINE_MAX: u64 = 64 << 20;

/// How a program ended.
#[derive(Debug)]
pub(crate) struct Ended {
    /// Its exit status.
    pub(crate) status: ExitStatus,
    /// The last lines of its standard error.
    pub(crate) errors: Vec<String>,
    name: String,
}

impl Ended {
    /// Why the program has failed, in its own words.
    pub(crate) fn succeeded(&self) -> Result<(), String> {
        match self.errors.as_slice() {
            _ if self.status.success() => Ok(()),
            [] => Err(format!("{}: {}", self.name, self.status)),
            errors => Err(format!("{}: {}", self.name, errors.join(" "))),
        }
    }
}

/// A program with its arguments, as the configuration has it.
pub(crate) fn of_words(words: &[String]) -> Command {
    let mut command = Command::new(words.first().map_or("", String::as_str));
    command.args(words.iter().skip(1));
    command
}

/// The file of a program, which is looked for in PATH unless it has a slash.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    let is_program = |path: &PathBuf| match path.metadata() {
        Ok(file) => file.is_file() && file.mode() & 0o111 != 0,
        // The scheduler may not enter the folders of other users.
        Err(error) => error.kind() == ErrorKind::PermissionDenied && program.contains('/'),
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain([PathBuf::from("/usr/sbin")])
        .map(|folder| folder.join(program))
        .find(is_program)
}

pub(crate) fn name(command: &Command) -> String {
    command.get_program().to_string_lossy().into_owned()
}

/// Starts a program in a process group of its own, so that its children can be ended with it. It dies with this process.
pub(crate) fn spawn(command: &mut Command, input: Stdio) -> Result<Child, String> {
    // SAFETY: `prctl` is a single system call, which may be made between `fork` and `exec`.
    unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) };
    let name = name(command);
    command.process_group(0).stdin(input).spawn().map_err(|error| {
        format!("cannot run {name}: {error}. Install it on every host that can run this job")
    })
}

enum Line {
    Output(String),
    Error(String),
}

/// Runs a program until it ends, or until `may_go_on` says that it must not.
pub(crate) fn run(
    command: &mut Command,
    input: Stdio,
    may_go_on: &mut dyn FnMut() -> Result<(), Stopped>,
    line: &mut dyn FnMut(&str),
) -> Result<Ended, Stopped> {
    run_with_errors(command, input, may_go_on, &mut |text, is_error| {
        if !is_error {
            line(text);
        }
    })
}

/// The same. `line` also gets each line of the standard error, with `true`.
pub(crate) fn run_with_errors(
    command: &mut Command,
    input: Stdio,
    may_go_on: &mut dyn FnMut() -> Result<(), Stopped>,
    line: &mut dyn FnMut(&str, bool),
) -> Result<Ended, Stopped> {
    let name = name(command);
    let mut child = spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()), input)?;
    let (sender, lines) = mpsc::sync_channel(LINES_MAX);
    if let (Some(output), Some(errors)) = (child.stdout.take(), child.stderr.take()) {
        let other = sender.clone();
        std::thread::spawn(move || pass_on(output, Line::Output, &other));
        std::thread::spawn(move || pass_on(errors, Line::Error, &sender));
    }
    let mut errors = Vec::new();
    let (mut looked, mut exited) = (Instant::now(), None);
    let status = loop {
        match lines.recv_timeout(LOOK) {
            Ok(Line::Output(text)) => line(&text, false),
            Ok(Line::Error(text)) if !text.trim().is_empty() => {
                line(&text, true);
                if errors.len() == ERRORS_MAX {
                    errors.remove(0);
                }
                let text: String =
                    text.trim().chars().filter(|letter| !letter.is_control()).take(ERROR_MAX).collect();
                errors.push(text);
            }
            Ok(Line::Error(_)) => {}
            Err(RecvTimeoutError::Disconnected) => break child.wait(),
            // One of its children may hold the pipes open for ever.
            Err(RecvTimeoutError::Timeout) => {
                if let Some(status) = child.try_wait().transpose() {
                    signal(&child, Signal::SIGKILL);
                    // Its last lines may still be on their way.
                    if exited.get_or_insert_with(Instant::now).elapsed() > CLEAN_UP {
                        break status;
                    }
                }
            }
        }
        if looked.elapsed() >= LOOK {
            looked = Instant::now();
            if let Err(stopped) = may_go_on() {
                end(&mut child, &lines);
                return Err(stopped);
            }
        }
    };
    signal(&child, Signal::SIGKILL);
    let status = status.map_err(|error| format!("{name}: {error}"))?;
    Ok(Ended { status, errors, name })
}

fn pass_on(from: impl Read, kind: fn(String) -> Line, to: &SyncSender<Line>) {
    let mut from = BufReader::new(from);
    loop {
        let mut line = Vec::new();
        if !from.by_ref().take(LINE_MAX).read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
            return;
        }
        line.pop_if(|last| *last == b'\n');
        // The reader is gone if the run was ended.
        if to.send(kind(String::from_utf8_lossy(&line).into_owned())).is_err() {
            return;
        }
    }
}

/// Ends the program and its children: first so that they can clean up. restic 0.14 and virtnbdbackup do that only at SIGINT.
fn end(child: &mut Child, lines: &Receiver<Line>) {
    signal(child, Signal::SIGINT);
    let latest = Instant::now() + CLEAN_UP;
    // Their output closes when all of them have ended.
    while lines.recv_timeout(latest.saturating_duration_since(Instant::now())).is_ok() {}
    signal(child, Signal::SIGKILL);
    // After SIGKILL it ends as soon as the kernel lets it.
    drop(child.wait());
}

pub(crate) fn signal(child: &Child, signal: Signal) {
    if let Ok(group) = i32::try_from(child.id()) {
        // A group without processes is what is wanted.
        let _ = killpg(Pid::from_raw(group), signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn lines_and_errors_are_passed_on_and_children_end_with_the_program() {
        let mut lines = Vec::new();
        let script = "echo one; echo two; echo why >&2; sleep 1000 & echo $!; exit 3";
        let ended =
            run(&mut shell(script), Stdio::null(), &mut || Ok(()), &mut |line| lines.push(line.to_owned()))
                .unwrap();
        assert_eq!((ended.status.code(), ended.errors), (Some(3), vec!["why".to_owned()]));
        assert_eq!(lines[..2], ["one", "two"]);
        is_gone(&lines[2]);
    }

    #[test]
    fn a_program_that_must_end_ends_with_its_children() {
        let child = std::cell::RefCell::new(String::new());
        let mut may_go_on = || match child.borrow().is_empty() {
            true => Ok(()),
            false => Err(Stopped::Failed("late".to_owned())),
        };
        let script = "sleep 1000 & echo $!; wait";
        let ended = run(&mut shell(script), Stdio::null(), &mut may_go_on, &mut |line| {
            child.replace(line.to_owned()).clear()
        });
        assert!(matches!(ended, Err(Stopped::Failed(why)) if why == "late"));
        is_gone(&child.borrow());
    }

    /// A killed process is gone once the kernel has ended it, or is left to the first process of the machine.
    fn is_gone(pid: &str) {
        let begin = Instant::now();
        loop {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            if stat.is_empty() || stat.contains(") Z") || stat.contains(") X") {
                return;
            }
            assert!(begin.elapsed() < Duration::from_secs(30), "{stat}");
            std::thread::yield_now();
        }
    }
}
