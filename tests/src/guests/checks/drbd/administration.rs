//! Checks a DRBD resource that an administrator corrects, changes and recovers by hand.

use super::KEEPER_PID;
use super::disks::{AWAITS_REBUILD_COMMAND, status_contains_command};
use super::resource::IS_PRIMARY_COMMAND;
use crate::guests::Rack;
use crate::guests::checks::ensure;
use crate::guests::checks::host_pair::{HOSTS, HostPair, PairWorkload, TIMEOUT, check_all_present};
use crate::lab::error::{Context, Result};

/// Repeat this command until it succeeds. On an emulated processor, it can exceed the timeout of `drbdadm`.
const ADJUST_COMMAND: &str = "PATH=/sbin:$PATH drbdadm adjust shop";
const SECOND_VOLUME: &str = "volume 1 { device /dev/drbd1 minor 1; disk /dev/loop1; meta-disk internal; }";

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    accept_loss(&mut pair).context("the old primary returns after an accepted loss")?;
    correct_unsafe_setting(&mut pair).context("an unsafe setting is corrected")?;
    add_and_remove_volume(&mut pair).context("a volume is added and removed")
}

/// Runs a command that may use DRBD's programs.
fn run(pair: &mut HostPair<'_>, host: usize, command: &str) -> Result<()> {
    let output = pair.guest(host)?.try_run_within(TIMEOUT, &format!("export PATH=$PATH:/sbin; {command}"))?;
    ensure(output.exit_code == Some(0), || format!("`{command}` has failed: {}", output.text))
}

fn run_on_both(pair: &mut HostPair<'_>, command: &str) -> Result<()> {
    (0..HOSTS.len()).try_for_each(|host| run(pair, host, command))
}

fn edit_and_adjust(pair: &mut HostPair<'_>, host: usize, sed_script: &str) -> Result<()> {
    run(pair, host, &format!("sed -i '{sed_script}' /etc/drbd.conf"))?;
    pair.wait_for(host, ADJUST_COMMAND)
}

/// Runs the resource with protocol B until Palisade rejects it, and then corrects only the file.
fn correct_unsafe_setting(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = pair.repair()?;
    run(pair, primary, "palisade workload stop shop --reason test")?;
    for host in 0..HOSTS.len() {
        edit_and_adjust(pair, host, "s/net {/& protocol B;/")?;
        run(pair, host, &format!("kill -KILL {KEEPER_PID}"))?;
        pair.wait_for(host, &status_contains_command("with `protocol B`"))?;
    }
    run_on_both(pair, "sed -i 's/ protocol B;//' /etc/drbd.conf")?;
    // The first start may fail because of the earlier check, and is then repeated.
    pair.guest(primary)?.try_run_within(TIMEOUT, "palisade workload start shop --reason test")?;
    pair.await_new_writes()?;
    pair.run_on_primary("grep ' 0: .* C r' /proc/drbd").map(drop)
}

fn add_and_remove_volume(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = pair.repair()?;
    let standby = HOSTS.get(1 - primary).context("a name")?;
    run_on_both(pair, "modprobe loop && truncate -s 1M /tmp/disk && losetup /dev/loop1 /tmp/disk")?;
    run_on_both(pair, &format!("sed -i '/volume 0/a {SECOND_VOLUME}' /etc/drbd.conf"))?;
    run_on_both(pair, "drbdadm create-md --force shop/1")?;
    (0..HOSTS.len()).try_for_each(|host| pair.wait_for(host, ADJUST_COMMAND))?;
    pair.wait_for(primary, "grep -q ' 1: cs:Connected .*Inconsistent/Inconsistent' /proc/drbd")?;
    run(pair, primary, "drbdadm primary --force shop/1")?;
    for host in 0..HOSTS.len() {
        pair.wait_for(host, "test -d /var/lib/palisade/copies/drbd-shop-*-*")?;
    }
    pair.repair()?;
    run(pair, primary, &format!("palisade workload move shop --to {standby} --reason test"))?;
    run(pair, 1 - primary, "grep ' 1: .* ro:Primary/Secondary' /proc/drbd && drbdadm secondary shop/1")?;

    for host in [1 - primary, primary] {
        edit_and_adjust(pair, host, "/volume 1/d")?;
    }
    for host in 0..HOSTS.len() {
        pair.wait_for(host, "! test -d /var/lib/palisade/copies/drbd-shop-*-*")?;
    }
    pair.repair().map(drop)
}

/// Starts the workload from a standby that lacks writes. The old primary must keep these writes until an
/// operator rebuilds its replica, and must not start the workload with them after a power failure.
fn accept_loss(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = pair.repair()?;
    let (standby, primary_name) = (1 - primary, HOSTS.get(primary).context("a name")?);
    pair.switch_off(standby)?;
    pair.await_new_writes()?;
    pair.switch_off(primary)?;
    let acknowledged = pair.acknowledged_writes();

    pair.bring_online(standby)?;
    pair.wait_for(standby, &status_contains_command("quorate, member"))?;
    pair.wait_for(standby, "palisade workload start shop --accept-loss --yes")?;
    pair.wait_for(standby, IS_PRIMARY_COMMAND)?;
    pair.bring_online(primary)?;
    pair.wait_for(primary, &format!("grep -q cs:Connected /proc/drbd || ({AWAITS_REBUILD_COMMAND})"))?;
    run(pair, primary, "! grep cs:Connected /proc/drbd")?;

    (0..HOSTS.len()).try_for_each(|host| pair.switch_off(host))?;
    pair.bring_online(primary)?;
    let awaits_peer = status_contains_command("which may have newer writes");
    pair.wait_for(primary, &format!("{IS_PRIMARY_COMMAND} || {awaits_peer}"))?;
    run(pair, primary, "! grep ro:Primary /proc/drbd")?;
    pair.bring_online(standby)?;
    pair.wait_for(standby, IS_PRIMARY_COMMAND)?;
    pair.wait_for(primary, AWAITS_REBUILD_COMMAND)?;
    let records = pair.guest(primary)?.run("dd if=/dev/vda bs=64k count=16 2>/dev/null | tr -d '\\000'")?;
    check_all_present(&acknowledged, &records)?;

    run(pair, standby, &format!("palisade replica rebuild shop {primary_name} --reason saved --yes"))?;
    pair.repair().map(drop)
}
