//! Finds out which machines hold an IP address, using ARP (RFC 826) for IPv4 and neighbour discovery (RFC
//! 4861) for IPv6.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::libc;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn6, SockaddrLike, bind,
    recv, sendto, setsockopt, socket, sockopt,
};

use super::holders::{AddressAnnouncement, EthernetAddress};
use crate::lab::clock_ms;
use crate::lab::error::{Context, Result};

/// Larger than any ARP or neighbour discovery packet that we expect.
const MAX_PACKET_BYTES: usize = 256;
/// The start of an ARP packet for IPv4 over Ethernet: hardware type 1, protocol 0x0800, and the two address
/// lengths.
const ARP_HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];
const REPLY: [u8; 2] = [0, 2];
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The flag that marks an advertisement as the reply to a solicitation.
const SOLICITED: u8 = 0x40;
/// Neighbour discovery requires this hop limit, which proves that no router forwarded the packet.
const HOP_LIMIT: i32 = 255;

/// Sends queries for one address on one interface, and receives replies and announcements.
pub(super) struct AddressProber {
    socket: OwnedFd,
    ip: IpAddr,
    own_mac: EthernetAddress,
    query: Vec<u8>,
    destination: Box<dyn SockaddrLike>,
}

impl AddressProber {
    /// Opens a socket on `interface`, whose Ethernet address is `own_mac`.
    pub(super) fn open(interface: &str, own_mac: EthernetAddress, ip: IpAddr) -> Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let index = if_nametoindex(interface).context(interface)?;
        match ip {
            IpAddr::V4(v4) => {
                let socket = socket(AddressFamily::Packet, SockType::Datagram, flags, None)
                    .context("a packet socket")?;
                let broadcast = broadcast_address(index).context("a link-layer address")?;
                // Binding restricts the socket to ARP packets from this interface.
                bind(socket.as_raw_fd(), &broadcast).context("a packet socket")?;
                // The sender address is zero, so that no machine adds us to its ARP cache (RFC 5227, 2.1.1).
                let unknown = Ipv4Addr::UNSPECIFIED.octets();
                let query = [&ARP_HEADER[..], &REQUEST, &own_mac.0, &unknown, &[0; 6], &v4.octets()].concat();
                Ok(Self { socket, ip, own_mac, query, destination: Box::new(broadcast) })
            }
            IpAddr::V6(v6) => {
                let protocol = SockProtocol::IcmpV6;
                let socket =
                    socket(AddressFamily::Inet6, SockType::Raw, flags, protocol).context("a raw socket")?;
                setsockopt(&socket, sockopt::Ipv6MulticastHops, &HOP_LIMIT).context("a raw socket")?;
                let [.., a, b, c] = v6.octets();
                let group =
                    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]));
                // Option 1 is the source link-layer address, with a length of one 8-byte unit. The kernel
                // adds the checksum.
                let query =
                    [&[SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..], &v6.octets(), &[1, 1], &own_mac.0].concat();
                let destination = SockaddrIn6::from(SocketAddrV6::new(group, 0, 0, index));
                Ok(Self { socket, ip, own_mac, query, destination: Box::new(destination) })
            }
        }
    }

    /// Asks all machines on the network who holds the address.
    pub(super) fn send_query(&self) -> Result<()> {
        sendto(self.socket.as_raw_fd(), &self.query, &*self.destination, MsgFlags::empty())
            .map(drop)
            .context(format!("asking for {}", self.ip))
    }

    /// Returns the next queued reply or announcement, without blocking.
    pub(super) fn receive(&self) -> Option<AddressAnnouncement> {
        let mut packet = [0; MAX_PACKET_BYTES];
        loop {
            let length = recv(self.socket.as_raw_fd(), &mut packet, MsgFlags::empty()).ok()?;
            let claim = packet.get(..length).and_then(|packet| parse_claim(self.ip, self.own_mac, packet));
            if let Some((sender_mac, is_reply)) = claim {
                return Some(AddressAnnouncement { sender: sender_mac, is_reply, at_ms: clock_ms() });
            }
        }
    }
}

impl AsFd for AddressProber {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Parses a packet in which another machine claims `ip`. Returns that machine's Ethernet address, and whether
/// the packet is a reply to our query.
fn parse_claim(ip: IpAddr, own_mac: EthernetAddress, packet: &[u8]) -> Option<(EthernetAddress, bool)> {
    let (sender_mac, is_reply) = match ip {
        IpAddr::V4(ip) => {
            let (head, rest) = packet.split_first_chunk::<6>()?;
            let (operation, rest) = rest.split_first_chunk::<2>()?;
            let (sender_mac, rest) = rest.split_first_chunk::<6>()?;
            let (sender, rest) = rest.split_first_chunk::<4>()?;
            (*head == ARP_HEADER && *sender == ip.octets()).then_some(())?;
            (EthernetAddress(*sender_mac), *operation == REPLY && rest.starts_with(&own_mac.0))
        }
        IpAddr::V6(ip) => {
            let (head, rest) = packet.split_first_chunk::<8>()?;
            let (target, options) = rest.split_first_chunk::<16>()?;
            (head.first() == Some(&ADVERTISEMENT) && *target == ip.octets()).then_some(())?;
            // Option 2 is the target link-layer address. It comes first in both replies and announcements.
            let sender_mac = options.strip_prefix(&[2, 1])?.first_chunk::<6>()?;
            (EthernetAddress(*sender_mac), head.get(4).is_some_and(|flags| flags & SOLICITED != 0))
        }
    };
    (sender_mac != own_mac).then_some((sender_mac, is_reply))
}

/// Returns the broadcast address for ARP on the interface with this index. See packet(7).
fn broadcast_address(index: u32) -> Option<LinkAddr> {
    let address = libc::sockaddr_ll {
        sll_family: u16::try_from(libc::AF_PACKET).ok()?,
        sll_protocol: u16::try_from(libc::ETH_P_ARP).ok()?.to_be(),
        sll_ifindex: i32::try_from(index).ok()?,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, 0],
    };
    let length = libc::socklen_t::try_from(size_of_val(&address)).ok();
    // SAFETY: the pointer refers to a complete `sockaddr_ll` whose family is `AF_PACKET`, and `from_raw`
    // copies it.
    unsafe { LinkAddr::from_raw((&raw const address).cast(), length) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: EthernetAddress = EthernetAddress([2, 0, 0, 0, 0, 9]);
    const OTHER: EthernetAddress = EthernetAddress([2, 0, 0, 0, 0, 1]);

    #[test]
    fn replies_are_distinguished_from_announcements() {
        let ip = IpAddr::from([10, 77, 1, 50]);
        let arp = |operation: [u8; 2], sender: [u8; 4], to: [u8; 6]| {
            [&ARP_HEADER[..], &operation, &OTHER.0, &sender, &to, &[10, 77, 1, 50]].concat()
        };
        let claim_in = |packet: &[u8]| parse_claim(ip, OWN, packet);
        assert_eq!(claim_in(&arp(REPLY, [10, 77, 1, 50], OWN.0)), Some((OTHER, true)));
        assert_eq!(claim_in(&arp(REPLY, [10, 77, 1, 50], [0xff; 6])), Some((OTHER, false)));
        assert_eq!(claim_in(&arp(REQUEST, [10, 77, 1, 50], [0; 6])), Some((OTHER, false)));
        assert_eq!(claim_in(&arp(REQUEST, [0; 4], [0; 6])), None, "it only asks");
        assert_eq!(claim_in(&arp(REPLY, [10, 77, 1, 51], OWN.0)), None, "another address");
        assert_eq!(claim_in(&arp(REPLY, [10, 77, 1, 50], OWN.0)[..17]), None);

        let v6: Ipv6Addr = "fd00:77::50".parse().unwrap();
        let advertisement = |flags: u8| {
            [&[ADVERTISEMENT, 0, 0, 0, flags, 0, 0, 0], &v6.octets()[..], &[2, 1], &OTHER.0].concat()
        };
        for (flags, is_reply) in [(0x60, true), (0x20, false)] {
            assert_eq!(parse_claim(v6.into(), OWN, &advertisement(flags)), Some((OTHER, is_reply)));
            assert_eq!(parse_claim(v6.into(), OTHER, &advertisement(flags)), None, "our own words");
            assert_eq!(parse_claim(v6.into(), OWN, &advertisement(flags)[..30]), None);
        }
    }
}
