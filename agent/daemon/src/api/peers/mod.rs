//! Requests of the local API that another host answers. An agent passes a request on at most once, over TCP and encrypted, to the address and
//! port of a link (PROTOCOL, "Requests between hosts").
//!
//! Decides: how another host is reached, and how sure it is that the host has not received the request. Never: which host has to answer,
//! whether a request is allowed, or what it means. No request is ever sent twice, since it may be an order.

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

/// For the connection over one link. The kernel repeats a lost packet after a second, and another link is quicker than that.
const LINK_TIMEOUT: Duration = Duration::from_millis(500);
/// For the connection over one link to the other site: two round trips of 200 ms, and one lost packet.
const FAR_LINK_TIMEOUT: Duration = Duration::from_secs(2);
/// From the greeting of the other host until its answer. It carries out no order that is older than [`crate::order_deadline::ANSWER_TIMEOUT`], so an
/// order without an answer by then is never carried out afterwards.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(7);
const _: () = assert!(ANSWER_TIMEOUT.as_millis() > crate::order_deadline::ANSWER_TIMEOUT.as_millis());

/// This host's place in the cluster, and the keys of the cluster.
#[derive(Debug)]
pub(crate) struct PeerConfig {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) me: HostId,
    pub(crate) keyring: Keyring,
}

/// The other hosts, as the configuration in use names them.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerClient(Arc<Mutex<Option<Arc<PeerConfig>>>>);

/// A request of the local API on its way to another host. A body makes it a POST.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PeerRequest {
    /// With its query.
    pub(super) path: String,
    pub(super) caller: ApiCaller,
    pub(super) body: Vec<u8>,
}

/// The first line of a request between hosts. Later releases may add fields.
#[derive(Serialize, Deserialize)]
struct Head {
    path: String,
    uid: u32,
    pid: Option<i32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    operators: Option<String>,
}

/// Why there is no answer.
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
        let head = Head { path: self.path.clone(), uid: self.caller.uid, pid: self.caller.pid, operators };
        let mut bytes = serde_json::to_vec(&head)?;
        bytes.push(b'\n');
        bytes.extend(&self.body);
        Ok(bytes)
    }

    /// Reads what another host has sent. `caller` then lacks the host, which the caller adds.
    fn parse(bytes: &[u8]) -> io::Result<Self> {
        let end = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
        let (head, body) = bytes.split_at_checked(end).unwrap_or_default();
        let Head { path, uid, pid, operators } = serde_json::from_slice(head)?;
        let body = body.get(1..).unwrap_or_default().to_vec();
        let operators = operators.map(|names| palisade_client::sanitize_line(&names).into());
        Ok(Self { path, caller: ApiCaller { operators, ..ApiCaller::local(uid, pid) }, body })
    }
}

/// An answer between hosts: the HTTP status in two bytes, little endian, and the body.
fn encode_answer(status: StatusCode, body: &[u8]) -> Vec<u8> {
    [&status.as_u16().to_le_bytes(), body].concat()
}

fn parse_answer(bytes: &[u8]) -> io::Result<(StatusCode, Vec<u8>)> {
    let (status, body) = bytes.split_first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
    let status = StatusCode::from_u16(u16::from_le_bytes(*status)).map_err(io::Error::other)?;
    Ok((status, body.to_vec()))
}

impl PeerClient {
    /// Another configuration, or the first one.
    pub(crate) fn set_config(&self, membership: Arc<PeerConfig>) {
        *lock(&self.0) = Some(membership);
    }

    pub(super) fn config(&self) -> Option<Arc<PeerConfig>> {
        lock(&self.0).clone()
    }

    /// Whether this is the name of this host.
    pub(super) fn is_local_host(&self, name: &str) -> bool {
        let membership = self.config();
        membership.is_some_and(|here| here.cluster.host_named(name).is_some_and(|host| host.id == here.me))
    }

    /// The body of the answer to a question of this agent itself.
    pub(crate) async fn fetch(&self, name: &str, path: String) -> Result<Vec<u8>, String> {
        match self
            .send_request(name, &PeerRequest { path, caller: ApiCaller::local(0, None), body: Vec::new() })
            .await
        {
            Ok((status, body)) if status.is_success() => Ok(body),
            Ok((status, _)) => Err(format!("its agent answers {status}")),
            Err(PeerRequestError::NotSent(why) | PeerRequestError::MaybeReceived(why)) => Err(why),
        }
    }

    /// Sends the request to the host of this name, and returns its answer.
    pub(super) async fn send_request(
        &self,
        name: &str,
        request: &PeerRequest,
    ) -> Result<(StatusCode, Vec<u8>), PeerRequestError> {
        let not_sent = |why: String| PeerRequestError::NotSent(why);
        let membership = self.config().ok_or_else(|| not_sent("the agent is starting".to_owned()))?;
        let PeerConfig { cluster, me, keyring } = &*membership;
        let (own, peer) = (cluster.host(*me), cluster.host_named(name));
        let (Some(own), Some(peer)) = (own, peer) else {
            let known: Vec<&str> = cluster.hosts.iter().map(|host| host.name.as_str()).collect();
            return Err(not_sent(format!("there is no host `{name}`. Configured: {}", known.join(", "))));
        };
        let request = request.to_bytes().map_err(|error| not_sent(error.to_string()))?;
        let greeted = greet(own, peer, keyring).await.map_err(not_sent)?;
        // From here on, the other host may have the request: it is never sent again.
        match timeout(ANSWER_TIMEOUT, greeted.send_request(request)).await {
            Ok(answer) => answer.and_then(|answer| parse_answer(&answer)),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
        .map_err(|error| PeerRequestError::MaybeReceived(error.to_string()))
    }
}

/// Connects over the first link on which the other host shows that it knows the cluster's key.
async fn greet(own: &Host, peer: &Host, keyring: &Keyring) -> Result<OutgoingExchange<TcpStream>, String> {
    let limit = if own.site == peer.site { LINK_TIMEOUT } else { FAR_LINK_TIMEOUT };
    let mut failed = Vec::new();
    for (from, to) in own.link_addresses.iter().zip(&peer.link_addresses) {
        let greeted = async {
            let stream = connect(*from, *to).await?;
            exchange::open(stream, keyring, own.id, peer.id).await
        };
        let error = match timeout(limit, greeted).await {
            Ok(Ok(greeted)) => return Ok(greeted),
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                "the host closed the connection".to_owned()
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        failed.push(format!("TCP {to}: {error}"));
    }
    Err(failed.join("; "))
}

/// From the address of this host's link, as heartbeats are sent, so that firewalls see the same host.
async fn connect(from: SocketAddr, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(SocketAddr::new(from.ip(), 0))?;
    let stream = socket.connect(to).await?;
    // The greeting, the request and the answer are small, and each waits for the one before.
    stream.set_nodelay(true)?;
    Ok(stream)
}
