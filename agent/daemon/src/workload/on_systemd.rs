//! Tests the workload drivers against a real systemd.
//!
//! These tests need systemd as PID 1, so they are ignored by default. Run them as root inside a booted
//! container (`systemd-nspawn -b`), with `--ignored on_systemd`.
//!
//! A *workload* is a service that the agent runs on one host at a time, and consists of *parts* such as
//! systemd units. *Autostart* means that the host would start a workload without the agent. Tags such as
//! SAFE-1 refer to the safety rules in `agent/ARCHITECTURE.md`.

mod failures;
mod outside_work;

use std::fs;
use std::path::Path;
use std::process::Command as Process;
use std::sync::Arc;
use std::time::Duration;

use palisade_config::part;

use super::command::CommandDriver;
use super::driver::{PartDriver, PartTimeouts, ProcessTracking, SharedDriverState, StopSignal};
use super::ocf::OCF;
use super::parts::WorkloadParts;
use super::tests::start;
use super::*;
use crate::testing::{TempDir, run_async};

const LONG_TIMEOUT: Duration = Duration::from_secs(20);
const WORKLOAD_ID: WorkloadId = WorkloadId(7);

fn systemctl(arguments: &[&str]) {
    let status = Process::new("systemctl").args(arguments).status().expect("no systemctl");
    assert!(status.success(), "systemctl {arguments:?}");
}

/// Returns a workload with a single part of this kind.
fn spec(kind: PartKind) -> WorkloadSpec {
    WorkloadSpec::with_single_part(WORKLOAD_ID, "db", kind, LONG_TIMEOUT)
}

/// Creates the state that all drivers share, as a freshly started agent would.
fn shared_state(dir: &TempDir) -> Arc<SharedDriverState> {
    let shared = Arc::new(SharedDriverState::new(WorkloadOptions::new(dir.path().to_owned())));
    assert!(matches!(shared.process_tracking, ProcessTracking::SystemdUnits), "systemd is not PID 1 here");
    shared
}

/// Installs a unit file and reloads systemd.
fn write_unit(name: &str, unit_file: &str) {
    fs::write(format!("/etc/systemd/system/{name}"), unit_file).unwrap();
    systemctl(&["daemon-reload"]);
}

/// A killed unit stays stopped despite `Restart=always`. This test also checks that an enabled unit is
/// reported as autostart, and that systemd's start limit does not block a start.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_unit_with_restart_always_stays_stopped_after_a_kill() {
    let unit = "palisade-test-unit.service";
    // The service ignores SIGTERM, and systemd always restarts it.
    let unit_file = "[Service]\nExecStart=/bin/sh -c 'trap \"\" TERM; while :; do sleep 1; done'\nRestart=always\nRestartSec=0\nTimeoutStopSec=60\n[Install]\nWantedBy=multi-user.target\n";
    write_unit(unit, unit_file);
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &shared_state(&dir));
        assert_eq!(workload.autostart().await.0, Autostart::Off);
        systemctl(&["enable", unit]);
        assert!(matches!(workload.autostart().await.0, Autostart::On { .. }));
        systemctl(&["disable", unit]);
        for _ in 0..2 {
            assert_eq!(workload.status().await, ObservedState::Stopped);
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        }
        // Crash the service until it hits systemd's start limit; the agent must still be able to start it. (A
        // kill by the agent can also use up that limit, because systemd may restart the unit before the
        // agent's stop request arrives.)
        write_unit(
            unit,
            "[Unit]\nStartLimitIntervalSec=1h\n[Service]\nExecStart=/bin/sleep 1000\nRestart=always\nRestartSec=0\n",
        );
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        while !Process::new("systemctl").args(["is-failed", "--quiet", unit]).status().unwrap().success() {
            // `systemctl kill` fails while the unit is between two restarts, so its result is ignored.
            drop(Process::new("systemctl").args(["kill", "--signal=KILL", unit]).output());
        }
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
    });
}

fn is_active(unit: &str) -> bool {
    Process::new("systemctl").args(["is-active", "--quiet", unit]).status().unwrap().success()
}

/// Debian's `postgresql`, `postfix` and `openvpn` services have no process of their own, and only start other
/// units.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_parent_unit_takes_its_state_from_its_child_units() {
    let unit = "palisade-test-main.service";
    let child_unit = "palisade-test-part@1.service";
    write_unit(
        "palisade-test-part@.service",
        "[Unit]\nPartOf=palisade-test-main.service\nBefore=palisade-test-main.service\n[Service]\n\
         ExecStart=/bin/sh -c 'trap \"sleep 1; exit 0\" TERM; while :; do sleep 0.1; done'\n",
    );
    write_unit(
        unit,
        &format!(
            "[Unit]\nWants={child_unit}\n[Service]\nType=oneshot\nExecStart=/bin/true\nRemainAfterExit=yes\n"
        ),
    );
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &shared_state(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert!(is_active(child_unit));
        // The child unit takes a second to exit. The stop must wait for that, or another host could start a
        // second instance.
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        assert!(!is_active(child_unit));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        assert!(!is_active(child_unit));
        // When the child unit crashes, the main unit stays active, but the workload counts as stopped.
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        systemctl(&["kill", "--signal=KILL", child_unit]);
        while is_active(child_unit) {
            tokio::task::yield_now().await;
        }
        assert_eq!(workload.status().await, ObservedState::Stopped);
        assert!(is_active(unit));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert!(is_active(child_unit));
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
    });
}

/// NFS exports, tunnels and mounts outlive the processes that created them. Killing processes alone would
/// leave them in place while reporting the workload as stopped.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_kill_runs_the_stop_command_of_a_unit_without_processes() {
    let unit = "palisade-test-export.service";
    let export = Path::new("/run/palisade-test-export");
    write_unit(
        unit,
        "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/touch /run/palisade-test-export\n\
         ExecStop=/bin/sh -c 'sleep 0.3; rm /run/palisade-test-export'\n",
    );
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &shared_state(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert!(export.exists());
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        assert!(!export.exists());
    });
}

/// A service can extend its start timeout with `EXTEND_TIMEOUT_USEC`, as MariaDB does during crash recovery.
/// A stop request must still be able to interrupt such a start.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_unit_can_extend_its_start_timeout() {
    let unit = "palisade-test-repairs.service";
    let unit_file = |recovery_command: &str| {
        format!(
            "[Service]\nType=notify\nNotifyAccess=all\nTimeoutStartSec=500ms\nExecStart=/bin/sh -c \
             'systemd-notify EXTEND_TIMEOUT_USEC=60000000; {recovery_command}; systemd-notify --ready; exec sleep 1000'\n"
        )
    };
    let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
    let parts = vec![PartSpec { kind, start_timeout: None, stop_timeout: None }];
    let dir = TempDir::new();
    run_async(async {
        let workload = WorkloadParts::new(
            &WorkloadSpec { id: WORKLOAD_ID, name: "db".to_owned(), parts },
            &shared_state(&dir),
        );
        write_unit(unit, &unit_file("sleep 6"));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        write_unit(unit, &unit_file("sleep 1000"));
        let (stop_sender, stop_signal) = StopSignal::new();
        let stop = async {
            while !fs::exists(format!("/sys/fs/cgroup/system.slice/{unit}")).unwrap() {
                tokio::task::yield_now().await;
            }
            stop_sender.send_replace(true);
        };
        let (start_result, ()) = tokio::join!(workload.start(&|_: &str| (), stop_signal), stop);
        assert!(start_result.is_err());
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
    });
}

fn is_mounted(mount_point: &str) -> bool {
    fs::read_to_string("/proc/self/mounts").unwrap().contains(&format!(" {mount_point} "))
}

/// The unmount must work although the agent has its own mount namespace under systemd, so the test creates
/// such a namespace too.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_kill_unmounts_what_a_start_command_mounted() {
    let mount_point = "/run/palisademount";
    // SAFETY: `unshare` takes no pointers, and affects only this thread, which exits with the test.
    assert_eq!(unsafe { nix::libc::unshare(nix::libc::CLONE_NEWNS) }, 0);
    assert!(Process::new("mount").args(["--make-rslave", "/"]).status().unwrap().success());
    let dir = TempDir::new();
    let shell = |command: &str| ["/bin/sh", "-c", command].map(str::to_owned).to_vec();
    let kind = PartKind::Command(part::Command {
        start: shell(&format!("mkdir -p {mount_point} && mount -t tmpfs tmpfs {mount_point}")),
        stop: shell(&format!("umount {mount_point}")),
        status: shell(&format!("grep -q ' {mount_point} ' /proc/self/mounts || exit 3")),
    });
    run_async(async {
        let workload = WorkloadParts::new(&spec(kind), &shared_state(&dir));
        for _ in 0..2 {
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        }
    });
}

/// The file system may be on a shared disk, so it must be unmounted before the next host mounts it.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_mount_required_by_a_unit_is_unmounted_with_it() {
    let unit = "palisade-test-data.service";
    let mount_point = "/run/palisadedata";
    write_unit("run-palisadedata.mount", "[Mount]\nWhat=tmpfs\nWhere=/run/palisadedata\nType=tmpfs\n");
    write_unit(unit, "[Unit]\nRequiresMountsFor=/run/palisadedata\n[Service]\nExecStart=/bin/sleep 1000\n");
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &shared_state(&dir));
        for use_kill in [false, true] {
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert!(is_mounted(mount_point));
            let result = if use_kill { workload.kill().await } else { workload.stop().await };
            assert_eq!(result, Ok(ObservedState::Stopped));
            assert!(!is_mounted(mount_point));
        }
        // If the unit is stopped externally, the workload does not count as stopped until the mount is gone.
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        systemctl(&["stop", unit]);
        let description = "run-palisadedata.mount is still mounted".to_owned();
        assert_eq!(workload.status().await, ObservedState::StoppedWithLeftovers { description });
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        assert!(!is_mounted(mount_point));
    });
}

/// `Restart=always` would otherwise hide a crash loop, and the workload would never fail over.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_unit_awaiting_its_restart_does_not_count_as_running() {
    let unit = "palisade-test-crash.service";
    write_unit(unit, "[Service]\nExecStart=/bin/sleep 0.1\nRestart=always\nRestartSec=1000\n");
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &shared_state(&dir));
        drop(start(&workload).await);
        let description = "systemd is about to restart the unit".to_owned();
        let mut state = ObservedState::Running;
        while state == ObservedState::Running {
            state = workload.status().await;
        }
        assert_eq!(state, ObservedState::StoppedWithLeftovers { description });
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
    });
}

/// Some units only run a client that waits for a container. Their stop command stops the container, but
/// killing the client does not.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_kill_gives_the_stop_command_time_to_run() {
    let unit = "palisade-test-client.service";
    let external_work = Path::new("/run/palisade-test-outside");
    write_unit(
        unit,
        "[Service]\nExecStartPre=/bin/touch /run/palisade-test-outside\nExecStart=/bin/sleep 1000\n\
         ExecStop=/bin/sh -c 'sleep 0.3; rm /run/palisade-test-outside'\n",
    );
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &shared_state(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        assert!(!external_work.exists());
    });
}

/// SAFE-1: a container keeps running when its client is killed, so it must not be started elsewhere yet.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_container_unit_counts_as_running_until_its_stop_command_finishes() {
    let unit = "palisade-test-container.service";
    let dir = TempDir::new();
    let docker = dir.path().join("docker");
    let release_file = dir.path().join("go");
    fs::copy("/bin/sleep", &docker).unwrap();
    let stop = format!("/bin/sh -c 'until [ -e {} ]; do sleep 0.05; done'", release_file.display());
    write_unit(unit, &format!("[Service]\nExecStart={} 1000\nExecStop={stop}\n", docker.display()));
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind.clone()), &shared_state(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let error = workload.kill().await.unwrap_err();
        assert!(error.reason.contains("is still stopping"), "{error:?}");
        // A restarted agent reaches the same conclusion.
        let workload = WorkloadParts::new(&spec(kind), &shared_state(&dir));
        assert!(workload.kill().await.is_err());
        assert_eq!(workload.status().await, ObservedState::Running);
        fs::write(release_file, "").unwrap();
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
    });
}

/// Docker and libvirtd use socket activation. An active socket would start the unit as soon as a client
/// connects, so the agent stops the socket together with the unit. A socket that is active while its unit is
/// stopped is reported as autostart.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_socket_activation_is_detected_and_stopped() {
    let unit = "palisade-test-served.service";
    let socket = "palisade-test-served.socket";
    write_unit(socket, "[Socket]\nListenStream=/run/palisade-test-served\n");
    write_unit(unit, "[Unit]\nRequires=palisade-test-served.socket\n[Service]\nExecStart=/bin/sleep 1000\n");
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &shared_state(&dir));
        assert_eq!(workload.autostart().await.0, Autostart::Off);
        systemctl(&["start", socket]);
        let autostart = workload.autostart().await.0;
        let mentions_socket =
            |description: &str| description.contains("systemctl disable --now palisade-test-served.socket");
        assert!(
            matches!(&autostart, Autostart::On { description } if mentions_socket(description)),
            "{autostart:?}"
        );
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(workload.autostart().await.0, Autostart::Off, "the agent itself started the unit");
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        assert!(!is_active(socket));
    });
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_failed_start_leaves_the_unit_stopped() {
    write_unit("palisade-test-bad.service", "[Service]\nType=oneshot\nExecStart=/bin/false\n");
    let dir = TempDir::new();
    run_async(async {
        let not_installed = Autostart::NotInstalled { missing: "palisade-test-none.service".into() };
        for (unit, expected_reason, autostart) in [
            ("palisade-test-none.service", "NoSuchUnit", not_installed),
            ("palisade-test-bad.service", "\"exit-code\"", Autostart::Off),
        ] {
            let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
            let workload = WorkloadParts::new(&spec(kind), &shared_state(&dir));
            assert_eq!(workload.autostart().await.0, autostart);
            let error = start(&workload).await.unwrap_err();
            assert!(error.reason.contains(unit) && error.reason.contains(expected_reason), "{error}");
            assert_eq!(error.state_after, ObservedState::Stopped, "{error}");
        }
    });
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_unit_can_be_killed_while_dbus_is_down() {
    let unit = "palisade-test-nobus.service";
    write_unit(unit, "[Service]\nExecStart=/bin/sleep 1000\n");
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind.clone()), &shared_state(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        // An agent that has never polled the unit must be able to find its cgroup too.
        for workload in [workload, WorkloadParts::new(&spec(kind), &shared_state(&dir))] {
            systemctl(&["start", unit]);
            systemctl(&["stop", "dbus.socket", "dbus.service"]);
            let result = workload.kill().await;
            systemctl(&["start", "dbus.socket"]);
            assert!(matches!(&result, Ok(ObservedState::Unknown { .. })), "{result:?}");
            assert_eq!(workload.status().await, ObservedState::Stopped);
        }
    });
}

/// Installs `script`, and returns a part that runs it with the argument `start`, `stop` or `status`.
fn command_part(dir: &TempDir, script: &str) -> PartKind {
    use std::os::unix::fs::PermissionsExt;
    let path = dir.path().join("service");
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    let argv = |action: &str| vec![path.to_str().unwrap().to_owned(), action.to_owned()];
    PartKind::Command(part::Command { start: argv("start"), stop: argv("stop"), status: argv("status") })
}

/// A service that records its cgroup and environment when it starts, and logs each stop to the file `stops`.
const SERVICE: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit 9
case "$1" in
start) sleep 1000 & echo $! > pid; cat /proc/$!/cgroup > cgroup; env > environment ;;
stop) echo asked >> stops; kill "$(cat pid)"; rm -f pid ;;
status) [ -e pid ] && [ -d "/proc/$(cat pid)" ] || exit 3 ;;
esac
"#;

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_programs_run_as_transient_units_outside_the_agents_cgroup() {
    let dir = TempDir::new();
    let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
    run_async(async {
        let workload = WorkloadParts::new(&spec(command_part(&dir, SERVICE)), &shared_state(&dir));
        assert_eq!(workload.status().await, ObservedState::Stopped);
        for _ in 0..2 {
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert!(read("cgroup").trim().ends_with("0::/system.slice/palisade-workload-7.service"));
            assert!(read("environment").contains("PALISADE_WORKLOAD=db\n"));
            assert_eq!(workload.status().await, ObservedState::Running);
            // A start after a kill first cleans up the killed unit, which runs the stop program. Discard the
            // record of that run.
            drop(palisade_testing::remove_file(dir.path().join("stops")));
            assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
            assert_eq!(read("stops"), "asked\n", "the workload's own stop program ended the workload");
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
            assert_eq!(
                read("stops"),
                "asked\n",
                "the agent kills a workload without running the workload's stop program"
            );
        }
    });
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_failing_or_hanging_service_script_is_reported() {
    let dir = TempDir::new();
    run_async(async {
        let failing = command_part(&dir, &SERVICE.replace("env > environment", "exit 1"));
        let workload = WorkloadParts::new(&spec(failing), &shared_state(&dir));
        let error = start(&workload).await.unwrap_err();
        assert!(
            error
                .reason
                .ends_with("/service: exit status 1. See `journalctl -u palisade-workload-7.service`"),
            "{error}"
        );
        assert_eq!(error.state_after, ObservedState::Stopped);
        let unknown_exit_status = command_part(&dir, "#!/bin/sh\nexit 4\n");
        let workload = WorkloadParts::new(&spec(unknown_exit_status), &shared_state(&dir));
        let result = workload.status().await;
        assert!(
            matches!(&result, ObservedState::Unknown { reason } if reason.contains("exit status 4")),
            "{result:?}"
        );
        let hanging = command_part(&dir, "#!/bin/sh\nexec sleep 1000\n");
        let workload = WorkloadParts::new(&spec(hanging), &shared_state(&dir));
        let result = workload.status().await;
        assert!(matches!(&result, ObservedState::Unknown { .. }), "{result:?}");
        // A kill interrupts a start that hangs.
        let start_has_begun = async {
            while fs::read_to_string("/sys/fs/cgroup/system.slice/palisade-workload-7.service/cgroup.events")
                .is_err()
            {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            start_result = start(&workload) => panic!("{start_result:?}"),
            () = start_has_begun => {}
        }
        let result = workload.kill().await;
        assert!(
            !fs::read_to_string("/sys/fs/cgroup/system.slice/palisade-workload-7.service/cgroup.events")
                .is_ok_and(|events| events.contains("populated 1")),
            "{result:?}"
        );
    });
}

/// A fake OCF resource agent. Its start creates the file `record`, which remains after a stop, as a DNS
/// record would. The start fails if the file `unable` exists, and the stop fails if `stubborn` exists. Both
/// write the timeout that they were given to the file `told`.
const FAKE_RESOURCE_AGENT: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit 9
case "$1" in
start) [ ! -e unable ] || exit 5; touch record; echo "$OCF_RESKEY_CRM_meta_timeout" >told ;;
stop) [ ! -e stubborn ] || exit 1; echo "$OCF_RESKEY_CRM_meta_timeout" >>told ;;
status) [ "$OCF_RESKEY_CRM_meta_interval" = 10000 ] && [ -e record ] || exit 7 ;;
esac
"#;

/// This test covers a successful start, stop and kill, a failing stop, a failing start, and a missing
/// resource agent.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_an_ocf_resource_reports_its_state_after_each_operation() {
    let dir = TempDir::new();
    let PartKind::Command(part::Command { start, stop, status }) = command_part(&dir, FAKE_RESOURCE_AGENT)
    else {
        panic!()
    };
    let shared = shared_state(&dir);
    let new_driver = || {
        let argv = [start.clone(), stop.clone(), status.clone()];
        let timeouts = PartTimeouts { start: LONG_TIMEOUT, stop: 2 * LONG_TIMEOUT, status: LONG_TIMEOUT };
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
    let file = |name: &str| dir.path().join(name);
    run_async(async {
        let resource = new_driver();
        assert_eq!(resource.start().await, Ok(ObservedState::Running));
        assert_eq!(
            new_driver().status().await,
            ObservedState::Running,
            "a restarted agent also finds the resource running"
        );
        assert_eq!(resource.stop().await, Ok(ObservedState::Stopped));
        assert_eq!(
            fs::read_to_string(file("told")).unwrap(),
            "20000\n40000\n",
            "resource agents rely on being told their timeouts"
        );
        assert_eq!(resource.start().await, Ok(ObservedState::Running));
        assert_eq!(resource.kill().await, Ok(ObservedState::Stopped));
        // When the stop program fails, systemd considers the unit stopped, but the agent must not.
        assert_eq!(resource.start().await, Ok(ObservedState::Running));
        fs::write(file("stubborn"), "").unwrap();
        let TaskError { reason, state_after } = resource.stop().await.unwrap_err();
        assert!(
            reason.contains("/service: failed") && state_after != ObservedState::Stopped,
            "{reason}: {state_after:?}"
        );
        palisade_testing::remove_file(file("stubborn")).unwrap();
        assert_eq!(resource.kill().await, Ok(ObservedState::Stopped));
        // The start fails because something that the resource needs is missing on this host.
        fs::write(file("unable"), "").unwrap();
        palisade_testing::remove_file(file("record")).unwrap();
        let TaskError { reason, state_after } = resource.start().await.unwrap_err();
        assert!(
            reason.contains("/service: exit status 5") && state_after == ObservedState::Stopped,
            "{reason}: {state_after:?}"
        );
        assert_eq!(resource.status().await, ObservedState::Stopped);
        // The resource agent itself is not installed on this host.
        palisade_testing::remove_file(file("service")).unwrap();
        let TaskError { reason, state_after } = resource.start().await.unwrap_err();
        assert!(
            reason.contains("/service. Check") && state_after == ObservedState::Stopped,
            "{reason}: {state_after:?}"
        );
        assert_eq!(resource.status().await, ObservedState::Stopped);
    });
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_crashed_part_restarts_without_affecting_earlier_parts() {
    let unit = "palisade-test-first.service";
    let dir = TempDir::new();
    write_unit(unit, "[Service]\nExecStart=/bin/sleep 1000\n");
    let main_pid = || {
        let output = Process::new("systemctl").args(["show", "--property=MainPID", unit]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    run_async(async {
        let mut two_parts = spec(PartKind::Systemd(part::Systemd { unit: unit.into() }));
        two_parts.parts.extend(spec(command_part(&dir, SERVICE)).parts);
        let workload = WorkloadParts::new(&two_parts, &shared_state(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let first_part_pid = main_pid();
        let pid = fs::read_to_string(dir.path().join("pid")).unwrap();
        let process = nix::unistd::Pid::from_raw(pid.trim().parse().unwrap());
        nix::sys::signal::kill(process, nix::sys::signal::Signal::SIGKILL).unwrap();
        while Path::new("/proc").join(pid.trim()).exists() {
            tokio::task::yield_now().await;
        }
        let description = "part 2 (command) has stopped".to_owned();
        assert_eq!(workload.status().await, ObservedState::PartlyRunning { description });
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(main_pid(), first_part_pid, "the earlier part keeps running");
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
    });
}
