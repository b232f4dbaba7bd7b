//! Builds the journals for the tests of reports about workloads.

mod causes;
mod results;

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
