//! Workloads as real processes, in cgroups and in sessions.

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

const LONG: Duration = Duration::from_secs(20);
/// Until a program that is to hang has come to it, on a machine that is busy too.
const ENOUGH: Duration = Duration::from_secs(2);
const ID: WorkloadId = WorkloadId(7);

/// A service as people write them: start leaves a process behind, stop ends it, status answers as the LSB says. Its process
/// writes to its output all the time.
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

/// One workload on a host of the test's own.
pub(super) struct Bench {
    pub(super) dir: TempDir,
    place: ProcessTracking,
    cgroup: Option<TestCgroup>,
}

impl Bench {
    pub(super) fn in_cgroup() -> Self {
        let cgroup = TestCgroup::new();
        Self { dir: TempDir::new(), place: ProcessTracking::Cgroups(cgroup.0.clone()), cgroup: Some(cgroup) }
    }

    pub(super) fn in_session() -> Self {
        Self { dir: TempDir::new(), place: ProcessTracking::Sessions, cgroup: None }
    }

    pub(super) fn host(&self) -> Arc<SharedDriverState> {
        Arc::new(SharedDriverState::with_process_tracking(
            WorkloadOptions::new(self.dir.path().to_owned()),
            self.place.clone(),
        ))
    }

    pub(super) fn script(&self, name: &str, text: &str) -> String {
        use std::os::unix::fs::PermissionsExt;
        let path = self.dir.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn spec(&self, script: &str) -> WorkloadSpec {
        let path = self.script("service", script);
        let argv = |word: &str| vec![path.clone(), word.to_owned()];
        let kind = PartKind::Command(part::Command {
            start: argv("start"),
            stop: argv("stop"),
            status: argv("status"),
        });
        WorkloadSpec::with_single_part(ID, "db", kind, LONG)
    }

    pub(super) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).unwrap().trim().to_owned()
    }

    /// Waits until a file is there with a whole line in it.
    pub(super) async fn line_in(&self, file: &str) -> String {
        loop {
            let text = fs::read_to_string(self.dir.path().join(file)).unwrap_or_default();
            if let Some((line, _)) = text.split_once('\n') {
                return line.to_owned();
            }
            tokio::task::yield_now().await;
        }
    }
}

/// A cgroup2 for one test.
struct TestCgroup(PathBuf);

impl TestCgroup {
    fn new() -> Self {
        static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        let next = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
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
        let below =
            palisade_testing::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in below.filter(|path| path.is_dir()).chain([self.0.clone()]) {
            for _ in 0..1_000_000 {
                if palisade_os::destroy::remove_empty_folder(&path).is_ok() || !path.exists() {
                    break;
                }
                std::thread::yield_now();
            }
        }
    }
}

pub(super) fn alive(pid: &str) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    !status.is_empty() && !status.contains("State:\tZ")
}

/// Starts a workload that no other order stops meanwhile.
pub(super) async fn start(workload: &WorkloadParts) -> Result<ObservedState, TaskError> {
    workload.start(&|_: &str| (), StopSignal::new().1).await
}

#[test]
#[ignore = "needs root"]
fn a_workload_starts_runs_and_stops() {
    for bench in [Bench::in_cgroup(), Bench::in_session()] {
        run_async(async {
            let workload = WorkloadParts::new(&bench.spec(SERVICE), &bench.host());
            assert_eq!(workload.status().await, ObservedState::Stopped);
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            let pid = bench.read("pid");
            assert!(alive(&pid));
            assert_eq!(workload.status().await, ObservedState::Running);
            assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
            assert!(!alive(&pid));
            assert_eq!(workload.autostart().await.0, Autostart::Off);
        });
    }
}

/// The first one is a resource agent of Debian's package, which keeps a file for as long as it runs.
#[test]
#[ignore = "needs root"]
fn several_parts_start_in_order_and_end_together() {
    let bench = Bench::in_cgroup();
    let resource = |options: &[(&str, String)]| {
        let options = options.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
        PartKind::Ocf(part::Ocf { provider: "heartbeat".to_owned(), agent: "Dummy".to_owned(), options })
    };
    let state_file = bench.dir.path().join("state");
    let dummy = WorkloadSpec::with_single_part(
        ID,
        "db",
        resource(&[("state", state_file.display().to_string())]),
        LONG,
    );
    let both = |second: WorkloadSpec| WorkloadSpec {
        parts: [dummy.parts.clone(), second.parts].concat(),
        ..dummy.clone()
    };
    run_async(async {
        let workload = WorkloadParts::new(&both(bench.spec(SERVICE)), &bench.host());
        assert_eq!(workload.status().await, ObservedState::Stopped);
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let pid = bench.read("pid");
        assert!(alive(&pid) && state_file.exists());
        palisade_testing::remove_file(&state_file).unwrap();
        let seen = workload.status().await;
        let what = "part 1 (ocf heartbeat:Dummy) has stopped".to_owned();
        assert_eq!(seen, ObservedState::PartlyRunning { description: what });
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        assert!(!alive(&pid));
        // If a part cannot start, the parts before it are stopped again.
        bench.spec("#!/bin/sh\n[ \"$1\" = status ] && exit 3; exit 1\n");
        let TaskError { reason, state_after: after } = start(&workload).await.unwrap_err();
        assert!(reason.starts_with("part 2 (command): ") && after == ObservedState::Stopped, "{reason}: {after:?}");
        assert!(!state_file.exists());
    });
}

#[test]
#[ignore = "needs root"]
fn safe_6_a_workload_sees_nothing_of_the_agents_environment_nor_its_protection() {
    let bench = Bench::in_cgroup();
    // The agent's value is another one than the workload's; raised, because that takes no privilege.
    fs::write("/proc/self/oom_score_adj", "500").unwrap();
    run_async(async {
        let workload = WorkloadParts::new(&bench.spec(SERVICE), &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
    });
    fs::write("/proc/self/oom_score_adj", "0").unwrap();
    let environment = bench.read("environment");
    let names: Vec<&str> = environment.lines().filter_map(|line| Some(line.split_once('=')?.0)).collect();
    let known = ["PATH", "LANG", "PALISADE_WORKLOAD", "PALISADE_RUN", "PWD", "OLDPWD", "SHLVL", "_"];
    assert!(names.iter().all(|name| known.contains(name)), "{names:?}");
    assert!(names.contains(&"PALISADE_WORKLOAD"));
    assert_eq!(bench.read("oom"), "0");
}

/// Ignores SIGTERM, forks a grandchild into another session, and has a stop program that does nothing.
pub(super) const STUBBORN: &str = r#"#!/bin/sh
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
    for (end, start_timeout, said) in [
        ("exit 1", LONG, "exit status 1"),
        ("exec sleep 1000", ENOUGH, "ran longer than 2000 ms and was killed"),
    ] {
        for bench in [Bench::in_cgroup(), Bench::in_session()] {
            run_async(async {
                let mut spec = bench.spec(&SERVICE.replace("> oom\n", &format!("> oom\n{end}\n")));
                spec.parts[0].start_timeout = Some(start_timeout);
                let workload = WorkloadParts::new(&spec, &bench.host());
                let error = start(&workload).await.unwrap_err();
                assert_eq!(error.state_after, ObservedState::Stopped);
                assert!(error.reason.contains("/service: ") && error.reason.contains(said), "{error}");
                assert!(!alive(&bench.read("pid")));
            });
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_start_reads_as_running_once_it_does_and_as_it_reads_if_it_never_does() {
    let late = SERVICE.replace("    echo $! > pid\n", "    (sleep 0.3; echo $! > pid) &\n");
    let never = SERVICE.replace("    echo $! > pid\n", "");
    for (script, read) in [(late, ObservedState::Running), (never, ObservedState::Stopped)] {
        let bench = Bench::in_cgroup();
        run_async(async {
            let workload = WorkloadParts::new(&bench.spec(&script), &bench.host());
            assert_eq!(start(&workload).await, Ok(read));
        });
    }
}

#[test]
fn a_start_program_that_is_not_executable_cannot_start() {
    use std::os::unix::fs::PermissionsExt;
    let bench = Bench::in_session();
    let spec = bench.spec(SERVICE);
    run_async(async {
        let workload = WorkloadParts::new(&spec, &bench.host());
        assert_eq!(workload.autostart().await.1, CanStart::Yes);
        fs::set_permissions(bench.dir.path().join("service"), fs::Permissions::from_mode(0o644)).unwrap();
        let answer = workload.autostart().await.1;
        assert!(matches!(&answer, CanStart::No(reason) if reason.contains("is not executable")), "{answer:?}");
    });
}

#[test]
#[ignore = "needs root"]
fn a_program_that_is_missing_is_named() {
    let bench = Bench::in_cgroup();
    let mut spec = bench.spec(SERVICE);
    if let PartKind::Command(part::Command { start, status, .. }) = &mut spec.parts[0].kind {
        start[0] = "/nonexistent/db".into();
        status[0] = "/nonexistent/db".into();
    }
    run_async(async {
        // An earlier part may mount it.
        let mut mounted = spec.clone();
        mounted.parts.insert(0, parts::resource("Dummy", &[]));
        let workload = WorkloadParts::new(&mounted, &bench.host());
        assert_eq!(workload.autostart().await.0, Autostart::Off);
        let workload = WorkloadParts::new(&spec, &bench.host());
        let absent = Autostart::NotInstalled { missing: "/nonexistent/db".into() };
        assert_eq!(workload.autostart().await.0, absent);
        assert_eq!(workload.status().await, ObservedState::Stopped, "it was never here");
        let error = start(&workload).await.unwrap_err();
        assert!(error.reason.starts_with("/nonexistent/db: No such file"), "{error}");
        assert_eq!(error.state_after, ObservedState::Stopped, "nothing was begun: {error}");
        assert_eq!(workload.status().await, ObservedState::Stopped, "other hosts may start it");
        // Its output: it has run here in this boot.
        fs::write(bench.dir.path().join("workload-7.out"), "").unwrap();
        assert_eq!(
            workload.status().await,
            ObservedState::StatusProgramMissing { program: "/nonexistent/db".into() }
        );
    });
}

#[test]
#[ignore = "needs root"]
fn safe_12_what_a_workload_says_while_it_runs_is_bounded() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let workload = WorkloadParts::new(&bench.spec(SERVICE), &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let output = bench.dir.path().join("workload-7.out");
        let len = || fs::metadata(&output).unwrap().len();
        let file = fs::File::options().append(true).open(&output).unwrap();
        std::io::Write::write_all(&mut &file, &vec![b'x'; 2 * 1024 * 1024]).unwrap();
        assert_eq!(workload.status().await, ObservedState::Running);
        assert!(len() < 1024 * 1024, "{}", len());
        // It goes on at the new end.
        let cut = len();
        while len() < cut + 40 {
            tokio::task::yield_now().await;
        }
        assert!(len() < 1024 * 1024, "{}", len());
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
    });
}

/// It ends only once what it has said is dropped.
#[test]
#[ignore = "needs root"]
fn safe_12_what_a_start_program_says_is_bounded() {
    let talks = "head -c 5000000 /dev/zero\n\
        while [ \"$(stat -c %s workload-7.out)\" -ge 5000000 ]; do sleep 0.01; done";
    let bench = Bench::in_cgroup();
    run_async(async {
        let spec = bench.spec(&SERVICE.replace("> oom\n", &format!("> oom\n{talks}\n")));
        let workload = WorkloadParts::new(&spec, &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
    });
}

/// If a part fails to start, the parts before it are stopped again, in reverse.
#[test]
#[ignore = "needs root"]
fn the_parts_of_a_workload_start_and_end_together() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let mut spec = bench.spec(SERVICE);
        let dir = bench.dir.path().join("second");
        fs::create_dir(&dir).unwrap();
        let path = bench.script("second/service", SERVICE);
        let argv = |word: &str| vec![path.clone(), word.to_owned()];
        let kind = PartKind::Command(part::Command {
            start: argv("start"),
            stop: argv("stop"),
            status: argv("status"),
        });
        spec.parts.extend(WorkloadSpec::with_single_part(ID, "db", kind, LONG).parts);
        let workload = WorkloadParts::new(&spec.clone(), &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let pids = [bench.read("pid"), bench.read("second/pid")];
        assert!(pids.iter().all(|pid| alive(pid)));
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        assert!(!pids.iter().any(|pid| alive(pid)));
        // The workload needs both of them.
        bench.script("second/service", &SERVICE.replace("> oom\n", "> oom\nexit 1\n"));
        let error = start(&workload).await.unwrap_err();
        assert!(error.reason.contains("second/service: exit status 1"), "{error}");
        assert_eq!(workload.status().await, ObservedState::Stopped);
    });
}
