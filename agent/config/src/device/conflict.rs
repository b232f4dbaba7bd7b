//! SAFE-4: finds two devices that would switch the same thing. One BMC, port or address must not belong to two hosts. Two equal devices of
//! one host would read the same state twice, and prove nothing more than one of them.

use super::kind::{DeviceConflict, DevicePair};
use super::{Device, DeviceKind};

/// The contradiction between `device` and an earlier device, which fences the host `other`.
pub(crate) fn find_conflict(earlier: &Device, device: &Device, other: &str) -> Option<DeviceConflict> {
    let is_of_one_host = earlier.target_host == device.target_host;
    let pair = DevicePair {
        earlier_name: &earlier.name,
        later_name: &device.name,
        earlier_host: other,
        is_same_host: is_of_one_host,
    };
    let (earlier, device) = (&earlier.kind, &device.kind);
    device.conflict_with(earlier, &pair).or_else(|| cut_twice(earlier, device, &pair)).or_else(|| {
        // A BMC listens on a port for each protocol. Two devices of the same kind are compared in the file of their kind.
        let of_one_kind = std::mem::discriminant(earlier) == std::mem::discriminant(device);
        let ip = |kind: &DeviceKind| kind.address().map(|address| address.ip());
        let same = !of_one_kind && ip(device).is_some() && ip(device) == ip(earlier);
        let help = "write the address of the fenced host's BMC";
        same.then(|| pair.shared_target_conflict("address", "address", help)).flatten()
    })
}

fn cut_twice(earlier: &DeviceKind, device: &DeviceKind, pair: &DevicePair<'_>) -> Option<DeviceConflict> {
    let (cuts, before) = (device.blocked_addresses(), earlier.blocked_addresses());
    let shared = cuts.iter().find(|address| before.contains(address))?;
    if !pair.is_same_host {
        let what = format!(
            "devices `{}` and `{}` fence different hosts, but both block {shared}",
            pair.later_name, pair.earlier_name
        );
        return Some(DeviceConflict {
            setting: "addresses",
            message: what,
            help: "write the addresses of the host that this device fences",
        });
    }
    // Another user name on the same machine is not another machine.
    let address = |kind: &DeviceKind| kind.ssh().map(|ssh| ssh.address);
    let enforced_alike = std::mem::discriminant(earlier) == std::mem::discriminant(device)
        && address(earlier) == address(device);
    let again = enforced_alike && before == cuts;
    again.then(|| {
        pair.duplicate_conflict("addresses", "correct `ssh`, or remove one of the two equal devices")
    })
}
