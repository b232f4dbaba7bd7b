//! The fuzz target for requests between hosts. It sends arbitrary bytes to the server, either raw or
//! correctly encrypted, and also to the client as the reply to its handshake.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a fuzz test panics when a check fails")]

use std::sync::Mutex;

use palisade_proto::fuzz::FuzzInput;
use palisade_proto::seal::RootKey;
use tokio::io::AsyncWriteExt as _;

use super::{PeerConfig, exchange, listener, parse_answer};
use crate::api::fuzz::{api_state, check_order, fake_run_loop, runtime};
use crate::fuzz::example_cluster;
use palisade_proto::HostId;
use palisade_proto::seal::Keyring;

/// Enough for the handshake and the largest request, so that writing does not block.
const BUFFER_BYTES: usize = 64 * 1024;

fn peer_config(me: u8) -> PeerConfig {
    let keyring = Keyring::new("t", [(1, RootKey::new([7; 32]))]).unwrap();
    PeerConfig { cluster: example_cluster().clone().into(), me: HostId::new(me).unwrap(), keyring }
}

/// SAFE-7: checks that neither side accepts anything from a sender without the cluster's key, and that a host
/// with the key can forward only commands from its root user.
pub fn host_request(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    let is_encrypted = bytes.read_u8() & 1 == 0;
    let content = bytes.rest().to_vec();
    let client_config = peer_config(0);
    let server_config = peer_config(1);
    let orders = Mutex::new(Vec::new());
    runtime().block_on(async {
        let (state, receiver) = api_state();
        state.peers.set_config(server_config.into());
        let (stream, mut remote_stream) = tokio::io::duplex(BUFFER_BYTES);
        let server = async {
            let server_result = listener::serve_connection(stream, &state).await;
            drop(state);
            server_result
        };
        let client = async {
            if is_encrypted {
                let to = HostId::new(1).unwrap();
                let outgoing = exchange::open(remote_stream, &client_config.keyring, client_config.me, to)
                    .await
                    .unwrap();
                return outgoing
                    .send_request(content.clone())
                    .await
                    .map(|answer| drop(parse_answer(&answer).unwrap()));
            }
            // Writing fails if the server closes the connection early, which is allowed.
            let _ = remote_stream.write_all(&content).await;
            remote_stream.shutdown().await
        };
        // The fuzzer chooses the caller's uid, so it is not known here. `check_order` below verifies that
        // only root's commands were accepted.
        let (server_result, _, ()) = tokio::join!(server, client, fake_run_loop(receiver, 0, &orders));
        assert!(is_encrypted || server_result.is_err(), "a request without the key was answered");

        // Now send the bytes to a client, as the handshake reply of a server that does not have the key.
        let (stream, mut remote_stream) = tokio::io::duplex(BUFFER_BYTES);
        let _ = remote_stream.write_all(&content).await;
        drop(remote_stream.shutdown().await);
        assert!(
            exchange::open(stream, &client_config.keyring, client_config.me, HostId::new(1).unwrap())
                .await
                .is_err()
        );
    });
    let orders = orders.into_inner().unwrap();
    assert!(orders.len() <= usize::from(is_encrypted));
    for order in &orders {
        check_order(order);
        assert_eq!(order.caller.forwarded_by.as_ref().map(|from| &*from.host), Some("a"));
    }
}
