//! Whatever a local process writes into the agent's socket, and whatever answers the command line there.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a fuzz test panics when a check fails"
)]

use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use palisade_config::OrderKind;
use palisade_core::status::Status;
use palisade_journal::fuzz::sample_journal;
use palisade_proto::fuzz::{FuzzInput, assert_printable};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use super::routes::ApiState;
use super::*;

/// The longest answer to a request in these runs: a status of three hosts, or the counters.
const ANSWER_MAX: usize = 32 * 1024;
/// More than a head and a body may have together.
const MORE: usize = 16 * 1024;
const STATUSES: [u16; 10] = [200, 202, 400, 403, 404, 405, 409, 413, 431, 503];

pub(super) fn runtime() -> &'static Runtime {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().expect("no runtime")
    })
}

/// A journal for `why` to read.
fn journal_dir() -> PathBuf {
    static MADE: OnceLock<PathBuf> = OnceLock::new();
    let make = || {
        let dir = std::env::temp_dir().join("palisade-fuzz-why");
        std::fs::create_dir_all(&dir).expect("cannot make a directory for the journal");
        std::fs::write(dir.join("journal-000000000001.jsonl"), sample_journal()).expect("no journal");
        dir
    };
    MADE.get_or_init(make).clone()
}

/// Any bytes get one well-formed answer or none; an order gets through only from root, with a name and a reason of one line;
/// nothing else reaches the run loop.
///
/// # Panics
/// If not.
pub fn local_api(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    let mode = bytes.read_u8();
    if let Some(answer) = palisade_client::parse_response(bytes.rest()) {
        assert!(answer.body.len() + 12 <= bytes.rest().len());
    }
    drop(serde_json::from_slice::<Status>(bytes.rest()));
    let caller = ApiCaller::local(if mode & 1 == 0 { 0 } else { 1000 }, Some(7));
    let request = if mode & 2 == 0 { bytes.rest().to_vec() } else { order(&mut bytes) };
    let (answer, orders) = runtime().block_on(converse(&request, mode & 4 == 0, caller));
    assert!(answer.len() <= ANSWER_MAX, "the API's answer is too long: {} bytes", answer.len());
    orders.iter().for_each(check_order);
    if answer.is_empty() {
        return assert!(orders.is_empty(), "the API accepted an order, but did not answer");
    }
    // The command line never asks whether to go on; who does is told first, and answered then.
    let answer = answer.strip_prefix(b"HTTP/1.1 100 Continue\r\n\r\n").unwrap_or(&answer);
    // Who asks by HTTP/1.0 is answered so; the command line never does.
    let answer =
        answer.strip_prefix(b"HTTP/1.0").map_or(answer.to_vec(), |rest| [b"HTTP/1.1", rest].concat());
    let said =
        palisade_client::parse_response(&answer).expect("the command line cannot read the API's answer");
    assert!(STATUSES.contains(&said.status), "status {}", said.status);
    let taken = said.status == 202 || said.status == 409;
    assert!(orders.len() <= 1 && (orders.len() == 1 || !taken), "{} orders", orders.len());
}

/// SAFE-7: an order comes from root, and has a name and a reason of one line.
pub(super) fn check_order(order: &OperatorOrder) {
    let name = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    assert_eq!(order.caller.uid, 0, "the API accepted an order from a user other than root (SAFE-7)");
    let UnresolvedOrder { kind: verb, subject: about, reason, .. } = &order.action;
    let all = matches!(verb, OrderKind::Disarm | OrderKind::Arm);
    assert!(about.len() <= 64 && about.bytes().all(name) && all == about.is_empty());
    assert!((1..=500).contains(&reason.chars().count()) && !reason.contains(char::is_control));
    assert_printable(&order.caller);
}

/// A request for an order with any body.
fn order(bytes: &mut FuzzInput<'_>) -> Vec<u8> {
    let paths = [
        "/v1/disarm",
        "/v1/maintenance/on",
        "/v1/host/drain",
        "/v1/fence",
        "/v1/confirm",
        "/v1/workload/stop",
        "/v1/workload/start",
        "/v1/workload/move",
        "/v1/why?host=",
    ];
    let (path, shape) = (paths[bytes.read_below(paths.len())], bytes.read_u8());
    let body = match shape % 4 {
        0 => bytes.rest().to_vec(),
        _ => {
            let host = String::from_utf8_lossy(bytes.read_chunk()).into_owned();
            let reason = String::from_utf8_lossy(bytes.rest());
            let mut body = serde_json::json!({ "host": host, "reason": reason });
            if shape % 4 == 1
                && let Some(body) = body.as_object_mut()
            {
                body.insert("to".to_owned(), "h1".into());
            }
            serde_json::to_vec(&body).unwrap()
        }
    };
    let mut request =
        format!("POST {path} HTTP/1.1\r\nhost: agent\r\ncontent-length: {}\r\n\r\n", body.len()).into_bytes();
    request.extend(body);
    request
}

/// The data of an agent whose requests reach the other end.
pub(super) fn api_state() -> (Arc<ApiState>, mpsc::Receiver<ApiRequest>) {
    let (requests, asked) = mpsc::channel(MAX_QUEUED_REQUESTS);
    (Arc::new(ApiState::new(Arc::default(), Default::default(), requests, journal_dir())), asked)
}

/// Refuses every order and keeps it, until the agent's data is dropped.
pub(super) async fn fake_run_loop(
    mut asked: mpsc::Receiver<ApiRequest>,
    uid: u32,
    orders: &Mutex<Vec<OperatorOrder>>,
) {
    while let Some(request) = asked.recv().await {
        match request {
            ApiRequest::Status { reply } => drop(reply),
            ApiRequest::Forecast { reply, .. } => drop(reply),
            ApiRequest::RecordEvent(_) => {
                assert_eq!(uid, 0, "the API took a record from a user other than root")
            }
            ApiRequest::FindExecutingHost { reply, .. } => drop(reply.send(None)),
            ApiRequest::PreviewLosses { reply, .. } => {
                assert_eq!(uid, 0, "the API took an order from a user other than root");
                drop(reply);
            }
            ApiRequest::RemoteOrder(order) => {
                panic!("the API accepted a signed order, which only the broker may deliver: {order:?}")
            }
            ApiRequest::Reload { reply, .. } => {
                assert_eq!(uid, 0, "the API accepted a reload from a user other than root");
                drop(reply);
            }
            ApiRequest::Order(OperatorOrder {
                action: wanted,
                statement: stated,
                power_check: power,
                caller: by,
                received_at: given,
                reply,
            }) => {
                let (unheard, _) = tokio::sync::oneshot::channel();
                drop(reply.send(OrderResponse::refused("no")));
                orders.lock().unwrap().push(OperatorOrder {
                    action: wanted,
                    statement: stated,
                    power_check: power,
                    caller: by,
                    received_at: given,
                    reply: unheard,
                });
            }
        }
    }
}

/// Writes the request and reads the whole answer; also the orders that reached the run loop. A caller that does not end writes
/// on until the agent has had enough.
async fn converse(request: &[u8], ends: bool, caller: ApiCaller) -> (Vec<u8>, Vec<OperatorOrder>) {
    let (ours, theirs) = UnixStream::pair().expect("no socket");
    let (shared, asked) = api_state();
    let orders = Mutex::new(Vec::new());
    let run_loop = fake_run_loop(asked, caller.uid, &orders);
    let talk = async {
        let (mut read, mut write) = ours.into_split();
        let write = async {
            // An agent that has had enough closes: what it did not read is lost.
            let _ = write.write_all(request).await;
            if ends {
                let _ = write.shutdown().await;
            } else {
                let _ = write.write_all(&[b'x'; MORE]).await;
            }
            write
        };
        let mut answer = Vec::new();
        // An answer from before the connection broke counts.
        let (_write, _) = tokio::join!(write, read.read_to_end(&mut answer));
        answer
    };
    let (answer, (), ()) = tokio::join!(talk, server::serve_connection(theirs, caller, shared), run_loop);
    (answer, orders.into_inner().unwrap())
}
