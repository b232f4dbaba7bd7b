//! Tests the reports about workloads: what happened, who ordered it, and why.

use palisade_core::record::{AlarmCode, MaintenanceEntry, OrderKind, ReplicaChange, WorkloadChangeReason};

use super::*;

fn db_event(state: WorkloadState, detail: &str, reason: Option<WorkloadChangeReason>) -> Event {
    record::Workload {
        workload: named_workload("db"),
        state,
        detail: detail.to_owned(),
        reason,
        is_live_migration: false,
        last_healthy_ago_ms: None,
    }
    .into()
}

fn db_subject(host: Option<&str>) -> AlarmSubject {
    AlarmSubject { host: host.map(str::to_owned), workload: Some("db".to_owned()), ..AlarmSubject::default() }
}

impl JournalBuilder {
    fn at(mut self, ms: u64) -> Self {
        self.now_ms = ms;
        self
    }

    /// Appends the record in which the coordinator assigns `db` to `host`.
    fn with_db_placed_on(self, host: &str) -> Self {
        self.with_event(
            1,
            record::Placed {
                workload: named_workload("db"),
                host: named_incarnation(host),
                reason: String::new(),
            },
        )
    }

    fn with_db_starting(self) -> Self {
        let intended =
            record::StartIntended { workload: named_workload("db"), safety_evidence: String::new() };
        let claimed =
            self.with_event(1, record::Claimed { workload: named_workload("db") }).with_event(9, intended);
        claimed.with_event(1, db_event(WorkloadState::Starting, "", None))
    }

    fn with_db_running(self) -> Self {
        self.with_db_starting().with_event(89, db_event(WorkloadState::Running, "", None))
    }

    fn with_db_stopped_for(self, reason: WorkloadChangeReason) -> Self {
        let detail = reason.to_string();
        self.with_event(0, db_event(WorkloadState::Stopping, &detail, Some(reason))).with_db_stopped()
    }

    fn with_db_stopped(self) -> Self {
        self.with_event(50, db_event(WorkloadState::Stopped, "", None))
    }

    fn with_db_failure(self, after_ms: u64, reason_text: &str, count: u32) -> Self {
        let reason = WorkloadChangeReason::Failed { count };
        self.with_event(
            after_ms,
            db_event(WorkloadState::Failed, &format!("{reason_text} ({reason})"), Some(reason)),
        )
    }

    fn with_granted_order(self, order: OrderKind, description: &str, subject: AlarmSubject) -> Self {
        let ordered_by = "root (process 9)".to_owned();
        let description = description.to_owned();
        let outcome = "done".to_owned();
        self.with_event(
            0,
            record::Operator {
                ordered_by,
                order_description: description,
                outcome,
                order: Some(order),
                subject,
                ..Default::default()
            },
        )
    }

    fn with_desired_state(self, version: u64, stopped: &[&str], ordered_by: &str) -> Self {
        let stopped = stopped.iter().map(|name| named_workload(name)).collect();
        self.with_event(0, record::Desired { version, stopped, ordered_by: ordered_by.to_owned() })
    }

    fn with_admin_change(self, drained: &[&str], maintained: &[&str], ordered_by: &str) -> Self {
        let drained = drained.iter().map(|host| (*host).to_owned()).collect();
        let maintained =
            maintained.iter().map(|host| MaintenanceEntry { host: (*host).to_owned(), remaining_ms: 1 });
        let ordered_by = ordered_by.to_owned();
        let maintenance = maintained.collect();
        self.with_event(
            0,
            record::AdminChange {
                version: 1,
                drained,
                disarmed_remaining_ms: 0,
                ordered_by,
                maintenance,
                unmanaged: Vec::new(),
            },
        )
    }

    fn with_coded_alarm(self, after_ms: u64, code: AlarmCode, message: &str, subject: AlarmSubject) -> Self {
        self.with_event(after_ms, record::Alarm { message: message.to_owned(), code: Some(code), subject })
    }
}

/// The journal of `a`, which is the coordinator and has been running `db` for a while.
fn journal_of_a() -> JournalBuilder {
    three_host_journal().with_db_placed_on("a").with_db_running().at(100_000)
}

/// The journal of `b`, which starts `db` a moment after the end of [`journal_of_a`].
fn journal_of_b() -> JournalBuilder {
    JournalBuilder::for_host("b").at(100_060).with_db_running()
}

fn db_summary(journals: Vec<JournalBuilder>, names: &ClusterNames) -> String {
    let records = merge_journals(journals.into_iter().map(|journal| journal.entries).collect());
    report_for_workload(&records, "db", names).unwrap().summary.to_string()
}

#[track_caller]
fn assert_db_summaries(cases: Vec<(Vec<JournalBuilder>, &str)>) {
    let (journals, expected): (Vec<_>, Vec<&str>) = cases.into_iter().unzip();
    let actual: Vec<String> =
        journals.into_iter().map(|journals| db_summary(journals, &ClusterNames::default())).collect();
    assert_eq!(actual, expected);
}

#[test]
fn an_operators_order_is_reported_with_its_reason() {
    let moved = || WorkloadChangeReason::Moved {
        ordered_by: "root (process 9)".to_owned(),
        target_host: Some("b".to_owned()),
    };
    let moved_journal = || {
        journal_of_a()
            .with_db_stopped_for(moved())
            .with_granted_order(OrderKind::Move, "move db to b (patches)", db_subject(None))
            .with_db_placed_on("b")
    };
    let stop_description = "stop db (upgrade)";
    let start_description = "start db (upgraded)";
    let c = || {
        JournalBuilder::for_host("c").at(100_000).with_desired_state(1, &["db"], "operator root (process 9)")
    };
    let c = || c().with_granted_order(OrderKind::Stop, stop_description, db_subject(None));
    let stopped = || {
        journal_of_a()
            .with_desired_state(1, &["db"], "host c")
            .with_db_stopped_for(WorkloadChangeReason::Stopped)
    };
    let with_stop_lifted = |journal: JournalBuilder, ordered_by: &str| {
        journal.at(200_000).with_desired_state(2, &[], ordered_by)
    };
    let c_after_restart = || {
        with_stop_lifted(c(), "operator root (process 9)").with_granted_order(
            OrderKind::Start,
            start_description,
            db_subject(None),
        )
    };
    assert_db_summaries(vec![
        (
            vec![moved_journal(), journal_of_b()],
            "\
db moved from a to b at an operator's request
  14:04:40  operator root asked: move db to b (patches)
  14:04:40  db stopped on a
  14:04:40  db was running on b after 160 ms",
        ),
        (
            vec![moved_journal()],
            "\
db moved from a to b at an operator's request
  14:04:40  operator root asked: move db to b (patches)
  14:04:40  db stopped on a
  db was assigned to b. The audit log of b shows whether it started",
        ),
        (
            vec![journal_of_b()],
            "\
db was started on b
  14:04:40  db was running on b after 99 ms
  the audit log of the host where it ran before shows why",
        ),
        (
            vec![stopped(), c()],
            "\
db was stopped on a at an operator's request
  14:04:40  operator root asked: stop db (upgrade)
  14:04:40  db stopped on a
  db stays stopped until you run `palisade workload start db`",
        ),
        (
            vec![stopped()],
            "\
db was stopped on a at an operator's request
  14:04:40  host c reported that an operator stopped db
  14:04:40  db stopped on a
  db stays stopped until you run `palisade workload start db`",
        ),
        (
            vec![
                with_stop_lifted(stopped(), "host c").with_db_placed_on("a").with_db_running(),
                c_after_restart(),
            ],
            "\
db was started on a at an operator's request
  14:06:20  operator root asked: start db (upgraded)
  14:06:20  db was running on a after 101 ms",
        ),
        (
            vec![c_after_restart()],
            "\
db was due to start at an operator's request
  14:06:20  operator root asked: start db (upgraded)
  the audit logs of the other hosts show where db runs now",
        ),
    ]);
}

#[test]
fn an_evacuation_is_reported_with_its_reason() {
    let host = |name: &str| AlarmSubject { host: Some(name.to_owned()), ..AlarmSubject::default() };
    let evacuated = |reason_text: &str| WorkloadChangeReason::Evacuated {
        reason: reason_text.to_owned(),
        drained: false,
    };
    let drained = || {
        journal_of_a()
            .with_admin_change(&["a"], &[], "host c")
            .with_db_stopped_for(evacuated("an operator drains this host"))
            .with_db_placed_on("b")
    };
    let c = |order, description: &str| {
        JournalBuilder::for_host("c").at(100_000).with_granted_order(order, description, host("a"))
    };
    let left = || {
        journal_of_a()
            .with_admin_change(&[], &["a"], "host c")
            .with_event(0, record::Left { reason: "maintenance".to_owned() })
    };
    let left = || left().with_db_stopped_for(WorkloadChangeReason::HostLeaves);
    assert_db_summaries(vec![
        (
            vec![drained(), journal_of_b(), c(OrderKind::Drain, "drain a (a new disk)")],
            "\
db moved from a to b at an operator's request
  14:04:40  operator root asked: drain a (a new disk)
  14:04:40  db stopped on a
  14:04:40  db was running on b after 160 ms",
        ),
        (
            vec![drained(), journal_of_b()],
            "\
db moved from a to b, because its host gave it up
  14:04:40  host c reported an operator's command
  14:04:40  an operator drained a
  14:04:40  db stopped on a
  14:04:40  db was running on b after 160 ms",
        ),
        (
            vec![
                left(),
                journal_of_b(),
                c(OrderKind::MaintenanceOn, "maintenance of a for 1 h (a new board)"),
            ],
            "\
db moved from a to b at an operator's request
  14:04:40  operator root asked: maintenance of a for 1 h (a new board)
  14:04:40  db stopped on a
  14:04:40  db was running on b after 160 ms",
        ),
        (
            vec![left(), journal_of_b()],
            "\
db moved from a to b, because its host gave it up
  14:04:40  host c reported an operator's command
  14:04:40  a left the cluster (maintenance)
  14:04:40  db stopped on a
  14:04:40  db was running on b after 160 ms",
        ),
        (
            vec![
                journal_of_a()
                    .with_db_stopped_for(evacuated("room has failed: /srv is 99 % full"))
                    .with_db_placed_on("b"),
                journal_of_b(),
            ],
            "\
db moved from a to b, because its host gave it up
  14:04:40  a had a problem: room has failed: /srv is 99 % full
  14:04:40  db stopped on a
  14:04:40  db was running on b after 160 ms",
        ),
    ]);
}

/// The report gives the reason even from the journal of a host that only learned of the order from a peer.
#[test]
fn a_drained_or_absent_host_is_reported_as_such() {
    let host = |name: &str| AlarmSubject { host: Some(name.to_owned()), ..AlarmSubject::default() };
    let drained = |journal: JournalBuilder| journal.at(100_000).with_admin_change(&["b"], &[], "host c");
    let drain = drained(JournalBuilder::for_host("b")).with_db_stopped_for(WorkloadChangeReason::Evacuated {
        reason: "an operator drains this host".to_owned(),
        drained: true,
    });
    // The clock of c is ahead.
    let order = |order, description: &str| {
        JournalBuilder::for_host("c").at(100_003).with_granted_order(order, description, host("b"))
    };
    let left = JournalBuilder::for_host("b").at(100_000).with_admin_change(&[], &["b"], "host c");
    let left = left.with_event(0, record::Left { reason: "maintenance".to_owned() });
    let away = with_b_silent().with_proof(600, "b", "power_off", OFF_EVIDENCE);
    let away = away.with_coded_alarm(
        900_000,
        AlarmCode::HostNotBack,
        "b was fenced and has not returned within 15 min",
        host("b"),
    );
    let actual = [
        vec![drained(three_host_journal())],
        vec![drain, order(OrderKind::Drain, "drain b (a new disk)")],
        vec![left, order(OrderKind::MaintenanceOn, "maintenance of b for 1 h (a new board)")],
        vec![away],
    ]
    .map(|journals| merged_report(journals, "b").summary.to_string());
    assert_eq!(
        actual,
        [
            "\
b runs no workloads: an operator has drained this host
  14:04:40  host c reported an operator's command",
            "\
b was evacuated without being fenced
  14:04:40  b began to move its workloads to other hosts: an operator drains this host
  14:04:40  operator root asked: drain b (a new disk)",
            "\
b left the cluster without being fenced
  14:04:40  b left the cluster (maintenance)
  14:04:40  operator root asked: maintenance of b for 1 h (a new board)",
            "\
b was fenced
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s
  14:04:10  b was confirmed off by bmc-b, 600 ms after the decision
  14:19:10  alarm: b was fenced and has not returned within 15 min",
        ],
    );
}

#[test]
fn a_failed_workload_is_reported_with_the_fault_and_the_recovery() {
    let running_event =
        |reason: WorkloadChangeReason| db_event(WorkloadState::Running, &reason.to_string(), Some(reason));
    let crashed = || journal_of_a().with_db_failure(0, "part 1 (command) has stopped", 1).with_db_running();
    let hung = journal_of_a()
        .with_db_failure(0, "the http check failed: no answer within 400 ms", 1)
        .with_db_starting();
    let hung = hung
        .with_event(900, running_event(WorkloadChangeReason::ChecksPending))
        .with_event(40, running_event(WorkloadChangeReason::ChecksPass));
    let failed_three_times = crashed()
        .with_db_failure(2_000, "part 1 (command) has stopped", 2)
        .with_db_starting()
        .with_db_failure(7, "exit status 1", 3);
    let failed_three_times = failed_three_times.with_coded_alarm(
        0,
        AlarmCode::WorkloadFailed,
        "workload db failed 3 times on a",
        db_subject(Some("a")),
    );
    assert_db_summaries(vec![
        (
            vec![crashed()],
            "\
db failed on a, and was restarted
  14:04:40  db failed on a: part 1 (command) has stopped
  14:04:40  db was running on a again after 100 ms",
        ),
        (
            vec![hung],
            "\
db failed on a, and was restarted
  14:04:40  db failed on a: the http check failed: no answer within 400 ms
  14:04:40  db was running on a again after 951 ms",
        ),
        (
            vec![
                failed_three_times.with_db_placed_on("b"),
                JournalBuilder::for_host("b").at(103_000).with_db_running(),
            ],
            "\
db failed 3 times on a, and moved to b
  14:04:42  db failed 3 times on a, most recently: exit status 1
  14:04:43  db was running on b after 982 ms",
        ),
    ]);
}

#[test]
fn a_waiting_workload_is_reported_with_what_it_waits_for() {
    let with_runs_nowhere_alarm = |journal: JournalBuilder, reason_text: &str| {
        journal.with_coded_alarm(
            9_000,
            AlarmCode::RunsNowhere,
            &format!("workload db runs nowhere: {reason_text}"),
            db_subject(None),
        )
    };
    let lost = || {
        lose_b(three_host_journal())
            .with_db_placed_on("a")
            .with_event(0, record::Claimed { workload: named_workload("db") })
    };
    let budget =
        lost().with_withheld(80, "cutting the power of b", "the fence budget is spent and bmc-b reads on");
    let san = AlarmSubject {
        host: Some("a".to_owned()),
        storage: Some("san".to_owned()),
        ..AlarmSubject::default()
    };
    let storage = three_host_journal().with_coded_alarm(
        0,
        AlarmCode::StorageFailed,
        "storage san has failed on a: not mounted",
        san,
    );
    let held_back_message = "workload db is not started: two workloads have its address";
    assert_db_summaries(vec![
        (
            vec![with_runs_nowhere_alarm(
                lost().with_fence_failure(4_000, "b", "no level could prove: bmc-b: no answer"),
                "b is not confirmed off",
            )],
            "\
db is not running, and b was NOT fenced: no fence device confirmed the fence
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s
  14:04:14  an attempt to fence b failed: bmc-b: no answer
  14:04:23  alarm: workload db runs nowhere: b is not confirmed off",
        ),
        (
            vec![with_runs_nowhere_alarm(budget, "b is not confirmed off")],
            "\
db is not running, and b was NOT fenced: the fence budget is spent and bmc-b reads on
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s
  14:04:19  alarm: workload db runs nowhere: b is not confirmed off",
        ),
        (
            vec![with_runs_nowhere_alarm(
                three_host_journal(),
                "it waits for workload dns, which is not running",
            )],
            "\
db is not running
  14:03:19  alarm: workload db runs nowhere: it waits for workload dns, which is not running",
        ),
        (
            vec![with_runs_nowhere_alarm(storage, "none of its hosts can run it now")],
            "\
db is not running
  14:03:19  alarm: workload db runs nowhere: none of its hosts can run it now
  storage san has failed on a: not mounted",
        ),
        (
            vec![with_runs_nowhere_alarm(
                three_host_journal().with_coded_alarm(
                    0,
                    AlarmCode::WorkloadHeldBack,
                    held_back_message,
                    db_subject(Some("a")),
                ),
                "none can run it",
            )],
            "\
db is not running
  14:03:10  alarm: workload db is not started: two workloads have its address",
        ),
    ]);
}

#[test]
fn a_workload_on_a_lost_host_is_reported_with_that_hosts_incident() {
    let fenced = lose_b(three_host_journal().with_db_placed_on("b"))
        .with_db_placed_on("a")
        .with_proof(600, "b", "power_off", OFF_EVIDENCE)
        .with_db_running();
    let killed = JournalBuilder::for_host("b")
        .with_db_running()
        .with_lost_host(60_000, "a", 1_020, &["b"])
        .with_quorum(0, false, &["b"], "1 of 3");
    let killed = killed
        .with_event(3_000, record::SelfFenced { reason: "no quorum for 3 s".to_owned() })
        .with_db_stopped();
    let rebooted = journal_of_a().in_incarnation(&"2".repeat(16));
    let started = record::Started {
        incarnation: NamedIncarnation { host: "a".to_owned(), life: "2".repeat(16) },
        resumed: false,
    };
    assert_db_summaries(vec![
        (
            vec![fenced],
            "\
db moved from b to a, because b was fenced
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s
  14:04:10  b was confirmed off by bmc-b, 601 ms after the decision
  14:04:10  db was running on a, 1.73 s after b was last reachable",
        ),
        (
            vec![killed],
            "\
db was stopped on b, because b killed its workloads: no quorum for 3 s
  14:04:13  b had 1 of 3 votes and had lost contact with a
  14:04:13  b killed its workloads",
        ),
        (
            vec![rebooted.at(200_000).with_event(0, started)],
            "\
db ran on a, and then a went down without recording a reason
  14:03:10  a wrote its last audit record
  14:06:20  a started again
  a lost power, was reset or was fenced. The audit logs of the other hosts show which",
        ),
    ]);
}

#[test]
fn a_live_migration_is_reported_as_such() {
    let reason =
        WorkloadChangeReason::Moved { ordered_by: "root".to_owned(), target_host: Some("b".to_owned()) };
    let detail = format!("{reason}: the workload is migrated to b");
    let migration_begun = || {
        let stopping = db_event(WorkloadState::Stopping, &detail, Some(reason.clone()));
        journal_of_a().with_event(0, stopping).with_granted_order(
            OrderKind::Move,
            "move db to b (patches)",
            db_subject(None),
        )
    };
    let from = migration_begun().with_event(9_000, db_event(WorkloadState::Stopped, "", None));
    let stayed = migration_begun().with_event(
        400,
        db_event(WorkloadState::Running, "unsafe", Some(WorkloadChangeReason::MigrationFailedStillRunning)),
    );
    let arrived = db_event(WorkloadState::Running, "found running", Some(WorkloadChangeReason::FoundRunning));
    // The source host notices a moment later that the workload is gone.
    let lost = journal_of_a().with_db_failure(200, "the workload stopped by itself", 1);
    assert_db_summaries(vec![
        (
            vec![from, JournalBuilder::for_host("b").at(108_990).with_event(0, arrived.clone())],
            "\
db was live-migrated from a to b at an operator's request
  14:04:40  operator root asked: move db to b (patches)
  14:04:48  db was running on b after 8.99 s",
        ),
        (
            vec![stayed],
            "\
db was due to leave a at an operator's request, but the live migration failed
  14:04:40  operator root asked: move db to b (patches)
  14:04:40  the live migration failed, and db kept running on a",
        ),
        (
            vec![lost, JournalBuilder::for_host("b").at(100_000).with_event(0, arrived)],
            "\
db was live-migrated from a to b by `virsh` or another program
  14:04:40  b noticed the migration",
        ),
    ]);
}

/// Neither an unrelated alarm nor a refused order hides an earlier failure.
#[test]
fn minor_events_do_not_hide_a_serious_change() {
    let crashed =
        || journal_of_a().with_db_failure(0, "part 1 (command) has stopped", 1).with_db_running().at(900_000);
    let refused = record::Operator {
        ordered_by: "root".to_owned(),
        order_description: "move db (typo)".to_owned(),
        outcome: "refused: no other host can run it".to_owned(),
        order: Some(OrderKind::Move),
        refusal: Some(record::RefusalCode::NoOtherHost),
        subject: db_subject(None),
        ..Default::default()
    };
    assert_db_summaries(vec![
        (
            vec![crashed().with_alarm(0, "the fence path bmc-b does not work: login refused")],
            "\
db failed on a, and was restarted
  14:04:40  db failed on a: part 1 (command) has stopped
  14:04:40  db was running on a again after 100 ms",
        ),
        (
            vec![crashed().with_event(0, refused.clone())],
            "\
db failed on a, and was restarted
  14:04:40  db failed on a: part 1 (command) has stopped
  14:04:40  db was running on a again after 100 ms",
        ),
        (
            vec![JournalBuilder::for_host("c").with_event(0, refused)],
            "\
nothing was done to db: an operator's command was refused
  14:03:10  operator root asked: move db (typo)
  14:03:10  refused: no other host can run it",
        ),
    ]);
}

#[test]
fn a_stale_replica_is_reported_with_the_time_it_fell_behind() {
    let replica_change = |change, host: &str, in_sync_hosts: &[&str]| record::Replicas {
        workload: named_workload("db"),
        change,
        host: host.to_owned(),
        primary: "a".to_owned(),
        in_sync_hosts: in_sync_hosts.iter().map(|host| (*host).to_owned()).collect(),
    };
    let out_of_sync = || {
        journal_of_a()
            .at(200_000)
            .with_event(0, replica_change(ReplicaChange::RemovedFromSyncSet, "b", &["a"]))
    };
    // Host b records the same change slightly earlier.
    let replica_journal = JournalBuilder::for_host("b")
        .at(199_990)
        .with_event(0, replica_change(ReplicaChange::RemovedFromSyncSet, "b", &["a"]));
    let started = "\
db was started on a
  14:03:10  db was running on a after 100 ms
  the audit log of the host where it ran before shows why";
    assert_db_summaries(vec![
        (
            vec![out_of_sync(), replica_journal],
            "\
db was started on a
  14:03:10  db was running on a after 100 ms
  14:06:19  a continued without the replica on b, which lacks all writes since then
  the audit log of the host where it ran before shows why",
        ),
        (
            vec![
                out_of_sync().with_event(5_000, replica_change(ReplicaChange::BackInSync, "b", &["a", "b"])),
            ],
            started,
        ),
    ]);
}

fn db_result(journals: Vec<JournalBuilder>) -> String {
    db_summary(journals, &ClusterNames::default()).lines().next().unwrap().to_owned()
}

/// Only the missing journal of `b` shows that `db` failed over to `b` while `a` was down.
#[test]
fn a_second_failover_is_attributed_to_the_second_host() {
    let incarnation = NamedIncarnation { host: "a".to_owned(), life: "2".repeat(16) };
    let waiting = || {
        journal_of_a()
            .in_incarnation(&incarnation.life)
            .with_event(0, record::Started { incarnation: incarnation.clone(), resumed: false })
            .with_view(100, &["a", "b", "c"])
            .with_quorum(0, true, &["a", "b", "c"], "2 of 3")
            .with_lost_host(10_000, "b", 1_020, &["a", "c"])
            .with_fence_decision(10, "b", "not heard for 1030 ms")
            .with_db_placed_on("a")
    };
    let down = waiting()
        .with_fence_failure(4_000, "b", "no level could prove: bmc-b: no answer")
        .with_coded_alarm(0, AlarmCode::RunsNowhere, "workload db runs nowhere", db_subject(None));
    let started = waiting().with_proof(600, "b", "power_off", OFF_EVIDENCE).with_db_running();
    assert_eq!(
        [db_result(vec![down]), db_result(vec![started])],
        [
            "db is not running, and b was NOT fenced: no fence device confirmed the fence",
            "db was started on a, because b was fenced",
        ]
    );
}

#[test]
fn a_start_is_not_attributed_to_an_unrelated_host() {
    let d_left = JournalBuilder::for_host("d")
        .at(97_000)
        .with_event(0, record::Left { reason: "maintenance".to_owned() });
    let long_after_fence =
        with_b_silent().with_proof(600, "b", "power_off", OFF_EVIDENCE).at(110_000).with_db_running();
    assert_eq!(
        [db_result(vec![d_left, journal_of_b()]), db_result(vec![long_after_fence])],
        ["db was started on b", "db was started on a"]
    );
}

#[test]
fn a_running_workload_is_not_reported_as_stopped() {
    let with_start = |journal: JournalBuilder| {
        journal.at(105_000).with_granted_order(OrderKind::Start, "start db (typo)", db_subject(None))
    };
    let assigned_to_b = || three_host_journal().at(100_000).with_db_placed_on("b");
    let moved = WorkloadChangeReason::Moved { ordered_by: "root".to_owned(), target_host: None };
    let moved_away = journal_of_a().with_db_stopped_for(moved).with_granted_order(
        OrderKind::Move,
        "move db (patches)",
        db_subject(None),
    );
    assert_eq!(
        [
            db_result(vec![with_start(assigned_to_b())]),
            db_result(vec![with_start(assigned_to_b()), journal_of_b()]),
            db_result(vec![moved_away]),
        ],
        [
            "an operator's command was accepted: start db (typo)",
            "db was started on b",
            "db was moved off a at an operator's request",
        ]
    );
}

#[test]
fn an_accepted_command_is_named() {
    let host = AlarmSubject { host: Some("b".to_owned()), ..AlarmSubject::default() };
    let journal = three_host_journal().with_granted_order(OrderKind::Drain, "drain b (a new disk)", host);
    assert_eq!(
        merged_report(vec![journal], "b").summary.result,
        "an operator's command was accepted: drain b (a new disk)"
    );
}

#[test]
fn only_real_omissions_are_listed_as_not_done() {
    let withheld = |action: &str, step, reason| record::Withheld {
        action: action.to_owned(),
        reason_text: "a reason".to_owned(),
        step: Some(step),
        reason: Some(reason),
        subject: AlarmSubject { host: Some("b".to_owned()), ..AlarmSubject::default() },
    };
    let off = "sending `off` to bmc-b (level 1)";
    let held = || {
        with_b_silent()
            .with_event(0, withheld(off, record::WithheldStep::DeviceOrder, record::WithheldReason::Disarmed))
            .with_alarm(0, "the witness does not answer")
    };
    let with_db_down = |journal: JournalBuilder| {
        journal.with_coded_alarm(0, AlarmCode::RunsNowhere, "db runs nowhere", db_subject(None))
    };
    let c = with_db_down(JournalBuilder::for_host("c").at(71_000));
    assert_eq!(
        merged_report(vec![with_db_down(held()), c], "b").actions_not_taken,
        ["sending `off` to bmc-b (level 1): a reason", "starting db: db runs nowhere"]
    );

    let already_off = withheld(
        "completing the fence of b",
        record::WithheldStep::Fence,
        record::WithheldReason::AlreadyDead,
    );
    let sent = held()
        .with_off_order(9_000, "b", "bmc-b")
        .with_proof(600, "b", "power_off", OFF_EVIDENCE)
        .with_event(0, already_off);
    assert_eq!(merged_report(vec![sent], "b").actions_not_taken, [""; 0]);
}

/// The failure is recorded before the loss of `b`, which is listed with the time of the last contact.
#[test]
fn incidents_are_listed_in_the_order_of_their_first_steps() {
    let journal = journal_of_a().with_db_failure(0, "exit status 1", 1).with_db_running().with_lost_host(
        100,
        "b",
        1_020,
        &["a", "c"],
    );
    let reports =
        newest_reports(&merge_journals(vec![journal.entries]), &ClusterNames::default(), usize::MAX);
    let times: Vec<&str> = reports.iter().map(|report| report.summary.steps[0].time.as_str()).collect();
    assert!(times.len() == 2 && times.is_sorted(), "{times:?}");
}
