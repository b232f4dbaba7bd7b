//! Sends probes and announcements for an IP address over a packet(7) socket, and listens for answers. A
//! packet socket is needed because ARP and duplicate address detection work below the IP layer.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::libc;
use nix::sys::socket::{AddressFamily, LinkAddr, SockFlag, SockType, recvfrom, socket};
use palisade_proto::message::{MAX_MAC_LEN, MacAddress};
use tokio::io::unix::AsyncFd;

use super::packet::{
    LinkHardware, NeighbourPacket, build_announcements, build_probe, mac_from_bytes, parse_other_owner,
};

/// The size of the receive buffer, which is larger than any ARP or neighbour discovery packet.
const PACKET_BYTES_MAX: usize = 256;
/// A probe is sent twice, in case one packet is lost.
const PROBE_COUNT: u32 = 2;

/// A socket on one interface for the ARP or neighbour discovery traffic about one IP address.
pub(super) struct PacketSocket {
    socket: AsyncFd<OwnedFd>,
    index: i32,
    hardware: LinkHardware,
    /// The MAC addresses of machines that are known not to have the address. Answers with these MAC addresses
    /// are ignored.
    ignored_macs: Vec<MacAddress>,
    ip: IpAddr,
}

impl PacketSocket {
    /// Opens a socket for `ip` on the interface with this `index`.
    pub(super) fn open(
        index: usize,
        hardware: LinkHardware,
        ignored_macs: Vec<MacAddress>,
        ip: IpAddr,
    ) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        // A socket without a protocol receives nothing until `bind` selects the protocol and the interface.
        let socket = socket(AddressFamily::Packet, SockType::Datagram, flags, None)?;
        let index = i32::try_from(index).map_err(io::Error::other)?;
        let (address, length) = socket_address(index, ip, &MacAddress::new())?;
        // SAFETY: the pointer is valid for `length` bytes, which the kernel only reads.
        if unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) } != 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the socket stays open for as long as it is registered, because both are dropped together.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(Self { socket, index, hardware, ignored_macs, ip })
    }

    /// Probes for the address, and returns the MAC address of another machine that claims it within
    /// `timeout`.
    pub(super) async fn find_other_owner(&self, timeout: Duration) -> io::Result<Option<MacAddress>> {
        for _ in 0..PROBE_COUNT {
            self.send(&build_probe(self.ip, &self.hardware))?;
            if let Ok(result) = tokio::time::timeout(timeout / PROBE_COUNT, self.receive_other_owner()).await
            {
                return result.map(Some);
            }
        }
        Ok(None)
    }

    /// Announces to the network that this host has the address.
    pub(super) fn announce(&self) -> io::Result<()> {
        build_announcements(self.ip, &self.hardware).iter().try_for_each(|packet| self.send(packet))
    }

    fn send(&self, packet: &NeighbourPacket) -> io::Result<()> {
        let (address, length) = socket_address(self.index, self.ip, &packet.destination)?;
        let bytes = &packet.bytes;
        let socket = self.socket.as_raw_fd();
        // SAFETY: both pointers are valid for the lengths that are passed with them, and the kernel only
        // reads them.
        let sent = unsafe {
            libc::sendto(socket, bytes.as_ptr().cast(), bytes.len(), 0, (&raw const address).cast(), length)
        };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    async fn receive_other_owner(&self) -> io::Result<MacAddress> {
        let mut buffer = [0; PACKET_BYTES_MAX];
        loop {
            let mut ready = self.socket.readable().await?;
            let result = ready.try_io(|socket| {
                recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer).map_err(io::Error::from)
            });
            let Ok(result) = result else { continue };
            let (length, sender) = result?;
            let sender = mac_from_bytes(&sender.and_then(|sender| sender.addr()).unwrap_or_default());
            let packet = buffer.get(..length).unwrap_or_default();
            if let Some(owner) = parse_other_owner(self.ip, &self.hardware, sender, packet)
                && !self.ignored_macs.contains(&owner)
            {
                return Ok(owner);
            }
        }
    }
}

/// `struct sockaddr_ll` of packet(7), with room for the MAC addresses of InfiniBand.
#[repr(C)]
struct SockaddrLl {
    family: u16,
    protocol: u16,
    index: i32,
    hardware_type: u16,
    packet_type: u8,
    length: u8,
    mac: [u8; MAX_MAC_LEN],
}

/// Builds the socket address for `destination` on the interface with this `index`, and returns it with its
/// size.
fn socket_address(
    index: i32,
    ip: IpAddr,
    destination: &MacAddress,
) -> io::Result<(SockaddrLl, libc::socklen_t)> {
    let protocol = if ip.is_ipv4() { libc::ETH_P_ARP } else { libc::ETH_P_IPV6 };
    let mut mac = [0; MAX_MAC_LEN];
    for (slot, byte) in mac.iter_mut().zip(destination) {
        *slot = *byte;
    }
    let address = SockaddrLl {
        family: u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?,
        protocol: u16::try_from(protocol).map_err(io::Error::other)?.to_be(),
        index,
        hardware_type: 0,
        packet_type: 0,
        length: u8::try_from(destination.len()).map_err(io::Error::other)?,
        mac,
    };
    Ok((address, libc::socklen_t::try_from(size_of::<SockaddrLl>()).map_err(io::Error::other)?))
}
