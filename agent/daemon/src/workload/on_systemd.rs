//! Workloads where systemd is PID 1. Ignored by default: run them inside a booted container (`systemd-nspawn -b`), as root, with
//! `--ignored on_systemd`.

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
const ID: WorkloadId = WorkloadId(7);

fn systemctl(arguments: &[&str]) {
    let status = Process::new("systemctl").args(arguments).status().expect("no systemctl");
    assert!(status.success(), "systemctl {arguments:?}");
}

fn spec(kind: PartKind) -> WorkloadSpec {
    WorkloadSpec::with_single_part(ID, "db", kind, LONG_TIMEOUT)
}

fn driver_host(dir: &TempDir) -> Arc<SharedDriverState> {
    let host = Arc::new(SharedDriverState::new(WorkloadOptions::new(dir.path().to_owned())));
    assert!(matches!(host.process_tracking, ProcessTracking::SystemdUnits), "systemd is not PID 1 here");
    host
}

/// Writes a unit of the test's own and has systemd read it.
fn write_unit(name: &str, text: &str) {
    fs::write(format!("/etc/systemd/system/{name}"), text).unwrap();
    systemctl(&["daemon-reload"]);
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_unit_starts_runs_stops_and_is_killed_for_good() {
    let unit = "palisade-test-unit.service";
    // Restarted by systemd whatever happens, and deaf to SIGTERM.
    let text = "[Service]\nExecStart=/bin/sh -c 'trap \"\" TERM; while :; do sleep 1; done'\nRestart=always\nRestartSec=0\nTimeoutStopSec=60\n[Install]\nWantedBy=multi-user.target\n";
    write_unit(unit, text);
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &driver_host(&dir));
        assert_eq!(workload.autostart().await.0, Autostart::Off);
        systemctl(&["enable", unit]);
        assert!(matches!(workload.autostart().await.0, Autostart::On { .. }));
        systemctl(&["disable", unit]);
        for _ in 0..2 {
            assert_eq!(workload.status().await, ObservedState::Stopped);
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        }
        // It crashes until systemd gives up. A kill can cause that too, if systemd restarts the unit before it hears of the stop.
        write_unit(
            unit,
            "[Unit]\nStartLimitIntervalSec=1h\n[Service]\nExecStart=/bin/sleep 1000\nRestart=always\nRestartSec=0\n",
        );
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        while !Process::new("systemctl").args(["is-failed", "--quiet", unit]).status().unwrap().success() {
            // It fails between two starts.
            drop(Process::new("systemctl").args(["kill", "--signal=KILL", unit]).output());
        }
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
    });
}

fn is_active(unit: &str) -> bool {
    Process::new("systemctl").args(["is-active", "--quiet", unit]).status().unwrap().success()
}

/// As Debian's `postgresql.service` is made, and `postfix` and `openvpn`: the unit itself has no process.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_unit_that_only_starts_others_runs_and_ends_with_them() {
    let (unit, part) = ("palisade-test-main.service", "palisade-test-part@1.service");
    write_unit(
        "palisade-test-part@.service",
        "[Unit]\nPartOf=palisade-test-main.service\nBefore=palisade-test-main.service\n[Service]\n\
         ExecStart=/bin/sh -c 'trap \"sleep 1; exit 0\" TERM; while :; do sleep 0.1; done'\n",
    );
    write_unit(
        unit,
        &format!("[Unit]\nWants={part}\n[Service]\nType=oneshot\nExecStart=/bin/true\nRemainAfterExit=yes\n"),
    );
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &driver_host(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert!(is_active(part));
        // Its end takes a second. A host that starts it before that runs a second one.
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        assert!(!is_active(part));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        assert!(!is_active(part));
        // It crashes: the unit stays active, and serves nobody.
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        systemctl(&["kill", "--signal=KILL", part]);
        while is_active(part) {
            tokio::task::yield_now().await;
        }
        assert_eq!(workload.status().await, ObservedState::Stopped);
        assert!(is_active(unit));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert!(is_active(part));
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
    });
}

/// As exports, tunnels and mounts are: a kill of processes would leave them behind, and call them stopped.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_what_outlives_its_processes_is_ended_by_its_own_stop() {
    let (unit, export) = ("palisade-test-export.service", std::path::Path::new("/run/palisade-test-export"));
    write_unit(
        unit,
        "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/touch /run/palisade-test-export\n\
         ExecStop=/bin/sh -c 'sleep 0.3; rm /run/palisade-test-export'\n",
    );
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &driver_host(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert!(export.exists());
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        assert!(!export.exists());
    });
}

/// As MariaDB starts while it repairs its data after the loss of its host.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_start_may_extend_the_time_out_of_its_unit_and_can_be_stopped() {
    let unit = "palisade-test-repairs.service";
    let text = |repair: &str| {
        format!(
            "[Service]\nType=notify\nNotifyAccess=all\nTimeoutStartSec=500ms\nExecStart=/bin/sh -c \
             'systemd-notify EXTEND_TIMEOUT_USEC=60000000; {repair}; systemd-notify --ready; exec sleep 1000'\n"
        )
    };
    let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
    let parts = vec![PartSpec { kind, start_timeout: None, stop_timeout: None }];
    let dir = TempDir::new();
    run_async(async {
        let workload =
            WorkloadParts::new(&WorkloadSpec { id: ID, name: "db".to_owned(), parts }, &driver_host(&dir));
        write_unit(unit, &text("sleep 6"));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        write_unit(unit, &text("sleep 1000"));
        let (stops, awaits) = StopSignal::new();
        let stop = async {
            while !fs::exists(format!("/sys/fs/cgroup/system.slice/{unit}")).unwrap() {
                tokio::task::yield_now().await;
            }
            stops.send_replace(true);
        };
        let (started, ()) = tokio::join!(workload.start(&|_: &str| (), awaits), stop);
        assert!(started.is_err());
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
    });
}

fn is_mounted(place: &str) -> bool {
    fs::read_to_string("/proc/self/mounts").unwrap().contains(&format!(" {place} "))
}

/// The agent has mounts of its own, as its unit does.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_mount_that_a_command_made_ends_with_a_kill() {
    let place = "/run/palisademount";
    // SAFETY: it concerns this thread alone, which ends with the test.
    assert_eq!(unsafe { nix::libc::unshare(nix::libc::CLONE_NEWNS) }, 0);
    assert!(Process::new("mount").args(["--make-rslave", "/"]).status().unwrap().success());
    let dir = TempDir::new();
    let shell = |command: &str| ["/bin/sh", "-c", command].map(str::to_owned).to_vec();
    let kind = PartKind::Command(part::Command {
        start: shell(&format!("mkdir -p {place} && mount -t tmpfs tmpfs {place}")),
        stop: shell(&format!("umount {place}")),
        status: shell(&format!("grep -q ' {place} ' /proc/self/mounts || exit 3")),
    });
    run_async(async {
        let workload = WorkloadParts::new(&spec(kind), &driver_host(&dir));
        for _ in 0..2 {
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        }
    });
}

/// A file system on a shared disk that the next host mounts as well.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_mount_that_a_unit_pulls_in_ends_with_it() {
    let (unit, place) = ("palisade-test-data.service", "/run/palisadedata");
    write_unit("run-palisadedata.mount", "[Mount]\nWhat=tmpfs\nWhere=/run/palisadedata\nType=tmpfs\n");
    write_unit(unit, "[Unit]\nRequiresMountsFor=/run/palisadedata\n[Service]\nExecStart=/bin/sleep 1000\n");
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &driver_host(&dir));
        for is_killed in [false, true] {
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert!(is_mounted(place));
            let ended = if is_killed { workload.kill().await } else { workload.stop().await };
            assert_eq!(ended, Ok(ObservedState::Stopped));
            assert!(!is_mounted(place));
        }
        // It ends by itself: not before that is cleared away, either.
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        systemctl(&["stop", unit]);
        let what = "run-palisadedata.mount is still mounted".to_owned();
        assert_eq!(workload.status().await, ObservedState::StoppedWithLeftovers { description: what });
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        assert!(!is_mounted(place));
    });
}

/// `Restart=always` hides a crash loop: nobody else would ever get the workload.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_unit_between_two_restarts_has_ended() {
    let unit = "palisade-test-crash.service";
    write_unit(unit, "[Service]\nExecStart=/bin/sleep 0.1\nRestart=always\nRestartSec=1000\n");
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &driver_host(&dir));
        drop(start(&workload).await);
        let what = "systemd is about to restart the unit".to_owned();
        let mut seen = ObservedState::Running;
        while seen == ObservedState::Running {
            seen = workload.status().await;
        }
        assert_eq!(seen, ObservedState::StoppedWithLeftovers { description: what });
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
    });
}

/// As containers are that a client program waits for: its own stop ends them, a kill of the client does not.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_kill_leaves_a_units_own_stop_some_time() {
    let (unit, outside) =
        ("palisade-test-client.service", std::path::Path::new("/run/palisade-test-outside"));
    write_unit(
        unit,
        "[Service]\nExecStartPre=/bin/touch /run/palisade-test-outside\nExecStart=/bin/sleep 1000\n\
         ExecStop=/bin/sh -c 'sleep 0.3; rm /run/palisade-test-outside'\n",
    );
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &driver_host(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
        assert!(!outside.exists());
    });
}

/// SAFE-1: the container of a client that was killed runs on, and must not be started elsewhere.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_container_is_not_called_stopped_before_its_own_stop_has_ended() {
    let unit = "palisade-test-container.service";
    let dir = TempDir::new();
    let (docker, go) = (dir.path().join("docker"), dir.path().join("go"));
    fs::copy("/bin/sleep", &docker).unwrap();
    let stop = format!("/bin/sh -c 'until [ -e {} ]; do sleep 0.05; done'", go.display());
    write_unit(unit, &format!("[Service]\nExecStart={} 1000\nExecStop={stop}\n", docker.display()));
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind.clone()), &driver_host(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let error = workload.kill().await.unwrap_err();
        assert!(error.reason.contains("is still stopping"), "{error:?}");
        // As an agent that was restarted finds it.
        let workload = WorkloadParts::new(&spec(kind), &driver_host(&dir));
        assert!(workload.kill().await.is_err());
        assert_eq!(workload.status().await, ObservedState::Running);
        fs::write(go, "").unwrap();
        assert_eq!(workload.kill().await, Ok(ObservedState::Stopped));
    });
}

/// As docker and libvirtd have them: a socket that stays would start the unit again at the next client.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_socket_ends_with_its_unit_and_counts_as_autostart_without_it() {
    let (unit, socket) = ("palisade-test-served.service", "palisade-test-served.socket");
    write_unit(socket, "[Socket]\nListenStream=/run/palisade-test-served\n");
    write_unit(unit, "[Unit]\nRequires=palisade-test-served.socket\n[Service]\nExecStart=/bin/sleep 1000\n");
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind), &driver_host(&dir));
        assert_eq!(workload.autostart().await.0, Autostart::Off);
        systemctl(&["start", socket]);
        let found = workload.autostart().await.0;
        let names = |what: &str| what.contains("systemctl disable --now palisade-test-served.socket");
        assert!(matches!(&found, Autostart::On { description: what } if names(what)), "{found:?}");
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(workload.autostart().await.0, Autostart::Off, "the agent itself started the unit");
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        assert!(!is_active(socket));
    });
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_unit_that_is_missing_or_fails_is_an_error_and_stopped() {
    write_unit("palisade-test-bad.service", "[Service]\nType=oneshot\nExecStart=/bin/false\n");
    let dir = TempDir::new();
    run_async(async {
        let absent = Autostart::NotInstalled { missing: "palisade-test-none.service".into() };
        for (unit, said, autostart) in [
            ("palisade-test-none.service", "NoSuchUnit", absent),
            ("palisade-test-bad.service", "\"exit-code\"", Autostart::Off),
        ] {
            let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
            let workload = WorkloadParts::new(&spec(kind), &driver_host(&dir));
            assert_eq!(workload.autostart().await.0, autostart);
            let error = start(&workload).await.unwrap_err();
            assert!(error.reason.contains(unit) && error.reason.contains(said), "{error}");
            assert_eq!(error.state_after, ObservedState::Stopped, "{error}");
        }
    });
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_kill_does_not_need_d_bus() {
    let unit = "palisade-test-nobus.service";
    write_unit(unit, "[Service]\nExecStart=/bin/sleep 1000\n");
    let dir = TempDir::new();
    run_async(async {
        let kind = PartKind::Systemd(part::Systemd { unit: unit.into() });
        let workload = WorkloadParts::new(&spec(kind.clone()), &driver_host(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        // An agent that has never looked has to find the cgroup as well.
        for workload in [workload, WorkloadParts::new(&spec(kind), &driver_host(&dir))] {
            systemctl(&["start", unit]);
            systemctl(&["stop", "dbus.socket", "dbus.service"]);
            let result = workload.kill().await;
            systemctl(&["start", "dbus.socket"]);
            assert!(matches!(&result, Ok(ObservedState::Unknown { .. })), "{result:?}");
            assert_eq!(workload.status().await, ObservedState::Stopped);
        }
    });
}

fn programs(dir: &TempDir, script: &str) -> PartKind {
    use std::os::unix::fs::PermissionsExt;
    let path = dir.path().join("service");
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    let argv = |word: &str| vec![path.to_str().unwrap().to_owned(), word.to_owned()];
    PartKind::Command(part::Command { start: argv("start"), stop: argv("stop"), status: argv("status") })
}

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
        let workload = WorkloadParts::new(&spec(programs(&dir, SERVICE)), &driver_host(&dir));
        assert_eq!(workload.status().await, ObservedState::Stopped);
        for _ in 0..2 {
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert!(read("cgroup").trim().ends_with("0::/system.slice/palisade-workload-7.service"));
            assert!(read("environment").contains("PALISADE_WORKLOAD=db\n"));
            assert_eq!(workload.status().await, ObservedState::Running);
            // A start after a kill clears the killed unit away, which asks its stop program: that one does not count.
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
fn on_systemd_programs_that_fail_or_hang_are_told_as_they_are() {
    let dir = TempDir::new();
    run_async(async {
        let failing = programs(&dir, &SERVICE.replace("env > environment", "exit 1"));
        let workload = WorkloadParts::new(&spec(failing), &driver_host(&dir));
        let error = start(&workload).await.unwrap_err();
        assert!(
            error.reason.ends_with(
                "/service: exit status 1. `journalctl -u palisade-workload-7.service` may show why"
            ),
            "{error}"
        );
        assert_eq!(error.state_after, ObservedState::Stopped);
        let odd = programs(&dir, "#!/bin/sh\nexit 4\n");
        let workload = WorkloadParts::new(&spec(odd), &driver_host(&dir));
        let result = workload.status().await;
        assert!(
            matches!(&result, ObservedState::Unknown { reason } if reason.contains("exit status 4")),
            "{result:?}"
        );
        let hanging = programs(&dir, "#!/bin/sh\nexec sleep 1000\n");
        let workload = WorkloadParts::new(&spec(hanging), &driver_host(&dir));
        let result = workload.status().await;
        assert!(matches!(&result, ObservedState::Unknown { .. }), "{result:?}");
        // A start that hangs is cut short by a kill.
        let begins = async {
            while fs::read_to_string("/sys/fs/cgroup/system.slice/palisade-workload-7.service/cgroup.events")
                .is_err()
            {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            started = start(&workload) => panic!("{started:?}"),
            () = begins => {}
        }
        let result = workload.kill().await;
        assert!(
            !fs::read_to_string("/sys/fs/cgroup/system.slice/palisade-workload-7.service/cgroup.events")
                .is_ok_and(|text| text.contains("populated 1")),
            "{result:?}"
        );
    });
}

/// As a resource agent that writes something which every host sees, and which stays there.
const RECORD: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit 9
case "$1" in
start) [ ! -e unable ] || exit 5; touch record; echo "$OCF_RESKEY_CRM_meta_timeout" >told ;;
stop) [ ! -e stubborn ] || exit 1; echo "$OCF_RESKEY_CRM_meta_timeout" >>told ;;
status) [ "$OCF_RESKEY_CRM_meta_interval" = 10000 ] && [ -e record ] || exit 7 ;;
esac
"#;

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_resource_runs_from_its_start_to_its_stop() {
    let dir = TempDir::new();
    let PartKind::Command(part::Command { start, stop, status }) = programs(&dir, RECORD) else { panic!() };
    let host = driver_host(&dir);
    let driver = || {
        let argv = [start.clone(), stop.clone(), status.clone()];
        let limits = PartTimeouts { start: LONG_TIMEOUT, stop: 2 * LONG_TIMEOUT, status: LONG_TIMEOUT };
        PartDriver::from(CommandDriver::new(
            host.clone(),
            "7".to_owned(),
            "www",
            argv,
            limits,
            OCF,
            Vec::new(),
        ))
    };
    let file = |name: &str| dir.path().join(name);
    run_async(async {
        let resource = driver();
        assert_eq!(resource.start().await, Ok(ObservedState::Running));
        assert_eq!(driver().status().await, ObservedState::Running, "also for the next agent");
        assert_eq!(resource.stop().await, Ok(ObservedState::Stopped));
        assert_eq!(
            fs::read_to_string(file("told")).unwrap(),
            "20000\n40000\n",
            "agents count on their time-outs"
        );
        assert_eq!(resource.start().await, Ok(ObservedState::Running));
        assert_eq!(resource.kill().await, Ok(ObservedState::Stopped));
        // systemd calls the stop done, and the agent does not.
        assert_eq!(resource.start().await, Ok(ObservedState::Running));
        fs::write(file("stubborn"), "").unwrap();
        let TaskError { reason, state_after: after } = resource.stop().await.unwrap_err();
        assert!(reason.contains("/service: failed") && after != ObservedState::Stopped, "{reason}: {after:?}");
        palisade_testing::remove_file(file("stubborn")).unwrap();
        assert_eq!(resource.kill().await, Ok(ObservedState::Stopped));
        // A file that it needs is missing on this host.
        fs::write(file("unable"), "").unwrap();
        palisade_testing::remove_file(file("record")).unwrap();
        let TaskError { reason, state_after: after } = resource.start().await.unwrap_err();
        assert!(
            reason.contains("/service: exit status 5") && after == ObservedState::Stopped,
            "{reason}: {after:?}"
        );
        assert_eq!(resource.status().await, ObservedState::Stopped);
        // It is not installed on this host itself.
        palisade_testing::remove_file(file("service")).unwrap();
        let TaskError { reason, state_after: after } = resource.start().await.unwrap_err();
        assert!(reason.contains("/service. Check") && after == ObservedState::Stopped, "{reason}: {after:?}");
        assert_eq!(resource.status().await, ObservedState::Stopped);
    });
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_a_part_that_has_ended_starts_again_in_place() {
    let (unit, dir) = ("palisade-test-first.service", TempDir::new());
    write_unit(unit, "[Service]\nExecStart=/bin/sleep 1000\n");
    let main_pid = || {
        let shown = Process::new("systemctl").args(["show", "--property=MainPID", unit]).output().unwrap();
        String::from_utf8(shown.stdout).unwrap()
    };
    run_async(async {
        let mut both = spec(PartKind::Systemd(part::Systemd { unit: unit.into() }));
        both.parts.extend(spec(programs(&dir, SERVICE)).parts);
        let workload = WorkloadParts::new(&both, &driver_host(&dir));
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let first = main_pid();
        let pid = fs::read_to_string(dir.path().join("pid")).unwrap();
        let process = nix::unistd::Pid::from_raw(pid.trim().parse().unwrap());
        nix::sys::signal::kill(process, nix::sys::signal::Signal::SIGKILL).unwrap();
        while Path::new("/proc").join(pid.trim()).exists() {
            tokio::task::yield_now().await;
        }
        let what = "part 2 (command) has stopped".to_owned();
        assert_eq!(workload.status().await, ObservedState::PartlyRunning { description: what });
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(main_pid(), first, "the part before it runs on");
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
    });
}
