//! When a channel gets a message about an incident, and from which host. Nothing here reads a clock or sends.
//!
//! The messages about an incident become rarer, unless something goes down that the last message has not called down.

use palisade_client::notices::{Notice, NoticeDelivery, NoticeProblem, Notices};
use palisade_config::{NotifyChannel, NotifyTransport, WebhookFormat};

use super::incidents::{UNRESOLVED_RETENTION_MS, is_urgent};

/// The pause before the first update. It doubles with each message, up to [`PAUSE_MAX_MS`].
const PAUSE_MS: u64 = 10_000;
const PAUSE_MAX_MS: u64 = 900_000;
/// News that could not be sent for so long after its end is dropped.
const STALE_MS: u64 = 24 * 3_600_000;
/// A host leaves so much time to each host before it. A webhook has answered or failed by then.
const TURN_MS: u64 = 11_000;
/// The pause after all members have failed: at first, and after [`FAILURES`] attempts.
pub(super) const RETRY_DELAYS_MS: [u64; 2] = [5_000, 60_000];
const FAILURES: u32 = 30;
/// The longest pause that a service can ask for.
const BUSY_MAX_MS: u64 = 3_600_000;

/// Why an attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryFault {
    /// The cause may be this host.
    PossiblyLocal,
    /// The service has an error of its own. It asks for a pause of so many ms, which may be 0.
    ServiceError(u64),
}

/// The notices about which the channel is to get a message now.
pub(super) fn due_notices<'a>(
    notices: &'a Notices,
    channel: &'a NotifyChannel,
    now_ms: u64,
) -> impl Iterator<Item = &'a Notice> {
    // A clock that was set back does not prolong the pause.
    let is_busy = notices.services.get(&channel.name).is_some_and(|service| {
        (service.busy_until_ms.saturating_sub(2 * BUSY_MAX_MS)..service.busy_until_ms).contains(&now_ms)
    });
    let is_quiet = is_busy
        || notices.mute_at(now_ms).is_some()
        || matches!(channel.transport, NotifyTransport::HealthPing(_));
    // What has begun and ended during a mute is not sent afterwards.
    let was_muted = |notice: &Notice| {
        !notice.is_open()
            && [notice.began_ms, notice.changed_ms].iter().all(|ms| notices.mute_at(*ms).is_some())
            && notice.deliveries.is_empty()
    };
    notices
        .all
        .iter()
        .filter(move |notice| !is_quiet && !was_muted(notice) && is_due(notice, channel, now_ms))
}

fn is_due(notice: &Notice, channel: &NotifyChannel, now_ms: u64) -> bool {
    let items = || notice.problems.iter().filter(|item| channel.events.contains(&item.event));
    let (is_open, sent) = (items().any(|item| !item.is_over), notice.deliveries.get(&channel.name));
    // Also if the channel no longer wants the event of its alert.
    let is_unresolved = !is_open && sent.is_some_and(|sent| sent.has_open_alert);
    let Some(changed) = items().map(|item| item.changed_in_revision).max().or(is_unresolved.then_some(0))
    else {
        return false;
    };
    let stale_ms =
        if sent.is_some_and(|sent| sent.has_open_alert) { UNRESOLVED_RETENTION_MS } else { STALE_MS };
    if !is_open && now_ms.saturating_sub(notice.changed_ms) > stale_ms {
        return false;
    }
    let Some(sent) = sent.filter(|sent| !sent.has_failed) else {
        return true;
    };
    if items().any(|item| is_unreported(item, sent)) {
        return true;
    }
    let since_ms = now_ms.abs_diff(sent.last_attempt_ms);
    let acknowledged = notice.acknowledged_by.as_ref().map(|(_, revision)| *revision);
    let has_news =
        is_unresolved || changed.max(acknowledged.filter(|_| is_open).unwrap_or(0)) > sent.delivered_revision;
    let pause_ms = (PAUSE_MS << sent.delivered_count.saturating_sub(1).min(16)).min(PAUSE_MAX_MS);
    // Alertmanager forgets its alerts when it restarts, and has silences of its own.
    let forgets =
        channel.webhook().and_then(|webhook| webhook.known_format()) == Some(WebhookFormat::Alertmanager);
    let repeats = is_open
        && (acknowledged.is_none() || forgets)
        && channel.repeat_interval.is_some_and(|repeat| since_ms >= repeat.0);
    repeats || (has_news && since_ms >= pause_ms)
}

/// Whether it needs a person, who does not know of it from the last message.
pub(super) fn is_unreported(item: &NoticeProblem, sent: &NoticeDelivery) -> bool {
    is_urgent(item.event)
        && item.added_in_revision.max(item.returned_in_revision) > sent.delivered_revision
        && !sent.open_problem_revisions.contains(&item.added_in_revision)
}

/// For how long a message has to be due before the host `me` sends it. `members` are the ids of the hosts, in the order of their turns.
pub(super) fn send_delay_ms(sent: Option<&NoticeDelivery>, members: &[u8], me: u8) -> u64 {
    let (failed_on, failures) =
        sent.map_or((0, 0), |sent| (sent.failed_hosts_mask, sent.consecutive_failures));
    // The hosts before one that has failed have had their turn.
    let next = members.iter().rposition(|id| failed_on & bit(*id) != 0).map_or(0, |last| last + 1);
    let (failed, untried) = members.split_at(next);
    let [soon, late] = RETRY_DELAYS_MS;
    let pause_ms = if failures < FAILURES { soon } else { late };
    let before = untried.iter().chain(failed).take_while(|id| **id != me).map(|_| TURN_MS).sum::<u64>();
    before + if failed.contains(&me) { pause_ms } else { 0 }
}

fn bit(id: u8) -> u32 {
    1 << (id % 32)
}

/// Notes that the host `by` has tried to send `told`, which is a notice as it was before the attempt.
pub(super) fn record_delivery(
    notices: &mut Notices,
    (told, channel, by): (&Notice, &NotifyChannel, u8),
    (answer, fault): (&str, Option<DeliveryFault>),
    now_ms: u64,
) {
    let name = &channel.name;
    let Some(notice) = notices.all.iter_mut().find(|notice| notice.is_same_notice(told)) else { return };
    let delivery = notice.deliveries.entry(name.clone()).or_default();
    if fault.is_some()
        && delivery.delivered_revision >= told.revision
        && delivery.last_attempt_ms > told.deliveries.get(name).map_or(0, |before| before.last_attempt_ms)
        && !delivery.has_failed
    {
        // Another host has sent it meanwhile.
        return;
    }
    (delivery.has_failed, delivery.last_attempt_ms, delivery.answer) =
        (fault.is_some(), now_ms, answer.to_owned());
    // The second attempt of a host begins the next round.
    let is_again = delivery.failed_hosts_mask & bit(by) != 0;
    if fault.is_some() || is_again || notices.services.contains_key(name) {
        let service = notices.services.entry(name.clone()).or_default();
        service.is_down |= is_again || matches!(fault, Some(DeliveryFault::ServiceError(_)));
        match fault {
            Some(DeliveryFault::ServiceError(pause_ms)) => {
                service.busy_until_ms = now_ms + pause_ms.min(BUSY_MAX_MS)
            }
            None if service.is_down => (service.is_down, service.recovered_at_ms) = (false, now_ms),
            Some(DeliveryFault::PossiblyLocal) | None => {}
        }
    }
    if fault.is_some() {
        let earlier = if is_again { 0 } else { delivery.failed_hosts_mask };
        (delivery.failed_hosts_mask, delivery.consecutive_failures) =
            (earlier | bit(by), delivery.consecutive_failures.saturating_add(1));
        return;
    }
    let open = || told.problems.iter().filter(|item| !item.is_over);
    delivery.has_open_alert = open().any(|item| channel.events.contains(&item.event));
    delivery.open_problem_revisions =
        open().filter(|_| told.acknowledged_by.is_none()).map(|item| item.added_in_revision).collect();
    (delivery.delivered_revision, delivery.delivered_count) =
        (told.revision, delivery.delivered_count.saturating_add(1));
    (delivery.failed_hosts_mask, delivery.consecutive_failures) = (0, 0);
}
