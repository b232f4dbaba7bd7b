//! Connections: how many, from where, and for how long.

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

/// Connections at once. Each takes up to 100 KiB.
const CONNECTIONS: usize = 128;
/// Connections of one client that have shown no token yet. All people behind a proxy share an address.
pub(crate) const MAX_ANONYMOUS_PER_CLIENT: usize = 24;
/// For the TLS handshake, for the head of a request, and for its body.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The end of a connection, also if its client reads nothing. A live page connects again.
const LIFETIME: Duration = Duration::from_secs(600);
/// The head of a request, which also has the cookies of all other programs of the domain.
const HEAD_MAX: usize = 32 * 1024;
/// After a failed accept: no file descriptor is free, and none becomes free by asking.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// The first byte of a TLS handshake (RFC 8446, section 5.1).
const HANDSHAKE: u8 = 22;

/// Where a connection comes from. An IPv6 network counts as one client, because one machine can use all of its addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClientAddress(pub(crate) IpAddr);

impl ClientAddress {
    fn at(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        })
    }
}

/// Marks the answer to a request with a valid token or login.
#[derive(Clone, Copy)]
pub(crate) struct AuthenticatedMarker;

/// The open connections of each stranger, and without a client those of all known visitors.
type Open = Arc<Mutex<BTreeMap<Option<ClientAddress>, usize>>>;

/// An open connection, which is counted until it is dropped.
struct Place {
    stranger: Option<ClientAddress>,
    open: Open,
}

impl Place {
    fn take(client: ClientAddress, open: &Open) -> Option<Self> {
        let is_full = {
            let counts = lock(open);
            counts.get(&Some(client)) >= Some(&MAX_ANONYMOUS_PER_CLIENT)
                || counts.values().sum::<usize>() >= CONNECTIONS
        };
        (!is_full).then(|| Self::of(Some(client), open))
    }

    fn of(stranger: Option<ClientAddress>, open: &Open) -> Self {
        *lock(open).entry(stranger).or_default() += 1;
        Self { stranger, open: Arc::clone(open) }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut counts = lock(&self.open);
        if let Some(own) = counts.remove(&self.stranger).filter(|own| *own > 1) {
            counts.insert(self.stranger, own - 1);
        }
    }
}

pub(crate) async fn serve(listener: TcpListener, tls: Arc<ServerConfig>, app: Arc<App>) {
    let (tls, routes, open) = (TlsAcceptor::from(tls), middleware::routes(&app), Arc::default());
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!("cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let client = ClientAddress::at(from.ip());
        let Some(place) = Place::take(client, &open) else {
            lock(&app.error_counts)
                .record(client, &RequestErrorKind::TooManyConnections.with_detail("too many connections"));
            continue;
        };
        let (conversation, app) =
            (converse(stream, (client, place), tls.clone(), routes.clone()), Arc::clone(&app));
        tokio::spawn(async move {
            if let Ok(Err(reason)) = timeout(LIFETIME, conversation).await {
                lock(&app.error_counts)
                    .record(client, &reason.with_detail("the connection was closed without an answer"));
            }
        });
    }
}

/// Answers the requests of one connection. A client that goes away, or does not trust the certificate, is not an error.
async fn converse(
    stream: TcpStream,
    (client, place): (ClientAddress, Place),
    tls: TlsAcceptor,
    routes: Router,
) -> Result<(), RequestErrorKind> {
    let handshake = async {
        let mut first = [0];
        stream.set_nodelay(true)?;
        if stream.peek(&mut first).await? > 0 && first != [HANDSHAKE] {
            return point_to_https(stream).await.map(|()| None);
        }
        tls.accept(stream).await.map(Some)
    };
    let Ok(Some(stream)) = timeout(READ_TIMEOUT, handshake).await.map_err(|_| RequestErrorKind::TooSlow)?
    else {
        return Ok(());
    };
    let (has_asked, place) = (AtomicBool::new(false), &Mutex::new(place));
    let service = service_fn(|mut request| {
        has_asked.store(true, Ordering::Relaxed);
        request.extensions_mut().insert(client);
        routes.clone().call(request).inspect_ok(move |answer| {
            if answer.extensions().get::<AuthenticatedMarker>().is_some() {
                let mut place = lock(place);
                *place = Place::of(None, &place.open);
            }
        })
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(HEAD_MAX);
    match http.serve_connection(TokioIo::new(stream), service).await {
        // An idle connection ends by the same time-out.
        Err(error) if error.is_timeout() && !has_asked.load(Ordering::Relaxed) => {
            Err(RequestErrorKind::TooSlow)
        }
        Err(error) if error.is_parse_too_large() => Err(RequestErrorKind::TooLarge),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Browsers try `http://` if the user types no scheme.
async fn point_to_https(mut stream: TcpStream) -> std::io::Result<()> {
    const BODY: &str = "Begin the address with https://\n";
    // Unread bytes would make the kernel reset the connection, and the answer would be lost.
    let _request = stream.read(&mut vec![0; HEAD_MAX]).await?;
    let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close";
    stream.write_all(format!("{head}\r\ncontent-length: {}\r\n\r\n{BODY}", BODY.len()).as_bytes()).await
}
