//! Simulates operators who put hosts into maintenance while other faults occur, and checks that the cluster
//! leaves the power of such hosts alone.

use palisade_core::action::{DeviceOrder, OrderRequest};
use palisade_ladder::DeviceCommand;
use palisade_proto::{Duration, HostId};

use super::faults::{BmcMode, Fault, FaultTimeline};
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, Rng, ms};

/// Repeatedly puts a host into maintenance and ends it again. In between, agents restart, hosts lose power,
/// the host's BMC fails, or the whole cluster loses power.
pub(super) fn add_maintenance(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let mut at = begin;
    while at < begin + length {
        let (issued_on, host, other) =
            (rng.index(setup.host_count), rng.index(setup.host_count), rng.index(setup.host_count));
        let duration = ms(rng.log_range(setup.lease_ms * 2, setup.lease_ms * 20));
        timeline.push((at, Fault::OperatorSetsMaintenance { issued_on, host, begins: true }));
        for _ in 0..rng.below(4) {
            let (fault_at, downtime) = (at + rng.below(duration), ms(rng.log_range(10, setup.lease_ms * 4)));
            match rng.below(8) {
                0 => timeline.push((fault_at, Fault::AgentRestart { host, downtime })),
                1 => timeline.push((fault_at, Fault::PowerLoss { host, back_after: Some(downtime) })),
                2 => timeline.push((fault_at, Fault::PowerLoss { host, back_after: None })),
                3 => timeline.push((fault_at, Fault::PowerLoss { host: other, back_after: Some(downtime) })),
                4 => timeline.push((fault_at, Fault::Leave { host, back_after: Some(downtime) })),
                5 => timeline.push((fault_at, Fault::BmcModeChanges { host, mode: BmcMode::Dead })),
                6 => timeline.extend(
                    (0..setup.host_count)
                        .map(|issued_on| (fault_at, Fault::OperatorUnfences { issued_on, host })),
                ),
                _ => {
                    let power_losses = (0..setup.host_count)
                        .map(|host| Fault::PowerLoss { host, back_after: Some(downtime) });
                    timeline.extend(power_losses.map(|fault| (fault_at, fault)));
                }
            }
        }
        timeline.push((
            at + duration,
            Fault::OperatorSetsMaintenance { issued_on: rng.index(setup.host_count), host, begins: false },
        ));
        at += duration + ms(rng.log_range(setup.lease_ms, setup.lease_ms * 20));
    }
}

/// Adds one maintenance without other faults, during which no host may be fenced.
pub(super) fn add_harmless_maintenance(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    end: Micros,
    timeline: &mut FaultTimeline,
) {
    let (issued_on, host) = (rng.index(setup.host_count), rng.index(setup.host_count));
    let at = begin + rng.below(end.saturating_sub(begin).max(1));
    timeline.push((at, Fault::OperatorSetsMaintenance { issued_on, host, begins: true }));
    let ends_at = at + ms(rng.log_range(setup.lease_ms, setup.lease_ms * 20));
    timeline.push((
        ends_at,
        Fault::OperatorSetsMaintenance { issued_on: rng.index(setup.host_count), host, begins: false },
    ));
}

impl SimWorld {
    pub(super) fn operator_sets_maintenance(&mut self, issued_on: usize, host: usize, begins: bool) {
        let host = HostId::new(host as u8).expect("few hosts");
        let (reason, ordered_by) = ("drawn".to_owned(), "root".to_owned());
        let length = begins.then_some(Duration::secs(5));
        self.send_request(
            issued_on,
            OrderRequest::SetMaintenance { host, duration: length, reason, ordered_by },
        );
    }

    /// Ends every maintenance that any host still knows about.
    pub(super) fn end_maintenances(&mut self) {
        for issued_on in 0..self.machines.len() {
            let process = self.machines[issued_on].process.as_ref();
            let hosts_in_maintenance: Vec<HostId> = process
                .map(|process| process.engine.admin_state().maintenance_until.keys().copied().collect())
                .unwrap_or_default();
            hosts_in_maintenance
                .into_iter()
                .for_each(|host| self.operator_sets_maintenance(issued_on, host.index(), false));
        }
    }

    /// Checks that an agent which knows that a host is in maintenance never powers that host on, and never
    /// powers it off before the agent itself is a member. A member may still fence a host in maintenance that
    /// has not left the cluster yet.
    pub(super) fn check_maintenance(&mut self, sender: usize, order: &DeviceOrder) {
        let Some(process) = &self.machines[sender].process else { return };
        let engine = &process.engine;
        let is_in_maintenance = engine.admin_state().maintenance_until.contains_key(&order.host);
        let is_forbidden = match order.command {
            DeviceCommand::On => !self.is_isolation_order(order),
            DeviceCommand::Off => !engine.admitted() && !self.is_isolation_order(order),
            DeviceCommand::Read | DeviceCommand::VerifyPath => false,
        };
        if is_in_maintenance && is_forbidden {
            let host = HOST_NAMES[order.host.index()];
            self.fail(format!(
                "maintenance: {} orders {:?} of {host}, which is kept out",
                HOST_NAMES[sender], order.command
            ));
        }
    }
}
