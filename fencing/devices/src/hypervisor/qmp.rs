//! A machine's own monitor: one connection for each command, since a monitor serves one client at a time.
//!
//! Off is `stop`, which ends the processors and waits for what is under way to the disks, then `system_reset`: what lived in it can not go
//! on, whoever continues it. On is `cont`. QEMU itself runs on, so its console and its disks' locks stay where they are.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use palisade_ladder::{DeviceError, DeviceIdentity};
use serde_json::Value;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::UnixStream;

use super::codec::{self, MachineState, QmpMessage};
use crate::text::sanitize;
use crate::{Warrant, tcp};

/// Of one line. What is asked here is answered in some hundred bytes; an event can be longer.
const LINE_MAX: u64 = 64 * 1024;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A monitor that takes commands.
pub(super) struct QmpMonitor {
    stream: BufReader<Box<dyn Stream>>,
    /// Begins anywhere: QEMU gives a client what is left of the answers to the one before it.
    next: u64,
}

impl QmpMonitor {
    pub(super) async fn connect_unix(path: &Path) -> Result<Self, DeviceError> {
        let failed = |error| DeviceError::Unreachable { error: format!("{}: {error}", path.display()) };
        Self::greet(Box::new(UnixStream::connect(path).await.map_err(failed)?)).await
    }

    pub(super) async fn connect_tcp(address: SocketAddr) -> Result<Self, DeviceError> {
        Self::greet(Box::new(tcp::connect(address).await.map_err(|error| unreachable(&error))?)).await
    }

    /// A monitor that is busy with another client answers when that one has gone.
    async fn greet(stream: Box<dyn Stream>) -> Result<Self, DeviceError> {
        let mut monitor = Self { stream: BufReader::new(stream), next: first_id()? };
        match monitor.line().await? {
            QmpMessage::Greeting => {}
            QmpMessage::Event | QmpMessage::Return { .. } | QmpMessage::Error { .. } => {
                return Err(DeviceError::MalformedResponse {
                    detail: "QMP: the monitor sent no greeting".to_owned(),
                });
            }
        }
        monitor.ask("qmp_capabilities").await?;
        Ok(monitor)
    }

    pub(super) async fn query_uuid(&mut self) -> Result<DeviceIdentity, DeviceError> {
        let answer = self.ask("query-uuid").await?;
        codec::parse_uuid(&answer).ok_or_else(|| DeviceError::MalformedResponse {
            detail: "QMP: the answer to query-uuid has no UUID".to_owned(),
        })
    }

    pub(super) async fn query_state(&mut self) -> Result<MachineState, DeviceError> {
        let migration = self.ask("query-migrate").await?;
        let status = self.ask("query-status").await?;
        Ok(codec::state_from_qmp(&status, &migration))
    }

    pub(super) async fn power_off(&mut self, warrant: &Warrant) -> Result<(), DeviceError> {
        warrant.check()?; // SAFE-2
        // A QEMU that was started with `-no-reboot` would end at the reset, and nobody could read the machine off. One older than 6.0
        // does not know this command.
        match self.ask_with("set-action", r#"{"reboot":"reset","shutdown":"pause"}"#).await {
            Ok(_) | Err(DeviceError::Refused { .. }) => {}
            Err(failure) => return Err(failure),
        }
        self.order(["stop", "system_reset"], warrant).await
    }

    /// A machine that its firmware has switched off wants the reset before it goes on.
    pub(super) async fn power_on(&mut self, warrant: &Warrant) -> Result<(), DeviceError> {
        self.order(["system_reset", "cont"], warrant).await
    }

    /// Both commands in one breath: what may be begun must not be left half done because the quorum ended in between.
    async fn order(&mut self, commands: [&str; 2], warrant: &Warrant) -> Result<(), DeviceError> {
        let requests = commands.map(|command| self.request(command, "{}"));
        warrant.check()?; // SAFE-2
        let both: Vec<u8> = requests.iter().flat_map(|(_, bytes)| bytes).copied().collect();
        // From here on it may have been done, whatever goes wrong.
        let in_doubt = |words: &str| DeviceError::MalformedResponse {
            detail: sanitize(&format!(
                "QMP {}: {words}. The command may still have taken effect",
                commands.join(", ")
            )),
        };
        self.stream.write_all(&both).await.map_err(|error| in_doubt(&error.to_string()))?;
        for (id, _) in requests {
            match self.answer(id).await {
                Ok(_) => {}
                Err(DeviceError::Refused { code }) => return Err(in_doubt(&code)),
                Err(failure) => return Err(in_doubt(&failure.to_string())),
            }
        }
        Ok(())
    }

    async fn ask(&mut self, command: &str) -> Result<Value, DeviceError> {
        self.ask_with(command, "{}").await
    }

    async fn ask_with(&mut self, command: &str, arguments: &str) -> Result<Value, DeviceError> {
        let (id, bytes) = self.request(command, arguments);
        let sent = self.stream.write_all(&bytes).await;
        sent.map_err(|error| unreachable(&error))?;
        match self.answer(id).await {
            Err(DeviceError::Refused { code }) => {
                Err(DeviceError::Refused { code: format!("{command}: {code}") })
            }
            answered => answered,
        }
    }

    fn request(&mut self, command: &str, arguments: &str) -> (u64, Vec<u8>) {
        self.next += 1;
        let id = self.next;
        let line = format!("{{\"execute\":\"{command}\",\"arguments\":{arguments},\"id\":{id}}}\n");
        (id, line.into_bytes())
    }

    async fn answer(&mut self, of: u64) -> Result<Value, DeviceError> {
        loop {
            match self.line().await? {
                QmpMessage::Return { id, value } if id == Some(of) => return Ok(value),
                QmpMessage::Error { id, description: words } if id == Some(of) => {
                    return Err(DeviceError::Refused { code: sanitize(&words) });
                }
                // SAFE-4: not what an earlier client had asked, which was so then.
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

    async fn line(&mut self) -> Result<QmpMessage, DeviceError> {
        let mut line = Vec::new();
        let read = (&mut self.stream).take(LINE_MAX).read_until(b'\n', &mut line).await;
        match read {
            Err(error) => Err(unreachable(&error)),
            Ok(_) if line.ends_with(b"\n") => codec::parse_qmp_message(&line).map_err(|detail| {
                DeviceError::MalformedResponse { detail: format!("QMP: {}", sanitize(&detail)) }
            }),
            Ok(_) if u64::try_from(line.len()).is_ok_and(|len| len < LINE_MAX) => {
                Err(DeviceError::Unreachable {
                    error: "QMP: the connection to QEMU's monitor was closed".to_owned(),
                })
            }
            Ok(_) => Err(DeviceError::MalformedResponse {
                detail: format!("QMP: the answer has a line of more than {LINE_MAX} bytes"),
            }),
        }
    }
}

/// No client of before had its requests numbered near it.
fn first_id() -> Result<u64, DeviceError> {
    let random = ring::rand::generate::<[u8; 8]>(&ring::rand::SystemRandom::new());
    let random = random
        .map_err(|_| DeviceError::Unreachable { error: "the kernel provides no random bytes".to_owned() })?;
    // 48 bits: a number in JSON, with room to count on.
    Ok(u64::from_ne_bytes(random.expose()) >> 16)
}

fn unreachable(error: &io::Error) -> DeviceError {
    DeviceError::Unreachable { error: format!("QMP: {error}") }
}
