//! A minimal rtnetlink(7) client, which lists network interfaces, adds and removes IP addresses, and waits
//! for changes to them.
//!
//! The kernel answers a request synchronously, so only [`NetlinkWatcher`] ever waits.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::libc;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, send, socket,
};
use palisade_proto::message::MacAddress;
use tokio::io::unix::AsyncFd;

use super::packet::mac_from_bytes;

/// The largest datagram that the kernel sends by default.
const DATAGRAM_BYTES_MAX: usize = 32 * 1024;
// The sizes of the kernel's `struct nlmsghdr`, `struct rtattr` and so on.
const NLMSGHDR_BYTES: usize = 16;
const RTATTR_BYTES: usize = 4;
const IFINFOMSG_BYTES: usize = 16;
const IFADDRMSG_BYTES: usize = 8;
const NDMSG_BYTES: usize = 12;
/// Messages and attributes are padded to a multiple of this many bytes.
const ALIGNMENT: usize = 4;

// These constants are from linux/if_link.h and linux/if_addr.h.
const IFLA_ADDRESS: u16 = 1;
const IFLA_BROADCAST: u16 = 2;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_CACHEINFO: u16 = 6;
const IFA_F_NODAD: u8 = 2;
/// The address lifetime that never expires.
const INFINITY_LIFE_TIME: u32 = u32::MAX;

/// The link-layer properties of a network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) index: usize,
    /// The hardware type, one of the `ARPHRD_*` constants in linux/if_arp.h.
    pub(super) kind: u16,
    pub(super) mac: MacAddress,
    pub(super) broadcast: MacAddress,
}

/// All interfaces of this host.
pub(super) fn list_links() -> io::Result<Vec<Link>> {
    let flags = libc::NLM_F_REQUEST | libc::NLM_F_DUMP;
    let replies = request(&encode_message(libc::RTM_GETLINK, flags, &[0; IFINFOMSG_BYTES], &[]))?;
    Ok(replies.iter().filter_map(|body| parse_link(body)).collect())
}

/// Parses a `struct ifinfomsg` and the attributes that follow it.
fn parse_link(body: &[u8]) -> Option<Link> {
    let (header, rest) = body.split_first_chunk::<IFINFOMSG_BYTES>()?;
    let [_, _, kind0, kind1, index0, index1, index2, index3, ..] = *header;
    let address = |kind| {
        let attribute = parse_attributes(rest).find(|(attribute_kind, _)| *attribute_kind == kind);
        attribute.map(|(_, value)| mac_from_bytes(value)).unwrap_or_default()
    };
    Some(Link {
        index: usize::try_from(i32::from_ne_bytes([index0, index1, index2, index3])).ok()?,
        kind: u16::from_ne_bytes([kind0, kind1]),
        mac: address(IFLA_ADDRESS),
        broadcast: address(IFLA_BROADCAST),
    })
}

/// Whether the kernel has recently had an answer from any machine in the network of this interface.
pub(super) fn has_reachable_neighbour(index: usize) -> io::Result<bool> {
    let flags = libc::NLM_F_REQUEST | libc::NLM_F_DUMP;
    let replies = request(&encode_message(libc::RTM_GETNEIGH, flags, &[0; NDMSG_BYTES], &[]))?;
    // Each reply begins with a `struct ndmsg`.
    Ok(replies.iter().filter_map(|body| body.first_chunk::<NDMSG_BYTES>()).any(|header| {
        let [_, _, _, _, index0, index1, index2, index3, state0, state1, ..] = *header;
        usize::try_from(i32::from_ne_bytes([index0, index1, index2, index3])) == Ok(index)
            && u16::from_ne_bytes([state0, state1]) == libc::NUD_REACHABLE
    }))
}

/// Adds an address to an interface. The call is synchronous, so no other task can run between a check by the
/// caller and the change.
pub(super) fn add_address(ip: IpAddr, prefix_len: u8, index: usize) -> io::Result<()> {
    // An IPv6 address gets a preferred lifetime of zero, so that the host does not choose it as a source
    // address. Duplicate address detection is turned off, because it takes a second or more and the caller
    // has already checked for duplicates.
    let (flags, lifetimes) = match ip {
        IpAddr::V4(_) => (0, None),
        IpAddr::V6(_) => (IFA_F_NODAD, Some(cacheinfo(0, INFINITY_LIFE_TIME))),
    };
    let address_bytes = octets(ip);
    let local = [(IFA_LOCAL, address_bytes.as_slice()), (IFA_ADDRESS, address_bytes.as_slice())];
    let lifetimes = lifetimes.as_ref().map(|lifetimes| (IFA_CACHEINFO, lifetimes.as_slice()));
    let attributes: Vec<_> = local.into_iter().chain(lifetimes).collect();
    let extra_flags = libc::NLM_F_CREATE | libc::NLM_F_REPLACE;
    request_change(libc::RTM_NEWADDR, extra_flags, &ifaddrmsg(ip, prefix_len, flags, index)?, &attributes)
}

/// Removes an address from an interface.
pub(super) fn remove_address(ip: IpAddr, prefix_len: u8, index: usize) -> io::Result<()> {
    request_change(libc::RTM_DELADDR, 0, &ifaddrmsg(ip, prefix_len, 0, index)?, &[(IFA_LOCAL, &octets(ip))])
}

fn request_change(
    kind: u16,
    extra_flags: libc::c_int,
    body: &[u8],
    attributes: &[(u16, &[u8])],
) -> io::Result<()> {
    let flags = libc::NLM_F_REQUEST | libc::NLM_F_ACK | extra_flags;
    request(&encode_message(kind, flags, body, attributes)).map(drop)
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn ifaddrmsg(ip: IpAddr, prefix_len: u8, flags: u8, index: usize) -> io::Result<[u8; IFADDRMSG_BYTES]> {
    let family = if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let family = u8::try_from(family).map_err(io::Error::other)?;
    let [index0, index1, index2, index3] = u32::try_from(index).map_err(io::Error::other)?.to_ne_bytes();
    Ok([family, prefix_len, flags, 0, index0, index1, index2, index3])
}

/// Encodes a `struct ifa_cacheinfo`. The kernel fills in the two timestamps that follow the lifetimes.
fn cacheinfo(preferred_lifetime_s: u32, valid_lifetime_s: u32) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[0..4].copy_from_slice(&preferred_lifetime_s.to_ne_bytes());
    bytes[4..8].copy_from_slice(&valid_lifetime_s.to_ne_bytes());
    bytes
}

/// Sends a request, and returns the body of each reply.
fn request(message: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let socket = open(SockFlag::SOCK_CLOEXEC)?;
    send(socket.as_raw_fd(), message, MsgFlags::empty())?;
    let mut replies = Vec::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        for (kind, body) in parse_messages(buffer.get(..length).unwrap_or_default()) {
            match i32::from(kind) {
                libc::NLMSG_DONE => return Ok(replies),
                libc::NLMSG_ERROR => {
                    // The body begins with a negated errno. Zero is the acknowledgement of a success.
                    let code = body.first_chunk().map_or(-libc::EIO, |code| i32::from_ne_bytes(*code));
                    return if code == 0 { Ok(replies) } else { Err(io::Error::from_raw_os_error(-code)) };
                }
                _ => replies.push(body.to_vec()),
            }
        }
    }
}

fn open(flags: SockFlag) -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute)?)
}

fn encode_message(kind: u16, flags: libc::c_int, body: &[u8], attributes: &[(u16, &[u8])]) -> Vec<u8> {
    let mut message = vec![0; NLMSGHDR_BYTES];
    message.extend(body);
    for (kind, value) in attributes {
        let length = u16::try_from(RTATTR_BYTES + value.len()).unwrap_or(u16::MAX);
        message.extend(length.to_ne_bytes().iter().chain(&kind.to_ne_bytes()).chain(*value));
        message.resize(message.len().next_multiple_of(ALIGNMENT), 0);
    }
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX).to_ne_bytes();
    let flags = u16::try_from(flags).unwrap_or_default().to_ne_bytes();
    let header = length.into_iter().chain(kind.to_ne_bytes()).chain(flags);
    // The rest of the header, which is the sequence number and the port id, stays zero.
    for (slot, byte) in message.iter_mut().zip(header) {
        *slot = byte;
    }
    message
}

/// Iterates over the type and body of each message in a datagram.
fn parse_messages(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let ([length0, length1, length2, length3, kind0, kind1, ..], _) =
            bytes.split_first_chunk::<NLMSGHDR_BYTES>()?;
        let length = usize::try_from(u32::from_ne_bytes([*length0, *length1, *length2, *length3])).ok()?;
        let body = bytes.get(NLMSGHDR_BYTES..length)?;
        let kind = u16::from_ne_bytes([*kind0, *kind1]);
        bytes = bytes.get(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        Some((kind, body))
    })
}

/// Iterates over the type and value of each attribute.
fn parse_attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let ([length0, length1, kind0, kind1], _) = bytes.split_first_chunk::<RTATTR_BYTES>()?;
        let length = usize::from(u16::from_ne_bytes([*length0, *length1]));
        let value = bytes.get(RTATTR_BYTES..length)?;
        let kind = u16::from_ne_bytes([*kind0, *kind1]);
        bytes = bytes.get(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        Some((kind, value))
    })
}

/// Iterates over the attributes that follow the `struct ifaddrmsg` in the body of an address notification.
fn address_attributes(body: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    parse_attributes(body.get(IFADDRMSG_BYTES..).unwrap_or_default())
}

/// Waits for the kernel's notifications about this host's addresses and interfaces. If the socket fails,
/// every wait lasts forever, so callers that depend on a change also have to poll.
pub(super) struct NetlinkWatcher(Option<AsyncFd<OwnedFd>>);

impl NetlinkWatcher {
    pub(super) fn open() -> Self {
        let result = Self::subscribe();
        if let Err(error) = &result {
            tracing::warn!(%error, "the kernel does not report address changes, so a virtual IP may be missing for a few seconds if another program removes it");
        }
        Self(result.ok())
    }

    fn subscribe() -> io::Result<AsyncFd<OwnedFd>> {
        let socket = open(SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK)?;
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, u32::try_from(groups).map_err(io::Error::other)?))?;
        // SAFETY: the socket stays open for as long as it is registered, because both are dropped together.
        Ok(unsafe { AsyncFd::register(socket) }?)
    }

    /// Returns when `ip` is removed from an interface, or when the kernel has dropped notifications.
    pub(super) async fn wait_for_removal(&self, ip: IpAddr) {
        let address_bytes = octets(ip);
        let is_match = |body: &[u8]| address_attributes(body).any(|(_, value)| value == address_bytes);
        self.wait(|kind, body| kind == libc::RTM_DELADDR && is_match(body)).await
    }

    /// Returns when an address that `is_watched` accepts is added or removed.
    pub(super) async fn wait_for_address_change(&self, is_watched: impl Fn(IpAddr) -> bool) {
        let ip = |value: &[u8]| {
            let v4 = value.try_into().ok().map(|octets: [u8; 4]| IpAddr::from(octets));
            v4.or_else(|| value.try_into().ok().map(|octets: [u8; 16]| IpAddr::from(octets)))
        };
        let is_match =
            |body: &[u8]| address_attributes(body).filter_map(|(_, value)| ip(value)).any(&is_watched);
        self.wait(|kind, body| [libc::RTM_NEWADDR, libc::RTM_DELADDR].contains(&kind) && is_match(body)).await
    }

    /// Returns when any address or interface changes.
    pub(super) async fn wait_for_change(&self) {
        self.wait(|_, _| true).await
    }

    async fn wait(&self, is_match: impl Fn(u16, &[u8]) -> bool) {
        if let Some(socket) = &self.0
            && self.receive_until(socket, is_match).await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }

    async fn receive_until(
        &self,
        socket: &AsyncFd<OwnedFd>,
        is_match: impl Fn(u16, &[u8]) -> bool,
    ) -> io::Result<()> {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let mut ready = socket.readable().await?;
            let result = ready.try_io(|socket| {
                recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty()).map_err(io::Error::from)
            });
            let length = match result {
                Err(_) => continue,
                // The kernel has dropped notifications, and one of them may have matched.
                Ok(Err(error)) if error.raw_os_error() == Some(libc::ENOBUFS) => return Ok(()),
                Ok(length) => length?,
            };
            if parse_messages(buffer.get(..length).unwrap_or_default())
                .any(|(kind, body)| is_match(kind, body))
            {
                return Ok(());
            }
        }
    }
}
