//! Accepts requests from *peers*, the agents on the other hosts of the cluster, and passes them to the router
//! of the local API.
//!
//! There is one TCP listener for each *link*, which is a network on which the hosts exchange heartbeats. It
//! uses the same address and port as the heartbeats do.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode};
use palisade_proto::Time;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::exchange::{self, MAX_ANSWER_BYTES};
use super::{PeerConfig, PeerRequest, encode_answer};
use crate::api::http::ErrorBody;
use crate::api::routes::respond;
use crate::api::{ApiCaller, ApiState, ForwardingHost};
use crate::identity::boottime_ms;

/// SAFE-12: the limit for concurrent connections, over all links. An operator's command needs one or two.
pub(super) const MAX_CONNECTIONS: usize = 8;
/// The time allowed for the handshake and the request. This is short, so that an idle connection soon frees
/// its slot.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The time allowed for computing and sending the answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
/// The pause between attempts to bind an address that is not available yet.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a failed `accept`. The usual cause is a lack of file descriptors, so an immediate retry
/// would only spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// The sockets on which other hosts can reach this one: one for each link.
pub(crate) struct PeerListeners {
    state: Arc<ApiState>,
    permits: Arc<Semaphore>,
    listeners: Vec<(SocketAddr, JoinHandle<()>)>,
}

impl PeerListeners {
    pub(crate) fn new(state: Arc<ApiState>) -> Self {
        Self { state, permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)), listeners: Vec::new() }
    }

    /// Applies a new configuration. A link whose address is unchanged keeps its socket.
    pub(crate) fn reload(&mut self, config: Arc<PeerConfig>) {
        let PeerConfig { cluster, me, .. } = &*config;
        // Skip a link whose TCP port is taken by the monitoring endpoint. Earlier releases used the link
        // addresses only for UDP, so an existing configuration may have this overlap.
        let is_used_for_monitoring = |link: &SocketAddr| {
            cluster.metrics_address.is_some_and(|address| {
                address.port() == link.port() && (address.ip() == link.ip() || address.ip().is_unspecified())
            })
        };
        let links = cluster.host(*me).map_or(&[][..], |host| &host.link_addresses);
        let listen_addresses: Vec<SocketAddr> =
            links.iter().filter(|link| !is_used_for_monitoring(link)).copied().collect();

        self.listeners.retain(|(link, task)| {
            let is_still_configured = listen_addresses.contains(link);
            if !is_still_configured {
                task.abort();
            }
            is_still_configured
        });
        for link in listen_addresses {
            if !self.listeners.iter().any(|(address, _)| *address == link) {
                let serve = serve(link, Arc::clone(&self.state), Arc::clone(&self.permits));
                self.listeners.push((link, tokio::spawn(serve)));
            }
        }
        self.state.peers.set_config(config);
    }
}

async fn serve(link: SocketAddr, state: Arc<ApiState>, permits: Arc<Semaphore>) {
    let mut has_warned = false;
    let listener = loop {
        match TcpListener::bind(link).await {
            Ok(listener) => break listener,
            Err(error) => {
                if !has_warned {
                    has_warned = true;
                    tracing::warn!(
                        "cannot listen on TCP {link} for requests from other hosts, will retry: {error}"
                    );
                }
                tokio::time::sleep(BIND_RETRY_INTERVAL).await;
            }
        }
    };
    loop {
        match listener.accept().await {
            Ok((stream, source)) => {
                // SAFE-12: a connection beyond the limit is closed at once. The peer then asks its operator
                // to run the command on this host directly.
                let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                    state.counters.peer_requests_refused.increment();
                    continue;
                };
                let state = Arc::clone(&state);
                tokio::spawn(async move {
                    // Disabling Nagle's algorithm only reduces latency, so a failure is ignored.
                    drop(stream.set_nodelay(true));
                    match serve_connection(stream, &state).await {
                        Ok(()) => state.counters.peer_requests.increment(),
                        Err(error) => {
                            state.counters.peer_requests_refused.increment();
                            tracing::debug!("a request from {source} was not answered: {error}");
                        }
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!("TCP {link}: cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Receives one request, and sends the answer.
pub(super) async fn serve_connection<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    state: &ApiState,
) -> io::Result<()> {
    let config = state.peers.config().ok_or(io::ErrorKind::NotConnected)?;
    let PeerConfig { cluster, me, keyring } = &*config;
    // A command is refused if it is too old. Its age is counted from the handshake, so that network delays
    // are included. `accept` overwrites this placeholder before it succeeds.
    let mut accepted_at = Time(0);
    let accept = exchange::accept(stream, keyring, *me, || accepted_at = Time(boottime_ms()));
    let exchange = timeout(REQUEST_TIMEOUT, accept).await??;
    // SAFE-7: knowing the key is not enough, because a host that was removed from the configuration still has
    // it.
    let sender =
        cluster.host(exchange.from).ok_or_else(|| io::Error::other("the sender is not configured"))?;
    let PeerRequest { path, caller, body } = PeerRequest::parse(&exchange.request)?;
    let caller = ApiCaller {
        forwarded_by: Some(ForwardingHost { host: sender.name.as_str().into(), accepted_at }),
        ..caller
    };
    let answer = async {
        let (status, body) = route_request(path, caller, body, state).await?;
        exchange.send_answer(encode_answer(status, &body)).await
    };
    timeout(ANSWER_TIMEOUT, answer).await?
}

async fn route_request(
    path: String,
    caller: ApiCaller,
    body: Vec<u8>,
    state: &ApiState,
) -> io::Result<(StatusCode, Vec<u8>)> {
    let method = if body.is_empty() { Method::GET } else { Method::POST };
    let request = Request::builder().method(method).uri(path).body(Full::new(Bytes::from(body)));
    let (head, body) = respond(request.map_err(io::Error::other)?, caller, state).await.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    if body.len() + size_of::<u16>() <= MAX_ANSWER_BYTES {
        return Ok((head.status, body.to_vec()));
    }
    let error = format!("the answer has {} bytes, which is too long for another host", body.len());
    Ok((StatusCode::INSUFFICIENT_STORAGE, serde_json::to_vec(&ErrorBody { error })?))
}
