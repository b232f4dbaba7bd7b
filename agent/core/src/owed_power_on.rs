//! Works out, after a reboot, which fenced hosts this host still has to power on again.
//!
//! A fence normally powers its target off and then on again. If the fencing host reboots in between, it loses
//! its in-memory state, and the target would stay off. The daemon therefore passes the records of its journal
//! (the audit log) to [`apply_record`], which finds the power-off commands that were never followed up. A
//! power-on that is still outstanding is called *owed*.
//!
//! If the journal is ambiguous, no power-on is owed, because a technician may be working on the host.

use std::collections::BTreeSet;

use palisade_ladder::attempt::SETTLE_DEADLINE_FACTOR;
use palisade_ladder::{DeviceCommand, FenceEffect};
use palisade_proto::{Duration, HostId, Time};

use crate::record::{DeviceAnswerCode, Event, OrderAnswered, WithheldStep};
use palisade_config::{Cluster, Device};

/// Returns the longest time that a command to power `host` off can need to take full effect.
pub(crate) fn power_timeout(cluster: &Cluster, host: HostId) -> Duration {
    cluster
        .devices_of(host)
        .filter(|device| device.effect == FenceEffect::Power)
        .map(power_off_duration)
        .max()
        .unwrap_or_default()
}

fn power_off_duration(device: &Device) -> Duration {
    let switching_time = device.power_timeout.max(device.answer_timeout.times(SETTLE_DEADLINE_FACTOR));
    Duration(switching_time.0.saturating_add(device.min_off_time.0))
}

/// Returns each host in `owed` with the earliest time at which it may be powered on.
///
/// A power-off command from before the reboot may still be pending in the device, so each power-on waits
/// until such a command must have taken effect.
#[must_use]
pub fn owed_power_ons_after_boot(
    owed: &BTreeSet<HostId>,
    cluster: &Cluster,
    now: Time,
) -> Vec<(HostId, Time)> {
    owed.iter().map(|host| (*host, now.after(power_timeout(cluster, *host)))).collect()
}

/// Updates `owed`, the hosts that have to be powered on, with the next record of the journal.
pub fn apply_record(owed: &mut BTreeSet<HostId>, event: &Event, cluster: &Cluster) {
    let host_id = |name: &str| cluster.hosts.iter().find(|host| host.name == name).map(|host| host.id);
    let mut remove_host = |name: &str| owed.retain(|host| host_id(name) != Some(*host));

    if let Event::OrderAnswered(answer) = event {
        if is_accepted_power_on(answer, cluster) {
            remove_host(&answer.victim.host);
        }
    } else if let Event::Withheld(withheld) = event {
        // The agent has deliberately left the host off.
        if withheld.step == Some(WithheldStep::RestorePower)
            && let Some(host) = &withheld.subject.host
        {
            remove_host(host);
        }
    } else if let Event::View(reachable) = event {
        // A host that is reachable has power.
        for member in &reachable.view {
            remove_host(&member.host);
        }
    } else if let Event::Admitted(_) = event {
        // This host has joined the cluster anew. Power-ons that were outstanding from its previous membership
        // are dropped.
        owed.clear();
    } else if let Event::OrderIntended(order) = event
        && order.owes_power_on
    {
        owed.extend(host_id(&order.victim.host));
    }
}

fn is_accepted_power_on(answer: &OrderAnswered, cluster: &Cluster) -> bool {
    let is_accepted =
        matches!(answer.answer_code, Some(DeviceAnswerCode::Acknowledged | DeviceAnswerCode::AlreadyInState));
    answer.command == DeviceCommand::On
        && is_accepted
        && cluster
            .devices
            .iter()
            .any(|device| device.name == answer.device && device.effect == FenceEffect::Power)
}
