//! Accepts the connections of the local API and of the monitoring port.
//!
//! Each connection carries one request. Both the number of connections and their lifetime are limited, so
//! that slow or idle clients cannot exhaust the agent's memory, or lock an operator out.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::convert::Infallible;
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
use super::state::ApiState;
use super::{http, routes};
use crate::files::with_path;

/// SAFE-12: the limit for concurrent connections on the Unix socket, shared by all users.
const MAX_CONNECTIONS: usize = 12;
/// The number of additional connections that only root may use. Without them, an unprivileged user could fill
/// all slots with idle connections and block an operator's commands.
const RESERVED_ROOT_CONNECTIONS: usize = 4;
/// SAFE-12: the separate limit for concurrent connections on the monitoring port.
const MAX_MONITORING_CONNECTIONS: usize = 8;
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum lifetime of a connection. This is longer than the agent's main loop may take to answer.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed `accept`. The usual cause is a lack of file descriptors, so an immediate retry
/// would only spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// The size limit for the head of a request, which is the smallest that hyper allows.
const MAX_HEAD_BYTES: usize = 8192;
/// The group whose members may read the agent's status.
const GROUP: &str = "palisade";

/// Binds the socket at `path`, whose directory must exist. A stale socket is replaced, but one on which
/// another agent listens is an error. Must be called within a tokio runtime.
pub(crate) fn bind(path: &Path) -> io::Result<UnixListener> {
    match StdUnixStream::connect(path) {
        Ok(_) => {
            let message = format!("{}: another agent is already running on this host", path.display());
            return Err(io::Error::new(io::ErrorKind::AddrInUse, message));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(_) => DatalessFile.remove(path).map_err(with_path(path))?,
    }
    let listener = UnixListener::bind(path).map_err(with_path(path))?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660)).map_err(with_path(path))?;
    // The group is created by the package. If it does not exist, only root can connect.
    if let Ok(Some(group)) = nix::unistd::Group::from_name(GROUP) {
        std::os::unix::fs::chown(path, None, Some(group.gid.as_raw())).map_err(with_path(path))?;
    }
    Ok(listener)
}

/// Serves the local API until the task is dropped.
pub(crate) async fn serve(listener: UnixListener, state: Arc<ApiState>) {
    let permits = ConnectionPermits::new();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let Some(caller) = identify_caller(&stream) else { continue };
                let Some(permit) = permits.try_acquire(&caller) else {
                    reject_connection(stream, &caller);
                    continue;
                };
                let connection = serve_connection(stream, caller, Arc::clone(&state));
                tokio::spawn(async move {
                    if tokio::time::timeout(CONNECTION_TIMEOUT, connection).await.is_err() {
                        tracing::debug!(
                            "a connection to the local API was closed after {CONNECTION_TIMEOUT:?}"
                        );
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!("local API: cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves the monitoring routes on `address` until the task is dropped. Binding is retried, because the
/// address may belong to a network that is not up yet.
pub(crate) async fn bind_and_serve_monitoring(address: SocketAddr, state: Arc<ApiState>) {
    let mut has_warned = false;
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => {
                if !has_warned {
                    has_warned = true;
                    tracing::warn!("cannot listen on {address} for monitoring, will retry: {error}");
                }
                tokio::time::sleep(BIND_RETRY_INTERVAL).await;
            }
        }
    };
    serve_monitoring(listener, state).await;
}

/// Serves the monitoring routes on a socket that is already listening.
pub(super) async fn serve_monitoring(listener: TcpListener, state: Arc<ApiState>) {
    let permits = Arc::new(Semaphore::new(MAX_MONITORING_CONNECTIONS));
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, _)) => {
                let state = Arc::clone(&state);
                tokio::spawn(async move {
                    let service = service_fn(move |request| {
                        let state = Arc::clone(&state);
                        async move { Ok::<_, Infallible>(routes::respond_to_monitoring(request, &state).await) }
                    });
                    let connection = http_builder().serve_connection(TokioIo::new(stream), service);
                    // Errors are ignored, because a monitoring system polls again anyway.
                    drop(tokio::time::timeout(CONNECTION_TIMEOUT, connection).await);
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!("monitoring: cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Configures HTTP for one request per connection. hyper's own timeout is not needed, because the callers
/// limit the lifetime of the whole connection.
fn http_builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).header_read_timeout(None).max_buf_size(MAX_HEAD_BYTES);
    builder
}

/// The permits for connections on the Unix socket.
struct ConnectionPermits {
    general: Arc<Semaphore>,
    reserved_for_root: Arc<Semaphore>,
}

impl ConnectionPermits {
    fn new() -> Self {
        Self {
            general: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            reserved_for_root: Arc::new(Semaphore::new(RESERVED_ROOT_CONNECTIONS)),
        }
    }

    fn try_acquire(&self, caller: &ApiCaller) -> Option<OwnedSemaphorePermit> {
        match Arc::clone(&self.general).try_acquire_owned() {
            Ok(permit) => Some(permit),
            Err(_) if caller.uid == 0 => Arc::clone(&self.reserved_for_root).try_acquire_owned().ok(),
            Err(_) => None,
        }
    }
}

fn identify_caller(stream: &UnixStream) -> Option<ApiCaller> {
    match stream.peer_cred() {
        Ok(credentials) => Some(ApiCaller::local(credentials.uid(), credentials.pid())),
        Err(error) => {
            tracing::warn!("local API: cannot determine the user of a connection: {error}");
            None
        }
    }
}

/// Sends an error and closes the connection, without reading the request or waiting for the client.
fn reject_connection(stream: UnixStream, caller: &ApiCaller) {
    tracing::debug!("local API: too many connections, rejected {caller}");
    let result =
        stream.into_std().and_then(|mut stream| stream.write_all(http::overload_response().as_bytes()));
    if let Err(error) = result {
        tracing::debug!("local API: {caller}: {error}");
    }
}

/// Reads one request, and writes the response.
pub(super) async fn serve_connection(stream: UnixStream, caller: ApiCaller, state: Arc<ApiState>) {
    let request_caller = caller.clone();
    let service = service_fn(move |request| {
        let state = Arc::clone(&state);
        let caller = request_caller.clone();
        async move { Ok::<_, Infallible>(routes::respond(request, caller, &state).await) }
    });
    if let Err(error) = http_builder().serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!("local API: {caller}: {error}");
    }
}
