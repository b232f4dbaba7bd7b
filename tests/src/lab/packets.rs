//! Simulates an intruder on the lab's network, to test that agents reject bad packets. The intruder captures
//! traffic between the hosts, and sends replayed, corrupted or random datagrams.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};

use super::error::{Context, LabError, Result};

/// The UDP port on which agents exchange heartbeats.
pub const PEER_PORT: u16 = 7411;
/// Large enough for a heartbeat, which has at most 1,400 bytes, and its headers.
const MAX_FRAME_BYTES: usize = 2048;
/// The most packets that one capture stores.
const MAX_CAPTURED_PACKETS: usize = 4096;

/// One datagram between hosts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CapturedPacket {
    /// The destination address.
    pub to: SocketAddrV4,
    /// The UDP payload.
    pub bytes: Vec<u8>,
}

/// Captures the distinct datagrams sent to [`PEER_PORT`] in a network namespace during `duration`.
///
/// # Errors
/// The namespace does not exist, or the caller may not open a packet socket.
pub fn capture(netns: &str, duration: Duration) -> Result<Vec<CapturedPacket>> {
    run_in_netns(netns, || {
        let protocol = SockProtocol::EthAll;
        let capture_socket =
            socket(AddressFamily::Packet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, protocol)
                .context("a packet socket")?;
        setsockopt(&capture_socket, sockopt::ReceiveTimeout, &TimeVal::milliseconds(100))
            .context("a packet socket")?;
        let mut captured = BTreeSet::new();
        let mut frame = [0_u8; MAX_FRAME_BYTES];
        let deadline = Instant::now() + duration;
        while Instant::now() < deadline && captured.len() < MAX_CAPTURED_PACKETS {
            let Ok(length) = recv(capture_socket.as_raw_fd(), &mut frame, MsgFlags::empty()) else {
                continue;
            };
            captured.extend(frame.get(..length).and_then(parse_peer_datagram));
        }
        Ok(captured.into_iter().collect())
    })
}

/// Sends datagrams from a namespace.
///
/// # Errors
/// No such namespace.
pub fn send(netns: &str, packets: &[CapturedPacket]) -> Result<()> {
    run_in_netns(netns, || {
        let sender = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).context("a socket")?;
        for packet in packets {
            sender.send_to(&packet.bytes, packet.to).context(packet.to)?;
        }
        Ok(())
    })
}

/// Generates `count` datagrams of random bytes and varying length for each address.
///
/// # Errors
/// `/dev/urandom` cannot be read.
pub fn random_packets(to: &[SocketAddrV4], count: usize) -> Result<Vec<CapturedPacket>> {
    let mut source = File::open("/dev/urandom").context("/dev/urandom")?;
    let mut packets = Vec::new();
    for round in 0..count {
        for address in to {
            let mut bytes = vec![0_u8; (round * 37) % 1400];
            source.read_exact(&mut bytes).context("/dev/urandom")?;
            packets.push(CapturedPacket { to: *address, bytes });
        }
    }
    Ok(packets)
}

/// Returns corrupted variants of each packet: several truncations, and a copy with one bit flipped.
#[must_use]
pub fn corrupted_packets(packets: &[CapturedPacket]) -> Vec<CapturedPacket> {
    let truncate = |packet: &CapturedPacket, keep: usize| CapturedPacket {
        to: packet.to,
        bytes: packet.bytes.get(..keep).unwrap_or(&packet.bytes).to_vec(),
    };
    let flip_bit = |packet: &CapturedPacket| {
        let mut bytes = packet.bytes.clone();
        let middle = bytes.len() / 2;
        if let Some(byte) = bytes.get_mut(middle) {
            *byte ^= 0x10;
        }
        CapturedPacket { to: packet.to, bytes }
    };
    let variants_of = |packet: &CapturedPacket| {
        let length = packet.bytes.len();
        let mut variants: Vec<_> =
            [0, 1, 8, length / 2, length.saturating_sub(1)].map(|keep| truncate(packet, keep)).into();
        variants.push(flip_bit(packet));
        variants
    };
    packets.iter().flat_map(variants_of).collect()
}

/// Parses an IPv4 packet, if it is a UDP datagram for [`PEER_PORT`].
fn parse_peer_datagram(packet: &[u8]) -> Option<CapturedPacket> {
    let first = *packet.first()?;
    let (version, header_length) = (first >> 4, usize::from(first & 0x0f) * 4);
    if version != 4 || *packet.get(9)? != 17 {
        return None;
    }
    let address: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    let port = u16::from_be_bytes(packet.get(header_length + 2..header_length + 4)?.try_into().ok()?);
    let length =
        usize::from(u16::from_be_bytes(packet.get(header_length + 4..header_length + 6)?.try_into().ok()?));
    let bytes = packet.get(header_length + 8..header_length + length)?.to_vec();
    (port == PEER_PORT)
        .then(|| CapturedPacket { to: SocketAddrV4::new(Ipv4Addr::from(address), port), bytes })
}

/// Runs `work` on a new thread inside a network namespace.
fn run_in_netns<T: Send>(netns: &str, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let path = format!("/run/netns/{netns}");
    let namespace = File::open(&path).context(&path)?;
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            setns(&namespace, CloneFlags::CLONE_NEWNET).context(&path)?;
            work()
        });
        thread.join().unwrap_or_else(|_| Err(LabError::new("the intruder's thread died")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_udp_datagrams_are_parsed() {
        let mut packet = vec![0x45, 0, 0, 31, 0, 0, 0, 0, 64, 17, 0, 0, 10, 77, 1, 1, 10, 77, 1, 2];
        packet.extend([0x1c, 0xf3, 0x1c, 0xf3, 0, 11, 0, 0, b'a', b'b', b'c']);
        let datagram = parse_peer_datagram(&packet).unwrap();
        assert_eq!(
            (datagram.to.to_string().as_str(), datagram.bytes.as_slice()),
            ("10.77.1.2:7411", &b"abc"[..])
        );
        packet[9] = 6;
        assert_eq!(parse_peer_datagram(&packet), None);
        assert_eq!(parse_peer_datagram(&packet[..10]), None);
    }
}
