//! QEMU's own monitor (QMP): orders, and events with a deadline.

use std::collections::VecDeque;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::line_socket::LineSocket;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::wait;

/// The monitor answers within milliseconds, unless the machine is busy.
const ANSWER_LIMIT: Duration = Duration::from_secs(20);

/// A connected monitor.
#[derive(Debug)]
pub struct QmpClient {
    wire: LineSocket,
    events: VecDeque<Value>,
}

impl QmpClient {
    /// Says hello on a monitor that has just connected.
    pub(super) fn handshake(stream: UnixStream) -> Result<Self> {
        let mut qmp = Self { wire: LineSocket::new(stream), events: VecDeque::new() };
        qmp.next(wait::deadline(ANSWER_LIMIT))?.context("QMP: the greeting")?;
        qmp.execute("qmp_capabilities", &json!({}))?;
        Ok(qmp)
    }

    /// Gives an order and waits for its answer.
    ///
    /// # Errors
    /// QEMU refuses it, does not answer, or has ended.
    pub fn execute(&mut self, name: &str, arguments: &Value) -> Result<Value> {
        self.wire.send(&json!({ "execute": name, "arguments": arguments }).to_string()).context(name)?;
        let deadline = wait::deadline(ANSWER_LIMIT);
        loop {
            let mut word = self.next(deadline).context(name)?.context(format!("QMP: an answer to {name}"))?;
            if let Some(error) = word.get("error") {
                return Err(LabError::new(format!("QMP: {name}: {error}")));
            }
            if let Some(answer) = word.get_mut("return") {
                return Ok(answer.take());
            }
            self.events.push_back(word);
        }
    }

    /// The next event of this name, with its data; `None` when none comes within `limit`. Others that came before it are
    /// passed over.
    ///
    /// # Errors
    /// QEMU has ended.
    pub fn await_event(&mut self, name: &str, limit: Duration) -> Result<Option<Value>> {
        let deadline = Instant::now() + limit;
        loop {
            let word = match self.events.pop_front() {
                Some(word) => word,
                None => match self.next(deadline).context(format!("waiting for the event {name}"))? {
                    Some(word) => word,
                    None => return Ok(None),
                },
            };
            if word.get("event").and_then(Value::as_str) == Some(name) {
                return Ok(Some(word.get("data").cloned().unwrap_or(Value::Null)));
            }
        }
    }

    fn next(&mut self, deadline: Instant) -> Result<Option<Value>> {
        let Some(line) = self.wire.read_line(deadline)? else { return Ok(None) };
        serde_json::from_str(&line).context(format!("QMP: {line}")).map(Some)
    }
}
