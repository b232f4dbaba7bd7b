//! Tests of the local API, through its router or a real socket. A fake *run loop* stands in for the agent's
//! main loop. An *order* is an operator's command, such as "fence host b".
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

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

use super::routes::respond;
use super::*;
use crate::counters::Counters;
use crate::testing::agent::{run_unprivileged, sample_status, spawn_fake_agent, spawn_fake_run_loop};
use crate::testing::{TempDir, run_async};

mod monitoring;

const ROOT: ApiCaller = ApiCaller::local(0, Some(7));

fn api_state() -> (ApiState, mpsc::Receiver<ApiRequest>) {
    let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
    (ApiState::new(Default::default(), Default::default(), requests, PathBuf::from("/nonexistent")), receiver)
}

/// Passes a request to the router, and returns the status and the body of the response.
async fn call(
    state: &ApiState,
    caller: ApiCaller,
    method: Method,
    path: &str,
    body: &str,
) -> (StatusCode, String) {
    use http_body_util::BodyExt;
    let body = Full::new(Bytes::copy_from_slice(body.as_bytes()));
    let request = Request::builder().method(method).uri(path).body(body).unwrap();
    let (head, body) = respond(request, caller, state).await.into_parts();
    (head.status, String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap())
}

#[test]
fn any_user_can_read_the_status_and_root_can_give_orders() {
    run_async(async {
        let (state, receiver) = api_state();
        let mut received_orders = spawn_fake_run_loop(receiver);
        let (code, body) = call(&state, ApiCaller::local(1000, None), Method::GET, "/v1/status", "").await;
        assert_eq!(code, StatusCode::OK);
        assert_eq!(serde_json::from_str::<Status>(&body).unwrap(), sample_status());
        let order = r#"{"host":"b","reason":" disk on fire "}"#;
        let (code, body) = call(&state, ROOT, Method::POST, "/v1/fence", order).await;
        assert_eq!(
            (code, body.as_str()),
            (StatusCode::ACCEPTED, "{\"outcome\":\"accepted\",\"message\":\"fencing b\"}\n")
        );
        assert_eq!(
            received_orders.recv().await.unwrap(),
            "Fence b for 0 because disk on fire by root (process 7)"
        );
        // `/losses` only previews what an order would put at risk, and does not execute it.
        let drain_c = r#"{"host":"c","reason":"x"}"#;
        let (code, body) = call(&state, ROOT, Method::POST, "/v1/host/drain/losses", drain_c).await;
        assert_eq!((code, body.as_str()), (StatusCode::OK, "{\"losses\":[\"db stays on c\"]}\n"));
        assert!(received_orders.try_recv().is_err());
        let order = |host: &str| format!("{{\"host\":\"{host}\",\"reason\":\"x\"}}");
        assert_eq!(call(&state, ROOT, Method::POST, "/v1/fence", &order("c")).await.0, StatusCode::CONFLICT);
        assert_eq!(call(&state, ROOT, Method::POST, "/v1/fence", &order("q")).await.0, StatusCode::NOT_FOUND);
        // The fake run loop drops a `confirm` without answering, as a stopping agent does.
        let (code, body) = call(&state, ROOT, Method::POST, "/v1/confirm", &order("b")).await;
        assert_eq!(
            (code, body.as_str()),
            (StatusCode::SERVICE_UNAVAILABLE, "{\"error\":\"the agent is stopping\"}\n")
        );
    });
}

/// SAFE-7: an order from an unprivileged user does not even reach the run loop.
#[test]
fn orders_from_unprivileged_users_are_forbidden() {
    run_async(async {
        let (state, mut receiver) = api_state();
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
            let (code, body) = call(&state, ApiCaller::local(1000, Some(9)), Method::POST, path, order).await;
            assert_eq!(code, StatusCode::FORBIDDEN);
            assert_eq!(
                body,
                "{\"error\":\"only root may run this command, and you are uid 1000 (process 9)\"}\n"
            );
        }
        assert!(receiver.try_recv().is_err());
    });
}

#[test]
fn invalid_requests_are_rejected_before_they_reach_the_run_loop() {
    run_async(async {
        let (state, mut receiver) = api_state();
        let long_reason = format!(r#"{{"host":"b","reason":"{}"}}"#, "x".repeat(501));
        let oversized_body = format!(r#"{{"host":"b","reason":"{}"}}"#, "x".repeat(5000));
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
            (Method::POST, "/v1/fence", &long_reason, StatusCode::BAD_REQUEST),
            (Method::POST, "/v1/fence", &oversized_body, StatusCode::PAYLOAD_TOO_LARGE),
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
            let (actual_code, body) = call(&state, ROOT, method.clone(), path, body).await;
            assert_eq!(actual_code, code, "{method} {path}: {body}");
            assert!(body.starts_with("{\"error\":\""), "{method} {path}: {body}");
        }
        assert!(receiver.try_recv().is_err());
    });
}

#[test]
fn a_full_request_queue_is_reported_as_busy() {
    run_async(async {
        let (state, _receiver) = api_state();
        for _ in 0..MAX_QUEUED_REQUESTS {
            let (reply, _) = tokio::sync::oneshot::channel();
            state.requests.try_send(ApiRequest::Status { reply }).unwrap();
        }
        let (code, body) = call(&state, ROOT, Method::GET, "/healthz", "").await;
        assert_eq!(
            (code, body.as_str()),
            (StatusCode::SERVICE_UNAVAILABLE, "{\"error\":\"the agent is busy. Try again\"}\n")
        );
    });
}

#[test]
fn the_health_readiness_and_metrics_routes_respond() {
    run_async(async {
        let (state, receiver) = api_state();
        let _received_orders = spawn_fake_run_loop(receiver);
        assert_eq!(call(&state, ROOT, Method::GET, "/healthz", "").await, (StatusCode::OK, "ok\n".into()));
        assert_eq!(call(&state, ROOT, Method::GET, "/ready", "").await, (StatusCode::OK, "ready\n".into()));
        let (_, text) = call(&state, ROOT, Method::GET, "/metrics", "").await;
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
            assert!(text.lines().any(|actual| actual == line), "no {line:?} in:\n{text}");
        }
        assert!(!text.contains("palisade_fence_path"), "a metric without a value is left out:\n{text}");
    });
}

/// Uses the real socket and the command line's client, so this also covers the socket's mode and the peer
/// credentials.
#[test]
#[ignore = "needs root"]
fn the_socket_still_serves_requests_after_receiving_garbage() {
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
        let mut received_orders = spawn_fake_run_loop(receiver);
        let state = ApiState::new(Default::default(), Default::default(), requests, dir.path().to_owned());
        tokio::spawn(serve(listener, Arc::new(state)));
        let answers = tokio::task::spawn_blocking(move || {
            for garbage in [
                &b"\0\xff\0\xff\r\n\r\n"[..],
                b"GET",
                &[b'A'; 100_000],
                b"POST /v1/fence HTTP/1.1\r\n\r\n",
                b"",
            ] {
                let mut stream = UnixStream::connect(&path).unwrap();
                // The agent may close the connection before all of the garbage is written.
                drop(stream.write_all(garbage).and_then(|()| stream.shutdown(std::net::Shutdown::Write)));
                drop(stream.read_to_end(&mut Vec::new()));
            }
            let order = br#"{"host":"b","reason":"x"}"#;
            (
                palisade_client::send_request(&path, "/v1/status", None).unwrap(),
                palisade_client::send_request(&path, "/v1/fence", Some(order)).unwrap(),
            )
        });
        let (status_response, fence_response) = answers.await.unwrap();
        assert_eq!(serde_json::from_slice::<Status>(&status_response.body).unwrap(), sample_status());
        assert_eq!(fence_response.status, 202, "this test needs root");
        let expected = format!("Fence b for 0 because x by root (process {})", std::process::id());
        assert_eq!(received_orders.recv().await.unwrap(), expected);
    });
}

#[test]
#[ignore = "needs root"]
fn idle_connections_of_an_unprivileged_user_do_not_lock_root_out() {
    let dir = TempDir::new();
    let path = spawn_fake_agent(&dir);
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666)).unwrap();
    let order = br#"{"host":"b","reason":"x"}"#;
    let assert_overloaded = |answer: palisade_client::AgentResponse| {
        let body = String::from_utf8(answer.body).unwrap();
        assert_eq!(answer.status, 503, "{body}");
        assert!(body.starts_with("{\"error\":\"the agent has too many open connections"), "{body}");
    };
    let socket = path.clone();
    let (idle_connections, response) = run_unprivileged(move || {
        let idle_connections: Vec<UnixStream> =
            (0..60).map(|_| UnixStream::connect(&socket).unwrap()).collect();
        (idle_connections, palisade_client::send_request(&socket, "/v1/status", None))
    });
    assert_overloaded(response.unwrap());
    assert_eq!(palisade_client::send_request(&path, "/v1/fence", Some(order)).unwrap().status, 202);
    // The connections reserved for root are limited too.
    let root_connections: Vec<UnixStream> = (0..4).map(|_| UnixStream::connect(&path).unwrap()).collect();
    assert_overloaded(palisade_client::send_request(&path, "/v1/fence", Some(order)).unwrap());
    drop((idle_connections, root_connections));
}

#[test]
fn a_second_journal_scan_is_rejected_while_the_first_one_hangs() {
    let dir = TempDir::new();
    let journal = dir.path().join("journal-000000000001.jsonl");
    // A FIFO simulates a hung disk, because reading it blocks for as long as a writer has it open.
    nix::unistd::mkfifo(&journal, nix::sys::stat::Mode::S_IRWXU).unwrap();
    run_async(async {
        let (requests, _receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let state = ApiState::new(Default::default(), Default::default(), requests, dir.path().to_owned());
        let read_journal = || call(&state, ROOT, Method::GET, "/v1/why", "");
        let request_during_hang = async {
            let mut options = std::fs::File::options();
            std::os::unix::fs::OpenOptionsExt::custom_flags(options.write(true), nix::libc::O_NONBLOCK);
            let fifo_writer = loop {
                match options.open(&journal) {
                    Ok(file) => break file,
                    Err(_) => tokio::task::yield_now().await,
                }
            };
            let second_response =
                tokio::time::timeout(std::time::Duration::from_secs(5), read_journal()).await;
            drop(fifo_writer);
            second_response
        };
        let ((code, _), second_response) = tokio::join!(read_journal(), request_during_hang);
        assert_eq!(code, StatusCode::OK);
        let (code, message) = second_response.expect("the second one hangs as well");
        assert!(code == StatusCode::SERVICE_UNAVAILABLE && message.contains("Try again"), "{code} {message}");
    });
}

/// SAFE-7: the unauthenticated monitoring port serves metrics, but neither orders nor the audit log.
#[test]
#[ignore = "needs curl"]
fn safe_7_the_monitoring_port_serves_metrics_and_rejects_orders() {
    run_async(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let mut received_orders = spawn_fake_run_loop(receiver);
        let state = ApiState::new(Default::default(), Default::default(), requests, PathBuf::new());
        tokio::spawn(super::server::serve_monitoring(listener, Arc::new(state)));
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
        assert!(received_orders.try_recv().is_err(), "an order came through");
    });
}

/// promtool checks the conventions for names, units, help texts and types.
#[test]
#[ignore = "needs prometheus"]
fn the_metrics_pass_the_checks_of_promtool() {
    let mut status = sample_status();
    let subject = AlarmSubject { workload: Some("db".to_owned()), ..AlarmSubject::default() };
    status.add_alarm_about(AlarmCode::RunsNowhere, subject, "db runs nowhere".to_owned());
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
        assert!(text.lines().any(|actual| actual == line), "no {line:?} in:\n{text}");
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
    let message = [output.stdout, output.stderr].concat();
    assert!(output.status.success() && message.is_empty(), "{}", String::from_utf8_lossy(&message));
}

#[test]
#[ignore = "needs root"]
fn the_client_reports_that_no_agent_is_running() {
    let dir = TempDir::new();
    let message = palisade_client::send_request(&dir.path().join("agent.sock"), "/v1/status", None)
        .unwrap_err()
        .to_string();
    assert!(message.contains("no agent runs on this host. "), "{message}");
    assert!(std::fs::metadata(dir.path()).unwrap().uid() == 0, "this test needs root");
}

proptest! {
    #[test]
    fn parsing_an_arbitrary_response_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        drop(palisade_client::parse_response(&bytes));
        let mut answer = b"HTTP/1.1 ".to_vec();
        answer.extend(bytes);
        answer.extend(b"\r\n\r\n");
        drop(palisade_client::parse_response(&answer));
    }
}
