//! Parses the status of libvirt's virtual networks (see `formatnetwork.html` in libvirt's documentation).

use roxmltree::Document;

use crate::xml::{child, child_attribute};

/// libvirt keeps a status file in this folder for each active network.
pub const STATUS_FOLDER: &str = "/run/libvirt/network";

/// Returns the existing host bridge that a network in bridge mode uses. In other modes, libvirt creates a
/// bridge of its own, which has no uplink, so the result is `None`.
#[must_use]
pub fn host_bridge(status_xml: &str) -> Option<String> {
    let document = Document::parse(status_xml).ok()?;
    let network = child(document.root_element(), "network")?;
    if child_attribute(network, "forward", "mode") != Some("bridge") {
        return None;
    }
    child_attribute(network, "bridge", "name").map(str::to_owned)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_network_in_bridge_mode_uses_a_host_bridge() {
        for (mode, expected) in [("bridge", Some("br0")), ("nat", None)] {
            let status_xml = format!(
                "<networkstatus><network><forward mode='{mode}'/><bridge name='br0'/></network></networkstatus>"
            );
            assert_eq!(super::host_bridge(&status_xml).as_deref(), expected);
        }
    }
}
