//! The power that a host owed when it last ran, as its journal tells after a boot (PROTOCOL, "Owed power").
//!
//! Decides: which orders to power off have no end on the record. Never: that a host is off. In doubt, nothing is owed.

use std::collections::BTreeSet;

use palisade_ladder::attempt::SETTLE_DEADLINES;
use palisade_ladder::{Command, Effect};
use palisade_proto::{Duration, HostId, Time};

use crate::config::Cluster;
use crate::record::{Basis, DeviceAnswer, Event, HostLife};

/// How long an order to power this host off can take effect.
pub(crate) fn power_timeout(cluster: &Cluster, host: HostId) -> Duration {
    let takes =
        |device: &crate::config::Device| device.power_timeout.max(device.deadline.times(SETTLE_DEADLINES));
    let power = cluster.devices_of(host).filter(|device| device.effect == Effect::Power);
    power.map(takes).max().unwrap_or_default()
}

/// For the state of the first life of a boot. Each order may still take effect.
#[must_use]
pub fn after_boot(owed: &BTreeSet<HostId>, cluster: &Cluster, now: Time) -> Vec<(HostId, Time)> {
    owed.iter().map(|host| (*host, now.after(power_timeout(cluster, *host)))).collect()
}

/// Takes the next record of the journal.
pub fn note(owed: &mut BTreeSet<HostId>, event: &Event, cluster: &Cluster) {
    let id = |who: &HostLife| cluster.hosts.iter().find(|host| host.name == who.host).map(|host| host.id);
    let is_power =
        |name: &str| cluster.devices.iter().any(|it| it.name == name && it.effect == Effect::Power);
    let mut settle = |hosts: &[HostLife]| owed.retain(|host| !hosts.iter().any(|who| id(who) == Some(*host)));
    if let Event::OrderAnswered(answered) = event {
        let ends = matches!(
            (answered.command, &answered.code),
            (Command::On, Some(DeviceAnswer::Acknowledged)) | (_, Some(DeviceAnswer::AlreadySo))
        );
        if ends && is_power(&answered.device) {
            settle(std::slice::from_ref(&answered.victim));
        }
    } else if let Event::Dead(dead) = event {
        if matches!(dead.basis, Some(Basis::Operator { .. })) {
            settle(std::slice::from_ref(&dead.victim));
        }
    } else if let Event::View(view) = event {
        settle(&view.view);
    } else if let Event::Admitted(_) = event {
        owed.clear();
    } else if let Event::OrderIntended(order) = event {
        owed.extend(id(&order.victim).filter(|_| order.owes_power));
    }
}
