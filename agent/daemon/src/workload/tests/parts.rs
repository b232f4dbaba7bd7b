//! Tests workloads with several parts or with OCF resources, especially when a part crashes or refuses to
//! stop.

use std::sync::Mutex;

use super::super::command::CommandDriver;
use super::super::driver::{PartDriver, PartTimeouts};
use super::super::ocf::OCF;
use super::*;

/// Builds a workload with one part for each pair of name and script. The scripts are modified to log every
/// start and stop, for [`take_log`] to read.
fn logging_workload(fixture: &Fixture, scripts: &[(&str, &str)]) -> WorkloadSpec {
    let part = |(name, script): &(&str, &str)| {
        fs::create_dir_all(fixture.dir.path().join(name)).unwrap();
        let logging_prelude = "[ \"$1\" = status ] || echo \"$1 ${PWD##*/}\" >>../log\ncase \"$1\" in";
        let path =
            fixture.script(&format!("{name}/service"), &script.replace("case \"$1\" in", logging_prelude));
        let argv = |action: &str| vec![path.clone(), action.to_owned()];
        let kind = PartKind::Command(part::Command {
            start: argv("start"),
            stop: argv("stop"),
            status: argv("status"),
        });
        WorkloadSpec::with_single_part(ID, "shop", kind, LONG_TIMEOUT).parts.remove(0)
    };
    WorkloadSpec { id: ID, name: "shop".to_owned(), parts: scripts.iter().map(part).collect() }
}

fn take_log(fixture: &Fixture) -> Vec<String> {
    let path = fixture.dir.path().join("log");
    let lines = fs::read_to_string(&path).unwrap_or_default().lines().map(str::to_owned).collect();
    drop(palisade_testing::remove_file(path));
    lines
}

fn kill(pid: &str) {
    let pid = nix::unistd::Pid::from_raw(pid.parse().unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_crashed_part_restarts_together_with_the_later_parts() {
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let spec = logging_workload(&fixture, &[("disk", SERVICE), ("db", SERVICE), ("web", SERVICE)]);
        let workload = WorkloadParts::new(&spec.clone(), &fixture.shared_state());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(take_log(&fixture), ["start disk", "start db", "start web"]);
        let pids = || ["disk/pid", "db/pid", "web/pid"].map(|file| fixture.read(file));
        let pids_before = pids();
        kill(&pids_before[1]);
        while is_alive(&pids_before[1]) {
            tokio::task::yield_now().await;
        }
        let description = "part 2 (command) has stopped".to_owned();
        assert_eq!(workload.status().await, ObservedState::PartlyRunning { description });
        let started_parts = Mutex::new(Vec::new());
        let on_part_start = |part: &str| started_parts.lock().unwrap().push(part.to_owned());
        assert_eq!(workload.start(&on_part_start, StopSignal::new().1).await, Ok(ObservedState::Running));
        assert_eq!(*started_parts.lock().unwrap(), ["part 2 (command)", "part 3 (command)"]);
        assert_eq!(take_log(&fixture), ["stop web", "stop db", "start db", "start web"]);
        let pids_after = pids();
        assert!(pids_after.iter().all(|pid| is_alive(pid)) && !is_alive(&pids_before[2]));
        assert_eq!(pids_after[0], pids_before[0], "the earlier part keeps running");
        // If a part fails to restart, all other parts are stopped too, because the next attempt may be on
        // another host.
        fixture.script("db/service", &SERVICE.replace("> oom\n", "> oom\nexit 1\n"));
        kill(&pids_after[1]);
        let TaskError { reason, state_after } = start(&workload).await.unwrap_err();
        assert!(
            reason.starts_with("part 2 (command): ") && state_after == ObservedState::Stopped,
            "{reason}: {state_after:?}"
        );
        assert!(!pids_after.iter().any(|pid| is_alive(pid)));
    });
}

/// The workload does not count as stopped while any of its parts may still be running.
#[test]
#[ignore = "needs root"]
fn safe_1_a_failed_stop_does_not_hide_running_parts() {
    let fixture = Fixture::in_cgroup();
    let failing_stop = SERVICE.replace("stop) ", "stop) exit 5; ");
    let unkillable = "#!/bin/sh\ncase \"$1\" in\nstop) exit 5 ;;\nesac\n";
    run_async(async {
        // The part whose stop fails is killed, and the part before it is still stopped.
        let workload = WorkloadParts::new(
            &logging_workload(&fixture, &[("db", SERVICE), ("web", &failing_stop)]),
            &fixture.shared_state(),
        );
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let pids = ["db/pid", "web/pid"].map(|file| fixture.read(file));
        let TaskError { reason, state_after } = workload.stop().await.unwrap_err();
        assert!(reason.contains("part 2 (command): ") && reason.contains("exit status 5"), "{reason}");
        assert!(
            state_after == ObservedState::Stopped && !pids.iter().any(|pid| is_alive(pid)),
            "{state_after:?}"
        );
        // The second part fails to start, and the first part keeps running even after a kill.
        let failing_start = "#!/bin/sh\n[ \"$1\" = status ] && exit 3; exit 1\n";
        let workload = WorkloadParts::new(
            &logging_workload(&fixture, &[("disk", unkillable), ("web", failing_start)]),
            &fixture.shared_state(),
        );
        let TaskError { reason, state_after } = start(&workload).await.unwrap_err();
        assert!(reason.contains("part 2 (command): ") && reason.contains("part 1 (command): "), "{reason}");
        assert!(matches!(state_after, ObservedState::StoppedWithLeftovers { .. }), "{state_after:?}");
        assert!(workload.is_stop_blocked());
        assert_ne!(workload.kill().await.unwrap_err().state_after, ObservedState::Stopped);
    });
}

pub(super) fn resource(agent: &str, options: &[(&str, &str)]) -> PartSpec {
    let options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let kind =
        PartKind::Ocf(part::Ocf { provider: "heartbeat".to_owned(), agent: agent.to_owned(), options });
    PartSpec { kind, start_timeout: None, stop_timeout: None }
}

/// A global resource is visible from every host, and remains after a stop. An example is the DNS record that
/// the `dnsupdate` resource agent creates.
#[test]
#[ignore = "needs root"]
fn a_global_resource_counts_as_running_only_where_it_was_started() {
    const RECORD_AGENT: &str = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\necho $1 $OCF_RESKEY_CRM_meta_timeout >>told\n\
        case \"$1\" in\nstart) touch record ;;\n\
        monitor) [ \"$OCF_RESKEY_CRM_meta_interval\" = 10000 ] && [ -e record ] || exit 7 ;;\nesac\n";
    let fixture = Fixture::in_cgroup();
    let path = fixture.script("agent", RECORD_AGENT);
    let shared = fixture.shared_state();
    let driver = || {
        let argv = ["start", "stop", "monitor"].map(|action| vec![path.clone(), action.to_owned()]);
        let timeouts = PartTimeouts {
            start: Duration::from_secs(21),
            stop: Duration::from_secs(22),
            status: Duration::from_secs(23),
        };
        PartDriver::from(CommandDriver::new(
            shared.clone(),
            "7".to_owned(),
            "www",
            argv,
            timeouts,
            OCF,
            Vec::new(),
        ))
    };
    run_async(async {
        let resource = driver();
        assert_eq!(resource.start().await, Ok(ObservedState::Running));
        assert_eq!(
            fixture.read("told"),
            "start 21000\nmonitor 23000",
            "resource agents rely on being told their timeouts"
        );
        assert_eq!(
            driver().status().await,
            ObservedState::Running,
            "a restarted agent also finds the resource running"
        );
        assert_eq!(resource.stop().await, Ok(ObservedState::Stopped));
        assert!(
            fixture.dir.path().join("record").exists() && fixture.read("told").contains("\nstop 22000\n")
        );
        assert_eq!(resource.start().await, Ok(ObservedState::Running));
        assert_eq!(resource.kill().await, Ok(ObservedState::Stopped));
        assert!(
            fixture.read("told").contains("\nstop 2000\n"),
            "a kill gives the stop action a shorter timeout"
        );
    });
}

/// Uses two resource agents from Debian's package: one whose monitor action fails, and one whose
/// preconditions are not met.
#[test]
#[ignore = "needs root"]
fn a_failed_resource_is_stopped_before_its_restart() {
    let fixture = Fixture::in_cgroup();
    let path = |name: &str| fixture.dir.path().join(name).display().to_string();
    run_async(async {
        let monitor_hook = format!("test -e {}", path("serves"));
        let pid_file = path("pid");
        let program = ("binfile", "/bin/sleep");
        let options =
            [program, ("cmdline_options", "1000"), ("pidfile", &pid_file), ("monitor_hook", &monitor_hook)];
        let spec =
            WorkloadSpec { id: ID, name: "shop".to_owned(), parts: vec![resource("anything", &options)] };
        let workload = WorkloadParts::new(&spec, &fixture.shared_state());
        fs::write(path("serves"), "").unwrap();
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        palisade_testing::remove_file(path("serves")).unwrap();
        let description = "its status program reports a failure (exit status 1)".to_owned();
        assert_eq!(workload.status().await, ObservedState::PartlyRunning { description });
        // The resource restarts on the same host, after its stop action has terminated the old process.
        let old_pid = fs::read_to_string(&pid_file).unwrap();
        fs::write(path("serves"), "").unwrap();
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert!(!is_alive(old_pid.trim()));
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));

        // The `symlink` agent returns OCF_ERR_INSTALLED if a regular file exists at the path of the link.
        fs::write(path("link"), "").unwrap();
        let link = resource("symlink", &[("link", &path("link")), ("target", "/srv")]);
        let fixture = Fixture::in_cgroup();
        let spec = WorkloadSpec { id: ID, name: "shop".to_owned(), parts: vec![link] };
        let workload = WorkloadParts::new(&spec, &fixture.shared_state());
        assert_eq!(
            workload.status().await,
            ObservedState::Stopped,
            "the resource was never started on this host"
        );
        let TaskError { reason, state_after } = start(&workload).await.unwrap_err();
        assert!(reason.contains("/symlink: exit status 5, so it cannot run on this host"), "{reason}");
        assert_eq!(state_after, ObservedState::Stopped);
        assert_eq!(workload.status().await, ObservedState::Stopped, "another host may start the resource");
    });
}

#[test]
#[ignore = "needs root"]
fn two_monitor_timeouts_mark_a_resource_as_failed() {
    const HANGING_AGENT: &str = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\n\
        case \"$1\" in\nstart) touch runs ;;\nstop) rm -f runs hangs ;;\n\
        monitor) [ ! -e hangs ] || sleep 1000; [ -e runs ] || exit 7 ;;\nesac\n";
    let fixture = Fixture::in_cgroup();
    let path = fixture.script("agent", HANGING_AGENT);
    let argv = ["start", "stop", "monitor"].map(|action| vec![path.clone(), action.to_owned()]);
    let timeouts =
        PartTimeouts { start: LONG_TIMEOUT, stop: LONG_TIMEOUT, status: Duration::from_millis(500) };
    let shared = fixture.shared_state();
    let resource =
        PartDriver::from(CommandDriver::new(shared, "7".to_owned(), "www", argv, timeouts, OCF, Vec::new()));
    let make_monitor_hang = || fs::write(fixture.dir.path().join("hangs"), "").unwrap();
    run_async(async {
        make_monitor_hang();
        for _ in 0..2 {
            let state = resource.status().await;
            assert!(
                matches!(state, ObservedState::Unknown { .. }),
                "the resource was not started on this host: {state:?}"
            );
        }
        palisade_testing::remove_file(fixture.dir.path().join("hangs")).unwrap();
        assert_eq!(resource.start().await, Ok(ObservedState::Running));
        make_monitor_hang();
        let state = resource.status().await;
        assert!(
            matches!(state, ObservedState::Unknown { .. }),
            "a single timeout may be caused by a busy host: {state:?}"
        );
        let description = "its status program timed out after 0.5 s, 2 times in a row".to_owned();
        assert_eq!(resource.status().await, ObservedState::PartlyRunning { description });
        assert_eq!(resource.stop().await, Ok(ObservedState::Stopped));
    });
}

/// A running start program is not interrupted, because it could leave the part in an unknown state. The
/// remaining parts are not started.
#[test]
#[ignore = "needs root"]
fn a_stop_request_aborts_a_start_between_two_parts() {
    let fixture = Fixture::in_cgroup();
    let slow_start =
        SERVICE.replace("env > environment\n", "echo > begun; while [ ! -e go ]; do sleep 0.01; done\n");
    run_async(async {
        let spec = logging_workload(&fixture, &[("disk", &slow_start), ("db", SERVICE)]);
        let workload = WorkloadParts::new(&spec, &fixture.shared_state());
        let (stop_sender, stop_signal) = StopSignal::new();
        let stop = async {
            fixture.wait_for_line("disk/begun").await;
            stop_sender.send_replace(true);
            fs::write(fixture.dir.path().join("disk/go"), "").unwrap();
        };
        let (start_result, ()) = tokio::join!(workload.start(&|_: &str| (), stop_signal), stop);
        assert!(start_result.unwrap_err().reason.contains("is being stopped"));
        assert_eq!(take_log(&fixture), ["start disk"]);
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
    });
}

fn mount(arguments: &[&str]) {
    assert!(std::process::Command::new("mount").args(arguments).status().unwrap().success());
}

/// A bind mount shares its file system with unrelated processes, such as the agent or an operator's shell.
/// Unmounting it must not kill those.
#[test]
#[ignore = "needs root"]
fn an_unmount_kills_only_processes_that_use_the_mount() {
    // SAFETY: `unshare` takes no pointers, and affects only this thread, which exits with the test.
    assert_eq!(unsafe { nix::libc::unshare(nix::libc::CLONE_NEWNS) }, 0);
    mount(&["--make-rslave", "/"]);
    let fixture = Fixture::in_session();
    let path = |name: &str| fixture.dir.path().join(name).display().to_string();
    let disk = path("disk");
    fs::create_dir(&disk).unwrap();
    mount(&["-t", "tmpfs", "tmpfs", &disk]);
    for name in ["disk/data", "disk/other", "mounted"] {
        fs::create_dir(path(name)).unwrap();
    }
    let device = path("disk/data");
    let directory = path("mounted");
    let options = [("device", &*device), ("directory", &directory), ("fstype", "none"), ("options", "bind")];
    run_async(async {
        let spec =
            WorkloadSpec { id: ID, name: "shop".to_owned(), parts: vec![resource("Filesystem", &options)] };
        let workload = WorkloadParts::new(&spec, &fixture.shared_state());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let spawn_sleeper_in = |folder: &str| {
            std::process::Command::new("sleep").arg("1000").current_dir(folder).spawn().unwrap()
        };
        let mut unrelated_process = spawn_sleeper_in(&path("disk/other"));
        let mut mount_user = spawn_sleeper_in(&directory);
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        assert!(mount_user.try_wait().unwrap().is_some(), "a process that uses the mount must be killed");
        assert_eq!(
            unrelated_process.try_wait().unwrap(),
            None,
            "a process that does not use the mount must survive"
        );
        unrelated_process.kill().unwrap();
        unrelated_process.wait().unwrap();
    });
}

/// A part in an unknown state may still be running, so it needs the earlier parts until it has stopped.
#[test]
#[ignore = "needs root"]
fn a_rollback_stops_a_part_in_an_unknown_state_first() {
    let fixture = Fixture::in_cgroup();
    let unknown_status = SERVICE.replace("status) ", "status) [ ! -e pid ] || exit 1; exit 3; ");
    run_async(async {
        let spec = logging_workload(&fixture, &[("disk", SERVICE), ("db", &unknown_status)]);
        let workload = WorkloadParts::new(&spec, &fixture.shared_state());
        let TaskError { reason, state_after } = start(&workload).await.unwrap_err();
        assert_eq!(take_log(&fixture), ["start disk", "start db", "stop db", "stop disk"]);
        assert!(
            reason.contains("part 2 (command): ") && state_after == ObservedState::Stopped,
            "{reason}: {state_after:?}"
        );
        // This part keeps running even after a kill.
        let unkillable =
            "#!/bin/sh\ncd \"$(dirname \"$0\")\"\ncase \"$1\" in\nstart | stop) exit 5 ;;\nesac\n";
        logging_workload(&fixture, &[("disk", SERVICE), ("db", unkillable)]);
        let TaskError { state_after, .. } = start(&workload).await.unwrap_err();
        assert!(matches!(state_after, ObservedState::Unknown { .. }), "{state_after:?}");
        assert_eq!(
            take_log(&fixture),
            ["start disk", "start db", "stop db"],
            "the kill runs the stop program of the second part only"
        );
        assert!(is_alive(&fixture.read("disk/pid")));
    });
}
