//! Tests how the agent handles systemd units that exit or hang.

use super::*;

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_the_exit_watcher_reports_a_stop_but_not_a_restart() {
    let unit = "palisade-test-watched.service";
    // The watched unit starts after a slow dependency, so it is inactive for a while during a restart.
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
        let workload = WorkloadParts::new(&spec(kind), &shared_state(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let (exit_sender, mut exit_receiver) = tokio::sync::mpsc::unbounded_channel();
        let shell = async |script: String| {
            assert!(
                tokio::process::Command::new("sh").args(["-ec", &script]).status().await.unwrap().success()
            );
        };
        let administrator = async {
            shell(format!("systemctl restart {unit}; systemctl restart --no-block {unit}")).await;
            shell(format!("while systemctl -q is-active {unit}; do :; done")).await;
            assert_eq!(workload.status().await, ObservedState::Running);
            let wait_until_active = format!("until systemctl -q is-active {unit}; do :; done");
            let wait_for_restart = format!("until [ $(systemctl show -P NRestarts {unit}) = 1 ]; do :; done");
            shell(format!(
                "{wait_until_active}; systemctl kill -s KILL {unit}; {wait_for_restart}; {wait_until_active}"
            ))
            .await;
            assert!(exit_receiver.is_empty());
            shell(format!("systemctl stop {unit}")).await;
            exit_receiver.recv().await;
            assert_eq!(workload.status().await, ObservedState::Stopped);
        };
        let on_exit = || exit_sender.send(()).unwrap();
        tokio::select! {
            () = workload.watch_for_exit(&on_exit) => panic!("the watcher has ended"),
            () = administrator => {}
        }
    });
}

/// The agent waits for the normal stop if the unit has a long stop timeout, is being restarted by an
/// administrator, or runs a container client.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_hung_unit_is_killed_early_only_if_that_is_safe() {
    let unit = "palisade-test-hung.service";
    let dir = TempDir::new();
    let flushed = dir.path().join("flushed");
    let docker = dir.path().join("docker");
    std::os::unix::fs::symlink("/bin/sleep", &docker).unwrap();
    let sleep = Path::new("/bin/sleep");
    // The slow stop command creates the file `flushed` only if it is allowed to finish.
    let stop_command = format!("/bin/sh -c 'sleep 3; touch {}'", flushed.display());
    for (program, extra_setting, is_restarting, expect_kill) in [
        (sleep, "", false, true),
        (sleep, "TimeoutStopSec=900", false, false),
        (sleep, "", true, false),
        (docker.as_path(), "", false, false),
    ] {
        write_unit(
            unit,
            &format!(
                "[Service]\nExecStart={} 1000\nExecStop={stop_command}\n{extra_setting}\n",
                program.display()
            ),
        );
        run_async(async {
            let workload = WorkloadParts::new(
                &spec(PartKind::Systemd(part::Systemd { unit: unit.into() })),
                &shared_state(&dir),
            );
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            if is_restarting {
                systemctl(&["restart", "--no-block", unit]);
                while is_active(unit) {}
            }
            drop(palisade_os::destroy::OwnershipCheck::remove(&palisade_os::destroy::PrivateFiles, &flushed));
            let restart_result =
                workload.restart(0, Some(Duration::from_millis(100)), &|_| {}, StopSignal::new().1).await;
            assert_eq!(
                (restart_result, flushed.exists()),
                (Ok(ObservedState::Running), !expect_kill),
                "{program:?} {extra_setting}"
            );
            systemctl(&["kill", "--signal=KILL", unit]);
            systemctl(&["stop", unit]);
        });
    }
}
