//! Checks that no acknowledged write is silently lost when the backing disks of a DRBD resource fail.
//!
//! The *keeper* is the Palisade process that manages the DRBD resources of a host.

use super::KEEPER_PID;
use super::resource::IS_PRIMARY_COMMAND;
use crate::guests::Rack;
use crate::guests::checks::ensure;
use crate::guests::checks::host_pair::{HOSTS, HostPair, PairWorkload};
use crate::lab::error::{Context, Result};

/// Succeeds unless DRBD has failed an I/O request, which it would log with these words.
const NO_IO_ERRORS_COMMAND: &str = "! dmesg | grep 'neither local nor remote'";
/// Succeeds if DRBD has refused to connect the standby and the keeper has kept the standby's data. The alarm
/// `copy_failed` has several causes, and its message suggests a rebuild only in this case.
pub(super) const AWAITS_REBUILD_COMMAND: &str = "palisade status --json >/tmp/status && grep -qw copy_failed /tmp/status && \
    grep -q 'palisade replica rebuild' /tmp/status && grep -q cs:StandAlone /proc/drbd";

pub(super) fn status_contains_command(text: &str) -> String {
    format!("palisade status | tr -s '\\n ' ' ' | grep -qF '{text}'")
}

/// Fails the primary's disk, and checks that the workload moves without a failed write. Then powers the old
/// primary off, so that its disk works again after the next boot.
pub(super) fn fail_primary_disk(pair: &mut HostPair<'_>, primary: usize) -> Result<()> {
    pair.fail_disk(primary)?;
    pair.wait_for(1 - primary, IS_PRIMARY_COMMAND)?;
    pair.wait_for(primary, &status_contains_command("the disk /dev/vda cannot be used"))?;
    pair.guest(primary)?.run(NO_IO_ERRORS_COMMAND)?;
    pair.switch_off(primary)
}

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    replace_standby_disk(&mut pair).context("the standby's disk is replaced")?;
    lose_primary_during_resync(&mut pair).context("the primary is lost in a resynchronisation")?;
    run_primary_without_disk(&mut pair).context("the primary stays without its disk")?;
    lose_power_after_disk_failure(&mut pair).context("the power fails just after the disk")
}

fn replace_standby_disk(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    pair.fail_disk(standby)?;
    pair.wait_for(standby, &status_contains_command("the disk /dev/vda cannot be used"))?;
    pair.await_new_writes()?;
    pair.switch_off(standby)?;
    pair.replace_disk(standby)?;
    // Wait until the other host has fenced the standby. A fence that is still in progress would power it off
    // again.
    let name = HOSTS.get(standby).context("a name")?;
    pair.wait_for(1 - standby, &format!("palisade why {name} | grep -q 'confirmed off'"))?;
    pair.bring_online(standby)?;
    pair.wait_for(standby, &status_contains_command("run `drbdadm create-md shop`"))?;
    pair.wait_for(standby, "PATH=/sbin:$PATH drbdadm create-md shop")?;
    pair.repair()?;
    pair.check_all_records().map(drop)
}

/// Powers the primary off while the standby resynchronises. The workload must wait, because the primary has
/// the only complete replica.
fn lose_primary_during_resync(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = pair.repair()?;
    let [primary_name, standby_name] =
        [primary, 1 - primary].map(|id| HOSTS.get(id).copied().unwrap_or_default());
    pair.limit_disk(1 - primary, 0, 100 << 10)?;
    pair.guest(primary)?.run(&format!("palisade copy rebuild shop {standby_name} --reason test --yes"))?;
    pair.wait_for(1 - primary, "grep -q cs:SyncTarget /proc/drbd")?;
    pair.switch_off(primary)?;
    pair.limit_disk(1 - primary, 0, 0)?;
    pair.wait_for(
        1 - primary,
        &format!(
            "palisade why {primary_name} | grep -q 'confirmed off' && {}",
            status_contains_command(&format!(
                "no complete replica of the data of shop, and waits for {primary_name}"
            ))
        ),
    )?;
    ensure(pair.primaries().is_empty(), || "half a copy has become the primary".to_owned())?;
    pair.repair()?;
    pair.check_all_records().map(drop)
}

/// Fails the primary's disk while the other host is drained, so the workload cannot move. Then power-cycles
/// both hosts, after which the failed disk works again.
fn run_primary_without_disk(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = pair.repair()?;
    let standby = HOSTS.get(1 - primary).context("a name")?;
    pair.guest(primary)?.run(&format!("palisade host drain {standby} --reason test"))?;
    pair.fail_disk(primary)?;
    pair.wait_for(primary, &status_contains_command("the disk /dev/vda has failed"))?;
    // Restart the keeper. The new process has to cope with a disk that DRBD has already detached.
    pair.guest(primary)?.run(&format!("kill -KILL {KEEPER_PID}"))?;
    pair.wait_for(
        primary,
        &format!("[ -n \"{KEEPER_PID}\" ] && palisade copy list | grep -q 'writes the disk of {standby}'"),
    )?;
    pair.await_new_writes()?;
    pair.guest(primary)?.run(&format!(
        "{IS_PRIMARY_COMMAND} && {NO_IO_ERRORS_COMMAND} && ! palisade status --before-reboot {standby}"
    ))?;
    power_cycle_both(pair, primary)?;
    pair.guest(primary)?.try_run(&format!("palisade host undrain {standby} --reason test"))?;
    pair.repair()?;
    pair.check_all_records().map(drop)
}

/// Power-cycles both hosts before Palisade notices that the primary's disk has failed. The old primary
/// restarts with stale data. The standby has the only copy of the later writes, and must keep them until an
/// operator orders a rebuild.
fn lose_power_after_disk_failure(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = pair.repair()?;
    let standby = HOSTS.get(1 - primary).context("a name")?;
    pair.guest(primary)?.run(&format!("kill -STOP {KEEPER_PID}"))?;
    pair.fail_disk(primary)?;
    pair.wait_for(primary, "grep -q ds:Diskless/ /proc/drbd")?;
    pair.await_new_writes()?;
    power_cycle_both(pair, primary)?;
    pair.wait_for(1 - primary, AWAITS_REBUILD_COMMAND)?;
    pair.guest(primary)?.run(&format!("palisade copy rebuild shop {standby} --reason saved --yes"))?;
    pair.repair().map(drop)
}

/// Powers both hosts off at the same moment, and boots them again.
pub(super) fn power_cycle_both(pair: &mut HostPair<'_>, primary: usize) -> Result<()> {
    pair.guest(1 - primary)?.freeze()?;
    pair.switch_off(primary)?;
    pair.switch_off(1 - primary)?;
    pair.boot_both()
}
