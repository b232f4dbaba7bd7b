//! Builds the drivers that isolate a host at the gateway of the virtual test network ([`Lab`]), and sets up
//! what these drivers need on the gateway.

use std::fs;
use std::path::Path;
use std::time::Instant;

use palisade_config::DeviceKind;
use palisade_devices::lun::LunDriver;
use palisade_devices::nft::{NftBlocker, NftDriver};
use palisade_devices::route::RouteDriver;

use super::{ChildGuard, DEADLINE, Lab};
use crate::configured::configured;

pub const TARGET_IQN: &str = "iqn.2026-01.example:store";
pub const INITIATOR_B: &str = "iqn.2026-01.example:b";
pub const INITIATOR_C: &str = "iqn.2026-01.example:c";
pub const TGTADM: &str = "tgtadm --lld iscsi";

/// Returns a driver that blocks `addresses` with nftables on another machine. `ssh` holds the lines of
/// `cluster.toml` for logging in to that machine.
pub fn nft_driver(ssh: &str, addresses: &[&str]) -> NftDriver {
    let settings = configured("nft", &format!("{ssh}\naddresses = {addresses:?}"));
    let DeviceKind::Nft(settings) = settings else { unreachable!() };
    NftDriver::new(NftBlocker::new(settings, &[]))
}

/// Returns a driver that blocks `addresses` with nftables on the local host, except for heartbeats on port
/// 7411.
pub fn local_nft_driver(addresses: &[&str]) -> NftDriver {
    let settings = configured("nft", &format!("on = \"survivors\"\naddresses = {addresses:?}"));
    let DeviceKind::Nft(settings) = settings else { unreachable!() };
    NftDriver::new(NftBlocker::new(settings, &[7411]))
}

/// Returns a driver that blocks `addresses` with unreachable routes on another machine.
pub fn route_driver(ssh: &str, addresses: &[&str]) -> RouteDriver {
    let settings = configured("route", &format!("{ssh}\naddresses = {addresses:?}"));
    let DeviceKind::Route(settings) = settings else { unreachable!() };
    RouteDriver::new(settings)
}

/// Returns a lab whose gateway uses reverse path filtering, which the route driver requires. `mode` is 1 for
/// strict filtering, or 2 for loose filtering.
pub fn lab_with_rp_filter(mode: u8) -> Lab {
    with_rp_filter(Lab::new(), mode)
}

/// Enables reverse path filtering on all interfaces of the gateway.
pub fn with_rp_filter(lab: Lab, mode: u8) -> Lab {
    lab.gateway.sh(&format!("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo {mode} >$file; done"));
    lab
}

/// Starts an iSCSI target on the gateway, with one LUN to which the initiators of hosts b and c may write.
pub fn start_tgtd(lab: &Lab) -> ChildGuard {
    start_tgtd_with_disk(lab, &lab.path("disk"))
}

/// Like [`start_tgtd`], but stores the LUN in the file `disk`.
pub fn start_tgtd_with_disk(lab: &Lab, disk: &Path) -> ChildGuard {
    fs::write(disk, vec![0; 1 << 20]).unwrap();
    // tgtd gets its own PID namespace, so that its child processes are killed with it.
    let arguments = ["--pid", "--fork", "--kill-child", "tgtd", "-f", "--iscsi", "portal=10.0.0.1:3260"];
    let daemon = lab.gateway.spawn_inside("unshare", &arguments);
    let deadline = Instant::now() + DEADLINE;
    while !lab
        .gateway
        .sh(&format!("{TGTADM} --op show --mode target >/dev/null 2>&1 || echo not yet"))
        .is_empty()
    {
        assert!(Instant::now() < deadline, "tgtd did not start: install the package tgt");
    }
    lab.gateway.sh(&format!(
        "{TGTADM} --op new --mode target --tid 1 -T {TARGET_IQN}
         {TGTADM} --op new --mode logicalunit --tid 1 --lun 1 -b {}
         {TGTADM} --op bind --mode target --tid 1 -Q {INITIATOR_B}
         {TGTADM} --op bind --mode target --tid 1 -Q {INITIATOR_C}",
        disk.display()
    ));
    daemon
}

/// Returns a driver that revokes the access of `initiator` to the iSCSI target `iqn`. `target` selects the
/// target software, either `tgt` or `lio`.
pub fn lun_driver_for(ssh: &str, target: &str, iqn: &str, initiator: &str) -> LunDriver {
    let settings = format!(
        "{ssh}\ntarget = \"{target}\"\niqn = \"{iqn}\"\ninitiator = \"{initiator}\"\nstorage = [\"disk\"]\n\
         [[storage]]\nname = \"disk\"\npath = \"/srv\""
    );
    let DeviceKind::Lun(settings) = configured("lun", &settings) else { unreachable!() };
    LunDriver::new(settings)
}

/// Like [`lun_driver_for`], for the target that [`start_tgtd`] creates.
pub fn lun_driver(ssh: &str, target: &str, initiator: &str) -> LunDriver {
    lun_driver_for(ssh, target, TARGET_IQN, initiator)
}
