//! Tests how the executor orders concurrent tasks on a workload, and what it reports. The workloads are real
//! shell scripts, except for one fake guest.

use std::fs;
use std::sync::Mutex;

use palisade_core::action::{WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestCondition, GuestReport};

use super::super::Autostart;
use super::super::driver::{PartBackend, StartError};
use super::super::tests::{Fixture, SERVICE, STUBBORN_SERVICE, is_alive};
use super::*;
use crate::testing::run_async;
use crate::workload::ObservedState;

const WORKLOAD: WorkloadId = WorkloadId(1);

/// Writes `script` to a file, and returns the TOML setting of a `command` part that uses it.
fn command_toml(fixture: &Fixture, name: &str, script: &str) -> String {
    fs::create_dir_all(fixture.dir.path().join(name)).unwrap();
    let path = fixture.script(&format!("{name}/service"), script);
    let [start, stop, status] =
        ["start", "stop", "status"].map(|action| format!("[\"{path}\", \"{action}\"]"));
    format!("command = {{ start = {start}, stop = {stop}, status = {status} }}")
}

/// Builds a cluster with one host and these workloads, whose ids count from 1.
fn cluster(workloads: &[String]) -> Arc<Cluster> {
    let mut text = r#"
        cluster = { name = "x", keys = [ { id = 1, file = "/k" } ] }
        host = [ { id = 0, name = "a", machine = "4c4c4544-0051-3510-8052-b4c04f4d3130", links = ["10.77.1.1:7411"] } ]
    "#
    .to_owned();
    for (id, settings) in (1..).zip(workloads) {
        text += &format!("[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [\"a\"]\n{settings}\n");
    }
    Arc::new(Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}")))
}

/// An executor without its timers. The test takes the place of the engine.
struct ExecutorHarness {
    executor: WorkloadExecutor,
    finished_tasks: mpsc::Receiver<FinishedTask>,
    /// The progress reports that tasks send while they run.
    progress_reports: mpsc::Receiver<ExecutorReport>,
    reports: Vec<(WorkloadId, WorkloadReport)>,
}

impl ExecutorHarness {
    fn new(fixture: &Fixture, workloads: &[String]) -> Self {
        let (reports, progress_reports) = mpsc::channel(QUEUED_REPORTS_MAX);
        let me = HostId::new(0).unwrap();
        let (executor, finished_tasks) =
            WorkloadExecutor::new(fixture.shared_state(), cluster(workloads), me, reports);
        Self { executor, finished_tasks, progress_reports, reports: Vec::new() }
    }

    /// Creates an executor with one workload, which runs `script`.
    fn with_script(fixture: &Fixture, script: &str) -> Self {
        Self::new(fixture, &[command_toml(fixture, "1", script)])
    }

    fn collect_reports(&mut self, reports: impl IntoIterator<Item = ExecutorReport>) {
        for report in reports {
            match report {
                ExecutorReport::Workload(id, report) => self.reports.push((id, report)),
                ExecutorReport::NotInstalledAlarms(alarms) => assert_eq!(alarms, [""; 0]),
                ExecutorReport::StartDoubts(..) | ExecutorReport::StartupCheckFailed(..) => {}
                ExecutorReport::LastHealthyAt(..) => {
                    panic!("only the executor's main loop sends this report")
                }
                ExecutorReport::GuestMemoryLimit(_) => panic!("no workload here has a guest"),
                ExecutorReport::Replica(..) | ExecutorReport::ReplicaDetails(..) => {
                    panic!("no workload here copies data")
                }
            }
        }
    }

    fn order(&mut self, action: WorkloadAction) {
        let report = self.executor.handle_order(WORKLOAD, action);
        self.collect_reports(report);
    }

    fn task(&self) -> Option<WorkloadTask> {
        self.executor.entries[&WORKLOAD].task.as_ref().map(|running| running.task)
    }

    /// Waits for one task to finish, and collects its reports.
    async fn finish_one_task(&mut self) {
        let finished = self.finished_tasks.recv().await.unwrap();
        let reports = self.executor.handle_finished_task(finished);
        self.collect_reports(reports);
    }

    /// Waits until no task is running. Returns all workload reports since the last call.
    async fn finish_all_tasks(&mut self) -> Vec<WorkloadReport> {
        while self.executor.entries.values().any(|entry| entry.task.is_some()) {
            self.finish_one_task().await;
        }
        assert!(self.finished_tasks.try_recv().is_err(), "a task that was interrupted has reported");
        std::mem::take(&mut self.reports).into_iter().map(|(_, report)| report).collect()
    }

    /// Waits for the polls that follow agent startup.
    async fn after_initial_polls(mut self) -> Self {
        self.finish_all_tasks().await;
        self
    }
}

#[test]
#[ignore = "needs root"]
fn safe_3_a_kill_interrupts_other_tasks_and_sends_the_only_report() {
    for fixture in [Fixture::in_cgroup(), Fixture::in_session()] {
        run_async(async {
            let slow = SERVICE.replace("> oom\n", "> oom\necho x > begun\nsleep 1000\n");
            let mut harness = ExecutorHarness::with_script(&fixture, &slow).after_initial_polls().await;
            harness.order(WorkloadAction::Start);
            fixture.wait_for_line("1/begun").await;
            // The stop is queued behind the start, and the kill then replaces it.
            harness.order(WorkloadAction::Stop);
            assert_eq!(harness.task(), Some(WorkloadTask::Order(WorkloadAction::Start)));
            harness.order(WorkloadAction::Kill);
            harness.order(WorkloadAction::Kill);
            assert_eq!(harness.finish_all_tasks().await, [WorkloadReport::Stopped]);
            assert!(!is_alive(&fixture.read("1/pid")));
        });
    }
}

/// Reporting an unknown state would raise an alarm, and block starts on this host until the next poll.
#[test]
#[ignore = "needs root"]
fn a_poll_that_a_kill_interrupts_reports_nothing() {
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let mut harness = ExecutorHarness::with_script(&fixture, SERVICE).after_initial_polls().await;
        harness.executor.poll_workloads();
        assert_eq!(harness.task(), Some(WorkloadTask::Order(WorkloadAction::PollState)));
        harness.order(WorkloadAction::Kill);
        assert_eq!(harness.finish_all_tasks().await, [WorkloadReport::Stopped]);
        // A poll that finishes just before the kill reports nothing either.
        harness.executor.poll_workloads();
        let finished = harness.finished_tasks.recv().await.unwrap();
        harness.order(WorkloadAction::Kill);
        assert!(harness.executor.handle_finished_task(finished).is_empty());
        assert_eq!(harness.finish_all_tasks().await, [WorkloadReport::Stopped]);
    });
}

#[test]
#[ignore = "needs root"]
fn a_hung_poll_does_not_delay_a_start_or_stop() {
    // The first poll after the file `hang` is created never finishes by itself.
    let slow = SERVICE.replace(
        "status) ",
        "status) if [ -e hang ]; then rm hang; sh -c 'echo $$ > looking; exec sleep 1000'; fi; ",
    );
    for fixture in [Fixture::in_cgroup(), Fixture::in_session()] {
        run_async(async {
            let mut harness = ExecutorHarness::with_script(&fixture, &slow).after_initial_polls().await;
            for (action, report) in [
                (WorkloadAction::Start, WorkloadReport::Started),
                (WorkloadAction::Stop, WorkloadReport::Stopped),
            ] {
                drop(palisade_testing::remove_file(fixture.dir.path().join("1/looking")));
                fs::write(fixture.dir.path().join("1/hang"), "").unwrap();
                harness.executor.poll_workloads();
                let poll_pid = fixture.wait_for_line("1/looking").await;
                harness.order(action);
                assert_eq!(harness.task(), Some(WorkloadTask::Order(action)));
                assert_eq!(harness.finish_all_tasks().await, [report]);
                while is_alive(&poll_pid) {
                    tokio::task::yield_now().await;
                }
            }
        });
    }
}

/// The engine orders a poll after an event, such as the arrival of a virtual machine, so it needs a fresh
/// result.
#[test]
#[ignore = "needs root"]
fn a_poll_requested_by_the_engine_returns_a_fresh_result() {
    let fixture = Fixture::in_cgroup();
    let slow = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\n[ -e runs ]; stopped=$?\necho x > looking\n\
        while [ -e hang ]; do sleep 0.01; done\n[ $stopped = 0 ] || exit 3\n";
    let path = |name: &str| fixture.dir.path().join("1").join(name);
    run_async(async {
        let mut harness = ExecutorHarness::with_script(&fixture, slow).after_initial_polls().await;
        palisade_testing::remove_file(path("looking")).unwrap();
        fs::write(path("hang"), "").unwrap();
        harness.executor.poll_workloads();
        fixture.wait_for_line("1/looking").await;
        fs::write(path("runs"), "").unwrap();
        harness.order(WorkloadAction::PollState);
        palisade_testing::remove_file(path("hang")).unwrap();
        assert_eq!(
            harness.finish_all_tasks().await,
            [WorkloadReport::StateObserved(WorkloadRunState::Running)]
        );
    });
}

/// A start may take hours. The engine has given up on it, and waits only for the result of the stop.
#[test]
#[ignore = "needs root"]
fn a_stop_queued_behind_a_start_sends_the_only_report() {
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let mut harness = ExecutorHarness::with_script(&fixture, SERVICE).after_initial_polls().await;
        harness.order(WorkloadAction::Start);
        harness.order(WorkloadAction::Stop);
        assert_eq!(harness.task(), Some(WorkloadTask::Order(WorkloadAction::Start)));
        assert_eq!(harness.finish_all_tasks().await, [WorkloadReport::Stopped]);
    });
}

/// SAFE-1: another host may start the workload as soon as this host reports a failed start.
#[test]
#[ignore = "needs root"]
fn a_failed_start_is_reported_only_after_its_leftovers_are_stopped() {
    let fixture = Fixture::in_cgroup();
    // Like a container, this workload has no processes that the agent could kill. Only its stop program can
    // end it.
    let script = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\ncase \"$1\" in\nstart) echo x >> starts; touch runs; exit 1 ;;\n\
        stop) [ -e works ] || exit 5; rm -f runs ;;\nstatus) [ -e runs ] || exit 3 ;;\nesac\n";
    let works_file = fixture.dir.path().join("1/works");
    run_async(async {
        let mut harness = ExecutorHarness::with_script(&fixture, script).after_initial_polls().await;
        harness.order(WorkloadAction::Start);
        harness.order(WorkloadAction::Restart { first_part: 0 });
        let reports = harness.finish_all_tasks().await;
        assert_eq!(fixture.read("1/starts"), "x", "the restart must not run the start program again");
        assert!(
            matches!(&reports[..], [WorkloadReport::StateObserved(WorkloadRunState::Unknown(reason))] if reason.contains("is not completely stopped")),
            "{reports:?}"
        );
        // A later start does not begin either. The engine will get a single failure report for both starts.
        harness.order(WorkloadAction::Start);
        assert_eq!(harness.task(), None);
        fs::write(&works_file, "").unwrap();
        harness.executor.poll_workloads();
        assert_eq!(harness.task(), Some(WorkloadTask::Order(WorkloadAction::Kill)));
        harness.order(WorkloadAction::Restart { first_part: 0 });
        let reports = harness.finish_all_tasks().await;
        assert!(
            matches!(&reports[..], [WorkloadReport::StartFailed(reason)] if reason.contains("exit status 1")),
            "{reports:?}"
        );
        // After a kill order, the engine expects the result of the kill rather than that of the start.
        palisade_testing::remove_file(&works_file).unwrap();
        harness.order(WorkloadAction::Start);
        harness.finish_all_tasks().await;
        fs::write(&works_file, "").unwrap();
        harness.order(WorkloadAction::Kill);
        assert_eq!(harness.finish_all_tasks().await, [WorkloadReport::Stopped]);
    });
}

/// After startup or a reload, the agent may kill a running workload while it is still reading the autostart
/// settings.
#[test]
#[ignore = "needs root"]
fn safe_9_an_interrupted_autostart_read_is_repeated() {
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let mut harness = ExecutorHarness::with_script(&fixture, SERVICE);
        assert_eq!(harness.task(), Some(WorkloadTask::ReadAutostart));
        harness.order(WorkloadAction::Kill);
        harness.finish_all_tasks().await;
        assert!(harness.executor.autostart.are_all_known(&harness.executor.cluster));
        // A setting that was read before a reload may belong to a different unit.
        harness.executor.reload(harness.executor.cluster.clone(), &WorkloadSet::EMPTY);
        harness.order(WorkloadAction::Kill);
        harness.finish_one_task().await;
        assert_eq!(harness.task(), Some(WorkloadTask::ReadAutostart));
        // `palisade push`, which installs a new configuration, shows the setting a few seconds after a
        // reload, so a running poll must not delay the read until the next round.
        harness.finish_all_tasks().await;
        harness.order(WorkloadAction::PollState);
        harness.executor.reload(harness.executor.cluster.clone(), &WorkloadSet::EMPTY);
        harness.finish_one_task().await;
        assert_eq!(harness.task(), Some(WorkloadTask::ReadAutostart));
    });
}

/// SAFE-1: a poll that began before the reload does not cover the added parts, so its result could be wrong.
#[test]
#[ignore = "needs root"]
fn a_reload_discards_a_poll_of_the_old_parts() {
    let fixture = Fixture::in_cgroup();
    let hangs =
        SERVICE.replace("status) ", "status) echo x > looking; while [ ! -e go ]; do sleep 0.01; done; ");
    let go_file = fixture.dir.path().join("1/go");
    run_async(async {
        fs::create_dir(go_file.parent().unwrap()).unwrap();
        fs::write(&go_file, "").unwrap();
        let mut harness = ExecutorHarness::with_script(&fixture, &hangs).after_initial_polls().await;
        palisade_testing::remove_file(&go_file).unwrap();
        palisade_testing::remove_file(fixture.dir.path().join("1/looking")).unwrap();
        harness.executor.poll_workloads();
        fixture.wait_for_line("1/looking").await;
        let disk = command_toml(&fixture, "1", SERVICE);
        let db = command_toml(&fixture, "db", "#!/bin/sh\nexit 0\n");
        harness
            .executor
            .reload(cluster(&[format!("parts = [ {{ {disk} }}, {{ {db} }} ]")]), &WorkloadSet::EMPTY);
        fs::write(&go_file, "").unwrap();
        let description = "part 1 (command) has stopped".to_owned();
        assert_eq!(
            harness.finish_all_tasks().await,
            [WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(description))]
        );
    });
}

#[test]
#[ignore = "needs root"]
fn a_progress_report_is_sent_for_each_starting_part() {
    let fixture = Fixture::in_cgroup();
    let [disk, db] = ["disk", "db"].map(|name| command_toml(&fixture, name, SERVICE));
    run_async(async {
        let mut harness = ExecutorHarness::new(&fixture, &[format!("parts = [ {{ {disk} }}, {{ {db} }} ]")])
            .after_initial_polls()
            .await;
        harness.order(WorkloadAction::Start);
        assert_eq!(harness.finish_all_tasks().await, [WorkloadReport::Started]);
        for part in ["part 1 (command)", "part 2 (command)"] {
            let report = harness.progress_reports.recv().await.unwrap();
            assert!(
                matches!(&report, ExecutorReport::Workload(WORKLOAD, WorkloadReport::PartStarting(name)) if name == part),
                "{report:?}"
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_reload_does_not_interrupt_a_start() {
    let fixture = Fixture::in_cgroup();
    run_async(async {
        let mut harness = ExecutorHarness::with_script(&fixture, SERVICE).after_initial_polls().await;
        harness.order(WorkloadAction::Start);
        let changed = format!("{}\nstop_timeout = \"40s\"", command_toml(&fixture, "1", SERVICE));
        harness.executor.reload(cluster(&[changed]), &WorkloadSet::EMPTY);
        assert_eq!(harness.task(), Some(WorkloadTask::Order(WorkloadAction::Start)));
        let reports = harness.finish_all_tasks().await;
        assert_eq!(reports[0], WorkloadReport::Started);
        // A workload that is removed from the configuration is left running.
        harness.executor.reload(cluster(&[]), &WorkloadSet::EMPTY);
        harness.order(WorkloadAction::Stop);
        assert_eq!(
            harness.finish_all_tasks().await,
            [WorkloadReport::StopFailed("no such workload".to_owned())]
        );
        assert!(is_alive(&fixture.read("1/pid")));
    });
}

#[test]
#[ignore = "needs root"]
fn safe_3_all_workloads_are_killed_at_the_same_time() {
    const COUNT: u8 = 20;
    let fixture = Fixture::in_cgroup();
    let workloads: Vec<_> =
        (1..=COUNT).map(|id| command_toml(&fixture, &id.to_string(), STUBBORN_SERVICE)).collect();
    run_async(async {
        let mut harness = ExecutorHarness::new(&fixture, &workloads).after_initial_polls().await;
        for (action, report) in [
            (WorkloadAction::Start, WorkloadReport::Started),
            (WorkloadAction::Kill, WorkloadReport::Stopped),
        ] {
            for id in 1..=COUNT {
                assert!(harness.executor.handle_order(WorkloadId(id), action).is_none());
            }
            let reports = harness.finish_all_tasks().await;
            assert!(
                reports.len() == usize::from(COUNT) && reports.iter().all(|actual| *actual == report),
                "{reports:?}"
            );
        }
    });
    for id in 1..=COUNT {
        assert!(!is_alive(&fixture.read(&format!("{id}/grandchild"))));
    }
}

/// Builds a cluster with one workload that has these parts.
fn cluster_with_parts(parts: &[&str]) -> Arc<Cluster> {
    cluster(&[format!("parts = [ {{ {} }} ]", parts.join(" }, { "))])
}

#[test]
#[ignore = "needs root"]
fn a_reload_adds_and_removes_parts_while_the_first_part_keeps_running() {
    let fixture = Fixture::in_cgroup();
    let [db, web] = ["db", "web"].map(|name| command_toml(&fixture, name, SERVICE));
    let broken = command_toml(&fixture, "broken", "#!/bin/sh\n[ $1 = stop ] || exit 3\n");
    let running = [WORKLOAD].into_iter().collect();
    run_async(async {
        let mut harness =
            ExecutorHarness::new(&fixture, std::slice::from_ref(&db)).after_initial_polls().await;
        harness.order(WorkloadAction::Start);
        harness.finish_all_tasks().await;
        let pid = fixture.read("db/pid");

        harness.executor.reload(cluster_with_parts(&[&db, &web, &broken]), &running);
        assert_eq!(
            harness.finish_all_tasks().await,
            [WorkloadReport::AddedPartsNotRunning { first_part: 1 }]
        );
        harness.order(WorkloadAction::Restart { first_part: 1 });
        assert!(
            matches!(&harness.finish_all_tasks().await[..], [WorkloadReport::AddedPartsFailed(reason)] if reason.starts_with("part 3"))
        );
        assert!(fixture.dir.path().join("web/oom").exists() && !fixture.dir.path().join("web/pid").exists());
        harness.executor.poll_workloads();
        assert_eq!(
            harness.finish_all_tasks().await,
            [WorkloadReport::StateObserved(WorkloadRunState::Running)]
        );

        harness.executor.reload(cluster_with_parts(&[&db, &web]), &running);
        assert_eq!(
            harness.finish_all_tasks().await,
            [WorkloadReport::AddedPartsNotRunning { first_part: 1 }]
        );
        harness.order(WorkloadAction::Restart { first_part: 1 });
        assert_eq!(harness.finish_all_tasks().await, [WorkloadReport::Started]);
        let web_pid = fixture.read("web/pid");
        assert!(is_alive(&web_pid));

        harness.executor.reload(cluster_with_parts(&[&db]), &running);
        assert_eq!(
            harness.finish_all_tasks().await,
            [WorkloadReport::StateObserved(WorkloadRunState::Running)]
        );
        assert!(!is_alive(&web_pid) && is_alive(&pid) && fixture.read("db/pid") == pid);
    });
}

#[test]
#[ignore = "needs root"]
fn safe_1_a_kill_ends_a_removed_part_that_is_still_stopping() {
    let fixture = Fixture::in_cgroup();
    let slow = SERVICE.replace("stop) ", "stop) [ -e stopping ] || { echo x > stopping; sleep 1000; }; ");
    let [db, web] =
        [("db", SERVICE), ("web", &slow)].map(|(name, script)| command_toml(&fixture, name, script));
    run_async(async {
        let mut harness = ExecutorHarness::new(&fixture, &[format!("parts = [ {{ {db} }}, {{ {web} }} ]")])
            .after_initial_polls()
            .await;
        harness.order(WorkloadAction::Start);
        harness.finish_all_tasks().await;
        let pids = ["db/pid", "web/pid"].map(|file| fixture.read(file));
        harness.executor.reload(cluster_with_parts(&[&db]), &[WORKLOAD].into_iter().collect());
        fixture.wait_for_line("web/stopping").await;
        harness.order(WorkloadAction::Kill);
        assert_eq!(harness.finish_all_tasks().await[0], WorkloadReport::Stopped);
        assert!(!pids.iter().any(|pid| is_alive(pid)));
    });
}

/// A fake guest that migrates away as soon as it has started. Its start succeeds only while the flag is true.
struct MigratingGuest(Arc<Mutex<bool>>);

#[async_trait::async_trait]
impl PartBackend for MigratingGuest {
    async fn start(&self) -> Result<(), StartError> {
        if *self.0.lock().unwrap() { Ok(()) } else { Err(StartError::NotBegun("no disk".to_owned())) }
    }
    async fn start_and_confirm(&self) -> Result<bool, StartError> {
        self.start().await.map(|()| true)
    }
    async fn stop(&self) -> Result<(), String> {
        Ok(())
    }
    async fn kill(&self) -> Result<(), String> {
        Ok(())
    }
    async fn status(&self) -> ObservedState {
        ObservedState::Stopped
    }
    async fn autostart(&self) -> Autostart {
        Autostart::Off
    }
    fn guest_condition(&self) -> Option<GuestCondition> {
        Some(GuestCondition::MigratedAway)
    }
}

#[test]
#[ignore = "needs root"]
fn safe_1_each_migration_is_reported_exactly_once() {
    let fixture = Fixture::in_session();
    run_async(async {
        let mut harness = ExecutorHarness::with_script(&fixture, SERVICE).after_initial_polls().await;
        let can_start = Arc::new(Mutex::new(false));
        let entry = harness.executor.entries.get_mut(&WORKLOAD).unwrap();
        entry.parts = Arc::new(
            WorkloadParts::new(&entry.spec, &fixture.shared_state())
                .with_first_driver(MigratingGuest(can_start.clone()).into()),
        );
        let mut count_migration_reports = async |orders: &[WorkloadAction]| {
            for order in orders {
                harness.order(*order);
            }
            let migrated = WorkloadReport::Guest(GuestReport::Condition(GuestCondition::MigratedAway));
            harness.finish_all_tasks().await.iter().filter(|report| **report == migrated).count()
        };
        assert_eq!(count_migration_reports(&[WorkloadAction::PollState]).await, 1);
        assert_eq!(
            count_migration_reports(&[WorkloadAction::Start, WorkloadAction::Stop]).await,
            0,
            "the workload has not run since it was stopped"
        );
        *can_start.lock().unwrap() = true;
        assert_eq!(count_migration_reports(&[WorkloadAction::Start]).await, 0);
        assert_eq!(count_migration_reports(&[WorkloadAction::Stop]).await, 1);
    });
}
