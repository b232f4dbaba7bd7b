//! Tests units with *external work*, which is work that continues outside their own processes, such as
//! containers started by Compose. In these tests, the work counts as running while the file `work` exists.

use std::os::unix::fs::PermissionsExt;

use super::*;

/// A stand-in for Compose. `up` creates the work file, and then fails if the file `broken` exists. `down`
/// waits for the file `go`, and fails if the file `refuse` exists. The script relies on the unit's working
/// directory and environment to find these files.
const FAKE_COMPOSE: &str = r#"#!/bin/sh
case $* in
*up) touch "$WORK"; [ ! -e broken ] ;;
*down) echo $$ >stopping; until [ -e go ]; do sleep 0.05; done; [ ! -e refuse ] && rm -f "$WORK" ;;
esac
"#;

/// A systemd unit that runs [`FAKE_COMPOSE`] in a temporary directory.
struct FakeProject {
    dir: TempDir,
    unit: String,
}

impl FakeProject {
    /// Installs the unit. `program` is the file name of the script, by which the agent may recognise a
    /// container client.
    fn new(unit: &str, program: &str) -> Self {
        let project = Self { dir: TempDir::new(), unit: format!("palisade-test-{unit}.service") };
        let path = project.file(program);
        let folder = project.dir.path().display();
        fs::write(&path, FAKE_COMPOSE).unwrap();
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

    /// Creates the workload without cached state, as a freshly started agent would.
    fn workload(&self) -> WorkloadParts {
        WorkloadParts::new(
            &spec(PartKind::Systemd(part::Systemd { unit: self.unit.clone() })),
            &shared_state(&self.dir),
        )
    }

    /// Kills the workload repeatedly until it is reported as stopped, as the cluster engine does.
    async fn kill_until_stopped(&self, workload: &WorkloadParts) {
        let kill_loop = async {
            while workload.status().await != ObservedState::Stopped {
                drop(workload.kill().await);
            }
        };
        tokio::time::timeout(LONG_TIMEOUT, kill_loop)
            .await
            .expect("the workload is never reported as stopped");
        assert!(!self.file("work").exists(), "the workload is reported as stopped while its work continues");
    }
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_safe_1_a_kill_lets_a_slow_stop_of_external_work_finish() {
    for program in ["docker", "wrapper"] {
        let project = FakeProject::new("slow-stop", program);
        run_async(async {
            let workload = project.workload();
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert!(workload.kill().await.is_err(), "{program}");
            let stop_command_pid = fs::read_to_string(project.file("stopping")).unwrap();
            assert_eq!(project.workload().status().await, ObservedState::Running);
            project.touch("go");
            project.kill_until_stopped(&workload).await;
            assert_eq!(
                fs::read_to_string(project.file("stopping")).unwrap(),
                stop_command_pid,
                "the stop command runs only once"
            );
        });
    }
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_safe_1_a_stop_that_was_killed_is_repeated_until_it_succeeds() {
    for program in ["docker", "wrapper"] {
        let project = FakeProject::new("killed-stop", program);
        run_async(async {
            assert_eq!(start(&project.workload()).await, Ok(ObservedState::Running));
            systemctl(&["stop", "--no-block", &project.unit]);
            while !project.file("stopping").exists() {
                tokio::task::yield_now().await;
            }
            systemctl(&["kill", "--signal=KILL", "--kill-whom=control", &project.unit]);
            systemctl(&["stop", &project.unit]);
            let workload = project.workload();
            let state = workload.status().await;
            assert!(matches!(state, ObservedState::StoppedWithLeftovers { .. }), "{program}: {state:?}");
            let error = workload.kill().await.unwrap_err();
            assert!(error.reason.contains("still stopping"), "{error}");
            project.touch("refuse");
            project.touch("go");
            let error = workload.kill().await.unwrap_err();
            assert!(error.reason.contains("has not succeeded"), "{error}");
            palisade_testing::remove_file(project.file("refuse")).unwrap();
            project.kill_until_stopped(&workload).await;
            assert_eq!(start(&workload).await, Ok(ObservedState::Running));
            assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        });
    }
}

/// systemd runs no stop commands after a failed start, but Compose may have started some of the containers.
#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_safe_1_the_containers_of_a_failed_start_are_stopped() {
    let project = FakeProject::new("failed-start", "docker");
    project.touch("broken");
    project.touch("go");
    run_async(async {
        let workload = project.workload();
        assert_eq!(workload.status().await, ObservedState::Stopped);
        assert_eq!(start(&workload).await.unwrap_err().state_after, ObservedState::Stopped);
        assert!(!project.file("work").exists());
        // If both `up` and `down` fail, the workload still counts as stopped, so that another host can try to
        // start it.
        project.touch("refuse");
        assert_eq!(start(&workload).await.unwrap_err().state_after, ObservedState::Stopped);
    });
}
