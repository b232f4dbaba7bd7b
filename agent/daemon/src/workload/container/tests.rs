//! Tests the container driver against a real Podman. Docker and Compose are covered by the tests in
//! `tests/machines/containers`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::super::{PartKind, TaskError, WorkloadSpec};
use super::engine::CLEANUP_TIMEOUT;
use super::podman::PODMAN;
use super::*;
use crate::testing::run_async;

/// The configuration files that Podman needs when the test machine is itself a container.
const NESTED_PODMAN_CONFIG: [(&str, &str); 2] = [
    (
        "storage",
        "[storage]\ndriver = \"vfs\"\nrunroot = \"/run/containers\"\ngraphroot = \"/var/lib/containers\"\n",
    ),
    ("containers", "[containers]\ndefault_sysctls = []\npids_limit = 0\nkeyring = false\n"),
];

/// The container's program. It renames the file `ask` to `answer` to show that it is alive, and creates the
/// file `bye` when it receives SIGTERM.
const SERVICE: &str = "trap 'echo >/data/bye; exit' TERM; while :; do [ ! -e /data/ask ] || mv /data/ask /data/answer; sleep 0.02; done";

/// Runs Podman in a transient systemd unit, as the agent does, because a container keeps the privileges that
/// it was created with.
fn podman(arguments: &[&str]) -> String {
    let mut command = Command::new("systemd-run");
    let output = command.args(["--quiet", "--wait", "--pipe", PODMAN]).args(arguments).output();
    let output = output.expect("this test needs systemd");
    assert!(output.status.success(), "podman {arguments:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Recreates the container `web` from this machine's own `/usr`, and returns its ID.
fn create_container(restart_policy: &str) -> String {
    let root = Path::new("/srv/palisade-test");
    for folder in
        ["root/usr", "root/data", "root/proc", "root/sys", "root/dev", "root/etc", "root/run", "data"]
    {
        fs::create_dir_all(root.join(folder)).unwrap();
    }
    for folder in ["bin", "lib", "lib64"] {
        drop(std::os::unix::fs::symlink(format!("usr/{folder}"), root.join("root").join(folder)));
    }
    podman(&["rm", "--force", "--ignore", "--time", "0", "web"]);
    let options =
        ["create", "--name", "web", "--privileged", "--network", "host", "--restart", restart_policy];
    let volumes = ["--volume", "/usr:/usr:ro", "--volume", "/srv/palisade-test/data:/data"];
    let program = ["--rootfs", "/srv/palisade-test/root", "/bin/sh", "-c", SERVICE];
    podman(&[&options[..], &volumes, &program].concat())
}

/// Creates a driver without cached state, like that of a freshly started agent.
fn driver(container: &str) -> PartDriver {
    let shared = Arc::new(SharedDriverState::new(WorkloadOptions::new(std::env::temp_dir())));
    assert!(matches!(shared.process_tracking, ProcessTracking::SystemdUnits), "systemd is not PID 1 here");
    fs::create_dir_all("/etc/containers").unwrap();
    for (name, text) in NESTED_PODMAN_CONFIG {
        fs::write(format!("/etc/containers/{name}.conf"), text).unwrap();
    }
    let kind = PartKind::Podman(part::Podman { container: container.to_owned() });
    PartDriver::new(
        &WorkloadSpec::with_single_part(palisade_proto::WorkloadId(8), "web", kind, CLEANUP_TIMEOUT),
        0,
        &shared,
    )
    .unwrap()
}

/// Removes a file that the container creates, and returns whether the file existed.
fn take_marker_file(file: &str) -> bool {
    palisade_testing::remove_file(Path::new("/srv/palisade-test/data").join(file)).is_ok()
}

#[test]
#[ignore = "needs systemd as PID 1, and Podman"]
fn on_systemd_a_container_can_be_started_stopped_and_killed() {
    run_async(async {
        let web = driver("web");
        assert_eq!(web.status().await, ObservedState::Stopped);
        assert_eq!(web.autostart().await, Autostart::NotInstalled { missing: "container web".into() });
        let error = web.start().await.unwrap_err();
        assert!(
            error.reason.contains("there is no container web") && error.state_after == ObservedState::Stopped,
            "{error}"
        );

        let id = create_container("no");
        assert_eq!(
            driver(&id[..8]).status().await,
            ObservedState::Stopped,
            "an ID prefix must not match as a container name"
        );
        assert_eq!(web.autostart().await, Autostart::Off);
        assert_eq!(web.start().await, Ok(ObservedState::Running));
        fs::write("/srv/palisade-test/data/ask", "").unwrap();
        while !take_marker_file("answer") {
            tokio::task::yield_now().await;
        }
        let restarted_driver = driver("web");
        assert_eq!(restarted_driver.status().await, ObservedState::Running);
        assert_eq!(restarted_driver.stop().await, Ok(ObservedState::Stopped));
        assert!(take_marker_file("bye"), "the container did not receive SIGTERM");
        assert_eq!(web.start().await, Ok(ObservedState::Running));
        assert_eq!(web.kill().await, Ok(ObservedState::Stopped));
        assert!(!take_marker_file("bye"), "a kill must not send SIGTERM");

        // The container's processes are killed even if Podman hangs.
        assert_eq!(web.start().await, Ok(ObservedState::Running));
        let cgroup = web.downcast::<ContainerDriver>().cache().running_cgroups[0].clone();
        palisade_testing::rename(PODMAN, "/usr/bin/podman.away").unwrap();
        fs::write(PODMAN, "#!/bin/sh\nexec sleep 1000\n").unwrap();
        fs::set_permissions(PODMAN, fs::Permissions::from_mode(0o755)).unwrap();
        let kill_result = web.kill().await;
        palisade_testing::rename("/usr/bin/podman.away", PODMAN).unwrap();
        assert!(
            matches!(kill_result, Err(TaskError { state_after: ObservedState::Unknown { .. }, .. })),
            "{kill_result:?}"
        );
        assert!(!cgroup.is_populated().unwrap());
        // Podman still lists the container, because the hanging Podman could not clean it up.
        let state = web.status().await;
        assert!(matches!(state, ObservedState::StoppedWithLeftovers { .. }), "{state:?}");
        assert_eq!(web.kill().await, Ok(ObservedState::Stopped));

        // If conmon, the container's monitor process, is killed, Podman never learns that the container has
        // exited.
        assert_eq!(web.start().await, Ok(ObservedState::Running));
        let conmon = podman(&["container", "inspect", "--format", "{{.State.ConmonPid}}", "web"]);
        kill(Pid::from_raw(conmon.parse().unwrap()), Signal::SIGKILL).unwrap();
        assert_eq!(web.status().await, ObservedState::Running);
        assert_eq!(web.kill().await, Ok(ObservedState::Stopped));
        if podman(&["--version"]).starts_with("podman version 4.") {
            let error = web.start().await.unwrap_err();
            assert!(
                error.reason.contains("create it again") && error.state_after == ObservedState::Stopped,
                "{error}"
            );
        } else {
            assert_eq!(web.start().await, Ok(ObservedState::Running));
            assert_eq!(web.kill().await, Ok(ObservedState::Stopped));
        }
    });
}

/// The agent removes a restart policy, and reports an enabled unit that would start the container.
#[test]
#[ignore = "needs systemd as PID 1, and Podman"]
fn on_systemd_safe_9_container_autostart_is_removed_or_reported() {
    run_async(async {
        let web = driver("web");
        let policy =
            || podman(&["container", "inspect", "--format", "{{.HostConfig.RestartPolicy.Name}}", "web"]);
        let set = ContainerSet::Single(ContainerEngine::Podman, "web".to_owned());
        let cli_driver = ContainerDriver::new(
            Arc::new(SharedDriverState::new(WorkloadOptions::for_command(std::env::temp_dir()))),
            set.clone(),
            "8",
        );
        for restart_policy in ["always", "on-failure"] {
            create_container(restart_policy);
            assert_eq!(cli_driver.autostart().await, Autostart::Off);
            assert_eq!(policy(), restart_policy, "a check by a CLI command must not change anything");
            // A CLI command and the agent check the container at the same time.
            assert_eq!(
                tokio::join!(web.autostart(), cli_driver.autostart()),
                (Autostart::Off, Autostart::Off)
            );
            assert_eq!(policy(), "no");
            assert_eq!(OriginalSettings::read(&set).unwrap().restart_policies["web"].policy, restart_policy);
        }
        create_container("no");
        let unit = "[Service]\nExecStart=/usr/bin/podman start --attach web\n[Install]\nWantedBy=multi-user.target\n";
        fs::write("/etc/systemd/system/container-web.service", unit).unwrap();
        assert!(Command::new("systemctl").args(["enable", "container-web"]).status().unwrap().success());
        let autostart = web.autostart().await;
        let mentions_unit = |description: &str| description.contains("container-web.service is enabled");
        assert!(
            matches!(&autostart, Autostart::On { description } if mentions_unit(description)),
            "{autostart:?}"
        );
        // The unit is also found without a container, because it might create one when it starts.
        podman(&["rm", "web"]);
        let autostart = web.autostart().await;
        assert!(
            matches!(&autostart, Autostart::On { description } if mentions_unit(description)),
            "{autostart:?}"
        );
    });
}
