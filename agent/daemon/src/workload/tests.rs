//! Tests workloads that run as real processes, which the agent tracks either by cgroup or by session. This
//! file also holds the fixtures that its submodules share.

mod agent;
mod parts;
mod status;
mod stop;

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use palisade_config::part;

use super::driver::{ProcessTracking, SharedDriverState, StopSignal};
use super::parts::WorkloadParts;
use super::*;
use crate::testing::{TempDir, run_async};

const LONG_TIMEOUT: Duration = Duration::from_secs(20);
/// A timeout for programs that are meant to hang. It is long enough for them to reach that point even on a
/// busy machine.
const HANG_TIMEOUT: Duration = Duration::from_secs(2);
const ID: WorkloadId = WorkloadId(7);

/// A typical service script: `start` leaves a background process, `stop` kills it, and `status` exits with
/// the LSB init script codes. The background process writes output continuously.
pub(super) const SERVICE: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit 9
case "$1" in
start)
    env > environment
    (while :; do echo still here; sleep 0.01; done) &
    echo $! > pid
    cat /proc/$!/oom_score_adj > oom
    ;;
stop) [ ! -e pid ] || kill "$(cat pid)"; rm -f pid ;;
status) [ -e pid ] && [ -d "/proc/$(cat pid)" ] && ! grep -q '^State:.Z' "/proc/$(cat pid)/status" || exit 3 ;;
esac
"#;

/// A temporary directory and, optionally, a cgroup in which a test runs its workload.
pub(super) struct Fixture {
    pub(super) dir: TempDir,
    process_tracking: ProcessTracking,
    cgroup: Option<TestCgroup>,
}

impl Fixture {
    pub(super) fn in_cgroup() -> Self {
        let cgroup = TestCgroup::new();
        Self {
            dir: TempDir::new(),
            process_tracking: ProcessTracking::Cgroups(cgroup.0.clone()),
            cgroup: Some(cgroup),
        }
    }

    pub(super) fn in_session() -> Self {
        Self { dir: TempDir::new(), process_tracking: ProcessTracking::Sessions, cgroup: None }
    }

    /// Creates the state that all drivers share, as a freshly started agent would.
    pub(super) fn shared_state(&self) -> Arc<SharedDriverState> {
        Arc::new(SharedDriverState::with_process_tracking(
            WorkloadOptions::new(self.dir.path().to_owned()),
            self.process_tracking.clone(),
        ))
    }

    /// Writes an executable script to the temporary directory, and returns its path.
    pub(super) fn script(&self, name: &str, text: &str) -> String {
        use std::os::unix::fs::PermissionsExt;
        let path = self.dir.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Installs `script`, and returns a workload that runs it with `start`, `stop` or `status`.
    fn spec(&self, script: &str) -> WorkloadSpec {
        let path = self.script("service", script);
        let argv = |action: &str| vec![path.clone(), action.to_owned()];
        let kind = PartKind::Command(part::Command {
            start: argv("start"),
            stop: argv("stop"),
            status: argv("status"),
        });
        WorkloadSpec::with_single_part(ID, "db", kind, LONG_TIMEOUT)
    }

    pub(super) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).unwrap().trim().to_owned()
    }

    /// Waits until `file` contains a complete line, and returns that line.
    pub(super) async fn wait_for_line(&self, file: &str) -> String {
        loop {
            let text = fs::read_to_string(self.dir.path().join(file)).unwrap_or_default();
            if let Some((line, _)) = text.split_once('\n') {
                return line.to_owned();
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Kills the services that the test has left running. Their scripts change into the temporary directory.
impl Drop for Fixture {
    fn drop(&mut self) {
        for entry in palisade_testing::read_dir("/proc").into_iter().flatten().flatten() {
            if fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd.starts_with(self.dir.path()))
                && let Ok(pid) = entry.file_name().to_string_lossy().parse()
            {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL);
            }
        }
    }
}

/// A temporary cgroup. Dropping it kills its processes and removes it.
struct TestCgroup(PathBuf);

impl TestCgroup {
    fn new() -> Self {
        static NEXT_ID: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        let next = NEXT_ID.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let mount = cgroup::mount_point()
            .expect("this test needs cgroup2 mounted at /sys/fs/cgroup or /sys/fs/cgroup/unified");
        let path = mount.join(format!("palisade-test-{}-{next}", std::process::id()));
        fs::create_dir(&path).expect("this test needs root, to make a cgroup");
        Self(path)
    }
}

impl Drop for TestCgroup {
    fn drop(&mut self) {
        drop(fs::write(self.0.join("cgroup.kill"), "1"));
        let children =
            palisade_testing::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in children.filter(|path| path.is_dir()).chain([self.0.clone()]) {
            for _ in 0..1_000_000 {
                if palisade_os::destroy::remove_empty_folder(&path).is_ok() || !path.exists() {
                    break;
                }
                std::thread::yield_now();
            }
        }
    }
}

pub(super) fn is_alive(pid: &str) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    !status.is_empty() && !status.contains("State:\tZ")
}

/// Starts a workload with a stop signal that never fires.
pub(super) async fn start(workload: &WorkloadParts) -> Result<ObservedState, TaskError> {
    workload.start(&|_: &str| (), StopSignal::new().1).await
}

#[test]
#[ignore = "needs root"]
fn a_command_workload_can_be_started_and_stopped() {
    for fixture in [Fixture::in_cgroup(), Fixture::in_session()] {
        run_async(async {
            let workload = WorkloadParts::new(&fixture.spec(SERVICE), &fixture.shared_state());
            assert_eq!(workload.status().await, ObservedState::Stopped);
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            let pid = fixture.read("pid");
            assert!(is_alive(&pid));
            assert_eq!(workload.status().await, ObservedState::Running);
            assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
            assert!(!is_alive(&pid));
            assert_eq!(workload.autostart().await.0, Autostart::Off);
        });
    }
}

/// The first part is the `Dummy` resource agent from Debian's package, which keeps a state file while it is
/// running.
#[test]
#[ignore = "needs root"]
fn several_parts_start_in_order_and_are_killed_together() {
    let fixture = Fixture::in_cgroup();
    let resource = |options: &[(&str, String)]| {
        let options = options.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
        PartKind::Ocf(part::Ocf { provider: "heartbeat".to_owned(), agent: "Dummy".to_owned(), options })
    };
    let state_file = fixture.dir.path().join("state");
    let dummy = WorkloadSpec::with_single_part(
        ID,
        "db",
        resource(&[("state", state_file.display().to_string())]),
        LONG_TIMEOUT,
    );
    let with_dummy_first = |second: WorkloadSpec| WorkloadSpec {
        parts: [dummy.parts.clone(), second.parts].concat(),
        ..dummy.clone()
    };
    run_async(async {
        let workload = WorkloadParts::new(&with_dummy_first(fixture.spec(SERVICE)), &fixture.shared_state());
        assert_eq!(workload.status().await, ObservedState::Stopped);
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let pid = fixture.read("pid");
        assert!(is_alive(&pid) && state_file.exists());
        palisade_testing::remove_file(&state_file).unwrap();
        let state = workload.status().await;
        let description = "part 1 (ocf heartbeat:Dummy) has stopped".to_owned();
        assert_eq!(state, ObservedState::PartlyRunning { description });
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        assert!(!is_alive(&pid));
        // If a part cannot start, the parts before it are stopped again.
        fixture.spec("#!/bin/sh\n[ \"$1\" = status ] && exit 3; exit 1\n");
        let TaskError { reason, state_after } = start(&workload).await.unwrap_err();
        assert!(
            reason.starts_with("part 2 (command): ") && state_after == ObservedState::Stopped,
            "{reason}: {state_after:?}"
        );
        assert!(!state_file.exists());
    });
}

#[test]
#[ignore = "needs root"]
fn safe_6_a_workload_inherits_neither_the_agents_environment_nor_its_oom_score() {
    let fixture = Fixture::in_cgroup();
    // Give the agent a different OOM score than the workload should get. The score is raised because lowering
    // it requires privileges.
    fs::write("/proc/self/oom_score_adj", "500").unwrap();
    run_async(async {
        let workload = WorkloadParts::new(&fixture.spec(SERVICE), &fixture.shared_state());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
    });
    fs::write("/proc/self/oom_score_adj", "0").unwrap();
    let environment = fixture.read("environment");
    let names: Vec<&str> = environment.lines().filter_map(|line| Some(line.split_once('=')?.0)).collect();
    let allowed = ["PATH", "LANG", "PALISADE_WORKLOAD", "PALISADE_RUN", "PWD", "OLDPWD", "SHLVL", "_"];
    assert!(names.iter().all(|name| allowed.contains(name)), "{names:?}");
    assert!(names.contains(&"PALISADE_WORKLOAD"));
    assert_eq!(fixture.read("oom"), "0");
}

/// A service that ignores SIGTERM, forks a grandchild in another session, and has a stop action that does
/// nothing.
pub(super) const STUBBORN_SERVICE: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit 9
case "$1" in
start)
    setsid sh -c 'trap "" TERM; echo $$ > pid; (trap "" TERM; sh -c "echo \$\$ > grandchild; exec sleep 1000"); sleep 1000' &
    while [ ! -s grandchild ]; do sleep 0.01; done
    ;;
stop) exit "${STOP_EXIT:-0}" ;;
status) [ -e pid ] && [ -d "/proc/$(cat pid)" ] && ! grep -q '^State:.Z' "/proc/$(cat pid)/status" || exit 3 ;;
esac
"#;

#[test]
#[ignore = "needs root"]
fn a_start_that_fails_or_hangs_leaves_nothing_running() {
    for (last_command, start_timeout, expected_reason) in [
        ("exit 1", LONG_TIMEOUT, "exit status 1"),
        ("exec sleep 1000", HANG_TIMEOUT, "ran longer than 2000 ms and was killed"),
    ] {
        for fixture in [Fixture::in_cgroup(), Fixture::in_session()] {
            run_async(async {
                let mut spec = fixture.spec(&SERVICE.replace("> oom\n", &format!("> oom\n{last_command}\n")));
                spec.parts[0].start_timeout = Some(start_timeout);
                let workload = WorkloadParts::new(&spec, &fixture.shared_state());
                let error = start(&workload).await.unwrap_err();
                assert_eq!(error.state_after, ObservedState::Stopped);
                assert!(
                    error.reason.contains("/service: ") && error.reason.contains(expected_reason),
                    "{error}"
                );
                assert!(!is_alive(&fixture.read("pid")));
            });
        }
    }
}

/// If the pid file never appears, the start returns the state that it has read last.
#[test]
#[ignore = "needs root"]
fn a_start_waits_briefly_for_the_pid_file() {
    let delayed_pid_file = SERVICE.replace("    echo $! > pid\n", "    (sleep 0.3; echo $! > pid) &\n");
    let no_pid_file = SERVICE.replace("    echo $! > pid\n", "");
    for (script, expected) in
        [(delayed_pid_file, ObservedState::Running), (no_pid_file, ObservedState::Stopped)]
    {
        let fixture = Fixture::in_cgroup();
        run_async(async {
            let workload = WorkloadParts::new(&fixture.spec(&script), &fixture.shared_state());
            assert_eq!(start(&workload).await, Ok(expected));
        });
    }
}

#[test]
fn a_non_executable_start_program_makes_the_workload_unstartable() {
    use std::os::unix::fs::PermissionsExt;
    let fixture = Fixture::in_session();
    let spec = fixture.spec(SERVICE);
    run_async(async {
        let workload = WorkloadParts::new(&spec, &fixture.shared_state());
        assert_eq!(workload.autostart().await.1, CanStart::Yes);
        fs::set_permissions(fixture.dir.path().join("service"), fs::Permissions::from_mode(0o644)).unwrap();
        let can_start = workload.autostart().await.1;
        assert!(
            matches!(&can_start, CanStart::No(reason) if reason.contains("is not executable")),
            "{can_start:?}"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn a_missing_program_is_reported_by_name() {
    let fixture = Fixture::in_cgroup();
    let mut spec = fixture.spec(SERVICE);
    if let PartKind::Command(part::Command { start, status, .. }) = &mut spec.parts[0].kind {
        start[0] = "/nonexistent/db".into();
        status[0] = "/nonexistent/db".into();
    }
    run_async(async {
        // The program is not reported as missing if an earlier part might mount its file system.
        let mut with_earlier_part = spec.clone();
        with_earlier_part.parts.insert(0, parts::resource("Dummy", &[]));
        let workload = WorkloadParts::new(&with_earlier_part, &fixture.shared_state());
        assert_eq!(workload.autostart().await.0, Autostart::Off);
        let workload = WorkloadParts::new(&spec, &fixture.shared_state());
        let not_installed = Autostart::NotInstalled { missing: "/nonexistent/db".into() };
        assert_eq!(workload.autostart().await.0, not_installed);
        assert_eq!(
            workload.status().await,
            ObservedState::Stopped,
            "the workload has never run on this host"
        );
        let error = start(&workload).await.unwrap_err();
        assert!(error.reason.starts_with("/nonexistent/db: No such file"), "{error}");
        assert_eq!(error.state_after, ObservedState::Stopped, "the start had no effect: {error}");
        assert_eq!(workload.status().await, ObservedState::Stopped, "other hosts may start the workload");
        // An output file shows that the workload has run on this host since boot, so it may still be running.
        fs::write(fixture.dir.path().join("workload-7.out"), "").unwrap();
        assert_eq!(
            workload.status().await,
            ObservedState::StatusProgramMissing { program: "/nonexistent/db".into() }
        );
    });
}

#[test]
#[ignore = "needs root"]
fn safe_12_the_output_of_a_running_workload_is_bounded() {
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let workload = WorkloadParts::new(&fixture.spec(SERVICE), &fixture.shared_state());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let output = fixture.dir.path().join("workload-7.out");
        let output_len = || fs::metadata(&output).unwrap().len();
        let file = fs::File::options().append(true).open(&output).unwrap();
        std::io::Write::write_all(&mut &file, &vec![b'x'; 2 * 1024 * 1024]).unwrap();
        assert_eq!(workload.status().await, ObservedState::Running);
        assert!(output_len() < 1024 * 1024, "{}", output_len());
        // The workload continues writing at the end of the truncated file.
        let truncated_len = output_len();
        while output_len() < truncated_len + 40 {
            tokio::task::yield_now().await;
        }
        assert!(output_len() < 1024 * 1024, "{}", output_len());
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
    });
}

/// The start program only exits once the agent has truncated its output.
#[test]
#[ignore = "needs root"]
fn safe_12_the_output_of_a_start_program_is_bounded() {
    let noisy_commands = "head -c 5000000 /dev/zero\n\
        while [ \"$(stat -c %s workload-7.out)\" -ge 5000000 ]; do sleep 0.01; done";
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let spec = fixture.spec(&SERVICE.replace("> oom\n", &format!("> oom\n{noisy_commands}\n")));
        let workload = WorkloadParts::new(&spec, &fixture.shared_state());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
    });
}

/// If a part fails to start, the parts before it are stopped again, in reverse.
#[test]
#[ignore = "needs root"]
fn the_parts_of_a_workload_start_and_stop_together() {
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let mut spec = fixture.spec(SERVICE);
        let dir = fixture.dir.path().join("second");
        fs::create_dir(&dir).unwrap();
        let path = fixture.script("second/service", SERVICE);
        let argv = |action: &str| vec![path.clone(), action.to_owned()];
        let kind = PartKind::Command(part::Command {
            start: argv("start"),
            stop: argv("stop"),
            status: argv("status"),
        });
        spec.parts.extend(WorkloadSpec::with_single_part(ID, "db", kind, LONG_TIMEOUT).parts);
        let workload = WorkloadParts::new(&spec.clone(), &fixture.shared_state());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let pids = [fixture.read("pid"), fixture.read("second/pid")];
        assert!(pids.iter().all(|pid| is_alive(pid)));
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        assert!(!pids.iter().any(|pid| is_alive(pid)));
        // The whole workload fails to start if its second part does.
        fixture.script("second/service", &SERVICE.replace("> oom\n", "> oom\nexit 1\n"));
        let error = start(&workload).await.unwrap_err();
        assert!(error.reason.contains("second/service: exit status 1"), "{error}");
        assert_eq!(workload.status().await, ObservedState::Stopped);
    });
}
