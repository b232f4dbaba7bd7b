//! Tests of requests between two hosts, h0 and h1, over real sockets on the loopback interface. An *order* is
//! an operator's command, and a *link* is one of a host's cluster addresses.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::net::SocketAddr;
use std::path::PathBuf;

use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::{Method, Request};
use palisade_proto::seal::{ExchangeHello, RANDOM_LEN, RootKey, SEAL_OVERHEAD};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;
use crate::api::routes::respond;
use crate::api::{ApiRequest, ApiState, MAX_QUEUED_REQUESTS};
use crate::counters::Counters;
use crate::testing::agent::spawn_fake_run_loop;
use crate::testing::run_async;

const ORDER: &str = r#"{"host":"b","reason":"a new board"}"#;

/// Returns a cluster of two hosts with two links each, and the sockets that reserve their ports.
fn two_host_cluster() -> (Arc<Cluster>, Vec<std::net::TcpListener>) {
    let reserved_ports: Vec<_> =
        (0..4).map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let links: Vec<SocketAddr> = reserved_ports.iter().map(|socket| socket.local_addr().unwrap()).collect();
    let host = |id: usize| {
        format!(
            "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"0000000{id}-0000-0000-0000-000000000001\"\n\
             links = [\"{}\", \"{}\"]\n",
            links[2 * id],
            links[2 * id + 1]
        )
    };
    let text =
        format!("[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{}{}", host(0), host(1));
    (Arc::new(Cluster::parse(&text, "t").unwrap()), reserved_ports)
}

fn peer_config(cluster: &Arc<Cluster>, me: u8, key: u8) -> Arc<PeerConfig> {
    let keyring = Keyring::new("t", [(1, RootKey::new([key; 32]))]).unwrap();
    Arc::new(PeerConfig { cluster: Arc::clone(cluster), me: HostId::new(me).unwrap(), keyring })
}

fn api_state(requests: mpsc::Sender<ApiRequest>) -> Arc<ApiState> {
    Arc::new(ApiState::new(Default::default(), Default::default(), requests, PathBuf::from("/nonexistent")))
}

/// Starts h0, which forwards every order to h1.
fn start_h0(cluster: &Arc<Cluster>) -> Arc<ApiState> {
    let (requests, mut receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
    tokio::spawn(async move {
        while let Some(request) = receiver.recv().await {
            let ApiRequest::FindExecutingHost { reply, .. } = request else { panic!("{request:?}") };
            reply.send(Some("h1".to_owned())).unwrap();
        }
    });
    let state = api_state(requests);
    state.peers.set_config(peer_config(cluster, 0, 1));
    state
}

/// Starts h1. Returns its listeners, a description of each order that it receives, and its counters.
fn start_h1(
    cluster: &Arc<Cluster>,
    key: u8,
) -> (PeerListeners, mpsc::UnboundedReceiver<String>, Arc<Counters>) {
    let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
    let received_orders = spawn_fake_run_loop(receiver);
    let state = api_state(requests);
    let counters = Arc::clone(&state.counters);
    let mut listeners = PeerListeners::new(state);
    listeners.reload(peer_config(cluster, 1, key));
    (listeners, received_orders, counters)
}

async fn ask(state: &ApiState, path: &str, body: &str) -> (u16, String) {
    let method = if body.is_empty() { Method::GET } else { Method::POST };
    let body = Full::new(Bytes::copy_from_slice(body.as_bytes()));
    let request = Request::builder().method(method).uri(path).body(body).unwrap();
    let caller = ApiCaller::local(0, Some(7));
    let (head, body) = respond(request, caller, state).await.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    (head.status.as_u16(), String::from_utf8(body.to_vec()).unwrap())
}

#[test]
fn a_forwarded_order_is_executed_with_the_original_caller_and_host() {
    run_async(async {
        let (cluster, reserved_ports) = two_host_cluster();
        drop(reserved_ports);
        let h0 = start_h0(&cluster);
        let (mut h1, mut received_orders, counters) = start_h1(&cluster, 1);
        let (status, body) = ask(&h0, "/v1/host/drain", ORDER).await;
        assert_eq!(
            (status, body.as_str()),
            (202, "{\"message\":\"h1 answered: done\",\"outcome\":\"accepted\"}\n")
        );
        assert_eq!(
            received_orders.recv().await.unwrap(),
            "Drain b for 0 because a new board by root (process 7) on h0"
        );
        // A preview, which asks what data or redundancy an order would put at risk, is forwarded too.
        let (status, body) =
            ask(&h0, "/v1/host/drain/losses", r#"{"host":"c","reason":"a new board"}"#).await;
        assert_eq!((status, body.as_str()), (200, "{\"losses\":[\"db stays on c\"]}\n"));
        let (status, body) = ask(&h0, "/v1/host/drain", r#"{"host":"c","reason":"x"}"#).await;
        assert_eq!((status, body.contains("h1 answered: c is healthy")), (409, true), "{body}");
        let (status, body) = ask(&h0, "/v1/status?at=h1", "").await;
        assert_eq!((status, body.contains("\"cluster\":\"edge-a\"")), (200, true), "{body}");
        // These paths are open only to local processes.
        let request_for = |path: &str| PeerRequest {
            path: path.to_owned(),
            caller: ApiCaller::local(0, None),
            body: if path == "/v1/reload" { b"{}".to_vec() } else { Vec::new() },
        };
        for path in ["/v1/reload", "/metrics"] {
            assert_eq!(
                h0.peers.send_request("h1", &request_for(path)).await.unwrap().0,
                StatusCode::FORBIDDEN
            );
        }
        // h1 keeps listening after a configuration reload.
        h1.reload(peer_config(&cluster, 1, 1));
        assert_eq!(ask(&h0, "/v1/status?at=h1", "").await.0, 200);
        assert_eq!((counters.peer_requests.value() >= 7, counters.peer_requests_refused.value()), (true, 0));
    });
}

#[test]
fn the_error_says_which_host_is_unreachable_and_why() {
    run_async(async {
        let (cluster, reserved_ports) = two_host_cluster();
        drop(reserved_ports);
        let h0 = start_h0(&cluster);
        let refused = ask(&h0, "/v1/workload/move", r#"{"host":"db","reason":"x"}"#).await;
        assert_eq!(refused.0, 409);
        let expected = "this command must run on h1, but this host cannot forward it: TCP 127.0.0.1:";
        assert!(refused.1.contains(expected) && refused.1.contains("\"run_on\":\"h1\""), "{}", refused.1);
        // Only h1 knows what the order would put at risk, so a preview must fail instead of returning an
        // empty list.
        let preview = ask(&h0, "/v1/workload/move/losses", r#"{"host":"db","reason":"x"}"#).await;
        assert!(preview.0 == 502 && preview.1.contains("cannot query h1"), "{preview:?}");
        // SAFE-7: if h1 has a different key, h0 notices that in the handshake, before it sends the order.
        let (_h1, mut received_orders, _) = start_h1(&cluster, 2);
        let refused = ask(&h0, "/v1/host/drain", ORDER).await;
        assert!(refused.0 == 409 && refused.1.contains("\"run_on\":\"h1\""), "{}", refused.1);
        let status_response = ask(&h0, "/v1/status?at=h1", "").await;
        assert!(
            status_response.0 == 502 && status_response.1.contains("cannot query h1: TCP"),
            "{}",
            status_response.1
        );
        let unknown_host = ask(&h0, "/v1/status?at=q", "").await;
        assert!(unknown_host.1.contains("there is no host `q`. Configured: h0, h1"), "{}", unknown_host.1);
        assert!(received_orders.try_recv().is_err());
    });
}

/// h1 receives the order on its first link and closes the connection. h0 must not retry on the second link.
#[test]
fn safe_7_an_order_whose_answer_is_lost_is_not_sent_again() {
    run_async(async {
        let (cluster, mut reserved_ports) = two_host_cluster();
        let second_link = TcpListener::from_std(nonblocking(reserved_ports.pop().unwrap())).unwrap();
        let first_link = TcpListener::from_std(nonblocking(reserved_ports.pop().unwrap())).unwrap();
        let h1_config = peer_config(&cluster, 1, 1);
        let receive_without_answering = async {
            let (stream, _) = first_link.accept().await.unwrap();
            let incoming = exchange::accept(stream, &h1_config.keyring, h1_config.me, || ()).await.unwrap();
            PeerRequest::parse(&incoming.request).unwrap()
        };
        let h0 = start_h0(&cluster);
        let ((status, body), request) =
            tokio::join!(ask(&h0, "/v1/host/drain", ORDER), receive_without_answering);
        assert_eq!((request.path.as_str(), request.caller.uid), ("/v1/host/drain", 0));
        assert!(status == 504 && body.contains("It may have carried out the command"), "{status} {body}");
        let second_connection =
            std::future::poll_fn(|context| std::task::Poll::Ready(second_link.poll_accept(context))).await;
        assert!(second_connection.is_pending(), "the order was sent again");
    });
}

fn nonblocking(socket: std::net::TcpListener) -> std::net::TcpListener {
    socket.set_nonblocking(true).unwrap();
    socket
}

#[test]
fn safe_12_the_number_of_idle_connections_is_limited() {
    run_async(async {
        let (cluster, reserved_ports) = two_host_cluster();
        drop(reserved_ports);
        let h0 = start_h0(&cluster);
        let (_h1, _received_orders, counters) = start_h1(&cluster, 1);
        assert_eq!(ask(&h0, "/v1/status?at=h1", "").await.0, 200);
        let link = cluster.hosts[1].link_addresses[0];
        let mut idle_connections = Vec::new();
        // Waiting for each handshake ensures that the connection has taken a slot before the next one is
        // opened.
        for _ in 0..listener::MAX_CONNECTIONS {
            let mut stream = TcpStream::connect(link).await.unwrap();
            let hello =
                ExchangeHello::new(&peer_config(&cluster, 0, 1).keyring, host(0), host(1), [1; 32]).unwrap();
            stream.write_all(&hello.to_bytes()).await.unwrap();
            stream.read_exact(&mut [0; RANDOM_LEN + SEAL_OVERHEAD]).await.unwrap();
            idle_connections.push(stream);
        }
        let (status, body) = ask(&h0, "/v1/status?at=h1", "").await;
        assert!(status == 502 && body.contains("cannot query h1"), "{status} {body}");
        assert!(counters.peer_requests_refused.value() >= 1);
        idle_connections.clear();
        while ask(&h0, "/v1/status?at=h1", "").await.0 != 200 {}
    });
}

fn host(id: u8) -> HostId {
    HostId::new(id).unwrap()
}

/// Sends an order from h0 to h1 through a proxy, and returns the bytes that h0 has sent.
async fn capture_order_bytes(cluster: &Arc<Cluster>, state: &ApiState) -> Vec<u8> {
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let h0_config = peer_config(cluster, 0, 1);
    let send_order = async {
        let stream = TcpStream::connect(proxy.local_addr().unwrap()).await.unwrap();
        let outgoing = exchange::open(stream, &h0_config.keyring, h0_config.me, host(1)).await.unwrap();
        let caller = ApiCaller::local(0, None);
        let order = PeerRequest { path: "/v1/host/drain".to_owned(), caller, body: ORDER.into() };
        outgoing.send_request(order.to_bytes().unwrap()).await.unwrap()
    };
    let run_proxy = async {
        let (mut client, _) = proxy.accept().await.unwrap();
        let (server_stream, mut to_server) = tokio::io::duplex(4096);
        let mut sent = Vec::new();
        let relay = async {
            let (mut from_client, mut to_client) = client.split();
            let mut request_buffer = [0; 4096];
            let mut answer_buffer = [0; 4096];
            loop {
                tokio::select! {
                    read = from_client.read(&mut request_buffer) => {
                        let Ok(length @ 1..) = read else { break };
                        sent.extend(&request_buffer[..length]);
                        to_server.write_all(&request_buffer[..length]).await.unwrap();
                    }
                    read = to_server.read(&mut answer_buffer) => {
                        let Ok(length @ 1..) = read else { break };
                        to_client.write_all(&answer_buffer[..length]).await.unwrap();
                    }
                }
            }
        };
        let (server_result, ()) = tokio::join!(listener::serve_connection(server_stream, state), relay);
        server_result.unwrap();
        sent
    };
    tokio::join!(send_order, run_proxy).1
}

/// SAFE-7: a recorded order is rejected when it is replayed, whether or not it has been modified.
#[test]
fn safe_7_a_recorded_order_cannot_be_repeated() {
    run_async(async {
        let (cluster, _reserved_ports) = two_host_cluster();
        let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let mut received_orders = spawn_fake_run_loop(receiver);
        let state = api_state(requests);
        state.peers.set_config(peer_config(&cluster, 1, 1));
        let sent = capture_order_bytes(&cluster, &state).await;
        assert!(received_orders.recv().await.unwrap().starts_with("Drain b"));
        assert!(!sent.windows(5).any(|part| part == b"board"), "the order is not encrypted");
        let mut runner = proptest::test_runner::TestRunner::deterministic();
        let change = (any::<prop::sample::Index>(), any::<u8>());
        for round in 0..200 {
            let (index, mask) = change.new_tree(&mut runner).unwrap().current();
            let mut replay = sent.clone();
            let index = index.index(replay.len());
            // The first replay is unmodified.
            replay[index] ^= if round == 0 { 0 } else { mask };
            let (server_stream, mut to_server) = tokio::io::duplex(8192);
            to_server.write_all(&replay).await.unwrap();
            to_server.shutdown().await.unwrap();
            listener::serve_connection(server_stream, &state).await.unwrap_err();
        }
        assert!(received_orders.try_recv().is_err());
    });
}
