//! Determines whether a host is still starting or stopping the workload of an order.
//!
//! The agent limits that work by the workload's `start_timeout` and `stop_timeout`, or relies on the timeouts
//! of a systemd unit or an OCF resource agent. So a command that waits for the order must not give up before
//! the agent does.

use palisade_core::record::AlarmCode;

use super::OrderEffect;
use crate::status::{CheckState, LocalWorkloadState, Status};

impl OrderEffect<'_> {
    /// Whether a host is starting or stopping the workload, or is waiting for its first successful health
    /// check. `fetch_status` reads the status of another host.
    pub fn is_in_transition(&self, status: &Status, fetch_status: impl Fn(&str) -> Option<Status>) -> bool {
        let (Self::Runs(name)
        | Self::Stopped(name)
        | Self::RunsOn { workload: name, .. }
        | Self::Moved { workload: name, .. }) = self
        else {
            return false;
        };
        let Some(workload) = status.workload_named(name) else { return false };
        workload.busy_hosts.iter().any(|host| {
            if *host == status.host {
                return is_in_local_transition(status, name);
            }
            fetch_status(host).is_some_and(|host_status| is_in_local_transition(&host_status, name))
        })
    }
}

fn is_in_local_transition(status: &Status, name: &str) -> bool {
    let Some(workload) = status.workload_named(name) else { return false };
    // The agent retries a failed kill forever, and a start waits until the audit log is writable. Neither has
    // a time limit, so the caller must not keep waiting.
    let has_kill_failed = status
        .active_alarms()
        .any(|alarm| alarm.code == AlarmCode::WorkloadNotKilled && alarm.is_about_workload(name));
    if has_kill_failed || !status.journal.is_writable {
        return false;
    }
    let awaits_first_answer = workload.local_state == LocalWorkloadState::Running
        && workload.check.as_ref().is_some_and(|check| check.state == CheckState::Waiting);
    awaits_first_answer
        || matches!(workload.local_state, LocalWorkloadState::Starting | LocalWorkloadState::Stopping)
}

#[cfg(test)]
mod tests {
    use palisade_core::record::AlarmSubject;

    use super::*;
    use crate::status::{CheckStatus, JournalStatus, WorkloadStatus};

    #[test]
    fn only_time_limited_work_counts_as_a_transition() {
        for (state, check, expected) in [
            ("starting", None, true),
            ("stopping", None, true),
            ("running", Some(CheckState::Waiting), true),
            ("running", Some(CheckState::Failing), false),
            ("running", None, false),
            ("paused", Some(CheckState::Waiting), false),
            // `claimed` means that the host intends to start the workload, but may have to wait indefinitely
            // for another host to be fenced.
            ("claimed", None, false),
        ] {
            let status = |host: &str, state: &str| Status {
                host: host.to_owned(),
                workloads: vec![WorkloadStatus {
                    name: "db".to_owned(),
                    busy_hosts: vec!["b".to_owned()],
                    local_state: state.into(),
                    check: check.clone().map(|state| CheckStatus { state, last_failure: None }),
                    ..WorkloadStatus::default()
                }],
                journal: JournalStatus { is_writable: true, error: None },
                ..Status::default()
            };
            let effect = OrderEffect::Runs("db");
            let other_host_status = status("a", "stopped");
            assert_eq!(effect.is_in_transition(&status("b", state), |_| None), expected, "{state}");
            assert_eq!(
                effect.is_in_transition(&other_host_status, |_| Some(status("b", state))),
                expected,
                "{state}"
            );
            assert!(!effect.is_in_transition(&other_host_status, |_| None), "{state}");

            let mut unkillable = status("b", state);
            let subject = AlarmSubject { workload: Some("db".to_owned()), ..AlarmSubject::default() };
            unkillable.add_alarm_about(AlarmCode::WorkloadNotKilled, subject, String::new());
            assert!(!effect.is_in_transition(&unkillable, |_| None), "{state}");
        }
    }
}
