//! Stops and kills: nothing of a workload may be left.

use super::super::cgroup::Cgroup;
use super::*;

#[test]
#[ignore = "needs root"]
fn safe_3_a_kill_ends_every_process_of_a_workload_that_will_not_stop() {
    for bench in [Bench::in_cgroup(), Bench::in_session()] {
        run(async {
            let workload = Parts::new(&bench.spec(STUBBORN), &bench.host());
            assert_eq!(start(&workload).await, Ok(Observed::Running));
            let (pid, grandchild) = (bench.read("pid"), bench.read("grandchild"));
            assert!(alive(&pid) && alive(&grandchild));
            assert_eq!(workload.kill().await, Ok(Observed::Stopped));
            assert!(!alive(&pid) && !alive(&grandchild));
        });
    }
}

#[test]
#[ignore = "needs root"]
fn what_a_graceful_stop_leaves_behind_is_swept_up() {
    let bench = Bench::in_cgroup();
    run(async {
        let workload = Parts::new(&bench.spec(STUBBORN), &bench.host());
        assert_eq!(start(&workload).await, Ok(Observed::Running));
        let grandchild = bench.read("grandchild");
        assert_eq!(workload.stop().await, Ok(Observed::Stopped));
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
        run(async {
            let mut spec = bench.spec(&STUBBORN.replace(r#"exit "${STOP_EXIT:-0}""#, stop));
            spec.parts[0].stop_timeout = Some(stop_timeout);
            let workload = Parts::new(&spec, &bench.host());
            assert_eq!(start(&workload).await, Ok(Observed::Running));
            let error = workload.stop().await.unwrap_err();
            assert_eq!(error.after, Observed::Stopped);
            assert!(error.why.contains(said), "{error}");
            assert!(!alive(&bench.read("grandchild")));
        });
    }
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
    let cgroup = Cgroup::at(parent.0.clone());
    run(async {
        while !Cgroup::at(below.clone()).populated().unwrap()
            || fs::read(parent.0.join("cgroup.procs")).unwrap().is_empty()
        {
            tokio::task::yield_now().await;
        }
        while cgroup.populated().unwrap() {
            cgroup.signal_each().unwrap();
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
    let cgroup = Cgroup::at(parent.0.join("w"));
    run(async {
        assert!(!cgroup.populated().unwrap());
        assert!(cgroup.kill(LONG).await.unwrap());
        drop(cgroup.enter().unwrap());
        assert!(parent.0.join("w").exists());
        assert!(cgroup.kill(LONG).await.unwrap());
        cgroup.remove();
        assert!(!parent.0.join("w").exists());
    });
}
