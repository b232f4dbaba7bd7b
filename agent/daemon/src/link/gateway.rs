//! The way out of this host's network, as the kernel knows it: an uplink that is gone shows behind a switch that works.

use std::net::Ipv4Addr;

/// The default gateway, if the kernel has asked for it and nobody answered.
pub(super) fn unreachable_gateway() -> Option<Ipv4Addr> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    lost_in(&read("/proc/net/route"), &read("/proc/net/arp"))
}

fn lost_in(routes: &str, neighbours: &str) -> Option<Ipv4Addr> {
    let gateway = routes.lines().skip(1).find_map(|route| {
        let mut words = route.split_whitespace().skip(1);
        let (destination, gateway) = (words.next()?, words.next()?);
        let gateway = u32::from_str_radix(gateway, 16).ok().filter(|gateway| *gateway != 0)?;
        // In the order of the network, read as a number of this machine.
        (destination == "00000000").then(|| Ipv4Addr::from(gateway.to_ne_bytes()))
    })?;
    neighbours.lines().skip(1).find_map(|neighbour| {
        let mut words = neighbour.split_whitespace();
        let (address, flags) = (words.next()?, words.nth(1)?);
        (address.parse() == Ok(gateway) && flags == "0x0").then_some(gateway)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_is_lost_that_does_not_answer() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                      br0\t00000000\t0100000A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                      br0\t0000000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";
        let neighbours = |flags: &str| {
            format!(
                "IP address       HW type     Flags       HW address            Mask     Device\n\
                 10.0.0.7         0x1         0x0         00:00:00:00:00:00     *        br0\n\
                 10.0.0.1         0x1         {flags}         52:54:00:12:34:56     *        br0\n"
            )
        };
        assert_eq!(lost_in(routes, &neighbours("0x0")), Some(Ipv4Addr::new(10, 0, 0, 1)));
        assert_eq!(lost_in(routes, &neighbours("0x2")), None);
        assert_eq!(lost_in(routes, ""), None, "nobody has asked for it");
        assert_eq!(lost_in("", &neighbours("0x0")), None);
    }
}
