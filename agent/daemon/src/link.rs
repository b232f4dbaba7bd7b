//! The links to the peers: one UDP socket for each of this host's addresses, a datagram to each peer on each link.
//!
//! Decides: which datagrams are authentic heartbeats of configured peers, and newer than what was heard of the same life
//! (SAFE-7). Everything else is counted and dropped, and nothing else happens. A packet is known by its key, never by its
//! source address. Never: waits for the network, judges what a heartbeat says.

mod gateway;
mod replay_filter;
mod socket;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use nix::ifaddrs::InterfaceAddress;
use nix::net::if_::InterfaceFlags;
use palisade_config::{Cluster, Host};
use palisade_core::record::AlarmCode;
use palisade_proto::seal::{Keyring, KeyringError, MessageKind, MessageSender, OpenError, Opener, Sealer};
use palisade_proto::wire::{self, MAX_DATAGRAM, MAX_MESSAGE};
use palisade_proto::{Heartbeat, HostId, Incarnation, MAX_HOSTS, Seq};
use tokio::io::ReadBuf;

use crate::counters::{Counters, PacketDropReason};
use replay_filter::{PacketFreshness, ReplayFilter};
use socket::LinkSocket;

/// The datagrams that one wake-up of the run loop looks at; after these its other sources have their turn (SAFE-12).
const BATCH: usize = 64;
/// Lives whose keys are kept: two of each host, so that a reboot pushes out no living one.
const LIVES: usize = 2 * MAX_HOSTS;
/// A link on which a peer falls silent for this long while another link hears it is worth an alarm.
const LINK_SILENCE_ALARM_DELAY: Duration = Duration::from_secs(5);

/// All links of this host.
pub(crate) struct HeartbeatLinks {
    me: Incarnation,
    machine_id: [u8; 16],
    sockets: Vec<LinkSocket>,
    peers: Vec<LinkPeer>,
    sealer: Sealer,
    last_seq: Option<Seq>,
    opener: Box<Opener<LIVES>>,
    replay_filter: ReplayFilter,
    counters: Arc<Counters>,
    datagram_buffer: Box<[u8; MAX_DATAGRAM + 1]>,
    message_buffer: Box<[u8; MAX_DATAGRAM]>,
    next_socket: usize,
}

struct LinkPeer {
    host: HostId,
    name: String,
    addresses: Vec<SocketAddr>,
    /// When it was last heard on each of our links.
    last_heard_at: Vec<Option<Instant>>,
    /// Since when it is heard, after it was silent on all of them.
    back_since: Option<Instant>,
    /// The silent links that the engine was told of.
    reported_silent_links: u32,
    /// When something under one of its addresses was last not sealed as this cluster's packets are.
    foreign: Option<Instant>,
}

impl HeartbeatLinks {
    /// The links of `me` in `cluster`. An address that is not there yet is tried again later ([`Self::retry_binds`]).
    /// Called within the run loop's runtime.
    pub(crate) fn open(
        cluster: &Cluster,
        me: Incarnation,
        keyring: Keyring,
        counters: Arc<Counters>,
    ) -> Result<Self, KeyringError> {
        let sealer = Sealer::new(&keyring, MessageKind::Heartbeat, MessageSender::Host(me.host), me.id)?;
        let mut links = Self {
            me,
            machine_id: cluster.host(me.host).map_or([0; 16], |host| host.machine_id.bytes()),
            sockets: Vec::new(),
            peers: Vec::new(),
            sealer,
            last_seq: None,
            opener: Box::new(Opener::new(keyring, MessageKind::Heartbeat)),
            replay_filter: ReplayFilter::default(),
            counters,
            datagram_buffer: Box::new([0; MAX_DATAGRAM + 1]),
            message_buffer: Box::new([0; MAX_DATAGRAM]),
            next_socket: 0,
        };
        links.rebuild_sockets_and_peers(cluster);
        Ok(links)
    }

    /// Takes another configuration: links that stay keep their sockets, so nothing is interrupted.
    pub(crate) fn reload(&mut self, cluster: &Cluster, keyring: Keyring) -> Result<(), KeyringError> {
        self.sealer =
            Sealer::new(&keyring, MessageKind::Heartbeat, MessageSender::Host(self.me.host), self.me.id)?;
        *self.opener = Opener::new(keyring, MessageKind::Heartbeat);
        self.rebuild_sockets_and_peers(cluster);
        Ok(())
    }

    fn rebuild_sockets_and_peers(&mut self, cluster: &Cluster) {
        let own = cluster.host(self.me.host).map_or(&[][..], |host| &host.link_addresses);
        let mut old = std::mem::take(&mut self.sockets);
        for address in own {
            let kept =
                old.iter().position(|socket| socket.address() == *address).map(|at| old.swap_remove(at));
            self.sockets.push(kept.unwrap_or_else(|| LinkSocket::new(*address)));
        }
        let mut before = std::mem::take(&mut self.peers);
        for host in cluster.hosts.iter().filter(|host| host.id != self.me.host) {
            // Whatever becomes of its links: what the engine was told of them stands there until it is told otherwise.
            let told =
                before.iter().find(|peer| peer.host == host.id).map_or(0, |peer| peer.reported_silent_links);
            let same = |peer: &LinkPeer| {
                peer.host == host.id && peer.name == host.name && peer.addresses == host.link_addresses
            };
            let kept = before.iter().position(same).map(|at| before.swap_remove(at));
            let mut peer =
                kept.unwrap_or_else(|| LinkPeer { reported_silent_links: told, ..LinkPeer::new(host) });
            peer.last_heard_at.resize(self.sockets.len(), None);
            self.peers.push(peer);
        }
        self.retry_binds();
    }

    /// Binds what is not bound yet, at most as often as its back-off allows.
    pub(crate) fn retry_binds(&mut self) {
        self.sockets.iter_mut().for_each(LinkSocket::retry_bind);
    }

    /// Seals `heartbeat` once and sends it to each peer, from our i-th link to its i-th. Never waits: what the kernel
    /// does not take is lost, as any datagram may be.
    pub(crate) fn send(&mut self, heartbeat: &Heartbeat) {
        if self.last_seq.is_some_and(|last| heartbeat.seq <= last) {
            // The engine's seq only rises; sealing this one would use a nonce twice.
            tracing::error!(
                seq = heartbeat.seq,
                "heartbeat not sent, because its number was used before. This is a bug in Palisade"
            );
            return;
        }
        self.last_seq = Some(heartbeat.seq);
        let mut message = [0; MAX_MESSAGE];
        let sealed = wire::encode_heartbeat(heartbeat, &mut message)
            .map_err(|error| error.to_string())
            .and_then(|len| {
                let message = message.get(..len).unwrap_or_default();
                self.sealer
                    .seal(heartbeat.seq, message, &mut self.message_buffer[..])
                    .map_err(|error| error.to_string())
            });
        let datagram = match sealed {
            Ok(len) => self.message_buffer.get(..len).unwrap_or_default(),
            Err(error) => {
                return tracing::error!("heartbeat not sent, because it cannot be encrypted: {error}");
            }
        };
        for (index, socket) in self.sockets.iter().enumerate() {
            for address in self.peers.iter().filter_map(|peer| peer.addresses.get(index)) {
                match socket.send(datagram, *address) {
                    Ok(()) => self.counters.datagrams_sent.increment(),
                    Err(_) => self.counters.send_failures.increment(),
                }
            }
        }
    }

    /// The next heartbeat that counts. Nothing is lost if the wait is given up.
    pub(crate) async fn recv(&mut self) -> Arc<Heartbeat> {
        std::future::poll_fn(|context| self.poll_recv(context)).await
    }

    fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Arc<Heartbeat>> {
        for _ in 0..BATCH {
            let Poll::Ready((link, len, source)) = self.poll_socket(context) else {
                return Poll::Pending;
            };
            match self.decode_heartbeat(link, len) {
                Ok(heartbeat) => {
                    self.counters.heartbeats_received.increment();
                    return Poll::Ready(heartbeat);
                }
                Err(why) => {
                    self.counters.count_dropped_packet(why);
                    self.note_foreign(why, source);
                }
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// One datagram of any socket; each poll begins with another one, so that a flooded link cannot starve the rest.
    fn poll_socket(&mut self, context: &mut Context<'_>) -> Poll<(usize, usize, Option<SocketAddr>)> {
        let links = self.sockets.len();
        self.next_socket = self.next_socket.wrapping_add(1);
        for step in 0..links {
            let link = self.next_socket.wrapping_add(step) % links;
            let mut buffer = ReadBuf::new(&mut self.datagram_buffer[..]);
            if let Some(socket) = self.sockets.get(link)
                && let Poll::Ready(source) = socket.poll_recv(context, &mut buffer)
            {
                // A socket error reads as an empty datagram: too short, counted, gone.
                let len = if source.is_some() { buffer.filled().len() } else { 0 };
                return Poll::Ready((link, len, source));
            }
        }
        Poll::Pending
    }

    /// SAFE-7: a datagram acts only if authentic, of a configured peer, and newer than the last of the same life.
    fn decode_heartbeat(&mut self, link: usize, len: usize) -> Result<Arc<Heartbeat>, PacketDropReason> {
        let datagram = self
            .datagram_buffer
            .get(..len)
            .filter(|_| len <= MAX_DATAGRAM)
            .ok_or(PacketDropReason::InvalidSize)?;
        let opened = self.opener.open(datagram, &mut self.message_buffer[..]).map_err(reason)?;
        let MessageSender::Host(host) = opened.sender else {
            return Err(PacketDropReason::Undecodable);
        };
        let from = Incarnation { host, id: opened.incarnation };
        if from == self.me {
            return Err(PacketDropReason::OwnEcho);
        }
        if host == self.me.host {
            // An earlier life of this machine, replayed, says nothing; another machine under this name is the engine's alarm.
            return match wire::decode_heartbeat(from, opened.seq, opened.message) {
                Ok(heartbeat) if heartbeat.machine_id != self.machine_id => Ok(Arc::new(heartbeat)),
                Ok(_) => Err(PacketDropReason::OldIncarnation),
                Err(_) => Err(PacketDropReason::Undecodable),
            };
        }
        let peer =
            self.peers.iter_mut().find(|peer| peer.host == host).ok_or(PacketDropReason::UnknownHost)?;
        match self.replay_filter.freshness(from, opened.seq) {
            PacketFreshness::New => {}
            PacketFreshness::Duplicate => {
                peer.hear(link);
                return Err(PacketDropReason::Duplicate);
            }
            PacketFreshness::Old => return Err(PacketDropReason::Replayed),
        }
        let heartbeat = wire::decode_heartbeat(from, opened.seq, opened.message)
            .map_err(|_| PacketDropReason::Undecodable)?;
        self.replay_filter.record(from, opened.seq);
        peer.hear(link);
        Ok(Arc::new(heartbeat))
    }

    /// A peer with another key is as silent as a dead one. Its address proves nothing, and is a hint for people alone.
    fn note_foreign(&mut self, why: PacketDropReason, source: Option<SocketAddr>) {
        if matches!(
            why,
            PacketDropReason::UnknownKey | PacketDropReason::Forged | PacketDropReason::UnsupportedVersion
        ) && let Some(source) = source
            && let Some(peer) = self.peers.iter_mut().find(|peer| peer.addresses.contains(&source))
        {
            peer.foreign = Some(Instant::now());
        }
    }

    /// The alarms about this host's own links, and about other machines that send in the name of a peer.
    pub(crate) fn alarms(&self) -> Vec<(AlarmCode, String)> {
        let own =
            self.sockets.iter().filter_map(LinkSocket::bind_error).map(|what| (AlarmCode::LinkClosed, what));
        let foreign = self.peers.iter().filter_map(LinkPeer::is_foreign);
        own.chain(foreign.map(|what| (AlarmCode::HostNotUnderstood, what))).collect()
    }

    /// Says so if none of this host's addresses is on an interface that works: then a silent peer is no evidence of anything.
    pub(crate) fn network_outage(&self) -> Option<String> {
        let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return None };
        let works = InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING;
        let address = |interface: &InterfaceAddress| {
            let address = interface.address?;
            let four = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
            four.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
        };
        let working = interfaces.filter(|interface| interface.flags.contains(works));
        let working: Vec<IpAddr> = working.filter_map(|interface| address(&interface)).collect();
        let own = || self.sockets.iter().map(|socket| socket.address().ip());
        // Any address of the loopback works, whichever the interface names.
        let lost = own().all(|own| !own.is_loopback() && !working.contains(&own));
        if lost {
            let addresses = own().map(|own| own.to_string()).collect::<Vec<_>>().join(", ");
            return Some(format!(
                "this host has no network: no connected interface has the address {addresses}"
            ));
        }
        let alone = self.peers.iter().all(|peer| peer.last_heard_at.iter().copied().all(is_silent));
        let gateway = gateway::unreachable_gateway().filter(|_| alone)?;
        Some(format!("this host has no network: neither its gateway {gateway} nor another host answers"))
    }

    /// A peer whose silent links are others than those last told of, and which they are: bit 0 is the first.
    pub(crate) fn poll_silent_links(&mut self) -> Option<(HostId, u32)> {
        self.peers.iter_mut().find_map(|peer| {
            let silent = peer.silent_links();
            (std::mem::replace(&mut peer.reported_silent_links, silent) != silent)
                .then_some((peer.host, silent))
        })
    }
}

impl LinkPeer {
    fn new(host: &Host) -> Self {
        Self {
            host: host.id,
            name: host.name.clone(),
            addresses: host.link_addresses.clone(),
            last_heard_at: Vec::new(),
            back_since: None,
            reported_silent_links: 0,
            foreign: None,
        }
    }

    fn is_foreign(&self) -> Option<String> {
        let name = &self.name;
        (!is_silent(self.foreign) && self.last_heard_at.iter().copied().all(is_silent)).then(|| {
            format!(
                "{name} sends packets that this host cannot read: its key, cluster name or version differs. Run `palisade check config` on both hosts"
            )
        })
    }

    fn hear(&mut self, link: usize) {
        let now = Instant::now();
        if self.last_heard_at.iter().copied().all(is_silent) {
            self.back_since = Some(now);
        }
        if let Some(heard) = self.last_heard_at.get_mut(link) {
            *heard = Some(now);
        }
    }

    /// None while it is silent on every one, which is the engine's business: it is the peer, not the link.
    fn silent_links(&self) -> u32 {
        let shared = self.last_heard_at.iter().copied().take(self.addresses.len());
        if shared.clone().all(is_silent) {
            return 0;
        }
        // Each link has its time from when the peer came back on the first.
        let silent = shared.enumerate().filter(|(_, heard)| is_silent((*heard).max(self.back_since)));
        silent.fold(0, |mask, (link, _)| mask | 1 << link)
    }
}

fn is_silent(heard: Option<Instant>) -> bool {
    heard.is_none_or(|at| at.elapsed() > LINK_SILENCE_ALARM_DELAY)
}

fn reason(error: OpenError) -> PacketDropReason {
    match error {
        OpenError::TooShort | OpenError::TooLong => PacketDropReason::InvalidSize,
        OpenError::WrongVersion(_) => PacketDropReason::UnsupportedVersion,
        OpenError::UnknownKey(_) => PacketDropReason::UnknownKey,
        OpenError::UnknownKind(_) | OpenError::UnexpectedKind(_) | OpenError::UnknownSender(_) => {
            PacketDropReason::Undecodable
        }
        OpenError::AuthenticationFailed => PacketDropReason::Forged,
    }
}

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
