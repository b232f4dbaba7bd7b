//! The device: one server of a load balancer, known by its address. One connection for each request; HAProxy closes it behind the
//! answer.

use std::io;
use std::time::Duration;

use palisade_config::HaProxySocket;
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time;

use super::codec::{self, BackendServer};
use crate::text::sanitize;
use crate::{FenceDriver, Warrant, tcp};

/// Of one answer. A backend of some thousand servers is told in less.
const ANSWER_MAX: u64 = 1024 * 1024;

/// Between two looks that both find no session: one that was given to the server a moment ago, out of its queue too, counts nowhere
/// until its connection is begun. HAProxy 2.6 took 0.1 ms for that; the rest is for one that is starved.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// The driver for the server of one host in a load balancer.
pub struct HaProxyDriver {
    settings: palisade_config::HaProxy,
}

impl FenceDriver for HaProxyDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.run_until_deadline(self.carry_out(command, &warrant)).await
    }
}

impl HaProxyDriver {
    /// A driver that has not connected yet.
    #[must_use]
    pub fn new(settings: palisade_config::HaProxy) -> Self {
        Self { settings }
    }

    async fn carry_out(
        &self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: not even a look for an order that may not be given any more.
        warrant.check_for(command)?;
        let reads = self.look().await?;
        let name = format!("{}/{}", self.settings.backend, self.settings.server);
        match command {
            DeviceCommand::Read => Ok(DeviceResponse::Reading(reads)),
            DeviceCommand::VerifyPath => {
                let may_fence = self.ask("show cli level").await?.trim() == "admin";
                Ok(DeviceResponse::PathVerified(VerifiedFencePath {
                    identity: self.identity(),
                    may_fence,
                    reading: reads,
                }))
            }
            DeviceCommand::Off if reads == DeviceReading::Off => Ok(DeviceResponse::AlreadyInState),
            DeviceCommand::On if reads == DeviceReading::On => Ok(DeviceResponse::AlreadyInState),
            // Both in one breath: what is begun must not be left half done because the quorum ended in between. New sessions first.
            DeviceCommand::Off => {
                let orders = format!("set server {name} state maint;shutdown sessions server {name}");
                self.order(&orders, warrant).await
            }
            DeviceCommand::On => self.order(&format!("set server {name} state ready"), warrant).await,
        }
    }

    /// What the configured host's server is. SAFE-4: off only if two looks say so.
    async fn look(&self) -> Result<DeviceReading, DeviceError> {
        match self.glance().await? {
            DeviceReading::Off => {
                time::sleep(LOOK_AGAIN).await;
                self.glance().await
            }
            reads @ (DeviceReading::On | DeviceReading::Unknown) => Ok(reads),
        }
    }

    /// The state before the sessions: in maintenance it gets no new ones.
    async fn glance(&self) -> Result<DeviceReading, DeviceError> {
        let palisade_config::HaProxy { backend, server: name, .. } = &self.settings;
        let state = self.ask(&format!("show servers state {backend}")).await?;
        let said = |words: String| DeviceError::Refused { code: sanitize(&format!("HAProxy: {words}")) };
        let server = codec::parse_server(&state, backend, name).map_err(said)?;
        self.is_ours(&server)?;
        let (proxy, id) = server.ids;
        // Type 4: servers.
        let stat = self.ask(&format!("show stat {proxy} 4 {id}")).await?;
        Ok(codec::server_reading(
            server.admin_state,
            codec::parse_session_count(&stat, backend, name).map_err(said)?,
        ))
    }

    fn identity(&self) -> DeviceIdentity {
        DeviceIdentity(self.settings.server_address.to_string())
    }

    /// SAFE-4: no order to another host's server.
    fn is_ours(&self, server: &BackendServer) -> Result<(), DeviceError> {
        let found = server.address.parse().map(|address: std::net::IpAddr| address.to_string());
        self.identity().check_matches(DeviceIdentity(found.unwrap_or_else(|_| sanitize(&server.address))))
    }

    async fn order(&self, orders: &str, warrant: &Warrant) -> Result<DeviceResponse, DeviceError> {
        let stream = self.connect().await.map_err(|error| unreachable(&error))?;
        warrant.check()?; // SAFE-2
        // From here on it may have been done, whatever goes wrong.
        let in_doubt = |words: &str| DeviceError::MalformedResponse {
            detail: sanitize(&format!("HAProxy: {words}. The command may still have taken effect")),
        };
        let answer = exchange(stream, orders).await.map_err(|failure| in_doubt(&failure.to_string()))?;
        match answer.trim() {
            // One empty line for each order.
            "" if answer.len() == orders.split(';').count() => Ok(DeviceResponse::Acknowledged),
            // The level is the socket's, so it goes for each of them.
            words if words.contains("Permission denied") => Err(DeviceError::PrivilegeTooLow {
                detail: "the `stats socket` line in haproxy.cfg has no `level admin`. Add `level admin`, then reload HAProxy".to_owned(),
            }),
            words => Err(in_doubt(words)),
        }
    }

    async fn ask(&self, question: &str) -> Result<String, DeviceError> {
        let stream = self.connect().await.map_err(|error| unreachable(&error))?;
        exchange(stream, question).await
    }

    async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        Ok(match &self.settings.socket {
            HaProxySocket::Path(path) => Box::new(UnixStream::connect(path).await?),
            HaProxySocket::Address(address) => Box::new(tcp::connect(*address).await?),
        })
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// One line, and all that is said to it.
async fn exchange(mut stream: Box<dyn Stream>, line: &str) -> Result<String, DeviceError> {
    stream.write_all(format!("{line}\n").as_bytes()).await.map_err(|error| unreachable(&error))?;
    let mut answer = Vec::new();
    let read = stream.take(ANSWER_MAX).read_to_end(&mut answer).await;
    read.map_err(|error| unreachable(&error))?;
    let answer = String::from_utf8_lossy(&answer).into_owned();
    // Each answer ends with an empty line.
    match answer == "\n" || answer.ends_with("\n\n") {
        true => Ok(answer),
        false => {
            Err(DeviceError::MalformedResponse { detail: "HAProxy: the answer is incomplete".to_owned() })
        }
    }
}

fn unreachable(error: &io::Error) -> DeviceError {
    DeviceError::Unreachable { error: format!("HAProxy: {error}") }
}
