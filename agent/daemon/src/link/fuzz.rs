//! Datagrams as they come out of the socket: raw, and as packets that are truly sealed but say anything in any order.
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

/// Packets of one run.
const PACKETS_MAX: usize = 64;
/// The kinds of packet that a sealed byte run is made of; the last is no heartbeat.
const KINDS: [MessageKind; 4] =
    [MessageKind::Heartbeat, MessageKind::Heartbeat, MessageKind::Heartbeat, MessageKind::WitnessRequest];

fn ring(key: u8) -> Keyring {
    Keyring::new("t", [(1, RootKey::new([key; 32]))]).unwrap()
}

/// Host a of three, without a socket.
fn links() -> HeartbeatLinks {
    let cluster = crate::fuzz::example_cluster();
    let me = Incarnation::new(HostId::new(0).unwrap(), [7; 8]);
    let peers = cluster.hosts.iter().filter(|host| host.id != me.host);
    HeartbeatLinks {
        me,
        machine_id: cluster.host(me.host).unwrap().machine_id.bytes(),
        sockets: Vec::new(),
        peers: peers.map(|host| LinkPeer { last_heard_at: vec![None], ..LinkPeer::new(host) }).collect(),
        sealer: Sealer::new(&ring(1), MessageKind::Heartbeat, MessageSender::Host(me.host), me.id).unwrap(),
        last_seq: None,
        opener: Box::new(Opener::new(ring(1), MessageKind::Heartbeat)),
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

/// SAFE-7: nothing unsealed, damaged, foreign or too long is taken; what is sealed is taken once, as its sender's and under its
/// own seq, never after a newer one of the same life, and never as this host's own.
///
/// # Panics
/// If not.
pub fn heartbeat_sealed(bytes: &[u8]) {
    let mut links = links();
    let mut bytes = FuzzInput::new(bytes);
    if bytes.read_u8().is_multiple_of(4) {
        let dropped = links.receive(bytes.rest());
        assert!(dropped.is_err() && links.opener.cached_key_count() == 0, "taken without a key");
        return assert!(bytes.rest().len() <= MAX_DATAGRAM || dropped == Err(PacketDropReason::InvalidSize));
    }
    let mut newest: BTreeMap<Incarnation, Seq> = BTreeMap::new();
    for _ in 0..PACKETS_MAX {
        if bytes.is_empty() {
            break;
        }
        packet(&mut links, &mut newest, &mut bytes);
    }
}

fn packet(links: &mut HeartbeatLinks, newest: &mut BTreeMap<Incarnation, Seq>, bytes: &mut FuzzInput<'_>) {
    // Host 3 is not configured; four lives of each host are what is remembered.
    let life = match bytes.read_u8() % 5 {
        4 => links.me.id,
        life => IncarnationId([life; 8]),
    };
    let from = Incarnation { host: HostId::new(bytes.read_u8() % 4).unwrap(), id: life };
    let (kind, key) = (KINDS[bytes.read_below(KINDS.len())], if bytes.read_u8() == 0xff { 2 } else { 1 });
    let (seq, message) = (u64::from(bytes.read_u8()), bytes.read_chunk());
    let mut datagram = [0; MAX_DATAGRAM];
    let mut sealer = Sealer::new(&ring(key), kind, MessageSender::Host(from.host), from.id).unwrap();
    let Ok(len) = sealer.seal(seq, message, &mut datagram) else {
        return assert!(
            message.len() > MAX_MESSAGE,
            "a message of {} bytes was not encrypted",
            message.len()
        );
    };
    let datagram = &mut datagram[..len];
    let damage = bytes.read_u8();
    if damage >= 0xf0 {
        datagram[usize::from(bytes.read_u16()) % len] ^= 1 << (damage & 7);
        let lives = links.opener.cached_key_count();
        assert!(links.receive(datagram).is_err(), "damaged and taken");
        return assert_eq!(
            links.opener.cached_key_count(),
            lives,
            "a damaged packet changed the list of known senders"
        );
    }
    let heard = links.receive(datagram);
    let own_key = key == 1 && kind == MessageKind::Heartbeat;
    let Ok(heartbeat) = heard else { return };
    assert!(own_key, "a packet with another key or of another kind was accepted");
    assert_eq!((heartbeat.from, heartbeat.seq), (from, seq), "another sender");
    assert_eq!(wire::decode_heartbeat(from, seq, message).as_ref(), Ok(&*heartbeat));
    assert_ne!(from, links.me, "its own packet");
    if from.host == links.me.host {
        return assert_ne!(
            heartbeat.machine_id, links.machine_id,
            "a packet from an earlier start of this machine was accepted"
        );
    }
    assert!(from.host.number() < 3, "a packet from a host that is not configured was accepted");
    let last = newest.insert(from, seq);
    assert!(last.is_none_or(|last| last < seq), "seq {seq} after {last:?}");
    assert_eq!(links.receive(datagram), Err(PacketDropReason::Duplicate), "taken twice");
}
