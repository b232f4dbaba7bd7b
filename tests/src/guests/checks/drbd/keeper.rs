//! What the program that keeps the resources must not leave behind.

use super::KEEPER;
use super::guest::move_to;
use super::pair::{HOSTS, IS_PRIMARY, Load, Pair};
use crate::guests::Rack;
use crate::lab::trouble::{Context, Result};

/// The first `drbdadm primary` stops the keeper, and takes effect only much later.
const HANGS: &str = r#"#!/bin/sh\n[ $1 = primary ] && mkdir /tmp/hung && kill -STOP $PPID && sleep 600\nexec /sbin/real "$@"\n"#;

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = Pair::start(rack, Load::Records)?;
    lose_receiver(&mut pair).during("a host is lost while it allows two primaries")?;
    hang_in_promotion(&mut pair).during("the keeper hangs in a promotion")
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
