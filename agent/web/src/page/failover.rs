//! Shows the progress of a failover as five steps: the loss of a host is detected, the remaining hosts have
//! quorum, the lost host is fenced, its workloads start elsewhere, and it rejoins the cluster.
//!
//! The cluster's status tells which steps are done. The times come from the incident's journal records, which
//! may arrive later, and count from the last contact with the lost host.

use maud::{Html, html};
use palisade_client::duration::format_whole_duration;
use palisade_client::format_duration;
use palisade_client::status::{HostState, HostStatus, Status, WorkloadStatus};
use palisade_client::verdict::fence_delay_left_ms;

use super::widgets::abbreviate_names;
use crate::incidents::{IncidentTimeline, RecoveryPhase};
use crate::protection;

struct Step {
    title: String,
    is_done: bool,
    /// When the step was done, or what it is waiting for.
    detail: String,
}

impl Step {
    fn done(title: impl Into<String>, after_ms: Option<i64>) -> Self {
        let detail = match after_ms {
            Some(ms) => format!("after {}", format_duration(ms.unsigned_abs())),
            None => "done".to_owned(),
        };
        Self { title: title.into(), is_done: true, detail }
    }

    fn pending(title: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { title: title.into(), is_done: false, detail: detail.into() }
    }
}

/// Renders the steps of the failover away from `host`.
pub(super) fn steps(status: &Status, host: &HostStatus, incident: Option<&IncidentTimeline>) -> Html {
    let failover = Failover { status, host, incident };
    let steps = [
        Step::done("Detected", failover.milestone_ms(RecoveryPhase::LossNoticed)),
        failover.quorum_step(),
        failover.fence_step(),
        failover.start_step(),
        failover.rejoin_step(),
    ];
    let current_index = steps.iter().position(|step| !step.is_done);
    html! {
        ol.phases aria-label={ "Failover from " (host.name) } {
            @for (index, step) in steps.iter().enumerate() {
                li.done[step.is_done] aria-current=[(current_index == Some(index)).then_some("step")] {
                    b { (step.title) } " " small { (step.detail) }
                }
            }
        }
    }
}

struct Failover<'a> {
    status: &'a Status,
    /// The host that was lost.
    host: &'a HostStatus,
    incident: Option<&'a IncidentTimeline>,
}

impl Failover<'_> {
    fn milestone_ms(&self, phase: RecoveryPhase) -> Option<i64> {
        Some(self.incident?.milestone(phase)?.since_last_contact_ms)
    }

    /// Whether the host has been confirmed off. This remains true once the host comes back.
    fn was_confirmed_off(&self) -> bool {
        !protection::is_unreachable(self.host)
    }

    fn has_rejoined(&self) -> bool {
        self.host.state == HostState::Member
    }

    fn quorum_step(&self) -> Step {
        if self.was_confirmed_off() {
            let decided_after_ms = self.incident.and_then(|incident| incident.fence_decided_after_ms);
            let title = if decided_after_ms.is_some() { "Fence decided" } else { "Quorum" };
            return Step::done(title, decided_after_ms);
        }
        let status = self.status;
        let witness = if status.witness.granting { " and the witness" } else { "" };
        let title = if status.quorate { "Has quorum" } else { "No quorum" };
        Step {
            title: title.to_owned(),
            is_done: status.quorate,
            detail: format!("{} of {}{witness}", status.view.len(), status.electorate.len()),
        }
    }

    fn fence_step(&self) -> Step {
        let name = &self.host.name;
        let isolated_after_ms = self.milestone_ms(RecoveryPhase::Isolated);
        if self.host.state == HostState::Isolated {
            Step::done(format!("{name} is isolated"), isolated_after_ms)
        } else if !self.was_confirmed_off() {
            Step::pending(format!("Power off {name}"), self.describe_pending_fence())
        } else if isolated_after_ms.is_some() {
            Step::done(format!("{name} was isolated"), isolated_after_ms)
        } else {
            Step::done(format!("{name} confirmed off"), self.milestone_ms(RecoveryPhase::HostOff))
        }
    }

    fn describe_pending_fence(&self) -> String {
        if let Some(ms) = fence_delay_left_ms(self.status, self.host) {
            return format!("in {}, unless it returns", format_whole_duration(ms));
        }
        if let Some(ms) = self.host.watchdog_proof_in_ms {
            return format!("by watchdog reset in {}", format_whole_duration(ms));
        }
        match self.host.next_fence_in_ms {
            Some(..1000) => "retrying now".to_owned(),
            Some(ms) => format!("next attempt in {}", format_whole_duration(ms)),
            None => "not confirmed yet".to_owned(),
        }
    }

    fn start_step(&self) -> Step {
        if !self.status.quorate {
            return Step::pending("Start workloads", "unknown");
        }
        let workloads: Vec<_> =
            self.status.workloads.iter().filter(|workload| self.needs_failover(workload)).collect();
        if workloads.is_empty() {
            return Step {
                title: "Start workloads".to_owned(),
                is_done: self.fence_step().is_done,
                detail: "none were running there".to_owned(),
            };
        }

        let names: Vec<&String> = workloads.iter().map(|workload| &workload.name).collect();
        let title = format!("Start {}", abbreviate_names(&names));
        let failover_ms = self.incident.and_then(IncidentTimeline::failover_ms);
        // Once the host has rejoined, a workload may stop briefly to move back to it. The step then stays
        // done.
        let has_finished = self.has_rejoined() && failover_ms.is_some();
        if has_finished || workloads.iter().all(|workload| workload.running_host().is_some()) {
            Step::done(title, failover_ms)
        } else {
            Step::pending(title, "waiting")
        }
    }

    /// Whether the workload should be running, and was on the lost host.
    fn needs_failover(&self, workload: &WorkloadStatus) -> bool {
        // After the host has rejoined, the status lists the workloads that it runs now. Only the incident
        // then tells which workloads it ran before the failure.
        let is_in_status = !self.has_rejoined()
            && (self.host.last_workloads.contains(&workload.name)
                || workload.awaits_fencing_of.contains(&self.host.name));
        let is_in_incident = self
            .incident
            .is_some_and(|incident| incident.report.new_host_by_workload.contains_key(&workload.name));
        workload.should_run() && (is_in_status || is_in_incident)
    }

    fn rejoin_step(&self) -> Step {
        let title = format!("{} rejoins", self.host.name);
        if self.has_rejoined() {
            Step::done(title, self.incident.and_then(|incident| incident.rejoined_after_ms))
        } else {
            Step::pending(title, protection::rate_host(self.host).text)
        }
    }
}
