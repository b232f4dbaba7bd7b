//! An agent without an engine, which answers on a socket.

use std::path::PathBuf;
use std::sync::Arc;

use palisade_client::OrderResponse;
use palisade_client::order::UnresolvedOrder;
use palisade_config::OrderKind;
use palisade_core::status::{ClusterConcern, Forecast, QuorumForecast, VoteSufficiency};
pub use palisade_testing::sample_status;
use tokio::sync::mpsc;

use super::TempDir;
use crate::api::{ApiRequest, ApiState, ForecastQuery, MAX_QUEUED_REQUESTS, bind, serve};

/// Host b is dead, so nothing changes if it goes. There is no forecast about other hosts.
fn predictions(question: ForecastQuery) -> Vec<Forecast> {
    let ForecastQuery::Departure { host: Some(host), departure, .. } = question else { return Vec::new() };
    let quorum = QuorumForecast {
        survivors: Vec::new(),
        votes: VoteSufficiency::Unaffected,
        margin: 0,
        margin_before: 0,
    };
    let prediction = Forecast {
        departing_hosts: vec![host.clone()],
        departure,
        quorum,
        fences: Vec::new(),
        workloads: Vec::new(),
        concerns: vec![ClusterConcern::AlreadyOut(host.clone())],
        unprotected_guests: Vec::new(),
    };
    (host == "b").then_some(prediction).into_iter().collect()
}

/// A run loop that answers each request in turn, and hands what was ordered to the test.
pub(crate) fn spawn_fake_run_loop(
    mut requests: mpsc::Receiver<ApiRequest>,
) -> mpsc::UnboundedReceiver<String> {
    let (told, tells) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            match request {
                ApiRequest::Status { reply } => drop(reply.send(sample_status())),
                ApiRequest::Forecast { query: question, reply, .. } => {
                    drop(reply.send(predictions(question)))
                }
                ApiRequest::RecordEvent(event) => drop(told.send(event.to_string())),
                ApiRequest::RemoteOrder(order) => drop(order.reply),
                ApiRequest::FindExecutingHost { reply, .. } => drop(reply.send(None)),
                ApiRequest::PreviewLosses { order: wanted, reply, .. } => {
                    let last = wanted.kind == OrderKind::Drain && wanted.subject == "c";
                    drop(reply.send(last.then(|| "db stays on c".to_owned()).into_iter().collect()));
                }
                ApiRequest::Reload { reply, .. } => {
                    let message = "still using the previous configuration: lease".to_owned();
                    drop(reply.send(OrderResponse::refused(message)));
                }
                ApiRequest::Order(order) => {
                    let UnresolvedOrder { kind: verb, subject: name, duration_ms: length_ms, reason, .. } =
                        order.action;
                    drop(told.send(format!(
                        "{verb:?} {name} for {length_ms} because {reason} by {}",
                        order.caller
                    )));
                    let accepted = |message: &str| OrderResponse::Accepted { message: message.to_owned() };
                    let known = |known: &str| OrderResponse::UnknownHost {
                        name: name.clone(),
                        known: vec![known.to_owned()],
                    };
                    let outcome = match (verb, name.as_str()) {
                        // A stopping agent drops it unanswered.
                        (OrderKind::Confirm | OrderKind::Unfence, _) => continue,
                        (_, "c") => OrderResponse::refused("c is healthy"),
                        (OrderKind::Fence, "b") => accepted("fencing b"),
                        (OrderKind::Stop | OrderKind::Start, "db")
                        | (OrderKind::Disarm | OrderKind::Arm, "")
                        | (_, "b") => accepted("done"),
                        (OrderKind::Stop | OrderKind::Start, _) => known("db"),
                        _ => OrderResponse::UnknownHost {
                            name: name.clone(),
                            known: vec!["a".to_owned(), "b".to_owned()],
                        },
                    };
                    drop(order.reply.send(outcome));
                }
            }
        }
    });
    tells
}

/// An agent at a socket in `dir`, for as long as the test's process lives.
pub fn spawn_fake_agent(dir: &TempDir) -> PathBuf {
    let path = dir.path().join("agent.sock");
    let (bound, wait) = std::sync::mpsc::channel();
    let (socket, journal) = (path.clone(), dir.path().to_owned());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
            let _told = spawn_fake_run_loop(receiver);
            let listener = bind(&socket).unwrap();
            bound.send(()).unwrap();
            serve(
                listener,
                Arc::new(ApiState::new(Default::default(), Default::default(), requests, journal)),
            )
            .await;
        });
    });
    wait.recv().expect("the agent of the test did not start");
    path
}

/// Runs `f` as a user who may read and not order.
pub fn run_unprivileged<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> T {
    let thread = std::thread::spawn(move || {
        const KEPT: nix::libc::c_long = -1;
        // SAFETY: the system call itself, and not libc's function, changes this thread alone, which ends with `f`.
        let changed = unsafe { nix::libc::syscall(nix::libc::SYS_setresuid, KEPT, 65_534_i64, KEPT) };
        assert_eq!(changed, 0, "this test needs root");
        f()
    });
    thread.join().unwrap()
}
