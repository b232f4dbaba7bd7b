//! The devices that cut somebody off at such a host, and what they need there.

use std::fs;
use std::path::Path;
use std::time::Instant;

use palisade_config::DeviceKind;
use palisade_devices::lun::LunDriver;
use palisade_devices::nft::{NftBlocker, NftDriver};
use palisade_devices::route::RouteDriver;

use super::{DEADLINE, Lab, Running};
use crate::configured::configured;

pub const STORE: &str = "iqn.2026-01.example:store";
pub const B: &str = "iqn.2026-01.example:b";
pub const C: &str = "iqn.2026-01.example:c";
pub const ADM: &str = "tgtadm --lld iscsi";

/// A machine that blocks `addresses`. `ssh` has the lines of `cluster.toml` for the login there.
pub fn nft(ssh: &str, addresses: &[&str]) -> NftDriver {
    let settings = configured("nft", &format!("{ssh}\naddresses = {addresses:?}"));
    let DeviceKind::Nft(settings) = settings else { unreachable!() };
    NftDriver::new(NftBlocker::new(settings, &[]))
}

/// A host that blocks `addresses` itself, but for heartbeats on port 7411.
pub fn wall(addresses: &[&str]) -> NftDriver {
    let settings = configured("nft", &format!("on = \"survivors\"\naddresses = {addresses:?}"));
    let DeviceKind::Nft(settings) = settings else { unreachable!() };
    NftDriver::new(NftBlocker::new(settings, &[7411]))
}

pub fn route(ssh: &str, addresses: &[&str]) -> RouteDriver {
    let settings = configured("route", &format!("{ssh}\naddresses = {addresses:?}"));
    let DeviceKind::Route(settings) = settings else { unreachable!() };
    RouteDriver::new(settings)
}

/// One whose kernel checks sources, in the stricter or the looser way.
pub fn checking(way: u8) -> Lab {
    checking_in(Lab::new(), way)
}

/// Has the kernel of this lab check sources.
pub fn checking_in(lab: Lab, way: u8) -> Lab {
    lab.host.sh(&format!("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo {way} >$file; done"));
    lab
}

/// A tgtd that lets b and c write to its one LUN.
pub fn tgtd(lab: &Lab) -> Running {
    tgtd_on(lab, &lab.path("disk"))
}

pub fn tgtd_on(lab: &Lab, disk: &Path) -> Running {
    fs::write(disk, vec![0; 1 << 20]).unwrap();
    // Its children end with it.
    let tgtd = ["--pid", "--fork", "--kill-child", "tgtd", "-f", "--iscsi", "portal=10.0.0.1:3260"];
    let tgtd = lab.host.start("unshare", &tgtd);
    let until = Instant::now() + DEADLINE;
    while !lab.host.sh(&format!("{ADM} --op show --mode target >/dev/null 2>&1 || echo not yet")).is_empty() {
        assert!(Instant::now() < until, "no tgtd: install the package tgt");
    }
    lab.host.sh(&format!(
        "{ADM} --op new --mode target --tid 1 -T {STORE}
         {ADM} --op new --mode logicalunit --tid 1 --lun 1 -b {}
         {ADM} --op bind --mode target --tid 1 -Q {B}
         {ADM} --op bind --mode target --tid 1 -Q {C}",
        disk.display()
    ));
    tgtd
}

/// The way of `initiator` to `iqn`, which the software `target` serves.
pub fn lun_at(ssh: &str, target: &str, iqn: &str, initiator: &str) -> LunDriver {
    let settings = format!(
        "{ssh}\ntarget = \"{target}\"\niqn = \"{iqn}\"\ninitiator = \"{initiator}\"\nstorage = [\"disk\"]\n\
         [[storage]]\nname = \"disk\"\npath = \"/srv\""
    );
    let DeviceKind::Lun(settings) = configured("lun", &settings) else { unreachable!() };
    LunDriver::new(settings)
}

pub fn lun(ssh: &str, target: &str, initiator: &str) -> LunDriver {
    lun_at(ssh, target, STORE, initiator)
}
