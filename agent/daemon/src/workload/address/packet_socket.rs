//! The network that an interface leads to, below IP.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::libc;
use nix::sys::socket::{AddressFamily, LinkAddr, SockFlag, SockType, recvfrom, socket};
use palisade_proto::message::{MAX_MAC_LEN, MacAddress};
use tokio::io::unix::AsyncFd;

use super::packet::{
    LinkHardware, NeighbourPacket, build_announcements, build_probe, mac_from_bytes, parse_other_holder,
};

/// More than any packet about an address.
const PACKET_MAX: usize = 256;

/// A network, as one interface reaches it.
pub(super) struct PacketSocket {
    socket: AsyncFd<OwnedFd>,
    index: i32,
    own: LinkHardware,
    /// The MAC addresses of machines that do not have the address, whatever is said of them.
    others: Vec<MacAddress>,
    ip: IpAddr,
}

impl PacketSocket {
    /// For what is said about `ip` on the network of this interface.
    pub(super) fn open(
        index: usize,
        own: LinkHardware,
        others: Vec<MacAddress>,
        ip: IpAddr,
    ) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        // Without a protocol it hears nothing until it is bound to one, and to one interface.
        let socket = socket(AddressFamily::Packet, SockType::Datagram, flags, None)?;
        let index = i32::try_from(index).map_err(io::Error::other)?;
        let (place, length) = place(index, ip, &MacAddress::new())?;
        // SAFETY: the pointer leads to `length` bytes, which the kernel copies.
        if unsafe { libc::bind(socket.as_raw_fd(), (&raw const place).cast(), length) } != 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the socket stays open for as long as it is registered, because both are dropped together.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(Self { socket, index, own, others, ip })
    }

    /// Whether another machine has the address: it is asked twice, and may take `wait` to answer.
    pub(super) async fn find_other_holder(&self, wait: Duration) -> io::Result<Option<MacAddress>> {
        for _ in 0..2 {
            self.send(&build_probe(self.ip, &self.own))?;
            if let Ok(heard) = tokio::time::timeout(wait / 2, self.hear_another()).await {
                return heard.map(Some);
            }
        }
        Ok(None)
    }

    /// Tells the network that the address is ours.
    pub(super) fn announce(&self) -> io::Result<()> {
        build_announcements(self.ip, &self.own).iter().try_for_each(|packet| self.send(packet))
    }

    fn send(&self, packet: &NeighbourPacket) -> io::Result<()> {
        let ((to, length), bytes) = (place(self.index, self.ip, &packet.destination)?, &packet.bytes);
        let socket = self.socket.as_raw_fd();
        // SAFETY: both pointers lead to as many bytes as the kernel is told, and it copies them.
        let sent = unsafe {
            libc::sendto(socket, bytes.as_ptr().cast(), bytes.len(), 0, (&raw const to).cast(), length)
        };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    async fn hear_another(&self) -> io::Result<MacAddress> {
        let mut buffer = [0; PACKET_MAX];
        loop {
            let mut ready = self.socket.readable().await?;
            let heard = ready.try_io(|socket| {
                recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer).map_err(io::Error::from)
            });
            let Ok(heard) = heard else { continue };
            let (length, from) = heard?;
            let from = mac_from_bytes(&from.and_then(|from| from.addr()).unwrap_or_default());
            let said = buffer.get(..length).unwrap_or_default();
            if let Some(holder) = parse_other_holder(self.ip, &self.own, from, said)
                && !self.others.contains(&holder)
            {
                return Ok(holder);
            }
        }
    }
}

/// `struct sockaddr_ll` of packet(7), with room for the MAC addresses of InfiniBand.
#[repr(C)]
struct LinkAddress {
    family: u16,
    protocol: u16,
    index: i32,
    hardware: u16,
    packet: u8,
    length: u8,
    mac: [u8; MAX_MAC_LEN],
}

/// Machines on an interface's network, and how many bytes name them.
fn place(index: i32, ip: IpAddr, to: &MacAddress) -> io::Result<(LinkAddress, libc::socklen_t)> {
    let protocol = if ip.is_ipv4() { libc::ETH_P_ARP } else { libc::ETH_P_IPV6 };
    let mut mac = [0; MAX_MAC_LEN];
    mac.iter_mut().zip(to).for_each(|(to, from)| *to = *from);
    let place = LinkAddress {
        family: u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?,
        protocol: u16::try_from(protocol).map_err(io::Error::other)?.to_be(),
        index,
        hardware: 0,
        packet: 0,
        length: u8::try_from(to.len()).map_err(io::Error::other)?,
        mac,
    };
    Ok((place, libc::socklen_t::try_from(size_of::<LinkAddress>()).map_err(io::Error::other)?))
}
