//! Implements the fence commands for one backend server of an HAProxy load balancer.
//!
//! Each command first verifies the server's IP address and reads its state. Each request to the runtime API
//! uses a new connection, because HAProxy closes the connection after its response.

use std::io;
use std::net::IpAddr;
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

/// The maximum size of a response, which is enough for a backend with several thousand servers.
const MAX_RESPONSE_BYTES: u64 = 1024 * 1024;

/// The delay between a first `Off` reading and the second reading that confirms it.
///
/// HAProxy's counters briefly omit a session between assigning it to a server and starting to connect, so a
/// single reading could miss that session. On HAProxy 2.6 the gap lasts about 0.1 ms. The rest of the delay
/// is a margin for an overloaded machine.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(100);

/// The driver for the server of one host in a load balancer.
pub struct HaProxyDriver {
    settings: palisade_config::HaProxy,
}

impl FenceDriver for HaProxyDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.run_until_deadline(self.execute(command, &warrant)).await
    }
}

impl HaProxyDriver {
    /// Creates the driver without connecting to HAProxy.
    #[must_use]
    pub fn new(settings: palisade_config::HaProxy) -> Self {
        Self { settings }
    }

    async fn execute(
        &self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: do not even connect for an off or on command that this host may no longer send.
        warrant.check_if_switching(command)?;
        let reading = self.read_confirmed_state().await?;
        let name = format!("{}/{}", self.settings.backend, self.settings.server);
        match command {
            DeviceCommand::Read => Ok(DeviceResponse::Reading(reading)),
            DeviceCommand::VerifyPath => {
                let may_fence = self.query("show cli level").await?.trim() == "admin";
                Ok(DeviceResponse::PathVerified(VerifiedFencePath {
                    identity: self.identity(),
                    may_fence,
                    reading,
                }))
            }
            DeviceCommand::Off if reading == DeviceReading::Off => Ok(DeviceResponse::AlreadyInState),
            DeviceCommand::On if reading == DeviceReading::On => Ok(DeviceResponse::AlreadyInState),
            // Send both HAProxy commands in one request. With two requests, this host could lose its quorum
            // after the first, and could then no longer close the sessions. Maintenance comes first, so that
            // no new session replaces the closed ones.
            DeviceCommand::Off => {
                let commands = format!("set server {name} state maint;shutdown sessions server {name}");
                self.change_state(&commands, warrant).await
            }
            DeviceCommand::On => self.change_state(&format!("set server {name} state ready"), warrant).await,
        }
    }

    /// Reads the state of the server. SAFE-4: the result is off only if two consecutive readings are off.
    async fn read_confirmed_state(&self) -> Result<DeviceReading, DeviceError> {
        match self.read_state().await? {
            DeviceReading::Off => {
                time::sleep(CONFIRMATION_DELAY).await;
                self.read_state().await
            }
            reading @ (DeviceReading::On | DeviceReading::Unknown) => Ok(reading),
        }
    }

    /// Reads the state of the server once.
    ///
    /// The administrative state has to be read before the session count. A server in maintenance gets no new
    /// sessions, so a count of zero that is read afterwards stays zero.
    async fn read_state(&self) -> Result<DeviceReading, DeviceError> {
        let palisade_config::HaProxy { backend, server: name, .. } = &self.settings;
        let refused =
            |message: String| DeviceError::Refused { code: sanitize(&format!("HAProxy: {message}")) };

        let state = self.query(&format!("show servers state {backend}")).await?;
        let server = codec::parse_server(&state, backend, name).map_err(refused)?;
        self.verify_identity(&server)?;

        // The type filter 4 selects servers, as opposed to frontends and backends.
        let stat = self.query(&format!("show stat {} 4 {}", server.backend_id, server.server_id)).await?;
        let sessions = codec::parse_session_count(&stat, backend, name).map_err(refused)?;
        Ok(codec::server_reading(server.admin_state, sessions))
    }

    fn identity(&self) -> DeviceIdentity {
        DeviceIdentity(self.settings.server_address.to_string())
    }

    /// SAFE-4: fails if the server has a different address from the configured one, because such a server
    /// belongs to another host.
    fn verify_identity(&self, server: &BackendServer) -> Result<(), DeviceError> {
        let reported_address = match server.address.parse::<IpAddr>() {
            Ok(address) => address.to_string(),
            Err(_) => sanitize(&server.address),
        };
        self.identity().check_matches(DeviceIdentity(reported_address))
    }

    /// Sends `commands`, which are separated by semicolons, in one request.
    async fn change_state(&self, commands: &str, warrant: &Warrant) -> Result<DeviceResponse, DeviceError> {
        let stream = self.connect().await.map_err(|error| connection_error(&error))?;
        // SAFE-2: this host may have lost the right to fence while it was connecting.
        warrant.check_before_send()?;
        // Once the request is sent, the commands may take effect whatever error follows.
        let outcome_unknown = |message: &str| DeviceError::MalformedResponse {
            detail: sanitize(&format!("HAProxy: {message}. The command may still have taken effect")),
        };
        let response =
            exchange(stream, commands).await.map_err(|error| outcome_unknown(&error.to_string()))?;
        match response.trim() {
            // HAProxy acknowledges each command with an empty line.
            "" if response.len() == commands.split(';').count() => Ok(DeviceResponse::Acknowledged),
            // The privilege level belongs to the socket, so HAProxy has denied every command in the request.
            message if message.contains("Permission denied") => Err(DeviceError::PrivilegeTooLow {
                detail: "the `stats socket` line in haproxy.cfg has no `level admin`. Add `level admin`, then reload HAProxy".to_owned(),
            }),
            message => Err(outcome_unknown(message)),
        }
    }

    async fn query(&self, request: &str) -> Result<String, DeviceError> {
        let stream = self.connect().await.map_err(|error| connection_error(&error))?;
        exchange(stream, request).await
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

/// Sends one line, and reads the response until HAProxy closes the connection.
async fn exchange(mut stream: Box<dyn Stream>, line: &str) -> Result<String, DeviceError> {
    stream.write_all(format!("{line}\n").as_bytes()).await.map_err(|error| connection_error(&error))?;
    let mut response = Vec::new();
    stream
        .take(MAX_RESPONSE_BYTES)
        .read_to_end(&mut response)
        .await
        .map_err(|error| connection_error(&error))?;
    let response = String::from_utf8_lossy(&response).into_owned();
    // A complete response ends with an empty line.
    if response == "\n" || response.ends_with("\n\n") {
        Ok(response)
    } else {
        Err(DeviceError::MalformedResponse { detail: "HAProxy: the answer is incomplete".to_owned() })
    }
}

fn connection_error(error: &io::Error) -> DeviceError {
    DeviceError::Unreachable { error: format!("HAProxy: {error}") }
}
