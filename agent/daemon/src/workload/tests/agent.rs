//! Tests that a workload survives the death of the agent that started it.

use std::os::unix::process::CommandExt;

use super::*;

/// The next agent must find the workload running, and be able to kill it.
#[test]
#[ignore = "needs root"]
fn a_workload_outlives_its_agent() {
    for fixture in [Fixture::in_cgroup(), Fixture::in_session()] {
        fixture.script("service", SERVICE);
        let mut agent = std::process::Command::new(std::env::current_exe().unwrap());
        agent.args(["--exact", "--nocapture", "workload::tests::agent::an_agent_to_be_killed"]);
        agent.env("PALISADE_TEST_DIR", fixture.dir.path()).stdout(std::process::Stdio::null());
        if let Some(cgroup) = &fixture.cgroup {
            agent.env("PALISADE_TEST_CGROUP", &cgroup.0);
        }
        let mut agent = agent.process_group(0).spawn().unwrap();
        run_async(async {
            fixture.wait_for_line("started").await;
            // Kill the agent's whole process group.
            let group = nix::unistd::Pid::from_raw(i32::try_from(agent.id()).unwrap());
            nix::sys::signal::killpg(group, nix::sys::signal::Signal::SIGKILL).unwrap();
            agent.wait().unwrap();
            // The workload keeps writing output. It would die of SIGPIPE if its output were a pipe to the
            // agent.
            let output = fixture.dir.path().join("workload-7.out");
            let output_len = || fs::metadata(&output).unwrap().len();
            let initial_len = output_len();
            while output_len() < initial_len + 40 {
                tokio::task::yield_now().await;
            }
            let pid = fixture.read("pid");
            assert!(is_alive(&pid));
            let workload = WorkloadParts::new(&fixture.spec(SERVICE), &fixture.shared_state());
            assert_eq!(workload.status().await, ObservedState::Running);
            assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
            assert!(!is_alive(&pid));
        });
    }
}

/// Acts as the agent that the test above spawns and kills. Does nothing when run as an ordinary test.
#[test]
fn an_agent_to_be_killed() {
    let Some(dir) = std::env::var_os("PALISADE_TEST_DIR").map(PathBuf::from) else { return };
    let process_tracking = match std::env::var_os("PALISADE_TEST_CGROUP") {
        Some(path) => ProcessTracking::Cgroups(path.into()),
        None => ProcessTracking::Sessions,
    };
    let path = dir.join("service").to_str().unwrap().to_owned();
    let argv = |action: &str| vec![path.clone(), action.to_owned()];
    let kind =
        PartKind::Command(part::Command { start: argv("start"), stop: argv("stop"), status: argv("status") });
    let spec = WorkloadSpec::with_single_part(ID, "db", kind, LONG_TIMEOUT);
    run_async(async {
        let workload = WorkloadParts::new(
            &spec,
            &Arc::new(SharedDriverState::with_process_tracking(
                WorkloadOptions::new(dir.clone()),
                process_tracking,
            )),
        );
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        fs::write(dir.join("started"), "yes\n").unwrap();
        std::future::pending::<()>().await;
    });
}
