//! Reports that hosts are shutting down because their UPS is empty.
//!
//! The message has to go out before the last host is off, so the shutdown can ask whether it has been sent. The
//! incident is resolved when all the hosts are back.

use palisade_client::Status;
use palisade_client::notices::{NOTICES_NOTE, NoticeProblem, Notices, NotifyEvent};
use palisade_client::plans::PlanRun;
use palisade_config::{NotifyChannel, NotifyTransport, POWER_DOWN_PLAN};

use super::incidents::{self, ObservedProblem};
use crate::notes;
use crate::time::now_ms;

/// The key of the problem is this prefix, followed by the names of the hosts.
const POWER_DOWN_KEY_PREFIX: &str = "power-down ";

/// Returns a problem while hosts are shutting down for their UPS.
pub(super) fn observe_ups_shutdown(status: &Status) -> Option<ObservedProblem> {
    let head = status
        .notes
        .iter()
        .find(|head| head.plan_name() == Some(POWER_DOWN_PLAN) && head.runs_on.is_some())?;
    let plan_run = notes::read::<PlanRun>(&head.name).ok()??;
    let hosts: Vec<&str> = plan_run.shutdown_incarnations.keys().map(String::as_str).collect();
    if plan_run.ups_stop_timeout_ms.is_none() || hosts.is_empty() {
        return None;
    }

    let details = format!(
        "The order is from {}: {}. The workloads start by themselves when the power returns",
        plan_run.ordered_by, plan_run.reason
    );
    // The key changes if a host that stays on is removed from the plan. The summary is constant, so that
    // `adopt_existing_key` still recognises the problem.
    let summary = "the UPS is empty, and its hosts shut down";
    let key = format!("{POWER_DOWN_KEY_PREFIX}{}", hosts.join(" "));
    Some(ObservedProblem::new(&key, NotifyEvent::WorkloadOrQuorumDown, summary, &details))
}

/// Returns the hosts that were told to shut down, or none if `problem` is not about a UPS.
pub(super) fn shut_down_hosts(problem: &NoticeProblem) -> impl Iterator<Item = &str> {
    problem.key.strip_prefix(POWER_DOWN_KEY_PREFIX).into_iter().flat_map(|hosts| hosts.split(' '))
}

/// Whether the message about the shutdown still has to reach a channel, so that it is worth waiting for.
pub(crate) fn is_shutdown_notice_unsent(channels: &[NotifyChannel]) -> bool {
    let is_subscribed = |channel: &&NotifyChannel| {
        channel.events.contains(&NotifyEvent::WorkloadOrQuorumDown)
            && !matches!(channel.transport, NotifyTransport::HealthPing(_))
    };
    let subscribed: Vec<_> = channels.iter().filter(is_subscribed).collect();
    if subscribed.is_empty() {
        return false;
    }
    let Ok(status) = crate::agent::status() else { return false };

    let notes = [NOTICES_NOTE, &super::local_note_name(&status)]
        .map(|note| super::read_notices(note, &status).unwrap_or_default());
    if notes.iter().any(|notices| notices.mute_at(now_ms()).is_some()) {
        return false;
    }
    !subscribed.iter().all(|channel| notes.iter().any(|notices| was_delivered(notices, channel)))
}

fn was_delivered(notices: &Notices, channel: &NotifyChannel) -> bool {
    let Some((notice, problem)) =
        incidents::find_open_problem(notices, |key| key.starts_with(POWER_DOWN_KEY_PREFIX))
    else {
        return false;
    };
    let opened_in_revision = problem.added_in_revision.max(problem.returned_in_revision);
    notice
        .deliveries
        .get(&channel.name)
        .is_some_and(|delivery| delivery.delivered_revision >= opened_in_revision)
}
