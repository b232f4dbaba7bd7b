//! Units that end or hang.

use super::*;

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_the_end_of_a_unit_is_announced_but_not_a_restart_by_systemd() {
    let unit = "palisade-test-watched.service";
    // Its start waits for another unit, so it is inactive for a while in the middle of a restart.
    write_unit("palisade-test-before.service", "[Service]\nType=oneshot\nExecStart=/bin/sleep 0.5\n");
    write_unit(
        unit,
        "[Unit]\nWants=palisade-test-before.service\nAfter=palisade-test-before.service\nStartLimitIntervalSec=0\n\
         [Service]\nExecStart=/bin/sleep 1000\nRestart=on-failure\n[Install]\nAlias=palisade-test-alias.service\n",
    );
    systemctl(&["enable", unit]);
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: "palisade-test-alias.service".into() });
        let workload = WorkloadParts::new(&spec(kind), &driver_host(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let (ends, mut ended) = tokio::sync::mpsc::unbounded_channel();
        let shell = async |script: String| {
            assert!(
                tokio::process::Command::new("sh").args(["-ec", &script]).status().await.unwrap().success()
            );
        };
        let administrator = async {
            shell(format!("systemctl restart {unit}; systemctl restart --no-block {unit}")).await;
            shell(format!("while systemctl -q is-active {unit}; do :; done")).await;
            assert_eq!(workload.status().await, ObservedState::Running);
            let runs = format!("until systemctl -q is-active {unit}; do :; done");
            let has_restarted = format!("until [ $(systemctl show -P NRestarts {unit}) = 1 ]; do :; done");
            shell(format!("{runs}; systemctl kill -s KILL {unit}; {has_restarted}; {runs}")).await;
            assert!(ended.is_empty());
            shell(format!("systemctl stop {unit}")).await;
            ended.recv().await;
            assert_eq!(workload.status().await, ObservedState::Stopped);
        };
        let end = || ends.send(()).unwrap();
        tokio::select! {
            () = workload.watch_for_exit(&end) => panic!("the watcher has ended"),
            () = administrator => {}
        }
    });
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_hung_unit_is_killed_early_unless_its_stop_is_known_to_take_long() {
    let (unit, dir) = ("palisade-test-hung.service", TempDir::new());
    let (flushed, docker) = (dir.path().join("flushed"), dir.path().join("docker"));
    std::os::unix::fs::symlink("/bin/sleep", &docker).unwrap();
    let (sleep, flush) =
        (Path::new("/bin/sleep"), format!("/bin/sh -c 'sleep 3; touch {}'", flushed.display()));
    for (program, more, is_restarting, is_killed) in [
        (sleep, "", false, true),
        (sleep, "TimeoutStopSec=900", false, false),
        (sleep, "", true, false),
        (docker.as_path(), "", false, false),
    ] {
        write_unit(
            unit,
            &format!("[Service]\nExecStart={} 1000\nExecStop={flush}\n{more}\n", program.display()),
        );
        run_async(async {
            let workload = WorkloadParts::new(
                &spec(PartKind::Systemd(part::Systemd { unit: unit.into() })),
                &driver_host(&dir),
            );
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            if is_restarting {
                systemctl(&["restart", "--no-block", unit]);
                while is_active(unit) {}
            }
            drop(palisade_os::destroy::OwnershipCheck::remove(&palisade_os::destroy::PrivateFiles, &flushed));
            let restarted =
                workload.restart(0, Some(Duration::from_millis(100)), &|_| {}, StopSignal::new().1).await;
            assert_eq!(
                (restarted, flushed.exists()),
                (Ok(ObservedState::Running), !is_killed),
                "{program:?} {more}"
            );
            systemctl(&["kill", "--signal=KILL", unit]);
            systemctl(&["stop", unit]);
        });
    }
}
