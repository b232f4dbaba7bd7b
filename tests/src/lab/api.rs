//! Queries an agent's HTTP API from outside the host's namespaces, by reaching its Unix socket through
//! `/proc/PID/root`.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use serde_json::Value;

use super::error::{Context, LabError, Result};
use super::power::LabMachine;

/// An agent normally answers within milliseconds, but may be starved of CPU time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the agent's view of the cluster, as in `palisade status --json`.
///
/// # Errors
/// The host is off, or its agent does not answer.
pub fn status(machine: &LabMachine) -> Result<Value> {
    let response = get(machine, "/v1/status")?;
    let body = response.trim();
    serde_json::from_str(body).context(format!("{}: status: {body}", machine.name))
}

/// Returns the content of a note, in which `palisade-jobs` stores the state of a job such as a drill.
///
/// # Errors
/// The agent does not answer, or has no such note.
pub fn job_note(machine: &LabMachine, name: &str) -> Result<Value> {
    let response: Value = serde_json::from_str(&get(machine, &format!("/v1/notes/{name}"))?).context(name)?;
    response.get("content").cloned().context(name)
}

/// Returns the value of one Prometheus metric. `name` includes the labels, exactly as the agent prints them.
///
/// # Errors
/// The agent does not answer, or has no such metric.
pub fn metric(machine: &LabMachine, name: &str) -> Result<u64> {
    let text = get(machine, "/metrics")?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.context(format!("{}: metric {name}", machine.name))
}

/// Sends a GET request and returns the response body.
fn get(machine: &LabMachine, path: &str) -> Result<String> {
    if machine.is_frozen() {
        return Err(LabError::new(format!("{} hangs", machine.name)));
    }
    let pid = machine.init_pid()?;
    let socket = format!("/proc/{pid}/root/run/palisade/agent.sock");
    let mut stream = UnixStream::connect(&socket).context(format!("{}: agent.sock", machine.name))?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).context("agent.sock")?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT)).context("agent.sock")?;
    // With HTTP/1.0 the body is never chunked, and ends when the connection closes.
    let request = format!("GET {path} HTTP/1.0\r\nHost: palisade\r\n\r\n");
    stream.write_all(request.as_bytes()).context("agent.sock")?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).context(format!("{}: {path}", machine.name))?;
    let response = String::from_utf8_lossy(&response).into_owned();
    let (head, body) = response.split_once("\r\n\r\n").context("an HTTP answer")?;
    if !head.lines().next().is_some_and(|status_line| status_line.contains(" 200 ")) {
        return Err(LabError::new(format!("{}: {path}: {response}", machine.name)));
    }
    Ok(body.to_owned())
}
