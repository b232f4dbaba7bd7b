//! Waits for the result of a signed `fence` or `unfence` order.
//!
//! A host answers as soon as it has accepted an order, before any power is switched. To learn the outcome,
//! this module subscribes to the status that the host publishes through the MQTT broker.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use palisade_broker::{SessionHandler, SessionSettings, SessionStatus};
use palisade_client::Status;
use palisade_client::order::signed::SignableOrder;
use palisade_client::order_effect::{AcceptedFenceOrder, EFFECT_TIMEOUT, EffectProgress, OrderEffect};
use palisade_config::OrderKind;
use rumqttc::{AsyncClient, Publish};
use tokio::sync::{mpsc, watch};

use crate::command::{CommandError, CommandResult, WaitNotice, print};

/// How long to wait for a status that mentions the order. A host publishes its status every 10 s. If none
/// arrives in this time, either our broker account may not read the status, or the host does not report the
/// order.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(25);

/// Waits until an accepted order has succeeded or failed, and returns at once for orders other than `fence`
/// and `unfence`. `sent_at` is the time at which the order was first sent.
pub(super) async fn await_order_completion(
    order: &SignableOrder,
    settings: SessionSettings,
    sent_at: Instant,
) -> CommandResult {
    let fence_order = AcceptedFenceOrder::new(&order.subject, None);
    let effect = if order.kind == OrderKind::Fence {
        OrderEffect::Fenced(fence_order)
    } else if order.kind == OrderKind::Unfence {
        OrderEffect::PoweredOn(fence_order)
    } else {
        return Ok(ExitCode::SUCCESS);
    };

    let (latest_status, statuses) = watch::channel(None);
    let handler = StatusSubscriber {
        topic: format!("palisade/{}/host/{}/state", order.cluster, order.recipient_host),
        latest_status,
    };
    let session = SessionStatus::default();
    // Nothing is published. The sender only keeps the channel open for the session.
    let (_outbox_sender, outbox) = mpsc::channel(1);
    let outcome = tokio::select! {
        outcome = await_effect(effect, statuses, sent_at) => outcome,
        () = palisade_broker::run_session(settings, &session, outbox, handler) => None,
    };
    outcome.unwrap_or_else(|| {
        let SignableOrder { recipient_host, subject, .. } = order;
        eprintln!("warning: the result is unknown, because {recipient_host} has not published it to the broker. Run `palisade why {subject}` on {recipient_host}");
        Ok(ExitCode::SUCCESS)
    })
}

/// Watches the published statuses until the order has succeeded, failed or timed out. Returns `None` if no
/// status ever mentioned the order.
async fn await_effect(
    mut effect: OrderEffect<'_>,
    mut statuses: watch::Receiver<Option<Status>>,
    sent_at: Instant,
) -> Option<CommandResult> {
    let accepted_at = tokio::time::Instant::now();
    let mut pending_reason = None;
    let mut notice = WaitNotice::start();
    loop {
        let timeout = if pending_reason.is_some() { EFFECT_TIMEOUT } else { FIRST_REPORT_TIMEOUT };
        let has_new_status =
            matches!(tokio::time::timeout_at(accepted_at + timeout, statuses.changed()).await, Ok(Ok(())));
        if !has_new_status {
            let minutes = EFFECT_TIMEOUT.as_secs() / 60;
            return pending_reason.map(|state| {
                Err(CommandError::failed(format!(
                    "the command was accepted, but after {minutes} min {state}"
                )))
            });
        }
        effect.set_age(sent_at.elapsed());
        let Some(status) = statuses.borrow_and_update().clone() else { continue };
        if !effect.fence_order().is_some_and(|order| order.is_handled_by(&status)) {
            continue;
        }
        match effect.progress(&status) {
            EffectProgress::Done(message) => {
                print(&format!("{message}\n"));
                return Some(Ok(ExitCode::SUCCESS));
            }
            EffectProgress::Failed(error) => return Some(Err(CommandError::failed(error))),
            EffectProgress::Pending(state) | EffectProgress::Stuck(state) => {
                notice.update(&state);
                pending_reason = Some(state);
            }
        }
    }
}

/// An MQTT session that receives the statuses of one host.
struct StatusSubscriber {
    topic: String,
    latest_status: watch::Sender<Option<Status>>,
}

impl SessionHandler for StatusSubscriber {
    type Outgoing = ();

    /// The size limit for received messages, which is that of the largest message an agent can publish.
    const MAX_RECEIVED_BYTES: usize = palisade_broker::MAX_SENT_BYTES;

    fn topic(&self) -> Option<&str> {
        Some(&self.topic)
    }

    fn on_connected(&mut self, _: &AsyncClient) {}

    fn publish(&mut self, (): (), _: &AsyncClient) {}

    /// Stores `None` for a message that is not a status, such as the agent's MQTT last will.
    fn on_message(&mut self, publish: Publish) {
        self.latest_status.send_replace(serde_json::from_slice(&publish.payload).ok());
    }
}
