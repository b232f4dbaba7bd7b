//! Receives operators' signed commands, called *orders*, from the MQTT broker that is also used for
//! telemetry.
//!
//! Neither the broker nor its other clients are trusted (SAFE-7). An order is carried out only if it is
//! authentic, has not expired, has not been used before, and is signed by as many operators as the
//! configuration requires. The agent then treats it like the same order from the local API. Any other message
//! changes nothing: it is counted and, up to a rate limit, answered and written to the audit log.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod used_orders;
mod verification;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use palisade_client::order::UnresolvedOrder;
use palisade_client::order::signed::{OrderAnswer, SignableOrder};
use palisade_config::Cluster;
use palisade_os::time::now_ms;
use palisade_proto::Time;
use tokio::sync::{mpsc, oneshot};

use crate::api::{ApiRequest, OrderResponse, ReceivedRemoteOrder};
use crate::counters::{Counters, OrderRefusalKind};
use crate::identity::boottime_ms;
use crate::order_deadline::ANSWER_TIMEOUT;
use crate::telemetry::{SCHEMA_VERSION, TelemetryMessage};
use verification::{OrderVerdict, RemoteOrderError, VerifiedOrder, check_not_expired, verify_order};

pub(crate) use used_orders::UsedOrders;

/// The maximum number of orders that wait while an earlier one is processed.
pub(crate) const MAX_QUEUED_ORDERS: usize = 8;
/// SAFE-12: the number of refusals that are answered and logged in a burst. Without this limit, any client of
/// the broker could fill the audit log. Further refusals are only counted.
const MAX_REFUSAL_REPORTS: u32 = 16;
/// After a burst, one more refusal may be reported in each of these intervals.
const REFUSAL_REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Receives signed orders for one host.
pub(crate) struct RemoteOrderReceiver {
    pub(crate) cluster: Arc<Cluster>,
    /// This host's name.
    pub(crate) host: String,
    /// The orders that were already used. This is shared, because the old and the new receiver briefly
    /// coexist during a configuration reload.
    pub(crate) used_orders: Arc<Mutex<UsedOrders>>,
    /// The channel to the run loop, which is the agent's main loop.
    pub(crate) requests: mpsc::Sender<ApiRequest>,
    /// The channel on which answers are sent to the broker.
    pub(crate) outbox: mpsc::WeakSender<TelemetryMessage>,
    pub(crate) counters: Arc<Counters>,
}

impl RemoteOrderReceiver {
    /// Processes messages from the broker one at a time, until `messages` closes.
    pub(crate) async fn run(self, mut messages: mpsc::Receiver<Vec<u8>>) {
        let mut limiter = RefusalReportLimiter::new();
        while let Some(message) = messages.recv().await {
            let received_at = Time(boottime_ms());
            let Some(CheckedOrder { action, nonce, audit }) = self.check(&message).await else { continue };
            let action = match action {
                Ok(action) => Ok(action),
                Err(refusal) => {
                    self.counters.count_refused_order(refusal.kind());
                    let Some(suppressed_count) = limiter.try_report(Instant::now()) else { continue };
                    Err(describe_refusal(&refusal, suppressed_count))
                }
            };
            let outcome = self.submit(action, audit, received_at).await;
            if let Some(nonce) = nonce {
                self.send_answer(nonce, outcome);
            }
        }
    }

    /// Verifies a message, and marks a valid order as used. Returns `None` if the order is for another host.
    async fn check(&self, message: &[u8]) -> Option<CheckedOrder> {
        match verify_order(message, &self.cluster, &self.host, SystemTime::now()) {
            OrderVerdict::ForOtherHost => None,
            OrderVerdict::Verified(VerifiedOrder { order, action, ordered_by, signed_text }) => {
                let marked = mark_used(self.used_orders.clone(), order.clone()).await;
                // SAFE-7: the order may have expired while the write was waiting for the disk.
                let validity = marked.and_then(|()| check_not_expired(&order, SystemTime::now()));
                let audit = AuditDetails {
                    ordered_by,
                    description: order.describe(),
                    signed_text: Some(signed_text),
                };
                Some(CheckedOrder { action: validity.map(|()| action), nonce: Some(order.nonce), audit })
            }
            OrderVerdict::Refused { error, order, ordered_by, signed_text } => {
                // SAFE-7: text that no operator has signed must not reach the audit log, not even as a
                // description of the refused order.
                let description = match &order {
                    Some(order) if ordered_by.is_some() => order.describe(),
                    Some(_) | None => "a command without an operator's signature".to_owned(),
                };
                let ordered_by = ordered_by.unwrap_or_else(|| "unknown".to_owned());
                let audit = AuditDetails { ordered_by, description, signed_text };
                Some(CheckedOrder { action: Err(error), nonce: order.map(|order| order.nonce), audit })
            }
        }
    }

    /// Submits an order to the run loop, or to `palisade-jobs` if it concerns a job, and returns the message
    /// for the operator. If `action` is an error, the order has already been refused, and is submitted only
    /// so that the run loop writes the refusal to the audit log.
    async fn submit(
        &self,
        action: Result<UnresolvedOrder, String>,
        audit: AuditDetails,
        received_at: Time,
    ) -> Result<String, String> {
        let (reply, answer) = oneshot::channel();
        let AuditDetails { ordered_by, description, signed_text } = audit;
        let passed_verification = action.is_ok();
        if let Ok(action) = &action
            && action.kind.is_for_jobs()
        {
            let response =
                crate::api::jobs::execute_order(action.clone(), ordered_by, signed_text, &self.requests)
                    .await;
            self.count_response(&response, passed_verification);
            return into_result(response);
        }
        let request = ApiRequest::RemoteOrder(ReceivedRemoteOrder {
            action,
            ordered_by,
            description,
            signed_text,
            received_at,
            reply,
        });
        if self.requests.try_send(request).is_err() {
            if passed_verification {
                self.counters.count_refused_order(OrderRefusalKind::Busy);
            }
            return Err("the agent is busy or stopping. Create a new command and send it".to_owned());
        }
        let response = match tokio::time::timeout(ANSWER_TIMEOUT, answer).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) | Err(_) => {
                return Err(
                    "the agent did not answer in time. Its audit log shows whether the command was carried out"
                        .to_owned(),
                );
            }
        };
        self.count_response(&response, passed_verification);
        into_result(response)
    }

    /// Updates the counters of accepted and refused orders. An order that has failed verification has already
    /// been counted, and is skipped.
    fn count_response(&self, response: &OrderResponse, passed_verification: bool) {
        if matches!(response, OrderResponse::Accepted { .. }) {
            self.counters.remote_orders_accepted.increment();
        } else if passed_verification {
            self.counters.count_refused_order(OrderRefusalKind::RefusedByEngine);
        }
    }

    fn send_answer(&self, nonce: String, outcome: Result<String, String>) {
        let accepted = outcome.is_ok();
        let message = outcome.unwrap_or_else(|reason| reason);
        let answer = OrderAnswer { schema: SCHEMA_VERSION, nonce, time_ms: now_ms(), accepted, message };
        if let (Some(outbox), Ok(payload)) = (self.outbox.upgrade(), serde_json::to_vec(&answer)) {
            // The answer is dropped if the queue is full or closed. The audit log still has the outcome.
            drop(outbox.try_send(TelemetryMessage::OrderAnswer(payload)));
        }
    }
}

/// A message for this host after verification.
struct CheckedOrder {
    /// The action to carry out, or the reason for refusing it.
    action: Result<UnresolvedOrder, RemoteOrderError>,
    /// The id that the answer refers to. A message that cannot be parsed has none, and gets no answer.
    nonce: Option<String>,
    audit: AuditDetails,
}

/// The facts about an order that are written to the audit log.
struct AuditDetails {
    /// A label with the names of the operators who have signed the order, or `unknown`.
    ordered_by: String,
    description: String,
    /// The whole message with its signatures, if it was signed by an operator.
    signed_text: Option<String>,
}

fn describe_refusal(refusal: &RemoteOrderError, suppressed_count: u64) -> String {
    let suffix = if suppressed_count > 0 {
        format!(" ({suppressed_count} earlier commands were rejected too)")
    } else {
        String::new()
    };
    format!("{refusal}{suffix}")
}

fn into_result(response: OrderResponse) -> Result<String, String> {
    let is_accepted = matches!(response, OrderResponse::Accepted { .. });
    if is_accepted { Ok(response.message()) } else { Err(response.message()) }
}

/// SAFE-7: records on the disk that `order` has been used. This must succeed before the order is carried out.
async fn mark_used(
    used_orders: Arc<Mutex<UsedOrders>>,
    order: SignableOrder,
) -> Result<(), RemoteOrderError> {
    let task = tokio::task::spawn_blocking(move || {
        let mut used_orders =
            used_orders.lock().map_err(|poisoned| RemoteOrderError::NotRecorded(poisoned.to_string()))?;
        used_orders.mark_used(&order, SystemTime::now())
    });
    task.await.unwrap_or_else(|error| Err(RemoteOrderError::NotRecorded(error.to_string())))
}

/// A token bucket that limits how many refusals are answered and logged.
struct RefusalReportLimiter {
    remaining_reports: u32,
    refilled_at: Instant,
    suppressed_count: u64,
}

impl RefusalReportLimiter {
    fn new() -> Self {
        Self { remaining_reports: MAX_REFUSAL_REPORTS, refilled_at: Instant::now(), suppressed_count: 0 }
    }

    /// Returns `None` if this refusal must not be reported. Otherwise returns the number of refusals that
    /// were suppressed since the last report.
    fn try_report(&mut self, now: Instant) -> Option<u64> {
        let new_tokens =
            now.saturating_duration_since(self.refilled_at).as_secs() / REFUSAL_REPORT_INTERVAL.as_secs();
        if new_tokens > 0 {
            self.remaining_reports = self
                .remaining_reports
                .saturating_add(u32::try_from(new_tokens).unwrap_or(u32::MAX))
                .min(MAX_REFUSAL_REPORTS);
            self.refilled_at = now;
        }
        if self.remaining_reports == 0 {
            self.suppressed_count += 1;
            return None;
        }
        self.remaining_reports -= 1;
        Some(std::mem::take(&mut self.suppressed_count))
    }
}

#[cfg(test)]
mod tests;
