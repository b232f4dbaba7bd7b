//! What the program that keeps the resources must not leave behind.

use super::KEEPER_PID;
use super::guest::move_command;
use super::resource::IS_PRIMARY_COMMAND;
use crate::guests::Rack;
use crate::guests::checks::host_pair::{HOSTS, HostPair, PairWorkload};
use crate::lab::error::{Context, Result};

/// The first `drbdadm primary` stops the keeper, and takes effect only much later.
const HANGS: &str = r#"#!/bin/sh\n[ $1 = primary ] && mkdir /tmp/hung && kill -STOP $PPID && sleep 600\nexec /sbin/real "$@"\n"#;
/// Each step that attaches the disk takes so long that the keeper is silent for 45 s.
const IS_SLOW: &str =
    r#"#!/bin/sh\ncase $1 in new-resource | new-minor | attach) sleep 15; esac\nexec /sbin/real "$@"\n"#;
const IS_REFUSED: &str = "palisade status | grep -q 'DRBD does not synchronise this disk'";

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::RecordScript)?;
    lose_receiver(&mut pair).context("a host is lost while it allows two primaries")?;
    refuse_for_a_while(&mut pair).context("DRBD refuses the standby for a while")?;
    keep_unrelated_data(&mut pair).context("the standby has unrelated data")?;
    attach_slowly(&mut pair).context("the keeper is slow")?;
    hang_before_takeover(&mut pair).context("the keeper hangs before a takeover")?;
    hang_in_promotion(&mut pair).context("the keeper hangs in a promotion")
}

/// The standby follows again without a person, once the cause is gone.
fn refuse_for_a_while(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    pair.guest(standby)?.run(
        "sed -i 's/verify-alg/data-integrity-alg crc32c; &/' /etc/drbd.conf && PATH=/sbin:$PATH drbdadm disconnect shop",
    )?;
    pair.wait_for(standby, &format!("{IS_REFUSED} && grep -q cs:StandAlone /proc/drbd"))?;
    pair.guest(standby)?.run("sed -i 's/data-integrity-alg crc32c; //' /etc/drbd.conf")?;
    pair.repair()?;
    pair.check_all_records().map(drop)
}

/// No attempt replaces data that has nothing to do with that of the primary. The commands in the alarm do.
fn keep_unrelated_data(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let while_down = |command: &str| {
        format!(
            "export PATH=/sbin:$PATH; kill -STOP {KEEPER_PID} && drbdadm down shop && {command} && kill -CONT {KEEPER_PID}"
        )
    };
    pair.guest(standby)?
        .run(&while_down("drbdmeta --force 0 v08 /dev/vda internal set-gi 1111111111111110:0:0:0"))?;
    pair.wait_for(standby, &format!("{IS_REFUSED} && grep -q cs:StandAlone /proc/drbd"))?;
    let refusals = "$(dmesg | grep -c 'Unrelated data')";
    let before = pair.guest(standby)?.run(&format!("echo {refusals}"))?;
    pair.wait_for(standby, &format!("[ {refusals} -gt {} ]", before.trim()))?;
    pair.guest(standby)?.run("PATH=/sbin:$PATH drbdadm get-gi shop | grep -q ^1111111111111110:")?;
    pair.guest(standby)?.run(&while_down("drbdadm create-md --force shop && drbdadm up shop"))?;
    pair.repair()?;
    pair.check_all_records().map(drop)
}

/// A keeper whose tools make progress is not killed.
fn attach_slowly(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let keeper = pair.guest(standby)?.run(&format!(
        "export PATH=/sbin:$PATH; kill -STOP {KEEPER_PID} && drbdadm down shop && mv /sbin/drbdadm /sbin/real \
         && printf '{IS_SLOW}' >/sbin/drbdadm && chmod 755 /sbin/drbdadm && kill -CONT {KEEPER_PID} && echo {KEEPER_PID}"
    ))?;
    let is_kept = format!("grep -qs keep-drbd /proc/{}/cmdline", keeper.trim());
    pair.wait_for(standby, &format!("! {is_kept} || grep -q cs:Connected /proc/drbd"))?;
    pair.guest(standby)?.run(&format!("mv /sbin/real /sbin/drbdadm && {is_kept}")).map(drop)
}

/// The engine waits for a report of the keeper before it starts the workload.
fn hang_before_takeover(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let stop_and_move = format!("kill -STOP {KEEPER_PID} && {} --no-wait", move_command(standby)?);
    pair.guest(standby)?.run(&stop_and_move)?;
    pair.wait_for(
        standby,
        &format!("{IS_PRIMARY_COMMAND} && grep -q 'keeper of the replica hangs' /tmp/agent.log"),
    )?;
    pair.repair()?;
    pair.wait_for(standby, "! palisade status | grep -q 'keeper of the replica hangs'")?;
    pair.check_all_records().map(drop)
}

/// As in a migration whose sender has killed the guest: that host is not the primary when it loses the other one.
fn lose_receiver(pair: &mut HostPair<'_>) -> Result<()> {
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

/// SAFE-1: the keeper must not live to carry out the order of a start that has failed.
fn hang_in_promotion(pair: &mut HostPair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let hang =
        format!("mv /sbin/drbdadm /sbin/real && printf '{HANGS}' >/sbin/drbdadm && chmod 755 /sbin/drbdadm");
    let keeper = pair.guest(standby)?.run(&format!("{hang} && echo {KEEPER_PID}"))?;
    pair.guest(standby)?.run(&format!("({} >/tmp/move.log 2>&1 &)", move_command(standby)?))?;
    pair.wait_for(standby, &format!("! grep -qs keep-drbd /proc/{}/cmdline", keeper.trim()))?;
    pair.wait_for(standby, "test -e /tmp/hung && ! ps -o args | grep -q '^sleep 600'")?;
    pair.repair()?;
    pair.check_all_records().map(drop)
}
