//! The incident of a UPS that has run out. It has to be sent before the last host is off, and is resolved when all of them are back.

use palisade_client::Status;
use palisade_client::notices::{NOTICES_NOTE, NoticeProblem, NotifyEvent};
use palisade_client::plans::PlanRun;
use palisade_config::{NotifyChannel, NotifyTransport, POWER_DOWN_PLAN};

use super::incidents::{self, ObservedProblem};
use crate::notes;
use crate::time::now_ms;

/// The key of the problem is this, followed by the names of the hosts.
const KEY: &str = "power-down ";

/// The problem, while hosts shut down for a UPS.
pub(super) fn observe_ups_shutdown(status: &Status) -> Option<ObservedProblem> {
    let head = status
        .notes
        .iter()
        .find(|head| head.plan_name() == Some(POWER_DOWN_PLAN) && head.runs_on.is_some())?;
    let run = notes::read::<PlanRun>(&head.name).ok()??;
    let hosts: Vec<&str> = run.shutdown_incarnations.keys().map(String::as_str).collect();
    let more = format!(
        "The order is from {}: {}. The workloads start by themselves when the power returns",
        run.ordered_by, run.reason
    );
    // Hosts that stay on leave the run. By its words, the problem keeps its first key.
    let what = "the UPS is empty, and its hosts shut down";
    (run.ups_stop_timeout_ms.is_some() && !hosts.is_empty()).then(|| {
        ObservedProblem::new(
            &format!("{KEY}{}", hosts.join(" ")),
            NotifyEvent::WorkloadOrQuorumDown,
            what,
            &more,
        )
    })
}

/// The hosts that were told to shut down, if it is this problem.
pub(super) fn shut_down_hosts(item: &NoticeProblem) -> impl Iterator<Item = &str> {
    item.key.strip_prefix(KEY).into_iter().flat_map(|hosts| hosts.split(' '))
}

/// Whether a channel still has to get the message.
pub(crate) fn is_shutdown_notice_unsent(channels: &[NotifyChannel]) -> bool {
    let wants = |channel: &&NotifyChannel| {
        channel.events.contains(&NotifyEvent::WorkloadOrQuorumDown)
            && !matches!(channel.transport, NotifyTransport::HealthPing(_))
    };
    let Some(status) = channels.iter().find(wants).and_then(|_| crate::agent::status().ok()) else {
        return false;
    };
    let notes = [NOTICES_NOTE, &super::local_note_name(&status)]
        .map(|note| super::read_notices(note, &status).unwrap_or_default());
    let has_got = |channel: &NotifyChannel| {
        notes
            .iter()
            .filter_map(|notices| incidents::find_open_problem(notices, |key| key.starts_with(KEY)))
            .any(|(notice, item)| {
                notice.deliveries.get(&channel.name).is_some_and(|sent| {
                    sent.delivered_revision >= item.added_in_revision.max(item.returned_in_revision)
                })
            })
    };
    notes.iter().all(|notices| notices.mute_at(now_ms()).is_none())
        && !channels.iter().filter(wants).all(has_got)
}
