//! Whether a status differs from an earlier one in something that other programs react to. Ages and measured values do not count.

use super::{HostStatus, Status, WorkloadStatus};

impl Status {
    /// Whether the quorum, a host, a workload, an alarm, a probe, a note or the forecast has another state than `before`.
    #[must_use]
    pub fn has_changed_since(&self, before: &Self) -> bool {
        outline(self) != outline(before)
    }
}

fn outline(status: &Status) -> impl PartialEq {
    (
        (status.quorate, status.admitted, &status.coordinator, &status.view, &status.notes),
        status.coverage.as_ref().map(|coverage| (coverage.age_ms.is_some(), &coverage.gaps)),
        status.hosts.iter().map(of_host).collect::<Vec<_>>(),
        status.workloads.iter().map(of_workload).collect::<Vec<_>>(),
        status.alarm_codes.iter().map(|alarm| (alarm.code, &alarm.subject)).collect::<Vec<_>>(),
        status.unhealthy_probes.iter().map(|probe| (&probe.probe, &probe.verdict)).collect::<Vec<_>>(),
    )
}

fn of_host(host: &HostStatus) -> impl PartialEq {
    (
        &host.state,
        &host.incarnation,
        &host.health,
        host.drained,
        host.needs_attention,
        host.fence_delay_remaining_ms.is_some(),
    )
}

fn of_workload(one: &WorkloadStatus) -> impl PartialEq {
    (
        (
            &one.name,
            &one.desired,
            &one.local_state,
            &one.busy_hosts,
            &one.transitioning_hosts,
            &one.awaits_fencing_of,
            &one.takeover_candidates,
        ),
        (one.unmanaged_remaining_ms.is_some(), one.start_warning.is_some()),
        one.check.as_ref().map(|check| &check.state),
        one.guest.as_ref().map(|guest| (guest.pause_reason.is_some(), &guest.state_locations)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::AlarmCode;

    #[test]
    fn states_are_news_and_ages_are_not() {
        let before = Status {
            hosts: vec![HostStatus::default()],
            workloads: vec![WorkloadStatus::default()],
            ..Status::default()
        };
        let is_news = |change: fn(&mut Status)| {
            let mut now = before.clone();
            change(&mut now);
            now.has_changed_since(&before)
        };
        assert!(!is_news(|now| now.hosts[0].heard_ago_ms = Some(7)));
        assert!(!is_news(|now| now.workloads[0].running_for_ms = Some(7)));
        assert!(is_news(|now| now.quorate = true));
        assert!(is_news(|now| now.hosts[0].needs_attention = true));
        assert!(is_news(|now| now.workloads[0].busy_hosts.push("b".to_owned())));
        assert!(is_news(|now| now.add_alarm(AlarmCode::NetworkLost, String::new())));
    }
}
