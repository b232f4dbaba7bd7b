//! The socket: who connects, how many, for how long.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::ApiCaller;
use super::routes::{self, ApiState};

/// Connections served at once (SAFE-12), of root and of whoever may read: an operator, monitoring, and room for both to be slow.
const CONNECTIONS: usize = 12;
/// More of them, for root alone: who may read must not keep an operator from a fence by saying nothing.
const CONNECTIONS_OF_ROOT: usize = 4;
/// Connections of monitoring over TCP, which take nothing from those (SAFE-12).
const SCRAPES: usize = 8;
/// Between two tries to listen.
const BIND_PAUSE: Duration = Duration::from_secs(5);
/// The end of a connection, whatever it does: longer than the run loop may take to answer.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// After a failed accept: no file descriptor is free, and none becomes free by asking.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// A request's head; hyper takes no less.
const HEAD_MAX: usize = 8192;
/// Its members may read the agent's state.
const GROUP: &str = "palisade";

/// Opens the socket at `path`; its directory exists. An old socket that nobody answers on is replaced.
/// To be called within a tokio runtime.
pub(crate) fn bind(path: &Path) -> io::Result<UnixListener> {
    let at = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    match StdUnixStream::connect(path) {
        Ok(_) => {
            let what = format!("{}: another agent is already running on this host", path.display());
            return Err(io::Error::new(io::ErrorKind::AddrInUse, what));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(_) => DatalessFile.remove(path).map_err(at)?,
    }
    let listener = UnixListener::bind(path).map_err(at)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660)).map_err(at)?;
    // Without the group (no package installed it) root alone reads.
    if let Ok(Some(group)) = nix::unistd::Group::from_name(GROUP) {
        std::os::unix::fs::chown(path, None, Some(group.gid.as_raw())).map_err(at)?;
    }
    Ok(listener)
}

/// Serves the socket for ever.
pub(crate) async fn serve(listener: UnixListener, shared: Arc<ApiState>) {
    let places = Places::new();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let Some(caller) = caller(&stream) else { continue };
                let Some(place) = places.take(&caller) else {
                    turn_away(stream, &caller);
                    continue;
                };
                let conversation = serve_connection(stream, caller, Arc::clone(&shared));
                tokio::spawn(async move {
                    if tokio::time::timeout(CONNECTION_TIMEOUT, conversation).await.is_err() {
                        tracing::debug!(
                            "a connection to the local API was closed after {CONNECTION_TIMEOUT:?}"
                        );
                    }
                    drop(place);
                });
            }
            Err(error) => {
                tracing::warn!("local API: cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Answers monitoring at `address`, for reading alone and for ever. An address that cannot be had yet, as one of a network that is
/// not up, is tried again.
pub(crate) async fn bind_and_serve_monitoring(address: SocketAddr, shared: Arc<ApiState>) {
    let mut told = false;
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    tracing::warn!("cannot listen on {address} for monitoring, will retry: {error}");
                }
                tokio::time::sleep(BIND_PAUSE).await;
            }
        }
    };
    serve_monitoring(listener, shared).await;
}

/// Answers monitoring at a socket that listens.
pub(super) async fn serve_monitoring(listener: TcpListener, shared: Arc<ApiState>) {
    let slots = Arc::new(Semaphore::new(SCRAPES));
    loop {
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, _)) => {
                let shared = Arc::clone(&shared);
                tokio::spawn(async move {
                    let service = service_fn(move |request| {
                        let shared = Arc::clone(&shared);
                        async move {
                            Ok::<_, std::convert::Infallible>(
                                routes::respond_to_monitoring(request, &shared).await,
                            )
                        }
                    });
                    let conversation = one_request().serve_connection(TokioIo::new(stream), service);
                    // Who is cut off asks again.
                    drop(tokio::time::timeout(CONNECTION_TIMEOUT, conversation).await);
                    drop(slot);
                });
            }
            Err(error) => {
                tracing::warn!("monitoring: cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// One request a connection, and a limit on the whole of it: no timer of hyper's own is needed.
fn one_request() -> http1::Builder {
    let mut http = http1::Builder::new();
    http.keep_alive(false).header_read_timeout(None).max_buf_size(HEAD_MAX);
    http
}

/// The places for connections.
struct Places {
    all: Arc<Semaphore>,
    of_root: Arc<Semaphore>,
}

impl Places {
    fn new() -> Self {
        let [all, of_root] =
            [CONNECTIONS, CONNECTIONS_OF_ROOT].map(|places| Arc::new(Semaphore::new(places)));
        Self { all, of_root }
    }

    fn take(&self, caller: &ApiCaller) -> Option<OwnedSemaphorePermit> {
        let place = Arc::clone(&self.all).try_acquire_owned().ok();
        place.or_else(|| (caller.uid == 0).then(|| Arc::clone(&self.of_root).try_acquire_owned().ok())?)
    }
}

fn caller(stream: &UnixStream) -> Option<ApiCaller> {
    match stream.peer_cred() {
        Ok(credentials) => Some(ApiCaller::local(credentials.uid(), credentials.pid())),
        Err(error) => {
            tracing::warn!("local API: cannot determine the user of a connection: {error}");
            None
        }
    }
}

/// Answers without having read, and hangs up: whoever finds no place is not waited for either.
fn turn_away(stream: UnixStream, caller: &ApiCaller) {
    tracing::debug!("local API: too many connections, rejected {caller}");
    let told =
        stream.into_std().and_then(|mut stream| stream.write_all(routes::overload_response().as_bytes()));
    if let Err(error) = told {
        tracing::debug!("local API: {caller}: {error}");
    }
}

/// One request and its answer.
pub(super) async fn serve_connection(stream: UnixStream, caller: ApiCaller, shared: Arc<ApiState>) {
    let by = caller.clone();
    let service = service_fn(move |request| {
        let (shared, by) = (Arc::clone(&shared), by.clone());
        async move { Ok::<_, std::convert::Infallible>(routes::respond(request, by, &shared).await) }
    });
    if let Err(error) = one_request().serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!("local API: {caller}: {error}");
    }
}
