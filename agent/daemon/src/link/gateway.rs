//! Detects that this host's default gateway does not answer, by reading the kernel's routing and ARP tables.
//! This reveals a lost uplink even if the host's own switch port is still up.

use std::net::Ipv4Addr;

/// The destination of the default route in `/proc/net/route`.
const DEFAULT_DESTINATION: &str = "00000000";
/// The flags of an entry in `/proc/net/arp` whose request has not been answered.
const ARP_INCOMPLETE: &str = "0x0";

/// Returns the default gateway if it has not answered the kernel's ARP request.
pub(super) fn unreachable_gateway() -> Option<Ipv4Addr> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    find_unreachable_gateway(&read("/proc/net/route"), &read("/proc/net/arp"))
}

fn find_unreachable_gateway(routes: &str, arp_table: &str) -> Option<Ipv4Addr> {
    // The first line of each table is a header.
    let gateway = routes.lines().skip(1).find_map(parse_default_gateway)?;
    let is_unreachable = arp_table.lines().skip(1).any(|entry| is_unanswered_entry(entry, gateway));
    if is_unreachable { Some(gateway) } else { None }
}

fn parse_default_gateway(route: &str) -> Option<Ipv4Addr> {
    let mut fields = route.split_whitespace().skip(1);
    let destination = fields.next()?;
    let gateway = u32::from_str_radix(fields.next()?, 16).ok()?;
    if destination != DEFAULT_DESTINATION || gateway == 0 {
        return None;
    }
    // The kernel prints the four bytes of the address as one native-endian integer.
    Some(Ipv4Addr::from(gateway.to_ne_bytes()))
}

fn is_unanswered_entry(entry: &str, gateway: Ipv4Addr) -> bool {
    let fields: Vec<&str> = entry.split_whitespace().collect();
    let [address, _hardware_type, flags, ..] = fields.as_slice() else { return false };
    address.parse() == Ok(gateway) && *flags == ARP_INCOMPLETE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_is_unreachable_if_its_arp_entry_is_incomplete() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                      br0\t00000000\t0100000A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                      br0\t0000000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";
        let arp_table = |flags: &str| {
            format!(
                "IP address       HW type     Flags       HW address            Mask     Device\n\
                 10.0.0.7         0x1         0x0         00:00:00:00:00:00     *        br0\n\
                 10.0.0.1         0x1         {flags}         52:54:00:12:34:56     *        br0\n"
            )
        };
        assert_eq!(find_unreachable_gateway(routes, &arp_table("0x0")), Some(Ipv4Addr::new(10, 0, 0, 1)));
        assert_eq!(find_unreachable_gateway(routes, &arp_table("0x2")), None);
        assert_eq!(find_unreachable_gateway(routes, ""), None, "there is no ARP entry for the gateway");
        assert_eq!(find_unreachable_gateway("", &arp_table("0x0")), None);
    }
}
