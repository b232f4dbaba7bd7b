//! Checks that the workloads on this host can be reached from the network.
//!
//! A health check on the workload's own host never passes through that host's firewall or network card. So
//! this host regularly asks its *peers*, the other members of the cluster, to connect to the ports of its
//! workloads, and does the same for them. This module only collects the results. The agent's decision logic
//! in `palisade-core` acts on them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use palisade_client::time::now_ms;
use palisade_config::{Cluster, PartKind};
use palisade_core::action::{PeerCheckResult, WorkloadReport};
use palisade_core::status::{CheckState, PeerCheckState, Status, WorkloadStatus};
use palisade_proto::HostId;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::ApiCaller;
use super::http::{ApiError, ApiResponse, json_response};
use super::peers::{PeerClient, PeerRequest};
use super::state::{ApiState, read_status};
use super::workload_history::{PastReachability, ReachedBy, WorkloadHistoryFile, is_virtual_ip};
use crate::workload::ExecutorReport;

/// The route that a peer uses to ask this host to connect to a list of ports.
pub(super) const CONNECT_ROUTE: &str = "/v1/connect";
/// The size limit for such a request, in which each port takes at most 50 bytes.
pub(super) const MAX_REQUEST_BYTES: usize = 32 * 1024;
/// The pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(15);
/// The shorter pause after a round that could not run, or that found a new failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for connecting to a port. This allows for one lost SYN, which Linux repeats after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// A peer that has not answered within this time is left out of the round.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// A peer's attempt to connect to one port.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Attempt {
    Connected,
    Failed { error: String, earlier: PastReachability },
}

type Attempts = BTreeMap<SocketAddr, Attempt>;

/// Runs a round of checks regularly, and whenever `workload_started` is notified. Also saves the *workload
/// history*, which records when each port was last reached. Never returns.
pub(crate) async fn run_peer_checks(
    state: Arc<ApiState>,
    workload_started: Arc<Notify>,
    reports: mpsc::Sender<ExecutorReport>,
) {
    let mut history_file = WorkloadHistoryFile::default();
    history_file.sync(&state).await;
    loop {
        let pause = match run_round(&state, &reports).await {
            Some(RoundOutcome::NoNewFailure) => INTERVAL,
            Some(RoundOutcome::UnconfirmedFailure) | None => RETRY_INTERVAL,
        };
        history_file.sync(&state).await;
        drop(timeout(pause, workload_started.notified()).await);
    }
}

/// The outcome of a round of checks.
enum RoundOutcome {
    NoNewFailure,
    /// A peer can no longer reach a workload, but there is no alarm yet. The next round follows soon, to
    /// confirm the failure.
    UnconfirmedFailure,
}

/// Runs one round of checks, and reports the results. Returns `None` if the agent is busy, or is still
/// starting.
async fn run_round(state: &ApiState, reports: &mpsc::Sender<ExecutorReport>) -> Option<RoundOutcome> {
    let cluster = state.peers.config()?.cluster.clone();
    let mut status = read_status(state).await.ok()?;
    state.workload_history.observe(&mut status, &cluster);

    let mut checked_workloads = Vec::new();
    for workload in status.workloads.iter().filter(|workload| needs_peer_check(workload)) {
        let settings = cluster.workload_named(&workload.name)?;
        checked_workloads.push((workload, settings.id, settings.client_ports()));
    }
    let ports: Vec<SocketAddr> = checked_workloads.iter().flat_map(|(_, _, ports)| ports.clone()).collect();
    if ports.is_empty() {
        return Some(RoundOutcome::NoNewFailure);
    }
    let answers = ask_peers(&status, &cluster, &ports, &state.peers).await;
    record_peer_attempts(&ports, &answers, &status.host, state);

    let mut outcome = RoundOutcome::NoNewFailure;
    for (workload, id, ports) in checked_workloads {
        let results: Vec<_> =
            answers.iter().map(|(peer, attempts)| (*peer, summarise(&ports, attempts, &cluster))).collect();
        let has_alarm = workload.peer_check.as_ref().is_some_and(|check| check.state == PeerCheckState::Lost);
        if !has_alarm && results.iter().any(|(_, result)| matches!(result, PeerCheckResult::Lost { .. })) {
            outcome = RoundOutcome::UnconfirmedFailure;
        }
        reports.send(ExecutorReport::Workload(id, WorkloadReport::PeerChecks(results))).await.ok()?;
    }
    Some(outcome)
}

/// Whether peer checks are enabled for the workload, and it passes its local health check.
fn needs_peer_check(workload: &WorkloadStatus) -> bool {
    workload.peer_check.is_some()
        && workload.check.as_ref().is_some_and(|check| check.state == CheckState::Answers)
}

/// Asks all peers to connect to `ports`, and returns the attempts of those that have answered. An agent of
/// version 0.5.0 does not know the route, and is left out.
async fn ask_peers(
    status: &Status,
    cluster: &Cluster,
    ports: &[SocketAddr],
    peers: &PeerClient,
) -> BTreeMap<HostId, Attempts> {
    let mut requests = JoinSet::new();
    for host in
        cluster.hosts.iter().filter(|host| host.name != status.host && status.view.contains(&host.name))
    {
        let id = host.id;
        let name = host.name.clone();
        let peers = peers.clone();
        let body = serde_json::to_vec(ports).unwrap_or_default();
        requests.spawn(async move {
            let request = PeerRequest { path: CONNECT_ROUTE.to_owned(), caller: ApiCaller::AGENT, body };
            let Ok(Ok((code, body))) = timeout(ANSWER_TIMEOUT, peers.send_request(&name, &request)).await
            else {
                return None;
            };
            if !code.is_success() {
                return None;
            }
            let attempts: Attempts = serde_json::from_slice(&body).ok()?;
            Some((id, attempts))
        });
    }
    requests.join_all().await.into_iter().flatten().collect()
}

/// Records in the workload history which ports the peers have reached. If the workload later moves to another
/// host and this host cannot reach it there, the history shows whether the port worked before the move.
fn record_peer_attempts(
    ports: &[SocketAddr],
    answers: &BTreeMap<HostId, Attempts>,
    local_host: &str,
    state: &ApiState,
) {
    let mut guard = state.workload_history.lock();
    let Some(history) = guard.as_mut() else { return };
    for port in ports {
        let attempts: Vec<&Attempt> = answers.values().filter_map(|attempts| attempts.get(port)).collect();
        if attempts.iter().any(|attempt| matches!(attempt, Attempt::Connected)) {
            history.record_reached(*port, local_host, ReachedBy::Peer, now_ms());
        } else if !attempts.is_empty() {
            history.record_failure(*port, local_host);
        }
    }
}

/// Combines one peer's attempts into a result for the workload with these ports. The result is `Lost` if the
/// peer failed to reach any port that was reachable in the past. Otherwise it is `Reached` if the peer
/// reached at least one port.
fn summarise(ports: &[SocketAddr], attempts: &Attempts, cluster: &Cluster) -> PeerCheckResult {
    let mut result = PeerCheckResult::NeverReached("an address that is not in its configuration".to_owned());
    for port in ports {
        let (message, earlier) = match attempts.get(port) {
            None => continue,
            Some(Attempt::Connected) => {
                result = PeerCheckResult::Reached;
                continue;
            }
            Some(Attempt::Failed { error, earlier }) => (format!("{port}: {error}"), earlier),
        };
        match earlier {
            PastReachability::NeverReached if result == PeerCheckResult::Reached => {}
            PastReachability::NeverReached => result = PeerCheckResult::NeverReached(message),
            PastReachability::Reached => {
                return PeerCheckResult::Lost { error: message, last_reached_on: None };
            }
            PastReachability::RecentlyReachedOn(host) => {
                return PeerCheckResult::Lost {
                    error: message,
                    last_reached_on: cluster.host_named(host).map(|host| host.id),
                };
            }
        }
    }
    result
}

/// Handles [`CONNECT_ROUTE`]. So that the route cannot be abused as a port scanner, only another host may use
/// it, and this host connects only to the virtual IPs in its own configuration.
pub(super) async fn handle_connect(
    body: &[u8],
    caller: &ApiCaller,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let (Some(workload_host), Some(config)) = (&caller.forwarded_by, state.peers.config()) else {
        return Err(ApiError::forbidden(format!("only another host may use {CONNECT_ROUTE}")));
    };
    let mut ports: Vec<SocketAddr> = serde_json::from_slice(body)
        .map_err(|error| ApiError::bad_request(format!("the request is not valid: {error}")))?;
    ports.retain(|port| is_virtual_ip(&config.cluster, *port));
    let connections: JoinSet<_> =
        ports.into_iter().map(|port| async move { (port, try_connect(port).await) }).collect();
    let results = connections.join_all().await;

    let mut guard = state.workload_history.lock();
    let Some(history) = guard.as_mut() else {
        return Err(ApiError::unavailable("the workload history has not been read".to_owned()));
    };
    let mut attempts = Attempts::new();
    for (port, result) in results {
        let attempt = match result {
            Ok(()) => {
                history.record_reached(port, &workload_host.host, ReachedBy::ThisHost, now_ms());
                Attempt::Connected
            }
            Err(error) => {
                history.record_failure(port, &workload_host.host);
                Attempt::Failed {
                    error,
                    earlier: history.past_reachability(port, is_on_link(port, &config.cluster), now_ms()),
                }
            }
        };
        attempts.insert(port, attempt);
    }
    Ok(json_response(StatusCode::OK, &attempts))
}

async fn try_connect(port: SocketAddr) -> Result<(), String> {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(port)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {} ms", CONNECT_TIMEOUT.as_millis())),
    }
}

/// Whether this host's source address for connecting to `port` is in the same subnet as that virtual IP.
fn is_on_link(port: SocketAddr, cluster: &Cluster) -> bool {
    let Ok(source) = source_address(port) else { return false };
    for part in cluster.workloads.iter().flat_map(|workload| &workload.parts) {
        if let PartKind::Address(address) = &part.kind
            && address.ip == port.ip()
            && share_prefix(address.ip, source, address.prefix_len)
        {
            return true;
        }
    }
    false
}

/// Returns the local address from which this host would reach `destination`. Connecting a UDP socket selects
/// the route without sending anything.
fn source_address(destination: SocketAddr) -> std::io::Result<IpAddr> {
    let unspecified: IpAddr =
        if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((unspecified, 0))?;
    socket.connect(destination)?;
    Ok(socket.local_addr()?.ip())
}

fn share_prefix(first: IpAddr, second: IpAddr, prefix_len: u8) -> bool {
    let common_bits = match (first, second) {
        (IpAddr::V4(first), IpAddr::V4(second)) => (first.to_bits() ^ second.to_bits()).leading_zeros(),
        (IpAddr::V6(first), IpAddr::V6(second)) => (first.to_bits() ^ second.to_bits()).leading_zeros(),
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => return false,
    };
    common_bits >= u32::from(prefix_len)
}
