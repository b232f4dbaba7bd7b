//! The last steps of TWO-HOSTS.md with ten guests. Only `shop` writes.

use super::disks::says;
use super::guest::{RUNS, boots, move_to, run, settle};
use super::hypervisor::LIMIT;
use super::pair::{HOSTS, Load, Pair};
use crate::guests::Rack;
use crate::guests::checks::expect;
use crate::lab::trouble::{Context, Result};

const GUESTS: usize = 10;
/// An emulated host takes so many over within their time-outs.
const ON_FIRST_HOST: usize = 3;
const PASSED_THROUGH: &str = r#"<controller type="scsi" model="virtio-scsi"/><disk type="block" device="lun"><driver type="raw"/><source dev="/dev/sda"/><target dev="sda" bus="scsi"/></disk>"#;
const PROCESSES: &str = "cat /os/run/libvirt/qemu/*.pid";

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = Pair::start(rack, Load::Guest)?;
    protect(&mut pair).during("the guests are protected")?;
    lose_host(&mut pair).during("a host is lost")?;
    drain(&mut pair).during("a host is drained")?;
    fill_thin_pool(&mut pair).during("a thin pool becomes full")
}

fn await_guests(pair: &mut Pair<'_>, host: usize, count: usize) -> Result<()> {
    let runs = format!("[ $(virsh -q list --state-running | wc -l) = {count} ] || ! sleep 2");
    pair.guest(host)?.wait_for(LIMIT, &runs).map_err(|trouble| pair.with_story(&trouble))
}

fn protect(pair: &mut Pair<'_>) -> Result<()> {
    run(pair, 0, "define")?;
    for number in 1..GUESTS {
        run(pair, usize::from(number >= ON_FIRST_HOST), &format!("define-idle vm{number}"))?;
    }
    run(pair, 0, &format!("modprobe sd_mod && modprobe scsi_debug && define-idle tape '{PASSED_THROUGH}'"))?;
    let before = [run(pair, 0, PROCESSES)?, run(pair, 1, PROCESSES)?];
    let add = "palisade guest add --all --copy --yes";
    let done = pair.guest(0)?.call_within(LIMIT * 4, add)?;
    let left_out = "tape is NOT ADDED: its disk sda is a SCSI device that is passed through";
    let protected = done.text.matches("and can also run on").count();
    expect(done.code == Some(0) && protected == GUESTS && done.text.contains(left_out), || done.text)
        .map_err(|trouble| pair.with_story(&trouble))?;
    let after = [run(pair, 0, PROCESSES)?, run(pair, 1, PROCESSES)?];
    println!("{GUESTS} guests are protected");
    expect(before == after, || "a guest was restarted".to_owned())?;
    run(pair, 0, "virsh -q 'destroy tape; undefine tape'").map(drop)
}

fn lose_host(pair: &mut Pair<'_>) -> Result<()> {
    settle(pair)?;
    pair.switch_off(0)?;
    await_guests(pair, 1, GUESTS)?;
    pair.goes_on()?;
    settle(pair).map(drop)
}

/// The guest migrates in both directions.
fn drain(pair: &mut Pair<'_>) -> Result<()> {
    let (before, name) = (boots(pair)?, HOSTS[0]);
    run(pair, 1, &move_to(0)?)?;
    settle(pair)?;
    run(pair, 0, &format!("palisade host drain {name} --reason test --yes"))?;
    await_guests(pair, 1, GUESTS)?;
    run(pair, 0, &format!("palisade host undrain {name} --reason test"))?;
    settle(pair)?;
    expect(boots(pair)? == before, || "the guest was restarted".to_owned())
}

/// An administrator makes the guest's volume a thin one. A full pool holds writes for a minute, and then fails them.
fn fill_thin_pool(pair: &mut Pair<'_>) -> Result<()> {
    let lvm = "--quiet --yes --config 'global/thin_check_executable=\"\" activation/monitoring=0'";
    let fill = format!(
        "modprobe dm-thin-pool && in-debian lvcreate {lvm} --size 4M --virtualsize 4M --thin data/pool --name filler && \
         in-debian dd if=/dev/zero of=/dev/data/filler bs=4M count=1 oflag=direct && \
         in-debian lvconvert {lvm} --type thin --thinpool data/pool data/shop-vda"
    );
    run(pair, 1, &fill)?;
    await_guests(pair, 0, 1)?;
    pair.wait(0, RUNS)?;
    pair.wait(1, &says("/dev/data/shop-vda cannot be used"))?;
    pair.goes_on()?;
    pair.has_all().map(drop)
}
