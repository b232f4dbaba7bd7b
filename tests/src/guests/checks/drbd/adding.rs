//! What can go wrong with `palisade guest add --copy`, and with a host of such a guest.

use super::KEEPER;
use super::disks::says;
use super::guest::{move_to, settle};
use crate::guests::Rack;
use crate::guests::checks::expect;
use crate::guests::checks::hypervisor::{LIMIT, PROCESS, RUNS, run};
use crate::guests::checks::pair::{Load, Pair};
use crate::lab::trouble::{Context, Result};

const CAN_FAIL_OVER: &str =
    r#"palisade guest list --json | grep -qF '"shop","state":"running","runs_on":"a","can_run_on":["b"]'"#;
const ADD: &str = "palisade guest add shop --copy --with b --volume-group data --yes";
/// How the end of each step shows on the host of the guest.
const STEPS: [&str; 7] = [
    "test -e /os/etc/drbd.d/shop.res",
    "test -e /dev/mapper/data-shop--vda",
    "grep -q 'drbd = ' /os/etc/palisade/cluster.toml",
    "grep -q ro:Primary /proc/drbd",
    "grep -q '<mirror' /os/run/libvirt/qemu/shop.xml",
    "grep -q /dev/drbd101 /os/etc/libvirt/qemu/shop.xml",
    "grep -q 'domain = ' /os/etc/palisade/cluster.toml",
];
const SHARED_DISK: &str = r#"<disk type="file"><driver type="raw"/><source file="/srv/shared"/><target dev="vdb" bus="virtio"/><shareable/></disk>"#;
const MODULE: &str = "/os/usr/lib/modules/*/kernel/drivers/block/drbd/drbd.ko";

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = Pair::start(rack, Load::Guest)?;
    refuse(&mut pair).during("the guest is not added")?;
    interrupt(&mut pair).during("the command is killed")?;
    lose_module(&mut pair).during("the standby boots without the module")?;
    take_port(&mut pair).during("another program takes the port")?;
    hold_device(&mut pair).during("another program has the device open")?;
    delay_volume(&mut pair).during("a volume appears later than the others")?;
    fill_thin_pool(&mut pair).during("the thin pool below the guest becomes full")?;
    fail_disk(&mut pair).during("the disk below the guest fails")
}

fn is_refused(pair: &mut Pair<'_>, words: &str) -> Result<()> {
    let said = run(pair, 0, &format!("! {ADD} && ! ls /os/etc/drbd.d/shop.res"))?;
    expect(said.contains(words), || format!("`{words}` is missing in: {said}"))
}

fn refuse(pair: &mut Pair<'_>) -> Result<()> {
    // Until it is stopped, it does not write to the console.
    run(pair, 0, &format!("truncate -s 1M /os/srv/shared && CONSOLE=null define '{SHARED_DISK}'"))?;
    is_refused(pair, "its disk vdb is shared with other guests")?;
    run(pair, 0, "virsh -q 'destroy shop; undefine shop' && define")?;
    run(pair, 1, "in-debian lvcreate --quiet --extents 100%FREE --name filler data")?;
    is_refused(pair, "b needs 36.0 MiB in its volume group data, which has only")?;
    run(pair, 1, "in-debian lvrename --quiet data filler shop-vda")?;
    is_refused(pair, "b already has a logical volume data/shop-vda")?;
    run(pair, 1, "in-debian lvremove --quiet --yes data/shop-vda").map(drop)
}

fn interrupt(pair: &mut Pair<'_>) -> Result<()> {
    run(pair, 1, "(nc -ll -p 7800 -e true >/dev/null 2>&1 &)")?;
    let before = run(pair, 0, PROCESS)?;
    for step in STEPS {
        pair.guest(0)?.run(&format!("{ADD} >/tmp/add.log 2>&1 & echo $! >/tmp/add.pid"))?;
        pair.guest(0)?.wait_for(LIMIT, &format!("{step} || ! kill -0 $(cat /tmp/add.pid)"))?;
        run(pair, 0, "kill -KILL $(cat /tmp/add.pid) || ! cat /tmp/add.log").during(step)?;
        println!("killed after: {step}");
    }
    run(pair, 0, &format!("{ADD} && grep -q :7801 /os/etc/drbd.d/shop.res"))?;
    pair.wait(1, CAN_FAIL_OVER)?;
    settle(pair)?;
    expect(run(pair, 0, PROCESS)? == before, || "the guest was restarted".to_owned())
}

/// As after an upgrade of the kernel.
fn lose_module(pair: &mut Pair<'_>) -> Result<()> {
    run(pair, 1, &format!("mv {MODULE} /os/root && sync"))?;
    pair.switch_off(1)?;
    pair.wait(0, "palisade why b | grep -q 'confirmed off'")?;
    pair.bring_back(1)?;
    pair.wait(1, &says("the kernel module of DRBD is not loaded"))?;
    pair.goes_on()?;
    run(pair, 0, &format!("{RUNS} && ! palisade status --before-reboot a"))?;
    run(pair, 0, "! palisade guest grow shop vda 16M --yes").map(drop)
}

/// The module is back, and DRBD cannot listen.
fn take_port(pair: &mut Pair<'_>) -> Result<()> {
    run(pair, 1, "nc -ll -p 7801 -e true >/dev/null 2>&1 & echo $! >/tmp/nc.pid")?;
    run(pair, 1, "modprobe drbd")?;
    pair.wait(1, &says("another program uses TCP port 7801"))?;
    pair.goes_on()?;
    run(pair, 1, "kill $(cat /tmp/nc.pid)")?;
    settle(pair).map(drop)
}

/// As multipathd or LVM may do it. The guest migrates, and its old host stays primary until the program has closed the device.
fn hold_device(pair: &mut Pair<'_>) -> Result<()> {
    run(pair, 0, "tail -f /dev/null 3</dev/drbd101 >/dev/null 2>&1 & echo $! >/tmp/holder.pid")?;
    pair.guest(0)?.run(&format!("({} >/tmp/move.log 2>&1 &)", move_to(1)?))?;
    pair.wait(1, RUNS)?;
    pair.wait(0, &says("another program has /dev/drbd101 open"))?;
    pair.goes_on()?;
    let before = run(pair, 1, PROCESS)?;
    run(pair, 0, "kill $(cat /tmp/holder.pid)")?;
    pair.wait(0, "! grep -q ro:Primary/ /proc/drbd")?;
    settle(pair)?;
    expect(run(pair, 1, PROCESS)? == before, || "the guest was restarted".to_owned())
}

/// As at a boot, where LVM activates one volume after the other.
fn delay_volume(pair: &mut Pair<'_>) -> Result<()> {
    let standby = 1 - settle(pair)?;
    let activate = |yes_or_no| format!("in-debian lvchange --activate {yes_or_no} data/shop-vda-meta");
    let away =
        format!("kill -STOP {KEEPER} && drbdadm down shop && {} && kill -CONT {KEEPER}", activate("n"));
    run(pair, standby, &away)?;
    pair.wait(standby, &says("open(/dev/data/shop-vda-meta) failed"))?;
    run(pair, standby, &activate("y"))?;
    settle(pair).map(drop)
}

/// An administrator makes the guest's volume a thin one. A full pool holds writes for a minute, and then fails them.
fn fill_thin_pool(pair: &mut Pair<'_>) -> Result<()> {
    let primary = settle(pair)?;
    let lvm = "--quiet --yes --config 'global/thin_check_executable=\"\" activation/monitoring=0'";
    let fill = format!(
        "modprobe dm-thin-pool && in-debian lvcreate {lvm} --size 4M --virtualsize 4M --thin data/pool --name filler && \
         in-debian dd if=/dev/zero of=/dev/data/filler bs=4M count=1 oflag=direct && \
         in-debian lvconvert {lvm} --type thin --thinpool data/pool data/shop-vda"
    );
    run(pair, primary, &fill)?;
    pair.guest(1 - primary)?.wait_for(LIMIT, RUNS).map_err(|trouble| pair.with_story(&trouble))?;
    pair.goes_on()?;
    pair.has_all()?;
    run(pair, primary, "journalctl -q -u palisade | grep 'ALARM.*/dev/data/shop-vda.* has failed'")?;
    run(pair, primary, &format!("in-debian lvextend {lvm} --size +32M data/pool"))?;
    settle(pair).map(drop)
}

fn fail_disk(pair: &mut Pair<'_>) -> Result<()> {
    let primary = settle(pair)?;
    pair.fail_disk(primary)?;
    pair.wait(1 - primary, RUNS)?;
    pair.wait(primary, &says("/dev/data/shop-vda cannot be used"))?;
    pair.goes_on()?;
    pair.has_all().map(drop)
}
