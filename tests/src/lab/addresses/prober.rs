//! Asks a network which machine has an address, and hears what machines say about it: by ARP (RFC 826), or by neighbour discovery
//! (RFC 4861).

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

/// More than any packet about an address.
const PACKET_MAX: usize = 256;
/// ARP over Ethernet for IPv4: hardware type 1, protocol 0800h, and the lengths of their addresses.
const ARP: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];
const REPLY: [u8; 2] = [0, 2];
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Of an advertisement: it answers a solicitation.
const SOLICITED: u8 = 0x40;
/// Shows that no router has passed the packet on.
const HOPS: i32 = 255;

/// What one interface's network knows of one address.
pub(super) struct AddressProber {
    socket: OwnedFd,
    ip: IpAddr,
    own: EthernetAddress,
    question: Vec<u8>,
    to: Box<dyn SockaddrLike>,
}

impl AddressProber {
    /// On this interface, whose own Ethernet address is `own`.
    pub(super) fn open(interface: &str, own: EthernetAddress, ip: IpAddr) -> Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let index = if_nametoindex(interface).context(interface)?;
        match ip {
            IpAddr::V4(v4) => {
                let socket = socket(AddressFamily::Packet, SockType::Datagram, flags, None)
                    .context("a packet socket")?;
                let everybody = everybody(index).context("a link-layer address")?;
                // From now on it hears ARP from this interface, and nothing else.
                bind(socket.as_raw_fd(), &everybody).context("a packet socket")?;
                // Without an address of our own, so that nobody remembers us (RFC 5227, 2.1.1).
                let unknown = Ipv4Addr::UNSPECIFIED.octets();
                let question = [&ARP[..], &REQUEST, &own.0, &unknown, &[0; 6], &v4.octets()].concat();
                Ok(Self { socket, ip, own, question, to: Box::new(everybody) })
            }
            IpAddr::V6(v6) => {
                let protocol = SockProtocol::IcmpV6;
                let socket =
                    socket(AddressFamily::Inet6, SockType::Raw, flags, protocol).context("a raw socket")?;
                setsockopt(&socket, sockopt::Ipv6MulticastHops, &HOPS).context("a raw socket")?;
                let [.., a, b, c] = v6.octets();
                let group =
                    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]));
                // Option 1: our own link-layer address, 1 * 8 bytes. The kernel adds the checksum.
                let question =
                    [&[SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..], &v6.octets(), &[1, 1], &own.0].concat();
                let to = SockaddrIn6::from(SocketAddrV6::new(group, 0, 0, index));
                Ok(Self { socket, ip, own, question, to: Box::new(to) })
            }
        }
    }

    /// Asks every machine of the network.
    pub(super) fn send_query(&self) -> Result<()> {
        sendto(self.socket.as_raw_fd(), &self.question, &*self.to, MsgFlags::empty())
            .map(drop)
            .context(format!("asking for {}", self.ip))
    }

    /// What a machine has said since, if there is anything left.
    pub(super) fn receive(&self) -> Option<AddressAnnouncement> {
        let mut packet = [0; PACKET_MAX];
        loop {
            let length = recv(self.socket.as_raw_fd(), &mut packet, MsgFlags::empty()).ok()?;
            let said = packet.get(..length).and_then(|packet| holder(self.ip, self.own, packet));
            if let Some((from, asked)) = said {
                return Some(AddressAnnouncement { sender: from, is_reply: asked, at_ms: clock_ms() });
            }
        }
    }
}

impl AsFd for AddressProber {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// The other machine that says that it has `ip`, and whether it answers us.
fn holder(ip: IpAddr, own: EthernetAddress, packet: &[u8]) -> Option<(EthernetAddress, bool)> {
    let (from, asked) = match ip {
        IpAddr::V4(ip) => {
            let (head, rest) = packet.split_first_chunk::<6>()?;
            let (operation, rest) = rest.split_first_chunk::<2>()?;
            let (from, rest) = rest.split_first_chunk::<6>()?;
            let (sender, rest) = rest.split_first_chunk::<4>()?;
            (*head == ARP && *sender == ip.octets()).then_some(())?;
            (EthernetAddress(*from), *operation == REPLY && rest.starts_with(&own.0))
        }
        IpAddr::V6(ip) => {
            let (head, rest) = packet.split_first_chunk::<8>()?;
            let (target, options) = rest.split_first_chunk::<16>()?;
            (head.first() == Some(&ADVERTISEMENT) && *target == ip.octets()).then_some(())?;
            // Option 2: its link-layer address. Both of the packets that concern us begin with it.
            let from = options.strip_prefix(&[2, 1])?.first_chunk::<6>()?;
            (EthernetAddress(*from), head.get(4).is_some_and(|flags| flags & SOLICITED != 0))
        }
    };
    (from != own).then_some((from, asked))
}

/// All machines on an interface's network, as packet(7) names them.
fn everybody(index: u32) -> Option<LinkAddr> {
    let place = libc::sockaddr_ll {
        sll_family: u16::try_from(libc::AF_PACKET).ok()?,
        sll_protocol: u16::try_from(libc::ETH_P_ARP).ok()?.to_be(),
        sll_ifindex: i32::try_from(index).ok()?,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, 0],
    };
    let length = libc::socklen_t::try_from(size_of_val(&place)).ok();
    // SAFETY: the pointer leads to a whole `sockaddr_ll`, of the family that it names, and its content is copied.
    unsafe { LinkAddr::from_raw((&raw const place).cast(), length) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: EthernetAddress = EthernetAddress([2, 0, 0, 0, 0, 9]);
    const OTHER: EthernetAddress = EthernetAddress([2, 0, 0, 0, 0, 1]);

    #[test]
    fn an_answer_is_told_from_an_announcement() {
        let ip = IpAddr::from([10, 77, 1, 50]);
        let arp = |operation: [u8; 2], sender: [u8; 4], to: [u8; 6]| {
            [&ARP[..], &operation, &OTHER.0, &sender, &to, &[10, 77, 1, 50]].concat()
        };
        let holder_in = |packet: &[u8]| holder(ip, OWN, packet);
        assert_eq!(holder_in(&arp(REPLY, [10, 77, 1, 50], OWN.0)), Some((OTHER, true)));
        assert_eq!(holder_in(&arp(REPLY, [10, 77, 1, 50], [0xff; 6])), Some((OTHER, false)));
        assert_eq!(holder_in(&arp(REQUEST, [10, 77, 1, 50], [0; 6])), Some((OTHER, false)));
        assert_eq!(holder_in(&arp(REQUEST, [0; 4], [0; 6])), None, "it only asks");
        assert_eq!(holder_in(&arp(REPLY, [10, 77, 1, 51], OWN.0)), None, "another address");
        assert_eq!(holder_in(&arp(REPLY, [10, 77, 1, 50], OWN.0)[..17]), None);

        let v6: Ipv6Addr = "fd00:77::50".parse().unwrap();
        let advertisement = |flags: u8| {
            [&[ADVERTISEMENT, 0, 0, 0, flags, 0, 0, 0], &v6.octets()[..], &[2, 1], &OTHER.0].concat()
        };
        for (flags, asked) in [(0x60, true), (0x20, false)] {
            assert_eq!(holder(v6.into(), OWN, &advertisement(flags)), Some((OTHER, asked)));
            assert_eq!(holder(v6.into(), OTHER, &advertisement(flags)), None, "our own words");
            assert_eq!(holder(v6.into(), OWN, &advertisement(flags)[..30]), None);
        }
    }
}
