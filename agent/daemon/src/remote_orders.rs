//! Remote orders: an operator's signed word, over the telemetry broker, to the agent of one host.
//!
//! The broker and whoever writes to it are believed nothing. What is authentic, fresh, not taken before and signed by as many as the
//! policy asks is handed to the run loop, where it is what the same order on the local socket would be; the rest is counted, answered
//! and on the record, and changes nothing (SAFE-7).

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod used_orders;
mod verification;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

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
use verification::{OrderVerdict, RemoteOrderError, check_not_expired, verify_order};

pub(crate) use used_orders::UsedOrders;

/// Orders that may wait for the one before them.
pub(crate) const MAX_QUEUED_ORDERS: usize = 8;
/// So many refusals in a row are answered and on the record, and one more each [`REFUSAL_EVERY`]: whoever may write to the broker
/// must not fill a journal (SAFE-12). All are counted.
const REFUSALS: u32 = 16;
const REFUSAL_EVERY: Duration = Duration::from_secs(10);

/// Receives signed orders for one host.
pub(crate) struct RemoteOrderReceiver {
    pub(crate) cluster: Arc<Cluster>,
    /// This host's name.
    pub(crate) host: String,
    /// Which orders were taken: one for the process, as a reload has two of these for a while.
    pub(crate) used_orders: Arc<Mutex<UsedOrders>>,
    /// To the run loop.
    pub(crate) requests: mpsc::Sender<ApiRequest>,
    /// To the broker.
    pub(crate) outbox: mpsc::WeakSender<TelemetryMessage>,
    pub(crate) counters: Arc<Counters>,
}

impl RemoteOrderReceiver {
    /// Takes orders until nobody hands any over any more.
    pub(crate) async fn run(self, mut heard: mpsc::Receiver<Vec<u8>>) {
        let mut refusals = RefusalReportLimiter::new();
        while let Some(message) = heard.recv().await {
            let given = Time(boottime_ms());
            let judged = verify_order(&message, &self.cluster, &self.host, SystemTime::now());
            let (mut order, nonce, refusal) = match judged {
                OrderVerdict::ForOtherHost => continue,
                OrderVerdict::Verified(sound) => {
                    let noted = note(self.used_orders.clone(), sound.order.clone()).await;
                    // SAFE-7: the disk may have taken longer than the order counts.
                    let noted = noted.and_then(|()| check_not_expired(&sound.order, SystemTime::now()));
                    let nonce = sound.order.nonce.clone();
                    let (wanted, order) = (sound.action, sound.order.describe());
                    (
                        OrderReport {
                            wanted: Ok(wanted),
                            by: sound.signer,
                            order,
                            text: Some(sound.signed_text),
                        },
                        Some(nonce),
                        noted.err(),
                    )
                }
                OrderVerdict::Refused { error: refusal, signer: by, order: written, signed_text: text } => {
                    let nonce = written.as_ref().map(|written| written.nonce.clone());
                    // SAFE-7: nothing goes on the record that nobody signed, not even as what was asked.
                    let words = written.filter(|_| by.is_some()).map(|written| written.describe());
                    let order =
                        words.unwrap_or_else(|| "a command without an operator's signature".to_owned());
                    let by = by.unwrap_or_else(|| "unknown".to_owned());
                    (OrderReport { wanted: Err(String::new()), by, order, text }, nonce, Some(refusal))
                }
            };
            if let Some(refusal) = refusal {
                self.counters.count_refused_order(refusal.kind());
                let Some(untold) = refusals.try_report(Instant::now()) else { continue };
                let more = if untold > 0 {
                    format!(" ({untold} earlier commands were rejected too)")
                } else {
                    String::new()
                };
                order.wanted = Err(format!("{refusal}{more}"));
            }
            let outcome = self.hand_over(order, given).await;
            if let Some(nonce) = nonce {
                self.answer(nonce, outcome);
            }
        }
    }

    async fn hand_over(&self, said: OrderReport, given: Time) -> Result<String, String> {
        let (reply, answer) = oneshot::channel();
        let OrderReport { wanted, by, order, text } = said;
        let sound = wanted.is_ok();
        if let Some(wanted) = wanted.as_ref().ok().filter(|wanted| wanted.kind.is_for_jobs()) {
            return self.counted(
                crate::api::jobs::execute_order(wanted.clone(), by, text, &self.requests).await,
                sound,
            );
        }
        let request = ApiRequest::RemoteOrder(ReceivedRemoteOrder {
            action: wanted,
            signer: by,
            description: order,
            signed_text: text,
            received_at: given,
            reply,
        });
        if self.requests.try_send(request).is_err() {
            if sound {
                self.counters.count_refused_order(OrderRefusalKind::Busy);
            }
            return Err("the agent is busy or stopping. Make a new command and send it".to_owned());
        }
        let outcome = match tokio::time::timeout(ANSWER_TIMEOUT, answer).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) | Err(_) => {
                return Err(
                    "the agent did not answer in time. Its audit log shows whether the command was carried out"
                        .to_owned(),
                );
            }
        };
        self.counted(outcome, sound)
    }

    fn counted(&self, outcome: OrderResponse, sound: bool) -> Result<String, String> {
        let accepted = matches!(outcome, OrderResponse::Accepted { .. });
        match accepted {
            true => self.counters.remote_orders_accepted.increment(),
            false if sound => self.counters.count_refused_order(OrderRefusalKind::RefusedByEngine),
            // Counted before.
            false => {}
        }
        if accepted { Ok(outcome.message()) } else { Err(outcome.message()) }
    }

    fn answer(&self, nonce: String, outcome: Result<String, String>) {
        let accepted = outcome.is_ok();
        let message = outcome.unwrap_or_else(|why| why);
        let answer = OrderAnswer { schema: SCHEMA_VERSION, nonce, time_ms: now_ms(), accepted, message };
        if let (Some(out), Ok(payload)) = (self.outbox.upgrade(), serde_json::to_vec(&answer)) {
            // Full or closed: the journal has it.
            drop(out.try_send(TelemetryMessage::OrderAnswer(payload)));
        }
    }
}

/// The report to the run loop.
struct OrderReport {
    wanted: Result<palisade_client::order::UnresolvedOrder, String>,
    by: String,
    order: String,
    text: Option<String>,
}

/// SAFE-7: it is on the disk that this order was taken before anything is done for it.
async fn note(used: Arc<Mutex<UsedOrders>>, written: SignableOrder) -> Result<(), RemoteOrderError> {
    let noted = tokio::task::spawn_blocking(move || {
        let mut used = used.lock().map_err(|poisoned| RemoteOrderError::NotRecorded(poisoned.to_string()))?;
        used.mark_used(&written, SystemTime::now())
    });
    noted.await.unwrap_or_else(|error| Err(RemoteOrderError::NotRecorded(error.to_string())))
}

/// How many refusals more may be told of.
struct RefusalReportLimiter {
    remaining_reports: u32,
    refilled_at: Instant,
    suppressed_count: u64,
}

impl RefusalReportLimiter {
    fn new() -> Self {
        Self { remaining_reports: REFUSALS, refilled_at: Instant::now(), suppressed_count: 0 }
    }

    /// How many before this one were not told of; `None`: nor is this one.
    fn try_report(&mut self, now: Instant) -> Option<u64> {
        let earned = now.saturating_duration_since(self.refilled_at).as_secs() / REFUSAL_EVERY.as_secs();
        if earned > 0 {
            self.remaining_reports = self
                .remaining_reports
                .saturating_add(u32::try_from(earned).unwrap_or(u32::MAX))
                .min(REFUSALS);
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
