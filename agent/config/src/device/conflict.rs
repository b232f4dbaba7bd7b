//! Finds pairs of fence devices that would switch or block the same thing (SAFE-4).
//!
//! If devices of two hosts shared a BMC, port or address, fencing one host would hit the other. Two identical
//! devices of one host are rejected too, because the second adds no evidence that the host is off.

use std::mem::discriminant;

use super::kind::{DeviceConflict, DevicePair};
use super::{Device, DeviceKind};

/// Returns the conflict, if any, between two devices. `earlier_host` is the host that `earlier` fences.
pub(crate) fn find_conflict(earlier: &Device, later: &Device, earlier_host: &str) -> Option<DeviceConflict> {
    let pair = DevicePair {
        earlier_name: &earlier.name,
        later_name: &later.name,
        earlier_host,
        is_same_host: earlier.target_host == later.target_host,
    };
    later
        .kind
        .conflict_with(&earlier.kind, &pair)
        .or_else(|| blocked_address_conflict(&earlier.kind, &later.kind, &pair))
        .or_else(|| bmc_address_conflict(&earlier.kind, &later.kind, &pair))
}

/// Detects two devices that block the same IP address.
fn blocked_address_conflict(
    earlier: &DeviceKind,
    later: &DeviceKind,
    pair: &DevicePair<'_>,
) -> Option<DeviceConflict> {
    let earlier_addresses = earlier.blocked_addresses();
    let later_addresses = later.blocked_addresses();
    let shared = later_addresses.iter().find(|address| earlier_addresses.contains(address))?;
    if !pair.is_same_host {
        let message = format!(
            "devices `{}` and `{}` fence different hosts, but both block {shared}",
            pair.later_name, pair.earlier_name
        );
        let help = "write the addresses of the host that this device fences";
        return Some(DeviceConflict { setting: "addresses", message, help });
    }

    // The SSH user is ignored, because two accounts on one machine change the same firewall or routes.
    let ssh_address = |kind: &DeviceKind| kind.ssh().map(|ssh| ssh.address);
    let is_duplicate = discriminant(earlier) == discriminant(later)
        && ssh_address(earlier) == ssh_address(later)
        && earlier_addresses == later_addresses;
    if !is_duplicate {
        return None;
    }
    Some(pair.duplicate_conflict("addresses", "correct `ssh`, or remove one of the two identical devices"))
}

/// Detects two devices of different kinds, such as IPMI and Redfish, that use one BMC for two hosts. The
/// ports are ignored, because a BMC has a separate port for each protocol.
fn bmc_address_conflict(
    earlier: &DeviceKind,
    later: &DeviceKind,
    pair: &DevicePair<'_>,
) -> Option<DeviceConflict> {
    // `conflict_with` has already compared devices of the same kind.
    if discriminant(earlier) == discriminant(later) {
        return None;
    }
    if later.address()?.ip() != earlier.address()?.ip() {
        return None;
    }
    pair.shared_target_conflict("address", "address", "write the address of the fenced host's BMC")
}
