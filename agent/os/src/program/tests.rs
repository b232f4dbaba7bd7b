use std::cell::RefCell;
use std::os::unix::process::CommandExt as _;
use std::time::Instant;

use nix::sys::signal::{SigHandler, Signal, signal};

use super::*;

const SHORT: TimeLimit = TimeLimit::After(Duration::from_millis(50));

fn shell(script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]);
    // SAFETY: `signal` may be called between `fork` and `exec`. A test that a shell has put into the background ignores SIGINT.
    unsafe { command.pre_exec(|| Ok(signal(Signal::SIGINT, SigHandler::SigDfl).map(drop)?)) };
    command
}

fn lines_of(
    script: &str,
    group: ProcessGroup,
    limit: TimeLimit,
) -> (Result<ExitStatus, ProgramError>, Vec<(OutputStream, String)>) {
    let mut all = Vec::new();
    let mut keep = |stream, line: &str| all.push((stream, line.to_owned()));
    (stream_lines(&mut shell(script), Stdio::null(), group, limit, &mut || Ok(()), &mut keep), all)
}

/// A killed process is gone once the kernel has ended it, or is left to the first process of the machine.
fn is_gone(pid: &str) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.is_empty() || stat.contains(") Z") || stat.contains(") X")
}

fn await_end(pid: &str) {
    let begun = Instant::now();
    while !is_gone(pid) {
        assert!(begun.elapsed() < Duration::from_secs(30), "{pid} still runs");
        std::thread::yield_now();
    }
}

#[test]
fn both_streams_are_read_whole() {
    let script = "head -c 300000 /dev/zero >&2; head -c 300000 /dev/zero; printf '\\nwhy\\n\\n' >&2; exit 3";
    let ended = output(&mut shell(script), TimeLimit::QUICK_QUERY).unwrap();
    assert_eq!((ended.stdout.len(), ended.stderr.len()), (300_000, 300_006));

    let missing = output(&mut Command::new("/nonexistent"), TimeLimit::QUICK_QUERY).unwrap_err();
    assert_eq!(missing.to_string(), "/nonexistent: No such file or directory (os error 2)");
    let large = output(&mut shell(&format!("head -c {} /dev/zero", OUTPUT_MAX + 1)), TimeLimit::QUICK_QUERY);
    assert_eq!(large.unwrap_err().to_string(), "/bin/sh: the answer is larger than 64 MiB");
}

#[test]
fn lines_are_passed_on_and_only_a_tied_group_ends_with_its_program() {
    for group in [ProcessGroup::Shared, ProcessGroup::Own, ProcessGroup::TiedToCaller] {
        let script = "sleep 1000 & echo $!; echo; printf last; echo why >&2; exit 3";
        let (ended, all) = lines_of(script, group, TimeLimit::Unlimited);
        assert_eq!(ended.unwrap().code(), Some(3));
        let of = |wanted| all.iter().filter(move |line| line.0 == wanted).map(|line| line.1.as_str());
        assert_eq!(of(OutputStream::Stdout).skip(1).collect::<Vec<_>>(), ["", "last"]);
        assert_eq!(of(OutputStream::Stderr).collect::<Vec<_>>(), ["why"]);
        let child = of(OutputStream::Stdout).next().unwrap();
        if group != ProcessGroup::TiedToCaller {
            assert!(!is_gone(child), "{group:?}");
            output(&mut shell(&format!("kill {child}")), TimeLimit::QUICK_QUERY).unwrap();
        }
        await_end(child);
    }
}

#[test]
fn the_time_limit_holds_whatever_the_program_does_with_its_output() {
    for group in [ProcessGroup::Shared, ProcessGroup::Own, ProcessGroup::TiedToCaller] {
        for script in ["exec sleep 1000", "exec sleep 1000 >/dev/null 2>&1", "exec yes"] {
            let error = lines_of(script, group, SHORT).0.unwrap_err();
            assert_eq!(error.to_string(), "/bin/sh: no result after 0.05 s", "{group:?} {script}");
        }
    }
}

#[test]
fn a_program_that_must_end_may_clean_up_and_ends_with_its_children() {
    let folder = tempfile::tempdir().unwrap();
    let (cleaned, child) = (folder.path().join("cleaned"), RefCell::new(String::new()));
    let script = format!("trap 'touch {}; exit' INT; sleep 1000 >&- 2>&- & echo $!; wait", cleaned.display());
    let ended = stream_lines(
        &mut shell(&script),
        Stdio::null(),
        ProcessGroup::TiedToCaller,
        TimeLimit::Unlimited,
        &mut || if child.borrow().is_empty() { Ok(()) } else { Err("late".to_owned()) },
        &mut |_, line| drop(child.replace(line.to_owned())),
    );
    assert_eq!(ended.unwrap_err(), "late");
    assert!(cleaned.exists());
    await_end(&child.borrow());
}

#[test]
fn a_failure_has_the_command_its_status_and_its_outputs() {
    let fails = |script: &str| stdout(&mut shell(script), TimeLimit::QUICK_QUERY).unwrap_err();
    let error = fails("echo half; printf 'sh: why\\n\\n  and how\\n' >&2; exit 3");
    assert_eq!(error.to_string(), "/bin/sh: why and how (exit status: 3)");
    let ProgramErrorKind::Failed { command, output } = error.kind else { panic!("{error}") };
    assert!(command.starts_with("/bin/sh -c echo half"), "{command}");
    assert_eq!((output.stdout.as_str(), output.status.code()), ("half\n", Some(3)));
    assert_eq!(fails("exit 1").to_string(), "/bin/sh: no message (exit status: 1)");
    assert_eq!(fails("seq 99 >&2; exit 1").to_string(), "/bin/sh: 1 2 3 4 ... 96 97 98 99 (exit status: 1)");
}

#[test]
fn safe_6_a_failure_shows_no_secret() {
    let error = stdout(&mut shell("echo up --shared-secret=two words >&2; exit 1"), TimeLimit::QUICK_QUERY)
        .unwrap_err();
    assert_eq!(error.to_string(), "/bin/sh: up --shared-secret=(secret) (exit status: 1)");
    let ProgramErrorKind::Failed { command, .. } = error.kind else { panic!("{error}") };
    assert_eq!(command, "/bin/sh -c echo up --shared-secret=(secret)");
}

#[test]
fn a_program_speaks_english_unless_its_command_chooses_a_locale() {
    let locale = |command: &mut Command| stdout(command, TimeLimit::QUICK_QUERY).unwrap();
    assert_eq!(locale(&mut shell("echo $LC_ALL")), "C\n");
    assert_eq!(locale(shell("echo $LC_ALL").env_remove("LC_ALL")), "\n");
}
