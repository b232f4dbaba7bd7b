//! Hosts that operators keep out, in the middle of whatever else happens; and what nobody does to them meanwhile.

use palisade_core::action::{DeviceOrder, OrderRequest};
use palisade_ladder::DeviceCommand;
use palisade_proto::{Duration, HostId};

use super::faults::{BmcMode, Fault, FaultTimeline};
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, Rng, ms};

/// A host is put into maintenance and let back, again and again. Meanwhile agents start anew, its power and that of others goes and
/// comes, its BMC is gone, and the whole cluster goes dark.
pub(super) fn add_maintenance(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let mut at = begin;
    while at < begin + length {
        let (on, host, other) =
            (rng.index(setup.host_count), rng.index(setup.host_count), rng.index(setup.host_count));
        let stays = ms(rng.log_range(setup.lease_ms * 2, setup.lease_ms * 20));
        line.push((at, Fault::OperatorSetsMaintenance { issued_on: on, host, begins: true }));
        for _ in 0..rng.below(4) {
            let (when, soon) = (at + rng.below(stays), ms(rng.log_range(10, setup.lease_ms * 4)));
            match rng.below(8) {
                0 => line.push((when, Fault::AgentRestart { host, downtime: soon })),
                1 => line.push((when, Fault::PowerLoss { host, back_after: Some(soon) })),
                2 => line.push((when, Fault::PowerLoss { host, back_after: None })),
                3 => line.push((when, Fault::PowerLoss { host: other, back_after: Some(soon) })),
                4 => line.push((when, Fault::Leave { host, back_after: Some(soon) })),
                5 => line.push((when, Fault::BmcModeChanges { host, mode: BmcMode::Dead })),
                6 => line.extend(
                    (0..setup.host_count).map(|on| (when, Fault::OperatorUnfences { issued_on: on, host })),
                ),
                _ => {
                    let dark =
                        (0..setup.host_count).map(|host| Fault::PowerLoss { host, back_after: Some(soon) });
                    line.extend(dark.map(|fault| (when, fault)));
                }
            }
        }
        line.push((
            at + stays,
            Fault::OperatorSetsMaintenance { issued_on: rng.index(setup.host_count), host, begins: false },
        ));
        at += stays + ms(rng.log_range(setup.lease_ms, setup.lease_ms * 20));
    }
}

/// Maintenance where nothing is wrong: no host loses its power.
pub(super) fn add_harmless_maintenance(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    end: Micros,
    line: &mut FaultTimeline,
) {
    let (on, host) = (rng.index(setup.host_count), rng.index(setup.host_count));
    let at = begin + rng.below(end.saturating_sub(begin).max(1));
    line.push((at, Fault::OperatorSetsMaintenance { issued_on: on, host, begins: true }));
    let back = at + ms(rng.log_range(setup.lease_ms, setup.lease_ms * 20));
    line.push((
        back,
        Fault::OperatorSetsMaintenance { issued_on: rng.index(setup.host_count), host, begins: false },
    ));
}

impl SimWorld {
    pub(super) fn operator_sets_maintenance(&mut self, on: usize, host: usize, begins: bool) {
        let host = HostId::new(host as u8).expect("few hosts");
        let (reason, by) = ("drawn".to_owned(), "root".to_owned());
        let length = begins.then_some(Duration::secs(5));
        self.send_request(
            on,
            OrderRequest::SetMaintenance { host, duration: length, reason, ordered_by: by },
        );
    }

    /// Somebody ends every maintenance that is still known of.
    pub(super) fn end_maintenances(&mut self) {
        for on in 0..self.machines.len() {
            let process = self.machines[on].process.as_ref();
            let kept_out: Vec<HostId> = process
                .map(|process| process.engine.admin_state().maintenance_until.keys().copied().collect())
                .unwrap_or_default();
            kept_out.into_iter().for_each(|host| self.operator_sets_maintenance(on, host.index(), false));
        }
    }

    /// Whoever knows that a host is kept out neither powers it on nor, in a cold start, off. A member's fence is of a life that has
    /// not left yet.
    pub(super) fn check_maintenance(&mut self, by: usize, order: &DeviceOrder) {
        let Some(process) = &self.machines[by].process else { return };
        let engine = &process.engine;
        let kept_out = engine.admin_state().maintenance_until.contains_key(&order.host);
        let wrong = match order.command {
            DeviceCommand::On => !self.is_isolation_order(order),
            DeviceCommand::Off => !engine.admitted() && !self.is_isolation_order(order),
            DeviceCommand::Read | DeviceCommand::VerifyPath => false,
        };
        if kept_out && wrong {
            let host = HOST_NAMES[order.host.index()];
            self.fail(format!(
                "maintenance: {} orders {:?} of {host}, which is kept out",
                HOST_NAMES[by], order.command
            ));
        }
    }
}
