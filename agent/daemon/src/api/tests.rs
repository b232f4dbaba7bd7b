//! The API as its callers meet it: a real socket, a run loop of the test's.

use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode};
use palisade_core::record::{AlarmCode, AlarmSubject};
use palisade_core::status::Status;
use proptest::prelude::*;
use tokio::sync::mpsc;

use super::routes::{ApiState, respond};
use super::*;
use crate::counters::Counters;
use crate::testing::agent::{run_unprivileged, sample_status, spawn_fake_agent, spawn_fake_run_loop};
use crate::testing::{TempDir, run_async};

mod monitoring;

const ROOT: ApiCaller = ApiCaller::local(0, Some(7));

fn shared() -> (ApiState, mpsc::Receiver<ApiRequest>) {
    let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
    (ApiState::new(Default::default(), Default::default(), requests, PathBuf::from("/nonexistent")), receiver)
}

async fn call(
    shared: &ApiState,
    caller: ApiCaller,
    method: Method,
    path: &str,
    body: &str,
) -> (StatusCode, String) {
    use http_body_util::BodyExt;
    let body = Full::new(Bytes::copy_from_slice(body.as_bytes()));
    let request = Request::builder().method(method).uri(path).body(body).unwrap();
    let (head, body) = respond(request, caller, shared).await.into_parts();
    (head.status, String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap())
}

#[test]
fn an_operator_orders_and_a_reader_reads() {
    run_async(async {
        let (shared, receiver) = shared();
        let mut told = spawn_fake_run_loop(receiver);
        let (code, body) = call(&shared, ApiCaller::local(1000, None), Method::GET, "/v1/status", "").await;
        assert_eq!(code, StatusCode::OK);
        assert_eq!(serde_json::from_str::<Status>(&body).unwrap(), sample_status());
        let order = r#"{"host":"b","reason":" disk on fire "}"#;
        let (code, body) = call(&shared, ROOT, Method::POST, "/v1/fence", order).await;
        assert_eq!(
            (code, body.as_str()),
            (StatusCode::ACCEPTED, "{\"outcome\":\"accepted\",\"message\":\"fencing b\"}\n")
        );
        assert_eq!(told.recv().await.unwrap(), "Fence b for 0 because disk on fire by root (process 7)");
        // Asked what an order would take away, the agent gives no order.
        let last = r#"{"host":"c","reason":"x"}"#;
        let (code, body) = call(&shared, ROOT, Method::POST, "/v1/host/drain/losses", last).await;
        assert_eq!((code, body.as_str()), (StatusCode::OK, "{\"losses\":[\"db stays on c\"]}\n"));
        assert!(told.try_recv().is_err());
        let order = |host: &str| format!("{{\"host\":\"{host}\",\"reason\":\"x\"}}");
        assert_eq!(call(&shared, ROOT, Method::POST, "/v1/fence", &order("c")).await.0, StatusCode::CONFLICT);
        assert_eq!(
            call(&shared, ROOT, Method::POST, "/v1/fence", &order("q")).await.0,
            StatusCode::NOT_FOUND
        );
        // The run loop above drops a `confirm` unanswered, as a stopping agent does.
        let (code, body) = call(&shared, ROOT, Method::POST, "/v1/confirm", &order("b")).await;
        assert_eq!(
            (code, body.as_str()),
            (StatusCode::SERVICE_UNAVAILABLE, "{\"error\":\"the agent is stopping\"}\n")
        );
    });
}

/// SAFE-7: who may not order changes nothing; the run loop does not even hear of it.
#[test]
fn only_root_orders() {
    run_async(async {
        let (shared, mut receiver) = shared();
        let order = r#"{"host":"b","reason":"x"}"#;
        for path in [
            "/v1/fence",
            "/v1/unfence",
            "/v1/confirm",
            "/v1/disarm",
            "/v1/arm",
            "/v1/host/drain",
            "/v1/host/undrain",
            "/v1/maintenance/on",
            "/v1/maintenance/off",
            "/v1/workload/stop",
            "/v1/workload/start",
            "/v1/reload",
        ] {
            let (code, body) =
                call(&shared, ApiCaller::local(1000, Some(9)), Method::POST, path, order).await;
            assert_eq!(code, StatusCode::FORBIDDEN);
            assert_eq!(
                body,
                "{\"error\":\"only root may give commands, and you are uid 1000 (process 9)\"}\n"
            );
        }
        assert!(receiver.try_recv().is_err());
    });
}

#[test]
fn what_makes_no_sense_is_refused_before_the_run_loop() {
    run_async(async {
        let (shared, mut receiver) = shared();
        let long = format!(r#"{{"host":"b","reason":"{}"}}"#, "x".repeat(501));
        let huge = format!(r#"{{"host":"b","reason":"{}"}}"#, "x".repeat(5000));
        for (method, path, body, code) in [
            (Method::GET, "/", "", StatusCode::NOT_FOUND),
            (Method::GET, "/v1/fence", "", StatusCode::METHOD_NOT_ALLOWED),
            (Method::POST, "/v1/status", "", StatusCode::METHOD_NOT_ALLOWED),
            (Method::POST, "/v1/fence", "", StatusCode::BAD_REQUEST),
            (Method::POST, "/v1/fence", "[]", StatusCode::BAD_REQUEST),
            (Method::POST, "/v1/fence", r#"{"host":"b"}"#, StatusCode::BAD_REQUEST),
            (Method::POST, "/v1/fence", r#"{"host":"b","reason":"x","force":true}"#, StatusCode::BAD_REQUEST),
            (
                Method::POST,
                "/v1/fence",
                r#"{"host":"b","reason":"x","statement":"y"}"#,
                StatusCode::BAD_REQUEST,
            ),
            (Method::POST, "/v1/fence", r#"{"host":"b","reason":" "}"#, StatusCode::BAD_REQUEST),
            (Method::POST, "/v1/fence", r#"{"host":"b","reason":"a\nb"}"#, StatusCode::BAD_REQUEST),
            (Method::POST, "/v1/fence", r#"{"host":"../b","reason":"x"}"#, StatusCode::BAD_REQUEST),
            (Method::POST, "/v1/fence", &long, StatusCode::BAD_REQUEST),
            (Method::POST, "/v1/fence", &huge, StatusCode::PAYLOAD_TOO_LARGE),
            (Method::POST, "/v1/disarm", r#"{"length_ms":0,"reason":"x"}"#, StatusCode::BAD_REQUEST),
            (Method::POST, "/v1/arm", r#"{"length_ms":5,"reason":"x"}"#, StatusCode::BAD_REQUEST),
            (Method::POST, "/v1/disarm", r#"{"length_ms":-5,"reason":"x"}"#, StatusCode::BAD_REQUEST),
            (Method::POST, "/v1/disarm", r#"{"length_ms":5,"reason":" "}"#, StatusCode::BAD_REQUEST),
            (
                Method::POST,
                "/v1/disarm",
                r#"{"host":"b","length_ms":5,"reason":"x"}"#,
                StatusCode::BAD_REQUEST,
            ),
            (Method::POST, "/v1/maintenance/on", r#"{"host":"b","reason":"x"}"#, StatusCode::BAD_REQUEST),
            (
                Method::POST,
                "/v1/maintenance/off",
                r#"{"host":"b","reason":"x","length_ms":5}"#,
                StatusCode::BAD_REQUEST,
            ),
            (Method::POST, "/v1/reload", r#"{"reason":"a\nb"}"#, StatusCode::BAD_REQUEST),
            (Method::GET, "/v1/why?host=..%2f", "", StatusCode::BAD_REQUEST),
            (Method::GET, "/v1/why?host=b&x=y", "", StatusCode::BAD_REQUEST),
            (Method::GET, "/v1/why/marks?names=a,,b", "", StatusCode::BAD_REQUEST),
            (Method::GET, "/v1/why/marks?names=a,b", "", StatusCode::INTERNAL_SERVER_ERROR),
            (Method::GET, "/v1/records?from=x", "", StatusCode::BAD_REQUEST),
            (Method::GET, "/v1/why", "", StatusCode::INTERNAL_SERVER_ERROR),
        ] {
            let (said, body) = call(&shared, ROOT, method.clone(), path, body).await;
            assert_eq!(said, code, "{method} {path}: {body}");
            assert!(body.starts_with("{\"error\":\""), "{method} {path}: {body}");
        }
        assert!(receiver.try_recv().is_err());
    });
}

#[test]
fn a_busy_agent_says_so() {
    run_async(async {
        let (shared, _receiver) = shared();
        for _ in 0..MAX_QUEUED_REQUESTS {
            let (reply, _) = tokio::sync::oneshot::channel();
            shared.requests.try_send(ApiRequest::Status { reply }).unwrap();
        }
        let (code, body) = call(&shared, ROOT, Method::GET, "/healthz", "").await;
        assert_eq!(
            (code, body.as_str()),
            (StatusCode::SERVICE_UNAVAILABLE, "{\"error\":\"the agent is busy. Try again\"}\n")
        );
    });
}

#[test]
fn monitoring_gets_health_readiness_and_metrics() {
    run_async(async {
        let (shared, receiver) = shared();
        let _told = spawn_fake_run_loop(receiver);
        assert_eq!(call(&shared, ROOT, Method::GET, "/healthz", "").await, (StatusCode::OK, "ok\n".into()));
        assert_eq!(call(&shared, ROOT, Method::GET, "/ready", "").await, (StatusCode::OK, "ready\n".into()));
        let (_, text) = call(&shared, ROOT, Method::GET, "/metrics", "").await;
        for line in [
            "# TYPE palisade_quorate gauge",
            "palisade_quorate 1",
            "palisade_host_state{host=\"b\",state=\"dead\"} 1",
            "palisade_host_heard_seconds{host=\"b\"} 1.234",
            "palisade_workload_running{workload=\"db\"} 1",
            "palisade_workload_answers{workload=\"db\"} 1",
            "palisade_copy_complete{workload=\"db\",host=\"c\"} 0",
            "palisade_copy_primary{workload=\"db\",host=\"a\"} 1",
            "palisade_copy_behind_bytes{workload=\"db\",host=\"c\"} 3145728",
            "palisade_copy_single_seconds{workload=\"db\"} 12.000",
            "palisade_witness_proven_seconds 0.350",
            "palisade_packets_dropped_total{reason=\"forged\"} 0",
        ] {
            assert!(text.lines().any(|said| said == line), "no {line:?} in:\n{text}");
        }
        assert!(!text.contains("palisade_fence_path"), "a metric without a value is left out:\n{text}");
    });
}

/// Through the socket, with the command line's own client: the file's mode, the kernel's word on who asks, garbage.
#[test]
#[ignore = "needs root"]
fn the_socket_serves_and_outlives_garbage() {
    let dir = TempDir::new();
    let path = dir.path().join("agent.sock");
    run_async(async {
        // The socket of a dead agent is replaced.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let listener = bind(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
        let error = bind(&path).unwrap_err();
        assert!(error.to_string().contains("another agent is already running"), "{error}");
        let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let mut told = spawn_fake_run_loop(receiver);
        let shared = ApiState::new(Default::default(), Default::default(), requests, dir.path().to_owned());
        tokio::spawn(serve(listener, Arc::new(shared)));
        let answers = tokio::task::spawn_blocking(move || {
            for garbage in [
                &b"\0\xff\0\xff\r\n\r\n"[..],
                b"GET",
                &[b'A'; 100_000],
                b"POST /v1/fence HTTP/1.1\r\n\r\n",
                b"",
            ] {
                let mut stream = UnixStream::connect(&path).unwrap();
                // It may hang up in the middle of this.
                drop(stream.write_all(garbage).and_then(|()| stream.shutdown(std::net::Shutdown::Write)));
                drop(stream.read_to_end(&mut Vec::new()));
            }
            let order = br#"{"host":"b","reason":"x"}"#;
            (
                palisade_client::send_request(&path, "/v1/status", None).unwrap(),
                palisade_client::send_request(&path, "/v1/fence", Some(order)).unwrap(),
            )
        });
        let (seen, fenced) = answers.await.unwrap();
        assert_eq!(serde_json::from_slice::<Status>(&seen.body).unwrap(), sample_status());
        assert_eq!(fenced.status, 202, "this test needs root");
        let expected = format!("Fence b for 0 because x by root (process {})", std::process::id());
        assert_eq!(told.recv().await.unwrap(), expected);
    });
}

#[test]
#[ignore = "needs root"]
fn who_says_nothing_keeps_no_operator_out() {
    let dir = TempDir::new();
    let path = spawn_fake_agent(&dir);
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666)).unwrap();
    let order = br#"{"host":"b","reason":"x"}"#;
    let no_place = |answer: palisade_client::AgentResponse| {
        let said = String::from_utf8(answer.body).unwrap();
        assert_eq!(answer.status, 503, "{said}");
        assert!(said.starts_with("{\"error\":\"the agent has too many open connections"), "{said}");
    };
    let socket = path.clone();
    let (idle, told) = run_unprivileged(move || {
        let idle: Vec<UnixStream> = (0..60).map(|_| UnixStream::connect(&socket).unwrap()).collect();
        (idle, palisade_client::send_request(&socket, "/v1/status", None))
    });
    no_place(told.unwrap());
    assert_eq!(palisade_client::send_request(&path, "/v1/fence", Some(order)).unwrap().status, 202);
    // Root's own are not without end, and whoever finds none is told so.
    let of_root: Vec<UnixStream> = (0..4).map(|_| UnixStream::connect(&path).unwrap()).collect();
    no_place(palisade_client::send_request(&path, "/v1/fence", Some(order)).unwrap());
    drop((idle, of_root));
}

#[test]
fn a_disk_that_hangs_takes_one_thread_of_those_who_ask_why() {
    let dir = TempDir::new();
    let journal = dir.path().join("journal-000000000001.jsonl");
    // Reading it blocks for as long as somebody could write.
    nix::unistd::mkfifo(&journal, nix::sys::stat::Mode::S_IRWXU).unwrap();
    run_async(async {
        let (requests, _receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let shared = ApiState::new(Default::default(), Default::default(), requests, dir.path().to_owned());
        let why = || call(&shared, ROOT, Method::GET, "/v1/why", "");
        let hung = async {
            let mut options = std::fs::File::options();
            std::os::unix::fs::OpenOptionsExt::custom_flags(options.write(true), nix::libc::O_NONBLOCK);
            let disk = loop {
                match options.open(&journal) {
                    Ok(file) => break file,
                    Err(_) => tokio::task::yield_now().await,
                }
            };
            let second = tokio::time::timeout(std::time::Duration::from_secs(5), why()).await;
            drop(disk);
            second
        };
        let ((code, _), second) = tokio::join!(why(), hung);
        assert_eq!(code, StatusCode::OK);
        let (code, said) = second.expect("the second one hangs as well");
        assert!(code == StatusCode::SERVICE_UNAVAILABLE && said.contains("Try again"), "{code} {said}");
    });
}

/// With curl, as people look; and no order gets in this way.
#[test]
#[ignore = "needs curl"]
fn safe_7_monitoring_over_tcp_reads_and_orders_nothing() {
    run_async(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let mut told = spawn_fake_run_loop(receiver);
        let shared = ApiState::new(Default::default(), Default::default(), requests, PathBuf::new());
        tokio::spawn(super::server::serve_monitoring(listener, Arc::new(shared)));
        let curl = move |arguments: &[&str], path: &str| {
            let mut command = tokio::process::Command::new("curl");
            command.args(["--silent", "--write-out", " %{http_code}"]).args(arguments);
            let output = command.arg(format!("http://127.0.0.1:{port}{path}")).output();
            async { String::from_utf8(output.await.expect("curl is not installed").stdout).unwrap() }
        };
        assert_eq!(curl(&[], "/healthz").await, "ok\n 200");
        assert_eq!(curl(&[], "/ready").await, "ready\n 200");
        assert_eq!(curl(&[], "/workload/db").await, "running\n 200");
        assert!(curl(&[], "/workload/web").await.ends_with(" 404"));
        let text = curl(&[], "/metrics").await;
        assert!(text.contains("\npalisade_quorum_margin 0\n"), "{text}");
        let text = curl(&[], "/metrics/global").await;
        let global: serde_json::Value = serde_json::from_str(text.strip_suffix(" 200").unwrap()).unwrap();
        assert_eq!((&global["schema"], &global["quorum_margin"]), (&1.into(), &0.into()), "{text}");
        assert_eq!(global["readiness"]["parts"][0]["part"], "quorum");
        assert_eq!(global["verdict"]["condition"], "alarm");
        let order = ["--data", r#"{"host":"b","reason":"x"}"#];
        for path in ["/v1/fence", "/v1/confirm", "/v1/unfence", "/v1/workload/stop", "/v1/workload/start"] {
            assert!(curl(&order, path).await.ends_with(" 404"), "{path}");
        }
        for path in ["/v1/status", "/v1/why", "/v1/why/marks", "/v1/records", "/"] {
            assert!(curl(&[], path).await.ends_with(" 404"), "{path}");
        }
        assert!(curl(&order, "/metrics").await.ends_with(" 405"));
        assert!(told.try_recv().is_err(), "an order came through");
    });
}

/// promtool knows the conventions: names, units, help, types.
#[test]
#[ignore = "needs prometheus"]
fn promtool_finds_nothing_to_say_about_the_metrics() {
    let mut status = sample_status();
    let about = AlarmSubject { workload: Some("db".to_owned()), ..AlarmSubject::default() };
    status.add_alarm_about(AlarmCode::RunsNowhere, about, "db runs nowhere".to_owned());
    status.add_alarm(AlarmCode::LinkClosed, "link 1".to_owned());
    status.add_alarm(AlarmCode::LinkClosed, "link 2".to_owned());
    let text = super::metrics::format_prometheus(
        &MemberStatuses::default().with_verdict(status),
        &Default::default(),
    ) + &Counters::default().format_prometheus();
    for line in [
        "palisade_alarms_by_code{code=\"runs_nowhere\",workload=\"db\"} 1",
        "palisade_alarms_by_code{code=\"link_closed\",host=\"a\"} 2",
    ] {
        assert!(text.lines().any(|said| said == line), "no {line:?} in:\n{text}");
    }
    let mut promtool = std::process::Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .expect("promtool is not installed: apt-get install prometheus");
    promtool.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    let output = promtool.wait_with_output().unwrap();
    let said = [output.stdout, output.stderr].concat();
    assert!(output.status.success() && said.is_empty(), "{}", String::from_utf8_lossy(&said));
}

#[test]
#[ignore = "needs root"]
fn a_client_without_an_agent_is_told_what_to_do() {
    let dir = TempDir::new();
    let said = palisade_client::send_request(&dir.path().join("agent.sock"), "/v1/status", None)
        .unwrap_err()
        .to_string();
    assert!(said.contains("no agent runs on this host. "), "{said}");
    assert!(std::fs::metadata(dir.path()).unwrap().uid() == 0, "this test needs root");
}

proptest! {
    #[test]
    fn no_answer_of_a_stranger_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        drop(palisade_client::parse_response(&bytes));
        let mut answer = b"HTTP/1.1 ".to_vec();
        answer.extend(bytes);
        answer.extend(b"\r\n\r\n");
        drop(palisade_client::parse_response(&answer));
    }
}
