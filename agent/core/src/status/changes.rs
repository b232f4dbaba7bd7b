//! Detects significant changes between two statuses, so that the agent can wake the programs that react to
//! them.
//!
//! Ages and measured values change constantly, so the comparison ignores them.

use super::{HostStatus, Status, WorkloadStatus};

impl Status {
    /// Whether the state of the quorum, a host, a workload, an alarm, a probe, a background activity or the
    /// failover forecast differs from that in `before`.
    #[must_use]
    pub fn has_changed_since(&self, before: &Self) -> bool {
        significant_fields(self) != significant_fields(before)
    }
}

fn significant_fields(status: &Status) -> impl PartialEq {
    (
        (status.quorate, status.admitted, &status.coordinator, &status.view, &status.notes),
        status.coverage.as_ref().map(|coverage| (coverage.age_ms.is_some(), &coverage.gaps)),
        status.hosts.iter().map(significant_host_fields).collect::<Vec<_>>(),
        status.workloads.iter().map(significant_workload_fields).collect::<Vec<_>>(),
        status.alarm_codes.iter().map(|alarm| (alarm.code, &alarm.subject)).collect::<Vec<_>>(),
        status.unhealthy_probes.iter().map(|probe| (&probe.probe, &probe.verdict)).collect::<Vec<_>>(),
    )
}

fn significant_host_fields(host: &HostStatus) -> impl PartialEq {
    (
        &host.state,
        &host.incarnation,
        &host.health,
        host.drained,
        host.needs_attention,
        host.restore_notes_version,
        host.fence_delay_remaining_ms.is_some(),
    )
}

fn significant_workload_fields(workload: &WorkloadStatus) -> impl PartialEq {
    (
        (
            &workload.name,
            &workload.desired,
            &workload.local_state,
            &workload.busy_hosts,
            &workload.transitioning_hosts,
            &workload.awaits_fencing_of,
            &workload.takeover_candidates,
        ),
        (workload.unmanaged_remaining_ms.is_some(), workload.start_warning.is_some()),
        workload.check.as_ref().map(|check| &check.state),
        workload.guest.as_ref().map(|guest| (guest.pause_reason.is_some(), &guest.state_locations)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::AlarmCode;

    #[test]
    fn state_changes_are_significant_and_age_changes_are_not() {
        let before = Status {
            hosts: vec![HostStatus::default()],
            workloads: vec![WorkloadStatus::default()],
            ..Status::default()
        };
        let is_significant = |change: fn(&mut Status)| {
            let mut status = before.clone();
            change(&mut status);
            status.has_changed_since(&before)
        };
        assert!(!is_significant(|status| status.hosts[0].heard_ago_ms = Some(7)));
        assert!(!is_significant(|status| status.workloads[0].running_for_ms = Some(7)));
        assert!(is_significant(|status| status.quorate = true));
        assert!(is_significant(|status| status.hosts[0].needs_attention = true));
        assert!(is_significant(|status| status.workloads[0].busy_hosts.push("b".to_owned())));
        assert!(is_significant(|status| status.add_alarm(AlarmCode::NetworkLost, String::new())));
    }
}
