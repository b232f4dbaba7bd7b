//! Decides when a channel gets a message about a notice (an incident or a one-off message), and which host
//! sends it. This module does no I/O.
//!
//! Updates about an incident become rarer with each message, but a new urgent problem is sent at once. The
//! hosts take *turns*: the first one sends immediately, and each further one only if the message is still due
//! some seconds later. So a message normally arrives once, and still arrives if a host cannot send.

use palisade_client::notices::{Notice, NoticeDelivery, NoticeProblem, Notices, Service};
use palisade_config::{NotifyChannel, NotifyTransport, WebhookFormat};

use super::incidents::{UNRESOLVED_RETENTION_MS, is_urgent};

/// The minimum time between the first message and an update. It doubles with each further message.
const FIRST_UPDATE_DELAY_MS: u64 = 10_000;
const MAX_UPDATE_DELAY_MS: u64 = 900_000;
/// A notice that could not be sent within this time after its end is no longer sent.
const MAX_UNSENT_AGE_MS: u64 = 24 * 3_600_000;
/// The time that each host gets before the next one sends. A webhook has responded or failed by then.
const TURN_MS: u64 = 11_000;
/// The delay before a host that has failed tries again.
pub(super) const FAST_RETRY_DELAY_MS: u64 = 5_000;
/// The retry delay after [`MAX_FAST_RETRIES`] consecutive failures.
pub(super) const SLOW_RETRY_DELAY_MS: u64 = 60_000;
const MAX_FAST_RETRIES: u32 = 30;
/// The longest pause that a service can request.
const MAX_RETRY_AFTER_MS: u64 = 3_600_000;

/// Why an attempt to send has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryFault {
    /// The cause may be on this host, so another host may succeed.
    PossiblyLocal,
    /// The service reported an error of its own. `retry_after_ms` is zero if it did not ask for a pause.
    ServiceError { retry_after_ms: u64 },
}

/// One host's attempt to send a notice to a channel.
pub(super) struct DeliveryAttempt<'a> {
    /// The notice as it was when the message was built. It may have changed since.
    pub(super) notice: &'a Notice,
    pub(super) channel: &'a NotifyChannel,
    pub(super) host_id: u8,
    /// The server's response, or the error message.
    pub(super) response: &'a str,
    /// `None` if the message was delivered.
    pub(super) fault: Option<DeliveryFault>,
}

/// Returns the notices about which the channel should get a message now.
pub(super) fn due_notices<'a>(
    notices: &'a Notices,
    channel: &'a NotifyChannel,
    now_ms: u64,
) -> impl Iterator<Item = &'a Notice> {
    // The service may have asked for a pause. If the end of the pause is implausibly far away, the clock was
    // set back, and the pause is ignored.
    let is_service_busy = notices.services.get(&channel.name).is_some_and(|service| {
        (service.busy_until_ms.saturating_sub(2 * MAX_RETRY_AFTER_MS)..service.busy_until_ms)
            .contains(&now_ms)
    });
    let may_send = !is_service_busy
        && notices.mute_at(now_ms).is_none()
        && !matches!(channel.transport, NotifyTransport::HealthPing(_));
    notices.all.iter().filter(move |notice| {
        may_send && !is_hidden_by_mute(notice, notices) && is_due(notice, channel, now_ms)
    })
}

/// Whether an incident started and ended while notifications were muted. Such an incident is never sent.
fn is_hidden_by_mute(notice: &Notice, notices: &Notices) -> bool {
    !notice.is_open()
        && notices.mute_at(notice.began_ms).is_some()
        && notices.mute_at(notice.changed_ms).is_some()
        && notice.deliveries.is_empty()
}

fn is_due(notice: &Notice, channel: &NotifyChannel, now_ms: u64) -> bool {
    let subscribed_problems =
        || notice.problems.iter().filter(|problem| channel.events.contains(&problem.event));
    let is_open = subscribed_problems().any(|problem| !problem.is_over);
    let delivery = notice.deliveries.get(&channel.name);
    let has_open_alert = delivery.is_some_and(|delivery| delivery.has_open_alert);
    // This includes an alert for an event to which the channel no longer subscribes.
    let must_resolve_alert = has_open_alert && !is_open;
    if subscribed_problems().next().is_none() && !must_resolve_alert {
        return false;
    }

    let max_age_ms = if has_open_alert { UNRESOLVED_RETENTION_MS } else { MAX_UNSENT_AGE_MS };
    if !is_open && now_ms.saturating_sub(notice.changed_ms) > max_age_ms {
        return false;
    }

    let Some(delivery) = delivery else { return true };
    if delivery.has_failed || subscribed_problems().any(|problem| is_urgent_and_unreported(problem, delivery))
    {
        return true;
    }

    let since_last_message_ms = now_ms.abs_diff(delivery.last_attempt_ms);
    let has_changed_problem =
        subscribed_problems().any(|problem| problem.changed_in_revision > delivery.delivered_revision);
    let has_new_acknowledgement = is_open
        && notice
            .acknowledged_by
            .as_ref()
            .is_some_and(|(_, revision)| *revision > delivery.delivered_revision);
    let has_news = must_resolve_alert || has_changed_problem || has_new_acknowledgement;
    let is_update_due = has_news && since_last_message_ms >= update_delay_ms(delivery);

    let is_reminder_due = is_open
        && (notice.acknowledged_by.is_none() || needs_reminders_after_acknowledgement(channel))
        && channel.repeat_interval.is_some_and(|interval| since_last_message_ms >= interval.0);
    is_update_due || is_reminder_due
}

fn update_delay_ms(delivery: &NoticeDelivery) -> u64 {
    let doublings = delivery.delivered_count.saturating_sub(1).min(16);
    (FIRST_UPDATE_DELAY_MS << doublings).min(MAX_UPDATE_DELAY_MS)
}

/// Whether acknowledged incidents are still repeated to this channel. Alertmanager needs that, because it
/// forgets its alerts when it restarts. The repeats disturb nobody, because operators silence alerts in
/// Alertmanager itself.
fn needs_reminders_after_acknowledgement(channel: &NotifyChannel) -> bool {
    channel.webhook().and_then(|webhook| webhook.known_format()) == Some(WebhookFormat::Alertmanager)
}

/// Whether an urgent problem has started or returned since the last message, and that message did not list it
/// as open.
pub(super) fn is_urgent_and_unreported(problem: &NoticeProblem, delivery: &NoticeDelivery) -> bool {
    is_urgent(problem.event)
        && problem.added_in_revision.max(problem.returned_in_revision) > delivery.delivered_revision
        && !delivery.open_problem_revisions.contains(&problem.added_in_revision)
}

/// Returns how long a message has to be due before the host `own_id` sends it. `sender_ids` lists the hosts
/// in the order in which they take turns.
pub(super) fn send_delay_ms(delivery: Option<&NoticeDelivery>, sender_ids: &[u8], own_id: u8) -> u64 {
    let failed_hosts_mask = delivery.map_or(0, |delivery| delivery.failed_hosts_mask);
    let failure_count = delivery.map_or(0, |delivery| delivery.consecutive_failures);

    // All hosts up to the last one that failed have had their turn, and move to the end of the queue.
    let next_index =
        sender_ids.iter().rposition(|id| failed_hosts_mask & host_bit(*id) != 0).map_or(0, |index| index + 1);
    let (tried, untried) = sender_ids.split_at(next_index);
    let hosts_ahead = untried.iter().chain(tried).take_while(|id| **id != own_id).count();
    let queue_delay_ms = hosts_ahead as u64 * TURN_MS;

    if !tried.contains(&own_id) {
        queue_delay_ms
    } else if failure_count < MAX_FAST_RETRIES {
        queue_delay_ms + FAST_RETRY_DELAY_MS
    } else {
        queue_delay_ms + SLOW_RETRY_DELAY_MS
    }
}

fn host_bit(id: u8) -> u32 {
    1 << (id % 32)
}

/// Records the result of an attempt in `notices`.
pub(super) fn record_delivery(notices: &mut Notices, attempt: &DeliveryAttempt<'_>, now_ms: u64) {
    let DeliveryAttempt { notice: sent_notice, channel, host_id, response, fault } = *attempt;
    let Some(notice) = notices.all.iter_mut().find(|notice| notice.is_same_notice(sent_notice)) else {
        return;
    };
    let delivery = notice.deliveries.entry(channel.name.clone()).or_default();

    let previous_attempt_ms =
        sent_notice.deliveries.get(&channel.name).map_or(0, |previous| previous.last_attempt_ms);
    let was_delivered_meanwhile = delivery.delivered_revision >= sent_notice.revision
        && delivery.last_attempt_ms > previous_attempt_ms
        && !delivery.has_failed;
    if fault.is_some() && was_delivered_meanwhile {
        return;
    }

    delivery.has_failed = fault.is_some();
    delivery.last_attempt_ms = now_ms;
    response.clone_into(&mut delivery.answer);

    // A host only tries again after all others have had their turn, so its second attempt starts a new round.
    let starts_new_round = delivery.failed_hosts_mask & host_bit(host_id) != 0;
    if fault.is_some() || starts_new_round || notices.services.contains_key(&channel.name) {
        let service = notices.services.entry(channel.name.clone()).or_default();
        // If no host got through in a whole round, the cause is probably the service.
        service.is_down |= starts_new_round;
        update_service(service, fault, now_ms);
    }

    if fault.is_some() {
        if starts_new_round {
            delivery.failed_hosts_mask = 0;
        }
        delivery.failed_hosts_mask |= host_bit(host_id);
        delivery.consecutive_failures = delivery.consecutive_failures.saturating_add(1);
    } else {
        record_success(delivery, sent_notice, channel);
    }
}

fn update_service(service: &mut Service, fault: Option<DeliveryFault>, now_ms: u64) {
    match fault {
        Some(DeliveryFault::ServiceError { retry_after_ms }) => {
            service.is_down = true;
            service.busy_until_ms = now_ms + retry_after_ms.min(MAX_RETRY_AFTER_MS);
        }
        None if service.is_down => {
            service.is_down = false;
            service.recovered_at_ms = now_ms;
        }
        Some(DeliveryFault::PossiblyLocal) | None => {}
    }
}

fn record_success(delivery: &mut NoticeDelivery, sent_notice: &Notice, channel: &NotifyChannel) {
    let open_problems = || sent_notice.problems.iter().filter(|problem| !problem.is_over);
    delivery.has_open_alert = open_problems().any(|problem| channel.events.contains(&problem.event));
    // After an acknowledgement, a problem that ends and returns has to alert again.
    delivery.open_problem_revisions = if sent_notice.acknowledged_by.is_none() {
        open_problems().map(|problem| problem.added_in_revision).collect()
    } else {
        Vec::new()
    };
    delivery.delivered_revision = sent_notice.revision;
    delivery.delivered_count = delivery.delivered_count.saturating_add(1);
    delivery.failed_hosts_mask = 0;
    delivery.consecutive_failures = 0;
}
