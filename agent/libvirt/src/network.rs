//! A virtual network of libvirt (`formatnetwork.html`).

use roxmltree::Document;

use crate::xml::{child, child_attribute};

/// Has a file with the status of each active network.
pub const STATUS_FOLDER: &str = "/run/libvirt/network";

/// The host's own bridge for which a network stands, by its status. A bridge that libvirt has made has no uplink.
#[must_use]
pub fn host_bridge(status: &str) -> Option<String> {
    let document = Document::parse(status).ok()?;
    let network = child(document.root_element(), "network")?;
    if child_attribute(network, "forward", "mode") != Some("bridge") {
        return None;
    }
    child_attribute(network, "bridge", "name").map(str::to_owned)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_bridged_network_stands_for_a_bridge_of_the_host() {
        for (mode, expected) in [("bridge", Some("br0")), ("nat", None)] {
            let status = format!(
                "<networkstatus><network><forward mode='{mode}'/><bridge name='br0'/></network></networkstatus>"
            );
            assert_eq!(super::host_bridge(&status).as_deref(), expected);
        }
    }
}
