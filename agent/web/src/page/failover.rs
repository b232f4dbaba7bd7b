//! Where a failover stands, in five steps. Their times count from the last contact with the host.

use maud::{Markup, html};
use palisade_client::duration::format_whole_duration;
use palisade_client::format_duration;
use palisade_client::status::{HostState, HostStatus, Status};
use palisade_client::verdict::fence_delay_left_ms;

use super::widgets::abbreviate_names;
use crate::incidents::{IncidentTimeline, RecoveryPhase};
use crate::protection;

/// The words of a step, whether it is done, and its time or what it waits for.
type Step = (String, bool, String);

/// The status says which steps are done. The records of the `incident` may arrive later, and add the times.
pub(super) fn steps(status: &Status, host: &HostStatus, incident: Option<&IncidentTimeline>) -> Markup {
    let all = five(status, host, incident);
    let now = all.iter().position(|(_, is_done, _)| !is_done);
    html! {
        ol.phases aria-label={ "Failover from " (host.name) } {
            @for (at, (words, is_done, detail)) in all.iter().enumerate() {
                li.done[*is_done] aria-current=[(now == Some(at)).then_some("step")] { b { (words) } " " small { (detail) } }
            }
        }
    }
}

fn five(status: &Status, host: &HostStatus, incident: Option<&IncidentTimeline>) -> [Step; 5] {
    let (name, is_back) = (&host.name, host.state == HostState::Member);
    let after = |ms: Option<i64>| {
        ms.map_or_else(|| "done".to_owned(), |ms| format!("after {}", format_duration(ms.unsigned_abs())))
    };
    let time_of = |phase| Some(incident?.milestone(phase)?.since_last_contact_ms);
    let is_off = !protection::is_unreachable(host);
    let quorum = match incident.and_then(|one| one.fence_decided_after_ms) {
        Some(ms) if is_off => ("Fence decided".to_owned(), true, after(Some(ms))),
        None if is_off => ("Quorum".to_owned(), true, after(None)),
        Some(_) | None => {
            let witness = if status.witness.granting { " and the witness" } else { "" };
            let words = if status.quorate { "Quorum holds" } else { "No quorum" };
            (
                words.to_owned(),
                status.quorate,
                format!("{} of {}{witness}", status.view.len(), status.electorate.len()),
            )
        }
    };
    let fence = match (host.watchdog_proof_in_ms, host.next_fence_in_ms) {
        _ if host.state == HostState::Isolated => {
            (format!("{name} is isolated"), true, after(time_of(RecoveryPhase::Isolated)))
        }
        _ if is_off && time_of(RecoveryPhase::Isolated).is_some() => {
            (format!("{name} was isolated"), true, after(time_of(RecoveryPhase::Isolated)))
        }
        _ if is_off => (format!("{name} confirmed off"), true, after(time_of(RecoveryPhase::HostOff))),
        _ if let Some(ms) = fence_delay_left_ms(status, host) => (
            format!("Power off {name}"),
            false,
            format!("in {}, unless it returns", format_whole_duration(ms)),
        ),
        (Some(ms), _) => {
            (format!("Power off {name}"), false, format!("by its watchdog in {}", format_whole_duration(ms)))
        }
        (None, Some(..1000)) => (format!("Power off {name}"), false, "next attempt now".to_owned()),
        (None, Some(ms)) => {
            (format!("Power off {name}"), false, format!("next attempt in {}", format_whole_duration(ms)))
        }
        (None, None) => (format!("Power off {name}"), false, "not confirmed yet".to_owned()),
    };
    let own = status.workloads.iter().filter(|one| {
        let was_there =
            !is_back && (host.last_workloads.contains(&one.name) || one.awaits_fencing_of.contains(name));
        one.should_run()
            && (was_there
                || incident
                    .is_some_and(|incident| incident.report.new_host_by_workload.contains_key(&one.name)))
    });
    let failover_ms = incident.and_then(IncidentTimeline::failover_ms);
    // After the host has rejoined, a workload that does not run may be failing back.
    let has_ended = is_back && failover_ms.is_some();
    let is_back_too = has_ended || own.clone().all(|one| one.running_host().is_some());
    let start = match own.map(|one| &one.name).collect::<Vec<_>>().as_slice() {
        _ if !status.quorate => ("Start workloads".to_owned(), false, "unknown".to_owned()),
        [] => ("Start workloads".to_owned(), fence.1, "none ran there".to_owned()),
        all => (
            format!("Start {}", abbreviate_names(all)),
            is_back_too,
            if is_back_too { after(failover_ms) } else { "waits".to_owned() },
        ),
    };
    let rejoin = if is_back {
        after(incident.and_then(|one| one.rejoined_after_ms))
    } else {
        protection::rate_host(host).1
    };
    [
        ("Detected".to_owned(), true, after(time_of(RecoveryPhase::LossNoticed))),
        quorum,
        fence,
        start,
        (format!("{name} rejoins"), is_back, rejoin),
    ]
}
