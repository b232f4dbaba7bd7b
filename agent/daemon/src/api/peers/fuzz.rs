//! Whatever arrives on the port for requests of other hosts, and whatever answers a host that asks.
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

/// More than a request may have, with all that comes before it.
const BUFFER: usize = 64 * 1024;

fn membership(me: u8) -> PeerConfig {
    let keyring = Keyring::new("t", [(1, RootKey::new([7; 32]))]).unwrap();
    PeerConfig { cluster: example_cluster().clone().into(), me: HostId::new(me).unwrap(), keyring }
}

/// SAFE-7: bytes without the key reach nothing, and are no answer. A host that has the key can give only orders of its root.
pub fn host_request(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    let (sealed, content) = (bytes.read_u8() & 1 == 0, bytes.rest().to_vec());
    let (a, b) = (membership(0), membership(1));
    let orders = Mutex::new(Vec::new());
    runtime().block_on(async {
        let (shared, asked) = api_state();
        shared.peers.set_config(b.into());
        let (near, mut far) = tokio::io::duplex(BUFFER);
        let served = async {
            let served = listener::serve_connection(near, &shared).await;
            drop(shared);
            served
        };
        let talk = async {
            if sealed {
                let to = HostId::new(1).unwrap();
                let greeted = exchange::open(far, &a.keyring, a.me, to).await.unwrap();
                return greeted
                    .send_request(content.clone())
                    .await
                    .map(|answer| drop(parse_answer(&answer).unwrap()));
            }
            // An agent that has had enough closes: what it did not read is lost.
            let _ = far.write_all(&content).await;
            far.shutdown().await
        };
        // Whether root asks stands in the request itself.
        let (served, _, ()) = tokio::join!(served, talk, fake_run_loop(asked, 0, &orders));
        assert!(sealed || served.is_err(), "a request without the key was answered");
        let (near, mut far) = tokio::io::duplex(BUFFER);
        let _ = far.write_all(&content).await;
        drop(far.shutdown().await);
        assert!(exchange::open(near, &a.keyring, a.me, HostId::new(1).unwrap()).await.is_err());
    });
    let orders = orders.into_inner().unwrap();
    assert!(orders.len() <= usize::from(sealed));
    for order in &orders {
        check_order(order);
        assert_eq!(order.caller.forwarded_by.as_ref().map(|from| &*from.host), Some("a"));
    }
}
