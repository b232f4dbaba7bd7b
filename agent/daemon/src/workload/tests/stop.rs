//! Stops and kills: nothing of a workload may be left.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::super::cgroup::Cgroup;
use super::*;

#[test]
#[ignore = "needs root"]
fn safe_3_a_kill_ends_every_process_of_a_workload_that_will_not_stop() {
    for bench in [Bench::in_cgroup(), Bench::in_session()] {
        run_async(async {
            let workload = WorkloadParts::new(&bench.spec(STUBBORN), &bench.host());
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            let (pid, grandchild) = (bench.read("pid"), bench.read("grandchild"));
            assert!(alive(&pid) && alive(&grandchild));
            assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
            assert!(!alive(&pid) && !alive(&grandchild));
        });
    }
}

#[test]
#[ignore = "needs root"]
fn what_a_graceful_stop_leaves_behind_is_swept_up() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let workload = WorkloadParts::new(&bench.spec(STUBBORN), &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let grandchild = bench.read("grandchild");
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        assert!(!alive(&grandchild));
    });
}

#[test]
#[ignore = "needs root"]
fn a_stop_that_fails_or_hangs_becomes_a_kill_and_says_so() {
    let short = Duration::from_millis(200);
    for (stop, stop_timeout, said) in [
        ("exit 5", LONG, "exit status 5"),
        ("exec sleep 1000", short, "ran longer than 200 ms and was killed"),
    ] {
        let bench = Bench::in_cgroup();
        run_async(async {
            let mut spec = bench.spec(&STUBBORN.replace(r#"exit "${STOP_EXIT:-0}""#, stop));
            spec.parts[0].stop_timeout = Some(stop_timeout);
            let workload = WorkloadParts::new(&spec, &bench.host());
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            let error = workload.stop().await.unwrap_err();
            assert_eq!(error.state_after, ObservedState::Stopped);
            assert!(error.reason.contains(said), "{error}");
            assert!(!alive(&bench.read("grandchild")));
        });
    }
}

/// Its stop program waits for the end of the process.
fn patient_service() -> String {
    SERVICE.replace(
        r#"kill "$(cat pid)"; rm"#,
        r#"kill "$(cat pid)"; while "$0" status; do sleep 0.01; done; rm"#,
    )
}

#[test]
#[ignore = "needs root"]
fn a_stopped_process_is_continued_for_its_stop_program() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let workload = WorkloadParts::new(&bench.spec(&patient_service()), &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        signal(&bench, Signal::SIGSTOP);
        while !fs::read_to_string(format!("/proc/{}/status", bench.read("pid").trim()))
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
fn a_service_that_hangs_is_killed_at_its_limit_and_started_again() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let mut spec = bench.spec(&patient_service().replace("(while :", "(trap '' TERM; while :"));
        spec.parts[0].stop_timeout = Some(Duration::from_hours(1));
        let workload = WorkloadParts::new(&spec, &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let (hung, (_sender, stops)) = (bench.read("pid"), StopSignal::new());
        let restarted = workload.restart(0, Some(Duration::from_millis(200)), &|_| {}, stops).await;
        assert_eq!(restarted, Ok(ObservedState::Running));
        assert!(!alive(&hung) && alive(&bench.read("pid")));
    });
}

#[test]
#[ignore = "needs root"]
fn the_end_of_the_last_process_is_announced() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let workload = WorkloadParts::new(&bench.spec(SERVICE), &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let ended = tokio::sync::Notify::new();
        let (end, killed) = (|| ended.notify_one(), async {
            signal(&bench, Signal::SIGKILL);
            ended.notified().await;
        });
        tokio::select! {
            biased;
            () = workload.watch_for_exit(&end) => panic!("the watcher has ended"),
            () = killed => assert_eq!(workload.status().await, ObservedState::Stopped),
        }
    });
}

fn signal(bench: &Bench, signal: Signal) {
    kill(Pid::from_raw(bench.read("pid").trim().parse().unwrap()), signal).unwrap();
}

#[test]
#[ignore = "needs root"]
fn without_cgroup_kill_every_process_is_met_one_by_one() {
    let parent = TestCgroup::new();
    let below = parent.0.join("below");
    fs::create_dir(&below).unwrap();
    let mut sleepers: Vec<_> = [&parent.0, &below]
        .map(|cgroup| {
            let enter = format!("echo 0 > {}/cgroup.procs && exec sleep 1000", cgroup.display());
            std::process::Command::new("sh").args(["-c", &enter]).spawn().unwrap()
        })
        .into();
    let cgroup = Cgroup::new(parent.0.clone());
    run_async(async {
        while !Cgroup::new(below.clone()).is_populated().unwrap()
            || fs::read(parent.0.join("cgroup.procs")).unwrap().is_empty()
        {
            tokio::task::yield_now().await;
        }
        while cgroup.is_populated().unwrap() {
            cgroup.signal_each(Signal::SIGKILL).unwrap();
            tokio::task::yield_now().await;
        }
    });
    sleepers.iter_mut().for_each(|sleeper| assert!(!sleeper.wait().unwrap().success()));
    palisade_os::destroy::remove_empty_folder(&below).unwrap();
}

#[test]
#[ignore = "needs root"]
fn an_emptied_cgroup_is_removed_and_one_that_is_gone_counts_as_empty() {
    let parent = TestCgroup::new();
    let cgroup = Cgroup::new(parent.0.join("w"));
    run_async(async {
        assert!(!cgroup.is_populated().unwrap());
        assert!(cgroup.kill(LONG).await.unwrap());
        drop(cgroup.open_procs_file().unwrap());
        assert!(parent.0.join("w").exists());
        assert!(cgroup.kill(LONG).await.unwrap());
        cgroup.remove();
        assert!(!parent.0.join("w").exists());
    });
}

/// Another program does the work of this service, and its stop takes longer than a kill may.
#[test]
#[ignore = "needs root"]
fn a_stop_program_that_is_too_slow_for_a_kill_gets_its_full_time_afterwards() {
    let script = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\ncase $1 in\nstart) touch work ;;\nstop) sleep 3; rm work ;;\n\
                  status) [ -e work ] || exit 3 ;;\nesac\n";
    let bench = Bench::in_cgroup();
    run_async(async {
        let workload = WorkloadParts::new(&bench.spec(script), &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert!(workload.kill().await.is_err());
        let ended = async { while workload.kill().await != Ok(ObservedState::Stopped) {} };
        tokio::time::timeout(LONG, ended).await.expect("each kill interrupts the stop program");
        assert!(!bench.dir.path().join("work").exists());
    });
}
