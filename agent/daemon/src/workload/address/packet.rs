//! The packets of ARP and neighbour discovery, without their link-layer header. Pure.
//!
//! ARP: RFC 826, with the probes and announcements of RFC 5227. IPv6: neighbour discovery (RFC 4861), with the probes of RFC 4862. Both over
//! InfiniBand: RFC 4391.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use palisade_proto::message::{MAX_MAC_LEN, MacAddress};

/// ARPHRD_ of linux/if_arp.h: Ethernet and what is like it, such as bridges, bonds and VLANs.
pub(super) const ETHERNET: u16 = 1;
pub(super) const INFINIBAND: u16 = 32;
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Of an advertisement: those who know another machine for the address forget it.
const OVERRIDE: u8 = 0x20;
const IPV6_HEADER: usize = 40;
/// Of a neighbour advertisement: the link-layer address of the target.
const TARGET_LINK: u8 = 2;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// How an interface shows in its network, and how it reaches all machines there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LinkHardware {
    /// [`ETHERNET`] or [`INFINIBAND`].
    pub(super) kind: u16,
    pub(super) mac: MacAddress,
    pub(super) broadcast: MacAddress,
}

impl LinkHardware {
    /// An ARP packet's first bytes, for IPv4 (0800h, 4 bytes).
    fn arp(&self) -> [u8; 6] {
        let [high, low] = self.kind.to_be_bytes();
        [high, low, 8, 0, u8::try_from(self.mac.len()).unwrap_or(u8::MAX), 4]
    }

    /// Between the length of an option and the link-layer address in it.
    fn padding(&self) -> usize {
        if self.kind == INFINIBAND { 2 } else { 0 }
    }

    /// The machines that listen to this IPv6 group.
    fn group(&self, to: Ipv6Addr) -> MacAddress {
        let to = to.octets();
        if self.kind == INFINIBAND {
            let of = |at: usize| self.broadcast.get(at).copied().unwrap_or_default();
            // The scope and the partition are those of the broadcast address.
            let head = [0, 0xff, 0xff, 0xff, 0xff, 0x10 | of(5) & 0xf, 0x60, 0x1b, of(8), of(9)];
            return mac_from_bytes(&[&head, to.get(6..).unwrap_or_default()].concat());
        }
        let [.., a, b, c, d] = to;
        mac_from_bytes(&[0x33, 0x33, a, b, c, d])
    }
}

/// No interface has a longer one.
pub(super) fn mac_from_bytes(bytes: &[u8]) -> MacAddress {
    bytes.iter().copied().take(MAX_MAC_LEN).collect()
}

/// A packet, and the machines that it is for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NeighbourPacket {
    pub(super) destination: MacAddress,
    pub(super) bytes: Vec<u8>,
}

/// Asks whether a machine has the address, without telling anybody that we want it.
pub(super) fn build_probe(ip: IpAddr, own: &LinkHardware) -> NeighbourPacket {
    match ip {
        IpAddr::V4(ip) => arp(REQUEST, own, Ipv4Addr::UNSPECIFIED, &[0; MAX_MAC_LEN], ip),
        IpAddr::V6(ip) => {
            let [.., a, b, c] = ip.octets();
            let group =
                Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]));
            let message = [&[SOLICITATION, 0, 0, 0, 0, 0, 0, 0], &ip.octets()[..]].concat();
            icmp(own, Ipv6Addr::UNSPECIFIED, group, message)
        }
    }
}

/// Tells all machines of the network that the address is ours. Some heed only requests, and some only replies.
pub(super) fn build_announcements(ip: IpAddr, own: &LinkHardware) -> Vec<NeighbourPacket> {
    match ip {
        IpAddr::V4(ip) => {
            vec![arp(REQUEST, own, ip, &[0; MAX_MAC_LEN], ip), arp(REPLY, own, ip, &own.broadcast, ip)]
        }
        IpAddr::V6(ip) => {
            let target = [&[ADVERTISEMENT, 0, 0, 0, OVERRIDE, 0, 0, 0], &ip.octets()[..]].concat();
            // The option's length counts eights of bytes.
            let length = 2 + own.padding() + own.mac.len();
            let mut option = vec![TARGET_LINK, u8::try_from(length.div_ceil(8)).unwrap_or(u8::MAX)];
            option.resize(2 + own.padding(), 0);
            option.extend(&own.mac);
            option.resize(length.next_multiple_of(8), 0);
            vec![icmp(own, ip, ALL_NODES, [&target[..], &option].concat())]
        }
    }
}

/// The other machine that has `ip`, as this packet says. It came from the machine `from`, which may speak for another one.
pub(super) fn parse_other_holder(
    ip: IpAddr,
    own: &LinkHardware,
    from: MacAddress,
    bytes: &[u8],
) -> Option<MacAddress> {
    let holder = match ip {
        IpAddr::V4(ip) => {
            let (head, rest) = bytes.split_first_chunk::<6>()?;
            let (_, rest) = rest.split_first_chunk::<2>()?;
            let (sender, rest) = rest.split_at_checked(own.mac.len())?;
            (*head == own.arp() && rest.starts_with(&ip.octets())).then(|| mac_from_bytes(sender))?
        }
        IpAddr::V6(ip) => {
            let (header, message) = bytes.split_first_chunk::<IPV6_HEADER>()?;
            let advertised =
                message.first() == Some(&ADVERTISEMENT) && message.get(8..24) == Some(&ip.octets());
            (header.get(6) == Some(&ICMPV6) && advertised)
                .then(|| target_link(own, message).unwrap_or(from))?
        }
    };
    (holder != own.mac).then_some(holder)
}

/// The link-layer address in the options of a neighbour advertisement.
fn target_link(own: &LinkHardware, message: &[u8]) -> Option<MacAddress> {
    let mut options = message.get(24..)?;
    loop {
        let (kind, length) = (*options.first()?, usize::from(*options.get(1)?) * 8);
        if kind == TARGET_LINK {
            let begin = 2 + own.padding();
            return options.get(begin..begin + own.mac.len()).map(mac_from_bytes);
        }
        options = options.get(length..).filter(|_| length > 0)?;
    }
}

fn arp(
    operation: u8,
    own: &LinkHardware,
    sender: Ipv4Addr,
    target_mac: &[u8],
    target: Ipv4Addr,
) -> NeighbourPacket {
    let target_mac = target_mac.get(..own.mac.len()).unwrap_or_default();
    let parts = [&own.arp()[..], &[0, operation], &own.mac, &sender.octets(), target_mac, &target.octets()];
    NeighbourPacket { destination: own.broadcast.clone(), bytes: parts.concat() }
}

fn icmp(own: &LinkHardware, from: Ipv6Addr, to: Ipv6Addr, mut message: Vec<u8>) -> NeighbourPacket {
    let length = u16::try_from(message.len()).unwrap_or(u16::MAX).to_be_bytes();
    let (group, from, to) = (own.group(to), from.octets(), to.octets());
    // RFC 8200, 8.1: the pseudo-header is part of the sum.
    let sum = checksum(&[&from, &to, &[0, 0], &length, &[0, 0, 0, ICMPV6], &message]);
    if let Some(field) = message.get_mut(2..4) {
        field.copy_from_slice(&sum);
    }
    // Hop limit 255 shows that no router has passed it on.
    let header = [&[0x60, 0, 0, 0][..], &length, &[ICMPV6, 255], &from, &to].concat();
    NeighbourPacket { destination: group, bytes: [header, message].concat() }
}

/// RFC 1071, of parts with an even number of bytes each.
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

    fn ethernet(last: u8) -> LinkHardware {
        LinkHardware {
            kind: ETHERNET,
            mac: mac_from_bytes(&[2, 0, 0, 0, 0, last]),
            broadcast: mac_from_bytes(&[0xff; 6]),
        }
    }

    /// As Linux shows `ib0` of the partition 8001h.
    fn infiniband(last: u8) -> LinkHardware {
        let own = [0x80, 0, 0, 0x48, 0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 2, 0xc9, 3, 0, 0, 0, last];
        let all =
            [0, 0xff, 0xff, 0xff, 0xff, 0x12, 0x40, 0x1b, 0x80, 1, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];
        LinkHardware { kind: INFINIBAND, mac: mac_from_bytes(&own), broadcast: mac_from_bytes(&all) }
    }

    #[test]
    fn golden_bytes() {
        let v4: IpAddr = "10.77.1.50".parse().unwrap();
        let v6: IpAddr = "fd00::50".parse().unwrap();
        let probed = build_probe(v4, &ethernet(1));
        assert_eq!(
            (probed.destination, hex::encode(&probed.bytes).as_str()),
            (mac_from_bytes(&[0xff; 6]), "0001080006040001020000000001000000000000000000000a4d0132")
        );
        let told = build_announcements(v4, &ethernet(1));
        assert_eq!(
            told.iter().map(|packet| hex::encode(&packet.bytes)).collect::<Vec<_>>(),
            [
                "00010800060400010200000000010a4d01320000000000000a4d0132",
                "00010800060400020200000000010a4d0132ffffffffffff0a4d0132"
            ]
        );
        let probed = build_probe(v6, &ethernet(1));
        assert_eq!(probed.destination, mac_from_bytes(&[0x33, 0x33, 0xff, 0, 0, 0x50]));
        assert_eq!(
            hex::encode(&probed.bytes),
            "6000000000183aff00000000000000000000000000000000ff0200000000000000000001ff000050\
             87007d0700000000fd000000000000000000000000000050"
        );
        let told = build_announcements(v6, &ethernet(1));
        assert_eq!(told[0].destination, mac_from_bytes(&[0x33, 0x33, 0, 0, 0, 1]));
        assert_eq!(
            hex::encode(&told[0].bytes),
            "6000000000203afffd000000000000000000000000000050ff020000000000000000000000000001\
             880059fd20000000fd0000000000000000000000000000500201020000000001"
        );
    }

    #[test]
    fn a_packet_that_is_sound_sums_up_to_nothing() {
        let v6: IpAddr = "fd00::50".parse().unwrap();
        for packet in build_announcements(v6, &ethernet(1)).iter().chain([&build_probe(v6, &ethernet(1))]) {
            let (header, message) = packet.bytes.split_at(IPV6_HEADER);
            let sum = checksum(&[&header[8..], &header[4..6], &[0, ICMPV6], message]);
            assert_eq!(sum, [0, 0], "{packet:?}");
        }
    }

    /// RFC 4391, as Linux sends them.
    #[test]
    fn golden_bytes_over_infiniband() {
        let own = infiniband(1);
        let told = build_announcements("10.77.1.50".parse().unwrap(), &own);
        let mac = "80000048fe800000000000000002c90300000001";
        let all = "00ffffffff12401b80010000000000 00ffffffff".replace(' ', "");
        assert_eq!(hex::encode(&told[0].destination), all);
        let [request, reply] = [&told[0], &told[1]].map(|packet| hex::encode(&packet.bytes));
        assert_eq!(request, format!("0020080014040001{mac}0a4d0132{}0a4d0132", "00".repeat(20)));
        assert_eq!(reply, format!("0020080014040002{mac}0a4d0132{all}0a4d0132"));
        let told = build_announcements("fd00::50".parse().unwrap(), &own);
        assert_eq!(hex::encode(&told[0].destination), "00ffffffff12601b800100000000000000000001");
        assert!(
            hex::encode(&told[0].bytes).ends_with(&format!("fd00000000000000000000000000005002030000{mac}"))
        );
    }

    #[test]
    fn another_machine_shows_by_what_it_says() {
        for (own, other) in [(ethernet(1), ethernet(2)), (infiniband(1), infiniband(2))] {
            for ip in ["10.77.1.50", "fd00::50"].map(|ip| ip.parse::<IpAddr>().unwrap()) {
                for packet in build_announcements(ip, &other) {
                    // A switch may say it for that machine.
                    for from in [&other.mac, &own.mac, &mac_from_bytes(&[2, 0, 0, 0, 0, 9])] {
                        let said = parse_other_holder(ip, &own, from.clone(), &packet.bytes);
                        assert_eq!(said, Some(other.mac.clone()));
                    }
                    assert_eq!(
                        parse_other_holder(ip, &other, other.mac.clone(), &packet.bytes),
                        None,
                        "our own words"
                    );
                    for cut in 0..packet.bytes.len() {
                        let _ = parse_other_holder(ip, &own, other.mac.clone(), &packet.bytes[..cut]);
                    }
                    assert_eq!(parse_other_holder(ip, &own, other.mac.clone(), &packet.bytes[..17]), None);
                }
                // It only asks, as we do.
                assert_eq!(
                    parse_other_holder(ip, &own, other.mac.clone(), &build_probe(ip, &other).bytes),
                    None
                );
            }
            let (v4, v6) = ("10.77.1.51".parse().unwrap(), "fd00::51".parse().unwrap());
            let said = build_announcements("10.77.1.50".parse().unwrap(), &other).remove(0);
            for ip in [v4, v6] {
                assert_eq!(parse_other_holder(ip, &own, other.mac.clone(), &said.bytes), None);
            }
        }
    }
}
