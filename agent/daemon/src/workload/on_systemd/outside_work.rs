//! Units whose work goes on without their processes. A file stands for that work.

use std::os::unix::fs::PermissionsExt;

use super::*;

/// Its stop waits for the file `go`, and fails while the file `refuse` exists. It finds its files by the unit's folder and environment.
const LAUNCHER: &str = r#"#!/bin/sh
case $* in
*up) touch "$WORK"; [ ! -e broken ] ;;
*down) echo $$ >stopping; until [ -e go ]; do sleep 0.05; done; [ ! -e refuse ] && rm -f "$WORK" ;;
esac
"#;

struct Project {
    dir: TempDir,
    unit: String,
}

impl Project {
    fn new(unit: &str, program: &str) -> Self {
        let project = Self { dir: TempDir::new(), unit: format!("palisade-test-{unit}.service") };
        let (path, folder) = (project.file(program), project.dir.path().display());
        fs::write(&path, LAUNCHER).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(project.file("environment"), "WORK=work\n").unwrap();
        let path = path.display();
        let text = format!(
            "[Service]\nType=oneshot\nRemainAfterExit=yes\nWorkingDirectory={folder}\nEnvironmentFile={folder}/environment\n\
             ExecStart={path} compose up\nExecStop={path} compose down\n"
        );
        write_unit(&project.unit, &text);
        project
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn touch(&self, name: &str) {
        fs::write(self.file(name), "").unwrap();
    }

    /// The workload as a new process of the agent has it.
    fn workload(&self) -> WorkloadParts {
        WorkloadParts::new(
            &spec(PartKind::Systemd(part::Systemd { unit: self.unit.clone() })),
            &driver_host(&self.dir),
        )
    }

    /// Kills the workload as the engine does, until it reads as stopped.
    async fn end(&self, workload: &WorkloadParts) {
        let ended = async {
            while workload.status().await != ObservedState::Stopped {
                drop(workload.kill().await);
            }
        };
        tokio::time::timeout(LONG_TIMEOUT, ended).await.expect("the workload never reads as stopped");
        assert!(!self.file("work").exists(), "the workload reads as stopped while its work goes on");
    }
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_safe_1_a_kill_lets_a_slow_stop_of_outside_work_finish() {
    for program in ["docker", "wrapper"] {
        let project = Project::new("slow-stop", program);
        run_async(async {
            let workload = project.workload();
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert!(workload.kill().await.is_err(), "{program}");
            let stopping = fs::read_to_string(project.file("stopping")).unwrap();
            assert_eq!(project.workload().status().await, ObservedState::Running);
            project.touch("go");
            project.end(&workload).await;
            assert_eq!(
                fs::read_to_string(project.file("stopping")).unwrap(),
                stopping,
                "the stop has run once"
            );
        });
    }
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_safe_1_a_stop_that_was_killed_is_repeated_until_it_succeeds() {
    for program in ["docker", "wrapper"] {
        let project = Project::new("killed-stop", program);
        run_async(async {
            assert_eq!(start(&project.workload()).await, Ok(ObservedState::Running));
            systemctl(&["stop", "--no-block", &project.unit]);
            while !project.file("stopping").exists() {
                tokio::task::yield_now().await;
            }
            systemctl(&["kill", "--signal=KILL", "--kill-whom=control", &project.unit]);
            systemctl(&["stop", &project.unit]);
            let workload = project.workload();
            let found = workload.status().await;
            assert!(matches!(found, ObservedState::StoppedWithLeftovers { .. }), "{program}: {found:?}");
            let error = workload.kill().await.unwrap_err();
            assert!(error.reason.contains("still stopping"), "{error}");
            project.touch("refuse");
            project.touch("go");
            let error = workload.kill().await.unwrap_err();
            assert!(error.reason.contains("has not succeeded"), "{error}");
            palisade_testing::remove_file(project.file("refuse")).unwrap();
            project.end(&workload).await;
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        });
    }
}

/// systemd runs no stop commands after a failed start, but Compose may have started some of the containers.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_safe_1_the_containers_of_a_failed_start_are_stopped() {
    let project = Project::new("failed-start", "docker");
    project.touch("broken");
    project.touch("go");
    run_async(async {
        let workload = project.workload();
        assert_eq!(workload.status().await, ObservedState::Stopped);
        assert_eq!(start(&workload).await.unwrap_err().state_after, ObservedState::Stopped);
        assert!(!project.file("work").exists());
        // A host on which Compose does not work at all must let another host try.
        project.touch("refuse");
        assert_eq!(start(&workload).await.unwrap_err().state_after, ObservedState::Stopped);
    });
}
