//! Accepts TLS connections and serves HTTP on them.
//!
//! The number of connections, their lifetime and the time to send a request are all limited. Connections that
//! have not authenticated yet also have a limit per client, so that one client cannot use up all of them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use futures_util::TryFutureExt as _;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use palisade_os::sync::lock;
use rustls::ServerConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tower_service::Service as _;

use crate::request_error::RequestErrorKind;
use crate::{App, middleware};

/// The limit on open connections. Each needs up to 100 KiB of memory.
const MAX_CONNECTIONS: usize = 128;
/// The limit on one client's unauthenticated connections. It is generous, because all users behind a proxy
/// count as one client.
pub(crate) const MAX_ANONYMOUS_PER_CLIENT: usize = 24;
/// The timeout that applies separately to the TLS handshake, to a request's headers, and to its body.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is closed after this time, even if its client has stopped reading. Live pages then reconnect.
const MAX_CONNECTION_LIFETIME: Duration = Duration::from_secs(600);
/// The limit on the size of the request headers. This leaves room for the cookies of other applications on
/// the same domain, which browsers also send to us.
const MAX_HEADER_BYTES: usize = 32 * 1024;
/// The pause after `accept` has failed. The usual cause is a lack of file descriptors, so retrying at once
/// would only spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The first byte of a TLS handshake (RFC 8446, section 5.1).
const TLS_HANDSHAKE_BYTE: u8 = 22;

/// Identifies a client. A whole IPv6 /64 network counts as one client, because a single machine can use all
/// of its addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClientAddress(pub(crate) IpAddr);

impl ClientAddress {
    fn from_ip(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        })
    }
}

/// A response extension with which the middleware marks that the request had a valid token or session.
#[derive(Clone, Copy)]
pub(crate) struct AuthenticatedMarker;

/// The group in which a connection is counted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ConnectionGroup {
    Authenticated,
    Anonymous(ClientAddress),
}

type ConnectionCounts = Arc<Mutex<BTreeMap<ConnectionGroup, usize>>>;

/// Counts a connection as open until the slot is dropped.
struct ConnectionSlot {
    group: ConnectionGroup,
    counts: ConnectionCounts,
}

impl ConnectionSlot {
    /// Returns a slot for a new connection, or `None` if that would exceed a limit.
    fn try_acquire(client: ClientAddress, counts: &ConnectionCounts) -> Option<Self> {
        let group = ConnectionGroup::Anonymous(client);
        let is_full = {
            let counts = lock(counts);
            counts.get(&group).is_some_and(|count| *count >= MAX_ANONYMOUS_PER_CLIENT)
                || counts.values().sum::<usize>() >= MAX_CONNECTIONS
        };
        if is_full { None } else { Some(Self::new(group, counts)) }
    }

    fn new(group: ConnectionGroup, counts: &ConnectionCounts) -> Self {
        *lock(counts).entry(group).or_default() += 1;
        Self { group, counts: Arc::clone(counts) }
    }

    /// Stops counting the connection towards its client's limit.
    fn mark_authenticated(&mut self) {
        *self = Self::new(ConnectionGroup::Authenticated, &self.counts);
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = lock(&self.counts);
        if let Some(count) = counts.remove(&self.group)
            && count > 1
        {
            counts.insert(self.group, count - 1);
        }
    }
}

/// Accepts connections and serves each in a task of its own. Never returns.
pub(crate) async fn serve(listener: TcpListener, tls: Arc<ServerConfig>, app: Arc<App>) {
    let tls = TlsAcceptor::from(tls);
    let routes = middleware::routes(&app);
    let connection_counts = ConnectionCounts::default();
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!("cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let client = ClientAddress::from_ip(peer.ip());
        let Some(slot) = ConnectionSlot::try_acquire(client, &connection_counts) else {
            lock(&app.error_counts)
                .record(client, &RequestErrorKind::TooManyConnections.with_detail("too many connections"));
            continue;
        };
        let connection = serve_connection(stream, client, slot, tls.clone(), routes.clone());
        let app = Arc::clone(&app);
        tokio::spawn(async move {
            if let Ok(Err(error_kind)) = timeout(MAX_CONNECTION_LIFETIME, connection).await {
                lock(&app.error_counts)
                    .record(client, &error_kind.with_detail("the connection was closed without an answer"));
            }
        });
    }
}

/// Serves the requests of one connection. Fails only if the client is too slow or sends oversized headers. It
/// is not an error if the client disconnects or rejects the certificate.
async fn serve_connection(
    stream: TcpStream,
    client: ClientAddress,
    slot: ConnectionSlot,
    tls: TlsAcceptor,
    routes: Router,
) -> Result<(), RequestErrorKind> {
    let handshake = async {
        let mut first_byte = [0];
        stream.set_nodelay(true)?;
        if stream.peek(&mut first_byte).await? > 0 && first_byte != [TLS_HANDSHAKE_BYTE] {
            return reject_plain_http(stream).await.map(|()| None);
        }
        tls.accept(stream).await.map(Some)
    };
    let Ok(Some(stream)) = timeout(READ_TIMEOUT, handshake).await.map_err(|_| RequestErrorKind::TooSlow)?
    else {
        return Ok(());
    };

    let has_received_request = AtomicBool::new(false);
    let slot = &Mutex::new(slot);
    let service = service_fn(|mut request| {
        has_received_request.store(true, Ordering::Relaxed);
        request.extensions_mut().insert(client);
        routes.clone().call(request).inspect_ok(move |response| {
            if response.extensions().get::<AuthenticatedMarker>().is_some() {
                lock(slot).mark_authenticated();
            }
        })
    });

    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(MAX_HEADER_BYTES);
    match http.serve_connection(TokioIo::new(stream), service).await {
        // The header timeout also closes an idle keep-alive connection, which is not an error.
        Err(error) if error.is_timeout() && !has_received_request.load(Ordering::Relaxed) => {
            Err(RequestErrorKind::TooSlow)
        }
        Err(error) if error.is_parse_too_large() => Err(RequestErrorKind::TooLarge),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Tells a client that speaks plain HTTP to use HTTPS. Browsers try `http://` if the user types no scheme.
async fn reject_plain_http(mut stream: TcpStream) -> std::io::Result<()> {
    const BODY: &str = "This port uses TLS. The URL must start with https://\n";
    // Read the request first. Closing a socket with unread data resets the connection, which discards our
    // response.
    let _request = stream.read(&mut vec![0; MAX_HEADER_BYTES]).await?;
    let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close";
    stream.write_all(format!("{head}\r\ncontent-length: {}\r\n\r\n{BODY}", BODY.len()).as_bytes()).await
}
