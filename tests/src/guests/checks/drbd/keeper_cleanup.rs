//! Checks that Palisade recovers from stale DRBD settings, refused connections and a hung keeper. The
//! *keeper* is the Palisade process that manages the DRBD resources of a host.

use super::KEEPER_PID;
use super::guest::move_command;
use super::resource::IS_PRIMARY_COMMAND;
use crate::guests::Rack;
use crate::guests::checks::host_pair::{HOSTS, HostPair, PairWorkload};
use crate::lab::error::{Context, Result};

/// A wrapper for `drbdadm`. The first `drbdadm primary` stops the keeper, and is delayed for ten minutes.
const HANGING_DRBDADM: &str = r#"#!/bin/sh\n[ $1 = primary ] && mkdir /tmp/hung && kill -STOP $PPID && sleep 600\nexec /sbin/real "$@"\n"#;
/// A wrapper for `drbdadm` that delays each of the three steps of attaching a disk, which blocks the keeper
/// for 45 s.
const SLOW_DRBDADM: &str =
    r#"#!/bin/sh\ncase $1 in new-resource | new-minor | attach) sleep 15; esac\nexec /sbin/real "$@"\n"#;
const IS_REFUSED_COMMAND: &str = "palisade status | grep -q 'DRBD refuses to synchronise this disk'";

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    lose_migration_target(&mut pair).context("a host is lost while it allows two primaries")?;
    refuse_connection_temporarily(&mut pair).context("DRBD refuses the standby for a while")?;
    keep_unrelated_data(&mut pair).context("the standby has unrelated data")?;
    attach_slowly(&mut pair).context("the keeper is slow")?;
    hang_before_takeover(&mut pair).context("the keeper hangs before a takeover")?;
    hang_during_promotion(&mut pair).context("the keeper hangs in a promotion")
}

/// Makes DRBD refuse the connection. The standby must reconnect automatically once the cause is removed.
fn refuse_connection_temporarily(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    pair.guest(standby)?.run(
        "sed -i 's/verify-alg/data-integrity-alg crc32c; &/' /etc/drbd.conf && PATH=/sbin:$PATH drbdadm disconnect shop",
    )?;
    pair.wait_for(standby, &format!("{IS_REFUSED_COMMAND} && grep -q cs:StandAlone /proc/drbd"))?;
    pair.guest(standby)?.run("sed -i 's/data-integrity-alg crc32c; //' /etc/drbd.conf")?;
    pair.repair()?;
    pair.check_all_records().map(drop)
}

/// Gives the standby data that is unrelated to the primary's. Automatic retries must not overwrite that data.
/// Only the repair commands that Palisade's alarm suggests may do so.
fn keep_unrelated_data(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let while_down = |command: &str| {
        format!(
            "export PATH=/sbin:$PATH; kill -STOP {KEEPER_PID} && drbdadm down shop && {command} && kill -CONT {KEEPER_PID}"
        )
    };
    pair.guest(standby)?
        .run(&while_down("drbdmeta --force 0 v08 /dev/vda internal set-gi 1111111111111110:0:0:0"))?;
    pair.wait_for(standby, &format!("{IS_REFUSED_COMMAND} && grep -q cs:StandAlone /proc/drbd"))?;
    let refusals = "$(dmesg | grep -c 'Unrelated data')";
    let refusals_before = pair.guest(standby)?.run(&format!("echo {refusals}"))?;
    pair.wait_for(standby, &format!("[ {refusals} -gt {} ]", refusals_before.trim()))?;
    pair.guest(standby)?.run("PATH=/sbin:$PATH drbdadm get-gi shop | grep -q ^1111111111111110:")?;
    pair.guest(standby)?.run(&while_down("drbdadm create-md --force shop && drbdadm up shop"))?;
    pair.repair()?;
    pair.check_all_records().map(drop)
}

/// Checks that a slow keeper is not killed while its DRBD commands make progress.
fn attach_slowly(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let keeper_pid = pair.guest(standby)?.run(&format!(
        "export PATH=/sbin:$PATH; kill -STOP {KEEPER_PID} && drbdadm down shop && mv /sbin/drbdadm /sbin/real \
         && printf '{SLOW_DRBDADM}' >/sbin/drbdadm && chmod 755 /sbin/drbdadm && kill -CONT {KEEPER_PID} && echo {KEEPER_PID}"
    ))?;
    let keeper_is_alive = format!("grep -qs keep-drbd /proc/{}/cmdline", keeper_pid.trim());
    pair.wait_for(standby, &format!("! {keeper_is_alive} || grep -q cs:Connected /proc/drbd"))?;
    pair.guest(standby)?.run(&format!("mv /sbin/real /sbin/drbdadm && {keeper_is_alive}")).map(drop)
}

/// Stops the standby's keeper, and moves the workload there. The agent needs a report from the keeper before
/// it starts the workload, so it has to replace the hung keeper.
fn hang_before_takeover(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let stop_and_move = format!("kill -STOP {KEEPER_PID} && {} --no-wait", move_command(standby)?);
    pair.guest(standby)?.run(&stop_and_move)?;
    pair.wait_for(
        standby,
        &format!("{IS_PRIMARY_COMMAND} && grep -q 'keeper process is hung' /tmp/agent.log"),
    )?;
    pair.repair()?;
    pair.wait_for(standby, "! palisade status | grep -q 'keeper process is hung'")?;
    pair.check_all_records().map(drop)
}

/// Powers a host off while two primaries are allowed and the surviving host is secondary. This state arises
/// if the source host kills the guest during a live migration. The hosts must reconnect afterwards.
fn lose_migration_target(pair: &mut HostPair<'_>) -> Result<()> {
    let sender = pair.repair()?;
    let receiver = HOSTS.get(1 - sender).context("a name")?;
    pair.guest(sender)?.run("palisade workload stop shop --reason test")?;
    pair.wait_for(sender, &format!("! {IS_PRIMARY_COMMAND}"))?;
    pair.guest(1 - sender)?.run("PATH=/sbin:$PATH drbdadm net-options --allow-two-primaries=yes shop")?;
    pair.wait_for(sender, "PATH=/sbin:$PATH drbdsetup show shop | grep -q allow-two-primaries")?;
    pair.switch_off(1 - sender)?;
    pair.wait_for(
        sender,
        &format!("grep -q cs:WFConnection /proc/drbd && palisade why {receiver} | grep -q 'confirmed off'"),
    )?;
    pair.guest(sender)?.run("palisade workload start shop --reason test")?;
    pair.repair()?;
    pair.guest(1 - sender)?.run("! dmesg | grep incompatible")?;
    pair.check_all_records().map(drop)
}

/// Checks that a keeper that hangs during a promotion is killed with its children (SAFE-1). Otherwise it
/// could promote the resource after the start has been reported as failed.
fn hang_during_promotion(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let hang = format!(
        "mv /sbin/drbdadm /sbin/real && printf '{HANGING_DRBDADM}' >/sbin/drbdadm && chmod 755 /sbin/drbdadm"
    );
    let keeper_pid = pair.guest(standby)?.run(&format!("{hang} && echo {KEEPER_PID}"))?;
    pair.guest(standby)?.run(&format!("({} >/tmp/move.log 2>&1 &)", move_command(standby)?))?;
    pair.wait_for(standby, &format!("! grep -qs keep-drbd /proc/{}/cmdline", keeper_pid.trim()))?;
    pair.wait_for(standby, "test -e /tmp/hung && ! ps -o args | grep -q '^sleep 600'")?;
    pair.repair()?;
    pair.check_all_records().map(drop)
}
