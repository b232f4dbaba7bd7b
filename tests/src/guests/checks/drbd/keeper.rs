//! What the program that keeps the resources must not leave behind.

use super::KEEPER;
use super::guest::move_to;
use super::resource::IS_PRIMARY;
use crate::guests::Rack;
use crate::guests::checks::pair::{HOSTS, Load, Pair};
use crate::lab::trouble::{Context, Result};

/// The first `drbdadm primary` stops the keeper, and takes effect only much later.
const HANGS: &str = r#"#!/bin/sh\n[ $1 = primary ] && mkdir /tmp/hung && kill -STOP $PPID && sleep 600\nexec /sbin/real "$@"\n"#;
/// Each step that attaches the disk takes so long that the keeper is silent for 45 s.
const IS_SLOW: &str =
    r#"#!/bin/sh\ncase $1 in new-resource | new-minor | attach) sleep 15; esac\nexec /sbin/real "$@"\n"#;
const IS_REFUSED: &str = "palisade status | grep -q 'DRBD does not synchronise this disk'";

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = Pair::start(rack, Load::Records)?;
    lose_receiver(&mut pair).during("a host is lost while it allows two primaries")?;
    refuse_for_a_while(&mut pair).during("DRBD refuses the standby for a while")?;
    keep_unrelated_data(&mut pair).during("the standby has unrelated data")?;
    attach_slowly(&mut pair).during("the keeper is slow")?;
    hang_before_takeover(&mut pair).during("the keeper hangs before a takeover")?;
    hang_in_promotion(&mut pair).during("the keeper hangs in a promotion")
}

/// The standby follows again without a person, once the cause is gone.
fn refuse_for_a_while(pair: &mut Pair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    pair.guest(standby)?.run(
        "sed -i 's/verify-alg/data-integrity-alg crc32c; &/' /etc/drbd.conf && PATH=/sbin:$PATH drbdadm disconnect shop",
    )?;
    pair.wait(standby, &format!("{IS_REFUSED} && grep -q cs:StandAlone /proc/drbd"))?;
    pair.guest(standby)?.run("sed -i 's/data-integrity-alg crc32c; //' /etc/drbd.conf")?;
    pair.repair()?;
    pair.has_all().map(drop)
}

/// No attempt replaces data that has nothing to do with that of the primary. The commands in the alarm do.
fn keep_unrelated_data(pair: &mut Pair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let while_down = |command: &str| {
        format!(
            "export PATH=/sbin:$PATH; kill -STOP {KEEPER} && drbdadm down shop && {command} && kill -CONT {KEEPER}"
        )
    };
    pair.guest(standby)?
        .run(&while_down("drbdmeta --force 0 v08 /dev/vda internal set-gi 1111111111111110:0:0:0"))?;
    pair.wait(standby, &format!("{IS_REFUSED} && grep -q cs:StandAlone /proc/drbd"))?;
    let refusals = "$(dmesg | grep -c 'Unrelated data')";
    let before = pair.guest(standby)?.run(&format!("echo {refusals}"))?;
    pair.wait(standby, &format!("[ {refusals} -gt {} ]", before.trim()))?;
    pair.guest(standby)?.run("PATH=/sbin:$PATH drbdadm get-gi shop | grep -q ^1111111111111110:")?;
    pair.guest(standby)?.run(&while_down("drbdadm create-md --force shop && drbdadm up shop"))?;
    pair.repair()?;
    pair.has_all().map(drop)
}

/// A keeper whose tools make progress is not killed.
fn attach_slowly(pair: &mut Pair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let keeper = pair.guest(standby)?.run(&format!(
        "export PATH=/sbin:$PATH; kill -STOP {KEEPER} && drbdadm down shop && mv /sbin/drbdadm /sbin/real \
         && printf '{IS_SLOW}' >/sbin/drbdadm && chmod 755 /sbin/drbdadm && kill -CONT {KEEPER} && echo {KEEPER}"
    ))?;
    let is_kept = format!("grep -qs keep-drbd /proc/{}/cmdline", keeper.trim());
    pair.wait(standby, &format!("! {is_kept} || grep -q cs:Connected /proc/drbd"))?;
    pair.guest(standby)?.run(&format!("mv /sbin/real /sbin/drbdadm && {is_kept}")).map(drop)
}

/// The engine waits for a report of the keeper before it starts the workload.
fn hang_before_takeover(pair: &mut Pair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let stop_and_move = format!("kill -STOP {KEEPER} && {} --no-wait", move_to(standby)?);
    pair.guest(standby)?.run(&stop_and_move)?;
    pair.wait(standby, &format!("{IS_PRIMARY} && grep -q 'keeper of the replica hangs' /tmp/agent.log"))?;
    pair.repair()?;
    pair.wait(standby, "! palisade status | grep -q 'keeper of the replica hangs'")?;
    pair.has_all().map(drop)
}

/// As in a migration whose sender has killed the guest: that host is not the primary when it loses the other one.
fn lose_receiver(pair: &mut Pair<'_>) -> Result<()> {
    let sender = pair.repair()?;
    let receiver = HOSTS.get(1 - sender).during("a name")?;
    pair.guest(sender)?.run("palisade workload stop shop --reason test")?;
    pair.wait(sender, &format!("! {IS_PRIMARY}"))?;
    pair.guest(1 - sender)?.run("PATH=/sbin:$PATH drbdadm net-options --allow-two-primaries=yes shop")?;
    pair.wait(sender, "PATH=/sbin:$PATH drbdsetup show shop | grep -q allow-two-primaries")?;
    pair.switch_off(1 - sender)?;
    pair.wait(
        sender,
        &format!("grep -q cs:WFConnection /proc/drbd && palisade why {receiver} | grep -q 'confirmed off'"),
    )?;
    pair.guest(sender)?.run("palisade workload start shop --reason test")?;
    pair.repair()?;
    pair.guest(1 - sender)?.run("! dmesg | grep incompatible")?;
    pair.has_all().map(drop)
}

/// SAFE-1: the keeper must not live to carry out the order of a start that has failed.
fn hang_in_promotion(pair: &mut Pair<'_>) -> Result<()> {
    let standby = 1 - pair.repair()?;
    let hang =
        format!("mv /sbin/drbdadm /sbin/real && printf '{HANGS}' >/sbin/drbdadm && chmod 755 /sbin/drbdadm");
    let keeper = pair.guest(standby)?.run(&format!("{hang} && echo {KEEPER}"))?;
    pair.guest(standby)?.run(&format!("({} >/tmp/move.log 2>&1 &)", move_to(standby)?))?;
    pair.wait(standby, &format!("! grep -qs keep-drbd /proc/{}/cmdline", keeper.trim()))?;
    pair.wait(standby, "test -e /tmp/hung && ! ps -o args | grep -q '^sleep 600'")?;
    pair.repair()?;
    pair.has_all().map(drop)
}
