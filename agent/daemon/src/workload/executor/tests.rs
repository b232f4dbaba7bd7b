//! The order of several tasks for one workload, and their reports. The workloads are real programs, except one fake guest.

use std::fs;
use std::sync::Mutex;

use palisade_core::action::{WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestCondition, GuestReport};

use super::super::Autostart;
use super::super::driver::{PartBackend, StartError};
use super::super::tests::{Bench, SERVICE, STUBBORN, alive};
use super::*;
use crate::testing::run_async;
use crate::workload::ObservedState;

const W: WorkloadId = WorkloadId(1);

/// The line of a workload or part that is this script.
fn command(bench: &Bench, name: &str, script: &str) -> String {
    fs::create_dir_all(bench.dir.path().join(name)).unwrap();
    let path = bench.script(&format!("{name}/service"), script);
    let [start, stop, status] = ["start", "stop", "status"].map(|word| format!("[\"{path}\", \"{word}\"]"));
    format!("command = {{ start = {start}, stop = {stop}, status = {status} }}")
}

/// Of one host and these workloads, which have the ids from 1.
fn cluster(workloads: &[String]) -> Arc<Cluster> {
    let mut text = r#"
        cluster = { name = "x", keys = [ { id = 1, file = "/k" } ] }
        host = [ { id = 0, name = "a", machine = "4c4c4544-0051-3510-8052-b4c04f4d3130", links = ["10.77.1.1:7411"] } ]
    "#
    .to_owned();
    for (id, runs) in (1..).zip(workloads) {
        text += &format!("[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [\"a\"]\n{runs}\n");
    }
    Arc::new(Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}")))
}

/// An executor without its timers. The test takes the place of the engine.
struct Test {
    executor: WorkloadExecutor,
    ended: mpsc::Receiver<FinishedTask>,
    /// The reports of the tasks.
    begun: mpsc::Receiver<ExecutorReport>,
    reports: Vec<(WorkloadId, WorkloadReport)>,
}

impl Test {
    fn new(bench: &Bench, workloads: &[String]) -> Self {
        let (reports, begun) = mpsc::channel(QUEUED_REPORTS_MAX);
        let me = HostId::new(0).unwrap();
        let (executor, ended) = WorkloadExecutor::new(bench.host(), cluster(workloads), me, reports);
        Self { executor, ended, begun, reports: Vec::new() }
    }

    /// One workload that is this script.
    fn of(bench: &Bench, script: &str) -> Self {
        Self::new(bench, &[command(bench, "1", script)])
    }

    fn take(&mut self, reports: impl IntoIterator<Item = ExecutorReport>) {
        for report in reports {
            match report {
                ExecutorReport::Workload(id, report) => self.reports.push((id, report)),
                ExecutorReport::NotInstalledAlarms(alarms) => assert_eq!(alarms, [""; 0]),
                ExecutorReport::StartDoubts(..) => {}
                ExecutorReport::LastHealthyAt(..) => panic!("only the executor's loop adds this"),
                ExecutorReport::GuestMemoryLimit(_) => panic!("no workload here has a guest"),
                ExecutorReport::Replica(..) | ExecutorReport::ReplicaDetails(..) => {
                    panic!("no workload here copies data")
                }
            }
        }
    }

    fn order(&mut self, act: WorkloadAction) {
        let report = self.executor.handle_order(W, act);
        self.take(report);
    }

    fn task(&self) -> Option<WorkloadTask> {
        self.executor.entries[&W].task.as_ref().map(|running| running.task)
    }

    /// Waits for the end of one task.
    async fn step(&mut self) {
        let ended = self.ended.recv().await.unwrap();
        let reports = self.executor.handle_finished_task(ended);
        self.take(reports);
    }

    /// Waits until no task is under way. Returns all reports about the first workload since the last call.
    async fn all(&mut self) -> Vec<WorkloadReport> {
        while self.executor.entries.values().any(|entry| entry.task.is_some()) {
            self.step().await;
        }
        assert!(self.ended.try_recv().is_err(), "a task that was interrupted has reported");
        std::mem::take(&mut self.reports).into_iter().map(|(_, report)| report).collect()
    }

    /// Waits for the looks that come with a start of the agent.
    async fn idle(mut self) -> Self {
        self.all().await;
        self
    }
}

#[test]
#[ignore = "needs root"]
fn safe_3_a_kill_waits_for_no_other_task_and_reports_alone() {
    for bench in [Bench::in_cgroup(), Bench::in_session()] {
        run_async(async {
            let slow = SERVICE.replace("> oom\n", "> oom\necho x > begun\nsleep 1000\n");
            let mut test = Test::of(&bench, &slow).idle().await;
            test.order(WorkloadAction::Start);
            bench.line_in("1/begun").await;
            // The stop would wait for the start, and the kill takes its place.
            test.order(WorkloadAction::Stop);
            assert_eq!(test.task(), Some(WorkloadTask::Order(WorkloadAction::Start)));
            test.order(WorkloadAction::Kill);
            test.order(WorkloadAction::Kill);
            assert_eq!(test.all().await, [WorkloadReport::Stopped]);
            assert!(!alive(&bench.read("1/pid")));
        });
    }
}

/// An unknown state is an alarm, and keeps the workload from a start on this host until the next look.
#[test]
#[ignore = "needs root"]
fn a_look_that_a_kill_interrupts_reports_nothing() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let mut test = Test::of(&bench, SERVICE).idle().await;
        test.executor.poll_workloads();
        assert_eq!(test.task(), Some(WorkloadTask::Order(WorkloadAction::PollState)));
        test.order(WorkloadAction::Kill);
        assert_eq!(test.all().await, [WorkloadReport::Stopped]);
        // Also if the look has just ended.
        test.executor.poll_workloads();
        let ended = test.ended.recv().await.unwrap();
        test.order(WorkloadAction::Kill);
        assert!(test.executor.handle_finished_task(ended).is_empty());
        assert_eq!(test.all().await, [WorkloadReport::Stopped]);
    });
}

#[test]
#[ignore = "needs root"]
fn a_look_that_hangs_delays_no_start_or_stop() {
    // The first look after `hang` was made never ends by itself.
    let slow = SERVICE.replace(
        "status) ",
        "status) if [ -e hang ]; then rm hang; sh -c 'echo $$ > looking; exec sleep 1000'; fi; ",
    );
    for bench in [Bench::in_cgroup(), Bench::in_session()] {
        run_async(async {
            let mut test = Test::of(&bench, &slow).idle().await;
            for (act, report) in [
                (WorkloadAction::Start, WorkloadReport::Started),
                (WorkloadAction::Stop, WorkloadReport::Stopped),
            ] {
                drop(palisade_testing::remove_file(bench.dir.path().join("1/looking")));
                fs::write(bench.dir.path().join("1/hang"), "").unwrap();
                test.executor.poll_workloads();
                let looking = bench.line_in("1/looking").await;
                test.order(act);
                assert_eq!(test.task(), Some(WorkloadTask::Order(act)));
                assert_eq!(test.all().await, [report]);
                while alive(&looking) {
                    tokio::task::yield_now().await;
                }
            }
        });
    }
}

/// The engine orders a look after something has happened, such as the arrival of a virtual machine.
#[test]
#[ignore = "needs root"]
fn a_look_that_is_ordered_does_not_report_what_an_earlier_one_has_seen() {
    let bench = Bench::in_cgroup();
    let slow = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\n[ -e runs ]; stopped=$?\necho x > looking\n\
        while [ -e hang ]; do sleep 0.01; done\n[ $stopped = 0 ] || exit 3\n";
    let path = |name: &str| bench.dir.path().join("1").join(name);
    run_async(async {
        let mut test = Test::of(&bench, slow).idle().await;
        palisade_testing::remove_file(path("looking")).unwrap();
        fs::write(path("hang"), "").unwrap();
        test.executor.poll_workloads();
        bench.line_in("1/looking").await;
        fs::write(path("runs"), "").unwrap();
        test.order(WorkloadAction::PollState);
        palisade_testing::remove_file(path("hang")).unwrap();
        assert_eq!(test.all().await, [WorkloadReport::StateObserved(WorkloadRunState::Running)]);
    });
}

/// A start may take hours. The engine has given it up, and waits for the stop alone.
#[test]
#[ignore = "needs root"]
fn a_stop_that_waits_for_a_start_reports_for_both() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let mut test = Test::of(&bench, SERVICE).idle().await;
        test.order(WorkloadAction::Start);
        test.order(WorkloadAction::Stop);
        assert_eq!(test.task(), Some(WorkloadTask::Order(WorkloadAction::Start)));
        assert_eq!(test.all().await, [WorkloadReport::Stopped]);
    });
}

/// SAFE-1: another host may start the workload once its start is said to have failed here.
#[test]
#[ignore = "needs root"]
fn a_start_has_failed_when_nothing_is_left_of_it() {
    let bench = Bench::in_cgroup();
    // Its processes are not those of the agent, as the processes of a container are not. So only its own stop program can end it.
    let remote = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\ncase \"$1\" in\nstart) echo x >> starts; touch runs; exit 1 ;;\n\
        stop) [ -e works ] || exit 5; rm -f runs ;;\nstatus) [ -e runs ] || exit 3 ;;\nesac\n";
    let works = bench.dir.path().join("1/works");
    run_async(async {
        let mut test = Test::of(&bench, remote).idle().await;
        test.order(WorkloadAction::Start);
        test.order(WorkloadAction::Restart { first_part: 0 });
        let reports = test.all().await;
        assert_eq!(bench.read("1/starts"), "x", "the second one does not begin");
        assert!(
            matches!(&reports[..], [WorkloadReport::StateObserved(WorkloadRunState::Unknown(why))] if why.contains("has not been stopped completely")),
            "{reports:?}"
        );
        // Nor does a later one, which fails together with the first.
        test.order(WorkloadAction::Start);
        assert_eq!(test.task(), None);
        fs::write(&works, "").unwrap();
        test.executor.poll_workloads();
        assert_eq!(test.task(), Some(WorkloadTask::Order(WorkloadAction::Kill)));
        test.order(WorkloadAction::Restart { first_part: 0 });
        let reports = test.all().await;
        assert!(
            matches!(&reports[..], [WorkloadReport::StartFailed(why)] if why.contains("exit status 1")),
            "{reports:?}"
        );
        // The engine has given the start up, and waits for the kill.
        palisade_testing::remove_file(&works).unwrap();
        test.order(WorkloadAction::Start);
        test.all().await;
        fs::write(&works, "").unwrap();
        test.order(WorkloadAction::Kill);
        assert_eq!(test.all().await, [WorkloadReport::Stopped]);
    });
}

/// The agent kills what it finds running after its start or a reload, while it reads the autostart settings.
#[test]
#[ignore = "needs root"]
fn safe_9_an_autostart_setting_is_read_again_if_a_kill_has_interrupted_that() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let mut test = Test::of(&bench, SERVICE);
        assert_eq!(test.task(), Some(WorkloadTask::ReadAutostart));
        test.order(WorkloadAction::Kill);
        test.all().await;
        assert!(test.executor.autostart.are_all_known(&test.executor.cluster));
        // The setting that was read before a reload may be that of another unit.
        test.executor.reload(test.executor.cluster.clone(), &WorkloadSet::EMPTY);
        test.order(WorkloadAction::Kill);
        test.step().await;
        assert_eq!(test.task(), Some(WorkloadTask::ReadAutostart));
        // `palisade push` reports the setting a few seconds after a reload, also if the agent was just looking at the workload.
        test.all().await;
        test.order(WorkloadAction::PollState);
        test.executor.reload(test.executor.cluster.clone(), &WorkloadSet::EMPTY);
        test.step().await;
        assert_eq!(test.task(), Some(WorkloadTask::ReadAutostart));
    });
}

/// SAFE-1: the look has not seen what the new configuration adds.
#[test]
#[ignore = "needs root"]
fn a_look_at_the_parts_of_an_earlier_configuration_reports_nothing() {
    let bench = Bench::in_cgroup();
    let hangs =
        SERVICE.replace("status) ", "status) echo x > looking; while [ ! -e go ]; do sleep 0.01; done; ");
    let go = bench.dir.path().join("1/go");
    run_async(async {
        fs::create_dir(go.parent().unwrap()).unwrap();
        fs::write(&go, "").unwrap();
        let mut test = Test::of(&bench, &hangs).idle().await;
        palisade_testing::remove_file(&go).unwrap();
        palisade_testing::remove_file(bench.dir.path().join("1/looking")).unwrap();
        test.executor.poll_workloads();
        bench.line_in("1/looking").await;
        let (disk, db) = (command(&bench, "1", SERVICE), command(&bench, "db", "#!/bin/sh\nexit 0\n"));
        test.executor
            .reload(cluster(&[format!("parts = [ {{ {disk} }}, {{ {db} }} ]")]), &WorkloadSet::EMPTY);
        fs::write(&go, "").unwrap();
        let what = "part 1 (command) has stopped".to_owned();
        assert_eq!(test.all().await, [WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(what))]);
    });
}

#[test]
#[ignore = "needs root"]
fn each_part_is_reported_when_it_begins_to_start() {
    let bench = Bench::in_cgroup();
    let [disk, db] = ["disk", "db"].map(|name| command(&bench, name, SERVICE));
    run_async(async {
        let mut test = Test::new(&bench, &[format!("parts = [ {{ {disk} }}, {{ {db} }} ]")]).idle().await;
        test.order(WorkloadAction::Start);
        assert_eq!(test.all().await, [WorkloadReport::Started]);
        for part in ["part 1 (command)", "part 2 (command)"] {
            let begun = test.begun.recv().await.unwrap();
            assert!(
                matches!(&begun, ExecutorReport::Workload(W, WorkloadReport::PartStarting(name)) if name == part),
                "{begun:?}"
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_reload_keeps_what_is_under_way() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let mut test = Test::of(&bench, SERVICE).idle().await;
        test.order(WorkloadAction::Start);
        let changed = format!("{}\nstop_timeout = \"40s\"", command(&bench, "1", SERVICE));
        test.executor.reload(cluster(&[changed]), &WorkloadSet::EMPTY);
        assert_eq!(test.task(), Some(WorkloadTask::Order(WorkloadAction::Start)));
        let reports = test.all().await;
        assert_eq!(reports[0], WorkloadReport::Started);
        // A workload that is gone from the configuration is left as it is.
        test.executor.reload(cluster(&[]), &WorkloadSet::EMPTY);
        test.order(WorkloadAction::Stop);
        assert_eq!(test.all().await, [WorkloadReport::StopFailed("no such workload".to_owned())]);
        assert!(alive(&bench.read("1/pid")));
    });
}

#[test]
#[ignore = "needs root"]
fn safe_3_all_workloads_are_killed_at_the_same_time() {
    const COUNT: u8 = 20;
    let bench = Bench::in_cgroup();
    let workloads: Vec<_> = (1..=COUNT).map(|id| command(&bench, &id.to_string(), STUBBORN)).collect();
    run_async(async {
        let mut test = Test::new(&bench, &workloads).idle().await;
        for (act, report) in [
            (WorkloadAction::Start, WorkloadReport::Started),
            (WorkloadAction::Kill, WorkloadReport::Stopped),
        ] {
            for id in 1..=COUNT {
                assert!(test.executor.handle_order(WorkloadId(id), act).is_none());
            }
            let reports = test.all().await;
            assert!(
                reports.len() == usize::from(COUNT) && reports.iter().all(|one| *one == report),
                "{reports:?}"
            );
        }
    });
    for id in 1..=COUNT {
        assert!(!alive(&bench.read(&format!("{id}/grandchild"))));
    }
}

/// The line of a workload with these parts.
fn with_parts(parts: &[&str]) -> Arc<Cluster> {
    cluster(&[format!("parts = [ {{ {} }} ]", parts.join(" }, { "))])
}

#[test]
#[ignore = "needs root"]
fn a_reload_adds_and_removes_parts_while_the_first_one_goes_on() {
    let bench = Bench::in_cgroup();
    let [db, web] = ["db", "web"].map(|name| command(&bench, name, SERVICE));
    let broken = command(&bench, "broken", "#!/bin/sh\n[ $1 = stop ] || exit 3\n");
    let running = [W].into_iter().collect();
    run_async(async {
        let mut test = Test::new(&bench, std::slice::from_ref(&db)).idle().await;
        test.order(WorkloadAction::Start);
        test.all().await;
        let pid = bench.read("db/pid");

        test.executor.reload(with_parts(&[&db, &web, &broken]), &running);
        assert_eq!(test.all().await, [WorkloadReport::AddedPartsNotRunning { first_part: 1 }]);
        test.order(WorkloadAction::Restart { first_part: 1 });
        assert!(
            matches!(&test.all().await[..], [WorkloadReport::AddedPartsFailed(why)] if why.starts_with("part 3"))
        );
        assert!(bench.dir.path().join("web/oom").exists() && !bench.dir.path().join("web/pid").exists());
        test.executor.poll_workloads();
        assert_eq!(test.all().await, [WorkloadReport::StateObserved(WorkloadRunState::Running)]);

        test.executor.reload(with_parts(&[&db, &web]), &running);
        assert_eq!(test.all().await, [WorkloadReport::AddedPartsNotRunning { first_part: 1 }]);
        test.order(WorkloadAction::Restart { first_part: 1 });
        assert_eq!(test.all().await, [WorkloadReport::Started]);
        let web_pid = bench.read("web/pid");
        assert!(alive(&web_pid));

        test.executor.reload(with_parts(&[&db]), &running);
        assert_eq!(test.all().await, [WorkloadReport::StateObserved(WorkloadRunState::Running)]);
        assert!(!alive(&web_pid) && alive(&pid) && bench.read("db/pid") == pid);
    });
}

#[test]
#[ignore = "needs root"]
fn safe_1_a_kill_ends_a_removed_part_that_still_stops() {
    let bench = Bench::in_cgroup();
    let slow = SERVICE.replace("stop) ", "stop) [ -e stopping ] || { echo x > stopping; sleep 1000; }; ");
    let [db, web] = [("db", SERVICE), ("web", &slow)].map(|(name, script)| command(&bench, name, script));
    run_async(async {
        let mut test = Test::new(&bench, &[format!("parts = [ {{ {db} }}, {{ {web} }} ]")]).idle().await;
        test.order(WorkloadAction::Start);
        test.all().await;
        let pids = ["db/pid", "web/pid"].map(|file| bench.read(file));
        test.executor.reload(with_parts(&[&db]), &[W].into_iter().collect());
        bench.line_in("web/stopping").await;
        test.order(WorkloadAction::Kill);
        assert_eq!(test.all().await[0], WorkloadReport::Stopped);
        assert!(!pids.iter().any(|pid| alive(pid)));
    });
}

/// A fake guest that is migrated away as soon as it has started. The value says whether it can start.
struct Restless(Arc<Mutex<bool>>);

#[async_trait::async_trait]
impl PartBackend for Restless {
    async fn start(&self) -> Result<(), StartError> {
        self.0.lock().unwrap().then_some(()).ok_or_else(|| StartError::NotBegun("no disk".to_owned()))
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
    fn condition(&self) -> Option<GuestCondition> {
        Some(GuestCondition::MigratedAway)
    }
}

#[test]
#[ignore = "needs root"]
fn safe_1_each_migration_is_reported_and_only_once() {
    let bench = Bench::in_session();
    run_async(async {
        let mut test = Test::of(&bench, SERVICE).idle().await;
        let can_start = Arc::new(Mutex::new(false));
        let entry = test.executor.entries.get_mut(&W).unwrap();
        entry.parts = Arc::new(
            WorkloadParts::new(&entry.spec, &bench.host())
                .with_first_driver(Restless(can_start.clone()).into()),
        );
        let mut migrations = async |orders: &[WorkloadAction]| {
            orders.iter().for_each(|order| test.order(*order));
            let migrated = WorkloadReport::Guest(GuestReport::Condition(GuestCondition::MigratedAway));
            test.all().await.iter().filter(|report| **report == migrated).count()
        };
        assert_eq!(migrations(&[WorkloadAction::PollState]).await, 1);
        assert_eq!(
            migrations(&[WorkloadAction::Start, WorkloadAction::Stop]).await,
            0,
            "it has not run since"
        );
        *can_start.lock().unwrap() = true;
        assert_eq!(migrations(&[WorkloadAction::Start]).await, 0);
        assert_eq!(migrations(&[WorkloadAction::Stop]).await, 1);
    });
}
