//! Sends and receives the encrypted UDP heartbeats that the hosts of a cluster exchange.
//!
//! A *link* is one of the redundant networks between the hosts. This host has one socket on each link, and
//! sends every heartbeat to every *peer* (other host) over all of them. An *incarnation* is one membership of
//! a host, which lasts until it reboots or leaves.
//!
//! A received datagram is passed on to the *engine*, the agent's decision logic, only if it is an authentic
//! heartbeat of a configured host and newer than the last one of the same incarnation (SAFE-7). Everything
//! else is counted and dropped. The sender is identified by the authenticated content, never by the source
//! address.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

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

/// SAFE-12: the limit for datagrams that are read in one poll, so that a flood cannot starve the agent's main
/// loop.
const MAX_DATAGRAMS_PER_POLL: usize = 64;
/// The number of incarnations whose keys are cached. There is room for two per host, so the key of a rebooted
/// host does not evict a key that is still in use.
const CACHED_INCARNATIONS: usize = 2 * MAX_HOSTS;
/// How long a link may carry no heartbeat from a peer before it counts as silent. A silent link raises an
/// alarm if the peer is still heard on another link.
const LINK_SILENCE_ALARM_DELAY: Duration = Duration::from_secs(5);

/// All links of this host.
pub(crate) struct HeartbeatLinks {
    me: Incarnation,
    machine_id: [u8; 16],
    sockets: Vec<LinkSocket>,
    peers: Vec<LinkPeer>,
    /// Encrypts and authenticates outgoing heartbeats.
    sealer: Sealer,
    last_seq: Option<Seq>,
    /// Verifies and decrypts incoming heartbeats.
    opener: Box<Opener<CACHED_INCARNATIONS>>,
    replay_filter: ReplayFilter,
    counters: Arc<Counters>,
    /// The receive buffer. The extra byte makes it possible to detect a datagram that is too long.
    datagram_buffer: Box<[u8; MAX_DATAGRAM + 1]>,
    message_buffer: Box<[u8; MAX_DATAGRAM]>,
    next_socket: usize,
}

struct LinkPeer {
    host: HostId,
    name: String,
    addresses: Vec<SocketAddr>,
    /// When the peer was last heard on each link of this host.
    last_heard_at: Vec<Option<Instant>>,
    /// When the peer was first heard again after having been silent on all links.
    returned_at: Option<Instant>,
    /// The silent links that were last reported to the engine, with one bit for each link.
    reported_silent_links: u32,
    /// When a packet from one of the peer's addresses last had a wrong key or an unsupported version.
    last_unreadable_at: Option<Instant>,
}

/// The link, length and source of the datagram in [`HeartbeatLinks::datagram_buffer`].
struct ReceivedDatagram {
    link: usize,
    len: usize,
    /// `None` if the socket has returned an error.
    source: Option<SocketAddr>,
}

impl HeartbeatLinks {
    /// Opens the links of `me`. An address that cannot be bound yet is left to [`Self::retry_binds`]. Must be
    /// called within a tokio runtime.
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

    /// Applies a new configuration. A link whose address is unchanged keeps its socket, so its heartbeats are
    /// not interrupted.
    pub(crate) fn reload(&mut self, cluster: &Cluster, keyring: Keyring) -> Result<(), KeyringError> {
        self.sealer =
            Sealer::new(&keyring, MessageKind::Heartbeat, MessageSender::Host(self.me.host), self.me.id)?;
        *self.opener = Opener::new(keyring, MessageKind::Heartbeat);
        self.rebuild_sockets_and_peers(cluster);
        Ok(())
    }

    fn rebuild_sockets_and_peers(&mut self, cluster: &Cluster) {
        let local_addresses = cluster.host(self.me.host).map_or(&[][..], |host| &host.link_addresses);
        let mut old_sockets = std::mem::take(&mut self.sockets);
        for address in local_addresses {
            let kept = old_sockets
                .iter()
                .position(|socket| socket.address() == *address)
                .map(|index| old_sockets.swap_remove(index));
            self.sockets.push(kept.unwrap_or_else(|| LinkSocket::new(*address)));
        }
        let mut old_peers = std::mem::take(&mut self.peers);
        for host in cluster.hosts.iter().filter(|host| host.id != self.me.host) {
            // The engine keeps its alarm about silent links until it gets a different report. So the last
            // report is carried over even if the peer's addresses change. Otherwise the alarm would never be
            // cleared.
            let reported_silent_links = old_peers
                .iter()
                .find(|peer| peer.host == host.id)
                .map_or(0, |peer| peer.reported_silent_links);
            let is_unchanged = |peer: &LinkPeer| {
                peer.host == host.id && peer.name == host.name && peer.addresses == host.link_addresses
            };
            let kept = old_peers.iter().position(is_unchanged).map(|index| old_peers.swap_remove(index));
            let mut peer = kept.unwrap_or_else(|| LinkPeer { reported_silent_links, ..LinkPeer::new(host) });
            peer.last_heard_at.resize(self.sockets.len(), None);
            self.peers.push(peer);
        }
        self.retry_binds();
    }

    /// Tries to bind the sockets that are not bound yet, subject to their back-off.
    pub(crate) fn retry_binds(&mut self) {
        self.sockets.iter_mut().for_each(LinkSocket::retry_bind);
    }

    /// Encrypts `heartbeat`, and sends it from each link of this host to the corresponding address of each
    /// peer. This never blocks. A datagram that the kernel does not accept is dropped.
    pub(crate) fn send(&mut self, heartbeat: &Heartbeat) {
        if self.last_seq.is_some_and(|last| heartbeat.seq <= last) {
            // The sequence number is the nonce of the encryption, so it must never be used twice.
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
                tracing::error!("heartbeat not sent, because it cannot be encrypted: {error}");
                return;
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

    /// Waits for the next valid heartbeat. This is cancel-safe.
    pub(crate) async fn recv(&mut self) -> Arc<Heartbeat> {
        std::future::poll_fn(|context| self.poll_recv(context)).await
    }

    fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Arc<Heartbeat>> {
        for _ in 0..MAX_DATAGRAMS_PER_POLL {
            let Poll::Ready(ReceivedDatagram { link, len, source }) = self.poll_socket(context) else {
                return Poll::Pending;
            };
            match self.decode_heartbeat(link, len) {
                Ok(heartbeat) => {
                    self.counters.heartbeats_received.increment();
                    return Poll::Ready(heartbeat);
                }
                Err(reason) => {
                    self.counters.count_dropped_packet(reason);
                    self.record_unreadable_packet(reason, source);
                }
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Reads one datagram from any socket. Each call starts at a different socket, so that a flooded link
    /// cannot starve the others.
    fn poll_socket(&mut self, context: &mut Context<'_>) -> Poll<ReceivedDatagram> {
        let link_count = self.sockets.len();
        self.next_socket = self.next_socket.wrapping_add(1);
        for step in 0..link_count {
            let link = self.next_socket.wrapping_add(step) % link_count;
            let mut buffer = ReadBuf::new(&mut self.datagram_buffer[..]);
            if let Some(socket) = self.sockets.get(link)
                && let Poll::Ready(source) = socket.poll_recv(context, &mut buffer)
            {
                // A socket error is treated as an empty datagram, which is then counted and dropped.
                let len = if source.is_some() { buffer.filled().len() } else { 0 };
                return Poll::Ready(ReceivedDatagram { link, len, source });
            }
        }
        Poll::Pending
    }

    /// SAFE-7: accepts the datagram in the buffer only if it is authentic, comes from a configured host, and
    /// is newer than the last one of the same incarnation.
    fn decode_heartbeat(&mut self, link: usize, len: usize) -> Result<Arc<Heartbeat>, PacketDropReason> {
        if len > MAX_DATAGRAM {
            return Err(PacketDropReason::InvalidSize);
        }
        let datagram = self.datagram_buffer.get(..len).ok_or(PacketDropReason::InvalidSize)?;
        let opened = self.opener.open(datagram, &mut self.message_buffer[..]).map_err(drop_reason)?;
        let MessageSender::Host(host) = opened.sender else {
            return Err(PacketDropReason::Undecodable);
        };
        let from = Incarnation { host, id: opened.incarnation };
        if from == self.me {
            return Err(PacketDropReason::OwnEcho);
        }
        if host == self.me.host {
            // A replayed packet of this machine is dropped. A packet from another machine that uses this
            // host's ID is passed on, so that the engine raises an alarm.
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
                peer.record_heard(link);
                return Err(PacketDropReason::Duplicate);
            }
            PacketFreshness::Old => return Err(PacketDropReason::Replayed),
        }
        let heartbeat = wire::decode_heartbeat(from, opened.seq, opened.message)
            .map_err(|_| PacketDropReason::Undecodable)?;
        self.replay_filter.record(from, opened.seq);
        peer.record_heard(link);
        Ok(Arc::new(heartbeat))
    }

    /// Records that a packet from a peer's address had a wrong key or version. This raises an alarm, because
    /// the peer would otherwise simply look dead. The source address can be forged, so no decision is based
    /// on it.
    fn record_unreadable_packet(&mut self, reason: PacketDropReason, source: Option<SocketAddr>) {
        let suggests_mismatch = matches!(
            reason,
            PacketDropReason::UnknownKey | PacketDropReason::Forged | PacketDropReason::UnsupportedVersion
        );
        if suggests_mismatch
            && let Some(source) = source
            && let Some(peer) = self.peers.iter_mut().find(|peer| peer.addresses.contains(&source))
        {
            peer.last_unreadable_at = Some(Instant::now());
        }
    }

    /// Returns the alarms about links that cannot be bound, and about peers whose packets cannot be read.
    pub(crate) fn alarms(&self) -> Vec<(AlarmCode, String)> {
        let bind_errors = self.sockets.iter().filter_map(LinkSocket::bind_error);
        let unreadable_peers = self.peers.iter().filter_map(LinkPeer::unreadable_alarm);
        bind_errors
            .map(|message| (AlarmCode::LinkClosed, message))
            .chain(unreadable_peers.map(|message| (AlarmCode::HostNotUnderstood, message)))
            .collect()
    }

    /// Returns an explanation if this host seems to have lost its own network. The silence of the peers then
    /// says nothing about their state.
    pub(crate) fn network_outage(&self) -> Option<String> {
        let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return None };
        let connected_addresses: Vec<IpAddr> = interfaces
            .filter(|interface| {
                interface.flags.contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING)
            })
            .filter_map(|interface| ip_address(&interface))
            .collect();
        let link_addresses = || self.sockets.iter().map(|socket| socket.address().ip());
        // Loopback addresses always count as connected, because all of 127.0.0.0/8 works although the
        // interface lists only 127.0.0.1.
        if link_addresses().all(|ip| !ip.is_loopback() && !connected_addresses.contains(&ip)) {
            let addresses = link_addresses().map(|ip| ip.to_string()).collect::<Vec<_>>().join(", ");
            return Some(format!(
                "this host has no network: no connected interface has the address {addresses}"
            ));
        }

        let are_all_peers_silent = self.peers.iter().all(LinkPeer::is_silent_on_all_links);
        let gateway = gateway::unreachable_gateway()?;
        if !are_all_peers_silent {
            return None;
        }
        Some(format!("this host has no network: neither its gateway {gateway} nor another host answers"))
    }

    /// Returns a peer whose set of silent links has changed since it was last reported, and the new set. Bit
    /// 0 stands for the first link.
    pub(crate) fn poll_silent_links(&mut self) -> Option<(HostId, u32)> {
        for peer in &mut self.peers {
            let silent_links = peer.silent_links();
            if silent_links != peer.reported_silent_links {
                peer.reported_silent_links = silent_links;
                return Some((peer.host, silent_links));
            }
        }
        None
    }
}

impl LinkPeer {
    fn new(host: &Host) -> Self {
        Self {
            host: host.id,
            name: host.name.clone(),
            addresses: host.link_addresses.clone(),
            last_heard_at: Vec::new(),
            returned_at: None,
            reported_silent_links: 0,
            last_unreadable_at: None,
        }
    }

    fn is_silent_on_all_links(&self) -> bool {
        self.last_heard_at.iter().copied().all(is_silent)
    }

    /// Returns an alarm if all recent packets from the peer were unreadable.
    fn unreadable_alarm(&self) -> Option<String> {
        if is_silent(self.last_unreadable_at) || !self.is_silent_on_all_links() {
            return None;
        }
        let name = &self.name;
        Some(format!(
            "{name} sends packets that this host cannot read: its key, cluster name or version differs. Run `palisade check config` on both hosts"
        ))
    }

    fn record_heard(&mut self, link: usize) {
        let now = Instant::now();
        if self.is_silent_on_all_links() {
            self.returned_at = Some(now);
        }
        if let Some(heard_at) = self.last_heard_at.get_mut(link) {
            *heard_at = Some(now);
        }
    }

    /// Returns the links on which the peer is silent, as a bitmask. If it is silent on all of them, the
    /// result is 0, because that points to a failure of the peer, which the engine detects itself.
    fn silent_links(&self) -> u32 {
        let common_links = self.last_heard_at.iter().copied().take(self.addresses.len());
        if common_links.clone().all(is_silent) {
            return 0;
        }
        // When a peer returns after a complete outage, its heartbeats do not arrive on all links at the same
        // instant. So count the silence from `returned_at` at the earliest, to avoid a false alarm.
        let silent =
            common_links.enumerate().filter(|(_, heard_at)| is_silent((*heard_at).max(self.returned_at)));
        silent.fold(0, |mask, (link, _)| mask | 1 << link)
    }
}

fn ip_address(interface: &InterfaceAddress) -> Option<IpAddr> {
    let address = interface.address?;
    let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    ipv4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
}

fn is_silent(heard_at: Option<Instant>) -> bool {
    heard_at.is_none_or(|time| time.elapsed() > LINK_SILENCE_ALARM_DELAY)
}

fn drop_reason(error: OpenError) -> PacketDropReason {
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
