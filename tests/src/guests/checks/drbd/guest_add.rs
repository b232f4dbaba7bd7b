//! Checks how `palisade guest add --copy`, which moves a guest's disks to DRBD, handles refusals and
//! interruptions. Then checks how the hosts of that guest handle local faults.
//!
//! The *keeper* is the Palisade process that manages the DRBD resources of a host.

use super::KEEPER_PID;
use super::disks::status_contains_command;
use super::guest::{await_failover_ready, move_command};
use crate::guests::Rack;
use crate::guests::checks::ensure;
use crate::guests::checks::host_pair::{HostPair, PairWorkload};
use crate::guests::checks::hypervisor::{
    ALLOW_SLOW_STARTS_COMMAND, GUEST_PID_COMMAND, GUEST_RUNS_COMMAND, TIMEOUT, run,
};
use crate::lab::error::{Context, Result};

const CAN_FAIL_OVER_COMMAND: &str =
    r#"palisade guest list --json | grep -qF '"shop","state":"running","runs_on":"a","can_run_on":["b"]'"#;
const ADD_COMMAND: &str = "palisade guest add shop --copy --with b --volume-group data --yes";
/// For each step of the command, a condition that holds on the guest's host once the step is complete.
const STEP_DONE_COMMANDS: [&str; 7] = [
    "test -e /os/etc/drbd.d/shop.res",
    "test -e /dev/mapper/data-shop--vda",
    "grep -q 'drbd = ' /os/etc/palisade/cluster.toml",
    "grep -q ro:Primary /proc/drbd",
    "grep -q '<mirror' /os/run/libvirt/qemu/shop.xml",
    "grep -q /dev/drbd101 /os/etc/libvirt/qemu/shop.xml",
    "grep -q 'domain = ' /os/etc/palisade/cluster.toml",
];
const SHARED_DISK: &str = r#"<disk type="file"><driver type="raw"/><source file="/srv/shared"/><target dev="vdb" bus="virtio"/><shareable/></disk>"#;
const DRBD_MODULE_PATH: &str = "/os/usr/lib/modules/*/kernel/drivers/block/drbd/drbd.ko";

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::SingleGuest)?;
    check_refusals(&mut pair).context("the guest is not added")?;
    kill_after_each_step(&mut pair).context("the command is killed")?;
    boot_without_drbd_module(&mut pair).context("the standby boots without the module")?;
    occupy_drbd_port(&mut pair).context("another program takes the port")?;
    hold_device_open(&mut pair).context("another program has the device open")?;
    activate_volume_late(&mut pair).context("a volume appears later than the others")?;
    fill_thin_pool(&mut pair).context("the thin pool below the guest becomes full")?;
    fail_disk(&mut pair).context("the disk below the guest fails")
}

fn expect_refusal(pair: &mut HostPair<'_>, reason: &str) -> Result<()> {
    let output = run(pair, 0, &format!("! {ADD_COMMAND} && ! ls /os/etc/drbd.d/shop.res"))?;
    ensure(output.contains(reason), || format!("`{reason}` is missing in: {output}"))
}

fn check_refusals(pair: &mut HostPair<'_>) -> Result<()> {
    // A guest acknowledges its writes on the console. This first guest is deleted again, so disable its
    // console, or its writes would later be reported as lost.
    run(pair, 0, &format!("truncate -s 1M /os/srv/shared && CONSOLE=null define '{SHARED_DISK}'"))?;
    expect_refusal(pair, "its disk vdb is shared with other VMs")?;
    run(pair, 0, "virsh -q 'destroy shop; undefine shop' && define")?;
    run(pair, 1, "in-debian lvcreate --quiet --extents 100%FREE --name filler data")?;
    expect_refusal(pair, "b needs 36.0 MiB in its volume group data, which has only")?;
    run(pair, 1, "in-debian lvrename --quiet data filler shop-vda")?;
    expect_refusal(pair, "b already has a logical volume data/shop-vda")?;
    run(pair, 1, "in-debian lvremove --quiet --yes data/shop-vda").map(drop)
}

fn kill_after_each_step(pair: &mut HostPair<'_>) -> Result<()> {
    run(pair, 1, "(nc -ll -p 7800 -e true >/dev/null 2>&1 &)")?;
    let pid_before = run(pair, 0, GUEST_PID_COMMAND)?;
    for step in STEP_DONE_COMMANDS {
        pair.guest(0)?.run(&format!("{ADD_COMMAND} >/tmp/add.log 2>&1 & echo $! >/tmp/add.pid"))?;
        pair.guest(0)?.wait_for(TIMEOUT, &format!("{step} || ! kill -0 $(cat /tmp/add.pid)"))?;
        run(pair, 0, "kill -KILL $(cat /tmp/add.pid) || ! cat /tmp/add.log").context(step)?;
        println!("killed after: {step}");
    }
    run(pair, 0, &format!("{ADD_COMMAND} && grep -q :7801 /os/etc/drbd.d/shop.res"))?;
    run(pair, 0, ALLOW_SLOW_STARTS_COMMAND)?;
    pair.wait_for(1, CAN_FAIL_OVER_COMMAND)?;
    await_failover_ready(pair)?;
    ensure(run(pair, 0, GUEST_PID_COMMAND)? == pid_before, || "the guest was restarted".to_owned())
}

/// Boots the standby without the DRBD module, as may happen after a kernel upgrade.
fn boot_without_drbd_module(pair: &mut HostPair<'_>) -> Result<()> {
    run(pair, 1, &format!("mv {DRBD_MODULE_PATH} /os/root && sync"))?;
    pair.switch_off(1)?;
    pair.wait_for(0, "palisade why b | grep -q 'confirmed off'")?;
    pair.bring_online(1)?;
    pair.wait_for(1, &status_contains_command("the DRBD kernel module is not loaded"))?;
    pair.await_new_writes()?;
    run(pair, 0, &format!("{GUEST_RUNS_COMMAND} && ! palisade status --before-reboot a"))?;
    run(pair, 0, "! palisade guest grow shop vda 16M --yes").map(drop)
}

/// Loads the DRBD module again while another program occupies DRBD's port.
fn occupy_drbd_port(pair: &mut HostPair<'_>) -> Result<()> {
    run(pair, 1, "nc -ll -p 7801 -e true >/dev/null 2>&1 & echo $! >/tmp/nc.pid")?;
    run(pair, 1, "modprobe drbd")?;
    pair.wait_for(1, &status_contains_command("another program uses TCP port 7801"))?;
    pair.await_new_writes()?;
    run(pair, 1, "kill $(cat /tmp/nc.pid)")?;
    await_failover_ready(pair).map(drop)
}

/// Keeps the DRBD device open during a migration, as multipathd or LVM may do. The old host stays primary
/// until the device is closed.
fn hold_device_open(pair: &mut HostPair<'_>) -> Result<()> {
    run(pair, 0, "tail -f /dev/null 3</dev/drbd101 >/dev/null 2>&1 & echo $! >/tmp/holder.pid")?;
    pair.guest(0)?.run(&format!("({} >/tmp/move.log 2>&1 &)", move_command(1)?))?;
    pair.wait_for(1, GUEST_RUNS_COMMAND)?;
    pair.wait_for(0, &status_contains_command("another program has /dev/drbd101 open"))?;
    pair.await_new_writes()?;
    let pid_before = run(pair, 1, GUEST_PID_COMMAND)?;
    run(pair, 0, "kill $(cat /tmp/holder.pid)")?;
    pair.wait_for(0, "! grep -q ro:Primary/ /proc/drbd")?;
    await_failover_ready(pair)?;
    ensure(run(pair, 1, GUEST_PID_COMMAND)? == pid_before, || "the guest was restarted".to_owned())
}

/// Makes the metadata volume appear late, as during a boot in which LVM activates the volumes one by one.
fn activate_volume_late(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - await_failover_ready(pair)?;
    let activate = |yes_or_no| format!("in-debian lvchange --activate {yes_or_no} data/shop-vda-meta");
    let deactivate_volume = format!(
        "kill -STOP {KEEPER_PID} && drbdadm down shop && {} && kill -CONT {KEEPER_PID}",
        activate("n")
    );
    run(pair, standby, &deactivate_volume)?;
    pair.wait_for(standby, &status_contains_command("open(/dev/data/shop-vda-meta) failed"))?;
    run(pair, standby, &activate("y"))?;
    await_failover_ready(pair).map(drop)
}

/// Converts the guest's volume to a thin volume in a full pool. A full pool queues writes for a minute, and
/// then fails them.
fn fill_thin_pool(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = await_failover_ready(pair)?;
    let lvm = "--quiet --yes --config 'global/thin_check_executable=\"\" activation/monitoring=0'";
    let fill = format!(
        "modprobe dm-thin-pool && in-debian lvcreate {lvm} --size 4M --virtualsize 4M --thin data/pool --name filler && \
         in-debian dd if=/dev/zero of=/dev/data/filler bs=4M count=1 oflag=direct && \
         in-debian lvconvert {lvm} --type thin --thinpool data/pool data/shop-vda"
    );
    run(pair, primary, &fill)?;
    pair.guest(1 - primary)?
        .wait_for(TIMEOUT, GUEST_RUNS_COMMAND)
        .map_err(|error| pair.with_diagnostics(&error))?;
    pair.await_new_writes()?;
    pair.check_all_records()?;
    run(pair, primary, "journalctl -q -u palisade | grep 'ALARM.*/dev/data/shop-vda.* has failed'")?;
    run(pair, primary, &format!("in-debian lvextend {lvm} --size +32M data/pool"))?;
    await_failover_ready(pair).map(drop)
}

fn fail_disk(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = await_failover_ready(pair)?;
    pair.fail_disk(primary)?;
    pair.wait_for(1 - primary, GUEST_RUNS_COMMAND)?;
    pair.wait_for(primary, &status_contains_command("/dev/data/shop-vda cannot be used"))?;
    pair.await_new_writes()?;
    pair.check_all_records().map(drop)
}
