//! Tests that stopping or killing a workload leaves none of its processes behind.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::super::cgroup::Cgroup;
use super::*;

#[test]
#[ignore = "needs root"]
fn safe_3_a_kill_ends_every_process_of_a_workload_that_will_not_stop() {
    for fixture in [Fixture::in_cgroup(), Fixture::in_session()] {
        run_async(async {
            let workload = WorkloadParts::new(&fixture.spec(STUBBORN_SERVICE), &fixture.shared_state());
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            let pid = fixture.read("pid");
            let grandchild = fixture.read("grandchild");
            assert!(is_alive(&pid) && is_alive(&grandchild));
            assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
            assert!(!is_alive(&pid) && !is_alive(&grandchild));
        });
    }
}

#[test]
#[ignore = "needs root"]
fn processes_left_by_a_graceful_stop_are_killed() {
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let workload = WorkloadParts::new(&fixture.spec(STUBBORN_SERVICE), &fixture.shared_state());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let grandchild = fixture.read("grandchild");
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        assert!(!is_alive(&grandchild));
    });
}

#[test]
#[ignore = "needs root"]
fn a_stop_that_fails_or_hangs_falls_back_to_a_kill_and_reports_why() {
    let short_timeout = Duration::from_millis(200);
    for (stop, stop_timeout, expected_reason) in [
        ("exit 5", LONG_TIMEOUT, "exit status 5"),
        ("exec sleep 1000", short_timeout, "ran longer than 200 ms and was killed"),
    ] {
        let fixture = Fixture::in_cgroup();
        run_async(async {
            let mut spec = fixture.spec(&STUBBORN_SERVICE.replace(r#"exit "${STOP_EXIT:-0}""#, stop));
            spec.parts[0].stop_timeout = Some(stop_timeout);
            let workload = WorkloadParts::new(&spec, &fixture.shared_state());
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            let error = workload.stop().await.unwrap_err();
            assert_eq!(error.state_after, ObservedState::Stopped);
            assert!(error.reason.contains(expected_reason), "{error}");
            assert!(!is_alive(&fixture.read("grandchild")));
        });
    }
}

/// Returns a service script whose stop action waits for the process to exit.
fn service_with_blocking_stop() -> String {
    SERVICE.replace(
        r#"kill "$(cat pid)"; rm"#,
        r#"kill "$(cat pid)"; while "$0" status; do sleep 0.01; done; rm"#,
    )
}

#[test]
#[ignore = "needs root"]
fn a_suspended_process_is_resumed_so_that_it_can_be_stopped() {
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let workload =
            WorkloadParts::new(&fixture.spec(&service_with_blocking_stop()), &fixture.shared_state());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        signal_service(&fixture, Signal::SIGSTOP);
        while !fs::read_to_string(format!("/proc/{}/status", fixture.read("pid").trim()))
            .unwrap()
            .contains("State:\tT")
        {
            tokio::task::yield_now().await;
        }
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
    });
}

#[test]
#[ignore = "needs root"]
fn a_restart_kills_a_hung_service_after_the_timeout() {
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let mut spec =
            fixture.spec(&service_with_blocking_stop().replace("(while :", "(trap '' TERM; while :"));
        spec.parts[0].stop_timeout = Some(Duration::from_hours(1));
        let workload = WorkloadParts::new(&spec, &fixture.shared_state());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let hung_pid = fixture.read("pid");
        let (_sender, stop_signal) = StopSignal::new();
        let restart_result =
            workload.restart(0, Some(Duration::from_millis(200)), &|_| {}, stop_signal).await;
        assert_eq!(restart_result, Ok(ObservedState::Running));
        assert!(!is_alive(&hung_pid) && is_alive(&fixture.read("pid")));
    });
}

#[test]
#[ignore = "needs root"]
fn the_exit_watcher_reports_the_exit_of_the_last_process() {
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let workload = WorkloadParts::new(&fixture.spec(SERVICE), &fixture.shared_state());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let exited = tokio::sync::Notify::new();
        let on_exit = || exited.notify_one();
        let kill_and_await_exit = async {
            signal_service(&fixture, Signal::SIGKILL);
            exited.notified().await;
        };
        tokio::select! {
            biased;
            () = workload.watch_for_exit(&on_exit) => panic!("the watcher has ended"),
            () = kill_and_await_exit => assert_eq!(workload.status().await, ObservedState::Stopped),
        }
    });
}

fn signal_service(fixture: &Fixture, signal: Signal) {
    kill(Pid::from_raw(fixture.read("pid").trim().parse().unwrap()), signal).unwrap();
}

#[test]
#[ignore = "needs root"]
fn signalling_each_process_also_reaches_child_cgroups() {
    let parent = TestCgroup::new();
    let child_cgroup = parent.0.join("below");
    fs::create_dir(&child_cgroup).unwrap();
    let mut sleepers: Vec<_> = [&parent.0, &child_cgroup]
        .map(|cgroup| {
            let script = format!("echo 0 > {}/cgroup.procs && exec sleep 1000", cgroup.display());
            std::process::Command::new("sh").args(["-c", &script]).spawn().unwrap()
        })
        .into();
    let cgroup = Cgroup::new(parent.0.clone());
    run_async(async {
        while !Cgroup::new(child_cgroup.clone()).is_populated().unwrap()
            || fs::read(parent.0.join("cgroup.procs")).unwrap().is_empty()
        {
            tokio::task::yield_now().await;
        }
        while cgroup.is_populated().unwrap() {
            cgroup.signal_each(Signal::SIGKILL).unwrap();
            tokio::task::yield_now().await;
        }
    });
    for sleeper in &mut sleepers {
        assert!(!sleeper.wait().unwrap().success());
    }
    palisade_os::destroy::remove_empty_folder(&child_cgroup).unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_missing_or_empty_cgroup_can_be_killed_and_removed() {
    let parent = TestCgroup::new();
    let cgroup = Cgroup::new(parent.0.join("w"));
    run_async(async {
        assert!(!cgroup.is_populated().unwrap());
        assert!(cgroup.kill(LONG_TIMEOUT).await.unwrap());
        drop(cgroup.open_procs_file().unwrap());
        assert!(parent.0.join("w").exists());
        assert!(cgroup.kill(LONG_TIMEOUT).await.unwrap());
        cgroup.remove();
        assert!(!parent.0.join("w").exists());
    });
}

/// The work of this service happens outside its own processes, and its stop program exceeds the time limit of
/// a kill.
#[test]
#[ignore = "needs root"]
fn a_slow_stop_program_finishes_in_the_background_after_a_kill() {
    let script = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\ncase $1 in\nstart) touch work ;;\nstop) sleep 3; rm work ;;\n\
                  status) [ -e work ] || exit 3 ;;\nesac\n";
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let workload = WorkloadParts::new(&fixture.spec(script), &fixture.shared_state());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert!(workload.kill().await.is_err());
        let kill_loop = async { while workload.kill().await != Ok(ObservedState::Stopped) {} };
        tokio::time::timeout(LONG_TIMEOUT, kill_loop).await.expect("each kill interrupts the stop program");
        assert!(!fixture.dir.path().join("work").exists());
    });
}
