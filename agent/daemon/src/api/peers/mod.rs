//! Sends requests of the local API to a *peer*, which is the agent on another host of the cluster.
//!
//! A request travels over an encrypted TCP connection to the address and port of a *link*, one of the
//! networks on which the hosts exchange heartbeats. The links are tried in turn until a handshake succeeds.
//! After that the request is never sent again, because it may be a command that must not be executed twice.
//! An error therefore says whether the peer may have received the request.
//!
//! The format is described in `witness/proto/PROTOCOL.md`, "Requests between hosts".

mod exchange;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod listener;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::StatusCode;
use palisade_config::{Cluster, Host};
use palisade_os::sync::lock;
use palisade_proto::HostId;
use palisade_proto::seal::Keyring;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::ApiCaller;
use exchange::OutgoingExchange;

pub(crate) use listener::PeerListeners;

/// The timeout for connecting over one link, including the handshake. The kernel retransmits a lost packet
/// only after a second, so it is quicker to try the next link.
const LINK_TIMEOUT: Duration = Duration::from_millis(500);
/// The corresponding timeout for a peer at another site. This allows for two round trips of 200 ms and one
/// lost packet.
const CROSS_SITE_LINK_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for the answer, counted from the handshake. This is longer than
/// [`crate::order_deadline::ANSWER_TIMEOUT`], the age at which the peer discards a command. So the peer
/// cannot execute a command after this host has stopped waiting for it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(7);
const _: () = assert!(ANSWER_TIMEOUT.as_millis() > crate::order_deadline::ANSWER_TIMEOUT.as_millis());

/// The cluster's configuration and keys, and the ID of this host.
#[derive(Debug)]
pub(crate) struct PeerConfig {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) me: HostId,
    pub(crate) keyring: Keyring,
}

/// A client for requests to peers. All clones share the current configuration, which is `None` while the
/// agent is starting.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerClient(Arc<Mutex<Option<Arc<PeerConfig>>>>);

/// A request to a peer. The method is POST if there is a body, and GET otherwise.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PeerRequest {
    /// The path, including the query string.
    pub(super) path: String,
    pub(super) caller: ApiCaller,
    pub(super) body: Vec<u8>,
}

/// The first line of a request between hosts. Later releases may add fields.
#[derive(Serialize, Deserialize)]
struct RequestHead {
    path: String,
    uid: u32,
    pid: Option<i32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    operators: Option<String>,
}

/// The reason why a request got no answer.
#[derive(Debug)]
pub(super) enum PeerRequestError {
    /// The other host has not received the request.
    NotSent(String),
    /// The other host may have received the request.
    MaybeReceived(String),
}

impl PeerRequest {
    fn to_bytes(&self) -> io::Result<Vec<u8>> {
        let operators = self.caller.operators.as_deref().map(str::to_owned);
        let head =
            RequestHead { path: self.path.clone(), uid: self.caller.uid, pid: self.caller.pid, operators };
        let mut bytes = serde_json::to_vec(&head)?;
        bytes.push(b'\n');
        bytes.extend(&self.body);
        Ok(bytes)
    }

    /// Parses a request from a peer. `caller.forwarded_by` is left empty, because only the handshake proves
    /// who the sender is.
    fn parse(bytes: &[u8]) -> io::Result<Self> {
        let end = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
        let (head, body) = bytes.split_at_checked(end).unwrap_or_default();
        let RequestHead { path, uid, pid, operators } = serde_json::from_slice(head)?;
        let body = body.get(1..).unwrap_or_default().to_vec();
        let operators = operators.map(|names| palisade_client::sanitize_line(&names).into());
        Ok(Self { path, caller: ApiCaller { operators, ..ApiCaller::local(uid, pid) }, body })
    }
}

/// Encodes an answer as the HTTP status in two little-endian bytes, followed by the body.
fn encode_answer(status: StatusCode, body: &[u8]) -> Vec<u8> {
    [&status.as_u16().to_le_bytes(), body].concat()
}

fn parse_answer(bytes: &[u8]) -> io::Result<(StatusCode, Vec<u8>)> {
    let (status, body) = bytes.split_first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
    let status = StatusCode::from_u16(u16::from_le_bytes(*status)).map_err(io::Error::other)?;
    Ok((status, body.to_vec()))
}

impl PeerClient {
    pub(crate) fn set_config(&self, config: Arc<PeerConfig>) {
        *lock(&self.0) = Some(config);
    }

    pub(super) fn config(&self) -> Option<Arc<PeerConfig>> {
        lock(&self.0).clone()
    }

    /// Whether this is the name of this host.
    pub(super) fn is_local_host(&self, name: &str) -> bool {
        let config = self.config();
        config.is_some_and(|config| config.cluster.host_named(name).is_some_and(|host| host.id == config.me))
    }

    /// Sends a GET request to the named host on behalf of the agent itself, and returns the body of the
    /// answer.
    pub(crate) async fn fetch(&self, name: &str, path: String) -> Result<Vec<u8>, String> {
        let request = PeerRequest { path, caller: ApiCaller::AGENT, body: Vec::new() };
        match self.send_request(name, &request).await {
            Ok((status, body)) if status.is_success() => Ok(body),
            Ok((status, _)) => Err(format!("its agent returned {status}")),
            Err(PeerRequestError::NotSent(error) | PeerRequestError::MaybeReceived(error)) => Err(error),
        }
    }

    /// Sends the request to the host of this name, and returns its answer.
    pub(super) async fn send_request(
        &self,
        name: &str,
        request: &PeerRequest,
    ) -> Result<(StatusCode, Vec<u8>), PeerRequestError> {
        let config =
            self.config().ok_or_else(|| PeerRequestError::NotSent("the agent is starting".to_owned()))?;
        let PeerConfig { cluster, me, keyring } = &*config;
        let (Some(local_host), Some(peer)) = (cluster.host(*me), cluster.host_named(name)) else {
            let known: Vec<&str> = cluster.hosts.iter().map(|host| host.name.as_str()).collect();
            return Err(PeerRequestError::NotSent(format!(
                "there is no host `{name}`. Configured: {}",
                known.join(", ")
            )));
        };
        let request = request.to_bytes().map_err(|error| PeerRequestError::NotSent(error.to_string()))?;
        let exchange = open_exchange(local_host, peer, keyring).await.map_err(PeerRequestError::NotSent)?;

        // From here on, the peer may have received the request, so no other link is tried.
        let answer = match timeout(ANSWER_TIMEOUT, exchange.send_request(request)).await {
            Ok(answer) => answer.and_then(|answer| parse_answer(&answer)),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        answer.map_err(|error| PeerRequestError::MaybeReceived(error.to_string()))
    }
}

/// Connects over the first link on which the other host shows that it knows the cluster's key.
async fn open_exchange(
    local_host: &Host,
    peer: &Host,
    keyring: &Keyring,
) -> Result<OutgoingExchange<TcpStream>, String> {
    let link_timeout = if local_host.site == peer.site { LINK_TIMEOUT } else { CROSS_SITE_LINK_TIMEOUT };
    let mut errors = Vec::new();
    for (from, to) in local_host.link_addresses.iter().zip(&peer.link_addresses) {
        let handshake = async {
            let stream = connect(*from, *to).await?;
            exchange::open(stream, keyring, local_host.id, peer.id).await
        };
        let error = match timeout(link_timeout, handshake).await {
            Ok(Ok(exchange)) => return Ok(exchange),
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                "the host closed the connection".to_owned()
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        errors.push(format!("TCP {to}: {error}"));
    }
    Err(errors.join("; "))
}

/// Connects from this host's address on the link, so that firewalls see the same source as for heartbeats.
async fn connect(from: SocketAddr, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(SocketAddr::new(from.ip(), 0))?;
    let stream = socket.connect(to).await?;
    // Nagle's algorithm would delay the handshake and the request, which are small messages that each wait
    // for a reply.
    stream.set_nodelay(true)?;
    Ok(stream)
}
