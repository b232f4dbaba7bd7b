//! Follows a signed `fence` or `unfence` by the states that its host publishes.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use palisade_broker::{SessionHandler, SessionSettings, SessionStatus};
use palisade_client::Status;
use palisade_client::order::signed::SignableOrder;
use palisade_client::order_effect::{AcceptedFenceOrder, EFFECT_TIMEOUT, EffectProgress, OrderEffect};
use palisade_config::OrderKind;
use rumqttc::{AsyncClient, Publish};
use tokio::sync::{mpsc, watch};

use crate::command::{CommandError, CommandResult, print};

/// A host publishes its state every 10 s. After this time, the account may not read it, or the host does not report the order.
const UNREPORTED: Duration = Duration::from_secs(25);

/// `sent`: when the order was first sent.
pub(super) async fn await_order_completion(
    written: &SignableOrder,
    settings: SessionSettings,
    sent: Instant,
) -> CommandResult {
    let order = AcceptedFenceOrder::new(&written.subject, None);
    let effect = match () {
        () if written.kind == OrderKind::Fence => OrderEffect::Fenced(order),
        () if written.kind == OrderKind::Unfence => OrderEffect::PoweredOn(order),
        () => return Ok(ExitCode::SUCCESS),
    };
    let (newest, states) = watch::channel(None);
    let talk = States {
        topic: format!("palisade/{}/host/{}/state", written.cluster, written.recipient_host),
        newest,
    };
    let (session, (_silent, outbox)) = (SessionStatus::default(), mpsc::channel(1));
    let ended = tokio::select! {
        ended = result(effect, states, sent) => ended,
        () = palisade_broker::run_session(settings, &session, outbox, talk) => None,
    };
    ended.unwrap_or_else(|| {
        let SignableOrder { recipient_host: to, subject: about, .. } = written;
        eprintln!("warning: the result is unknown, because the broker has no state of {to} that shows it. Run `palisade why {about}` on {to}");
        Ok(ExitCode::SUCCESS)
    })
}

/// `None`: no state has ever shown the order.
async fn result(
    mut effect: OrderEffect<'_>,
    mut states: watch::Receiver<Option<Status>>,
    sent: Instant,
) -> Option<CommandResult> {
    let accepted = tokio::time::Instant::now();
    let mut pending = None;
    loop {
        let limit = if pending.is_some() { EFFECT_TIMEOUT } else { UNREPORTED };
        if !matches!(tokio::time::timeout_at(accepted + limit, states.changed()).await, Ok(Ok(()))) {
            let minutes = EFFECT_TIMEOUT.as_secs() / 60;
            return pending.map(|state| {
                Err(CommandError::failed(format!(
                    "the command was accepted, but after {minutes} min {state}"
                )))
            });
        }
        effect.set_age(sent.elapsed());
        let status = states.borrow_and_update().clone();
        let Some(status) =
            status.filter(|status| effect.fence_order().is_some_and(|order| order.is_handled_by(status)))
        else {
            continue;
        };
        match effect.progress(&status) {
            EffectProgress::Done(done) => {
                print(&format!("{done}\n"));
                return Some(Ok(ExitCode::SUCCESS));
            }
            EffectProgress::Failed(why) => return Some(Err(CommandError::failed(why))),
            EffectProgress::Pending(state) | EffectProgress::Stuck(state) => pending = Some(state),
        }
    }
}

struct States {
    topic: String,
    newest: watch::Sender<Option<Status>>,
}

impl SessionHandler for States {
    type Outgoing = ();

    /// As much as an agent publishes.
    const MAX_RECEIVED_BYTES: usize = palisade_broker::MAX_SENT_BYTES;

    fn topic(&self) -> Option<&str> {
        Some(&self.topic)
    }

    fn on_connected(&mut self, _: &AsyncClient) {}

    fn publish(&mut self, (): (), _: &AsyncClient) {}

    /// A last will is not a status.
    fn on_message(&mut self, publish: Publish) {
        self.newest.send_replace(serde_json::from_slice(&publish.payload).ok());
    }
}
