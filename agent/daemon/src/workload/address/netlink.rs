//! Questions to the kernel and its notifications over rtnetlink(7): the hardware of interfaces, and addresses that are added and
//! removed. The kernel answers while it is asked, so nothing waits here except [`NetlinkWatcher`].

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

/// The kernel sends no larger datagrams to those who have not asked for them.
const DATAGRAM_MAX: usize = 32 * 1024;
const HEADER: usize = 16;
/// Lengths are rounded up to this.
const ALIGNED: usize = 4;

/// Of linux/if_link.h and linux/if_addr.h.
const IFLA_ADDRESS: u16 = 1;
const IFLA_BROADCAST: u16 = 2;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_CACHEINFO: u16 = 6;
const IFA_F_NODAD: u8 = 2;

/// An interface, below IP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) index: usize,
    /// ARPHRD_ of linux/if_arp.h.
    pub(super) kind: u16,
    pub(super) mac: MacAddress,
    pub(super) broadcast: MacAddress,
}

/// All interfaces of this host.
pub(super) fn list_links() -> io::Result<Vec<Link>> {
    let flags = libc::NLM_F_REQUEST | libc::NLM_F_DUMP;
    let answers = ask(&message(libc::RTM_GETLINK, flags, &[0; 16], &[]))?;
    Ok(answers.iter().filter_map(|body| link(body)).collect())
}

/// `struct ifinfomsg`, and what follows.
fn link(body: &[u8]) -> Option<Link> {
    let (head, rest) = body.split_first_chunk::<16>()?;
    let [_, _, k0, k1, i0, i1, i2, i3, ..] = *head;
    let address = |kind| {
        let found = attributes(rest).find(|(found, _)| *found == kind);
        found.map(|(_, value)| mac_from_bytes(value)).unwrap_or_default()
    };
    Some(Link {
        index: usize::try_from(i32::from_ne_bytes([i0, i1, i2, i3])).ok()?,
        kind: u16::from_ne_bytes([k0, k1]),
        mac: address(IFLA_ADDRESS),
        broadcast: address(IFLA_BROADCAST),
    })
}

/// Whether the kernel has recently had an answer from any machine in the network of this interface.
pub(super) fn has_reachable_neighbour(index: usize) -> io::Result<bool> {
    let flags = libc::NLM_F_REQUEST | libc::NLM_F_DUMP;
    let answers = ask(&message(libc::RTM_GETNEIGH, flags, &[0; 12], &[]))?;
    // Each answer begins with a `struct ndmsg`.
    Ok(answers.iter().filter_map(|body| body.first_chunk::<12>()).any(|head| {
        let [_, _, _, _, i0, i1, i2, i3, s0, s1, ..] = *head;
        usize::try_from(i32::from_ne_bytes([i0, i1, i2, i3])) == Ok(index)
            && u16::from_ne_bytes([s0, s1]) == libc::NUD_REACHABLE
    }))
}

/// Adds an address to an interface. This takes one step, so whatever was checked right before still holds.
pub(super) fn add_address(ip: IpAddr, prefix: u8, index: usize) -> io::Result<()> {
    // The host does not use an IPv6 address as its own source address once its preferred lifetime is over. The kernel would wait for a second
    // or more before it uses an IPv6 address, to ask whether another machine has it: that was asked already.
    let (flags, lifetimes) = match ip {
        IpAddr::V4(_) => (0, None),
        IpAddr::V6(_) => (IFA_F_NODAD, Some(cacheinfo(0, u32::MAX))),
    };
    let own = octets(ip);
    let local = [(IFA_LOCAL, own.as_slice()), (IFA_ADDRESS, own.as_slice())];
    let lifetimes = lifetimes.as_ref().map(|lifetimes| (IFA_CACHEINFO, lifetimes.as_slice()));
    let attributes: Vec<_> = local.into_iter().chain(lifetimes).collect();
    let how = libc::NLM_F_CREATE | libc::NLM_F_REPLACE;
    change(libc::RTM_NEWADDR, how, &ifaddrmsg(ip, prefix, flags, index)?, &attributes)
}

/// Removes an address from an interface.
pub(super) fn remove_address(ip: IpAddr, prefix: u8, index: usize) -> io::Result<()> {
    change(libc::RTM_DELADDR, 0, &ifaddrmsg(ip, prefix, 0, index)?, &[(IFA_LOCAL, &octets(ip))])
}

fn change(kind: u16, how: libc::c_int, body: &[u8], attributes: &[(u16, &[u8])]) -> io::Result<()> {
    let flags = libc::NLM_F_REQUEST | libc::NLM_F_ACK | how;
    ask(&message(kind, flags, body, attributes)).map(drop)
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn ifaddrmsg(ip: IpAddr, prefix: u8, flags: u8, index: usize) -> io::Result<[u8; 8]> {
    let family = if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let family = u8::try_from(family).map_err(io::Error::other)?;
    let [a, b, c, d] = u32::try_from(index).map_err(io::Error::other)?.to_ne_bytes();
    Ok([family, prefix, flags, 0, a, b, c, d])
}

/// `struct ifa_cacheinfo`, whose times of creation the kernel fills in. In seconds; the highest number means for ever.
fn cacheinfo(preferred: u32, valid: u32) -> [u8; 16] {
    let ([a, b, c, d], [e, f, g, h]) = (preferred.to_ne_bytes(), valid.to_ne_bytes());
    [a, b, c, d, e, f, g, h, 0, 0, 0, 0, 0, 0, 0, 0]
}

/// The bodies of what the kernel answers.
fn ask(message: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let socket = open(SockFlag::SOCK_CLOEXEC)?;
    send(socket.as_raw_fd(), message, MsgFlags::empty())?;
    let (mut answers, mut buffer) = (Vec::new(), vec![0; DATAGRAM_MAX]);
    loop {
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        for (kind, body) in messages(buffer.get(..length).unwrap_or_default()) {
            match i32::from(kind) {
                libc::NLMSG_DONE => return Ok(answers),
                libc::NLMSG_ERROR => {
                    let code = body.first_chunk().map_or(-libc::EIO, |code| i32::from_ne_bytes(*code));
                    return if code == 0 { Ok(answers) } else { Err(io::Error::from_raw_os_error(-code)) };
                }
                _ => answers.push(body.to_vec()),
            }
        }
    }
}

fn open(flags: SockFlag) -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute)?)
}

fn message(kind: u16, flags: libc::c_int, body: &[u8], attributes: &[(u16, &[u8])]) -> Vec<u8> {
    let mut written = vec![0; HEADER];
    written.extend(body);
    for (kind, value) in attributes {
        let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
        written.extend(length.to_ne_bytes().iter().chain(&kind.to_ne_bytes()).chain(*value));
        written.resize(written.len().next_multiple_of(ALIGNED), 0);
    }
    let length = u32::try_from(written.len()).unwrap_or(u32::MAX).to_ne_bytes();
    let flags = u16::try_from(flags).unwrap_or_default().to_ne_bytes();
    let header = length.into_iter().chain(kind.to_ne_bytes()).chain(flags);
    written.iter_mut().zip(header).for_each(|(to, from)| *to = from);
    written
}

/// The kind and the body of each.
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let ([a, b, c, d, k0, k1, ..], _) = bytes.split_first_chunk::<HEADER>()?;
        let length = usize::try_from(u32::from_ne_bytes([*a, *b, *c, *d])).ok()?;
        let body = bytes.get(HEADER..length)?;
        let kind = u16::from_ne_bytes([*k0, *k1]);
        bytes = bytes.get(length.next_multiple_of(ALIGNED)..).unwrap_or_default();
        Some((kind, body))
    })
}

fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let ([a, b, k0, k1], _) = bytes.split_first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([*a, *b]));
        let value = bytes.get(4..length)?;
        let kind = u16::from_ne_bytes([*k0, *k1]);
        bytes = bytes.get(length.next_multiple_of(ALIGNED)..).unwrap_or_default();
        Some((kind, value))
    })
}

/// Notifications of the kernel about this host's addresses and interfaces. If they cannot be received, there are none: a caller that has to
/// know looks by itself from time to time.
pub(super) struct NetlinkWatcher(Option<AsyncFd<OwnedFd>>);

impl NetlinkWatcher {
    pub(super) fn open() -> Self {
        let heard = Self::listen();
        if let Err(error) = &heard {
            tracing::warn!(%error, "the kernel does not tell when addresses change, so an address may be missing for some seconds if another program removes it");
        }
        Self(heard.ok())
    }

    fn listen() -> io::Result<AsyncFd<OwnedFd>> {
        let socket = open(SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK)?;
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, u32::try_from(groups).map_err(io::Error::other)?))?;
        // SAFETY: the socket stays open for as long as it is registered, because both are dropped together.
        Ok(unsafe { AsyncFd::register(socket) }?)
    }

    /// Returns when this address was removed from an interface. Also when the kernel could not tell everything.
    pub(super) async fn wait_for_removal(&self, ip: IpAddr) {
        let own = octets(ip);
        let is_it =
            |body: &[u8]| attributes(body.get(8..).unwrap_or_default()).any(|(_, value)| value == own);
        self.wait(|kind, body| kind == libc::RTM_DELADDR && is_it(body)).await
    }

    /// Returns when such an address was added or removed.
    pub(super) async fn wait_for_address_change(&self, is_one: impl Fn(IpAddr) -> bool) {
        let ip = |value: &[u8]| {
            let v4 = value.try_into().ok().map(|octets: [u8; 4]| IpAddr::from(octets));
            v4.or_else(|| value.try_into().ok().map(|octets: [u8; 16]| IpAddr::from(octets)))
        };
        let is_it = |body: &[u8]| {
            attributes(body.get(8..).unwrap_or_default()).filter_map(|(_, value)| ip(value)).any(&is_one)
        };
        self.wait(|kind, body| [libc::RTM_NEWADDR, libc::RTM_DELADDR].contains(&kind) && is_it(body)).await
    }

    /// Returns when anything has changed.
    pub(super) async fn wait_for_change(&self) {
        self.wait(|_, _| true).await
    }

    async fn wait(&self, is_it: impl Fn(u16, &[u8]) -> bool) {
        let heard = async { self.hear(self.0.as_ref()?, is_it).await.ok() };
        if heard.await.is_none() {
            std::future::pending::<()>().await;
        }
    }

    async fn hear(&self, socket: &AsyncFd<OwnedFd>, is_it: impl Fn(u16, &[u8]) -> bool) -> io::Result<()> {
        let mut buffer = vec![0; DATAGRAM_MAX];
        loop {
            let mut ready = socket.readable().await?;
            let heard = ready.try_io(|socket| {
                recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty()).map_err(io::Error::from)
            });
            let length = match heard {
                Err(_) => continue,
                Ok(Err(error)) if error.raw_os_error() == Some(libc::ENOBUFS) => return Ok(()),
                Ok(length) => length?,
            };
            if messages(buffer.get(..length).unwrap_or_default()).any(|(kind, body)| is_it(kind, body)) {
                return Ok(());
            }
        }
    }
}
