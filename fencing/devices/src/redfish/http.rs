//! One HTTP/1.1 connection to a Redfish service: one request at a time, no order sent twice.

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

/// The most bytes of one answer. A ComputerSystem has a few thousand.
const BODY_MAX: usize = 256 * 1024;
/// How long a reading may take before it is also asked on a second connection. A firewall may have dropped the first one without a word.
const SECOND_CONNECTION_DELAY: Duration = Duration::from_secs(2);
/// The status of an error is its essential part, so its body is not waited for any longer.
const ERROR_BODY_TIMEOUT: Duration = Duration::from_secs(1);
/// The limit of a connection attempt and of a reading, unless the driver sets its own.
const DEFAULT_TIMEOUT: Duration = Duration::from_millis(palisade_config::Redfish::SLOWEST_READING.0);

/// What came back.
pub(crate) struct HttpReply {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// The time from the request to the end of the answer.
    duration: Duration,
}

/// A header that shows who asks.
pub(crate) type AuthHeader = (HeaderName, HeaderValue);
type Sender = SendRequest<Full<Bytes>>;

/// The result of one request.
struct Exchange {
    reply: Result<HttpReply, DeviceError>,
    /// The connection, if it can take another request.
    sender: Option<Sender>,
    /// Whether the device accepted the connection, and then closed it without an answer.
    was_closed: bool,
}

impl Exchange {
    fn failed(failure: DeviceError) -> Self {
        Self { reply: Err(failure), sender: None, was_closed: false }
    }
}

/// How a connection treats its device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HttpOptions {
    /// The limit for TCP and TLS. A device that misses it is dead, and not only slow.
    pub(crate) connect_timeout: Duration,
    pub(crate) reading_timeout: Duration,
    /// Whether a reading that is overdue is also asked on a second connection.
    pub(crate) repeats_overdue_readings: bool,
    /// Whether each request names the device itself as its `Referer`.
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

pub(crate) struct HttpConnection {
    service: Service,
    /// Taken for the time of a request, so that an order whose future is dropped takes its connection with it.
    idle: Option<Sender>,
    reading: Option<PendingReading>,
    /// The last path that was slow to read, and how long that took.
    slow_path: Option<(String, Duration)>,
    was_closed: bool,
}

/// A reading under way. It outlives a command that is cut off, so that the next command finds its connection.
struct PendingReading {
    task: JoinSet<Exchange>,
    started_at: Instant,
    path: String,
}

/// Where a service is, and how it shows that it is the right one.
#[derive(Clone)]
struct Service {
    address: SocketAddr,
    tls: Option<TlsConfig>,
    options: HttpOptions,
}

impl HttpConnection {
    pub(crate) fn new(address: SocketAddr, tls: Option<TlsConfig>, options: HttpOptions) -> Self {
        let service = Service { address, tls, options };
        Self { service, idle: None, reading: None, slow_path: None, was_closed: false }
    }

    /// To the same service, with nothing said on it yet.
    pub(crate) fn new_to_same_service(&self) -> Self {
        Self::new(self.service.address, self.service.tls.clone(), self.service.options)
    }

    /// Whether the last reading failed because the device closed the connection without an answer.
    pub(crate) fn was_closed_without_answer(&self) -> bool {
        self.was_closed
    }

    /// A reading. SAFE-4: it is always asked anew, and never answered by the reading of an earlier command.
    pub(crate) async fn get(
        &mut self,
        path: &str,
        authority: Option<&AuthHeader>,
    ) -> Result<HttpReply, DeviceError> {
        self.discard_pending_get().await;
        let reply = self.read_once(path, authority).await?;
        match self.moved(path, &reply)? {
            Some(path) => self.read_once(&path, authority).await,
            None => Ok(reply),
        }
    }

    async fn read_once(
        &mut self,
        path: &str,
        authority: Option<&AuthHeader>,
    ) -> Result<HttpReply, DeviceError> {
        let request = self.service.request(Method::GET, path, authority, None)?;
        let service = self.service.clone();
        let idle = self.idle.take();
        let overdue_after = self.overdue_after(path);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let limit = service.options.reading_timeout;
            let exchange = time::timeout(limit, service.read(idle, request, overdue_after)).await;
            exchange.unwrap_or_else(|_| Exchange::failed(no_answer(limit)))
        });
        self.reading = Some(PendingReading { task, started_at: Instant::now(), path: path.to_owned() });
        self.join_reading().await
    }

    /// A second copy of a reading makes a slow device slower, so a path that is known to be slow gets more time.
    fn overdue_after(&self, path: &str) -> Duration {
        if !self.service.options.repeats_overdue_readings {
            return self.service.options.reading_timeout;
        }
        match &self.slow_path {
            Some((slow, duration)) if slow == path => *duration * 2,
            Some(_) | None => SECOND_CONNECTION_DELAY,
        }
    }

    async fn join_reading(&mut self) -> Result<HttpReply, DeviceError> {
        let Some(reading) = &mut self.reading else { return Err(DeviceError::Cancelled) };
        let ended = reading.task.join_next().await.and_then(Result::ok);
        let path = std::mem::take(&mut reading.path);
        self.reading = None;
        let exchange = ended.unwrap_or_else(|| Exchange::failed(DeviceError::Cancelled));
        self.idle = exchange.sender;
        self.was_closed = exchange.was_closed;
        let reply = exchange.reply?;
        if reply.duration * 2 > SECOND_CONNECTION_DELAY {
            self.slow_path = Some((path, reply.duration));
        } else {
            self.slow_path.take_if(|(slow, _)| *slow == path);
        }
        Ok(reply)
    }

    /// Waits briefly for the reading of an earlier command, because its connection saves a handshake.
    async fn discard_pending_get(&mut self) {
        let Some(reading) = &self.reading else { return };
        let until = reading.started_at + SECOND_CONNECTION_DELAY;
        drop(time::timeout_at(until, self.join_reading()).await);
        self.reading = None;
    }

    /// Waits for the reading that the previous command has just begun, however slow it is. Returns its path and its reply.
    pub(crate) async fn finish_pending_get(&mut self) -> Option<(String, HttpReply)> {
        let reading = self.reading.as_ref()?;
        if reading.started_at.elapsed() > SECOND_CONNECTION_DELAY {
            return None;
        }
        let path = reading.path.clone();
        Some((path, self.join_reading().await.ok()?))
    }

    /// One request that changes something, sent once at the most, unless `may` says otherwise once the connection stands, right
    /// before the request is handed to it.
    pub(crate) async fn send_if(
        &mut self,
        may: impl Fn() -> bool,
        method: Method,
        path: &str,
        authority: Option<&AuthHeader>,
        body: Option<Bytes>,
    ) -> Result<HttpReply, DeviceError> {
        self.discard_pending_get().await;
        let reply = self.send_once(&may, method.clone(), path, authority, body.clone()).await?;
        match self.moved(path, &reply)? {
            // Whoever sends elsewhere has not carried it out.
            Some(path) => self.send_once(&may, method, &path, authority, body).await,
            None => Ok(reply),
        }
    }

    async fn send_once(
        &mut self,
        may: impl Fn() -> bool,
        method: Method,
        path: &str,
        authority: Option<&AuthHeader>,
        body: Option<Bytes>,
    ) -> Result<HttpReply, DeviceError> {
        let request = self.service.request(method, path, authority, body)?;
        let sender = self.service.connect(self.idle.take()).await?;
        if !may() {
            self.idle = Some(sender);
            return Err(DeviceError::Cancelled);
        }
        let Exchange { reply, sender, .. } = exchange(sender, request).await;
        self.idle = sender;
        reply
    }

    /// Where else the service wants this to be asked: at the same resource with, or without, a slash at its end, as several
    /// services do. Nothing else is followed.
    fn moved(&self, path: &str, reply: &HttpReply) -> Result<Option<String>, DeviceError> {
        if ![
            StatusCode::MOVED_PERMANENTLY,
            StatusCode::FOUND,
            StatusCode::TEMPORARY_REDIRECT,
            StatusCode::PERMANENT_REDIRECT,
        ]
        .contains(&reply.status)
        {
            return Ok(None);
        }
        let location = reply.headers.get(LOCATION).and_then(|location| location.to_str().ok()).unwrap_or("");
        if self.service.tls.is_none() && location.starts_with("https:") {
            let code = "the device requires TLS. For a device of kind `redfish`, set `ca` and remove `insecure_http`".to_owned();
            return Err(DeviceError::Refused { code });
        }
        let to = location_path(location);
        let same =
            to != path && to.trim_end_matches('/') == path.trim_end_matches('/') && is_safe_local_path(to);
        Ok(same.then(|| to.to_owned()))
    }
}

/// The path of a location, which some services give as a whole address.
pub(crate) fn location_path(location: &str) -> &str {
    match location.split_once("://") {
        Some((_, rest)) => rest.find('/').map_or("", |at| &rest[at..]),
        None => location,
    }
}

impl Service {
    fn request(
        &self,
        method: Method,
        path: &str,
        authority: Option<&AuthHeader>,
        body: Option<Bytes>,
    ) -> Result<Request<Full<Bytes>>, DeviceError> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, self.host())
            .header(USER_AGENT, concat!("palisade/", env!("CARGO_PKG_VERSION")))
            .header(ACCEPT, "application/json")
            // Without it some services compress what they say (RFC 9110 section 12.5.3 lets them).
            .header(ACCEPT_ENCODING, "identity")
            // DSP0266 section 6.7.
            .header("OData-Version", "4.0");
        if let Some((name, value)) = authority {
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

    /// RFC 9110 section 7.2: the name that the certificate carries, without the port that the scheme implies.
    fn host(&self) -> String {
        let (name, implied) = match &self.tls {
            Some(tls) => (tls.host_name(), 443),
            None => (None, 80),
        };
        let ip = self.address.ip();
        let name = name.unwrap_or_else(|| if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() });
        match self.address.port() {
            port if port == implied => name,
            port => format!("{name}:{port}"),
        }
    }

    /// One reading. If the first connection fails or stays silent, a second one is tried, and the first answer counts.
    async fn read(
        &self,
        idle: Option<Sender>,
        request: Request<Full<Bytes>>,
        overdue_after: Duration,
    ) -> Exchange {
        let was_idle = idle.as_ref().is_some_and(|idle| !idle.is_closed());
        let give_up_at = Instant::now() + self.options.connect_timeout;
        let sender = match self.connect(idle).await {
            Ok(sender) => sender,
            Err(failure) => return Exchange::failed(failure),
        };
        let mut first = pin!(exchange(sender, request.clone()));
        let mut second = pin!(async {
            match self.connect(None).await {
                Ok(sender) => exchange(sender, request).await,
                Err(failure) => Exchange::failed(failure),
            }
        });
        match time::timeout(overdue_after, &mut first).await {
            Ok(ended) if ended.reply.is_err() && was_idle => return second.await,
            Ok(ended) => return ended,
            Err(_) => {}
        }
        let second_ended = tokio::select! {
            biased;
            ended = &mut first => return if ended.reply.is_ok() { ended } else { second.await },
            ended = &mut second => ended,
        };
        if second_ended.reply.is_ok() {
            return second_ended;
        }
        if was_idle {
            // Nothing shows that the device is still there.
            return time::timeout_at(give_up_at, first).await.unwrap_or(second_ended);
        }
        // The device has just accepted the first connection. Some devices serve only one at a time.
        first.await
    }

    async fn connect(&self, idle: Option<Sender>) -> Result<Sender, DeviceError> {
        if let Some(mut idle) = idle
            && idle.ready().await.is_ok()
        {
            return Ok(idle);
        }
        let limit = self.options.connect_timeout;
        time::timeout(limit, self.connect_anew()).await.unwrap_or_else(|_| Err(no_answer(limit)))
    }

    async fn connect_anew(&self) -> Result<Sender, DeviceError> {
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

async fn exchange(mut sender: Sender, request: Request<Full<Bytes>>) -> Exchange {
    let started = Instant::now();
    let response = match sender.send_request(request).await {
        Ok(response) => response,
        Err(error) => return Exchange { was_closed: !error.is_parse(), ..Exchange::failed(broken(&error)) },
    };
    let (head, body) = response.into_parts();
    let body = Limited::new(body, BODY_MAX).collect();
    let body = if head.status.is_success() {
        match body.await {
            Ok(body) => Some(body.to_bytes()),
            Err(error) => {
                let detail =
                    format!("the device's HTTP answer cannot be read: {}", sanitize(&error.to_string()));
                return Exchange::failed(DeviceError::MalformedResponse { detail });
            }
        }
    } else {
        // The status counts even without a body: iDRAC 8 closes the connection in the middle of a 401.
        time::timeout(ERROR_BODY_TIMEOUT, body).await.ok().and_then(Result::ok).map(|body| body.to_bytes())
    };
    let closes =
        head.headers.get(CONNECTION).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"));
    let lasts = body.is_some() && head.version == Version::HTTP_11 && !closes;
    let reply = HttpReply {
        status: head.status,
        headers: head.headers,
        body: body.unwrap_or_default(),
        duration: started.elapsed(),
    };
    Exchange { reply: Ok(reply), sender: lasts.then_some(sender), was_closed: false }
}

async fn handshake<S>(stream: S) -> Result<Sender, DeviceError>
where
    S: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let (sender, connection) = http1::handshake(stream)
        .await
        .map_err(|error| DeviceError::Unreachable { error: sanitize(&error.to_string()) })?;
    // Ends with the sender, or with the other side.
    tokio::spawn(async move { drop(connection.await) });
    Ok(sender)
}

fn broken(error: &hyper::Error) -> DeviceError {
    let words = sanitize(&error.to_string());
    match error.is_parse() {
        true => {
            DeviceError::MalformedResponse { detail: format!("the device's answer is not HTTP: {words}") }
        }
        false => {
            DeviceError::Unreachable { error: format!("the connection to the device was lost: {words}") }
        }
    }
}
