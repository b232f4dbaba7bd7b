//! Checks whether a replica, workload, guest, host or alarm is in the state that a scenario step expects.
//!
//! The state is read from the CLI's JSON output, whose fields are stable, so these conditions do not depend
//! on table layouts or the wording of alarms.

use serde_json::Value;

use super::step::{ExpectedAlarm, ExpectedPlacement, ExpectedReplica, ExpectedReplicaState, ExpectedState};
use crate::lab::Lab;
use crate::lab::error::{Context, LabError, Result};

/// The prefix of a replica's JSON field `does` once its promotion has finished. No other field reports this.
const PRIMARY_ACTIVITY_PREFIX: &str = "is the primary";

/// Checks that the CLI on the host `observer` reports `state`.
///
/// # Errors
/// The command has failed, or reports another state.
pub fn check(lab: &Lab, observer: &str, state: &ExpectedState) -> Result<()> {
    let arguments: &[&str] = match state {
        // Use the old name `copy`, because earlier releases have no command `replica`.
        ExpectedState::Replica(replica) => &["copy", "list", &replica.workload, "--json"],
        ExpectedState::Workload(_) | ExpectedState::LocalWorkload(..) => &["workload", "list", "--json"],
        ExpectedState::Guest(_) => &["guest", "list", "--json"],
        ExpectedState::Host(..) => &["host", "list", "--json"],
        ExpectedState::Alarm(_) | ExpectedState::NoAlarm(_) => &["status", "--json"],
    };
    let result = lab.run_cli(observer, arguments)?;
    let output = format!("palisade {} on {observer}: {}", arguments.join(" "), result.text.trim());
    if result.exit_code != Some(0) {
        return Err(LabError::new(format!("exit {:?}: {output}", result.exit_code)));
    }
    // Warnings may follow the JSON.
    let report = serde_json::Deserializer::from_str(&result.text).into_iter().next();
    let report: Value = report.context(&output)?.context(&output)?;
    if matches_state(state, observer, &report) { Ok(()) } else { Err(LabError::new(output)) }
}

/// Whether `alarm_json`, a journal record or an entry of `alarm_codes`, matches `alarm`. `message` is the
/// alarm's human-readable text.
#[must_use]
pub fn matches_alarm(alarm: &ExpectedAlarm, alarm_json: &Value, message: &str) -> bool {
    let subject = field(alarm_json, "about").as_object();
    let has_subject =
        |name: &String| subject.is_some_and(|subject| subject.values().any(|part| part == name));
    field(alarm_json, "code") == &alarm.code
        && alarm.subjects.iter().all(has_subject)
        && message.contains(&alarm.text)
}

fn matches_state(state: &ExpectedState, observer: &str, report: &Value) -> bool {
    match state {
        ExpectedState::Replica(replica) => row(report, "workload", &replica.workload)
            .is_some_and(|row| list(row, "hosts").iter().any(|reported| matches_replica(replica, reported))),
        ExpectedState::Workload(workload) => {
            row(report, "name", &workload.name).is_some_and(|row| matches_workload(workload, observer, row))
        }
        ExpectedState::LocalWorkload(name, state) => {
            row(report, "name", name).is_some_and(|row| field(row, "here") == state)
        }
        ExpectedState::Guest(guest) => {
            row(report, "workload", &guest.name).is_some_and(|row| matches_guest(guest, row))
        }
        ExpectedState::Host(name, state) => {
            row(report, "name", name).is_some_and(|row| field(row, "state") == state)
        }
        ExpectedState::Alarm(alarm) => has_alarm(alarm, report) == Some(true),
        ExpectedState::NoAlarm(alarm) => has_alarm(alarm, report) == Some(false),
    }
}

/// Whether a reported replica matches the expected one. This follows the rules of
/// `ReplicaStatus::takeover_readiness`, which produces the column `IN SYNC` of `palisade replica list`.
fn matches_replica(replica: &ExpectedReplica, reported: &Value) -> bool {
    let is_current = field(reported, "complete") == true && field(reported, "answered") == true;
    let can_take_over = field(reported, "cannot_take_over").is_null();
    let is_in_state = match replica.state {
        ExpectedReplicaState::Any => true,
        ExpectedReplicaState::InSync => is_current && can_take_over,
        ExpectedReplicaState::CannotTakeOver => is_current && !can_take_over,
        ExpectedReplicaState::Promoted => {
            field(reported, "does").as_str().is_some_and(|does| does.starts_with(PRIMARY_ACTIVITY_PREFIX))
        }
    };
    is_in_state
        && field(reported, "state") == &replica.role
        && replica.host.as_ref().is_none_or(|host| field(reported, "host") == host)
}

/// Whether a row of `palisade workload list` matches the expected placement. The field `on` also lists hosts
/// that are still starting or stopping the workload, so more fields have to be checked. Only the host that
/// runs a guest knows whether the guest is paused.
fn matches_workload(workload: &ExpectedPlacement, observer: &str, row: &Value) -> bool {
    let runs_here = workload.host.as_deref() == Some(observer);
    field(row, "desired") == &workload.state
        && list(row, "on") == workload.host.as_slice()
        && list(row, "not_yet_on").is_empty()
        && list(row, "waits_for").is_empty()
        && (!runs_here || field(row, "here") == "running")
        && has_failover_targets(workload, row)
}

fn matches_guest(guest: &ExpectedPlacement, row: &Value) -> bool {
    field(row, "state") == &guest.state
        && field(row, "runs_on").as_str() == guest.host.as_deref()
        && has_failover_targets(guest, row)
}

/// Whether `row` lists the expected failover targets. A host without quorum reports no list at all, which
/// must not match an expected empty list.
fn has_failover_targets(placement: &ExpectedPlacement, row: &Value) -> bool {
    let reported = field(row, "can_run_on").as_array();
    placement
        .failover_targets
        .as_ref()
        .is_none_or(|expected_hosts| reported.is_some_and(|hosts| hosts == expected_hosts))
}

/// Returns whether the status has this alarm, or `None` if the status has no `alarm_codes`.
fn has_alarm(alarm: &ExpectedAlarm, status: &Value) -> Option<bool> {
    let mut alarms = field(status, "alarm_codes").as_array()?.iter().zip(list(status, "alarms"));
    Some(
        alarms.any(|(alarm_json, message)| {
            matches_alarm(alarm, alarm_json, message.as_str().unwrap_or_default())
        }),
    )
}

fn row<'a>(rows: &'a Value, key: &str, name: &str) -> Option<&'a Value> {
    rows.as_array()?.iter().find(|row| field(row, key) == name)
}

/// Returns `Null` for a missing field, because Palisade omits many fields that are false or empty.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    object.get(name).unwrap_or(&Value::Null)
}

fn list<'a>(object: &'a Value, name: &str) -> &'a [Value] {
    field(object, name).as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::scenario::parse::parse;
    use crate::scenario::step::{Condition, StepKind};

    fn evaluate(condition: &str, report: &Value) -> bool {
        let kind = parse(&format!("expect {condition}")).unwrap().remove(0).kind;
        let StepKind::Expect(Condition::ReportsState(observer, state)) = kind else {
            panic!("{condition}: {kind:?}")
        };
        matches_state(&state, &observer, report)
    }

    fn with_field(row: &Value, name: &str, value: Value) -> Value {
        let mut row = row.clone();
        row[name] = value;
        row
    }

    #[test]
    fn a_replica_is_in_sync_only_if_it_can_take_over() {
        let primary = json!({ "host": "a", "state": "primary", "complete": true, "answered": true });
        let standby = json!({ "host": "b", "state": "standby", "complete": true, "answered": true });
        let report = |replica: &Value| json!([{ "workload": "shop", "hosts": [primary, replica] }]);
        for (condition, expected) in [
            ("shop standby in sync on b", true),
            ("shop standby in sync anywhere as seen by a", true),
            ("shop primary in sync on a", true),
            ("shop primary on a as seen by b", true),
            ("shop standby in sync on a", false),
            ("shop primary on b", false),
            ("shop standby blocked on b", false),
            ("shop primary promoted on a", false),
            ("mail standby on b", false),
        ] {
            assert_eq!(evaluate(condition, &report(&standby)), expected, "{condition}");
        }
        let paused = with_field(&standby, "cannot_take_over", json!("its replay is paused"));
        assert!(evaluate("shop standby blocked on b", &report(&paused)));
        for replica in [
            paused,
            with_field(&standby, "complete", json!(false)),
            with_field(&standby, "answered", Value::Null),
            with_field(&standby, "state", json!("unknown")),
        ] {
            assert!(!evaluate("shop standby in sync anywhere as seen by a", &report(&replica)), "{replica}");
        }
        let promoted = with_field(&primary, "does", json!("is the primary"));
        assert!(evaluate("shop primary promoted on a", &report(&promoted)));
    }

    #[test]
    fn a_workload_matches_running_only_when_fully_started_on_one_host() {
        let running = json!({ "name": "vm", "desired": "running", "on": ["a"], "can_run_on": ["b"], "here": "running" });
        let condition = "workload vm running on a with failover to b";
        assert!(evaluate(condition, &json!([running])));
        for (name, value) in [
            ("name", json!("db")),
            ("desired", json!("stopped")),
            ("on", json!(["a", "b"])),
            ("not_yet_on", json!(["a"])),
            ("waits_for", json!(["c"])),
            ("can_run_on", json!([])),
            ("here", json!("paused")),
        ] {
            assert!(!evaluate(condition, &json!([with_field(&running, name, value)])), "{name}");
        }
        let stopping = json!([with_field(&running, "here", json!("stopping"))]);
        assert!(evaluate("workload vm running on a as seen by b", &stopping));
        assert!(evaluate("workload vm locally stopping on a", &stopping));
        assert!(!evaluate("workload vm locally stopping on a", &json!([running])));
    }

    #[test]
    fn unknown_failover_targets_do_not_match_an_empty_list() {
        let guest = json!({ "workload": "vm", "state": "running", "runs_on": "a", "can_run_on": [] });
        let condition = "guest vm running on a without failover";
        assert!(evaluate(condition, &json!([guest])));
        for (name, value) in
            [("can_run_on", Value::Null), ("state", json!("paused")), ("runs_on", json!("b"))]
        {
            assert!(!evaluate(condition, &json!([with_field(&guest, name, value)])), "{name}");
        }
    }

    #[test]
    fn code_subject_and_text_must_match_the_same_alarm() {
        let status = json!({
            "alarms": ["bmc-b: login refused", "c is drained"],
            "alarm_codes": [
                { "code": "fence_path_failed", "about": { "host": "b", "device": "bmc-b" } },
                { "code": "host_drained", "about": { "host": "c" } },
            ],
        });
        for (alarm, expected) in [
            ("host_drained", true),
            ("fence_path_failed about bmc-b b with \"login refused\"", true),
            ("host_drained about b", false),
            ("host_drained with \"login refused\"", false),
            ("fence_failed", false),
        ] {
            assert_eq!(evaluate(&format!("a has alarm {alarm}"), &status), expected, "{alarm}");
            assert_eq!(evaluate(&format!("a has no alarm {alarm}"), &status), !expected, "{alarm}");
        }
        assert!(!evaluate("a has no alarm fence_failed", &json!({ "alarms": ["b cannot be fenced"] })));
    }
}
