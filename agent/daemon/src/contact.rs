//! Checks that a new configuration does not cut this host off from the members that it reaches now. Those
//! members would fence it.
//!
//! The engine compares the two lists of hosts. This module checks what the engine does not know: the keys, and
//! the addresses that this machine has.

use std::net::{SocketAddr, UdpSocket};

use palisade_config::{Cluster, Host};
use palisade_proto::HostId;

/// Checks the change from `old` to `new` on the host `me`. `is_connected` tells whether a host of `old` is a
/// member that this host reaches.
///
/// # Errors
/// Returns a message that names a member with which this host would lose contact.
pub fn check_change(
    old: &Cluster,
    new: &Cluster,
    me: HostId,
    is_connected: impl Fn(&Host) -> bool,
) -> Result<(), String> {
    for peer in old.hosts.iter().filter(|host| host.id != me && is_connected(host)) {
        if !accepts_first_key(old, new) || !accepts_first_key(new, old) {
            return Err(format!(
                "with the new `keys`, this host and {} could not read each other's heartbeats. To change the key, run `palisade rotate-keys`. If cluster.toml is an old copy, run `palisade push` on another host",
                peer.name
            ));
        }
        let (Some(local_host), Some(peer)) = (new.host(me), new.host(peer.id)) else { continue };
        // A heartbeat goes from each link to the peer's link at the same position.
        let mut links = local_host.link_addresses.iter().zip(&peer.link_addresses);
        if !links.any(|(own, other)| own.is_ipv4() == other.is_ipv4() && has_address(*own)) {
            return Err(format!(
                "with the new `links`, this host could not reach {}. For one position in the `links` of both hosts, {} must have the address, and both addresses must be IPv4 or IPv6. Correct `links`, or first configure the address",
                peer.name, local_host.name
            ));
        }
    }
    Ok(())
}

/// Whether this machine has the IP address of `link`.
pub(crate) fn has_address(mut link: SocketAddr) -> bool {
    // The agent may be using the port. The scope of a link-local address has to stay.
    link.set_port(0);
    UdpSocket::bind(link).is_ok()
}

/// Only the ids are compared, because a key may move to another file or to a credential.
fn accepts_first_key(receiver: &Cluster, sender: &Cluster) -> bool {
    sender.keys.first().is_some_and(|first| receiver.keys.iter().any(|key| key.id == first.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_that_breaks_contact_with_a_connected_member_is_rejected() {
        let text = "[cluster]\nname = 'lab'\nkeys = [{ id = 1, file = '/k' }]\n\
                    [[host]]\nid = 1\nname = 'a'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d3131'\n\
                    links = ['127.0.0.1:7411']\n\
                    [[host]]\nid = 2\nname = 'b'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d3132'\n\
                    links = ['127.0.0.1:7412']\n";
        let old = Cluster::parse(text, "cluster.toml").unwrap();
        let me = old.host_named("a").unwrap().id;
        for (from, to, is_accepted) in [
            ("'/k'", "'/moved'", true),
            ("'/k' }", "'/k' }, { id = 2, file = '/new' }", true),
            ("[{ id = 1", "[{ id = 2, file = '/new' }, { id = 1", false),
            ("{ id = 1", "{ id = 2", false),
            (":7411'", ":7411', '203.0.113.77:7411'", true),
            ("['127.0.0.1:7411'", "['203.0.113.77:7411', '127.0.0.1:7411'", false),
            ("['127.0.0.1:7412'", "['[::1]:7412', '127.0.0.1:7412'", false),
        ] {
            let new = Cluster::parse(&text.replace(from, to), "cluster.toml").unwrap();
            assert_eq!(check_change(&old, &new, me, |_| true).is_ok(), is_accepted, "{from} -> {to}");
            assert_eq!(check_change(&old, &new, me, |_| false), Ok(()), "{from} -> {to}");
        }
    }
}
