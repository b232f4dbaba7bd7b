//! Where reports come from, and where orders go.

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

/// Signed orders that may wait for the connection to the broker.
const OUTBOX: usize = 8;

pub(crate) enum ReportSource {
    /// The socket of this host's agent.
    Agent(PathBuf),
    /// The telemetry broker.
    Broker(mpsc::Sender<broker::OutgoingOrder>),
}

/// Reads the reports of a source.
pub(crate) enum ReportReader {
    Agent(PathBuf),
    Broker(Box<SessionSettings>, mpsc::Receiver<broker::OutgoingOrder>),
}

impl ReportSource {
    pub(crate) fn new(telemetry: Option<&Telemetry>, socket: &Path) -> Result<(Self, ReportReader), String> {
        let Some(telemetry) = telemetry else {
            return Ok((Self::Agent(socket.to_owned()), ReportReader::Agent(socket.to_owned())));
        };
        let (orders, outbox) = mpsc::channel(OUTBOX);
        Ok((
            Self::Broker(orders),
            ReportReader::Broker(Box::new(broker::session_settings(telemetry)?), outbox),
        ))
    }

    /// Whether this order can be given from here, by any role.
    pub(crate) fn can_give(&self, verb: OrderKind) -> bool {
        if self.is_fleet() {
            verb.access == OrderAccess::Broker
        } else {
            TokenRole::needed_for(verb).is_some()
        }
    }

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
