//! The local API, which is HTTP/1.1 over the Unix socket `/run/palisade/agent.sock`.
//!
//! The command line and the web UI use it to read the status and to give *orders*, which are operators'
//! commands such as "fence host b". Any process that can open the socket may read. An order must come from
//! root, or carry an operator's access token.
//!
//! This module only checks permissions and parses requests. Each question or order then goes through a
//! bounded channel, as an [`ApiRequest`], to the *run loop*: the agent's main loop, which owns the state of
//! the cluster.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

mod findings;
mod forecast;
mod forward;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod host_records;
mod http;
pub(crate) mod jobs;
mod journal;
mod members;
mod metrics;
mod monitoring;
mod move_retry;
pub(crate) mod notes;
mod operators;
mod orders;
mod peer_checks;
pub(crate) mod peers;
mod power;
mod query;
mod restores;
mod routes;
mod server;
mod state;
mod waiting_orders;
mod workload_history;

#[cfg(test)]
pub(crate) mod tests;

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
pub(crate) use restores::watch_restores;
pub(crate) use server::{bind, bind_and_serve_monitoring, serve};
pub(crate) use state::ApiState;

/// SAFE-12: the limit for requests that are waiting for the run loop. Further requests are answered with
/// "busy".
pub(crate) const MAX_QUEUED_REQUESTS: usize = 16;

/// The scenario for which a forecast is requested.
#[derive(Debug)]
pub(crate) enum ForecastQuery {
    /// The named host, or all hosts of the named site, fail or are taken out of service. `departure` says
    /// how.
    Departure { host: Option<String>, site: Option<String>, departure: DepartureKind },
    /// Each member in turn crashes.
    EachMemberCrash,
}

/// A request to the run loop. If the run loop drops `reply`, the client is told that the agent is stopping.
#[derive(Debug)]
pub(crate) enum ApiRequest {
    /// Return the status of the cluster, as this host sees it.
    Status { reply: oneshot::Sender<Status> },
    /// Execute an order from the local API.
    Order(OperatorOrder),
    /// Describe the data or redundancy that would be lost if an order were executed, without executing it.
    PreviewLosses {
        order: UnresolvedOrder,
        /// The status of each member that has answered. Empty unless the order takes hosts out of service.
        statuses: Vec<Status>,
        /// Receives one sentence for each loss.
        reply: oneshot::Sender<Vec<String>>,
    },
    /// Find out whether another host has to execute an order.
    FindExecutingHost {
        order: UnresolvedOrder,
        /// Receives the name of that host, or `None` if this host should execute or refuse the order.
        reply: oneshot::Sender<Option<String>>,
    },
    /// Execute a signed order from the MQTT broker, or record that it has been rejected.
    RemoteOrder(ReceivedRemoteOrder),
    /// Predict what happens if hosts fail or are taken out of service.
    Forecast {
        query: ForecastQuery,
        /// The status of each member that has answered.
        statuses: Vec<Status>,
        /// Receives an empty list if the query names an unknown host or site.
        reply: oneshot::Sender<Vec<Forecast>>,
    },
    /// Write an event to the audit log, such as one from the service `palisade-jobs`.
    RecordEvent(Box<Event>),
    /// Reload the configuration.
    Reload {
        /// If the operator has given a reason, a sentence for the audit log that says who reloads, and why.
        reason: Option<String>,
        reply: oneshot::Sender<OrderResponse>,
    },
}

/// An operator's written statement that a host is off, before it has been parsed or verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnverifiedStatement {
    pub(crate) text: String,
    /// The output of `ssh-keygen -Y sign`.
    pub(crate) signature: Option<String>,
}

/// An authorised order from the local API.
#[derive(Debug)]
pub(crate) struct OperatorOrder {
    pub(crate) action: UnresolvedOrder,
    /// Only set for `palisade confirm`, by which an operator declares that a host is off.
    pub(crate) statement: Option<UnverifiedStatement>,
    /// For `palisade confirm`, the current readings of the power devices of the host that is declared off.
    /// Empty for all other orders.
    pub(crate) power_check: PowerCheck,
    /// The caller, whose `uid` is always 0.
    pub(crate) caller: ApiCaller,
    /// The time of arrival, on `CLOCK_BOOTTIME`.
    pub(crate) received_at: Time,
    pub(crate) reply: oneshot::Sender<OrderResponse>,
}

/// A signed order from the MQTT broker, after its signatures have been checked.
#[derive(Debug)]
pub(crate) struct ReceivedRemoteOrder {
    /// The order, or the reason why it is refused.
    pub(crate) action: Result<UnresolvedOrder, String>,
    /// The label that attributes the order in the audit log, such as `anna (signed order)`.
    pub(crate) ordered_by: String,
    /// A description of the order for the audit log.
    pub(crate) description: String,
    /// The exact text with its signatures. `None` unless an operator has signed it.
    pub(crate) signed_text: Option<String>,
    /// The time of arrival, on `CLOCK_BOOTTIME`.
    pub(crate) received_at: Time,
    pub(crate) reply: oneshot::Sender<OrderResponse>,
}

/// The process that has sent a request, according to the socket's peer credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiCaller {
    pub(crate) uid: u32,
    pub(crate) pid: Option<i32>,
    /// Set if another host has forwarded the request. The other fields then refer to a process on that host.
    pub(crate) forwarded_by: Option<ForwardingHost>,
    /// The names of the operators whose tokens the process has presented. Such a caller counts as root.
    pub(crate) operators: Option<Arc<str>>,
}

impl ApiCaller {
    /// The agent itself, when it sends a request that needs root to another host.
    const AGENT: Self = Self::local(0, None);
    /// A caller without any rights, whose `uid` belongs to no user.
    const ANONYMOUS: Self = Self::local(u32::MAX, None);

    /// A process on this host.
    pub(crate) const fn local(uid: u32, pid: Option<i32>) -> Self {
        Self { uid, pid, forwarded_by: None, operators: None }
    }
}

/// Another host that has forwarded a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForwardingHost {
    /// The name of the host.
    pub(crate) host: Arc<str>,
    /// When this host completed the connection's handshake, on `CLOCK_BOOTTIME`. The request cannot have been
    /// sent earlier, so its age is counted from this time.
    pub(crate) accepted_at: Time,
}

impl fmt::Display for ApiCaller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(operators) = &self.operators {
            write!(f, "{operators} (web)")?;
        } else if self.uid == 0 {
            f.write_str("root")?;
        } else {
            write!(f, "uid {}", self.uid)?;
        }
        if let Some(pid) = self.pid {
            write!(f, " (process {pid})")?;
        }
        if let Some(forwarder) = &self.forwarded_by {
            write!(f, " on {}", forwarder.host)?;
        }
        Ok(())
    }
}

/// Returns the body of `/metrics/global`, which a test compares with the example in `doc/examples`.
#[cfg(test)]
pub(crate) fn global_example(status: &Status) -> Vec<u8> {
    let status = MemberStatuses::default().with_verdict(status.clone());
    serde_json::to_vec(&metrics::GlobalMetrics::from_status(&status, &crate::counters::Counters::default()))
        .unwrap()
}

/// Returns the body of `/metrics/capacity`, which a test compares with the example in `doc/examples`.
#[cfg(test)]
pub(crate) fn capacity_example(health: &crate::health::SharedHealth) -> Vec<u8> {
    serde_json::to_vec(&metrics::CapacityMetrics::from_health(health)).unwrap()
}
