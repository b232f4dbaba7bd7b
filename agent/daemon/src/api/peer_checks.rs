//! Has the other members connect to the workloads that run on this host, and does the same for them. A check on the workload's own host never
//! passes that host's firewall or network card. The engine decides what the results mean.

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
use super::peers::{PeerClient, PeerRequest};
use super::routes::{ApiError, ApiResponse, ApiState, json_response, read_status};
use super::workload_history::{PastReachability, WorkloadHistoryFile, is_virtual_ip};
use crate::workload::ExecutorReport;

/// The route by which another host has this one connect to ports.
pub(super) const CONNECT_ROUTE: &str = "/v1/connect";
/// The longest request. Each port takes at most 50 bytes.
pub(super) const MAX_REQUEST_BYTES: usize = 32 * 1024;
/// The pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(15);
/// The pause while a failure has not been confirmed yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// This allows for one lost SYN, which Linux repeats after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// A member that has not answered by then is left out of the round.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// A peer's attempt to connect to one port.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Attempt {
    Connected,
    Failed { error: String, earlier: PastReachability },
}

type Attempts = BTreeMap<SocketAddr, Attempt>;

/// Runs a round regularly, and as soon as a workload has `started` to run or to answer. Also saves the workload history. Ends with the agent.
pub(crate) async fn run_peer_checks(
    shared: Arc<ApiState>,
    started: Arc<Notify>,
    reports: mpsc::Sender<ExecutorReport>,
) {
    let mut file = WorkloadHistoryFile::default();
    file.sync(&shared).await;
    loop {
        let pause = match run_round(&shared, &reports).await {
            Some(Round::Settled) => INTERVAL,
            Some(Round::Unsettled) | None => RETRY_INTERVAL,
        };
        file.sync(&shared).await;
        drop(timeout(pause, started.notified()).await);
    }
}

enum Round {
    Settled,
    /// A workload's state is about to change, so the next round comes soon.
    Unsettled,
}

/// `None`: the run loop is busy, or has not started yet.
async fn run_round(shared: &ApiState, reports: &mpsc::Sender<ExecutorReport>) -> Option<Round> {
    let cluster = shared.peers.config()?.cluster.clone();
    let mut status = read_status(shared).await.ok()?;
    shared.workload_history.observe(&mut status, &cluster);

    let mut checked = Vec::new();
    for workload in status.workloads.iter().filter(|workload| answers_here(workload)) {
        let settings = cluster.workload_named(&workload.name)?;
        checked.push((workload, settings.id, settings.client_ports()));
    }
    let ports: Vec<SocketAddr> = checked.iter().flat_map(|(_, _, ports)| ports.clone()).collect();
    if ports.is_empty() {
        return Some(Round::Settled);
    }
    let answers = ask_members(&status, &cluster, &ports, &shared.peers).await;
    note_own_ports(&ports, &answers, &status.host, shared);

    let mut round = Round::Settled;
    for (workload, id, ports) in checked {
        let results: Vec<_> =
            answers.iter().map(|(peer, attempts)| (*peer, summarise(&ports, attempts, &cluster))).collect();
        let has_alarm = workload.peer_check.as_ref().is_some_and(|check| check.state == PeerCheckState::Lost);
        if !has_alarm && results.iter().any(|(_, result)| matches!(result, PeerCheckResult::Lost { .. })) {
            round = Round::Unsettled;
        }
        reports.send(ExecutorReport::Workload(id, WorkloadReport::PeerChecks(results))).await.ok()?;
    }
    Some(round)
}

fn answers_here(workload: &WorkloadStatus) -> bool {
    workload.peer_check.is_some()
        && workload.check.as_ref().is_some_and(|check| check.state == CheckState::Answers)
}

/// The attempts of each member that has answered. An agent of version 0.5.0 does not know the route.
async fn ask_members(
    status: &Status,
    cluster: &Cluster,
    ports: &[SocketAddr],
    peers: &PeerClient,
) -> BTreeMap<HostId, Attempts> {
    let mut requests = JoinSet::new();
    for host in
        cluster.hosts.iter().filter(|host| host.name != status.host && status.view.contains(&host.name))
    {
        let (id, name, peers) = (host.id, host.name.clone(), peers.clone());
        let body = serde_json::to_vec(ports).unwrap_or_default();
        requests.spawn(async move {
            let request =
                PeerRequest { path: CONNECT_ROUTE.to_owned(), caller: ApiCaller::local(0, None), body };
            let (code, body) =
                timeout(ANSWER_TIMEOUT, peers.send_request(&name, &request)).await.ok()?.ok()?;
            if !code.is_success() {
                return None;
            }
            Some((id, serde_json::from_slice::<Attempts>(&body).ok()?))
        });
    }
    requests.join_all().await.into_iter().flatten().collect()
}

/// Remembers which ports of this host's workloads the peers reach, for the time after a move to another host.
fn note_own_ports(ports: &[SocketAddr], answers: &BTreeMap<HostId, Attempts>, me: &str, shared: &ApiState) {
    let mut guard = shared.workload_history.lock();
    let Some(history) = guard.as_mut() else { return };
    for port in ports {
        let attempts: Vec<&Attempt> = answers.values().filter_map(|attempts| attempts.get(port)).collect();
        if attempts.iter().any(|attempt| matches!(attempt, Attempt::Connected)) {
            history.note_reached(*port, me, false, now_ms());
        } else if !attempts.is_empty() {
            history.note_failure(*port, me);
        }
    }
}

/// One peer's result for a workload with these ports. A lost port outweighs a reached one, which outweighs one that was never reached.
fn summarise(ports: &[SocketAddr], attempts: &Attempts, cluster: &Cluster) -> PeerCheckResult {
    let mut result = PeerCheckResult::NeverReached("an address that its configuration lacks".to_owned());
    for port in ports {
        let (why, earlier) = match attempts.get(port) {
            None => continue,
            Some(Attempt::Connected) => {
                result = PeerCheckResult::Reached;
                continue;
            }
            Some(Attempt::Failed { error, earlier }) => (format!("{port}: {error}"), earlier),
        };
        match earlier {
            PastReachability::NeverReached if result == PeerCheckResult::Reached => {}
            PastReachability::NeverReached => result = PeerCheckResult::NeverReached(why),
            PastReachability::Reached => return PeerCheckResult::Lost { error: why, last_reached_on: None },
            PastReachability::RecentlyReachedOn(host) => {
                return PeerCheckResult::Lost {
                    error: why,
                    last_reached_on: cluster.host_named(host).map(|host| host.id),
                };
            }
        }
    }
    result
}

/// Answers [`CONNECT_ROUTE`]. This host connects only to virtual IPs of its own configuration, and only for another host.
pub(super) async fn handle_connect(
    body: &[u8],
    caller: &ApiCaller,
    shared: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let (Some(runner), Some(here)) = (&caller.forwarded_by, shared.peers.config()) else {
        return Err(ApiError(StatusCode::FORBIDDEN, format!("only another host may use {CONNECT_ROUTE}")));
    };
    let mut ports: Vec<SocketAddr> = serde_json::from_slice(body)
        .map_err(|error| ApiError(StatusCode::BAD_REQUEST, format!("the request is not valid: {error}")))?;
    ports.retain(|port| is_virtual_ip(&here.cluster, *port));
    let connections: JoinSet<_> =
        ports.into_iter().map(|port| async move { (port, try_connect(port).await) }).collect();
    let results = connections.join_all().await;

    let mut guard = shared.workload_history.lock();
    let Some(history) = guard.as_mut() else {
        return Err(ApiError(
            StatusCode::SERVICE_UNAVAILABLE,
            "the workload history has not been read".to_owned(),
        ));
    };
    let mut attempts = Attempts::new();
    for (port, result) in results {
        let attempt = match result {
            Ok(()) => {
                history.note_reached(port, &runner.host, true, now_ms());
                Attempt::Connected
            }
            Err(error) => {
                history.note_failure(port, &runner.host);
                Attempt::Failed {
                    error,
                    earlier: history.past_reachability(port, is_on_link(port, &here.cluster), now_ms()),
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

/// Whether this host would connect from an address in the network of the virtual IP.
fn is_on_link(port: SocketAddr, cluster: &Cluster) -> bool {
    let Ok(source) = source_address(port) else { return false };
    cluster.workloads.iter().flat_map(|workload| &workload.parts).any(|part| {
        matches!(&part.kind, PartKind::Address(address) if address.ip == port.ip() && share_prefix(address.ip, source, address.prefix_len))
    })
}

/// Connecting a UDP socket chooses the route, and sends nothing.
fn source_address(destination: SocketAddr) -> std::io::Result<IpAddr> {
    let any: IpAddr =
        if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(destination)?;
    Ok(socket.local_addr()?.ip())
}

fn share_prefix(one: IpAddr, other: IpAddr, prefix: u8) -> bool {
    let common_bits = match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => return false,
    };
    common_bits >= u32::from(prefix)
}
