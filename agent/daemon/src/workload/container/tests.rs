//! The driver with a real Podman. The scenario `containers` tests it with Docker and Compose.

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

/// The settings that Podman needs in a machine that is a container itself.
const NESTED: [(&str, &str); 2] = [
    (
        "storage",
        "[storage]\ndriver = \"vfs\"\nrunroot = \"/run/containers\"\ngraphroot = \"/var/lib/containers\"\n",
    ),
    ("containers", "[containers]\ndefault_sysctls = []\npids_limit = 0\nkeyring = false\n"),
];

/// It answers each question, and says when it ends gracefully.
const SERVICE: &str = "trap 'echo >/data/bye; exit' TERM; while :; do [ ! -e /data/ask ] || mv /data/ask /data/answer; sleep 0.02; done";

/// With the rights of a unit, since a container keeps those that it was created with.
fn podman(words: &[&str]) -> String {
    let mut command = Command::new("systemd-run");
    let output = command.args(["--quiet", "--wait", "--pipe", PODMAN]).args(words).output();
    let output = output.expect("this test needs systemd");
    assert!(output.status.success(), "podman {words:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Creates the container anew, from this machine's own programs.
fn create(restart: &str) -> String {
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
    let options = ["create", "--name", "web", "--privileged", "--network", "host", "--restart", restart];
    let volumes = ["--volume", "/usr:/usr:ro", "--volume", "/srv/palisade-test/data:/data"];
    let program = ["--rootfs", "/srv/palisade-test/root", "/bin/sh", "-c", SERVICE];
    podman(&[&options[..], &volumes, &program].concat())
}

/// As an agent that was just started has it.
fn driver(container: &str) -> PartDriver {
    let host = Arc::new(SharedDriverState::new(WorkloadOptions::new(std::env::temp_dir())));
    assert!(matches!(host.process_tracking, ProcessTracking::SystemdUnits), "systemd is not PID 1 here");
    fs::create_dir_all("/etc/containers").unwrap();
    for (name, text) in NESTED {
        fs::write(format!("/etc/containers/{name}.conf"), text).unwrap();
    }
    let kind = PartKind::Podman(part::Podman { container: container.to_owned() });
    PartDriver::new(
        &WorkloadSpec::with_single_part(palisade_proto::WorkloadId(8), "web", kind, CLEANUP_TIMEOUT),
        0,
        &host,
    )
    .unwrap()
}

fn says(file: &str) -> bool {
    palisade_testing::remove_file(Path::new("/srv/palisade-test/data").join(file)).is_ok()
}

#[test]
#[ignore = "needs systemd as PID 1, and Podman"]
fn on_systemd_a_container_starts_answers_stops_and_is_killed() {
    run_async(async {
        let web = driver("web");
        assert_eq!(web.status().await, ObservedState::Stopped);
        assert_eq!(web.autostart().await, Autostart::NotInstalled { missing: "container web".into() });
        let error = web.start().await.unwrap_err();
        assert!(
            error.reason.contains("there is no container web") && error.state_after == ObservedState::Stopped,
            "{error}"
        );

        let id = create("no");
        assert_eq!(driver(&id[..8]).status().await, ObservedState::Stopped, "an id is not a name");
        assert_eq!(web.autostart().await, Autostart::Off);
        assert_eq!(web.start().await, Ok(ObservedState::Running));
        fs::write("/srv/palisade-test/data/ask", "").unwrap();
        while !says("answer") {
            tokio::task::yield_now().await;
        }
        let restarted = driver("web");
        assert_eq!(restarted.status().await, ObservedState::Running);
        assert_eq!(restarted.stop().await, Ok(ObservedState::Stopped));
        assert!(says("bye"), "it was not asked to end");
        assert_eq!(web.start().await, Ok(ObservedState::Running));
        assert_eq!(web.kill().await, Ok(ObservedState::Stopped));
        assert!(!says("bye"), "a kill does not run the stop program");

        // Podman hangs: the container ends all the same.
        assert_eq!(web.start().await, Ok(ObservedState::Running));
        let cgroup = web.downcast::<ContainerDriver>().cache().running_cgroups[0].clone();
        palisade_testing::rename(PODMAN, "/usr/bin/podman.away").unwrap();
        fs::write(PODMAN, "#!/bin/sh\nexec sleep 1000\n").unwrap();
        fs::set_permissions(PODMAN, fs::Permissions::from_mode(0o755)).unwrap();
        let killed = web.kill().await;
        palisade_testing::rename("/usr/bin/podman.away", PODMAN).unwrap();
        assert!(
            matches!(killed, Err(TaskError { state_after: ObservedState::Unknown { .. }, .. })),
            "{killed:?}"
        );
        assert!(!cgroup.is_populated().unwrap());
        // The rest of the container is left, because that Podman could not remove it.
        let left = web.status().await;
        assert!(matches!(left, ObservedState::StoppedWithLeftovers { .. }), "{left:?}");
        assert_eq!(web.kill().await, Ok(ObservedState::Stopped));

        // Podman is never told of the end.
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

#[test]
#[ignore = "needs systemd as PID 1, and Podman"]
fn on_systemd_safe_9_a_container_that_starts_by_itself_is_found() {
    run_async(async {
        let web = driver("web");
        let policy =
            || podman(&["container", "inspect", "--format", "{{.HostConfig.RestartPolicy.Name}}", "web"]);
        let set = ContainerSet::Single(ContainerEngine::Podman, "web".to_owned());
        let command = ContainerDriver::new(
            Arc::new(SharedDriverState::new(WorkloadOptions::for_command(std::env::temp_dir()))),
            set.clone(),
            "8",
        );
        for restart in ["always", "on-failure"] {
            create(restart);
            assert_eq!(command.autostart().await, Autostart::Off);
            assert_eq!(policy(), restart, "a command's reading must not change anything");
            // A command and the agent read at the same time.
            assert_eq!(tokio::join!(web.autostart(), command.autostart()), (Autostart::Off, Autostart::Off));
            assert_eq!(policy(), "no");
            assert_eq!(OriginalSettings::read(&set).unwrap().restart_policies["web"].policy, restart);
        }
        create("no");
        let unit = "[Service]\nExecStart=/usr/bin/podman start --attach web\n[Install]\nWantedBy=multi-user.target\n";
        fs::write("/etc/systemd/system/container-web.service", unit).unwrap();
        assert!(Command::new("systemctl").args(["enable", "container-web"]).status().unwrap().success());
        let found = web.autostart().await;
        let names = |what: &str| what.contains("container-web.service is enabled");
        assert!(matches!(&found, Autostart::On { description: what } if names(what)), "{found:?}");
        // As a unit that creates its container when it starts.
        podman(&["rm", "web"]);
        let found = web.autostart().await;
        assert!(matches!(&found, Autostart::On { description: what } if names(what)), "{found:?}");
    });
}
