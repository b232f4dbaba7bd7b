//! A small HTTP/1.1 client for Redfish services and smart plugs, which keeps one connection open and sends
//! one request at a time.
//!
//! A *reading* is a GET request without side effects. A reading runs in its own task, so that the connection
//! survives if the fence command is cancelled. If a reading is overdue, it is repeated on a second
//! connection. A request with side effects is never repeated, except to follow a redirect.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{
    ACCEPT, ACCEPT_ENCODING, CONNECTION, CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue, LOCATION,
    REFERER, USER_AGENT,
};
use hyper::{Method, Request, StatusCode, Version};
use hyper_util::rt::TokioIo;
use palisade_ladder::DeviceError;
use tokio::task::JoinSet;
use tokio::time::{self, Instant};
use tokio_rustls::TlsConnector;

use super::resource::is_safe_local_path;
use super::tls::TlsConfig;
use super::tls_failure::tls_failure;
use crate::tcp;
use crate::text::sanitize;
use crate::warrant::no_answer;

/// The maximum size of a response body. A typical Redfish resource has a few kilobytes.
const MAX_BODY_BYTES: usize = 256 * 1024;
/// How long a reading may take before it is repeated on a second connection. A firewall may have silently
/// dropped the first connection.
const SECOND_CONNECTION_DELAY: Duration = Duration::from_secs(2);
/// How long to wait for the body of an error response. The wait is short, because the status alone is usually
/// enough.
const ERROR_BODY_TIMEOUT: Duration = Duration::from_secs(1);
/// The default timeout for connecting, and for a reading.
const DEFAULT_TIMEOUT: Duration = Duration::from_millis(palisade_config::Redfish::SLOWEST_READING.0);

/// A complete HTTP response.
pub(crate) struct HttpReply {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// The time from the request to the end of the answer.
    duration: Duration,
}

/// A header that authenticates a request.
pub(crate) type AuthHeader = (HeaderName, HeaderValue);
type Sender = SendRequest<Full<Bytes>>;

/// The result of one request.
struct RequestOutcome {
    reply: Result<HttpReply, DeviceError>,
    /// The connection, if it can be reused for another request.
    sender: Option<Sender>,
    /// Whether the device accepted the connection, and then closed it without an answer.
    was_closed_without_answer: bool,
}

impl RequestOutcome {
    fn failed(error: DeviceError) -> Self {
        Self { reply: Err(error), sender: None, was_closed_without_answer: false }
    }
}

/// Timeouts and workarounds for one device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HttpOptions {
    /// The timeout for the TCP and TLS handshakes. A device that exceeds this timeout is considered dead
    /// rather than slow.
    pub(crate) connect_timeout: Duration,
    /// The timeout for a whole reading.
    pub(crate) reading_timeout: Duration,
    /// Whether an overdue reading is repeated on a second connection.
    pub(crate) repeats_overdue_readings: bool,
    /// Whether each request has a `Referer` header with the device's own address.
    pub(crate) sends_referer: bool,
}

impl Default for HttpOptions {
    fn default() -> Self {
        Self {
            connect_timeout: DEFAULT_TIMEOUT,
            reading_timeout: DEFAULT_TIMEOUT,
            repeats_overdue_readings: true,
            sends_referer: false,
        }
    }
}

/// A client for one device, which connects on first use and reconnects when necessary.
pub(crate) struct HttpConnection {
    endpoint: Endpoint,
    /// The open connection, if no request is using it. A request takes ownership of the connection, so
    /// cancelling a power command closes the connection too.
    idle_sender: Option<Sender>,
    pending_reading: Option<PendingReading>,
    /// The last path that was slow to read, and how long that took.
    slow_path: Option<(String, Duration)>,
    was_closed_without_answer: bool,
}

/// A reading in progress, which keeps running if its command is cancelled. The next command can then reuse
/// the connection.
struct PendingReading {
    /// Holds the single task that performs the reading. Unlike a `JoinHandle`, a `JoinSet` aborts its task
    /// when it is dropped.
    task: JoinSet<RequestOutcome>,
    started_at: Instant,
    path: String,
}

/// The address of a device, and the settings for connecting to it.
#[derive(Clone)]
struct Endpoint {
    address: SocketAddr,
    tls: Option<TlsConfig>,
    options: HttpOptions,
}

impl HttpConnection {
    pub(crate) fn new(address: SocketAddr, tls: Option<TlsConfig>, options: HttpOptions) -> Self {
        let endpoint = Endpoint { address, tls, options };
        Self {
            endpoint,
            idle_sender: None,
            pending_reading: None,
            slow_path: None,
            was_closed_without_answer: false,
        }
    }

    /// Returns a new client for the same device, which is not connected yet.
    pub(crate) fn new_to_same_service(&self) -> Self {
        Self::new(self.endpoint.address, self.endpoint.tls.clone(), self.endpoint.options)
    }

    /// Whether the last reading failed because the device closed the connection without an answer.
    pub(crate) fn was_closed_without_answer(&self) -> bool {
        self.was_closed_without_answer
    }

    /// Sends a GET request. SAFE-4: the response always comes from a new request, and never from one that an
    /// earlier command has started.
    pub(crate) async fn get(
        &mut self,
        path: &str,
        auth_header: Option<&AuthHeader>,
    ) -> Result<HttpReply, DeviceError> {
        self.discard_pending_reading().await;
        let reply = self.read_once(path, auth_header).await?;
        match self.redirect_target(path, &reply)? {
            Some(path) => self.read_once(&path, auth_header).await,
            None => Ok(reply),
        }
    }

    async fn read_once(
        &mut self,
        path: &str,
        auth_header: Option<&AuthHeader>,
    ) -> Result<HttpReply, DeviceError> {
        let request = self.endpoint.build_request(Method::GET, path, auth_header, None)?;
        let endpoint = self.endpoint.clone();
        let idle_sender = self.idle_sender.take();
        let overdue_after = self.overdue_after(path);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let timeout = endpoint.options.reading_timeout;
            let outcome = time::timeout(timeout, endpoint.read(idle_sender, request, overdue_after)).await;
            outcome.unwrap_or_else(|_| RequestOutcome::failed(no_answer(timeout)))
        });
        self.pending_reading =
            Some(PendingReading { task, started_at: Instant::now(), path: path.to_owned() });
        self.join_reading().await
    }

    /// Returns the time after which a reading of `path` is repeated on a second connection. A path that is
    /// known to be slow gets more time, because a second request would slow the device further.
    fn overdue_after(&self, path: &str) -> Duration {
        if !self.endpoint.options.repeats_overdue_readings {
            return self.endpoint.options.reading_timeout;
        }
        match &self.slow_path {
            Some((slow_path, duration)) if slow_path == path => *duration * 2,
            Some(_) | None => SECOND_CONNECTION_DELAY,
        }
    }

    /// Waits for the pending reading, takes back its connection, and remembers whether its path is slow.
    async fn join_reading(&mut self) -> Result<HttpReply, DeviceError> {
        let Some(reading) = &mut self.pending_reading else { return Err(DeviceError::Cancelled) };
        let outcome = reading.task.join_next().await.and_then(Result::ok);
        let path = std::mem::take(&mut reading.path);
        self.pending_reading = None;
        let outcome = outcome.unwrap_or_else(|| RequestOutcome::failed(DeviceError::Cancelled));
        self.idle_sender = outcome.sender;
        self.was_closed_without_answer = outcome.was_closed_without_answer;
        let reply = outcome.reply?;
        if reply.duration * 2 > SECOND_CONNECTION_DELAY {
            self.slow_path = Some((path, reply.duration));
        } else {
            self.slow_path.take_if(|(slow_path, _)| *slow_path == path);
        }
        Ok(reply)
    }

    /// Discards the reading of an earlier command. Waits briefly for that reading to finish, because its
    /// connection can then be reused without a new handshake.
    async fn discard_pending_reading(&mut self) {
        let Some(reading) = &self.pending_reading else { return };
        let deadline = reading.started_at + SECOND_CONNECTION_DELAY;
        drop(time::timeout_at(deadline, self.join_reading()).await);
        self.pending_reading = None;
    }

    /// Waits for the pending reading, however long it takes, and returns its path and response. Returns
    /// `None` if there is no such reading, if it was not started recently, or if it fails.
    pub(crate) async fn finish_pending_reading(&mut self) -> Option<(String, HttpReply)> {
        let reading = self.pending_reading.as_ref()?;
        if reading.started_at.elapsed() > SECOND_CONNECTION_DELAY {
            return None;
        }
        let path = reading.path.clone();
        Some((path, self.join_reading().await.ok()?))
    }

    /// Sends a request with side effects, provided that `is_permitted` returns `true`. The function is called
    /// after connecting, immediately before the request is sent.
    pub(crate) async fn send_if(
        &mut self,
        is_permitted: impl Fn() -> bool,
        method: Method,
        path: &str,
        auth_header: Option<&AuthHeader>,
        body: Option<Bytes>,
    ) -> Result<HttpReply, DeviceError> {
        self.discard_pending_reading().await;
        let reply = self.send_once(&is_permitted, method.clone(), path, auth_header, body.clone()).await?;
        match self.redirect_target(path, &reply)? {
            // A device that redirects a request has not executed it, so sending it again is safe.
            Some(path) => self.send_once(&is_permitted, method, &path, auth_header, body).await,
            None => Ok(reply),
        }
    }

    async fn send_once(
        &mut self,
        is_permitted: impl Fn() -> bool,
        method: Method,
        path: &str,
        auth_header: Option<&AuthHeader>,
        body: Option<Bytes>,
    ) -> Result<HttpReply, DeviceError> {
        let request = self.endpoint.build_request(method, path, auth_header, body)?;
        let sender = self.endpoint.connect(self.idle_sender.take()).await?;
        if !is_permitted() {
            self.idle_sender = Some(sender);
            return Err(DeviceError::Cancelled);
        }
        let RequestOutcome { reply, sender, .. } = send_request(sender, request).await;
        self.idle_sender = sender;
        reply
    }

    /// Returns the path to which `reply` redirects, if that path differs from `path` only in a trailing
    /// slash. Several services send such redirects. Any other redirect is not followed.
    fn redirect_target(&self, path: &str, reply: &HttpReply) -> Result<Option<String>, DeviceError> {
        let is_redirect = matches!(
            reply.status,
            StatusCode::MOVED_PERMANENTLY
                | StatusCode::FOUND
                | StatusCode::TEMPORARY_REDIRECT
                | StatusCode::PERMANENT_REDIRECT
        );
        if !is_redirect {
            return Ok(None);
        }
        let location = reply.headers.get(LOCATION).and_then(|location| location.to_str().ok()).unwrap_or("");
        if self.endpoint.tls.is_none() && location.starts_with("https:") {
            let code = "the device requires TLS. For a device of kind `redfish`, set `ca` and remove `insecure_http`".to_owned();
            return Err(DeviceError::Refused { code });
        }
        let target = location_path(location);
        let differs_only_in_slash =
            target != path && target.trim_end_matches('/') == path.trim_end_matches('/');
        if differs_only_in_slash && is_safe_local_path(target) {
            Ok(Some(target.to_owned()))
        } else {
            Ok(None)
        }
    }
}

/// Extracts the path from a `Location` header, which may be either a path or an absolute URL.
pub(crate) fn location_path(location: &str) -> &str {
    match location.split_once("://") {
        Some((_, rest)) => rest.find('/').map_or("", |index| &rest[index..]),
        None => location,
    }
}

impl Endpoint {
    fn build_request(
        &self,
        method: Method,
        path: &str,
        auth_header: Option<&AuthHeader>,
        body: Option<Bytes>,
    ) -> Result<Request<Full<Bytes>>, DeviceError> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, self.host())
            .header(USER_AGENT, concat!("palisade/", env!("CARGO_PKG_VERSION")))
            .header(ACCEPT, "application/json")
            // Without this header, a service may compress its response (RFC 9110 section 12.5.3).
            .header(ACCEPT_ENCODING, "identity")
            // Redfish is based on OData 4.0, and some services insist on this header (DSP0266 section 6.7).
            .header("OData-Version", "4.0");
        if let Some((name, value)) = auth_header {
            request = request.header(name, value);
        }
        if self.options.sends_referer {
            request = request.header(REFERER, format!("http://{}/", self.host()));
        }
        if body.is_some() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        request.body(Full::new(body.unwrap_or_default())).map_err(|error| DeviceError::MalformedResponse {
            detail: format!("cannot request {}: {error}", sanitize(path)),
        })
    }

    /// Returns the value of the `Host` header (RFC 9110 section 7.2): the TLS server name or the IP address,
    /// followed by the port unless it is the default.
    fn host(&self) -> String {
        let (name, default_port) = match &self.tls {
            Some(tls) => (tls.host_name(), 443),
            None => (None, 80),
        };
        let ip = self.address.ip();
        let name = name.unwrap_or_else(|| if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() });
        match self.address.port() {
            port if port == default_port => name,
            port => format!("{name}:{port}"),
        }
    }

    /// Performs a reading. Tries a second connection if a reused connection fails, or if no response arrives
    /// within `overdue_after`. The first successful response is returned.
    async fn read(
        &self,
        idle_sender: Option<Sender>,
        request: Request<Full<Bytes>>,
        overdue_after: Duration,
    ) -> RequestOutcome {
        let reused_connection = idle_sender.as_ref().is_some_and(|idle_sender| !idle_sender.is_closed());
        let give_up_at = Instant::now() + self.options.connect_timeout;
        let sender = match self.connect(idle_sender).await {
            Ok(sender) => sender,
            Err(error) => return RequestOutcome::failed(error),
        };
        let mut first_attempt = pin!(send_request(sender, request.clone()));
        let mut second_attempt = pin!(async {
            match self.connect(None).await {
                Ok(sender) => send_request(sender, request).await,
                Err(error) => RequestOutcome::failed(error),
            }
        });
        match time::timeout(overdue_after, &mut first_attempt).await {
            Ok(outcome) if outcome.reply.is_err() && reused_connection => return second_attempt.await,
            Ok(outcome) => return outcome,
            Err(_) => {}
        }
        let second_outcome = tokio::select! {
            biased;
            outcome = &mut first_attempt => {
                return if outcome.reply.is_ok() { outcome } else { second_attempt.await };
            }
            outcome = &mut second_attempt => outcome,
        };
        if second_outcome.reply.is_ok() {
            return second_outcome;
        }
        if reused_connection {
            // The old connection is silent and a new one has failed, so the device is probably dead.
            return time::timeout_at(give_up_at, first_attempt).await.unwrap_or(second_outcome);
        }
        // The device has just accepted the first connection, so it is alive. The second attempt may have
        // failed only because the device serves one connection at a time.
        first_attempt.await
    }

    async fn connect(&self, idle_sender: Option<Sender>) -> Result<Sender, DeviceError> {
        if let Some(mut idle_sender) = idle_sender
            && idle_sender.ready().await.is_ok()
        {
            return Ok(idle_sender);
        }
        let timeout = self.options.connect_timeout;
        time::timeout(timeout, self.open_connection()).await.unwrap_or_else(|_| Err(no_answer(timeout)))
    }

    async fn open_connection(&self) -> Result<Sender, DeviceError> {
        let unreachable = |error: std::io::Error| DeviceError::Unreachable { error: error.to_string() };
        let stream = tcp::connect(self.address).await.map_err(unreachable)?;
        match &self.tls {
            None => handshake(TokioIo::new(stream)).await,
            Some(tls) => {
                let connector = TlsConnector::from(tls.client_config());
                let stream = connector.connect(tls.server_name(), stream).await.map_err(tls_failure)?;
                handshake(TokioIo::new(stream)).await
            }
        }
    }
}

async fn send_request(mut sender: Sender, request: Request<Full<Bytes>>) -> RequestOutcome {
    let started = Instant::now();
    let response = match sender.send_request(request).await {
        Ok(response) => response,
        Err(error) => {
            return RequestOutcome {
                was_closed_without_answer: !error.is_parse(),
                ..RequestOutcome::failed(request_error(&error))
            };
        }
    };
    let (head, body) = response.into_parts();
    let body = Limited::new(body, MAX_BODY_BYTES).collect();
    let body = if head.status.is_success() {
        match body.await {
            Ok(body) => Some(body.to_bytes()),
            Err(error) => {
                let detail =
                    format!("the device's HTTP answer cannot be read: {}", sanitize(&error.to_string()));
                return RequestOutcome::failed(DeviceError::MalformedResponse { detail });
            }
        }
    } else {
        // Report the status even if the body cannot be read. Dell's iDRAC 8 closes the connection in the
        // middle of a 401 response.
        time::timeout(ERROR_BODY_TIMEOUT, body).await.ok().and_then(Result::ok).map(|body| body.to_bytes())
    };
    let has_close_header =
        head.headers.get(CONNECTION).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"));
    let is_reusable = body.is_some() && head.version == Version::HTTP_11 && !has_close_header;
    let reply = HttpReply {
        status: head.status,
        headers: head.headers,
        body: body.unwrap_or_default(),
        duration: started.elapsed(),
    };
    let sender = if is_reusable { Some(sender) } else { None };
    RequestOutcome { reply: Ok(reply), sender, was_closed_without_answer: false }
}

async fn handshake<S>(stream: S) -> Result<Sender, DeviceError>
where
    S: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let (sender, connection) = http1::handshake(stream)
        .await
        .map_err(|error| DeviceError::Unreachable { error: sanitize(&error.to_string()) })?;
    // This task drives the connection, and ends when the sender is dropped or the device disconnects.
    tokio::spawn(async move { drop(connection.await) });
    Ok(sender)
}

fn request_error(error: &hyper::Error) -> DeviceError {
    let message = sanitize(&error.to_string());
    if error.is_parse() {
        DeviceError::MalformedResponse { detail: format!("the device's answer is not HTTP: {message}") }
    } else {
        DeviceError::Unreachable { error: format!("the connection to the device was lost: {message}") }
    }
}
