//! A fake agent for tests. It serves the real local API, but its *run loop* (the agent's main loop) gives
//! canned answers about a cluster in which host b is dead and host c is healthy.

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

/// Returns a forecast only for host b. That host is already dead, so its departure changes nothing.
fn canned_forecasts(query: ForecastQuery) -> Vec<Forecast> {
    let ForecastQuery::Departure { host: Some(host), departure, .. } = query else { return Vec::new() };
    if host != "b" {
        return Vec::new();
    }
    let quorum = QuorumForecast {
        survivors: Vec::new(),
        votes: VoteSufficiency::Unaffected,
        margin: 0,
        margin_before: 0,
    };
    let forecast = Forecast {
        departing_hosts: vec![host.clone()],
        departure,
        quorum,
        fences: Vec::new(),
        workloads: Vec::new(),
        concerns: vec![ClusterConcern::AlreadyOut(host.clone())],
        unprotected_guests: Vec::new(),
    };
    vec![forecast]
}

/// Spawns the fake run loop. The returned channel receives a description of each operator's command and of
/// each event for the audit log.
pub(crate) fn spawn_fake_run_loop(
    mut requests: mpsc::Receiver<ApiRequest>,
) -> mpsc::UnboundedReceiver<String> {
    let (log_sender, log_receiver) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            match request {
                ApiRequest::Status { reply } => drop(reply.send(sample_status())),
                ApiRequest::Forecast { query, reply, .. } => drop(reply.send(canned_forecasts(query))),
                ApiRequest::RecordEvent(event) => drop(log_sender.send(event.to_string())),
                ApiRequest::RemoteOrder(order) => drop(order.reply),
                ApiRequest::FindExecutingHost { reply, .. } => drop(reply.send(None)),
                ApiRequest::PreviewLosses { order, reply, .. } => {
                    let is_drain_of_c = order.kind == OrderKind::Drain && order.subject == "c";
                    let losses = if is_drain_of_c { vec!["db stays on c".to_owned()] } else { Vec::new() };
                    drop(reply.send(losses));
                }
                ApiRequest::Reload { reply, .. } => {
                    let message = "still using the previous configuration: lease".to_owned();
                    drop(reply.send(OrderResponse::refused(message)));
                }
                ApiRequest::Order(order) => {
                    let UnresolvedOrder { kind, subject, duration_ms, reason, .. } = order.action;
                    drop(log_sender.send(format!(
                        "{kind:?} {subject} for {duration_ms} because {reason} by {}",
                        order.caller
                    )));
                    let accepted = |message: &str| OrderResponse::Accepted { message: message.to_owned() };
                    let unknown_name = |known: &[&str]| OrderResponse::UnknownHost {
                        name: subject.clone(),
                        known: known.iter().map(ToString::to_string).collect(),
                    };
                    let outcome = match (kind, subject.as_str()) {
                        // Dropping the order without a reply simulates an agent that is stopping.
                        (OrderKind::Confirm | OrderKind::Unfence, _) => continue,
                        (_, "c") => OrderResponse::refused("c is healthy"),
                        (OrderKind::Fence, "b") => accepted("fencing b"),
                        (OrderKind::Stop | OrderKind::Start, "db")
                        | (OrderKind::Disarm | OrderKind::Arm, "")
                        | (_, "b") => accepted("done"),
                        (OrderKind::Stop | OrderKind::Start, _) => unknown_name(&["db"]),
                        _ => unknown_name(&["a", "b"]),
                    };
                    drop(order.reply.send(outcome));
                }
            }
        }
    });
    log_receiver
}

/// Starts a fake agent that runs until the test process exits, and returns the path of its socket in `dir`.
pub fn spawn_fake_agent(dir: &TempDir) -> PathBuf {
    let path = dir.path().join("agent.sock");
    let (ready_sender, ready_receiver) = std::sync::mpsc::channel();
    let socket = path.clone();
    let journal_dir = dir.path().to_owned();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
            let _command_log = spawn_fake_run_loop(receiver);
            let listener = bind(&socket).unwrap();
            ready_sender.send(()).unwrap();
            serve(
                listener,
                Arc::new(ApiState::new(Default::default(), Default::default(), requests, journal_dir)),
            )
            .await;
        });
    });
    ready_receiver.recv().expect("the agent of the test did not start");
    path
}

/// Runs `f` on a thread whose effective user is `nobody`.
pub fn run_unprivileged<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> T {
    let thread = std::thread::spawn(move || {
        const UNCHANGED: nix::libc::c_long = -1;
        const NOBODY_UID: i64 = 65_534;
        // SAFETY: the system call takes no pointers. Unlike libc's wrapper, it affects only this thread,
        // which ends after `f`.
        let result =
            unsafe { nix::libc::syscall(nix::libc::SYS_setresuid, UNCHANGED, NOBODY_UID, UNCHANGED) };
        assert_eq!(result, 0, "this test needs root");
        f()
    });
    thread.join().unwrap()
}
