//! Two hosts on loopback, over real sockets: who answers, what is carried out, and what is not.

use std::net::SocketAddr;
use std::path::PathBuf;

use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::{Method, Request};
use palisade_proto::seal::{ExchangeHello, RootKey};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;
use crate::api::routes::{ApiState, respond};
use crate::api::{ApiRequest, MAX_QUEUED_REQUESTS};
use crate::counters::Counters;
use crate::testing::agent::spawn_fake_run_loop;
use crate::testing::run_async;

const ORDER: &str = r#"{"host":"b","reason":"a new board"}"#;

/// Two hosts with two links each. The sockets hold the addresses.
fn cluster() -> (Arc<Cluster>, Vec<std::net::TcpListener>) {
    let held: Vec<_> = (0..4).map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let links: Vec<SocketAddr> = held.iter().map(|socket| socket.local_addr().unwrap()).collect();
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
    (Arc::new(Cluster::parse(&text, "t").unwrap()), held)
}

fn membership(cluster: &Arc<Cluster>, me: u8, key: u8) -> Arc<PeerConfig> {
    let keyring = Keyring::new("t", [(1, RootKey::new([key; 32]))]).unwrap();
    Arc::new(PeerConfig { cluster: Arc::clone(cluster), me: HostId::new(me).unwrap(), keyring })
}

fn shared(requests: mpsc::Sender<ApiRequest>) -> Arc<ApiState> {
    Arc::new(ApiState::new(Default::default(), Default::default(), requests, PathBuf::from("/nonexistent")))
}

/// Host 0, whose orders host 1 has to carry out.
fn first(cluster: &Arc<Cluster>) -> Arc<ApiState> {
    let (requests, mut asked) = mpsc::channel(MAX_QUEUED_REQUESTS);
    tokio::spawn(async move {
        while let Some(request) = asked.recv().await {
            let ApiRequest::FindExecutingHost { reply, .. } = request else { panic!("{request:?}") };
            reply.send(Some("h1".to_owned())).unwrap();
        }
    });
    let shared = shared(requests);
    shared.peers.set_config(membership(cluster, 0, 1));
    shared
}

/// Host 1, which listens on its links; the orders that it gets, and its counters.
fn second(
    cluster: &Arc<Cluster>,
    key: u8,
) -> (PeerListeners, mpsc::UnboundedReceiver<String>, Arc<Counters>) {
    let (requests, asked) = mpsc::channel(MAX_QUEUED_REQUESTS);
    let (told, shared) = (spawn_fake_run_loop(asked), shared(requests));
    let counters = Arc::clone(&shared.counters);
    let mut listeners = PeerListeners::new(shared);
    listeners.reload(membership(cluster, 1, key));
    (listeners, told, counters)
}

async fn ask(shared: &ApiState, path: &str, body: &str) -> (u16, String) {
    let method = if body.is_empty() { Method::GET } else { Method::POST };
    let body = Full::new(Bytes::copy_from_slice(body.as_bytes()));
    let request = Request::builder().method(method).uri(path).body(body).unwrap();
    let by = ApiCaller::local(0, Some(7));
    let (head, body) = respond(request, by, shared).await.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    (head.status.as_u16(), String::from_utf8(body.to_vec()).unwrap())
}

#[test]
fn another_host_answers_and_its_journal_says_who_asked_where() {
    run_async(async {
        let (cluster, held) = cluster();
        drop(held);
        let a = first(&cluster);
        let (mut b, mut told, counters) = second(&cluster, 1);
        let (status, body) = ask(&a, "/v1/host/drain", ORDER).await;
        assert_eq!(
            (status, body.as_str()),
            (202, "{\"message\":\"h1 answered: done\",\"outcome\":\"accepted\"}\n")
        );
        assert_eq!(told.recv().await.unwrap(), "Drain b for 0 because a new board by root (process 7) on h0");
        // Asked what the order takes away, the other host gives no order either.
        let (status, body) = ask(&a, "/v1/host/drain/losses", r#"{"host":"c","reason":"a new board"}"#).await;
        assert_eq!((status, body.as_str()), (200, "{\"losses\":[\"db stays on c\"]}\n"));
        let (status, body) = ask(&a, "/v1/host/drain", r#"{"host":"c","reason":"x"}"#).await;
        assert_eq!((status, body.contains("h1 answered: c is healthy")), (409, true), "{body}");
        let (status, body) = ask(&a, "/v1/status?at=h1", "").await;
        assert_eq!((status, body.contains("\"cluster\":\"edge-a\"")), (200, true), "{body}");
        // Files and settings are read by the host's own operators alone.
        let peer = |path: &str| PeerRequest {
            path: path.to_owned(),
            caller: ApiCaller::local(0, None),
            body: if path == "/v1/reload" { b"{}".to_vec() } else { Vec::new() },
        };
        for path in ["/v1/reload", "/metrics"] {
            assert_eq!(a.peers.send_request("h1", &peer(path)).await.unwrap().0, StatusCode::FORBIDDEN);
        }
        // A reload of the configuration leaves a link open.
        b.reload(membership(&cluster, 1, 1));
        assert_eq!(ask(&a, "/v1/status?at=h1", "").await.0, 200);
        assert_eq!((counters.peer_requests.value() >= 7, counters.peer_requests_refused.value()), (true, 0));
    });
}

#[test]
fn a_host_that_cannot_be_reached_is_named_with_the_reason() {
    run_async(async {
        let (cluster, held) = cluster();
        drop(held);
        let a = first(&cluster);
        let refused = ask(&a, "/v1/workload/move", r#"{"host":"db","reason":"x"}"#).await;
        assert_eq!(refused.0, 409);
        let told = "h1 has to carry out this command, and this host cannot pass it on (TCP 127.0.0.1:";
        assert!(refused.1.contains(told) && refused.1.contains("\"run_on\":\"h1\""), "{}", refused.1);
        // That an order takes nothing away is known only from the host that carries it out.
        let unknown = ask(&a, "/v1/workload/move/losses", r#"{"host":"db","reason":"x"}"#).await;
        assert!(unknown.0 == 502 && unknown.1.contains("h1 cannot be asked"), "{unknown:?}");
        // SAFE-7: another key. The host that asks notices before it has sent anything.
        let (_b, mut told, _) = second(&cluster, 2);
        let refused = ask(&a, "/v1/host/drain", ORDER).await;
        assert!(refused.0 == 409 && refused.1.contains("\"run_on\":\"h1\""), "{}", refused.1);
        let unread = ask(&a, "/v1/status?at=h1", "").await;
        assert!(unread.0 == 502 && unread.1.contains("h1 cannot be asked: TCP"), "{}", unread.1);
        let nobody = ask(&a, "/v1/status?at=q", "").await;
        assert!(nobody.1.contains("there is no host `q`. Configured: h0, h1"), "{}", nobody.1);
        assert!(told.try_recv().is_err());
    });
}

/// An order whose answer is lost is not given again on the second link.
#[test]
fn safe_7_an_order_is_sent_once_and_a_lost_answer_is_said_to_be_lost() {
    run_async(async {
        let (cluster, mut held) = cluster();
        let second = TcpListener::from_std(nonblocking(held.pop().unwrap())).unwrap();
        let first_link = TcpListener::from_std(nonblocking(held.pop().unwrap())).unwrap();
        let there = membership(&cluster, 1, 1);
        let lost = async {
            let (stream, _) = first_link.accept().await.unwrap();
            let asked = exchange::accept(stream, &there.keyring, there.me, || ()).await.unwrap();
            PeerRequest::parse(&asked.request).unwrap()
        };
        let a = first(&cluster);
        let ((status, body), request) = tokio::join!(ask(&a, "/v1/host/drain", ORDER), lost);
        assert_eq!((request.path.as_str(), request.caller.uid), ("/v1/host/drain", 0));
        assert!(status == 504 && body.contains("It may have carried out the command"), "{status} {body}");
        let again = std::future::poll_fn(|context| std::task::Poll::Ready(second.poll_accept(context))).await;
        assert!(again.is_pending(), "the order was sent again");
    });
}

fn nonblocking(socket: std::net::TcpListener) -> std::net::TcpListener {
    socket.set_nonblocking(true).unwrap();
    socket
}

#[test]
fn safe_12_silent_connections_take_a_limited_number_of_places() {
    run_async(async {
        let (cluster, held) = cluster();
        drop(held);
        let a = first(&cluster);
        let (_b, _told, counters) = second(&cluster, 1);
        assert_eq!(ask(&a, "/v1/status?at=h1", "").await.0, 200);
        let link = cluster.hosts[1].link_addresses[0];
        let mut silent = Vec::new();
        // One after the other: each place is taken before the next connection is there.
        for _ in 0..listener::MAX_CONNECTIONS {
            let mut stream = TcpStream::connect(link).await.unwrap();
            let opening =
                ExchangeHello::new(&membership(&cluster, 0, 1).keyring, host(0), host(1), [1; 32]).unwrap();
            stream.write_all(&opening.to_bytes()).await.unwrap();
            stream.read_exact(&mut [0; 48]).await.unwrap();
            silent.push(stream);
        }
        let (status, body) = ask(&a, "/v1/status?at=h1", "").await;
        assert!(status == 502 && body.contains("h1 cannot be asked"), "{status} {body}");
        assert!(counters.peer_requests_refused.value() >= 1);
        silent.clear();
        while ask(&a, "/v1/status?at=h1", "").await.0 != 200 {}
    });
}

fn host(id: u8) -> HostId {
    HostId::new(id).unwrap()
}

/// Passes on what host 0 sends to host 1, and keeps it.
async fn recorded(cluster: &Arc<Cluster>, shared: &ApiState) -> Vec<u8> {
    let tap = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let here = membership(cluster, 0, 1);
    let asking = async {
        let stream = TcpStream::connect(tap.local_addr().unwrap()).await.unwrap();
        let greeted = exchange::open(stream, &here.keyring, here.me, host(1)).await.unwrap();
        let by = ApiCaller::local(0, None);
        let order = PeerRequest { path: "/v1/host/drain".to_owned(), caller: by, body: ORDER.into() };
        greeted.send_request(order.to_bytes().unwrap()).await.unwrap()
    };
    let tapping = async {
        let (mut client, _) = tap.accept().await.unwrap();
        let (near, mut far) = tokio::io::duplex(4096);
        let mut sent = Vec::new();
        let pass_on = async {
            let (mut from_client, mut to_client) = client.split();
            let (mut buffer, mut back) = ([0; 4096], [0; 4096]);
            loop {
                tokio::select! {
                    read = from_client.read(&mut buffer) => {
                        let Ok(length @ 1..) = read else { break };
                        sent.extend(&buffer[..length]);
                        far.write_all(&buffer[..length]).await.unwrap();
                    }
                    read = far.read(&mut back) => {
                        let Ok(length @ 1..) = read else { break };
                        to_client.write_all(&back[..length]).await.unwrap();
                    }
                }
            }
        };
        let (answered, ()) = tokio::join!(listener::serve_connection(near, shared), pass_on);
        answered.unwrap();
        sent
    };
    tokio::join!(asking, tapping).1
}

/// SAFE-7: a recorded order, repeated as it was or with any change, is carried out by no host.
#[test]
fn safe_7_a_recorded_order_cannot_be_repeated() {
    run_async(async {
        let (cluster, _held) = cluster();
        let (requests, asked) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let (mut told, shared) = (spawn_fake_run_loop(asked), shared(requests));
        shared.peers.set_config(membership(&cluster, 1, 1));
        let sent = recorded(&cluster, &shared).await;
        assert!(told.recv().await.unwrap().starts_with("Drain b"));
        assert!(!sent.windows(5).any(|part| part == b"board"), "the order is not encrypted");
        let mut runner = proptest::test_runner::TestRunner::deterministic();
        let change = (any::<prop::sample::Index>(), any::<u8>());
        for round in 0..200 {
            let (at, by) = change.new_tree(&mut runner).unwrap().current();
            let mut again = sent.clone();
            let at = at.index(again.len());
            // The first repetition is unchanged.
            again[at] ^= if round == 0 { 0 } else { by };
            let (near, mut far) = tokio::io::duplex(8192);
            far.write_all(&again).await.unwrap();
            far.shutdown().await.unwrap();
            listener::serve_connection(near, &shared).await.unwrap_err();
        }
        assert!(told.try_recv().is_err());
    });
}
