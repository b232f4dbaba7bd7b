//! Asking an agent over its own socket, from outside its namespaces.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use serde_json::Value;

use super::error::{Context, LabError, Result};
use super::power::LabMachine;

/// An agent answers in milliseconds, unless it waits for a processor.
const ANSWER_LIMIT: Duration = Duration::from_secs(20);

/// The agent's own view of the cluster (`palisade status --json`).
///
/// # Errors
/// The host is off, or its agent does not answer.
pub fn status(machine: &LabMachine) -> Result<Value> {
    let answer = ask(machine, "/v1/status")?;
    let body = answer.trim();
    serde_json::from_str(body).context(format!("{}: status: {body}", machine.name))
}

/// The content of a note of `palisade-jobs`, such as a drill.
///
/// # Errors
/// The agent does not answer, or has no such note.
pub fn job_note(machine: &LabMachine, name: &str) -> Result<Value> {
    let answer: Value = serde_json::from_str(&ask(machine, &format!("/v1/notes/{name}"))?).context(name)?;
    answer.get("content").cloned().context(name)
}

/// One sample of the agent's Prometheus metrics; the name with its labels, as it stands there.
///
/// # Errors
/// The agent does not answer, or has no such metric.
pub fn metric(machine: &LabMachine, name: &str) -> Result<u64> {
    let text = ask(machine, "/metrics")?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.context(format!("{}: metric {name}", machine.name))
}

/// The body of what the agent answers to a GET.
fn ask(machine: &LabMachine, path: &str) -> Result<String> {
    if machine.is_frozen() {
        return Err(LabError::new(format!("{} hangs", machine.name)));
    }
    let pid = machine.init_pid()?;
    let socket = format!("/proc/{pid}/root/run/palisade/agent.sock");
    let mut stream = UnixStream::connect(&socket).context(format!("{}: agent.sock", machine.name))?;
    stream.set_read_timeout(Some(ANSWER_LIMIT)).context("agent.sock")?;
    stream.set_write_timeout(Some(ANSWER_LIMIT)).context("agent.sock")?;
    // HTTP/1.0: the body comes whole and ends with the connection, never in chunks.
    let request = format!("GET {path} HTTP/1.0\r\nHost: palisade\r\n\r\n");
    stream.write_all(request.as_bytes()).context("agent.sock")?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).context(format!("{}: {path}", machine.name))?;
    let answer = String::from_utf8_lossy(&answer).into_owned();
    let (head, body) = answer.split_once("\r\n\r\n").context("an HTTP answer")?;
    if !head.lines().next().is_some_and(|first| first.contains(" 200 ")) {
        return Err(LabError::new(format!("{}: {path}: {answer}", machine.name)));
    }
    Ok(body.to_owned())
}
