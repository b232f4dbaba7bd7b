//! Models the normal imperfections of a BMC, the controller that switches a host's power.
//!
//! Even a healthy BMC takes time to switch, and may briefly report `off` for a running host. See
//! `witness/proto/PROTOCOL.md`, "Assumptions". This file also checks the invariants I5 and I7 of that
//! document, which concern hosts that agents have powered off.

use std::collections::BTreeMap;

use palisade_core::owed_power_on;
use palisade_core::record::Event as Record;
use palisade_ladder::attempt::MAX_FALSE_OFF_DURATION;
use palisade_ladder::{DeviceCommand, DeviceReading};

use super::event::{OrderContext, SimEvent};
use super::world::SimWorld;
use super::{HOST_NAMES, Micros, Rng, ms};

/// The behaviour that all BMCs of a cluster share.
#[derive(Clone, Copy, Debug, Default)]
pub struct BmcBehavior {
    /// The time from an accepted order until the power is off.
    pub power_off_ms: u64,
    /// The time from an accepted order until the power is on.
    pub power_on_ms: u64,
    /// The probability that a reading of a running host begins a period of false `off` readings.
    pub false_off_permille: u64,
}

impl BmcBehavior {
    pub(super) fn draw(mut rng: Rng) -> Self {
        let power_off_ms = rng.pick(&[0, 0, 0, 100, 500, 1000, 3000, 7000, 7000, 20_000]);
        let power_on_ms = power_off_ms * rng.pick(&[0, 4, 11]) / 4;
        Self { power_off_ms, power_on_ms, false_off_permille: rng.pick(&[0, 20, 200]) }
    }
}

/// The recent readings of one BMC, by the index of the host that asked.
#[derive(Default)]
pub(super) struct BmcReadingsByHost(BTreeMap<usize, ReaderState>);

#[derive(Default)]
struct ReaderState {
    /// The number of readings since this host's last power-off order, if it has sent one.
    readings_since_order: Option<u32>,
    /// When the current period of false readings ends. `None` if the last reading was correct.
    false_readings_until: Option<Micros>,
    /// Whether the current period of false readings began before the power-off order.
    was_false_before_order: bool,
    /// Whether the last reading before the power-off order was false.
    seemed_off_before_order: bool,
}

impl BmcReadingsByHost {
    /// Records a command from `sender`. Returns whether it is the second reading after an order to power off.
    pub(super) fn record_command(&mut self, sender: usize, command: DeviceCommand) -> bool {
        let reader = self.0.entry(sender).or_default();
        if command == DeviceCommand::Off {
            reader.was_false_before_order = reader.false_readings_until.is_some();
            reader.seemed_off_before_order = reader.was_false_before_order;
        }
        reader.readings_since_order = if command == DeviceCommand::Off {
            Some(0)
        } else {
            reader.readings_since_order.map(|readings_since_order| readings_since_order + 1)
        };
        reader.readings_since_order == Some(2)
    }
}

/// The order that powered a host off. `host` is the sender of that order.
#[derive(Clone, Copy)]
pub(super) struct PowerOffCause {
    host: usize,
    context: OrderContext,
}

impl SimWorld {
    /// Returns the power state that the BMC of `host` reports to `sender`, which may be a false `off`.
    pub(super) fn read_power(&mut self, host: usize, sender: usize, context: OrderContext) -> DeviceReading {
        let (now, mut rng) = (self.now, self.rng.fork(self.now));
        // The reading host measures this duration with its own clock, which may be fast.
        let max_false_duration = ms(MAX_FALSE_OFF_DURATION.0) * 1_000_000
            / (1_000_000 + self.setup.clock_drifts_ppm[sender].max(0) as u64)
            - ms(2);
        let machine = &mut self.machines[host];
        let reader = machine.bmc_readers.0.entry(sender).or_default();
        reader.was_false_before_order &=
            reader.false_readings_until.is_some() && self.setup.suspect_ms >= 1000;
        let must_be_correct = context.is_second_reading && !reader.was_false_before_order;
        reader.false_readings_until = match reader.false_readings_until {
            _ if !machine.has_power => None,
            Some(until) => (now < until && !must_be_correct).then_some(until),
            None => rng
                .chance(self.setup.bmc_behavior.false_off_permille)
                .then(|| now + rng.below(max_false_duration)),
        };
        if reader.false_readings_until.is_some() {
            self.trace(|| format!("{}: its BMC reads off for a moment", HOST_NAMES[host]));
            return DeviceReading::Off;
        }
        if machine.has_power { DeviceReading::On } else { DeviceReading::Off }
    }

    /// Starts to switch the power of `host`, after its BMC has accepted an order.
    pub(super) fn begin_power_switch(
        &mut self,
        host: usize,
        sender: usize,
        turn_on: bool,
        context: OrderContext,
    ) {
        match if turn_on { self.setup.bmc_behavior.power_on_ms } else { self.setup.bmc_behavior.power_off_ms }
        {
            _ if self.machines[host].has_power == turn_on => {}
            0 => self.finish_power_switch(host, sender, turn_on, context),
            delay => self
                .queue
                .push(self.now + ms(delay), SimEvent::PowerSwitched { host, sender, on: turn_on, context }),
        }
    }

    pub(super) fn finish_power_switch(
        &mut self,
        host: usize,
        sender: usize,
        turn_on: bool,
        context: OrderContext,
    ) {
        if turn_on {
            let boots_after = ms(self.rng.log_range(50, 20_000));
            self.power_on(host, boots_after);
        } else if self.machines[host].has_power {
            self.trace(|| format!("{}: power is cut", HOST_NAMES[host]));
            self.report.power_cuts += 1;
            self.check_power_cut(host, sender, context);
            self.lose_power(host, None);
            let is_in_time = self.now < context.issued_at + ms(self.setup.power_timeout_ms) * 9 / 10;
            let is_covered_by_i5 =
                is_in_time && self.is_drift_within_bound() && !self.truth.was_fenced_by_operator(host);
            self.machines[host].cause_for_stay_on_check =
                is_covered_by_i5.then_some(PowerOffCause { host: sender, context });
            // If silent hosts are suspected in under a second, false readings can last longer than the
            // protocol assumes. The sender may then believe that the host was already off, and need not power
            // it on again.
            let reader = self.machines[host].bmc_readers.0.get(&sender);
            let seemed_off_before_order =
                self.setup.suspect_ms < 1000 && reader.is_some_and(|reader| reader.seemed_off_before_order);
            let is_covered_by_i7 = !seemed_off_before_order
                && is_in_time
                && self.is_drift_within_bound()
                && context.victim_boot.is_some();
            self.machines[host].cause_for_power_on_check =
                is_covered_by_i7.then_some(PowerOffCause { host: sender, context });
            self.check_one_stays_on(host);
        }
    }

    /// I7: whether an agent has powered `host` off and is still obliged to power it on again. The simulated
    /// operator leaves such a host alone, so that the test fails if no agent does it.
    ///
    /// No agent has to power the host on if a setting or an operator keeps it off. Nor does any agent have to
    /// once some host is permanently lost, because the cluster may then lack a quorum.
    pub(super) fn has_pending_power_on(&self, host: usize) -> bool {
        let machine = &self.machines[host];
        // The sender of the power-off is no longer responsible if it has seen the host rejoin and has
        // rebooted since. See `witness/proto/PROTOCOL.md`, "Power", rule 6.
        let is_forgotten = |cause: PowerOffCause| {
            self.machines[cause.host].boot_count != cause.context.sender_boot
                && machine.seen_rejoined_by.contains(&cause.host)
        };
        // The sender cannot act if it was switched off too, or is waiting to join a cluster that has no
        // quorum.
        let is_admitted = |host: usize| {
            self.machines[host].process.as_ref().is_some_and(|candidate| candidate.engine.admitted())
        };
        let lacks_quorum = |candidate: &super::machine::SimMachine| {
            candidate.process.as_ref().is_some_and(|process| {
                process.engine.admitted() && !process.engine.is_quorate(candidate.clock.time(self.now))
            })
        };
        let is_sender_unable = |cause: PowerOffCause| {
            let sender = &self.machines[cause.host];
            (!sender.has_power && sender.cause_for_power_on_check.is_some())
                || (self.is_repaired_for(ms(20_000))
                    && !is_admitted(cause.host)
                    && self.machines.iter().any(lacks_quorum))
        };
        // If BMCs are reachable only from their own site, the cluster can get stuck. The other site admits no
        // host from this site until it has proof that `host` is off, but only a member at this site could
        // reach the BMC of `host`.
        let waits_for_proof = |member: usize| {
            let process = self.machines[member].process.as_ref().filter(|_| is_admitted(member));
            process.is_some_and(|agent| {
                agent.engine.voters().iter().any(|incarnation| incarnation.host.index() == host)
            })
        };
        let is_out_of_reach =
            self.setup.sites.filter(|sites| sites.has_site_local_bmcs).is_some_and(|sites| {
                self.is_repaired_for(ms(120_000))
                    && !sites.hosts_at(sites.site_of(host), self.machines.len()).any(is_admitted)
                    && (0..self.machines.len()).any(waits_for_proof)
            });
        machine.cause_for_power_on_check.is_some_and(|cause| !is_forgotten(cause) && !is_sender_unable(cause))
            && !is_out_of_reach
            && !machine.has_power
            && !machine.is_kept_off
            && !machine.had_wrong_identity
            && self.setup.powers_on_after_fence
            && self.setup.quarantine_after_fences == 0
            && self.machines.iter().all(|machine| !machine.is_broken)
    }

    /// Tracks the pending power-ons that `host` would find in its journal after a reboot.
    pub(super) fn note_pending_power_on(&mut self, host: usize, event: &Record) {
        let before = self.machines[host].journal_pending_power_on.clone();
        owed_power_on::apply_record(&mut self.machines[host].journal_pending_power_on, event, &self.cluster);
        if matches!(event, Record::View(_) | Record::Admitted(_)) {
            for rejoined in &before - &self.machines[host].journal_pending_power_on {
                self.machines[rejoined.index()].seen_rejoined_by.insert(host);
            }
        }
    }

    /// I5: the agents' own orders never leave a cluster without a powered host.
    fn check_one_stays_on(&mut self, last_host: usize) {
        let cause_of = |host: usize| {
            self.machines[host]
                .cause_for_stay_on_check
                .filter(|cause| self.machines[cause.host].boot_count == cause.context.sender_boot)
        };
        let orders = std::iter::successors(cause_of(last_host), |cause| cause_of(cause.host));
        let orders: Vec<PowerOffCause> = orders.take(self.machines.len() + 1).collect();
        let first_order_at = orders
            .iter()
            .map(|cause| cause.context.issued_at)
            .min()
            .filter(|_| orders.len() > self.machines.len());
        // The agents are not to blame if a host failed by itself after the first order, because the agents
        // may have relied on that host staying on.
        let is_off = |machine: &super::machine::SimMachine| {
            !machine.has_power
                && (machine.cause_for_stay_on_check.is_some() || Some(machine.power_lost_at) < first_order_at)
        };
        if first_order_at.is_some() && self.machines.iter().all(is_off) {
            self.fail(format!("I5: the hosts have powered each other off, {} last", HOST_NAMES[last_host]));
        }
    }
}
