//! The local API: HTTP/1.1 over `/run/palisade/agent.sock`.
//!
//! It decides nothing: who may ask is checked here, and what is asked goes to the run loop over a bounded channel with a
//! place for the answer. Anyone who can open the socket may read; only root may order, or operators by their tokens.

mod findings;
mod forecast;
mod forward;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
pub(crate) mod host_story;
pub(crate) mod jobs;
mod members;
mod metrics;
mod move_retry;
pub(crate) mod notes;
mod operators;
mod orders;
mod peer_checks;
pub(crate) mod peers;
mod power;
mod restores;
mod routes;
mod server;
mod waiting_orders;
mod workload_history;

#[cfg(test)]
pub(crate) mod tests;

/// The body of `/metrics/global`, for the example in the repository.
#[cfg(test)]
pub(crate) fn global_example(status: &Status) -> Vec<u8> {
    let status = MemberStatuses::default().with_verdict(status.clone());
    serde_json::to_vec(&metrics::GlobalMetrics::from_status(&status, &crate::counters::Counters::default()))
        .unwrap()
}

/// The body of `/metrics/capacity`, for the example in the repository.
#[cfg(test)]
pub(crate) fn capacity_example(health: &crate::health::SharedHealth) -> Vec<u8> {
    serde_json::to_vec(&metrics::CapacityMetrics::from_health(health)).unwrap()
}

use std::fmt;
use std::sync::Arc;

use palisade_client::order::UnresolvedOrder;
use palisade_core::record::Event;
use palisade_core::status::{DepartureKind, Forecast, Status};
use palisade_proto::Time;
use tokio::sync::oneshot;

pub(crate) use members::{MemberStatuses, forecast_lifetime, run_forecast_loop};
pub(crate) use palisade_client::{AGENT_SOCKET, OrderResponse};
pub(crate) use peer_checks::run_peer_checks;
pub(crate) use power::{PowerCheck, PowerReading};
pub(crate) use restores::follow_restores;
pub(crate) use routes::ApiState;
pub(crate) use server::{bind, bind_and_serve_monitoring, serve};

/// Requests that may wait for the run loop (SAFE-12); one more is answered "busy".
pub(crate) const MAX_QUEUED_REQUESTS: usize = 16;

/// A question for the forecast.
#[derive(Debug)]
pub(crate) enum ForecastQuery {
    /// The host of this name goes, or all hosts of the site of this name.
    Departure { host: Option<String>, site: Option<String>, departure: DepartureKind },
    /// Each member in turn crashes.
    EachMemberCrash,
}

/// A request to the run loop. If its answer is dropped, the caller is told that the agent stops.
#[derive(Debug)]
pub(crate) enum ApiRequest {
    /// The state of the cluster, as the agent sees it.
    Status {
        /// Where the answer goes.
        reply: oneshot::Sender<Status>,
    },
    /// An operator orders something.
    Order(OperatorOrder),
    /// An operator asks what an order would take away, and orders nothing.
    PreviewLosses {
        /// The order.
        order: UnresolvedOrder,
        /// The status of each member that has answered, if the order takes hosts away.
        statuses: Vec<Status>,
        /// Where the answer goes, a sentence for each loss.
        reply: oneshot::Sender<Vec<String>>,
    },
    /// An operator gives an order, and another host may have to carry it out.
    FindExecutingHost {
        /// The order.
        order: UnresolvedOrder,
        /// Where the answer goes: the name of that host, or nothing if this host decides about the order.
        reply: oneshot::Sender<Option<String>>,
    },
    /// An order that has come through the broker, or something there that is not taken.
    RemoteOrder(ReceivedRemoteOrder),
    /// What happens if hosts go.
    Forecast {
        /// Which hosts, and how.
        query: ForecastQuery,
        /// The status of each member that has answered.
        statuses: Vec<Status>,
        /// Where the answers go. There is none about a name that is not configured.
        reply: oneshot::Sender<Vec<Forecast>>,
    },
    /// A record of `palisade-jobs`, or of an order that it has taken, for the journal.
    RecordEvent(Box<Event>),
    /// The configuration is to be read again.
    Reload {
        /// Why, and who asks, if a reason was given: for the journal.
        reason: Option<String>,
        /// Where it goes what came of that.
        reply: oneshot::Sender<OrderResponse>,
    },
}

/// A statement as it came.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnverifiedStatement {
    /// Its text; not read yet.
    pub(crate) text: String,
    /// The signature from `ssh-keygen -Y sign`, not checked yet.
    pub(crate) signature: Option<String>,
}

/// An operator's order.
#[derive(Debug)]
pub(crate) struct OperatorOrder {
    /// The order.
    pub(crate) action: UnresolvedOrder,
    /// The exact statement with its signature. Only a confirmation has one.
    pub(crate) statement: Option<UnverifiedStatement>,
    /// What the power devices have just reported. Only a confirmation has readings.
    pub(crate) power_check: PowerCheck,
    /// Who orders; always root.
    pub(crate) caller: ApiCaller,
    /// When it came (CLOCK_BOOTTIME).
    pub(crate) received_at: Time,
    /// Where the answer goes.
    pub(crate) reply: oneshot::Sender<OrderResponse>,
}

/// A remote order, as far as everything but the engine has judged it.
#[derive(Debug)]
pub(crate) struct ReceivedRemoteOrder {
    /// The order, or the reason why it is refused.
    pub(crate) action: Result<UnresolvedOrder, String>,
    /// Who signed it.
    pub(crate) signer: String,
    /// The order in words.
    pub(crate) description: String,
    /// Word by word, with its signatures; nothing of what no operator signed.
    pub(crate) signed_text: Option<String>,
    /// When it came (CLOCK_BOOTTIME).
    pub(crate) received_at: Time,
    /// Where the answer goes.
    pub(crate) reply: oneshot::Sender<OrderResponse>,
}

/// Who is at the other end of the socket, by the kernel's word.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiCaller {
    /// The process's user.
    pub(crate) uid: u32,
    /// The process, if the kernel says.
    pub(crate) pid: Option<i32>,
    /// The host that passes the request on, if it is another one. That host's kernel then says the rest.
    pub(crate) forwarded_by: Option<ForwardingHost>,
    /// The operators whose tokens the process has shown. It then counts as root.
    pub(crate) operators: Option<Arc<str>>,
}

impl ApiCaller {
    /// A process of this host.
    pub(crate) const fn local(uid: u32, pid: Option<i32>) -> Self {
        Self { uid, pid, forwarded_by: None, operators: None }
    }
}

/// Another host that passes a request on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForwardingHost {
    /// Its name.
    pub(crate) host: Arc<str>,
    /// When this host let it send the request (CLOCK_BOOTTIME).
    pub(crate) accepted_at: Time,
}

impl fmt::Display for ApiCaller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(operators) = &self.operators {
            write!(f, "{operators} (web)")?
        } else if self.uid == 0 {
            f.write_str("root")?
        } else {
            write!(f, "uid {}", self.uid)?
        };
        if let Some(pid) = self.pid {
            write!(f, " (process {pid})")?;
        }
        self.forwarded_by.as_ref().map_or(Ok(()), |from| write!(f, " on {}", from.host))
    }
}
