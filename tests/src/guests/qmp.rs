//! A client for the QEMU Machine Protocol (QMP), which sends commands and waits for events.

use std::collections::VecDeque;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::line_socket::LineSocket;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::wait;

/// The monitor answers within milliseconds, unless the machine is busy.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// A connected monitor.
#[derive(Debug)]
pub struct QmpClient {
    socket: LineSocket,
    events: VecDeque<Value>,
}

impl QmpClient {
    /// Reads the greeting from a newly connected monitor, and negotiates capabilities.
    pub(super) fn handshake(stream: UnixStream) -> Result<Self> {
        let mut qmp = Self { socket: LineSocket::new(stream), events: VecDeque::new() };
        qmp.read_message(wait::deadline(REPLY_TIMEOUT))?.context("QMP: the greeting")?;
        qmp.execute("qmp_capabilities", &json!({}))?;
        Ok(qmp)
    }

    /// Sends a command, and returns its result. Events that arrive in the meantime are queued.
    ///
    /// # Errors
    /// QEMU rejects the command, does not answer, or has exited.
    pub fn execute(&mut self, name: &str, arguments: &Value) -> Result<Value> {
        self.socket.send(&json!({ "execute": name, "arguments": arguments }).to_string()).context(name)?;
        let deadline = wait::deadline(REPLY_TIMEOUT);
        loop {
            let mut message =
                self.read_message(deadline).context(name)?.context(format!("QMP: an answer to {name}"))?;
            if let Some(error) = message.get("error") {
                return Err(LabError::new(format!("QMP: {name}: {error}")));
            }
            if let Some(answer) = message.get_mut("return") {
                return Ok(answer.take());
            }
            self.events.push_back(message);
        }
    }

    /// Returns the data of the next event with this name, or `None` if none arrives within `limit`. Earlier
    /// events with other names are discarded.
    ///
    /// # Errors
    /// QEMU has ended.
    pub fn await_event(&mut self, name: &str, limit: Duration) -> Result<Option<Value>> {
        let deadline = Instant::now() + limit;
        loop {
            let message = match self.events.pop_front() {
                Some(message) => message,
                None => match self.read_message(deadline).context(format!("waiting for the event {name}"))? {
                    Some(message) => message,
                    None => return Ok(None),
                },
            };
            if message.get("event").and_then(Value::as_str) == Some(name) {
                return Ok(Some(message.get("data").cloned().unwrap_or(Value::Null)));
            }
        }
    }

    fn read_message(&mut self, deadline: Instant) -> Result<Option<Value>> {
        let Some(line) = self.socket.read_line(deadline)? else { return Ok(None) };
        serde_json::from_str(&line).context(format!("QMP: {line}")).map(Some)
    }
}
