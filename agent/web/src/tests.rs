//! The server as its clients meet it, over TLS on loopback. The scenarios `web-page` and `web-fleet` add real agents and a browser.

mod fleet;
mod guards;
mod no_quorum;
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

/// The report of one of the hosts a, b and c, while all is well.
pub(crate) fn well(cluster: &str, host: &str) -> Status {
    let names = || ["a", "b", "c"].map(str::to_owned).to_vec();
    let member = |name| HostStatus {
        name,
        state: "member".into(),
        heard_ago_ms: Some(90),
        health: Some("healthy".into()),
        ..HostStatus::default()
    };
    let (desired, here) = ("running".into(), "stopped".into());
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
            desired,
            local_state: here,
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

/// Each token is its own name.
fn write_tokens(dir: &TempDir, names: &[&str]) {
    let token = |name: &&str| Token {
        name: (*name).to_owned(),
        role: if *name == "viewer" { TokenRole::View } else { TokenRole::Operate },
        sha256: hash_secret(name),
        expires_at_unix_s: if *name == "old" { 1 } else { u64::MAX },
    };
    let tokens = TokenStore { tokens: names.iter().map(token).collect() };
    std::fs::write(dir.path().join("tokens.json"), serde_json::to_vec(&tokens).unwrap()).unwrap();
}

struct Server {
    dir: TempDir,
    app: Arc<App>,
    address: SocketAddr,
    tls: TlsConnector,
}

struct Answer {
    status: u16,
    /// With the head.
    text: String,
}

impl Server {
    /// No reports arrive by themselves.
    async fn start(source: ReportSource) -> Self {
        let dir = TempDir::new();
        write_tokens(&dir, &["viewer", "anna", "old"]);
        let identity = TlsIdentity::self_signed(&["127.0.0.1".to_owned()]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, app) =
            (listener.local_addr().unwrap(), App::new(source, dir.path().join("tokens.json"), dir.path()));
        tokio::spawn(crate::server::serve(listener, identity.server_config().unwrap(), Arc::clone(&app)));
        let tls = TlsConnector::from(palisade_broker::tls::from_ca_pem(&identity.certificate).unwrap());
        Self { dir, app, address, tls }
    }

    /// A server whose agent has reported once, and is gone.
    async fn with(status: Status) -> Self {
        let server = Self::start(ReportSource::Agent("/nonexistent".into())).await;
        let (cluster, host) = (status.cluster.clone(), status.host.clone());
        let report = HostReport::new(status, Duration::from_secs(600), Instant::now());
        lock(&server.app.clusters).by_name.entry(cluster).or_default().reports.insert(host, report);
        server
    }

    async fn connect(&self, from: [u8; 4]) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((from, 0).into()).unwrap();
        socket.connect(self.address).await.unwrap()
    }

    /// `line` is the method and the path.
    async fn ask_from(&self, from: [u8; 4], line: &str, headers: &[&str], body: &str) -> Answer {
        let mut stream = self.tls.connect(self.address.ip().into(), self.connect(from).await).await.unwrap();
        let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
        let head =
            format!("{line} HTTP/1.1\r\nhost: here\r\nconnection: close\r\ncontent-length: {}", body.len());
        stream.write_all(format!("{head}\r\n{headers}\r\n{body}").as_bytes()).await.unwrap();
        let mut whole = Vec::new();
        // The server does not read the rest of a request that is too large.
        drop(stream.read_to_end(&mut whole).await);
        let text = String::from_utf8(whole).unwrap();
        Answer {
            status: text.get(9..12).unwrap_or_else(|| panic!("{line}: no answer")).parse().unwrap(),
            text,
        }
    }

    async fn ask(&self, line: &str, headers: &[&str], body: &str) -> Answer {
        self.ask_from([127, 0, 0, 1], line, headers, body).await
    }

    /// The header with the cookie of a new session.
    async fn log_in(&self, token: &str) -> String {
        let answer = self.ask("POST /login", &[FORM, OWN], &format!("token={token}")).await;
        let cookie = between(&answer.text, "set-cookie: ", "\r\n");
        assert!(cookie.ends_with("; Path=/; Secure; HttpOnly; SameSite=Lax"), "{cookie}");
        format!("cookie: name=Jürgen; {}", between(cookie, "", ";"))
    }

    async fn refused(&self, reason: &str) -> usize {
        let metrics = self.ask_from([127, 0, 0, 9], "GET /metrics", &[VIEWER], "").await.text;
        between(&metrics, &format!("{{reason=\"{reason}\"}} "), "\n").parse().unwrap()
    }
}

const FORM: &str = "content-type: application/x-www-form-urlencoded";
const JSON: &str = "content-type: application/json";
const OWN: &str = "sec-fetch-site: same-origin";
const VIEWER: &str = "authorization: Bearer viewer";
const ANNA: &str = "authorization: bearer anna";

fn between<'a>(text: &'a str, before: &str, after: &str) -> &'a str {
    let found = text.split_once(before).and_then(|(_, rest)| rest.split_once(after));
    found.unwrap_or_else(|| panic!("no `{before}` in {text}")).0
}

/// The scenarios of the page have neither copies nor backups.
#[test]
fn copies_and_backups_are_shown() {
    palisade_testing::run_async(async {
        let mut status = palisade_testing::sample_status();
        status.jobs[0].workload = Some("db".into());
        let server = Server::with(status).await;
        let page = server.ask("GET /workloads/db", &[&server.log_in("viewer").await], "").await.text;
        let words = |table: &str| {
            let rows =
                between(between(&page, &format!("aria-label=\"{table}\""), "</table>"), "<tbody", "</tbody>");
            let texts = rows.split('<').filter_map(|part| Some(part.split_once('>')?.1.trim()));
            texts.filter(|text| !text.is_empty()).collect::<Vec<_>>().join("|")
        };
        assert_eq!(words("Replication"), "a|primary|c|not in sync|3 MiB");
        assert_eq!(
            words("Backups"),
            "db|db|60 min ago|24 h ago|48.3 s|alarm|old backups were not deleted: the repository is locked by process 812 on c"
        );
        let answer = server.ask("GET /v1/backups", &[VIEWER], "").await.text;
        assert!(answer.contains(r#""name":"db""#) && answer.contains(r#""recovery_ms":48300"#), "{answer}");
    });
}
