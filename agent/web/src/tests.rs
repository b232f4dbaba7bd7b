//! Tests the server from a client's point of view, over TLS on the loopback interface. This file has the
//! shared helpers. The end-to-end scenarios `web-page` and `web-fleet` add real agents and a browser.

mod fleet;
mod guards;
mod navigation;
mod no_quorum;
mod problems;
mod sites;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use palisade_client::Status;
use palisade_client::status::{FencePathStatus, HostStatus, JournalStatus, WorkloadStatus};
use palisade_client::tokens::{Token, TokenRole, TokenStore, hash_secret};
use palisade_os::sync::lock;
use palisade_testing::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;

use crate::App;
use crate::certificate::TlsIdentity;
use crate::host_report::HostReport;
use crate::report_source::ReportSource;

/// Returns the status that `host` reports in a healthy cluster. The hosts are a, b and c, and b runs the
/// workload db.
pub(crate) fn healthy_status(cluster: &str, host: &str) -> Status {
    let names = || ["a", "b", "c"].map(str::to_owned).to_vec();
    let member = |name| HostStatus {
        name,
        state: "member".into(),
        heard_ago_ms: Some(90),
        health: Some("healthy".into()),
        ..HostStatus::default()
    };
    Status {
        cluster: cluster.to_owned(),
        host: host.to_owned(),
        admitted: true,
        quorate: true,
        coordinator: Some("a".to_owned()),
        view: names(),
        electorate: names(),
        hosts: names().into_iter().map(member).collect(),
        workloads: vec![WorkloadStatus {
            name: "db".into(),
            desired: "running".into(),
            local_state: "stopped".into(),
            busy_hosts: vec!["b".into()],
            ..Default::default()
        }],
        fence_paths: vec![FencePathStatus {
            device: "bmc-b".into(),
            fenced_host: "b".into(),
            ..Default::default()
        }],
        journal: JournalStatus { is_writable: true, error: None },
        ..Status::default()
    }
}

/// Writes a token file in which each token's secret is the same as its name. The token `viewer` is read-only,
/// `admin` has the role of that name, and `old` has expired.
fn write_tokens(dir: &TempDir, names: &[&str]) {
    let token = |name: &&str| Token {
        name: (*name).to_owned(),
        role: match *name {
            "viewer" => TokenRole::View,
            "admin" => TokenRole::Admin,
            _ => TokenRole::Operate,
        },
        sha256: hash_secret(name),
        expires_at_unix_s: if *name == "old" { 1 } else { u64::MAX },
    };
    let tokens = TokenStore { tokens: names.iter().map(token).collect() };
    std::fs::write(dir.path().join("tokens.json"), serde_json::to_vec(&tokens).unwrap()).unwrap();
}

struct TestServer {
    dir: TempDir,
    app: Arc<App>,
    address: SocketAddr,
    tls: TlsConnector,
}

struct RawResponse {
    status: u16,
    /// The whole response, including the status line and the headers.
    text: String,
}

impl TestServer {
    /// Starts a server that does not poll its source, so it has only the reports that the test inserts.
    async fn start(source: ReportSource) -> Self {
        let dir = TempDir::new();
        write_tokens(&dir, &["viewer", "anna", "old"]);
        let identity = TlsIdentity::self_signed(&["127.0.0.1".to_owned()]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let app = App::new(source, dir.path().join("tokens.json"), dir.path());
        tokio::spawn(crate::server::serve(listener, identity.server_config().unwrap(), Arc::clone(&app)));
        let tls = TlsConnector::from(palisade_broker::tls::from_ca_pem(&identity.certificate).unwrap());
        Self { dir, app, address, tls }
    }

    /// Starts a server that has one report, and whose agent cannot be reached.
    async fn with_status(status: Status) -> Self {
        let server = Self::start(ReportSource::Agent("/nonexistent".into())).await;
        server.add_report(status);
        server
    }

    fn add_report(&self, status: Status) {
        let cluster = status.cluster.clone();
        let host = status.host.clone();
        let report = HostReport::new(status, Duration::from_secs(600), Instant::now());
        lock(&self.app.clusters).by_name.entry(cluster).or_default().reports.insert(host, report);
    }

    async fn connect(&self, source_ip: [u8; 4]) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((source_ip, 0).into()).unwrap();
        socket.connect(self.address).await.unwrap()
    }

    /// Sends one request. `request_line` is the method and the path, such as `GET /`.
    async fn request_from(
        &self,
        source_ip: [u8; 4],
        request_line: &str,
        headers: &[&str],
        body: &str,
    ) -> RawResponse {
        let mut stream =
            self.tls.connect(self.address.ip().into(), self.connect(source_ip).await).await.unwrap();
        let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
        let head = format!(
            "{request_line} HTTP/1.1\r\nhost: here\r\nconnection: close\r\ncontent-length: {}",
            body.len()
        );
        stream.write_all(format!("{head}\r\n{headers}\r\n{body}").as_bytes()).await.unwrap();
        let mut bytes = Vec::new();
        // The server may reset the connection, because it does not read the rest of an oversized request.
        drop(stream.read_to_end(&mut bytes).await);
        let text = String::from_utf8(bytes).unwrap();
        RawResponse {
            status: text.get(9..12).unwrap_or_else(|| panic!("{request_line}: no answer")).parse().unwrap(),
            text,
        }
    }

    async fn request(&self, request_line: &str, headers: &[&str], body: &str) -> RawResponse {
        self.request_from([127, 0, 0, 1], request_line, headers, body).await
    }

    /// Logs in, and returns a `Cookie` header for the session. The header also has an unrelated, non-ASCII
    /// cookie.
    async fn log_in(&self, token: &str) -> String {
        let response =
            self.request("POST /login", &[FORM_CONTENT, SAME_ORIGIN], &format!("token={token}")).await;
        let cookie = between(&response.text, "set-cookie: ", "\r\n");
        assert!(cookie.ends_with("; Path=/; Secure; HttpOnly; SameSite=Lax"), "{cookie}");
        format!("cookie: name=Jürgen; {}", between(cookie, "", ";"))
    }

    /// Returns how many requests the server has refused for this reason, according to its metrics.
    async fn error_count(&self, reason: &str) -> usize {
        let metrics = self.request_from([127, 0, 0, 9], "GET /metrics", &[VIEWER_TOKEN], "").await.text;
        between(&metrics, &format!("{{reason=\"{reason}\"}} "), "\n").parse().unwrap()
    }
}

// Request headers.
const FORM_CONTENT: &str = "content-type: application/x-www-form-urlencoded";
const JSON_CONTENT: &str = "content-type: application/json";
const SAME_ORIGIN: &str = "sec-fetch-site: same-origin";
const VIEWER_TOKEN: &str = "authorization: Bearer viewer";
const OPERATOR_TOKEN: &str = "authorization: bearer anna";

/// Returns the text between the first `before` and the following `after`.
fn between<'a>(text: &'a str, before: &str, after: &str) -> &'a str {
    let found = text.split_once(before).and_then(|(_, rest)| rest.split_once(after));
    found.unwrap_or_else(|| panic!("no `{before}` in {text}")).0
}

/// The end-to-end scenarios do not cover these tables, because their clusters have neither replicas nor
/// backups.
#[test]
fn the_workload_page_shows_replicas_and_backups() {
    palisade_testing::run_async(async {
        let mut status = palisade_testing::sample_status();
        status.jobs[0].workload = Some("db".into());
        let server = TestServer::with_status(status).await;
        let page = server.request("GET /workloads/db", &[&server.log_in("viewer").await], "").await.text;
        let cell_texts = |table: &str| {
            let rows =
                between(between(&page, &format!("aria-label=\"{table}\""), "</table>"), "<tbody", "</tbody>");
            let texts = rows.split('<').filter_map(|part| Some(part.split_once('>')?.1.trim()));
            texts.filter(|text| !text.is_empty()).collect::<Vec<_>>().join("|")
        };
        assert_eq!(cell_texts("Replication"), "a|primary|c|not in sync|3 MiB");
        assert_eq!(
            cell_texts("Backups"),
            "db|db|60 min ago|24 h ago|48.3 s|alarm|old backups were not deleted: the repository is locked by process 812 on c"
        );
        let response = server.request("GET /v1/backups", &[VIEWER_TOKEN], "").await.text;
        assert!(
            response.contains(r#""name":"db""#) && response.contains(r#""recovery_ms":48300"#),
            "{response}"
        );
    });
}
