//! One HTTP/1.1 connection to a Redfish service: one request at a time, no order sent twice.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{
    ACCEPT, ACCEPT_ENCODING, CONNECTION, CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue, LOCATION,
    USER_AGENT,
};
use hyper::{Method, Request, StatusCode, Version};
use hyper_util::rt::TokioIo;
use palisade_ladder::DeviceError;
use palisade_proto::broker::CertificateValidityError;
use rustls::{AlertDescription, CertificateError, PeerIncompatible};
use tokio::task::JoinSet;
use tokio::time::{self, Instant};
use tokio_rustls::TlsConnector;

use super::resource::is_safe_local_path;
use super::tls::TlsConfig;
use crate::tcp;
use crate::text::sanitize;

/// The most bytes of one answer. A ComputerSystem has a few thousand.
const BODY_MAX: usize = 256 * 1024;
/// How long a connection that was idle may take to answer before another one is made: whatever lies between may have forgotten
/// it without a word.
const IDLE_WAIT: Duration = Duration::from_secs(2);

/// What came back.
pub(crate) struct HttpReply {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// A header that shows who asks.
pub(crate) type AuthHeader = (HeaderName, HeaderValue);
type Sender = SendRequest<Full<Bytes>>;
/// A reply, and the connection if it can take another request.
type Exchanged = (Result<HttpReply, DeviceError>, Option<Sender>);

pub(crate) struct HttpConnection {
    service: Service,
    /// Taken for the time of a request, so that an order whose future is dropped takes its connection with it.
    idle: Option<Sender>,
    /// A reading under way, since when, and of which path. It outlives a command that is cut off, so that the next one finds its connection.
    reading: Option<(JoinSet<Exchanged>, Instant, String)>,
}

/// Where a service is, and how it shows that it is the right one.
#[derive(Clone)]
struct Service {
    address: SocketAddr,
    tls: Option<TlsConfig>,
}

impl HttpConnection {
    pub(crate) fn new(address: SocketAddr, tls: Option<TlsConfig>) -> Self {
        Self { service: Service { address, tls }, idle: None, reading: None }
    }

    /// To the same service, with nothing said on it yet.
    pub(crate) fn new_to_same_service(&self) -> Self {
        Self { service: self.service.clone(), idle: None, reading: None }
    }

    /// A reading, sent anew once if an idle connection turns out to be closed or forgotten.
    pub(crate) async fn get(
        &mut self,
        path: &str,
        authority: Option<&AuthHeader>,
    ) -> Result<HttpReply, DeviceError> {
        self.finish_pending_get().await;
        if self.idle.is_some() {
            let answer = time::timeout(IDLE_WAIT, self.read_followed(path, authority)).await;
            if let Ok(Ok(reply)) = answer {
                return Ok(reply);
            }
            (self.idle, self.reading) = (None, None);
        }
        self.read_followed(path, authority).await
    }

    async fn read_followed(
        &mut self,
        path: &str,
        authority: Option<&AuthHeader>,
    ) -> Result<HttpReply, DeviceError> {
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
        let (service, idle) = (self.service.clone(), self.idle.take());
        let mut task = JoinSet::new();
        task.spawn(async move {
            match service.connect(idle).await {
                Ok(sender) => exchange(sender, request).await,
                Err(failure) => (Err(failure), None),
            }
        });
        let (task, ..) = self.reading.insert((task, Instant::now(), path.to_owned()));
        let ended = task.join_next().await;
        self.reading = None;
        let (reply, sender) = ended.and_then(Result::ok).unwrap_or((Err(DeviceError::Cancelled), None));
        self.idle = sender;
        reply
    }

    /// Waits for what an earlier command has left behind, for as long as it deserves.
    /// Returns its path and its reply, unless it was asked longer ago than that.
    pub(crate) async fn finish_pending_get(&mut self) -> Option<(String, HttpReply)> {
        let (task, since, _) = self.reading.as_mut()?;
        let ended = time::timeout_at(*since + IDLE_WAIT, task.join_next()).await;
        let (_, since, path) = self.reading.take()?;
        let Ok(Some(Ok((reply, sender)))) = ended else { return None };
        self.idle = sender;
        (since.elapsed() <= IDLE_WAIT).then_some((path, reply.ok()?))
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
        self.finish_pending_get().await;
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
        let (reply, sender) = exchange(sender, request).await;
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

    async fn connect(&self, idle: Option<Sender>) -> Result<Sender, DeviceError> {
        if let Some(mut idle) = idle
            && idle.ready().await.is_ok()
        {
            return Ok(idle);
        }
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

async fn exchange(mut sender: Sender, request: Request<Full<Bytes>>) -> Exchanged {
    let response = match sender.send_request(request).await {
        Ok(response) => response,
        Err(error) => return (Err(broken(&error)), None),
    };
    let (head, body) = response.into_parts();
    let body = match Limited::new(body, BODY_MAX).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) => {
            let detail = format!("the device's HTTP answer cannot be read: {}", sanitize(&error.to_string()));
            return (Err(DeviceError::MalformedResponse { detail }), None);
        }
    };
    let closes = head.headers.get(CONNECTION).is_some_and(|value| value.as_bytes() == b"close");
    let lasts = head.version == Version::HTTP_11 && !closes;
    (Ok(HttpReply { status: head.status, headers: head.headers, body }), lasts.then_some(sender))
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

/// Nothing was said to whoever is there.
pub(super) fn tls_failure(error: std::io::Error) -> DeviceError {
    if error.kind() == ErrorKind::InvalidData {
        let words = sanitize(&error.to_string());
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) => DeviceError::MalformedResponse {
                detail: format!("the Redfish service does not use TLS on this port: {words}"),
            },
            Some(
                rustls::Error::PeerIncompatible(PeerIncompatible::ServerDoesNotSupportTls12Or13)
                | rustls::Error::AlertReceived(AlertDescription::ProtocolVersion),
            ) => too_old(&words, "supports only TLS 1.1 or older", "Update the firmware of the device"),
            Some(
                rustls::Error::PeerIncompatible(_)
                | rustls::Error::AlertReceived(
                    AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity,
                ),
            ) => too_old(
                &words,
                "has no cipher suite with ECDHE and with AES-GCM or ChaCha20. Old BMCs have only RSA key exchange, DHE or CBC",
                "Enable such a suite in the BMC, update its firmware",
            ),
            Some(rustls::Error::InvalidCertificate(CertificateError::Other(why)))
                if why.to_string().contains("UnsupportedCertVersion") =>
            {
                too_old(&words, "has a certificate of X.509 version 1", NEW_CERTIFICATE)
            }
            Some(rustls::Error::InvalidCertificate(CertificateError::BadSignature)) => too_old(
                &words,
                "has an RSA key of less than 2048 bits, or a certificate that `ca` has not signed",
                NEW_CERTIFICATE,
            ),
            Some(_) | None => {
                let words = CertificateValidityError::parse(&words).map_or(words, |dated| dated.to_string());
                DeviceError::Refused { code: format!("TLS: {words}") }
            }
        }
    } else if error.kind() == ErrorKind::UnexpectedEof {
        DeviceError::MalformedResponse {
            detail: "the Redfish service closed the connection during the TLS handshake".to_owned(),
        }
    } else {
        DeviceError::Unreachable { error: error.to_string() }
    }
}

const NEW_CERTIFICATE: &str = "Give the BMC a new certificate of version 3 with an RSA key of 2048 bits";

fn too_old(words: &str, cause: &str, remedy: &str) -> DeviceError {
    let code =
        format!("TLS: {words}. The service {cause}. {remedy}, or fence the host with `kind = \"ipmi\"`");
    DeviceError::Refused { code }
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

#[cfg(test)]
mod tests {
    use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
    use rustls::pki_types::UnixTime;

    use super::*;

    #[test]
    fn a_certificate_that_this_hosts_clock_does_not_accept_names_the_clock() {
        let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let (year_2000, year_2026, year_2040) = (at(946_685_400), at(1_767_225_600), at(2_208_988_800));
        let early = NotValidYetContext { time: year_2000, not_before: year_2026 };
        let late = ExpiredContext { time: year_2040, not_after: year_2026 };
        for (why, said) in [
            (
                early,
                "TLS: this host's clock says 2000-01-01 00:10 UTC, but the certificate of the other side is valid only from 2026-01-01 00:00 UTC. ",
            ),
            (
                late,
                "TLS: this host's clock says 2040-01-01 00:00 UTC, but the certificate of the other side has expired on 2026-01-01 00:00 UTC. ",
            ),
        ] {
            let error = rustls::Error::InvalidCertificate(why);
            let failure = tls_failure(std::io::Error::new(ErrorKind::InvalidData, error));
            assert!(
                matches!(&failure, DeviceError::Refused { code } if code.starts_with(said)),
                "{failure:?}"
            );
        }
    }
}
