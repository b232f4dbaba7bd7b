//! Notifies operators when hosts shut down because the battery of their UPS is running out.
//!
//! The notification has to be sent before the last host is off. So a host that is shutting down calls
//! [`is_shutdown_notice_unsent`] to decide whether to stay on a little longer. The incident is resolved when
//! all these hosts are back.

use palisade_client::Status;
use palisade_client::notices::{NOTICES_NOTE, NoticeProblem, Notices, NotifyEvent};
use palisade_client::plans::PlanRun;
use palisade_config::{NotifyChannel, NotifyTransport, POWER_DOWN_PLAN};

use super::incidents::{self, ObservedProblem};
use crate::notes;
use crate::time::now_ms;

/// The key of the problem is this prefix, followed by the names of the hosts.
const POWER_DOWN_KEY_PREFIX: &str = "power-down ";

/// Returns the problem to report if hosts are shutting down because of a low UPS battery.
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
        "The shutdown was requested by {}: {}. The workloads start automatically when the power returns",
        plan_run.ordered_by, plan_run.reason
    );
    // The key lists the hosts, so it changes if one of them stays on after all. The summary never changes,
    // which lets `incidents::adopt_existing_key` match the new key to the problem that is already open.
    let summary = "the UPS is empty, and its hosts shut down";
    let key = format!("{POWER_DOWN_KEY_PREFIX}{}", hosts.join(" "));
    Some(ObservedProblem::new(&key, NotifyEvent::WorkloadOrQuorumDown, summary, &details))
}

/// Returns the hosts that were told to shut down, or none if `problem` is not about a UPS.
pub(super) fn hosts_in_ups_shutdown(problem: &NoticeProblem) -> impl Iterator<Item = &str> {
    problem.key.strip_prefix(POWER_DOWN_KEY_PREFIX).into_iter().flat_map(|hosts| hosts.split(' '))
}

/// Whether any subscribed channel is still waiting for the notification about the shutdown. Returns `false`
/// if notifications are muted or the agent does not answer, because waiting would not help.
pub(crate) fn is_shutdown_notice_unsent(channels: &[NotifyChannel]) -> bool {
    let is_subscribed = |channel: &&NotifyChannel| {
        channel.events.contains(&NotifyEvent::WorkloadOrQuorumDown)
            && !matches!(channel.transport, NotifyTransport::HealthPing(_))
    };
    let subscribed_channels: Vec<_> = channels.iter().filter(is_subscribed).collect();
    if subscribed_channels.is_empty() {
        return false;
    }
    let Ok(status) = crate::agent::status() else { return false };

    let cluster_and_local_notices = [NOTICES_NOTE, &super::local_note_name(&status)]
        .map(|note| super::read_notices(note, &status).unwrap_or_default());
    if cluster_and_local_notices.iter().any(|notices| notices.mute_at(now_ms()).is_some()) {
        return false;
    }
    !subscribed_channels
        .iter()
        .all(|channel| cluster_and_local_notices.iter().any(|notices| was_delivered(notices, channel)))
}

/// Whether `channel` has been told about the current UPS shutdown.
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
