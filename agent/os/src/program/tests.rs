use std::cell::RefCell;
use std::os::unix::process::CommandExt as _;
use std::time::Instant;

use nix::sys::signal::{SigHandler, Signal, signal};

use super::*;

const SHORT_LIMIT: TimeLimit = TimeLimit::After(Duration::from_millis(50));

fn shell(script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]);
    // SAFETY: `signal` may be called between `fork` and `exec`. SIGINT is reset because the test process
    // ignores it if a shell has started the tests in the background.
    unsafe { command.pre_exec(|| Ok(signal(Signal::SIGINT, SigHandler::SigDfl).map(drop)?)) };
    command
}

fn run_and_collect_lines(
    script: &str,
    group: ProcessGroup,
    limit: TimeLimit,
) -> (Result<ExitStatus, ProgramError>, Vec<(OutputStream, String)>) {
    let mut lines = Vec::new();
    let mut keep = |stream, line: &str| lines.push((stream, line.to_owned()));
    (stream_lines(&mut shell(script), Stdio::null(), group, limit, &mut || Ok(()), &mut keep), lines)
}

/// Whether a process has exited. A zombie counts, because init may not have reaped it yet.
fn is_gone(pid: &str) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.is_empty() || stat.contains(") Z") || stat.contains(") X")
}

fn wait_until_gone(pid: &str) {
    let started_at = Instant::now();
    while !is_gone(pid) {
        assert!(started_at.elapsed() < Duration::from_secs(30), "{pid} still runs");
        std::thread::yield_now();
    }
}

#[test]
fn output_collects_both_streams_up_to_the_size_limit() {
    let script = "head -c 300000 /dev/zero >&2; head -c 300000 /dev/zero; printf '\\nwhy\\n\\n' >&2; exit 3";
    let result = output(&mut shell(script), TimeLimit::QUICK_QUERY).unwrap();
    assert_eq!((result.stdout.len(), result.stderr.len()), (300_000, 300_006));

    let missing = output(&mut Command::new("/nonexistent"), TimeLimit::QUICK_QUERY).unwrap_err();
    assert_eq!(missing.to_string(), "/nonexistent: No such file or directory (os error 2)");
    let large = output(&mut shell(&format!("head -c {} /dev/zero", OUTPUT_MAX + 1)), TimeLimit::QUICK_QUERY);
    assert_eq!(large.unwrap_err().to_string(), "/bin/sh: the output is larger than 64 MiB");
}

#[test]
fn children_are_killed_at_exit_only_if_tied_to_the_caller() {
    for group in [ProcessGroup::Shared, ProcessGroup::Own, ProcessGroup::TiedToCaller] {
        let script = "sleep 1000 & echo $!; echo; printf last; echo why >&2; exit 3";
        let (result, lines) = run_and_collect_lines(script, group, TimeLimit::Unlimited);
        assert_eq!(result.unwrap().code(), Some(3));
        let lines_from =
            |wanted| lines.iter().filter(move |line| line.0 == wanted).map(|line| line.1.as_str());
        assert_eq!(lines_from(OutputStream::Stdout).skip(1).collect::<Vec<_>>(), ["", "last"]);
        assert_eq!(lines_from(OutputStream::Stderr).collect::<Vec<_>>(), ["why"]);
        let child = lines_from(OutputStream::Stdout).next().unwrap();
        if group != ProcessGroup::TiedToCaller {
            assert!(!is_gone(child), "{group:?}");
            output(&mut shell(&format!("kill {child}")), TimeLimit::QUICK_QUERY).unwrap();
        }
        wait_until_gone(child);
    }
}

#[test]
fn time_limit_applies_with_silent_closed_or_endless_output() {
    for group in [ProcessGroup::Shared, ProcessGroup::Own, ProcessGroup::TiedToCaller] {
        for script in ["exec sleep 1000", "exec sleep 1000 >/dev/null 2>&1", "exec yes"] {
            let error = run_and_collect_lines(script, group, SHORT_LIMIT).0.unwrap_err();
            assert_eq!(error.to_string(), "/bin/sh: no result after 0.05 s", "{group:?} {script}");
        }
    }
}

#[test]
fn a_cancelled_program_may_clean_up_and_is_killed_with_its_children() {
    let folder = tempfile::tempdir().unwrap();
    let cleaned = folder.path().join("cleaned");
    let child = RefCell::new(String::new());
    let script = format!("trap 'touch {}; exit' INT; sleep 1000 >&- 2>&- & echo $!; wait", cleaned.display());
    let result = stream_lines(
        &mut shell(&script),
        Stdio::null(),
        ProcessGroup::TiedToCaller,
        TimeLimit::Unlimited,
        &mut || if child.borrow().is_empty() { Ok(()) } else { Err("late".to_owned()) },
        &mut |_, line| drop(child.replace(line.to_owned())),
    );
    assert_eq!(result.unwrap_err(), "late");
    assert!(cleaned.exists());
    wait_until_gone(&child.borrow());
}

#[test]
fn a_failure_has_the_command_its_status_and_its_outputs() {
    let run_failing = |script: &str| stdout(&mut shell(script), TimeLimit::QUICK_QUERY).unwrap_err();
    let error = run_failing("echo half; printf 'sh: why\\n\\n  and how\\n' >&2; exit 3");
    assert_eq!(error.to_string(), "/bin/sh: why and how (exit status: 3)");
    let ProgramErrorKind::Failed { command, output } = error.kind else { panic!("{error}") };
    assert!(command.starts_with("/bin/sh -c echo half"), "{command}");
    assert_eq!((output.stdout.as_str(), output.status.code()), ("half\n", Some(3)));
    assert_eq!(run_failing("exit 1").to_string(), "/bin/sh: no message (exit status: 1)");
    assert_eq!(
        run_failing("seq 99 >&2; exit 1").to_string(),
        "/bin/sh: 1 2 3 4 ... 96 97 98 99 (exit status: 1)"
    );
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
fn locale_is_c_unless_the_command_overrides_it() {
    let locale = |command: &mut Command| stdout(command, TimeLimit::QUICK_QUERY).unwrap();
    assert_eq!(locale(&mut shell("echo $LC_ALL")), "C\n");
    assert_eq!(locale(shell("echo $LC_ALL").env_remove("LC_ALL")), "\n");
}
