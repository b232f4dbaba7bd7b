//! Looks at a workload, by status programs of all kinds.

use super::super::command::CommandDriver;
use super::super::driver::PartDriver;
use super::*;

#[test]
#[ignore = "needs root"]
fn an_exit_status_is_read_as_the_lsb_says() {
    for (status, read) in [
        ("exit 0", Some(ObservedState::Running)),
        ("exit 3", Some(ObservedState::Stopped)),
        ("exit 1", None),
        ("kill -9 $$", None),
    ] {
        let bench = Bench::in_cgroup();
        run_async(async {
            let spec = bench.spec(&format!("#!/bin/sh\n{status}\n"));
            let observed = PartDriver::new(&spec, 0, &bench.host()).unwrap().status().await;
            match read {
                Some(read) => assert_eq!(observed, read),
                None => assert!(matches!(observed, ObservedState::Unknown { .. }), "{observed:?}"),
            }
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_status_program_that_talks_without_end_is_bounded() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let path = bench.script("yes", "#!/bin/sh\nyes | head -c 10000000\nexit 3\n");
        let program = process::ProgramSpec {
            argv: &[path],
            environment: &[],
            cgroup: None,
            output: process::OutputTarget::CaptureBeginning,
            timeout: LONG,
        };
        let ended = process::run(program).await.unwrap();
        assert_eq!((ended.status.code(), ended.output.len()), (Some(3), 16 * 1024 - 1));
    });
}

#[test]
#[ignore = "needs root"]
fn a_status_program_that_hangs_is_unknown_and_killed() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let spec = bench.spec("#!/bin/sh\ncd \"$(dirname \"$0\")\"; sleep 1000 &\necho $! > sleeper; wait\n");
        let driver = PartDriver::new(&spec, 0, &bench.host()).unwrap();
        let command = driver.downcast::<CommandDriver>();
        let observed = command.read_state(ENOUGH).await;
        assert!(
            matches!(&observed, ObservedState::Unknown { reason } if reason.contains("ran longer than 2000 ms and was killed")),
            "{observed:?}"
        );
        let sleeper = bench.line_in("sleeper").await;
        while alive(&sleeper) {
            tokio::task::yield_now().await;
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_status_program_that_not_even_sigkill_ends_is_not_started_again() {
    // A frozen process does not die: as near to a process on a dead NFS mount as a test gets.
    // Only the freezer of cgroup v1 does that, which Debian does not mount by itself.
    let hierarchy = std::env::temp_dir().join(format!("palisade-freezer-{}", std::process::id()));
    fs::create_dir(&hierarchy).unwrap();
    let mut mount = std::process::Command::new("mount");
    let mounted = mount.args(["-t", "cgroup", "-o", "freezer", "freezer"]).arg(&hierarchy).status();
    assert!(mounted.unwrap().success(), "this test needs the freezer of cgroup v1");
    let freezer = hierarchy.join(format!("palisade-test-{}", std::process::id()));
    fs::create_dir(&freezer).unwrap();
    let bench = Bench::in_cgroup();
    run_async(async {
        let path = freezer.display();
        let spec = bench.spec(&format!(
            "#!/bin/sh\ncd \"$(dirname \"$0\")\"; echo x >> runs\necho $$ > {path}/cgroup.procs\necho FROZEN > {path}/freezer.state\nexit 3\n"
        ));
        let driver = PartDriver::new(&spec, 0, &bench.host()).unwrap();
        let command = driver.downcast::<CommandDriver>();
        let observed = command.read_state(ENOUGH).await;
        assert!(
            matches!(&observed, ObservedState::Unknown { reason } if reason.contains("cannot be killed")),
            "{observed:?}"
        );
        for _ in 0..3 {
            let observed = command.read_state(LONG).await;
            assert!(
                matches!(&observed, ObservedState::Unknown { reason } if reason.contains("cannot be killed")),
                "{observed:?}"
            );
        }
        assert_eq!(bench.read("runs"), "x");
        fs::write(freezer.join("freezer.state"), "THAWED").unwrap();
        while fs::read_to_string(freezer.join("cgroup.procs")).is_ok_and(|procs| !procs.is_empty()) {
            tokio::task::yield_now().await;
        }
        bench.script("service", "#!/bin/sh\nexit 3\n");
        while command.read_state(LONG).await != ObservedState::Stopped {
            tokio::task::yield_now().await;
        }
    });
    palisade_os::destroy::remove_empty_folder(&freezer).unwrap();
    assert!(std::process::Command::new("umount").arg(&hierarchy).status().unwrap().success());
    palisade_os::destroy::remove_empty_folder(&hierarchy).unwrap();
}

/// SAFE-12: such looks come again and again, and hold a thread each.
#[test]
#[ignore = "needs root"]
fn while_a_look_for_a_program_hangs_no_other_one_is_begun() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let host = bench.host();
        let missing = || host.is_program_missing("/nonexistent/db".into());
        assert!(missing().await);
        let (go, hangs) = std::sync::mpsc::channel::<()>();
        let hanging = tokio::task::spawn_blocking(move || hangs.recv().is_ok());
        *host.program_lookup.lock().await = Some(hanging);
        assert!(!missing().await, "nothing is known");
        go.send(()).unwrap();
        while !missing().await {
            tokio::task::yield_now().await;
        }
    });
}

/// Like Debian's init scripts, it exits with 1 if the process is gone and the pid file is still there.
fn init_script() -> String {
    SERVICE
        .replace("status) [ -e pid ] &&", "status) [ -e pid ] || exit 3;")
        .replace("|| exit 3 ;;", "|| exit 1 ;;")
}

#[test]
#[ignore = "needs root"]
fn a_dead_service_with_a_pid_file_has_stopped_when_its_processes_are_gone() {
    for bench in [Bench::in_cgroup(), Bench::in_session()] {
        run_async(async {
            let spec = bench.spec(&init_script());
            let workload = WorkloadParts::new(&spec, &bench.host());
            for _ in 0..2 {
                assert_eq!(start(&workload).await, Ok(ObservedState::Running));
                assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
                assert_eq!(
                    WorkloadParts::new(&spec, &bench.host()).status().await,
                    ObservedState::Stopped,
                    "for the next agent"
                );
            }
        });
    }
}

#[test]
#[ignore = "needs root"]
fn safe_1_exit_status_1_proves_nothing_while_processes_may_exist() {
    let bench = Bench::in_cgroup();
    let is_unknown = |observed: ObservedState| matches!(observed, ObservedState::Unknown { .. });
    run_async(async {
        let workload = WorkloadParts::new(&bench.spec(&init_script()), &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        fs::write(bench.dir.path().join("pid"), "none").unwrap();
        assert!(is_unknown(workload.status().await));
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        // Another program does the work of this service, so its cgroup is always empty.
        let script = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\ncase $1 in\nstart) touch work ;;\nstatus) [ ! -e broken ] ;;\nesac\n";
        let workload = WorkloadParts::new(&bench.spec(script), &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        fs::write(bench.dir.path().join("broken"), "").unwrap();
        assert!(is_unknown(workload.status().await));
        assert!(is_unknown(workload.kill().await.unwrap()));
    });
}

/// The start hands the work to another program, and the status program never works.
#[test]
#[ignore = "needs root"]
fn safe_1_a_start_that_only_ever_reads_as_dead_is_ended_by_its_stop_program() {
    let script = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\ncase $1 in\nstart) touch work ;;\nstop) [ -e go ] && rm work ;;\n\
                  status) exit 1 ;;\nesac\n";
    let bench = Bench::in_cgroup();
    run_async(async {
        let workload = WorkloadParts::new(&bench.spec(script), &bench.host());
        assert!(matches!(start(&workload).await, Ok(ObservedState::Unknown { .. })));
        assert!(workload.kill().await.is_err());
        fs::write(bench.dir.path().join("go"), "").unwrap();
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        assert!(!bench.dir.path().join("work").exists());
    });
}
