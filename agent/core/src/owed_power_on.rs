//! The power that a host owed when it last ran, as its journal tells after a boot (PROTOCOL, "Power").
//!
//! Decides: which orders to power off have no end on the record. Never: that a host is off. In doubt, nothing is owed.

use std::collections::BTreeSet;

use palisade_ladder::attempt::SETTLE_DEADLINE_FACTOR;
use palisade_ladder::{DeviceCommand, FenceEffect};
use palisade_proto::{Duration, HostId, Time};

use crate::record::{DeviceAnswerCode, Event, WithheldStep};
use palisade_config::Cluster;

/// How long it can take from an order to power this host off until the host has really lost its power.
pub(crate) fn power_timeout(cluster: &Cluster, host: HostId) -> Duration {
    let takes = |device: &palisade_config::Device| {
        let switching = device.power_timeout.max(device.answer_timeout.times(SETTLE_DEADLINE_FACTOR));
        Duration(switching.0.saturating_add(device.min_off_time.0))
    };
    let power = cluster.devices_of(host).filter(|device| device.effect == FenceEffect::Power);
    power.map(takes).max().unwrap_or_default()
}

/// For the state of the first life of a boot. Each order may still take effect.
#[must_use]
pub fn owed_power_ons_after_boot(
    owed: &BTreeSet<HostId>,
    cluster: &Cluster,
    now: Time,
) -> Vec<(HostId, Time)> {
    owed.iter().map(|host| (*host, now.after(power_timeout(cluster, *host)))).collect()
}

/// Takes the next record of the journal.
pub fn apply_record(owed: &mut BTreeSet<HostId>, event: &Event, cluster: &Cluster) {
    let id = |name: &str| cluster.hosts.iter().find(|host| host.name == name).map(|host| host.id);
    let is_power =
        |name: &str| cluster.devices.iter().any(|it| it.name == name && it.effect == FenceEffect::Power);
    let mut end = |name: &str| owed.retain(|host| id(name) != Some(*host));
    if let Event::OrderAnswered(answer) = event {
        let is_taken = matches!(
            answer.answer_code,
            Some(DeviceAnswerCode::Acknowledged | DeviceAnswerCode::AlreadyInState)
        );
        if answer.command == DeviceCommand::On && is_taken && is_power(&answer.device) {
            end(&answer.victim.host);
        }
    } else if let Event::Withheld(withheld) = event {
        withheld
            .subject
            .host
            .iter()
            .filter(|_| withheld.step == Some(WithheldStep::RestorePower))
            .for_each(|host| end(host));
    } else if let Event::View(view) = event {
        view.view.iter().for_each(|who| end(&who.host));
    } else if let Event::Admitted(_) = event {
        owed.clear();
    } else if let Event::OrderIntended(order) = event {
        owed.extend(id(&order.victim.host).filter(|_| order.owes_power_on));
    }
}
