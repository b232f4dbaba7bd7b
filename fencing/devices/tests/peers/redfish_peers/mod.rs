//! Redfish services for the tests of the Redfish driver.
//!
//! [`Sushy`] runs the emulator from sushy-tools, an independent implementation that takes seconds to switch.
//! [`FakeService`] adds what the emulator lacks: sessions, persistent connections and the quirks of real
//! BMCs. [`OutdatedTlsServer`] offers the TLS settings of old BMCs.
#![allow(clippy::wildcard_enum_match_arm, reason = "each handler matches only the quirks that affect it")]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "test helpers may panic")]

use std::fs;
use std::net::{SocketAddr, TcpListener as StdListener, TcpStream as StdStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use palisade_config::{DeviceKind, SecretRef};
use palisade_devices::Secret;
use palisade_devices::redfish::{RedfishConfig, RedfishDriver};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use crate::configured::configured;

pub(crate) const UUID: &str = "4c4c4544-0051-3510-8052-00000000000a";
pub(crate) const OTHER_UUID: &str = "4c4c4544-0051-3510-8052-00000000000b";
pub(crate) const SERVICE_UUID: &str = "7b3f9c1e-52aa-4d0e-9d6b-1c2f3a4b5c6d";
pub(crate) const SYSTEM_PATH: &str = "/redfish/v1/Systems/1";
const SECOND_SYSTEM_PATH: &str = "/redfish/v1/Systems/2";
pub(crate) const RESET_PATH: &str = "/redfish/v1/Systems/1/Actions/ComputerSystem.Reset";
const ROOT_PATH: &str = "/redfish/v1/";
const SESSIONS_PATH: &str = "/redfish/v1/SessionService/Sessions";
/// The user `admin` with the bcrypt hash of the password `secret`.
const HTPASSWD: &str = "admin:$2b$04$e59YmiJ3oCWCg3ZNB61O1OQU0Z7SGRdKmBCZMNvuNZXnagKKUZ1Ra\n";
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a driver for the service at `address`.
///
/// `tls` holds the lines of `cluster.toml` that configure the certificate. Without them, the driver uses
/// plain HTTP. `identity` is either a UUID or `serial NUMBER`.
pub(crate) fn device(
    address: SocketAddr,
    tls: Option<String>,
    auth: &str,
    password: &str,
    identity: &str,
) -> RedfishDriver {
    let tls = tls.unwrap_or_else(|| "insecure_http = true".to_owned());
    let identity = match identity.strip_prefix("serial ") {
        Some(serial) => format!("serial = \"{serial}\""),
        None => format!("uuid = \"{identity}\""),
    };
    let settings = format!(
        "address = \"{address}\"\nuser = \"admin\"\npassword = {{ file = \"/p\" }}\nauth = \"{auth}\"\n{identity}\n{tls}"
    );
    let DeviceKind::Redfish(settings) = configured("redfish", &settings) else { unreachable!() };
    let load = |_: &SecretRef| Ok(Secret::new(password.as_bytes().to_vec()));
    RedfishDriver::new(RedfishConfig::new(settings, &|path| fs::read(path), &load).unwrap())
}

/// A running sushy-tools emulator with two systems. The emulator uses TLS with its own CA, and accepts the
/// user `admin` with the password `secret`. The process is killed when this value is dropped.
pub(crate) struct Sushy {
    pub(crate) address: SocketAddr,
    process: Child,
    temp_dir: tempfile::TempDir,
}

impl Sushy {
    pub(crate) fn start() -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let address = StdListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        make_certificates(temp_dir.path());
        fs::write(temp_dir.path().join("users"), HTPASSWD).unwrap();
        let dir = temp_dir.path().display();
        let config = format!(
            "SUSHY_EMULATOR_LISTEN_IP = '127.0.0.1'\nSUSHY_EMULATOR_LISTEN_PORT = {}\nSUSHY_EMULATOR_STATE_DIR = '{dir}'\n\
             SUSHY_EMULATOR_SSL_CERT = '{dir}/bmc.pem'\nSUSHY_EMULATOR_SSL_KEY = '{dir}/bmc.key'\n\
             SUSHY_EMULATOR_AUTH_FILE = '{dir}/users'\nSUSHY_EMULATOR_FAKE_DRIVER = True\n\
             SUSHY_EMULATOR_FAKE_SYSTEMS = [{{'uuid': '{OTHER_UUID}', 'name': 'b', 'power_state': 'On', 'nics': []}},\n\
             {{'uuid': '{UUID}', 'name': 'a', 'power_state': 'On', 'nics': []}}]\n",
            address.port()
        );
        fs::write(temp_dir.path().join("config"), config).unwrap();
        let peers = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/peers").canonicalize().unwrap();
        let emulator = std::env::var_os("PALISADE_PEERS_VENV")
            .map_or_else(|| peers.join("../../.lab/venv"), PathBuf::from)
            .join("bin/sushy-emulator");
        assert!(emulator.exists(), "{} is missing: run tests/peers/install.sh", emulator.display());
        let log = || {
            Stdio::from(
                fs::File::options().create(true).append(true).open(temp_dir.path().join("log")).unwrap(),
            )
        };
        let mut process = Command::new(emulator);
        process.arg("--fake").arg("--config").arg(temp_dir.path().join("config"));
        let process = process.stdin(Stdio::null()).stdout(log()).stderr(log()).spawn().unwrap();
        let mut sushy = Self { address, process, temp_dir };
        let started = Instant::now();
        while StdStream::connect(address).is_err() {
            let exit_status = sushy.process.try_wait().unwrap();
            assert!(
                exit_status.is_none() && started.elapsed() < START_TIMEOUT,
                "sushy-emulator: {}",
                sushy.log()
            );
        }
        sushy
    }

    /// Returns settings that trust the emulator's CA and expect `name` in the certificate.
    pub(crate) fn tls(&self, name: &str) -> String {
        self.tls_settings("ca.pem", name)
    }

    /// Returns settings that trust exactly the emulator's certificate, as is usual for a BMC with a
    /// self-signed certificate.
    pub(crate) fn pinned_tls(&self, name: &str) -> String {
        self.tls_settings("bmc.pem", name)
    }

    fn tls_settings(&self, certificates: &str, name: &str) -> String {
        format!("ca = \"{}\"\ntls_name = \"{name}\"", self.temp_dir.path().join(certificates).display())
    }

    pub(crate) fn certificate(&self) -> String {
        fs::read_to_string(self.temp_dir.path().join("bmc.pem")).unwrap()
    }

    /// Returns the SHA-256 fingerprint of the emulator's certificate, as OpenSSL prints it.
    pub(crate) fn fingerprint(&self) -> String {
        let mut openssl = Command::new("openssl");
        openssl.args(["x509", "-noout", "-fingerprint", "-sha256", "-in"]);
        let output = openssl.arg(self.temp_dir.path().join("bmc.pem")).output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        output.trim().split_once('=').unwrap().1.to_owned()
    }

    /// Returns settings that trust only an unrelated CA.
    pub(crate) fn untrusted_tls(&self) -> String {
        self.tls_settings("other.pem", "127.0.0.1")
    }

    fn log(&self) -> String {
        fs::read_to_string(self.temp_dir.path().join("log")).unwrap_or_default()
    }
}

/// A running `openssl s_server` with the TLS settings of an old BMC. The process is killed when this value is
/// dropped.
pub(crate) struct OutdatedTlsServer {
    pub(crate) address: SocketAddr,
    process: Child,
    temp_dir: tempfile::TempDir,
}

impl OutdatedTlsServer {
    /// Starts a server with an RSA key of `key_bits` bits. `x509_options` is passed to `openssl x509`, and
    /// `server_options` to `openssl s_server`. If `x509_options` is empty, the certificate has X.509 version
    /// 1.
    pub(crate) fn start(key_bits: u32, x509_options: &str, server_options: &str) -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let address = StdListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        // Since OpenSSL 3.2, a version 1 certificate requires `-x509v1`. Older versions reject that option,
        // and the script then falls back to `openssl x509`.
        let version_1 = "openssl req -config /dev/null -x509v1 -in request -key key -out pem || ";
        let sign_as_version_1 = if x509_options.is_empty() { version_1 } else { "" };
        let script = format!(
            "echo basicConstraints=CA:FALSE >version-3; echo basicConstraints=CA:TRUE >own-ca
\
             openssl req -newkey rsa:{key_bits} -nodes -subj /CN=bmc -keyout key -out request\n\
             {sign_as_version_1}openssl x509 -req -in request -signkey key -out pem {x509_options}
\
             exec openssl s_server -quiet -cert pem -key key -accept {address} {server_options}"
        );
        let mut process = Command::new("sh");
        process.args(["-c", &script]).current_dir(temp_dir.path());
        let process =
            process.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let server = Self { address, process, temp_dir };
        let started = Instant::now();
        while StdStream::connect(address).is_err() {
            assert!(started.elapsed() < START_TIMEOUT, "openssl s_server did not start in time");
        }
        server
    }

    /// Returns settings that trust exactly this server's certificate.
    pub(crate) fn pinned(&self) -> String {
        format!("ca = \"{}\"", self.temp_dir.path().join("pem").display())
    }
}

impl Drop for OutdatedTlsServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for Sushy {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn make_certificates(temp_dir: &Path) {
    let script = "set -e\n\
        for ca in ca other; do\n\
          openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=$ca -keyout $ca.key -out $ca.pem\n\
        done\n\
        openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bmc -keyout bmc.key -out bmc.csr\n\
        printf 'subjectAltName=IP:127.0.0.1,DNS:bmc-a.example\\nbasicConstraints=CA:FALSE\\n' >ext\n\
        openssl x509 -req -in bmc.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -extfile ext -out bmc.pem\n";
    let output = Command::new("sh").arg("-c").arg(script).current_dir(temp_dir).output().unwrap();
    assert!(output.status.success(), "openssl: {}", String::from_utf8_lossy(&output.stderr));
}

/// A way in which the fake service deviates from a well-behaved one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quirk {
    None,
    /// Power commands are acknowledged but not executed.
    IgnoresCommands,
    /// Power commands are executed, and the connection is closed without a response.
    DropsCommandResponse,
    /// A power command for the current state is refused with status 409.
    RefusesCurrentState,
    /// Every power command is refused with this status.
    RefusesCommands(u16),
    /// The service never responds.
    Silent,
    /// Each response ends before its declared length.
    TruncatedResponse,
    /// Responses are not HTTP.
    NotHttp,
    /// Responses contain HTML instead of JSON.
    NotJson,
    /// Each response has a huge body that is never completed.
    EndlessBody,
    /// The only allowed reset type is `GracefulShutdown`.
    OnlyGraceful,
    /// The reset action points to another server.
    ActionOnOtherServer,
    /// The reset action points to another system of the same service.
    ActionOfOtherSystem,
    /// The connection is closed after each response.
    ClosesConnections,
    /// All sessions are in use, and logins fail with this status.
    NoSessionLeft(u16),
    /// Logins succeed, but the user may read only the service root.
    NoPrivileges,
    /// Paths without a trailing slash are redirected to paths with one.
    TrailingSlashes,
    /// Only the reset type that would change the power state is listed as allowed.
    AllowsOnlyChanges,
    /// The list of systems starts with a member that does not exist.
    MissingMember,
    /// Two systems have the same UUID.
    DuplicateUuid,
    /// The property `Actions` is null instead of absent.
    NullActions,
    /// The path of a new session appears only in the body, not in a `Location` header.
    SessionPathInBody,
    /// Only the first request on each connection gets a response.
    IgnoresReusedConnections,
    /// Responses claim to be compressed unless the request asks for the identity encoding.
    Compresses,
    /// Even the service root requires a login.
    HidesRoot,
    /// Logins fail with this status, but basic authentication works.
    RefusesSessions(u16),
    /// The first power command is refused because the power state has changed too recently.
    RefusesFirstCommand,
    /// A request with an unknown session token gets these bytes, and then the connection is closed.
    AnswersStaleToken(&'static str),
    /// The next power command is rejected with this status and message ID.
    NotReady(u16, &'static str),
    /// Logins succeed, but requests for systems are forbidden with this message ID.
    Forbids(&'static str),
    /// This many readings of the system fail with status 500.
    FailsReadings(u8),
    /// Each reading of the system takes this long.
    ReadsSlowly(Duration),
    /// A request is rejected if it lacks `OData-Version`, has `If-Match`, or has a body without
    /// `Content-Type`.
    ChecksHeaders,
}

/// The state of the fake service, which tests can inspect and change.
pub(crate) struct ServiceState {
    pub(crate) power: &'static str,
    pub(crate) uuid: &'static str,
    pub(crate) quirk: Quirk,
    /// The reset types of all power commands received. A command for another system is recorded by its path.
    pub(crate) power_commands: Vec<String>,
    pub(crate) logins: usize,
    /// The tokens of the open sessions.
    pub(crate) tokens: Vec<String>,
    pub(crate) connections: usize,
    pub(crate) requests: usize,
    /// If set, each login waits for a notification before it is answered.
    pub(crate) login_gate: Option<Arc<Notify>>,
    /// If set, each reading of the system waits for a notification before it is answered.
    pub(crate) reading_gate: Option<Arc<Notify>>,
    /// The `Host` header of the most recent request.
    pub(crate) host: String,
}

/// A fake Redfish service with one system, which supports sessions and persistent connections. The service
/// accepts the user `admin` with the password `secret`.
pub(crate) struct FakeService {
    pub(crate) address: SocketAddr,
    state: Arc<Mutex<ServiceState>>,
}

impl FakeService {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let state = ServiceState {
            power: "On",
            uuid: UUID,
            quirk: Quirk::None,
            power_commands: vec![],
            logins: 0,
            tokens: vec![],
            connections: 0,
            requests: 0,
            login_gate: None,
            reading_gate: None,
            host: String::new(),
        };
        let state = Arc::new(Mutex::new(state));
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                shared.lock().unwrap().connections += 1;
                tokio::spawn(serve(stream, Arc::clone(&shared)));
            }
        });
        Self { address, state }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, ServiceState> {
        self.state.lock().unwrap()
    }

    /// Returns the numbers of logins, connections and power commands, in this order.
    pub(crate) fn counts(&self) -> (usize, usize, usize) {
        let state = self.state();
        (state.logins, state.connections, state.power_commands.len())
    }

    pub(crate) fn set_quirk(&self, quirk: Quirk) {
        self.state().quirk = quirk;
    }
}

struct Request {
    method: String,
    path: String,
    host: String,
    token: Option<String>,
    has_basic_auth: bool,
    wants_identity_encoding: bool,
    has_standard_headers: bool,
    body: String,
}

struct Response {
    status: u16,
    /// Additional header lines, each ending in CRLF.
    headers: String,
    body: String,
}

impl Response {
    fn new(status: u16, body: String) -> Self {
        Self { status, headers: String::new(), body }
    }

    fn no_content() -> Self {
        Self::new(204, String::new())
    }

    fn error(status: u16, message: &str) -> Self {
        let body =
            format!("{{\"error\": {{\"code\": \"Base.1.0.GeneralError\", \"message\": \"{message}\"}}}}");
        Self::new(status, body)
    }

    fn error_with_id(status: u16, id: &str) -> Self {
        let body = format!("{{\"error\": {{\"@Message.ExtendedInfo\": [{{\"MessageId\": \"{id}\"}}]}}}}");
        Self::new(status, body)
    }
}

/// Serves one connection, and applies the quirks that affect the transport.
async fn serve(mut stream: TcpStream, state: Arc<Mutex<ServiceState>>) {
    let mut request_count = 0;
    while let Some(request) = read_request(&mut stream).await {
        let (quirk, login_gate, reading_gate) = {
            let mut state = state.lock().unwrap();
            state.host.clone_from(&request.host);
            state.requests += 1;
            (state.quirk, state.login_gate.clone(), state.reading_gate.clone())
        };
        request_count += 1;
        if quirk == Quirk::IgnoresReusedConnections && request_count > 1 {
            std::future::pending::<()>().await;
        }
        let gate = match (request.method.as_str(), request.path.as_str()) {
            ("POST", SESSIONS_PATH) => login_gate,
            ("GET", SYSTEM_PATH) => reading_gate,
            _ => None,
        };
        if let Some(gate) = gate {
            gate.notified().await;
        }
        if let Quirk::ReadsSlowly(duration) = quirk
            && request.path == SYSTEM_PATH
        {
            tokio::time::sleep(duration).await;
        }
        if let Quirk::AnswersStaleToken(bytes) = quirk
            && request.token.as_ref().is_some_and(|token| !state.lock().unwrap().tokens.contains(token))
        {
            drop(stream.write_all(bytes.as_bytes()).await);
            return;
        }
        let Response { status, headers, body } = respond(&mut state.lock().unwrap(), &request);
        let is_power_command = request.path.trim_end_matches('/') == RESET_PATH;
        let headers = if quirk == Quirk::ClosesConnections {
            format!("{headers}Connection: close\r\n")
        } else {
            headers
        };
        let text = format!("HTTP/1.1 {status} Fake\r\nContent-Length: {}\r\n{headers}\r\n{body}", body.len());
        let output = match quirk {
            Quirk::Silent => std::future::pending().await,
            Quirk::DropsCommandResponse if is_power_command => return,
            Quirk::TruncatedResponse => text[..text.len() - 5].to_owned(),
            Quirk::NotHttp => "SSH-2.0-OpenSSH_9.2\r\n\r\n".to_owned(),
            Quirk::NotJson => "HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n<html>".to_owned(),
            Quirk::EndlessBody => {
                format!("HTTP/1.1 200 OK\r\nContent-Length: 9999999\r\n\r\n{}", "x".repeat(400_000))
            }
            _ => text,
        };
        if stream.write_all(output.as_bytes()).await.is_err()
            || matches!(quirk, Quirk::TruncatedResponse | Quirk::ClosesConnections)
        {
            return;
        }
    }
}

async fn read_request(stream: &mut TcpStream) -> Option<Request> {
    let mut bytes = Vec::new();
    let head_end = loop {
        if let Some(index) = bytes.windows(4).position(|window| window == b"\r\n\r\n") {
            break index + 4;
        }
        if stream.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
    };
    let head = String::from_utf8(bytes[..head_end].to_vec()).unwrap();
    let header = |name: &str| {
        head.lines().find_map(|line| {
            let (key, value) = line.split_once(": ")?;
            if key.eq_ignore_ascii_case(name) { Some(value.to_owned()) } else { None }
        })
    };
    let length: usize = header("content-length").map_or(0, |length| length.parse().unwrap());
    while bytes.len() < head_end + length {
        if stream.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
    }
    let mut request_line = head.split(' ');
    Some(Request {
        method: request_line.next()?.to_owned(),
        path: request_line.next()?.to_owned(),
        host: header("host").unwrap_or_default(),
        token: header("x-auth-token"),
        has_standard_headers: header("odata-version").is_some()
            && header("if-match").is_none()
            && (length == 0 || header("content-type").is_some()),
        wants_identity_encoding: header("accept-encoding").is_some_and(|value| value == "identity"),
        // The header holds `admin:secret` in Base64.
        has_basic_auth: header("authorization").is_some_and(|value| value == "Basic YWRtaW46c2VjcmV0"),
        body: String::from_utf8(bytes[head_end..].to_vec()).unwrap(),
    })
}

fn respond(state: &mut ServiceState, request: &Request) -> Response {
    if let Some(response) = intercept(state, request) {
        return response;
    }
    let path = match request.path.as_str() {
        ROOT_PATH => ROOT_PATH,
        path => path.trim_end_matches('/'),
    };
    let has_session = request.token.as_ref().is_some_and(|token| state.tokens.contains(token));
    let is_authenticated = has_session || request.has_basic_auth;
    match (request.method.as_str(), path) {
        ("GET", ROOT_PATH) if state.quirk == Quirk::HidesRoot && !is_authenticated => {
            Response::error(401, "no session")
        }
        ("GET", ROOT_PATH) => service_root(),
        ("POST", SESSIONS_PATH) => create_session(state, request),
        ("GET", path) if state.quirk == Quirk::NoPrivileges && path != ROOT_PATH => {
            Response::error(401, "not yours to read")
        }
        _ if !is_authenticated => Response::error(401, "no session"),
        ("DELETE", path) => {
            state.tokens.retain(|token| path != format!("{SESSIONS_PATH}/{token}"));
            Response::no_content()
        }
        ("GET", "/redfish/v1/Systems") => list_systems(state),
        ("GET", SYSTEM_PATH | SECOND_SYSTEM_PATH) => describe_system(state),
        ("POST", RESET_PATH) => reset_system(state, request),
        // A command for another system is accepted and recorded, so that a test can detect it.
        ("POST", path) if path.ends_with("/Actions/ComputerSystem.Reset") => {
            state.power_commands.push(path.to_owned());
            Response::no_content()
        }
        _ => Response::error(404, "nothing here"),
    }
}

/// Applies the quirks that answer a request before it is authenticated and routed.
fn intercept(state: &mut ServiceState, request: &Request) -> Option<Response> {
    match state.quirk {
        Quirk::ChecksHeaders if !request.has_standard_headers => Some(Response::error(412, "wrong headers")),
        Quirk::Forbids(id) if request.path.starts_with("/redfish/v1/Systems") => {
            Some(Response::error_with_id(403, id))
        }
        Quirk::NotReady(status, id) if request.path == RESET_PATH => {
            state.quirk = Quirk::None;
            Some(Response::error_with_id(status, id))
        }
        Quirk::FailsReadings(remaining @ 1..) if request.path == SYSTEM_PATH => {
            state.quirk = Quirk::FailsReadings(remaining - 1);
            Some(Response::error(500, "data sources are unavailable"))
        }
        Quirk::TrailingSlashes if !request.path.ends_with('/') => Some(Response {
            status: if request.method == "GET" { 301 } else { 308 },
            headers: format!("Location: {}/\r\n", request.path),
            body: String::new(),
        }),
        Quirk::Compresses if !request.wants_identity_encoding => Some(Response {
            status: 200,
            headers: "Content-Encoding: gzip\r\n".to_owned(),
            body: "no JSON".to_owned(),
        }),
        _ => None,
    }
}

fn service_root() -> Response {
    let links = format!("\"Links\": {{\"Sessions\": {{\"@odata.id\": \"{SESSIONS_PATH}\"}}}}");
    let body = format!(
        "{{\"UUID\": \"{SERVICE_UUID}\", \"Systems\": {{\"@odata.id\": \"/redfish/v1/Systems\"}}, {links}}}"
    );
    Response::new(200, body)
}

fn create_session(state: &mut ServiceState, request: &Request) -> Response {
    if request.body != "{\"UserName\":\"admin\",\"Password\":\"secret\"}" {
        // Some real services echo the rejected credentials. The driver must keep them out of its errors.
        let credentials = request.body.replace('"', "'");
        return Response::error(401, &format!("wrong user or password: {credentials}"));
    }
    if let Quirk::RefusesSessions(status) = state.quirk {
        return Response::error(status, "no");
    }
    if let Quirk::NoSessionLeft(status) = state.quirk {
        let info = "[{\"MessageId\": \"Base.1.16.SessionLimitExceeded\"}]";
        return Response::new(status, format!("{{\"error\": {{\"@Message.ExtendedInfo\": {info}}}}}"));
    }
    state.logins += 1;
    let token = format!("token-{}", state.logins);
    let session_path = format!("{SESSIONS_PATH}/{token}");
    let (location_header, body) = match state.quirk {
        Quirk::SessionPathInBody => (String::new(), format!("{{\"@odata.id\": \"{session_path}\"}}")),
        _ => (format!("Location: http://x{session_path}\r\n"), "{}".to_owned()),
    };
    let headers = format!("X-Auth-Token: {token}\r\n{location_header}");
    state.tokens.push(token);
    Response { status: 201, headers, body }
}

fn list_systems(state: &ServiceState) -> Response {
    let paths = match state.quirk {
        Quirk::MissingMember => vec!["/redfish/v1/Systems/0", SYSTEM_PATH],
        Quirk::DuplicateUuid => vec![SYSTEM_PATH, SECOND_SYSTEM_PATH],
        _ => vec![SYSTEM_PATH],
    };
    let members: Vec<_> = paths.iter().map(|id| format!("{{\"@odata.id\": \"{id}\"}}")).collect();
    Response::new(200, format!("{{\"Members\": [{}]}}", members.join(", ")))
}

fn describe_system(state: &ServiceState) -> Response {
    let ServiceState { uuid, power, .. } = state;
    if state.quirk == Quirk::NullActions {
        let body = format!("{{\"UUID\": \"{uuid}\", \"PowerState\": \"{power}\", \"Actions\": null}}");
        return Response::new(200, body);
    }
    let allowed = match (state.quirk, state.power) {
        (Quirk::OnlyGraceful, _) => "\"GracefulShutdown\"",
        (Quirk::AllowsOnlyChanges, "On") => "\"ForceOff\"",
        (Quirk::AllowsOnlyChanges, _) => "\"On\"",
        _ => "\"On\", \"ForceOff\"",
    };
    let target = match state.quirk {
        Quirk::ActionOnOtherServer => "http://evil/x",
        Quirk::ActionOfOtherSystem => "/redfish/v1/Systems/12/Actions/ComputerSystem.Reset",
        _ => RESET_PATH,
    };
    let action = format!("{{\"target\": \"{target}\", \"ResetType@Redfish.AllowableValues\": [{allowed}]}}");
    let body = format!(
        "{{\"UUID\": \"{uuid}\", \"SerialNumber\": \"HA19070097  \", \"PowerState\": \"{power}\", \"Actions\": {{\"#ComputerSystem.Reset\": {action}}}}}"
    );
    Response::new(200, body)
}

fn reset_system(state: &mut ServiceState, request: &Request) -> Response {
    let is_force_off = request.body == "{\"ResetType\":\"ForceOff\"}";
    assert!(is_force_off || request.body == "{\"ResetType\":\"On\"}", "{}", request.body);
    let reset_type = if is_force_off { "ForceOff" } else { "On" };
    state.power_commands.push(reset_type.to_owned());
    let requested_power = if is_force_off { "Off" } else { "On" };
    match state.quirk {
        Quirk::RefusesCommands(status) => Response::error(status, "not now"),
        Quirk::RefusesFirstCommand if state.power_commands.len() == 1 => {
            Response::error(400, "The power state was changed just now. Try again later.")
        }
        Quirk::RefusesCurrentState if state.power == requested_power => {
            Response::error(409, "it is so already")
        }
        Quirk::IgnoresCommands => Response::no_content(),
        _ => {
            state.power = requested_power;
            Response::no_content()
        }
    }
}
