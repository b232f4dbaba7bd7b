//! The fuzz target for received heartbeats. The input is either one raw datagram, or a series of correctly
//! encrypted packets with arbitrary senders, sequence numbers and content.
//!
//! An *incarnation* is one membership of a host, which lasts until it reboots or leaves the cluster.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a fuzz test panics when a check fails"
)]

use std::collections::BTreeMap;

use palisade_proto::IncarnationId;
use palisade_proto::fuzz::FuzzInput;
use palisade_proto::seal::RootKey;

use super::*;

/// The limit for the number of packets in one run.
const MAX_PACKETS: usize = 64;
/// The kinds of packet to choose from. `Heartbeat` is listed three times so that it is chosen most often.
const KINDS: [MessageKind; 4] =
    [MessageKind::Heartbeat, MessageKind::Heartbeat, MessageKind::Heartbeat, MessageKind::WitnessRequest];
const CLUSTER_KEY: u8 = 1;
const WRONG_KEY: u8 = 2;

fn keyring(key: u8) -> Keyring {
    Keyring::new("t", [(1, RootKey::new([key; 32]))]).unwrap()
}

/// Returns a `HeartbeatLinks` without sockets, for host 0 in a cluster of three hosts.
fn links_without_sockets() -> HeartbeatLinks {
    let cluster = crate::fuzz::example_cluster();
    let me = Incarnation::new(HostId::new(0).unwrap(), [7; 8]);
    let peers = cluster.hosts.iter().filter(|host| host.id != me.host);
    HeartbeatLinks {
        me,
        machine_id: cluster.host(me.host).unwrap().machine_id.bytes(),
        sockets: Vec::new(),
        peers: peers.map(|host| LinkPeer { last_heard_at: vec![None], ..LinkPeer::new(host) }).collect(),
        sealer: Sealer::new(
            &keyring(CLUSTER_KEY),
            MessageKind::Heartbeat,
            MessageSender::Host(me.host),
            me.id,
        )
        .unwrap(),
        last_seq: None,
        opener: Box::new(Opener::new(keyring(CLUSTER_KEY), MessageKind::Heartbeat)),
        replay_filter: ReplayFilter::default(),
        counters: Arc::default(),
        datagram_buffer: Box::new([0; MAX_DATAGRAM + 1]),
        message_buffer: Box::new([0; MAX_DATAGRAM]),
        next_socket: 0,
    }
}

impl HeartbeatLinks {
    fn receive(&mut self, datagram: &[u8]) -> Result<Arc<Heartbeat>, PacketDropReason> {
        let len = datagram.len().min(self.datagram_buffer.len());
        self.datagram_buffer[..len].copy_from_slice(&datagram[..len]);
        self.decode_heartbeat(0, len)
    }
}

/// SAFE-7: checks that a packet is never accepted if it is unencrypted, damaged, too long, this host's own,
/// or encrypted with another key. A valid packet is accepted at most once, with its true sender and sequence
/// number, and never after a newer one of the same incarnation.
///
/// # Panics
/// Panics if one of these checks fails.
pub fn heartbeat_sealed(bytes: &[u8]) {
    let mut links = links_without_sockets();
    let mut bytes = FuzzInput::new(bytes);
    if bytes.read_u8().is_multiple_of(4) {
        let result = links.receive(bytes.rest());
        assert!(
            result.is_err() && links.opener.cached_key_count() == 0,
            "an unencrypted datagram was accepted"
        );
        assert!(bytes.rest().len() <= MAX_DATAGRAM || result == Err(PacketDropReason::InvalidSize));
        return;
    }
    let mut highest_seqs: BTreeMap<Incarnation, Seq> = BTreeMap::new();
    for _ in 0..MAX_PACKETS {
        if bytes.is_empty() {
            break;
        }
        check_next_packet(&mut links, &mut highest_seqs, &mut bytes);
    }
}

fn check_next_packet(
    links: &mut HeartbeatLinks,
    highest_seqs: &mut BTreeMap<Incarnation, Seq>,
    bytes: &mut FuzzInput<'_>,
) {
    // Host 3 is not configured. The other hosts get four incarnations, which is as many as the replay filter
    // remembers.
    let id = match bytes.read_u8() % 5 {
        4 => links.me.id,
        fill => IncarnationId([fill; 8]),
    };
    let from = Incarnation { host: HostId::new(bytes.read_u8() % 4).unwrap(), id };
    let kind = KINDS[bytes.read_below(KINDS.len())];
    let key = if bytes.read_u8() == 0xff { WRONG_KEY } else { CLUSTER_KEY };
    let seq = u64::from(bytes.read_u8());
    let message = bytes.read_chunk();
    let mut datagram = [0; MAX_DATAGRAM];
    let mut sealer = Sealer::new(&keyring(key), kind, MessageSender::Host(from.host), from.id).unwrap();
    let Ok(len) = sealer.seal(seq, message, &mut datagram) else {
        assert!(message.len() > MAX_MESSAGE, "a message of {} bytes was not encrypted", message.len());
        return;
    };
    let datagram = &mut datagram[..len];
    let damage = bytes.read_u8();
    if damage >= 0xf0 {
        datagram[usize::from(bytes.read_u16()) % len] ^= 1 << (damage & 7);
        let cached_keys = links.opener.cached_key_count();
        assert!(links.receive(datagram).is_err(), "a damaged packet was accepted");
        assert_eq!(
            links.opener.cached_key_count(),
            cached_keys,
            "a damaged packet changed the list of known senders"
        );
        return;
    }
    let result = links.receive(datagram);
    let has_right_key_and_kind = key == CLUSTER_KEY && kind == MessageKind::Heartbeat;
    let Ok(heartbeat) = result else { return };
    assert!(has_right_key_and_kind, "a packet with another key or of another kind was accepted");
    assert_eq!((heartbeat.from, heartbeat.seq), (from, seq), "the sender or the sequence number has changed");
    assert_eq!(wire::decode_heartbeat(from, seq, message).as_ref(), Ok(&*heartbeat));
    assert_ne!(from, links.me, "this host's own packet was accepted");
    if from.host == links.me.host {
        assert_ne!(
            heartbeat.machine_id, links.machine_id,
            "a packet from an earlier start of this machine was accepted"
        );
        return;
    }
    assert!(from.host.number() < 3, "a packet from a host that is not configured was accepted");
    let last = highest_seqs.insert(from, seq);
    assert!(last.is_none_or(|last| last < seq), "seq {seq} after {last:?}");
    assert_eq!(links.receive(datagram), Err(PacketDropReason::Duplicate), "a packet was accepted twice");
}
