//! Requests of other hosts, which this host answers as if they came from its own socket.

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
use crate::api::routes::{ApiState, ErrorBody, respond};
use crate::api::{ApiCaller, ForwardingHost};
use crate::identity::boottime_ms;

/// Connections that are served at once (SAFE-12). Operators and their commands need one or two.
pub(super) const MAX_CONNECTIONS: usize = 8;
/// From the start of a connection until its request is there, so that a stranger who says nothing soon makes room.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// For the answer, however slowly the other host reads it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
/// Between two attempts to listen, for an address that is not there yet.
const BIND_PAUSE: Duration = Duration::from_secs(5);
/// After a failed accept: no file descriptor is free, and none becomes free by asking.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// The sockets on which other hosts can reach this one: one for each link.
pub(crate) struct PeerListeners {
    shared: Arc<ApiState>,
    places: Arc<Semaphore>,
    open: Vec<(SocketAddr, JoinHandle<()>)>,
}

impl PeerListeners {
    pub(crate) fn new(shared: Arc<ApiState>) -> Self {
        Self { shared, places: Arc::new(Semaphore::new(MAX_CONNECTIONS)), open: Vec::new() }
    }

    /// Takes another configuration. A link that stays keeps its socket.
    pub(crate) fn reload(&mut self, membership: Arc<PeerConfig>) {
        let PeerConfig { cluster, me, .. } = &*membership;
        // Monitoring had its address first: earlier releases listened there alone.
        let monitoring = |link: &SocketAddr| {
            let taken = |at: SocketAddr| {
                at.port() == link.port() && (at.ip() == link.ip() || at.ip().is_unspecified())
            };
            cluster.metrics_address.is_some_and(taken)
        };
        let links = cluster.host(*me).map_or(&[][..], |host| &host.link_addresses);
        let wanted: Vec<SocketAddr> = links.iter().filter(|link| !monitoring(link)).copied().collect();
        self.open.retain(|(link, task)| {
            let stays = wanted.contains(link);
            if !stays {
                task.abort();
            }
            stays
        });
        for link in wanted {
            if !self.open.iter().any(|(open, _)| *open == link) {
                let serve = serve(link, Arc::clone(&self.shared), Arc::clone(&self.places));
                self.open.push((link, tokio::spawn(serve)));
            }
        }
        self.shared.peers.set_config(membership);
    }
}

async fn serve(link: SocketAddr, shared: Arc<ApiState>, places: Arc<Semaphore>) {
    let mut told = false;
    let listener = loop {
        match TcpListener::bind(link).await {
            Ok(listener) => break listener,
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    tracing::warn!(
                        "cannot listen on TCP {link} for requests of other hosts, will retry: {error}"
                    );
                }
                tokio::time::sleep(BIND_PAUSE).await;
            }
        }
    };
    loop {
        match listener.accept().await {
            Ok((stream, source)) => {
                // SAFE-12: one too many is closed at once, and the other host says on which host to give the order.
                let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
                    shared.counters.peer_requests_refused.increment();
                    continue;
                };
                let shared = Arc::clone(&shared);
                tokio::spawn(async move {
                    // Otherwise the kernel may hold back the small messages. It answers without it, too.
                    drop(stream.set_nodelay(true));
                    match serve_connection(stream, &shared).await {
                        Ok(()) => shared.counters.peer_requests.increment(),
                        Err(error) => {
                            shared.counters.peer_requests_refused.increment();
                            tracing::debug!("a request from {source} was not answered: {error}");
                        }
                    }
                    drop(place);
                });
            }
            Err(error) => {
                tracing::warn!("TCP {link}: cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// One request and its answer.
pub(super) async fn serve_connection<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    shared: &ApiState,
) -> io::Result<()> {
    let membership = shared.peers.config().ok_or(io::ErrorKind::NotConnected)?;
    let PeerConfig { cluster, me, keyring } = &*membership;
    let mut since = Time(0);
    let asked = exchange::accept(stream, keyring, *me, || since = Time(boottime_ms()));
    let asked = timeout(REQUEST_TIMEOUT, asked).await??;
    // SAFE-7: a host that was removed from the configuration still has the key.
    let from = cluster.host(asked.from).ok_or_else(|| io::Error::other("the sender is not configured"))?;
    let PeerRequest { path, caller: by, body } = PeerRequest::parse(&asked.request)?;
    let by = ApiCaller {
        forwarded_by: Some(ForwardingHost { host: from.name.as_str().into(), accepted_at: since }),
        ..by
    };
    let answered = async {
        let (status, body) = reply(path, by, body, shared).await?;
        asked.send_answer(encode_answer(status, &body)).await
    };
    timeout(ANSWER_TIMEOUT, answered).await?
}

async fn reply(
    path: String,
    by: ApiCaller,
    body: Vec<u8>,
    shared: &ApiState,
) -> io::Result<(StatusCode, Vec<u8>)> {
    let method = if body.is_empty() { Method::GET } else { Method::POST };
    let request = Request::builder().method(method).uri(path).body(Full::new(Bytes::from(body)));
    let (head, body) = respond(request.map_err(io::Error::other)?, by, shared).await.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    if body.len() + size_of::<u16>() <= MAX_ANSWER_BYTES {
        return Ok((head.status, body.to_vec()));
    }
    let error = format!("the answer has {} bytes, which is too long for another host", body.len());
    Ok((StatusCode::INSUFFICIENT_STORAGE, serde_json::to_vec(&ErrorBody { error })?))
}
