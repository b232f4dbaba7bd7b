//! Where reports come from, and where orders go.

pub(crate) mod agent;
pub(crate) mod broker;
pub(crate) mod pace;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use palisade_broker::SessionSettings;
use palisade_client::tokens::TokenRole;
use palisade_core::config::order::OrderAccess;
use palisade_core::config::{OrderKind, Telemetry};
use tokio::sync::mpsc;

use crate::App;

/// Signed orders that may wait for the connection to the broker.
const OUTBOX: usize = 8;

pub(crate) enum Source {
    /// The socket of this host's agent.
    Agent(PathBuf),
    /// The telemetry broker.
    Broker(mpsc::Sender<broker::Outgoing>),
}

/// Reads the reports of a source.
pub(crate) enum Reader {
    Agent(PathBuf),
    Broker(Box<SessionSettings>, mpsc::Receiver<broker::Outgoing>),
}

impl Source {
    pub(crate) fn new(telemetry: Option<&Telemetry>, socket: &Path) -> Result<(Self, Reader), String> {
        let Some(telemetry) = telemetry else {
            return Ok((Self::Agent(socket.to_owned()), Reader::Agent(socket.to_owned())));
        };
        let (orders, outbox) = mpsc::channel(OUTBOX);
        Ok((Self::Broker(orders), Reader::Broker(Box::new(broker::settings(telemetry)?), outbox)))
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

impl Reader {
    pub(crate) async fn run(self, app: Arc<App>) {
        match self {
            Self::Agent(socket) => agent::read(socket, app).await,
            Self::Broker(settings, outbox) => broker::read(*settings, outbox, &app).await,
        }
    }
}
