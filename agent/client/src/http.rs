//! One request over one connection. It blocks.

use std::fmt;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::no_agent_advice;

/// The longest answer that is read.
const ANSWER_MAX: u64 = 8 << 20;
/// Longer than the agent takes to give up on itself.
const TIMEOUT: Duration = Duration::from_secs(15);

/// An answer of the agent.
#[derive(Debug)]
pub struct AgentResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The body.
    pub body: Vec<u8>,
}

/// No answer came.
#[derive(Debug)]
pub enum ClientError {
    /// The socket cannot be opened or broke.
    Socket {
        /// Where.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
    /// The answer is not valid HTTP.
    Malformed {
        /// Where.
        path: PathBuf,
    },
}

impl ClientError {
    /// Whether it is certain that no agent has received the request.
    #[must_use]
    pub fn is_unsent(&self) -> bool {
        matches!(self, Self::Socket { source, .. } if is_nobody(source) || source.kind() == io::ErrorKind::PermissionDenied)
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket { path, source } => {
                use io::ErrorKind::PermissionDenied;
                if is_nobody(source) {
                    return write!(f, "no agent runs on this host. {}", no_agent_advice::hint());
                }
                let way_out = if source.kind() == PermissionDenied {
                    "only root and the group `palisade` may read the agent's state. Use sudo"
                } else {
                    "see `journalctl -u palisade`"
                };
                write!(f, "{}: {source}. {way_out}", path.display())
            }
            Self::Malformed { path } => {
                write!(
                    f,
                    "{}: no valid answer. The agent has just ended, or another program listens here. See `journalctl -u palisade` and `ss -xlp`",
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

/// Whether nobody listens, so that no agent runs.
fn is_nobody(error: &io::Error) -> bool {
    [io::ErrorKind::NotFound, io::ErrorKind::ConnectionRefused].contains(&error.kind())
}

/// Whether no agent runs at `socket`.
#[must_use]
pub fn is_agent_absent(socket: &Path) -> bool {
    UnixStream::connect(socket).is_err_and(|error| is_nobody(&error))
}

/// Asks the agent at `socket`: a GET, or with a body a POST.
///
/// # Errors
/// No agent answered.
pub fn send_request(socket: &Path, path: &str, body: Option<&[u8]>) -> Result<AgentResponse, ClientError> {
    let whole = exchange(socket, path, body)
        .map_err(|source| ClientError::Socket { path: socket.to_owned(), source })?;
    parse_response(&whole).ok_or_else(|| ClientError::Malformed { path: socket.to_owned() })
}

/// The bytes of a GET, or with a body of a POST.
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
    let sent = stream.write_all(&encode_request(path, body));
    let mut whole = Vec::new();
    let read = stream.take(ANSWER_MAX).read_to_end(&mut whole);
    // An agent without a place for one more answers and hangs up before it has read anything.
    let hung_up = |error: &io::Error| {
        [io::ErrorKind::BrokenPipe, io::ErrorKind::ConnectionReset].contains(&error.kind())
    };
    match sent.and(read.map(drop)) {
        Err(error) if whole.is_empty() || !hung_up(&error) => Err(error),
        Ok(()) | Err(_) => Ok(whole),
    }
}

/// The agent sends its bodies whole, with their length, and closes: nothing else needs to be understood.
#[must_use]
pub fn parse_response(whole: &[u8]) -> Option<AgentResponse> {
    let head_end = whole.windows(4).position(|window| window == b"\r\n\r\n")?;
    let (head, rest) = whole.split_at_checked(head_end)?;
    let first = std::str::from_utf8(head).ok()?.lines().next()?;
    let status = first.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse().ok()?;
    Some(AgentResponse { status, body: rest.get(4..)?.to_vec() })
}
