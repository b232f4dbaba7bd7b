//! A minimal, blocking HTTP/1.1 client for the agent's Unix socket. Each request uses its own connection.

use std::fmt;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::no_agent_advice;

/// The maximum size of a response.
const RESPONSE_BYTES_MAX: u64 = 8 << 20;
/// The socket timeout. The agent's own timeout is shorter, so that its error response still arrives.
const TIMEOUT: Duration = Duration::from_secs(15);

/// An HTTP response from the agent.
#[derive(Debug)]
pub struct AgentResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The body.
    pub body: Vec<u8>,
}

/// Why no valid response was received.
#[derive(Debug)]
pub enum ClientError {
    /// The connection could not be opened, or was lost.
    Socket {
        /// The path of the socket.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The response is not valid HTTP.
    Malformed {
        /// The path of the socket.
        path: PathBuf,
    },
}

impl ClientError {
    /// Whether it is certain that no agent has received the request.
    #[must_use]
    pub fn is_unsent(&self) -> bool {
        match self {
            Self::Socket { source, .. } => {
                means_no_listener(source) || source.kind() == io::ErrorKind::PermissionDenied
            }
            Self::Malformed { .. } => false,
        }
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket { path, source } => {
                use io::ErrorKind::PermissionDenied;
                if means_no_listener(source) {
                    return write!(f, "no agent runs on this host. {}", no_agent_advice::hint());
                }
                let hint = if source.kind() == PermissionDenied {
                    "only root and the group `palisade` may read the agent's state. Use sudo"
                } else {
                    "see `journalctl -u palisade`"
                };
                write!(f, "{}: {source}. {hint}", path.display())
            }
            Self::Malformed { path } => {
                write!(
                    f,
                    "{}: no valid answer. The agent has just exited, or another program is listening on this socket. See `journalctl -u palisade` and `ss -xlp`",
                    path.display()
                )
            }
        }
    }
}

impl std::error::Error for ClientError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Socket { source, .. } => Some(source),
            Self::Malformed { .. } => None,
        }
    }
}

/// Whether `error` means that nothing listens on the socket, so that no agent is running.
fn means_no_listener(error: &io::Error) -> bool {
    [io::ErrorKind::NotFound, io::ErrorKind::ConnectionRefused].contains(&error.kind())
}

/// Whether no agent runs at `socket`.
#[must_use]
pub fn is_agent_absent(socket: &Path) -> bool {
    UnixStream::connect(socket).is_err_and(|error| means_no_listener(&error))
}

/// Sends a request to the agent at `socket`: a POST if there is a body, and a GET otherwise.
///
/// # Errors
/// Fails if no valid response arrives.
pub fn send_request(socket: &Path, path: &str, body: Option<&[u8]>) -> Result<AgentResponse, ClientError> {
    let response = exchange(socket, path, body)
        .map_err(|source| ClientError::Socket { path: socket.to_owned(), source })?;
    parse_response(&response).ok_or_else(|| ClientError::Malformed { path: socket.to_owned() })
}

/// Encodes a request: a POST if there is a body, and a GET otherwise.
#[must_use]
pub fn encode_request(path: &str, body: Option<&[u8]>) -> Vec<u8> {
    let method = if body.is_some() { "POST" } else { "GET" };
    let body = body.unwrap_or_default();
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: agent\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n"
    );
    [head.as_bytes(), body].concat()
}

fn exchange(socket: &Path, path: &str, body: Option<&[u8]>) -> io::Result<Vec<u8>> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let write_result = stream.write_all(&encode_request(path, body));
    let mut response = Vec::new();
    let read_result = stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response);
    // An agent with too many connections responds and disconnects without reading the request. That response
    // is valid, even though the connection reports an error.
    let is_disconnect = |error: &io::Error| {
        [io::ErrorKind::BrokenPipe, io::ErrorKind::ConnectionReset].contains(&error.kind())
    };
    match write_result.and(read_result.map(drop)) {
        Err(error) if response.is_empty() || !is_disconnect(&error) => Err(error),
        Ok(()) | Err(_) => Ok(response),
    }
}

/// Parses a response. The agent never uses chunked encoding and closes the connection after the body, so the
/// headers can be ignored.
#[must_use]
pub fn parse_response(response: &[u8]) -> Option<AgentResponse> {
    let head_end = response.windows(4).position(|window| window == b"\r\n\r\n")?;
    let (head, rest) = response.split_at_checked(head_end)?;
    let status_line = std::str::from_utf8(head).ok()?.lines().next()?;
    let status = status_line.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse().ok()?;
    Some(AgentResponse { status, body: rest.get(4..)?.to_vec() })
}
