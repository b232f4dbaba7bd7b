//! The two ways in which this server can be connected to clusters: through the local agent's socket, or
//! through the telemetry broker (MQTT). Either one delivers the hosts' status reports, and carries operators'
//! orders.

pub(crate) mod agent;
pub(crate) mod broker;
pub(crate) mod pacer;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use palisade_broker::SessionSettings;
use palisade_client::tokens::TokenRole;
use palisade_config::order::OrderAccess;
use palisade_config::{OrderKind, Telemetry};
use tokio::sync::mpsc;

use crate::App;

/// The number of signed orders that can be queued for the broker.
const OUTBOX_CAPACITY: usize = 8;

/// The side of the connection that request handlers use to send orders.
pub(crate) enum ReportSource {
    /// The path of the local agent's socket.
    Agent(PathBuf),
    /// The queue of orders for the telemetry broker.
    Broker(mpsc::Sender<broker::OutgoingOrder>),
}

/// The side of the connection that a background task uses to receive reports.
pub(crate) enum ReportReader {
    Agent(PathBuf),
    Broker(Box<SessionSettings>, mpsc::Receiver<broker::OutgoingOrder>),
}

impl ReportSource {
    /// Uses the broker if `telemetry` is configured, and otherwise the agent at `socket`.
    pub(crate) fn new(telemetry: Option<&Telemetry>, socket: &Path) -> Result<(Self, ReportReader), String> {
        let Some(telemetry) = telemetry else {
            return Ok((Self::Agent(socket.to_owned()), ReportReader::Agent(socket.to_owned())));
        };
        let (sender, receiver) = mpsc::channel(OUTBOX_CAPACITY);
        let settings = Box::new(broker::session_settings(telemetry)?);
        Ok((Self::Broker(sender), ReportReader::Broker(settings, receiver)))
    }

    /// Whether orders of this kind can be sent over this connection, provided that the user has a sufficient
    /// role.
    pub(crate) fn can_give(&self, kind: OrderKind) -> bool {
        if self.is_fleet() {
            kind.access == OrderAccess::Broker
        } else {
            TokenRole::needed_for(kind).is_some()
        }
    }

    /// Whether this server monitors a fleet of clusters through the broker.
    pub(crate) fn is_fleet(&self) -> bool {
        matches!(self, Self::Broker(_))
    }
}

impl ReportReader {
    pub(crate) async fn run(self, app: Arc<App>) {
        match self {
            Self::Agent(socket) => agent::poll_agents(socket, app).await,
            Self::Broker(settings, outbox) => broker::listen_to_broker(*settings, outbox, &app).await,
        }
    }
}
