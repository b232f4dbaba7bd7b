//! Builds and parses the packets that probe for an IP address and announce it. The packets have no link-layer
//! header, and this module does no I/O.
//!
//! IPv4 uses ARP (RFC 826), with the probes and announcements of RFC 5227. IPv6 uses neighbour discovery (RFC
//! 4861), with the probes of RFC 4862. RFC 4391 defines both for InfiniBand.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use palisade_proto::message::{MAX_MAC_LEN, MacAddress};

/// The hardware type `ARPHRD_ETHER` in linux/if_arp.h. Bridges, bonds and VLANs have this type too.
pub(super) const ETHERNET: u16 = 1;
/// The hardware type `ARPHRD_INFINIBAND`.
pub(super) const INFINIBAND: u16 = 32;
const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;
const ICMPV6: u8 = 58;
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// The advertisement flag that makes receivers replace the MAC address that they have cached.
const OVERRIDE_FLAG: u8 = 0x20;
const IPV6_HEADER_BYTES: usize = 40;
/// The offset of the field "Next Header" in the IPv6 header.
const IPV6_NEXT_HEADER_OFFSET: usize = 6;
/// The first four bytes of the IPv6 header: version 6, with no traffic class or flow label.
const IPV6_VERSION_WORD: [u8; 4] = [0x60, 0, 0, 0];
/// Neighbour discovery requires this hop limit, which proves that no router has forwarded the packet.
const HOP_LIMIT: u8 = 255;
/// The position of the checksum in an ICMPv6 message.
const CHECKSUM_FIELD: Range<usize> = 2..4;
/// The position of the target address in a neighbour advertisement. The options follow it.
const TARGET_FIELD: Range<usize> = 8..24;
/// The size of an option's type and length fields.
const OPTION_HEADER_BYTES: usize = 2;
/// The length of an option is counted in units of this many bytes.
const OPTION_UNIT_BYTES: usize = 8;
/// The type of the advertisement option that carries the target's link-layer address.
const OPTION_TARGET_LINK_ADDRESS: u8 = 2;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The hardware type of an interface, and its own and broadcast link-layer addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LinkHardware {
    /// [`ETHERNET`] or [`INFINIBAND`].
    pub(super) kind: u16,
    pub(super) mac: MacAddress,
    pub(super) broadcast: MacAddress,
}

impl LinkHardware {
    /// The first fields of an ARP packet: the hardware type, the protocol type (0x0800 for IPv4), and the
    /// lengths of both kinds of address.
    fn arp_prefix(&self) -> [u8; 6] {
        let [high, low] = self.kind.to_be_bytes();
        [high, low, 8, 0, u8::try_from(self.mac.len()).unwrap_or(u8::MAX), 4]
    }

    /// The number of zero bytes between the header of an option and its link-layer address.
    fn option_padding(&self) -> usize {
        if self.kind == INFINIBAND { 2 } else { 0 }
    }

    /// Maps an IPv6 multicast group to its link-layer address.
    fn multicast_mac(&self, group: Ipv6Addr) -> MacAddress {
        let group = group.octets();
        if self.kind == INFINIBAND {
            // RFC 4391, section 4: the scope and the partition key are those of the broadcast address.
            let broadcast_byte = |index: usize| self.broadcast.get(index).copied().unwrap_or_default();
            let flags_and_scope = 0x10 | (broadcast_byte(5) & 0xf);
            let prefix = [
                0,
                0xff,
                0xff,
                0xff,
                0xff,
                flags_and_scope,
                0x60,
                0x1b,
                broadcast_byte(8),
                broadcast_byte(9),
            ];
            return mac_from_bytes(&[&prefix, group.get(6..).unwrap_or_default()].concat());
        }
        // RFC 2464, section 7: 33:33, followed by the last four bytes of the group.
        let [.., a, b, c, d] = group;
        mac_from_bytes(&[0x33, 0x33, a, b, c, d])
    }
}

/// Converts bytes to a link-layer address. Keeps at most [`MAX_MAC_LEN`] bytes, which no interface exceeds.
pub(super) fn mac_from_bytes(bytes: &[u8]) -> MacAddress {
    bytes.iter().copied().take(MAX_MAC_LEN).collect()
}

/// A packet and its link-layer destination.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NeighbourPacket {
    pub(super) destination: MacAddress,
    pub(super) bytes: Vec<u8>,
}

/// Builds a probe, which asks whether any machine has `ip`. Its sender address is unspecified, so it changes
/// no neighbour caches.
pub(super) fn build_probe(ip: IpAddr, hardware: &LinkHardware) -> NeighbourPacket {
    match ip {
        IpAddr::V4(ip) => build_arp(ARP_REQUEST, hardware, Ipv4Addr::UNSPECIFIED, &[0; MAX_MAC_LEN], ip),
        IpAddr::V6(ip) => {
            // The probe goes to the solicited-node multicast group of the address (RFC 4291, section 2.7.1).
            let [.., a, b, c] = ip.octets();
            let group =
                Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]));
            let message = [&[NEIGHBOUR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0], &ip.octets()[..]].concat();
            build_icmpv6(hardware, Ipv6Addr::UNSPECIFIED, group, message)
        }
    }
}

/// Builds the packets that tell all machines on the link that this host has `ip`. For IPv4 these are both a
/// request and a reply, because some machines accept only one of the two.
pub(super) fn build_announcements(ip: IpAddr, hardware: &LinkHardware) -> Vec<NeighbourPacket> {
    match ip {
        IpAddr::V4(ip) => {
            vec![
                build_arp(ARP_REQUEST, hardware, ip, &[0; MAX_MAC_LEN], ip),
                build_arp(ARP_REPLY, hardware, ip, &hardware.broadcast, ip),
            ]
        }
        IpAddr::V6(ip) => {
            let target =
                [&[NEIGHBOUR_ADVERTISEMENT, 0, 0, 0, OVERRIDE_FLAG, 0, 0, 0], &ip.octets()[..]].concat();
            let length = OPTION_HEADER_BYTES + hardware.option_padding() + hardware.mac.len();
            let mut option = vec![
                OPTION_TARGET_LINK_ADDRESS,
                u8::try_from(length.div_ceil(OPTION_UNIT_BYTES)).unwrap_or(u8::MAX),
            ];
            option.resize(OPTION_HEADER_BYTES + hardware.option_padding(), 0);
            option.extend(&hardware.mac);
            option.resize(length.next_multiple_of(OPTION_UNIT_BYTES), 0);
            vec![build_icmpv6(hardware, ip, ALL_NODES, [&target[..], &option].concat())]
        }
    }
}

/// Returns the MAC address of another machine if this packet says that it has `ip`. `sender` is the
/// link-layer source of the packet, which may be a switch that answers on behalf of that machine.
pub(super) fn parse_other_owner(
    ip: IpAddr,
    hardware: &LinkHardware,
    sender: MacAddress,
    bytes: &[u8],
) -> Option<MacAddress> {
    let owner = match ip {
        IpAddr::V4(ip) => {
            let (prefix, rest) = bytes.split_first_chunk::<6>()?;
            let (_operation, rest) = rest.split_first_chunk::<2>()?;
            let (sender_mac, rest) = rest.split_at_checked(hardware.mac.len())?;
            if *prefix != hardware.arp_prefix() || !rest.starts_with(&ip.octets()) {
                return None;
            }
            mac_from_bytes(sender_mac)
        }
        IpAddr::V6(ip) => {
            let (header, message) = bytes.split_first_chunk::<IPV6_HEADER_BYTES>()?;
            let advertises_ip = header.get(IPV6_NEXT_HEADER_OFFSET) == Some(&ICMPV6)
                && message.first() == Some(&NEIGHBOUR_ADVERTISEMENT)
                && message.get(TARGET_FIELD) == Some(&ip.octets());
            if !advertises_ip {
                return None;
            }
            parse_target_link_address(hardware, message).unwrap_or(sender)
        }
    };
    if owner == hardware.mac { None } else { Some(owner) }
}

/// The link-layer address in the options of a neighbour advertisement.
fn parse_target_link_address(hardware: &LinkHardware, message: &[u8]) -> Option<MacAddress> {
    let mut options = message.get(TARGET_FIELD.end..)?;
    loop {
        let kind = *options.first()?;
        let length = usize::from(*options.get(1)?) * OPTION_UNIT_BYTES;
        if kind == OPTION_TARGET_LINK_ADDRESS {
            let begin = OPTION_HEADER_BYTES + hardware.option_padding();
            return options.get(begin..begin + hardware.mac.len()).map(mac_from_bytes);
        }
        // A length of zero is invalid, and would make this loop endless.
        if length == 0 {
            return None;
        }
        options = options.get(length..)?;
    }
}

fn build_arp(
    operation: u8,
    hardware: &LinkHardware,
    sender: Ipv4Addr,
    target_mac: &[u8],
    target: Ipv4Addr,
) -> NeighbourPacket {
    let target_mac = target_mac.get(..hardware.mac.len()).unwrap_or_default();
    let parts = [
        &hardware.arp_prefix()[..],
        &[0, operation],
        &hardware.mac,
        &sender.octets(),
        target_mac,
        &target.octets(),
    ];
    NeighbourPacket { destination: hardware.broadcast.clone(), bytes: parts.concat() }
}

/// Fills in the checksum of an ICMPv6 `message`, and wraps it in an IPv6 packet to a multicast `group`.
fn build_icmpv6(
    hardware: &LinkHardware,
    source: Ipv6Addr,
    group: Ipv6Addr,
    mut message: Vec<u8>,
) -> NeighbourPacket {
    let destination = hardware.multicast_mac(group);
    let length = u16::try_from(message.len()).unwrap_or(u16::MAX).to_be_bytes();
    let source = source.octets();
    let group = group.octets();
    // The checksum also covers a pseudo-header (RFC 8200, section 8.1).
    let sum = checksum(&[&source, &group, &[0, 0], &length, &[0, 0, 0, ICMPV6], &message]);
    if let Some(field) = message.get_mut(CHECKSUM_FIELD) {
        field.copy_from_slice(&sum);
    }
    let header = [&IPV6_VERSION_WORD[..], &length, &[ICMPV6, HOP_LIMIT], &source, &group].concat();
    NeighbourPacket { destination, bytes: [header, message].concat() }
}

/// Computes the Internet checksum (RFC 1071) over the concatenated `parts`. Each part must have an even
/// length.
fn checksum(parts: &[&[u8]]) -> [u8; 2] {
    let words = parts.iter().flat_map(|part| part.chunks(2));
    let sum: u32 = words
        .map(|word| match word {
            [high, low] => u32::from(u16::from_be_bytes([*high, *low])),
            _ => 0,
        })
        .sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    let folded = (folded & 0xffff) + (folded >> 16);
    u16::try_from(folded).map_or([0; 2], |sum| (!sum).to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ethernet(last_byte: u8) -> LinkHardware {
        LinkHardware {
            kind: ETHERNET,
            mac: mac_from_bytes(&[2, 0, 0, 0, 0, last_byte]),
            broadcast: mac_from_bytes(&[0xff; 6]),
        }
    }

    /// The addresses that Linux shows for `ib0` in the partition 0x8001.
    fn infiniband(last_byte: u8) -> LinkHardware {
        let mac = [0x80, 0, 0, 0x48, 0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 2, 0xc9, 3, 0, 0, 0, last_byte];
        let broadcast =
            [0, 0xff, 0xff, 0xff, 0xff, 0x12, 0x40, 0x1b, 0x80, 1, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];
        LinkHardware { kind: INFINIBAND, mac: mac_from_bytes(&mac), broadcast: mac_from_bytes(&broadcast) }
    }

    #[test]
    fn ethernet_packets_have_the_expected_bytes() {
        let v4: IpAddr = "10.77.1.50".parse().unwrap();
        let v6: IpAddr = "fd00::50".parse().unwrap();
        let probe = build_probe(v4, &ethernet(1));
        assert_eq!(
            (probe.destination, hex::encode(&probe.bytes).as_str()),
            (mac_from_bytes(&[0xff; 6]), "0001080006040001020000000001000000000000000000000a4d0132")
        );
        let announcements = build_announcements(v4, &ethernet(1));
        assert_eq!(
            announcements.iter().map(|packet| hex::encode(&packet.bytes)).collect::<Vec<_>>(),
            [
                "00010800060400010200000000010a4d01320000000000000a4d0132",
                "00010800060400020200000000010a4d0132ffffffffffff0a4d0132"
            ]
        );
        let probe = build_probe(v6, &ethernet(1));
        assert_eq!(probe.destination, mac_from_bytes(&[0x33, 0x33, 0xff, 0, 0, 0x50]));
        assert_eq!(
            hex::encode(&probe.bytes),
            "6000000000183aff00000000000000000000000000000000ff0200000000000000000001ff000050\
             87007d0700000000fd000000000000000000000000000050"
        );
        let announcements = build_announcements(v6, &ethernet(1));
        assert_eq!(announcements[0].destination, mac_from_bytes(&[0x33, 0x33, 0, 0, 0, 1]));
        assert_eq!(
            hex::encode(&announcements[0].bytes),
            "6000000000203afffd000000000000000000000000000050ff020000000000000000000000000001\
             880059fd20000000fd0000000000000000000000000000500201020000000001"
        );
    }

    #[test]
    fn icmpv6_packets_have_a_valid_checksum() {
        let v6: IpAddr = "fd00::50".parse().unwrap();
        for packet in build_announcements(v6, &ethernet(1)).iter().chain([&build_probe(v6, &ethernet(1))]) {
            let (header, message) = packet.bytes.split_at(IPV6_HEADER_BYTES);
            let sum = checksum(&[&header[8..], &header[4..6], &[0, ICMPV6], message]);
            assert_eq!(sum, [0, 0], "{packet:?}");
        }
    }

    /// The expected bytes follow RFC 4391, and match what Linux sends.
    #[test]
    fn infiniband_packets_have_the_expected_bytes() {
        let hardware = infiniband(1);
        let announcements = build_announcements("10.77.1.50".parse().unwrap(), &hardware);
        let mac = "80000048fe800000000000000002c90300000001";
        let broadcast = "00ffffffff12401b80010000000000 00ffffffff".replace(' ', "");
        assert_eq!(hex::encode(&announcements[0].destination), broadcast);
        let [request, reply] =
            [&announcements[0], &announcements[1]].map(|packet| hex::encode(&packet.bytes));
        assert_eq!(request, format!("0020080014040001{mac}0a4d0132{}0a4d0132", "00".repeat(20)));
        assert_eq!(reply, format!("0020080014040002{mac}0a4d0132{broadcast}0a4d0132"));
        let announcements = build_announcements("fd00::50".parse().unwrap(), &hardware);
        assert_eq!(hex::encode(&announcements[0].destination), "00ffffffff12601b800100000000000000000001");
        assert!(
            hex::encode(&announcements[0].bytes)
                .ends_with(&format!("fd00000000000000000000000000005002030000{mac}"))
        );
    }

    #[test]
    fn only_announcements_from_other_machines_are_conflicts() {
        for (hardware, other) in [(ethernet(1), ethernet(2)), (infiniband(1), infiniband(2))] {
            for ip in ["10.77.1.50", "fd00::50"].map(|ip| ip.parse::<IpAddr>().unwrap()) {
                for packet in build_announcements(ip, &other) {
                    // A switch may send the packet on behalf of that machine.
                    for sender in [&other.mac, &hardware.mac, &mac_from_bytes(&[2, 0, 0, 0, 0, 9])] {
                        let owner = parse_other_owner(ip, &hardware, sender.clone(), &packet.bytes);
                        assert_eq!(owner, Some(other.mac.clone()));
                    }
                    assert_eq!(
                        parse_other_owner(ip, &other, other.mac.clone(), &packet.bytes),
                        None,
                        "a packet from this host is not a conflict"
                    );
                    for length in 0..packet.bytes.len() {
                        let _ = parse_other_owner(ip, &hardware, other.mac.clone(), &packet.bytes[..length]);
                    }
                    assert_eq!(
                        parse_other_owner(ip, &hardware, other.mac.clone(), &packet.bytes[..17]),
                        None
                    );
                }
                // A probe from another machine does not mean that it has the address.
                assert_eq!(
                    parse_other_owner(ip, &hardware, other.mac.clone(), &build_probe(ip, &other).bytes),
                    None
                );
            }
            let announcement = build_announcements("10.77.1.50".parse().unwrap(), &other).remove(0);
            for ip in ["10.77.1.51".parse().unwrap(), "fd00::51".parse().unwrap()] {
                assert_eq!(parse_other_owner(ip, &hardware, other.mac.clone(), &announcement.bytes), None);
            }
        }
    }
}
