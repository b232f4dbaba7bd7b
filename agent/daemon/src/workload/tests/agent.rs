//! Workloads that outlive their agent or its configuration.

use std::os::unix::process::CommandExt;

use super::*;

#[test]
#[ignore = "needs root"]
fn a_workload_outlives_its_agent_and_the_next_agent_finds_and_kills_it() {
    for bench in [Bench::in_cgroup(), Bench::in_session()] {
        bench.script("service", SERVICE);
        let mut agent = std::process::Command::new(std::env::current_exe().unwrap());
        agent.args(["--exact", "--nocapture", "workload::tests::agent::an_agent_to_be_killed"]);
        agent.env("PALISADE_TEST_DIR", bench.dir.path()).stdout(std::process::Stdio::null());
        if let Some(cgroup) = &bench.cgroup {
            agent.env("PALISADE_TEST_CGROUP", &cgroup.0);
        }
        let mut agent = agent.process_group(0).spawn().unwrap();
        run_async(async {
            bench.line_in("started").await;
            // All of the agent's process group, as hard as can be.
            let group = nix::unistd::Pid::from_raw(i32::try_from(agent.id()).unwrap());
            nix::sys::signal::killpg(group, nix::sys::signal::Signal::SIGKILL).unwrap();
            agent.wait().unwrap();
            // The workload goes on writing to its output, which would end it by SIGPIPE if that had ended with the agent.
            let output = bench.dir.path().join("workload-7.out");
            let written = || fs::metadata(&output).unwrap().len();
            let before = written();
            while written() < before + 40 {
                tokio::task::yield_now().await;
            }
            let pid = bench.read("pid");
            assert!(alive(&pid));
            let workload = WorkloadParts::new(&bench.spec(SERVICE), &bench.host());
            assert_eq!(workload.status().await, ObservedState::Running);
            assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
            assert!(!alive(&pid));
        });
    }
}

/// Not a test by itself: the process that the test above kills.
#[test]
fn an_agent_to_be_killed() {
    let Some(dir) = std::env::var_os("PALISADE_TEST_DIR").map(PathBuf::from) else { return };
    let place = std::env::var_os("PALISADE_TEST_CGROUP")
        .map_or(ProcessTracking::Sessions, |path| ProcessTracking::Cgroups(path.into()));
    let path = dir.join("service").to_str().unwrap().to_owned();
    let argv = |word: &str| vec![path.clone(), word.to_owned()];
    let kind =
        PartKind::Command(part::Command { start: argv("start"), stop: argv("stop"), status: argv("status") });
    let spec = WorkloadSpec::with_single_part(ID, "db", kind, LONG);
    run_async(async {
        let workload = WorkloadParts::new(
            &spec,
            &Arc::new(SharedDriverState::with_process_tracking(WorkloadOptions::new(dir.clone()), place)),
        );
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        fs::write(dir.join("started"), "yes\n").unwrap();
        std::future::pending::<()>().await;
    });
}
