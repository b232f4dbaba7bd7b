//! Reads and changes the power state of a virtual machine (VM) through the QEMU Machine Protocol (QMP). A
//! monitor serves one client at a time, so the driver opens a new connection for each fence command.
//!
//! To power the VM off, the driver sends `stop`, which halts the vCPUs and waits for pending disk I/O, and
//! then `system_reset`, after which the guest can no longer be resumed. To power the VM on, the driver sends
//! `system_reset` and `cont`. The QEMU process keeps running throughout, so it keeps its console and its disk
//! locks.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use palisade_ladder::{DeviceError, DeviceIdentity};
use serde_json::Value;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::UnixStream;

use super::codec::{self, QmpMessage, VmState};
use crate::text::sanitize;
use crate::{Warrant, tcp};

/// The maximum length of a message. The replies that this driver needs take a few hundred bytes, but an event
/// can be longer.
const MAX_LINE_BYTES: u64 = 64 * 1024;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection to QEMU's monitor that has completed the capability negotiation.
pub(super) struct QmpMonitor {
    stream: BufReader<Box<dyn Stream>>,
    /// The id of the last request. Ids start at a random value, because QEMU may deliver replies that were
    /// meant for the previous client.
    last_id: u64,
}

impl QmpMonitor {
    pub(super) async fn connect_unix(path: &Path) -> Result<Self, DeviceError> {
        let to_device_error =
            |error| DeviceError::Unreachable { error: format!("{}: {error}", path.display()) };
        Self::handshake(Box::new(UnixStream::connect(path).await.map_err(to_device_error)?)).await
    }

    pub(super) async fn connect_tcp(address: SocketAddr) -> Result<Self, DeviceError> {
        Self::handshake(Box::new(tcp::connect(address).await.map_err(|error| connection_error(&error))?))
            .await
    }

    /// Waits for the greeting and negotiates capabilities. If another client is connected, the greeting
    /// arrives only after that client has disconnected.
    async fn handshake(stream: Box<dyn Stream>) -> Result<Self, DeviceError> {
        let mut monitor = Self { stream: BufReader::new(stream), last_id: random_initial_id()? };
        match monitor.read_message().await? {
            QmpMessage::Greeting => {}
            QmpMessage::Event | QmpMessage::Return { .. } | QmpMessage::Error { .. } => {
                return Err(DeviceError::MalformedResponse {
                    detail: "QMP: the monitor sent no greeting".to_owned(),
                });
            }
        }
        monitor.execute("qmp_capabilities").await?;
        Ok(monitor)
    }

    pub(super) async fn query_uuid(&mut self) -> Result<DeviceIdentity, DeviceError> {
        let reply = self.execute("query-uuid").await?;
        codec::parse_uuid(&reply).ok_or_else(|| DeviceError::MalformedResponse {
            detail: "QMP: the answer to query-uuid has no UUID".to_owned(),
        })
    }

    pub(super) async fn query_state(&mut self) -> Result<VmState, DeviceError> {
        let migration = self.execute("query-migrate").await?;
        let status = self.execute("query-status").await?;
        Ok(codec::state_from_qmp(&status, &migration))
    }

    pub(super) async fn power_off(&mut self, warrant: &Warrant) -> Result<(), DeviceError> {
        // SAFE-2: `set-action` already changes the VM, so it may be sent only while this host still has the
        // right to fence.
        warrant.check_before_send()?;

        // If QEMU was started with `-no-reboot`, it would exit at the reset, and the driver could not confirm
        // that the VM is off. A refusal is ignored, because QEMU before 6.0 lacks this command.
        match self.execute_with_arguments("set-action", r#"{"reboot":"reset","shutdown":"pause"}"#).await {
            Ok(_) | Err(DeviceError::Refused { .. }) => {}
            Err(error) => return Err(error),
        }
        self.run_power_commands(["stop", "system_reset"], warrant).await
    }

    /// Boots the VM. The reset comes first, because QEMU refuses `cont` after the guest has powered itself
    /// off.
    pub(super) async fn power_on(&mut self, warrant: &Warrant) -> Result<(), DeviceError> {
        self.run_power_commands(["system_reset", "cont"], warrant).await
    }

    /// Sends both commands in a single write. With separate writes, this host could lose the right to fence
    /// after the first command, and would have to leave the VM in an intermediate state.
    async fn run_power_commands(
        &mut self,
        commands: [&str; 2],
        warrant: &Warrant,
    ) -> Result<(), DeviceError> {
        let requests = commands.map(|command| self.encode_request(command, "{}"));
        // SAFE-2: check immediately before the write that this host still has the right to fence.
        warrant.check_before_send()?;
        let batch: Vec<u8> = requests.iter().flat_map(|(_, bytes)| bytes).copied().collect();
        // Once the write has begun, the commands may take effect whatever error follows.
        let outcome_unknown = |reason: &str| DeviceError::MalformedResponse {
            detail: sanitize(&format!(
                "QMP {}: {reason}. The command may still have taken effect",
                commands.join(", ")
            )),
        };
        self.stream.write_all(&batch).await.map_err(|error| outcome_unknown(&error.to_string()))?;
        for (id, _) in requests {
            match self.read_reply(id).await {
                Ok(_) => {}
                Err(DeviceError::Refused { code }) => return Err(outcome_unknown(&code)),
                Err(error) => return Err(outcome_unknown(&error.to_string())),
            }
        }
        Ok(())
    }

    async fn execute(&mut self, command: &str) -> Result<Value, DeviceError> {
        self.execute_with_arguments(command, "{}").await
    }

    async fn execute_with_arguments(&mut self, command: &str, arguments: &str) -> Result<Value, DeviceError> {
        let (id, bytes) = self.encode_request(command, arguments);
        self.stream.write_all(&bytes).await.map_err(|error| connection_error(&error))?;
        match self.read_reply(id).await {
            Err(DeviceError::Refused { code }) => {
                Err(DeviceError::Refused { code: format!("{command}: {code}") })
            }
            result => result,
        }
    }

    /// Returns a new request id, and the encoded request with that id.
    fn encode_request(&mut self, command: &str, arguments: &str) -> (u64, Vec<u8>) {
        self.last_id += 1;
        let id = self.last_id;
        let line = format!("{{\"execute\":\"{command}\",\"arguments\":{arguments},\"id\":{id}}}\n");
        (id, line.into_bytes())
    }

    async fn read_reply(&mut self, request_id: u64) -> Result<Value, DeviceError> {
        loop {
            match self.read_message().await? {
                QmpMessage::Return { id, value } if id == Some(request_id) => return Ok(value),
                QmpMessage::Error { id, description } if id == Some(request_id) => {
                    return Err(DeviceError::Refused { code: sanitize(&description) });
                }
                // SAFE-4: skip replies to an earlier client's requests, because they describe a past state.
                QmpMessage::Event
                | QmpMessage::Return { id: Some(_), .. }
                | QmpMessage::Error { id: Some(_), .. } => {}
                QmpMessage::Greeting
                | QmpMessage::Return { id: None, .. }
                | QmpMessage::Error { id: None, .. } => {
                    return Err(DeviceError::MalformedResponse {
                        detail: "QMP: the monitor sent an answer without a request".to_owned(),
                    });
                }
            }
        }
    }

    async fn read_message(&mut self) -> Result<QmpMessage, DeviceError> {
        let mut line = Vec::new();
        let mut limited_stream = (&mut self.stream).take(MAX_LINE_BYTES);
        limited_stream.read_until(b'\n', &mut line).await.map_err(|error| connection_error(&error))?;

        if line.ends_with(b"\n") {
            codec::parse_qmp_message(&line).map_err(|detail| DeviceError::MalformedResponse {
                detail: format!("QMP: {}", sanitize(&detail)),
            })
        } else if u64::try_from(line.len()).is_ok_and(|len| len < MAX_LINE_BYTES) {
            Err(DeviceError::Unreachable {
                error: "QMP: the connection to QEMU's monitor was closed".to_owned(),
            })
        } else {
            Err(DeviceError::MalformedResponse {
                detail: format!("QMP: the answer has a line of more than {MAX_LINE_BYTES} bytes"),
            })
        }
    }
}

/// Picks a starting point for request ids that is very unlikely to overlap with the ids of an earlier client.
fn random_initial_id() -> Result<u64, DeviceError> {
    let random = ring::rand::generate::<[u8; 8]>(&ring::rand::SystemRandom::new());
    let random = random
        .map_err(|_| DeviceError::Unreachable { error: "the kernel provides no random bytes".to_owned() })?;
    // Keep 48 bits, so that the id is still exact as a JSON number after many increments.
    Ok(u64::from_ne_bytes(random.expose()) >> 16)
}

fn connection_error(error: &io::Error) -> DeviceError {
    DeviceError::Unreachable { error: format!("QMP: {error}") }
}
